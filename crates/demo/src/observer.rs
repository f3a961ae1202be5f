//! Polls the nodes several times per second, collecting their states, load, memory usage and every event exactly once.

use std::collections::BTreeMap;
use std::time::Duration;

use image_cloud_base::id::{NodeId, NodeLoad};
use image_cloud_base::protocol::event::{NodeEvent, NodeEventKind};
use image_cloud_base::protocol::status::{ElectedCoordinator, NodeState, NodeStatus};
use image_cloud_base::time::{MonotonicTime, now, unix_millis};
use image_cloud_client::observe::{self, ClusterPollResult};
use image_cloud_client::{ClientError, ClientSettings, Cluster};
use parking_lot::Mutex;

use crate::conditions::NodeConditions;
use crate::event_log::{EventLog, describe_event};
use crate::local_cluster::LocalClusterError;
use crate::node_load::{NodeLoadHistory, NodeLoadRecorder};
use crate::outages::{self, UnresponsivePeriod};
use crate::report::{NodeReportRow, ResourceUsage, text};

/// Maximum number of events retained for the report. Later events are still printed.
const MAX_EVENTS: usize = 50_000;
/// Minimum time without a response for a node to count as down. A healthy node on a busy machine may pause for less.
const MIN_UNRESPONSIVE_MS: u64 = 2000;

/// Time allowed for the nodes to start and elect a coordinator.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The cluster's state at the last poll.
#[derive(Clone, Debug, Default)]
pub struct PolledClusterState {
    /// Every node that has ever responded, with its state, or `None` if it missed the last poll.
    pub nodes: BTreeMap<NodeId, Option<NodeState>>,
    /// The confirmed coordinator with the highest term reported by any node.
    pub coordinator: Option<ElectedCoordinator>,
}

impl PolledClusterState {
    /// Returns whether at least `expected` nodes have responded, all are Active, and one of them is the coordinator.
    pub fn is_settled(&self, expected: usize) -> bool {
        let active = self.nodes.values().filter(|state| **state == Some(NodeState::Active)).count();
        let has_coordinator = self.coordinator.is_some_and(|leadership| self.nodes.contains_key(&leadership.node));
        active >= expected && active == self.nodes.len() && has_coordinator
    }

    /// Formats the nodes for the progress bar, omitting the `Active` state: `1  2*  3 unreachable`.
    pub fn compact_line(&self) -> String {
        self.line().replace(&format!(" {}", NodeState::Active), "")
    }

    /// Formats the nodes and their states on one line. An asterisk marks the coordinator.
    pub fn line(&self) -> String {
        let states = self.nodes.iter().map(|(node, state)| {
            let mark = if self.coordinator.is_some_and(|leadership| leadership.node == *node) { "*" } else { "" };
            let state = state.map_or_else(|| "unreachable".to_owned(), |state| state.to_string());
            format!("{node}{mark} {state}")
        });
        states.collect::<Vec<_>>().join("  ")
    }
}

/// A node's counters accumulated since the load started. Unlike the node's own counters, they survive restarts.
#[derive(Clone, Copy, Debug, Default)]
struct AccumulatedNodeCounters {
    cpu_ms: u64,
    jobs_done: u64,
    jobs_refused: u64,
    repeats_answered: u64,
    placements: u64,
}

impl AccumulatedNodeCounters {
    /// Adds the delta between two statuses. If the node restarted in between, adds the new process's full counts.
    fn add(&mut self, previous: Option<&NodeStatus>, status: &NodeStatus) {
        let previous = previous.filter(|previous| previous.uptime_ms <= status.uptime_ms);
        let delta = |count: fn(&NodeStatus) -> u64| count(status).saturating_sub(previous.map_or(0, count));
        self.cpu_ms += delta(|status| status.cpu_ms);
        self.jobs_done += delta(|status| status.jobs_done);
        self.jobs_refused += delta(|status| status.jobs_refused);
        self.repeats_answered += delta(|status| status.repeats_answered);
        self.placements += delta(|status| status.placements);
    }
}

