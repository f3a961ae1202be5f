//! `cloud-node up`, `down`, `restart` and `ready`: manage the nodes on this machine.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use clap::value_parser;
use futures::future::join_all;
use image_cloud_base::config::env::NODE_ID;
use image_cloud_base::config::secrets::{CertificateFault, SecretsError};
use image_cloud_base::id::NodeId;
use image_cloud_base::signals::StopSignals;
use image_cloud_base::time::now;
use image_cloud_base::units::parse::duration;
use image_cloud_client::observe::Overview;
use image_cloud_client::runner::control_socket::{self, Control, Request};
use image_cloud_client::runner::{BoundedFile, Chosen, Log, Plan, Runner, RunnerError};
use image_cloud_client::{AttemptError, ClientCredentials, ClientError, ClientSettings, Cluster, NodeAddress};
use image_cloud_node::admin::NodeError;
use image_cloud_node::daemon::home_addresses;
use tokio::runtime;
use tokio::sync::mpsc::channel;
use tokio::time::timeout;

use crate::lan::{self, HomeArgument, in_words};

/// Exit code when the request fails, fully or in part.
const FAILED: u8 = 1;
/// Exit code when the arguments are invalid for this machine or its configuration.
const USAGE: u8 = 2;
/// Exit code when a node is not ready.
const NOT_READY: u8 = 4;

/// Time allowed for a new background runner to respond on its control socket.
const RUNNER_START_TIMEOUT: Duration = Duration::from_secs(10);

/// Paths that select the cluster.
#[derive(Clone, Debug, clap::Args)]
pub struct PlaceArguments {
    /// Configuration file [default: config/cluster.toml, then ./cluster.toml]
    #[arg(long, env = "CLOUD_CONFIG", value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Data directory for logs and secrets [default: data]
    #[arg(long, env = "CLOUD_DATA", value_name = "DIR")]
    pub data: Option<PathBuf>,
}

#[derive(Clone, Debug, clap::Args)]
#[command(before_help = "\
Examples:
  cloud-node up                     the nodes of config/cluster.toml
  cloud-node up -n 5                a new cluster of five nodes
  cloud-node up --detach            in the background; cloud-node down ends it
  cloud-node up --home              also for the other computers of a home
  cloud-node up --nodes 2,3         two of them

Their lines stand in one log, each with its node; in the background that is data/run/nodes.log. A node that dies is started again, unless it \
stopped as told, cannot work as configured, or was removed from the cluster; one that dies five times before it was ready is left alone. \
Ctrl-C stops all of them.")]
pub struct UpArguments {
    /// Number of nodes to run on this machine, starting at 127.0.0.1:8001
    #[arg(short = 'n', long = "count", value_name = "N", value_parser = value_parser!(u16).range(1..=31))]
    count: Option<u16>,
    /// Start only these nodes, e.g. 1,3
    #[arg(long, value_name = "NODES", value_delimiter = ',', default_value = "all")]
    nodes: Vec<Which>,
    /// Do not restart nodes that crash
    #[arg(long)]
    no_auto_restart: bool,
    /// Run the nodes in the background and return when they are ready
    #[arg(short, long)]
    detach: bool,
    #[arg(long, hide = true)]
    in_background: bool,
    #[command(flatten)]
    home: HomeArgument,
    #[command(flatten)]
    place: PlaceArguments,
}

#[derive(Clone, Debug, clap::Args)]
#[command(before_help = "\
Examples:
  cloud-node down         all nodes that `cloud-node up` started here
  cloud-node down 2       node 2; the others run on

They hand over, finish their jobs and stop. Their data stays.")]
pub struct DownArguments {
    /// Node IDs, or `all`
    #[arg(value_name = "NODES", value_delimiter = ',', default_value = "all")]
    nodes: Vec<Which>,
    #[command(flatten)]
    place: PlaceArguments,
}

#[derive(Clone, Debug, clap::Args)]
#[command(before_help = "\
Examples:
  cloud-node restart 2
  cloud-node restart all      one after the other, for a new release

The next node is stopped when the one before is ready again, so no request is left without an answer.")]
pub struct RestartArguments {
    /// Node IDs, or `all`
    #[arg(value_name = "NODES", value_delimiter = ',', required = true)]
    nodes: Vec<Which>,
    /// Restart even if another node is down and the cluster temporarily cannot accept writes
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    place: PlaceArguments,
}

