//! Host information and this process's CPU and memory usage.

use std::time::Duration;

use image_cloud_base::platform::process::peak_memory_bytes;
use image_cloud_base::time::now;
use image_cloud_node::actor::process_stats;
use image_cloud_protocol::time::MonotonicTime;
use sysinfo::System;

use serde::{Deserialize, Serialize};

use crate::cluster::node_stats::ResourceUsage;

pub(crate) fn host_info() -> HostMachineSpecs {
    let mut system = System::new();
    system.refresh_memory();
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    HostMachineSpecs { cores, memory_bytes: system.total_memory(), os: std::env::consts::OS.to_owned() }
}

/// Measures this process's resource usage from a starting point.
#[derive(Debug)]
pub(crate) struct ProcessUsageMeter {
    started_at: MonotonicTime,
    cpu_before: Duration,
}

impl ProcessUsageMeter {
    pub fn start() -> ProcessUsageMeter {
        ProcessUsageMeter { started_at: now(), cpu_before: process_stats::usage().cpu }
    }

    /// Returns the usage so far. Memory is the process's peak, or its current size if the peak is unavailable.
    pub fn usage(&self) -> ResourceUsage {
        let process_stats::ResourceUsage { cpu, memory_bytes } = process_stats::usage();
        let memory_max_bytes = peak_memory_bytes().unwrap_or(memory_bytes);
        self.usage_at(now(), cpu, memory_max_bytes)
    }

    fn usage_at(&self, at: MonotonicTime, cpu: Duration, memory_max_bytes: u64) -> ResourceUsage {
        let cpu_ms = cpu.saturating_sub(self.cpu_before).as_millis() as u64;
        let elapsed_seconds = at.since(self.started_at).as_secs_f64();
        let cpu_seconds = cpu_ms as f64 / 1000.0;
        let cpu_cores = if elapsed_seconds > 0.0 { cpu_seconds / elapsed_seconds } else { 0.0 };
        ResourceUsage { cpu_ms, cpu_cores, memory_max_bytes }
    }
}

/// The machine on which the demo ran.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct HostMachineSpecs {
    /// Number of cores available to the process.
    pub(crate) cores: usize,
    /// Total memory in bytes.
    pub(crate) memory_bytes: u64,
    pub(crate) os: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usage_covers_only_the_time_since_the_start() {
        let meter =
            ProcessUsageMeter { started_at: MonotonicTime::from_millis(1000), cpu_before: Duration::from_secs(3) };
        let usage = meter.usage_at(MonotonicTime::from_millis(5000), Duration::from_secs(9), 77);
        assert_eq!(usage, ResourceUsage { cpu_ms: 6000, cpu_cores: 1.5, memory_max_bytes: 77 });
    }
}
