//! Run setup: prepares the images, the run directory, a cluster with a coordinator and, for `--op share`, the users.
//!
//! The cluster is either the demo's *own*, whose nodes it starts as child processes, or an *attached* one that is
//! already running (`--attach`).

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use image_cloud_base::cli::print_warning;
use image_cloud_base::output::print_result;
use image_cloud_base::platform::process::{cpu_quota, raise_open_file_limit};
use image_cloud_base::time::{now, unix_millis};
use image_cloud_client::api::NodeAddress;
use image_cloud_client::{ClientSettings, Cluster};
use image_cloud_protocol::event::NodeEvent;
use image_cloud_protocol::problem_details::ProblemCode;
use image_cloud_protocol::state_sync::SimulateFailureRequest;
use image_cloud_protocol::status::NodeState;
use image_cloud_protocol::time::MonotonicTime;
use image_cloud_web::dashboard::DashboardServer;
use image_cloud_web::dashboard::request_stats::SharedRequestStats;

pub(crate) use super::setup_error::SetupError;
use crate::cluster::event_log::EventLog;
use crate::cluster::link_emulator::EmulatedLink;
use crate::cluster::local_cluster::{
    LocalCluster, LocalClusterError, LocalClusterSettings, NodeLogEcho, SharedLocalCluster,
};
use crate::cluster::observer::{DemoClusterObserver, PolledClusterState};
use crate::console::progress::{ProgressBarVisibility, ProgressDisplay};
use crate::format::format_count;
use crate::load::generator_limits::{self, CONNECTIONS_PER_REQUEST};
use crate::load::host_info::{HostMachineSpecs, host_info};
use crate::load::input_images::InputImage;
use crate::load::share_workload::ShareWorkload;
use crate::load::share_workload::plan::ShareWorkloadPlan;
use crate::record::manifest::RunManifest;
use crate::record::settings::{LoadTestSettings, RunConditions};
use crate::record::{earlier_run, run_directory};
use crate::render::text;
use crate::run::arguments::DemoArguments;
use crate::run::describe::describe_run;
use crate::run::resolve::own_nodes::OwnNodes;
use crate::run::resolve::{ClusterTarget, RunPlan};
use crate::run::scenario_driver::POLL_INTERVAL;
use crate::run::setup_images::load_or_generate_images;
use crate::run::{dashboard, node_conditions};

/// Leaves time for a TLS handshake on a slow link.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a run waits for an attached cluster's coordinator before it starts anyway, since jobs do not need one. A
/// node stays Recovering for two seconds at most, so this is enough for a cluster that has just started.
const COORDINATOR_GRACE_PERIOD: Duration = Duration::from_secs(3);
/// How long [`wait_for_all_nodes`] waits before it tells the user why.
const WAIT_NOTICE_DELAY: Duration = Duration::from_secs(2);

/// The state of a run that is ready to start its load.
pub(crate) struct PreparedLoadTest {
    pub plan: RunPlan,
    /// Run settings, for the report.
    pub run: LoadTestSettings,
    /// The conditions of the experiment, for the report.
    pub conditions: RunConditions,
    /// Maximum number of requests in flight.
    pub max_in_flight: u32,
    pub host: HostMachineSpecs,
    /// Output directory.
    pub directory: PathBuf,
    /// The images to send.
    pub images: Vec<InputImage>,
    /// Notes for the report.
    pub notes: Vec<String>,
    /// The progress bar and status lines.
    pub progress: ProgressDisplay,
    /// Client for sending requests.
    pub cluster: Cluster,
    /// A separate client that sends the load, and the emulated links through which it reaches the nodes. It exists only
    /// if the run has such links or a `--timeout`. Commands to the nodes always use `cluster`.
    pub behind_links: Option<(Cluster, Vec<EmulatedLink>)>,
    /// Tracks node states.
    pub observer: Arc<DemoClusterObserver>,
    /// The users and their images, with `--op share`.
    pub share: Option<Arc<ShareWorkload>>,
    /// Response statistics for the live page.
    pub live_stats: SharedRequestStats,
    /// The live page, served until dropped.
    pub page: Option<DashboardServer>,
    /// The demo's local nodes, stopped on drop. `None` for an attached cluster.
    pub own: Option<SharedLocalCluster>,
}

