//! Executes a leadership transfer. A transfer has one of two purposes:
//!
//! - E1: this node has won an election only because the least-loaded node had a lagging log. The transfer to that node
//!   completes the election.
//! - E4: `transfer_policy.rs` has decided that another node should lead.
//!
//! ```text
//! Idle ── E1 ──▶ CatchingUp ──▶ Requested ── timeout, still leader ──▶ Stuck ── the term ends ──▶ Idle
//!   └──── E4 ─────────────────────▲   └───── any other outcome ──▶ Idle
//! ```
//!
//! Labels such as E1 refer to the numbered rules in `mod.rs`.

use std::mem;
use std::time::Duration;

use image_cloud_protocol::election::{ElectionCause, ElectionMessage, ElectionResult};
use image_cloud_protocol::id::{MemberId, NodeId, Term};
use image_cloud_protocol::load::PlannedTransfer;
use image_cloud_protocol::status::ElectedCoordinator;
use image_cloud_protocol::time::MonotonicTime;

use super::transfer_policy::{Decision, LogProgress, TransferReason};
use super::{Election, ElectionEffect};

/// The progress of this node's transfer to another node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) enum TransferState {
    #[default]
    Idle,
    /// The winner of an election waits for the target's log.
    CatchingUp { transfer: Transfer, deadline: MonotonicTime },
    /// Raft has been asked to transfer. This state can outlast the term, until the successor is known.
    Requested { transfer: Transfer, since: MonotonicTime },
    /// The transfer has timed out. This node is still the Raft leader, but rejects writes, so it starts an election to
    /// replace itself. The other nodes take that as proof that it is gone, as after a crash (E3).
    Stuck,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Transfer {
    to: MemberId,
    /// The term of this node's leadership.
    term: Term,
    purpose: Purpose,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Purpose {
    /// The transfer completes this election, whose result is published afterward (E1).
    CompleteElection(ElectionResult),
    /// The policy has decided on the transfer (E4).
    Policy(TransferReason),
}

#[derive(Clone, Copy)]
enum TransferOutcome {
    /// The target has become leader.
    Completed {
        took: Duration,
    },
    Abandoned,
}

/// A coordinator's notice that it is about to transfer leadership to this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct LeaderTransferNotice {
    /// The sender and its term.
    pub leadership: ElectedCoordinator,
    pub cause: ElectionCause,
    pub received_at: MonotonicTime,
}

// The next three constants are equal, because the released wire format has only one value for them. They cannot be
// confused, because each is used in a different context.

/// For a transfer without a [`LeaderTransferNotice`]: the transfer completes an election.
pub(super) const COMPLETED_ELECTION: ElectionCause = ElectionCause::Transfer;
/// In a [`LeaderTransferNotice`]: the coordinator cannot commit its entries.
pub(super) const STALLED_COMMIT: ElectionCause = ElectionCause::Transfer;
/// In an election round: the node that started the round is [`TransferState::Stuck`].
pub(super) const STUCK_TRANSFER: ElectionCause = ElectionCause::Transfer;

impl Election {
    /// Consults the policy if this node is coordinator, and starts the transfer on which it decides (E4).
    pub(super) fn maybe_transfer_leadership(&mut self, now: MonotonicTime, effects: &mut Vec<ElectionEffect>) {
        let Some(leadership) = self.own_leadership() else {
            self.policy.forget_targets();
            return;
        };
        if self.peer_reports.is_empty() {
            return;
        }
        // The view borrows all of `self`, so the policy is moved out while it changes.
        let mut policy = mem::take(&mut self.policy);
        let view = self.cluster_view(now);
        policy.observe(&view);
        let decision = policy.decide(&view);
        // A transfer normally waits for the entries in flight. If commits are stalled, those may never arrive.
        let waits_for_entries = policy.commit_stall_reason(&view).is_none();
        self.policy = policy;

        let Decision::Transfer { to, reason } = decision else { return };
        if self.is_busy() || self.is_transfer_stuck() {
            return;
        }
        debug_assert!(self.accepts_messages_from(to), "only the heartbeats of voters are kept");
        let cause = reported_cause(reason);
        let term = leadership.term;
        effects
            .push(ElectionEffect::Send { to: to.node, message: ElectionMessage::Transferring { leadership, cause } });
        effects.push(ElectionEffect::Transfer { to, term, cause, waits_for_entries });
        self.policy.record_start(now, reason, &self.settings);
        self.mark_transfer_requested(now, Transfer { to, term, purpose: Purpose::Policy(reason) });
    }

