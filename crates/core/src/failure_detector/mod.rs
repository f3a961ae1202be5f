//! The failure detector. Tracks peer liveness from local observations: heartbeats, closed connections, refused
//! connections and Raft appends.
//!
//! The detector has two outputs. It *suspects* a peer that appears to have failed, until the peer is *trusted* again.
//! It also gives a *verdict* when an election round asks whether a peer is gone. Both may need a *probe*, which is an
//! attempt to connect to the peer's port.
//!
//! A suspicion has one of three causes: `ConnectionRefused` (a probe was refused), `Silence` (no heartbeats), or
//! `RaftSilence` (the Raft leader sends heartbeats, but no appends).
//!
//! The detector handles four situations, observed in measurements, that would mislead a simpler detector:
//!
//! - A killed process closes its connections before its listening port, so one probe is not enough.
//! - After a local process pause, all peers appear unresponsive, so a late tick raises no suspicions.
//! - A node whose Raft is hung keeps sending heartbeats, so Raft appends are monitored too.
//! - Wi-Fi links stall for longer than the timeout, so each peer's timeout adapts (`stall_history.rs`).

mod peer;
mod stall_history;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use image_cloud_protocol::election::{ElectionCause, ElectionRoundId, ProbeVerdict};
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::time::MonotonicTime;

use peer::PeerLivenessState;

/// Failure detector settings. Defaults are given in parentheses.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct FailureDetectorSettings {
    /// The configured peers. [`FailureDetectorInput::Peers`] replaces them once there is a membership.
    pub peers: Vec<NodeId>,
    /// Initial heartbeat timeout (150 ms). A node is suspected once it is exceeded on two consecutive ticks.
    pub heartbeat_timeout: Duration,
    /// Tick interval (5 ms).
    pub tick: Duration,
    /// The Raft leader is suspected after this long without an append (the leader lease, 1.2 s).
    pub lease: Duration,
    /// Number of probes of a node's port after its connection closes (4).
    pub probes: u32,
    /// Delay between probes (2 ms).
    pub probe_gap: Duration,
    /// Connect timeout for one probe (10 ms). Must be less than `verdict_timeout`, so that an unresponsive node is
    /// reported as gone in time.
    pub probe_timeout: Duration,
    /// Verdict timeout for an election round (15 ms). A node not shown to be gone by then is reported as alive.
    pub verdict_timeout: Duration,
}

impl FailureDetectorSettings {
    /// Returns the default settings, matching `config/cluster.toml`. With 24 busy threads on two cores, the longest
    /// measured heartbeat gap was 51 ms, so overload alone does not trigger the 150 ms timeout.
    pub fn new(peers: Vec<NodeId>) -> Self {
        FailureDetectorSettings {
            peers,
            heartbeat_timeout: Duration::from_millis(150),
            tick: Duration::from_millis(5),
            lease: Duration::from_millis(1_200),
            probes: 4,
            probe_gap: Duration::from_millis(2),
            probe_timeout: Duration::from_millis(10),
            verdict_timeout: Duration::from_millis(15),
        }
    }
}

/// An input to the failure detector.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum FailureDetectorInput {
    /// Timer tick.
    Tick,
    /// The caller sleeps until its next tick, which must not be mistaken for a pause.
    Sleeping { until: MonotonicTime },
    /// A heartbeat arrived.
    Heard {
        /// The sender.
        node: NodeId,
        /// By the sender's clock.
        sent_unix_ms: u64,
    },
    /// The node sends heartbeats at the reduced, *sparse* rate (`heartbeat_filter.rs`). The next one follows within
    /// `interval`.
    SparseRate { node: NodeId, interval: Duration },
    /// Sparse heartbeats end at `from`, because this node has lost the coordinator. Only followers of the same
    /// coordinator use that rate.
    FullRate { from: MonotonicTime },
    /// Names the coordinator. Other peers are not suspected before their first heartbeat, but a coordinator that is
    /// known only from another node's report may already have failed.
    Coordinator(NodeId),
    /// A peer's heartbeat connection was closed.
    Closed { node: NodeId },
    /// The result of an [`FailureDetectorEffect::Probe`].
    Probed { node: NodeId, outcome: PortProbeOutcome },
    /// A simulated failure of this node ended. Heartbeats missed during it are not evidence against the peers.
    Resumed,
    /// An election round requests a verdict on whether `node` is gone.
    VerdictRequested {
        /// The requesting round.
        round: ElectionRoundId,
        node: NodeId,
    },
    /// The membership changed; replaces the set of peers.
    Peers(BTreeSet<NodeId>),
    /// The node that must send Raft appends changed.
    Follows {
        /// The leader, if there is one.
        leader: Option<NodeId>,
    },
    /// An append arrived from the current Raft leader. Raft heartbeats count as appends.
    Appended,
}

