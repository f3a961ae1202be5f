//! Pure record of what the nodes reported and when they did not respond. It holds evidence; the analysis draws the
//! conclusions.
//!
//! Times are milliseconds on the run's clock, which starts at the load generator's Unix time and then advances
//! monotonically.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use image_cloud_base::id::{NodeId, Term};
use image_cloud_base::protocol::election::ElectionResult;
use image_cloud_base::protocol::event::{NodeEvent, NodeEventKind};
use image_cloud_base::protocol::status::{ElectedCoordinator, NodeState, NodeStatus, PeerStatus};
use image_cloud_client::api::node_poll::ClockedStatus;
use image_cloud_client::api::{NodeStatusResult, confirmed_coordinator};
use serde::{Deserialize, Serialize};

use super::clock_offset::{Exchange, NodeClock, OffsetBounds};
use super::node_load::{NodeLoadHistory, NodeLoadRecorder};
use super::node_stats::{NodeConditions, NodeMeter, NodeReportRow};
use super::usage::ClusterUsage;

/// Maximum number of events, and of silences, that are retained.
const MAX_RECORDS: usize = 50_000;
/// A shorter silence is retained only if the node was down or refused connections.
const MIN_RETAINED_MS: u64 = 1000;
/// The clock of a node that sends only the `Date` header can be this far from its estimate.
const MAX_CORRECTION_MS: u64 = 3000;
/// A node counts as running while its heartbeats are no further apart than this.
pub(crate) const MAX_HEARTBEAT_GAP_MS: u64 = 1500;

/// What a run observed of its cluster, apart from the events.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterObservations {
    pub cluster_id: Option<String>,
    /// One row per node, with the response counts left at zero.
    pub nodes: Vec<NodeReportRow>,
    pub node_load: NodeLoadHistory,
    pub usage: ClusterUsage,
    pub clocks: Vec<NodeClock>,
    pub silences: Vec<Silence>,
    /// When the observation ended.
    pub until_ms: u64,
    /// Whether events or silences were lost, e.g. because there were more than a run retains.
    pub has_gaps: bool,
}

