//! Converts a recorded run to frames, which the page replays like a live cluster.
//!
//! A frame is a snapshot of the cluster. The nodes' states are reconstructed by applying their events in order, and the
//! run's report supplies the metrics and the outages. Times are Unix milliseconds unless noted otherwise.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use image_cloud_protocol::election::ElectionResult;
use image_cloud_protocol::event::{NodeEvent, NodeEventKind};
use image_cloud_protocol::id::{NodeId, Term};
use image_cloud_protocol::network_faults::NetworkLinkFault;
use image_cloud_protocol::status::{ElectedCoordinator, NodeState};
use serde::Deserialize;

use super::event_text::timeline_event;
use super::history::{DashboardHistory, TimelineEvent};
use super::run_totals::RunTotals;
use super::view_model::{ClusterObservation, DashboardFrame, LiveMetrics, NodeObservation};

/// The interval between frames when there are no events. It is increased for runs that would exceed `MAX_FRAMES`.
const MIN_FRAME_INTERVAL_MS: u64 = 250;
const MAX_FRAMES: u64 = 4000;
/// The maximum number of events, and of outages, that the replay shows.
const MAX_EVENTS: usize = 4000;
/// How long before the load test the replay may start. Older events only determine the state in the first frame.
const MAX_LEAD_IN_MS: u64 = 5000;

/// The subset of the report needed for replay.
#[derive(Clone, Debug, Default, Deserialize)]
pub struct RecordedRunReport {
    run: RecordedRunHeader,
    nodes: Vec<RecordedNodeId>,
    timeline: Vec<RecordedTimelineSample>,
    #[serde(default)]
    failures: Vec<RecordedFailure>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct RecordedFailure {
    node: NodeId,
    /// The kind of failure.
    loss: String,
    /// Seconds since the start of the load test.
    from_s: f64,
    until_s: Option<f64>,
}

impl RecordedFailure {
    fn is_unreachable(&self) -> bool {
        self.loss == "silent"
    }

    fn is_partition(&self) -> bool {
        self.loss == "cut_off"
    }
}

#[derive(Clone, Debug, Default, Deserialize)]
struct RecordedRunHeader {
    started_unix_ms: u64,
}

#[derive(Clone, Debug, Deserialize)]
struct RecordedNodeId {
    node: NodeId,
}

#[derive(Clone, Debug, Deserialize)]
struct RecordedTimelineSample {
    /// When this sample starts, in seconds since the start of the load test.
    t: f64,
    /// When it ends. By default, a sample covers one second.
    until_s: Option<f64>,
    completed: u64,
    failed: u64,
    by_node: BTreeMap<NodeId, u64>,
    p50: Option<f64>,
    p95: Option<f64>,
    p99: Option<f64>,
}

/// What the page shows of a recorded run.
#[derive(Clone, Debug)]
pub struct Replay {
    pub id: String,
    /// The run summary.
    pub story: Vec<String>,
    /// All frames and events of the run.
    pub recent: DashboardHistory,
    /// The report's headline numbers.
    pub totals: Option<RunTotals>,
}

/// Converts a run to frames.
pub fn build_frames(report: &RecordedRunReport, mut events: Vec<NodeEvent>) -> DashboardHistory {
    // Order by time, then by node, then by each node's own sequence.
    events.sort_by_key(|event| (event.at_unix_ms, event.node, event.seq));
    let (start, end) = replay_period(report, &events);
    let outages = report.outages();

    let shown_events = events.iter().filter(|event| event.at_unix_ms >= start);
    let node_entries: Vec<TimelineEvent> = shown_events.filter_map(timeline_event).collect();
    let outage_entries = unreachable_entries(&outages, start, end);

    let interval_ms = MIN_FRAME_INTERVAL_MS.max((end - start) / MAX_FRAMES);
    let mut frame_times: BTreeSet<u64> = (start..=end).step_by(interval_ms as usize).collect();
    frame_times.insert(end);
    // The samples of a short run can be shorter than the interval, and none may be skipped.
    if interval_ms == MIN_FRAME_INTERVAL_MS {
        frame_times.extend(report.timeline.iter().map(|sample| report.timestamp_at(sample.t)));
    }
    // Give each event its own frame, so that the user can step to it.
    for event in node_entries.iter().chain(&outage_entries).take(MAX_EVENTS) {
        frame_times.insert(event.at);
    }

    let mut history = DashboardHistory::default();
    history.add_events(node_entries, MAX_EVENTS);
    history.add_events(outage_entries, MAX_EVENTS);

    let keep_all_frames = usize::MAX;
    let mut cluster = ReplayedCluster::new(report);
    let mut pending_events = events.iter().peekable();
    for timestamp in frame_times {
        while let Some(event) = pending_events.next_if(|event| event.at_unix_ms <= timestamp) {
            cluster.apply(event);
        }
        let observation = cluster.observe(timestamp, report.sample_at(timestamp), &outages);
        history.push(DashboardFrame::from_observation(observation), keep_all_frames);
    }
    history
}

/// Returns the start and end of the replay: the period of the load test, widened to include the sorted `events`.
fn replay_period(report: &RecordedRunReport, events: &[NodeEvent]) -> (u64, u64) {
    let load_start = report.run.started_unix_ms;
    let load_end = match report.timeline.last() {
        // The load test ends with the last millisecond of its last sample.
        Some(sample) => report.timestamp_at(sample.end_s()).saturating_sub(1).max(load_start),
        None => load_start,
    };

    let earliest_start = load_start.saturating_sub(MAX_LEAD_IN_MS);
    let start = match events.first() {
        Some(first) => first.at_unix_ms.clamp(earliest_start, load_start),
        None => load_start,
    };
    let end = match events.last() {
        Some(last) => last.at_unix_ms.max(load_end),
        None => load_end,
    };
    (start, end)
}

/// A period in which a node was down.
struct Outage {
    node: NodeId,
    period: Range<u64>,
    kind: OutageKind,
}

/// How the page shows a node during an outage.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OutageKind {
    Unreachable,
    Failed,
}

