//! The supervisor behind `cloud-node up`. It starts nodes, restarts crashed ones, and executes requests from
//! [`control_socket`](super::control_socket).
//!
//! Each node is in a [`NodeProcessPhase`]. [`NodeRunner::supervise`] polls the processes and advances their phases. A
//! request spawns or signals a process, and then waits for its phase to change.

use std::collections::BTreeMap;
use std::process::{Command, ExitStatus};
use std::time::Duration;

use image_cloud_base::cli::{format_error, format_multiline_error, split_hints};
use image_cloud_base::config::ClusterConfig;
use image_cloud_base::exit_code;
use image_cloud_base::time::now;
use image_cloud_base::timer::Ticker;
use image_cloud_client::observe::ClusterOverview;
use image_cloud_client::selection::{LocalClusterError, has_formed_cluster};
use image_cloud_client::{ClientSettings, Cluster};
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::time::MonotonicTime;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::mpsc::{Sender, channel};
use tokio::time::{sleep, timeout};

use super::address_holder::{AddressHolder, is_listening};
use super::builds::{Build, RunnerBuilds};
use super::node_data::has_data;
use super::restart_policy::{RestartDecision, RestartPolicy};
use super::{CombinedNodeLog, NodeProcesses};

/// The interval between checks for exited processes.
const PROCESS_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The interval between readiness probes of a starting node.
const READY_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long to wait for a node to become ready before reporting a failure.
const READY_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a starting node gets to join the cluster before the runner asks the nodes why it has not joined.
const JOIN_GRACE_WINDOW: Duration = Duration::from_secs(3);
/// How long a runner with no nodes waits for its first request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The time allowed for shutdown, in addition to the time for draining jobs.
const SHUTDOWN_GRACE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a new node waits for its address to become free. After `rm -rf data`, the previous runner needs 200 ms to
/// notice and stop its nodes. The rest is a margin for a busy machine.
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
    has_runner_failed: bool,
    processes: NodeProcesses,
    nodes: BTreeMap<NodeId, SupervisedNode>,
}

impl NodeRunnerState {
    /// Whether a runner that started at `start` has nothing left to supervise.
    fn is_finished(&self, start: MonotonicTime) -> bool {
        let has_idled_out = self.nodes.is_empty() && now().since(start) > IDLE_TIMEOUT;
        let may_exit = self.exits_with_last_node || self.is_shutting_down || has_idled_out;
        may_exit && self.nodes.values().all(|supervised| supervised.phase == NodeProcessPhase::Down)
    }

    fn has_any_failure(&self) -> bool {
        self.has_runner_failed || self.nodes.values().any(|supervised| supervised.has_failed) || self.are_all_removed()
    }

    fn starting_nodes(&self) -> Vec<NodeId> {
        let starting = self.nodes.iter().filter(|(_, supervised)| supervised.phase == NodeProcessPhase::Starting);
        starting.map(|(node, _)| *node).collect()
    }

    fn nodes_due_for_restart(&self) -> Vec<NodeId> {
        let mut due = Vec::new();
        for (node, supervised) in &self.nodes {
            if let NodeProcessPhase::Backoff(restart_at) = supervised.phase
                && restart_at <= now()
            {
                due.push(*node);
            }
        }
        due
    }

