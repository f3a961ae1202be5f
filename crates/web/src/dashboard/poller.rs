//! Polls a running cluster while a page is open and retains one minute of history. All pages share one poller, so extra
//! pages add no load on the nodes. Each poll becomes a frame: a snapshot of the cluster that is ready for display.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, BoxStream, StreamExt};
use image_cloud_base::time::{now, unix_millis};
use image_cloud_base::timer::Ticker;
use image_cloud_client::Cluster;
use image_cloud_client::observe::{ClusterObserver, ClusterOverview, ClusterPollResult, NodeOverview};
use image_cloud_load::load_formula;
use image_cloud_protocol::election::ElectionResult;
use image_cloud_protocol::event::{NodeEvent, NodeEventKind};
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::status::{ElectedCoordinator, NodeState, NodeStatus, RaftRole};
use image_cloud_protocol::time::MonotonicTime;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use super::added_load::AddedLoadDisplay;
use super::event_text::timeline_event;
use super::history::{DashboardHistory, DashboardUpdate, TimelineEvent};
use super::request_stats::SharedRequestStats;
use super::view_model::{ClusterObservation, DashboardFrame, LiveMetrics, NodeObservation};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A page that has sent no request for this long is considered closed. Browsers throttle background pages to one
/// request per second.
const PAGE_IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// 70 s of frames: the charts show 60 s, and the page needs the preceding 10 s to average low request rates.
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
pub(crate) struct ClusterMonitor {
    history: Mutex<DashboardHistory>,
    last_page_request_at: Mutex<MonotonicTime>,
    frames_requested: Notify,
}

/// When the monitor consumes polls.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum PollSchedule {
    WhilePageIsOpen,
    /// Even while no page is open. Used with a load test, which polls the cluster anyway.
    Always,
}

impl ClusterMonitor {
    fn history(&self) -> MutexGuard<'_, DashboardHistory> {
        self.history.lock()
    }

    /// Returns the frames after `after`. Each call keeps [`run`](Self::run) polling.
    pub fn frames_after(&self, after: u64) -> DashboardUpdate {
        *self.last_page_request_at.lock() = now();
        self.frames_requested.notify_one();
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
            let poll = observer.poll().await;
            Some((poll, observer))
        });
        self.follow(polls.boxed(), PollSchedule::WhilePageIsOpen, cluster, stats).await;
    }

    /// Adds a frame to the history for each poll, until `polls` ends.
    pub(super) async fn follow(
        self: Arc<Self>,
        mut polls: BoxStream<'static, ClusterPollResult>,
        schedule: PollSchedule,
        cluster: Cluster,
        stats: Option<SharedRequestStats>,
    ) {
        let mut builder = FrameBuilder { cluster, stats, state: DashboardPollState::default() };
        let mut ticks = Ticker::new(POLL_INTERVAL);
        loop {
            if schedule == PollSchedule::WhilePageIsOpen {
                self.frames_requested.notified().await;
            }
            while self.should_poll(schedule) {
                ticks.tick().await;
                let Some(poll) = polls.next().await else { return };
                let (frame, events) = builder.process_poll(poll).await;
                let mut history = self.history();
                history.add_events(events, MAX_EVENTS);
                history.push(frame, MAX_FRAMES);
            }
            // All pages are closed, so go back to waiting for a request.
        }
    }

    fn should_poll(&self, schedule: PollSchedule) -> bool {
        match schedule {
            PollSchedule::Always => true,
            PollSchedule::WhilePageIsOpen => self.is_page_open(),
        }
    }

    fn is_page_open(&self) -> bool {
        now().since(*self.last_page_request_at.lock()) < PAGE_IDLE_TIMEOUT
    }
}

/// Converts polls to frames.
struct FrameBuilder {
    cluster: Cluster,
    stats: Option<SharedRequestStats>,
    state: DashboardPollState,
}

/// State carried between polls.
#[derive(Default)]
struct DashboardPollState {
    /// Unix time in milliseconds of the last response from any node.
    last_contact: Option<u64>,
    /// The most recent coordinator. It is retained while the cluster has none.
    last_coordinator: Option<ElectedCoordinator>,
    election: Option<ElectionResult>,
    /// Recent samples of each node's completed job count, oldest first.
    job_counts: BTreeMap<NodeId, VecDeque<JobCountSample>>,
    reachable: BTreeSet<NodeId>,
}

