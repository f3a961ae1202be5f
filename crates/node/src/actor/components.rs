//! The arguments of [`NodeActor::new`](super::NodeActor::new).
//!
//! The field names are part of the released API, so some differ from the names that the actor uses.

use std::sync::Arc;
use std::time::Duration;

use super::node_core::NodeCore;
use crate::jobs::{JobQueue, WorkerContext};
use crate::raft::RaftNode;
use crate::state::SharedNodeState;
use crate::transport::{FailureGate, PeerPool};

/// The components and settings of a node actor.
pub struct NodeActorComponents {
    /// State shared with other threads.
    pub shared: Arc<SharedNodeState>,
    /// Keys and limits for the image workers.
    pub tools: Arc<WorkerContext>,
    /// The queue of image jobs.
    pub desk: JobQueue,
    /// Connections to peers.
    pub links: PeerPool,
    /// Blocks peer traffic during a simulated failure.
    pub gate: FailureGate,
    pub raft: RaftNode,
    /// Number of image workers.
    pub workers: u32,
    /// Unused: `cores` schedules the ticks.
    pub tick: Duration,
    /// The node's state machines.
    pub cores: NodeCore,
}
