//! The arguments of [`NodeActor::new`](super::NodeActor::new).

use std::sync::Arc;

use super::node_core::NodeCore;
use crate::jobs::{JobQueue, WorkerContext};
use crate::raft::RaftNode;
use crate::state::SharedNodeState;
use crate::transport::{FailureGate, PeerPool};

/// The components and settings of a node actor.
pub(crate) struct NodeActorComponents {
    /// State shared with other threads.
    pub shared: Arc<SharedNodeState>,
    /// Keys and limits for the image workers.
    pub worker_context: Arc<WorkerContext>,
    /// The queue of image jobs.
    pub jobs: JobQueue,
    /// Connections to peers.
    pub peers: PeerPool,
    /// Blocks peer traffic during a simulated failure.
    pub gate: FailureGate,
    pub raft: RaftNode,
    /// Number of image workers.
    pub workers: u32,
    /// The node's state machines.
    pub cores: NodeCore,
}
