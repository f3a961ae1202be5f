//! Nominee side of an election: validates the nomination against the local probe verdict and starts a Raft campaign.
//!
//! An accepted nomination is a *candidacy*. During a candidacy, the node starts one or more Raft *campaigns*, until a
//! new leader is known or the candidacy expires.
//!
//! The *vacancy* is the lost leadership that the nominee is to replace. A *verdict* is one node's opinion on whether
//! that leader is gone, and a *standing* is a node's verdict, load and log position. There are three types of campaign
//! (E3):
//!
//! - `AgreedDeath`: a majority found the leader gone, so voters grant their votes immediately.
//! - `PreVote`: voters refuse until the old leader's lease has expired, so the nominee keeps retrying.
//! - `Initialise`: the node bootstraps a new cluster.
//!
//! The *lease* is the time after their last contact with a leader during which voters reject other candidates.
//!
//! Labels such as E3 refer to the numbered rules in `mod.rs`. `enforces(rule)` is always true, except in mutation
//! tests, which disable a rule to check that the violation is detected.

use std::time::Duration;

use image_cloud_protocol::election::{
    CampaignKind, CandidateStatus, ElectionCause, ElectionMessage, ElectionRoundId, ProbeVerdict,
};
use image_cloud_protocol::id::{MemberId, Term};
use image_cloud_protocol::status::{ElectedCoordinator, NodeState};
use image_cloud_protocol::time::MonotonicTime;

use super::candidate_ranking::{LeaderProbeTally, is_electable};
use super::leadership_transfer::STUCK_TRANSFER;
use super::{Election, ElectionEffect, ElectionPhase, ElectionRule};

/// This node's part as a nominee.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum CandidateRole {
    NotNominated,
    Running(Candidacy),
    /// The candidacy has timed out, but its votes may still be in flight.
    Expired(Candidacy),
}

impl CandidateRole {
    pub fn running(&self) -> Option<&Candidacy> {
        if let CandidateRole::Running(candidacy) = self { Some(candidacy) } else { None }
    }

    /// Returns the candidacy, even if it has expired.
    pub fn latest(&self) -> Option<&Candidacy> {
        match self {
            CandidateRole::NotNominated => None,
            CandidateRole::Running(candidacy) | CandidateRole::Expired(candidacy) => Some(candidacy),
        }
    }
}

/// A nomination that this node has accepted.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Candidacy {
    pub round: ElectionRoundId,
    pub vacancy: Option<ElectedCoordinator>,
    pub cause: ElectionCause,
    /// The standings of the round, best first.
    pub ranked: Vec<CandidateStatus>,
    pub campaign: CampaignKind,
    /// When this node first learned of the vacancy.
    pub detected_at: MonotonicTime,
    deadline: MonotonicTime,
    stage: CandidacyStage,
}

/// Progress of the candidacy's Raft campaign.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum CandidacyStage {
    /// No campaign has been started yet.
    Ready,
    /// A campaign was started from `term`. A pre-vote is retried at `retry_at`, because voters reject it until the
    /// leader lease expires.
    Requested { term: Term, retry_at: Option<MonotonicTime> },
    /// Raft rejected the campaign from `term`. The node backs off until `retry_at`.
    Rejected { term: Term, retry_at: MonotonicTime },
}

impl Candidacy {
    pub fn phase(&self) -> ElectionPhase {
        match self.stage {
            CandidacyStage::Ready | CandidacyStage::Requested { .. } => ElectionPhase::Campaigning,
            CandidacyStage::Rejected { .. } => ElectionPhase::RaftSaidNo,
        }
    }

    /// Whether a campaign is in progress that needs no periodic retries, i.e. any type but a pre-vote.
    fn awaits_votes_without_retry(&self) -> bool {
        matches!(self.stage, CandidacyStage::Requested { retry_at: None, .. })
    }