#[derive(Clone, Debug, clap::Args)]
#[command(before_help = "\
Examples:
  cloud-node ready 1                    for health checks: exit code 0, or 4
  cloud-node ready                      a line for each node
  cloud-node ready 1 --secrets node-1   for a node with a bundle

A node is ready when it takes requests.")]
pub struct ReadyArguments {
    /// Node ID, or `all`
    #[arg(default_value = "all")]
    node: Which,
    /// Maximum time to wait for readiness
    #[arg(short, long, value_name = "TIME", value_parser = duration)]
    wait: Option<Duration>,
    /// Secrets bundle that the node was started with
    #[arg(long, env = "CLOUD_SECRETS", value_name = "DIR")]
    secrets: Option<PathBuf>,
    #[command(flatten)]
    place: PlaceArguments,
}

const READY_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// One node or all nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Which {
    All,
    Node(NodeId),
}

impl FromStr for Which {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "all" => Ok(Which::All),
            _ => text.parse().map(Which::Node).map_err(|error: String| format!("{error}, or \"all\"")),
        }
    }
}

/// Returns the selected node IDs, or `None` if `all` is among the selectors.
fn node_ids(nodes: &[Which]) -> Option<Vec<NodeId>> {
    nodes.iter().map(|which| if let Which::Node(node) = which { Some(*node) } else { None }).collect()
}

impl PlaceArguments {
    pub fn chosen(&self) -> Result<Chosen, RunnerError> {
        Chosen::load(self.config.as_deref(), self.data.as_deref())
    }

    /// Like [`PlaceArguments::chosen`], for commands that administer a node's files.
    pub fn chosen_for_node(&self) -> Result<Chosen, NodeError> {
        self.chosen().map_err(|error| match error {
            RunnerError::Config(error) => NodeError::Config(error),
            error => NodeError::System(error.to_string()),
        })
    }
}

pub fn up(arguments: &UpArguments) -> Result<u8, RunnerError> {
    let UpArguments { count, nodes, place, .. } = arguments;
    let chosen = match count {
        Some(count) => Chosen::with_nodes(place.config.as_deref(), place.data.as_deref(), *count)?,
        None => place.chosen()?,
    };
    let nodes = node_ids(nodes).unwrap_or_else(|| chosen.config.nodes.iter().map(|node| node.id).collect());
    for node in &nodes {
        chosen.config.node(*node)?;
    }
    let home = match arguments.home.home.as_ref().map(|named| home_addresses(&chosen.config, named)).transpose() {
        Ok(home) => home,
        Err(error) => {
            eprintln!("cloud-node: {error}");
            return Ok(if error.is_usage() { USAGE } else { FAILED });
        }
    };
    runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        if arguments.in_background {
            return run_in_background(arguments, chosen).await;
        }
        // If a runner already exists, delegate to it.
        if let Some(is_done) = ask_runner(&chosen.directory(), &Request::Start(nodes.clone())).await? {
            if let Some(home) = &home {
                if !lan::is_served(&chosen, home) {
                    eprintln!(
                        "these nodes do not serve {}: stop them with `cloud-node down`, then start them with --home",
                        in_words(home)
                    );
                    return Ok(FAILED);
                }
                lan::advice(&chosen, Some(home)).iter().for_each(|advice| eprintln!("{advice}"));
            }
            print_next_commands();
            return Ok(if is_done { 0 } else { NOT_READY });
        }
        let home = home.as_deref();
        match arguments.detach {
            true => detach(arguments, &chosen, nodes, home).await,
            false => run(arguments, chosen, nodes, home).await,
        }
    })
}

fn runner(arguments: &UpArguments, chosen: &Chosen, log: Log) -> Result<Arc<Runner>, RunnerError> {
    let (program, file, data) = (std::env::current_exe()?, chosen.file.clone(), arguments.place.data.clone());
    let home = arguments.home.flag();
    let command = move |node: NodeId| {
        let mut command = Command::new(&program);
        command.arg(node.to_string()).arg("--with-parent");
        command.args(file.iter().flat_map(|file| [Path::new("--config"), file]));
        command.args(data.iter().flat_map(|data| [Path::new("--data"), data]));
        command.args(&home);
        // Nodes take their addresses from the configuration and their ID from the arguments, so they must not inherit
        // these variables.
        command.env_remove("CLOUD_LISTEN").env_remove("CLOUD_PEER_LISTEN").env_remove(NODE_ID);
        command
    };
    let config = chosen.config.clone();
    let restarts = !arguments.no_auto_restart;
    Ok(Arc::new(Runner::new(Plan { config, command: Box::new(command), restarts, log })?))
}

