//! Initiator side of an election round: queries all nodes, ranks their standings and nominates the best candidate,
//! falling back to the next one if the nominee does not win.
//!
//! A *standing* is one node's response: its load, last log position, state, and verdict on whether the coordinator is
//! gone. A round without a winner is retried after a backoff. `mod.rs` has a walkthrough of a whole election.
//!
//! The *vacancy* is the lost leadership (term and node) that a round tries to replace. A *bootstrap round*, with cause
//! `FirstStart`, has none: nodes with empty logs use it to form a new cluster.
//!
//! The *lease* is the time after their last contact with a leader during which voters reject other candidates.
//!
//! Labels such as E3 refer to the numbered rules in `mod.rs`. `enforces(rule)` is always true, except in mutation
//! tests, which disable a rule to check that the violation is detected.

use std::collections::BTreeMap;
use std::time::Duration;

use image_cloud_protocol::election::{CampaignKind, CandidateStatus, ElectionCause, ElectionMessage, ElectionRoundId};
use image_cloud_protocol::id::{MemberId, NodeId};
use image_cloud_protocol::membership::majority;
use image_cloud_protocol::status::{ElectedCoordinator, NodeState};
use image_cloud_protocol::time::MonotonicTime;

use super::candidate_ranking::{self, LeaderProbeTally};
use super::leadership_transfer::STUCK_TRANSFER;
use super::{BootstrapMode, Election, ElectionEffect, ElectionRule, ElectionSettings};

/// A round that this node initiated.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct ElectionRound {
    pub id: ElectionRoundId,
    pub vacancy: Option<ElectedCoordinator>,
    pub cause: ElectionCause,
    started_at: MonotonicTime,
    responses: BTreeMap<NodeId, CandidateStatus>,
    pub stage: ElectionRoundStage,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum ElectionRoundStage {
    Querying,
    Nominated(NominationState),
}

/// State of a round after its query phase. Only the nominee can still change.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct NominationState {
    pub ranked: Vec<CandidateStatus>,
    pub nominee: NodeId,
    /// Remaining candidates, in case the nominee does not win.
    fallbacks: Vec<NodeId>,
    /// When to fall back to the next candidate.
    deadline: MonotonicTime,
    /// The time for which the old leader's lease may still make voters reject the nominee. It is added to the deadline
    /// once, when the nominee accepts.
    pending_lease_extension: Duration,
}

/// State carried across rounds: the last round number and the backoff.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct RoundScheduler {
    last_number: u64,
    /// The earliest time at which the next round may start.
    not_before: MonotonicTime,
    quick_retries_left: u32,
    /// Time and contents of the last report of nodes that bootstrap is waiting for.
    pub last_missing_report: Option<(MonotonicTime, Vec<NodeId>)>,
}

impl RoundScheduler {
    /// Derives the initial round number from `seed`, so that late responses to a previous process match no round.
    pub fn from_seed(seed: u64, settings: &ElectionSettings) -> Self {
        // The low 32 bits of the seed select a block of 2^20 round numbers.
        let last_number = (seed & 0xffff_ffff) << 20;
        RoundScheduler {
            last_number,
            not_before: MonotonicTime::default(),
            quick_retries_left: settings.quick_retries,
            last_missing_report: None,
        }
    }
}

impl Election {
    /// Starts a round if the cluster needs a coordinator and this node has no election in progress.
    pub(super) fn start_round_if_vacant(&mut self, now: MonotonicTime, effects: &mut Vec<ElectionEffect>) {
        let is_stopping = self.state == NodeState::Stopping;
        let is_backing_off = now < self.scheduler.not_before;
        // A muted node is a leader that has lost its quorum, and leaves the election to the others (E8).
        if self.is_busy() || is_stopping || self.is_muted() || is_backing_off {
            return;
        }
        if self.is_uninitialized() {
            let vacancy = None;
            self.start_round(now, vacancy, ElectionCause::FirstStart, effects);
        } else if self.settings.strategy.nominates_successor()
            && self.is_voter()
            && let Some(cause) = self.election_cause(now)
        {
            self.start_round(now, self.latest_leadership, cause, effects);
        }
    }

    /// Returns why the cluster needs a new coordinator, or `None` if no round should start yet.
    fn election_cause(&self, now: MonotonicTime) -> Option<ElectionCause> {
        if self.is_transfer_stuck() {
            return Some(STUCK_TRANSFER);
        }
        if self.coordinator().is_some() {
            return None;
        }
        if let Some(latest) = self.latest_leadership
            && latest.term >= self.raft.term
            && let Some(suspicion) = self.suspected.get(&latest.node)
        {
            return Some(suspicion.cause);
        }
        // A node that just started or voted waits for one backoff period, since it may learn of a coordinator shortly.
        let has_waited = self.dead_man_switch.is_leaderless_for(now, self.settings.back_off);
        has_waited.then_some(ElectionCause::NoCoordinator)
    }

