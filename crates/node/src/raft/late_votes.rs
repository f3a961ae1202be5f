//! Counts the votes that arrive after openraft has stopped waiting for them.
//!
//! openraft waits less than the shortest election timeout for a vote, and never asks again in the same term. A voter
//! must sync its vote before it responds, so a cluster with slower disks could never elect a leader. A granted vote
//! does not expire, however. Once a quorum has granted theirs, this module reports the vote to openraft as committed,
//! which makes the candidate the leader.
//!
//! Safety depends on three properties of openraft, which must be checked again when it is upgraded:
//!
//! - A candidate syncs its own vote before it requests others, and a voter syncs its vote before it responds.
//! - A vote request is rejected if the local vote has a later term, even if the request's vote is committed.
//! - openraft keeps its own tally after this module has made the node leader. If that tally also reaches a quorum, it
//!   does not establish the same leader a second time.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::StreamExt;
use futures::channel::mpsc;
use image_cloud_base::id::{MemberId, Term};
use image_cloud_base::protocol::membership::majority;
use openraft::errors::RaftError;
use openraft::raft::VoteRequest;
use openraft::{AsyncRuntime, Raft, RaftState, ServerState};

use crate::raft::state_machine::StateMachine;
use crate::raft::types::{TypeConfig, Vote};
use crate::raft::vote_tracker::VoteTracker;

/// Tallies the votes again for each candidacy that `late_votes` yields. Runs until Raft stops.
pub(super) async fn count_late_votes<R: AsyncRuntime>(
    raft: Raft<TypeConfig<R>, StateMachine>,
    votes: Arc<VoteTracker>,
    mut late_votes: mpsc::Receiver<Vote>,
) {
    while let Some(vote) = late_votes.next().await {
        if let Err(error) = commit_if_elected(&raft, &votes, vote).await {
            verbose!("node {}: cannot count a late vote: {error}", vote.leader_id().voted_for);
        }
    }
}

async fn commit_if_elected<R: AsyncRuntime>(
    raft: &Raft<TypeConfig<R>, StateMachine>,
    votes: &VoteTracker,
    vote: Vote,
) -> Result<(), RaftError<TypeConfig<R>>> {
    let (me, term) = (vote.leader_id().voted_for, vote.leader_id().term);
    let mut granted = votes.voters(Term(term));
    // openraft requests votes only after it has synced the candidate's own.
    granted.insert(me);
    // A candidate accepts no entries, so its log and membership are still those of the campaign.
    let log_if_elected = move |state: &RaftState<TypeConfig<R>>| {
        let is_candidate = state.server_state == ServerState::Candidate && *state.vote_ref() == vote;
        let is_elected = is_candidate && is_quorum(&granted, state.membership_state.effective().get_joint_config());
        is_elected.then(|| state.log_ids.last().copied())
    };
    if let Some(last_log) = raft.with_raft_state(log_if_elected).await? {
        // openraft rejects this request if it has moved to a later term in the meantime.
        raft.vote(VoteRequest::new(Vote::new_committed(term, me), last_log)).await?;
    }
    Ok(())
}

/// Whether `granted` has a majority in every configuration. There are two during a membership change.
fn is_quorum(granted: &BTreeSet<MemberId>, configurations: &[BTreeSet<MemberId>]) -> bool {
    configurations.iter().all(|voters| voters.intersection(granted).count() >= majority(voters.len()))
}

#[cfg(test)]
mod tests {
    use image_cloud_base::id::{Incarnation, NodeId};

    use super::*;

    fn members(nodes: &[u16], incarnation: u64) -> BTreeSet<MemberId> {
        nodes.iter().map(|node| MemberId { node: NodeId(*node), incarnation: Incarnation(incarnation) }).collect()
    }

    #[test]
    fn quorum_requires_majority_of_each_configuration() {
        let joint = [members(&[1, 2, 3], 7), members(&[1, 3, 4], 7)];
        assert!(is_quorum(&members(&[1, 3], 7), &joint));
        assert!(is_quorum(&members(&[1, 2, 4], 7), &joint));
        assert!(!is_quorum(&members(&[1, 2], 7), &joint));
        assert!(!is_quorum(&members(&[1, 3], 8), &joint), "other incarnations are not voters");
    }
}
