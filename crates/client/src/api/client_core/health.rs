//! Decides when to probe a node, and how healthy it is.
//!
//! ```text
//!            0 ms          200 ms                  500 ms
//! node 1     request ─────────────────────────────────────────── stays open ──▶ cancelled
//!                          probe ───── no response ─┤
//! node 2                          probe ─ response  └─ same request ID ──▶ response
//! ```
//!
//! A node is probed once a request has waited for it and it shows no other sign of life. An unanswered probe alone
//! proves little, because the client's own link may be saturated. Silence therefore needs a *witness*: another node
//! that responded to a probe sent no earlier.

use std::time::Duration;

use image_cloud_base::protocol::load::JobWork;
use image_cloud_base::time::MonotonicTime;

use super::contact::{Health, Silence};
use super::link::{HANDSHAKE_ROUND_TRIPS, MEMORY};
use super::nodes::{Node, NodeIndex, NodeTable};
use crate::api::error::NodeRequestError;

/// Timers that need no precision run at this interval, which adds at most 5% to a failover of half a second.
pub(super) const TICK_INTERVAL: Duration = Duration::from_millis(25);

/// What a busy computer or Wi-Fi's power saving, with one beacon per 100 ms, adds to a healthy response.
pub(super) const JITTER: Duration = Duration::from_millis(100);

/// How long a probe is unanswered before the node is silent: TCP's first retransmission after 200 ms, plus [`JITTER`].
const SILENCE_TIMEOUT: Duration = Duration::from_millis(300);

/// The same on a congested link, which loses packets: TCP's third retransmission after 1.4 s, plus [`JITTER`].
const CONGESTED_SILENCE_TIMEOUT: Duration = Duration::from_millis(1500);

impl Node {
    /// The time without a response or any other sign of life, beyond what a busy link explains.
    pub fn lateness(&self, now: MonotonicTime) -> Duration {
        let Some(asked_at) = self.contact.asked_at else { return Duration::ZERO };
        now.since(asked_at.max(self.contact.heard_at.unwrap_or(asked_at)))
            .saturating_sub(2 * self.link.longest_round_trip)
    }

    /// The size from which the node is [`Health::Failing`].
    pub fn failing_from(&self, now: MonotonicTime) -> Option<JobWork> {
        self.contact.failure.filter(|(time, _)| now.since(*time) < MEMORY).map(|(_, work)| work)
    }

    fn needs_probes(&self) -> bool {
        let is_in_doubt = self.contact.is_silent() || self.contact.silence.is_some();
        // A second probe tells a distant node from one that was paused.
        let has_slowed =
            self.contact.last_probe.is_some() && self.link.last_round_trip > self.link.current_round_trip + JITTER;
        self.contact.watchers > 0 || (self.is_listed && (is_in_doubt || has_slowed))
    }
}

impl NodeTable {
    pub fn health(&self, now: MonotonicTime, index: NodeIndex) -> Health {
        match self[index].contact.verdict {
            Health::Live if self[index].lateness(now) > self.probe_interval => Health::Late,
            verdict => verdict,
        }
    }

    /// The node's health for a new job of this size.
    pub fn health_for(&self, now: MonotonicTime, index: NodeIndex, work: JobWork) -> Health {
        match self[index].failing_from(now) {
            Some(from) if work.0 >= from.0 => self.health(now, index).max(Health::Failing),
            _ => self.health(now, index),
        }
    }

    pub fn is_congested(&self, now: MonotonicTime) -> bool {
        self.congested_at.is_some_and(|time| now.since(time) < MEMORY)
    }

    pub fn needs_ticks(&self) -> bool {
        self.all.iter().any(Node::needs_probes)
    }

    /// Records what the result of a request proves. Any response is a sign of life, including an error.
    pub fn record_result<T>(
        &mut self,
        now: MonotonicTime,
        index: NodeIndex,
        result: &Result<T, NodeRequestError>,
    ) -> Option<Health> {
        let verdict = match result {
            Err(NodeRequestError::Timeout(_) | NodeRequestError::Broken(_) | NodeRequestError::NoNode) => return None,
            Err(NodeRequestError::Connection(_)) => Health::Silent,
            _ => Health::Live,
        };
        let contact = &mut self.all[index].contact;
        (contact.heard_at, contact.silence) = (Some(now), None);
        self.has_changed |= std::mem::replace(&mut contact.verdict, verdict) != verdict;
        Some(verdict)
    }

