//! Decides when to probe a node and when it counts as silent.
//!
//! A node is probed only while a call waits for it and it shows no other sign of life. An unanswered probe alone proves
//! little, because the client's own link may be saturated. The verdict therefore needs a *witness*: another node that
//! responded to a probe sent no earlier. The timeout grows with the round trips of both nodes, and time during which
//! the client itself did not run is not counted. A congested link loses probes, so it extends the timeout.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use image_cloud_base::time::MonotonicTime;

/// The interval between ticks while the detector [is active](SilenceDetector::is_active).
pub(super) const TICK_INTERVAL: Duration = Duration::from_millis(25);

/// The most time that one tick adds to a probe's age. After a longer gap, the client was starved or suspended.
const MAX_TICK_GAP: Duration = Duration::from_millis(100);

/// How long a probe is unanswered before the other nodes are probed as witnesses.
const WITNESS_DELAY: Duration = Duration::from_millis(100);

/// How long a probe is unanswered before the node is silent, if round trips take no time.
const SILENCE_TIMEOUT: Duration = Duration::from_millis(300);

/// The same for [`Liveness::Lost`].
const LOSS_TIMEOUT: Duration = Duration::from_millis(1800);

/// The round trips added to both timeouts. A probe on a new connection needs three: TCP, TLS and HTTP.
const ROUND_TRIPS: u32 = 3;

/// What congestion adds to [`SILENCE_TIMEOUT`]. TCP repeats a lost handshake after one second.
const CONGESTION_DELAY: Duration = Duration::from_millis(1200);

/// How long the link counts as congested after the last sign of it.
const CONGESTION_TTL: Duration = Duration::from_secs(4);

/// How long after the client's last call the detector stops probing and forgets its verdicts.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// A node's base URL.
pub(crate) type NodeUrl = Arc<str>;

