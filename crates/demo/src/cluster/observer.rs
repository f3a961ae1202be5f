//! Observes a cluster for a run or a tour: its current state, its events, and the lines to print about them.
//!
//! The observer joins three parts: a `NodePoller` queries the nodes, a `ClusterHistory` records their responses, and an
//! `EventLog` orders the lines to print. Times are on the run's clock, which starts at this computer's Unix time and
//! then advances monotonically.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, BoxStream, StreamExt};
use image_cloud_base::time::now;
use image_cloud_client::api::NodeStatusResult;
use image_cloud_client::observe::{ClusterOverview, ClusterPollResult};
use image_cloud_client::{ClientError, ClientSettings};
use image_cloud_protocol::event::{NodeEvent, NodeEventKind};
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::reported_settings::ReportedSettings;
use image_cloud_protocol::status::{ElectedCoordinator, NodeState, NodeStatus};
use image_cloud_protocol::time::MonotonicTime;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};

use super::clock_offset::Exchange;
use super::event_log::EventLog;
use super::history::{ClusterHistory, ClusterObservations};
use super::local_cluster::LocalClusterError;
use super::members::Members;
use super::node_poller::NodePoller;
use super::node_stats::NodeConditions;

/// Time allowed for the nodes to start and elect a coordinator.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How old the observations that are shared with the live page may get before they are refreshed.
const MAX_SHARED_AGE_MS: u64 = 1000;
/// Time allowed for collecting the last events and election records.
const COMPLETION_TIMEOUT: Duration = Duration::from_secs(5);

/// Observes the nodes of one cluster for the demo. All times are on the run's clock.
pub(crate) struct DemoClusterObserver {
    poller: Arc<NodePoller>,
    /// Serializes polls. A concurrent poll would skip the nodes with open queries, and return without their responses.
    poll_lock: tokio::sync::Mutex<()>,
    event_log: Mutex<EventLog>,
    created_ms: u64,
}

impl DemoClusterObserver {
    /// Creates an observer with its own client.
    ///
    /// # Errors
    /// Fails if the client settings are invalid.
    pub fn new(settings: ClientSettings) -> Result<DemoClusterObserver, ClientError> {
        let poller = NodePoller::new(settings)?;
        Ok(DemoClusterObserver {
            created_ms: poller.now_ms(),
            poller,
            poll_lock: tokio::sync::Mutex::default(),
            event_log: Mutex::default(),
        })
    }

