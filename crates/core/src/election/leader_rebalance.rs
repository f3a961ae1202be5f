//! Leadership transfer policy for a live coordinator (E4).
//!
//! A coordinator that must step down transfers immediately. Transfers to a better node are deliberately rare, because
//! each one leaves the cluster leaderless for a few milliseconds. Following every load change would cause thousands of
//! transfers per hour.
//!
//! The target's load must be lower by one job per worker for 30 s. Placement keeps loads closer than that, so a larger
//! sustained gap indicates load that placement cannot see. The leadership overhead (0.25) is an allowance, not a
//! measurement.
//!
//! A transfer is sufficient to handle a stalled disk: as long as the cluster can commit, some follower has all
//! committed entries and the stalled node's vote is not needed. If all disks stall or are equally slow, e.g. on a
//! single machine, leadership does not move.

use std::time::Duration;

use image_cloud_base::id::{NodeId, Term};
use image_cloud_base::protocol::election::ElectionCause;
use image_cloud_base::protocol::load::PlannedTransfer;
use image_cloud_base::protocol::status::NodeState;
use image_cloud_base::time::MonotonicTime;

use super::candidate_ranking::preference_rank;
use super::leadership::TransferTargets;
use super::peers::PeerElectionStatus;
use super::{Election, ElectionEffect, ElectionRule, ElectionStrategy};

/// Maximum gap between two load comparisons. A longer gap, e.g. a process pause, resets the hold timer of every node.
const MAX_COMPARISON_INTERVAL: Duration = Duration::from_secs(1);

/// The load gap must be at least the coordinator's load divided by this value. With dozens of queued jobs, random
/// variation alone reaches the margin.
const LOAD_GAP_DIVISOR: u32 = 4;

/// Replication timeout as a multiple of `disk_stall`. It is longer because any member's disk or network link may be
/// slow.
const REPLICATION_STALL_FACTOR: u32 = 4;

/// After a disk stall, the target's disk must be faster than the coordinator's by this factor.
const MIN_DISK_SPEEDUP: u32 = 2;

/// Maximum number of times that a node's cooldown doubles after repeated transfers.
const MAX_COOLDOWN_DOUBLINGS: u32 = 4;

/// A transfer for load is a repeat if it follows the node's previous one within this many of its cooldowns.
const REPEAT_WINDOW_COOLDOWNS: u32 = 4;

/// The periods in which this node does not transfer leadership to a better node, or because of its disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct TransferCooldown {
    until: MonotonicTime,
    /// Number of times that the cooldown has doubled.
    doublings: u32,
    /// Until this time, another transfer for load doubles the cooldown.
    repeat_until: MonotonicTime,
    /// The transfers for load that this node has attempted since another node was coordinator.
    attempts: u32,
    /// The transfers after a disk stall that have timed out since then.
    lost_disk_transfers: u32,
    /// Until this time, a slow disk is no reason to step down.
    tolerates_disk_until: MonotonicTime,
}

impl TransferCooldown {
    /// Extends the cooldown. Never shortens it.
    pub fn extend(&mut self, until: MonotonicTime) {
        self.until = self.until.max(until);
    }

    /// Ends the backoff of failed transfers, because another node has become coordinator.
    pub fn record_successor(&mut self) {
        (self.attempts, self.lost_disk_transfers, self.tolerates_disk_until) = Default::default();
    }

    /// Records that a transfer after a disk stall has timed out. The target may just have crashed, so the first retry is
    /// immediate. If it needs slow disks that a partition hides, this node wins each time, and is better than none. The
    /// backoff has a limit, because the disk stays slow after the partition ends.
    pub fn record_lost_disk_transfer(&mut self, now: MonotonicTime, base_cooldown: Duration) {
        self.tolerates_disk_until = now + base_cooldown.saturating_mul((1 << self.lost_disk_transfers) - 1);
        self.lost_disk_transfers = MAX_COOLDOWN_DOUBLINGS.min(self.lost_disk_transfers + 1);
    }

    /// Records a transfer for load, and backs off if it is a repeat. Load that leadership itself causes, e.g. CPU
    /// starvation under a tight quota, follows the role and would otherwise move it after every cooldown.
    fn record_load_transfer(&mut self, now: MonotonicTime, base_cooldown: Duration) {
        let is_repeat = now < self.repeat_until;
        self.doublings = if is_repeat { MAX_COOLDOWN_DOUBLINGS.min(self.doublings + 1) } else { 0 };
        let cooldown = base_cooldown.saturating_mul(1 << self.doublings);
        // A target can keep losing its election, e.g. if it needs the vote of a slow disk. Each loss is an outage, so this
        // backoff has no limit.
        self.extend(now + cooldown.max(base_cooldown.saturating_mul(2_u32.saturating_pow(self.attempts))));
        self.attempts = self.attempts.saturating_add(1);
        self.repeat_until = now + cooldown.saturating_mul(REPEAT_WINDOW_COOLDOWNS);
    }
}

