//! Decides when a live coordinator hands over (E4). If it must not lead any longer, it does so at once. To a better node it hands over only
//! rarely, because each move costs a few milliseconds without a leader. If the lead followed every change of the loads, it would move
//! thousands of times an hour.
//!
//! Another node must be less loaded by one job per worker for 30 s. Placement keeps the loads of all nodes closer together than that, so a
//! larger gap that lasts comes from load that placement does not see. The cost of leading (0.25) is an allowance, not a measurement.
//!
//! A hand-over is enough against a stalled disk. While the cluster can commit, some follower has all that is committed, and the stalled
//! node's vote is not needed. If all disks stall, as those of one machine do, the lead stays.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use image_cloud_base::id::{NodeId, Term};
use image_cloud_base::protocol::election::Cause;
use image_cloud_base::protocol::status::NodeState;
use image_cloud_base::time::Moment;

use super::ranking::preference;
use super::{Effect, Election, PeerReport, Rule, Strategy};

/// The longest break between two comparisons of the loads. After a longer break, such as a pause of this process, the hold time of every
/// node begins anew.
const LONGEST_BREAK: Duration = Duration::from_secs(1);

/// The gap between two loads must be at least the coordinator's load divided by this number. When some tens of jobs wait, chance alone
/// makes a gap as large as the margin.
const GAP_DIVISOR: u32 = 4;

/// A majority may take this many times `disk_stall` to confirm an entry, because each member has a disk and a link that may be slow.
const STALLS_PER_CONFIRMATION: u32 = 4;

/// What a coordinator remembers in order to decide about a hand-over.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Balance {
    /// Since when each node has been the better coordinator, without a break.
    better_since: BTreeMap<NodeId, Moment>,
    /// When the loads were last compared.
    last_compared: Moment,
    /// When the cool-down ends. Until then the lead does not move to a better node.
    cool_down_until: Moment,
    /// Nodes that were not ready to take over. A coordinator that must not lead any longer asks them last.
    declined: BTreeSet<NodeId>,
    /// When such a coordinator may ask the next node.
    ask_again_at: Moment,
}

impl Balance {
    /// Extends the cool-down to that moment.
    pub fn rest_until(&mut self, moment: Moment) {
        self.cool_down_until = self.cool_down_until.max(moment);
    }

    /// Notes that `node` was not ready to take over.
    pub fn declined(&mut self, ask_again_at: Moment, node: NodeId) {
        self.declined.insert(node);
        self.ask_again_at = ask_again_at;
    }

    /// Forgets everything but the cool-down, because this node begins or ends a leadership.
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

    /// Notes which nodes would be the better coordinator, and since when.
    fn note_better_nodes(&mut self, now: Moment) {
        if now.since(self.balance.last_compared) > LONGEST_BREAK {
            self.balance.better_since.clear();
        }
        self.balance.last_compared = now;
        for (node, report) in &self.peer_reports {
            // The node's last entries may be on their way at this moment. Whether it has them is checked before the hand-over.
            let is_ready = self.is_ready_but_for_entries(report) && self.has_nearly_caught_up(report.member);
            if is_ready && self.reason_to_prefer(report).is_some() {
                self.balance.better_since.entry(*node).or_insert(now);
            } else {
                self.balance.better_since.remove(node);
            }
        }
    }

    /// Why that node would be a better coordinator than this one; `None` if it would not.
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
        // The cost of leading would move along with the lead, so it does not count.
        let gap =
            own.saturating_sub(self.settings.hand_over_cost.hundredths()).saturating_sub(report.load.hundredths());
        if self.keeps(Rule::Margin) {
            gap >= self.settings.hand_over_margin.hundredths().max(own / GAP_DIVISOR)
        } else {
            gap > 0
        }
    }

    /// Whether that node could take over at once.
    fn is_ready(&self, report: &PeerReport) -> bool {
        self.is_ready_but_for_entries(report) && self.has_caught_up(report.member)
    }

    /// Whether that node could take over if it had all entries.
    fn is_ready_but_for_entries(&self, report: &PeerReport) -> bool {
        self.raft.voters.contains(&report.member)
            && !self.suspected.contains_key(&report.member.node)
            && matches!(report.state, NodeState::Active | NodeState::Recovering)
            // Nodes on one machine may share a disk. If that stalls, the other node could not even store a vote for itself.
            && report.disk_waits < self.settings.disk_stall / 2
    }

    /// Hands over to the best of the nodes that have been better for the hold time, unless the cool-down still lasts.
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

    /// Why this node must not lead any longer; `None` if it may.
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

    /// Whether no majority has confirmed an entry for too long. This happens even while all nodes are heard, if a link loses large packets
    /// and lets heartbeats pass.
    pub(super) fn confirms_nothing(&self) -> bool {
        self.unconfirmed >= STALLS_PER_CONFIRMATION * self.settings.disk_stall
    }

    /// Hands over to the best node that is ready, if there is one, because this node must not lead any longer.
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
