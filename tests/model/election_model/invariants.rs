//! Checks the election's safety invariants on every input and effect, using an independent history instead of the
//! cores' own state.

use std::collections::{BTreeMap, BTreeSet};

use image_cloud_core::election::{Election, ElectionEffect, ElectionInput};
use image_cloud_protocol::election::{CampaignKind, CandidateStatus, ElectionMessage, ElectionRoundId, ProbeVerdict};
use image_cloud_protocol::id::Term;
use image_cloud_protocol::status::ElectedCoordinator;

use super::abstract_raft::{AbstractRaft, leader_for_term};
use super::quorum_contact::QuorumLoss;
use super::world::{BACKOFF_STEPS, NODES, ROUND_STEPS, index_of, node_id};

#[derive(Clone, Copy, Debug)]
pub enum ElectionInvariant {
    AnnouncementIsConfirmedAndCurrent,
    StaleInputIsIgnored,
    LaggingNodeNotRenominated,
    TransferRequiresConfirmedFailure,
    StaleAgreementIsIgnored,
    NominationRequiresQuorum,
    NomineeHasLowestFrozenLoad,
    CampaignsRespectBackoff,
    TransferTargetIsCaughtUp,
    MutedOnlyWithoutQuorum,
}

impl ElectionInvariant {
    pub fn description(self) -> &'static str {
        match self {
            ElectionInvariant::AnnouncementIsConfirmedAndCurrent => {
                "Coordinator{term} is announced only for a (term, self) that Raft confirmed and that is still current"
            }
            ElectionInvariant::StaleInputIsIgnored => "a confirmation or rejection from an older term has no effect",
            ElectionInvariant::LaggingNodeNotRenominated => "a lagging node is never nominated twice in a row",
            ElectionInvariant::TransferRequiresConfirmedFailure => {
                "a campaign uses the transfer path only if a majority of voters, including the nominee, each found \
                 this (term, coordinator) gone in this round, by its own probe or by the coordinator's own report"
            }
            ElectionInvariant::StaleAgreementIsIgnored => "an agreement about an older (term, coordinator) is ignored",
            ElectionInvariant::NominationRequiresQuorum => {
                "a single node's suspicion never causes a nomination against a responsive coordinator"
            }
            ElectionInvariant::NomineeHasLowestFrozenLoad => {
                "a round's nominee ranks first by the loads frozen for its vacancy, which are the same for all \
                 concurrent callers"
            }
            ElectionInvariant::CampaignsRespectBackoff => {
                "a node's campaigns for one vacancy are at least one backoff apart"
            }
            ElectionInvariant::TransferTargetIsCaughtUp => {
                "leadership is transferred only to a node that has all committed entries"
            }
            ElectionInvariant::MutedOnlyWithoutQuorum => {
                "a node is muted only while it lacks heartbeats or acknowledgments from a quorum"
            }
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ModelCoverageGoal {
    Confirmed,
    RejectedThenConfirmed,
    LeastLoadedElected,
    LeadershipTransferred,
    HeartbeatsResumed,
    MutedWithoutHeartbeats,
    MutedWithoutHeartbeatAcks,
    MutedWithoutRaftAcks,
}

impl ModelCoverageGoal {
    pub fn description(self) -> &'static str {
        match self {
            ModelCoverageGoal::Confirmed => "confirmed",
            ModelCoverageGoal::RejectedThenConfirmed => "rejected, then confirmed",
            ModelCoverageGoal::LeastLoadedElected => "the least loaded node was elected",
            ModelCoverageGoal::LeadershipTransferred => "a live coordinator transferred leadership",
            ModelCoverageGoal::HeartbeatsResumed => "a coordinator resumed heartbeats after suspending them",
            ModelCoverageGoal::MutedWithoutHeartbeats => "a coordinator muted itself for missing heartbeats",
            ModelCoverageGoal::MutedWithoutHeartbeatAcks => {
                "a coordinator muted itself for missing heartbeat acknowledgments"
            }
            ModelCoverageGoal::MutedWithoutRaftAcks => "a coordinator muted itself for missing Raft acknowledgments",
        }
    }
}

type PerNodeMap<T> = BTreeMap<usize, T>;

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct ElectionHistory {
    violations: u16,
    reached_goals: u8,
    rounds: BTreeMap<ElectionRoundId, ElectionRoundRecord>,
    /// The highest term that each node has observed.
    highest_terms: [u64; NODES],
    /// The term in which each node last requested a campaign.
    campaign_terms: [Option<Term>; NODES],
    /// The vacancy and time of each node's last campaign.
    last_campaigns: [Option<(Option<ElectedCoordinator>, u8)>; NODES],
    /// The nominee of each caller's last round, if that nominee's log was behind.
    lagging_nominees: [Option<usize>; NODES],
    was_rejected: [bool; NODES],
}

/// The ground truth of one election round.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct ElectionRoundRecord {
    vacancy: Option<ElectedCoordinator>,
    frozen_loads: PerNodeMap<FrozenNodeLoad>,
    failure_witnesses: BTreeSet<usize>,
    nominees: Vec<usize>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct FrozenNodeLoad {
    load: u32,
    /// When the node's load was first queried, or `None` if the node has crashed since.
    frozen_at: Option<u8>,
}

impl ElectionHistory {
    pub fn is_violated(&self, invariant: ElectionInvariant) -> bool {
        self.violations & 1 << invariant as u16 != 0
    }