/// The outcome of an attempt to connect to a node's port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum PortProbeOutcome {
    /// The port accepted the connection. That also happens if the node is hung, or is simulating a failure.
    Connected,
    /// Nothing is listening on the port.
    Refused,
    /// The connection attempt timed out.
    NoResponse,
}

/// A side effect requested by the failure detector.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum FailureDetectorEffect {
    /// Try to connect to the node's port and report the result as [`FailureDetectorInput::Probed`].
    Probe {
        node: NodeId,
        /// Delay before the attempt.
        delay: Duration,
        /// Connect timeout.
        timeout: Duration,
    },
    /// The node is now suspected.
    Suspected {
        node: NodeId,
        /// How the failure was detected.
        cause: ElectionCause,
    },
    /// The node is no longer suspected.
    Trusted { node: NodeId },
    /// The verdict requested by [`FailureDetectorInput::VerdictRequested`].
    Verdict {
        /// The requesting round.
        round: ElectionRoundId,
        node: NodeId,
        /// The local verdict.
        verdict: ProbeVerdict,
    },
}

/// One node's failure detector.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct FailureDetector {
    settings: FailureDetectorSettings,
    peers: BTreeMap<NodeId, PeerLivenessState>,
    append_tracker: Option<LeaderAppendTracker>,
    started_at: Option<MonotonicTime>,
    last_tick: Option<MonotonicTime>,
    /// The end of the sleep that the caller announced. No tick is due before then.
    sleeps_until: MonotonicTime,
    /// Whether the process was paused before the last tick.
    last_tick_was_late: bool,
}

/// Append tracking for the current Raft leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct LeaderAppendTracker {
    leader: NodeId,
    last_append: MonotonicTime,
    overdue_ticks: u8,
}

/// Number of consecutive overdue ticks before a node is suspected.
const OVERDUE_TICK_THRESHOLD: u8 = 2;

/// A tick implies a process pause if it is late by more than the heartbeat timeout divided by this value.
const PAUSE_THRESHOLD_DIVISOR: u32 = 3;

impl FailureDetector {
    /// Creates a failure detector with no heartbeats recorded. A peer is not suspected before its first heartbeat.
    pub fn new(settings: FailureDetectorSettings) -> Self {
        let peers = settings.peers.iter().map(|node| (*node, PeerLivenessState::default())).collect();
        FailureDetector {
            settings,
            peers,
            append_tracker: None,
            started_at: None,
            last_tick: None,
            sleeps_until: MonotonicTime::default(),
            last_tick_was_late: false,
        }
    }

