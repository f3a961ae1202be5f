//! CPU and memory usage of this process.
//!
//! Each status request takes a new measurement. The load formula has its own, in `daemon/usage_sampler.rs`.

use std::time::Duration;

use image_cloud_base::platform::process::own_usage;
use image_cloud_base::task::spawn_blocking;
use parking_lot::Mutex;
use sysinfo::{Pid, ProcessRefreshKind, ProcessesToUpdate, System};
use tokio::sync::Semaphore;

/// How long a status request waits for a new measurement.
const MEASUREMENT_TIMEOUT: Duration = Duration::from_millis(100);

/// CPU time and memory used by the process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ResourceUsage {
    /// Total CPU time of all threads since startup.
    pub cpu: Duration,
    /// Resident memory in bytes.
    pub memory_bytes: u64,
}

/// Returns the current resource usage of this process, or zeros if it is unavailable.
pub fn usage() -> ResourceUsage {
    try_usage().unwrap_or_default()
}

/// Returns the current resource usage of this process.
pub fn try_usage() -> Option<ResourceUsage> {
    if let Some(usage) = own_usage() {
        return Some(ResourceUsage { cpu: usage.cpu_time, memory_bytes: usage.resident_bytes });
    }
    let pid = Pid::from_u32(std::process::id());
    let mut system = System::new();
    let kind = ProcessRefreshKind::nothing().without_tasks().with_cpu().with_memory();
    let remove_dead_processes = false;
    system.refresh_processes_specifics(ProcessesToUpdate::Some(&[pid]), remove_dead_processes, kind);
    let process = system.process(pid)?;
    Some(ResourceUsage { cpu: Duration::from_millis(process.accumulated_cpu_time()), memory_bytes: process.memory() })
}

static LATEST: Mutex<ResourceUsage> = Mutex::new(ResourceUsage { cpu: Duration::ZERO, memory_bytes: 0 });

/// Returns the last measurement of [`refresh`], without blocking. It is as old as the last status request, and zero
/// before the first one.
pub(super) fn latest() -> ResourceUsage {
    *LATEST.lock()
}

/// Measures the usage on the blocking pool. Stops waiting if that takes too long.
pub(crate) async fn refresh() {
    // If measurements stall, they must not fill the blocking pool, which Raft also uses.
    static ONE_AT_A_TIME: Semaphore = Semaphore::const_new(1);
    let measure = async {
        let permit = ONE_AT_A_TIME.acquire().await;
        spawn_blocking(move || {
            let usage = usage();
            *LATEST.lock() = usage;
            drop(permit);
        })
        .await
    };
    let _ = tokio::time::timeout(MEASUREMENT_TIMEOUT, measure).await;
}
