//! The supervisor behind `cloud-node up`. It starts nodes, restarts crashed ones, and executes requests from
//! [`control_socket`](super::control_socket).

use std::collections::BTreeMap;
use std::net::{TcpStream, ToSocketAddrs};
use std::process::{Command, ExitStatus};
use std::time::Duration;

use image_cloud_base::cli::{format_error, split_hints};
use image_cloud_base::config::ClusterConfig;
use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::address::HostAndPort;
use image_cloud_base::time::{MonotonicTime, now};
use image_cloud_base::timer::Ticker;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::mpsc::{Sender, channel};
use tokio::time::{sleep, timeout};

use super::restart_policy::{REMOVED_EXIT_CODE, RestartDecision, RestartPolicy};
use super::{CombinedNodeLog, NodeProcesses, NodeRunnerError};
use crate::observe::ClusterOverview;
use crate::{ClientSettings, Cluster};

/// The interval between checks for exited processes.
const PROCESS_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The interval between readiness probes of a starting node.
const READY_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long to wait for a node to become ready before reporting a failure.
const READY_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a node may remain outside the cluster before this is reported. Every node is briefly outside after it
/// starts.
const JOIN_GRACE_WINDOW: Duration = Duration::from_secs(3);
/// How long a runner with no nodes waits for its first request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The time allowed for shutdown, in addition to the time for draining jobs.
const SHUTDOWN_GRACE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a new node waits for its address. After `rm -rf data`, the previous runner needs 200 ms to notice. The rest
/// is a margin for a busy machine.
const ADDRESS_RELEASE_TIMEOUT: Duration = Duration::from_secs(1);

/// Streams progress lines to the client of a request.
pub type ProgressSender = Sender<String>;

/// The runner's configuration.
pub struct NodeRunnerConfig {
    pub config: ClusterConfig,
    /// Builds the command that starts a node.
    pub command: Box<dyn Fn(NodeId) -> Command + Send + Sync>,
    /// Whether to restart crashed nodes.
    pub restarts: bool,
    /// The combined log of all nodes.
    pub log: CombinedNodeLog,
}

pub struct NodeRunner {
    options: NodeRunnerConfig,
    client: Cluster,
    state: Mutex<NodeRunnerState>,
}

#[derive(Default)]
struct NodeRunnerState {
    /// Whether the runner exits when no nodes are left. False before the first start and while a node is being
    /// restarted.
    exits_with_last_node: bool,
    /// Whether a stop of all nodes was requested. No node is started after that.
    is_shutting_down: bool,
    /// Whether the runner itself cannot continue.
    has_failed: bool,
    processes: NodeProcesses,
    nodes: BTreeMap<NodeId, SupervisedNode>,
}

impl NodeRunnerState {
    fn is_removed(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|supervised| supervised.is_removed)
    }

    fn are_all_removed(&self) -> bool {
        !self.nodes.is_empty() && self.nodes.values().all(|supervised| supervised.is_removed)
    }
}

#[derive(Default)]
struct SupervisedNode {
    phase: NodeProcessPhase,
    restarts: RestartPolicy,
    /// Whether the node exited unexpectedly or failed to start.
    has_failed: bool,
    /// Whether the node exited because it is no longer a member, which is not a failure while other nodes run.
    is_removed: bool,
    /// Whether the node has been ready with data on disk.
    had_data: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum NodeProcessPhase {
    #[default]
    Starting,
    Ready,
    /// The node has exited and will be restarted at this time.
    Backoff(MonotonicTime),
    Stopping,
    /// The node is stopped and will not be restarted.
    Down,
}

impl NodeRunner {
    /// Creates a runner with no nodes. Generates the cluster secrets if they are missing, since querying the nodes
    /// requires them.
    ///
    /// # Errors
    /// Fails if the secrets or the configuration are invalid, or if called outside a Tokio runtime.
    pub fn new(options: NodeRunnerConfig) -> Result<NodeRunner, NodeRunnerError> {
        let first = options.config.nodes.first().map(|node| node.id).unwrap_or_default();
        let secrets = options.config.node_secrets(first)?;
        let client = Cluster::new(ClientSettings::from_node_secrets(&options.config, &secrets, rand::random()))?;
        Ok(NodeRunner { options, client, state: Mutex::default() })
    }

    fn state(&self) -> MutexGuard<'_, NodeRunnerState> {
        self.state.lock()
    }

    fn phase(&self, node: NodeId) -> NodeProcessPhase {
        self.state().nodes.get(&node).map_or(NodeProcessPhase::Down, |supervised| supervised.phase)
    }

