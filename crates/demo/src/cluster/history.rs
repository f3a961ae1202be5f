//! Records what the nodes reported and when they did not respond, without any I/O.
//!
//! A period in which a node does not respond to the load generator is a *silence*. The node may be down, or only
//! unreachable from here. The history collects evidence on which it was: refused connections, restarts, and the
//! heartbeats that the node's peers still receive from it. The analysis draws the conclusions after the run.
//!
//! Times are milliseconds on the run's clock, which starts at the load generator's Unix time and then advances
//! monotonically.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use image_cloud_client::api::node_poll::ClockedStatus;
use image_cloud_client::api::{NodeStatusResult, confirmed_coordinator};
use image_cloud_protocol::election::ElectionResult;
use image_cloud_protocol::event::{NodeEvent, NodeEventKind};
use image_cloud_protocol::id::{NodeId, Term};
use image_cloud_protocol::reported_settings::ReportedSettings;
use image_cloud_protocol::status::{ElectedCoordinator, NodeState, NodeStatus, PeerStatus};
use serde::{Deserialize, Serialize};

use super::clock_offset::{Exchange, NodeClock, OffsetBounds};
use super::members::Members;
use super::node_load::{NodeLoadHistory, NodeLoadRecorder};
use super::node_stats::{NodeConditions, NodeMeter, NodeReportRow};
use super::recent_events::RecentEvents;
use super::usage::ClusterUsage;

/// Maximum number of events, and of silences, that are retained.
const MAX_RECORDS: usize = 50_000;
/// A shorter silence is retained only if the node was down or refused connections.
const MIN_RETAINED_SILENCE_MS: u64 = 1000;
/// Heartbeats in this first part of a silence do not show that the node kept running.
const HEARTBEAT_GRACE_MS: u64 = MIN_RETAINED_SILENCE_MS;
/// An event's time is unreliable if it needs a larger correction than this. Smaller ones are normal on a slow link,
/// which leaves the offset of a clock uncertain.
const MAX_CORRECTION_MS: u64 = 3000;
/// A node counts as running while its heartbeats are no further apart than this.
pub(crate) const MAX_HEARTBEAT_GAP_MS: u64 = 1500;
/// The sequence number of an event that the demo records on behalf of a node.
const SYNTHETIC_SEQ: u64 = 0;
/// The default value of `NodeHistory::last_heartbeat_ms`, before any peer has reported on the node.
const NO_HEARTBEAT: u64 = 0;

/// Everything that the load generator has learned about a cluster.
#[derive(Debug, Default)]
pub(crate) struct ClusterHistory {
    nodes: BTreeMap<NodeId, NodeHistory>,
    events: Vec<NodeEvent>,
    pub recent_events: RecentEvents,
    /// The terms whose coordinator is named in `events`.
    known_terms: BTreeSet<Term>,
    silences: Vec<Silence>,
    has_lost_records: bool,
    /// When the load test started, if it has.
    load_start_ms: Option<u64>,
    node_load: NodeLoadRecorder,
    usage: ClusterUsage,
}

impl ClusterHistory {
    /// Records that a query that was sent at `sent_ms` has failed or is overdue.
    pub fn record_miss(&mut self, node: NodeId, address: &str, sent_ms: u64, was_refused: bool) {
        let history = self.nodes.entry(node).or_default();
        if history.address.is_empty() {
            address.clone_into(&mut history.address);
        }
        history.has_missed_query = true;

        // The poller also tries addresses that peers advertise. Those may never have worked from this computer, so only
        // a refusal at the node's known address suggests that it is down.
        let is_known_address = history.address == address;
        let silence = history.ensure_silence(node, sent_ms);
        if was_refused && is_known_address {
            silence.was_refused = true;
        }
    }

    /// Records that a node has accepted a command to fail.
    pub fn record_injection(&mut self, node: NodeId, at_ms: u64) {
        let history = self.nodes.entry(node).or_default();
        let silence = history.ensure_silence(node, at_ms);
        silence.is_down = true;
        history.failure_injected_ms = at_ms;
    }