pub(crate) const NO_TOKEN: &str = "the cluster requires the admin token; hint: run `client join` with a code from \
                                   `cloud-node code`, or pass --admin-token-file";

/// Prepares a run, and returns it with its manifest, which still lacks the measurements. Dropping the future stops
/// everything it has started.
pub(crate) async fn prepare_run(plan: RunPlan) -> Result<(PreparedLoadTest, RunManifest)> {
    let (mut prepared, mut manifest) = start_and_connect(plan).await?;
    wait_until_ready(&mut prepared).await?;
    if prepared.own.is_none() {
        // The settings of attached nodes are known only now that the nodes have responded.
        let warnings = node_conditions::record(&mut manifest, &prepared.plan, &prepared.observer);
        prepared.run = manifest.run.clone();
        prepared.conditions = manifest.conditions.clone();
        for warning in &warnings {
            print_warning(warning);
        }
        print_result(&text::render_manifest_header(&manifest));
    }
    if prepared.plan.arguments.op.is_sharing() {
        prepared.share = Some(Arc::new(register_users(&prepared).await?));
    }
    Ok((prepared, manifest))
}

/// Loads the images, starts or finds the nodes, and creates their clients. The nodes may not be ready yet.
async fn start_and_connect(plan: RunPlan) -> Result<(PreparedLoadTest, RunManifest)> {
    let arguments = &plan.arguments;
    let run_id = run_directory::run_id(unix_millis(), std::process::id());
    let host = host_info();
    let echo = if std::env::var_os("RUST_LOG").is_some() { NodeLogEcho::On } else { NodeLogEcho::Off };
    let progress = progress_display(arguments, echo);
    let live_stats = SharedRequestStats::default();
    let open_file_limit = raise_open_file_limit();
    // Measuring the system's timers blocks briefly, so do it before the load.
    image_cloud_base::timer::calibrate();

    let (images, mut notes) = load_or_generate_images(&plan).await?;
    notes.extend(plan.own_nodes.as_ref().and_then(|own| own.election_note.clone()));
    for note in &notes {
        progress.println(note);
    }
    let directory = run_directory::create(arguments.out.as_deref(), &run_id)?;

    let TargetNodes { local_cluster, client_settings } = start_or_find_nodes(&plan, &run_id, &directory, echo).await?;
    check_down_leaves_a_node(arguments, client_settings.nodes.len())?;

    let node_urls = client_settings.nodes.iter().map(|node| node.url.clone()).collect();
    let mut manifest = describe_run(&plan, run_id, host.clone(), node_urls, &images);
    manifest.processors.quota_cores = cpu_quota().map(|quota| quota.cores);
    for warning in &manifest.warnings {
        print_warning(warning);
        notes.push(warning.clone());
    }
    if local_cluster.is_some() {
        print_result(&text::render_manifest_header(&manifest));
    }

    // Connect the clients, the observer and the live page.
    let max_in_flight = max_in_flight(arguments, manifest.run.nodes, open_file_limit);
    let upload_limit = (max_in_flight * CONNECTIONS_PER_REQUEST) as usize;
    let load_settings = ClientSettings { upload_limit, ..client_settings.clone() };
    let cluster = connect(load_settings.clone(), arguments)?;
    let load_client = connect_load_client(load_settings, arguments)?;
    let observer = Arc::new(DemoClusterObserver::new(client_settings.clone()).context("cannot set up the client")?);
    let page = if arguments.no_page {
        None
    } else {
        dashboard::open(client_settings, &live_stats, local_cluster.as_ref(), &observer, &progress)
    };

    let prepared = PreparedLoadTest {
        plan,
        run: manifest.run.clone(),
        conditions: manifest.conditions.clone(),
        max_in_flight,
        host,
        directory,
        images,
        notes,
        progress,
        cluster,
        behind_links: load_client,
        observer,
        share: None,
        live_stats,
        page,
        own: local_cluster,
    };
    Ok((prepared, manifest))
}

