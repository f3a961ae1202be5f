//! Coordinator confirmation: a node becomes coordinator only by becoming the Raft leader (E2).
//!
//! A node learns of a *leadership* (a term and its leader) from its own Raft or from a peer, and keeps the latest one.
//! When the node itself becomes leader, it builds the election result and announces it to its peers.
//!
//! - A *vacancy* is a leadership that appears to be lost. A *round* collects each node's *standing* (load, log position
//!   and state) and nominates a replacement. A nomination that this node has accepted is its *candidacy*.
//! - A node can also become leader without a candidacy: through a leadership transfer, or through a *native* election,
//!   which Raft's own timeout starts. The *dead-man switch* enables native elections after a long time without a
//!   leader.
//!
//! Labels such as E2 refer to the numbered rules in `mod.rs`. `enforces(rule)` is always true, except in mutation
//! tests, which disable a rule to check that the violation is detected.

use std::time::Duration;

use image_cloud_protocol::election::{CandidateStatus, ElectionCause, ElectionMessage, ElectionResult, ProbeVerdict};
use image_cloud_protocol::id::{MemberId, NodeId, Term};
use image_cloud_protocol::status::ElectedCoordinator;
use image_cloud_protocol::time::MonotonicTime;
use image_cloud_protocol::units::format::format_list;

use super::campaign::{Candidacy, CandidateRole};
use super::leadership_transfer::{COMPLETED_ELECTION, LeaderTransferNotice};
use super::{Election, ElectionEffect, ElectionRule, RaftElectionToggle, RaftView, candidate_ranking};

/// Before a transfer, the coordinator sends the target a *notice* with the cause. If the target becomes leader within
/// this time, it attributes its leadership to that transfer.
const TRANSFER_NOTICE_TTL: Duration = Duration::from_secs(1);

impl Election {
    /// Applies a Raft state update. Stale updates from an earlier term are ignored.
    pub(super) fn handle_raft_update(&mut self, now: MonotonicTime, view: RaftView, effects: &mut Vec<ElectionEffect>) {
        if view.term < self.raft.term && self.enforces(ElectionRule::CompareTerms) {
            return;
        }
        let is_new_term = view.term > self.raft.term;
        let is_new_cluster = self.raft.voters.is_empty() && !view.voters.is_empty();
        self.raft = view;
        self.update_leader_state(now, effects);
        if !self.is_uninitialized() {
            let voters = &self.raft.voters;
            self.peer_reports.retain(|_, report| voters.contains(&report.member));
        }

        if let Some(leader) = self.raft.leader {
            // If this node is the leader, `announce_if_leader` records the leadership instead.
            if leader != self.local_id() {
                self.observe_leadership(ElectedCoordinator { term: self.raft.term, node: leader });
            }
        } else if is_new_term || is_new_cluster {
            // A vote is in progress or the cluster was just bootstrapped. A leader may emerge shortly, so back off
            // before starting a round.
            self.back_off(now);
        }
    }

    /// Records a confirmed leadership. If it is the latest one, cancels any round or candidacy for an older vacancy.
    pub(super) fn observe_leadership(&mut self, leadership: ElectedCoordinator) {
        if !leadership.is_later_than(self.latest_leadership) {
            return;
        }
        self.latest_leadership = Some(leadership);
        if leadership.node != self.local_id() {
            self.policy.record_successor();
        }
        // Only a leadership that is later than the vacancy fills it. A delayed report of the vacant leadership itself
        // must cancel neither the round nor the candidacy.
        if self.round.as_ref().is_some_and(|round| leadership.is_later_than(round.vacancy)) {
            self.round = None;
        }
        if self.candidate.latest().is_some_and(|candidacy| leadership.is_later_than(candidacy.vacancy)) {
            self.candidate = CandidateRole::NotNominated;
        }
        self.reset_backoff();
    }

    /// Handles a peer's `Coordinator` announcement.
    pub(super) fn handle_announcement(&mut self, from: MemberId, leadership: ElectedCoordinator) {
        let is_stale = leadership.term < self.raft.term && self.enforces(ElectionRule::CompareTerms);
        if from.node == leadership.node && !is_stale {
            self.observe_leadership(leadership);
        }
    }

    /// Announces this node as coordinator, once per term, if it is the Raft leader in the latest known term.
    pub(super) fn announce_if_leader(&mut self, now: MonotonicTime, effects: &mut Vec<ElectionEffect>) {
        let Some(term) = self.confirmed_term() else { return };
        if term <= self.announced_term {
            return;
        }
        let is_superseded = self.latest_leadership.is_some_and(|latest| latest.term > term);
        if is_superseded && self.enforces(ElectionRule::CompareTerms) {
            return;
        }

        let leadership = ElectedCoordinator { term, node: self.local_id() };
        let result = self.build_result(now, leadership);
        self.announced_term = term;
        self.policy.start_cooldown(now, &self.settings);
        self.observe_leadership(leadership);
        self.round = None;
        self.candidate = CandidateRole::NotNominated;
        for to in self.peers() {
            let result = result.clone();
            effects.push(ElectionEffect::Send { to, message: ElectionMessage::Coordinator { leadership, result } });
        }
        self.conclude_election(now, result, effects);
    }

    /// Reports the result of the election that this node has won. If a better node lost only because its log was
    /// lagging, a transfer to that node comes first, and the result is reported when the transfer ends (E1).
    fn conclude_election(&mut self, now: MonotonicTime, result: ElectionResult, effects: &mut Vec<ElectionEffect>) {
        let was_nominated = result.campaign.is_some();
        let better_node = candidate_ranking::find_better_lagging_node(
            &result.standings,
            &self.raft.voters,
            &self.settings.prefer,
            self.local_id(),
        );
        if let Some(better_node) = better_node
            && was_nominated
            && !self.suspects(better_node.node)
        {
            self.prepare_transfer(now, better_node, result);
        } else {
            effects.push(ElectionEffect::Decided(result));
        }
    }

