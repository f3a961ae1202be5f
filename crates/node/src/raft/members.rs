//! Changes the members of the Raft group, one step at a time. `core::membership` decides which change is allowed when.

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

/// How long a change may take to be committed before its outcome counts as unknown.
const CHANGE_WAIT: Duration = Duration::from_secs(5);

/// How often to check whether a new member has caught up.
const CATCH_UP_CHECK: Duration = Duration::from_millis(20);

/// Why the membership was not changed, or why the outcome is unknown.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum MembershipError {
    /// Another node leads, or none does. Nothing was changed.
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
    /// The membership as this node knows it.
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

    /// Returns the log lengths at which the memberships stand that [`Group::membership`] is made from: the latest in the log, the last
    /// committed one and the last applied one. While these stay the same, so does the result.
    pub(crate) fn known_memberships(&self) -> [u64; 3] {
        let server = self.raft().server_metrics().borrow_watched().clone();
        let applied = *self.machine().applied().membership.log_id();
        [*server.membership_config.log_id(), *server.committed_membership_config.log_id(), applied]
            .map(|id| position(id).length)
    }

    /// As leader: returns how many entries `member` is known to have, and how many the log has.
    pub fn progress(&self, member: MemberId) -> Option<(u64, u64)> {
        let data = self.raft().data_metrics().borrow_watched().clone();
        let matched = data.replication.as_ref()?.get(&member)?;
        Some((position(*matched).length, position(data.last_log).length))
    }

    /// As leader: adds a member as a learner, which gets the log but does not vote. A present member keeps its role, and only its place is
    /// updated.
    ///
    /// # Errors
    /// [`MembershipError`].
    pub async fn take_in(
        &self,
        membership: &Membership,
        member: MemberId,
        place: Place,
    ) -> Result<(), MembershipError> {
        if membership.places.get(&member) == Some(&place) {
            return Ok(());
        }
        // `SetNodes` adds a learner, or changes the place of a member without changing its role.
        self.change(membership, ChangeMembers::SetNodes(BTreeMap::from([(member, place)]))).await
    }

    /// As leader: waits until `member` has nearly all entries ([`NEARLY_CAUGHT_UP`]).
    ///
    /// # Errors
    /// [`MembershipError::Behind`], [`MembershipError::NotLeader`].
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

    /// As leader: makes the learner `comes` a voter and removes the members `leaves`, in one joint change. Throughout it, a decision needs
    /// a majority of the voters before and one of those after.
    ///
    /// # Errors
    /// [`MembershipError`].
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

    /// As leader: finishes a change of voters that an earlier leader began.
    ///
    /// # Errors
    /// [`MembershipError`].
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
        // The change was decided for `membership`. It must not be applied to any other.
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
