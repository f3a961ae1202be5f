//! Polls a running cluster while a page is open and retains one minute of history. All pages share one poller, so extra
//! pages add no load on the nodes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, BoxStream, StreamExt};
use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::election::ElectionResult;
use image_cloud_base::protocol::event::NodeEventKind;
use image_cloud_base::protocol::status::{ElectedCoordinator, NodeState, NodeStatus, RaftRole};
use image_cloud_base::time::{MonotonicTime, now, unix_millis};
use image_cloud_base::timer::Ticker;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use super::added_load::AddedLoadDisplay;
use super::event_text::timeline_event;
use super::history::{DashboardHistory, DashboardUpdate, TimelineEvent};
use super::request_stats::SharedRequestStats;
use super::view_model::{ClusterObservation, DashboardFrame, LiveMetrics, NodeObservation};
use crate::Cluster;
use crate::observe::{ClusterObserver, ClusterOverview, ClusterPollResult, NodeOverview};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A page that has sent no request for this long is considered closed. Browsers throttle background pages to one
/// request per second.
const PAGE_IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// The minute in the charts, and the 10 s before it over which the page averages a low rate.
const MAX_FRAMES: usize = 140;
const MAX_EVENTS: usize = 100;
/// A node is considered live if a peer had contact with it within this window, even if this process cannot reach it.
const RECENT_CONTACT_WINDOW_MS: u64 = 300;
/// A network link is considered cut after this long without a heartbeat.
const LINK_TIMEOUT_MS: u64 = 1500;
/// The number of polls over which job throughput is averaged.
const RATE_SAMPLES: usize = 5;

/// The poller and one-minute history of a running cluster.
#[derive(Debug, Default)]
pub struct ClusterMonitor {
    history: Mutex<DashboardHistory>,
    last_request: Mutex<MonotonicTime>,
    wake: Notify,
}

impl ClusterMonitor {
    fn history(&self) -> MutexGuard<'_, DashboardHistory> {
        self.history.lock()
    }

    /// Returns the frames after `after`. Each call keeps [`run`](Self::run) polling.
    pub fn frames_after(&self, after: u64) -> DashboardUpdate {
        *self.last_request.lock() = now();
        self.wake.notify_one();
        self.history().after(after)
    }

    pub fn last_frame(&self) -> Option<DashboardFrame> {
        self.history().last().cloned()
    }

    /// Adds an event with the current timestamp.
    pub fn add_event(&self, text: String) {
        self.history().add_events([TimelineEvent { at: unix_millis(), text }], MAX_EVENTS);
    }

    /// Polls the cluster while a page is open. Never returns; drop the future to stop it.
    pub async fn run(self: Arc<Self>, cluster: Cluster, stats: Option<SharedRequestStats>) {
        let polls = stream::unfold(ClusterObserver::new(cluster.clone()), |mut observer| async {
            Some((observer.poll().await, observer))
        });
        self.follow(polls.boxed(), false, cluster, stats).await;
    }

    /// Turns polls into frames. If the polls are shared with a load test, that continues while no page is open.
    pub(super) async fn follow(
        self: Arc<Self>,
        mut polls: BoxStream<'static, ClusterPollResult>,
        is_shared: bool,
        cluster: Cluster,
        stats: Option<SharedRequestStats>,
    ) {
        let mut poller = DashboardPoller { cluster, stats, state: DashboardPollState::default() };
        let mut ticks = Ticker::new(POLL_INTERVAL);
        loop {
            if !is_shared {
                self.wake.notified().await;
            }
            while is_shared || now().since(*self.last_request.lock()) < PAGE_IDLE_TIMEOUT {
                ticks.tick().await;
                let Some(poll) = polls.next().await else { return };
                let (frame, events) = poller.frame(poll).await;
                let mut history = self.history();
                history.add_events(events, MAX_EVENTS);
                history.push(frame, MAX_FRAMES);
            }
        }
    }
}

struct DashboardPoller {
    cluster: Cluster,
    stats: Option<SharedRequestStats>,
    state: DashboardPollState,
}

/// State carried between polls.
#[derive(Default)]
struct DashboardPollState {
    last_contact: Option<u64>,
    coordinator: Option<ElectedCoordinator>,
    election: Option<ElectionResult>,
    /// Recent samples of each node's completed job count.
    job_counts: BTreeMap<NodeId, VecDeque<(MonotonicTime, u64)>>,
    reachable: BTreeSet<NodeId>,
}

