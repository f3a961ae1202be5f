//! Polls the nodes several times per second, collecting their states, load, memory usage and every event exactly once.

use std::collections::BTreeMap;
use std::time::Duration;

use image_cloud_base::id::{Load, NodeId};
use image_cloud_base::protocol::event::{Event, EventKind};
use image_cloud_base::protocol::status::{Leadership, NodeState, NodeStatus};
use image_cloud_base::time::{Moment, now, unix_millis};
use image_cloud_client::observe::{self, Look};
use image_cloud_client::{ClientError, ClientSettings, Cluster};
use parking_lot::Mutex;

use crate::cluster::ClusterError;
use crate::outages::{self, Silence};
use crate::report::{NodeRow, Usage, text};

/// Maximum number of events retained for the report. Later events are still printed.
const EVENT_LIMIT: usize = 100_000;
/// Minimum time without a response for a node to count as down. A healthy node on a busy machine may pause for less.
const SILENCE_MS: u64 = 2000;

/// Time allowed for the nodes to start and elect a coordinator.
const PATIENCE: Duration = Duration::from_secs(30);
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// The cluster's state at the last poll.
#[derive(Clone, Debug, Default)]
pub struct Snapshot {
    /// Every node that has ever responded, with its state, or `None` if it missed the last poll.
    pub nodes: BTreeMap<NodeId, Option<NodeState>>,
    /// The confirmed coordinator with the highest term reported by any node.
    pub coordinator: Option<Leadership>,
}

impl Snapshot {
    /// Returns whether at least `expected` nodes have responded, all are Active, and one of them is the coordinator.
    pub fn is_settled(&self, expected: usize) -> bool {
        let active = self.nodes.values().filter(|state| **state == Some(NodeState::Active)).count();
        let led = self.coordinator.is_some_and(|leadership| self.nodes.contains_key(&leadership.node));
        active >= expected && active == self.nodes.len() && led
    }

    /// Formats the nodes for the progress bar, omitting the `Active` state: `1  2*  3 unreachable`.
    pub fn marks(&self) -> String {
        self.line().replace(&format!(" {}", NodeState::Active), "")
    }

    /// Formats the nodes and their states on one line. An asterisk marks the coordinator.
    pub fn line(&self) -> String {
        let states = self.nodes.iter().map(|(node, state)| {
            let mark = if self.coordinator.is_some_and(|leadership| leadership.node == *node) { "*" } else { "" };
            let state = state.map_or_else(|| "silent".to_owned(), |state| state.to_string());
            format!("{node}{mark} {state}")
        });
        states.collect::<Vec<_>>().join("  ")
    }
}

/// A node's counters accumulated since the load started. Unlike the node's own counters, they survive restarts.
#[derive(Clone, Copy, Debug, Default)]
struct CounterSums {
    cpu_ms: u64,
    jobs_done: u64,
    jobs_refused: u64,
    repeats_answered: u64,
    placements: u64,
}

impl CounterSums {
    /// Adds the delta between two statuses. If the node restarted in between, adds the new process's full counts.
    fn add(&mut self, before: Option<&NodeStatus>, status: &NodeStatus) {
        let before = before.filter(|before| before.uptime_ms <= status.uptime_ms);
        let more = |count: fn(&NodeStatus) -> u64| count(status).saturating_sub(before.map_or(0, count));
        self.cpu_ms += more(|status| status.cpu_ms);
        self.jobs_done += more(|status| status.jobs_done);
        self.jobs_refused += more(|status| status.jobs_refused);
        self.repeats_answered += more(|status| status.repeats_answered);
        self.placements += more(|status| status.placements);
    }
}

/// Accumulated observations of one node.
#[derive(Debug, Default)]
struct ObservedNode {
    address: String,
    state: Option<NodeState>,
    last: Option<(NodeStatus, Moment)>,
    /// Wall-clock time of the last response.
    answered_unix_ms: u64,
    /// Wall-clock time of the first missed poll since the last response. `None` if the node responded to the last poll.
    missed_unix_ms: Option<u64>,
    sums: CounterSums,
    load_sum: f64,
    samples: u64,
    load_max: Load,
    memory_max: u64,
}

#[derive(Debug, Default)]
struct Observations {
    nodes: BTreeMap<NodeId, ObservedNode>,
    coordinator: Option<Leadership>,
    events: Vec<Event>,
    /// Synthetic events for killed nodes, returned by the next poll.
    killed: Vec<Event>,
    /// Completed periods of unresponsiveness.
    silences: Vec<Silence>,
    /// Wall-clock time of the last poll.
    looked_unix_ms: u64,
    load_began: Option<Moment>,
}

