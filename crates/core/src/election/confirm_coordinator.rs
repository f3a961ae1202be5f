//! Coordinator confirmation: a node becomes coordinator only by becoming the Raft leader (E2).
//!
//! A node learns of a *leadership* (a term and its leader) from its own Raft or from a peer, and keeps the latest one.
//! When the node itself becomes leader, it builds the election result and announces it to its peers.

use std::time::Duration;

use image_cloud_base::id::{MemberId, NodeId, Term};
use image_cloud_base::protocol::election::{
    CandidateStatus, ElectionCause, ElectionMessage, ElectionResult, ProbeVerdict,
};
use image_cloud_base::protocol::status::ElectedCoordinator;
use image_cloud_base::time::MonotonicTime;
use image_cloud_base::units::format::format_list;

use super::campaign::{Candidacy, CandidateRole};
use super::leadership_transfer::{COMPLETED_ELECTION, LeaderTransferNotice};
use super::{Election, ElectionEffect, ElectionRule, RaftElectionToggle, RaftView, candidate_ranking};

/// How long after a transfer notice a new leadership is still attributed to that transfer.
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
        self.update_leadership(now, effects);
        if !self.is_uninitialized() {
            let voters = &self.raft.voters;
            self.peer_reports.retain(|_, report| voters.contains(&report.member));
        }
        match self.raft.leader {
            // This node's own leadership is recorded when it is announced.
            Some(node) if node != self.local_id() => {
                self.observe_leadership(ElectedCoordinator { term: self.raft.term, node });
            }
            // A vote is in progress or the cluster was just bootstrapped. A leader may emerge shortly, so back off
            // before starting a round.
            None if is_new_term || is_new_cluster => self.back_off(now),
            Some(_) | None => {}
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
        // A late report of the same leadership that the round considers vacant must not cancel the round.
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

        // If a better node lost only because its log was lagging, the election ends with a transfer to that node (E1).
        let better_node = candidate_ranking::find_better_lagging_node(
            &result.standings,
            &self.raft.voters,
            &self.settings.prefer,
            self.local_id(),
        );
        if let Some(better_node) = better_node
            && result.campaign.is_some()
            && !self.suspects(better_node.node)
        {
            self.prepare_transfer(now, better_node, result);
        } else {
            effects.push(ElectionEffect::Decided(result));
        }
    }

    /// Returns the term in which this node is the Raft leader, if any.
    fn confirmed_term(&self) -> Option<Term> {
        // With this rule disabled, a nominee assumes victory as soon as it starts a campaign.
        if !self.enforces(ElectionRule::AnnounceConfirmed)
            && let Some(campaign_term) = self.candidate.running().and_then(Candidacy::campaign_term)
        {
            return Some(Term(campaign_term.0 + 1));
        }
        self.leadership.as_ref().map(|leadership| leadership.term)
    }

    fn build_result(&self, now: MonotonicTime, coordinator: ElectedCoordinator) -> ElectionResult {
        let voters = self.raft.voters.len() as u32;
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
                voters,
                took_micros: now.since(candidacy.detected_at).as_micros() as u64,
                handed_over_to: None,
            },
            None => {
                let (cause, elapsed) = self.cause_without_candidacy(now);
                let predecessor = self.latest_leadership.map(|latest| latest.node);
                ElectionResult {
                    coordinator,
                    vacancy: self.latest_leadership,
                    caller: if cause.is_leadership_transfer() { predecessor } else { None },
                    cause,
                    standings: self.reported_standings(),
                    campaign: None,
                    votes,
                    voters,
                    took_micros: elapsed.as_micros() as u64,
                    handed_over_to: None,
                }
            }
        }
    }

    /// Returns the latest coordinator's recent notice that it is transferring leadership to this node, if there is one.
    pub(super) fn current_transfer_notice(&self, now: MonotonicTime) -> Option<LeaderTransferNotice> {
        let notice = self.transfer_notice?;
        if self.latest_leadership != Some(notice.from) {
            return None;
        }
        let is_recent = now.since(notice.received_at) < TRANSFER_NOTICE_TTL + self.slow_disk_delay();
        is_recent.then_some(notice)
    }

    /// Returns the cause and duration of a leader change that this node did not campaign for: a leadership transfer or
    /// a native Raft election.
    fn cause_without_candidacy(&self, now: MonotonicTime) -> (ElectionCause, Duration) {
        if let Some(notice) = self.current_transfer_notice(now) {
            return (notice.cause, now.since(notice.received_at));
        }
        let suspicion = self.latest_leadership.and_then(|latest| self.suspected.get(&latest.node));
        let follows_other_node = self.latest_leadership.is_some_and(|latest| latest.node != self.local_id());
        let cause = if let Some(suspicion) = suspicion {
            suspicion.cause
        } else if follows_other_node && self.dead_man_switch.native_elections() == RaftElectionToggle::Off {
            // Native elections are off and the old coordinator is not suspected, so this must be a transfer. A transfer
            // that completes an election (E1) sends no notice.
            COMPLETED_ELECTION
        } else {
            ElectionCause::NoCoordinator
        };
        (cause, self.dead_man_switch.leaderless_duration(now))
    }

    /// Builds standings from the latest heartbeats, for an election that had no round.
    fn reported_standings(&self) -> Vec<CandidateStatus> {
        let local_standing = CandidateStatus {
            member: self.settings.me,
            load: self.load,
            last_log: self.raft.last_log,
            state: self.state,
            finding: ProbeVerdict::Unknown,
        };
        let peers = self.trusted_peers().map(|report| CandidateStatus {
            member: report.member,
            load: report.load,
            last_log: report.last_log,
            state: report.state,
            finding: ProbeVerdict::Unknown,
        });
        candidate_ranking::sort_by_rank(
            peers.chain([local_standing]).collect(),
            &self.raft.voters,
            &self.settings.prefer,
        )
    }

    /// Emits an effect when the known coordinator changes or is lost.
    pub(super) fn publish_coordinator(&mut self, now: MonotonicTime, effects: &mut Vec<ElectionEffect>) {
        let coordinator = self.coordinator();
        self.dead_man_switch.observe(now, coordinator);
        if coordinator == self.published {
            return;
        }
        self.published = coordinator;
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
