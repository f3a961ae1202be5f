//! Converts openraft's metrics into the view that the election core uses.
//!
//! The election core is the state machine in `core::election`. It identifies the leader by node ID, whereas Raft uses
//! member IDs. A member ID adds an *incarnation*, which distinguishes a node from a replacement with the same node ID.

use std::collections::BTreeMap;

use image_cloud_core::election::RaftView;
use image_cloud_protocol::id::{MemberId, NodeId, Term};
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
    let leader = current_leader(term, server);
    let is_leader = leader == Some(server.id);

    // Only a leader knows who voted for it, and how far each voter's log matches its own.
    let mut votes: Vec<NodeId> = Vec::new();
    let mut matched = BTreeMap::new();
    if is_leader {
        votes.extend(group.votes().voters(term).into_iter().map(|voter| voter.node));
        votes.push(server.id.node);
        votes.sort_unstable();
        votes.dedup();
        for (member, progress) in data.replication.iter().flatten() {
            if voters.contains(member) {
                matched.insert(*member, log_position(*progress));
            }
        }
        matched.insert(server.id, log_position(data.last_log));
    }

    let last_committed = data.cluster_committed.max(data.local_committed);
    RaftView {
        term,
        leader: leader.map(|leader| leader.node),
        last_log: log_position(data.last_log),
        voters,
        commit: log_position(last_committed).length,
        applied: log_position(data.last_applied).length,
        votes,
        matched,
    }
}

/// Returns the leader of `term`, if this node knows it.
fn current_leader<R: AsyncRuntime>(term: Term, server: &RaftServerMetrics<TypeConfig<R>>) -> Option<MemberId> {
    // A vote is committed once a quorum has granted it. `server.vote` changes only when a vote has been persisted, so it
    // may still belong to an earlier term.
    let has_committed_vote = server.vote.is_committed() && server.vote.leader_id().term == term.0;
    if !has_committed_vote {
        return None;
    }

    let elected = server.vote.leader_id().voted_for;
    if elected == server.id && server.state != ServerState::Leader {
        // A restarted leader still has its committed vote, but is no longer the leader.
        return None;
    }
    let is_other_incarnation = elected.node == server.id.node && elected != server.id;
    if is_other_incarnation {
        // The leader is a different member with the same node ID as this one. A view holds only the node ID, so this
        // node would mistake itself for the leader. Omitting the leader is harmless: this node is at most a learner.
        return None;
    }
    Some(elected)
}
