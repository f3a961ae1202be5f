//! Provides Raft log positions for the peer handshake.

use std::sync::{Arc, Weak};

use futures::FutureExt;
use futures::future::BoxFuture;
use image_cloud_core::membership::connection_policy::AckedLogPositions;
use image_cloud_protocol::cluster_version::ClusterVersion;
use image_cloud_protocol::id::{LogPosition, Term};
use tokio::sync::SetOnce;

use crate::raft::RaftNode;
use crate::transport::log_position::LogPositionSource;

/// The transport's handle to Raft. It is set after construction, because Raft depends on the transport. The reference
/// is weak, because a cycle would keep Raft alive forever.
#[derive(Debug)]
pub struct WeakRaftHandle {
    raft: SetOnce<Weak<RaftNode>>,
    /// The cluster version from the previous run. Applies until Raft has replayed the version from its log.
    last_version: ClusterVersion,
}

impl WeakRaftHandle {
    /// Creates an unset handle. Handshakes block until [`open`](Self::open) is called.
    pub fn new(last_version: ClusterVersion) -> Self {
        WeakRaftHandle { raft: SetOnce::new(), last_version }
    }

    /// Sets the Raft handle and unblocks handshakes.
    pub fn open(&self, raft: &Arc<RaftNode>) {
        // Cannot fail: Raft is opened only once.
        let _ = self.raft.set(Arc::downgrade(raft));
    }

    /// Waits until Raft is open. Never resolves if Raft has been dropped.
    async fn raft(&self) -> Arc<RaftNode> {
        match self.raft.wait().await.upgrade() {
            Some(raft) => raft,
            None => std::future::pending().await,
        }
    }
}

impl LogPositionSource for WeakRaftHandle {
    /// Returns the log positions that members have acknowledged.
    fn confirmed(&self) -> BoxFuture<'_, AckedLogPositions> {
        async { self.raft().await.replication_progress() }.boxed()
    }

    /// Returns this node's term and the end of its log.
    fn end(&self) -> BoxFuture<'_, (Term, LogPosition)> {
        async {
            match self.raft().await.last_log_position().await {
                Some(end) => end,
                // Raft has stopped. Never return a stale position: this node may have acknowledged more entries since.
                None => std::future::pending().await,
            }
        }
        .boxed()
    }

    /// Returns the version to require of peers. This keeps out old binaries even while the data is still old.
    fn cluster_version(&self) -> ClusterVersion {
        let current = self.raft.get().and_then(Weak::upgrade).map(|raft| raft.cluster_version());
        current.unwrap_or_default().max(self.last_version).max(ClusterVersion::OLDEST)
    }
}
