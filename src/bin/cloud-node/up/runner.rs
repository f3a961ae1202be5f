//! The runner, which starts the nodes as child processes and supervises them. It runs in the foreground or as a daemon.

use std::fs::File;
use std::io::{self, Write};
use std::net::IpAddr;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use image_cloud_admin::node_runner::control_socket::ControlServer;
use image_cloud_admin::node_runner::{CombinedNodeLog, NodeRunner, NodeRunnerConfig, RotatingLogFile};
use image_cloud_base::cli::{format_error, split_hints};
use image_cloud_base::config::env::NODE_ID;
use image_cloud_base::config::secrets::{NodeCertificateError, SecretsError};
use image_cloud_base::exit_code;
use image_cloud_base::output::QueuedStderr;
use image_cloud_base::platform::process::leave_terminal;
use image_cloud_base::signals::ShutdownSignalListener;
use image_cloud_base::time::now;
use image_cloud_client::selection::{LocalClusterError, SelectedCluster, record_start};
use image_cloud_protocol::id::NodeId;
use tokio::sync::mpsc::channel;

use super::StartNodesArguments;
use crate::{lan, link_address};

/// The number of progress lines that can be queued while nodes start or stop.
const PROGRESS_CAPACITY: usize = 64;

/// How long an exiting runner waits for control requests that are in flight, and how often it checks on them.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(5);

const CLOCK_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Runs the nodes until they are stopped, logging to the terminal.
pub(super) async fn run_in_foreground(
    arguments: &StartNodesArguments,
    selected: SelectedCluster,
    nodes: Vec<NodeId>,
    home_addresses: Option<&[IpAddr]>,
) -> Result<u8, LocalClusterError> {
    let log = CombinedNodeLog::new(io::stderr())?;
    let runner = build_runner_when_clock_is_set(arguments, &selected, &log).await?;
    let startup = async {
        let is_success = start_with_progress(&runner, &nodes, &log).await;
        if is_success {
            // Make this cluster the default of `client`.
            record_start(&selected.config);
            log_startup_notices(&selected, home_addresses, &log);
        }
        // Never complete, so that only `supervise` ends the `select!` below.
        std::future::pending().await
    };
    tokio::select! {
        code = supervise(&runner, &selected, QueuedStderr) => code,
        never = startup => never,
    }
}

/// Starts `nodes` and logs their progress. Returns whether the start succeeded.
async fn start_with_progress(runner: &NodeRunner, nodes: &[NodeId], log: &CombinedNodeLog) -> bool {
    let (progress, mut lines) = channel::<String>(PROGRESS_CAPACITY);
    let print_progress = async {
        while let Some(line) = lines.recv().await {
            log.write_runner_line(&line);
        }
    };
    let start_nodes = async {
        let is_success = runner.start(nodes, &progress).await;
        // Closing the channel ends `print_progress`.
        drop(progress);
        is_success
    };
    // In this order, each line is logged before a runner without nodes can exit.
    let (is_success, ()) = tokio::join!(biased; start_nodes, print_progress);
    is_success
}

fn log_startup_notices(selected: &SelectedCluster, home_addresses: Option<&[IpAddr]>, log: &CombinedNodeLog) {
    if let Some(notice) = lan::update_marker_and_describe(selected, home_addresses) {
        log.write_runner_line(&notice);
    }
    if let Some(notice) = link_address::startup_notice(&selected.config) {
        log.write_runner_line(&notice);
    }
    log.write_runner_line("run `client status` to see the cluster; press Ctrl-C to stop the nodes");
}

/// Runs as a daemon, controlled through the socket. Writes errors to the log, because a daemon has no stderr on Windows.
pub(super) async fn run_as_daemon(
    arguments: &StartNodesArguments,
    selected: SelectedCluster,
) -> Result<u8, LocalClusterError> {
    let mut error_output = open_log(&selected)?;
    let daemon = async {
        leave_terminal()?;
        let log_file = RotatingLogFile::open(&log_path(&selected)).map_err(|source| log_error(&selected, source))?;
        let log = CombinedNodeLog::new(log_file)?;
        let runner = build_runner_when_clock_is_set(arguments, &selected, &log).await?;
        supervise(&runner, &selected, &error_output).await
    };
    match daemon.await {
        Ok(exit_code) => Ok(exit_code),
        Err(error) => {
            writeln!(error_output, "{}", format_error(error))?;
            Ok(exit_code::FAILURE)
        }
    }
}

