//! Runs and supervises the nodes, in the foreground or as a daemon.

use std::fs::File;
use std::io::{self, Write};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use image_cloud_base::cli::{format_error, split_hints};
use image_cloud_base::config::env::NODE_ID;
use image_cloud_base::config::secrets::{NodeCertificateError, SecretsError};
use image_cloud_base::id::NodeId;
use image_cloud_base::output::QueuedStderr;
use image_cloud_base::platform::process::leave_terminal;
use image_cloud_base::signals::ShutdownSignalListener;
use image_cloud_base::time::now;
use image_cloud_client::node_runner::control_socket::ControlServer;
use image_cloud_client::node_runner::{
    CombinedNodeLog, NodeRunner, NodeRunnerConfig, NodeRunnerError, RotatingLogFile, SelectedCluster,
};
use image_cloud_client::selection::record_start;
use tokio::sync::mpsc::channel;

use super::StartNodesArguments;
use crate::lan;
use crate::link_address;
use crate::local_cluster::EXIT_FAILED;

/// Runs the nodes until they are stopped, logging to the terminal.
pub(super) async fn run_in_foreground(
    arguments: &StartNodesArguments,
    selected: SelectedCluster,
    nodes: Vec<NodeId>,
    home: Option<&[IpAddr]>,
) -> Result<u8, NodeRunnerError> {
    let log = CombinedNodeLog::new(io::stderr())?;
    let runner = build_runner_when_clock_is_set(arguments, &selected, &log).await?;
    let startup = async {
        let (progress, mut lines) = channel::<String>(64);
        let print_progress = async {
            while let Some(line) = lines.recv().await {
                log.write_runner_line(&line);
            }
        };
        let start_nodes = async {
            let is_success = runner.start(&nodes, &progress).await;
            drop(progress);
            is_success
        };
        let (is_success, ()) = tokio::join!(start_nodes, print_progress);
        if is_success {
            record_start(&selected.config);
            lan::startup_notice(&selected, home).iter().for_each(|notice| log.write_runner_line(notice));
            link_address::startup_notice(&selected.config).iter().for_each(|notice| log.write_runner_line(notice));
            log.write_runner_line("run `client status` to see the cluster; press Ctrl-C to stop the nodes");
        }
        std::future::pending().await
    };
    tokio::select! {
        code = supervise(&runner, &selected, QueuedStderr) => code,
        never = startup => never,
    }
}

/// Runs as a daemon, controlled through the socket. Writes errors to the log, because a daemon has no stderr on Windows.
pub(super) async fn run_in_background(
    arguments: &StartNodesArguments,
    selected: SelectedCluster,
) -> Result<u8, NodeRunnerError> {
    let mut errors = open_log(&selected)?;
    let result = async {
        leave_terminal()?;
        let log = CombinedNodeLog::new(
            RotatingLogFile::open(&log_path(&selected)).map_err(|source| log_error(&selected, source))?,
        )?;
        supervise(&build_runner_when_clock_is_set(arguments, &selected, &log).await?, &selected, &errors).await
    };
    result.await.or_else(|error| {
        writeln!(errors, "{}", format_error(error))?;
        Ok(EXIT_FAILED)
    })
}

/// Supervises the nodes until all have exited or a signal stops them.
async fn supervise(
    runner: &Arc<NodeRunner>,
    selected: &SelectedCluster,
    mut errors: impl Write,
) -> Result<u8, NodeRunnerError> {
    let Some(control) = ControlServer::open(&selected.directory())? else {
        let directory = selected.directory();
        let message =
            format!("another runner has just started in {}; hint: run the command again", directory.display());
        writeln!(errors, "{}", format_error(message))?;
        return Ok(EXIT_FAILED);
    };
    let mut signals = ShutdownSignalListener::listen()?;
    let supervision = runner.supervise();
    tokio::pin!(supervision);
    let is_success = tokio::select! {
        is_success = &mut supervision => is_success,
        () = control.serve(runner.clone()) => true,
        _ = signals.next() => {
            let (progress, _lines) = channel::<String>(64);
            tokio::select! {
                _ = async { tokio::join!(runner.stop(None, &progress), &mut supervision) } => true,
                // The first signal stops the nodes gracefully. A second one drops the runner, which kills them.
                _ = signals.next() => true,
            }
        }
    };
    // Each in-flight control request holds a reference to the runner. Allow one second for them to complete.
    let deadline = now() + Duration::from_secs(1);
    while Arc::strong_count(runner) > 1 && now() < deadline {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    Ok(if is_success { 0 } else { EXIT_FAILED })
}

/// Builds a runner once the system clock is set. A machine without an RTC battery boots in 1970, before any certificate
/// is valid.
pub(super) async fn build_runner_when_clock_is_set(
    arguments: &StartNodesArguments,
    selected: &SelectedCluster,
    log: &CombinedNodeLog,
) -> Result<Arc<NodeRunner>, NodeRunnerError> {
    let mut has_warned = false;
    loop {
        match build_runner(arguments, selected, log.clone()) {
            Err(NodeRunnerError::Secrets(
                error @ SecretsError::Certificate { fault: NodeCertificateError::NotYetValid, .. },
            )) => {
                if !std::mem::replace(&mut has_warned, true) {
                    log.write_runner_line(&split_hints(format!("waiting for the system clock to be set: {error}")));
                }
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
            result => return result,
        }
    }
}

fn build_runner(
    arguments: &StartNodesArguments,
    selected: &SelectedCluster,
    log: CombinedNodeLog,
) -> Result<Arc<NodeRunner>, NodeRunnerError> {
    let (program, file, data) = (std::env::current_exe()?, selected.file.clone(), arguments.paths.data.clone());
    let (home, failures) = (arguments.home.to_flag(), arguments.failures);
    let command = move |node: NodeId| {
        let mut command = Command::new(&program);
        command.arg(node.to_string()).arg("--with-parent");
        command.args(file.iter().flat_map(|file| [Path::new("--config"), file]));
        command.args(data.iter().flat_map(|data| [Path::new("--data"), data]));
        command.args(&home).args(failures.then_some("--failures"));
        // Nodes take their addresses from the configuration and their ID from the arguments, so they must not inherit
        // these variables.
        command.env_remove("CLOUD_LISTEN").env_remove("CLOUD_PEER_LISTEN").env_remove(NODE_ID);
        command
    };
    let config = selected.config.clone();
    let restarts = !arguments.no_auto_restart;
    Ok(Arc::new(NodeRunner::new(NodeRunnerConfig { config, command: Box::new(command), restarts, log })?))
}

pub(super) fn open_log(selected: &SelectedCluster) -> Result<File, NodeRunnerError> {
    File::options().create(true).append(true).open(log_path(selected)).map_err(|source| log_error(selected, source))
}

pub(super) fn log_path(selected: &SelectedCluster) -> PathBuf {
    selected.directory().join("nodes.log")
}

pub(super) fn log_error(selected: &SelectedCluster, source: io::Error) -> NodeRunnerError {
    NodeRunnerError::File { path: log_path(selected), source }
}
