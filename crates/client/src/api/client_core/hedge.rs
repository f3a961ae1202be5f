//! Decides when a request that takes too long is sent a second time.
//!
//! Suppose that a photo takes 400 ms to encrypt on either of two idle nodes, but node A's worker hangs:
//!
//! ```text
//!    0 ms  The client sends the photo to node A.
//!   50 ms  The upload is complete. From now on, nothing advances.
//! 1600 ms  The client guesses that A needs half as long as the photo has waited there: 775 ms more.
//!          Node B would need 400 ms. That is not twice as fast, so the client keeps waiting.
//! 2000 ms  The guess has grown to 975 ms. B is now over twice as fast, so the client sends the photo to B too.
//! 2420 ms  B responds first. The client takes that result, and cancels the request to A.
//! ```
//!
//! The whole request is a *call*, and each sending is an *attempt*. An attempt that starts while another one is still
//! open, like the one to B, is a *hedge*.
//!
//! # The decision
//!
//! `attempt.rs` gives each open attempt a [`Status`], and guesses its [`Remaining`] time. `plan_hedge` then asks two
//! questions:
//!
//! 1. Would a hedge finish in half that time, and at least 200 ms sooner?
//! 2. Can the client afford it? Hedges add load, so a hedge normally spends an attempt from the *retry budget*, which
//!    holds ten and gains one per 20 successful calls. Without budget, the call keeps waiting.
//!
//! # Other cases
//!
//! - **The call is not a job that is placed by load.** The client makes no guess for it. It hedges only once the node
//!   is silent, or the call has made no progress for too long (see `rules.rs`).
//! - **The node stops responding.** It becomes *late*, then *silent*, then *lost* (see [`Health`]). Once it is silent,
//!   any responsive node counts as faster. Leaving a lost node is free, and so is leaving a late or silent one unless
//!   the link is congested. `is_free` has the exact cases.
//! - **The node responds, but the connection carries nothing.** The attempt is *stuck*. The hedge may then go to the
//!   same node on a new connection, where it replaces the stuck attempt.
//! - **The job only waits in a long queue.** It is not *overdue* (slower than expected), so it is hedged only if the
//!   link has room for another upload.

use std::time::Duration;

use image_cloud_load::completion_time::{JobSize, Prediction};
use image_cloud_protocol::load::JobWork;
use image_cloud_protocol::time::MonotonicTime;

use super::ClientCore;
use super::attempt::{OpenAttempt, Remaining, Status, TIMING_NOISE};
use super::call::Call;
use super::contact::Health;
use super::link::STALL_TIMEOUT;
use super::nodes::NodeIndex;
use super::transfers::Phase;

/// A second attempt doubles the cost of a call, so it must be this many times as fast.
pub(super) const MIN_SPEEDUP: f64 = 2.0;

/// What a job is assumed to take before any has finished: the default `attempt_timeout`.
const UNMEASURED_JOB_TIME: Duration = Duration::from_secs(1);

pub(super) struct NextAttempt {
    /// In order of preference.
    pub candidates: Vec<NodeIndex>,
    /// Whether this is a hedge whose only candidate was picked for being much faster. Otherwise, `placement.rs`
    /// chooses.
    pub targets_faster_node: bool,
    pub spends_budget: bool,
}

impl ClientCore {
    /// Returns the hedge to start, if any. The `candidates` are the responsive nodes that the call has yet to try.
    pub(super) fn plan_hedge(
        &self,
        now: MonotonicTime,
        call: &Call,
        mut candidates: Vec<NodeIndex>,
    ) -> Option<NextAttempt> {
        // The node of a stuck attempt is a candidate too. After an outage, TCP may wait a long time before it
        // retransmits, whereas a new connection works immediately.
        let stuck = call.open.iter().filter(|attempt| attempt.status() == Status::Stuck);
        candidates.extend(stuck.map(|attempt| attempt.node));
        if candidates.is_empty() {
            return None;
        }
        // A job that only waits in a queue is not worth delaying others on a full link.
        if !call.is_overdue() && !self.transfers.has_room() {
            return None;
        }

        // The hedge must beat the most promising open attempt.
        let remaining = call.open.iter().map(|attempt| attempt.assessment.remaining).min()?;
        let targets = match remaining {
            Remaining::Little => return None,
            Remaining::About(time) => vec![self.much_faster_node(now, call, time, candidates)?],
            // Any candidate is better than waiting, so the usual placement chooses among them.
            Remaining::Unlimited => candidates,
        };
        let targets_faster_node = matches!(remaining, Remaining::About(_));

        let spends_budget = !self.is_free(now, call);
        if spends_budget && !self.budget.allows_hedge() {
            return None;
        }
        Some(NextAttempt { candidates: targets, targets_faster_node, spends_budget })
    }

