//! The supervisor behind `cloud-node up`. It starts nodes, restarts crashed ones, and executes requests from
//! [`control`](super::control_socket).

use std::collections::BTreeMap;
use std::net::{TcpStream, ToSocketAddrs};
use std::process::{Command, ExitStatus};
use std::time::Duration;

use image_cloud_base::config::ClusterConfig;
use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::address::Address;
use image_cloud_base::time::{Moment, now};
use parking_lot::{Mutex, MutexGuard};
use rustix::process::Signal;
use tokio::sync::mpsc::Sender;
use tokio::time::{sleep, timeout};

use super::restart_policy::{Next, Restarts};
use super::{Log, Processes, RunnerError};
use crate::observe::Overview;
use crate::{ClientSettings, Cluster};

/// The interval between checks for exited processes.
const LOOK: Duration = Duration::from_millis(20);
/// The interval between readiness probes of a starting node.
const ASK: Duration = Duration::from_millis(100);
/// How long to wait for a node to become ready before reporting a failure.
const PATIENCE: Duration = Duration::from_secs(30);
/// How long a node may remain outside the cluster before this is reported. Every node is briefly outside after it
/// starts.
const OUTSIDE: Duration = Duration::from_secs(3);
/// How long a runner with no nodes waits for its first request.
const IDLE: Duration = Duration::from_secs(10);
/// The time allowed for shutdown, in addition to the time for draining jobs.
const STOP_SLACK: Duration = Duration::from_secs(3);

/// Streams progress lines to the client of a request.
pub type Say = Sender<String>;

/// The runner's configuration.
pub struct Plan {
    pub config: ClusterConfig,
    /// Builds the command that starts a node.
    pub command: Box<dyn Fn(NodeId) -> Command + Send + Sync>,
    /// Whether to restart crashed nodes.
    pub restarts: bool,
    /// The combined log of all nodes.
    pub log: Log,
}

pub struct Runner {
    plan: Plan,
    client: Cluster,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Whether the runner exits when no nodes are left. False before the first start and while a node is being
    /// restarted.
    ends_with_last_node: bool,
    /// Whether a stop of all nodes was requested. No node is started after that.
    is_ending: bool,
    processes: Processes,
    nodes: BTreeMap<NodeId, Watched>,
}

#[derive(Default)]
struct Watched {
    phase: Phase,
    restarts: Restarts,
    /// Whether the node exited unexpectedly or failed to start.
    is_missing: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Starting,
    Ready,
    /// The node has exited and will be restarted at this time.
    Pausing(Moment),
    Stopping,
    /// The node is stopped and will not be restarted.
    Down,
}

