//! Converts a recorded run to frames, which the page replays like a live cluster.

use std::collections::{BTreeMap, BTreeSet};

use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::election::ElectionResult;
use image_cloud_base::protocol::event::{NodeEvent, NodeEventKind};
use image_cloud_base::protocol::network_faults::NetworkLinkFault;
use image_cloud_base::protocol::status::{ElectedCoordinator, NodeState};
use serde::Deserialize;

use super::event_text::timeline_event;
use super::history::{DashboardHistory, TimelineEvent};
use super::run_totals::RunTotals;
use super::view_model::{ClusterObservation, DashboardFrame, LiveMetrics, NodeObservation};

/// The interval between frames when there are no events. It is increased for runs that would exceed `MAX_FRAMES`.
const MIN_FRAME_INTERVAL_MS: u64 = 250;
const MAX_FRAMES: u64 = 4000;
/// Older events only determine the state in the first frame.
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
    loss: String,
    from_s: f64,
    until_s: Option<f64>,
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
    t: u64,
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

/// A node's state, reconstructed from its events so far.
#[derive(Default)]
struct ReplayedNodeState {
    state: Option<NodeState>,
    observation: NodeObservation,
    faults: Vec<NetworkLinkFault>,
}

/// Converts a run to frames.
pub fn build_frames(report: &RecordedRunReport, mut events: Vec<NodeEvent>) -> DashboardHistory {
    events.sort_by_key(|event| (event.at_unix_ms, event.node, event.seq));
    let load_start = report.run.started_unix_ms;
    let duration_ms = report.timeline.last().map_or(0, |sample| sample.t.saturating_mul(1000).saturating_add(999));
    let load_end = load_start.saturating_add(duration_ms);
    let start = events.first().map_or(load_start, |event| event.at_unix_ms.min(load_start));
    let start = start.max(load_start.saturating_sub(MAX_LEAD_IN_MS));
    let end = events.last().map_or(load_end, |event| event.at_unix_ms.max(load_end));
    let step = MIN_FRAME_INTERVAL_MS.max((end - start) / MAX_FRAMES);
    let time = |at_s: f64| load_start.saturating_add_signed((at_s * 1000.0).round() as i64);
    // A partitioned node keeps running, and its events show the cut links.
    let outages = report.failures.iter().filter(|failure| failure.loss != "cut_off").take(MAX_FRAMES as usize);
    let outages: Vec<_> =
        outages.map(|failure| (failure, time(failure.from_s)..failure.until_s.map_or(u64::MAX, time))).collect();
    let mut history = DashboardHistory::default();
    let shown = &events[events.partition_point(|event| event.at_unix_ms < start)..];
    history.add_events(shown.iter().filter_map(timeline_event), MAX_FRAMES as usize);
    let silent = outages.iter().filter(|(failure, _)| failure.loss == "silent");
    let silent = silent.map(|(failure, period)| TimelineEvent {
        at: period.start.clamp(start, end),
        text: format!("Node {} is unreachable.", failure.node),
    });
    history.add_events(silent.clone(), MAX_FRAMES as usize);
    // Give each event its own frame, so that the user can step to it.
    let event_times = shown.iter().filter(|event| timeline_event(event).is_some()).map(|event| event.at_unix_ms);
    let event_times = event_times.chain(silent.map(|event| event.at));
    let frame_times: BTreeSet<u64> =
        (start..=end).step_by(step as usize).chain(event_times.take(MAX_FRAMES as usize)).chain([end]).collect();

    let mut nodes: BTreeMap<NodeId, ReplayedNodeState> =
        report.nodes.iter().map(|row| (row.node, ReplayedNodeState::default())).collect();
    let (mut coordinator, mut election): (Option<ElectedCoordinator>, Option<ElectionResult>) = (None, None);
    let mut remaining = &events[..];
    for timestamp in frame_times {
        while let Some((event, rest)) = remaining.split_first().filter(|(event, _)| event.at_unix_ms <= timestamp) {
            remaining = rest;
            if let NodeEventKind::Elected(result) = &event.what
                && result.coordinator.is_later_than(coordinator)
            {
                (coordinator, election) = (Some(result.coordinator), Some(result.clone()));
            }
            nodes.entry(event.node).or_default().apply(event);
        }
        let elapsed_s = timestamp.checked_sub(load_start).map(|elapsed_ms| elapsed_ms / 1000);
        let sample = elapsed_s.and_then(|sample| report.timeline.iter().find(|row| row.t == sample));
        let observe = |(node, replay): (&NodeId, &ReplayedNodeState)| {
            let outage = outages.iter().find(|(failure, period)| failure.node == *node && period.contains(&timestamp));
            let state =
                outage.map_or(replay.state, |(failure, _)| (failure.loss != "silent").then_some(NodeState::Failed));
            NodeObservation { state, ..replay.observe(*node, coordinator, sample) }
        };
        history.push(
            DashboardFrame::from_observation(ClusterObservation {
                at: timestamp,
                heard: Some(timestamp),
                nodes: nodes.iter().map(observe).collect(),
                coordinator,
                last: coordinator,
                election: election.clone(),
                figures: sample.map(RecordedTimelineSample::metrics),
                refusal: None,
                problems: Vec::new(),
            }),
            usize::MAX,
        );
    }
    history
}

impl ReplayedNodeState {
    fn apply(&mut self, event: &NodeEvent) {
        self.state = Some(event.state);
        self.observation.term = Some(event.term);
        match &event.what {
            NodeEventKind::StateChanged { to, .. } => self.state = Some(*to),
            NodeEventKind::LinkFaults { faults } => self.faults.clone_from(faults),
            NodeEventKind::Elected(_) => self.observation.leads = true,
            NodeEventKind::CoordinatorKnown { coordinator } => self.observation.leads = coordinator.node == event.node,
            NodeEventKind::HandedOver { .. } => self.observation.leads = false,
            _ => {}
        }
    }

    fn observe(
        &self,
        node: NodeId,
        coordinator: Option<ElectedCoordinator>,
        sample: Option<&RecordedTimelineSample>,
    ) -> NodeObservation {
        let peers = |condition: fn(&NetworkLinkFault) -> bool| {
            self.faults.iter().filter(|fault| condition(fault)).map(|fault| fault.peer).collect()
        };
        NodeObservation {
            node: Some(node),

            leads: self.observation.leads && coordinator.is_some(),
            jobs_per_s: sample.map(|sample| sample.by_node.get(&node).copied().unwrap_or_default() as f64),
            cut: peers(|fault| fault.is_cut()),
            slow: peers(|fault| fault.delay_ms > 0 || fault.loss > 0.0),
            ..self.observation.clone()
        }
    }
}

impl RecordedTimelineSample {
    fn metrics(&self) -> LiveMetrics {
        LiveMetrics {
            per_s: self.completed as f64,
            failed_per_s: self.failed as f64,
            typical_ms: self.p50,
            p95_ms: self.p95,
            slow_ms: self.p99,
        }
    }
}

#[cfg(test)]
mod tests {
    use image_cloud_base::id::Term;
    use image_cloud_base::protocol::election::ElectionCause;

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
            handed_over_to: None,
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
}
