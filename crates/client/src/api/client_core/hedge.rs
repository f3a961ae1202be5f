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
use super::call::{Call, Failure, OpenAttempt};
use super::contact::Health;
use super::estimates::seconds;
use super::health::{JITTER, TICK_INTERVAL};
use super::link::STALL_TIMEOUT;
use super::messages::CallKind;
use super::nodes::NodeIndex;
use super::rules::Hedging;
use super::samples::RECENT;

/// A second attempt doubles the cost of a call, so it must be this many times as fast.
const MIN_SPEEDUP: f64 = 2.0;

pub(super) struct NextAttempt {
    /// In order of preference.
    pub candidates: Vec<NodeIndex>,
    /// Whether the first candidate has already been chosen.
    pub is_chosen: bool,
    /// Whether the attempt spends the budget.
    pub is_speculative: bool,
}

impl ClientCore {
    pub(super) fn next_attempt(&mut self, now: MonotonicTime, call: &mut Call) -> Result<Option<NextAttempt>, Failure> {
        if let (CallKind::Trial(_), &[attempt]) = (&call.kind, &call.open[..]) {
            return self.check_trial(now, call, attempt).map(|()| None);
        }
        let may_hedge = call.rules.hedging != Hedging::Never;
        if !call.has_reached(now, call.not_before) || !(call.open.is_empty() || may_hedge) {
            return Ok(None);
        }
        let mut candidates = call.candidates(now, &self.nodes);
        if matches!(call.kind, CallKind::Trial(_)) && candidates.first() != call.preferred.as_ref() {
            return Err(call.timeout(now));
        }
        if candidates.is_empty() && call.open.iter().all(|attempt| self.health_of(now, attempt) >= Health::Silent) {
            candidates = self.last_resort(now, call)?;
        }
        let next = match call.open.is_empty() {
            true => Some(NextAttempt { candidates, is_chosen: false, is_speculative: false }),
            false => self.hedge(now, call, candidates),
        };
        Ok(next.filter(|next| !next.candidates.is_empty()))
    }

    fn hedge(&mut self, now: MonotonicTime, call: &mut Call, mut candidates: Vec<NodeIndex>) -> Option<NextAttempt> {
        // Asking again adds about a quarter to the call's age.
        call.has_reached(now, now + (now.since(call.started_at) / 4).clamp(JITTER, RECENT / 2));
        let times = (0..call.open.len()).map(|position| self.remaining_time(now, call, position));
        let remaining = times.fold(f64::INFINITY, f64::min);
        let is_stuck =
            |attempt: &&OpenAttempt| attempt.is_overdue && self.transfers.is_stuck(now, attempt.id, &self.nodes);
        candidates.extend(call.open.iter().filter(is_stuck).map(|attempt| attempt.node));
        let is_overdue = call.open.iter().all(|attempt| attempt.is_overdue);
        let is_chosen = remaining.is_finite();
        if is_chosen {
            candidates = vec![self.much_faster_node(now, call, remaining, candidates)?];
        }
        let is_speculative =
            (call.open.len() > call.granted_hedges || call.is_repeating()) && !self.have_nodes_failed(now, call);
        // A job that only waits in a queue is not worth delaying others on a full link.
        if (is_speculative && !self.budget.allows_hedge()) || !(is_overdue || self.transfers.has_room()) {
            return None;
        }
        if is_overdue && !candidates.is_empty() {
            for attempt in &call.open {
                if self.is_halted(now, attempt) {
                    self.transfers.suspend(attempt.id);
                }
            }
        }
        Some(NextAttempt { candidates, is_chosen, is_speculative })
    }