impl Runner {
    /// Creates a runner with no nodes. Generates the cluster secrets if they are missing, since querying the nodes
    /// requires them.
    ///
    /// # Errors
    /// Fails if the secrets or the configuration are invalid, or if called outside a Tokio runtime.
    pub fn new(plan: Plan) -> Result<Runner, RunnerError> {
        let first = plan.config.nodes.first().map(|node| node.id).unwrap_or_default();
        let secrets = plan.config.node_secrets(first)?;
        let client = Cluster::new(ClientSettings::beside(&plan.config, &secrets, rand::random()))?;
        Ok(Runner { plan, client, state: Mutex::default() })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    fn phase(&self, node: NodeId) -> Phase {
        self.state().nodes.get(&node).map_or(Phase::Down, |watched| watched.phase)
    }

    /// Supervises the nodes until none are left. Returns `false` if any node is down because of a failure.
    pub async fn watch(&self) -> bool {
        let began = now();
        let mut asked = began;
        loop {
            self.look();
            let starting: Vec<NodeId> = {
                let state = self.state();
                let has_idled_out = state.nodes.is_empty() && now().since(began) > IDLE;
                if (state.ends_with_last_node || state.is_ending || has_idled_out)
                    && state.nodes.values().all(|watched| watched.phase == Phase::Down)
                {
                    self.plan.log.flush();
                    return !state.nodes.values().any(|watched| watched.is_missing);
                }
                let is_starting = |(_, watched): &(&NodeId, &Watched)| watched.phase == Phase::Starting;
                state.nodes.iter().filter(is_starting).map(|(node, _)| *node).collect()
            };
            if now().since(asked) >= ASK {
                asked = now();
                let ready = starting.into_iter().map(async |node| (node, self.client.ready(node).await.is_ok()));
                for (node, _) in futures::future::join_all(ready).await.into_iter().filter(|(_, ready)| *ready) {
                    if let Some(watched) = self.state().nodes.get_mut(&node)
                        && watched.phase == Phase::Starting
                    {
                        watched.phase = Phase::Ready;
                        watched.restarts.is_ready();
                        if std::mem::take(&mut watched.is_missing) {
                            self.plan.log.say(&format!("node {node} is ready again"));
                        }
                    }
                }
            }
            sleep(LOOK).await;
        }
    }

    /// Reaps exited nodes and restarts those whose backoff has elapsed.
    fn look(&self) {
        let mut state = self.state();
        for (node, status) in state.processes.ended() {
            let Some(watched) = state.nodes.get_mut(&node) else { continue };
            watched.phase = if watched.phase == Phase::Stopping {
                Phase::Down
            } else {
                self.phase_after_end(node, status, watched)
            };
        }
        let is_due = |watched: &Watched| matches!(watched.phase, Phase::Pausing(until) if until <= now());
        let due: Vec<NodeId> =
            state.nodes.iter().filter(|(_, watched)| is_due(watched)).map(|(node, _)| *node).collect();
        for node in due {
            if let Err(error) = self.spawn(&mut state, node) {
                self.plan.log.say(&format!("node {node} cannot be started: {error}"));
            }
        }
    }

    /// Applies the restart policy to a node that exited unexpectedly, and logs the decision.
    fn phase_after_end(&self, node: NodeId, status: ExitStatus, watched: &mut Watched) -> Phase {
        watched.is_missing = true;
        let (what, phase) = match watched.restarts.ended(status.code()) {
            Next::Start(pause) if self.plan.restarts => {
                ("it is started again".to_owned(), Phase::Pausing(now() + pause))
            }
            Next::Start(_) | Next::Ended => ("it stays down".to_owned(), Phase::Down),
            Next::Hopeless => {
                let last = self.plan.log.last_lines(node);
                (format!("as often before it was ready: it is left alone; its last lines:\n{last}"), Phase::Down)
            }
        };
        self.plan.log.say(&format!("node {node} has ended ({status}), {what}"));
        phase
    }

    fn spawn(&self, state: &mut State, node: NodeId) -> std::io::Result<()> {
        let mut command = (self.plan.command)(node);
        // Merge stdout (e.g. election results) and stderr into one log.
        let (lines, output) = std::io::pipe()?;
        command.stdout(output.try_clone()?).stderr(output);
        let started = state.processes.start(node, &mut command);
        // The command holds the pipe's write end. Drop it, or the log reader would never see EOF.
        drop(command);
        let watched = state.nodes.entry(node).or_default();
        started.inspect_err(|_| (watched.phase, watched.is_missing) = (Phase::Down, true))?;
        watched.phase = Phase::Starting;
        self.plan.log.follow(node, lines, None)
    }

    /// Starts the nodes that are not already running and waits for readiness. Reports each node's outcome to `say` and
    /// returns whether all succeeded.
    pub async fn start(&self, nodes: &[NodeId], say: &Say) -> bool {
        let mut awaited = Vec::new();
        let mut all_is_well = true;
        for &node in nodes {
            let line = match self.start_one(node).await {
                Ok(None) => {
                    awaited.push(node);
                    continue;
                }
                Ok(Some(line)) => line,
                Err(line) => {
                    all_is_well = false;
                    line
                }
            };
            let _ = say.send(line).await;
        }
        self.state().ends_with_last_node = true;
        self.until_ready(awaited, say).await && all_is_well
    }

    /// Starts one node. Returns `None` if it was spawned, or a message if it was already running.
    async fn start_one(&self, node: NodeId) -> Result<Option<String>, String> {
        let configured = self.plan.config.node(node).map_err(|error| error.to_string())?;
        let is_ending = || format!("node {node} was not started: all nodes are being stopped; try again in a moment");
        if self.state().is_ending {
            return Err(is_ending());
        }
        if self.phase(node) == Phase::Stopping {
            return Err(format!("node {node} is being stopped; try again in a moment"));
        }
        let pid = self.state().processes.pid(node);
        if let Some(pid) = pid {
            let reports = self.client.status().await;
            let mut statuses = reports.iter().filter_map(|report| report.result.as_ref().ok());
            let stands_by = match statuses.any(|status| status.node == node && status.stands_by) {
                true => format!(", and stands by: `client restart {node}` lets it take part again"),
                false => String::new(),
            };
            return Ok(Some(format!("node {node} runs already (pid {pid}){stands_by}")));
        }
        if listens(&configured.http) {
            let address = &configured.http;
            let reports = self.client.status().await;
            if reports.iter().any(|report| report.node == Some(node) && report.result.is_ok()) {
                return Ok(Some(format!("node {node} runs already on {address}, and was started elsewhere")));
            }
            if let Some(refusal) = self.client.refusal() {
                return Err(format!("node {node} was not started: {refusal}"));
            }
            let missing = Watched { phase: Phase::Down, is_missing: true, ..Watched::default() };
            self.state().nodes.insert(node, missing);
            return Err(format!(
                "node {node} was not started: another program listens on {address}; free it, then `cloud-node up` again"
            ));
        }
        let mut state = self.state();
        if state.is_ending {
            return Err(is_ending());
        }
        state.nodes.insert(node, Watched::default());
        self.spawn(&mut state, node).map_err(|error| format!("node {node} cannot be started: {error}"))?;
        Ok(None)
    }

    /// Waits for each node's startup outcome and reports it to `say`. Returns whether all succeeded.
    async fn until_ready(&self, mut awaited: Vec<NodeId>, say: &Say) -> bool {
        let began = now();
        let mut all_is_well = true;
        while !awaited.is_empty() {
            sleep(ASK).await;
            let waited = now().since(began);
            let overview = match waited > OUTSIDE {
                true => Some(Overview::of(&self.client.status().await)),
                false => None,
            };
            let mut lines = Vec::new();
            awaited.retain(|&node| {
                let outcome = self.outcome(node, overview.as_ref(), waited);
                if let Some((line, ready)) = &outcome {
                    lines.push(line.clone());
                    all_is_well &= ready;
                }
                outcome.is_none()
            });
            for line in lines {
                let _ = say.send(line).await;
            }
        }
        all_is_well
    }

    /// Returns a status line and a success flag, or `None` while the node is still starting.
    fn outcome(&self, node: NodeId, overview: Option<&Overview>, waited: Duration) -> Option<(String, bool)> {
        match self.phase(node) {
            Phase::Ready => {
                let url = self.plan.config.node(node).map(|place| self.plan.config.url(place)).unwrap_or_default();
                let pid = self.state().processes.pid(node).unwrap_or_default();
                return Some((format!("node {node} ready on {url} (pid {pid})"), true));
            }
            Phase::Down | Phase::Stopping if self.state().is_ending => {
                return Some((format!("node {node} was stopped meanwhile"), false));
            }
            Phase::Down | Phase::Stopping => {
                let last = self.plan.log.last_lines(node);
                return Some((format!("node {node} did not start; its last lines:\n{last}"), false));
            }
            Phase::Starting | Phase::Pausing(_) => {}
        }
        // Without a coordinator, the cluster may not have formed yet, so no node can be considered an outsider.
        let overview = overview.filter(|overview| overview.coordinator.is_some());
        if let Some(overview) = overview
            && let Some(line) = overview.advice_for(node)
        {
            // A new node that is waiting to be added has not failed.
            return Some((line, overview.is_new(node)));
        }
        if waited < PATIENCE {
            return None;
        }
        let why = overview.map_or_else(String::new, |overview| format!(" ({})", overview.heading()));
        let last = self.plan.log.last_lines(node);
        let seconds = PATIENCE.as_secs();
        Some((format!("node {node} is not ready after {seconds} s{why}, and runs on; its last lines:\n{last}"), false))
    }

    /// Gracefully stops the given nodes, or all nodes. Each node first transfers leadership and drains its jobs.
    pub async fn stop(&self, nodes: Option<&[NodeId]>, say: &Say) -> bool {
        let mut stopping = Vec::new();
        let mut lines = Vec::new();
        let mut all_is_well = true;
        {
            let mut state = self.state();
            state.is_ending |= nodes.is_none();
            let known: Vec<NodeId> = state.nodes.keys().copied().collect();
            for &node in nodes.unwrap_or(&known) {
                let Some(watched) = state.nodes.get_mut(&node) else {
                    all_is_well = false;
                    lines.push(format!(
                        "node {node} does not run here; one that was started elsewhere is stopped there"
                    ));
                    continue;
                };
                if watched.phase == Phase::Down {
                    lines.extend(nodes.map(|_| format!("node {node} is stopped already")));
                    continue;
                }
                stopping.push(node);
                let before = watched.phase;
                watched.phase = if matches!(before, Phase::Pausing(_)) { Phase::Down } else { Phase::Stopping };
                watched.is_missing = false;
                // Do not signal a stopping node again, since a second signal aborts its jobs. Ignore errors: the node
                // may already have exited.
                if before != Phase::Stopping {
                    let _ = state.processes.signal(node, Signal::TERM);
                }
            }
        }
        let limit = Duration::from_secs_f64(self.plan.config.jobs.finish_s) + STOP_SLACK;
        let end = now() + limit;
        for node in stopping {
            if timeout(end.since(now()), self.until_stopped(node)).await.is_err() {
                self.plan.log.say(&format!("node {node} has not stopped after {} s, and is killed", limit.as_secs()));
                let _ = self.state().processes.signal(node, Signal::KILL);
                self.until_stopped(node).await;
            }
            lines.push(format!("node {node} stopped"));
        }
        for line in lines {
            let _ = say.send(line).await;
        }
        all_is_well
    }

    async fn until_stopped(&self, node: NodeId) {
        while self.phase(node) == Phase::Stopping {
            sleep(LOOK).await;
        }
    }

    /// Kills a node with SIGKILL, simulating a power failure. The usual restart policy applies.
    pub async fn kill(&self, node: NodeId, say: &Say) -> bool {
        let killed = self.state().processes.signal(node, Signal::KILL).is_ok();
        let again = if self.plan.restarts { "it is started again" } else { "it stays down" };
        let line = match killed {
            true => format!("node {node} is killed, and {again}"),
            false => format!("node {node} does not run here"),
        };
        let _ = say.send(line).await;
        killed
    }

    /// Performs a rolling restart, waiting for each node to become ready. The coordinator goes last, so that leadership
    /// is transferred only once.
    pub async fn restart(&self, nodes: Option<&[NodeId]>, say: &Say) -> bool {
        let (running, are_all_meant) = (self.state().processes.running(), nodes.is_none());
        let mut nodes = nodes.map_or(running, <[NodeId]>::to_vec);
        let coordinator = self.client.coordinator().await.ok().map(|leadership| leadership.node);
        nodes.sort_by_key(|node| Some(*node) == coordinator);
        for node in nodes {
            let is_running = self.state().processes.pid(node).is_some();
            if !is_running && are_all_meant {
                // The node was stopped during the rolling restart.
                continue;
            }
            if is_running {
                // Keep the runner alive in case this is its only node.
                self.state().ends_with_last_node = false;
                self.stop(Some(&[node]), say).await;
            }
            // A node that this runner did not start cannot be restarted and keeps running.
            if !self.start(&[node], say).await || self.state().processes.pid(node).is_none() {
                return false;
            }
        }
        true
    }

    /// Returns the state and process ID of each node.
    pub fn status(&self) -> Vec<(NodeId, String)> {
        let state = self.state();
        let of = |(node, watched): (&NodeId, &Watched)| {
            let pid = state.processes.pid(*node).map_or_else(String::new, |pid| format!(" (pid {pid})"));
            let phase = match watched.phase {
                Phase::Ready => "ready",
                Phase::Starting => "not ready",
                Phase::Pausing(_) => "died, starts again",
                Phase::Stopping => "stopping",
                Phase::Down => "down",
            };
            (*node, format!("{phase}{pid}"))
        };
        state.nodes.iter().map(of).collect()
    }
}

/// Whether any process is listening on `address`.
pub fn listens(address: &Address) -> bool {
    let resolved = address.to_string().to_socket_addrs();
    resolved.is_ok_and(|mut all| all.any(|address| TcpStream::connect_timeout(&address, ASK).is_ok()))
}