    /// Returns the next transfer to a better node, assuming that the loads stay as they are.
    pub fn planned_transfer(&self, now: MonotonicTime) -> Option<PlannedTransfer> {
        let is_coordinator = self.own_leadership().is_some();
        if is_coordinator { self.policy.planned_transfer(&self.cluster_view(now)) } else { None }
    }

    fn own_leadership(&self) -> Option<ElectedCoordinator> {
        self.coordinator().filter(|coordinator| coordinator.node == self.local_id())
    }

    /// Makes the winner of an election wait for the less loaded node to catch up (E1).
    pub(super) fn prepare_transfer(&mut self, now: MonotonicTime, to: MemberId, result: ElectionResult) {
        let transfer = Transfer { to, term: result.coordinator.term, purpose: Purpose::CompleteElection(result) };
        self.transfer = TransferState::CatchingUp { transfer, deadline: now + self.settings.catch_up };
    }

    fn mark_transfer_requested(&mut self, now: MonotonicTime, transfer: Transfer) {
        debug_assert!(self.is_leader_in(transfer.term), "only the Raft leader transfers leadership");
        debug_assert!(self.is_participating(), "a Failed or excluded node starts no transfer");
        debug_assert_ne!(transfer.to.node, self.local_id(), "the target is another node");
        debug_assert_eq!(self.log_progress(transfer.to), LogProgress::CaughtUp, "the target has caught up");
        debug_assert!(!self.suspects(transfer.to.node), "the target is not suspected");
        debug_assert!(self.reaches_majority(transfer.to.node), "the target reaches a majority");
        self.transfer = TransferState::Requested { transfer, since: now };
    }

    pub(super) fn advance_transfer(&mut self, now: MonotonicTime, effects: &mut Vec<ElectionEffect>) {
        match &self.transfer {
            TransferState::Idle | TransferState::Stuck => {}
            TransferState::CatchingUp { transfer, deadline } => {
                let Transfer { to, term, .. } = *transfer;
                if now >= *deadline || !self.is_worth_waiting_for(now, transfer) {
                    self.abandon_transfer(now, effects);
                } else if self.can_take_over(now, to) {
                    effects.push(ElectionEffect::Transfer {
                        to,
                        term,
                        cause: COMPLETED_ELECTION,
                        waits_for_entries: true,
                    });
                    self.mark_transfer_requested(now, transfer.clone());
                }
            }
            TransferState::Requested { transfer, since } => {
                let elapsed = now.since(*since);
                // The timeout is paused while a slow disk syncs a vote (E9).
                let has_timed_out = elapsed >= self.transfer_timeout() && !self.is_waiting_for_slow_disk();
                match self.successor_of(transfer.term) {
                    Some(successor) if successor == transfer.to.node => {
                        self.finish_transfer(now, TransferOutcome::Completed { took: elapsed }, effects);
                    }
                    Some(_other_node) => self.abandon_transfer(now, effects),
                    None if has_timed_out => self.time_out_transfer(now, transfer.clone(), effects),
                    None => {}
                }
            }
        }
    }

    fn transfer_timeout(&self) -> Duration {
        self.settings.transfer_timeout
    }

    /// Whether the target has caught up, and has recently reported that it reaches a majority.
    fn can_take_over(&self, now: MonotonicTime, target: MemberId) -> bool {
        self.log_progress(target) == LogProgress::CaughtUp
            && self.reaches_majority(target.node)
            && self.is_report_current(now, target.node)
    }

    /// Whether the winner of an election should keep waiting for the target to catch up.
    fn is_worth_waiting_for(&self, now: MonotonicTime, transfer: &Transfer) -> bool {
        let is_leader = self.is_leader_in(transfer.term) && self.successor_of(transfer.term).is_none();
        let can_target_win = !self.suspects(transfer.to.node) && self.may_reach_majority(now, transfer.to.node);
        let must_step_down = self.policy.reason_to_step_down(&self.cluster_view(now)).is_some();
        // The target has to win a Raft election of its own. A lower load is not worth that if slow disks would make it
        // take longer than the transfer timeout.
        let is_election_quick = self.slow_disk_delay() < self.transfer_timeout();
        is_leader && can_target_win && !must_step_down && is_election_quick
    }

