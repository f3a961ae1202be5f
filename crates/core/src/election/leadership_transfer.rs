//! Executes a leadership transfer. A transfer either completes an election whose least-loaded node had a lagging log
//! (E1), or is requested by the policy in `leader_rebalance.rs` (E4).

use std::time::Duration;

use image_cloud_base::id::{MemberId, Term};
use image_cloud_base::protocol::election::{ElectionCause, ElectionMessage, ElectionResult};
use image_cloud_base::protocol::membership::MAX_CATCH_UP_LAG;
use image_cloud_base::protocol::status::ElectedCoordinator;
use image_cloud_base::time::MonotonicTime;

use super::{Election, ElectionEffect, ElectionRule};

/// An in-progress leadership transfer.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct LeadershipTransfer {
    pub to: MemberId,
    /// The term of this node's leadership.
    pub term: Term,
    cause: ElectionCause,
    /// The election that this transfer completes, if any. Its result is published when the transfer finishes.
    result: Option<ElectionResult>,
    stage: LeaderTransferStage,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum LeaderTransferStage {
    /// Waiting for the target to catch up, with a deadline.
    CatchingUp { until: MonotonicTime },
    /// The transfer has been requested from Raft.
    Requested { since: MonotonicTime },
}

/// A coordinator's notice that it is about to transfer leadership to this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct LeaderTransferNotice {
    pub from: ElectedCoordinator,
    pub cause: ElectionCause,
    pub received_at: MonotonicTime,
}

impl Election {
    /// E1: makes the election winner wait for the less loaded node to catch up.
    pub(super) fn prepare_transfer(&mut self, now: MonotonicTime, to: MemberId, result: ElectionResult) {
        let (term, cause) = (result.coordinator.term, ElectionCause::HandOver);
        let stage = LeaderTransferStage::CatchingUp { until: now + self.settings.catch_up };
        self.transfer = Some(LeadershipTransfer { to, term, cause, result: Some(result), stage });
    }

    /// E4: starts an immediate transfer to a caught-up node.
    pub(super) fn start_transfer(
        &mut self,
        now: MonotonicTime,
        to: MemberId,
        term: Term,
        cause: ElectionCause,
        effects: &mut Vec<ElectionEffect>,
    ) {
        let leadership = ElectedCoordinator { term, node: self.local_id() };
        effects.push(ElectionEffect::Send { to: to.node, message: ElectionMessage::HandingOver { leadership, cause } });
        let with_entries = !self.is_replication_stalled();
        effects.push(ElectionEffect::HandOver { to, term, cause, with_entries });
        self.transfer = Some(LeadershipTransfer {
            to,
            term,
            cause,
            result: None,
            stage: LeaderTransferStage::Requested { since: now },
        });
    }

    pub(super) fn advance_transfer(&mut self, now: MonotonicTime, effects: &mut Vec<ElectionEffect>) {
        let Some(transfer) = &self.transfer else { return };
        let (to, term, cause, stage) = (transfer.to, transfer.term, transfer.cause, transfer.stage);
        let successor = self.latest_leadership.filter(|latest| latest.term > term);
        let is_leader = self.is_leader_in(term);
        match stage {
            LeaderTransferStage::CatchingUp { until } => {
                // On slow disks, a lower load is not worth a second election.
                let should_abort = !is_leader
                    || self.suspected.contains_key(&to.node)
                    || !self.may_reach_majority(now, to.node)
                    || self.step_down_cause(now).is_some()
                    || self.slow_disk_delay() >= self.settings.hand_over;
                if successor.is_some() || should_abort || now >= until {
                    self.finish_transfer(now, None, effects);
                } else if self.has_caught_up(to) && self.reaches_majority_now(now, to.node) {
                    effects.push(ElectionEffect::HandOver { to, term, cause, with_entries: true });
                    self.transfer = self.transfer.take().map(|transfer| LeadershipTransfer {
                        stage: LeaderTransferStage::Requested { since: now },
                        ..transfer
                    });
                }
            }
            LeaderTransferStage::Requested { since } => match successor {
                Some(successor) => {
                    let elapsed = now.since(since);
                    self.finish_transfer(now, (successor.node == to.node).then_some(elapsed), effects);
                }
                None if now.since(since) >= self.settings.hand_over && !self.is_paused() => {
                    if let Some(leadership) = self.leadership_in(term) {
                        leadership.is_transfer_stuck = true;
                        let message =
                            format!("leadership transfer to node {} timed out; starting a new election", to.node);
                        self.raise_alarm(now, message, effects);
                    }
                    if cause == ElectionCause::DiskStall {
                        self.cooldown.record_lost_disk_transfer(now, self.settings.hand_over_cool_down);
                    }
                    self.finish_transfer(now, None, effects);
                }
                None => {}
            },
        }
    }

