//! Gives each open attempt one [`Status`], and estimates its [`Remaining`] time. From these, `hedge.rs` decides whether
//! the call starts another attempt, a *hedge*, and whether that spends the retry budget (`budget.rs`).
//!
//! A *call* is one logical request, such as an image *job*, and an *attempt* sends it to one node. An attempt *moves*
//! while its bytes arrive, and its *stall* is the time since they last did.
//!
//! The node's [`Health`] is an input. With the default settings, a node that stops responding is:
//!
//! | Health | When |
//! |---|---|
//! | `Late` | A request for its load report has been unanswered for 200 ms. The client sends one when a job stops moving. |
//! | `Silent` | 0.5 s after its last sign of life, or 1.7 s on a congested link, but only if another node responds |
//! | `Lost` | It is silent, and 2 s have passed since its last sign of life. |
//!
//! Each limit grows by up to three round trips. The link is *congested* for 5 s after any transfer, including this
//! one, that was still moving after half a second, unless 15 or more responses arrive per second.
//!
//! A job is *overdue* in two cases:
//!
//! - Its stall or its rate so far suggests that it needs over 200 ms more (`expected_delay`).
//! - It is not moving, and its node is over 200 ms late. An upload on a congested link counts as moving.
//!
//! Any call is overdue once it has not moved for its progress timeout, which for a job is half of its deadline. A hedge
//! may then go to any other node, not only to a much faster one.
//!
//! | Status | Evidence | What follows |
//! |---|---|---|
//! | `Moving` | Bytes arrive, or it is too early to tell. | No hedge. |
//! | `Waiting` | Nothing moves, but nothing is overdue. | A queued job may move to a node with a much shorter queue. |
//! | `Slow` | Overdue, but the link is congested, and bytes have arrived within 9 s. | A hedge only if other jobs were much faster, because the slow link may be the client's own. |
//! | `Stuck` | Overdue, and the connection has carried nothing for 1 s (3 s on a congested link) although the node responds. | A hedge at a much faster node, or a new connection to this node. |
//! | `Stalled` | Overdue otherwise, e.g. at a hung worker or a late node. | A hedge at a much faster node. |
//! | `Silent` | The node is silent or lost. | A hedge at any other node. |

use std::time::Duration;

use image_cloud_load::completion_time::JobSize;
use image_cloud_protocol::time::MonotonicTime;

use super::contact::Health;
use super::estimates::seconds;
use super::health::{JITTER, TICK_INTERVAL};
use super::link::STALL_TIMEOUT;
use super::messages::ExchangeId;
use super::nodes::NodeIndex;
use super::rules::Hedging;
use super::transfers::{Phase, SLOW_TRANSFER, Transfer};
use super::{ClientCore, earliest};

/// A difference between two durations up to this size is noise, because each of them may be off by the [`JITTER`].
pub(super) const TIMING_NOISE: Duration = JITTER.saturating_mul(2);

/// A working connection may pause for this long, in which TCP retransmits twice.
const MAX_PAUSE: Duration = Duration::from_secs(1);

/// A late node's jobs are assessed at every tick for this long. After that, either the node has been judged silent, or
/// the other nodes are not responding either.
const LATENESS_WINDOW: Duration = Duration::from_secs(1);

/// See the table in the module's header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Status {
    Moving,
    Waiting,
    Slow,
    Stuck,
    Stalled,
    Silent,
}

impl Status {
    pub fn is_overdue(self) -> bool {
        !matches!(self, Status::Moving | Status::Waiting)
    }
}

/// How much longer an attempt is expected to take, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Remaining {
    /// Nothing suggests a long time.
    Little,
    About(Duration),
    /// The node is silent, or the progress timeout has passed.
    Unlimited,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Assessment {
    pub status: Status,
    pub remaining: Remaining,
    pub recheck_at: Option<MonotonicTime>,
    queue: QueuePosition,
}

impl Assessment {
    /// The assessment of an attempt about which nothing is known yet.
    pub fn new(sent_at: MonotonicTime) -> Assessment {
        let queue = QueuePosition { position: 0, advanced_at: sent_at };
        Assessment { status: Status::Moving, remaining: Remaining::Little, recheck_at: None, queue }
    }

