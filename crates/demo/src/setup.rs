//! Run setup: prepares the images, the run directory, a cluster with a coordinator and, for `--op share`, the users.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context, Result};
use image_cloud_base::config::FailureNumbers;
use image_cloud_base::time::unix_millis;
use image_cloud_client::web::dashboard::LivePage;
use image_cloud_client::web::dashboard::request_stats::Answers;
use image_cloud_client::{ClientSettings, Cluster};
use thiserror::Error;

use crate::cluster::{ClusterError, ClusterPlan, Echo, OwnCluster, SharedCluster};
use crate::host_info::host;
use crate::images::{self, Picture, PictureError};
use crate::observer::{Observer, narrate};
use crate::options::{FailureMode, Options, Target};
use crate::progress::{Bar, Progress};
use crate::report::{Host, Run, Tool, text};
use crate::request_plan::WorkMix;
use crate::share::Share;
use crate::share::plan::SharePlan;
use crate::{dashboard, run_directory, terminal};

/// An error that prevents a run from starting. Each variant has its own exit code.
#[derive(Debug, Error)]
pub enum Refusal {
    /// The arguments are invalid.
    #[error("{0}")]
    Usage(String),
    /// No cluster is available.
    #[error("{0}")]
    Unavailable(String),
}

impl Refusal {
    /// Returns the exit code documented in `demo --help`.
    pub const fn exit_code(&self) -> u8 {
        match self {
            Refusal::Usage(_) => 2,
            Refusal::Unavailable(_) => 4,
        }
    }
}

/// The state of a run that is ready to start its load.
pub struct Prepared {
    pub options: Options,
    /// Run settings, for the report.
    pub run: Run,
    pub host: Host,
    /// Output directory.
    pub directory: PathBuf,
    /// The images to send.
    pub pictures: Vec<Picture>,
    /// Notes for the report.
    pub notes: Vec<String>,
    /// The progress bar and status lines.
    pub progress: Progress,
    /// Client for sending requests.
    pub cluster: Cluster,
    /// Tracks node states.
    pub observer: Arc<Observer>,
    /// The users and their images, with `--op share`.
    pub share: Option<Arc<Share>>,
    /// Response statistics for the live page.
    pub answers: Answers,
    /// The live page, served until dropped.
    pub page: Option<LivePage>,
    /// The demo's local nodes, stopped on drop. `None` for an attached cluster.
    pub own: Option<SharedCluster>,
}

/// Prepares a run. Dropping the future stops everything it has started.
///
/// # Errors
/// Returns a [`Refusal`] or a system error.
pub async fn prepare(options: Options) -> Result<Prepared> {
    let arguments = &options.arguments;
    let run_id = run_directory::run_id(unix_millis(), std::process::id());
    let host = host();
    let echo = if std::env::var_os("RUST_LOG").is_some() { Echo::On } else { Echo::Off };
    let bar = if arguments.no_progress || echo == Echo::On { Bar::Hidden } else { Bar::Shown };
    let progress = Progress::new(arguments.total(), bar);
    let (pictures, notes) = load_or_make_pictures(&options).await?;
    for note in &notes {
        progress.say(note);
    }
    let directory = run_directory::create(arguments.out.as_deref(), &run_id)?;

    let (own, settings, workers) = match &options.target {
        Target::Own { nodes } => {
            let workers = (host.cores / usize::from(*nodes)).max(1);
            let random = options.failures == FailureMode::Random;
            let plan = ClusterPlan {
                nodes: *nodes,
                workers: workers as u32,
                failures: FailureNumbers { random, ..FailureNumbers::default() },
                seed: options.seed,
                run_id: run_id.clone(),
                logs: directory.clone(),
                echo,
            };
            let own = OwnCluster::start(&plan).map_err(|error| Refusal::Unavailable(error.to_string()))?;
            let settings = own.client_settings(options.seed);
            (Some(SharedCluster::from(own)), settings, Some(workers))
        }
        Target::Attached { addresses } => {
            let nodes = addresses.iter().map(|address| address.parse()).collect::<Result<_, _>>()?;
            let credentials = options.credentials.clone();
            let given = ClientSettings { credentials, ..ClientSettings::new(nodes, options.seed) };
            (None, add_other_nodes(given).await?, None)
        }
    };
    let run = run_settings(&options, run_id, &settings, workers);
    terminal::print(&text::header(&Tool::this(), &host, &run));

    let cluster = Cluster::new(settings.clone()).context("cannot set up the client")?;
    let answers = Answers::default();
    let observer = Arc::new(Observer::new(settings.clone()).context("cannot set up the client")?);
    let page = match arguments.no_page {
        true => None,
        false => dashboard::open(settings, &answers, own.as_ref(), &observer, &progress),
    };
    let mut prepared = Prepared {
        options,
        run,
        host,
        directory,
        pictures,
        notes,
        progress,
        cluster,
        observer,
        share: None,
        answers,
        page,
        own,
    };
    wait_until_ready(&mut prepared).await?;
    if prepared.options.arguments.op == WorkMix::Share {
        prepared.share = Some(Arc::new(register_users(&prepared).await?));
    }
    Ok(prepared)
}

