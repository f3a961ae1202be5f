//! Starts Raft elections: at bootstrap, when the load-based election has nominated this node, or by Raft's own timer.
//!
//! A *vacancy* is a leader and term that appear to be lost. The *leader lease* is the time after contact
//! with a leader during which a voter rejects other candidates. An openraft *vote* names a term and a candidate, and is
//! *committed* once that candidate has won. In a *pre-vote*, a node asks whether it could win, without starting a term.

use std::collections::BTreeMap;
use std::time::Duration;

use image_cloud_protocol::election::CampaignKind;
use image_cloud_protocol::id::{MemberId, Term};
use image_cloud_protocol::membership::MemberAddresses;
use image_cloud_protocol::status::ElectedCoordinator;
use openraft::errors::{InitializeError, RaftError as ApiError};
use openraft::raft::{TransferLeaderError, TransferLeaderRequest};
use openraft::{AsyncRuntime, Instant, ServerState};

use super::{LOCAL_RAFT_TIMEOUT, RaftGroup, RaftTimeout, with_timeout};
use crate::raft::error::ElectionCampaignError;

impl<R: AsyncRuntime> RaftGroup<R> {
    /// Bootstraps a cluster by writing the first log entry with these members and their addresses. Several nodes can
    /// safely do so with the same members.
    pub async fn initialize(&self, members: BTreeMap<MemberId, MemberAddresses>) -> Result<(), ElectionCampaignError> {
        if members.is_empty() {
            return Err(ElectionCampaignError::NoMembers);
        }
        self.set_candidacy_reason("cluster bootstrap");
        match with_timeout::<R, _>(self.raft.initialize(members)).await? {
            Ok(()) => Ok(()),
            Err(ApiError::APIError(InitializeError::NotAllowed(error))) => {
                Err(ElectionCampaignError::AlreadyInitialised { term: Term(error.vote.leader_id().term) })
            }
            Err(ApiError::APIError(InitializeError::NotInMembers(_))) => {
                Err(ElectionCampaignError::NotAMember { me: self.me })
            }
            Err(ApiError::APIError(error @ InitializeError::InvalidMembership(_))) => {
                Err(ElectionCampaignError::Refused(error.to_string()))
            }
            Err(ApiError::Fatal(fatal)) => Err(self.to_raft_error(&fatal).into()),
        }
    }

    /// Starts a campaign for leadership. `Ok` means only that it has started; the result appears in [`Self::view`].
    ///
    /// [`CampaignKind::AgreedDeath`] requires `vacancy`, the leadership that a quorum confirmed as failed. The node
    /// then campaigns as if that leader had transferred leadership to it, so voters need not wait for the leader lease
    /// to expire. They still vote at most once per term and compare logs.
    pub async fn campaign(
        &self,
        campaign: CampaignKind,
        vacancy: Option<ElectedCoordinator>,
    ) -> Result<(), ElectionCampaignError> {
        match campaign {
            // A bootstrap needs the list of members, so the caller must use `initialize` instead.
            CampaignKind::Initialise => Err(ElectionCampaignError::NoMembers),
            CampaignKind::PreVote => self.campaign_with_pre_vote().await,
            CampaignKind::AgreedDeath => {
                let vacancy = vacancy.ok_or(ElectionCampaignError::NoVacancy)?;
                self.campaign_for_vacancy(vacancy).await
            }
        }
    }

