//! How busy each resource was while the run was under full load, from `from_s` to `until_s`.
//!
//! A fractional number of requests is a mean over that period: `queued: 2.5` says that 2.5 requests were waiting on
//! average. Shares run from 0 to 1. `None` means that a value was not measured. A link is the network connection
//! between the load generator and a node.

use image_cloud_protocol::id::NodeId;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Utilization {
    pub from_s: f64,
    pub until_s: f64,
    /// Requests that were sent and had no result yet.
    pub in_flight: f64,
    /// Requests in attempts that did not succeed.
    pub retrying: f64,
    pub nodes: Vec<NodeUtilization>,
    /// The use of the processors of the load generator's computer.
    pub processors: Option<ProcessorShares>,
    pub cpu_quota: Option<QuotaUse>,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct QuotaUse {
    /// The CPU quota of the load generator's control group.
    pub cores: f64,
    /// The system renews the quota at fixed intervals. This is the share of those intervals in which it ran out.
    pub throttled: f64,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct NodeUtilization {
    pub node: NodeId,
    /// Whether the node runs on the load generator's computer.
    pub is_local: bool,
    /// Whether the node was down for nearly the whole period.
    pub was_down: bool,
    /// The failed requests of the whole run whose longest attempt was on this node.
    pub failed_requests: u64,
    /// The share of the workers' time that was spent on jobs while the node was up.
    pub workers_busy: Option<f64>,
    /// The number of workers, if the node could not start all of them.
    pub worker_limit: Option<u32>,
    /// Requests waiting for a worker.
    pub queued: f64,
    /// Requests in a simulated delay or an emulated round trip.
    pub simulated: f64,
    pub upload_bytes_per_s: f64,
    pub download_bytes_per_s: f64,
    /// The used share of an emulated bandwidth, in the busier direction.
    pub link_busy: Option<f64>,
    /// Requests in transfer, or waiting for the link.
    pub transferring: f64,
    /// The part of `transferring` that was waiting. A transfer counts as waiting for as long as it was slower than the
    /// fastest transfer of its size.
    pub waiting_for_link: f64,
    /// The part of `transferring` that an idle link would also need, without round trips. It includes the requests that
    /// timed out before they were sent.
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
