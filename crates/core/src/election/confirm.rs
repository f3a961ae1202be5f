//! Coordinator confirmation: a node becomes coordinator only by becoming the Raft leader (E2).

use std::mem;
use std::time::Duration;

use image_cloud_base::id::{MemberId, NodeId, Term};
use image_cloud_base::protocol::election::{Cause, ElectionMessage, ElectionResult, Finding, Standing};
use image_cloud_base::protocol::status::Leadership;
use image_cloud_base::time::Moment;

use super::campaign::Candidacy;
use super::leadership_transfer::Offer;
use super::{Effect, Election, NativeElections, RaftView, Rule, ranking};

/// How long after a transfer notice a new leadership is still attributed to that transfer.
const OFFER_VALIDITY: Duration = Duration::from_secs(1);

impl Election {
    /// Applies a Raft state update. Stale updates from an earlier term are ignored.
    pub(super) fn raft_changed(&mut self, now: Moment, view: RaftView) {
        if view.term < self.raft.term && self.keeps(Rule::CompareTerms) {
            return;
        }
        let is_news = view.term > self.raft.term || (self.raft.voters.is_empty() && !view.voters.is_empty());
        self.raft = view;
        if !self.is_before_first_start() {
            let voters = &self.raft.voters;
            self.peer_reports.retain(|_, report| voters.contains(&report.member));
        }
        match self.raft.leader {
            // This node's own leadership is recorded when it is announced.
            Some(node) if node != self.me() => self.learn(Leadership { term: self.raft.term, node }),
            // A vote is in progress or the cluster was just bootstrapped. A leader may emerge shortly, so back off
            // before starting a round.
            None if is_news => self.back_off(now),
            Some(_) | None => {}
        }
    }

    /// Records a confirmed leadership. If it is the latest one, cancels any round or candidacy for an older vacancy.
    pub(super) fn learn(&mut self, leadership: Leadership) {
        if !leadership.is_later_than(self.latest) {
            return;
        }
        self.latest = Some(leadership);
        // A late report of the same leadership that the round considers vacant must not cancel the round.
        self.round.take_if(|round| leadership.is_later_than(round.vacancy));
        for candidacy in [&mut self.candidacy, &mut self.expired] {
            candidacy.take_if(|candidacy| leadership.is_later_than(candidacy.vacancy));
        }
        self.forget_calls();
    }

    /// Handles a peer's `Coordinator` announcement.
    pub(super) fn announced_by(&mut self, from: MemberId, leadership: Leadership) {
        let is_old = leadership.term < self.raft.term && self.keeps(Rule::CompareTerms);
        if from.node == leadership.node && !is_old {
            self.learn(leadership);
        }
    }

    pub(super) fn leads_in(&self, term: Term) -> bool {
        self.raft.leader == Some(self.me()) && self.raft.term == term
    }

    /// Announces this node as coordinator, once per term, if it is the Raft leader in the latest known term.
    pub(super) fn confirm(&mut self, now: Moment, effects: &mut Vec<Effect>) {
        let Some(term) = self.confirmed_in() else { return };
        let is_latest = self.latest.is_none_or(|latest| term >= latest.term) || !self.keeps(Rule::CompareTerms);
        if term <= self.announced || !is_latest {
            return;
        }
        let leadership = Leadership { term, node: self.me() };
        let result = self.result(now, leadership);
        self.announced = term;
        self.balance.begin_anew();
        self.balance.rest_until(now + self.settings.hand_over_cool_down);
        self.learn(leadership);
        self.round = None;
        self.candidacy = None;
        for to in self.peers() {
            let result = result.clone();
            effects.push(Effect::Send { to, message: ElectionMessage::Coordinator { leadership, result } });
        }
        let better = ranking::better_but_behind(&result.standings, &self.raft.voters, &self.settings.prefer, self.me());
        match better.filter(|better| result.campaign.is_some() && !self.suspected.contains_key(&better.node)) {
            Some(better) => self.prepare_hand_over(now, better, result),
            None => effects.push(Effect::Decided(result)),
        }
    }

