//! A round, as its caller runs it: it asks all nodes, ranks their standings, and nominates the first. If that nominee does not win, the
//! next one is nominated.

use std::collections::BTreeMap;
use std::time::Duration;

use image_cloud_base::id::{MemberId, NodeId};
use image_cloud_base::protocol::election::{Campaign, Cause, ElectionMessage, RoundId, Standing};
use image_cloud_base::protocol::membership::majority;
use image_cloud_base::protocol::status::{Leadership, NodeState};
use image_cloud_base::time::Moment;

use super::ranking::{self, Evidence};
use super::{Effect, Election, FirstStart, Rule, Settings, Strategy};

/// The round that this node called.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Round {
    pub id: RoundId,
    pub vacancy: Option<Leadership>,
    pub cause: Cause,
    opened: Moment,
    answers: BTreeMap<NodeId, Standing>,
    pub stage: Stage,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Stage {
    Asking,
    Nominated(ClosedRound),
}

/// A round whose questions are over. Only its nominee may still change.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct ClosedRound {
    pub ranked: Vec<Standing>,
    pub nominee: NodeId,
    /// The candidates that come next if the nominee does not win.
    next: Vec<NodeId>,
    /// When the next candidate is nominated.
    deadline: Moment,
    /// How long the voters may refuse to vote at first. It is added to the deadline once, when the nominee agrees.
    lease: Duration,
}

/// What this node remembers from round to round: the last round's number, and when the next round may be called.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Calls {
    last_number: u64,
    not_before: Moment,
    quick_retries_left: u32,
    /// The last report of the nodes that the first start waits for, and when it was made.
    pub last_waiting: Option<(Moment, Vec<NodeId>)>,
}

impl Calls {
    /// Each start of a process takes other numbers for its rounds, so that a late answer to an earlier start fits no round.
    pub fn numbered_from(seed: u64, settings: &Settings) -> Self {
        let last_number = (seed & 0xffff_ffff) << 20;
        Calls {
            last_number,
            not_before: Moment::default(),
            quick_retries_left: settings.quick_retries,
            last_waiting: None,
        }
    }
}

impl Election {
    /// Calls a round if the cluster needs a coordinator, unless this node is busy with an election already.
    pub(super) fn call_if_vacant(&mut self, now: Moment, effects: &mut Vec<Effect>) {
        let is_busy = self.round.is_some() || self.candidacy.is_some() || self.hand_over.is_some();
        let is_leaving = self.state == NodeState::Stopping;
        if is_busy || is_leaving || self.is_cut_off || now < self.calls.not_before {
            return;
        }
        if self.is_before_first_start() {
            self.call(now, None, Cause::FirstStart, effects);
        } else if self.settings.strategy == Strategy::Bully
            && self.is_voter()
            && let Some(cause) = self.reason_to_call(now)
        {
            self.call(now, self.latest, cause, effects);
        }
    }

    fn reason_to_call(&self, now: Moment) -> Option<Cause> {
        if self.is_stuck() {
            return Some(Cause::HandOver);
        }
        if self.coordinator().is_some() {
            return None;
        }
        let suspicion = self
            .latest
            .filter(|latest| latest.term >= self.raft.term)
            .and_then(|latest| self.suspected.get(&latest.node));
        match suspicion {
            Some(suspicion) => Some(suspicion.cause),
            // A node that has just started or voted waits for the back-off, because it may hear of a coordinator in a moment.
            None => self.dead_man.has_lasted(now, self.settings.back_off).then_some(Cause::NoCoordinator),
        }
    }

    fn call(&mut self, now: Moment, vacancy: Option<Leadership>, cause: Cause, effects: &mut Vec<Effect>) {
        self.calls.last_number += 1;
        let id = RoundId { caller: self.me(), number: self.calls.last_number };
        self.round = Some(Round { id, vacancy, cause, opened: now, answers: BTreeMap::new(), stage: Stage::Asking });
        for to in self.peers() {
            self.post(now, to, ElectionMessage::LoadQuery { round: id, vacancy, cause }, effects);
        }
        self.post(now, id.caller, ElectionMessage::LoadQuery { round: id, vacancy, cause }, effects);
        self.continue_round(now, effects);
    }

    pub(super) fn answered(
        &mut self,
        from: MemberId,
        id: RoundId,
        standing: Standing,
        latest: Option<Leadership>,
        voters: Vec<MemberId>,
        effects: &mut Vec<Effect>,
    ) {
        let is_awaited = |round: &&mut Round| round.id == id && round.stage == Stage::Asking;
        if standing.member != from || self.round.as_mut().filter(is_awaited).is_none() {
            return;
        }
        self.shown(&voters, effects);
        if let Some(latest) = latest {
            self.learn(latest);
        }
        // The answer may have ended the round: by a later leadership, or by a membership without this node.
        if let Some(round) = &mut self.round {
            round.answers.entry(from.node).or_insert(standing);
        }
    }