/// The verdict on a node, from best to worst.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Liveness {
    /// There is no evidence against the node.
    #[default]
    Live,
    /// The node refuses connections, or has been silent for about half a second. Calls prefer other nodes.
    Silent,
    /// The node has been silent for about two seconds. Calls that cannot fail over give up.
    Lost,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum DetectorInput<'a> {
    /// A call has been waiting for the node for a probe interval.
    Watch(&'a str),
    Unwatch(&'a str),
    /// A call received a response from the node, or its body is moving.
    Activity(&'a str),
    /// A call could not connect to the node.
    ConnectionFailed(&'a str),
    ProbeFinished(&'a str, ProbeOutcome),
    /// A transfer is moving, but slowly.
    Congestion,
    /// Probe the node, unless that was done within this interval.
    Poll(&'a str, Duration),
    Tick,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ProbeOutcome {
    /// Any response counts, including an error.
    Response,
    ConnectionFailed,
    NoResponse,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum DetectorEffect {
    Probe(NodeUrl),
    /// A node's [`Liveness`] has changed.
    Changed,
}

/// A probe that ended with a response or a connection error.
#[derive(Clone, Copy, Debug)]
struct FinishedProbe {
    sent_at: MonotonicTime,
    took: Duration,
}

/// A period without any sign of life.
#[derive(Clone, Copy, Debug)]
struct Silence {
    since: MonotonicTime,
    /// The part of the period during which the client was running.
    observed: Duration,
}

#[derive(Debug, Default)]
struct NodeRecord {
    /// Other nodes, e.g. the target of a redirect, are tracked only while they are watched.
    is_configured: bool,
    watchers: usize,
    liveness: Liveness,
    last_activity: Option<MonotonicTime>,
    silence: Option<Silence>,
    probe_sent_at: Option<MonotonicTime>,
    is_probe_open: bool,
    last_probe: Option<FinishedProbe>,
    /// The last two probe latencies, newest first.
    latencies: [Duration; 2],
}

impl NodeRecord {
    /// The smaller of the last two latencies, because a probe that waited out a pause says nothing about the link.
    fn round_trip(&self) -> Duration {
        self.latencies[0].min(self.latencies[1])
    }

    /// Returns whether a probe was due.
    fn start_probe(&mut self, now: MonotonicTime, interval: Duration) -> bool {
        let is_due = !self.is_probe_open && self.probe_sent_at.is_none_or(|sent_at| now.since(sent_at) >= interval);
        if is_due {
            (self.probe_sent_at, self.is_probe_open) = (Some(now), true);
        }
        is_due
    }

    fn needs_probes(&self) -> bool {
        let has_unconfirmed_latency = self.latencies[0] > self.latencies[1] + WITNESS_DELAY;
        self.watchers > 0 || self.liveness != Liveness::Live || self.silence.is_some() || has_unconfirmed_latency
    }
}

/// The liveness of all nodes, as seen by one client.
#[derive(Debug)]
pub(super) struct SilenceDetector {
    probe_interval: Duration,
    nodes: BTreeMap<NodeUrl, NodeRecord>,
    last_tick: MonotonicTime,
    last_call: MonotonicTime,
    congested_until: MonotonicTime,
}

impl SilenceDetector {
    pub fn new(configured: &[NodeUrl], probe_interval: Duration) -> Self {
        let record = |url: &NodeUrl| (url.clone(), NodeRecord { is_configured: true, ..NodeRecord::default() });
        let (last_tick, last_call, congested_until) = Default::default();
        SilenceDetector {
            probe_interval,
            nodes: configured.iter().map(record).collect(),
            last_tick,
            last_call,
            congested_until,
        }
    }

    pub fn liveness(&self, url: &str) -> Liveness {
        self.nodes.get(url).map_or(Liveness::Live, |node| node.liveness)
    }

    /// The time of the node's last sign of life.
    pub fn last_activity(&self, url: &str) -> MonotonicTime {
        self.nodes.get(url).and_then(|node| node.last_activity).unwrap_or_default()
    }

    /// The longest round trip to a live node.
    pub fn round_trip(&self) -> Duration {
        self.nodes
            .values()
            .filter(|node| node.liveness == Liveness::Live)
            .map(NodeRecord::round_trip)
            .max()
            .unwrap_or_default()
    }

    pub fn is_congested(&self, now: MonotonicTime) -> bool {
        now < self.congested_until
    }

    /// Whether the detector needs ticks.
    pub fn is_active(&self) -> bool {
        self.nodes.values().any(NodeRecord::needs_probes)
    }

    pub fn step(&mut self, now: MonotonicTime, input: DetectorInput<'_>) -> Vec<DetectorEffect> {
        if !matches!(input, DetectorInput::Tick | DetectorInput::ProbeFinished(..)) {
            self.last_call = now;
        }
        match input {
            DetectorInput::Watch(url) => {
                self.nodes.entry(url.into()).or_default().watchers += 1;
                Vec::new()
            }
            DetectorInput::Unwatch(url) => {
                if let Some(node) = self.nodes.get_mut(url) {
                    node.watchers = node.watchers.saturating_sub(1);
                    if node.watchers == 0 && !node.is_configured {
                        self.nodes.remove(url);
                    }
                }
                Vec::new()
            }
            DetectorInput::Activity(url) => self.end_silence(now, url, Liveness::Live),
            DetectorInput::ConnectionFailed(url) => self.end_silence(now, url, Liveness::Silent),
            DetectorInput::ProbeFinished(url, outcome) => self.finish_probe(now, url, outcome),
            DetectorInput::Congestion => {
                self.congested_until = now + CONGESTION_TTL;
                Vec::new()
            }
            DetectorInput::Poll(url, interval) => {
                let is_sent = self.nodes.get_mut(url).is_some_and(|node| node.start_probe(now, interval));
                is_sent.then(|| DetectorEffect::Probe(url.into())).into_iter().collect()
            }
            DetectorInput::Tick => self.tick(now),
        }
    }

    fn end_silence(&mut self, now: MonotonicTime, url: &str, liveness: Liveness) -> Vec<DetectorEffect> {
        let Some(node) = self.nodes.get_mut(url) else { return Vec::new() };
        (node.last_activity, node.silence) = (Some(now), None);
        let has_changed = std::mem::replace(&mut node.liveness, liveness) != liveness;
        has_changed.then_some(DetectorEffect::Changed).into_iter().collect()
    }

    fn finish_probe(&mut self, now: MonotonicTime, url: &str, outcome: ProbeOutcome) -> Vec<DetectorEffect> {
        let Some(node) = self.nodes.get_mut(url) else { return Vec::new() };
        node.is_probe_open = false;
        let Some(sent_at) = node.probe_sent_at.filter(|_| outcome != ProbeOutcome::NoResponse) else {
            return Vec::new();
        };
        let took = now.since(sent_at);
        node.last_probe = Some(FinishedProbe { sent_at, took });
        if outcome == ProbeOutcome::ConnectionFailed {
            return self.end_silence(now, url, Liveness::Silent);
        }
        node.latencies = [took, node.latencies[0]];
        self.end_silence(now, url, Liveness::Live)
    }

    fn tick(&mut self, now: MonotonicTime) -> Vec<DetectorEffect> {
        let elapsed = now.since(std::mem::replace(&mut self.last_tick, now)).min(MAX_TICK_GAP);
        if now.since(self.last_call) >= IDLE_TIMEOUT && self.nodes.values().all(|node| node.watchers == 0) {
            for node in self.nodes.values_mut() {
                (node.liveness, node.silence, node.latencies) = (Liveness::Live, None, [node.round_trip(); 2]);
            }
            return vec![DetectorEffect::Changed];
        }
        let is_due = |last: Option<MonotonicTime>| last.is_none_or(|last| now.since(last) >= self.probe_interval);
        let witnesses: Vec<FinishedProbe> = self.nodes.values().filter_map(|node| node.last_probe).collect();
        let mut effects = Vec::new();
        let mut needs_witness = false;
        let delay = if self.is_congested(now) { CONGESTION_DELAY } else { Duration::ZERO };
        for node in self.nodes.values_mut() {
            let Some(silence) = &mut node.silence else {
                if node.needs_probes() && is_due(node.last_activity) {
                    // A probe for an upload's progress may already be unanswered.
                    let open_since = node
                        .probe_sent_at
                        .filter(|sent_at| node.is_probe_open && Some(*sent_at) > node.last_activity)
                        .unwrap_or(now);
                    node.silence = Some(Silence { since: now, observed: now.since(open_since).min(MAX_TICK_GAP) });
                }
                continue;
            };
            silence.observed += elapsed;
            let Silence { since, observed } = *silence;
            // The node's own last probe is never a witness, because it ended before this silence began.
            let witness = witnesses.iter().filter(|probe| probe.sent_at >= since).map(|probe| probe.took).min();
            let exceeds = |timeout: Duration, other| observed >= timeout + ROUND_TRIPS * node.round_trip().max(other);
            let verdict = match node.liveness {
                Liveness::Live if witness.is_some_and(|took| exceeds(SILENCE_TIMEOUT + delay, took)) => {
                    Liveness::Silent
                }
                Liveness::Silent if exceeds(LOSS_TIMEOUT, Duration::ZERO) => Liveness::Lost,
                unchanged => unchanged,
            };
            if std::mem::replace(&mut node.liveness, verdict) != verdict {
                effects.push(DetectorEffect::Changed);
            }
            needs_witness |= verdict == Liveness::Live && observed >= WITNESS_DELAY;
        }
        for (url, node) in &mut self.nodes {
            if (needs_witness || node.silence.is_some()) && node.start_probe(now, self.probe_interval) {
                effects.push(DetectorEffect::Probe(url.clone()));
                if node.silence.is_none() && is_due(node.last_activity) {
                    node.silence = Some(Silence { since: now, observed: Duration::ZERO });
                }
            }
        }
        effects
    }
}

#[cfg(test)]
mod tests;
