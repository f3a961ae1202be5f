//! The live page for a run. It shows what the run's observer sees, and the run continues if it cannot be served.

use std::sync::Arc;
use std::time::Duration;

use image_cloud_client::ClientSettings;
use image_cloud_web::dashboard;
use image_cloud_web::dashboard::DashboardServer;
use image_cloud_web::dashboard::fault_buttons::{DashboardButtonSet, KillNodeFn};
use image_cloud_web::dashboard::request_stats::SharedRequestStats;

use crate::cluster::local_cluster::SharedLocalCluster;
use crate::cluster::observer::DemoClusterObserver;
use crate::console::progress::ProgressDisplay;
use crate::console::terminal;
use crate::load::request_plan::OperationMix;

/// Delay before a killed node is restarted.
const RESTART_DELAY: Duration = Duration::from_secs(8);

/// Returns the page's summary of a finished run.
pub(super) fn final_summary(story: &[String], operation: OperationMix) -> Vec<String> {
    let mut summary = vec!["The run has finished.".to_owned()];
    summary.extend_from_slice(story);
    match operation {
        OperationMix::Seal => {
            let hint = "Each job encrypted an image. To embed user names and a view quota, run \
                        `demo --op label --clients 3 --requests 20`.";
            summary.push(hint.to_owned());
        }
        OperationMix::Label | OperationMix::Mix | OperationMix::Share => {}
    }
    summary
}

/// Serves the page and prints its URL. Failure injection buttons are shown only for the demo's own cluster.
pub(crate) fn open(
    settings: ClientSettings,
    live_stats: &SharedRequestStats,
    local_cluster: Option<&SharedLocalCluster>,
    observer: &Arc<DemoClusterObserver>,
    progress: &ProgressDisplay,
) -> Option<DashboardServer> {
    let buttons = match local_cluster {
        Some(local_cluster) => DashboardButtonSet::All(Some(kill_handler(local_cluster, observer.clone()))),
        None => DashboardButtonSet::default(),
    };
    // Non-interactive demos may run concurrently, so use any free port.
    let port = if terminal::is_terminal() { dashboard::DEFAULT_PORT } else { 0 };
    match dashboard::open_for_run(port, settings, live_stats.clone(), buttons, observer.clone().shared_polls()) {
        Ok(page) => {
            progress.println(&format!("live page: {}", page.address));
            Some(page)
        }
        Err(error) => {
            progress.println(&format!("cannot serve the live page: {error}"));
            None
        }
    }
}

/// Returns the handler of the page's button that kills a node. The node restarts after [`RESTART_DELAY`].
fn kill_handler(local_cluster: &SharedLocalCluster, observer: Arc<DemoClusterObserver>) -> KillNodeFn {
    let kill = Arc::new(local_cluster.killer(RESTART_DELAY));
    Arc::new(move |node| {
        let kill = kill.clone();
        let observer = observer.clone();
        Box::pin(async move {
            kill(node).map_err(|error| error.to_string())?;
            observer.record_kill(node, "killed from the live page");
            Ok(format!("killed node {node}; it will restart in {} s", RESTART_DELAY.as_secs()))
        })
    })
}