/// Accumulated observations of one node.
#[derive(Debug, Default)]
struct ObservedNode {
    address: String,
    state: Option<NodeState>,
    last: Option<(NodeStatus, MonotonicTime)>,
    /// Wall-clock time of the last response.
    last_response_unix_ms: u64,
    /// Wall-clock time of the first missed poll since the last response. `None` if the node responded to the last poll.
    first_miss_unix_ms: Option<u64>,
    sums: AccumulatedNodeCounters,
    load_sum: f64,
    samples: u64,
    load_max: NodeLoad,
    memory_max: u64,
}

#[derive(Debug, Default)]
struct AccumulatedObservations {
    nodes: BTreeMap<NodeId, ObservedNode>,
    coordinator: Option<ElectedCoordinator>,
    events: Vec<NodeEvent>,
    /// Synthetic events for killed nodes, returned by the next poll.
    killed: Vec<NodeEvent>,
    /// Completed periods of unresponsiveness.
    unresponsive_periods: Vec<UnresponsivePeriod>,
    /// Wall-clock time of the last poll.
    last_poll_unix_ms: u64,
    load_started_at: Option<MonotonicTime>,
    node_load: NodeLoadRecorder,
    event_log: EventLog,
}

/// Observes the nodes of one cluster for the demo.
pub struct DemoClusterObserver {
    poller: tokio::sync::Mutex<observe::ClusterObserver>,
    observations: Mutex<AccumulatedObservations>,
}

impl DemoClusterObserver {
    /// Creates an observer with its own client.
    ///
    /// # Errors
    /// Fails if the client settings are invalid.
    pub fn new(settings: ClientSettings) -> Result<DemoClusterObserver, ClientError> {
        // Use a short timeout so that an unresponsive node does not stall the poll.
        let settings = ClientSettings { query_timeout: Duration::from_millis(300), ..settings };
        let poller = tokio::sync::Mutex::new(observe::ClusterObserver::new(Cluster::new(settings)?));
        Ok(DemoClusterObserver { poller, observations: Mutex::default() })
    }

