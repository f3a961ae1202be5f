//! Measures how busy this computer's processors are, and the load generator's part in that.

use std::collections::BTreeSet;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use image_cloud_base::id::NodeId;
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
            let mut last = (now_ms(), 0);
            loop {
                system.refresh_cpu_usage();
                let idle_cores = system.cpus().len() as f32 * (1.0 - system.global_cpu_usage() / 100.0);
                let kind = ProcessRefreshKind::nothing().without_tasks().with_cpu();
                system.refresh_processes_specifics(ProcessesToUpdate::Some(&[pid]), false, kind);
                if let Some(process) = system.process(pid).filter(|_| !system.cpus().is_empty()) {
                    let (at_ms, cpu_ms) = (now_ms(), process.accumulated_cpu_time());
                    usage.generator.add(at_ms, cpu_ms.saturating_sub(last.1));
                    usage.idle.add(at_ms, (idle_cores * (at_ms - last.0) as f32) as u64);
                    last = (at_ms, cpu_ms);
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
