//! Run setup: prepares the images, the run directory, a cluster with a coordinator and, for `--op share`, the users.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context, Result};
use image_cloud_base::config::FailureConfig;
use image_cloud_base::platform::process::raise_open_file_limit;
use image_cloud_base::task::spawn_blocking;
use image_cloud_base::time::unix_millis;
use image_cloud_client::web::dashboard::DashboardServer;
use image_cloud_client::web::dashboard::request_stats::SharedRequestStats;
use image_cloud_client::{ClientSettings, Cluster};
use thiserror::Error;

use crate::conditions::RunConditions;
use crate::generator_limits::{self, CONNECTIONS_PER_REQUEST};
use crate::host_info::host_info;
use crate::input_images::{self, InputImage, InputImageError};
use crate::local_cluster::{LocalCluster, LocalClusterError, LocalClusterSettings, NodeLogEcho, SharedLocalCluster};
use crate::observer::{DemoClusterObserver, format_event};
use crate::options::{ClusterTarget, DemoRunOptions, FailureInjectionMode};
use crate::progress::{ProgressBarVisibility, ProgressDisplay};
use crate::report::{HostMachineSpecs, LoadTestSettings, ToolVersion, text};
use crate::request_plan::OperationMix;
use crate::share_workload::ShareWorkload;
use crate::share_workload::plan::ShareWorkloadPlan;
use crate::{dashboard, run_directory, terminal};

/// An error that prevents a run from starting. Each variant has its own exit code.
#[derive(Debug, Error)]
pub enum SetupError {
    /// The arguments are invalid.
    #[error("{0}")]
    Usage(String),
    /// No cluster is available.
    #[error("{0}")]
    Unavailable(String),
}

impl SetupError {
    /// Returns the exit code documented in `demo --help`.
    pub const fn exit_code(&self) -> u8 {
        match self {
            SetupError::Usage(_) => 2,
            SetupError::Unavailable(_) => 4,
        }
    }
}

/// The state of a run that is ready to start its load.
pub struct PreparedLoadTest {
    pub options: DemoRunOptions,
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
    pub pictures: Vec<InputImage>,
    /// Notes for the report.
    pub notes: Vec<String>,
    /// The progress bar and status lines.
    pub progress: ProgressDisplay,
    /// Client for sending requests.
    pub cluster: Cluster,
    /// Tracks node states.
    pub observer: Arc<DemoClusterObserver>,
    /// The users and their images, with `--op share`.
    pub share: Option<Arc<ShareWorkload>>,
    /// Response statistics for the live page.
    pub answers: SharedRequestStats,
    /// The live page, served until dropped.
    pub page: Option<DashboardServer>,
    /// The demo's local nodes, stopped on drop. `None` for an attached cluster.
    pub own: Option<SharedLocalCluster>,
}