/// Loads images from the user's directory, or generates them. Also returns a note if non-image files were skipped.
async fn load_or_make_pictures(options: &Options) -> Result<(Vec<Picture>, Vec<String>)> {
    let (images, seed) = (options.arguments.images.clone(), options.seed);
    let mix = options.arguments.op;
    // Generating the eight images takes about a second of CPU time, so use a blocking thread.
    let task = tokio::task::spawn_blocking(move || match images {
        Some(path) => {
            let own = images::load(&path, matches!(mix, WorkMix::Label | WorkMix::Mix))?;
            let is_enough = mix != WorkMix::Label || own.pictures.iter().any(|picture| picture.takes_label);
            if is_enough { Ok((own.pictures, own.skipped)) } else { Err(PictureError::NoneToLabel { path }) }
        }
        None => images::make(seed).map(|made| (made, Vec::new())),
    });
    let (pictures, skipped) =
        task.await.context("the pictures were not made")?.map_err(|error| Refusal::Usage(error.to_string()))?;
    if skipped.is_empty() {
        return Ok((pictures, Vec::new()));
    }
    let names = skipped.iter().take(10).cloned().collect::<Vec<_>>().join(", ");
    let note = format!("{} files in --images are no pictures and were skipped: {names}", skipped.len());
    Ok((pictures, vec![note]))
}

/// Discovers the attached cluster's other nodes and adds them to the settings, so that the user needs to specify only
/// one.
async fn add_other_nodes(mut settings: ClientSettings) -> Result<ClientSettings> {
    let cluster = Cluster::new(settings.clone()).context("cannot set up the client")?;
    for report in cluster.status().await.into_iter().filter(|report| report.result.is_ok()) {
        if !settings.nodes.iter().any(|node| node.url == report.address) {
            settings.nodes.push(report.address.parse()?);
        }
    }
    Ok(settings)
}

fn run_settings(options: &Options, id: String, settings: &ClientSettings, workers_per_node: Option<usize>) -> Run {
    let arguments = &options.arguments;
    Run {
        id,
        started_unix_ms: 0,
        seed: options.seed,
        model: if arguments.rate.is_some() { "open" } else { "closed" },
        rate: arguments.rate,
        clients: arguments.clients,
        requests_each: arguments.requests,
        operation: name_of(&arguments.op),
        failures: name_of(&options.failures),
        verify: arguments.verify.to_string(),
        nodes: settings.nodes.len(),
        workers_per_node,
        attached: match options.target {
            Target::Own { .. } => Vec::new(),
            Target::Attached { .. } => settings.nodes.iter().map(|node| node.url.clone()).collect(),
        },
        partial: false,
    }
}

fn name_of(value: &impl clap::ValueEnum) -> String {
    value.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
}

/// Waits until every node is Active and a coordinator is confirmed. For an attached cluster, one Active node is enough.
async fn wait_until_ready(prepared: &mut Prepared) -> Result<()> {
    let Prepared { run, directory, progress, observer, own, .. } = prepared;
    let began = unix_millis();
    progress.say(&format!("waiting for {} and their election", text::plural(run.nodes as u64, "node")));
    let expected = if own.is_some() { run.nodes } else { 1 };
    let settled = observer.until_settled(expected, |events| {
        // Skip events from before this run. The load has no start time yet; passing `u64::MAX` makes `narrate` print
        // "before the load".
        let new = events.iter().filter(|event| event.at_unix_ms >= began);
        new.filter_map(|event| narrate(event, u64::MAX)).for_each(|text| progress.say(&text));
        own.as_ref().map_or(Ok(()), |own| own.lock().check())
    });
    let Err(error) = settled.await else { return Ok(()) };
    let hint = match (&error, &own) {
        (ClusterError::NotReady(_), Some(_)) => format!("; the nodes' logs are in {}", directory.display()),
        (ClusterError::NotReady(_), None) => "; start them with `cloud-node up`, or leave --attach away".to_owned(),
        _ => String::new(),
    };
    Err(Refusal::Unavailable(format!("{error}{hint}")).into())
}

/// Registers a user for each client, for `--op share`.
async fn register_users(prepared: &Prepared) -> Result<Share> {
    let Prepared { options, run, pictures, cluster, progress, .. } = prepared;
    let plan = SharePlan { seed: options.seed, clients: run.clients, requests_each: run.requests_each };
    let share = Share::begin(plan, cluster.clone(), pictures.clone(), &run.id).await?;
    progress.say(&format!(
        "{} registered; {} of them lock {}",
        text::plural(run.clients.into(), "user"),
        plan.owners(),
        text::plural(plan.images().into(), "image")
    ));
    Ok(share)
}