    /// Processes one input at `now` and returns the effects to execute, in order. Inputs about non-peers are ignored.
    pub fn step(&mut self, now: MonotonicTime, input: FailureDetectorInput) -> Vec<FailureDetectorEffect> {
        let mut effects = Vec::new();
        self.started_at.get_or_insert(now);
        match input {
            FailureDetectorInput::Tick => self.tick(now, &mut effects),
            FailureDetectorInput::Sleeping { until } => self.sleeps_until = until,
            FailureDetectorInput::Heard { node, sent_unix_ms } => {
                self.measure_link(now, node, sent_unix_ms);
                self.handle_heartbeat(now, node, &mut effects);
            }
            FailureDetectorInput::SparseRate { node, interval } => self.expect_sparse_heartbeat(node, interval),
            FailureDetectorInput::FullRate { from } => self.expect_full_rate(from),
            FailureDetectorInput::Coordinator(node) => self.expect_heartbeats(now, node),
            FailureDetectorInput::Closed { node } => self.handle_close(node, &mut effects),
            FailureDetectorInput::Probed { node, outcome } => {
                self.handle_probe_outcome(now, node, outcome, &mut effects);
            }
            FailureDetectorInput::Resumed => self.handle_resume(now, &mut effects),
            FailureDetectorInput::VerdictRequested { round, node } => {
                self.handle_verdict_request(now, round, node, &mut effects);
            }
            FailureDetectorInput::Peers(peers) => self.replace_peers(peers),
            FailureDetectorInput::Follows { leader } => self.follow_leader(now, leader, &mut effects),
            FailureDetectorInput::Appended => self.handle_append(now, &mut effects),
        }
        effects
    }

    /// Adapts the node's timeout to a heartbeat that it sent at `sent_unix_ms`, by its own clock.
    fn measure_link(&mut self, now: MonotonicTime, node: NodeId, sent_unix_ms: u64) {
        let is_tick_late = self.is_tick_late(now);
        let Some(peer) = self.peers.get_mut(&node) else { return };
        // If this process was paused, the delay of the heartbeat says nothing about the link.
        if is_tick_late {
            peer.stalls.ignore_gap();
        }
        peer.stalls.record_heartbeat(now, sent_unix_ms, self.settings.heartbeat_timeout);
    }

