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
//! committed entries and the stalled node's vote is not needed. If all disks stall, e.g. on a single machine,
//! leadership does not move.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use image_cloud_base::id::{NodeId, Term};
use image_cloud_base::protocol::election::Cause;
use image_cloud_base::protocol::status::NodeState;
use image_cloud_base::time::Moment;

use super::ranking::preference;
use super::{Effect, Election, PeerReport, Rule, Strategy};

/// Maximum gap between two load comparisons. A longer gap, e.g. a process pause, resets the hold timer of every node.
const LONGEST_BREAK: Duration = Duration::from_secs(1);

/// The load gap must be at least the coordinator's load divided by this value. With dozens of queued jobs, random
/// variation alone reaches the margin.
const GAP_DIVISOR: u32 = 4;

/// Replication timeout as a multiple of `disk_stall`. It is longer because any member's disk or network link may be
/// slow.
const STALLS_PER_CONFIRMATION: u32 = 4;

/// Coordinator-side state for deciding when to transfer leadership.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Balance {
    /// For each better node, the time since which it has been continuously better.
    better_since: BTreeMap<NodeId, Moment>,
    /// When the loads were last compared.
    last_compared: Moment,
    /// End of the cooldown, which suppresses transfers to a better node.
    cool_down_until: Moment,
    /// Targets that were not ready to take over. A coordinator that must step down tries them last.
    declined: BTreeSet<NodeId>,
    /// Earliest time at which a coordinator that must step down may try the next target.
    ask_again_at: Moment,
}

impl Balance {
    /// Extends the cooldown. Never shortens it.
    pub fn rest_until(&mut self, moment: Moment) {
        self.cool_down_until = self.cool_down_until.max(moment);
    }

    /// Records that `node` was not ready to take over.
    pub fn declined(&mut self, ask_again_at: Moment, node: NodeId) {
        self.declined.insert(node);
        self.ask_again_at = ask_again_at;
    }

    /// Resets everything except the cooldown. Called when this node gains or loses leadership.
    pub fn begin_anew(&mut self) {
        let cool_down_until = self.cool_down_until;
        *self = Balance { cool_down_until, ..Balance::default() };
    }
}

impl Election {
    pub(super) fn consider_hand_over(&mut self, now: Moment, effects: &mut Vec<Effect>) {
        let Some(term) = self.coordinator().filter(|latest| latest.node == self.me()).map(|latest| latest.term) else {
            return self.balance.begin_anew();
        };
        if self.peer_reports.is_empty() {
            return;
        }
        self.note_better_nodes(now);
        if self.hand_over.is_some() || self.round.is_some() || self.candidacy.is_some() || self.is_stuck() {
            return;
        }
        match self.must_leave(now) {
            Some(cause) => self.hand_over_to_ready(now, term, cause, effects),
            None => self.hand_over_to_better(now, term, effects),
        }
    }

    /// Starts or clears each peer's hold timer, depending on whether it would be a better coordinator.
    fn note_better_nodes(&mut self, now: Moment) {
        if now.since(self.balance.last_compared) > LONGEST_BREAK {
            self.balance.better_since.clear();
        }
        self.balance.last_compared = now;
        for (node, report) in &self.peer_reports {
            // Tolerate in-flight entries here. Full catch-up is checked just before the transfer.
            let is_ready = self.is_ready_but_for_entries(report) && self.has_nearly_caught_up(report.member);
            if is_ready && self.reason_to_prefer(report).is_some() {
                self.balance.better_since.entry(*node).or_insert(now);
            } else {
                self.balance.better_since.remove(node);
            }
        }
    }

    /// Returns the reason why the peer would be a better coordinator, if any.
    fn reason_to_prefer(&self, report: &PeerReport) -> Option<Cause> {
        let prefer = &self.settings.prefer;
        let (own, other) = (preference(prefer, self.me()), preference(prefer, report.member.node));
        if self.settings.strategy == Strategy::Raft || report.state != NodeState::Active || other > own {
            None
        } else if other < own {
            Some(Cause::Preferred)
        } else {
            self.is_much_less_loaded(report).then_some(Cause::LessLoaded)
        }
    }