    fn start_round(
        &mut self,
        now: MonotonicTime,
        vacancy: Option<ElectedCoordinator>,
        cause: ElectionCause,
        effects: &mut Vec<ElectionEffect>,
    ) {
        self.scheduler.last_number += 1;
        let id = ElectionRoundId { caller: self.local_id(), number: self.scheduler.last_number };
        self.round = Some(ElectionRound {
            id,
            vacancy,
            cause,
            started_at: now,
            responses: BTreeMap::new(),
            stage: ElectionRoundStage::Querying,
        });
        for to in self.peers() {
            self.send(now, to, ElectionMessage::LoadQuery { round: id, vacancy, cause }, effects);
        }
        // This node responds to its own query like any other node.
        self.send(now, self.local_id(), ElectionMessage::LoadQuery { round: id, vacancy, cause }, effects);
        self.advance_round(now, effects);
    }

    /// Records a node's standing. `latest` and `voters` are the leadership and the membership that the node knows.
    pub(super) fn handle_load_response(
        &mut self,
        from: MemberId,
        id: ElectionRoundId,
        standing: CandidateStatus,
        latest: Option<ElectedCoordinator>,
        voters: Vec<MemberId>,
        effects: &mut Vec<ElectionEffect>,
    ) {
        let Some(round) = &self.round else { return };
        let is_awaited = round.id == id && round.stage == ElectionRoundStage::Querying;
        if standing.member != from || !is_awaited {
            return;
        }
        self.exclude_if_missing_from(&voters, effects);
        if let Some(latest) = latest {
            self.observe_leadership(latest);
        }
        // The response may have canceled the round, by reporting a later leadership or a membership without this node.
        if let Some(round) = &mut self.round {
            round.responses.entry(from.node).or_insert(standing);
        }
    }

    pub(super) fn advance_round(&mut self, now: MonotonicTime, effects: &mut Vec<ElectionEffect>) {
        let Some(round) = &self.round else { return };
        if self.is_obsolete(round) {
            self.round = None;
            return;
        }
        match &round.stage {
            ElectionRoundStage::Querying => {
                let has_timed_out = now.since(round.started_at) >= self.settings.round_timeout;
                if self.has_all_responses(now, round) || has_timed_out {
                    self.close_round(now, effects);
                }
            }
            ElectionRoundStage::Nominated(nomination) => {
                if now >= nomination.deadline || self.is_suspected_during(round, nomination.nominee) {
                    self.nominate_next(now, effects);
                }
            }
        }
    }

    /// Whether the round is no longer needed.
    fn is_obsolete(&self, round: &ElectionRound) -> bool {
        match round.cause {
            // Even if it knows a coordinator, an empty node must find out whether it is a member.
            ElectionCause::FirstStart => !self.is_uninitialized(),
            // After a failed transfer, this node still counts as coordinator, but needs the round to replace itself.
            STUCK_TRANSFER => false,
            _ => self.coordinator().is_some(),
        }
    }

    fn has_all_responses(&self, now: MonotonicTime, round: &ElectionRound) -> bool {
        self.nodes().iter().all(|node| round.responses.contains_key(node) || self.may_skip(now, round, *node))
    }

    /// Whether the round may close without a response from `node`. It skips suspected nodes, and waits only one
    /// suspicion timeout for nodes that have never sent a heartbeat. A bootstrap round waits for all nodes.
    fn may_skip(&self, now: MonotonicTime, round: &ElectionRound, node: NodeId) -> bool {
        if node == self.local_id() || round.cause == ElectionCause::FirstStart {
            return false;
        }
        let has_never_sent_heartbeat = !self.peer_reports.contains_key(&node);
        let has_waited = now.since(round.started_at) >= self.settings.heartbeat_timeout;
        self.suspects(node) || (has_never_sent_heartbeat && has_waited)
    }

    /// Whether `node` became suspected after the round started.
    fn is_suspected_during(&self, round: &ElectionRound, node: NodeId) -> bool {
        self.suspected.get(&node).is_some_and(|suspicion| suspicion.since > round.started_at)
    }

