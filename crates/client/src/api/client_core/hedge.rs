//! Decides whether a call starts an attempt, and whether that spends the retry budget.
//!
//! A call without an open attempt starts one for free. Otherwise, the new attempt is a *hedge*: both stay open, and the
//! first response wins. The exception is a hedge to a stuck attempt's own node, which replaces that attempt.
//!
//! The function `hedge` asks two questions, from the [`Status`] and the [`Remaining`] time that `attempt.rs` has given
//! each open attempt:
//!
//! 1. Would a hedge finish much sooner? If the remaining time is unlimited, any responsive node would.
//! 2. Is it free? Leaving a lost node is free, and so is leaving a late or silent one unless the link is congested.
//!    `is_free` has the exact cases. Any other hedge spends one attempt of the budget, which holds ten and gains one per
//!    20 successful calls. Without budget, the call keeps waiting.

use std::time::Duration;

use image_cloud_base::completion_time::{JobSize, Prediction};
use image_cloud_base::protocol::load::JobWork;
use image_cloud_base::time::MonotonicTime;

use super::ClientCore;
use super::attempt::{OpenAttempt, Remaining, Status, TIMING_NOISE};
use super::call::{Call, Failure};
use super::contact::Health;
use super::estimates::seconds;
use super::health::JITTER;
use super::link::STALL_TIMEOUT;
use super::nodes::NodeIndex;
use super::transfers::Phase;

/// A second attempt doubles the cost of a call, so it must be this many times as fast.
const MIN_SPEEDUP: f64 = 2.0;

/// An open call is assessed at least this often, which is the time of a failover.
const MAX_ASSESSMENT_INTERVAL: Duration = Duration::from_millis(500);

/// What a job is assumed to take before any has finished: the default `attempt_timeout`.
const UNMEASURED_JOB_TIME: Duration = Duration::from_secs(1);

/// A trial runs for at least this long, which measures even a very slow link once.
const MIN_TRIAL_TIME: Duration = Duration::from_secs(1);

pub(super) struct Decision {
    pub action: Action,
    /// When to decide again, unless something happens earlier.
    pub look_again_at: Option<MonotonicTime>,
}

pub(super) enum Action {
    Wait,
    Start(NextAttempt),
    /// Try all nodes again after a backoff.
    StartOver,
    GiveUp(Failure),
}

pub(super) struct NextAttempt {
    /// In order of preference.
    pub candidates: Vec<NodeIndex>,
    /// Whether the first candidate has already been chosen.
    pub is_chosen: bool,
    pub spends_budget: bool,
}

impl ClientCore {
    /// Decides what a call does next. Its open attempts must just have been assessed, if it may hedge.
    pub(super) fn decide(&self, now: MonotonicTime, call: &Call) -> Decision {
        if call.is_trial()
            && let Some(attempt) = call.open.first()
        {
            return Decision {
                action: self.review_trial(now, call, attempt),
                look_again_at: Some(now + MIN_TRIAL_TIME),
            };
        }
        if now < call.not_before {
            return Decision { action: Action::Wait, look_again_at: Some(call.not_before) };
        }
        if call.open.is_empty() {
            return Decision { action: self.choose_action(now, call), look_again_at: None };
        }
        if !call.may_hedge(now) {
            return Decision { action: Action::Wait, look_again_at: None };
        }
        // The wait for the next decision adds about a quarter to the call's age.
        let interval = (now.since(call.started_at) / 4).clamp(JITTER, MAX_ASSESSMENT_INTERVAL);
        Decision { action: self.choose_action(now, call), look_again_at: Some(now + interval) }
    }

