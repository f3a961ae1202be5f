//! Measures how busy this computer's processors are, and the load generator's part in that.

use std::collections::BTreeSet;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::Duration;

use image_cloud_base::platform::process::{cpu_quota, system_idle_time, threads};
use image_cloud_node::actor::process_stats;
use image_cloud_protocol::id::NodeId;
use serde::{Deserialize, Serialize};
use sysinfo::System;

use crate::cluster::usage::BusyTime;

/// `sysinfo` needs 200 ms between measurements.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);

/// The measurements of one run. Each [`BusyTime`] records how a total time grew during the run. Despite the type's
/// name, that total can also be idle time.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ProcessorUsage {
    /// The CPU time of the load generator's process.
    pub generator: BusyTime,
    /// The idle time of all cores, including those that the load generator may not use.
    pub idle: BusyTime,
    /// The CPU quota of the process's control group, if it has one.
    pub quota_cores: Option<f64>,
    /// The time for which the CPU quota was used up.
    pub throttled: BusyTime,
    /// The nodes that run on this computer.
    pub local_nodes: BTreeSet<NodeId>,
}

/// Takes samples on its own thread until [`finish`](Self::finish) is called.
pub(crate) struct ProcessorMeter {
    /// Dropping this sender stops the thread.
    stop: mpsc::Sender<()>,
    thread: JoinHandle<ProcessorUsage>,
}

impl ProcessorMeter {
    /// `now_ms` reads the run's clock.
    pub fn start(now_ms: impl Fn() -> u64 + Send + 'static) -> std::io::Result<ProcessorMeter> {
        let (stop, stopped) = mpsc::channel();
        let thread = threads::spawn("processors", move || sample_until_stopped(&now_ms, &stopped))?;
        Ok(ProcessorMeter { stop, thread })
    }

    pub fn finish(self) -> ProcessorUsage {
        drop(self.stop);
        self.thread.join().unwrap_or_default()
    }
}

/// The cumulative counters at one time.
struct Sample {
    at_ms: u64,
    /// The CPU time of this process.
    total_cpu_ms: u64,
    /// The idle time of all cores. Only Windows reports it; elsewhere it is derived from the CPU usage.
    total_idle_time: Option<Duration>,
}

fn sample_until_stopped(now_ms: &dyn Fn() -> u64, stopped: &mpsc::Receiver<()>) -> ProcessorUsage {
    let mut system = System::new();
    let mut usage = ProcessorUsage::default();
    // `total_cpu_ms` can start at zero, because `BusyTime::add` takes its first reading as the baseline.
    let mut last = Sample { at_ms: now_ms(), total_cpu_ms: 0, total_idle_time: system_idle_time() };
    let mut last_quota = cpu_quota();
    loop {
        let at_ms = now_ms();
        let total_idle_time = system_idle_time();
        let new_idle_ms = idle_ms_since(&last, at_ms, total_idle_time, &mut system);
        if let Some(total_cpu_ms) = process_cpu_ms()
            && let Some(new_idle_ms) = new_idle_ms
        {
            usage.generator.add(at_ms, total_cpu_ms.saturating_sub(last.total_cpu_ms));
            usage.idle.add(at_ms, new_idle_ms);
            last = Sample { at_ms, total_cpu_ms, total_idle_time };
        }

        if let Some(earlier) = last_quota
            && let Some(quota) = cpu_quota()
        {
            let throttled = quota.throttled.saturating_sub(earlier.throttled);
            usage.throttled.add(at_ms, throttled.as_millis() as u64);
            usage.quota_cores = Some(quota.cores);
            last_quota = Some(quota);
        }

        match stopped.recv_timeout(SAMPLE_INTERVAL) {
            Err(RecvTimeoutError::Timeout) => {}
            Ok(()) | Err(RecvTimeoutError::Disconnected) => return usage,
        }
    }
}

fn process_cpu_ms() -> Option<u64> {
    let usage = process_stats::try_usage()?;
    Some(usage.cpu.as_millis() as u64)
}

/// Returns the idle time of all cores between the `last` sample and `at_ms`.
fn idle_ms_since(last: &Sample, at_ms: u64, total_idle_time: Option<Duration>, system: &mut System) -> Option<u64> {
    if let Some(total) = total_idle_time
        && let Some(earlier) = last.total_idle_time
    {
        return Some(total.saturating_sub(earlier).as_millis() as u64);
    }
    let cores = idle_cores(system)?;
    let elapsed_ms = at_ms - last.at_ms;
    Some((cores * elapsed_ms as f32) as u64)
}

/// Returns the mean number of idle cores since the previous call.
fn idle_cores(system: &mut System) -> Option<f32> {
    system.refresh_cpu_usage();
    let cores = system.cpus().len();
    if cores == 0 {
        return None;
    }
    let idle_fraction = 1.0 - system.global_cpu_usage() / 100.0;
    Some(cores as f32 * idle_fraction)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_time_covers_only_the_time_since_the_last_sample() {
        let last = Sample { at_ms: 9000, total_cpu_ms: 7, total_idle_time: Some(Duration::from_secs(2)) };
        let mut system = System::new();
        assert_eq!(idle_ms_since(&last, 9250, Some(Duration::from_millis(2400)), &mut system), Some(400));

        // Without a total, the idle time is the part of the cores' time that was not used.
        let Some(idle_ms) = idle_ms_since(&last, 9100, None, &mut system) else { return };
        let expected_ms = system.cpus().len() as f32 * (100.0 - system.global_cpu_usage());
        assert!(idle_ms.abs_diff(expected_ms as u64) <= 1, "{idle_ms} instead of {expected_ms}");
    }
}