impl DashboardPoller {
    async fn frame(&mut self, poll: ClusterPollResult) -> (DashboardFrame, Vec<TimelineEvent>) {
        let ClusterPollResult { overview, events, .. } = poll;
        let (timestamp, poll_time) = (unix_millis(), now());
        let mut timeline: Vec<TimelineEvent> = events.iter().filter_map(timeline_event).collect();
        timeline.extend(self.state.detect_unreachable(&overview).map(|text| TimelineEvent { at: timestamp, text }));
        self.state.coordinator = overview.coordinator.or(self.state.coordinator);
        for event in events {
            if let NodeEventKind::Elected(result) = event.what
                && Some(result.coordinator) == self.state.coordinator
            {
                self.state.election = Some(result);
            }
        }
        // A restart clears the winner's event history, so fall back to the ledger's record of the election.
        let has_election = self.state.election.as_ref().map(|result| result.coordinator) == self.state.coordinator;
        if overview.coordinator.is_some() && !has_election {
            let elections = self.cluster.elections().await.unwrap_or_default();
            let election = elections.into_iter().find(|result| Some(result.coordinator) == self.state.coordinator);
            self.state.election = election.or(self.state.election.take());
        }
        if overview.nodes.iter().any(|row| row.answers) {
            self.state.last_contact = Some(timestamp);
        }
        let nodes: Vec<NodeObservation> =
            overview.nodes.iter().map(|row| self.state.observe(row, &overview, poll_time)).collect();
        let metrics = match &self.stats {
            Some(stats) => stats.metrics(),
            None => estimate_metrics(&overview, &nodes),
        };
        let observation = ClusterObservation {
            at: timestamp,
            heard: self.state.last_contact,
            nodes,
            coordinator: overview.coordinator,
            last: self.state.coordinator,
            election: self.state.election.clone(),
            figures: Some(metrics),
            refusal: self.cluster.non_retryable_error().map(|error| error.to_string()),
            problems: overview
                .partition_warnings()
                .chain(overview.warnings())
                .map(|message| message.replacen("node", "Node", 1) + ".")
                .collect(),
        };
        let load = AddedLoadDisplay::from_overview(&overview);
        (DashboardFrame { load, ..DashboardFrame::from_observation(observation) }, timeline)
    }
}

impl DashboardPollState {
    /// Returns a message for each node that has become unreachable since the last poll.
    fn detect_unreachable(&mut self, overview: &ClusterOverview) -> impl Iterator<Item = String> {
        let reachable = overview.nodes.iter().filter(|row| row.answers).filter_map(|row| row.node).collect();
        let previous = std::mem::replace(&mut self.reachable, reachable);
        let lost: Vec<NodeId> = previous.difference(&self.reachable).copied().collect();
        lost.into_iter().map(|node| format!("Node {node} is unreachable."))
    }

    fn observe(&mut self, row: &NodeOverview, overview: &ClusterOverview, poll_time: MonotonicTime) -> NodeObservation {
        let Some(status) = &row.status else {
            let is_heard = row.last_seen_ms.is_some_and(|age| age < RECENT_CONTACT_WINDOW_MS);
            return NodeObservation { node: row.node, is_heard, load: None, ..NodeObservation::default() };
        };
        // Only active members are expected to exchange heartbeats.
        let is_participating =
            |status: &NodeStatus| status.state == NodeState::Active && !status.stands_by && !status.is_outsider;
        let statuses = || overview.nodes.iter().filter_map(|row| row.status.as_ref());
        let timed_out = status.peers.iter().filter(|peer| {
            is_participating(status)
                && peer.last_seen_ms.is_some_and(|age| age > LINK_TIMEOUT_MS)
                && statuses().any(|other| other.node == peer.node && is_participating(other))
        });
        let cut = status.faults.iter().filter(|fault| fault.is_cut()).map(|fault| fault.peer);
        let slow = status.faults.iter().filter(|fault| fault.delay_ms > 0 || fault.loss > 0.0).map(|fault| fault.peer);
        NodeObservation {
            node: row.node,
            state: Some(status.state),
            is_heard: false,
            stands_by: status.stands_by,
            is_outsider: status.is_outsider || status.role == RaftRole::Learner,
            leads: status.role == RaftRole::Leader,
            is_without_quorum: status.without_quorum_ms.is_some(),
            load: Some(status.load),
            jobs_per_s: self.job_rate(status, poll_time),
            term: Some(status.term),
            lag: row.lag,
            cut: cut.chain(timed_out.map(|peer| peer.node)).collect(),
            slow: slow.collect(),
        }
    }

    fn job_rate(&mut self, status: &NodeStatus, poll_time: MonotonicTime) -> Option<f64> {
        let samples = self.job_counts.entry(status.node).or_default();
        // The counter resets when a node restarts.
        if samples.back().is_some_and(|(_, count)| *count > status.jobs_done) {
            samples.clear();
        }
        samples.push_back((poll_time, status.jobs_done));
        if samples.len() > RATE_SAMPLES {
            samples.pop_front();
        }
        let (first_time, first_count) = samples.front()?;
        let seconds = poll_time.since(*first_time).as_secs_f64();
        (seconds > 0.0).then(|| (status.jobs_done - first_count) as f64 / seconds)
    }
}

/// Estimates the metrics from the nodes' statuses. By Little's law, mean latency is the number of jobs in flight
/// divided by the throughput.
fn estimate_metrics(overview: &ClusterOverview, nodes: &[NodeObservation]) -> LiveMetrics {
    let statuses = overview.nodes.iter().filter_map(|row| row.status.as_ref());
    let job_load = |status: &NodeStatus| status.load_parts.map_or(status.load, |parts| parts.jobs);
    let in_flight: f64 = statuses.map(|status| f64::from(job_load(status)) * f64::from(status.workers)).sum();
    let per_s: f64 = nodes.iter().filter_map(|node| node.jobs_per_s).sum();
    let mean_latency_ms = (per_s > 0.0).then(|| in_flight / per_s * 1000.0);
    LiveMetrics { per_s, typical_ms: mean_latency_ms, ..LiveMetrics::default() }
}