    /// Records a node's status, including what it says about its peers' heartbeats.
    pub fn record_status(&mut self, address: &str, response: ClockedStatus, exchange: Exchange) {
        let ClockedStatus { status, clock, counters, settings } = response;
        let Exchange { sent_ms, received_ms } = exchange;
        let node = status.node;

        // Only an Active node's reports count, because one that has just come back has received no heartbeats yet.
        if status.state == NodeState::Active {
            for peer in &status.peers {
                let peer_history = self.nodes.entry(peer.node).or_default();
                peer_history.record_heartbeat(sent_ms, peer.last_seen_ms, &status);
            }
        }
        if let Some(start_ms) = self.load_start_ms {
            let elapsed = Duration::from_millis(received_ms.saturating_sub(start_ms));
            self.node_load.record(elapsed, node, status.load);
        }

        let history = self.nodes.entry(node).or_default();
        let has_restarted = history.has_restarted(&status, sent_ms);
        // A restart is recorded as a silence even if it was so quick that the node missed no query.
        if has_restarted {
            let silence = history.ensure_silence(node, sent_ms);
            silence.restarted_ms = Some(received_ms.saturating_sub(status.uptime_ms));
        }
        if let Some(clock) = clock {
            history.clock_offset = Some(OffsetBounds::narrow(history.clock_offset, exchange, clock));
        }

        // A node in standby reports no settings, so keep those with which it ran.
        if let Some(settings) = settings {
            history.settings = settings;
        }

        self.usage.record(received_ms, &status, counters, has_restarted);
        // The counters of a new process start at zero, so they need no baseline.
        let baseline = if has_restarted {
            None
        } else if let Some(last) = &history.last_received {
            Some(&last.status)
        } else {
            // A node's first status is its own baseline, so that earlier work is not counted.
            Some(&status)
        };
        history.meter.add(baseline, &status);

        address.clone_into(&mut history.address);
        history.last_received = Some(ReceivedStatus { status, received_ms });
        self.end_silence(node, exchange);
    }

    /// Ends a node's silence because it has responded, and notes when it is Active again.
    fn end_silence(&mut self, node: NodeId, Exchange { sent_ms, received_ms }: Exchange) {
        let history = self.nodes.entry(node).or_default();
        // The response to a query from before an injected failure does not show that the node has recovered.
        if sent_ms <= history.failure_injected_ms {
            return;
        }

        if let Some(silence) = &mut history.current_silence {
            silence.until_ms = Some(received_ms);
        }
        if let Some(silence) = history.silence_to_retain(received_ms) {
            let index = self.silences.len();
            history.recovering_silence_index = Some(index);
            if index < MAX_RECORDS {
                self.silences.push(silence);
            } else {
                self.has_lost_records = true;
            }
        }
        history.current_silence = None;
        history.unconfirmed_gap = None;
        history.has_missed_query = false;
        history.last_answered_query_ms = Some(sent_ms);

        // A node responds while it is still recovering, so it may become Active several polls after its silence ended.
        if history.reachable_state() == Some(NodeState::Active)
            && let Some(index) = history.recovering_silence_index
        {
            history.recovering_silence_index = None;
            // The silence is missing if the list was already full.
            if let Some(silence) = self.silences.get_mut(index) {
                silence.active_ms = Some(received_ms);
            }
        }
    }

    /// Returns the event after which to continue reading a node's events.
    pub fn last_event(&self, node: NodeId) -> Option<NodeEvent> {
        self.nodes.get(&node)?.last_event.clone()
    }

    /// Records a node's new events, and converts their times to the run's clock.
    pub fn record_events(&mut self, node: NodeId, events: &mut [NodeEvent], exchange: Exchange) {
        let history = self.nodes.entry(node).or_default();
        // A node numbers its events consecutively, so a skipped number means that events were lost.
        if let Some(previous) = &history.last_event
            && let Some(first) = events.first()
            && first.seq > previous.seq + 1
        {
            self.has_lost_records = true;
        }
        if let Some(last) = events.last() {
            history.last_event = Some(last.clone());
        }

        self.convert_event_times(node, events, exchange);
        for event in events {
            self.add_event(event.clone());
        }
        self.end_silence(node, exchange);
        self.add_missing_coordinator_event(node);
    }

