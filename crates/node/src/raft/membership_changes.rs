//! Raft membership changes, one step at a time. `core::membership` decides which changes are allowed.
//!
//! A membership is a log entry. It is *effective* as soon as it is in the log, and is committed and applied later. A
//! change of voters may take two entries. The first is a *joint configuration* of the old and the new voters.
//!
//! The leader accepts a change only while it has a *lease*, which means that a quorum has recently acknowledged it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use image_cloud_core::membership::Membership;
use image_cloud_protocol::id::MemberId;
use image_cloud_protocol::membership::{MAX_CATCH_UP_LAG, MemberAddresses};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError as ApiError};
use openraft::type_config::TypeConfigExt;
use openraft::{AsyncRuntime, ChangeMembers, Precondition, ServerState};
use thiserror::Error;

use crate::raft::error::{RaftError, not_leader_message};
use crate::raft::handle::RaftGroup;
use crate::raft::server_changes::ServerChanges;
use crate::raft::types::{StoredMembership, TypeConfig, log_position};

/// Time to wait for a change to commit before its outcome is reported as unknown.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);

/// Interval between checks of a new member's replication progress.
const CATCH_UP_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Time after which a joint configuration is considered abandoned by the leader that started it. The current leader
/// then completes the change.
const JOINT_CONFIG_TIMEOUT: Duration = Duration::from_secs(1);

/// A membership change that failed or has an unknown outcome.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum MembershipError {
    /// This node is not the leader. Nothing was changed.
    #[error("{}", not_leader_message(*.leader))]
    NotLeader { leader: Option<MemberId> },
    #[error(
        "the membership changed concurrently, so nothing was done; hint: check the current membership and try again"
    )]
    Changed,
    #[error(
        "node {member} has replicated {has} of {of} entries after {} s and is still catching up as a learner; hint: \
         repeat the command to keep waiting, or run `client members remove {}` to cancel", .limit.as_secs(), .member.node
    )]
    Behind { member: MemberId, has: u64, of: u64, limit: Duration },
    #[error("the outcome is unknown: {0}; hint: run `client members` to check the membership")]
    Unknown(String),
    #[error(transparent)]
    Stopped(#[from] RaftError),
}

impl<R: AsyncRuntime> RaftGroup<R> {
    /// Returns this node's view of the membership.
    pub fn membership(&self) -> Membership {
        let server_metrics = self.raft().server_metrics().borrow_watched().clone();
        let effective = &server_metrics.membership_config;
        let committed = &server_metrics.committed_membership_config;
        let voter_sets = effective.get_joint_config();
        // There is one set of voters, or the old and then the new set in a joint configuration.
        let next_voters = voter_sets.last().cloned().unwrap_or_default();
        // Include the committed members, so that a member keeps its address until its removal is committed.
        let addresses =
            committed.nodes().chain(effective.nodes()).map(|(member, address)| (*member, address.clone())).collect();
        Membership {
            addresses,
            voters: effective.voter_ids().collect(),
            next_voters,
            removed: self.machine().applied().state.removed().collect(),
            log_length: log_position(*effective.log_id()).length,
        }
    }

    /// Returns the log positions of the effective, committed and applied memberships. [`RaftGroup::membership`] is
    /// derived from these three and changes only when one of them does.
    pub fn membership_positions(&self) -> [u64; 3] {
        let server_metrics = self.raft().server_metrics().borrow_watched().clone();
        let effective = *server_metrics.membership_config.log_id();
        let committed = *server_metrics.committed_membership_config.log_id();
        let applied = *self.machine().applied().membership.log_id();
        [effective, committed, applied].map(|id| log_position(id).length)
    }

    /// Returns the number of entries replicated to `member` and the length of the log. Leader only.
    pub(crate) fn progress(&self, member: MemberId) -> Option<(u64, u64)> {
        let data_metrics = self.raft().data_metrics().borrow_watched().clone();
        let matched = data_metrics.replication.as_ref()?.get(&member)?;
        Some((log_position(*matched).length, log_position(data_metrics.last_log).length))
    }

