//! An abstract Raft with only the properties that the election relies on: one leader per term, elected by a majority of
//! durable votes, none from a voter with a longer log. The checker controls delays and rejections.

use std::collections::BTreeMap;

use image_cloud_core::election::RaftView;
use image_cloud_protocol::election::CampaignKind;
use image_cloud_protocol::id::{LogPosition, NodeId, Term};

use super::world::{NODES, member, members, node_id};

/// Each node's durable state, and the leader of each term.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct AbstractRaft {
    pub nodes: [RaftNodeState; NODES],
    pub leaders: BTreeMap<u64, usize>,
}

/// A node's durable state, and the leader that it follows in its current term.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct RaftNodeState {
    pub term: u64,
    voted_for: Option<usize>,
    pub current_leader: Option<usize>,
    pub log: LogPosition,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum CampaignOutcome {
    Won,
    Rejected,
}

impl AbstractRaft {
    /// Creates a state in which node 0 leads term 1 and the logs have the given lengths.
    pub fn with_first_node_leading(lengths: [u64; NODES]) -> Self {
        let state = |length| RaftNodeState {
            term: 1,
            voted_for: Some(0),
            current_leader: Some(0),
            log: LogPosition { term: Term(1), length },
        };
        AbstractRaft { nodes: lengths.map(state), leaders: BTreeMap::from([(1, 0)]) }
    }

    pub fn view(&self, node_index: usize) -> RaftView {
        let state = &self.nodes[node_index];
        RaftView {
            term: Term(state.term),
            leader: state.current_leader.map(node_id),
            last_log: state.log,
            voters: members().to_vec(),
            ..RaftView::default()
        }
    }

    /// Like [`AbstractRaft::view`], but includes the leader's match indexes. Used only in scenarios with leadership
    /// transfers, because it greatly enlarges the state space.
    pub fn view_with_match_indexes(&self, node_index: usize) -> RaftView {
        let mut view = self.view(node_index);
        if self.is_leader(node_index) {
            view.matched = (0..NODES).map(|node_index| (member(node_index), self.nodes[node_index].log)).collect();
            let mut lengths = self.nodes.clone().map(|state| state.log.length);
            lengths.sort_unstable();
            view.commit = lengths[NODES - (NODES / 2 + 1)];
        }
        view
    }

    /// Returns whether the node is guaranteed to have all committed entries, i.e. every entry that is on a majority.
    pub fn has_all_committed(&self, node_index: usize) -> bool {
        self.is_electable(node_index)
    }

    pub fn is_leader(&self, node_index: usize) -> bool {
        self.nodes[node_index].current_leader == Some(node_index)
    }

    /// Returns whether the node's log is at least as up to date as a majority's, based on the actual logs.
    pub fn is_electable(&self, node_index: usize) -> bool {
        let not_ahead = self.nodes.iter().filter(|state| state.log <= self.nodes[node_index].log).count();
        not_ahead > NODES / 2
    }

    pub fn clear_leader(&mut self, node_index: usize) {
        self.nodes[node_index].current_leader = None;
    }

    /// Requests votes for `candidate` from the voters in `reachable`. Voters in `leased_voters` are still in contact
    /// with their leader and reject pre-votes.
    pub fn campaign(
        &mut self,
        candidate: usize,
        kind: CampaignKind,
        reachable: &[usize],
        leased_voters: &[usize],
    ) -> CampaignOutcome {
        let log = self.nodes[candidate].log;
        let majority = NODES / 2 + 1;
        if kind == CampaignKind::PreVote {
            let would_grant = |voter: &&usize| {
                let state = &self.nodes[**voter];
                !leased_voters.contains(voter) && state.log <= log && state.term <= self.nodes[candidate].term + 1
            };
            if leased_voters.contains(&candidate) || 1 + reachable.iter().filter(would_grant).count() < majority {
                return CampaignOutcome::Rejected;
            }
        }
        let term = self.nodes[candidate].term + 1;
        self.nodes[candidate] = RaftNodeState { term, voted_for: Some(candidate), current_leader: None, log };
        let mut votes = 1;
        for voter in reachable {
            let state = &mut self.nodes[*voter];
            if state.term < term {
                *state = RaftNodeState { term, voted_for: None, current_leader: None, log: state.log };
            }
            let may_vote = state.term == term && state.voted_for.is_none_or(|vote| vote == candidate);
            if may_vote && state.log <= log {
                state.voted_for = Some(candidate);
                votes += 1;
            }
        }
        if votes < majority {
            return CampaignOutcome::Rejected;
        }
        let previous_leader = self.leaders.insert(term, candidate);
        assert!(previous_leader.is_none(), "bug in the Raft model: two leaders in term {term}");
        let length = log.length + 1;
        self.nodes[candidate].current_leader = Some(candidate);
        self.nodes[candidate].log = LogPosition { term: Term(term), length };
        CampaignOutcome::Won
    }

    /// Replicates the leader's log to a follower, or makes the leader step down if the follower has a higher term.
    /// Returns the node whose view changed.
    pub fn append(&mut self, leader: usize, to: usize) -> Option<usize> {
        let (leader_state, follower) = (self.nodes[leader].clone(), self.nodes[to].clone());
        if follower.term > leader_state.term {
            self.nodes[leader] =
                RaftNodeState { term: follower.term, voted_for: None, current_leader: None, log: leader_state.log };
            return Some(leader);
        }
        let voted_for = if follower.term == leader_state.term { follower.voted_for } else { None };
        self.nodes[to] =
            RaftNodeState { term: leader_state.term, voted_for, current_leader: Some(leader), log: leader_state.log };
        (self.nodes[to] != follower).then_some(to)
    }
}

/// Returns the leader of a term as a node ID. The model itself indexes nodes from 0.
pub fn leader_for_term(raft: &AbstractRaft, term: Term) -> Option<NodeId> {
    raft.leaders.get(&term.0).copied().map(node_id)
}
