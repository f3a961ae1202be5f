//! Converts openraft's metrics into the view that the election core uses.

use std::collections::BTreeMap;

use image_cloud_base::id::{MemberId, NodeId, Term};
use image_cloud_core::election::RaftView;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::metrics::{RaftDataMetrics, RaftServerMetrics};
use openraft::{AsyncRuntime, ServerState};

use crate::raft::group::Group;
use crate::raft::types::{Types, position};

impl<R: AsyncRuntime> Group<R> {
    /// Returns the current Raft state for the election core.
    pub fn view(&self) -> RaftView {
        // Clone the values immediately, because borrowing them blocks Raft.
        let term = self.raft().metrics().borrow_watched().current_term;
        let data = self.raft().data_metrics().borrow_watched().clone();
        let server = self.raft().server_metrics().borrow_watched().clone();
        translate(self, Term(term), &data, &server)
    }
}

fn translate<R: AsyncRuntime>(
    group: &Group<R>,
    term: Term,
    data: &RaftDataMetrics<Types<R>>,
    server: &RaftServerMetrics<Types<R>>,
) -> RaftView {
    let voters: Vec<_> = server.membership_config.voter_ids().collect();
    let leads = server.state == ServerState::Leader && server.vote.is_committed();
    // `server.vote` is the persisted vote, and `term` may be ahead of it. A restarted leader still has its committed
    // vote but is no longer the leader.
    let confirmed = server.vote.is_committed() && server.vote.leader_id().term == term.0;
    // Views identify nodes, not incarnations, so reporting another incarnation of this node as leader would be
    // ambiguous. While that incarnation is the leader, this one is at most a learner and does not need to know the
    // leader.
    let has_own_name = |leader: MemberId| leader.node == server.id.node;
    let leader = Some(server.vote.leader_id().voted_for)
        .filter(|leader| confirmed && (!has_own_name(*leader) || (*leader == server.id && leads)));
    let leads = leader == Some(server.id);

    let mut votes: Vec<NodeId> = Vec::new();
    let mut matched = BTreeMap::new();
    if leads {
        votes = group.ballot().of(term).into_iter().chain([server.id.node]).collect();
        votes.sort_unstable();
        for (member, progress) in data.replication.iter().flatten() {
            if voters.contains(member) {
                matched.insert(*member, position(*progress));
            }
        }
        matched.insert(server.id, position(data.last_log));
    }
    RaftView {
        term,
        leader: leader.map(|leader| leader.node),
        last_log: position(data.last_log),
        voters,
        commit: position(data.cluster_committed.max(data.local_committed)).length,
        applied: position(data.last_applied).length,
        votes,
        matched,
    }
}