    /// Converts the times of a node's new events from its own clock to the run's clock, and marks the events as read.
    fn convert_event_times(&mut self, node: NodeId, events: &mut [NodeEvent], exchange: Exchange) {
        let history = self.nodes.entry(node).or_default();
        let offset_ms = history.clock_offset.map_or(0, |bounds| bounds.estimate(node).offset_ms);
        for event in events {
            let estimated_ms = event.at_unix_ms.saturating_add_signed(offset_ms.saturating_neg());
            // Whatever the clocks say, the event happened after everything that was read earlier, and before this
            // response arrived.
            let after_earlier_events_ms = estimated_ms.max(history.events_read_until_ms);
            let corrected_ms = after_earlier_events_ms.min(exchange.received_ms);
            event.at_unix_ms = corrected_ms;
            history.events_read_until_ms = corrected_ms;

            // A large correction means that a clock was set or a computer slept, so the event's time is lost.
            let is_time_lost = estimated_ms.abs_diff(corrected_ms) > MAX_CORRECTION_MS;
            let latest_ms = estimated_ms.max(corrected_ms);
            let may_be_during_load = self.load_start_ms.is_some_and(|start_ms| latest_ms > start_ms);
            if is_time_lost && may_be_during_load {
                self.has_lost_records = true;
            }
        }
        history.events_read_until_ms = history.events_read_until_ms.max(exchange.sent_ms);
    }

    /// Adds an event for the coordinator in a node's last status, if no event names that coordinator. This happens
    /// because a node retains only its recent events.
    fn add_missing_coordinator_event(&mut self, node: NodeId) {
        if let Some(history) = self.nodes.get(&node)
            && let Some(last) = &history.last_received
            && let Some(coordinator) = last.status.coordinator
            && !self.known_terms.contains(&coordinator.term)
        {
            self.add_event_for(node, last.received_ms, NodeEventKind::CoordinatorKnown { coordinator });
        }
    }

    fn add_event(&mut self, event: NodeEvent) {
        if let Some(coordinator) = confirmed_by(&event) {
            self.known_terms.insert(coordinator.term);
        }
        self.recent_events.push(event.clone());
        if self.events.len() < MAX_RECORDS {
            self.events.push(event);
        } else {
            self.has_lost_records = true;
        }
    }

    /// Records and returns an event on behalf of a node that has responded before.
    pub fn add_event_for(&mut self, node: NodeId, at_ms: u64, what: NodeEventKind) -> Option<NodeEvent> {
        let status = self.nodes.get(&node)?.last_status()?;
        let state = match what {
            NodeEventKind::StateChanged { to, .. } => to,
            _ => status.state,
        };
        let event = NodeEvent { seq: SYNTHETIC_SEQ, at_unix_ms: at_ms, node, term: status.term, state, what };
        self.add_event(event.clone());
        Some(event)
    }

    /// Returns the coordinators during the load that have no `Elected` event, which is a winner's own report of its
    /// election. Each comes with the earliest event that names it.
    pub fn unreported_elections(&self) -> BTreeMap<ElectedCoordinator, NodeEvent> {
        let mut evidence: BTreeMap<ElectedCoordinator, &NodeEvent> = BTreeMap::new();
        for event in &self.events {
            let Some(coordinator) = confirmed_by(event) else { continue };
            let best = evidence.entry(coordinator).or_insert(event);
            if is_better_evidence(event, best) {
                *best = event;
            }
        }

        // The coordinators are ordered by term. Start with the one that was in office when the load started.
        let start_ms = self.load_start_ms.unwrap_or(0);
        let initial_index = evidence.values().rposition(|event| event.at_unix_ms < start_ms).unwrap_or(0);
        let unreported = evidence.into_iter().skip(initial_index).filter(|(_, event)| !is_election_report(event));
        unreported.map(|(coordinator, event)| (coordinator, event.clone())).collect()
    }

