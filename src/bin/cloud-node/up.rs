//! `cloud-node up`, `down` and `restart`: manage the nodes on this machine.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt::Display;
use std::fs::File;
use std::io::{self, Write};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use clap::value_parser;
use image_cloud_base::cli::{format_error, format_warning, split_hints};
use image_cloud_base::config::env::NODE_ID;
use image_cloud_base::config::secrets::{NodeCertificateError, SecretsError};
use image_cloud_base::id::NodeId;
use image_cloud_base::platform::process::{Daemon, leave_terminal};
use image_cloud_base::signals::ShutdownSignalListener;
use image_cloud_base::time::now;
use image_cloud_client::node_runner::control_socket::{self, ControlServer, RunnerControlRequest};
use image_cloud_client::node_runner::{
    CombinedNodeLog, NodeRunner, NodeRunnerConfig, NodeRunnerError, RotatingLogFile, SelectedCluster,
};
use image_cloud_client::{ClientCredentials, ClientSettings, Cluster, NodeAddress};
use image_cloud_node::admin::NodeError;
use image_cloud_node::daemon::lan_addresses;
use tokio::runtime;
use tokio::sync::mpsc::channel;

use crate::lan::{self, ServeLanArgument, format_addresses};
use crate::link_address::{self, LinkAddressArgument};

/// Exit code when the request fails, fully or in part.
const EXIT_FAILED: u8 = 1;
/// Exit code when the arguments are invalid for this machine or its configuration.
const EXIT_USAGE: u8 = 2;
/// Exit code when a node is not ready.
pub const EXIT_NOT_READY: u8 = 4;

/// Time allowed for a new background runner to respond on its control socket.
const RUNNER_START_TIMEOUT: Duration = Duration::from_secs(10);

/// Paths that select the cluster.
#[derive(Clone, Debug, clap::Args)]
pub struct ClusterPathArguments {
    /// Configuration file [default: config/cluster.toml, then ./cluster.toml]
    #[arg(long, env = "CLOUD_CONFIG", value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Data directory for logs and secrets [default: data]
    #[arg(long, env = "CLOUD_DATA", value_name = "DIR")]
    pub data: Option<PathBuf>,
}

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  cloud-node up                     start the nodes in config/cluster.toml
  cloud-node up -n 5                start a new five-node cluster
  cloud-node up --detach            run in the background until cloud-node down
  cloud-node up --home              also serve the home network
  cloud-node up --home --link-address https://photos.example.org
                                    also set up public share links
  cloud-node up --nodes 2,3         start only nodes 2 and 3
  cloud-node up --failures          let the nodes fail and recover at random

Node output is merged into one log, prefixed by node; with --detach it goes to data/run/nodes.log. A node that \
exits is restarted unless it was stopped on request, has an invalid configuration or was removed from the cluster. \
A node that crashes five times before becoming ready is not restarted again. Ctrl-C stops all nodes.")]
pub struct StartNodesArguments {
    /// Number of nodes to run on this machine, starting at 127.0.0.1:8001
    #[arg(short = 'n', long = "count", value_name = "N", value_parser = value_parser!(u16).range(1..=31))]
    count: Option<u16>,
    /// Start only these nodes, e.g. 1,3
    #[arg(long, value_name = "NODES", value_delimiter = ',', default_value = "all")]
    nodes: Vec<NodeSelector>,
    /// Do not restart nodes that crash
    #[arg(long)]
    no_auto_restart: bool,
    /// Simulate random failures (by default a 20% chance per node every 30 s, lasting 10 to 20 s)
    #[arg(long)]
    failures: bool,
    /// Run the nodes in the background and return when they are ready
    #[arg(short, long)]
    detach: bool,
    #[arg(long, hide = true)]
    in_background: bool,
    #[command(flatten)]
    home: ServeLanArgument,
    #[command(flatten)]
    links: LinkAddressArgument,
    #[command(flatten)]
    paths: ClusterPathArguments,
}

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  cloud-node down         stop all nodes started here by `cloud-node up`
  cloud-node down 2       stop only node 2

Nodes transfer leadership, finish their jobs and exit. Their data is kept.")]
pub struct StopNodesArguments {
    /// Node IDs, or `all`
    #[arg(value_name = "NODES", value_delimiter = ',', default_value = "all")]
    nodes: Vec<NodeSelector>,
    #[command(flatten)]
    paths: ClusterPathArguments,
}

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  cloud-node restart 2
  cloud-node restart all      rolling restart, e.g. for a new release