/// A period in which a node did not respond to queries, with the evidence on whether it was down.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Silence {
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

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeartbeatGap {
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

#[derive(Debug, Default)]
struct NodeHistory {
    address: String,
    /// The last status, and when it arrived.
    last: Option<(NodeStatus, u64)>,
    /// When the last query that it answered was sent.
    answered_ms: Option<u64>,
    /// The current silence.
    waiting: Option<Silence>,
    is_overdue: bool,
    /// Responses to queries sent up to this time say nothing about a failure that was injected then.
    injected_ms: u64,
    /// The index of the silence after which the node has not been Active yet.
    recovering: Option<usize>,
    /// The last heartbeat that any peer reported.
    last_heartbeat_ms: u64,
    offset: Option<OffsetBounds>,
    /// The last event, as the node reported it.
    last_event: Option<NodeEvent>,
    /// No event that is still unread is older than this.
    unread_from_ms: u64,
    meter: NodeMeter,
}

impl NodeHistory {
    fn reachable_status(&self) -> Option<&NodeStatus> {
        self.last.as_ref().filter(|_| !self.is_overdue).map(|(status, _)| status)
    }

    fn wait(&mut self, node: NodeId, at_ms: u64) -> &mut Silence {
        let from_ms = self.answered_ms.unwrap_or(at_ms);
        self.waiting.get_or_insert(Silence {
            node,
            from_ms,
            missed_ms: at_ms,
            had_heartbeats: true,
            ..Silence::default()
        })
    }

    /// Returns the current silence as of `at_ms`, if it is worth keeping.
    fn silence(&self, at_ms: u64) -> Option<Silence> {
        let silence = self.waiting?;
        let length_ms = at_ms.saturating_sub(silence.missed_ms);
        let is_long = length_ms >= MIN_RETAINED_MS;
        // A node that is failing sends heartbeats for a moment longer, but one that has exited does not.
        let proof_ms =
            if silence.was_refused && !silence.is_down { length_ms / 2 } else { u64::MAX }.min(MIN_RETAINED_MS);
        let had_heartbeats = silence.had_heartbeats
            && self.last_heartbeat_ms > silence.missed_ms + proof_ms
            && at_ms.saturating_sub(self.last_heartbeat_ms) <= MAX_HEARTBEAT_GAP_MS;
        (silence.restarted_ms.is_some() || (self.is_overdue && (is_long || silence.is_down || silence.was_refused)))
            .then_some(Silence { had_heartbeats, ..silence })
    }

    /// Records how old a peer's last heartbeat from this node was, at `at_ms` or later.
    fn record_heartbeat(&mut self, at_ms: u64, age_ms: Option<u64>, reporter: &NodeStatus) {
        let previous_ms = self.last_heartbeat_ms;
        if age_ms.is_some() || previous_ms == 0 {
            self.last_heartbeat_ms = previous_ms.max(at_ms.saturating_sub(age_ms.unwrap_or(reporter.uptime_ms)));
        }
        let Some(silence) = &mut self.waiting else { return };
        silence.had_heartbeats &=
            self.last_heartbeat_ms.saturating_sub(previous_ms.max(silence.from_ms)) <= MAX_HEARTBEAT_GAP_MS;
        if let Some(gap) = &mut silence.heartbeat_gap {
            gap.has_ended |= self.last_heartbeat_ms > gap.end_ms();
        }
        // A peer without heartbeats from a majority may be the one that is cut off. That would not explain a refusal.
        let is_recent = |peer: &&PeerStatus| peer.last_seen_ms.is_some_and(|age_ms| age_ms <= MAX_HEARTBEAT_GAP_MS);
        let has_majority = 2 * (reporter.peers.iter().filter(is_recent).count() + 1) > reporter.peers.len() + 1;
        // Another peer may have a more recent heartbeat.
        let length_ms = at_ms.saturating_sub(self.last_heartbeat_ms).min(reporter.uptime_ms);
        if (has_majority || silence.was_refused) && silence.heartbeat_gap.is_none_or(|gap| length_ms > gap.length_ms) {
            silence.heartbeat_gap = Some(HeartbeatGap { from_ms: self.last_heartbeat_ms, length_ms, has_ended: false });
        }
    }
}

/// Everything that the load generator has learned about a cluster.
#[derive(Debug, Default)]
pub(crate) struct ClusterHistory {
    nodes: BTreeMap<NodeId, NodeHistory>,
    events: Vec<NodeEvent>,
    /// The terms whose coordinator is named in `events`.
    known_terms: BTreeSet<Term>,
    silences: Vec<Silence>,
    has_gaps: bool,
    load_start_ms: Option<u64>,
    node_load: NodeLoadRecorder,
    usage: ClusterUsage,
}

impl ClusterHistory {
    /// Records that a query that was sent at `sent_ms` has failed or is overdue.
    pub fn query_missed(&mut self, node: NodeId, address: &str, sent_ms: u64, was_refused: bool) {
        let history = self.nodes.entry(node).or_default();
        if history.address.is_empty() {
            address.clone_into(&mut history.address);
        }
        history.is_overdue = true;
        // An address that its peers advertise may never have worked from here.
        history.wait(node, sent_ms).was_refused |= was_refused && history.address == address;
    }

    /// Records that a node has accepted a command to fail.
    pub fn failure_injected(&mut self, node: NodeId, at_ms: u64) {
        let history = self.nodes.entry(node).or_default();
        history.wait(node, at_ms).is_down = true;
        history.injected_ms = at_ms;
    }

    pub fn status_received(&mut self, address: &str, response: ClockedStatus, exchange: Exchange) {
        let (ClockedStatus { status, clock, counters }, Exchange { sent_ms, received_ms }) = (response, exchange);
        // A node that has just come back has no heartbeats from its peers yet.
        for peer in status.peers.iter().filter(|_| status.state == NodeState::Active) {
            self.nodes.entry(peer.node).or_default().record_heartbeat(sent_ms, peer.last_seen_ms, &status);
        }
        if let Some(start_ms) = self.load_start_ms {
            self.node_load.record(
                Duration::from_millis(received_ms.saturating_sub(start_ms)),
                status.node,
                status.load,
            );
        }
        let history = self.nodes.entry(status.node).or_default();
        let started_ms = sent_ms.saturating_sub(status.uptime_ms);
        let has_restarted = match &history.last {
            // Neither sign is enough alone: the uptime stands still while a computer sleeps, and the CPU time is zero
            // if it cannot be measured.
            Some((last, at_ms)) => {
                let has_lower_counts = status.cpu_ms < last.cpu_ms || status.jobs_done < last.jobs_done;
                status.uptime_ms < last.uptime_ms || (started_ms > *at_ms && has_lower_counts)
            }
            None => history.waiting.is_some_and(|silence| started_ms > silence.missed_ms),
        };
        if has_restarted {
            history.wait(status.node, sent_ms).restarted_ms = Some(received_ms.saturating_sub(status.uptime_ms));
        }
        if let Some(clock) = clock {
            history.offset = Some(OffsetBounds::narrow(history.offset, exchange, &clock));
        }
        self.usage.record(received_ms, &status, counters, has_restarted);
        let previous = history.last.as_ref().map_or(&status, |(last, _)| last);
        history.meter.add((!has_restarted).then_some(previous), &status);
        address.clone_into(&mut history.address);
        let node = status.node;
        history.last = Some((status, received_ms));
        self.end_silence(node, exchange);
    }

    fn end_silence(&mut self, node: NodeId, Exchange { sent_ms, received_ms }: Exchange) {
        let history = self.nodes.entry(node).or_default();
        if sent_ms <= history.injected_ms {
            return;
        }
        if let Some(silence) = history.silence(received_ms) {
            history.recovering = Some(self.silences.len());
            self.has_gaps |= !push_bounded(&mut self.silences, Silence { until_ms: Some(received_ms), ..silence });
        }
        (history.waiting, history.is_overdue, history.answered_ms) = (None, false, Some(sent_ms));
        if history.reachable_status().is_some_and(|status| status.state == NodeState::Active)
            && let Some(silence) = history.recovering.take().and_then(|index| self.silences.get_mut(index))
        {
            silence.active_ms = Some(received_ms);
        }
    }

    /// Returns the event after which to continue reading a node's events.
    pub fn last_event(&self, node: NodeId) -> Option<NodeEvent> {
        self.nodes.get(&node)?.last_event.clone()
    }

    /// Records a node's new events, and converts their times to the run's clock.
    pub fn events_received(&mut self, node: NodeId, events: &mut [NodeEvent], exchange: Exchange) {
        let history = self.nodes.entry(node).or_default();
        let next_seq = history.last_event.as_ref().map(|event| event.seq + 1);
        self.has_gaps |= events.first().zip(next_seq).is_some_and(|(first, next_seq)| first.seq > next_seq);
        history.last_event = events.last().cloned().or(history.last_event.take());
        let offset_ms = history.offset.map_or(0, |bounds| bounds.estimate(node).offset_ms);
        for event in events.iter_mut() {
            // Whatever the clocks say, an event follows the previous one and the previous query, and precedes this one.
            let at_ms = event.at_unix_ms.saturating_add_signed(offset_ms.saturating_neg());
            event.at_unix_ms = at_ms.max(history.unread_from_ms).min(exchange.received_ms);
            history.unread_from_ms = event.at_unix_ms;
            // A clock was set or a computer slept, so the event's time is lost.
            self.has_gaps |= Some(at_ms.max(event.at_unix_ms)) > self.load_start_ms.or(Some(u64::MAX))
                && at_ms.abs_diff(event.at_unix_ms) > MAX_CORRECTION_MS;
        }
        history.unread_from_ms = history.unread_from_ms.max(exchange.sent_ms);
        let reported = history.last.as_ref().and_then(|(status, at_ms)| Some((status.coordinator?, *at_ms)));
        events.iter().for_each(|event| self.add_event(event.clone()));
        self.end_silence(node, exchange);
        // A node retains only its recent events, which may not name the coordinator.
        if let Some((coordinator, at_ms)) = reported.filter(|(known, _)| !self.known_terms.contains(&known.term)) {
            self.add_event_for(node, at_ms, NodeEventKind::CoordinatorKnown { coordinator });
        }
    }

    fn add_event(&mut self, event: NodeEvent) {
        self.known_terms.extend(confirmed_by(&event).map(|coordinator| coordinator.term));
        self.has_gaps |= !push_bounded(&mut self.events, event);
    }

    /// Records and returns an event on behalf of a node that has responded before. Its sequence number is 0.
    pub fn add_event_for(&mut self, node: NodeId, at_ms: u64, what: NodeEventKind) -> Option<NodeEvent> {
        let (status, _) = self.nodes.get(&node)?.last.as_ref()?;
        let state = if let NodeEventKind::StateChanged { to, .. } = what { to } else { status.state };
        let event = NodeEvent { seq: 0, at_unix_ms: at_ms, node, term: status.term, state, what };
        self.add_event(event.clone());
        Some(event)
    }

    /// Returns the coordinators since the start of the load whose own report of their election is missing, each with
    /// the event that first named it.
    pub fn unreported_elections(&self) -> BTreeMap<ElectedCoordinator, NodeEvent> {
        let mut named: BTreeMap<ElectedCoordinator, &NodeEvent> = BTreeMap::new();
        let rank = |event: &NodeEvent| (!matches!(event.what, NodeEventKind::Elected(_)), event.at_unix_ms);
        for (coordinator, event) in self.events.iter().filter_map(|event| Some((confirmed_by(event)?, event))) {
            let best = named.entry(coordinator).or_insert(event);
            *best = std::cmp::min_by_key(*best, event, |event| rank(event));
        }
        let initial = named.values().rposition(|event| Some(event.at_unix_ms) < self.load_start_ms).unwrap_or(0);
        let unreported = named.into_iter().skip(initial).filter(|(_, event)| rank(event).0);
        unreported.map(|(coordinator, event)| (coordinator, event.clone())).collect()
    }

    /// Replaces the missing reports of elections with their records from the replicated log.
    pub fn add_election_records(&mut self, records: Vec<ElectionResult>) {
        let mut unreported = self.unreported_elections();
        for record in records {
            if let Some(named) = unreported.remove(&record.coordinator) {
                let (ElectedCoordinator { term, node }, what) = (record.coordinator, NodeEventKind::Elected(record));
                self.add_event(NodeEvent { seq: 0, node, term, state: NodeState::Active, what, ..named });
            }
        }
    }

    /// Resets the load, CPU and memory measurements at the start of the load.
    pub fn start_load(&mut self, at_ms: u64) {
        (self.load_start_ms, self.node_load) = (Some(at_ms), NodeLoadRecorder::default());
        self.nodes.values_mut().for_each(|history| history.meter = NodeMeter::default());
    }

    /// Returns each node that has ever responded, with its state if it is reachable.
    pub fn states(&self) -> BTreeMap<NodeId, Option<NodeState>> {
        let known = self.nodes.iter().filter(|(_, history)| history.last.is_some());
        known.map(|(node, history)| (*node, history.reachable_status().map(|status| status.state))).collect()
    }

    /// Returns whether every reachable node's events up to `at_ms` have been read.
    pub fn has_events_until(&self, at_ms: u64) -> bool {
        self.nodes.values().all(|history| history.reachable_status().is_none() || history.unread_from_ms >= at_ms)
    }

    pub fn is_reachable(&self, node: NodeId) -> bool {
        self.nodes.get(&node).and_then(NodeHistory::reachable_status).is_some()
    }

    pub fn coordinator(&self) -> Option<ElectedCoordinator> {
        confirmed_coordinator(&self.nodes.values().filter_map(NodeHistory::reachable_status).collect::<Vec<_>>())
    }

    pub fn events(&self) -> &[NodeEvent] {
        &self.events
    }

    fn statuses(&self) -> impl Iterator<Item = &NodeStatus> {
        self.nodes.values().filter_map(|history| history.last.as_ref()).map(|(status, _)| status)
    }

    /// Returns the result of each node's last query.
    pub fn status_results(&self) -> Vec<NodeStatusResult> {
        let result = |(node, history): (&NodeId, &NodeHistory)| NodeStatusResult {
            address: history.address.clone(),
            node: Some(*node),
            result: history.reachable_status().cloned().ok_or_else(|| "no response".to_owned()),
        };
        self.nodes.iter().map(result).collect()
    }

    pub fn node_conditions(&self) -> Vec<NodeConditions> {
        let conditions =
            |status: &NodeStatus| NodeConditions { node: status.node, workers: status.workers, delay_ms: None };
        self.statuses().map(conditions).collect()
    }

    pub fn observations(&self, now_ms: u64) -> ClusterObservations {
        let (coordinator, start_ms) = (self.coordinator(), self.load_start_ms.unwrap_or(now_ms));
        let row = |(node, history): (&NodeId, &NodeHistory)| NodeReportRow {
            node: *node,
            address: history.address.trim_start_matches("http://").to_owned(),
            state: history.reachable_status().map(|status| status.state),
            is_coordinator: coordinator.is_some_and(|coordinator| coordinator.node == *node),
            ..history.meter.row(history.last.as_ref().map_or(0, |(_, at_ms)| at_ms.saturating_sub(start_ms)))
        };
        let queried = || self.nodes.iter().filter(|(_, history)| !history.address.is_empty());
        let ongoing = self.nodes.values().filter_map(|history| history.silence(now_ms));
        ClusterObservations {
            cluster_id: self.statuses().find_map(|status| status.cluster_id.clone()),
            nodes: queried().map(row).collect(),
            node_load: self.node_load.history(),
            usage: self.usage.clone(),
            clocks: queried().filter_map(|(node, history)| Some(history.offset?.estimate(*node))).collect(),
            silences: self.silences.iter().copied().chain(ongoing).collect(),
            until_ms: now_ms,
            has_gaps: self.has_gaps,
        }
    }
}

/// Returns the coordinator that an event confirms, if any.
pub(crate) fn confirmed_by(event: &NodeEvent) -> Option<ElectedCoordinator> {
    match &event.what {
        NodeEventKind::Elected(result) => Some(result.coordinator),
        NodeEventKind::CoordinatorKnown { coordinator } => Some(*coordinator),
        _ => None,
    }
}

/// Returns `false` if there is no room.
fn push_bounded<T>(records: &mut Vec<T>, record: T) -> bool {
    let has_room = records.len() < MAX_RECORDS;
    records.extend(has_room.then_some(record));
    has_room
}