    fn is_much_less_loaded(&self, report: &PeerReport) -> bool {
        let own = self.load.hundredths();
        // Exclude the leadership overhead, which would move to the new leader.
        let gap =
            own.saturating_sub(self.settings.hand_over_cost.hundredths()).saturating_sub(report.load.hundredths());
        if self.keeps(Rule::Margin) {
            gap >= self.settings.hand_over_margin.hundredths().max(own / GAP_DIVISOR)
        } else {
            gap > 0
        }
    }

    /// Whether the peer could take over immediately.
    fn is_ready(&self, report: &PeerReport) -> bool {
        self.is_ready_but_for_entries(report) && self.has_caught_up(report.member)
    }

    /// Whether the peer could take over, ignoring replication lag.
    fn is_ready_but_for_entries(&self, report: &PeerReport) -> bool {
        self.raft.voters.contains(&report.member)
            && !self.suspected.contains_key(&report.member.node)
            && matches!(report.state, NodeState::Active | NodeState::Recovering)
            // Colocated nodes may share a disk. If it stalls, the peer cannot even persist its own vote.
            && report.disk_waits < self.settings.disk_stall / 2
    }

    /// Transfers leadership to the best node that has been better for the hold time, unless the cooldown is active.
    fn hand_over_to_better(&mut self, now: Moment, term: Term, effects: &mut Vec<Effect>) {
        if now < self.balance.cool_down_until && self.keeps(Rule::CoolDown) {
            return;
        }
        let hold = if self.keeps(Rule::Hold) { self.settings.hand_over_hold } else { Duration::ZERO };
        let prefer = &self.settings.prefer;
        let long_enough = self.balance.better_since.iter().filter(|(_, since)| now.since(**since) >= hold);
        let best = long_enough
            .filter_map(|(node, _)| self.peer_reports.get(node))
            .min_by_key(|report| (preference(prefer, report.member.node), report.load, report.member.node));
        if let Some(best) = best
            && self.has_caught_up(best.member)
            && let Some(cause) = self.reason_to_prefer(best)
        {
            self.begin_hand_over(now, best.member, term, cause, effects);
        }
    }

    /// Returns the reason why this node must step down, if any.
    pub(super) fn must_leave(&self, now: Moment) -> Option<Cause> {
        if self.state == NodeState::Stopping {
            Some(Cause::PlannedStop)
        } else if now < self.must_not_lead_until {
            Some(Cause::MembershipChange)
        } else if self.disk_waits >= self.settings.disk_stall {
            Some(Cause::DiskStall)
        } else if self.confirms_nothing() {
            Some(Cause::HandOver)
        } else {
            None
        }
    }

    /// Whether an entry has waited too long for a quorum acknowledgment. This can happen with all nodes reachable, if a
    /// network link drops large packets but delivers heartbeats.
    pub(super) fn confirms_nothing(&self) -> bool {
        self.unconfirmed >= STALLS_PER_CONFIRMATION * self.settings.disk_stall
    }

    /// Steps down by transferring leadership to the best ready node, if there is one.
    fn hand_over_to_ready(&mut self, now: Moment, term: Term, cause: Cause, effects: &mut Vec<Effect>) {
        if now < self.balance.ask_again_at {
            return;
        }
        let rank = |report: &&PeerReport| {
            let node = report.member.node;
            let has_declined = self.balance.declined.contains(&node);
            (
                has_declined,
                report.state != NodeState::Active,
                preference(&self.settings.prefer, node),
                report.load,
                node,
            )
        };
        if let Some(best) = self.peer_reports.values().filter(|report| self.is_ready(report)).min_by_key(rank) {
            self.begin_hand_over(now, best.member, term, cause, effects);
        }
    }
}
