//! Decides how healthy a node is, and when to send it a *probe*: a small request that checks whether it responds.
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
//! that responded to a probe that was sent during the silence.
//!
//! A [`Silence`] is only a period without signs of life. The node's stored *verdict* stays `Live` until a witnessed
//! silence is long enough for `Silent`, and later for `Lost`. `Late` and `Failing` are computed on demand.

use std::time::Duration;

use image_cloud_protocol::load::JobWork;
use image_cloud_protocol::time::MonotonicTime;

use super::contact::{CompletedProbe, Health, JobFailure, Silence};
use super::link::HANDSHAKE_ROUND_TRIPS;
use super::nodes::{Node, NodeIndex, NodeTable};
use crate::api::error::NodeRequestError;

/// Timers that need no precision run at this interval, which adds at most 5% to a failover of half a second.
pub(super) const TICK_INTERVAL: Duration = Duration::from_millis(25);

/// What a busy computer or Wi-Fi's power saving, with one beacon per 100 ms, adds to a healthy response.
pub(super) const JITTER: Duration = Duration::from_millis(100);

/// How long a probe is unanswered before the node is silent: TCP's first retransmission after 200 ms, plus [`JITTER`].
const SILENCE_TIMEOUT: Duration = Duration::from_millis(300);

/// The silence timeout on a congested link, which loses packets: TCP's third retransmission after 1.4 s, plus
/// [`JITTER`].
const CONGESTED_SILENCE_TIMEOUT: Duration = Duration::from_millis(1500);

/// How long a probe is unanswered before the node is lost, which leaves a node on a congested link one more chance.
const LOSS_TIMEOUT: Duration = CONGESTED_SILENCE_TIMEOUT.saturating_add(SILENCE_TIMEOUT);

/// How long evidence against a node or the link stays valid. A recovered node should get its share of the jobs again
/// within 10 s, and this is half of that.
pub(super) const EVIDENCE_TTL: Duration = Duration::from_secs(5);

/// A client that is unused for twice the [`EVIDENCE_TTL`] stops probing, and forgets its verdicts.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

impl Node {
    /// How long the node has shown no sign of life since it was asked for its load, minus two round trips, which a busy
    /// link explains. It is zero if no such request is open.
    pub fn lateness(&self, now: MonotonicTime) -> Duration {
        let Some(announcement_sent_at) = self.contact.announcement_sent_at else { return Duration::ZERO };
        let quiet_since = match self.contact.last_contact_at {
            Some(last_contact_at) => announcement_sent_at.max(last_contact_at),
            None => announcement_sent_at,
        };
        now.since(quiet_since).saturating_sub(2 * self.link.longest_round_trip)
    }

    /// The smallest job size for which the node is [`Health::Failing`].
    pub fn min_failing_work(&self, now: MonotonicTime) -> Option<JobWork> {
        let failure = self.contact.last_job_failure?;
        if now.since(failure.at) < EVIDENCE_TTL { Some(failure.min_work) } else { None }
    }

    /// Returns the silence that begins now, if any.
    fn new_silence(&self, now: MonotonicTime, probe_interval: Duration) -> Option<Silence> {
        let contact = &self.contact;
        if !self.needs_probes() || !contact.is_quiet(now, probe_interval) {
            return None;
        }
        // A probe for an upload's progress may already be unanswered. Part of that wait counts toward the silence.
        Some(Silence { since: now, observed: self.unanswered_probe_age(now).min(JITTER) })
    }

    /// The age of the open probe. It is zero if none is open, or if the node has since shown another sign of life.
    fn unanswered_probe_age(&self, now: MonotonicTime) -> Duration {
        if !self.contact.is_probe_open {
            return Duration::ZERO;
        }
        let Some(sent_at) = self.contact.probed_at else { return Duration::ZERO };
        let has_responded_since = self.contact.last_contact_at.is_some_and(|time| time >= sent_at);
        if has_responded_since { Duration::ZERO } else { now.since(sent_at) }
    }

    fn forget_verdict(&mut self) {
        self.contact.verdict = Health::Live;
        self.contact.silence = None;
        self.contact.last_probe = None;
    }

    /// Whether the client may probe the node, if only as a witness.
    fn may_be_probed(&self) -> bool {
        self.is_listed || self.needs_probes()
    }

    fn needs_probes(&self) -> bool {
        if self.contact.is_watched() {
            return true;
        }
        let has_bad_verdict = self.contact.is_silent();
        let lacks_signs_of_life = self.contact.silence.is_some();
        // After one slow response, a second probe shows whether the node is distant or was only paused.
        let shorter_of_last_two = self.link.current_round_trip;
        let is_slower_than_previous = self.link.last_round_trip > shorter_of_last_two + JITTER;
        let has_slowed = self.contact.last_probe.is_some() && is_slower_than_previous;
        self.is_listed && (has_bad_verdict || lacks_signs_of_life || has_slowed)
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
        match self[index].min_failing_work(now) {
            Some(min_work) if work.0 >= min_work.0 => self.health(now, index).max(Health::Failing),
            _ => self.health(now, index),
        }
    }

    pub fn is_congested(&self, now: MonotonicTime) -> bool {
        self.congested_at.is_some_and(|time| now.since(time) < EVIDENCE_TTL)
    }

    pub fn are_all_silent(&self) -> bool {
        self.listed().all(|(_, node)| node.contact.is_silent())
    }

    pub fn needs_ticks(&self) -> bool {
        self.all.iter().any(Node::needs_probes)
    }