/// Returns a timeline entry for each time that a node became unreachable.
fn unreachable_entries(outages: &[Outage], start: u64, end: u64) -> Vec<TimelineEvent> {
    outages
        .iter()
        .filter(|outage| outage.kind == OutageKind::Unreachable)
        .map(|outage| TimelineEvent {
            at: outage.period.start.clamp(start, end),
            text: format!("Node {} is unreachable.", outage.node),
        })
        .collect()
}

impl RecordedRunReport {
    fn outages(&self) -> Vec<Outage> {
        // A partition is not an outage: the node keeps running, and its events show the cut links.
        let failures = self.failures.iter().filter(|failure| !failure.is_partition());
        let mut outages = Vec::new();
        for failure in failures.take(MAX_EVENTS) {
            let from = self.timestamp_at(failure.from_s);
            let until = match failure.until_s {
                Some(until_s) => self.timestamp_at(until_s),
                // The node never came back.
                None => u64::MAX,
            };
            let kind = if failure.is_unreachable() { OutageKind::Unreachable } else { OutageKind::Failed };
            outages.push(Outage { node: failure.node, period: from..until, kind });
        }
        outages
    }

    /// Converts seconds since the start of the load test to Unix milliseconds.
    fn timestamp_at(&self, elapsed_s: f64) -> u64 {
        let elapsed_ms = (elapsed_s * 1000.0).round() as i64;
        self.run.started_unix_ms.saturating_add_signed(elapsed_ms)
    }

    fn sample_at(&self, timestamp: u64) -> Option<&RecordedTimelineSample> {
        let elapsed_ms = timestamp.checked_sub(self.run.started_unix_ms)?;
        let elapsed_s = elapsed_ms as f64 / 1000.0;
        self.timeline.iter().find(|sample| (sample.t..sample.end_s()).contains(&elapsed_s))
    }
}

/// The cluster's state, reconstructed from the events so far.
struct ReplayedCluster {
    nodes: BTreeMap<NodeId, ReplayedNodeState>,
    coordinator: Option<ElectedCoordinator>,
    election: Option<ElectionResult>,
}

impl ReplayedCluster {
    fn new(report: &RecordedRunReport) -> ReplayedCluster {
        let nodes = report.nodes.iter().map(|row| (row.node, ReplayedNodeState::default())).collect();
        ReplayedCluster { nodes, coordinator: None, election: None }
    }

    fn apply(&mut self, event: &NodeEvent) {
        if let NodeEventKind::Elected(result) = &event.what
            && result.coordinator.is_later_than(self.coordinator)
        {
            self.coordinator = Some(result.coordinator);
            self.election = Some(result.clone());
        }
        self.nodes.entry(event.node).or_default().apply(event);
    }

