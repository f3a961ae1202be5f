//! One hand-over from its beginning to its end. Either it is the last step of an election whose least-loaded node was behind (E1), or
//! `balance.rs` has decided that the lead should move (E4).

use std::time::Duration;

use image_cloud_base::id::{MemberId, Term};
use image_cloud_base::protocol::election::{Cause, ElectionMessage, ElectionResult};
use image_cloud_base::protocol::membership::NEARLY_CAUGHT_UP;
use image_cloud_base::protocol::status::Leadership;
use image_cloud_base::time::Moment;

use super::{Effect, Election, Rule};

/// A hand-over under way.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct HandOver {
    pub to: MemberId,
    /// The term of this node's leadership.
    pub term: Term,
    cause: Cause,
    /// The election whose last step this is. Its result is published when the hand-over is done.
    result: Option<ElectionResult>,
    stage: Stage,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Stage {
    /// The other node has time to catch up until this moment.
    CatchingUp { until: Moment },
    /// Raft has been asked to transfer the lead.
    Asked { since: Moment },
}

/// The message of a coordinator that is about to hand over to this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Offer {
    pub from: Leadership,
    pub cause: Cause,
    pub at: Moment,
}

impl Election {
    /// E1: the winner of an election waits until the less loaded node has caught up.
    pub(super) fn prepare_hand_over(&mut self, now: Moment, to: MemberId, result: ElectionResult) {
        let (term, cause) = (result.coordinator.term, Cause::HandOver);
        let stage = Stage::CatchingUp { until: now + self.settings.catch_up };
        self.hand_over = Some(HandOver { to, term, cause, result: Some(result), stage });
    }

    /// E4: hands over at once, to a node that has caught up.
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

    /// Raft did not begin the transfer, because the other node is not ready. So this node still leads.
    pub(super) fn hand_over_refused(&mut self, now: Moment, term: Term, why: String, effects: &mut Vec<Effect>) {
        // If the refusal comes after the time limit, this node already counts as stuck. It is not, because Raft has begun no transfer.
        self.stuck.take_if(|stuck| *stuck == term);
        let is_asked = |hand_over: &&HandOver| hand_over.term == term && matches!(hand_over.stage, Stage::Asked { .. });
        let Some(to) = self.hand_over.as_ref().filter(is_asked).map(|hand_over| hand_over.to) else { return };
        effects.push(Effect::HandOverRefused { to: to.node, term, why });
        self.balance.declined(now + self.settings.back_off, to.node);
        self.finish_hand_over(now, None, effects);
    }

    /// Whether that node has all that is committed, and an entry of this leader's term. Such an entry proves that the older ones match,
    /// too.
    pub(super) fn has_caught_up(&self, member: MemberId) -> bool {
        self.lacks_at_most(0, member)
    }

    /// Whether that node lacks at most the entries that may be on their way. While the ledger is written to, a follower gets the last
    /// entries some milliseconds after the leader.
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

    /// Ends the hand-over. If the other node leads now, `success` is the time that the hand-over took.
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

    /// A coordinator announces that it is about to hand over to this node, and why.
    pub(super) fn offered(&mut self, now: Moment, from: MemberId, leadership: Leadership, cause: Cause) {
        if leadership.node == from.node && cause.is_hand_over() {
            self.offer = Some(Offer { from: leadership, cause, at: now });
        }
    }

    /// Whether this node leads but its Raft refuses writes, because a transfer has failed and Raft still waits for it.
    pub(super) fn is_stuck(&self) -> bool {
        self.stuck.is_some_and(|term| self.leads_in(term) && self.latest.is_none_or(|latest| latest.term <= term))
    }
}