    pub(super) fn continue_round(&mut self, now: Moment, effects: &mut Vec<Effect>) {
        let Some(round) = &self.round else { return };
        // Two kinds of round go on although a coordinator is known. In the first, a coordinator whose hand-over failed has itself replaced.
        // In the second, an empty node must still learn whether it is a member.
        let needs_answers_anyway = matches!(round.cause, Cause::HandOver | Cause::FirstStart);
        let is_needless = self.coordinator().is_some() && !needs_answers_anyway;
        if is_needless || (round.cause == Cause::FirstStart && !self.is_before_first_start()) {
            self.round = None;
            return;
        }
        match &round.stage {
            Stage::Asking if self.is_answered(now, round) || now.since(round.opened) >= self.settings.round_timeout => {
                self.close(now, effects);
            }
            Stage::Nominated(nominated)
                if now >= nominated.deadline || self.is_lost_since(round, nominated.nominee) =>
            {
                self.nominate_next(now, effects);
            }
            Stage::Asking | Stage::Nominated(_) => {}
        }
    }

    /// Whether all nodes that the round waits for have answered. It does not wait for a node that is taken for lost. For a node that was
    /// never heard it waits only for the suspicion time. A first start waits for all nodes.
    fn is_answered(&self, now: Moment, round: &Round) -> bool {
        let is_unheard =
            |node| !self.peer_reports.contains_key(node) && now.since(round.opened) >= self.settings.suspicion;
        self.nodes().iter().all(|node| {
            let is_absent = *node != self.me() && (self.suspected.contains_key(node) || is_unheard(node));
            round.answers.contains_key(node) || (is_absent && round.cause != Cause::FirstStart)
        })
    }

    /// Whether that node was taken for lost after the round began.
    fn is_lost_since(&self, round: &Round, node: NodeId) -> bool {
        self.suspected.get(&node).is_some_and(|suspicion| suspicion.since > round.opened)
    }

    /// Asks a node that appears during the round of a first start. This is repeated with each of its heartbeats until it has answered,
    /// because the first start waits for all nodes.
    pub(super) fn ask_newcomer(&mut self, now: Moment, node: NodeId, effects: &mut Vec<Effect>) {
        let waits = |round: &&Round| {
            round.cause == Cause::FirstStart && round.stage == Stage::Asking && !round.answers.contains_key(&node)
        };
        if let Some(Round { id, vacancy, cause, .. }) = self.round.as_ref().filter(waits) {
            let query = ElectionMessage::LoadQuery { round: *id, vacancy: *vacancy, cause: *cause };
            self.post(now, node, query, effects);
        }
    }

    /// Ends the questions of the round, and nominates a node if a majority has answered.
    fn close(&mut self, now: Moment, effects: &mut Vec<Effect>) {
        let Some(round) = &self.round else { return };
        let (vacancy, cause) = (round.vacancy, round.cause);
        let mut standings: Vec<Standing> = round.answers.values().cloned().collect();
        if !self.keeps(Rule::FreezeLoads) {
            standings
                .iter_mut()
                .filter(|standing| standing.member == self.settings.me)
                .for_each(|own| own.load = self.load);
        }
        if cause == Cause::FirstStart {
            return self.close_first_start(now, standings, effects);
        }
        let voters = self.raft.voters.clone();
        if !Evidence::of(&standings, &voters).is_from_majority() {
            return self.give_up_round(now);
        }
        self.relieve_dead_man(effects);
        let ranked = ranking::in_rank_order(standings, &voters, &self.settings.prefer);
        let candidates = if self.keeps(Rule::CheckLogs) {
            ranking::candidates(&ranked, &voters, vacancy)
        } else {
            ranking::in_rank_order(ranked.clone(), &[], &[]).iter().map(|standing| standing.member.node).collect()
        };
        self.nominate_first_of(now, ranked, candidates, effects);
    }