    /// Whether a hedge needs no budget. Leaving a failed node must be free, because that node may hold more calls than
    /// the budget covers.
    fn is_free(&self, now: MonotonicTime, call: &Call) -> bool {
        if call.open.iter().all(|attempt| self.health_of(now, attempt) == Health::Lost) {
            return true;
        }
        // A job that has failed twice at one node must pay, because only the budget limits its repeated uploads.
        if call.has_failed_twice_at_one_node() {
            return false;
        }
        // A call is entitled to its first attempt plus the hedges that it has paid for. If fewer attempts are open, one
        // was rejected, and this hedge replaces it.
        let entitled_attempts = 1 + call.paid_hedges;
        if call.open.len() < entitled_attempts {
            return true;
        }

        // The remaining cases rest on weaker evidence, so they apply only while a single attempt is open.
        let [attempt] = &call.open[..] else { return false };
        self.is_node_probably_at_fault(now, attempt)
    }

    /// Whether the attempt is probably held up by its node, and not by a crowded link.
    fn is_node_probably_at_fault(&self, now: MonotonicTime, attempt: &OpenAttempt) -> bool {
        // A late or silent node has probably failed, unless congestion delays its responses.
        if self.health_of(now, attempt) >= Health::Late && !self.nodes.is_congested(now) {
            return true;
        }
        // If the upload still makes occasional progress, the link may just be crowded. Free hedges would crowd it
        // further, and cause yet more hedges.
        let contact = &self.nodes[attempt.node].contact;
        if let Some(transfer) = self.transfers.get(attempt.id)
            && transfer.phase == Phase::Uploading
            && transfer.is_trickling(contact)
        {
            return false;
        }
        // If another call's hedge has won against this node in the meantime, this hedge will probably win too.
        let was_overtaken = contact.overtaken_at.is_some_and(|time| time >= attempt.sent_at);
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
        // Require a fresh load report. An old one hides the jobs that other clients have just moved to the node, so all
        // clients would pick the same node.
        candidates.retain(|node| self.has_fresh_report(now, *node));
        // Skip nodes that fail their jobs, because their empty queues make them look fast.
        let size = call.job_size()?;
        candidates.retain(|node| self.nodes.health_for(now, *node, size.work) != Health::Failing);
        let (node, prediction) = self.nodes.earliest(now, size, &candidates)?;
        let hedge_seconds = self.predicted_hedge_seconds(now, call, node, prediction)?;
        let has_min_speedup = hedge_seconds <= remaining.div_f64(MIN_SPEEDUP).as_secs_f64();
        let saves_more_than_noise = hedge_seconds <= remaining.saturating_sub(TIMING_NOISE).as_secs_f64();
        if has_min_speedup && saves_more_than_noise { Some(node) } else { None }
    }

    /// The seconds that a hedge at this node would take: its prediction, corrected by what the latest attempt shows.
    fn predicted_hedge_seconds(
        &self,
        now: MonotonicTime,
        call: &Call,
        node: NodeIndex,
        prediction: Prediction,
    ) -> Option<f64> {
        let size = call.job_size()?;
        let latest = call.open.last()?;
        let target = &self.nodes[node];
        if latest.status() == Status::Slow {
            // The slow link may be the client's own. So assume that the hedge takes as long as recent jobs did, or as
            // long as the target's link needs for the upload and the download, whichever is longer.
            //
            // An unmeasured link is left out, because its rate is only copied from another link, possibly the slow one.
            let is_measured = target.link.measured_micros_per_mb(now).is_some();
            let link_seconds =
                if is_measured { 2.0 * target.link.measured(now).transfer_time(size.bytes) } else { 0.0 };
            let usual_seconds = self.usual_seconds(size)?;
            return Some(usual_seconds.max(link_seconds) + prediction.worker_wait);
        }

        let has_waited_long = latest.status().is_overdue() && now.since(latest.sent_at) >= STALL_TIMEOUT;
        let is_target_idle = prediction.worker_wait == 0.0;
        if has_waited_long && is_target_idle {
            // An idle node's measurements may be missing, or date from a fault, so its prediction is capped at the time
            // of a usual job.
            let has_reported_speed = target.report.others.service_time.is_some();
            let max_seconds = match self.usual_seconds(size) {
                Some(usual) => usual,
                None if has_reported_speed => prediction.completion,
                None => UNMEASURED_JOB_TIME.as_secs_f64(),
            };
            return Some(prediction.completion.min(max_seconds));
        }

        // The hedge must repeat the upload, so it takes at least as long as that upload has.
        let upload_time = self.transfers.get(latest.id)?.upload_time;
        Some(prediction.completion.max(upload_time.as_secs_f64()))
    }

    /// The median time of the latest jobs in seconds, scaled up to this size.
    pub(super) fn usual_seconds(&self, size: JobSize) -> Option<f64> {
        let mut times: Vec<f64> = self
            .finished_jobs
            .iter()
            .map(|job| job.took.as_secs_f64() * scale_up_factor(job.work, size.work))
            .collect();
        times.sort_by(f64::total_cmp);
        let middle = times.len().saturating_sub(1) / 2;
        times.get(middle).copied()
    }
}

/// How many times larger the `new` job is than the `finished` one. A smaller job is not assumed to be faster.
fn scale_up_factor(finished: JobWork, new: JobWork) -> f64 {
    let ratio = new.0 as f64 / finished.0.max(1) as f64;
    ratio.max(1.0)
}

#[cfg(test)]
mod tests;
