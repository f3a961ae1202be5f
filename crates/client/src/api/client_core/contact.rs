//! The signs of life of one node, from which `health.rs` derives its [`Health`].

use std::time::Duration;

use image_cloud_base::protocol::load::JobWork;
use image_cloud_base::time::MonotonicTime;

/// The verdict on a node, from best to worst.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Health {
    /// There is no evidence against the node.
    #[default]
    Live,
    /// A response is later than the link explains, by a probe interval. Short jobs leave the node.
    Late,
    /// The node has just failed a job of this size, which another node completed. Such jobs prefer other nodes.
    Failing,
    /// The node refuses connections, or has been silent for about half a second. All calls prefer other nodes.
    Silent,
    /// The node has been silent for about two seconds. Calls that cannot fail over give up.
    Lost,
}

/// A period without any sign of life.
#[derive(Clone, Copy, Debug)]
pub(super) struct Silence {
    pub since: MonotonicTime,
    /// The part of the period during which the client was running.
    pub observed: Duration,
}

#[derive(Debug, Default)]
pub(super) struct Contact {
    /// The number of requests that have waited for the node for a probe interval.
    pub watchers: usize,
    /// What probes and connections have shown: `Live`, `Silent` or `Lost`.
    pub verdict: Health,
    pub heard_at: Option<MonotonicTime>,
    pub silence: Option<Silence>,
    /// When the unanswered announcement was sent.
    pub asked_at: Option<MonotonicTime>,
    pub probed_at: Option<MonotonicTime>,
    pub is_probe_open: bool,
    /// When the last answered or refused probe was sent, and how long it took.
    pub last_probe: Option<(MonotonicTime, Duration)>,
    /// When the node last failed a job that another one completed, and from which size it would fail others.
    pub failure: Option<(MonotonicTime, JobWork)>,
    /// When an overdue attempt at the node last lost to its hedge.
    pub overtaken_at: Option<MonotonicTime>,
}

impl Contact {
    pub fn is_silent(&self) -> bool {
        matches!(self.verdict, Health::Silent | Health::Lost)
    }

    pub fn announcement_age(&self, now: MonotonicTime) -> Duration {
        self.asked_at.map_or(Duration::ZERO, |asked_at| now.since(asked_at))
    }

    /// Returns whether a probe was due.
    pub fn start_probe(&mut self, now: MonotonicTime, interval: Duration) -> bool {
        let is_due = !self.is_probe_open && self.probed_at.is_none_or(|sent_at| now.since(sent_at) >= interval);
        if is_due {
            (self.probed_at, self.is_probe_open) = (Some(now), true);
        }
        is_due
    }
}
