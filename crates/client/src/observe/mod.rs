//! Cluster monitoring: node status, the current coordinator, and events.

pub mod describe_events;
mod log_comparison;
mod observer;
mod overview;
mod upgrade_status;

pub use log_comparison::{EntryReplicationStatus, RaftLogComparison, RaftLogComparisonRow};
pub use observer::{ClusterObserver, ClusterPollResult};
pub use overview::{ClusterOverview, NodeOverview};
pub use upgrade_status::ClusterUpgradeStatus;