    /// Records what the result of a request proves. Any response from this cluster is a sign of life, even an error.
    /// Returns the new verdict, or `None` if the result proves nothing.
    pub fn record_result<T>(
        &mut self,
        now: MonotonicTime,
        index: NodeIndex,
        result: &Result<T, NodeRequestError>,
    ) -> Option<Health> {
        let verdict = match result {
            // These errors may be due to the client's own link.
            Err(NodeRequestError::Timeout(_) | NodeRequestError::Broken(_) | NodeRequestError::NoNode) => return None,
            Err(error) if error.is_unreachable() => Health::Silent,
            _ => Health::Live,
        };
        // A `Silence` is timed only to reach a verdict. A refused connection gives the verdict `Silent` immediately, so
        // it stops that timing, just as a response does.
        let contact = &mut self.all[index].contact;
        contact.last_contact_at = Some(now);
        contact.silence = None;
        self.set_verdict(index, verdict);
        Some(verdict)
    }

    pub fn record_probe<T>(&mut self, now: MonotonicTime, index: NodeIndex, result: &Result<T, NodeRequestError>) {
        let verdict = self.record_result(now, index, result);
        let node = &mut self[index];
        node.contact.is_probe_open = false;
        let Some(verdict) = verdict else { return };
        let Some(sent_at) = node.contact.probed_at else { return };
        let took = now.since(sent_at);
        node.contact.last_probe = Some(CompletedProbe { sent_at, took });
        if verdict == Health::Live {
            node.link.record_round_trip(now, took);
        }
    }

    /// Records that the node would fail jobs of at least this size.
    pub fn record_failure(&mut self, now: MonotonicTime, index: NodeIndex, work: JobWork) {
        let min_work = match self[index].min_failing_work(now) {
            Some(earlier) => JobWork(work.0.min(earlier.0)),
            None => work,
        };
        self[index].contact.last_job_failure = Some(JobFailure { at: now, min_work });
    }

    /// Updates the verdicts, and returns the nodes to probe.
    pub fn tick(&mut self, now: MonotonicTime) -> Vec<NodeIndex> {
        // A long gap between ticks means that the client was starved or suspended. That is not the nodes' fault, so
        // each tick adds at most `JITTER` to a silence.
        let elapsed = now.since(self.ticked_at).min(JITTER);
        self.ticked_at = now;
        let is_unused = now.since(self.used_at) >= IDLE_TIMEOUT;
        let is_client_idle = is_unused && !self.all.iter().any(|node| node.contact.is_watched());
        let last_probes: Vec<_> = self.all.iter().filter_map(|node| node.contact.last_probe).collect();

        let mut needs_witness = false;
        for index in 0..self.all.len() {
            let node = &mut self.all[index];
            // Forget the verdict on a node that is no longer probed, because nothing could correct that verdict.
            if is_client_idle || !node.may_be_probed() {
                node.forget_verdict();
            }
            match node.contact.silence {
                None => node.contact.silence = node.new_silence(now, self.probe_interval),
                Some(previous) => {
                    let silence = Silence { since: previous.since, observed: previous.observed + elapsed };
                    node.contact.silence = Some(silence);
                    let verdict = self.judge(now, &self[index], silence, &last_probes);
                    self.set_verdict(index, verdict);
                    // The silence is longer than jitter explains, but unproven. Probe the other nodes as witnesses.
                    if verdict == Health::Live && silence.observed >= JITTER {
                        needs_witness = true;
                    }
                }
            }
        }
        self.start_probes(now, needs_witness)
    }

    /// Returns the verdict on a node without signs of life, given each node's last probe.
    fn judge(&self, now: MonotonicTime, node: &Node, silence: Silence, last_probes: &[CompletedProbe]) -> Health {
        let round_trip = node.link.current_round_trip;
        match node.contact.verdict {
            Health::Live => {
                // The node's own last probe is never a witness, because it ended before this silence began.
                let witnesses = last_probes.iter().filter(|probe| probe.sent_at >= silence.since);
                let Some(witness_round_trip) = witnesses.map(|probe| probe.took).min() else { return Health::Live };
                let timeout = if self.is_congested(now) { CONGESTED_SILENCE_TIMEOUT } else { SILENCE_TIMEOUT };
                // The probe may need a new connection, so allow time for a handshake. If even the fastest witness was
                // slow, the client's own link is slow, and the handshake is allowed that round trip.
                let handshake = HANDSHAKE_ROUND_TRIPS * round_trip.max(witness_round_trip);
                if silence.observed >= timeout + handshake { Health::Silent } else { Health::Live }
            }
            Health::Silent => {
                let handshake = HANDSHAKE_ROUND_TRIPS * round_trip;
                if silence.observed >= LOSS_TIMEOUT + handshake { Health::Lost } else { Health::Silent }
            }
            unchanged => unchanged,
        }
    }

    fn set_verdict(&mut self, index: NodeIndex, verdict: Health) {
        debug_assert!(!matches!(verdict, Health::Late | Health::Failing), "these verdicts are derived, not stored");
        if self[index].contact.verdict != verdict {
            self[index].contact.verdict = verdict;
            self.has_verdict_changed = true;
        }
    }

    /// Marks the probes that are due as sent, and returns their nodes.
    fn start_probes(&mut self, now: MonotonicTime, needs_witness: bool) -> Vec<NodeIndex> {
        let mut probed = Vec::new();
        for (index, node) in self.all.iter_mut().enumerate() {
            let is_witness = needs_witness && node.may_be_probed();
            let contact = &mut node.contact;
            let wants_probe = is_witness || contact.silence.is_some();
            if wants_probe && contact.is_probe_due(now, self.probe_interval) {
                contact.start_probe(now);
                probed.push(index);
                // A witness may be down too, so start timing its silence.
                if contact.silence.is_none() && contact.is_quiet(now, self.probe_interval) {
                    contact.silence = Some(Silence { since: now, observed: Duration::ZERO });
                }
            }
        }
        probed
    }
}

#[cfg(test)]
mod tests;