    /// Replaces the missing reports of elections with their records from the replicated log.
    pub fn add_election_records(&mut self, records: Vec<ElectionResult>) {
        let mut unreported = self.unreported_elections();
        for record in records {
            if let Some(first_mention) = unreported.remove(&record.coordinator) {
                let ElectedCoordinator { term, node } = record.coordinator;
                let what = NodeEventKind::Elected(record);
                self.add_event(NodeEvent {
                    seq: SYNTHETIC_SEQ,
                    node,
                    term,
                    state: NodeState::Active,
                    what,
                    ..first_mention
                });
            }
        }
    }

    /// Resets the load, CPU and memory measurements when the load test starts.
    pub fn start_load(&mut self, at_ms: u64) {
        self.load_start_ms = Some(at_ms);
        self.node_load = NodeLoadRecorder::default();
        for history in self.nodes.values_mut() {
            history.meter = NodeMeter::default();
        }
    }

    /// Returns each node that has ever responded, with its state if it is reachable.
    pub fn states(&self) -> BTreeMap<NodeId, Option<NodeState>> {
        let known = self.nodes.iter().filter(|(_, history)| history.last_received.is_some());
        known.map(|(node, history)| (*node, history.reachable_state())).collect()
    }

    /// Returns the members that the reachable nodes list.
    pub fn members(&self) -> Members {
        let reachable = self.nodes.values().filter_map(NodeHistory::reachable_status);
        let mut members = Members::default();
        for status in reachable.filter(|status| !status.is_outsider) {
            members.set(status.node, self.nodes[&status.node].is_up());
            for peer in &status.peers {
                let is_up = match self.nodes.get(&peer.node) {
                    Some(history) if history.last_received.is_some() => history.is_up(),
                    // A member that has never responded may only be unreachable from here, so its peers decide.
                    _ => members.up.contains(&peer.node) || is_peer_up(peer),
                };
                members.set(peer.node, is_up);
            }
        }
        members
    }

    /// Returns whether every reachable node's events up to `at_ms` have been read.
    pub fn has_events_until(&self, at_ms: u64) -> bool {
        let mut reachable = self.nodes.values().filter(|history| history.reachable_status().is_some());
        reachable.all(|history| history.events_read_until_ms >= at_ms)
    }

    pub fn is_reachable(&self, node: NodeId) -> bool {
        self.nodes.get(&node).and_then(NodeHistory::reachable_status).is_some()
    }

    pub fn coordinator(&self) -> Option<ElectedCoordinator> {
        let statuses: Vec<&NodeStatus> = self.nodes.values().filter_map(NodeHistory::reachable_status).collect();
        confirmed_coordinator(&statuses)
    }

    pub fn events(&self) -> &[NodeEvent] {
        &self.events
    }

    fn statuses(&self) -> impl Iterator<Item = &NodeStatus> {
        self.nodes.values().filter_map(NodeHistory::last_status)
    }

    /// Returns the result of each node's last query.
    pub fn status_results(&self) -> Vec<NodeStatusResult> {
        self.nodes
            .iter()
            .map(|(node, history)| NodeStatusResult {
                address: history.address.clone(),
                node: Some(*node),
                result: history.reachable_status().cloned().ok_or_else(|| "no response".to_owned()),
            })
            .collect()
    }

    pub fn node_conditions(&self) -> Vec<NodeConditions> {
        self.statuses()
            .map(|status| NodeConditions {
                node: status.node,
                workers: status.workers,
                delay_ms: self.nodes[&status.node].settings.simulated_delay_ms,
            })
            .collect()
    }

    /// Returns the settings of each node that has ever responded.
    pub fn reported_settings(&self) -> BTreeMap<NodeId, ReportedSettings> {
        self.statuses().map(|status| (status.node, self.nodes[&status.node].settings.clone())).collect()
    }

