//! Per-peer state of the failure detector: the peer's heartbeats, the probes of its port, and the election rounds that
//! wait for a verdict on whether it is gone.
//!
//! A *probe* is an attempt to connect to the port. Probes run in a *series*, because a killed process closes its port
//! slightly after its connections.

use std::collections::BTreeMap;
use std::time::Duration;

use image_cloud_protocol::election::{ElectionCause, ElectionRoundId, ProbeVerdict};
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::time::MonotonicTime;

use super::stall_history::StallHistory;
use super::{FailureDetectorEffect, FailureDetectorSettings, OVERDUE_TICK_THRESHOLD};

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct PeerLivenessState {
    /// When the last heartbeat arrived, or `None` before the first.
    pub last_heartbeat: Option<MonotonicTime>,
    /// When the peer became known as the coordinator, or last sent an append. Until its first heartbeat arrives, the
    /// timeout runs from this time.
    pub expected_since: Option<MonotonicTime>,
    /// Adapts the heartbeat timeout to the delays seen on the peer's link.
    pub stalls: StallHistory,
    /// Number of consecutive ticks on which the heartbeat was overdue.
    pub overdue_ticks: u8,
    /// `None` while the peer is trusted.
    pub suspicion_cause: Option<ElectionCause>,
    pub probe_series: Option<PortProbeSeries>,
    /// The state of the connection that carries the heartbeats.
    connection: PeerConnectionState,
    /// When a probe last connected, unless the heartbeat connection has closed since.
    port_open_at: Option<MonotonicTime>,
    /// Rounds waiting for a verdict on this peer, by initiator. Only each initiator's latest round is kept.
    pending_rounds: BTreeMap<NodeId, PendingRound>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct PendingRound {
    round: ElectionRoundId,
    requested_at: MonotonicTime,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum PeerConnectionState {
    #[default]
    Open,
    Closed,
}

/// An in-progress series of probes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct PortProbeSeries {
    /// Remaining probes, including the current one.
    pub attempts_left: u32,
    has_heartbeat_since_probe: bool,
}

impl PeerLivenessState {
    pub fn record_heartbeat(&mut self, now: MonotonicTime) {
        self.last_heartbeat = Some(now);
        self.connection = PeerConnectionState::Open;
        if let Some(probe_series) = &mut self.probe_series {
            probe_series.has_heartbeat_since_probe = true;
        }
    }

    /// Records that the connection closed and starts a new probe series, replacing any in progress.
    pub fn record_close(&mut self, attempts: u32) {
        self.connection = PeerConnectionState::Closed;
        self.port_open_at = None;
        self.probe_series = Some(PortProbeSeries { attempts_left: attempts, has_heartbeat_since_probe: false });
    }

    /// Records that the last probe of a series has connected. The result is kept for reuse only while a heartbeat
    /// connection is open. Without that connection, this node would not notice if the peer exited.
    pub fn record_open_port(&mut self, now: MonotonicTime) {
        let is_connected = self.last_heartbeat.is_some() && self.connection == PeerConnectionState::Open;
        self.port_open_at = is_connected.then_some(now);
    }

    /// Whether a probe has connected within `ttl`. Its result still holds: if the port had closed since, the heartbeat
    /// connection would have closed too, which clears `port_open_at`.
    pub fn was_port_recently_open(&self, now: MonotonicTime, ttl: Duration) -> bool {
        self.port_open_at.is_some_and(|port_open_at| now.since(port_open_at) < ttl)
    }

    /// Registers a round as waiting for a verdict.
    pub fn add_pending_round(&mut self, now: MonotonicTime, round: ElectionRoundId) {
        self.pending_rounds.insert(round.caller, PendingRound { round, requested_at: now });
    }

    /// Starts a series of up to `attempts` probes for a verdict.
    pub fn start_probe_series(&mut self, attempts: u32) {
        // One probe is enough while the connection is open. If the peer dies now, the connection closes, which starts
        // a new series.
        let attempts_left = if self.connection == PeerConnectionState::Closed { attempts } else { 1 };
        self.probe_series = Some(PortProbeSeries { attempts_left, has_heartbeat_since_probe: false });
    }

    /// Whether any round has waited at least `timeout` for a verdict.
    pub fn is_verdict_overdue(&self, now: MonotonicTime, timeout: Duration) -> bool {
        self.pending_rounds.values().any(|pending| now.since(pending.requested_at) >= timeout)
    }

    /// Records that the next probe of the series starts, so earlier heartbeats no longer override its outcome.
    pub fn start_next_probe(&mut self) {
        if let Some(probe_series) = &mut self.probe_series {
            probe_series.has_heartbeat_since_probe = false;
        }
    }

    /// Whether a heartbeat arrived after the current probe started. It overrides a refused connection, because the node
    /// may have just restarted.
    pub fn has_heartbeat_since_probe(&self) -> bool {
        self.probe_series.is_some_and(|probe_series| probe_series.has_heartbeat_since_probe)
    }

    /// Ends the probe series and reports the verdict to all waiting rounds.
    pub fn report_verdict(&mut self, node: NodeId, verdict: ProbeVerdict, effects: &mut Vec<FailureDetectorEffect>) {
        self.probe_series = None;
        for pending in self.pending_rounds.values() {
            effects.push(FailureDetectorEffect::Verdict { round: pending.round, node, verdict });
        }
        self.pending_rounds.clear();
    }

    /// Whether the peer's process counts as running: the peer is trusted, or only its Raft appends are missing.
    pub fn is_presumed_running(&self) -> bool {
        matches!(self.suspicion_cause, None | Some(ElectionCause::RaftSilence))
    }

    /// Returns the earliest time at which a pending verdict is due or the peer's heartbeat becomes overdue.
    pub fn deadline(&self, now: MonotonicTime, settings: &FailureDetectorSettings) -> Option<MonotonicTime> {
        let heartbeat_deadline = if self.is_presumed_running() { self.heartbeat_deadline(now, settings) } else { None };
        let verdict_deadlines =
            self.pending_rounds.values().map(|pending| pending.requested_at + settings.verdict_timeout);
        verdict_deadlines.chain(heartbeat_deadline).min()
    }

    fn heartbeat_deadline(&self, now: MonotonicTime, settings: &FailureDetectorSettings) -> Option<MonotonicTime> {
        match self.last_heartbeat {
            Some(last_heartbeat) => Some(last_heartbeat + self.stalls.timeout(now, settings.heartbeat_timeout)),
            None => {
                // The peer has to connect before its first heartbeat, so it gets at least one Raft leader lease.
                let first_heartbeat_timeout = settings.heartbeat_timeout.max(settings.lease);
                self.expected_since.map(|since| since + first_heartbeat_timeout)
            }
        }
    }

    /// Updates the number of consecutive ticks on which the heartbeat was overdue.
    pub fn record_tick(&mut self, now: MonotonicTime, settings: &FailureDetectorSettings) {
        let is_overdue = self.heartbeat_deadline(now, settings).is_some_and(|deadline| now > deadline);
        if is_overdue {
            self.overdue_ticks = self.overdue_ticks.saturating_add(1).min(OVERDUE_TICK_THRESHOLD);
        } else {
            self.overdue_ticks = 0;
        }
    }
}