Each node is stopped only after the previous one is ready again, so the cluster stays available.")]
pub struct RestartNodesArguments {
    /// Node IDs, or `all`
    #[arg(value_name = "NODES", value_delimiter = ',', required = true)]
    nodes: Vec<NodeSelector>,
    /// Restart even if another node is down and the cluster temporarily cannot accept writes
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    paths: ClusterPathArguments,
}

/// One node or all nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeSelector {
    All,
    Node(NodeId),
}

impl FromStr for NodeSelector {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "all" => Ok(NodeSelector::All),
            _ => text.parse().map(NodeSelector::Node).map_err(|error: String| format!("{error}, or \"all\"")),
        }
    }
}

/// Returns the selected node IDs, or `None` if `all` is among the selectors.
fn node_ids(nodes: &[NodeSelector]) -> Option<Vec<NodeId>> {
    nodes.iter().map(|selector| if let NodeSelector::Node(node) = selector { Some(*node) } else { None }).collect()
}

impl ClusterPathArguments {
    pub fn select_cluster(&self) -> Result<SelectedCluster, NodeRunnerError> {
        SelectedCluster::load(self.config.as_deref(), self.data.as_deref())
    }

    /// Like [`ClusterPathArguments::select_cluster`], for commands that administer a node's files.
    pub fn select_cluster_for_admin(&self) -> Result<SelectedCluster, NodeError> {
        self.select_cluster().map_err(|error| match error {
            NodeRunnerError::Config(error) => NodeError::Config(error),
            error => NodeError::System(error.to_string()),
        })
    }
}

pub fn up(arguments: &StartNodesArguments) -> Result<u8, NodeRunnerError> {
    let StartNodesArguments { count, nodes, paths: place, .. } = arguments;
    let selected = match count {
        Some(count) => SelectedCluster::with_nodes(place.config.as_deref(), place.data.as_deref(), *count)?,
        None => place.select_cluster()?,
    };
    let nodes = node_ids(nodes).unwrap_or_else(|| selected.config.nodes.iter().map(|node| node.id).collect());
    for node in &nodes {
        selected.config.node(*node)?;
    }
    let home =
        match arguments.home.home.as_ref().map(|addresses| lan_addresses(&selected.config, addresses)).transpose() {
            Ok(home) => home,
            Err(error) => {
                print_error(&error);
                return Ok(if error.is_usage() { EXIT_USAGE } else { EXIT_FAILED });
            }
        };
    runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        if arguments.in_background {
            return run_in_background(arguments, selected).await;
        }
        // Running nodes read a new link address only when they start.
        if arguments.links.apply(&selected.config)?
            && send_to_runner(&selected.directory(), &RunnerControlRequest::Restart(None)).await? == Some(false)
        {
            print_error("not all nodes use the new link address yet; hint: run `cloud-node restart all`");
            return Ok(EXIT_NOT_READY);
        }
        // If a runner already exists, delegate to it.
        if let Some(succeeded) =
            send_to_runner(&selected.directory(), &RunnerControlRequest::Start(nodes.clone())).await?
        {
            if let Some(home) = &home {
                if !lan::is_served(&selected, home) {
                    print_error(format!(
                        "the running nodes are not listening on {}; hint: stop them with `cloud-node down`, then \
                         start them with --home",
                        format_addresses(home)
                    ));
                    return Ok(EXIT_FAILED);
                }
                lan::startup_notice(&selected, Some(home)).iter().for_each(|notice| eprintln!("{notice}"));
            }
            if arguments.failures {
                let warning = "ignoring --failures: the nodes keep the options of the `cloud-node up` that is already \
                               running; hint: stop them with `cloud-node down`, then start them with --failures";
                eprintln!("{}", format_warning(warning));
            }
            print_next_commands(&selected);
            return Ok(if succeeded { 0 } else { EXIT_NOT_READY });
        }
        let home = home.as_deref();
        match arguments.detach {
            true => detach(arguments, &selected, nodes, home).await,
            false => run_in_foreground(arguments, selected, nodes, home).await,
        }
    })
}

fn build_runner(
    arguments: &StartNodesArguments,
    selected: &SelectedCluster,
    log: CombinedNodeLog,
) -> Result<Arc<NodeRunner>, NodeRunnerError> {
    let (program, file, data) = (std::env::current_exe()?, selected.file.clone(), arguments.paths.data.clone());
    let (home, failures) = (arguments.home.to_flag(), arguments.failures);
    let command = move |node: NodeId| {
        let mut command = Command::new(&program);
        command.arg(node.to_string()).arg("--with-parent");
        command.args(file.iter().flat_map(|file| [Path::new("--config"), file]));
        command.args(data.iter().flat_map(|data| [Path::new("--data"), data]));
        command.args(&home).args(failures.then_some("--failures"));
        // Nodes take their addresses from the configuration and their ID from the arguments, so they must not inherit
        // these variables.
        command.env_remove("CLOUD_LISTEN").env_remove("CLOUD_PEER_LISTEN").env_remove(NODE_ID);
        command
    };
    let config = selected.config.clone();
    let restarts = !arguments.no_auto_restart;
    Ok(Arc::new(NodeRunner::new(NodeRunnerConfig { config, command: Box::new(command), restarts, log })?))
}