    /// Whether the node has an identity or a log. If only one of them is lost, the node itself reports the damage.
    fn has_data(&self, node: NodeId) -> bool {
        let directory = self.options.config.node_directory(node);
        directory.join("node.toml").exists() || directory.join("raft").exists()
    }

    /// Supervises the nodes until none are left. Returns `false` if any node is down because of a failure.
    pub async fn supervise(&self) -> bool {
        let start = now();
        let mut last_probe = start;
        let mut interval = Ticker::new(PROCESS_POLL_INTERVAL);
        loop {
            self.check_processes();
            let starting: Vec<NodeId> = {
                let state = self.state();
                let has_idled_out = state.nodes.is_empty() && now().since(start) > IDLE_TIMEOUT;
                if (state.exits_with_last_node || state.is_shutting_down || has_idled_out)
                    && state.nodes.values().all(|supervised| supervised.phase == NodeProcessPhase::Down)
                {
                    self.options.log.flush();
                    return !state.has_failed
                        && !state.nodes.values().any(|supervised| supervised.has_failed)
                        && !state.are_all_removed();
                }
                let is_starting =
                    |(_, supervised): &(&NodeId, &SupervisedNode)| supervised.phase == NodeProcessPhase::Starting;
                state.nodes.iter().filter(is_starting).map(|(node, _)| *node).collect()
            };
            if now().since(last_probe) >= READY_POLL_INTERVAL {
                last_probe = now();
                let ready = starting.into_iter().map(async |node| (node, self.client.ready(node).await.is_ok()));
                for (node, _) in futures::future::join_all(ready).await.into_iter().filter(|(_, ready)| *ready) {
                    if let Some(supervised) = self.state().nodes.get_mut(&node)
                        && supervised.phase == NodeProcessPhase::Starting
                    {
                        supervised.phase = NodeProcessPhase::Ready;
                        supervised.restarts.on_ready();
                        supervised.had_data = self.has_data(node);
                        if std::mem::take(&mut supervised.has_failed) {
                            self.options.log.write_runner_line(&format!("node {node} is ready again"));
                        }
                    }
                }
            }
            interval.tick().await;
        }
    }

    /// Reaps exited nodes and restarts those whose backoff has elapsed.
    fn check_processes(&self) {
        let mut state = self.state();
        for (node, status) in state.processes.reap() {
            let Some(supervised) = state.nodes.get_mut(&node) else { continue };
            supervised.phase = if supervised.phase == NodeProcessPhase::Stopping {
                NodeProcessPhase::Down
            } else {
                self.phase_after_exit(node, status, supervised)
            };
        }
        let is_due = |supervised: &SupervisedNode| matches!(supervised.phase, NodeProcessPhase::Backoff(until) if until <= now());
        let due: Vec<NodeId> =
            state.nodes.iter().filter(|(_, supervised)| is_due(supervised)).map(|(node, _)| *node).collect();
        for node in due {
            // Only the user may decide that a node starts empty.
            if let Some(supervised) = state.nodes.get_mut(&node)
                && supervised.had_data
                && !self.has_data(node)
            {
                supervised.phase = NodeProcessPhase::Down;
                self.options.log.write_runner_line(&format_error(format!(
                    "cannot restart node {node}: its data is gone; hint: move it back if you still have it, then run \
                     `cloud-node up`, which otherwise starts the node empty"
                )));
                continue;
            }
            if let Err(error) = self.spawn(&mut state, node) {
                self.options.log.write_runner_line(&format_error(format!("cannot start node {node}: {error}")));
            }
        }
    }

    /// Applies the restart policy to a node that exited unexpectedly, and logs the decision.
    fn phase_after_exit(&self, node: NodeId, status: ExitStatus, supervised: &mut SupervisedNode) -> NodeProcessPhase {
        supervised.is_removed = status.code() == Some(REMOVED_EXIT_CODE);
        supervised.has_failed = !supervised.is_removed;
        let (action, phase) = match supervised.restarts.on_exit(status.code()) {
            RestartDecision::RestartAfter(delay) if self.options.restarts => {
                ("restarting".to_owned(), NodeProcessPhase::Backoff(now() + delay))
            }
            RestartDecision::RestartAfter(_) | RestartDecision::StayDown => {
                ("not restarting".to_owned(), NodeProcessPhase::Down)
            }
            RestartDecision::GiveUp => {
                let tail = self.options.log.last_lines(node);
                (format!("giving up after repeated failed starts; last log lines:\n{tail}"), NodeProcessPhase::Down)
            }
        };
        self.options.log.write_runner_line(&format!("node {node} exited ({status}), {action}"));
        phase
    }