/// Prepares a run. Dropping the future stops everything it has started.
///
/// # Errors
/// Returns a [`SetupError`] or a system error.
pub async fn prepare(options: DemoRunOptions) -> Result<PreparedLoadTest> {
    let arguments = &options.arguments;
    let run_id = run_directory::run_id(unix_millis(), std::process::id());
    let host = host_info();
    let echo = if std::env::var_os("RUST_LOG").is_some() { NodeLogEcho::On } else { NodeLogEcho::Off };
    let bar = if arguments.no_progress || echo == NodeLogEcho::On {
        ProgressBarVisibility::Hidden
    } else {
        ProgressBarVisibility::Shown
    };
    let progress = match arguments.conditions.duration {
        Some(duration) => ProgressDisplay::timed(duration, bar),
        None => ProgressDisplay::new(arguments.total(), bar),
    };
    let open_files = raise_open_file_limit();
    let (images, notes) = load_or_generate_images(&options).await?;
    for note in &notes {
        progress.println(note);
    }
    let directory = run_directory::create(arguments.out.as_deref(), &run_id)?;

    let (local_cluster, settings, node_jobs) = match &options.target {
        ClusterTarget::Own { nodes } => {
            let node_jobs = arguments.conditions.node_jobs(*nodes, host.cores, arguments.concurrent_requests());
            let plan = LocalClusterSettings {
                nodes: *nodes,
                workers: node_jobs.first().map_or(1, |jobs| jobs.workers),
                failures: random_failure_config(&options),
                seed: options.seed,
                run_id: run_id.clone(),
                logs: directory.clone(),
                echo,
            };
            let local_cluster = LocalCluster::start_with_jobs(&plan, &node_jobs)
                .map_err(|error| SetupError::Unavailable(error.to_string()))?;
            let settings = local_cluster.client_settings(options.seed);
            (Some(SharedLocalCluster::from(local_cluster)), settings, node_jobs)
        }
        ClusterTarget::Attached { addresses } => {
            let nodes = addresses.iter().map(|address| address.parse()).collect::<Result<_, _>>()?;
            let credentials = options.credentials.clone();
            let initial_settings = ClientSettings { credentials, ..ClientSettings::new(nodes, options.seed) };
            (None, discover_nodes(initial_settings).await?, Vec::new())
        }
    };
    let conditions = RunConditions::new(&arguments.conditions, &node_jobs);
    let run = run_settings(&options, run_id, &settings, conditions.uniform_workers());
    terminal::print(&text::render_header_with_conditions(&ToolVersion::current(), &host, &run, &conditions));

    let max_in_flight = match arguments.rate {
        Some(_) => generator_limits::open_loop_in_flight(arguments.clients, run.nodes, open_files),
        None => arguments.concurrent_requests(),
    };
    let upload_limit = (max_in_flight * CONNECTIONS_PER_REQUEST) as usize;
    let cluster = Cluster::new(ClientSettings { upload_limit, ..settings.clone() })
        .context("cannot set up the client")?
        .with_placement(arguments.conditions.placement.policy());
    let live_stats = SharedRequestStats::default();
    let observer = Arc::new(DemoClusterObserver::new(settings.clone()).context("cannot set up the client")?);
    let page = match arguments.no_page {
        true => None,
        false => dashboard::open(settings, &live_stats, local_cluster.as_ref(), &observer, &progress),
    };
    let mut prepared = PreparedLoadTest {
        options,
        run,
        conditions,
        max_in_flight,
        host,
        directory,
        pictures: images,
        notes,
        progress,
        cluster,
        observer,
        share: None,
        answers: live_stats,
        page,
        own: local_cluster,
    };
    wait_until_ready(&mut prepared).await?;
    if prepared.own.is_none() {
        prepared.conditions.nodes = prepared.observer.node_conditions();
    }
    if prepared.options.arguments.op == OperationMix::Share {
        prepared.share = Some(Arc::new(register_users(&prepared).await?));
    }
    Ok(prepared)
}

/// Returns the settings for the failures that the demo's nodes simulate by themselves, with `--failures random`.
fn random_failure_config(options: &DemoRunOptions) -> FailureConfig {
    let config = FailureConfig { random: options.failures == FailureInjectionMode::Random, ..FailureConfig::default() };
    match options.arguments.conditions.fail_for.map(|duration| duration.as_secs_f64()) {
        Some(seconds) => FailureConfig { min_s: seconds, max_s: seconds, ..config },
        None => config,
    }
}

/// Loads images from the user's directory, or generates them. Also returns a note if non-image files were skipped.
async fn load_or_generate_images(options: &DemoRunOptions) -> Result<(Vec<InputImage>, Vec<String>)> {
    let (image_dir, seed) = (options.arguments.images.clone(), options.seed);
    let mix = options.arguments.op;
    // Generating the eight images takes about a second of CPU time, so use a blocking thread.
    let task = spawn_blocking(move || match image_dir {
        Some(path) => {
            let loaded = input_images::load(&path, matches!(mix, OperationMix::Label | OperationMix::Mix))?;
            let is_usable = mix != OperationMix::Label || loaded.pictures.iter().any(|image| image.takes_label);
            if is_usable { Ok((loaded.pictures, loaded.skipped)) } else { Err(InputImageError::NoneToLabel { path }) }
        }
        None => input_images::generate(seed).map(|generated| (generated, Vec::new())),
    });
    let (images, skipped) =
        task.await.context("cannot prepare the images")?.map_err(|error| SetupError::Usage(error.to_string()))?;
    if skipped.is_empty() {
        return Ok((images, Vec::new()));
    }
    let names = skipped.iter().take(10).cloned().collect::<Vec<_>>().join(", ");
    let note = format!("skipped {} files in --images that are not images: {names}", skipped.len());
    Ok((images, vec![note]))
}