    pub fn worker_limits(&self) -> BTreeMap<NodeId, u32> {
        self.nodes.iter().filter_map(|(node, history)| Some((*node, history.settings.worker_limit?))).collect()
    }

    /// Returns whether any node may be simulating a failure, or is recovering. Unlike a stopped node, such a node does
    /// not refuse connections.
    pub fn awaits_recovery(&self) -> bool {
        self.nodes.values().any(|history| match history.current_silence {
            Some(silence) => !silence.was_refused,
            None => history.reachable_state() == Some(NodeState::Recovering),
        })
    }

    /// Returns whether a node has accepted a command to fail during the load, or has reported a failure in it.
    pub fn has_failed_during_load(&self, node: NodeId) -> bool {
        let Some(start_ms) = self.load_start_ms else { return false };
        let has_accepted = self.nodes.get(&node).is_some_and(|history| history.failure_injected_ms >= start_ms);
        let mut events = self.events.iter().filter(|event| event.node == node && event.at_unix_ms >= start_ms);
        let has_reported =
            events.any(|event| matches!(event.what, NodeEventKind::StateChanged { to: NodeState::Failed, .. }));
        has_accepted || has_reported
    }

    /// Summarizes the history up to `now_ms`, including the silences that have not ended.
    pub fn observations(&self, now_ms: u64) -> ClusterObservations {
        let coordinator = self.coordinator().map(|elected| elected.node);
        let start_ms = self.load_start_ms.unwrap_or(now_ms);
        let mut rows = Vec::new();
        let mut clocks = Vec::new();
        for (&node, history) in &self.nodes {
            let was_queried = !history.address.is_empty();
            if !was_queried {
                continue;
            }
            let measured_ms =
                history.last_received.as_ref().map_or(0, |last| last.received_ms.saturating_sub(start_ms));
            rows.push(NodeReportRow {
                node,
                address: history.address.trim_start_matches("http://").to_owned(),
                state: history.reachable_state(),
                is_coordinator: coordinator == Some(node),
                ..history.meter.row(measured_ms)
            });
            if let Some(bounds) = history.clock_offset {
                clocks.push(bounds.estimate(node));
            }
        }

        let ongoing = self.nodes.values().filter_map(|history| history.silence_to_retain(now_ms));
        ClusterObservations {
            cluster_id: self.statuses().find_map(|status| status.cluster_id.clone()),
            nodes: rows,
            node_load: self.node_load.history(),
            usage: self.usage.clone(),
            worker_limits: self.worker_limits(),
            clocks,
            silences: self.silences.iter().copied().chain(ongoing).collect(),
            until_ms: now_ms,
            has_gaps: self.has_lost_records,
        }
    }
}

/// What a run observed of its cluster, apart from the events.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ClusterObservations {
    pub cluster_id: Option<String>,
    /// One row per node, with the response counts left at zero.
    pub nodes: Vec<NodeReportRow>,
    pub node_load: NodeLoadHistory,
    pub usage: ClusterUsage,
    /// The number of workers on each node that could not start all of them.
    pub worker_limits: BTreeMap<NodeId, u32>,
    pub clocks: Vec<NodeClock>,
    pub silences: Vec<Silence>,
    /// When the observation ended.
    pub until_ms: u64,
    /// Whether events or silences were lost, e.g. because there were more than a run retains.
    pub has_gaps: bool,
}

/// A period in which a node did not respond to queries, with the evidence on whether it was down.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Silence {
    pub node: NodeId,
    /// When the last query that the node answered was sent.
    pub from_ms: u64,
    /// When the first query that it did not answer was sent.
    pub missed_ms: u64,
    /// When it responded again.
    pub until_ms: Option<u64>,
    /// When it first reported the Active state again.
    pub active_ms: Option<u64>,
    /// When its new process started, if it restarted.
    pub restarted_ms: Option<u64>,
    /// Whether it had accepted a command to fail. Before 0.6.0, this included `was_refused`.
    pub is_down: bool,
    /// Whether connections were refused, by its computer or by a firewall or tunnel on the way.
    #[serde(default)]
    pub was_refused: bool,
    /// The longest time for which its peers reported no heartbeat from it.
    pub heartbeat_gap: Option<HeartbeatGap>,
    /// Whether its peers reported heartbeats from it throughout.
    pub had_heartbeats: bool,
}