    /// The term from which the last campaign was started.
    pub fn term_before_campaign(&self) -> Option<Term> {
        match self.stage {
            CandidacyStage::Ready => None,
            CandidacyStage::Requested { term, .. } | CandidacyStage::Rejected { term, .. } => Some(term),
        }
    }
}

/// This node's campaign attempts for one vacancy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct CampaignHistory {
    vacancy: Option<ElectedCoordinator>,
    /// The term from which the first campaign was started.
    first_term: Term,
    last_attempt_at: MonotonicTime,
}

impl Election {
    /// Handles a nomination. The node accepts, even while running its own round, if the quorum's responses and its own
    /// verdict permit a campaign, its log is sufficiently up to date, and it knows of no later leadership. Otherwise it
    /// does not respond.
    pub(super) fn handle_nomination(
        &mut self,
        now: MonotonicTime,
        from: MemberId,
        message: ElectionMessage,
        effects: &mut Vec<ElectionEffect>,
    ) {
        let ElectionMessage::Election { round, vacancy, cause, standings, campaign: requested } = message else {
            return;
        };
        // The node must have given its own verdict in this round.
        let Some(verdict) = self.local_response(round, vacancy).and_then(|response| response.verdict) else { return };
        let is_from_initiator = from.node == round.caller;
        if !is_from_initiator || !self.can_fill(vacancy, &standings) {
            return;
        }
        let Some(campaign) = self.choose_campaign(requested, vacancy, verdict, &standings) else { return };
        self.send(now, round.caller, ElectionMessage::Ok { round }, effects);
        self.become_candidate(now, round, vacancy, cause, standings, campaign, effects);
    }

    /// Whether the vacancy is still open, and this node's state and log allow it to lead.
    fn can_fill(&self, vacancy: Option<ElectedCoordinator>, standings: &[CandidateStatus]) -> bool {
        let is_filled = self.latest_leadership.is_some_and(|latest| latest.is_later_than(vacancy));
        if is_filled || self.state == NodeState::Stopping {
            return false;
        }
        if !self.enforces(ElectionRule::CheckLogs) {
            return true;
        }
        let local_standing = standings.iter().find(|standing| standing.member == self.settings.me);
        local_standing.is_some_and(|local| is_electable(local, standings, &self.raft.voters))
    }

    /// Returns the `requested` campaign type, or a pre-vote if the local verdict and the nomination's standings permit
    /// only that. Returns `None` if they permit no campaign (E3).
    fn choose_campaign(
        &self,
        requested: CampaignKind,
        vacancy: Option<ElectedCoordinator>,
        verdict: ProbeVerdict,
        standings: &[CandidateStatus],
    ) -> Option<CampaignKind> {
        let tally = LeaderProbeTally::from_standings(standings, &self.raft.voters);
        let permitted = match tally.permitted_campaign(verdict) {
            Some(permitted) => permitted,
            None if self.enforces(ElectionRule::AgreeOnDeath) => return None,
            // Only mutation tests disable the rule.
            None => CampaignKind::AgreedDeath,
        };
        match requested {
            CampaignKind::AgreedDeath => {
                let is_death_confirmed = permitted == CampaignKind::AgreedDeath;
                if is_death_confirmed {
                    Some(self.campaign_after_agreed_death(vacancy))
                } else {
                    Some(CampaignKind::PreVote)
                }
            }
            CampaignKind::PreVote => Some(CampaignKind::PreVote),
            // A node bootstraps the cluster only as a result of its own round, never by nomination.
            CampaignKind::Initialise => None,
        }
    }

    /// Chooses the campaign type after a majority found the leader gone. That evidence holds only for the vacancy's
    /// term, so if Raft has seen a later term, the node falls back to a pre-vote.
    fn campaign_after_agreed_death(&self, vacancy: Option<ElectedCoordinator>) -> CampaignKind {
        let is_vacancy_in_latest_term = vacancy.is_some_and(|vacancy| vacancy.term >= self.raft.term);
        if is_vacancy_in_latest_term || !self.enforces(ElectionRule::ThisLeadership) {
            CampaignKind::AgreedDeath
        } else {
            CampaignKind::PreVote
        }
    }

