//! Decides whether a call starts an attempt. While one is open, the question is always the same: would another attempt
//! finish much sooner, and does the budget allow it?
//!
//! The new attempt goes to another node, or replaces one whose connection is stuck: after an outage, TCP may wait as
//! long again before it retransmits.

use std::time::Duration;

use image_cloud_base::completion_time::JobSize;
use image_cloud_base::protocol::load::JobWork;
use image_cloud_base::time::MonotonicTime;

use super::ClientCore;
use super::attempt::OpenAttempt;
use super::call::{Call, Failure};
use super::contact::Health;
use super::estimates::seconds;
use super::health::JITTER;
use super::link::STALL_TIMEOUT;
use super::messages::CallKind;
use super::nodes::NodeIndex;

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
    /// Whether the attempt spends the budget.
    pub is_speculative: bool,
}

impl ClientCore {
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
        if candidates.is_empty() && call.open.iter().all(|attempt| self.health_of(now, attempt) >= Health::Silent) {
            return self.last_resort(now, call);
        }
        if call.open.is_empty() {
            return Action::Start(NextAttempt { candidates, is_chosen: false, is_speculative: false });
        }
        self.hedge(now, call, candidates).map_or(Action::Wait, Action::Start)
    }

    fn hedge(&self, now: MonotonicTime, call: &Call, mut candidates: Vec<NodeIndex>) -> Option<NextAttempt> {
        for attempt in &call.open {
            if attempt.assessment.is_overdue && self.transfers.is_stuck(now, attempt.id, &self.nodes) {
                candidates.push(attempt.node);
            }
        }
        let remaining = call.open.iter().filter_map(|attempt| attempt.assessment.remaining).reduce(f64::min);
        if let Some(remaining) = remaining {
            candidates = vec![self.much_faster_node(now, call, remaining, candidates)?];
        }
        let is_speculative =
            (call.open.len() > call.granted_hedges || call.is_repeating()) && !self.have_nodes_failed(now, call);
        if candidates.is_empty() || (is_speculative && !self.budget.allows_hedge()) {
            return None;
        }
        // A job that only waits in a queue is not worth delaying others on a full link.
        if !call.is_overdue() && !self.transfers.has_room() {
            return None;
        }
        Some(NextAttempt { candidates, is_chosen: remaining.is_some(), is_speculative })
    }

    fn much_faster_node(
        &self,
        now: MonotonicTime,
        call: &Call,
        remaining: f64,
        mut candidates: Vec<NodeIndex>,
    ) -> Option<NodeIndex> {
        // Each of the two times may be off by the jitter.
        let limit = (remaining / MIN_SPEEDUP).min(remaining - 2.0 * JITTER.as_secs_f64());
        let (size, last) = call.job_size().filter(|_| limit > 0.0).zip(call.open.last())?;
        candidates.retain(|node| {
            self.has_fresh_report(now, *node) && self.nodes.health_for(now, *node, size.work) == Health::Live
        });
        let (node, prediction) = self.nodes.earliest(now, size, &candidates)?;
        let (target, usual) = (&self.nodes[node], self.usual_time(size));
        let time = if last.assessment.is_overdue && !self.is_halted(now, last) {
            // The slow link may be the client's own. The latest job and the other link's measurement would both show that.
            let on_link = 2.0 * target.link.measured(now).transfer_time(size.bytes);
            usual?.max(on_link.min(self.precedents.front()?.1.as_secs_f64())) + prediction.worker_wait
        } else if last.assessment.is_overdue
            && now.since(last.sent_at) >= STALL_TIMEOUT
            && prediction.worker_wait == 0.0
        {
            // An idle node's measurements may be missing, or date from a fault. After a long wait, it is worth a try.
            let is_new = target.report.others.service_time.is_none() && !self.nodes.is_congested(now);
            prediction.completion.min(usual.unwrap_or(if is_new {
                UNMEASURED_JOB_TIME.as_secs_f64()
            } else {
                f64::MAX
            }))
        } else {
            prediction.completion.max(self.transfers.get(last.id)?.upload_time.as_secs_f64())
        };
        (time <= limit).then_some(node)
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

    /// Leaving failed nodes is free. A congested link makes healthy nodes seem late or silent.
    fn have_nodes_failed(&self, now: MonotonicTime, call: &Call) -> bool {
        let is_first_hedge = call.open.len() == 1;
        let has_failed = |attempt: &OpenAttempt| match self.health_of(now, attempt) {
            Health::Lost => true,
            health if health > Health::Live && !self.nodes.is_congested(now) => is_first_hedge,
            // Another call has shown that waiting at this node does not pay. Free hedges of uploads would crowd the
            // link further, and so justify each other.
            _ => {
                is_first_hedge
                    && !call.is_repeating()
                    && !self.transfers.is_arriving(attempt.id, &self.nodes)
                    && self.is_halted(now, attempt)
                    && self.nodes[attempt.node].contact.overtaken_at >= Some(attempt.sent_at)
            }
        };
        call.open.iter().all(has_failed)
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
            return Action::Start(NextAttempt { candidates: untried, is_chosen: false, is_speculative: false });
        }
        let are_lost = call.open.iter().all(|attempt| self.nodes.health(now, attempt.node) == Health::Lost);
        call.final_failure(are_lost).map_or(Action::Wait, Action::GiveUp)
    }
}
