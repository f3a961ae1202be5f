//! Executes a leadership transfer. A transfer either completes an election whose least-loaded node had a lagging log
//! (E1), or is requested by the policy in `rebalance.rs` (E4).

use std::time::Duration;

use image_cloud_base::id::{MemberId, Term};
use image_cloud_base::protocol::election::{Cause, ElectionMessage, ElectionResult};
use image_cloud_base::protocol::membership::NEARLY_CAUGHT_UP;
use image_cloud_base::protocol::status::Leadership;
use image_cloud_base::time::Moment;

use super::{Effect, Election, Rule};

/// An in-progress leadership transfer.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct HandOver {
    pub to: MemberId,
    /// The term of this node's leadership.
    pub term: Term,
    cause: Cause,
    /// The election that this transfer completes, if any. Its result is published when the transfer finishes.
    result: Option<ElectionResult>,
    stage: Stage,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Stage {
    /// Waiting for the target to catch up, with a deadline.
    CatchingUp { until: Moment },
    /// The transfer has been requested from Raft.
    Asked { since: Moment },
}

/// A coordinator's notice that it is about to transfer leadership to this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Offer {
    pub from: Leadership,
    pub cause: Cause,
    pub at: Moment,
}

impl Election {
    /// E1: makes the election winner wait for the less loaded node to catch up.
    pub(super) fn prepare_hand_over(&mut self, now: Moment, to: MemberId, result: ElectionResult) {
        let (term, cause) = (result.coordinator.term, Cause::HandOver);
        let stage = Stage::CatchingUp { until: now + self.settings.catch_up };
        self.hand_over = Some(HandOver { to, term, cause, result: Some(result), stage });
    }

    /// E4: starts an immediate transfer to a caught-up node.
    pub(super) fn begin_hand_over(
        &mut self,
        now: Moment,
        to: MemberId,
        term: Term,
        cause: Cause,
        effects: &mut Vec<Effect>,
    ) {
        let leadership = Leadership { term, node: self.me() };
        effects.push(Effect::Send { to: to.node, message: ElectionMessage::HandingOver { leadership, cause } });
        let with_entries = !self.confirms_nothing();
        effects.push(Effect::HandOver { to, term, cause, with_entries });
        self.hand_over = Some(HandOver { to, term, cause, result: None, stage: Stage::Asked { since: now } });
    }

    pub(super) fn continue_hand_over(&mut self, now: Moment, effects: &mut Vec<Effect>) {
        let Some(hand_over) = &self.hand_over else { return };
        let (to, term, cause, stage) = (hand_over.to, hand_over.term, hand_over.cause, hand_over.stage);
        let successor = self.latest.filter(|latest| latest.term > term);
        let is_leader = self.leads_in(term);
        match stage {
            Stage::CatchingUp { until } => {
                let is_hopeless = !is_leader || self.suspected.contains_key(&to.node) || self.must_leave(now).is_some();
                if successor.is_some() || is_hopeless || now >= until {
                    self.finish_hand_over(now, None, effects);
                } else if self.has_caught_up(to) {
                    effects.push(Effect::HandOver { to, term, cause, with_entries: true });
                    self.hand_over = self
                        .hand_over
                        .take()
                        .map(|hand_over| HandOver { stage: Stage::Asked { since: now }, ..hand_over });
                }
            }
            Stage::Asked { since } => match successor {
                Some(successor) => {
                    let took = now.since(since);
                    self.finish_hand_over(now, (successor.node == to.node).then_some(took), effects);
                }
                None if now.since(since) >= self.settings.hand_over => {
                    if is_leader {
                        self.stuck = Some(term);
                        let text =
                            format!("the hand-over to node {} did not come off: another election is called", to.node);
                        self.alarm(now, text, effects);
                    }
                    self.finish_hand_over(now, None, effects);
                }
                None => {}
            },
        }
    }

    /// Handles a transfer that Raft rejected because the target is not ready. This node remains leader.
    pub(super) fn hand_over_refused(&mut self, now: Moment, term: Term, why: String, effects: &mut Vec<Effect>) {
        // A rejection that arrives after the timeout finds this node marked as stuck. Clear the mark, because Raft
        // never started the transfer.
        self.stuck.take_if(|stuck| *stuck == term);
        let is_asked = |hand_over: &&HandOver| hand_over.term == term && matches!(hand_over.stage, Stage::Asked { .. });
        let Some(to) = self.hand_over.as_ref().filter(is_asked).map(|hand_over| hand_over.to) else { return };
        effects.push(Effect::HandOverRefused { to: to.node, term, why });
        self.balance.declined(now + self.settings.back_off, to.node);
        self.finish_hand_over(now, None, effects);
    }

    /// Whether `member` has all committed entries and an entry from this leader's term. By log matching, the latter
    /// proves that all earlier entries match.
    pub(super) fn has_caught_up(&self, member: MemberId) -> bool {
        self.lacks_at_most(0, member)
    }

    /// Whether `member` is caught up except for in-flight entries. Under write load, followers trail the leader by a
    /// few milliseconds.
    pub(super) fn has_nearly_caught_up(&self, member: MemberId) -> bool {
        self.lacks_at_most(NEARLY_CAUGHT_UP, member)
    }

    fn lacks_at_most(&self, entries: u64, member: MemberId) -> bool {
        let is_close = self
            .raft
            .matched
            .get(&member)
            .is_some_and(|matched| matched.term == self.raft.term && matched.length + entries >= self.raft.commit);
        is_close || !self.keeps(Rule::HandOverToCaughtUp)
    }

    /// Finishes the transfer. `success` is its duration if the target became leader.
    pub(super) fn finish_hand_over(&mut self, now: Moment, success: Option<Duration>, effects: &mut Vec<Effect>) {
        let Some(HandOver { to, term, cause, result, .. }) = self.hand_over.take() else { return };
        self.balance.rest_until(now + self.settings.hand_over_cool_down);
        match (result, success) {
            (Some(mut result), success) => {
                result.handed_over_to = success.map(|_| to.node);
                effects.push(Effect::Decided(result));
            }
            (None, Some(took)) => {
                let from = Leadership { term, node: self.me() };
                effects.push(Effect::HandedOver { from, to: to.node, cause, took });
            }
            (None, None) => {}
        }
    }

    /// Records a coordinator's notice of an upcoming transfer to this node, and its cause.
    pub(super) fn offered(&mut self, now: Moment, from: MemberId, leadership: Leadership, cause: Cause) {
        if leadership.node == from.node && cause.is_hand_over() {
            self.offer = Some(Offer { from: leadership, cause, at: now });
        }
    }

    /// Whether this node is leader but Raft rejects writes because it is still waiting for a failed transfer.
    pub(super) fn is_stuck(&self) -> bool {
        self.stuck.is_some_and(|term| self.leads_in(term) && self.latest.is_none_or(|latest| latest.term <= term))
    }
}
