//! The signs of life of one node, from which `health.rs` derives its [`Health`].
//!
//! Any response or transferred byte is a sign of life. A *probe* is a small request that the client sends to get one.

use std::collections::BTreeSet;
use std::time::Duration;

use image_cloud_protocol::load::JobWork;
use image_cloud_protocol::time::MonotonicTime;

/// The verdict on a node, from best to worst.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Health {
    /// There is no evidence against the node.
    #[default]
    Live,
    /// A request has been unanswered for a probe interval plus two round trips. Short jobs are also sent to another
    /// node.
    Late,
    /// The node has recently failed a job that another node completed. Jobs that it would also fail prefer other nodes.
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

/// A probe that the node responded to, or whose connection it refused.
#[derive(Clone, Copy, Debug)]
pub(super) struct CompletedProbe {
    pub sent_at: MonotonicTime,
    pub took: Duration,
}

/// The node's failure at a job that another node then completed.
#[derive(Clone, Copy, Debug)]
pub(super) struct JobFailure {
    pub at: MonotonicTime,
    /// The node is expected to fail all jobs of at least this size.
    pub min_work: JobWork,
}

#[derive(Debug, Default)]
pub(super) struct Contact {
    /// The IDs of the requests and callers that wait for the node. The node is probed while there are any.
    watchers: BTreeSet<u64>,
    /// What probes and connections have shown: `Live`, `Silent` or `Lost`.
    pub verdict: Health,
    /// When the node last showed a sign of life or refused a connection.
    pub last_contact_at: Option<MonotonicTime>,
    pub silence: Option<Silence>,
    /// When the unanswered *announcement*, if any, was sent. That request describes new jobs and asks for the node's
    /// load.
    pub announcement_sent_at: Option<MonotonicTime>,
    /// When the latest probe was sent.
    pub probed_at: Option<MonotonicTime>,
    pub is_probe_open: bool,
    pub last_probe: Option<CompletedProbe>,
    pub last_job_failure: Option<JobFailure>,
    /// When an overdue attempt at the node was last overtaken by a later attempt of the same call.
    pub overtaken_at: Option<MonotonicTime>,
}

impl Contact {
    /// Marks the node for probing until [`unwatch`](Self::unwatch) is called with the same ID. Both are idempotent.
    pub fn watch(&mut self, id: u64) {
        self.watchers.insert(id);
    }

    pub fn unwatch(&mut self, id: u64) {
        self.watchers.remove(&id);
    }

    pub fn is_watched(&self) -> bool {
        !self.watchers.is_empty()
    }

    pub fn is_silent(&self) -> bool {
        matches!(self.verdict, Health::Silent | Health::Lost)
    }

    pub fn announcement_age(&self, now: MonotonicTime) -> Duration {
        self.announcement_sent_at.map_or(Duration::ZERO, |sent_at| now.since(sent_at))
    }

    /// Whether the node has shown no sign of life for this long.
    pub fn is_quiet(&self, now: MonotonicTime, interval: Duration) -> bool {
        self.last_contact_at.is_none_or(|time| now.since(time) >= interval)
    }

    pub fn is_probe_due(&self, now: MonotonicTime, interval: Duration) -> bool {
        !self.is_probe_open && self.probed_at.is_none_or(|sent_at| now.since(sent_at) >= interval)
    }

    pub fn start_probe(&mut self, now: MonotonicTime) {
        debug_assert!(!self.is_probe_open, "a node has at most one open probe");
        self.probed_at = Some(now);
        self.is_probe_open = true;
    }
}