    /// Handles a transfer that Raft rejected because the target is not ready. This node remains leader.
    pub(super) fn handle_transfer_rejected(
        &mut self,
        now: MonotonicTime,
        term: Term,
        reason: String,
        effects: &mut Vec<ElectionEffect>,
    ) {
        // A rejection that arrives after the timeout finds this node marked as stuck. Clear the mark, because Raft
        // never started the transfer.
        if let Some(leadership) = self.leadership_in(term) {
            leadership.is_transfer_stuck = false;
        }
        let is_in_flight = |transfer: &&LeadershipTransfer| {
            transfer.term == term && matches!(transfer.stage, LeaderTransferStage::Requested { .. })
        };
        let Some(to) = self.transfer.as_ref().filter(is_in_flight).map(|transfer| transfer.to) else { return };
        effects.push(ElectionEffect::HandOverRefused { to: to.node, term, why: reason });
        let retry_at = now + self.settings.back_off;
        if let Some(leadership) = self.leadership_in(term) {
            leadership.targets.record_rejection(retry_at, to.node);
        }
        self.finish_transfer(now, None, effects);
    }

    /// Whether `member` has all committed entries and an entry from this leader's term. By log matching, the latter
    /// proves that all earlier entries match.
    pub(super) fn has_caught_up(&self, member: MemberId) -> bool {
        self.is_lag_within(0, member)
    }

    /// Whether `member` is caught up except for in-flight entries. Under write load, followers trail the leader by a
    /// few milliseconds.
    pub(super) fn has_nearly_caught_up(&self, member: MemberId) -> bool {
        self.is_lag_within(MAX_CATCH_UP_LAG, member)
    }

    fn is_lag_within(&self, max_lag: u64, member: MemberId) -> bool {
        let is_within_limit = self
            .raft
            .matched
            .get(&member)
            .is_some_and(|matched| matched.term == self.raft.term && matched.length + max_lag >= self.raft.commit);
        is_within_limit || !self.enforces(ElectionRule::HandOverToCaughtUp)
    }

    /// Finishes the transfer. `completed_in` is its duration if the target became leader.
    pub(super) fn finish_transfer(
        &mut self,
        now: MonotonicTime,
        completed_in: Option<Duration>,
        effects: &mut Vec<ElectionEffect>,
    ) {
        let Some(LeadershipTransfer { to, term, cause, result, .. }) = self.transfer.take() else { return };
        self.cooldown.extend(now + self.settings.hand_over_cool_down);
        match (result, completed_in) {
            (Some(mut result), completed_in) => {
                result.handed_over_to = completed_in.map(|_| to.node);
                effects.push(ElectionEffect::Decided(result));
            }
            (None, Some(elapsed)) => {
                let from = ElectedCoordinator { term, node: self.local_id() };
                effects.push(ElectionEffect::HandedOver { from, to: to.node, cause, took: elapsed });
            }
            (None, None) => {}
        }
    }

    /// Records a coordinator's notice of an upcoming transfer to this node, and its cause.
    pub(super) fn handle_transfer_notice(
        &mut self,
        now: MonotonicTime,
        from: MemberId,
        leadership: ElectedCoordinator,
        cause: ElectionCause,
    ) {
        if leadership.node == from.node && cause.is_leadership_transfer() {
            self.transfer_notice = Some(LeaderTransferNotice { from: leadership, cause, received_at: now });
        }
    }

    /// Whether this node is leader but Raft rejects writes because it is still waiting for a failed transfer.
    pub(super) fn is_transfer_stuck(&self) -> bool {
        self.leadership.as_ref().is_some_and(|leadership| {
            leadership.is_transfer_stuck && self.latest_leadership.is_none_or(|latest| latest.term <= leadership.term)
        })
    }
}
