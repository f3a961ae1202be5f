//! The ground truth for check-quorum (E8): which acknowledgments the model has delivered to a node, and what that node
//! therefore lacks from a quorum.

use image_cloud_core::election::Election;

use super::world::{NODES, node_id};

/// The acknowledgments that one node was last informed to be missing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct MissingAcks {
    /// Whether each peer left this node out of its latest heartbeat acknowledgments.
    pub heartbeat: [bool; NODES],
    /// Whether Raft's lease has expired for lack of acknowledgments.
    pub raft: bool,
}

/// The three triggers of E8, most basic first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QuorumLoss {
    Heartbeats,
    HeartbeatAcks,
    RaftAcks,
}

impl MissingAcks {
    /// Returns the most basic thing that the node lacks from a quorum, if any.
    pub fn quorum_loss(&self, node_index: usize, core: &Election) -> Option<QuorumLoss> {
        let is_trusted = |peer| !core.suspects(node_id(peer));
        if !is_quorum(node_index, is_trusted) {
            Some(QuorumLoss::Heartbeats)
        } else if !is_quorum(node_index, |peer| is_trusted(peer) && !self.heartbeat[peer]) {
            Some(QuorumLoss::HeartbeatAcks)
        } else if self.raft {
            Some(QuorumLoss::RaftAcks)
        } else {
            None
        }
    }
}

/// Returns whether the node and the peers that satisfy `condition` are a majority.
fn is_quorum(node_index: usize, condition: impl Fn(usize) -> bool) -> bool {
    let count = (0..NODES).filter(|other| *other == node_index || condition(*other)).count();
    count > NODES / 2
}