    /// Whether the client needs the nodes' load reports to look for a faster node. A moving attempt needs no other
    /// node, and any node is faster than an unlimited remaining time.
    pub fn needs_reports(&self) -> bool {
        self.status != Status::Moving && self.remaining != Remaining::Unlimited
    }
}

#[derive(Clone, Copy, Debug)]
struct QueuePosition {
    /// A job on a worker has position 0.
    position: u32,
    /// When the job last moved up in the queue.
    advanced_at: MonotonicTime,
}

/// An attempt that has been sent and has not ended. A call has at most one per node.
/// An attempt never times out by itself.
#[derive(Clone, Copy, Debug)]
pub(super) struct OpenAttempt {
    pub id: ExchangeId,
    pub node: NodeIndex,
    pub sent_at: MonotonicTime,
    /// The number of the client's jobs at the node when the attempt was sent.
    pub concurrency: usize,
    /// The attempt's position in the call's log.
    pub log_index: usize,
    pub assessment: Assessment,
}

impl OpenAttempt {
    pub fn status(&self) -> Status {
        self.assessment.status
    }
}

impl ClientCore {
    /// Assesses an attempt. Only a job that is placed by load has a `job_size`. Other calls get no estimate.
    pub(super) fn assess(
        &self,
        now: MonotonicTime,
        attempt: &OpenAttempt,
        hedging: Hedging,
        job_size: Option<JobSize>,
    ) -> Assessment {
        let queue = attempt.assessment.queue;
        let unlimited = |status| Assessment { status, remaining: Remaining::Unlimited, recheck_at: None, queue };
        if self.health_of(now, attempt) >= Health::Silent {
            return unlimited(Status::Silent);
        }

        let progressed_at = attempt.sent_at.max(self.transfers.active_at(now, attempt.id));
        let times_out_at = hedging.progress_timeout().map(|timeout| progressed_at + timeout);
        if times_out_at.is_some_and(|time| now >= time) {
            return unlimited(self.overdue_status(now, attempt));
        }

        // Without a report, there is nothing to estimate from.
        let has_report = self.nodes[attempt.node].reported_at.is_some();
        let assessment = if has_report
            && let Some(size) = job_size
            && let Some(transfer) = self.transfers.get(attempt.id)
        {
            self.assess_job(now, attempt, transfer, size)
        } else {
            // Without an estimate, the attempt counts as `Moving`.
            Assessment::new(attempt.sent_at)
        };
        Assessment { recheck_at: earliest(assessment.recheck_at, times_out_at), ..assessment }
    }

    fn assess_job(&self, now: MonotonicTime, attempt: &OpenAttempt, transfer: &Transfer, size: JobSize) -> Assessment {
        let (position, completion_seconds) = self.nodes.queue_position(now, attempt.node, attempt.id, size);
        let previous = attempt.assessment.queue;
        let has_advanced = position < previous.position;
        let advanced_at = if has_advanced { now } else { previous.advanced_at };
        let queue = QueuePosition { position, advanced_at };

        // Lateness is how long the node has left a request for its load unanswered. It grows without any event that
        // would wake the call, so the call polls.
        let lateness = self.nodes[attempt.node].lateness(now);
        let is_newly_late = self.settings.probe_interval < lateness && lateness < LATENESS_WINDOW;
        let recheck_at = is_newly_late.then_some(now + TICK_INTERVAL);

        let delay = self.expected_delay(now, attempt, transfer, advanced_at);
        if delay <= TIMING_NOISE && self.is_presumed_moving(now, transfer) {
            return Assessment { status: Status::Moving, remaining: Remaining::Little, recheck_at, queue };
        }

        // A node that is late by some time is expected to need that long again.
        let mut time_left = delay.max(lateness);
        let status = if time_left > TIMING_NOISE { self.overdue_status(now, attempt) } else { Status::Waiting };

        // A long queue adds to the remaining time, but does not make the job overdue. It counts only with a fresh
        // report, because an older one may include jobs that have ended since.
        if self.has_fresh_report(now, attempt.node) {
            time_left = time_left.max(seconds(completion_seconds));
        }
        let remaining = if time_left > TIMING_NOISE { Remaining::About(time_left) } else { Remaining::Little };
        Assessment { status, remaining, recheck_at, queue }
    }

