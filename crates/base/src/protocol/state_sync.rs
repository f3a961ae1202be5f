//! Simulated failure and recovery: the command that makes a node fail, and what a recovering node asks its peers.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::id::{Load, NodeId};
use crate::protocol::status::Leadership;

/// The line that a parent process writes to a node's standard input to end the node's simulated failure.
pub const END_OF_FAILURE: &str = "recover";

/// Asks what a Recovering node has missed. The node sends this to the coordinator or, if it knows none, to any Active peer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateSync {
    /// The node that asks.
    pub node: NodeId,
    /// How many log entries this node has applied.
    pub applied: u64,
}

/// What a recovering node must know before it takes jobs again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateSyncResponse {
    /// The node that answers.
    pub node: NodeId,
    /// Whether the answering node is Active. Only then can the answer be used.
    pub active: bool,
    /// The confirmed coordinator.
    pub coordinator: Option<Leadership>,
    /// The placement table: each node with its load and the jobs placed on it that its reports do not cover yet.
    pub placements: Vec<PlacementEntry>,
    /// How many log entries the recovering node must have applied before it becomes Active.
    pub commit: u64,
}

/// One line of the coordinator's placement table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlacementEntry {
    /// The node.
    pub node: NodeId,
    /// The node's last reported load.
    pub load: Load,
    /// Jobs placed on it since that report.
    pub uncovered: u32,
}

/// Body of `POST /api/v1/node/fail`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct FailCommand {
    /// How long the node ignores all communication, in milliseconds: from 1 to [`FailCommand::LONGEST`].
    pub duration_ms: u64,
}

impl FailCommand {
    /// The longest failure, commanded or random: 10 minutes.
    pub const LONGEST: Duration = Duration::from_secs(600);
}