    /// Adds `member` as a learner, which replicates the log but does not vote. An existing member keeps its role and
    /// only has its addresses updated. Leader only.
    pub(crate) async fn add_learner(
        &self,
        membership: &Membership,
        member: MemberId,
        addresses: MemberAddresses,
    ) -> Result<(), MembershipError> {
        if membership.addresses.get(&member) == Some(&addresses) {
            return Ok(());
        }
        // `SetNodes` adds a learner, or updates a member's addresses without changing its role.
        self.propose_membership_change(membership, ChangeMembers::SetNodes(BTreeMap::from([(member, addresses)]))).await
    }

    /// Waits until `member` is within [`MAX_CATCH_UP_LAG`] entries of the end of the log. Leader only.
    ///
    /// # Errors
    /// Returns [`MembershipError::Behind`] on timeout, or [`MembershipError::NotLeader`].
    pub(crate) async fn wait_until_caught_up(
        &self,
        member: MemberId,
        timeout: Duration,
    ) -> Result<(), MembershipError> {
        // The last known progress, which the error reports after a timeout.
        let mut replicated = 0;
        let mut log_length = 0;
        let poll = async {
            loop {
                let server_metrics = self.raft().server_metrics().borrow_watched().clone();
                if server_metrics.state != ServerState::Leader {
                    let leader = server_metrics.current_leader.filter(|leader| *leader != self.me());
                    return Err(MembershipError::NotLeader { leader });
                }
                if let Some(progress) = self.progress(member) {
                    (replicated, log_length) = progress;
                }
                // In a short log, even a member that has never responded would be within the permitted lag.
                let has_replicated_any = replicated > 0;
                if has_replicated_any && replicated + MAX_CATCH_UP_LAG >= log_length {
                    return Ok(());
                }
                TypeConfig::<R>::sleep(CATCH_UP_POLL_INTERVAL).await;
            }
        };
        match TypeConfig::<R>::timeout(timeout, poll).await {
            Ok(result) => result,
            Err(_) => Err(MembershipError::Behind { member, has: replicated, of: log_length, limit: timeout }),
        }
    }

    /// Promotes the learner `promote` to voter and removes the members in `remove` in a single change. If it affects
    /// several voters, it passes through a joint configuration, which needs majorities of both the old and the new ones.
    /// Leader only.
    pub async fn change_voters(
        &self,
        membership: &Membership,
        promote: Option<MemberId>,
        remove: &BTreeSet<MemberId>,
    ) -> Result<(), MembershipError> {
        let (removed_voters, removed_learners): (BTreeSet<MemberId>, BTreeSet<MemberId>) =
            remove.iter().partition(|member| membership.voters.contains(member));
        let mut changes = Vec::new();
        if !removed_learners.is_empty() {
            changes.push(ChangeMembers::RemoveNodes(removed_learners));
        }
        if promote.is_some() || !removed_voters.is_empty() {
            changes.push(ChangeMembers::AddVoterIds(promote.into_iter().collect()));
            changes.push(ChangeMembers::RemoveVoters(removed_voters));
        }
        self.propose_membership_change(membership, ChangeMembers::Batch(changes)).await
    }

    /// Completes a joint consensus change started by a previous leader. Leader only.
    pub async fn finish_change(&self, membership: &Membership) -> Result<(), MembershipError> {
        // An empty change makes openraft leave the joint configuration and keep only the new voters.
        self.propose_membership_change(membership, ChangeMembers::AddVoterIds(BTreeSet::new())).await
    }

    /// Completes the membership changes that a previous leader left unfinished. Runs until Raft stops.
    pub async fn finish_abandoned_changes(self) {
        let mut server_changes = ServerChanges::new(&self);
        loop {
            let mut membership = self.membership();
            while !membership.is_changing() {
                let is_raft_running = server_changes.wait_for_change().await;
                if !is_raft_running {
                    return;
                }
                membership = self.membership();
            }

            TypeConfig::<R>::sleep(JOINT_CONFIG_TIMEOUT).await;
            let is_abandoned = self.membership() == membership;
            if is_abandoned {
                match self.finish_change(&membership).await {
                    Ok(()) => {}
                    Err(MembershipError::Stopped(_)) => return,
                    // Every node tries, but only the leader can succeed.
                    Err(error) => {
                        verbose!("node {}: cannot complete the pending membership change: {error}", self.me());
                    }
                }
            }
        }
    }