    /// Asks a running node to stop, or cancels the restart of a crashed one.
    fn begin_stop(&mut self, node: NodeId) {
        let Some(supervised) = self.nodes.get_mut(&node) else { return };
        let previous = supervised.phase;
        supervised.phase = match previous {
            NodeProcessPhase::Backoff(_) => NodeProcessPhase::Down,
            _ => NodeProcessPhase::Stopping,
        };
        supervised.has_failed = false;
        // Do not signal a stopping node again, since a second signal aborts its jobs. Ignore errors: the node may
        // already have exited.
        if previous != NodeProcessPhase::Stopping {
            let _ = self.processes.request_stop(node);
        }
    }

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
    restart_policy: RestartPolicy,
    /// Whether the node exited unexpectedly or failed to start.
    has_failed: bool,
    /// Whether the node exited because it is no longer a member, which is not a failure while other nodes run.
    is_removed: bool,
    /// Whether the node has been ready with data on disk.
    had_data: bool,
    /// The binary from which the node was last spawned, if it could be opened.
    build: Option<Build>,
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

/// What a request to start nodes must do, after checking all of them.
#[derive(Default)]
struct StartPlan {
    to_spawn: Vec<NodeId>,
    /// The nodes that already run from this data directory.
    running_here: Vec<NodeId>,
    /// Messages about the nodes that need no start.
    notes: Vec<String>,
    errors: Vec<String>,
    /// Whether the data directory is a copy of a running cluster's.
    is_copy: bool,
}

/// How far a spawned node has got. The strings are messages for the user.
enum StartupOutcome {
    Pending,
    Succeeded(String),
    Failed(String),
}

impl NodeRunner {
    /// Creates a runner with no nodes. Generates the cluster secrets if they are missing, since querying the nodes
    /// requires them.
    ///
    /// # Errors
    /// Fails if the secrets or the configuration are invalid, or if called outside a Tokio runtime.
    pub fn new(options: NodeRunnerConfig) -> Result<NodeRunner, LocalClusterError> {
        let first_node = options.config.nodes.first().map(|node| node.id).unwrap_or_default();
        let secrets = options.config.node_secrets(first_node)?;
        let client = Cluster::new(ClientSettings::from_node_secrets(&options.config, &secrets, rand::random()))?;
        Ok(NodeRunner { options, client, state: Mutex::default() })
    }

    fn state(&self) -> MutexGuard<'_, NodeRunnerState> {
        self.state.lock()
    }

    fn phase(&self, node: NodeId) -> NodeProcessPhase {
        self.state().nodes.get(&node).map_or(NodeProcessPhase::Down, |supervised| supervised.phase)
    }

    fn has_data(&self, node: NodeId) -> bool {
        has_data(&self.options.config, node)
    }

    /// Supervises the nodes until none are left. Returns `false` if any node is down because of a failure.
    pub async fn supervise(&self) -> bool {
        let start = now();
        let mut last_probe_at = start;
        let mut interval = Ticker::new(PROCESS_POLL_INTERVAL);
        loop {
            self.reap_and_restart();
            let starting = {
                let state = self.state();
                if state.is_finished(start) {
                    self.options.log.flush();
                    return !state.has_any_failure();
                }
                state.starting_nodes()
            };
            if now().since(last_probe_at) >= READY_POLL_INTERVAL {
                last_probe_at = now();
                let probes = starting.into_iter().map(async |node| (node, self.client.ready(node).await.is_ok()));
                let readiness = futures::future::join_all(probes).await;
                for (node, is_ready) in readiness {
                    if is_ready {
                        self.mark_ready(node);
                    }
                }
            }
            interval.tick().await;
        }
    }

    /// Records a successful readiness probe, unless the node's phase changed during the probe.
    fn mark_ready(&self, node: NodeId) {
        let mut state = self.state();
        let Some(supervised) = state.nodes.get_mut(&node) else { return };
        if supervised.phase != NodeProcessPhase::Starting {
            return;
        }
        supervised.phase = NodeProcessPhase::Ready;
        supervised.restart_policy.on_ready();
        supervised.had_data = self.has_data(node);
        if supervised.has_failed {
            supervised.has_failed = false;
            self.options.log.write_runner_line(&format!("node {node} is ready again"));
        }
    }

