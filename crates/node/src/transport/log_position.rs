//! Raft log positions for the handshake. Each side reports its last log position, and a leader compares it with what
//! that peer previously acknowledged.

use std::fmt::Debug;

use futures::future::BoxFuture;
use image_cloud_core::membership::connection_policy::AckedLogPositions;
use image_cloud_protocol::cluster_version::ClusterVersion;
use image_cloud_protocol::id::{LogPosition, Term};

/// Provides the handshake with log positions from the local Raft instance. [`confirmed`](LogPositionSource::confirmed)
/// and [`end`](LogPositionSource::end) wait until Raft has started, so no handshake completes before then.
pub trait LogPositionSource: Debug + Send + Sync + 'static {
    /// Returns the log positions that members have acknowledged. Empty unless this node is the leader.
    fn confirmed(&self) -> BoxFuture<'_, AckedLogPositions>;

    /// Returns the current term and last log position. The values must be fresh: a stale position would look to the
    /// leader as if just-acknowledged entries had been lost.
    fn end(&self) -> BoxFuture<'_, (Term, LogPosition)>;

    /// Returns the cluster version as known to this node.
    fn cluster_version(&self) -> ClusterVersion;
}

/// Test stub for a follower with an empty log.
#[cfg(test)]
#[derive(Debug)]
pub(crate) struct EmptyLogStub;

#[cfg(test)]
impl LogPositionSource for EmptyLogStub {
    fn confirmed(&self) -> BoxFuture<'_, AckedLogPositions> {
        Box::pin(async { AckedLogPositions::default() })
    }

    fn end(&self) -> BoxFuture<'_, (Term, LogPosition)> {
        Box::pin(async { Default::default() })
    }

    fn cluster_version(&self) -> ClusterVersion {
        ClusterVersion::OLDEST
    }
}