    /// Commits `changes`, provided that `membership` is still the effective one. If this leader's lease has expired,
    /// renews it and retries.
    async fn propose_membership_change(
        &self,
        membership: &Membership,
        changes: ChangeMembers<MemberId, MemberAddresses>,
    ) -> Result<(), MembershipError> {
        let effective: StoredMembership = {
            let server_metrics = self.raft().server_metrics().borrow_watched().clone();
            server_metrics.membership_config.as_ref().clone()
        };
        // The change was validated against `membership` and must not be applied to any other. A membership is
        // identified by `log_length`, the position of its entry.
        if log_position(*effective.log_id()).length != membership.log_length {
            return Err(MembershipError::Changed);
        }

        let last_membership_log_id = *effective.log_id();
        let lease_deadline = self.lease_deadline();
        let keep_removed_as_learners = false;
        let retry_loop = async {
            loop {
                let precondition = Precondition::LastMembershipLogId { last_membership_log_id };
                let attempt =
                    self.raft().change_membership_if(changes.clone(), keep_removed_as_learners, [precondition]);
                let rejection = match attempt.await {
                    Ok(_) => return Ok(()),
                    Err(ApiError::Fatal(fatal)) => return Err(self.to_raft_error(&fatal).into()),
                    Err(ApiError::APIError(ClientWriteError::ForwardToLeader(rejection))) => rejection,
                    Err(ApiError::APIError(error)) => return Err(Self::to_membership_error(error)),
                };

                // openraft rejected an entry because this node is not the leader or its lease has expired. That may
                // have been the second entry of a joint change, whose first entry is already in the log. In that case
                // `finish_abandoned_changes` may still complete the change, so the outcome is unknown.
                let effective_log_id =
                    self.raft().with_raft_state(|state| *state.membership_state.effective().log_id()).await;
                let may_have_changed = effective_log_id != Ok(last_membership_log_id);
                if may_have_changed {
                    return Err(MembershipError::Unknown("the change was interrupted".to_owned()));
                }
                let can_retry = self.lacks_only_lease(&rejection) && TypeConfig::<R>::now() < lease_deadline;
                if !can_retry {
                    return Err(MembershipError::NotLeader { leader: self.leader_hint(&rejection) });
                }
                self.renew_lease().await;
            }
        };
        match TypeConfig::<R>::timeout(CHANGE_TIMEOUT, retry_loop).await {
            Ok(result) => result,
            Err(_) => Err(MembershipError::Unknown(format!("no response within {} s", CHANGE_TIMEOUT.as_secs()))),
        }
    }

    fn to_membership_error(error: ClientWriteError<TypeConfig<R>>) -> MembershipError {
        match error {
            ClientWriteError::ChangeMembershipError(ChangeMembershipError::InProgress(_))
            | ClientWriteError::PreconditionFailed(_) => MembershipError::Changed,
            // This leader has not committed an entry of its own term yet.
            ClientWriteError::ChangeMembershipError(ChangeMembershipError::UncommittedLeaderLog(_)) => {
                MembershipError::NotLeader { leader: None }
            }
            other => MembershipError::Unknown(other.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use image_cloud_protocol::id::{Incarnation, NodeId};

    use super::*;

    #[test]
    fn errors_name_the_member_and_its_progress() {
        let member = MemberId { node: NodeId(4), incarnation: Incarnation(9) };
        let text = MembershipError::Behind { member, has: 12, of: 345, limit: Duration::from_secs(60) }.to_string();
        assert!(text.contains("12 of 345 entries after 60 s") && text.contains("`client members remove 4`"), "{text}");
        let text = MembershipError::NotLeader { leader: Some(member) }.to_string();
        assert_eq!(text, format!("node {member} is the leader"));
    }
}
