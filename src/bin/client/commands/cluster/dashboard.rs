//! `client dashboard`: serves the live page for a running cluster or a recorded run.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use image_cloud_admin::node_runner::control_socket;
use image_cloud_admin::node_runner::control_socket::RunnerControlRequest;
use image_cloud_client::selection::SelectedCluster;
use image_cloud_demo::record::run_record::RecordedRunError;
use image_cloud_demo::replay::{RecordedRun, open_recorded};
use image_cloud_protocol::id::NodeId;
use image_cloud_web::dashboard;
use image_cloud_web::dashboard::DashboardError;
use image_cloud_web::dashboard::fault_buttons::{DashboardButtonSet, KillNodeFn};
use serde_json::json;

use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::exit_codes::{CliExitCode, CommandError};
use crate::support::report::{Report, Reporter};

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  client dashboard                 Print a URL to open in a browser
  client dashboard --control       Add buttons that inject faults
  client dashboard runs/latest     Replay the last demo run

The dashboard runs until Ctrl-C and is accessible only from this machine, through the printed URL. Nodes are polled \
only while the page is open. Exits with code 6 if the recorded run is corrupt.")]
pub struct DashboardArguments {
    /// Directory of a recorded run to replay instead of showing a running cluster
    #[arg(value_name = "RUN")]
    pub run: Option<PathBuf>,
    /// Enable buttons that inject node and link faults
    #[arg(long, conflicts_with = "run")]
    pub control: bool,
    /// Port to listen on (the next free port is used if it is taken)
    #[arg(long, value_name = "PORT", default_value_t = dashboard::DEFAULT_PORT)]
    pub port: u16,
}

pub async fn run(
    arguments: &DashboardArguments,
    target: &ClusterConnectionArguments,
    reporter: Reporter,
) -> Result<(), CommandError> {
    let open_result = match &arguments.run {
        Some(run_directory) => open_recorded(arguments.port, load_recorded_run(run_directory)?),
        None => {
            let buttons = if arguments.control {
                DashboardButtonSet::All(kill_callback(target).await)
            } else {
                DashboardButtonSet::None
            };
            // This process sends no jobs, so it has no statistics about them.
            let request_stats = None;
            dashboard::open(arguments.port, target.settings()?, request_stats, buttons)
        }
    };
    let page = open_result.map_err(|error| match error {
        DashboardError::Client(error) => error.into(),
        // A port in use is no error, because the page then takes a free one.
        DashboardError::Page(_) => {
            CommandError::new(CliExitCode::Failure, format!("{error}; hint: close other programs, and try again"))
        }
    })?;
    let report = Report::new("dashboard", json!({ "url": page.address })).output(&page.address);
    reporter.print(&report.message("open this URL in a browser on this machine; press Ctrl-C to stop"))?;
    // The page is served in the background until Ctrl-C ends the command.
    std::future::pending().await
}

fn load_recorded_run(directory: &Path) -> Result<RecordedRun, CommandError> {
    RecordedRun::read(directory).map_err(|error| {
        let exit = match error {
            RecordedRunError::NotFound(_) => CliExitCode::NotFound,
            RecordedRunError::File { .. } => CliExitCode::Failure,
            RecordedRunError::Damaged { .. } | RecordedRunError::OtherFormat { .. } => CliExitCode::Corrupt,
        };
        CommandError::new(exit, error.to_string())
    })
}

/// Returns a callback that kills nodes through the local runner, the supervisor that `cloud-node up` starts.
/// Returns `None` if there is no runner, and with `--nodes` or `--cluster`, which may select nodes that the runner
/// does not manage.
async fn kill_callback(target: &ClusterConnectionArguments) -> Option<KillNodeFn> {
    if !target.nodes.is_empty() || target.cluster.is_some() {
        return None;
    }
    let data_override = None;
    let directory = SelectedCluster::load(target.config.as_deref(), data_override).ok()?.directory();
    let exchange = control_socket::send_request(&directory, &RunnerControlRequest::Status, |_line| {});
    let runner_status = control_socket::with_suspension_warning(&directory, exchange).await;
    let has_runner = matches!(runner_status, Ok(Some(_)));
    if !has_runner {
        return None;
    }
    Some(Arc::new(move |node| Box::pin(kill(directory.clone(), node))))
}

/// Asks the runner to kill `node`, and returns the runner's message.
async fn kill(directory: PathBuf, node: NodeId) -> Result<String, String> {
    let mut lines = Vec::new();
    let request = RunnerControlRequest::Kill(node);
    let exchange = control_socket::send_request(&directory, &request, |line| lines.push(line.to_owned()));
    let result = control_socket::with_suspension_warning(&directory, exchange).await;
    let response = result.map_err(|error| format!("cannot reach the runner: {error}"))?;
    let Some(succeeded) = response else { return Err("the runner for these nodes has exited".to_owned()) };
    let message = lines.join("; ");
    if succeeded { Ok(message) } else { Err(message) }
}

#[cfg(test)]
mod tests {
    use image_cloud_base::platform::process::LocalListener;
    use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};

    use super::*;

    /// Acts as a runner that expects to kill node 2.
    async fn respond(listener: &LocalListener, succeeds: bool) {
        let (reader, mut writer) = tokio::io::split(listener.accept().await.unwrap());
        let mut request = String::new();
        BufReader::new(reader).read_line(&mut request).await.unwrap();
        assert_eq!(request.trim_end(), r#"{"kill":2}"#);
        for response in [json!({"line": "one"}), json!({"line": "two"}), json!({"done": succeeds})] {
            writer.write_all(format!("{response}\n").as_bytes()).await.unwrap();
        }
    }

    #[tokio::test]
    async fn kill_button_reports_the_runners_result() {
        let directory = tempfile::tempdir().unwrap();
        let listener = LocalListener::bind(&directory.path().join("runner.sock")).unwrap();
        for expected in [Ok("one; two".to_owned()), Err("one; two".to_owned())] {
            let press = async { assert_eq!(kill(directory.path().to_owned(), NodeId(2)).await, expected) };
            tokio::join!(press, respond(&listener, expected.is_ok()));
        }
    }
}