    /// Returns the term in which this node is the Raft leader, if any.
    fn confirmed_term(&self) -> Option<Term> {
        // Only in mutation tests: a nominee assumes victory as soon as it starts a campaign.
        if !self.enforces(ElectionRule::AnnounceConfirmed)
            && let Some(previous_term) = self.candidate.running().and_then(Candidacy::term_before_campaign)
        {
            // A Raft campaign runs in the term after the one from which it was started.
            return Some(Term(previous_term.0 + 1));
        }
        self.leader_state.as_ref().map(|leader_state| leader_state.term)
    }

    /// Describes how this node became `coordinator`. `latest_leadership` must still be that of its predecessor.
    fn build_result(&self, now: MonotonicTime, coordinator: ElectedCoordinator) -> ElectionResult {
        let voter_count = self.raft.voters.len() as u32;
        let votes = self.raft.votes.clone();
        match self.winning_candidacy(coordinator.term) {
            Some(candidacy) => ElectionResult {
                coordinator,
                vacancy: candidacy.vacancy,
                caller: Some(candidacy.round.caller),
                cause: candidacy.cause,
                standings: candidacy.ranked.clone(),
                campaign: Some(candidacy.campaign),
                votes,
                voters: voter_count,
                took_micros: now.since(candidacy.detected_at).as_micros() as u64,
                transferred_to: None,
            },
            None => {
                let (cause, elapsed) = self.cause_without_candidacy(now);
                let predecessor = self.latest_leadership.map(|latest| latest.node);
                ElectionResult {
                    coordinator,
                    vacancy: self.latest_leadership,
                    // The `caller` is the node that initiated the change. A native election has none.
                    caller: if cause.is_leadership_transfer() { predecessor } else { None },
                    cause,
                    standings: self.reported_standings(),
                    campaign: None,
                    votes,
                    voters: voter_count,
                    took_micros: elapsed.as_micros() as u64,
                    transferred_to: None,
                }
            }
        }
    }

    /// Returns the notice of a transfer to this node, if it is recent and was sent by the latest coordinator.
    pub(super) fn current_transfer_notice(&self, now: MonotonicTime) -> Option<LeaderTransferNotice> {
        let notice = self.transfer_notice?;
        if self.latest_leadership != Some(notice.leadership) {
            return None;
        }
        // Slow disks prolong the transfer, so the notice stays valid for that much longer.
        let ttl = TRANSFER_NOTICE_TTL + self.slow_disk_delay();
        let is_recent = now.since(notice.received_at) < ttl;
        is_recent.then_some(notice)
    }

    /// Returns the cause and duration of a leader change that this node did not campaign for: a leadership transfer or
    /// a native Raft election.
    fn cause_without_candidacy(&self, now: MonotonicTime) -> (ElectionCause, Duration) {
        if let Some(notice) = self.current_transfer_notice(now) {
            return (notice.cause, now.since(notice.received_at));
        }
        (self.infer_cause(), self.dead_man_switch.leaderless_duration(now))
    }

    /// Infers why this node has become leader when it has neither a candidacy nor a transfer notice.
    fn infer_cause(&self) -> ElectionCause {
        let Some(predecessor) = self.latest_leadership else { return ElectionCause::NoCoordinator };
        if let Some(suspicion) = self.suspected.get(&predecessor.node) {
            return suspicion.cause;
        }

        // While native elections are off, only a transfer can have moved leadership here from another node. The only
        // transfer without a notice is the one that `conclude_election` starts.
        let are_native_elections_off = self.dead_man_switch.native_elections() == RaftElectionToggle::Off;
        let was_transferred = are_native_elections_off && predecessor.node != self.local_id();
        if was_transferred { COMPLETED_ELECTION } else { ElectionCause::NoCoordinator }
    }

    /// Builds standings from the latest heartbeats, for an election that had no round.
    fn reported_standings(&self) -> Vec<CandidateStatus> {
        let local_standing = CandidateStatus {
            member: self.settings.me,
            load: self.load,
            last_log: self.raft.last_log,
            state: self.state,
            verdict: ProbeVerdict::Unknown,
        };
        let peer_standings = self.trusted_peers().map(|report| CandidateStatus {
            member: report.member,
            load: report.load,
            last_log: report.last_log,
            state: report.state,
            verdict: ProbeVerdict::Unknown,
        });
        candidate_ranking::sort_by_rank(
            peer_standings.chain([local_standing]).collect(),
            &self.raft.voters,
            &self.settings.prefer,
        )
    }

    /// Emits an effect when the known coordinator changes or is lost.
    pub(super) fn publish_coordinator(&mut self, now: MonotonicTime, effects: &mut Vec<ElectionEffect>) {
        let coordinator = self.coordinator();
        self.dead_man_switch.observe(now, coordinator);
        if coordinator == self.published_coordinator {
            return;
        }
        self.published_coordinator = coordinator;
        match coordinator {
            Some(leadership) => effects.push(ElectionEffect::CoordinatorConfirmed(leadership)),
            None => effects.push(ElectionEffect::CoordinatorLost),
        }
    }

    /// Formats the alarm text for a round in which no responder could win.
    pub(super) fn describe_failed_round(&self, ranked: &[CandidateStatus]) -> String {
        let nodes: Vec<NodeId> = ranked.iter().map(|standing| standing.member.node).collect();
        format!(
            "{} of {} voters responded ({} {}), but none could win the election",
            ranked.len(),
            self.raft.voters.len(),
            if nodes.len() == 1 { "node" } else { "nodes" },
            format_list(&nodes)
        )
    }
}