    pub fn record_violation(&mut self, invariant: ElectionInvariant) {
        self.violations |= 1 << invariant as u16;
    }

    pub fn has_reached(&self, goal: ModelCoverageGoal) -> bool {
        self.reached_goals & 1 << goal as u8 != 0
    }

    pub fn record_goal(&mut self, goal: ModelCoverageGoal) {
        self.reached_goals |= 1 << goal as u8;
    }

    pub fn clear_goals(&mut self) {
        self.reached_goals = 0;
    }

    /// Records the trigger for which a coordinator has just muted itself.
    pub fn record_muting(&mut self, loss: QuorumLoss) {
        let goal = match loss {
            QuorumLoss::Heartbeats => ModelCoverageGoal::MutedWithoutHeartbeats,
            QuorumLoss::HeartbeatAcks => ModelCoverageGoal::MutedWithoutHeartbeatAcks,
            QuorumLoss::RaftAcks => ModelCoverageGoal::MutedWithoutRaftAcks,
        };
        self.record_goal(goal);
    }

    fn require(&mut self, invariant: ElectionInvariant, holds: bool) {
        if !holds {
            self.record_violation(invariant);
        }
    }

    /// Clears a crashed node's volatile state. The records of its rounds are kept.
    pub fn reset_node(&mut self, node_index: usize) {
        self.campaign_terms[node_index] = None;
        self.last_campaigns[node_index] = None;
        self.highest_terms[node_index] = 0;
        self.lagging_nominees[node_index] = None;
        self.was_rejected[node_index] = false;
        for round in self.rounds.values_mut() {
            if let Some(frozen) = round.frozen_loads.get_mut(&node_index) {
                frozen.frozen_at = None;
            }
        }
    }

    /// Returns the load that a node must report for `vacancy`. It stays the same for all callers for the duration of a
    /// round.
    fn frozen_load(
        &self,
        node_index: usize,
        vacancy: Option<ElectedCoordinator>,
        clock: u8,
        load: u32,
    ) -> FrozenNodeLoad {
        let vacancy_rounds = self.rounds.values().filter(|round| round.vacancy == vacancy);
        let mut earlier_loads = vacancy_rounds.filter_map(|round| round.frozen_loads.get(&node_index));
        let existing =
            earlier_loads.find(|frozen| frozen.frozen_at.is_some_and(|frozen_at| clock - frozen_at < ROUND_STEPS));
        existing.copied().unwrap_or(FrozenNodeLoad { load, frozen_at: Some(clock) })
    }

