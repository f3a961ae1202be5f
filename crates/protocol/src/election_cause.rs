//! The causes of elections and leadership transfers.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The reason an election was started.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[serde(rename = "Cause")]
#[schema(as = Cause)]
pub enum ElectionCause {
    /// The cluster is bootstrapping: all logs are empty.
    FirstStart,
    /// The connection to the coordinator closed, and reconnecting was refused.
    ConnectionRefused,
    /// No heartbeat arrived within the suspicion timeout.
    Silence,
    /// Heartbeats still arrive, but Raft has sent no appends for a full lease period.
    RaftSilence,
    /// No node has a known coordinator.
    NoCoordinator,
    /// The coordinator transferred leadership to this node, or lost leadership while trying to.
    #[serde(rename = "hand_over")]
    Transfer,
    /// The coordinator transferred leadership to a much less loaded node.
    LessLoaded,
    /// The coordinator transferred leadership to a preferred node.
    Preferred,
    /// The coordinator transferred leadership before shutting down.
    PlannedStop,
    /// The coordinator transferred leadership because its disk stalled.
    DiskStall,
    /// The coordinator transferred leadership before being removed or replaced.
    MembershipChange,
}
