//! Nominee side of an election: validates the nomination against the local probe verdict and starts a Raft campaign.

use std::time::Duration;

use image_cloud_base::id::{MemberId, Term};
use image_cloud_base::protocol::election::{Campaign, Cause, ElectionMessage, Finding, RoundId, Standing};
use image_cloud_base::protocol::status::{Leadership, NodeState};
use image_cloud_base::time::Moment;

use super::ranking::{Evidence, is_electable};
use super::{Effect, Election, Phase, Rule};

/// A nomination that this node has accepted.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Candidacy {
    pub round: RoundId,
    pub vacancy: Option<Leadership>,
    pub cause: Cause,
    pub ranked: Vec<Standing>,
    pub campaign: Campaign,
    /// When this node first learned of the vacancy.
    pub since: Moment,
    deadline: Moment,
    stage: Stage,
}

/// Progress of the candidacy's Raft campaign.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Stage {
    /// No campaign has been started yet.
    Ready,
    /// A campaign was started from `term`. A pre-vote is retried at `again`, because voters reject it until the leader
    /// lease expires.
    Asked { term: Term, again: Option<Moment> },
    /// Raft rejected the campaign from `term`. The node backs off until `until`.
    RaftSaidNo { term: Term, until: Moment },
}

impl Candidacy {
    pub fn phase(&self) -> Phase {
        match self.stage {
            Stage::Ready | Stage::Asked { .. } => Phase::Campaigning,
            Stage::RaftSaidNo { .. } => Phase::RaftSaidNo,
        }
    }

    /// The term from which the last campaign was started.
    pub fn asked_in(&self) -> Option<Term> {
        match self.stage {
            Stage::Ready => None,
            Stage::Asked { term, .. } | Stage::RaftSaidNo { term, .. } => Some(term),
        }
    }
}

/// This node's campaign attempts for one vacancy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Campaigns {
    vacancy: Option<Leadership>,
    /// The term from which the first campaign was started.
    first_term: Term,
    last: Moment,
}

impl Election {
    /// Handles a nomination. The node accepts, even while running its own round, if the quorum's responses and its own
    /// verdict permit a campaign, its log is sufficiently up to date, and it knows of no later leadership. Otherwise it
    /// does not respond.
    pub(super) fn nominated(
        &mut self,
        now: Moment,
        from: MemberId,
        message: ElectionMessage,
        effects: &mut Vec<Effect>,
    ) {
        let ElectionMessage::Election { round, vacancy, cause, standings, campaign } = message else { return };
        let Some(finding) = self.own_answer(round, vacancy).and_then(|answer| answer.finding) else { return };
        let is_over = self.latest.is_some_and(|latest| latest.is_later_than(vacancy));
        let own = standings.iter().find(|standing| standing.member == self.settings.me);
        let is_behind =
            own.is_none_or(|own| !is_electable(own, &standings, &self.raft.voters)) && self.keeps(Rule::CheckLogs);
        let is_leaving = self.state == NodeState::Stopping;
        if from.node != round.caller || is_over || is_behind || is_leaving {
            return;
        }
        let Some(campaign) = self.permitted_campaign(campaign, vacancy, finding, &standings) else { return };
        self.post(now, round.caller, ElectionMessage::Ok { round }, effects);
        self.stand(now, round, vacancy, cause, standings, campaign, effects);
    }

    /// Returns the campaign type that the local verdict and the nomination's standings permit (E3).
    fn permitted_campaign(
        &self,
        asked: Campaign,
        vacancy: Option<Leadership>,
        finding: Finding,
        standings: &[Standing],
    ) -> Option<Campaign> {
        let allowed = match Evidence::of(standings, &self.raft.voters).campaign(finding) {
            None if !self.keeps(Rule::AgreeOnDeath) => Some(Campaign::AgreedDeath),
            allowed => allowed,
        };
        match (asked, allowed?) {
            (Campaign::AgreedDeath, Campaign::AgreedDeath) => Some(self.campaign_after_agreed_death(vacancy)),
            (Campaign::AgreedDeath | Campaign::PreVote, _) => Some(Campaign::PreVote),
            // A node bootstraps the cluster only as a result of its own round, never by nomination.
            (Campaign::Initialise, _) => None,
        }
    }

    /// Chooses the campaign type after an agreed death: the transfer path if no later term is known, otherwise
    /// pre-vote. Raft would correctly reject the transfer path in a later term.
    fn campaign_after_agreed_death(&self, vacancy: Option<Leadership>) -> Campaign {
        let is_latest = vacancy.is_some_and(|vacancy| vacancy.term >= self.raft.term);
        if is_latest || !self.keeps(Rule::ThisLeadership) { Campaign::AgreedDeath } else { Campaign::PreVote }
    }