    fn choose_action(&self, now: MonotonicTime, call: &Call) -> Action {
        let candidates = call.candidates(&self.nodes);
        if call.is_trial() && candidates.first() != call.preferred.as_ref() {
            return Action::GiveUp(call.timeout(now));
        }
        if candidates.is_empty() && call.open.iter().all(|attempt| attempt.status() == Status::Silent) {
            return self.last_resort(now, call);
        }
        if call.open.is_empty() {
            return Action::Start(NextAttempt { candidates, is_chosen: false, spends_budget: false });
        }
        self.hedge(now, call, candidates).map_or(Action::Wait, Action::Start)
    }

    /// Returns the hedge to start, if any. The `candidates` are the responsive nodes that the call has yet to try.
    fn hedge(&self, now: MonotonicTime, call: &Call, mut candidates: Vec<NodeIndex>) -> Option<NextAttempt> {
        // After an outage, TCP may wait as long again before it retransmits, whereas a new connection works now.
        let stuck = call.open.iter().filter(|attempt| attempt.status() == Status::Stuck);
        candidates.extend(stuck.map(|attempt| attempt.node));
        if candidates.is_empty() {
            return None;
        }
        // A job that only waits in a queue is not worth delaying others on a full link.
        if !call.is_overdue() && !self.transfers.has_room() {
            return None;
        }
        let remaining = call.open.iter().map(|attempt| attempt.assessment.remaining).min()?;
        let (candidates, is_chosen) = match remaining {
            Remaining::Little => return None,
            Remaining::About(time) => (vec![self.much_faster_node(now, call, time, candidates)?], true),
            Remaining::Unlimited => (candidates, false),
        };
        let spends_budget = !self.is_free(now, call);
        if spends_budget && !self.budget.allows_hedge() {
            return None;
        }
        Some(NextAttempt { candidates, is_chosen, spends_budget })
    }

    /// Whether a hedge needs no budget. A failed node may hold more calls than the budget covers.
    fn is_free(&self, now: MonotonicTime, call: &Call) -> bool {
        if call.open.iter().all(|attempt| self.health_of(now, attempt) == Health::Lost) {
            return true;
        }
        // Nothing else would limit the uploads of a job that has failed twice at one node.
        if call.is_repeating() {
            return false;
        }
        // The call may have its first attempt open, and one per granted hedge. With fewer, one has been rejected, and
        // this hedge takes its place.
        if call.open.len() <= call.granted_hedges {
            return true;
        }
        // The remaining cases rest on weaker evidence, so they apply only while a single attempt is open.
        let [attempt] = &call.open[..] else { return false };
        // A late or silent node has probably failed, unless congestion delays its responses.
        if self.health_of(now, attempt) >= Health::Late && !self.nodes.is_congested(now) {
            return true;
        }
        // If bytes have arrived within 9 s, the link may just be crowded. Free hedges would crowd it further, and cause
        // yet more hedges.
        let contact = &self.nodes[attempt.node].contact;
        let upload = self.transfers.get(attempt.id).filter(|transfer| transfer.phase == Phase::Uploading);
        if upload.is_some_and(|upload| upload.is_trickling(contact)) {
            return false;
        }
        // Another call's hedge has won against this node, so waiting there does not pay.
        let was_overtaken = contact.overtaken_at >= Some(attempt.sent_at);
        was_overtaken && matches!(attempt.status(), Status::Stalled | Status::Stuck | Status::Silent)
    }

    /// Returns the best candidate, if it would finish the job in half the `remaining` time, and 200 ms sooner.
    fn much_faster_node(
        &self,
        now: MonotonicTime,
        call: &Call,
        remaining: Duration,
        mut candidates: Vec<NodeIndex>,
    ) -> Option<NodeIndex> {
        // With older reports, all waiting processes would move their jobs to the same node.
        candidates.retain(|node| self.has_fresh_report(now, *node));
        // A node that fails its jobs looks idle.
        let size = call.job_size()?;
        candidates.retain(|node| self.nodes.health_for(now, *node, size.work) != Health::Failing);
        let (node, prediction) = self.nodes.earliest(now, size, &candidates)?;
        let time = self.hedge_time(now, call, node, prediction)?;
        let limit = remaining.div_f64(MIN_SPEEDUP).min(remaining.saturating_sub(TIMING_NOISE));
        (time <= limit.as_secs_f64()).then_some(node)
    }