    /// Records an input before the core processes it: a load query freezes the load, and a probe verdict counts toward
    /// its round.
    pub fn record_input(
        &mut self,
        node_index: usize,
        input: &ElectionInput,
        raft: &AbstractRaft,
        clock: u8,
        loads: &[u32; NODES],
    ) {
        match input {
            ElectionInput::Received { message: ElectionMessage::LoadQuery { round, vacancy, .. }, .. } => {
                let frozen = self.frozen_load(node_index, *vacancy, clock, loads[node_index]);
                if let Some(record) = self.rounds.get_mut(round) {
                    record.frozen_loads.entry(node_index).or_insert(frozen);
                    let is_called_by_coordinator = vacancy.is_some_and(|vacancy| vacancy.node == round.caller);
                    if is_called_by_coordinator || has_stepped_down(node_index, *vacancy, raft) {
                        record.failure_witnesses.insert(node_index);
                    }
                }
            }
            ElectionInput::Verdict { round, verdict: ProbeVerdict::Gone, .. } => {
                if let Some(record) = self.rounds.get_mut(round) {
                    record.failure_witnesses.insert(node_index);
                }
            }
            _ => {}
        }
    }

    /// Returns whether the input is from a term older than the node's highest observed term or its last campaign.
    pub fn is_stale(&self, node_index: usize, input: &ElectionInput) -> bool {
        match input {
            ElectionInput::Raft(view) => view.term.0 < self.highest_terms[node_index],
            ElectionInput::CampaignRefused { term, .. } => {
                self.campaign_terms[node_index].is_some_and(|campaign_term| *term < campaign_term)
            }
            _ => false,
        }
    }

    /// Records the highest term that a node has observed, from its own Raft or from that term's leader.
    pub fn record_term(&mut self, node_index: usize, input: &ElectionInput) {
        let term = match input {
            ElectionInput::Raft(view) => view.term,
            ElectionInput::Received { message: ElectionMessage::Coordinator { leadership, .. }, .. } => leadership.term,
            _ => return,
        };
        self.highest_terms[node_index] = self.highest_terms[node_index].max(term.0);
    }

    pub fn check_nomination(&mut self, node_index: usize, before: &Election, after: &Election, raft: &AbstractRaft) {
        let Some(nomination) = after.nomination() else { return };
        let previous = before.nomination().map(|old| (old.round, old.nominee));
        if previous == Some((nomination.round, nomination.nominee)) {
            return;
        }
        let nominee = index_of(nomination.nominee);
        let failure_reports =
            nomination.standings.iter().filter(|standing| standing.verdict != ProbeVerdict::Alive).count();
        self.require(ElectionInvariant::NominationRequiresQuorum, failure_reports > NODES / 2);

        let Some(round) = self.rounds.get_mut(&nomination.round) else { return };
        let candidates = ranked_candidates(nomination.standings, round);
        let is_next = candidates.get(round.nominees.len()) == Some(&nominee);
        round.nominees.push(nominee);
        let is_first = round.nominees.len() == 1;
        self.require(ElectionInvariant::NomineeHasLowestFrozenLoad, is_next);

        if is_first {
            let is_lagging = !raft.is_electable(nominee);
            self.require(
                ElectionInvariant::LaggingNodeNotRenominated,
                !is_lagging || self.lagging_nominees[node_index] != Some(nominee),
            );
            self.lagging_nominees[node_index] = is_lagging.then_some(nominee);
        }
    }

