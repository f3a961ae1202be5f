//! Decides whether a call starts an attempt. While one is open, the question is always the same: would another attempt
//! finish much sooner, and does the budget allow it?

use image_cloud_base::time::MonotonicTime;

use super::ClientCore;
use super::call::{Call, Failure, OpenAttempt};
use super::contact::Health;
use super::health::{JITTER, TICK_INTERVAL};
use super::link::RECENT;
use super::messages::CallKind;
use super::nodes::NodeIndex;
use super::rules::Hedging;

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
        let may_hedge = call.rules.hedging != Hedging::Never && !matches!(call.kind, CallKind::Trial(_));
        if !call.has_reached(now, call.not_before) || !(call.open.is_empty() || may_hedge) {
            return Ok(None);
        }
        let mut candidates = call.candidates(now, &self.nodes);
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
        // Asking again adds at most a quarter to the call's age.
        call.has_reached(now, now + (now.since(call.started_at) / 4).clamp(JITTER, RECENT / 2));
        let mut remaining = f64::INFINITY;
        for position in 0..call.open.len() {
            let attempt = call.open[position];
            let (queued, overdue) = self.remaining_time(now, call, &attempt)?;
            call.open[position].is_overdue = overdue > queued || self.health_of(now, &attempt) > Health::Live;
            remaining = remaining.min(queued.max(overdue));
        }
        let is_speculative = call.open.len() > call.granted_hedges && !self.have_nodes_failed(now, call);
        let is_chosen = remaining.is_finite();
        if is_chosen {
            self.renew_reports(now, call);
            candidates = vec![self.much_faster_node(now, call, remaining, candidates)?];
        }
        // A job that only waits in a queue is not worth delaying others on a full link.
        let is_overdue = call.open.iter().all(|attempt| attempt.is_overdue);
        if (is_speculative && !self.budget.allows_hedge()) || !(is_overdue || self.transfers.has_room()) {
            return None;
        }
        if is_overdue && !candidates.is_empty() {
            call.open.iter().for_each(|attempt| self.transfers.suspend(attempt.id));
        }
        Some(NextAttempt { candidates, is_chosen, is_speculative })
    }

    /// Estimates the seconds that an attempt still needs, by its place in the node's queue and by how late it is.
    /// Returns `None` if it makes progress, or nothing is known.
    fn remaining_time(&self, now: MonotonicTime, call: &mut Call, attempt: &OpenAttempt) -> Option<(f64, f64)> {
        let moved_at = attempt.sent_at.max(self.transfers.active_at(now, attempt.id));
        let hedging = call.rules.hedging;
        let is_too_late =
            matches!(hedging, Hedging::OnSilenceOrAfter(limit) if call.has_reached(now, moved_at + limit));
        if is_too_late || self.health_of(now, attempt) >= Health::Silent {
            return Some((0.0, f64::INFINITY));
        }
        let ((_, size), node) = (call.balanced_job()?, &self.nodes[attempt.node]);
        if node.reported_at.is_none() || self.transfers.may_be_moving(now, attempt.id, &self.nodes) {
            return None;
        }
        let is_known = self.has_fresh_report(now, attempt.node) || self.health_of(now, attempt) == Health::Late;
        let queued = if is_known { self.nodes.queue_time(now, attempt.node, attempt.id, size) } else { 0.0 };
        Some((queued, node.lateness(now).as_secs_f64()))
    }

    fn much_faster_node(
        &mut self,
        now: MonotonicTime,
        call: &Call,
        remaining: f64,
        mut candidates: Vec<NodeIndex>,
    ) -> Option<NodeIndex> {
        // Each of the two times may be off by the jitter.
        let limit = (remaining / MIN_SPEEDUP).min(remaining - 2.0 * JITTER.as_secs_f64());
        let size = call.job_size().filter(|_| limit > 0.0)?;
        candidates.retain(|node| {
            self.has_fresh_report(now, *node) && self.nodes.health_for(now, *node, size.work) == Health::Live
        });
        let (node, prediction) = self.nodes.best(now, size, &candidates)?;
        // The slow link may be the client's own, so another upload takes at least as long as the last one.
        let upload_time = self.transfers.get(call.open.last()?.id)?.upload_time;
        (prediction.completion.max(upload_time.as_secs_f64()) <= limit).then_some(node)
    }

    /// Leaving failed nodes is free. A congested link makes healthy nodes seem late or silent.
    fn have_nodes_failed(&self, now: MonotonicTime, call: &Call) -> bool {
        let is_first_hedge = call.open.len() == 1;
        let has_failed = |attempt: &OpenAttempt| match self.health_of(now, attempt) {
            Health::Lost => true,
            health if health > Health::Live && !self.nodes.is_congested(now) => is_first_hedge,
            // Another call has shown that waiting at this node does not pay.
            _ => {
                is_first_hedge
                    && attempt.is_overdue
                    && self.nodes[attempt.node].contact.overtaken_at >= Some(attempt.sent_at)
            }
        };
        call.open.iter().all(has_failed)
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