fn progress_display(arguments: &DemoArguments, echo: NodeLogEcho) -> ProgressDisplay {
    let bar = if echo == NodeLogEcho::On { ProgressBarVisibility::Hidden } else { arguments.progress_bar() };
    match arguments.duration {
        Some(duration) => ProgressDisplay::timed(duration, bar),
        None => ProgressDisplay::new(arguments.total(), bar),
    }
}

/// The nodes that a run sends its load to.
struct TargetNodes {
    /// `None` for an attached cluster.
    local_cluster: Option<SharedLocalCluster>,
    /// The addresses and credentials with which a client reaches the nodes.
    client_settings: ClientSettings,
}

async fn start_or_find_nodes(plan: &RunPlan, run_id: &str, directory: &Path, echo: NodeLogEcho) -> Result<TargetNodes> {
    if let ClusterTarget::Attached { addresses } = &plan.target {
        let client_settings = discover_nodes(addresses, plan).await?;
        return Ok(TargetNodes { local_cluster: None, client_settings });
    }
    let own = plan.own_nodes.as_ref().context("the run has no nodes to start")?;
    start_own_nodes(own, plan.seed, run_id, directory, echo)
}

fn start_own_nodes(
    own: &OwnNodes,
    seed: u64,
    run_id: &str,
    directory: &Path,
    echo: NodeLogEcho,
) -> Result<TargetNodes> {
    let nodes = own.jobs.len() as u16;
    earlier_run::rotate_logs(directory, nodes).context("cannot rename the old node logs in --out")?;
    let cluster_settings = LocalClusterSettings {
        nodes,
        // This is only a default, which each node's entry in `own.jobs` overrides.
        workers: own.jobs.first().map_or(1, |jobs| jobs.workers),
        failures: own.settings.failures.clone(),
        seed,
        run_id: run_id.to_owned(),
        logs: directory.to_owned(),
        echo,
    };
    let local_cluster = LocalCluster::start_configured(&cluster_settings, &own.jobs, own.settings.clone())
        .map_err(|error| SetupError::Unavailable(error.to_string()))?;
    let client_settings = local_cluster.client_settings(seed);
    Ok(TargetNodes { local_cluster: Some(SharedLocalCluster::from(local_cluster)), client_settings })
}

fn check_down_leaves_a_node(arguments: &DemoArguments, node_count: usize) -> Result<(), SetupError> {
    if let Some(down) = arguments.down
        && usize::from(down) >= node_count
    {
        let nodes = format_count(node_count as u64, "node");
        let message = format!("--down {down} leaves no node running in a cluster of {nodes}; hint: lower --down");
        return Err(SetupError::Usage(message));
    }
    Ok(())
}

/// Returns the limit on requests in flight. With `--rate`, it depends on `open_file_limit`.
fn max_in_flight(arguments: &DemoArguments, nodes: usize, open_file_limit: u64) -> u32 {
    if arguments.rate.is_none() {
        return arguments.concurrent_requests();
    }
    let usable_files = open_file_limit / u64::from(arguments.sockets_per_connection());
    generator_limits::open_loop_in_flight(arguments.clients, nodes, usable_files)
}

fn connect(settings: ClientSettings, arguments: &DemoArguments) -> Result<Cluster> {
    let cluster = Cluster::new(settings).context("cannot set up the client")?;
    Ok(cluster.with_placement(arguments.placement))
}

