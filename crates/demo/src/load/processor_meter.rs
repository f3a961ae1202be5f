//! Measures how busy this computer's processors are, and the load generator's part in that.

use std::collections::BTreeSet;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use image_cloud_base::id::NodeId;
use image_cloud_base::platform::process::{cpu_quota, system_idle_time};
use serde::{Deserialize, Serialize};
use sysinfo::{Pid, ProcessRefreshKind, ProcessesToUpdate, System};

use crate::cluster::usage::BusyTime;

/// `sysinfo` needs 200 ms between measurements.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ProcessorUsage {
    pub generator: BusyTime,
    /// The time of all cores, including those that the load generator may not use.
    pub idle: BusyTime,
    pub quota_cores: Option<f64>,
    /// The periods in which the CPU quota ran out.
    pub throttled: BusyTime,
    /// The nodes that run on this computer.
    pub local_nodes: BTreeSet<NodeId>,
}

pub(crate) struct ProcessorMeter(mpsc::Sender<()>, JoinHandle<ProcessorUsage>);

impl ProcessorMeter {
    /// `now_ms` reads the run's clock.
    pub fn start(now_ms: impl Fn() -> u64 + Send + 'static) -> std::io::Result<ProcessorMeter> {
        let (stop, stopped) = mpsc::channel();
        let measure = move || {
            let (mut system, mut usage, pid) =
                (System::new(), ProcessorUsage::default(), Pid::from_u32(std::process::id()));
            let mut last = (now_ms(), 0, system_idle_time());
            let mut last_quota = cpu_quota();
            loop {
                let (at_ms, idle_time) = (now_ms(), system_idle_time());
                let idle_ms = match idle_time.zip(last.2) {
                    Some((total, earlier)) => Some(total.saturating_sub(earlier).as_millis() as u64),
                    None => idle_cores(&mut system).map(|cores| (cores * (at_ms - last.0) as f32) as u64),
                };
                let kind = ProcessRefreshKind::nothing().without_tasks().with_cpu();
                system.refresh_processes_specifics(ProcessesToUpdate::Some(&[pid]), false, kind);
                if let Some((process, idle_ms)) = system.process(pid).zip(idle_ms) {
                    let cpu_ms = process.accumulated_cpu_time();
                    usage.generator.add(at_ms, cpu_ms.saturating_sub(last.1));
                    usage.idle.add(at_ms, idle_ms);
                    last = (at_ms, cpu_ms, idle_time);
                }
                if let Some(earlier) = last_quota
                    && let Some(quota) = cpu_quota()
                {
                    usage.throttled.add(at_ms, quota.throttled.saturating_sub(earlier.throttled).as_millis() as u64);
                    (usage.quota_cores, last_quota) = (Some(quota.cores), Some(quota));
                }
                if stopped.recv_timeout(SAMPLE_INTERVAL) != Err(RecvTimeoutError::Timeout) {
                    return usage;
                }
            }
        };
        Ok(ProcessorMeter(stop, thread::Builder::new().name("processors".to_owned()).spawn(measure)?))
    }

    pub fn finish(self) -> ProcessorUsage {
        drop(self.0);
        self.1.join().unwrap_or_default()
    }
}

/// Returns the mean number of idle cores since the previous call.
fn idle_cores(system: &mut System) -> Option<f32> {
    system.refresh_cpu_usage();
    let cores = system.cpus().len();
    (cores > 0).then(|| cores as f32 * (1.0 - system.global_cpu_usage() / 100.0))
}
