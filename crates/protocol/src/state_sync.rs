//! Messages for simulated failures and for state sync during recovery.
//!
//! After a failure, a node is in the Recovering state. It fetches the state that it missed, and then becomes Active.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::id::{NodeId, NodeLoad};
use crate::status::ElectedCoordinator;

/// The line that a parent process writes to a node's stdin to end its simulated failure.
pub const RECOVER_COMMAND: &str = "recover";

/// The line that a parent process writes to a node's stdin in place of SIGTERM, which Windows lacks.
pub const STOP_COMMAND: &str = "stop";

/// A Recovering node's request for the state it missed. Sent to the coordinator, or to any Active peer if no
/// coordinator is known.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateSync {
    /// The requesting node.
    pub node: NodeId,
    /// Number of log entries that the node has applied.
    pub applied: u64,
}

/// The state that a recovering node needs before it accepts jobs again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateSyncResponse {
    /// The responding node.
    pub node: NodeId,
    /// Whether the responder is Active. The response is unusable otherwise.
    pub active: bool,
    /// The confirmed coordinator.
    pub coordinator: Option<ElectedCoordinator>,
    /// The placement table, from which the coordinator chooses the node for each job.
    pub placements: Vec<PlacementLoadEntry>,
    /// Number of log entries that the recovering node must apply before it becomes Active.
    pub commit: u64,
}

/// An entry in the coordinator's placement table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "PlacementEntry")]
pub struct PlacementLoadEntry {
    pub node: NodeId,
    /// The node's last reported load.
    pub load: NodeLoad,
    /// The number of jobs assigned to the node since that report, which `load` therefore does not include.
    pub uncovered: u32,
}

/// Request body of `POST /api/v1/node/fail`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = FailCommand)]
pub struct SimulateFailureRequest {
    /// How long the node ignores all communication, in milliseconds, from 1 to
    /// [`SimulateFailureRequest::MAX_DURATION`].
    pub duration_ms: u64,
}

impl SimulateFailureRequest {
    /// Maximum duration of a requested or random failure: 10 minutes.
    pub const MAX_DURATION: Duration = Duration::from_secs(600);
}