impl Election {
    /// Returns the next transfer to a better node, assuming that the loads stay as they are.
    pub fn planned_transfer(&self, now: MonotonicTime) -> Option<PlannedTransfer> {
        self.coordinator().filter(|latest| latest.node == self.local_id())?;
        let targets = self.leadership.as_ref()?.targets.better_since.iter().filter_map(|(node, since)| {
            let remaining = (*since + self.settings.hand_over_hold).max(self.cooldown.until).since(now);
            Some((remaining, preference_rank(&self.settings.prefer, *node), self.peer_reports.get(node)?.load, *node))
        });
        targets.min().map(|(remaining, .., to)| PlannedTransfer { to, remaining_ms: remaining.as_millis() as u64 })
    }

    pub(super) fn maybe_transfer_leadership(&mut self, now: MonotonicTime, effects: &mut Vec<ElectionEffect>) {
        let Some(term) = self.coordinator().filter(|latest| latest.node == self.local_id()).map(|latest| latest.term)
        else {
            return self.leadership.iter_mut().for_each(|leadership| leadership.targets = TransferTargets::default());
        };
        if self.peer_reports.is_empty() {
            return;
        }
        self.update_better_nodes(now);
        let is_busy = self.transfer.is_some() || self.round.is_some() || self.candidate.running().is_some();
        if is_busy || self.is_transfer_stuck() {
            return;
        }
        match self.step_down_cause(now) {
            Some(cause) => self.transfer_to_ready_node(now, term, cause, effects),
            None => self.transfer_to_better_node(now, term, effects),
        }
    }

    /// Starts or clears each peer's hold timer, depending on whether it would be a better coordinator.
    fn update_better_nodes(&mut self, now: MonotonicTime) {
        // Tolerate in-flight entries here. Full catch-up is checked just before the transfer.
        let is_ready = |report: &PeerElectionStatus| {
            self.is_healthy_voter(report) && self.has_nearly_caught_up(report.member) && !self.has_slow_disk(report)
        };
        let better =
            self.peer_reports.values().filter(|report| is_ready(report) && self.preference_cause(report).is_some());
        let better: Vec<NodeId> = better.map(|report| report.member.node).collect();
        let Some(leadership) = &mut self.leadership else { return };
        let TransferTargets { better_since, last_compared, .. } = &mut leadership.targets;
        let was_paused = now.since(std::mem::replace(last_compared, now)) > MAX_COMPARISON_INTERVAL;
        better_since.retain(|node, _| !was_paused && better.contains(node));
        for node in better {
            better_since.entry(node).or_insert(now);
        }
    }

    /// Returns the reason why the peer would be a better coordinator, if any.
    fn preference_cause(&self, report: &PeerElectionStatus) -> Option<ElectionCause> {
        let prefer = &self.settings.prefer;
        let (local_rank, peer_rank) =
            (preference_rank(prefer, self.local_id()), preference_rank(prefer, report.member.node));
        if self.settings.strategy == ElectionStrategy::Raft
            || report.state != NodeState::Active
            || peer_rank > local_rank
        {
            None
        } else if peer_rank < local_rank {
            Some(ElectionCause::Preferred)
        } else {
            self.is_much_less_loaded(report).then_some(ElectionCause::LessLoaded)
        }
    }

    fn is_much_less_loaded(&self, report: &PeerElectionStatus) -> bool {
        let local_load = self.load.hundredths();
        // Exclude the leadership overhead, which would move to the new leader.
        let gap = local_load
            .saturating_sub(self.settings.hand_over_cost.hundredths())
            .saturating_sub(report.load.hundredths());
        if self.enforces(ElectionRule::Margin) {
            gap >= self.settings.hand_over_margin.hundredths().max(local_load / LOAD_GAP_DIVISOR)
        } else {
            gap > 0
        }
    }

    /// Whether the peer could take over immediately, and would not have to step down for the same cause.
    fn is_ready_to_lead(&self, now: MonotonicTime, report: &PeerElectionStatus, cause: ElectionCause) -> bool {
        let is_equally_slow =
            cause == ElectionCause::DiskStall && MIN_DISK_SPEEDUP * report.disk.latency() >= self.disk.pending;
        self.is_healthy_voter(report)
            && self.has_caught_up(report.member)
            && self.reaches_majority_now(now, report.member.node)
            && !is_equally_slow
            && (cause != ElectionCause::HandOver || !self.has_avoidable_disk_wait() || self.has_fast_quorum(report))
    }

    /// Whether each quorum that this node reaches is waiting for a disk, but a peer reaches one that is not.
    fn has_avoidable_disk_wait(&self) -> bool {
        let is_linked = |peer: &PeerElectionStatus| !self.suspects(peer.member.node) && peer.receives_heartbeats();
        self.is_quorum(is_linked)
            && !self.is_quorum(|peer| is_linked(peer) && peer.disk.pending < self.settings.disk_stall)
            && self
                .trusted_peers()
                .any(|report| is_linked(report) && self.is_healthy_voter(report) && self.has_fast_quorum(report))
    }