/// Discovers the attached cluster's other nodes and adds them to the settings, so that the user needs to specify only
/// one.
async fn discover_nodes(mut settings: ClientSettings) -> Result<ClientSettings> {
    let cluster = Cluster::new(settings.clone()).context("cannot set up the client")?;
    for report in cluster.status().await.into_iter().filter(|report| report.result.is_ok()) {
        if !settings.nodes.iter().any(|node| node.url == report.address) {
            settings.nodes.push(report.address.parse()?);
        }
    }
    Ok(settings)
}

fn run_settings(
    options: &DemoRunOptions,
    id: String,
    settings: &ClientSettings,
    workers_per_node: Option<usize>,
) -> LoadTestSettings {
    let arguments = &options.arguments;
    LoadTestSettings {
        id,
        started_unix_ms: 0,
        seed: options.seed,
        model: if arguments.rate.is_some() { "open" } else { "closed" },
        rate: arguments.rate,
        clients: arguments.clients,
        requests_each: if arguments.conditions.duration.is_some() { 0 } else { arguments.requests },
        operation: value_name(&arguments.op),
        failures: value_name(&options.failures),
        verify: arguments.verify.to_string(),
        nodes: settings.nodes.len(),
        workers_per_node,
        attached: match options.target {
            ClusterTarget::Own { .. } => Vec::new(),
            ClusterTarget::Attached { .. } => settings.nodes.iter().map(|node| node.url.clone()).collect(),
        },
        partial: false,
    }
}

fn value_name(value: &impl clap::ValueEnum) -> String {
    value.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
}

/// Waits until every node is Active and a coordinator is confirmed. For an attached cluster, one Active node is enough.
async fn wait_until_ready(prepared: &mut PreparedLoadTest) -> Result<()> {
    let PreparedLoadTest { run, directory, progress, observer, own, .. } = prepared;
    let start_unix_ms = unix_millis();
    progress.println(&format!(
        "waiting for {} to start and elect a coordinator",
        text::format_count(run.nodes as u64, "node")
    ));
    let expected = if own.is_some() { run.nodes } else { 1 };
    let settled = observer.wait_until_settled(expected, |events| {
        // Skip events from before this run. The load has no start time yet; passing `u64::MAX` makes `format_event`
        // print "before the load".
        let recent = events.iter().filter(|event| event.at_unix_ms >= start_unix_ms);
        recent.filter_map(|event| format_event(event, u64::MAX)).for_each(|text| progress.println(&text));
        own.as_ref().map_or(Ok(()), |own| own.lock().check())
    });
    let Err(error) = settled.await else { return Ok(()) };
    let hint = match (&error, &own) {
        (LocalClusterError::NotReady(_), Some(_)) => format!("; hint: check the node logs in {}", directory.display()),
        (LocalClusterError::NotReady(_), None) => {
            "; hint: start them with `cloud-node up`, or omit --attach".to_owned()
        }
        _ => String::new(),
    };
    Err(SetupError::Unavailable(format!("{error}{hint}")).into())
}

/// Registers a user for each client, for `--op share`.
async fn register_users(prepared: &PreparedLoadTest) -> Result<ShareWorkload> {
    let PreparedLoadTest { options, run, pictures, cluster, progress, .. } = prepared;
    let plan = ShareWorkloadPlan { seed: options.seed, clients: run.clients, requests_each: run.requests_each };
    let share = ShareWorkload::setup(plan, cluster.clone(), pictures.clone(), &run.id).await?;
    progress.println(&format!(
        "{} registered; {} of them will encrypt {}",
        text::format_count(run.clients.into(), "user"),
        plan.owners(),
        text::format_count(plan.images().into(), "image")
    ));
    Ok(share)
}