impl Silence {
    /// Returns a period in which the node is known to have been down, without further evidence.
    pub(crate) fn of_failure(node: NodeId, from_ms: u64, until_ms: Option<u64>) -> Silence {
        Silence {
            node,
            from_ms,
            missed_ms: from_ms,
            until_ms,
            active_ms: until_ms,
            is_down: true,
            ..Silence::default()
        }
    }

    /// Whether the node refused connections, and has not returned in the same process. If it has, a firewall refused them.
    fn suggests_exit(&self) -> bool {
        let has_kept_running = self.until_ms.is_some() && self.restarted_ms.is_none();
        self.was_refused && !has_kept_running
    }

    /// Converts the silence to another clock.
    pub(crate) fn map_times(self, convert: impl Fn(u64) -> u64) -> Silence {
        Silence {
            from_ms: convert(self.from_ms),
            missed_ms: convert(self.missed_ms),
            until_ms: self.until_ms.map(&convert),
            active_ms: self.active_ms.map(&convert),
            restarted_ms: self.restarted_ms.map(&convert),
            heartbeat_gap: self.heartbeat_gap.map(|gap| HeartbeatGap { from_ms: convert(gap.from_ms), ..gap }),
            ..self
        }
    }
}

/// A period in which no peer reported a heartbeat from a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HeartbeatGap {
    pub from_ms: u64,
    pub length_ms: u64,
    /// Whether a later heartbeat was reported.
    pub has_ended: bool,
}

impl HeartbeatGap {
    pub(crate) fn end_ms(self) -> u64 {
        self.from_ms + self.length_ms
    }
}

/// What is known about one node.
#[derive(Debug, Default)]
struct NodeHistory {
    /// The address at which the node last responded, or else the first one tried. Empty if it was never queried.
    address: String,
    last_received: Option<ReceivedStatus>,
    /// When the last query that the node answered was sent.
    last_answered_query_ms: Option<u64>,
    current_silence: Option<Silence>,
    /// The longest heartbeat gap of the current silence according to any peer, even one without a majority.
    unconfirmed_gap: Option<HeartbeatGap>,
    /// Whether a query has failed or become overdue during the current silence.
    has_missed_query: bool,
    /// When the node last accepted a command to fail, or 0.
    failure_injected_ms: u64,
    /// The index of the node's last silence in [`ClusterHistory::silences`], until the node is Active again.
    recovering_silence_index: Option<usize>,
    /// The time of the node's last heartbeat that any peer reported, or [`NO_HEARTBEAT`].
    last_heartbeat_ms: u64,
    clock_offset: Option<OffsetBounds>,
    /// The last event, as the node reported it.
    last_event: Option<NodeEvent>,
    /// All of the node's events before this time have been read.
    events_read_until_ms: u64,
    meter: NodeMeter,
    settings: ReportedSettings,
}

#[derive(Debug)]
struct ReceivedStatus {
    status: NodeStatus,
    received_ms: u64,
}

impl NodeHistory {
    fn last_status(&self) -> Option<&NodeStatus> {
        self.last_received.as_ref().map(|last| &last.status)
    }

    fn reachable_status(&self) -> Option<&NodeStatus> {
        if self.has_missed_query { None } else { self.last_status() }
    }

    fn reachable_state(&self) -> Option<NodeState> {
        self.reachable_status().map(|status| status.state)
    }

    /// Returns whether the node is Active. After a command to fail, its last status is outdated even before a miss.
    fn is_up(&self) -> bool {
        self.current_silence.is_none() && self.reachable_state() == Some(NodeState::Active)
    }