    fn has_fast_quorum(&self, report: &PeerElectionStatus) -> bool {
        let is_slow = |peer: &PeerElectionStatus| MIN_DISK_SPEEDUP * peer.disk.pending >= self.settings.disk_stall;
        !self.has_slow_disk(report)
            && self.reaches_other_majority(report, |node| {
                self.suspects(node) || !self.peer_reports.get(&node).is_some_and(is_slow)
            })
    }

    /// Whether the peer could take over, ignoring replication lag.
    fn is_healthy_voter(&self, report: &PeerElectionStatus) -> bool {
        self.raft.voters.contains(&report.member)
            && !self.suspected.contains_key(&report.member.node)
            && self.reaches_majority(report.member.node)
            && matches!(report.state, NodeState::Active | NodeState::Recovering)
            // Colocated nodes may share a disk. If it stalls, the peer cannot even persist its own vote.
            && report.disk.pending < self.settings.disk_stall / 2
    }

    /// Transfers leadership to the best node that has been better for the hold time, unless the cooldown is active.
    fn transfer_to_better_node(&mut self, now: MonotonicTime, term: Term, effects: &mut Vec<ElectionEffect>) {
        let Some(leadership) = &self.leadership else { return };
        if now < self.cooldown.until && self.enforces(ElectionRule::CoolDown) {
            return;
        }
        let hold_time = if self.enforces(ElectionRule::Hold) { self.settings.hand_over_hold } else { Duration::ZERO };
        let prefer = &self.settings.prefer;
        let eligible = leadership.targets.better_since.iter().filter(|(_, since)| now.since(**since) >= hold_time);
        let best = eligible
            .filter_map(|(node, _)| self.peer_reports.get(node))
            .min_by_key(|report| (preference_rank(prefer, report.member.node), report.load, report.member.node));
        if let Some(best) = best
            && self.has_caught_up(best.member)
            && self.reaches_majority_now(now, best.member.node)
            && let Some(cause) = self.preference_cause(best)
        {
            self.start_transfer(now, best.member, term, cause, effects);
            if cause == ElectionCause::LessLoaded {
                self.cooldown.record_load_transfer(now, self.settings.hand_over_cool_down);
            }
        }
    }

    /// Returns the reason why this node must step down, if any.
    pub(super) fn step_down_cause(&self, now: MonotonicTime) -> Option<ElectionCause> {
        if self.state == NodeState::Stopping {
            Some(ElectionCause::PlannedStop)
        } else if now < self.step_down_until {
            Some(ElectionCause::MembershipChange)
        } else if self.disk.pending >= self.settings.disk_stall
            && (now >= self.cooldown.tolerates_disk_until || self.disk.is_stalled())
        {
            Some(ElectionCause::DiskStall)
        } else if self.is_replication_stalled() {
            Some(ElectionCause::HandOver)
        } else {
            None
        }
    }

    /// Whether an entry has waited too long for a quorum acknowledgment. This can happen with all nodes reachable, if a
    /// network link drops large packets but delivers heartbeats.
    pub(super) fn is_replication_stalled(&self) -> bool {
        let timeout = REPLICATION_STALL_FACTOR * self.settings.disk_stall + self.slow_disk_delay();
        let Some(leadership) = &self.leadership else { return false };
        // A node cannot see the disks behind its peers. Without the initial delay, it would return the role to a
        // predecessor whose quorum is just as slow.
        let disk_timeout = self.settings.disk_stall + leadership.initial_disk_delay;
        let waited = leadership.unacked_time;
        waited >= timeout || (waited >= disk_timeout && self.has_avoidable_disk_wait())
    }

    /// Steps down by transferring leadership to the best ready node, if there is one.
    fn transfer_to_ready_node(
        &mut self,
        now: MonotonicTime,
        term: Term,
        cause: ElectionCause,
        effects: &mut Vec<ElectionEffect>,
    ) {
        let targets = self.leadership.as_ref().map(|leadership| &leadership.targets);
        let Some(targets) = targets.filter(|targets| now >= targets.retry_at) else { return };
        let sort_key = |report: &&PeerElectionStatus| {
            let node = report.member.node;
            let was_rejected = targets.rejected.contains(&node);
            (
                was_rejected,
                report.state != NodeState::Active,
                preference_rank(&self.settings.prefer, node),
                report.load,
                node,
            )
        };
        if let Some(best) =
            self.peer_reports.values().filter(|report| self.is_ready_to_lead(now, report, cause)).min_by_key(sort_key)
        {
            self.start_transfer(now, best.member, term, cause, effects);
        }
    }
}