/// Observes the nodes of one cluster for the demo.
pub struct Observer {
    poller: tokio::sync::Mutex<observe::Observer>,
    observations: Mutex<Observations>,
}

impl Observer {
    /// Creates an observer with its own client.
    ///
    /// # Errors
    /// Fails if the client settings are invalid.
    pub fn new(settings: ClientSettings) -> Result<Observer, ClientError> {
        // Use a short timeout so that an unresponsive node does not stall the poll.
        let settings = ClientSettings { query_timeout: Duration::from_millis(300), ..settings };
        let poller = tokio::sync::Mutex::new(observe::Observer::new(Cluster::new(settings)?));
        Ok(Observer { poller, observations: Mutex::default() })
    }

    fn observations(&self) -> parking_lot::MutexGuard<'_, Observations> {
        self.observations.lock()
    }

    /// Polls all nodes once and returns the new events, oldest first.
    pub async fn look(&self) -> Vec<Event> {
        let Look { reports, overview, mut events } = self.poller.lock().await.look().await;
        let (at, wall) = (now(), unix_millis());
        let mut observations = self.observations();
        events.splice(..0, observations.killed.drain(..));
        for seen in observations.nodes.values_mut() {
            seen.state = None;
        }
        for report in reports {
            if let Ok(status) = report.result {
                let node = status.node;
                let seen = observations.nodes.entry(node).or_default();
                let ended = seen.silence(node, wall);
                seen.record(report.address, status, at);
                (seen.answered_unix_ms, seen.missed_unix_ms) = (wall, None);
                observations.silences.extend(ended.map(|silence| Silence { until_unix_ms: Some(wall), ..silence }));
            }
        }
        for seen in observations.nodes.values_mut().filter(|seen| seen.state.is_none()) {
            seen.missed_unix_ms.get_or_insert(wall);
        }
        observations.looked_unix_ms = wall;
        observations.coordinator = overview.coordinator;
        let room = EVENT_LIMIT.saturating_sub(observations.events.len());
        observations.events.extend(events.iter().take(room).cloned());
        events
    }

    /// Records a failure event on behalf of a killed node. `why` is the reason to display.
    pub fn note_killed(&self, node: NodeId, why: &str) {
        let mut observations = self.observations();
        let Some(status) = observations.nodes.get(&node).and_then(|seen| seen.last.as_ref()).map(|(status, _)| status)
        else {
            return;
        };
        let what = EventKind::StateChanged { from: status.state, to: NodeState::Failed, why: why.to_owned() };
        // Sequence number 0 sorts this event before those of the node's next process.
        let event =
            Event { seq: 0, at_unix_ms: unix_millis(), node, term: status.term, state: NodeState::Failed, what };
        observations.killed.push(event);
    }

    /// Polls until the cluster has settled with at least `expected` nodes. Passes each poll's new events to
    /// `each_look`, which can abort the wait by returning an error.
    ///
    /// # Errors
    /// Returns [`ClusterError::NotReady`] after 30 seconds, or the error from `each_look`.
    pub async fn until_settled(
        &self,
        expected: usize,
        mut each_look: impl FnMut(&[Event]) -> Result<(), ClusterError>,
    ) -> Result<Snapshot, ClusterError> {
        let deadline = now() + PATIENCE;
        loop {
            each_look(&self.look().await)?;
            let snapshot = self.snapshot();
            if snapshot.is_settled(expected) {
                return Ok(snapshot);
            }
            if now() >= deadline {
                let seen = if snapshot.nodes.is_empty() { "no node answers".to_owned() } else { snapshot.line() };
                return Err(ClusterError::NotReady(format!("after {} s: {seen}", PATIENCE.as_secs())));
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }

    pub fn snapshot(&self) -> Snapshot {
        let observations = self.observations();
        let nodes = observations.nodes.iter().map(|(node, seen)| (*node, seen.state)).collect();
        Snapshot { nodes, coordinator: observations.coordinator }
    }

    /// Resets the load, CPU and memory measurements at the start of the load.
    pub fn begin_load(&self) {
        let mut observations = self.observations();
        observations.load_began = Some(now());
        for seen in observations.nodes.values_mut() {
            (seen.sums, seen.load_sum, seen.samples) = (CounterSums::default(), 0.0, 0);
            (seen.load_max, seen.memory_max) = (Load::default(), 0);
        }
    }

    /// Returns the events so far, up to 100,000.
    pub fn events(&self) -> Vec<Event> {
        self.observations().events.clone()
    }

    /// Returns the periods in which a node was unresponsive for longer than a busy machine would explain.
    pub fn silences(&self) -> Vec<Silence> {
        let observations = self.observations();
        let open =
            observations.nodes.iter().filter_map(|(node, seen)| seen.silence(*node, observations.looked_unix_ms));
        observations.silences.iter().copied().chain(open).collect()
    }

    /// Returns one report row per node, with the response counts left at zero.
    pub fn rows(&self) -> Vec<NodeRow> {
        let observations = self.observations();
        let row = |(node, seen): (&NodeId, &ObservedNode)| {
            let CounterSums { cpu_ms, jobs_done, jobs_refused, repeats_answered, placements } = seen.sums;
            let began = observations.load_began.unwrap_or_default();
            let elapsed = seen.last.as_ref().map_or(0.0, |(_, at)| at.since(began).as_secs_f64());
            NodeRow {
                node: *node,
                address: seen.address.clone(),
                state: seen.state,
                is_coordinator: observations.coordinator.is_some_and(|leadership| leadership.node == *node),
                answers: 0,
                jobs_done,
                jobs_refused,
                repeats_answered,
                placements,
                load_mean: if seen.samples == 0 { 0.0 } else { seen.load_sum / seen.samples as f64 },
                load_max: seen.load_max,
                usage: Usage {
                    cpu_ms,
                    cpu_cores: if elapsed > 0.0 { cpu_ms as f64 / 1000.0 / elapsed } else { 0.0 },
                    memory_max_bytes: seen.memory_max,
                },
            }
        };
        observations.nodes.iter().map(row).collect()
    }
}

impl ObservedNode {
    /// Returns the node's ongoing unresponsive period as of `at_unix_ms`, if it is long enough to count.
    fn silence(&self, node: NodeId, at_unix_ms: u64) -> Option<Silence> {
        let is_long = self.missed_unix_ms.is_some_and(|missed| at_unix_ms.saturating_sub(missed) >= SILENCE_MS);
        is_long.then_some(Silence { node, from_unix_ms: self.answered_unix_ms, until_unix_ms: None })
    }

    fn record(&mut self, address: String, status: NodeStatus, at: Moment) {
        self.address = address.trim_start_matches("http://").to_owned();
        self.state = Some(status.state);
        self.load_sum += f64::from(status.load);
        self.samples += 1;
        self.load_max = self.load_max.max(status.load);
        self.memory_max = self.memory_max.max(status.memory_bytes);
        self.sums.add(self.last.as_ref().map(|(before, _)| before), &status);
        self.last = Some((status, at));
    }
}

/// Formats an event for live output, or returns `None` for a minor event. Times are relative to `start_unix_ms`, the
/// start of the load.
pub fn narrate(event: &Event, start_unix_ms: u64) -> Option<String> {
    let at = text::moment(outages::seconds_since(start_unix_ms, event.at_unix_ms));
    let node = event.node;
    match &event.what {
        EventKind::Elected(_) => {
            let elections = outages::elections(std::slice::from_ref(event), start_unix_ms);
            elections.first().map(text::election)
        }
        EventKind::Suspected { .. }
        | EventKind::CoordinatorKnown { .. }
        | EventKind::HandedOver { .. }
        | EventKind::Recovered { .. } => None,
        what => Some(format!("{at}  node {node}: {what}")),
    }
}

#[cfg(test)]
mod tests {
    use image_cloud_base::id::Term;

    use super::*;
    use crate::fixture;

    #[test]
    fn a_cluster_is_settled_when_all_expected_nodes_are_active_under_a_coordinator_among_them() {
        let active = Some(NodeState::Active);
        let leadership = Leadership { term: Term(1), node: NodeId(2) };
        let mut snapshot =
            Snapshot { nodes: [(NodeId(1), active), (NodeId(2), active)].into(), coordinator: Some(leadership) };
        assert!(snapshot.is_settled(2) && !snapshot.is_settled(3));
        assert_eq!(snapshot.line(), "1 Active  2* Active");
        snapshot.nodes.insert(NodeId(3), None);
        assert!(!snapshot.is_settled(2));
        assert_eq!(snapshot.line(), "1 Active  2* Active  3 silent");
        assert_eq!(snapshot.marks(), "1  2*  3 silent");
        snapshot.nodes.remove(&NodeId(3));
        snapshot.coordinator = None;
        assert!(!snapshot.is_settled(2));
    }

    #[test]
    fn narration_covers_elections_and_state_changes_but_not_minor_events() {
        let lines: Vec<String> =
            fixture::events().iter().filter_map(|event| narrate(event, fixture::START_UNIX_MS)).collect();
        assert_eq!(lines.len(), 5);
        assert!(lines[0].contains("node 1") && lines[0].contains("[COORDINATOR]"), "{}", lines[0]);
        assert_eq!(lines[1], "t=+2.00 s  node 1: Active → Failed: commanded");
    }
}
