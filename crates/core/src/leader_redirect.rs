//! Chooses the redirect target for a request that only the leader can serve.
//!
//! A node learns of the leader from two sources: from Raft, and from the cluster's own election protocol, which calls
//! the leader the *coordinator*. Either may learn of a new leader first, so the source with the later term wins.
//!
//! During a leader change there may be no target. The node then holds the request, because the election finishes sooner
//! than a client could retry.

use image_cloud_protocol::id::{NodeId, Term};
use image_cloud_protocol::status::ElectedCoordinator;

/// A node's view of the leader, according to both the election and the local Raft state.
#[derive(Clone, Copy, Debug)]
pub struct KnownLeader {
    /// This node.
    pub me: NodeId,
    /// The coordinator according to the election.
    pub coordinator: Option<ElectedCoordinator>,
    /// The local Raft term.
    pub term: Term,
    /// The leader of that term according to the local Raft state.
    pub leader: Option<NodeId>,
}

impl KnownLeader {
    /// Returns the leader to redirect to, or `None` if it is this node or is not known yet. `leader_hint` is the leader
    /// that the local Raft named when it rejected the request.
    pub fn redirect_target(&self, leader_hint: Option<NodeId>) -> Option<NodeId> {
        // Without a coordinator, Raft's leader may be gone: Raft keeps reporting an unreachable leader until a new one
        // is elected.
        let coordinator = self.coordinator?;
        let target = if self.is_election_ahead(coordinator) {
            Some(coordinator.node)
        } else {
            // During a leadership transfer, `self.leader` still names the old leader, which already rejects requests.
            // Its rejections carry no hint until the successor is known, so the hint is the safer source.
            leader_hint
        };
        target.filter(|leader| *leader != self.me)
    }

    /// Whether Raft's leader is outdated: the election either considers it lost, or already knows a newer one.
    pub fn raft_is_behind(&self) -> bool {
        self.coordinator.is_none_or(|coordinator| self.is_election_ahead(coordinator))
    }

    /// Whether the election knows a leader of which the local Raft has not learned yet.
    fn is_election_ahead(&self, coordinator: ElectedCoordinator) -> bool {
        coordinator.term > self.term || (coordinator.term == self.term && self.leader.is_none())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOCAL: NodeId = NodeId(1);
    const OLD_LEADER: NodeId = NodeId(2);
    const NEW_LEADER: NodeId = NodeId(3);

    fn coordinator(node: NodeId, term: u64) -> Option<ElectedCoordinator> {
        Some(ElectedCoordinator { node, term: Term(term) })
    }

    /// The election and Raft agree that `OLD_LEADER` is the leader of term 5.
    fn stable_view() -> KnownLeader {
        KnownLeader { me: LOCAL, coordinator: coordinator(OLD_LEADER, 5), term: Term(5), leader: Some(OLD_LEADER) }
    }

    #[test]
    fn redirects_to_leader() {
        assert_eq!(stable_view().redirect_target(Some(OLD_LEADER)), Some(OLD_LEADER));
        assert!(!stable_view().raft_is_behind());
    }

    #[test]
    fn no_redirect_to_unreachable_leader() {
        let unreachable = KnownLeader { coordinator: None, ..stable_view() };
        assert_eq!(unreachable.redirect_target(Some(OLD_LEADER)), None);
        assert!(unreachable.raft_is_behind());
    }

    #[test]
    fn no_redirect_without_leader_hint() {
        assert_eq!(stable_view().redirect_target(None), None);
    }

    #[test]
    fn election_wins_with_later_term() {
        let election_ahead = KnownLeader { coordinator: coordinator(NEW_LEADER, 6), ..stable_view() };
        assert_eq!(election_ahead.redirect_target(Some(OLD_LEADER)), Some(NEW_LEADER));
        assert!(election_ahead.raft_is_behind());
        // This node voted in the new term, but has not yet received an append from the winner.
        assert_eq!(
            KnownLeader { term: Term(6), leader: None, ..election_ahead }.redirect_target(None),
            Some(NEW_LEADER)
        );
        // This node is the new leader, but its local Raft state does not reflect that yet.
        assert_eq!(
            KnownLeader { coordinator: coordinator(LOCAL, 6), ..stable_view() }.redirect_target(Some(OLD_LEADER)),
            None
        );
    }

    #[test]
    fn raft_wins_with_later_term() {
        let raft_ahead =
            KnownLeader { coordinator: coordinator(OLD_LEADER, 5), term: Term(6), leader: Some(NEW_LEADER), me: LOCAL };
        assert_eq!(raft_ahead.redirect_target(Some(NEW_LEADER)), Some(NEW_LEADER));
        assert_eq!(
            KnownLeader { coordinator: coordinator(LOCAL, 5), ..raft_ahead }.redirect_target(Some(NEW_LEADER)),
            Some(NEW_LEADER)
        );
        // This node is leader but rejected the request, because it is transferring leadership and has no successor yet.
        let transferring = KnownLeader { coordinator: coordinator(LOCAL, 6), leader: Some(LOCAL), ..raft_ahead };
        assert_eq!(transferring.redirect_target(None), None);
        // The term has no leader yet.
        assert_eq!(KnownLeader { leader: None, ..raft_ahead }.redirect_target(None), None);
    }
}