/// Creates a separate client for the load if the run has emulated links or a `--timeout`, which must not affect
/// commands.
fn connect_load_client(
    mut settings: ClientSettings,
    arguments: &DemoArguments,
) -> Result<Option<(Cluster, Vec<EmulatedLink>)>> {
    let links = emulate_links(arguments, &mut settings.nodes).context("cannot emulate the network links")?;
    if links.is_empty() && arguments.timeout.is_none() {
        return Ok(None);
    }
    if let Some(timeout) = arguments.timeout {
        settings.request_deadline = timeout;
    }
    let cluster = connect(settings, arguments)?;
    Ok(Some((cluster, links)))
}

/// Starts the links that the flags ask for, and replaces each local node's address with that of its link.
fn emulate_links(arguments: &DemoArguments, nodes: &mut [NodeAddress]) -> Result<Vec<EmulatedLink>> {
    let mut links = Vec::new();
    for (index, node) in nodes.iter_mut().enumerate() {
        // Either all nodes have an emulated link or none has.
        let Some(shape) = arguments.link(index) else { break };
        let link = EmulatedLink::start(node.url.trim_start_matches("http://").parse()?, shape)?;
        node.url = format!("http://{}", link.address);
        links.push(link);
    }
    Ok(links)
}

/// Returns the settings for all members of the attached cluster, including those that are down, so that the user needs
/// to specify only one.
pub(crate) async fn discover_nodes(addresses: &[String], plan: &RunPlan) -> Result<ClientSettings> {
    let mut nodes = Vec::new();
    for (index, address) in addresses.iter().enumerate() {
        let is_duplicate = addresses[..index].contains(address);
        if !is_duplicate {
            nodes.push(address.parse()?);
        }
    }
    let credentials = plan.credentials.clone();
    let mut settings = ClientSettings { credentials, ..ClientSettings::new(nodes, plan.seed) };
    let cluster = Cluster::new(ClientSettings { query_timeout: DISCOVERY_TIMEOUT, ..settings.clone() });
    let cluster = cluster.context("cannot set up the client")?;

    let reports = cluster.status().await;
    if reports.iter().all(|report| report.result.is_err())
        && let Some(rejection) = cluster.non_retryable_error()
    {
        let text = match rejection.problem_code() {
            Some(ProblemCode::Unauthorized) => NO_TOKEN.to_owned(),
            _ => rejection.to_string(),
        };
        return Err(SetupError::Unavailable(text).into());
    }

    // Fill in the IDs of the given nodes, and add the other members.
    for report in reports {
        match settings.nodes.iter_mut().find(|node| node.url == report.address) {
            Some(known) => known.node = known.node.or(report.node),
            None => settings.nodes.push(NodeAddress { node: report.node, ..report.address.parse()? }),
        }
    }
    Ok(settings)
}

/// Waits until every node is Active and a coordinator is confirmed. For an attached cluster, one Active node is enough,
/// unless `--down` sets the number of failed nodes.
async fn wait_until_ready(prepared: &mut PreparedLoadTest) -> Result<()> {
    let PreparedLoadTest { plan, run, progress, observer, own, .. } = prepared;
    if own.is_none() && plan.arguments.down.is_some() {
        return wait_for_all_nodes(observer, run, progress).await;
    }
    let start_unix_ms = observer.now_ms();
    let goal = if own.is_some() { "start and elect a coordinator" } else { "respond" };
    progress.println(&format!("waiting for {} to {goal}", format_count(run.nodes as u64, "node")));
    let required_nodes = if own.is_some() { run.nodes } else { 1 };
    let grace_ends_at = if own.is_some() { None } else { Some(now() + COORDINATOR_GRACE_PERIOD) };

    // The first closure says when to stop waiting. The second prints new events, and fails if a local node has exited.
    let settled = observer.wait_until(
        |state| is_ready(state, required_nodes, grace_ends_at),
        |events| {
            print_events_since(start_unix_ms, events, progress);
            match own.as_ref() {
                Some(local_cluster) => local_cluster.lock().check(),
                None => Ok(()),
            }
        },
    );
    settled.await.map_err(|error| not_ready_error(&error, prepared))?;
    Ok(())
}