    fn history(&self) -> MappedMutexGuard<'_, ClusterHistory> {
        MutexGuard::map(self.poller.state.lock(), |state| &mut state.history)
    }

    /// Converts a time to the run's clock, in Unix milliseconds.
    pub(crate) fn run_time_ms(&self, at: MonotonicTime) -> u64 {
        self.poller.run_time_ms(at)
    }

    pub(crate) fn now_ms(&self) -> u64 {
        self.poller.now_ms()
    }

    /// Polls all nodes once and returns the new events, oldest first.
    pub async fn poll(&self) -> Vec<NodeEvent> {
        let _guard = self.poll_lock.lock().await;
        self.poller.poll().await;
        let mut events = std::mem::take(&mut self.poller.state.lock().new_events);
        events.sort_by_key(|event| event.at_unix_ms);
        events
    }

    /// Yields the latest observations for the live page. It polls the nodes only if nothing else has done so recently.
    pub(crate) fn shared_polls(self: Arc<Self>) -> BoxStream<'static, ClusterPollResult> {
        // The stream counts the events that it has yielded, so that each item holds only new ones.
        let seen_event_count = 0;
        let polls = stream::unfold((self, seen_event_count), |(observer, seen_event_count)| async move {
            observer.poll_if_stale().await;
            let (result, event_count) = observer.latest_poll_result(seen_event_count);
            Some((result, (observer, event_count)))
        });
        polls.boxed()
    }

    /// Unlike [`poll`](Self::poll), this leaves the new events for the task that prints them.
    async fn poll_if_stale(&self) {
        let last_poll_started_ms = self.poller.state.lock().last_poll_started_ms;
        let is_stale = self.now_ms() > last_poll_started_ms + MAX_SHARED_AGE_MS;
        if is_stale {
            let _guard = self.poll_lock.lock().await;
            self.poller.poll().await;
        }
    }

    /// Returns the latest statuses with the events that follow the first `seen_event_count`, and the new count.
    fn latest_poll_result(&self, seen_event_count: usize) -> (ClusterPollResult, usize) {
        let history = self.history();
        let reports = history.status_results();
        let events = history.recent_events.after(seen_event_count);
        let overview = ClusterOverview::from_reports(&reports);
        (ClusterPollResult { reports, overview, events }, history.recent_events.total_count())
    }

    /// Polls all nodes once and returns the lines to print, in chronological order. Times are relative to
    /// `start_unix_ms`, the start of the load.
    ///
    /// A line about something that happened during this poll is held back until the next call. The nodes respond at
    /// different times, so the next poll may still bring an earlier event, which must be printed first.
    pub(crate) async fn poll_lines(&self, start_unix_ms: u64) -> Vec<String> {
        let poll_started_ms = self.now_ms();
        // Read the coordinator before polling, so that the line about a failure can state the node's former role.
        let coordinator = self.history().coordinator().map(|elected| elected.node);
        let events = self.poll().await;
        let mut event_log = self.event_log.lock();
        event_log.coordinator = coordinator;
        // Skip the events from before this observer: a node that was down at first reports its whole history later.
        let first_recent = events.partition_point(|event| event.at_unix_ms < self.created_ms);
        event_log.add_events(&events[first_recent..]);
        event_log.take_due_lines(poll_started_ms, start_unix_ms)
    }

    /// Returns the lines that [`poll_lines`](Self::poll_lines) is still holding back.
    pub(crate) fn flush_lines(&self, start_unix_ms: u64) -> Vec<String> {
        let end_of_time_ms = u64::MAX;
        self.event_log.lock().take_due_lines(end_of_time_ms, start_unix_ms)
    }

    /// Adds one of the demo's own actions to the lines to print.
    pub(crate) fn record_action(&self, at_ms: u64, text: String) {
        self.event_log.lock().add(at_ms, text);
    }

    /// Records that a node has accepted a command to fail. It reports the failure itself only after it recovers.
    pub(crate) fn record_injection(&self, node: NodeId, sent_ms: u64) {
        self.history().record_injection(node, self.now_ms());
        let coordinator = self.history().coordinator().map(|elected| elected.node);
        let mut event_log = self.event_log.lock();
        event_log.coordinator = coordinator;
        event_log.add_failure(Exchange { sent_ms, received_ms: self.now_ms() }, node);
    }

    /// Records a failure event on behalf of a killed node. `reason` is the reason to display.
    pub fn record_kill(&self, node: NodeId, reason: &str) {
        let mut state = self.poller.state.lock();
        let last_known_state = state.history.states().get(&node).copied().flatten();
        let from = last_known_state.unwrap_or(NodeState::Active);
        let what = NodeEventKind::StateChanged { from, to: NodeState::Failed, why: reason.to_owned() };
        let event = state.history.add_event_for(node, self.now_ms(), what);
        if let Some(event) = event {
            state.new_events.push(event);
        }
    }

    /// Waits until the events so far have been read, which requires another task to keep calling [`poll`](Self::poll).
    /// Then fetches the records of elections whose winner failed before it could report them.
    pub(crate) async fn complete_history(&self) {
        let until_ms = self.now_ms();
        let collect_missing = async {
            while !self.history().has_events_until(until_ms) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            if !self.history().unreported_elections().is_empty()
                && let Ok(records) = self.poller.cluster.elections().await
            {
                self.history().add_election_records(records);
            }
        };
        let _ = tokio::time::timeout(COMPLETION_TIMEOUT, collect_missing).await;
    }

    /// Polls until `is_ready` accepts the cluster's state, for at most [`STARTUP_TIMEOUT`]. Passes each poll's new
    /// events to `on_poll`, which can abort the wait by returning an error.
    pub(crate) async fn wait_until(
        &self,
        is_ready: impl Fn(&PolledClusterState) -> bool,
        mut on_poll: impl FnMut(&[NodeEvent]) -> Result<(), LocalClusterError>,
    ) -> Result<PolledClusterState, LocalClusterError> {
        let deadline = now() + STARTUP_TIMEOUT;
        loop {
            on_poll(&self.poll().await)?;
            let snapshot = self.snapshot();
            if is_ready(&snapshot) {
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

    /// Returns the latest status of each reachable node.
    pub(crate) fn statuses(&self) -> Vec<NodeStatus> {
        self.history().status_results().into_iter().filter_map(|report| report.result.ok()).collect()
    }

    pub fn snapshot(&self) -> PolledClusterState {
        let history = self.history();
        PolledClusterState { nodes: history.states(), coordinator: history.coordinator() }
    }

    /// Resets the load, CPU and memory measurements when the load test starts.
    pub fn start_measuring(&self) {
        self.history().start_load(self.now_ms());
    }

    /// Returns the events so far, up to 50,000.
    pub fn events(&self) -> Vec<NodeEvent> {
        self.history().events().to_vec()
    }

    pub(crate) fn observations(&self) -> ClusterObservations {
        self.history().observations(self.now_ms())
    }

    pub(crate) fn members(&self) -> Members {
        self.history().members()
    }

    /// Returns the settings of each node that has ever responded.
    pub(crate) fn reported_settings(&self) -> BTreeMap<NodeId, ReportedSettings> {
        self.history().reported_settings()
    }

    pub(crate) fn worker_limits(&self) -> BTreeMap<NodeId, u32> {
        self.history().worker_limits()
    }

    pub(crate) fn status_results(&self) -> Vec<NodeStatusResult> {
        self.history().status_results()
    }

    pub(crate) fn awaits_recovery(&self) -> bool {
        self.history().awaits_recovery()
    }

    pub(crate) fn has_failed_during_load(&self, node: NodeId) -> bool {
        self.history().has_failed_during_load(node)
    }

    /// Returns the capacity that each node reports in its status.
    pub fn node_conditions(&self) -> Vec<NodeConditions> {
        self.history().node_conditions()
    }
}

/// The cluster's state at the last poll.
#[derive(Clone, Debug, Default)]
pub(crate) struct PolledClusterState {
    /// Every node that has ever responded, with its state, or `None` if it missed the last poll.
    pub nodes: BTreeMap<NodeId, Option<NodeState>>,
    /// The confirmed coordinator with the highest term reported by any node.
    pub coordinator: Option<ElectedCoordinator>,
}

impl PolledClusterState {
    /// Returns whether at least `expected` nodes have responded, all are Active, and one of them is the coordinator.
    pub fn is_settled(&self, expected: usize) -> bool {
        let active_count = self.nodes.values().filter(|state| **state == Some(NodeState::Active)).count();
        let has_coordinator = self.coordinator.is_some_and(|elected| self.nodes.contains_key(&elected.node));
        active_count >= expected && active_count == self.nodes.len() && has_coordinator
    }

    /// Formats the nodes for the progress bar, omitting the `Active` state: `1  2*  3 unreachable`.
    pub fn compact_line(&self) -> String {
        self.line().replace(&format!(" {}", NodeState::Active), "")
    }

    /// Formats the nodes and their states on one line. An asterisk marks the coordinator.
    pub fn line(&self) -> String {
        let coordinator = self.coordinator.map(|elected| elected.node);
        let mut labels = Vec::new();
        for (&node, state) in &self.nodes {
            let mark = if coordinator == Some(node) { "*" } else { "" };
            let state_name = match state {
                Some(state) => state.to_string(),
                None => "unreachable".to_owned(),
            };
            labels.push(format!("{node}{mark} {state_name}"));
        }
        labels.join("  ")
    }
}

#[cfg(test)]
mod test_fixtures;

#[cfg(test)]
mod tests {
    use image_cloud_protocol::id::Term;

    use super::*;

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
    fn live_page_gets_the_latest_events_once_even_when_the_record_is_full() {
        let mut history = ClusterHistory::default();
        let mut next_seq = 1;
        for count in [3, 0, 50_000, 1, 7] {
            let seen_count = history.recent_events.total_count();
            let event = |seq| crate::test_fixtures::state_change(1, seq, 0, NodeState::Active, NodeState::Failed);
            let mut added: Vec<NodeEvent> = (next_seq..next_seq + count).map(event).collect();
            next_seq += count;
            history.record_events(NodeId(1), &mut added, Exchange { sent_ms: 0, received_ms: 0 });

            let shown = history.recent_events.after(seen_count);
            assert!(added.ends_with(&shown));
            assert_eq!(shown.len(), added.len().min(5000));
        }
    }

    #[test]
    fn failure_counts_if_its_command_was_accepted_or_the_node_reported_it() {
        use crate::test_fixtures::{START_UNIX_MS, state_change};
        let mut history = ClusterHistory::default();
        history.start_load(START_UNIX_MS);
        let exchange = Exchange { sent_ms: START_UNIX_MS + 900, received_ms: START_UNIX_MS + 900 };
        for (node, at_ms) in [(1, -500), (2, 500)] {
            let failure = state_change(node, 1, at_ms, NodeState::Active, NodeState::Failed);
            history.record_events(NodeId(node), &mut [failure], exchange);
        }
        history.record_injection(NodeId(3), START_UNIX_MS + 500);
        assert_eq!([1, 2, 3, 4].map(|node| history.has_failed_during_load(NodeId(node))), [false, true, true, false]);
    }

    #[tokio::test]
    async fn kill_is_a_failure_from_the_nodes_last_state() {
        let observer = crate::run::test_fixtures::prepared_run(&[]).observer;
        observer.respond(1, NodeState::Active, None);
        observer.respond(2, NodeState::Recovering, None);
        observer.record_kill(NodeId(2), "killed");
        let events = observer.poll().await;
        let [event] = &events[..] else { panic!("expected one event: {events:?}") };
        assert!(matches!(event.what, NodeEventKind::StateChanged { from: NodeState::Recovering, .. }));
        let text = crate::cluster::event_log::EventLog::default().apply_event(event, &[]);
        assert_eq!(text.unwrap(), "node 2 failed (killed)");
        assert_eq!(observer.events().len(), 1);
    }
}
