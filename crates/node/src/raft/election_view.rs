//! Converts openraft's metrics into the view that the election core uses.

use std::collections::BTreeMap;

use image_cloud_base::id::{MemberId, NodeId, Term};
use image_cloud_core::election::RaftView;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::metrics::{RaftDataMetrics, RaftServerMetrics};
use openraft::{AsyncRuntime, ServerState};

use crate::raft::handle::RaftGroup;
use crate::raft::types::{TypeConfig, log_position};

impl<R: AsyncRuntime> RaftGroup<R> {
    /// Returns the current Raft state for the election core.
    pub fn view(&self) -> RaftView {
        // Clone the values immediately, because borrowing them blocks Raft.
        let term = self.raft().metrics().borrow_watched().current_term;
        let data = self.raft().data_metrics().borrow_watched().clone();
        let server = self.raft().server_metrics().borrow_watched().clone();
        view_from_metrics(self, Term(term), &data, &server)
    }
}

fn view_from_metrics<R: AsyncRuntime>(
    group: &RaftGroup<R>,
    term: Term,
    data: &RaftDataMetrics<TypeConfig<R>>,
    server: &RaftServerMetrics<TypeConfig<R>>,
) -> RaftView {
    let voters: Vec<_> = server.membership_config.voter_ids().collect();
    let is_leader = server.state == ServerState::Leader && server.vote.is_committed();
    // `server.vote` is the persisted vote, and `term` may be ahead of it. A restarted leader still has its committed
    // vote but is no longer the leader.
    let has_committed_vote = server.vote.is_committed() && server.vote.leader_id().term == term.0;
    // Views identify nodes, not incarnations, so reporting another incarnation of this node as leader would be
    // ambiguous. While that incarnation is the leader, this one is at most a learner and does not need to know the
    // leader.
    let is_local_node = |leader: MemberId| leader.node == server.id.node;
    let leader = Some(server.vote.leader_id().voted_for)
        .filter(|leader| has_committed_vote && (!is_local_node(*leader) || (*leader == server.id && is_leader)));
    let is_leader = leader == Some(server.id);

    let mut votes: Vec<NodeId> = Vec::new();
    let mut matched = BTreeMap::new();
    if is_leader {
        votes = group.votes().voters(term).into_iter().chain([server.id]).map(|voter| voter.node).collect();
        votes.sort_unstable();
        votes.dedup();
        for (member, progress) in data.replication.iter().flatten() {
            if voters.contains(member) {
                matched.insert(*member, log_position(*progress));
            }
        }
        matched.insert(server.id, log_position(data.last_log));
    }
    RaftView {
        term,
        leader: leader.map(|leader| leader.node),
        last_log: log_position(data.last_log),
        voters,
        commit: log_position(data.cluster_committed.max(data.local_committed)).length,
        applied: log_position(data.last_applied).length,
        votes,
        matched,
    }
}
