//! Chooses the redirect target for a request that only the leader can serve.
//!
//! During a leader change, the node holds such requests, because the election finishes sooner than a client could
//! retry. The election and Raft may learn of the new leader in either order. This module is the single place that
//! reconciles them: the source with the later term wins.

use image_cloud_base::id::{NodeId, Term};
use image_cloud_base::protocol::status::Leadership;

/// A node's view of the leader, according to both the election and the local Raft state.
///
/// A leader that is transferring leadership rejects requests before its successor is known. Those requests must not be
/// redirected back to it.
#[derive(Clone, Copy, Debug)]
pub struct LeaderKnowledge {
    /// This node.
    pub me: NodeId,
    /// The coordinator according to the election.
    pub coordinator: Option<Leadership>,
    /// The local Raft term.
    pub term: Term,
    /// The leader of that term according to the local Raft state.
    pub leader: Option<NodeId>,
}

impl LeaderKnowledge {
    /// Returns the leader to redirect to, or `None` if it is this node or is not known yet. `named` is the leader hint
    /// from the rejection.
    pub fn leader_after(&self, named: Option<NodeId>) -> Option<NodeId> {
        // Without a coordinator, Raft's leader may be gone: Raft keeps reporting an unreachable leader until a new one
        // is elected.
        let coordinator = self.coordinator?;
        let leads = if self.election_is_ahead(coordinator) { Some(coordinator.node) } else { named };
        leads.filter(|leader| *leader != self.me)
    }

    /// Whether the election shows that Raft's leader is outdated.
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

    /// The election and Raft agree that `OLD` is the leader of term 5.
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
        // This node voted in the new term, but has not yet received an append from the winner.
        assert_eq!(LeaderKnowledge { term: Term(6), leader: None, ..heard_first }.leader_after(None), Some(NEW));
        // This node is the new leader, but its local Raft state does not reflect that yet.
        assert_eq!(LeaderKnowledge { coordinator: coordinator(ME, 6), ..settled() }.leader_after(Some(OLD)), None);
    }

    #[test]
    fn raft_is_right_if_it_knows_the_later_term() {
        let known = LeaderKnowledge { coordinator: coordinator(OLD, 5), term: Term(6), leader: Some(NEW), me: ME };
        assert_eq!(known.leader_after(Some(NEW)), Some(NEW));
        assert_eq!(LeaderKnowledge { coordinator: coordinator(ME, 5), ..known }.leader_after(Some(NEW)), Some(NEW));
        // This node is leader but rejected the request, because it is transferring leadership and has no successor yet.
        let hands_over = LeaderKnowledge { coordinator: coordinator(ME, 6), leader: Some(ME), ..known };
        assert_eq!(hands_over.leader_after(None), None);
        // The term has no leader yet.
        assert_eq!(LeaderKnowledge { leader: None, ..known }.leader_after(None), None);
    }
}