    fn spawn(&self, state: &mut NodeRunnerState, node: NodeId) -> std::io::Result<()> {
        let mut command = (self.options.command)(node);
        // Merge stdout (e.g. election results) and stderr into one log.
        let (reader, writer) = std::io::pipe()?;
        command.stdout(writer.try_clone()?).stderr(writer);
        let result = state.processes.start(node, &mut command);
        // The command holds the pipe's write end. Drop it, or the log reader would never see EOF.
        drop(command);
        let supervised = state.nodes.entry(node).or_default();
        result.inspect_err(|_| (supervised.phase, supervised.has_failed) = (NodeProcessPhase::Down, true))?;
        supervised.phase = NodeProcessPhase::Starting;
        self.options.log.follow(node, reader, None)
    }

    /// Starts the nodes that are not already running and waits for readiness. Reports each node's outcome to `progress`
    /// and returns whether all succeeded. Removed nodes are skipped, unless no other node was requested.
    pub async fn start(&self, nodes: &[NodeId], progress: &ProgressSender) -> bool {
        self.wait_for_addresses(nodes).await;
        let mut pending = Vec::new();
        let mut success = true;
        for &node in nodes {
            let line = match self.start_node(node).await {
                Ok(None) => {
                    pending.push(node);
                    continue;
                }
                Ok(Some(line)) => line,
                Err(line) => {
                    success = false;
                    format_error(line)
                }
            };
            let _ = progress.send(line).await;
        }
        self.state().exits_with_last_node = true;
        success &= self.wait_until_ready(pending, progress).await;
        let state = self.state();
        success && (nodes.is_empty() || !nodes.iter().all(|node| state.is_removed(*node)))
    }

    /// Gives the nodes of a data directory that was just deleted time to exit.
    async fn wait_for_addresses(&self, nodes: &[NodeId]) {
        let deadline = now() + ADDRESS_RELEASE_TIMEOUT;
        for node in &self.options.config.nodes {
            if !nodes.contains(&node.id) || self.has_data(node.id) {
                continue;
            }
            while now() < deadline && is_listening(&node.http) {
                sleep(READY_POLL_INTERVAL).await;
            }
        }
    }

    /// Starts one node. Returns `None` if it was spawned, or a message if it was already running.
    async fn start_node(&self, node: NodeId) -> Result<Option<String>, String> {
        let node_config = self.options.config.node(node).map_err(|error| error.to_string())?;
        let shutdown_message =
            || format!("cannot start node {node}: all nodes are shutting down; hint: try again in a moment");
        if self.state().is_shutting_down {
            return Err(shutdown_message());
        }
        if self.phase(node) == NodeProcessPhase::Stopping {
            return Err(format!("node {node} is shutting down; hint: try again in a moment"));
        }
        let pid = self.state().processes.pid(node);
        if let Some(pid) = pid {
            let reports = self.client.status().await;
            let mut statuses = reports.iter().filter_map(|report| report.result.as_ref().ok());
            let standby_note = match statuses.any(|status| status.node == node && status.stands_by) {
                true => format!(" but is on standby; hint: run `client restart {node}` to reactivate it"),
                false => String::new(),
            };
            return Ok(Some(format!("node {node} is already running (pid {pid}){standby_note}")));
        }
        if is_listening(&node_config.http) {
            let address = &node_config.http;
            let reports = self.client.status().await;
            if reports.iter().any(|report| report.node == Some(node) && report.result.is_ok()) {
                return Ok(Some(format!("node {node} is already running on {address} (not started by this runner)")));
            }
            if let Some(error) = self.client.non_retryable_error() {
                return Err(format!("cannot start node {node}: {error}"));
            }
            let failed =
                SupervisedNode { phase: NodeProcessPhase::Down, has_failed: true, ..SupervisedNode::default() };
            self.state().nodes.insert(node, failed);
            return Err(format!(
                "cannot start node {node}: address {address} is in use; hint: free it, then run `cloud-node up` again"
            ));
        }
        let mut state = self.state();
        if state.is_shutting_down {
            return Err(shutdown_message());
        }
        state.nodes.insert(node, SupervisedNode::default());
        self.spawn(&mut state, node).map_err(|error| format!("cannot start node {node}: {error}"))?;
        Ok(None)
    }