struct JobCountSample {
    at: MonotonicTime,
    jobs_done: u64,
}

impl FrameBuilder {
    /// Updates the state with a poll. Returns the new frame, and the events to add to the page's timeline.
    async fn process_poll(&mut self, poll: ClusterPollResult) -> (DashboardFrame, Vec<TimelineEvent>) {
        let ClusterPollResult { overview, events, .. } = poll;
        let unix_ms = unix_millis();
        let poll_time = now();

        let mut timeline: Vec<TimelineEvent> = events.iter().filter_map(timeline_event).collect();
        let newly_unreachable = self.state.update_reachable(&overview);
        for node in newly_unreachable {
            timeline.push(TimelineEvent { at: unix_ms, text: format!("Node {node} is unreachable.") });
        }

        self.update_election(&overview, events).await;
        if overview.nodes.iter().any(|row| row.is_reachable) {
            self.state.last_contact = Some(unix_ms);
        }

        let nodes: Vec<NodeObservation> =
            overview.nodes.iter().map(|row| self.state.sample_node(row, &overview, poll_time)).collect();
        let metrics = match &self.stats {
            Some(stats) => stats.metrics(),
            None => estimate_metrics(&overview, &nodes),
        };
        let observation = ClusterObservation {
            at: unix_ms,
            heard: self.state.last_contact,
            nodes,
            coordinator: overview.coordinator,
            last: self.state.last_coordinator,
            election: self.state.election.clone(),
            figures: Some(metrics),
            rejection: self.cluster.non_retryable_error().map(|error| error.to_string()),
            problems: warning_sentences(&overview),
        };
        let mut frame = DashboardFrame::from_observation(observation);
        frame.load = AddedLoadDisplay::from_overview(&overview);
        (frame, timeline)
    }

    /// Updates the most recent coordinator and the election that chose it.
    async fn update_election(&mut self, overview: &ClusterOverview, events: Vec<NodeEvent>) {
        if overview.coordinator.is_some() {
            self.state.last_coordinator = overview.coordinator;
        }
        for event in events {
            if let NodeEventKind::Elected(election) = event.what
                && Some(election.coordinator) == self.state.last_coordinator
            {
                self.state.election = Some(election);
            }
        }

        let Some(coordinator) = overview.coordinator else { return };
        let is_election_known =
            self.state.election.as_ref().is_some_and(|election| election.coordinator == coordinator);
        if is_election_known {
            return;
        }
        // No event described this election, e.g. because a restart cleared the winner's events. Ask the cluster for its
        // stored elections instead.
        let elections = self.cluster.elections().await.unwrap_or_default();
        if let Some(election) = elections.into_iter().find(|election| election.coordinator == coordinator) {
            self.state.election = Some(election);
        }
    }
}

impl DashboardPollState {
    /// Records which nodes responded, and returns those that have become unreachable since the last poll.
    fn update_reachable(&mut self, overview: &ClusterOverview) -> Vec<NodeId> {
        let reachable = overview.nodes.iter().filter(|row| row.is_reachable).filter_map(|row| row.node).collect();
        let newly_unreachable = self.reachable.difference(&reachable).copied().collect();
        self.reachable = reachable;
        newly_unreachable
    }