    /// E0: initialises the cluster if all nodes have answered with an empty log and this node is the first in rank. With `--bootstrap` a
    /// majority is enough, and the rank does not matter. Every empty node decides for itself. Two nodes that initialise with the same
    /// members do no harm.
    fn close_first_start(&mut self, now: Moment, standings: Vec<Standing>, effects: &mut Vec<Effect>) {
        let is_empty = |standing: &Standing| standing.last_log.length == 0;
        let missing: Vec<NodeId> = self
            .settings
            .nodes
            .iter()
            .copied()
            .filter(|node| !standings.iter().any(|standing| standing.member.node == *node))
            .collect();
        let enough = match self.settings.first_start {
            FirstStart::Everybody => missing.is_empty(),
            FirstStart::Majority => standings.len() >= majority(self.settings.nodes.len()),
            FirstStart::Never => false,
        };
        if !standings.iter().all(is_empty) {
            return self.give_up_round(now);
        }
        if !enough {
            self.wait_for(now, missing, effects);
            return self.give_up_round(now);
        }
        let members: Vec<MemberId> = standings.iter().map(|standing| standing.member).collect();
        let ranked = ranking::in_rank_order(standings, &members, &self.settings.prefer);
        let is_first = ranked.first().is_some_and(|first| first.member == self.settings.me);
        match self.settings.first_start {
            FirstStart::Everybody if !is_first => self.give_up_round(now),
            FirstStart::Everybody | FirstStart::Majority | FirstStart::Never => {
                let Some(round) = self.round.take() else { return };
                self.stand(now, round.id, None, round.cause, ranked, Campaign::Initialise, effects);
            }
        }
    }

    /// Nominates the first candidate, if the evidence allows it to campaign. The others are kept, in case it does not win.
    fn nominate_first_of(
        &mut self,
        now: Moment,
        ranked: Vec<Standing>,
        candidates: Vec<NodeId>,
        effects: &mut Vec<Effect>,
    ) {
        let evidence = Evidence::of(&ranked, &self.raft.voters);
        let Some((&nominee, next)) = candidates.split_first() else {
            let text = format!("no node could be elected: {}", self.describe(&ranked));
            self.alarm(now, text, effects);
            return self.give_up_round(now);
        };
        let finding = ranked.iter().find(|standing| standing.member.node == nominee).map(|standing| standing.finding);
        let campaign = finding.and_then(|finding| {
            if self.keeps(Rule::AgreeOnDeath) { evidence.campaign(finding) } else { Some(Campaign::AgreedDeath) }
        });
        let Some(campaign) = campaign else { return self.retry_soon(now) };
        let Some(round) = &mut self.round else { return };
        let (id, vacancy, cause) = (round.id, round.vacancy, round.cause);
        let deadline = now + self.settings.nominee_timeout;
        let lease = match campaign {
            Campaign::PreVote => self.settings.lease,
            Campaign::AgreedDeath | Campaign::Initialise => Duration::ZERO,
        };
        let standings = ranked.clone();
        round.stage = Stage::Nominated(ClosedRound { ranked, nominee, next: next.to_vec(), deadline, lease });
        self.post(now, nominee, ElectionMessage::Election { round: id, vacancy, cause, standings, campaign }, effects);
    }

    /// The nominee has accepted. Its time to win begins only when voters may vote for it, so the deadline moves by the lease.
    pub(super) fn agreed(&mut self, from: MemberId, id: RoundId) {
        if let Some(Round { id: own, stage: Stage::Nominated(nominated), .. }) = &mut self.round
            && *own == id
            && nominated.nominee == from.node
        {
            nominated.deadline = nominated.deadline + std::mem::take(&mut nominated.lease);
        }
    }

    /// Nominates the next candidate, because the nominee has not won.
    fn nominate_next(&mut self, now: Moment, effects: &mut Vec<Effect>) {
        let Some(Round { stage: Stage::Nominated(nominated), .. }) = &self.round else { return };
        let (ranked, next) = (nominated.ranked.clone(), nominated.next.clone());
        self.nominate_first_of(now, ranked, next, effects);
    }

    /// Ends a round in which the other nodes still found the coordinator alive. The first few times the next round follows quickly, because
    /// they may learn of its death a few milliseconds later.
    fn retry_soon(&mut self, now: Moment) {
        if self.calls.quick_retries_left == 0 {
            return self.give_up_round(now);
        }
        self.calls.quick_retries_left -= 1;
        self.round = None;
        self.calls.not_before = now + self.settings.quick_retry;
    }

    fn give_up_round(&mut self, now: Moment) {
        self.round = None;
        self.back_off(now);
    }

    /// Lets this node call no round until the back-off is over. The back-off has jitter, so that two callers do not collide for ever.
    pub(super) fn back_off(&mut self, now: Moment) {
        self.calls.not_before = now + self.settings.back_off + self.jitter.below(self.settings.jitter);
    }

    /// Allows all quick retries again, because a suspected node is heard again. If it is lost once more, that is a new loss.
    pub(super) fn renew_quick_retries(&mut self) {
        self.calls.quick_retries_left = self.settings.quick_retries;
    }

    /// Ends the back-off and allows all quick retries again, because a later leadership has begun. Its loss must not wait for earlier
    /// attempts.
    pub(super) fn forget_calls(&mut self) {
        self.calls.not_before = Moment::default();
        self.calls.quick_retries_left = self.settings.quick_retries;
    }
}