    /// Classifies an overdue attempt as `Slow`, `Stuck` or `Stalled`.
    fn overdue_status(&self, now: MonotonicTime, attempt: &OpenAttempt) -> Status {
        let Some(transfer) = self.transfers.get(attempt.id) else { return Status::Stalled };
        let contact = &self.nodes[attempt.node].contact;
        let waits_for_network = self.transfers.is_on_link(transfer);
        if !waits_for_network || contact.is_silent() {
            return Status::Stalled;
        }
        let is_congested = self.nodes.is_congested(now);
        let max_pause = if is_congested { STALL_TIMEOUT } else { MAX_PAUSE };
        // A trickling transfer has started to arrive, and has stalled for no longer than a crowded link explains.
        if is_congested && transfer.is_trickling(contact) {
            Status::Slow
        } else if transfer.stall(contact) >= max_pause {
            Status::Stuck
        } else {
            Status::Stalled
        }
    }

    /// Estimates how much longer a job takes, from its stall and its rate so far. `advanced_at` is when the job last
    /// moved up in the node's queue.
    fn expected_delay(
        &self,
        now: MonotonicTime,
        attempt: &OpenAttempt,
        transfer: &Transfer,
        advanced_at: MonotonicTime,
    ) -> Duration {
        let age = now.since(attempt.sent_at);
        let is_too_early_to_judge = age < self.settings.attempt_timeout;
        if is_too_early_to_judge || !self.transfers.is_progress_visible(transfer) {
            return Duration::ZERO;
        }
        let node = &self.nodes[attempt.node];
        let stall = transfer.stall(&node.contact);
        if !self.transfers.is_on_link(transfer) {
            // The job is queued or running at its node. It is expected to need half as long as it has waited without
            // advancing. The estimate is that cautious because job times vary.
            let time_without_advancing = stall.min(now.since(advanced_at));
            return time_without_advancing / 2;
        }

        // TCP doubles its pauses, so a transfer that has stopped may stay stalled for as long again.
        let has_stopped = stall >= STALL_TIMEOUT || !self.is_presumed_moving(now, transfer);
        let expected_stall = if has_stopped { stall } else { Duration::ZERO };

        // If packets queue on the way to every node, the slow link is the client's own, and no other node would help.
        let is_own_link_slow = self.transfers.window.has_queue;
        let has_shown_rate = transfer.arrived_bytes > 0 && age >= STALL_TIMEOUT;
        if has_shown_rate && !is_own_link_slow {
            // Either rate alone may mislead: the transfer's own is low while it shares the link, and the link's
            // latest measurement may have caught a pause.
            let at_link_rate = node.link.measured(now).transfer_time(transfer.bytes_to_come());
            let transfer_seconds = transfer.seconds_left_at_own_rate(now).min(at_link_rate);
            // Rates vary, so only half of that time counts.
            return expected_stall.max(seconds(transfer_seconds / 2.0));
        }
        expected_stall
    }

    /// Whether it is too early to conclude that a transfer has stopped. The client learns of progress with a delay, so
    /// a transfer counts as moving until the next sign of progress is due. On a congested link, any sign may be
    /// delayed.
    fn is_presumed_moving(&self, now: MonotonicTime, transfer: &Transfer) -> bool {
        let is_congested = self.nodes.is_congested(now);
        if transfer.phase == Phase::AtNode {
            // The upload is complete, so only a response that the node has already sent can be moving unnoticed.
            return is_congested && self.transfers.is_on_link(transfer);
        }
        if is_congested {
            return true;
        }

        // An upload's progress shows in the response to a probe (a small status request). The probe shares the link
        // with the upload, so it is allowed extra time to get through.
        let first_sign_due = transfer.started_at + self.transfers.usual_upload_time();
        let probe_delay = transfer.upload_time.min(SLOW_TRANSFER);
        let next_sign_due = transfer.progressed_at + self.settings.probe_interval + probe_delay;
        now < first_sign_due || now < next_sign_due
    }

    /// The health of the attempt's node. During the attempt's first probe interval, it is at worst `Late`, so that a
    /// silent node that was tried as the last resort gets time to respond.
    pub(super) fn health_of(&self, now: MonotonicTime, attempt: &OpenAttempt) -> Health {
        let health = self.nodes.health(now, attempt.node);
        let was_just_sent = now < attempt.sent_at + self.settings.probe_interval;
        if was_just_sent && health > Health::Late { Health::Late } else { health }
    }
}