/// Builds a runner once the system clock is set. A machine without an RTC battery boots in 1970, before any certificate
/// is valid.
async fn runner_when_clock_is_set(
    arguments: &UpArguments,
    chosen: &Chosen,
    log: &Log,
) -> Result<Arc<Runner>, RunnerError> {
    let mut has_warned = false;
    loop {
        match runner(arguments, chosen, log.clone()) {
            Err(RunnerError::Secrets(
                error @ SecretsError::Certificate { fault: CertificateFault::NotYetValid, .. },
            )) => {
                if !std::mem::replace(&mut has_warned, true) {
                    log.say(&format!("waits until the clock of this machine is set: {error}"));
                }
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
            result => return result,
        }
    }
}

/// Runs the nodes until they are stopped, logging to the terminal.
async fn run(
    arguments: &UpArguments,
    chosen: Chosen,
    nodes: Vec<NodeId>,
    home: Option<&[IpAddr]>,
) -> Result<u8, RunnerError> {
    let log = Log::to(std::io::stderr())?;
    let runner = runner_when_clock_is_set(arguments, &chosen, &log).await?;
    let starting = async {
        let (say, mut lines) = channel::<String>(64);
        let printing = async {
            while let Some(line) = lines.recv().await {
                log.say(&line);
            }
        };
        let starting = async {
            let is_success = runner.start(&nodes, &say).await;
            drop(say);
            is_success
        };
        let (is_success, ()) = tokio::join!(starting, printing);
        if is_success {
            lan::advice(&chosen, home).iter().flat_map(|advice| advice.lines()).for_each(|line| log.say(line));
            log.say("`client status` shows the cluster; Ctrl-C stops the nodes");
        }
        std::future::pending().await
    };
    tokio::select! {
        code = watch(&runner, &chosen) => code,
        never = starting => never,
    }
}

/// Supervises the nodes until all have exited or a signal stops them.
async fn watch(runner: &Arc<Runner>, chosen: &Chosen) -> Result<u8, RunnerError> {
    let Some(control) = Control::open(&chosen.directory())? else {
        eprintln!("cloud-node: another runner has begun in {}: ask it once more", chosen.directory().display());
        return Ok(FAILED);
    };
    let mut signals = StopSignals::listen()?;
    let watching = runner.watch();
    tokio::pin!(watching);
    let is_success = tokio::select! {
        is_success = &mut watching => is_success,
        () = control.serve(runner.clone()) => true,
        _ = signals.next() => {
            let (say, _lines) = channel::<String>(64);
            tokio::select! {
                _ = async { tokio::join!(runner.stop(None, &say), &mut watching) } => true,
                // The first signal stops the nodes gracefully. A second one drops the runner, which kills them.
                _ = signals.next() => true,
            }
        }
    };
    // Each in-flight control request holds a reference to the runner. Allow one second for them to complete.
    let end = now() + Duration::from_secs(1);
    while Arc::strong_count(runner) > 1 && now() < end {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    Ok(if is_success { 0 } else { FAILED })
}

/// Runs as a daemon, controlled through the socket.
async fn run_in_background(arguments: &UpArguments, chosen: Chosen) -> Result<u8, RunnerError> {
    // Start a new session so that the runner outlives the parent shell.
    rustix::process::setsid().map_err(std::io::Error::from)?;
    let log = Log::to(BoundedFile::open(&log_path(&chosen)).map_err(|source| log_error(&chosen, source))?)?;
    watch(&runner_when_clock_is_set(arguments, &chosen, &log).await?, &chosen).await
}

fn log_path(chosen: &Chosen) -> PathBuf {
    chosen.directory().join("nodes.log")
}

fn log_error(chosen: &Chosen, source: std::io::Error) -> RunnerError {
    RunnerError::File { path: log_path(chosen), source }
}

/// Spawns a background runner and asks it to start the nodes.
async fn detach(
    arguments: &UpArguments,
    chosen: &Chosen,
    nodes: Vec<NodeId>,
    home: Option<&[IpAddr]>,
) -> Result<u8, RunnerError> {
    image_cloud_base::fs::create_directory(&chosen.directory()).map_err(|source| log_error(chosen, source))?;
    let log =
        File::options().create(true).append(true).open(log_path(chosen)).map_err(|source| log_error(chosen, source))?;
    let mut command = Command::new(std::env::current_exe()?);
    command.args(["up", "--in-background"]).stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
    command.args(arguments.no_auto_restart.then_some("--no-auto-restart")).args(arguments.home.flag());
    command.args(chosen.file.iter().flat_map(|file| [Path::new("--config"), file]));
    command.args(arguments.place.data.iter().flat_map(|data| [Path::new("--data"), data]));
    // Wait for the clock here so that the message appears on the terminal, not only in the log.
    drop(runner_when_clock_is_set(arguments, chosen, &Log::to(std::io::stderr())?).await?);
    let mut runner = command.spawn()?;
    let end = now() + RUNNER_START_TIMEOUT;
    let request = Request::Start(nodes.clone());
    let is_done = loop {
        if let Some(is_done) = ask_runner(&chosen.directory(), &request).await? {
            break is_done;
        }
        if now() >= end || runner.try_wait()?.is_some() {
            let text = std::fs::read_to_string(log_path(chosen)).unwrap_or_default();
            eprintln!("cloud-node: the runner has not begun: {}", text.lines().last().unwrap_or_default());
            return Ok(FAILED);
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    };
    print_moves(chosen, &nodes).await?;
    eprintln!("log: {}", log_path(chosen).display());
    lan::advice(chosen, home).iter().for_each(|advice| eprintln!("{advice}"));
    print_next_commands();
    Ok(if is_done { 0 } else { NOT_READY })
}

/// Reports each started node whose configured address differs from the one recorded by the cluster.
async fn print_moves(chosen: &Chosen, started: &[NodeId]) -> Result<(), RunnerError> {
    let mut moved = BTreeMap::new();
    for status in cluster_for(chosen)?.status().await.into_iter().filter_map(|report| report.result.ok()) {
        for peer in status.peers.into_iter().filter(|peer| started.contains(&peer.node)) {
            let here = chosen.config.node(peer.node)?.http.to_string();
            moved.extend(peer.address.filter(|address| *address != here).map(|address| (peer.node, (address, here))));
        }
    }
    for (node, (address, here)) in moved {
        eprintln!("node {node} has moved: the members look for it at {address}, and learn that it is at {here} now");
    }
    Ok(())
}

/// Prints the follow-up commands for nodes running in the background.
fn print_next_commands() {
    eprintln!("next: client status      stop: cloud-node down");
}

pub fn down(arguments: &DownArguments) -> Result<u8, RunnerError> {
    let nodes = node_ids(&arguments.nodes);
    ask(&arguments.place, &Request::Stop(nodes), 0)
}

pub fn restart(arguments: &RestartArguments) -> Result<u8, RunnerError> {
    let nodes = node_ids(&arguments.nodes);
    if !arguments.yes
        && let Some(why) = majority_warning(&arguments.place.chosen()?, nodes.as_deref())?
    {
        eprintln!("{why}");
        return Ok(FAILED);
    }
    ask(&arguments.place, &Request::Restart(nodes), FAILED)
}

/// Returns a warning if restarting one of `nodes` would break quorum because another node is down.
fn majority_warning(chosen: &Chosen, nodes: Option<&[NodeId]>) -> Result<Option<String>, RunnerError> {
    let all: Vec<NodeId> = chosen.config.nodes.iter().map(|node| node.id).collect();
    let (cluster, runtime) = cluster_with_runtime(chosen)?;
    runtime.block_on(async {
        for node in nodes.unwrap_or(&all) {
            // If the cluster is unreachable, a restart cannot make things worse.
            let Ok(left) = cluster.voters_left_without(*node).await else { continue };
            if left.are_incomplete() && !left.are_enough() && cluster.ready_for_store(*node).await.is_ok() {
                return Ok(Some(format!(
                    "another node is away, and without node {node} there is no majority: start it first with `cloud-node up`; to restart all \
                     the same, add --yes"
                )));
            }
        }
        Ok(None)
    })
}

/// Sends a request to the runner for `directory` and prints its output. Returns whether the request succeeded, or
/// `None` if there is no runner.
async fn ask_runner(directory: &Path, request: &Request) -> Result<Option<bool>, RunnerError> {
    let asked = control_socket::ask(directory, request, |line| eprintln!("{line}")).await;
    asked.map_err(|source| RunnerError::File { path: directory.to_owned(), source })
}

fn ask(place: &PlaceArguments, request: &Request, without_runner: u8) -> Result<u8, RunnerError> {
    let directory = place.chosen()?.directory();
    runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        match ask_runner(&directory, request).await? {
            Some(is_done) => {
                if *request == Request::Stop(None) {
                    control_socket::ended(&directory).await;
                }
                Ok(if is_done { 0 } else { FAILED })
            }
            None => {
                eprintln!("no node runs here that `cloud-node up` started: that starts them; one in a terminal of its own ends with Ctrl-C");
                Ok(without_runner)
            }
        }
    })
}

/// Creates a runtime and a client for the local nodes.
fn cluster_with_runtime(chosen: &Chosen) -> Result<(Cluster, runtime::Runtime), RunnerError> {
    let runtime = runtime::Builder::new_current_thread().enable_all().build()?;
    let entered = runtime.enter();
    let cluster = cluster_for(chosen)?;
    drop(entered);
    Ok((cluster, runtime))
}

/// Creates a client for the local nodes on the current runtime.
fn cluster_for(chosen: &Chosen) -> Result<Cluster, RunnerError> {
    let credentials = ClientCredentials::found(&chosen.config, None, None)?;
    let settings = ClientSettings::new(NodeAddress::configured(&chosen.config), rand::random());
    Ok(Cluster::new(ClientSettings { credentials, ..settings })?)
}

pub fn ready(arguments: &ReadyArguments) -> Result<u8, RunnerError> {
    let mut chosen = arguments.place.chosen()?;
    chosen.config.secrets = arguments.secrets.clone().or(chosen.config.secrets);
    let config = &chosen.config;
    let nodes = match arguments.node {
        Which::Node(node) => vec![config.node(node)?.id],
        Which::All => config.nodes.iter().map(|node| node.id).collect(),
    };
    let (cluster, runtime) = cluster_with_runtime(&chosen)?;
    runtime.block_on(async {
        let mut processes = BTreeMap::new();
        let note = |line: &str| {
            let words = line.trim_start_matches("node ").split_once("  ");
            processes.extend(words.and_then(|(node, state)| Some((node.parse::<NodeId>().ok()?, state.to_owned()))));
        };
        let end = now() + arguments.wait.unwrap_or_default();
        while now() < end
            && join_all(nodes.iter().map(|node| cluster.ready_for_store(*node))).await.iter().any(Result::is_err)
        {
            tokio::time::sleep(READY_POLL_INTERVAL).await;
        }
        // Best effort: without a runner, there is no process state to show.
        let _ = timeout(Duration::from_secs(1), control_socket::ask(&chosen.directory(), &Request::Status, note)).await;
        let (mut missing, mut is_one_unreachable) = (Vec::new(), false);
        for node in nodes {
            let state = match (cluster.ready_for_store(node).await, processes.get(&node)) {
                (Ok(()), Some(process)) if process.starts_with("ready") => process.clone(),
                (Ok(()), _) => "ready".to_owned(),
                (Err(error), process) => {
                    missing.push(node);
                    is_one_unreachable |=
                        matches!(error, ClientError::Exchange { source: AttemptError::Connection(_), .. });
                    // Ignore the runner's "ready": it describes only the process, and the node itself is not ready.
                    let process = process.filter(|process| !process.starts_with("ready"));
                    process.cloned().unwrap_or_else(|| match error {
                        ClientError::Exchange { source, .. } => format!("not ready: {source}"),
                        error => format!("not ready: {error}"),
                    })
                }
            };
            // Ignore a broken pipe.
            let _ = writeln!(std::io::stdout(), "node {node}  {state}");
        }
        if missing.is_empty() {
            return Ok(0);
        }
        // Only a coordinator can admit nodes, so there is nothing to suggest without one.
        let overview = Some(Overview::of(&cluster.status().await)).filter(|overview| overview.coordinator.is_some());
        let advice = missing.into_iter().filter_map(|node| overview.as_ref()?.advice_for(node));
        advice.for_each(|advice| eprintln!("{advice}"));
        // `cloud-node up` does not start nodes that use a secrets bundle.
        if is_one_unreachable && config.secrets.is_none() {
            eprintln!("`cloud-node up` starts the nodes");
        }
        Ok(NOT_READY)
    })
}
