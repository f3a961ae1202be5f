//! `demo tour`: a step-by-step walkthrough of sharing an encrypted photo on a real cluster. It reports only actual
//! cluster responses and fails on any unexpected one.

mod p2p_steps;
mod steps;
mod transcript;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result};
use image_cloud_base::cli::format_error;
use image_cloud_base::config::FailureConfig;
use image_cloud_base::time::unix_millis;
use image_cloud_client::Cluster;
use image_cloud_client::keystore::KeyStore;

use crate::cluster::local_cluster::{LocalCluster, LocalClusterError, LocalClusterSettings, NodeLogEcho};
use crate::cluster::observer::{DemoClusterObserver, PolledClusterState};
use crate::console::{interrupt, terminal};
use crate::record::run_directory;
use steps::DemoTourContext;
use transcript::TourNarrator;

const NODES: u16 = 3;
const EXIT_UNAVAILABLE: u8 = 4;
/// Key store for the tour's users. It is inside the cluster directory and is removed with it.
const KEYS_DIRECTORY: &str = "keys";

/// Walk through sharing an encrypted photo: three recipients, view quotas and a coordinator failure, with images
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  demo tour                    write the images and index.html to runs/TIME-ID
  demo tour --out /tmp/tour    write them to /tmp/tour

In a terminal, the cluster then keeps running and serves Alice's gallery until
you press Ctrl-C.

Exit codes:
  0         all checks passed
  1         a check failed
  4         cluster unavailable
  130, 143  interrupted by Ctrl-C or SIGTERM")]
pub struct TourArguments {
    /// Output directory for the images and index.html [default: runs/TIME-ID]
    #[arg(long, value_name = "DIR")]
    pub out: Option<PathBuf>,
    /// Random seed for the generated photo
    #[arg(long, default_value_t = 1, value_name = "SEED")]
    pub seed: u64,
}

/// Runs the tour. Requires a tokio runtime.
pub async fn run(arguments: TourArguments) -> ExitCode {
    match run_tour(&arguments).await {
        Ok(code) => ExitCode::from(code),
        Err(error) => {
            eprintln!("{}", format_error(format_args!("{error:#}")));
            ExitCode::from(if error.is::<LocalClusterError>() { EXIT_UNAVAILABLE } else { 1 })
        }
    }
}

async fn run_tour(arguments: &TourArguments) -> Result<u8> {
    let signals = interrupt::listen().context("cannot install the Ctrl-C handler")?;
    let run_id = run_directory::run_id(unix_millis(), std::process::id());
    let directory = run_directory::create(arguments.out.as_deref(), &run_id)?;
    let mut narrator = TourNarrator::new(&directory);
    // Dropping the tour stops the cluster on every exit path.
    let mut tour = prepare_tour(arguments, &run_id, &directory, &mut narrator)?;
    let result = match signals.run_until_interrupted(tour.run(arguments.seed)).await {
        Ok(result) => result.with_context(|| tour.narrator.describe_current_step()),
        Err(signal) => return Ok(signal.exit_code()),
    };
    let page = tour.narrator.finish(result.as_ref().err().map(|error| format!("{error:#}")).as_deref())?;
    let alice = result?;
    terminal::print(&format!("\nAll checks passed. Illustrated report: {}\n", page.display()));
    if terminal::is_terminal()
        && let Ok(gallery_result) = signals.run_until_interrupted(tour.serve_gallery(alice)).await
    {
        gallery_result?;
    }
    Ok(0)
}

/// Starts the tour's cluster.
fn prepare_tour<'a>(
    arguments: &TourArguments,
    run_id: &str,
    directory: &Path,
    narrator: &'a mut TourNarrator,
) -> Result<DemoTourContext<'a>> {
    let plan = LocalClusterSettings {
        nodes: NODES,
        workers: 1,
        failures: FailureConfig { random: false, ..FailureConfig::default() },
        seed: arguments.seed,
        run_id: run_id.to_owned(),
        logs: directory.to_owned(),
        echo: NodeLogEcho::Off,
    };
    let local_cluster = LocalCluster::start(&plan)?;
    let settings = local_cluster.client_settings(arguments.seed);
    let cluster = Cluster::new(settings.clone()).context("cannot set up the client")?;
    let observer = DemoClusterObserver::new(settings).context("cannot set up the client")?;
    let keys = KeyStore::open(&local_cluster.directory().join(KEYS_DIRECTORY))?;
    Ok(DemoTourContext::new(local_cluster, cluster, observer, keys, narrator))
}

/// Waits until every node is Active and one of them is the coordinator.
async fn wait_until_stable(
    local_cluster: &mut LocalCluster,
    observer: &DemoClusterObserver,
) -> Result<PolledClusterState> {
    Ok(observer.wait_until_settled(usize::from(NODES), |_| local_cluster.check()).await?)
}