    pub fn check_effect(
        &mut self,
        node_index: usize,
        core: &Election,
        effect: &ElectionEffect,
        raft: &AbstractRaft,
        clock: u8,
        loads: &[u32; NODES],
    ) {
        match effect {
            ElectionEffect::Send { message: ElectionMessage::LoadQuery { round, vacancy, .. }, .. } => {
                let own_load = self.frozen_load(node_index, *vacancy, clock, loads[node_index]);
                self.rounds.entry(*round).or_insert_with(|| ElectionRoundRecord {
                    vacancy: *vacancy,
                    frozen_loads: PerNodeMap::from([(node_index, own_load)]),
                    failure_witnesses: has_stepped_down(node_index, *vacancy, raft)
                        .then_some(node_index)
                        .into_iter()
                        .collect(),
                    nominees: Vec::new(),
                });
            }
            ElectionEffect::Send { message: ElectionMessage::Coordinator { leadership, .. }, .. } => {
                let is_confirmed = leader_for_term(raft, leadership.term) == Some(leadership.node)
                    && leadership.node == node_id(node_index);
                let is_latest = leadership.term.0 >= self.highest_terms[node_index];
                self.require(ElectionInvariant::AnnouncementIsConfirmedAndCurrent, is_confirmed && is_latest);
                self.record_goal(ModelCoverageGoal::Confirmed);
                if self.was_rejected[node_index] {
                    self.record_goal(ModelCoverageGoal::RejectedThenConfirmed);
                }
                if loads.iter().all(|load| loads[node_index] <= *load) {
                    self.record_goal(ModelCoverageGoal::LeastLoadedElected);
                }
            }
            ElectionEffect::CampaignRefused { .. } => self.was_rejected[node_index] = true,
            ElectionEffect::Unmute => self.record_goal(ModelCoverageGoal::HeartbeatsResumed),
            ElectionEffect::Transfer { to, .. } => {
                self.require(ElectionInvariant::TransferTargetIsCaughtUp, raft.has_all_committed(index_of(to.node)));
            }
            ElectionEffect::Campaign { campaign, term, vacancy, .. } => {
                let last = self.last_campaigns[node_index].filter(|(last, _)| last == vacancy);
                let respects_backoff = last.is_none_or(|(_, at)| clock - at >= BACKOFF_STEPS);
                self.require(ElectionInvariant::CampaignsRespectBackoff, respects_backoff);
                self.last_campaigns[node_index] = Some((*vacancy, clock));
                self.campaign_terms[node_index] = Some(*term);
                if *campaign == CampaignKind::AgreedDeath {
                    let nominating_round = core.nominated_in().and_then(|id| self.rounds.get(&id));
                    let is_agreed = nominating_round.is_some_and(|round| {
                        round.vacancy == *vacancy
                            && round.failure_witnesses.contains(&node_index)
                            && round.failure_witnesses.len() > NODES / 2
                    });
                    self.require(ElectionInvariant::TransferRequiresConfirmedFailure, is_agreed);
                    let is_latest = vacancy.is_some_and(|vacancy| vacancy.term.0 >= self.highest_terms[node_index]);
                    self.require(ElectionInvariant::StaleAgreementIsIgnored, is_latest);
                }
            }
            _ => {}
        }
    }
}

/// Returns whether the vacancy refers to this node's own, already ended, leadership.
fn has_stepped_down(node_index: usize, vacancy: Option<ElectedCoordinator>, raft: &AbstractRaft) -> bool {
    vacancy.is_some_and(|vacancy| vacancy.node == node_id(node_index)) && !raft.is_leader(node_index)
}

/// Returns the nodes that a round may nominate: those electable according to its standings, sorted by their actual
/// frozen loads.
fn ranked_candidates(standings: &[CandidateStatus], round: &ElectionRoundRecord) -> Vec<usize> {
    let is_electable = |standing: &&CandidateStatus| {
        standings.iter().filter(|other| other.last_log <= standing.last_log).count() > NODES / 2
    };
    let is_incumbent = |standing: &&CandidateStatus| {
        // A coordinator that reports its Raft as unresponsive is stuck in a leadership transfer and cannot campaign.
        matches!(standing.verdict, ProbeVerdict::Alive | ProbeVerdict::RaftSilent)
            && round.vacancy.is_some_and(|vacancy| vacancy.node == standing.member.node)
    };
    let mut candidates: Vec<usize> = standings
        .iter()
        .filter(is_electable)
        .filter(|standing| !is_incumbent(standing))
        .map(|standing| index_of(standing.member.node))
        .collect();
    candidates.sort_by_key(|node_index| (round.frozen_loads.get(node_index).map(|frozen| frozen.load), *node_index));
    candidates
}