    /// Estimates the seconds that an open attempt still needs, or returns zero if nothing suggests a long time.
    fn remaining_time(&mut self, now: MonotonicTime, call: &mut Call, position: usize) -> f64 {
        let (attempt @ OpenAttempt { id, node, sent_at, .. }, hedging) = (call.open[position], call.rules.hedging);
        let (health, moved_at) = (self.health_of(now, &attempt), sent_at.max(self.transfers.active_at(now, id)));
        let is_too_late =
            matches!(hedging, Hedging::OnSilenceOrAfter(limit) if call.has_reached(now, moved_at + limit));
        call.open[position].is_overdue = is_too_late || health >= Health::Silent;
        if call.open[position].is_overdue {
            return f64::INFINITY;
        }
        let Some((_, size)) = call.balanced_job().filter(|_| self.nodes[node].reported_at.is_some()) else {
            return 0.0;
        };
        let (place, mut queued) = self.nodes.queue_place(now, node, id, size);
        let advanced_at = if place < attempt.place.0 { now } else { attempt.place.1 };
        let mut overdue = Duration::ZERO;
        if now.since(sent_at) >= self.settings.attempt_timeout {
            overdue = self.transfers.expected_delay(now, id, advanced_at, &self.nodes);
        }
        let may_be_moving = self.transfers.may_be_moving(now, id, &self.nodes);
        if !may_be_moving || !overdue.is_zero() {
            self.renew_reports(now, call);
            overdue = overdue.max(self.nodes[node].lateness(now));
        }
        if may_be_moving || (health == Health::Live && !self.has_fresh_report(now, node)) {
            queued = 0.0;
        }
        if health == Health::Late && self.nodes[node].lateness(now) < RECENT {
            // The estimate grows quickly, and soon justifies a hedge.
            call.has_reached(now, now + TICK_INTERVAL);
        }
        call.open[position].place = (place, advanced_at);
        call.open[position].is_overdue = overdue > 2 * JITTER;
        queued.max(overdue.as_secs_f64())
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
        let time = if last.is_overdue && !self.is_halted(now, last) {
            // The slow link may be the client's own. The latest job and the other link's measurement would both show that.
            let on_link = 2.0 * target.link.measured(now).transfer_time(size.bytes);
            usual?.max(on_link.min(self.precedents.front()?.1.as_secs_f64())) + prediction.worker_wait
        } else if last.is_overdue && now.since(last.sent_at) >= STALL_TIMEOUT && prediction.worker_wait == 0.0 {
            // An idle node's measurements may be missing, or date from a fault. After a long wait, it is worth a try.
            let is_new = target.report.others.service_time.is_none() && !self.nodes.is_congested(now);
            prediction.completion.min(usual.unwrap_or(if is_new { RECENT.as_secs_f64() } else { f64::MAX }))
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
    fn check_trial(&self, now: MonotonicTime, call: &mut Call, attempt: OpenAttempt) -> Result<(), Failure> {
        let usual = call.job_size().and_then(|size| self.usual_time(size));
        let is_slow = usual.is_some_and(|usual| now.since(attempt.sent_at) >= seconds(MIN_SPEEDUP * usual).max(RECENT));
        call.has_reached(now, now + RECENT);
        let is_on_link = self.transfers.get(attempt.id).is_some_and(|transfer| self.transfers.is_on_link(transfer));
        if is_slow && is_on_link { Err(call.timeout(now)) } else { Ok(()) }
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

    /// Whether an attempt is overdue, and not merely on a slow link.
    fn is_halted(&self, now: MonotonicTime, attempt: &OpenAttempt) -> bool {
        attempt.is_overdue && !(self.nodes.is_congested(now) && self.transfers.has_just_moved(now, attempt.id))
    }

    /// A node that was tried as the last resort gets a probe interval to respond.
    fn health_of(&self, now: MonotonicTime, attempt: &OpenAttempt) -> Health {
        self.nodes.health(now, attempt.node).min(if attempt.is_watched { Health::Lost } else { Health::Late })
    }

    /// With older reports, all waiting processes would move their jobs to the same node.
    fn has_fresh_report(&self, now: MonotonicTime, node: NodeIndex) -> bool {
        self.nodes[node]
            .reported_at
            .is_some_and(|time| now.since(time) <= self.settings.probe_interval.max(TICK_INTERVAL))
    }

    fn renew_reports(&mut self, now: MonotonicTime, call: &Call) {
        for index in 0..self.nodes.all.len() {
            let node = &self.nodes[index];
            // An Active node without a report runs an older release.
            if node.is_listed
                && !self.has_fresh_report(now, index)
                && (node.reported_at.is_some() || !node.report.is_active)
            {
                self.request_report(now, call, index);
            }
        }
    }
}