    /// Makes this node a candidate. The campaign starts as soon as the backoff allows.
    #[expect(clippy::too_many_arguments, reason = "the fields of a candidacy, and the step's own two")]
    pub(super) fn stand(
        &mut self,
        now: Moment,
        round: RoundId,
        vacancy: Option<Leadership>,
        cause: Cause,
        ranked: Vec<Standing>,
        campaign: Campaign,
        effects: &mut Vec<Effect>,
    ) {
        let asked_at = self.own_answer(round, vacancy).map_or(now, |answer| answer.asked_at);
        let suspicion = vacancy.and_then(|vacancy| self.suspected.get(&vacancy.node));
        let since = suspicion.map_or(asked_at, |suspicion| suspicion.since.min(asked_at));
        let lease = if campaign == Campaign::PreVote { self.settings.lease } else { Duration::ZERO };
        let deadline = now + lease + self.settings.nominee_timeout;
        // Preserve the stage, so that a second nomination does not trigger a second campaign.
        let stage = self.candidacy.as_ref().map_or(Stage::Ready, |candidacy| candidacy.stage);
        self.candidacy = Some(Candidacy { round, vacancy, cause, ranked, campaign, since, deadline, stage });
        self.continue_candidacy(now, effects);
    }

    pub(super) fn continue_candidacy(&mut self, now: Moment, effects: &mut Vec<Effect>) {
        let Some(candidacy) = &self.candidacy else { return };
        if now >= candidacy.deadline {
            self.expired = self.candidacy.take();
            return;
        }
        let is_due = match candidacy.stage {
            Stage::Ready => true,
            Stage::Asked { again, .. } => again.is_some_and(|again| now >= again),
            Stage::RaftSaidNo { until, .. } => now >= until,
        };
        let before = self.campaigns.filter(|campaigns| campaigns.vacancy == candidacy.vacancy);
        let has_waited =
            !self.keeps(Rule::BackOff) || before.is_none_or(|before| now.since(before.last) >= self.settings.back_off);
        if !is_due || !has_waited {
            return;
        }
        let is_heard_again = self.coordinator().is_some() && candidacy.cause != Cause::HandOver;
        if candidacy.stage != Stage::Ready && is_heard_again {
            // The coordinator is reachable again and Raft has not replaced it, so there is no vacancy.
            self.candidacy = None;
            return;
        }
        self.ask_raft(now, effects);
    }

    fn ask_raft(&mut self, now: Moment, effects: &mut Vec<Effect>) {
        let pause = self.pause();
        let Some(mut candidacy) = self.candidacy.take() else { return };
        if candidacy.campaign == Campaign::AgreedDeath {
            candidacy.campaign = self.campaign_after_agreed_death(candidacy.vacancy);
        }
        let members = match candidacy.campaign {
            Campaign::Initialise => candidacy.ranked.iter().map(|standing| standing.member).collect(),
            Campaign::AgreedDeath | Campaign::PreVote => Vec::new(),
        };
        let again = (candidacy.campaign == Campaign::PreVote).then_some(now + pause);
        let term = self.raft.term;
        candidacy.stage = Stage::Asked { term, again };
        effects.push(Effect::Campaign { campaign: candidacy.campaign, term, vacancy: candidacy.vacancy, members });
        let before = self.campaigns.filter(|campaigns| campaigns.vacancy == candidacy.vacancy);
        let first_term = before.map_or(term, |before| before.first_term);
        self.campaigns = Some(Campaigns { vacancy: candidacy.vacancy, first_term, last: now });
        self.candidacy = Some(candidacy);
    }

    /// Returns the candidacy that won `term`, if any. It may have expired before the last vote arrived.
    pub(super) fn candidacy_that_won(&self, term: Term) -> Option<&Candidacy> {
        let candidacy = self.candidacy.as_ref().or(self.expired.as_ref())?;
        let campaigns = self.campaigns.filter(|campaigns| campaigns.vacancy == candidacy.vacancy)?;
        (term > campaigns.first_term).then_some(candidacy)
    }

    /// Returns a jittered delay before the next campaign.
    fn pause(&mut self) -> Duration {
        if self.keeps(Rule::BackOff) {
            self.settings.back_off + self.jitter.below(self.settings.jitter)
        } else {
            Duration::ZERO
        }
    }

    /// Handles a campaign rejection from Raft. Rejections of earlier campaigns are ignored.
    pub(super) fn refused(&mut self, now: Moment, term: Term, why: String, effects: &mut Vec<Effect>) {
        let until = now + self.pause();
        let Some(candidacy) = &mut self.candidacy else { return };
        if matches!(candidacy.stage, Stage::Asked { term: asked, .. } if asked == term) {
            candidacy.stage = Stage::RaftSaidNo { term, until };
            effects.push(Effect::CampaignRefused { term, why });
        }
    }
}
