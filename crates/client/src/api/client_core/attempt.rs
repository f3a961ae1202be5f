//! Assesses an open attempt. `hedge.rs` decides from the assessments whether the call starts another one.

use std::time::Duration;

use image_cloud_base::completion_time::JobSize;
use image_cloud_base::time::MonotonicTime;

use super::contact::Health;
use super::health::{JITTER, TICK_INTERVAL};
use super::messages::ExchangeId;
use super::nodes::NodeIndex;
use super::rules::Hedging;
use super::{ClientCore, earliest};

/// A late node's attempts are assessed at every tick for this long, after which the node is usually silent.
const LATENESS_WINDOW: Duration = Duration::from_secs(1);

/// An attempt has no timeout of its own. A call has at most one open attempt per node.
#[derive(Clone, Copy, Debug)]
pub(super) struct OpenAttempt {
    pub id: ExchangeId,
    pub node: NodeIndex,
    pub sent_at: MonotonicTime,
    /// The number of the client's jobs at the node when the attempt was sent.
    pub concurrency: usize,
    /// The attempt's position in the call's log.
    pub entry: usize,
    pub assessment: Assessment,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Assessment {
    /// Whether the attempt has taken longer than a healthy node would.
    pub is_overdue: bool,
    /// The seconds that the attempt is known to need, or `None` if it may never end.
    pub remaining: Option<f64>,
    pub needs_reports: bool,
    pub look_again_at: Option<MonotonicTime>,
    /// The place in the node's queue, which is 0 on a worker.
    place: u32,
    advanced_at: MonotonicTime,
}

impl Assessment {
    pub fn new(advanced_at: MonotonicTime) -> Assessment {
        Assessment {
            is_overdue: false,
            remaining: Some(0.0),
            needs_reports: false,
            look_again_at: None,
            place: 0,
            advanced_at,
        }
    }
}

impl ClientCore {
    pub(super) fn assess(
        &self,
        now: MonotonicTime,
        attempt: &OpenAttempt,
        hedging: Hedging,
        job: Option<JobSize>,
    ) -> Assessment {
        let OpenAttempt { id, node, sent_at, assessment: previous, .. } = *attempt;
        let mut assessment = Assessment { place: previous.place, ..Assessment::new(previous.advanced_at) };
        let health = self.health_of(now, attempt);
        let moved_at = sent_at.max(self.transfers.active_at(now, id));
        let expires_at = hedging.progress_timeout().map(|timeout| moved_at + timeout);
        assessment.look_again_at = expires_at.filter(|time| now < *time);
        if health >= Health::Silent || expires_at.is_some_and(|time| now >= time) {
            return Assessment { is_overdue: true, remaining: None, ..assessment };
        }
        let Some(size) = job else { return assessment };
        if self.nodes[node].reported_at.is_none() {
            return assessment;
        }
        let (place, mut queued) = self.nodes.queue_place(now, node, id, size);
        if place < previous.place {
            assessment.advanced_at = now;
        }
        let mut delay = Duration::ZERO;
        if now.since(sent_at) >= self.settings.attempt_timeout {
            delay = self.transfers.expected_delay(now, id, assessment.advanced_at, &self.nodes);
        }
        let may_be_moving = self.transfers.may_be_moving(now, id, &self.nodes);
        if !may_be_moving || !delay.is_zero() {
            assessment.needs_reports = true;
            delay = delay.max(self.nodes[node].lateness(now));
        }
        if may_be_moving || (health == Health::Live && !self.has_fresh_report(now, node)) {
            queued = 0.0;
        }
        if health == Health::Late && self.nodes[node].lateness(now) < LATENESS_WINDOW {
            assessment.look_again_at = earliest(assessment.look_again_at, Some(now + TICK_INTERVAL));
        }
        Assessment {
            is_overdue: delay > 2 * JITTER,
            remaining: Some(queued.max(delay.as_secs_f64())),
            place,
            ..assessment
        }
    }

    /// Whether an attempt is overdue, and not merely on a slow link.
    pub(super) fn is_halted(&self, now: MonotonicTime, attempt: &OpenAttempt) -> bool {
        attempt.assessment.is_overdue
            && !(self.nodes.is_congested(now) && self.transfers.has_just_moved(now, attempt.id))
    }

    /// A node that was tried as the last resort gets a probe interval to respond.
    pub(super) fn health_of(&self, now: MonotonicTime, attempt: &OpenAttempt) -> Health {
        let health = self.nodes.health(now, attempt.node);
        if now < attempt.sent_at + self.settings.probe_interval { health.min(Health::Late) } else { health }
    }
}
