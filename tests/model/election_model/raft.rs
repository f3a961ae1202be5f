//! An abstract Raft with only the properties that the election relies on: one leader per term, elected by a majority of
//! durable votes, none from a voter with a longer log. The checker controls delays and rejections.

use std::collections::BTreeMap;

use image_cloud_base::id::{LogPosition, NodeId, Term};
use image_cloud_base::protocol::election::Campaign;
use image_cloud_core::election::RaftView;

use super::world::{NODES, member, members, node};

/// Each node's durable state, and the leader of each term.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Raft {
    pub disks: [Disk; NODES],
    pub leaders: BTreeMap<u64, usize>,
}

/// A node's durable state, and the leader that it follows in its current term.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Disk {
    pub term: u64,
    voted_for: Option<usize>,
    pub follows: Option<usize>,
    pub log: LogPosition,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Outcome {
    Won,
    Refused,
}

impl Raft {
    /// Creates a state in which node 0 leads term 1 and the logs have the given lengths.
    pub fn led_by_the_first(lengths: [u64; NODES]) -> Self {
        let disk =
            |length| Disk { term: 1, voted_for: Some(0), follows: Some(0), log: LogPosition { term: Term(1), length } };
        Raft { disks: lengths.map(disk), leaders: BTreeMap::from([(1, 0)]) }
    }

    pub fn view(&self, of: usize) -> RaftView {
        let disk = &self.disks[of];
        RaftView {
            term: Term(disk.term),
            leader: disk.follows.map(node),
            last_log: disk.log,
            voters: members().to_vec(),
            ..RaftView::default()
        }
    }

    /// Like [`Raft::view`], but includes the leader's match indexes. Used only in scenarios with leadership transfers,
    /// because it greatly enlarges the state space.
    pub fn view_with_logs(&self, of: usize) -> RaftView {
        let mut view = self.view(of);
        if self.leads(of) {
            view.matched = (0..NODES).map(|who| (member(who), self.disks[who].log)).collect();
            let mut lengths = self.disks.clone().map(|disk| disk.log.length);
            lengths.sort_unstable();
            view.commit = lengths[NODES - (NODES / 2 + 1)];
        }
        view
    }

    /// Returns whether the node is guaranteed to have all committed entries, i.e. every entry that is on a majority.
    pub fn has_all_committed(&self, who: usize) -> bool {
        self.could_win(who)
    }

    pub fn leads(&self, who: usize) -> bool {
        self.disks[who].follows == Some(who)
    }

    /// Returns whether the node's log is at least as up to date as a majority's, based on the actual logs.
    pub fn could_win(&self, who: usize) -> bool {
        let covered = self.disks.iter().filter(|disk| disk.log <= self.disks[who].log).count();
        covered > NODES / 2
    }

    pub fn forget_leader(&mut self, who: usize) {
        self.disks[who].follows = None;
    }

    /// Requests votes for `candidate` from the voters in `reached`. Voters in `leases` are still in contact with their
    /// leader and reject pre-votes.
    pub fn campaign(&mut self, candidate: usize, how: Campaign, reached: &[usize], leases: &[usize]) -> Outcome {
        let log = self.disks[candidate].log;
        let majority = NODES / 2 + 1;
        if how == Campaign::PreVote {
            let would_grant = |voter: &&usize| {
                let disk = &self.disks[**voter];
                !leases.contains(voter) && disk.log <= log && disk.term <= self.disks[candidate].term + 1
            };
            if leases.contains(&candidate) || 1 + reached.iter().filter(would_grant).count() < majority {
                return Outcome::Refused;
            }
        }
        let term = self.disks[candidate].term + 1;
        self.disks[candidate] = Disk { term, voted_for: Some(candidate), follows: None, log };
        let mut votes = 1;
        for voter in reached {
            let disk = &mut self.disks[*voter];
            if disk.term < term {
                *disk = Disk { term, voted_for: None, follows: None, log: disk.log };
            }
            let may_vote = disk.term == term && disk.voted_for.is_none_or(|vote| vote == candidate);
            if may_vote && disk.log <= log {
                disk.voted_for = Some(candidate);
                votes += 1;
            }
        }
        if votes < majority {
            return Outcome::Refused;
        }
        let other = self.leaders.insert(term, candidate);
        assert!(other.is_none(), "the model of Raft is wrong: two leaders in term {term}");
        let length = log.length + 1;
        self.disks[candidate].follows = Some(candidate);
        self.disks[candidate].log = LogPosition { term: Term(term), length };
        Outcome::Won
    }

    /// Replicates the leader's log to a follower, or makes the leader step down if the follower has a higher term.
    /// Returns the node whose view changed.
    pub fn append(&mut self, leader: usize, to: usize) -> Option<usize> {
        let (from, follower) = (self.disks[leader].clone(), self.disks[to].clone());
        if follower.term > from.term {
            self.disks[leader] = Disk { term: follower.term, voted_for: None, follows: None, log: from.log };
            return Some(leader);
        }
        let voted_for = if follower.term == from.term { follower.voted_for } else { None };
        self.disks[to] = Disk { term: from.term, voted_for, follows: Some(leader), log: from.log };
        (self.disks[to] != follower).then_some(to)
    }
}

/// Returns the leader of a term as a node ID. The model itself indexes nodes from 0.
pub fn leader_of(raft: &Raft, term: Term) -> Option<NodeId> {
    raft.leaders.get(&term.0).copied().map(node)
}
