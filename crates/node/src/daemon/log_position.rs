//! Answers what greetings between nodes ask about Raft's logs.

use std::sync::{Arc, Weak};

use futures::FutureExt;
use futures::future::BoxFuture;
use image_cloud_base::id::{LogPosition, Term};
use image_cloud_base::protocol::cluster_version::Level;
use image_cloud_core::membership::connection_policy::Confirmed;
use tokio::sync::SetOnce;

use crate::raft::RaftNode;
use crate::transport::log_position::Logs;

/// Raft, for the links. They open before Raft, which speaks over them, so it is set later. The reference is weak, because a cycle would
/// keep Raft from ever ending.
#[derive(Debug)]
pub struct RaftLogs {
    raft: SetOnce<Weak<RaftNode>>,
    /// The cluster's level when the node last ran. It counts until Raft has read the level from its log again.
    last_level: Level,
}

impl RaftLogs {
    /// Greetings wait until [`open`](Self::open) is called.
    pub fn new(last_level: Level) -> Self {
        RaftLogs { raft: SetOnce::new(), last_level }
    }

    /// Lets greetings begin, because Raft is open.
    pub fn open(&self, raft: &Arc<RaftNode>) {
        // This cannot fail: Raft is opened only once.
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
                // Raft has ended. Do not answer with an older value: this node may have confirmed more entries since.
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
