//! Where a node sends a caller that it has just refused, because only the leader can answer the call.
//!
//! During a change of leader, the node lets such callers wait, because the new leader is elected sooner than a client could try again. The
//! election and Raft learn of a new leader one after the other, in either order. So this file alone decides which of them is right: the one
//! that knows the later term.

use image_cloud_base::id::{NodeId, Term};
use image_cloud_base::protocol::status::Leadership;

/// What a node knows about the leader, from the election and from its own Raft.
///
/// A leader that hands over refuses calls before its successor is known. Its callers must not be sent back to it.
#[derive(Clone, Copy, Debug)]
pub struct LeaderKnowledge {
    /// This node.
    pub me: NodeId,
    /// The coordinator, as far as the election has heard.
    pub coordinator: Option<Leadership>,
    /// The term of the node's own Raft.
    pub term: Term,
    /// The leader of that term, if the node's own Raft knows it.
    pub leader: Option<NodeId>,
}

impl LeaderKnowledge {
    /// The leader to which the caller is sent. `None` if that is this node, or if no leader is known yet. `named` is the leader that the
    /// refusal named.
    pub fn leader_after(&self, named: Option<NodeId>) -> Option<NodeId> {
        // Without a coordinator, the leader that Raft names may be gone: Raft names it until there is another one, even if this node no
        // longer hears it.
        let coordinator = self.coordinator?;
        let leads = if self.election_is_ahead(coordinator) { Some(coordinator.node) } else { named };
        leads.filter(|leader| *leader != self.me)
    }

    /// Whether the election knows that the leader which Raft names is outdated.
    pub fn raft_is_behind(&self) -> bool {
        self.coordinator.is_none_or(|coordinator| self.election_is_ahead(coordinator))
    }

    fn election_is_ahead(&self, coordinator: Leadership) -> bool {
        coordinator.term > self.term || (coordinator.term == self.term && self.leader.is_none())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ME: NodeId = NodeId(1);
    const OLD: NodeId = NodeId(2);
    const NEW: NodeId = NodeId(3);

    fn coordinator(node: NodeId, term: u64) -> Option<Leadership> {
        Some(Leadership { node, term: Term(term) })
    }

    /// In term 5 `OLD` leads, by election and Raft.
    fn settled() -> LeaderKnowledge {
        LeaderKnowledge { me: ME, coordinator: coordinator(OLD, 5), term: Term(5), leader: Some(OLD) }
    }

    #[test]
    fn a_caller_is_sent_to_the_leader() {
        assert_eq!(settled().leader_after(Some(OLD)), Some(OLD));
        assert!(!settled().raft_is_behind());
    }

    #[test]
    fn nobody_is_sent_to_a_leader_that_is_silent() {
        let silent = LeaderKnowledge { coordinator: None, ..settled() };
        assert_eq!(silent.leader_after(Some(OLD)), None);
        assert!(silent.raft_is_behind());
    }

    #[test]
    fn nobody_is_sent_back_to_the_node_that_refused() {
        assert_eq!(settled().leader_after(None), None);
    }

    #[test]
    fn the_election_is_right_if_it_knows_the_later_term() {
        let heard_first = LeaderKnowledge { coordinator: coordinator(NEW, 6), ..settled() };
        assert_eq!(heard_first.leader_after(Some(OLD)), Some(NEW));
        assert!(heard_first.raft_is_behind());
        // This node has voted in the new term, and no append has told its Raft yet who won.
        assert_eq!(LeaderKnowledge { term: Term(6), leader: None, ..heard_first }.leader_after(None), Some(NEW));
        // This node is the new leader, and its own Raft does not know it yet.
        assert_eq!(LeaderKnowledge { coordinator: coordinator(ME, 6), ..settled() }.leader_after(Some(OLD)), None);
    }

    #[test]
    fn raft_is_right_if_it_knows_the_later_term() {
        let known = LeaderKnowledge { coordinator: coordinator(OLD, 5), term: Term(6), leader: Some(NEW), me: ME };
        assert_eq!(known.leader_after(Some(NEW)), Some(NEW));
        assert_eq!(LeaderKnowledge { coordinator: coordinator(ME, 5), ..known }.leader_after(Some(NEW)), Some(NEW));
        // This node leads, but refused: it is handing over, and has no successor yet.
        let hands_over = LeaderKnowledge { coordinator: coordinator(ME, 6), leader: Some(ME), ..known };
        assert_eq!(hands_over.leader_after(None), None);
        // Nobody has won the term yet.
        assert_eq!(LeaderKnowledge { leader: None, ..known }.leader_after(None), None);
    }
}
