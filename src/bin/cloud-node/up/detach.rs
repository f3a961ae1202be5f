//! `cloud-node up --detach`: starts the runner (the process that supervises the nodes) as a daemon, and waits for its
//! nodes.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use image_cloud_admin::node_runner::CombinedNodeLog;
use image_cloud_admin::node_runner::control_socket::RunnerControlRequest;
use image_cloud_base::cli::{format_multiline_error, print_warning};
use image_cloud_base::platform::process::Daemon;
use image_cloud_base::terminal::one_line;
use image_cloud_base::time::now;
use image_cloud_base::{diagnostic, exit_code};
use image_cloud_client::selection::{LocalClusterError, SelectedCluster};
use image_cloud_protocol::id::NodeId;

use super::runner::{build_runner_when_clock_is_set, log_error, log_path, open_log};
use super::{StartNodesArguments, finish_background_start};
use crate::lan;
use crate::local_cluster::{RunnerReply, cluster_for, send_to_runner};

/// Time allowed for a new background runner to respond on its control socket.
const RUNNER_START_TIMEOUT: Duration = Duration::from_secs(10);
const RUNNER_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Spawns a background runner and asks it to start the nodes.
pub(super) async fn detach(
    arguments: &StartNodesArguments,
    selected: &SelectedCluster,
    nodes: Vec<NodeId>,
    home_addresses: Option<&[IpAddr]>,
) -> Result<u8, LocalClusterError> {
    image_cloud_base::fs::create_directory(&selected.directory()).map_err(|source| log_error(selected, source))?;
    let log = open_log(selected)?;
    let old_log_length = log.metadata().map_err(|source| log_error(selected, source))?.len();
    // The nodes log this warning too, but their log does not reach the terminal.
    if let Some(warning) = selected.config.origins.warning() {
        print_warning(warning);
    }

    // Building a runner waits until the system clock is set. Build a throwaway one here, so that the message about the
    // wait appears on the terminal, not only in the daemon's log.
    build_runner_when_clock_is_set(arguments, selected, &CombinedNodeLog::new(io::stderr())?).await?;

    let mut runner = Daemon::spawn(&std::env::current_exe()?, &daemon_arguments(arguments, selected), log)?;
    let deadline = now() + RUNNER_START_TIMEOUT;
    let request = RunnerControlRequest::Start(nodes.clone());
    let reply = loop {
        let reply = send_to_runner(&selected.directory(), &request).await?;
        if reply != RunnerReply::NoRunner {
            break reply;
        }
        if now() >= deadline || runner.has_exited()? {
            let message = describe_runner_failure(&log_path(selected), old_log_length);
            diagnostic!("{}", format_multiline_error(message));
            return Ok(exit_code::FAILURE);
        }
        tokio::time::sleep(RUNNER_POLL_INTERVAL).await;
    };

    print_address_changes(selected, &nodes).await?;
    diagnostic!("log: {}", one_line(log_path(selected).display()));
    if let Some(notice) = lan::update_marker_and_describe(selected, home_addresses) {
        diagnostic!("{notice}");
    }
    Ok(finish_background_start(selected, &arguments.paths, reply))
}

fn daemon_arguments(arguments: &StartNodesArguments, selected: &SelectedCluster) -> Vec<OsString> {
    let mut words: Vec<OsString> = vec!["up".into(), "--in-background".into()];
    if arguments.no_auto_restart {
        words.push("--no-auto-restart".into());
    }
    if let Some(home_flag) = arguments.home.to_flag() {
        words.push(home_flag.into());
    }
    if arguments.failures {
        words.push("--failures".into());
    }
    if let Some(file) = &selected.file {
        words.extend(["--config".into(), file.into()]);
    }
    if let Some(data) = &arguments.paths.data {
        words.extend(["--data".into(), data.into()]);
    }
    words
}

/// Describes why a background runner did not start, using the error and hints that it wrote to its log. The first
/// `old_log_length` bytes of the log are from earlier runs.
fn describe_runner_failure(log: &Path, old_log_length: u64) -> String {
    let bytes = std::fs::read(log).unwrap_or_default();
    let start = usize::try_from(old_log_length).unwrap_or(bytes.len());
    let this_run = bytes.get(start..).unwrap_or_default();
    // The leading newline lets the search below find an error on the first line too.
    let output = format!("\n{}", String::from_utf8_lossy(this_run));
    match output.rsplit_once("\nerror: ") {
        Some((_, error)) => format!("the runner failed to start: {}", error.trim_end()),
        None => format!("the runner failed to start; hint: check {}", one_line(log.display())),
    }
}

/// Reports each started node whose configured address differs from the one recorded by the cluster.
async fn print_address_changes(selected: &SelectedCluster, started: &[NodeId]) -> Result<(), LocalClusterError> {
    let mut moved = BTreeMap::new();
    for report in cluster_for(selected)?.status().await {
        let Ok(status) = report.result else { continue };
        for peer in status.peers.into_iter().filter(|peer| started.contains(&peer.node)) {
            let configured = selected.config.node(peer.node)?.http.to_string();
            if let Some(recorded) = peer.address
                && recorded != configured
            {
                moved.insert(peer.node, (recorded, configured));
            }
        }
    }

    for (node, (recorded, configured)) in moved {
        diagnostic!("node {node} moved from {recorded} to {configured}; the cluster will update its address");
    }
    Ok(())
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
        let message = |start: usize| format_multiline_error(describe_runner_failure(&log, start as u64));
        assert_eq!(message(earlier.len()), "error: the runner failed to start: disk is full\nhint: delete some files");
        assert_eq!(
            message(earlier.len() + current.len()),
            format!("error: the runner failed to start\nhint: check {}", log.display())
        );
    }
}