/// Builds a runner once the system clock is set. A machine without an RTC battery boots in 1970, before any certificate
/// is valid.
async fn build_runner_when_clock_is_set(
    arguments: &StartNodesArguments,
    selected: &SelectedCluster,
    log: &CombinedNodeLog,
) -> Result<Arc<NodeRunner>, NodeRunnerError> {
    let mut has_warned = false;
    loop {
        match build_runner(arguments, selected, log.clone()) {
            Err(NodeRunnerError::Secrets(
                error @ SecretsError::Certificate { fault: NodeCertificateError::NotYetValid, .. },
            )) => {
                if !std::mem::replace(&mut has_warned, true) {
                    log.write_runner_line(&split_hints(format!("waiting for the system clock to be set: {error}")));
                }
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
            result => return result,
        }
    }
}

/// Runs the nodes until they are stopped, logging to the terminal.
async fn run_in_foreground(
    arguments: &StartNodesArguments,
    selected: SelectedCluster,
    nodes: Vec<NodeId>,
    home: Option<&[IpAddr]>,
) -> Result<u8, NodeRunnerError> {
    let log = CombinedNodeLog::new(io::stderr())?;
    let runner = build_runner_when_clock_is_set(arguments, &selected, &log).await?;
    let startup = async {
        let (progress, mut lines) = channel::<String>(64);
        let print_progress = async {
            while let Some(line) = lines.recv().await {
                log.write_runner_line(&line);
            }
        };
        let start_nodes = async {
            let is_success = runner.start(&nodes, &progress).await;
            drop(progress);
            is_success
        };
        let (is_success, ()) = tokio::join!(start_nodes, print_progress);
        if is_success {
            lan::startup_notice(&selected, home).iter().for_each(|notice| log.write_runner_line(notice));
            link_address::startup_notice(&selected.config).iter().for_each(|notice| log.write_runner_line(notice));
            log.write_runner_line("run `client status` to see the cluster; press Ctrl-C to stop the nodes");
        }
        std::future::pending().await
    };
    tokio::select! {
        code = supervise(&runner, &selected, io::stderr()) => code,
        never = startup => never,
    }
}

/// Supervises the nodes until all have exited or a signal stops them.
async fn supervise(
    runner: &Arc<NodeRunner>,
    selected: &SelectedCluster,
    mut errors: impl Write,
) -> Result<u8, NodeRunnerError> {
    let Some(control) = ControlServer::open(&selected.directory())? else {
        let directory = selected.directory();
        let message =
            format!("another runner has just started in {}; hint: run the command again", directory.display());
        writeln!(errors, "{}", format_error(message))?;
        return Ok(EXIT_FAILED);
    };
    let mut signals = ShutdownSignalListener::listen()?;
    let supervision = runner.supervise();
    tokio::pin!(supervision);
    let is_success = tokio::select! {
        is_success = &mut supervision => is_success,
        () = control.serve(runner.clone()) => true,
        _ = signals.next() => {
            let (progress, _lines) = channel::<String>(64);
            tokio::select! {
                _ = async { tokio::join!(runner.stop(None, &progress), &mut supervision) } => true,
                // The first signal stops the nodes gracefully. A second one drops the runner, which kills them.
                _ = signals.next() => true,
            }
        }
    };
    // Each in-flight control request holds a reference to the runner. Allow one second for them to complete.
    let deadline = now() + Duration::from_secs(1);
    while Arc::strong_count(runner) > 1 && now() < deadline {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    Ok(if is_success { 0 } else { EXIT_FAILED })
}

/// Runs as a daemon, controlled through the socket. Writes errors to the log, because a daemon has no stderr on Windows.
async fn run_in_background(arguments: &StartNodesArguments, selected: SelectedCluster) -> Result<u8, NodeRunnerError> {
    let mut errors = open_log(&selected)?;
    let result = async {
        leave_terminal()?;
        let log = CombinedNodeLog::new(
            RotatingLogFile::open(&log_path(&selected)).map_err(|source| log_error(&selected, source))?,
        )?;
        supervise(&build_runner_when_clock_is_set(arguments, &selected, &log).await?, &selected, &errors).await
    };
    result.await.or_else(|error| {
        writeln!(errors, "{}", format_error(error))?;
        Ok(EXIT_FAILED)
    })
}

fn open_log(selected: &SelectedCluster) -> Result<File, NodeRunnerError> {
    File::options().create(true).append(true).open(log_path(selected)).map_err(|source| log_error(selected, source))
}

fn log_path(selected: &SelectedCluster) -> PathBuf {
    selected.directory().join("nodes.log")
}

fn log_error(selected: &SelectedCluster, source: io::Error) -> NodeRunnerError {
    NodeRunnerError::File { path: log_path(selected), source }
}

/// Spawns a background runner and asks it to start the nodes.
async fn detach(
    arguments: &StartNodesArguments,
    selected: &SelectedCluster,
    nodes: Vec<NodeId>,
    home: Option<&[IpAddr]>,
) -> Result<u8, NodeRunnerError> {
    image_cloud_base::fs::create_directory(&selected.directory()).map_err(|source| log_error(selected, source))?;
    let log = open_log(selected)?;
    let log_start = log.metadata().map_err(|source| log_error(selected, source))?.len();
    // In the foreground, the nodes' own log lines show this warning.
    if let Some(warning) = selected.config.origins.warning() {
        eprintln!("{}", format_warning(warning));
    }
    let mut words: Vec<OsString> = vec!["up".into(), "--in-background".into()];
    words.extend(arguments.no_auto_restart.then(|| "--no-auto-restart".into()));
    words.extend(arguments.home.to_flag().map(OsString::from));
    words.extend(arguments.failures.then(|| "--failures".into()));
    words.extend(selected.file.iter().flat_map(|file| ["--config".into(), file.into()]));
    words.extend(arguments.paths.data.iter().flat_map(|data| ["--data".into(), data.into()]));
    // Wait for the clock here so that the message appears on the terminal, not only in the log.
    drop(build_runner_when_clock_is_set(arguments, selected, &CombinedNodeLog::new(io::stderr())?).await?);
    let mut runner = Daemon::spawn(&std::env::current_exe()?, &words, log)?;
    let deadline = now() + RUNNER_START_TIMEOUT;
    let request = RunnerControlRequest::Start(nodes.clone());
    let succeeded = loop {
        if let Some(succeeded) = send_to_runner(&selected.directory(), &request).await? {
            break succeeded;
        }
        if now() >= deadline || runner.has_exited()? {
            print_error(describe_runner_failure(&log_path(selected), log_start));
            return Ok(EXIT_FAILED);
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    };
    print_address_changes(selected, &nodes).await?;
    eprintln!("log: {}", log_path(selected).display());
    lan::startup_notice(selected, home).iter().for_each(|notice| eprintln!("{notice}"));
    print_next_commands(selected);
    Ok(if succeeded { 0 } else { EXIT_NOT_READY })
}

/// Describes why a background runner did not start, using the error and hints that it wrote to its log. The first
/// `start` bytes of the log are from earlier runs.
fn describe_runner_failure(log: &Path, start: u64) -> String {
    let bytes = std::fs::read(log).unwrap_or_default();
    let output = usize::try_from(start).ok().and_then(|start| bytes.get(start..)).unwrap_or_default();
    let output = format!("\n{}", String::from_utf8_lossy(output));
    match output.rsplit_once("\nerror: ") {
        Some((_, error)) => format!("the runner failed to start: {}", error.trim_end()),
        None => format!("the runner failed to start; hint: check {}", log.display()),
    }
}

fn print_error(message: impl Display) {
    eprintln!("{}", format_error(message));
}

/// Reports each started node whose configured address differs from the one recorded by the cluster.
async fn print_address_changes(selected: &SelectedCluster, started: &[NodeId]) -> Result<(), NodeRunnerError> {
    let mut moved = BTreeMap::new();
    for status in cluster_for(selected)?.status().await.into_iter().filter_map(|report| report.result.ok()) {
        for peer in status.peers.into_iter().filter(|peer| started.contains(&peer.node)) {
            let configured = selected.config.node(peer.node)?.http.to_string();
            moved.extend(
                peer.address.filter(|address| *address != configured).map(|address| (peer.node, (address, configured))),
            );
        }
    }
    for (node, (address, configured)) in moved {
        eprintln!("node {node} moved from {address} to {configured}; the cluster will update its address");
    }
    Ok(())
}

/// Prints the follow-up commands for nodes running in the background.
fn print_next_commands(selected: &SelectedCluster) {
    link_address::startup_notice(&selected.config).iter().for_each(|notice| eprintln!("{notice}"));
    eprintln!("next: client status      stop: cloud-node down");
}

pub fn down(arguments: &StopNodesArguments) -> Result<u8, NodeRunnerError> {
    let nodes = node_ids(&arguments.nodes);
    run_control_request(&arguments.paths, &RunnerControlRequest::Stop(nodes))
}

pub fn restart(arguments: &RestartNodesArguments) -> Result<u8, NodeRunnerError> {
    let nodes = node_ids(&arguments.nodes);
    if !arguments.yes
        && let Some(message) = quorum_error(&arguments.paths.select_cluster()?, nodes.as_deref())?
    {
        print_error(message);
        return Ok(EXIT_FAILED);
    }
    run_control_request(&arguments.paths, &RunnerControlRequest::Restart(nodes))
}

/// Returns an error message if restarting one of `nodes` would break quorum because another node is down.
fn quorum_error(selected: &SelectedCluster, nodes: Option<&[NodeId]>) -> Result<Option<String>, NodeRunnerError> {
    let all_nodes: Vec<NodeId> = selected.config.nodes.iter().map(|node| node.id).collect();
    let (cluster, runtime) = cluster_with_runtime(selected)?;
    runtime.block_on(async {
        for node in nodes.unwrap_or(&all_nodes) {
            // If the cluster is unreachable, a restart cannot make things worse.
            let Ok(remaining_voters) = cluster.remaining_voters(*node).await else { continue };
            if remaining_voters.is_degraded()
                && !remaining_voters.has_quorum()
                && cluster.ready_for_store(*node).await.is_ok()
            {
                return Ok(Some(format!(
                    "another node is down, so restarting node {node} would break quorum; hint: start the other node \
                     with `cloud-node up` first, or pass --yes to restart anyway"
                )));
            }
        }
        Ok(None)
    })
}

/// Sends a request to the runner for `directory` and prints its output. Returns whether the request succeeded, or
/// `None` if there is no runner.
async fn send_to_runner(directory: &Path, request: &RunnerControlRequest) -> Result<Option<bool>, NodeRunnerError> {
    let result = control_socket::send_request(directory, request, |line| eprintln!("{line}")).await;
    result.map_err(|source| NodeRunnerError::File { path: directory.to_owned(), source })
}

fn run_control_request(paths: &ClusterPathArguments, request: &RunnerControlRequest) -> Result<u8, NodeRunnerError> {
    let directory = paths.select_cluster()?.directory();
    runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        match send_to_runner(&directory, request).await? {
            Some(succeeded) => {
                if *request == RunnerControlRequest::Stop(None) {
                    control_socket::wait_for_exit(&directory).await;
                }
                Ok(if succeeded { 0 } else { EXIT_FAILED })
            }
            None if matches!(request, RunnerControlRequest::Stop(_)) => {
                eprintln!(
                    "No nodes started by `cloud-node up` are running.\nhint: to stop a node that runs in its own \
                     terminal, press Ctrl-C there"
                );
                Ok(0)
            }
            None => {
                print_error("no nodes started by `cloud-node up` are running; hint: run `cloud-node up` to start them");
                Ok(EXIT_FAILED)
            }
        }
    })
}

/// Creates a runtime and a client for the local nodes.
pub fn cluster_with_runtime(selected: &SelectedCluster) -> Result<(Cluster, runtime::Runtime), NodeRunnerError> {
    let runtime = runtime::Builder::new_current_thread().enable_all().build()?;
    let guard = runtime.enter();
    let cluster = cluster_for(selected)?;
    drop(guard);
    Ok((cluster, runtime))
}

/// Creates a client for the local nodes on the current runtime.
fn cluster_for(selected: &SelectedCluster) -> Result<Cluster, NodeRunnerError> {
    let credentials = ClientCredentials::load(&selected.config, None, None)?;
    let settings = ClientSettings::new(NodeAddress::from_config(&selected.config), rand::random());
    Ok(Cluster::new(ClientSettings { credentials, ..settings })?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runner_failure_includes_the_error_and_hint_of_this_run_only() {
        let directory = tempfile::tempdir().unwrap();
        let log = directory.path().join("nodes.log");
        let (earlier, current) = ("error: old\n", "error: disk is full\nhint: delete some files\n");
        std::fs::write(&log, format!("{earlier}{current}")).unwrap();
        let message = |start: usize| format_error(describe_runner_failure(&log, start as u64));
        assert_eq!(message(earlier.len()), "error: the runner failed to start: disk is full\nhint: delete some files");
        assert_eq!(
            message(earlier.len() + current.len()),
            format!("error: the runner failed to start\nhint: check {}", log.display())
        );
    }
}