    /// Queries a node that comes up during a bootstrap round. Repeated on each of its heartbeats until it responds,
    /// because bootstrap waits for all nodes.
    pub(super) fn query_late_node(&mut self, now: MonotonicTime, node: NodeId, effects: &mut Vec<ElectionEffect>) {
        let Some(round) = &self.round else { return };
        let is_bootstrap_query =
            round.cause == ElectionCause::FirstStart && round.stage == ElectionRoundStage::Querying;
        if is_bootstrap_query && !round.responses.contains_key(&node) {
            let query = ElectionMessage::LoadQuery { round: round.id, vacancy: round.vacancy, cause: round.cause };
            self.send(now, node, query, effects);
        }
    }

    /// Ends the query phase and nominates a node if a quorum has responded.
    fn close_round(&mut self, now: MonotonicTime, effects: &mut Vec<ElectionEffect>) {
        let Some(round) = &self.round else { return };
        let ElectionRound { vacancy, cause, .. } = *round;
        let mut standings: Vec<CandidateStatus> = round.responses.values().cloned().collect();
        if !self.enforces(ElectionRule::FreezeLoads) {
            // Only in mutation tests: the initiator uses its current load instead of the frozen one.
            for standing in &mut standings {
                if standing.member == self.settings.me {
                    standing.load = self.load;
                }
            }
        }
        if cause == ElectionCause::FirstStart {
            self.close_bootstrap_round(now, standings, effects);
            return;
        }
        let voters = self.raft.voters.clone();
        if !LeaderProbeTally::from_standings(&standings, &voters).has_quorum() {
            self.abandon_round(now);
            return;
        }
        // A quorum has responded, so Raft's own elections may no longer be needed as a fallback (E6).
        self.release_dead_man_switch(effects);

        let ranked = candidate_ranking::sort_by_rank(standings, &voters, &self.settings.prefer);
        let candidates = self.nomination_order(now, &ranked, vacancy);
        self.nominate_first(now, ranked, candidates, effects);
    }

    /// Returns the nodes that can be nominated, in the order in which the round tries them.
    fn nomination_order(
        &self,
        now: MonotonicTime,
        ranked: &[CandidateStatus],
        vacancy: Option<ElectedCoordinator>,
    ) -> Vec<NodeId> {
        let mut candidates = if self.enforces(ElectionRule::CheckLogs) {
            candidate_ranking::candidates(ranked, &self.raft.voters, vacancy)
        } else {
            // Only in mutation tests: without voters, the logs do not affect the ranking.
            let no_voters = [];
            let no_preferences = [];
            let ignoring_logs = candidate_ranking::sort_by_rank(ranked.to_vec(), &no_voters, &no_preferences);
            ignoring_logs.iter().map(|standing| standing.member.node).collect()
        };
        // Move the nodes that cannot reach a majority to the end (E5). The stable sort otherwise keeps the rank order.
        candidates.sort_by_key(|node| !self.may_reach_majority(now, *node));
        candidates
    }

    /// E0: initializes the cluster if all nodes reported an empty log and this node ranks first. With `--bootstrap`, a
    /// majority is sufficient and rank is ignored. Each empty node decides independently; concurrent initialization
    /// with the same members is harmless. Both nodes then write the same first entry, because they take each member's
    /// addresses from that member's handshake.
    fn close_bootstrap_round(
        &mut self,
        now: MonotonicTime,
        standings: Vec<CandidateStatus>,
        effects: &mut Vec<ElectionEffect>,
    ) {
        let has_cluster_formed = standings.iter().any(|standing| standing.last_log.length > 0);
        if has_cluster_formed {
            self.abandon_round(now);
            return;
        }

        let has_responded = |node: NodeId| standings.iter().any(|standing| standing.member.node == node);
        let missing: Vec<NodeId> = self.settings.nodes.iter().copied().filter(|node| !has_responded(*node)).collect();
        let bootstrap_mode = self.settings.first_start;
        let has_enough_responses = match bootstrap_mode {
            BootstrapMode::Everybody => missing.is_empty(),
            BootstrapMode::Majority => standings.len() >= majority(self.settings.nodes.len()),
            BootstrapMode::Never => false,
        };
        if !has_enough_responses {
            self.report_missing_nodes(now, missing, effects);
            self.abandon_round(now);
            return;
        }

        let members: Vec<MemberId> = standings.iter().map(|standing| standing.member).collect();
        let ranked = candidate_ranking::sort_by_rank(standings, &members, &self.settings.prefer);
        let ranks_first = ranked.first().is_some_and(|first| first.member == self.settings.me);
        if bootstrap_mode == BootstrapMode::Everybody && !ranks_first {
            self.abandon_round(now);
            return;
        }
        let Some(round) = self.round.take() else { return };
        let vacancy = None;
        self.become_candidate(now, round.id, vacancy, round.cause, ranked, CampaignKind::Initialise, effects);
    }

