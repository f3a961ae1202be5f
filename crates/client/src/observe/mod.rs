//! Cluster monitoring: node status, the current coordinator, and events.

mod blob_copies;
pub mod describe_events;
mod log_comparison;
mod network_advice;
mod observer;
mod overview;
mod upgrade_status;

pub use blob_copies::{BlobWaitError, describe_blob_progress, wait_for_other_copies, wait_for_own_copies};
pub use log_comparison::{EntryReplicationStatus, RaftLogComparison, RaftLogComparisonRow};
pub use observer::{ClusterObserver, ClusterPollResult};
pub use overview::{ClusterOverview, NodeOverview};
pub use upgrade_status::ClusterUpgradeStatus;
