//! Raft as the election core sees it.

use std::collections::BTreeMap;

use image_cloud_base::id::{MemberId, NodeId, Term};
use image_cloud_core::election::RaftView;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::metrics::{RaftDataMetrics, RaftServerMetrics};
use openraft::{AsyncRuntime, ServerState};

use crate::raft::group::Group;
use crate::raft::types::{Types, position};

impl<R: AsyncRuntime> Group<R> {
    /// Raft's present state, as the election sees it.
    pub fn view(&self) -> RaftView {
        // Clone the library's values at once, because Raft waits while they are borrowed.
        let term = self.raft().metrics().borrow_watched().current_term;
        let data = self.raft().data_metrics().borrow_watched().clone();
        let server = self.raft().server_metrics().borrow_watched().clone();
        translate(self, Term(term), &data, &server)
    }
}

/// Translates the library's metrics.
fn translate<R: AsyncRuntime>(
    group: &Group<R>,
    term: Term,
    data: &RaftDataMetrics<Types<R>>,
    server: &RaftServerMetrics<Types<R>>,
) -> RaftView {
    let voters: Vec<_> = server.membership_config.voter_ids().collect();
    let leads = server.state == ServerState::Leader && server.vote.is_committed();
    // `server.vote` is the vote that is on disk, and `term` may be ahead of it. A leader that was restarted still holds the vote that
    // confirmed it, but does not lead.
    let confirmed = server.vote.is_committed() && server.vote.leader_id().term == term.0;
    // A view names nodes, not incarnations. So it never names another incarnation of this node as leader: nobody could tell the two apart.
    // While that one leads, this one is a learner at most, and a learner needs no leader's name.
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