    /// The seconds that a hedge at this node would take: its prediction, corrected by what the latest attempt shows.
    fn hedge_time(&self, now: MonotonicTime, call: &Call, node: NodeIndex, prediction: Prediction) -> Option<f64> {
        let size = call.job_size()?;
        let latest = call.open.last()?;
        let target = &self.nodes[node];
        if latest.status() == Status::Slow {
            // The slow link may be the client's own, so both earlier jobs and the other link must have been faster.
            // An unmeasured link is no evidence, because its assumed rate may be that of the slow one.
            let is_measured = target.link.measured_micros_per_mb(now).is_some();
            let on_link = if is_measured { 2.0 * target.link.measured(now).transfer_time(size.bytes) } else { 0.0 };
            return Some(self.usual_time(size)?.max(on_link) + prediction.worker_wait);
        }
        let has_waited_long = latest.status().is_overdue() && now.since(latest.sent_at) >= STALL_TIMEOUT;
        if has_waited_long && prediction.worker_wait == 0.0 {
            // An idle node's measurements may be missing, or date from a fault, so it gets the benefit of the doubt.
            let hoped_for = match self.usual_time(size) {
                Some(usual) => usual,
                None if target.report.others.service_time.is_none() => UNMEASURED_JOB_TIME.as_secs_f64(),
                None => prediction.completion,
            };
            return Some(prediction.completion.min(hoped_for));
        }
        // The hedge must repeat the upload.
        Some(prediction.completion.max(self.transfers.get(latest.id)?.upload_time.as_secs_f64()))
    }

    /// The median time of the latest jobs in seconds, scaled up to this size.
    fn usual_time(&self, size: JobSize) -> Option<f64> {
        let scale = |(work, time): &(JobWork, Duration)| {
            time.as_secs_f64() * (size.work.0 as f64 / work.0.max(1) as f64).max(1.0)
        };
        let mut times: Vec<f64> = self.precedents.iter().map(scale).collect();
        times.sort_by(f64::total_cmp);
        times.get(times.len().saturating_sub(1) / 2).copied()
    }

    /// Ends a trial whose link is still slow or stuck, because it takes room and prevents the next one.
    fn review_trial(&self, now: MonotonicTime, call: &Call, attempt: &OpenAttempt) -> Action {
        let Some(usual) = call.job_size().and_then(|size| self.usual_time(size)) else { return Action::Wait };
        let is_slow = now.since(attempt.sent_at) >= seconds(MIN_SPEEDUP * usual).max(MIN_TRIAL_TIME);
        let is_on_link = self.transfers.get(attempt.id).is_some_and(|transfer| self.transfers.is_on_link(transfer));
        if is_slow && is_on_link { Action::GiveUp(call.timeout(now)) } else { Action::Wait }
    }

    /// Decides for a call whose nodes have all failed it or are silent.
    fn last_resort(&self, now: MonotonicTime, call: &Call) -> Action {
        // A call waits at only one silent node.
        let untried = if call.open.is_empty() { call.eligible(&self.nodes).collect() } else { Vec::new() };
        // A node that has rejected the call is more promising than a silent one.
        let is_worth_retrying = |node: NodeIndex| untried.is_empty() || !self.nodes[node].contact.is_silent();
        if call.rules.outlasts_outages && call.excluded().any(is_worth_retrying) {
            return Action::StartOver;
        }
        if !untried.is_empty() {
            return Action::Start(NextAttempt { candidates: untried, is_chosen: false, spends_budget: false });
        }
        let are_lost = call.open.iter().all(|attempt| self.nodes.health(now, attempt.node) == Health::Lost);
        call.final_failure(are_lost).map_or(Action::Wait, Action::GiveUp)
    }
}

#[cfg(test)]
mod tests;