    /// Returns whether `status`, which was requested at `sent_ms`, comes from a new process.
    fn has_restarted(&self, status: &NodeStatus, sent_ms: u64) -> bool {
        let started_ms = sent_ms.saturating_sub(status.uptime_ms);
        let Some(last) = &self.last_received else {
            // The node has never responded. Its process is new if it started after the first missed query.
            return self.current_silence.is_some_and(|silence| started_ms > silence.missed_ms);
        };
        if status.uptime_ms < last.status.uptime_ms {
            return true;
        }
        // After a long silence, a new process can have a longer uptime than the old one last reported. It then has a
        // later start and lower counters. Both signs are required, because each also occurs without a restart:
        // - The uptime stands still while a computer sleeps, which makes the start appear later.
        // - The CPU time drops if measuring it fails.
        let started_after_last_status = started_ms > last.received_ms;
        let has_lower_counts = status.cpu_ms < last.status.cpu_ms || status.jobs_done < last.status.jobs_done;
        started_after_last_status && has_lower_counts
    }

    /// Returns the current silence, starting one at `at_ms` if there is none.
    fn ensure_silence(&mut self, node: NodeId, at_ms: u64) -> &mut Silence {
        let from_ms = self.last_answered_query_ms.unwrap_or(at_ms);
        self.current_silence.get_or_insert(Silence {
            node,
            from_ms,
            missed_ms: at_ms,
            // This is assumed until `record_heartbeat` or `silence_to_retain` finds that heartbeats were missing.
            had_heartbeats: true,
            ..Silence::default()
        })
    }

    /// Returns the current silence as of `at_ms`, if it is worth keeping.
    fn silence_to_retain(&self, at_ms: u64) -> Option<Silence> {
        let silence = self.current_silence?;
        let length_ms = at_ms.saturating_sub(silence.missed_ms);
        let suggests_failure = length_ms >= MIN_RETAINED_SILENCE_MS || silence.is_down || silence.was_refused;
        // A restart always matters. Any other silence matters only once the node has actually missed a query.
        let has_restarted = silence.restarted_ms.is_some();
        let is_retained = has_restarted || (self.has_missed_query && suggests_failure);
        if !is_retained {
            return None;
        }

        let had_heartbeats = self.had_heartbeats_throughout(&silence, at_ms);
        // A peer without a majority may itself be partitioned, so it is believed only if this node seems to have exited.
        let heartbeat_gap = if silence.suggests_exit() { self.unconfirmed_gap } else { silence.heartbeat_gap };
        Some(Silence { had_heartbeats, heartbeat_gap, ..silence })
    }

    /// Returns whether the node's peers received its heartbeats from the start of a silence until `at_ms`.
    fn had_heartbeats_throughout(&self, silence: &Silence, at_ms: u64) -> bool {
        let length_ms = at_ms.saturating_sub(silence.missed_ms);
        let may_have_exited = silence.was_refused && !silence.is_down;
        let grace_ms = if may_have_exited {
            // An exit stops the heartbeats immediately, so one in the second half of even a short silence counts.
            (length_ms / 2).min(HEARTBEAT_GRACE_MS)
        } else {
            // A node that is about to fail may send heartbeats for a moment longer.
            HEARTBEAT_GRACE_MS
        };
        let has_heartbeat_after_grace = self.last_heartbeat_ms > silence.missed_ms + grace_ms;
        let has_recent_heartbeat = at_ms.saturating_sub(self.last_heartbeat_ms) <= MAX_HEARTBEAT_GAP_MS;
        let had_no_earlier_gap = silence.had_heartbeats;
        had_no_earlier_gap && has_heartbeat_after_grace && has_recent_heartbeat
    }