    /// Nominates the first candidate if the verdicts permit a campaign. The remaining candidates become fallbacks.
    fn nominate_first(
        &mut self,
        now: MonotonicTime,
        ranked: Vec<CandidateStatus>,
        candidates: Vec<NodeId>,
        effects: &mut Vec<ElectionEffect>,
    ) {
        let Some((&nominee, fallbacks)) = candidates.split_first() else {
            let message = format!("no node could be elected: {}", self.describe_failed_round(&ranked));
            self.raise_alarm(now, message, effects);
            self.abandon_round(now);
            return;
        };
        let Some(campaign) = self.campaign_for(nominee, &ranked) else {
            self.schedule_quick_retry(now);
            return;
        };

        let Some(round) = &mut self.round else { return };
        let ElectionRound { id, vacancy, cause, .. } = *round;
        let deadline = now + self.settings.nominee_timeout;
        let pending_lease_extension = match campaign {
            CampaignKind::PreVote => self.settings.lease,
            CampaignKind::AgreedDeath | CampaignKind::Initialise => Duration::ZERO,
        };
        let standings = ranked.clone();
        round.stage = ElectionRoundStage::Nominated(NominationState {
            ranked,
            nominee,
            fallbacks: fallbacks.to_vec(),
            deadline,
            pending_lease_extension,
        });
        self.send(now, nominee, ElectionMessage::Election { round: id, vacancy, cause, standings, campaign }, effects);
    }

    /// Returns the campaign type that the round's verdicts permit for `nominee` (E3), if any.
    fn campaign_for(&self, nominee: NodeId, ranked: &[CandidateStatus]) -> Option<CampaignKind> {
        let standing = ranked.iter().find(|standing| standing.member.node == nominee)?;
        if !self.enforces(ElectionRule::AgreeOnDeath) {
            return Some(CampaignKind::AgreedDeath);
        }
        LeaderProbeTally::from_standings(ranked, &self.raft.voters).permitted_campaign(standing.verdict)
    }

    /// Handles the nominee's `Ok`. Extends the deadline by the lease, because the nominee cannot win before the lease
    /// expires.
    pub(super) fn handle_nomination_ack(&mut self, from: MemberId, id: ElectionRoundId) {
        let Some(round) = &mut self.round else { return };
        let ElectionRoundStage::Nominated(nomination) = &mut round.stage else { return };
        if round.id == id && nomination.nominee == from.node {
            nomination.deadline = nomination.deadline + nomination.pending_lease_extension;
            // A duplicate `Ok` must not extend the deadline again.
            nomination.pending_lease_extension = Duration::ZERO;
        }
    }

    pub(super) fn extend_nomination(&mut self, delay: Duration) {
        let Some(round) = &mut self.round else { return };
        if let ElectionRoundStage::Nominated(nomination) = &mut round.stage {
            nomination.deadline = nomination.deadline + delay;
        }
    }

    /// Falls back to the next candidate after the nominee failed to win.
    fn nominate_next(&mut self, now: MonotonicTime, effects: &mut Vec<ElectionEffect>) {
        let Some(round) = &self.round else { return };
        let ElectionRoundStage::Nominated(nomination) = &round.stage else { return };
        let ranked = nomination.ranked.clone();
        let fallbacks = nomination.fallbacks.clone();
        self.nominate_first(now, ranked, fallbacks, effects);
    }

    /// Ends a round in which the peers still reported the coordinator as alive. The first few retries are fast, because
    /// the peers may detect the failure a few milliseconds later.
    fn schedule_quick_retry(&mut self, now: MonotonicTime) {
        if self.scheduler.quick_retries_left == 0 {
            self.abandon_round(now);
            return;
        }
        self.scheduler.quick_retries_left -= 1;
        self.round = None;
        self.scheduler.not_before = now + self.settings.quick_retry;
    }

    fn abandon_round(&mut self, now: MonotonicTime) {
        self.round = None;
        self.back_off(now);
    }

    /// Delays the next round by a jittered backoff, so that two initiators do not keep colliding.
    pub(super) fn back_off(&mut self, now: MonotonicTime) {
        self.scheduler.not_before = now + self.settings.back_off + self.jitter.sample_below(self.settings.jitter);
    }

    /// Resets the quick retry budget when a suspected node is reachable again. A later suspicion counts as a new
    /// failure.
    pub(super) fn reset_quick_retries(&mut self) {
        self.scheduler.quick_retries_left = self.settings.quick_retries;
    }

    /// Resets the backoff and the quick retry budget when a new leadership starts, so that earlier attempts do not
    /// delay the next failover.
    pub(super) fn reset_backoff(&mut self) {
        self.scheduler.not_before = MonotonicTime::default();
        self.scheduler.quick_retries_left = self.settings.quick_retries;
    }
}
