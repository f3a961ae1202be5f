//! `demo tour`: a step-by-step walkthrough of sharing an encrypted photo on a real cluster. It reports only actual
//! cluster responses and fails on any unexpected one.

mod p2p_steps;
mod steps;
mod transcript;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result};
use image_cloud_base::exit_code;
use image_cloud_base::output::{print_result, wait_for_diagnostics};
use image_cloud_base::time::unix_millis;
use image_cloud_client::keystore::KeyStore;

use crate::cluster::local_cluster::LocalClusterError;
use crate::cluster::print_failure::print_failure;
use crate::cluster::scripted_cluster::ScriptedCluster;
use crate::console::{interrupt, terminal};
use crate::record::run_directory;
use steps::DemoTourContext;
use transcript::TourNarrator;

const NODES: u16 = 3;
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
pub(crate) struct TourArguments {
    /// Output directory for the images and index.html [default: runs/TIME-ID]
    #[arg(long, value_name = "DIR")]
    pub out: Option<PathBuf>,
    /// Random seed for the generated photo
    #[arg(long, default_value_t = 1, value_name = "SEED")]
    pub seed: u64,
}

/// Runs the tour. Requires a tokio runtime.
pub(crate) async fn run(arguments: TourArguments) -> ExitCode {
    match run_tour(&arguments).await {
        Ok(code) => ExitCode::from(code),
        Err(error) => {
            print_failure(&error);
            wait_for_diagnostics();
            ExitCode::from(if error.is::<LocalClusterError>() { exit_code::UNAVAILABLE } else { exit_code::FAILURE })
        }
    }
}

/// Returns the exit code.
async fn run_tour(arguments: &TourArguments) -> Result<u8> {
    let signals = interrupt::listen().context("cannot install the Ctrl-C handler")?;
    let run_id = run_directory::run_id(unix_millis(), std::process::id());
    let directory = run_directory::create(arguments.out.as_deref(), &run_id)?;
    let mut narrator = TourNarrator::new(&directory);
    let simulated_loads = [];
    // The cluster stops when it is dropped, so no early return leaves nodes running.
    let nodes = ScriptedCluster::start(NODES, &simulated_loads, arguments.seed, &run_id, &directory)?;
    let keys = KeyStore::open(&nodes.local.directory().join(KEYS_DIRECTORY))?;
    let mut tour = DemoTourContext { nodes, keys, narrator: &mut narrator };
    let tour_result = match signals.run_until_interrupted(tour.run(arguments.seed)).await {
        Ok(result) => result.with_context(|| tour.narrator.describe_current_step()),
        Err(signal) => return Ok(signal.exit_code()),
    };

    // The page is written even if a step failed, and then shows the error.
    let failure = tour_result.as_ref().err().map(|error| format!("{error:#}"));
    let page = tour.narrator.finish(failure.as_deref())?;
    let alice_session = tour_result?;
    print_result(&format!("\nAll checks passed. Illustrated report: {}\n", page.display()));
    if terminal::is_terminal() {
        match signals.run_until_interrupted(tour.serve_gallery(alice_session)).await {
            Ok(gallery_result) => gallery_result?,
            // Ctrl-C is the normal way to stop the gallery.
            Err(_signal) => {}
        }
    }
    Ok(0)
}
