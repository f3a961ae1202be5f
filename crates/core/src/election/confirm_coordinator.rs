//! Coordinator confirmation: a node becomes coordinator only by becoming the Raft leader (E2).

use std::mem;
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
        let is_new_term_or_cluster =
            view.term > self.raft.term || (self.raft.voters.is_empty() && !view.voters.is_empty());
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
            None if is_new_term_or_cluster => self.back_off(now),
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
        self.round.take_if(|round| leadership.is_later_than(round.vacancy));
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
        let is_latest = self.latest_leadership.is_none_or(|latest| term >= latest.term)
            || !self.enforces(ElectionRule::CompareTerms);
        if term <= self.announced_term || !is_latest {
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

    /// Returns the notice of the transfer that explains a leadership which begins now.
    pub(super) fn current_transfer_notice(&self, now: MonotonicTime) -> Option<LeaderTransferNotice> {
        self.transfer_notice.filter(|notice| {
            self.latest_leadership == Some(notice.from)
                && now.since(notice.received_at) < TRANSFER_NOTICE_TTL + self.slow_disk_delay()
        })
    }

    /// Returns the cause and duration of a leader change that this node did not campaign for: a leadership transfer or
    /// a native Raft election.
    fn cause_without_candidacy(&self, now: MonotonicTime) -> (ElectionCause, Duration) {
        if let Some(notice) = self.current_transfer_notice(now) {
            return (notice.cause, now.since(notice.received_at));
        }
        let suspicion = self.latest_leadership.and_then(|latest| self.suspected.get(&latest.node));
        let cause = match (self.dead_man_switch.native_elections(), suspicion) {
            (_, Some(suspicion)) => suspicion.cause,
            // Native elections are off and the old coordinator is not suspected, so this must be a transfer. A transfer
            // that completes an election (E1) sends no notice.
            (RaftElectionToggle::Off, None)
                if self.latest_leadership.is_some_and(|latest| latest.node != self.local_id()) =>
            {
                COMPLETED_ELECTION
            }
            (RaftElectionToggle::Off | RaftElectionToggle::On, None) => ElectionCause::NoCoordinator,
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
        let published = mem::replace(&mut self.published, coordinator);
        match coordinator {
            Some(leadership) if published != coordinator => {
                effects.push(ElectionEffect::CoordinatorConfirmed(leadership));
            }
            None if published.is_some() => effects.push(ElectionEffect::CoordinatorLost),
            Some(_) | None => {}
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