    /// Waits for each node's startup outcome and reports it to `progress`. Returns whether all succeeded.
    async fn wait_until_ready(&self, mut pending: Vec<NodeId>, progress: &ProgressSender) -> bool {
        let start = now();
        let mut success = true;
        while !pending.is_empty() {
            sleep(READY_POLL_INTERVAL).await;
            let elapsed = now().since(start);
            let reports = if elapsed > JOIN_GRACE_WINDOW { Some(self.client.status().await) } else { None };
            let overview = reports.as_ref().map(|reports| ClusterOverview::from_reports(reports));
            let mut lines = Vec::new();
            pending.retain(|&node| {
                let mut statuses = reports.iter().flatten().filter_map(|report| report.result.as_ref().ok());
                let is_unformed = statuses.any(|status| status.node == node && status.cluster_id.is_none());
                let outcome = self.startup_outcome(node, overview.as_ref(), is_unformed, elapsed);
                if let Some((line, ready)) = &outcome {
                    lines.push(if *ready { split_hints(line) } else { format_error(line) });
                    success &= ready;
                }
                outcome.is_none()
            });
            for line in lines {
                let _ = progress.send(line).await;
            }
        }
        success
    }

    /// Returns a status line and a success flag, or `None` while the node is still starting.
    fn startup_outcome(
        &self,
        node: NodeId,
        overview: Option<&ClusterOverview>,
        is_unformed: bool,
        elapsed: Duration,
    ) -> Option<(String, bool)> {
        match self.phase(node) {
            NodeProcessPhase::Ready => {
                let url = self
                    .options
                    .config
                    .node(node)
                    .map(|node_config| self.options.config.url(node_config))
                    .unwrap_or_default();
                let pid = self.state().processes.pid(node).unwrap_or_default();
                return Some((format!("node {node} ready on {url} (pid {pid})"), true));
            }
            NodeProcessPhase::Down if self.state().is_removed(node) => {
                let line = format!(
                    "node {node} was not started because it was removed from the cluster or replaced; hint: delete it \
                     from the configuration, or run `cloud-node reset {node}` to prepare it for joining again"
                );
                return Some((line, true));
            }
            NodeProcessPhase::Down | NodeProcessPhase::Stopping if self.state().is_shutting_down => {
                return Some((format!("node {node} was stopped before it became ready"), false));
            }
            NodeProcessPhase::Down | NodeProcessPhase::Stopping => {
                let tail = self.options.log.last_lines(node);
                return Some((format!("node {node} failed to start; last log lines:\n{tail}"), false));
            }
            NodeProcessPhase::Starting | NodeProcessPhase::Backoff(_) => {}
        }
        // A new cluster needs all of its nodes, and the user may start the others next.
        let is_partial = self.options.config.nodes.len() > self.state().nodes.len();
        if is_partial && is_unformed && overview.is_some_and(|overview| overview.coordinator.is_none()) {
            return Some((
                format!("node {node} has started, and is waiting for the other nodes of the new cluster"),
                true,
            ));
        }
        // Without a coordinator, the cluster may not have formed yet, so no node can be considered an outsider.
        let overview = overview.filter(|overview| overview.coordinator.is_some());
        if let Some(overview) = overview
            && let Some(line) = overview.advice_for(node)
        {
            // A new node that is waiting to be added has not failed.
            return Some((line, overview.is_new(node)));
        }
        if elapsed < READY_TIMEOUT {
            return None;
        }
        let coordinator_note = overview.map_or_else(String::new, |overview| format!(" ({})", overview.heading()));
        let tail = self.options.log.last_lines(node);
        let seconds = READY_TIMEOUT.as_secs();
        Some((
            format!(
                "node {node} is running but not ready after {seconds} s{coordinator_note}; last log lines:\n{tail}"
            ),
            false,
        ))
    }

    /// Gracefully stops the given nodes, or all nodes. Each node first transfers leadership and drains its jobs.
    pub async fn stop(&self, nodes: Option<&[NodeId]>, progress: &ProgressSender) -> bool {
        let mut stopping = Vec::new();
        let mut lines = Vec::new();
        let mut success = true;
        {
            let mut state = self.state();
            state.is_shutting_down |= nodes.is_none();
            let all_nodes: Vec<NodeId> = state.nodes.keys().copied().collect();
            for &node in nodes.unwrap_or(&all_nodes) {
                let Some(supervised) = state.nodes.get_mut(&node) else {
                    success = false;
                    lines.push(format_error(format!(
                        "node {node} is not managed by this runner; hint: stop it from the terminal or service that \
                         started it"
                    )));
                    continue;
                };
                if supervised.phase == NodeProcessPhase::Down {
                    lines.extend(nodes.map(|_| format!("node {node} is already stopped")));
                    continue;
                }
                stopping.push(node);
                let previous = supervised.phase;
                supervised.phase = if matches!(previous, NodeProcessPhase::Backoff(_)) {
                    NodeProcessPhase::Down
                } else {
                    NodeProcessPhase::Stopping
                };
                supervised.has_failed = false;
                // Do not signal a stopping node again, since a second signal aborts its jobs. Ignore errors: the node
                // may already have exited.
                if previous != NodeProcessPhase::Stopping {
                    let _ = state.processes.request_stop(node);
                }
            }
        }
        let stop_timeout = Duration::from_secs_f64(self.options.config.jobs.finish_s) + SHUTDOWN_GRACE_TIMEOUT;
        let deadline = now() + stop_timeout;
        for node in stopping {
            if timeout(deadline.since(now()), self.wait_until_stopped(node)).await.is_err() {
                self.options.log.write_runner_line(&format!(
                    "node {node} did not stop within {} s, killing it",
                    stop_timeout.as_secs()
                ));
                let _ = self.state().processes.start_kill(node);
                self.wait_until_stopped(node).await;
            }
            lines.push(format!("node {node} stopped"));
        }
        for line in lines {
            let _ = progress.send(line).await;
        }
        success
    }

