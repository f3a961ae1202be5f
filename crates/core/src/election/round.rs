//! Initiator side of an election round: queries all nodes, ranks their standings and nominates the best candidate,
//! falling back to the next one if the nominee does not win.

use std::collections::BTreeMap;
use std::time::Duration;

use image_cloud_base::id::{MemberId, NodeId};
use image_cloud_base::protocol::election::{Campaign, Cause, ElectionMessage, RoundId, Standing};
use image_cloud_base::protocol::membership::majority;
use image_cloud_base::protocol::status::{Leadership, NodeState};
use image_cloud_base::time::Moment;

use super::ranking::{self, Evidence};
use super::{Effect, Election, FirstStart, Rule, Settings, Strategy};

/// A round that this node initiated.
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

/// State of a round after its query phase. Only the nominee can still change.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct ClosedRound {
    pub ranked: Vec<Standing>,
    pub nominee: NodeId,
    /// Remaining candidates, in case the nominee does not win.
    next: Vec<NodeId>,
    /// When to fall back to the next candidate.
    deadline: Moment,
    /// Time during which voters may still reject votes. Added to the deadline once, when the nominee accepts.
    lease: Duration,
}

/// State carried across rounds: the last round number and the backoff.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Calls {
    last_number: u64,
    not_before: Moment,
    quick_retries_left: u32,
    /// Time and contents of the last report of nodes that bootstrap is waiting for.
    pub last_waiting: Option<(Moment, Vec<NodeId>)>,
}

impl Calls {
    /// Derives the initial round number from `seed`, so that late responses to a previous process match no round.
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
    /// Starts a round if the cluster needs a coordinator and this node has no election in progress.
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
            // A node that just started or voted waits for one backoff period, since it may learn of a coordinator
            // shortly.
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
        // The response may have canceled the round, by reporting a later leadership or a membership without this node.
        if let Some(round) = &mut self.round {
            round.answers.entry(from.node).or_insert(standing);
        }
    }

    pub(super) fn continue_round(&mut self, now: Moment, effects: &mut Vec<Effect>) {
        let Some(round) = &self.round else { return };
        // Two kinds of round continue even if a coordinator is known: a coordinator replacing itself after a failed
        // transfer, and an empty node checking whether it is a member.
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

    /// Whether all expected responses have arrived. The round skips suspected nodes, and waits only one suspicion
    /// timeout for nodes that have never sent a heartbeat. A bootstrap round waits for all nodes.
    fn is_answered(&self, now: Moment, round: &Round) -> bool {
        let is_unheard =
            |node| !self.peer_reports.contains_key(node) && now.since(round.opened) >= self.settings.suspicion;
        self.nodes().iter().all(|node| {
            let is_absent = *node != self.me() && (self.suspected.contains_key(node) || is_unheard(node));
            round.answers.contains_key(node) || (is_absent && round.cause != Cause::FirstStart)
        })
    }

    /// Whether `node` became suspected after the round started.
    fn is_lost_since(&self, round: &Round, node: NodeId) -> bool {
        self.suspected.get(&node).is_some_and(|suspicion| suspicion.since > round.opened)
    }

    /// Queries a node that comes up during a bootstrap round. Repeated on each of its heartbeats until it responds,
    /// because bootstrap waits for all nodes.
    pub(super) fn ask_newcomer(&mut self, now: Moment, node: NodeId, effects: &mut Vec<Effect>) {
        let waits = |round: &&Round| {
            round.cause == Cause::FirstStart && round.stage == Stage::Asking && !round.answers.contains_key(&node)
        };
        if let Some(Round { id, vacancy, cause, .. }) = self.round.as_ref().filter(waits) {
            let query = ElectionMessage::LoadQuery { round: *id, vacancy: *vacancy, cause: *cause };
            self.post(now, node, query, effects);
        }
    }

    /// Ends the query phase and nominates a node if a quorum has responded.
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

    /// E0: initializes the cluster if all nodes reported an empty log and this node ranks first. With `--bootstrap`, a
    /// majority is sufficient and rank is ignored. Each empty node decides independently; concurrent initialization
    /// with the same members is harmless.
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

    /// Nominates the first candidate if the verdicts permit a campaign. The remaining candidates become fallbacks.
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

    /// Handles the nominee's `Ok`. Extends the deadline by the lease, because the nominee cannot win before the lease
    /// expires.
    pub(super) fn agreed(&mut self, from: MemberId, id: RoundId) {
        if let Some(Round { id: own, stage: Stage::Nominated(nominated), .. }) = &mut self.round
            && *own == id
            && nominated.nominee == from.node
        {
            nominated.deadline = nominated.deadline + std::mem::take(&mut nominated.lease);
        }
    }

    /// Falls back to the next candidate after the nominee failed to win.
    fn nominate_next(&mut self, now: Moment, effects: &mut Vec<Effect>) {
        let Some(Round { stage: Stage::Nominated(nominated), .. }) = &self.round else { return };
        let (ranked, next) = (nominated.ranked.clone(), nominated.next.clone());
        self.nominate_first_of(now, ranked, next, effects);
    }

    /// Ends a round in which the peers still reported the coordinator as alive. The first few retries are fast, because
    /// the peers may detect the failure a few milliseconds later.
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

    /// Delays the next round by a jittered backoff, so that two initiators do not keep colliding.
    pub(super) fn back_off(&mut self, now: Moment) {
        self.calls.not_before = now + self.settings.back_off + self.jitter.below(self.settings.jitter);
    }

    /// Resets the quick retry budget when a suspected node is reachable again. A later suspicion counts as a new
    /// failure.
    pub(super) fn renew_quick_retries(&mut self) {
        self.calls.quick_retries_left = self.settings.quick_retries;
    }

    /// Resets the backoff and the quick retry budget when a new leadership starts, so that earlier attempts do not
    /// delay the next failover.
    pub(super) fn forget_calls(&mut self) {
        self.calls.not_before = Moment::default();
        self.calls.quick_retries_left = self.settings.quick_retries;
    }
}