    /// Makes this node a candidate. The campaign starts as soon as the backoff allows.
    #[expect(
        clippy::too_many_arguments,
        reason = "takes the candidacy's fields plus the current time and the effect buffer"
    )]
    pub(super) fn become_candidate(
        &mut self,
        now: MonotonicTime,
        round: ElectionRoundId,
        vacancy: Option<ElectedCoordinator>,
        cause: ElectionCause,
        ranked: Vec<CandidateStatus>,
        campaign: CampaignKind,
        effects: &mut Vec<ElectionEffect>,
    ) {
        // If a campaign without retries is waiting for votes, a second nomination starts nothing new. Keep the first
        // candidacy, so that the election result describes the round that led to the campaign.
        let is_awaiting_votes = self
            .candidate
            .running()
            .is_some_and(|candidacy| candidacy.vacancy == vacancy && candidacy.awaits_votes_without_retry());
        if is_awaiting_votes {
            return;
        }
        let detected_at = self.vacancy_detected_at(now, round, vacancy);
        // A pre-vote cannot succeed until the lease has expired, so it gets that much more time.
        let lease_wait = if campaign == CampaignKind::PreVote { self.settings.lease } else { Duration::ZERO };
        let deadline = now + lease_wait + self.settings.nominee_timeout;
        // Preserve the stage, so that a second nomination does not trigger a second campaign.
        let stage = self.candidate.running().map_or(CandidacyStage::Ready, |candidacy| candidacy.stage);
        let candidacy = Candidacy { round, vacancy, cause, ranked, campaign, detected_at, deadline, stage };
        self.candidate = CandidateRole::Running(candidacy);
        self.advance_candidacy(now, effects);
    }

    /// Returns when this node learned of the vacancy, from the round's query or from its own earlier suspicion.
    fn vacancy_detected_at(
        &self,
        now: MonotonicTime,
        round: ElectionRoundId,
        vacancy: Option<ElectedCoordinator>,
    ) -> MonotonicTime {
        let queried_at = self.local_response(round, vacancy).map_or(now, |response| response.queried_at);
        match vacancy.and_then(|vacancy| self.suspected.get(&vacancy.node)) {
            Some(suspicion) => suspicion.since.min(queried_at),
            None => queried_at,
        }
    }

    pub(super) fn extend_candidacy(&mut self, delay: Duration) {
        if let CandidateRole::Running(candidacy) = &mut self.candidate {
            candidacy.deadline = candidacy.deadline + delay;
        }
    }

    /// Ends the candidacy if it has timed out or is no longer needed, and otherwise starts a campaign if one is due.
    pub(super) fn advance_candidacy(&mut self, now: MonotonicTime, effects: &mut Vec<ElectionEffect>) {
        let CandidateRole::Running(candidacy) = &self.candidate else { return };
        if now >= candidacy.deadline {
            self.candidate = CandidateRole::Expired(candidacy.clone());
            return;
        }
        if !self.is_campaign_due(now, candidacy) {
            return;
        }
        let is_retry = candidacy.stage != CandidacyStage::Ready;
        // A coordinator whose leadership transfer is stuck is reachable, but rejects writes and must be replaced.
        let has_working_coordinator = self.coordinator().is_some() && candidacy.cause != STUCK_TRANSFER;
        if is_retry && has_working_coordinator {
            // The coordinator is reachable again and Raft has not replaced it, so there is no vacancy.
            self.candidate = CandidateRole::NotNominated;
            return;
        }
        self.start_campaign(now, effects);
    }

    /// Whether the candidacy's first campaign, or a retry, may start now.
    fn is_campaign_due(&self, now: MonotonicTime, candidacy: &Candidacy) -> bool {
        let history = self.campaign_history_for(candidacy.vacancy);
        let has_just_campaigned =
            history.is_some_and(|history| now.since(history.last_attempt_at) < self.settings.back_off);
        if has_just_campaigned && self.enforces(ElectionRule::BackOff) {
            return false;
        }

        // A slow disk may be syncing a vote, which a new term would discard, so campaigns wait for it (E9). The first
        // campaign after an agreed death does not wait, because at that point the disk is only syncing log entries.
        let is_first_after_death = candidacy.campaign == CampaignKind::AgreedDeath && history.is_none();
        if self.is_waiting_for_slow_disk() && !is_first_after_death {
            return false;
        }

        match candidacy.stage {
            CandidacyStage::Ready => true,
            CandidacyStage::Requested { retry_at, .. } => retry_at.is_some_and(|retry_at| now >= retry_at),
            CandidacyStage::Rejected { retry_at, .. } => now >= retry_at,
        }
    }

    fn campaign_history_for(&self, vacancy: Option<ElectedCoordinator>) -> Option<CampaignHistory> {
        self.campaign_history.filter(|history| history.vacancy == vacancy)
    }

    fn start_campaign(&mut self, now: MonotonicTime, effects: &mut Vec<ElectionEffect>) {
        let backoff = self.draw_backoff();
        let Some(mut candidacy) = self.candidate.running().cloned() else { return };
        if candidacy.campaign == CampaignKind::AgreedDeath {
            // A later term may have begun since the nomination.
            candidacy.campaign = self.campaign_after_agreed_death(candidacy.vacancy);
        }
        let initial_members = match candidacy.campaign {
            CampaignKind::Initialise => candidacy.ranked.iter().map(|standing| standing.member).collect(),
            CampaignKind::AgreedDeath | CampaignKind::PreVote => Vec::new(),
        };
        let retry_at = (candidacy.campaign == CampaignKind::PreVote).then_some(now + backoff);
        let term = self.raft.term;
        candidacy.stage = CandidacyStage::Requested { term, retry_at };
        effects.push(ElectionEffect::Campaign {
            campaign: candidacy.campaign,
            term,
            vacancy: candidacy.vacancy,
            members: initial_members,
        });

        let history = self.campaign_history_for(candidacy.vacancy);
        let first_term = history.map_or(term, |history| history.first_term);
        self.campaign_history = Some(CampaignHistory { vacancy: candidacy.vacancy, first_term, last_attempt_at: now });
        self.candidate = CandidateRole::Running(candidacy);
    }

    /// Returns the candidacy that won `term`, if any. It may have expired before the last vote arrived.
    pub(super) fn winning_candidacy(&self, term: Term) -> Option<&Candidacy> {
        let candidacy = self.candidate.latest()?;
        let history = self.campaign_history_for(candidacy.vacancy)?;
        // A campaign starts a new term, so it can only have won a later term than the one it was started from.
        (term > history.first_term).then_some(candidacy)
    }

    /// Returns a jittered delay before the next campaign.
    fn draw_backoff(&mut self) -> Duration {
        if self.enforces(ElectionRule::BackOff) {
            self.settings.back_off + self.jitter.sample_below(self.settings.jitter)
        } else {
            Duration::ZERO
        }
    }

    /// Handles a campaign rejection from Raft. Rejections of earlier campaigns are ignored.
    pub(super) fn handle_campaign_rejected(
        &mut self,
        now: MonotonicTime,
        term: Term,
        reason: String,
        effects: &mut Vec<ElectionEffect>,
    ) {
        let retry_at = now + self.draw_backoff();
        let CandidateRole::Running(candidacy) = &mut self.candidate else { return };
        if let CandidacyStage::Requested { term: requested_term, .. } = candidacy.stage
            && requested_term == term
        {
            candidacy.stage = CandidacyStage::Rejected { term, retry_at };
            effects.push(ElectionEffect::CampaignRefused { term, why: reason });
        }
    }
}