    /// Reaps exited nodes and restarts those whose backoff has elapsed.
    fn reap_and_restart(&self) {
        let mut state = self.state();
        for (node, status) in state.processes.reap() {
            let Some(supervised) = state.nodes.get_mut(&node) else { continue };
            if supervised.phase == NodeProcessPhase::Stopping {
                supervised.phase = NodeProcessPhase::Down;
            } else {
                self.handle_unexpected_exit(node, status, supervised);
            }
        }

        for node in state.nodes_due_for_restart() {
            // Do not restart a node whose data has disappeared. Only the user may decide that it starts empty.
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
    fn handle_unexpected_exit(&self, node: NodeId, status: ExitStatus, supervised: &mut SupervisedNode) {
        supervised.is_removed = status.code() == Some(exit_code::NODE_REMOVED.into());
        supervised.has_failed = !supervised.is_removed;
        let (action, phase) = match supervised.restart_policy.on_exit(status.code()) {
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
        supervised.phase = phase;
    }

    fn spawn(&self, state: &mut NodeRunnerState, node: NodeId) -> std::io::Result<()> {
        let mut command = (self.options.command)(node);
        // Merge stdout (e.g. election results) and stderr into one log.
        let (reader, writer) = std::io::pipe()?;
        command.stdout(writer.try_clone()?).stderr(writer);
        let build = Build::open(command.get_program().as_ref());
        let result = state.processes.start(node, &mut command);
        // The command holds the pipe's write end. Drop it, or the log reader would never see EOF.
        drop(command);
        let supervised = state.nodes.entry(node).or_default();
        if let Err(error) = result {
            supervised.phase = NodeProcessPhase::Down;
            supervised.has_failed = true;
            return Err(error);
        }
        supervised.phase = NodeProcessPhase::Starting;
        supervised.build = build;
        let no_separate_file = None;
        self.options.log.follow(node, reader, no_separate_file)
    }

    /// Starts the nodes that are not already running and waits for readiness. Reports each node's outcome to `progress`
    /// and returns whether all succeeded. A node that runs elsewhere, or exits because it was removed from the cluster,
    /// is not a failure, provided that one of `nodes` runs from this data directory afterwards.
    pub async fn start(&self, nodes: &[NodeId], progress: &ProgressSender) -> bool {
        self.wait_for_addresses(nodes).await;
        let StartPlan { to_spawn, mut running_here, notes, mut errors, .. } = self.plan_start(nodes).await;
        let mut pending = Vec::new();
        for node in to_spawn {
            match self.start_node(node) {
                Ok(()) => pending.push(node),
                Err(message) => errors.push(message),
            }
        }
        running_here.extend(&pending);
        for note in notes {
            let _ = progress.send(note).await;
        }
        for error in &errors {
            let _ = progress.send(format_error(error)).await;
        }
        {
            let mut state = self.state();
            state.exits_with_last_node = true;
            if !errors.is_empty() && state.nodes.is_empty() {
                state.has_runner_failed = true;
            }
        }
        let are_all_ready = self.wait_until_ready(pending, progress).await;

        let state = self.state();
        let are_all_removed = !nodes.is_empty() && running_here.iter().all(|node| state.is_removed(*node));
        errors.is_empty() && are_all_ready && !are_all_removed
    }

    async fn plan_start(&self, nodes: &[NodeId]) -> StartPlan {
        let config = &self.options.config;
        let mut plan = StartPlan::default();
        for &node in nodes {
            if let Err(message) = self.add_to_plan(node, &mut plan).await {
                plan.errors.push(message);
            }
        }

        let data = config.data.display();
        let is_new_cluster = !has_formed_cluster(config);
        let has_no_local_node = !nodes.is_empty() && plan.to_spawn.is_empty() && plan.running_here.is_empty();
        if plan.is_copy {
            // A node that started here would join the original cluster. Nothing shows which of the two directories
            // the user wants to keep, so the hint deletes neither.
            plan.to_spawn.clear();
            plan.errors.push(format!(
                "{data} is a copy of a cluster that is running from another directory; hint: stop the nodes there, or \
                 for a separate, empty cluster, rename {data} and run `cloud-node ports` here"
            ));
        } else if is_new_cluster && !plan.errors.is_empty() {
            // A new cluster needs all of its nodes, so the others would wait forever.
            plan.to_spawn.clear();
        } else if has_no_local_node && plan.errors.is_empty() {
            plan.errors.push(format!(
                "none of these nodes is running from {data}; hint: pass their data directory with --data, or run \
                 `cloud-node ports` for a separate cluster"
            ));
        }
        plan
    }

    /// Waits briefly until the addresses of nodes without data are free. If the data directory was just deleted, the
    /// previous runner's nodes may still be listening on them.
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

    /// Checks whether a node needs to be started, and can be. An error is a message for the user.
    async fn add_to_plan(&self, node: NodeId, plan: &mut StartPlan) -> Result<(), String> {
        let node_config = self.options.config.node(node).map_err(|error| error.to_string())?;
        if self.state().is_shutting_down {
            return Err(shutdown_message(node));
        }
        if self.phase(node) == NodeProcessPhase::Stopping {
            return Err(format!("node {node} is shutting down; hint: try again in a moment"));
        }

        let pid = self.state().processes.pid(node);
        if let Some(pid) = pid {
            let reports = self.client.status().await;
            let mut statuses = reports.iter().filter_map(|report| report.result.as_ref().ok());
            let is_on_standby = statuses.any(|status| status.node == node && status.stands_by);
            let standby_note = if is_on_standby {
                format!(" but is on standby; hint: run `client restart {node}` to reactivate it")
            } else {
                String::new()
            };
            plan.notes.push(format!("node {node} is already running (pid {pid}){standby_note}"));
            plan.running_here.push(node);
            return Ok(());
        }

        let note = format!(
            "node {node} is already running on {} (not started by this runner; it keeps its build and settings until \
             you restart it)",
            node_config.http
        );
        match AddressHolder::find(node_config, &self.options.config, &self.client).await {
            AddressHolder::Nobody => plan.to_spawn.push(node),
            AddressHolder::OwnNode => {
                plan.notes.push(note);
                plan.running_here.push(node);
            }
            AddressHolder::NodeElsewhere => plan.notes.push(note),
            AddressHolder::Original => plan.is_copy = true,
            AddressHolder::Unknown { reason } => {
                let failed =
                    SupervisedNode { phase: NodeProcessPhase::Down, has_failed: true, ..SupervisedNode::default() };
                self.state().nodes.insert(node, failed);
                return Err(format!("cannot start node {node}: {reason}"));
            }
        }
        Ok(())
    }

    /// Spawns a node of a [`StartPlan`]. An error is a message for the user.
    fn start_node(&self, node: NodeId) -> Result<(), String> {
        // Check again under the lock, because another request may have run since the plan was made.
        let mut state = self.state();
        if state.is_shutting_down {
            return Err(shutdown_message(node));
        }
        if state.processes.pid(node).is_some() {
            return Ok(());
        }
        state.nodes.insert(node, SupervisedNode::default());
        self.spawn(&mut state, node).map_err(|error| format!("cannot start node {node}: {error}"))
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
            let mut still_pending = Vec::new();
            for node in pending {
                let mut statuses = reports.iter().flatten().filter_map(|report| report.result.as_ref().ok());
                let lacks_cluster_id = statuses.any(|status| status.node == node && status.cluster_id.is_none());
                match self.startup_outcome(node, overview.as_ref(), lacks_cluster_id, elapsed) {
                    StartupOutcome::Pending => still_pending.push(node),
                    StartupOutcome::Succeeded(line) => lines.push(split_hints(&line)),
                    StartupOutcome::Failed(line) => {
                        lines.push(format_multiline_error(line));
                        success = false;
                    }
                }
            }
            pending = still_pending;
            for line in lines {
                let _ = progress.send(line).await;
            }
        }
        success
    }

    /// Judges a node that was spawned `elapsed` ago. A node lacks a cluster ID until it has formed or joined a cluster.
    fn startup_outcome(
        &self,
        node: NodeId,
        overview: Option<&ClusterOverview>,
        lacks_cluster_id: bool,
        elapsed: Duration,
    ) -> StartupOutcome {
        match self.phase(node) {
            NodeProcessPhase::Ready => {
                let config = &self.options.config;
                let url = config.node(node).map(|node_config| config.url(node_config)).unwrap_or_default();
                let pid = self.state().processes.pid(node).unwrap_or_default();
                StartupOutcome::Succeeded(format!("node {node} ready on {url} (pid {pid})"))
            }
            NodeProcessPhase::Down if self.state().is_removed(node) => {
                let line = format!(
                    "node {node} was not started because it was removed from the cluster or replaced; hint: delete it \
                     from the configuration, or prepare it for joining again with `cloud-node reset {node}` and the same \
                     --config and --data, which deletes its copy of the ledger"
                );
                StartupOutcome::Succeeded(line)
            }
            NodeProcessPhase::Down | NodeProcessPhase::Stopping if self.state().is_shutting_down => {
                StartupOutcome::Failed(format!("node {node} was stopped before it became ready"))
            }
            NodeProcessPhase::Down | NodeProcessPhase::Stopping => {
                let tail = self.options.log.last_lines(node);
                StartupOutcome::Failed(format!("node {node} failed to start; last log lines:\n{tail}"))
            }
            NodeProcessPhase::Starting | NodeProcessPhase::Backoff(_) => {
                self.outcome_while_not_ready(node, overview, lacks_cluster_id, elapsed)
            }
        }
    }

    /// Decides whether to keep waiting for a node that is not ready yet.
    fn outcome_while_not_ready(
        &self,
        node: NodeId,
        overview: Option<&ClusterOverview>,
        lacks_cluster_id: bool,
        elapsed: Duration,
    ) -> StartupOutcome {
        // A new cluster needs all of its nodes, and the user may start the others next.
        let has_unstarted_nodes = self.options.config.nodes.len() > self.state().nodes.len();
        let lacks_coordinator = overview.is_some_and(|overview| overview.coordinator.is_none());
        if has_unstarted_nodes && lacks_cluster_id && lacks_coordinator {
            let line = format!("node {node} has started, and is waiting for the other nodes of the new cluster");
            return StartupOutcome::Succeeded(line);
        }

        // Without a coordinator, the cluster may not have formed yet, so advice on how to join it would be premature.
        let formed_cluster = overview.filter(|overview| overview.coordinator.is_some());
        if let Some(overview) = formed_cluster
            && let Some(line) = overview.advice_for(node)
        {
            // A new node that is waiting to be added has not failed.
            return if overview.is_new(node) { StartupOutcome::Succeeded(line) } else { StartupOutcome::Failed(line) };
        }

        if elapsed < READY_TIMEOUT {
            return StartupOutcome::Pending;
        }
        let coordinator_note = formed_cluster.map_or_else(String::new, |overview| format!(" ({})", overview.heading()));
        let tail = self.options.log.last_lines(node);
        let seconds = READY_TIMEOUT.as_secs();
        StartupOutcome::Failed(format!(
            "node {node} is running but not ready after {seconds} s{coordinator_note}; last log lines:\n{tail}"
        ))
    }

    /// Gracefully stops the given nodes, or all nodes. Each node first transfers leadership and drains its jobs.
    /// Returns `false` if one of the nodes is not managed by this runner.
    pub async fn stop(&self, nodes: Option<&[NodeId]>, progress: &ProgressSender) -> bool {
        let stop_all = nodes.is_none();
        let mut stopping = Vec::new();
        let mut lines = Vec::new();
        let mut success = true;
        {
            let mut state = self.state();
            if stop_all {
                state.is_shutting_down = true;
            }
            let all_nodes: Vec<NodeId> = state.nodes.keys().copied().collect();
            for &node in nodes.unwrap_or(&all_nodes) {
                let Some(supervised) = state.nodes.get(&node) else {
                    success = false;
                    lines.push(format_error(format!(
                        "node {node} is not managed by this runner; hint: stop it from the terminal or service that \
                         started it"
                    )));
                    continue;
                };
                if supervised.phase == NodeProcessPhase::Down {
                    if !stop_all {
                        lines.push(format!("node {node} is already stopped"));
                    }
                    continue;
                }
                stopping.push(node);
                state.begin_stop(node);
            }
        }

        let drain_timeout = Duration::from_secs_f64(self.options.config.jobs.finish_s);
        let stop_timeout = drain_timeout + SHUTDOWN_GRACE_TIMEOUT;
        let deadline = now() + stop_timeout;
        for node in stopping {
            let time_left = deadline.since(now());
            let has_timed_out = timeout(time_left, self.wait_until_stopped(node)).await.is_err();
            if has_timed_out {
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
        self.state().has_runner_failed = true;
        let running = self.state().processes.running();
        for node in running {
            // Kill a node whose data is gone. It has nothing to save, and a graceful shutdown would only delay the
            // release of its address.
            if !self.has_data(node) {
                let _ = self.state().processes.start_kill(node);
            }
        }
        // No client is waiting for this stop, so its progress lines are discarded.
        let (progress, _) = channel(1);
        let all_nodes = None;
        self.stop(all_nodes, &progress).await;
    }

    async fn wait_until_stopped(&self, node: NodeId) {
        while self.phase(node) == NodeProcessPhase::Stopping {
            sleep(PROCESS_POLL_INTERVAL).await;
        }
    }

    /// Kills a node, simulating a crash. The usual restart policy applies. Returns whether the node was killed.
    pub(crate) async fn kill(&self, node: NodeId, progress: &ProgressSender) -> bool {
        let killed = self.state().processes.start_kill(node).is_ok();
        let action = if self.options.restarts { "will be restarted" } else { "will not be restarted" };
        let line = if killed {
            format!("node {node} was killed and {action}")
        } else {
            format!("node {node} is not running under this runner")
        };
        let _ = progress.send(line).await;
        killed
    }

    /// Performs a rolling restart, waiting for each node to become ready. The coordinator goes last, so that leadership
    /// is transferred only once. Returns `false` as soon as a node cannot be restarted.
    pub(crate) async fn restart(&self, nodes: Option<&[NodeId]>, progress: &ProgressSender) -> bool {
        let running = self.state().processes.running();
        let restart_all = nodes.is_none();
        let mut nodes = match nodes {
            Some(nodes) => nodes.to_vec(),
            None => running,
        };
        let coordinator = self.client.coordinator().await.ok().map(|leadership| leadership.node);
        // `false` sorts before `true`, so the coordinator comes last.
        nodes.sort_by_key(|node| Some(*node) == coordinator);
        for node in nodes {
            let is_running = self.state().processes.pid(node).is_some();
            if is_running {
                // Keep the runner alive in case this is its only node. `start` sets the flag again.
                self.state().exits_with_last_node = false;
                self.stop(Some(&[node]), progress).await;
            } else if restart_all {
                // The node was stopped during the rolling restart.
                continue;
            }
            let has_started = self.start(&[node], progress).await;
            // `start` also succeeds for a node that runs outside this runner. It has no PID here and was not restarted.
            if !has_started || self.state().processes.pid(node).is_none() {
                return false;
            }
        }
        true
    }

    pub(super) fn builds(&self) -> RunnerBuilds {
        let state = self.state();
        let build_of = |node: NodeId| Some((node, state.nodes.get(&node)?.build.clone()?));
        RunnerBuilds {
            running: state.processes.running().into_iter().filter_map(build_of).collect(),
            node_command: (self.options.command)(NodeId::default()),
            restarts: self.options.restarts,
        }
    }

    /// Returns the state and process ID of each node.
    pub(crate) fn status(&self) -> Vec<(NodeId, String)> {
        let state = self.state();
        let mut descriptions = Vec::new();
        for (node, supervised) in &state.nodes {
            let pid = state.processes.pid(*node).map_or_else(String::new, |pid| format!(" (pid {pid})"));
            let phase = match supervised.phase {
                NodeProcessPhase::Ready => "ready",
                NodeProcessPhase::Starting => "not ready",
                NodeProcessPhase::Backoff(_) => "crashed, restarting",
                NodeProcessPhase::Stopping => "stopping",
                NodeProcessPhase::Down if supervised.is_removed => "removed from the cluster",
                NodeProcessPhase::Down => "down",
            };
            descriptions.push((*node, format!("{phase}{pid}")));
        }
        descriptions
    }
}

fn shutdown_message(node: NodeId) -> String {
    format!("cannot start node {node}: all nodes are shutting down; hint: try again in a moment")
}

#[cfg(test)]
mod tests;