    async fn campaign_for_vacancy(&self, vacancy: ElectedCoordinator) -> Result<(), ElectionCampaignError> {
        let query = self.raft.with_raft_state(|state| *state.vote_ref());
        let vote = with_timeout::<R, _>(query).await?.map_err(|fatal| self.to_raft_error(&fatal))?;
        let latest_term = Term(vote.leader_id().term);
        let has_other_leader = vote.is_committed() && vote.leader_id().voted_for.node != vacancy.node;
        if latest_term != vacancy.term || has_other_leader {
            return Err(ElectionCampaignError::Moved { vacancy, latest: latest_term });
        }

        // openraft rechecks the vote when it handles the request, so a concurrent new term aborts this campaign.
        //
        // The request has no log position, because openraft would wait for the failed leader to replicate up to it.
        // Omitting it is safe, because the voters still compare this node's log with their own.
        let required_log_position = None;
        let request = TransferLeaderRequest::new(vote, self.me, required_log_position);
        self.set_candidacy_reason("quorum confirmed coordinator failure");
        let response = with_timeout::<R, _>(self.raft.handle_transfer_leader(request)).await?;
        match response.map_err(|fatal| self.to_raft_error(&fatal))? {
            Ok(()) => Ok(()),
            // openraft can report `VoteChanged` although the term and the leader are the same as before. No other node
            // has taken over in that case, so the campaign is still needed.
            Err(TransferLeaderError::VoteChanged { expected, actual })
                if expected.leader_id() == actual.leader_id() =>
            {
                let failed_leader = actual.leader_id().voted_for;
                self.fall_back_to_ordinary_election(failed_leader).await
            }
            Err(error) => Err(ElectionCampaignError::Refused(error.to_string())),
        }
    }

    /// Campaigns after openraft has refused the transfer from `failed_leader` to this node.
    async fn fall_back_to_ordinary_election(&self, failed_leader: MemberId) -> Result<(), ElectionCampaignError> {
        if failed_leader != self.me {
            return self.campaign_with_pre_vote().await;
        }

        // The failed leader is this node, which has since restarted. Its persisted vote still marks it as leader, and
        // in that state openraft rejects every transfer. Skip the pre-vote: during the lease, voters grant their own
        // leader a vote, but not a pre-vote.
        let pre_vote = false;
        let started = with_timeout::<R, _>(self.raft.trigger().elect(pre_vote)).await?;
        started.map_err(|fatal| self.to_raft_error(&fatal).into())
    }

    /// Campaigns with a pre-vote, so that a node that cannot win does not depose a healthy leader with a higher term.
    ///
    /// Does nothing while this node's vote requests are outstanding. Voters grant a pre-vote immediately but must fsync
    /// a vote, so on a slow disk each repeated pre-vote would start a new term and discard the votes for the previous
    /// one.
    async fn campaign_with_pre_vote(&self) -> Result<(), ElectionCampaignError> {
        // Wait for votes for less than an election timeout, so that a split vote is retried before the nomination of
        // this node expires.
        let vote_timeout = Duration::from_millis(self.raft.config().election_timeout_min) * 3 / 4;
        let query = self.raft.with_raft_state(move |state| {
            state.server_state == ServerState::Candidate
                && state.vote_last_modified().is_some_and(|voted_at| voted_at.elapsed() < vote_timeout)
        });
        let awaits_votes = with_timeout::<R, _>(query).await?.map_err(|fatal| self.to_raft_error(&fatal))?;
        if awaits_votes {
            return Ok(());
        }

        self.set_candidacy_reason("no active leader, and a quorum granted the pre-vote");
        let pre_vote = true;
        let started = with_timeout::<R, _>(self.raft.trigger().elect(pre_vote)).await?;
        started.map_err(|fatal| self.to_raft_error(&fatal).into())
    }

    /// Enables or disables Raft's native elections (randomized timeouts with pre-vote).
    pub fn set_native_elections(&self, enabled: bool) {
        if enabled {
            // An earlier campaign may have set a reason without becoming a candidate. Discard it, so that it is not
            // logged for an election that Raft's timer starts.
            *self.candidacy_reason.lock() = None;
        }
        self.raft.runtime_config().elect(enabled);
    }
}

impl From<RaftTimeout> for ElectionCampaignError {
    fn from(_: RaftTimeout) -> Self {
        ElectionCampaignError::Hung(LOCAL_RAFT_TIMEOUT)
    }
}