    fn observe(
        &self,
        timestamp: u64,
        sample: Option<&RecordedTimelineSample>,
        outages: &[Outage],
    ) -> ClusterObservation {
        let mut nodes = Vec::new();
        for (&node, replayed) in &self.nodes {
            let outage = outages.iter().find(|outage| outage.node == node && outage.period.contains(&timestamp));
            let state = match outage.map(|outage| outage.kind) {
                // An observation without a state stands for an unreachable node.
                Some(OutageKind::Unreachable) => None,
                Some(OutageKind::Failed) => Some(NodeState::Failed),
                None => replayed.state,
            };
            nodes.push(NodeObservation { state, ..replayed.observe(node, self.coordinator, sample) });
        }
        ClusterObservation {
            at: timestamp,
            heard: Some(timestamp),
            nodes,
            coordinator: self.coordinator,
            last: self.coordinator,
            election: self.election.clone(),
            figures: sample.map(RecordedTimelineSample::metrics),
            rejection: None,
            problems: Vec::new(),
        }
    }
}

/// A node's state, reconstructed from its events so far.
#[derive(Default)]
struct ReplayedNodeState {
    state: Option<NodeState>,
    term: Option<Term>,
    claims_leadership: bool,
    faults: Vec<NetworkLinkFault>,
}

impl ReplayedNodeState {
    fn apply(&mut self, event: &NodeEvent) {
        self.state = Some(event.state);
        self.term = Some(event.term);
        match &event.what {
            NodeEventKind::StateChanged { to, .. } => self.state = Some(*to),
            NodeEventKind::LinkFaults { faults } => self.faults.clone_from(faults),
            NodeEventKind::Elected(_) => self.claims_leadership = true,
            NodeEventKind::CoordinatorKnown { coordinator } => self.claims_leadership = coordinator.node == event.node,
            NodeEventKind::Transferred { .. } => self.claims_leadership = false,
            _ => {}
        }
    }

    fn observe(
        &self,
        node: NodeId,
        coordinator: Option<ElectedCoordinator>,
        sample: Option<&RecordedTimelineSample>,
    ) -> NodeObservation {
        let cut_links = self.faults.iter().filter(|fault| fault.is_cut());
        let slow_links = self.faults.iter().filter(|fault| fault.delay_ms > 0 || fault.loss > 0.0);
        NodeObservation {
            node: Some(node),
            leads: self.claims_leadership && coordinator.is_some(),
            jobs_per_s: sample.map(|sample| sample.rate(sample.by_node.get(&node).copied().unwrap_or_default())),
            cut: cut_links.map(|fault| fault.peer).collect(),
            slow: slow_links.map(|fault| fault.peer).collect(),
            term: self.term,
            ..NodeObservation::default()
        }
    }
}

impl RecordedTimelineSample {
    fn end_s(&self) -> f64 {
        self.until_s.unwrap_or(self.t + 1.0)
    }

    fn rate(&self, count: u64) -> f64 {
        count as f64 / (self.end_s() - self.t)
    }

    fn metrics(&self) -> LiveMetrics {
        LiveMetrics {
            per_s: self.rate(self.completed),
            failed_per_s: self.rate(self.failed),
            typical_ms: self.p50,
            p95_ms: self.p95,
            slow_ms: self.p99,
        }
    }
}

#[cfg(test)]
mod tests {
    use image_cloud_protocol::election::ElectionCause;
    use image_cloud_protocol::id::Term;

    use super::*;

    fn event(seq: u64, at_unix_ms: u64, node: u16, what: NodeEventKind) -> NodeEvent {
        NodeEvent { seq, at_unix_ms, node: NodeId(node), term: Term(1), state: NodeState::Active, what }
    }

    fn elected(node: u16, term: u64, vacancy: Option<ElectedCoordinator>) -> NodeEventKind {
        NodeEventKind::Elected(ElectionResult {
            coordinator: ElectedCoordinator { term: Term(term), node: NodeId(node) },
            vacancy,
            caller: None,
            cause: if vacancy.is_some() { ElectionCause::Silence } else { ElectionCause::FirstStart },
            standings: Vec::new(),
            campaign: None,
            votes: Vec::new(),
            voters: 3,
            took_micros: 1000,
            transferred_to: None,
        })
    }