    fn expect_sparse_heartbeat(&mut self, node: NodeId, interval: Duration) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.stalls.expect_sparse(interval);
        }
    }

    fn expect_full_rate(&mut self, start: MonotonicTime) {
        for peer in self.peers.values_mut() {
            let last_heartbeat = peer.last_heartbeat.unwrap_or(start);
            peer.stalls.expect_full_rate(start.since(last_heartbeat));
        }
    }

    /// Starts the timeout for a coordinator's first heartbeat.
    fn expect_heartbeats(&mut self, now: MonotonicTime, coordinator: NodeId) {
        if let Some(peer) = self.peers.get_mut(&coordinator) {
            peer.expected_since.get_or_insert(now);
        }
    }

    /// Returns the time after which a tick may have an effect, unless a message arrives first.
    pub fn deadline(&self, now: MonotonicTime) -> Option<MonotonicTime> {
        let peer_deadlines = self.peers.values().filter_map(|peer| peer.deadline(now, &self.settings));
        peer_deadlines.chain(self.append_deadline()).min()
    }

    /// Returns when the Raft leader's next append becomes overdue, unless the leader is already suspected.
    fn append_deadline(&self) -> Option<MonotonicTime> {
        let append_tracker = self.append_tracker?;
        let leader = self.peers.get(&append_tracker.leader)?;
        if leader.suspicion_cause.is_some() {
            return None;
        }
        Some(append_tracker.last_append + self.settings.lease)
    }

    /// Returns the currently suspected nodes.
    #[cfg(test)]
    pub(crate) fn suspected(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.peers.iter().filter(|(_, peer)| peer.suspicion_cause.is_some()).map(|(node, _)| *node)
    }

    /// Returns when the node's last heartbeat arrived.
    pub fn last_heard(&self, node: NodeId) -> Option<MonotonicTime> {
        self.peers.get(&node)?.last_heartbeat
    }

    /// Replaces the peer set, preserving the state of the remaining peers.
    fn replace_peers(&mut self, peers: BTreeSet<NodeId>) {
        self.peers.retain(|node, _| peers.contains(node));
        for node in peers {
            self.peers.entry(node).or_default();
        }
    }

    fn handle_heartbeat(&mut self, now: MonotonicTime, node: NodeId, effects: &mut Vec<FailureDetectorEffect>) {
        let is_append_overdue = self.is_append_overdue(now, node);
        let Some(peer) = self.peers.get_mut(&node) else { return };
        peer.record_heartbeat(now);
        let Some(cause) = peer.suspicion_cause else { return };
        if is_append_overdue {
            // A leader without a quorum stops its appends, but still sends a heartbeat every second. It must stay
            // suspected, or it would count as the coordinator again.
            peer.suspicion_cause = Some(ElectionCause::RaftSilence);
        } else if cause != ElectionCause::RaftSilence {
            // A heartbeat disproves every cause but missing appends, which `clear_raft_suspicion` handles.
            peer.suspicion_cause = None;
            effects.push(FailureDetectorEffect::Trusted { node });
        }
    }

    /// Restarts the timers of all previously seen nodes, including the Raft leader's append timer.
    fn handle_resume(&mut self, now: MonotonicTime, effects: &mut Vec<FailureDetectorEffect>) {
        let seen_peers: Vec<NodeId> =
            self.peers.iter().filter(|(_, peer)| peer.last_heartbeat.is_some()).map(|(node, _)| *node).collect();
        for peer in self.peers.values_mut() {
            peer.stalls.ignore_gap();
        }
        // Act as if each peer had just sent a heartbeat, and the leader an append.
        for node in seen_peers {
            self.handle_heartbeat(now, node, effects);
        }
        self.handle_append(now, effects);
    }

    /// Probes a peer whose connection has closed. A probe that is already in flight becomes the first of the new
    /// series.
    fn handle_close(&mut self, node: NodeId, effects: &mut Vec<FailureDetectorEffect>) {
        let attempts = self.settings.probes;
        let Some(peer) = self.peers.get_mut(&node) else { return };
        if peer.last_heartbeat.is_none() {
            return;
        }
        let is_probing = peer.probe_series.is_some();
        peer.record_close(attempts);
        if !is_probing {
            effects.push(self.probe_effect(node, Duration::ZERO));
        }
    }

    fn probe_effect(&self, node: NodeId, delay: Duration) -> FailureDetectorEffect {
        FailureDetectorEffect::Probe { node, delay, timeout: self.settings.probe_timeout }
    }

    fn handle_probe_outcome(
        &mut self,
        now: MonotonicTime,
        node: NodeId,
        outcome: PortProbeOutcome,
        effects: &mut Vec<FailureDetectorEffect>,
    ) {
        let is_heartbeat_overdue = self.is_heartbeat_overdue(now, node);
        let Some(peer) = self.peers.get_mut(&node) else { return };
        let Some(series) = &mut peer.probe_series else { return };
        series.attempts_left = series.attempts_left.saturating_sub(1);
        let can_retry = series.attempts_left > 0;

        let is_gone = match outcome {
            // A refusal proves that the process is gone, unless a newer heartbeat shows that it has restarted.
            PortProbeOutcome::Refused => !peer.has_heartbeat_since_probe(),
            // A connect timeout counts only if the heartbeats are overdue too.
            PortProbeOutcome::NoResponse => is_heartbeat_overdue,
            PortProbeOutcome::Connected => false,
        };
        if is_gone {
            // A peer that has never sent a heartbeat may not have started yet, so it is not suspected.
            let was_trusted = peer.last_heartbeat.is_some() && peer.suspicion_cause.is_none();
            if outcome == PortProbeOutcome::Refused && was_trusted {
                peer.suspicion_cause = Some(ElectionCause::ConnectionRefused);
                effects.push(FailureDetectorEffect::Suspected { node, cause: ElectionCause::ConnectionRefused });
            }
            peer.report_verdict(node, ProbeVerdict::Gone, effects);
            return;
        }

        // A killed process closes its connections before its listening port, so the next probe may be refused.
        let did_host_respond = outcome != PortProbeOutcome::NoResponse;
        if did_host_respond && can_retry {
            peer.start_next_probe();
            effects.push(self.probe_effect(node, self.settings.probe_gap));
            return;
        }

        if outcome == PortProbeOutcome::Connected {
            peer.record_open_port(now);
        }
        self.report_not_gone(now, node, effects);
    }

    /// Gives a verdict immediately if the node's heartbeats have stopped, and otherwise once its port has been probed.
    fn handle_verdict_request(
        &mut self,
        now: MonotonicTime,
        round: ElectionRoundId,
        node: NodeId,
        effects: &mut Vec<FailureDetectorEffect>,
    ) {
        let have_heartbeats_stopped = self.last_heard(node).is_some() && self.is_heartbeat_overdue(now, node);
        let is_gone = have_heartbeats_stopped && !self.was_process_paused(now);
        let Some(peer) = self.peers.get_mut(&node) else {
            // There is no evidence against a node that is not monitored.
            effects.push(FailureDetectorEffect::Verdict { round, node, verdict: ProbeVerdict::Alive });
            return;
        };
        if is_gone {
            effects.push(FailureDetectorEffect::Verdict { round, node, verdict: ProbeVerdict::Gone });
            return;
        }

        peer.add_pending_round(now, round);
        if peer.probe_series.is_some() {
            // The probes in progress will produce the verdict.
            return;
        }
        // A recent successful probe is reused, because requests can come in bursts: on a busy computer, many nodes
        // suspect the coordinator in turn, and each asks all the others.
        let probe_ttl = self.settings.lease;
        if peer.was_port_recently_open(now, probe_ttl) {
            self.report_not_gone(now, node, effects);
        } else {
            peer.start_probe_series(self.settings.probes);
            effects.push(self.probe_effect(node, Duration::ZERO));
        }
    }

    fn follow_leader(&mut self, now: MonotonicTime, leader: Option<NodeId>, effects: &mut Vec<FailureDetectorEffect>) {
        if self.append_tracker.map(|append_tracker| append_tracker.leader) != leader {
            self.clear_raft_suspicion(effects);
            self.append_tracker =
                leader.map(|leader| LeaderAppendTracker { leader, last_append: now, overdue_ticks: 0 });
        }
    }

    fn handle_append(&mut self, now: MonotonicTime, effects: &mut Vec<FailureDetectorEffect>) {
        if let Some(append_tracker) = &mut self.append_tracker {
            append_tracker.last_append = now;
            append_tracker.overdue_ticks = 0;
            // An append shows that the leader is alive, so restart the timeout for its first heartbeat.
            if let Some(peer) = self.peers.get_mut(&append_tracker.leader) {
                peer.expected_since = Some(now);
            }
        }
        self.clear_raft_suspicion(effects);
    }

    /// Clears a suspicion that was based on missing appends from the Raft leader.
    fn clear_raft_suspicion(&mut self, effects: &mut Vec<FailureDetectorEffect>) {
        let Some(node) = self.append_tracker.map(|append_tracker| append_tracker.leader) else { return };
        let Some(peer) = self.peers.get_mut(&node) else { return };
        let Some(cause) = peer.suspicion_cause else { return };
        // If the leader has never sent a heartbeat, `check_appends` reports its missing appends as `Silence`.
        let has_never_sent_heartbeat = peer.last_heartbeat.is_none();
        let is_due_to_missing_appends = cause == ElectionCause::RaftSilence || has_never_sent_heartbeat;
        if is_due_to_missing_appends {
            peer.suspicion_cause = None;
            effects.push(FailureDetectorEffect::Trusted { node });
        }
    }

    fn tick(&mut self, now: MonotonicTime, effects: &mut Vec<FailureDetectorEffect>) {
        let is_late = self.is_tick_late(now);
        self.last_tick = Some(now);
        self.last_tick_was_late = is_late;
        self.report_overdue_verdicts(now, effects);
        if is_late {
            // The pause may explain the missing heartbeats, so give the peers until the next ticks.
            self.discount_local_pause();
        } else {
            self.check_heartbeats(now, effects);
            self.check_appends(now, effects);
        }
    }

    /// Reports each node as alive that the probes have not shown to be gone within the verdict timeout.
    fn report_overdue_verdicts(&mut self, now: MonotonicTime, effects: &mut Vec<FailureDetectorEffect>) {
        let overdue = self.peers.iter().filter(|(_, peer)| peer.is_verdict_overdue(now, self.settings.verdict_timeout));
        let overdue_nodes: Vec<NodeId> = overdue.map(|(node, _)| *node).collect();
        for node in overdue_nodes {
            self.report_not_gone(now, node, effects);
        }
    }

    /// Keeps a pause of this process from counting against the peers, either as overdue ticks or as a link stall.
    fn discount_local_pause(&mut self) {
        for peer in self.peers.values_mut() {
            peer.overdue_ticks = 0;
            peer.stalls.ignore_gap();
        }
        if let Some(append_tracker) = &mut self.append_tracker {
            append_tracker.overdue_ticks = 0;
        }
    }

    /// Suspects the peers whose heartbeats are overdue.
    fn check_heartbeats(&mut self, now: MonotonicTime, effects: &mut Vec<FailureDetectorEffect>) {
        for (node, peer) in &mut self.peers {
            peer.record_tick(now, &self.settings);
            if peer.overdue_ticks >= OVERDUE_TICK_THRESHOLD && peer.is_presumed_running() {
                peer.suspicion_cause = Some(ElectionCause::Silence);
                effects.push(FailureDetectorEffect::Suspected { node: *node, cause: ElectionCause::Silence });
            }
        }
    }

    /// Suspects the Raft leader if its appends are overdue.
    fn check_appends(&mut self, now: MonotonicTime, effects: &mut Vec<FailureDetectorEffect>) {
        let Some(append_tracker) = &mut self.append_tracker else { return };
        let Some(peer) = self.peers.get_mut(&append_tracker.leader) else { return };
        let is_overdue = now.since(append_tracker.last_append) > self.settings.lease;
        append_tracker.overdue_ticks = if is_overdue { append_tracker.overdue_ticks.saturating_add(1) } else { 0 };
        if append_tracker.overdue_ticks >= OVERDUE_TICK_THRESHOLD && peer.suspicion_cause.is_none() {
            // A leader known only from the log has sent neither appends nor heartbeats, so report it as entirely
            // unresponsive.
            let cause = if peer.last_heartbeat.is_some() { ElectionCause::RaftSilence } else { ElectionCause::Silence };
            peer.suspicion_cause = Some(cause);
            effects.push(FailureDetectorEffect::Suspected { node: append_tracker.leader, cause });
        }
    }

    /// Whether the gap since the last tick is long enough to imply a process pause.
    fn is_tick_late(&self, now: MonotonicTime) -> bool {
        let Some(last_tick) = self.last_tick else { return false };
        let next_regular_tick = last_tick + self.settings.tick;
        let due = next_regular_tick.max(self.sleeps_until);
        let pause_threshold = self.settings.heartbeat_timeout / PAUSE_THRESHOLD_DIVISOR;
        now.since(due) > pause_threshold
    }

    /// Whether the process was just paused, in which case incoming messages may still be unread.
    fn was_process_paused(&self, now: MonotonicTime) -> bool {
        self.last_tick_was_late || self.is_tick_late(now)
    }

    /// Whether the node's heartbeat timeout has elapsed. For a node that has never sent a heartbeat, it is measured
    /// from local startup.
    fn is_heartbeat_overdue(&self, now: MonotonicTime, node: NodeId) -> bool {
        let base_timeout = self.settings.heartbeat_timeout;
        let timeout = self.peers.get(&node).map_or(base_timeout, |peer| peer.stalls.timeout(now, base_timeout));
        let silent_since = self.last_heard(node).or(self.started_at);
        silent_since.is_some_and(|since| now.since(since) > timeout)
    }

    /// Whether the node is the Raft leader, and has sent no append for a lease.
    fn is_append_overdue(&self, now: MonotonicTime, node: NodeId) -> bool {
        self.append_tracker.is_some_and(|append_tracker| {
            append_tracker.leader == node && now.since(append_tracker.last_append) > self.settings.lease
        })
    }

    /// Reports that the node is not gone: it is either alive or only its Raft is unresponsive.
    fn report_not_gone(&mut self, now: MonotonicTime, node: NodeId, effects: &mut Vec<FailureDetectorEffect>) {
        let verdict = if self.is_append_overdue(now, node) { ProbeVerdict::RaftSilent } else { ProbeVerdict::Alive };
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.report_verdict(node, verdict, effects);
        }
    }
}