    pub fn record_probe<T>(&mut self, now: MonotonicTime, index: NodeIndex, result: &Result<T, NodeRequestError>) {
        let (verdict, node) = (self.record_result(now, index, result), &mut self[index]);
        node.contact.is_probe_open = false;
        let Some((verdict, sent_at)) = verdict.zip(node.contact.probed_at) else { return };
        node.contact.last_probe = Some((sent_at, now.since(sent_at)));
        if verdict == Health::Live {
            node.link.record_round_trip(now, now.since(sent_at));
        }
    }

    /// Records that the node would fail jobs of at least this size.
    pub fn record_failure(&mut self, now: MonotonicTime, index: NodeIndex, from: JobWork) {
        let earlier = self[index].failing_from(now).map_or(u64::MAX, |work| work.0);
        self[index].contact.failure = Some((now, JobWork(from.0.min(earlier))));
    }

    /// Updates the verdicts, and returns the nodes to probe.
    pub fn tick(&mut self, now: MonotonicTime) -> Vec<NodeIndex> {
        // After a longer gap, the client itself was starved or suspended.
        let elapsed = now.since(std::mem::replace(&mut self.ticked_at, now)).min(JITTER);
        let is_idle = now.since(self.used_at) >= 2 * MEMORY && self.all.iter().all(|node| node.contact.watchers == 0);
        let timeout = if self.is_congested(now) { CONGESTED_SILENCE_TIMEOUT } else { SILENCE_TIMEOUT };
        let is_quiet = |node: &Node| node.contact.heard_at.is_none_or(|time| now.since(time) >= self.probe_interval);
        let witnesses: Vec<_> = self.all.iter().filter_map(|node| node.contact.last_probe).collect();
        let mut needs_witness = false;
        for node in &mut self.all {
            // Without probes, a verdict could not be corrected.
            if is_idle || !(node.is_listed || node.needs_probes()) {
                (node.contact.verdict, node.contact.silence, node.contact.last_probe) = (Health::Live, None, None);
            }
            let (starts_silence, contact) = (node.needs_probes() && is_quiet(node), &mut node.contact);
            let Some(Silence { since, observed }) = &mut contact.silence else {
                // A probe for an upload's progress may already be unanswered.
                let open_since =
                    contact.probed_at.filter(|time| contact.is_probe_open && Some(*time) > contact.heard_at);
                let observed = now.since(open_since.unwrap_or(now)).min(JITTER);
                contact.silence = starts_silence.then_some(Silence { since: now, observed });
                continue;
            };
            *observed += elapsed;
            // The node's own last probe is never a witness, because it ended before this silence began.
            let witness = witnesses.iter().filter(|(sent_at, _)| sent_at >= since).map(|(_, took)| *took).min();
            let exceeds = |limit: Duration, other| {
                *observed >= limit + HANDSHAKE_ROUND_TRIPS * node.link.current_round_trip.max(other)
            };
            let verdict = match contact.verdict {
                Health::Live if witness.is_some_and(|took| exceeds(timeout, took)) => Health::Silent,
                Health::Silent if exceeds(SILENCE_TIMEOUT + CONGESTED_SILENCE_TIMEOUT, Duration::ZERO) => Health::Lost,
                unchanged => unchanged,
            };
            self.has_changed |= std::mem::replace(&mut contact.verdict, verdict) != verdict;
            needs_witness |= verdict == Health::Live && *observed >= JITTER;
        }
        let mut probed = Vec::new();
        for (index, node) in self.all.iter_mut().enumerate() {
            let is_witness = needs_witness && (node.is_listed || node.needs_probes());
            if (is_witness || node.contact.silence.is_some()) && node.contact.start_probe(now, self.probe_interval) {
                probed.push(index);
                if is_quiet(node) {
                    node.contact.silence.get_or_insert(Silence { since: now, observed: Duration::ZERO });
                }
            }
        }
        probed
    }
}

#[cfg(test)]
mod tests;