    /// Returns the term in which this node is the Raft leader, if any.
    fn confirmed_in(&self) -> Option<Term> {
        // With this rule disabled, a nominee assumes victory as soon as it starts a campaign.
        if !self.keeps(Rule::AnnounceConfirmed)
            && let Some(asked) = self.candidacy.as_ref().and_then(Candidacy::asked_in)
        {
            return Some(Term(asked.0 + 1));
        }
        (self.raft.leader == Some(self.me())).then_some(self.raft.term)
    }

    fn result(&self, now: Moment, coordinator: Leadership) -> ElectionResult {
        let voters = self.raft.voters.len() as u32;
        let votes = self.raft.votes.clone();
        match self.candidacy_that_won(coordinator.term) {
            Some(candidacy) => ElectionResult {
                coordinator,
                vacancy: candidacy.vacancy,
                caller: Some(candidacy.round.caller),
                cause: candidacy.cause,
                standings: candidacy.ranked.clone(),
                campaign: Some(candidacy.campaign),
                votes,
                voters,
                took_micros: now.since(candidacy.since).as_micros() as u64,
                handed_over_to: None,
            },
            None => {
                let (cause, took) = self.cause_without_candidacy(now);
                ElectionResult {
                    coordinator,
                    vacancy: self.latest,
                    caller: self.latest.filter(|_| cause.is_hand_over()).map(|latest| latest.node),
                    cause,
                    standings: self.reported_standings(),
                    campaign: None,
                    votes,
                    voters,
                    took_micros: took.as_micros() as u64,
                    handed_over_to: None,
                }
            }
        }
    }

    /// Returns the cause and duration of a leader change that this node did not campaign for: a leadership transfer or
    /// a native Raft election.
    fn cause_without_candidacy(&self, now: Moment) -> (Cause, Duration) {
        let is_valid = |offer: &Offer| self.latest == Some(offer.from) && now.since(offer.at) < OFFER_VALIDITY;
        if let Some(offer) = self.offer.filter(is_valid) {
            return (offer.cause, now.since(offer.at));
        }
        let suspicion = self.latest.and_then(|latest| self.suspected.get(&latest.node));
        let cause = match (self.dead_man.native(), suspicion) {
            (_, Some(suspicion)) => suspicion.cause,
            // Native elections are off and the old coordinator is not suspected, so this must be a transfer. A transfer
            // that completes an election (E1) sends no notice.
            (NativeElections::Off, None) if self.latest.is_some_and(|latest| latest.node != self.me()) => {
                Cause::HandOver
            }
            (NativeElections::Off | NativeElections::On, None) => Cause::NoCoordinator,
        };
        (cause, self.dead_man.lasted(now))
    }

    /// Builds standings from the latest heartbeats, for an election that had no round.
    fn reported_standings(&self) -> Vec<Standing> {
        let own = Standing {
            member: self.settings.me,
            load: self.load,
            last_log: self.raft.last_log,
            state: self.state,
            finding: Finding::Unknown,
        };
        let peers =
            self.peer_reports.iter().filter(|(node, _)| !self.suspected.contains_key(node)).map(|(_, report)| {
                Standing {
                    member: report.member,
                    load: report.load,
                    last_log: report.last_log,
                    state: report.state,
                    finding: Finding::Unknown,
                }
            });
        ranking::in_rank_order(peers.chain([own]).collect(), &self.raft.voters, &self.settings.prefer)
    }

    /// Emits an effect when the known coordinator changes or is lost.
    pub(super) fn publish_coordinator(&mut self, now: Moment, effects: &mut Vec<Effect>) {
        let coordinator = self.coordinator();
        self.dead_man.note(now, coordinator);
        let published = mem::replace(&mut self.published, coordinator);
        match coordinator {
            Some(leadership) if published != coordinator => effects.push(Effect::CoordinatorConfirmed(leadership)),
            None if published.is_some() => effects.push(Effect::CoordinatorLost),
            Some(_) | None => {}
        }
    }

    /// Formats the alarm text for a round in which no responder could win.
    pub(super) fn describe(&self, ranked: &[Standing]) -> String {
        let nodes: Vec<NodeId> = ranked.iter().map(|standing| standing.member.node).collect();
        format!("{} of {} voters answered {nodes:?}, and none of them could win", ranked.len(), self.raft.voters.len())
    }
}