    fn observations(&self) -> parking_lot::MutexGuard<'_, AccumulatedObservations> {
        self.observations.lock()
    }

    /// Polls all nodes once and returns the new events, oldest first.
    pub async fn poll(&self) -> Vec<NodeEvent> {
        let ClusterPollResult { reports, overview, mut events } = self.poller.lock().await.poll().await;
        let (polled_at, now_unix_ms) = (now(), unix_millis());
        let mut observations = self.observations();
        events.splice(..0, observations.killed.drain(..));
        for observed in observations.nodes.values_mut() {
            observed.state = None;
        }
        if let Some(started_at) = observations.load_started_at {
            let statuses = reports.iter().filter_map(|report| report.result.as_ref().ok());
            observations
                .node_load
                .record(polled_at.since(started_at), statuses.map(|status| (status.node, status.load)));
        }
        for report in reports {
            if let Ok(status) = report.result {
                let node = status.node;
                let observed = observations.nodes.entry(node).or_default();
                let ended_period = observed.unresponsive_period(node, now_unix_ms);
                observed.record(report.address, status, polled_at);
                (observed.last_response_unix_ms, observed.first_miss_unix_ms) = (now_unix_ms, None);
                observations.unresponsive_periods.extend(
                    ended_period.map(|period| UnresponsivePeriod { until_unix_ms: Some(now_unix_ms), ..period }),
                );
            }
        }
        for observed in observations.nodes.values_mut().filter(|observed| observed.state.is_none()) {
            observed.first_miss_unix_ms.get_or_insert(now_unix_ms);
        }
        observations.last_poll_unix_ms = now_unix_ms;
        observations.coordinator = overview.coordinator;
        let capacity = MAX_EVENTS.saturating_sub(observations.events.len());
        observations.events.extend(events.iter().take(capacity).cloned());
        events
    }

    /// Polls all nodes once and returns the lines to print, in chronological order. Times are relative to
    /// `start_unix_ms`, the start of the load.
    pub(crate) async fn poll_lines(&self, start_unix_ms: u64) -> Vec<String> {
        let polled_unix_ms = unix_millis();
        let events = self.poll().await;
        let event_log = &mut self.observations().event_log;
        event_log.add_events(&events, start_unix_ms);
        event_log.release(polled_unix_ms, start_unix_ms)
    }

    /// Returns the lines that [`poll_lines`](Self::poll_lines) is still holding back.
    pub(crate) fn flush_lines(&self, start_unix_ms: u64) -> Vec<String> {
        self.observations().event_log.release(u64::MAX, start_unix_ms)
    }

    /// Adds one of the demo's own actions to the lines to print.
    pub(crate) fn record_action(&self, at_unix_ms: u64, text: String) {
        self.observations().event_log.add(at_unix_ms, text);
    }

    /// Records a failure event on behalf of a killed node. `reason` is the reason to display.
    pub fn record_kill(&self, node: NodeId, reason: &str) {
        let mut observations = self.observations();
        let Some(status) =
            observations.nodes.get(&node).and_then(|observed| observed.last.as_ref()).map(|(status, _)| status)
        else {
            return;
        };
        let kind = NodeEventKind::StateChanged { from: status.state, to: NodeState::Failed, why: reason.to_owned() };
        // Sequence number 0 sorts this event before those of the node's next process.
        let event = NodeEvent {
            seq: 0,
            at_unix_ms: unix_millis(),
            node,
            term: status.term,
            state: NodeState::Failed,
            what: kind,
        };
        observations.killed.push(event);
    }

    /// Polls until the cluster has settled with at least `expected` nodes. Passes each poll's new events to
    /// `on_poll`, which can abort the wait by returning an error.
    ///
    /// # Errors
    /// Returns [`LocalClusterError::NotReady`] after 30 seconds, or the error from `on_poll`.
    pub async fn wait_until_settled(
        &self,
        expected: usize,
        mut on_poll: impl FnMut(&[NodeEvent]) -> Result<(), LocalClusterError>,
    ) -> Result<PolledClusterState, LocalClusterError> {
        let deadline = now() + STARTUP_TIMEOUT;
        loop {
            on_poll(&self.poll().await)?;
            let snapshot = self.snapshot();
            if snapshot.is_settled(expected) {
                return Ok(snapshot);
            }
            if now() >= deadline {
                let status =
                    if snapshot.nodes.is_empty() { "no node is reachable".to_owned() } else { snapshot.line() };
                return Err(LocalClusterError::NotReady(format!(
                    "timed out after {} s: {status}",
                    STARTUP_TIMEOUT.as_secs()
                )));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    pub fn snapshot(&self) -> PolledClusterState {
        let observations = self.observations();
        let nodes = observations.nodes.iter().map(|(node, observed)| (*node, observed.state)).collect();
        PolledClusterState { nodes, coordinator: observations.coordinator }
    }

    /// Resets the load, CPU and memory measurements at the start of the load.
    pub fn start_measuring(&self) {
        let mut observations = self.observations();
        observations.load_started_at = Some(now());
        observations.node_load = NodeLoadRecorder::default();
        for observed in observations.nodes.values_mut() {
            (observed.sums, observed.load_sum, observed.samples) = (AccumulatedNodeCounters::default(), 0.0, 0);
            (observed.load_max, observed.memory_max) = (NodeLoad::default(), 0);
        }
    }

    /// Returns the events so far, up to 50,000.
    pub fn events(&self) -> Vec<NodeEvent> {
        self.observations().events.clone()
    }

    /// Returns the periods in which a node was unresponsive for longer than a busy machine would explain.
    pub fn silences(&self) -> Vec<UnresponsivePeriod> {
        let observations = self.observations();
        let ongoing = observations
            .nodes
            .iter()
            .filter_map(|(node, observed)| observed.unresponsive_period(*node, observations.last_poll_unix_ms));
        observations.unresponsive_periods.iter().copied().chain(ongoing).collect()
    }

    /// Returns each node's load since [`start_measuring`](Self::start_measuring).
    pub fn node_load(&self) -> NodeLoadHistory {
        self.observations().node_load.history()
    }

    /// Returns the capacity that each node reports in its status.
    pub fn node_conditions(&self) -> Vec<NodeConditions> {
        let observations = self.observations();
        let statuses = observations.nodes.values().filter_map(|observed| observed.last.as_ref());
        statuses
            .map(|(status, _)| NodeConditions { node: status.node, workers: status.workers, delay_ms: None })
            .collect()
    }

    /// Returns one report row per node, with the response counts left at zero.
    pub fn rows(&self) -> Vec<NodeReportRow> {
        let observations = self.observations();
        let row = |(node, observed): (&NodeId, &ObservedNode)| {
            let AccumulatedNodeCounters { cpu_ms, jobs_done, jobs_refused, repeats_answered, placements } =
                observed.sums;
            let started_at = observations.load_started_at.unwrap_or_default();
            let elapsed =
                observed.last.as_ref().map_or(0.0, |(_, polled_at)| polled_at.since(started_at).as_secs_f64());
            NodeReportRow {
                node: *node,
                address: observed.address.clone(),
                state: observed.state,
                is_coordinator: observations.coordinator.is_some_and(|leadership| leadership.node == *node),
                answers: 0,
                jobs_done,
                jobs_refused,
                repeats_answered,
                placements,
                load_mean: if observed.samples == 0 { 0.0 } else { observed.load_sum / observed.samples as f64 },
                load_max: observed.load_max,
                usage: ResourceUsage {
                    cpu_ms,
                    cpu_cores: if elapsed > 0.0 { cpu_ms as f64 / 1000.0 / elapsed } else { 0.0 },
                    memory_max_bytes: observed.memory_max,
                },
            }
        };
        observations.nodes.iter().map(row).collect()
    }
}

impl ObservedNode {
    /// Returns the node's ongoing unresponsive period as of `at_unix_ms`, if it is long enough to count.
    fn unresponsive_period(&self, node: NodeId, at_unix_ms: u64) -> Option<UnresponsivePeriod> {
        let is_long = self
            .first_miss_unix_ms
            .is_some_and(|first_miss| at_unix_ms.saturating_sub(first_miss) >= MIN_UNRESPONSIVE_MS);
        is_long.then_some(UnresponsivePeriod { node, from_unix_ms: self.last_response_unix_ms, until_unix_ms: None })
    }

    fn record(&mut self, address: String, status: NodeStatus, polled_at: MonotonicTime) {
        self.address = address.trim_start_matches("http://").to_owned();
        self.state = Some(status.state);
        self.load_sum += f64::from(status.load);
        self.samples += 1;
        self.load_max = self.load_max.max(status.load);
        self.memory_max = self.memory_max.max(status.memory_bytes);
        self.sums.add(self.last.as_ref().map(|(previous, _)| previous), &status);
        self.last = Some((status, polled_at));
    }
}

/// Formats an event for live output, or returns `None` for a minor event. Times are relative to `start_unix_ms`, the
/// start of the load.
pub fn format_event(event: &NodeEvent, start_unix_ms: u64) -> Option<String> {
    let timestamp = text::format_offset(outages::seconds_since(start_unix_ms, event.at_unix_ms));
    describe_event(event).map(|text| format!("{timestamp}  {text}"))
}

#[cfg(test)]
mod tests {
    use image_cloud_base::id::Term;

    use super::*;
    use crate::test_fixtures;

    #[test]
    fn settled_requires_active_nodes_and_coordinator() {
        let active = Some(NodeState::Active);
        let leadership = ElectedCoordinator { term: Term(1), node: NodeId(2) };
        let mut snapshot = PolledClusterState {
            nodes: [(NodeId(1), active), (NodeId(2), active)].into(),
            coordinator: Some(leadership),
        };
        assert!(snapshot.is_settled(2) && !snapshot.is_settled(3));
        assert_eq!(snapshot.line(), "1 Active  2* Active");
        snapshot.nodes.insert(NodeId(3), None);
        assert!(!snapshot.is_settled(2));
        assert_eq!(snapshot.line(), "1 Active  2* Active  3 unreachable");
        assert_eq!(snapshot.compact_line(), "1  2*  3 unreachable");
        snapshot.nodes.remove(&NodeId(3));
        snapshot.coordinator = None;
        assert!(!snapshot.is_settled(2));
    }

    #[test]
    fn format_event_skips_minor_events() {
        let lines: Vec<String> = test_fixtures::events()
            .iter()
            .filter_map(|event| format_event(event, test_fixtures::START_UNIX_MS))
            .collect();
        assert_eq!(lines.len(), 5);
        assert!(lines[0].contains("node 1") && lines[0].contains("[COORDINATOR]"), "{}", lines[0]);
        assert_eq!(lines[1], "t=+2.00 s  node 1: Active → Failed: commanded");
    }
}