fn not_ready_error(error: &LocalClusterError, prepared: &PreparedLoadTest) -> SetupError {
    let PreparedLoadTest { directory, own, .. } = prepared;
    let hint = match error {
        LocalClusterError::NotReady(_) if own.is_some() => {
            format!("; hint: check the node logs in {}", directory.display())
        }
        LocalClusterError::NotReady(_) => {
            "; hint: start them with `cloud-node up`, or run `demo`, which starts its own".to_owned()
        }
        _ => String::new(),
    };
    SetupError::Unavailable(format!("{error}{hint}"))
}

/// Returns whether the load can start. After `grace_ends_at`, one Active node is enough, even without a coordinator.
fn is_ready(state: &PolledClusterState, required_nodes: usize, grace_ends_at: Option<MonotonicTime>) -> bool {
    if state.is_settled(required_nodes) {
        return true;
    }
    let accepts_jobs = state.nodes.values().any(|node_state| *node_state == Some(NodeState::Active));
    accepts_jobs && grace_ends_at.is_some_and(|time| now() >= time)
}

/// Prints the events of the setup. `events` is sorted by time, and may begin with events from before this run.
fn print_events_since(start_unix_ms: u64, events: &[NodeEvent], progress: &ProgressDisplay) {
    let first_new = events.partition_point(|event| event.at_unix_ms < start_unix_ms);
    let mut log = EventLog::default();
    log.add_events(&events[first_new..]);

    // The log holds lines back until they are due. Take all of them now. A load start in the far future makes
    // the log show them as preceding the load.
    let due_until_ms = u64::MAX;
    let load_start_ms = u64::MAX;
    for line in log.take_due_lines(due_until_ms, load_start_ms) {
        progress.println(&line);
    }
}

/// Waits until all nodes of an attached cluster are Active. A run that was interrupted may have left some failed.
pub(super) async fn wait_for_all_nodes(
    observer: &DemoClusterObserver,
    run: &LoadTestSettings,
    progress: &ProgressDisplay,
) -> Result<()> {
    let nodes = run.nodes;
    // Allow for the longest possible simulated failure, plus the time to reconnect to the node.
    let deadline = now() + SimulateFailureRequest::MAX_DURATION + DISCOVERY_TIMEOUT;
    let notice_at = now() + WAIT_NOTICE_DELAY;
    let mut has_printed_notice = false;
    loop {
        observer.poll().await;
        let snapshot = observer.snapshot();
        if snapshot.is_settled(nodes) {
            return Ok(());
        }
        let active = snapshot.nodes.values().filter(|state| **state == Some(NodeState::Active)).count();
        let status = format!("--down needs all nodes and a coordinator, but {active} of {nodes} nodes are Active");
        if now() >= deadline {
            return Err(SetupError::unavailable_at(&status, &run.attached).into());
        }
        if !has_printed_notice && now() >= notice_at {
            has_printed_notice = true;
            progress.println(&format!("{status}; waiting up to 10 minutes for them to recover"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Registers a user for each client, for `--op share`.
async fn register_users(prepared: &PreparedLoadTest) -> Result<ShareWorkload> {
    let PreparedLoadTest { plan, run, images, cluster, progress, .. } = prepared;
    let workload = ShareWorkloadPlan { seed: plan.seed, clients: run.clients, requests_each: run.requests_each };
    let share = ShareWorkload::setup(workload, cluster.clone(), images.clone(), &run.id).await?;
    progress.println(&format!(
        "{} registered; {} of them will encrypt {}",
        format_count(run.clients.into(), "user"),
        workload.owners(),
        format_count(workload.images().into(), "image")
    ));
    Ok(share)
}

#[cfg(test)]
mod tests;
