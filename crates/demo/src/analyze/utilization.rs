//! How busy each resource was. `docs/report.schema.json` describes the fields; `None` was not measured.

use image_cloud_base::id::NodeId;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Utilization {
    pub from_s: f64,
    pub until_s: f64,
    pub in_flight: f64,
    pub retrying: f64,
    pub nodes: Vec<NodeUtilization>,
    pub processors: Option<ProcessorShares>,
    pub cpu_quota: Option<QuotaUse>,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct QuotaUse {
    pub cores: f64,
    pub throttled: f64,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct NodeUtilization {
    pub node: NodeId,
    pub is_local: bool,
    pub was_down: bool,
    pub failed_requests: u64,
    pub workers_busy: Option<f64>,
    pub queued: f64,
    pub simulated: f64,
    pub upload_bytes_per_s: f64,
    pub download_bytes_per_s: f64,
    pub link_busy: Option<f64>,
    pub transferring: f64,
    pub waiting_for_link: f64,
    pub sending: f64,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct ProcessorShares {
    pub nodes: f64,
    pub load_generator: f64,
    pub other_programs: f64,
}

impl ProcessorShares {
    pub fn total(self) -> f64 {
        self.nodes + self.load_generator + self.other_programs
    }
}
