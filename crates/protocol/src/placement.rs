//! The measurements that clients and nodes exchange for job placement. They travel as JSON in headers, because the
//! released message bodies reject unknown fields. Either side works without them.
//!
//! *Placement* is the choice of a node for a job. A client *announces* its jobs to the cluster, and the coordinator
//! places them. A node's *backlog* is its queued and running jobs.

use serde::{Deserialize, Serialize};

use crate::id::{NodeId, NodeLoad};
use crate::load::{JobWork, WorkReport};

const MICROS_PER_SECOND: f64 = 1e6;
const BYTES_PER_MB: f64 = 1e6;

/// The network link between a client and a node, as measured by the client. Zero means unknown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LinkEstimate {
    pub round_trip_micros: u32,
    /// The time to move a million bytes in one direction.
    pub micros_per_mb: u32,
}

impl LinkEstimate {
    /// The round-trip time, in seconds.
    pub fn round_trip(&self) -> f64 {
        f64::from(self.round_trip_micros) / MICROS_PER_SECOND
    }

    /// The time to move `bytes` in one direction, in seconds.
    pub fn transfer_time(&self, bytes: u64) -> f64 {
        f64::from(self.micros_per_mb) * bytes as f64 / (BYTES_PER_MB * MICROS_PER_SECOND)
    }
}

/// A node's current state, as reported to one client with each announcement and job response.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeReport {
    pub is_active: bool,
    pub workers: u32,
    /// The node's speed, and the jobs of other clients. The client's own jobs are left out, because the client has a
    /// more recent count of them.
    pub others: WorkReport,
    /// How many of the other clients' jobs start before the client's first waiting job.
    pub jobs_ahead: u32,
    /// The part of the node's load that is not due to jobs: CPU starvation, simulated load and added load.
    pub extra_load: NodeLoad,
    /// Jobs that have left the backlog since the node started.
    pub jobs_ended: u64,
}

/// What a client knows about one node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeHint {
    pub node: NodeId,
    pub link: LinkEstimate,
    /// The number of the client's jobs for this node that are being uploaded, queued, run or downloaded.
    pub open_jobs: u32,
    /// The total size of the open jobs.
    pub open_work: JobWork,
    /// The latest [`NodeReport::jobs_ended`] that the client received. It is often newer than what the coordinator
    /// knows from the node's last heartbeat.
    pub jobs_ended: u64,
    /// The client does not send jobs of this size or larger to the node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub avoided_from: Option<JobWork>,
}

/// The measurements that a client sends when it announces jobs.
///
/// The coordinator does not trust clients, so it applies the hints only to the jobs of that announcement. The exception
/// is [`NodeHint::jobs_ended`], which it uses until that node's next heartbeat.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PlacementHints {
    pub nodes: Vec<NodeHint>,
    /// For each announced job, the node that the client has already sent it to, if any.
    pub chosen: Vec<Option<NodeId>>,
    /// Whether the client tests slow nodes with copies of its jobs, in which case the coordinator skips its own tests.
    pub runs_trials: bool,
}

impl PlacementHints {
    /// Maximum size of the header that carries the hints. Longer headers are ignored.
    pub const MAX_BYTES: usize = 16 << 10;
}