/// Supervises the nodes until all have exited or a signal stops them.
async fn supervise(
    runner: &Arc<NodeRunner>,
    selected: &SelectedCluster,
    mut error_output: impl Write,
) -> Result<u8, LocalClusterError> {
    let Some(control) = ControlServer::open(&selected.directory())? else {
        let directory = selected.directory();
        let message =
            format!("another runner has just started in {}; hint: run the command again", directory.display());
        writeln!(error_output, "{}", format_error(message))?;
        return Ok(exit_code::FAILURE);
    };

    let mut signals = ShutdownSignalListener::listen()?;
    let supervision = runner.supervise();
    tokio::pin!(supervision);
    let is_success = tokio::select! {
        is_success = &mut supervision => is_success,
        () = control.serve(runner.clone()) => true,
        _ = signals.next() => {
            // The first signal stops all nodes gracefully. A second one ends the wait, and dropping the runner then
            // kills them.
            let (progress, _unread_lines) = channel::<String>(PROGRESS_CAPACITY);
            let all_nodes = None;
            let stop_all = async { tokio::join!(runner.stop(all_nodes, &progress), &mut supervision) };
            tokio::select! {
                _ = stop_all => {}
                _ = signals.next() => {}
            }
            // The user asked for the stop, so it counts as a success either way.
            true
        }
    };

    // Let in-flight control requests complete. Each of them holds a reference to the runner.
    let deadline = now() + DRAIN_TIMEOUT;
    while Arc::strong_count(runner) > 1 && now() < deadline {
        tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
    }
    Ok(if is_success { 0 } else { exit_code::FAILURE })
}

/// Builds a runner once the system clock is set. A machine without an RTC battery boots in 1970, before any certificate
/// is valid.
pub(super) async fn build_runner_when_clock_is_set(
    arguments: &StartNodesArguments,
    selected: &SelectedCluster,
    log: &CombinedNodeLog,
) -> Result<Arc<NodeRunner>, LocalClusterError> {
    let mut has_warned = false;
    loop {
        match build_runner(arguments, selected, log.clone()) {
            Err(LocalClusterError::Secrets(error)) if is_certificate_not_yet_valid(&error) => {
                if !has_warned {
                    has_warned = true;
                    log.write_runner_line(&split_hints(format!("waiting for the system clock to be set: {error}")));
                }
                tokio::time::sleep(CLOCK_POLL_INTERVAL).await;
            }
            result => return result,
        }
    }
}

fn is_certificate_not_yet_valid(error: &SecretsError) -> bool {
    matches!(error, SecretsError::Certificate { fault: NodeCertificateError::NotYetValid, .. })
}

fn build_runner(
    arguments: &StartNodesArguments,
    selected: &SelectedCluster,
    log: CombinedNodeLog,
) -> Result<Arc<NodeRunner>, LocalClusterError> {
    let program = std::env::current_exe()?;
    let config_file = selected.file.clone();
    let data_directory = arguments.paths.data.clone();
    let home_flag = arguments.home.to_flag();
    let simulates_failures = arguments.failures;

    // The runner calls this each time it starts or restarts a node.
    let node_command = move |node: NodeId| {
        let mut command = Command::new(&program);
        command.arg(node.to_string()).arg("--with-parent");
        if let Some(file) = &config_file {
            command.arg("--config").arg(file);
        }
        if let Some(directory) = &data_directory {
            command.arg("--data").arg(directory);
        }
        if let Some(flag) = &home_flag {
            command.arg(flag);
        }
        if simulates_failures {
            command.arg("--failures");
        }
        // Nodes take their addresses from the configuration and their ID from the arguments, so they must not inherit
        // these variables.
        command.env_remove("CLOUD_LISTEN").env_remove("CLOUD_PEER_LISTEN").env_remove(NODE_ID);
        command
    };

    let runner = NodeRunner::new(NodeRunnerConfig {
        config: selected.config.clone(),
        command: Box::new(node_command),
        restarts: !arguments.no_auto_restart,
        log,
    })?;
    Ok(Arc::new(runner))
}

pub(super) fn open_log(selected: &SelectedCluster) -> Result<File, LocalClusterError> {
    File::options().create(true).append(true).open(log_path(selected)).map_err(|source| log_error(selected, source))
}

pub(super) fn log_path(selected: &SelectedCluster) -> PathBuf {
    selected.directory().join("nodes.log")
}

/// Wraps an I/O error with the path of the log file.
pub(super) fn log_error(selected: &SelectedCluster, source: io::Error) -> LocalClusterError {
    LocalClusterError::File { path: log_path(selected), source }
}
