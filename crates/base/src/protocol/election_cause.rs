//! Why the cluster looks for a coordinator.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Why an election was called.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Cause {
    /// All logs are empty: the cluster begins.
    FirstStart,
    /// The coordinator's connection closed and its port refuses.
    ConnectionRefused,
    /// No heartbeat for the suspicion time.
    Silence,
    /// Heartbeats go on, but Raft has appended nothing for the lease.
    RaftSilence,
    /// Nobody knows a coordinator.
    NoCoordinator,
    /// The coordinator handed over to this node; or it tried to, and could not lead any more.
    HandOver,
    /// The coordinator handed over to a much less loaded node.
    LessLoaded,
    /// The coordinator handed over to a node that the configuration prefers.
    Preferred,
    /// The coordinator was told to stop, and handed over before.
    PlannedStop,
    /// The coordinator's disk stalled, and it handed over.
    DiskStall,
    /// The coordinator is to be removed or replaced, and handed over before.
    MembershipChange,
}
