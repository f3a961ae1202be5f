//! Provides Raft log positions for the peer handshake.

use std::sync::{Arc, Weak};

use futures::FutureExt;
use futures::future::BoxFuture;
use image_cloud_base::id::{LogPosition, Term};
use image_cloud_base::protocol::cluster_version::Level;
use image_cloud_core::membership::connection_policy::Confirmed;
use tokio::sync::SetOnce;

use crate::raft::RaftNode;
use crate::transport::log_position::Logs;

/// The transport's handle to Raft. It is set after construction, because Raft depends on the transport. The reference
/// is weak, because a cycle would keep Raft alive forever.
#[derive(Debug)]
pub struct RaftLogs {
    raft: SetOnce<Weak<RaftNode>>,
    /// The cluster version from the previous run. Applies until Raft has replayed the version from its log.
    last_level: Level,
}

impl RaftLogs {
    /// Creates an unset handle. Handshakes block until [`open`](Self::open) is called.
    pub fn new(last_level: Level) -> Self {
        RaftLogs { raft: SetOnce::new(), last_level }
    }

    /// Sets the Raft handle and unblocks handshakes.
    pub fn open(&self, raft: &Arc<RaftNode>) {
        // Cannot fail: Raft is opened only once.
        let _ = self.raft.set(Arc::downgrade(raft));
    }

    async fn raft(&self) -> Arc<RaftNode> {
        match self.raft.wait().await.upgrade() {
            Some(raft) => raft,
            None => std::future::pending().await,
        }
    }
}

impl Logs for RaftLogs {
    fn confirmed(&self) -> BoxFuture<'_, Confirmed> {
        async { self.raft().await.confirmed() }.boxed()
    }

    fn end(&self) -> BoxFuture<'_, (Term, LogPosition)> {
        async {
            match self.raft().await.log_end().await {
                Some(end) => end,
                // Raft has stopped. Never return a stale position: this node may have acknowledged more entries since.
                None => std::future::pending().await,
            }
        }
        .boxed()
    }

    fn level(&self) -> Level {
        let known = self.raft.get().and_then(Weak::upgrade).map(|raft| raft.level());
        known.unwrap_or_default().max(self.last_level)
    }
}