    /// Records what a peer, the `reporter`, said about this node in response to a query sent at `at_ms`. `age_ms` is
    /// the age of its last heartbeat from this node, or `None` if it has received none.
    fn record_heartbeat(&mut self, at_ms: u64, age_ms: Option<u64>, reporter: &NodeStatus) {
        let previous_ms = self.last_heartbeat_ms;
        if let Some(age_ms) = age_ms {
            self.last_heartbeat_ms = previous_ms.max(at_ms.saturating_sub(age_ms));
        } else if previous_ms == NO_HEARTBEAT {
            // No heartbeat is known at all, so count from when the reporter started.
            self.last_heartbeat_ms = at_ms.saturating_sub(reporter.uptime_ms);
        }

        let Some(silence) = &mut self.current_silence else { return };
        let interval_start_ms = previous_ms.max(silence.from_ms);
        let heartbeat_interval_ms = self.last_heartbeat_ms.saturating_sub(interval_start_ms);
        if heartbeat_interval_ms > MAX_HEARTBEAT_GAP_MS {
            silence.had_heartbeats = false;
        }
        self.update_longest_gaps(at_ms, reporter);
    }

    /// Updates the longest heartbeat gaps of the current silence, after a peer's report at `at_ms`.
    fn update_longest_gaps(&mut self, at_ms: u64, reporter: &NodeStatus) {
        let Some(silence) = &mut self.current_silence else { return };
        for gap in [&mut silence.heartbeat_gap, &mut self.unconfirmed_gap].into_iter().flatten() {
            if self.last_heartbeat_ms > gap.end_ms() {
                gap.has_ended = true;
            }
        }

        // The gap runs from the latest heartbeat that any peer received. The reporter can confirm it only for as long
        // as the reporter itself has been running.
        let length_ms = at_ms.saturating_sub(self.last_heartbeat_ms).min(reporter.uptime_ms);
        let reported = HeartbeatGap { from_ms: self.last_heartbeat_ms, length_ms, has_ended: false };
        keep_longer(&mut self.unconfirmed_gap, reported);
        if is_connected_to_majority(reporter) {
            keep_longer(&mut silence.heartbeat_gap, reported);
        }
    }
}

fn keep_longer(longest: &mut Option<HeartbeatGap>, gap: HeartbeatGap) {
    if longest.is_none_or(|longest| gap.length_ms > longest.length_ms) {
        *longest = Some(gap);
    }
}

fn is_peer_up(peer: &PeerStatus) -> bool {
    let has_recent_heartbeat = peer.last_seen_ms.is_some_and(|age_ms| age_ms <= MAX_HEARTBEAT_GAP_MS);
    has_recent_heartbeat && peer.state == NodeState::Active && peer.problem.is_none()
}

/// Returns whether a node forms a majority with the peers from which it has recent heartbeats.
fn is_connected_to_majority(status: &NodeStatus) -> bool {
    let heartbeat_ages = status.peers.iter().filter_map(|peer| peer.last_seen_ms);
    let connected_peers = heartbeat_ages.filter(|age_ms| *age_ms <= MAX_HEARTBEAT_GAP_MS).count();
    let cluster_size = status.peers.len() + 1;
    let connected_including_self = connected_peers + 1;
    connected_including_self > cluster_size / 2
}

/// Returns the coordinator that an event confirms, if any.
pub(crate) fn confirmed_by(event: &NodeEvent) -> Option<ElectedCoordinator> {
    match &event.what {
        NodeEventKind::Elected(result) => Some(result.coordinator),
        NodeEventKind::CoordinatorKnown { coordinator } => Some(*coordinator),
        _ => None,
    }
}

/// Returns whether an event is a coordinator's own report of its election.
fn is_election_report(event: &NodeEvent) -> bool {
    matches!(event.what, NodeEventKind::Elected(_))
}

/// Compares two events that name the same coordinator. Its own report is the best evidence, then the earliest event.
fn is_better_evidence(event: &NodeEvent, other: &NodeEvent) -> bool {
    if is_election_report(event) != is_election_report(other) {
        return is_election_report(event);
    }
    event.at_unix_ms < other.at_unix_ms
}

#[cfg(test)]
mod tests;