    /// Describes one node for the frame, and samples its job count.
    fn sample_node(
        &mut self,
        row: &NodeOverview,
        overview: &ClusterOverview,
        poll_time: MonotonicTime,
    ) -> NodeObservation {
        let Some(status) = &row.status else {
            // The node did not respond to this process, but its peers may still have heard from it.
            let has_peer_contact = row.last_seen_ms.is_some_and(|age| age < RECENT_CONTACT_WINDOW_MS);
            return NodeObservation {
                node: row.node,
                is_heard: has_peer_contact,
                load: None,
                ..NodeObservation::default()
            };
        };
        let injected_cuts = status.faults.iter().filter(|fault| fault.is_cut()).map(|fault| fault.peer);
        let slow_peers =
            status.faults.iter().filter(|fault| fault.delay_ms > 0 || fault.loss > 0.0).map(|fault| fault.peer);
        NodeObservation {
            node: row.node,
            state: Some(status.state),
            // This flag applies only to nodes that did not respond.
            is_heard: false,
            stands_by: status.stands_by,
            is_outsider: status.is_outsider || status.role == RaftRole::Learner,
            leads: status.role == RaftRole::Leader,
            is_without_quorum: status.without_quorum_ms.is_some(),
            load: Some(status.load),
            jobs_per_s: self.update_job_rate(status, poll_time),
            term: Some(status.term),
            lag: row.lag,
            cut: injected_cuts.chain(timed_out_peers(status, overview)).collect(),
            slow: slow_peers.collect(),
        }
    }

    /// Samples the node's job count, and returns its recent jobs per second. Returns `None` for the first sample.
    fn update_job_rate(&mut self, status: &NodeStatus, poll_time: MonotonicTime) -> Option<f64> {
        let samples = self.job_counts.entry(status.node).or_default();
        // The counter resets when a node restarts.
        if samples.back().is_some_and(|latest| latest.jobs_done > status.jobs_done) {
            samples.clear();
        }
        samples.push_back(JobCountSample { at: poll_time, jobs_done: status.jobs_done });
        if samples.len() > RATE_SAMPLES {
            samples.pop_front();
        }
        let oldest = samples.front()?;
        let seconds = poll_time.since(oldest.at).as_secs_f64();
        if seconds > 0.0 { Some((status.jobs_done - oldest.jobs_done) as f64 / seconds) } else { None }
    }
}

/// Returns the peers whose heartbeats should reach the node of `status`, but have stopped arriving.
fn timed_out_peers(status: &NodeStatus, overview: &ClusterOverview) -> Vec<NodeId> {
    if !exchanges_heartbeats(status) {
        return Vec::new();
    }
    let statuses = overview.nodes.iter().filter_map(|row| row.status.as_ref());
    let senders: Vec<NodeId> = statuses.filter(|other| exchanges_heartbeats(other)).map(|other| other.node).collect();
    let overdue = status.peers.iter().filter(|peer| peer.last_seen_ms.is_some_and(|age| age > LINK_TIMEOUT_MS));
    overdue.map(|peer| peer.node).filter(|peer| senders.contains(peer)).collect()
}

/// Only active members are expected to exchange heartbeats. Standby nodes and non-members ("outsiders") are not.
fn exchanges_heartbeats(status: &NodeStatus) -> bool {
    status.state == NodeState::Active && !status.stands_by && !status.is_outsider
}

/// Turns the cluster's warnings into sentences, by capitalizing the first "node" and adding a period.
fn warning_sentences(overview: &ClusterOverview) -> Vec<String> {
    let warnings = overview.partition_warnings().chain(overview.warnings());
    warnings.map(|message| message.replacen("node", "Node", 1) + ".").collect()
}

/// Estimates the metrics from the nodes' statuses. By Little's law, mean latency is the number of jobs in flight
/// divided by the throughput.
fn estimate_metrics(overview: &ClusterOverview, nodes: &[NodeObservation]) -> LiveMetrics {
    let statuses = overview.nodes.iter().filter_map(|row| row.status.as_ref());
    let in_flight: f64 = statuses.map(jobs_in_flight).sum();
    let jobs_per_s: f64 = nodes.iter().filter_map(|node| node.jobs_per_s).sum();
    let mean_latency_ms = if jobs_per_s > 0.0 { Some(in_flight / jobs_per_s * 1000.0) } else { None };
    LiveMetrics { per_s: jobs_per_s, typical_ms: mean_latency_ms, ..LiveMetrics::default() }
}

fn jobs_in_flight(status: &NodeStatus) -> f64 {
    // A node's load is its jobs per worker, plus other parts such as CPU starvation.
    let job_load = status.load_parts.unwrap_or_default().jobs;
    load_formula::jobs_for_load(f64::from(job_load), status.workers)
}

#[cfg(test)]
mod tests;
