//! What the nodes report about their work and capacity.

use image_cloud_protocol::id::{NodeId, NodeLoad};
use image_cloud_protocol::status::{NodeState, NodeStatus};
use serde::{Deserialize, Serialize};

/// CPU time and memory usage of a process.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ResourceUsage {
    /// CPU time during the load, in milliseconds.
    pub(crate) cpu_ms: u64,
    /// Mean number of cores in use during the load, e.g. 1.5.
    pub(crate) cpu_cores: f64,
    /// Peak observed resident memory, in bytes.
    pub(crate) memory_max_bytes: u64,
}

/// Metrics for one node.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeReportRow {
    pub node: NodeId,
    pub address: String,
    /// State at the end of the run. `None` if the node was unreachable.
    pub state: Option<NodeState>,
    /// Whether the node was the coordinator at the end of the run.
    pub is_coordinator: bool,
    /// Successful responses received from this node.
    #[serde(rename = "answers")]
    pub responses: u64,
    /// Jobs completed, as counted by the node. Exceeds `responses` if a response was lost.
    pub jobs_done: u64,
    /// Jobs rejected with `Busy`.
    pub jobs_refused: u64,
    /// Duplicate requests served from the node's response cache.
    pub repeats_answered: u64,
    /// Jobs assigned as coordinator, including retries.
    pub placements: u64,
    /// Mean sampled load.
    pub load_mean: f64,
    /// Maximum sampled load.
    pub load_max: NodeLoad,
    pub usage: ResourceUsage,
}

/// The capacity of one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NodeConditions {
    pub node: NodeId,
    /// Number of image workers.
    pub workers: u32,
    /// Minimum duration of every job. `None` for an older attached node, which does not report it.
    pub delay_ms: Option<u64>,
}

/// Accumulates a node's statuses. Unlike the node's own counters, the sums survive restarts.
#[derive(Debug, Default)]
pub(super) struct NodeMeter {
    sums: NodeReportRow,
    load_sum: f64,
    samples: u32,
}

impl NodeMeter {
    /// Adds the increase of each counter since `previous`, which is the last status of the same process. Without one,
    /// the counters are added in full.
    pub fn add(&mut self, previous: Option<&NodeStatus>, status: &NodeStatus) {
        let sums = &mut self.sums;
        sums.usage.cpu_ms += increase(previous, status, |status| status.cpu_ms);
        sums.jobs_done += increase(previous, status, |status| status.jobs_done);
        sums.jobs_refused += increase(previous, status, |status| status.jobs_refused);
        sums.repeats_answered += increase(previous, status, |status| status.repeats_answered);
        sums.placements += increase(previous, status, |status| status.placements);
        sums.load_max = sums.load_max.max(status.load);
        sums.usage.memory_max_bytes = sums.usage.memory_max_bytes.max(status.memory_bytes);
        self.load_sum += f64::from(status.load);
        self.samples += 1;
    }

    /// Returns the counters and means of statuses that span `elapsed_ms`.
    pub fn row(&self, elapsed_ms: u64) -> NodeReportRow {
        let mut row = self.sums.clone();
        row.load_mean = self.load_sum / f64::from(self.samples.max(1));
        row.usage.cpu_cores = if elapsed_ms > 0 { row.usage.cpu_ms as f64 / elapsed_ms as f64 } else { 0.0 };
        row
    }
}

fn increase(previous: Option<&NodeStatus>, current: &NodeStatus, counter: fn(&NodeStatus) -> u64) -> u64 {
    let before = previous.map_or(0, counter);
    counter(current).saturating_sub(before)
}