    /// Returns the coordinator of a later term than `term`, if one is known.
    fn successor_of(&self, term: Term) -> Option<NodeId> {
        self.latest_leadership.filter(|latest| latest.term > term).map(|latest| latest.node)
    }

    fn time_out_transfer(&mut self, now: MonotonicTime, transfer: Transfer, effects: &mut Vec<ElectionEffect>) {
        if let Purpose::Policy(reason) = transfer.purpose {
            self.policy.record_timeout(now, reason, &self.settings);
        }
        if !self.is_leader_in(transfer.term) {
            // The target's campaign has ended the term, so an ordinary election will find a leader.
            self.abandon_transfer(now, effects);
            return;
        }
        let message = format!("leadership transfer to node {} timed out; starting a new election", transfer.to.node);
        self.raise_alarm(now, message, effects);
        self.abandon_transfer(now, effects);
        // `abandon_transfer` has set `Idle`, but Raft keeps rejecting writes until this term ends.
        self.transfer = TransferState::Stuck;
    }

    /// Handles a transfer that Raft rejected because the target is not ready. This node remains leader.
    pub(super) fn handle_transfer_rejected(
        &mut self,
        now: MonotonicTime,
        term: Term,
        reason: String,
        effects: &mut Vec<ElectionEffect>,
    ) {
        match &self.transfer {
            TransferState::Requested { transfer, .. } if transfer.term == term => {
                let to = transfer.to.node;
                effects.push(ElectionEffect::TransferRefused { to, term, why: reason });
                if self.is_leader_in(term) {
                    self.policy.record_rejection(now, to, &self.settings);
                }
                self.abandon_transfer(now, effects);
            }
            // The rejection has arrived after the timeout. Raft never started the transfer, so it still accepts writes.
            TransferState::Stuck if self.is_leader_in(term) => self.transfer = TransferState::Idle,
            _ => {}
        }
    }

    /// Ends the transfer in progress, if any, without the target having become leader.
    pub(super) fn abandon_transfer(&mut self, now: MonotonicTime, effects: &mut Vec<ElectionEffect>) {
        self.finish_transfer(now, TransferOutcome::Abandoned, effects);
    }

    /// Finishes the transfer in progress, if any, and reports the result.
    fn finish_transfer(&mut self, now: MonotonicTime, outcome: TransferOutcome, effects: &mut Vec<ElectionEffect>) {
        let Some(Transfer { to, term, purpose }) = self.transfer.in_progress().cloned() else { return };
        self.transfer = TransferState::Idle;
        self.policy.start_cooldown(now, &self.settings);
        match purpose {
            Purpose::CompleteElection(mut result) => {
                if matches!(outcome, TransferOutcome::Completed { .. }) {
                    result.transferred_to = Some(to.node);
                }
                effects.push(ElectionEffect::Decided(result));
            }
            Purpose::Policy(reason) => {
                if let TransferOutcome::Completed { took } = outcome {
                    let from = ElectedCoordinator { term, node: self.local_id() };
                    effects.push(ElectionEffect::Transferred {
                        from,
                        to: to.node,
                        cause: reported_cause(reason),
                        took,
                    });
                }
            }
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
            self.transfer_notice = Some(LeaderTransferNotice { leadership, cause, received_at: now });
        }
    }

    /// Whether this leader rejects writes after a failed transfer, and has not been replaced yet.
    pub(super) fn is_transfer_stuck(&self) -> bool {
        self.transfer == TransferState::Stuck && self.successor_of(self.raft.term).is_none()
    }
}

impl TransferState {
    pub fn in_progress(&self) -> Option<&Transfer> {
        match self {
            TransferState::CatchingUp { transfer, .. } | TransferState::Requested { transfer, .. } => Some(transfer),
            TransferState::Idle | TransferState::Stuck => None,
        }
    }
}

/// Returns the cause that messages and the election history give for `reason`.
fn reported_cause(reason: TransferReason) -> ElectionCause {
    match reason {
        TransferReason::Stopping => ElectionCause::PlannedStop,
        TransferReason::BeingRemoved => ElectionCause::MembershipChange,
        TransferReason::StalledDisk => ElectionCause::DiskStall,
        TransferReason::StalledQuorum | TransferReason::StalledReplication => STALLED_COMMIT,
        TransferReason::Preferred => ElectionCause::Preferred,
        TransferReason::LessLoaded => ElectionCause::LessLoaded,
    }
}
