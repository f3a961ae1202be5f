//! Raft membership changes, one step at a time. `core::membership` decides which changes are allowed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use image_cloud_base::id::MemberId;
use image_cloud_base::protocol::membership::{NEARLY_CAUGHT_UP, Place};
use image_cloud_core::membership::Membership;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError as ApiError};
use openraft::type_config::TypeConfigExt;
use openraft::{AsyncRuntime, ChangeMembers, Precondition, ServerState};
use thiserror::Error;

use crate::raft::error::RaftError;
use crate::raft::group::Group;
use crate::raft::types::{StoredMembership, Types, position};

/// Time to wait for a change to commit before its outcome is reported as unknown.
const CHANGE_WAIT: Duration = Duration::from_secs(5);

/// Interval between checks of a new member's replication progress.
const CATCH_UP_CHECK: Duration = Duration::from_millis(20);

/// A membership change that failed or has an unknown outcome.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum MembershipError {
    /// This node is not the leader. Nothing was changed.
    #[error("{}", .leader.map_or_else(|| "no node leads now".to_owned(), |leader| format!("node {leader} leads")))]
    NotLeader { leader: Option<MemberId> },
    #[error("the membership has changed meanwhile: nothing was done, look at it and try again")]
    Changed,
    #[error(
        "node {member} has {has} of {of} entries after {} s: it stays a learner and goes on; repeat the command to wait on, or \
         `client members remove {}` gives it up", .limit.as_secs(), .member.node
    )]
    Behind { member: MemberId, has: u64, of: u64, limit: Duration },
    #[error("the outcome is unknown: {0}; `client members` shows the membership")]
    Unknown(String),
    #[error(transparent)]
    Stopped(#[from] RaftError),
}

impl<R: AsyncRuntime> Group<R> {
    /// Returns this node's view of the membership.
    pub fn membership(&self) -> Membership {
        let server = self.raft().server_metrics().borrow_watched().clone();
        let effective = &server.membership_config;
        let committed = &server.committed_membership_config;
        let configs = effective.get_joint_config();
        let places =
            committed.nodes().chain(effective.nodes()).map(|(member, place)| (*member, place.clone())).collect();
        Membership {
            places,
            voters: effective.voter_ids().collect(),
            next_voters: configs.last().cloned().unwrap_or_default(),
            removed: self.machine().applied().state.removed().collect(),
            log_length: position(*effective.log_id()).length,
        }
    }

    /// Returns the log positions of the effective, committed and applied memberships. [`Group::membership`] is derived
    /// from these three and changes only when one of them does.
    pub(crate) fn known_memberships(&self) -> [u64; 3] {
        let server = self.raft().server_metrics().borrow_watched().clone();
        let applied = *self.machine().applied().membership.log_id();
        [*server.membership_config.log_id(), *server.committed_membership_config.log_id(), applied]
            .map(|id| position(id).length)
    }

    /// Returns the number of entries replicated to `member` and the length of the log. Leader only.
    pub fn progress(&self, member: MemberId) -> Option<(u64, u64)> {
        let data = self.raft().data_metrics().borrow_watched().clone();
        let matched = data.replication.as_ref()?.get(&member)?;
        Some((position(*matched).length, position(data.last_log).length))
    }

    /// Adds `member` as a learner, which replicates the log but does not vote. An existing member keeps its role and
    /// only has its addresses updated. Leader only.
    pub async fn take_in(
        &self,
        membership: &Membership,
        member: MemberId,
        place: Place,
    ) -> Result<(), MembershipError> {
        if membership.places.get(&member) == Some(&place) {
            return Ok(());
        }
        // `SetNodes` adds a learner, or updates a member's addresses without changing its role.
        self.change(membership, ChangeMembers::SetNodes(BTreeMap::from([(member, place)]))).await
    }

    /// Waits until `member` is within [`NEARLY_CAUGHT_UP`] entries of the end of the log. Leader only.
    ///
    /// # Errors
    /// Returns [`MembershipError::Behind`] on timeout, or [`MembershipError::NotLeader`].
    pub async fn wait_until_caught_up(&self, member: MemberId, limit: Duration) -> Result<(), MembershipError> {
        let mut has_of = (0, 0);
        let catching_up = async {
            loop {
                let server = self.raft().server_metrics().borrow_watched().clone();
                if server.state != ServerState::Leader {
                    let leader = server.current_leader.filter(|leader| *leader != self.me());
                    return Err(MembershipError::NotLeader { leader });
                }
                has_of = self.progress(member).unwrap_or(has_of);
                let (has, of) = has_of;
                if has > 0 && has + NEARLY_CAUGHT_UP >= of {
                    return Ok(());
                }
                Types::<R>::sleep(CATCH_UP_CHECK).await;
            }
        };
        match Types::<R>::timeout(limit, catching_up).await {
            Ok(result) => result,
            Err(_) => Err(MembershipError::Behind { member, has: has_of.0, of: has_of.1, limit }),
        }
    }

    /// Promotes the learner `comes` to voter and removes the members in `leaves` in a single joint consensus change,
    /// during which a quorum requires majorities of both the old and the new voters. Leader only.
    pub async fn change_voters(
        &self,
        membership: &Membership,
        comes: Option<MemberId>,
        leaves: &BTreeSet<MemberId>,
    ) -> Result<(), MembershipError> {
        let (voters, learners): (BTreeSet<MemberId>, BTreeSet<MemberId>) =
            leaves.iter().partition(|member| membership.voters.contains(member));
        let mut changes = Vec::new();
        if !learners.is_empty() {
            changes.push(ChangeMembers::RemoveNodes(learners));
        }
        if comes.is_some() || !voters.is_empty() {
            changes.push(ChangeMembers::AddVoterIds(comes.into_iter().collect()));
            changes.push(ChangeMembers::RemoveVoters(voters));
        }
        self.change(membership, ChangeMembers::Batch(changes)).await
    }

    /// Completes a joint consensus change started by a previous leader. Leader only.
    pub async fn finish_change(&self, membership: &Membership) -> Result<(), MembershipError> {
        self.change(membership, ChangeMembers::AddVoterIds(BTreeSet::new())).await
    }

    async fn change(
        &self,
        membership: &Membership,
        changes: ChangeMembers<MemberId, Place>,
    ) -> Result<(), MembershipError> {
        let known: StoredMembership = {
            let server = self.raft().server_metrics().borrow_watched().clone();
            server.membership_config.as_ref().clone()
        };
        // The change was validated against `membership` and must not be applied to any other.
        if position(*known.log_id()).length != membership.log_length {
            return Err(MembershipError::Changed);
        }
        let unchanged = Precondition::LastMembershipLogId { last_membership_log_id: *known.log_id() };
        let changing = self.raft().change_membership_if(changes, false, [unchanged]);
        match Types::<R>::timeout(CHANGE_WAIT, changing).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(ApiError::Fatal(fatal))) => Err(self.stopped(&fatal).into()),
            Ok(Err(ApiError::APIError(error))) => Err(self.not_changed(error)),
            Err(_) => Err(MembershipError::Unknown(format!("no answer within {} s", CHANGE_WAIT.as_secs()))),
        }
    }

    fn not_changed(&self, error: ClientWriteError<Types<R>>) -> MembershipError {
        match error {
            ClientWriteError::ForwardToLeader(forward) => {
                MembershipError::NotLeader { leader: self.leader_of(&forward) }
            }
            ClientWriteError::ChangeMembershipError(ChangeMembershipError::InProgress(_))
            | ClientWriteError::PreconditionFailed(_) => MembershipError::Changed,
            other => MembershipError::Unknown(other.to_string()),
        }
    }
}