    /// Logs `error`, stops all nodes, and makes [`supervise`](Self::supervise) report a failure.
    pub(super) async fn stop_with_error(&self, error: &str) {
        self.options.log.write_runner_line(&format_error(error));
        self.state().has_failed = true;
        let running = self.state().processes.running();
        for node in running {
            // Without data, a graceful shutdown would only keep the next cluster from using the address.
            if !self.has_data(node) {
                let _ = self.state().processes.start_kill(node);
            }
        }
        let (progress, _) = channel(1);
        self.stop(None, &progress).await;
    }

    async fn wait_until_stopped(&self, node: NodeId) {
        while self.phase(node) == NodeProcessPhase::Stopping {
            sleep(PROCESS_POLL_INTERVAL).await;
        }
    }

    /// Kills a node, simulating a crash. The usual restart policy applies.
    pub async fn kill(&self, node: NodeId, progress: &ProgressSender) -> bool {
        let killed = self.state().processes.start_kill(node).is_ok();
        let action = if self.options.restarts { "will be restarted" } else { "will not be restarted" };
        let line = match killed {
            true => format!("node {node} was killed and {action}"),
            false => format!("node {node} is not running under this runner"),
        };
        let _ = progress.send(line).await;
        killed
    }

    /// Performs a rolling restart, waiting for each node to become ready. The coordinator goes last, so that leadership
    /// is transferred only once.
    pub async fn restart(&self, nodes: Option<&[NodeId]>, progress: &ProgressSender) -> bool {
        let (running, restart_all) = (self.state().processes.running(), nodes.is_none());
        let mut nodes = nodes.map_or(running, <[NodeId]>::to_vec);
        let coordinator = self.client.coordinator().await.ok().map(|leadership| leadership.node);
        nodes.sort_by_key(|node| Some(*node) == coordinator);
        for node in nodes {
            let is_running = self.state().processes.pid(node).is_some();
            if !is_running && restart_all {
                // The node was stopped during the rolling restart.
                continue;
            }
            if is_running {
                // Keep the runner alive in case this is its only node.
                self.state().exits_with_last_node = false;
                self.stop(Some(&[node]), progress).await;
            }
            // A node that this runner did not start cannot be restarted and keeps running.
            if !self.start(&[node], progress).await || self.state().processes.pid(node).is_none() {
                return false;
            }
        }
        true
    }

    /// Returns the state and process ID of each node.
    pub fn status(&self) -> Vec<(NodeId, String)> {
        let state = self.state();
        let describe = |(node, supervised): (&NodeId, &SupervisedNode)| {
            let pid = state.processes.pid(*node).map_or_else(String::new, |pid| format!(" (pid {pid})"));
            let phase = match supervised.phase {
                NodeProcessPhase::Ready => "ready",
                NodeProcessPhase::Starting => "not ready",
                NodeProcessPhase::Backoff(_) => "crashed, restarting",
                NodeProcessPhase::Stopping => "stopping",
                NodeProcessPhase::Down if supervised.is_removed => "removed from the cluster",
                NodeProcessPhase::Down => "down",
            };
            (*node, format!("{phase}{pid}"))
        };
        state.nodes.iter().map(describe).collect()
    }
}

/// Whether any process is listening on `address`.
pub fn is_listening(address: &HostAndPort) -> bool {
    let resolved = address.to_string().to_socket_addrs();
    resolved.is_ok_and(|mut addresses| {
        addresses.any(|address| TcpStream::connect_timeout(&address, READY_POLL_INTERVAL).is_ok())
    })
}