    /// Node 1 is killed and restarted. Node 2 keeps running but is falsely suspected because the machine is busy.
    #[test]
    fn node_is_unreachable_when_the_report_says_so() {
        let active =
            || NodeEventKind::StateChanged { from: NodeState::Recovering, to: NodeState::Active, why: String::new() };
        let vacated = |node, term| Some(ElectedCoordinator { term: Term(term), node: NodeId(node) });
        let events = vec![
            event(1, 1000, 2, active()),
            event(1, 1000, 3, active()),
            event(5, 1000, 1, elected(1, 1, None)),
            event(2, 5000, 2, elected(2, 2, vacated(1, 1))),
            event(1, 8000, 1, active()),
            event(2, 9000, 3, elected(3, 3, vacated(2, 2))),
            event(3, 9500, 2, active()),
        ];
        let failures =
            vec![RecordedFailure { node: NodeId(1), loss: "silent".into(), from_s: 4.8, until_s: Some(8.0) }];
        let history = build_frames(&RecordedRunReport { failures, ..RecordedRunReport::default() }, events);
        let frames = history.after(0).frames;
        let labels = |timestamp: u64| -> Vec<&str> {
            let frame = frames.iter().rev().find(|frame| frame.at <= timestamp).unwrap();
            frame.nodes.iter().map(|node| node.word).collect()
        };
        assert_eq!(labels(4000), ["coordinator", "active", "active"]);
        assert_eq!(labels(4800), ["unreachable", "active", "active"]);
        assert_eq!(labels(5000), ["unreachable", "coordinator", "active"]);
        assert_eq!(labels(8000), ["active", "coordinator", "active"]);
        assert_eq!(labels(9000), ["active", "active", "coordinator"]);
    }

    #[test]
    fn sample_is_divided_by_the_time_that_it_covers() {
        let json = serde_json::json!({"run": {"started_unix_ms": 0}, "nodes": [], "timeline": [
            {"t": 0, "completed": 40, "failed": 0, "by_node": {}},
            {"t": 1, "until_s": 1.25, "completed": 10, "failed": 0, "by_node": {}},
        ]});
        let report: RecordedRunReport = serde_json::from_value(json).unwrap();
        assert_eq!(replay_period(&report, &[]), (0, 1249));
        for timestamp in 0..1250 {
            assert_eq!(report.sample_at(timestamp).unwrap().metrics().per_s, 40.0);
        }
    }

    #[test]
    fn frame_has_the_metrics_outages_and_link_faults_of_its_time() {
        let json = r#"{
            "run": {"started_unix_ms": 10000},
            "nodes": [{"node": 1}, {"node": 2}, {"node": 3}],
            "timeline": [{"t": 0, "until_s": 2, "completed": 40, "failed": 6, "by_node": {"1": 30, "3": 10},
                          "p50": 7, "p95": 8, "p99": 9}],
            "failures": [{"node": 2, "loss": "silent", "from_s": 0.5}, {"node": 3, "loss": "cut_off", "from_s": 1}]
        }"#;
        let faults = vec![
            NetworkLinkFault { delay_ms: 50, ..NetworkLinkFault::none(NodeId(1)) },
            NetworkLinkFault { cut_in: true, ..NetworkLinkFault::none(NodeId(2)) },
        ];
        let events =
            vec![event(1, 1000, 1, elected(1, 1, None)), event(1, 11_000, 3, NodeEventKind::LinkFaults { faults })];
        let report: RecordedRunReport = serde_json::from_str(json).unwrap();
        let update = build_frames(&report, events).after(0);
        assert_eq!(update.events, [TimelineEvent { at: 10_500, text: "Node 2 is unreachable.".into() }]);
        assert_eq!(update.frames[0].at, 5000);

        let frame = update.frames.last().unwrap();
        let metrics = LiveMetrics {
            per_s: 20.0,
            failed_per_s: 3.0,
            typical_ms: Some(7.0),
            p95_ms: Some(8.0),
            slow_ms: Some(9.0),
        };
        assert_eq!(frame.figures, Some(metrics));
        let nodes: Vec<_> = frame.nodes.iter().map(|node| (node.word, node.jobs_per_s.unwrap())).collect();
        assert_eq!(nodes, [("coordinator", 15.0), ("unreachable", 0.0), ("active", 5.0)]);
        let links: Vec<_> = frame.links.iter().map(|link| (link.one.0, link.other.0, link.is_cut)).collect();
        assert_eq!(links, [(2, 3, true), (1, 3, false)]);
    }
}
