//! `cloud-node down` and `restart`: stop or restart the nodes that `cloud-node up` started.
//!
//! Both commands send a request to the runner, the process that supervises those nodes, and return an exit code.

use std::path::Path;

use image_cloud_admin::node_runner::control_socket;
use image_cloud_admin::node_runner::control_socket::RunnerControlRequest;
use image_cloud_base::cli::print_error;
use image_cloud_base::terminal::one_line;
use image_cloud_base::{diagnostic, exit_code};
use image_cloud_client::selection::{LocalClusterError, SelectedCluster};
use image_cloud_protocol::id::NodeId;
use tokio::runtime;

use crate::generated_settings::apply_edits;
use crate::local_cluster::{
    ClusterPathArguments, NodeSelector, RunnerReply, cluster_with_runtime, node_ids, send_to_runner,
};
use crate::unused_changes::warn_about_runner;

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  cloud-node down         stop all nodes started here by `cloud-node up`
  cloud-node down 2       stop only node 2

Nodes transfer leadership, finish their jobs and exit. Their data is kept.")]
pub struct StopNodesArguments {
    /// Node IDs, or `all`
    #[arg(value_name = "NODES", value_delimiter = ',', default_value = "all")]
    nodes: Vec<NodeSelector>,
    #[command(flatten)]
    paths: ClusterPathArguments,
}

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  cloud-node restart 2
  cloud-node restart all      rolling restart, e.g. for a new release

Each node is stopped only after the previous one is ready again, so the cluster stays available.")]
pub struct RestartNodesArguments {
    /// Node IDs, or `all`
    #[arg(value_name = "NODES", value_delimiter = ',', required = true)]
    nodes: Vec<NodeSelector>,
    /// Restart even if another node is down and the cluster temporarily cannot accept writes
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    paths: ClusterPathArguments,
}

pub fn down(arguments: &StopNodesArguments) -> Result<u8, LocalClusterError> {
    let nodes = node_ids(&arguments.nodes);
    run_control_request(&arguments.paths, &RunnerControlRequest::Stop(nodes))
}

pub fn restart(arguments: &RestartNodesArguments) -> Result<u8, LocalClusterError> {
    apply_edits(&arguments.paths)?;
    let nodes = node_ids(&arguments.nodes);
    if !arguments.yes {
        let selected = arguments.paths.select_cluster()?;
        if let Some(message) = quorum_error(&selected, nodes.as_deref())? {
            print_error(message);
            return Ok(exit_code::FAILURE);
        }
    }
    run_control_request(&arguments.paths, &RunnerControlRequest::Restart(nodes))
}

/// Returns an error message if restarting one of `nodes` would break quorum because another node is down.
/// If `nodes` is `None`, all nodes are checked.
fn quorum_error(selected: &SelectedCluster, nodes: Option<&[NodeId]>) -> Result<Option<String>, LocalClusterError> {
    let all_nodes: Vec<NodeId> = selected.config.nodes.iter().map(|node| node.id).collect();
    let (cluster, runtime) = cluster_with_runtime(selected)?;
    runtime.block_on(async {
        for node in nodes.unwrap_or(&all_nodes) {
            // If the cluster is unreachable, a restart cannot make things worse.
            let Ok(remaining_voters) = cluster.remaining_voters(*node).await else { continue };
            // A healthy cluster may always restart a node, even if it is too small to keep a quorum meanwhile.
            let is_another_voter_down = remaining_voters.is_degraded();
            let is_quorum_at_risk = is_another_voter_down && !remaining_voters.has_quorum();
            if !is_quorum_at_risk {
                continue;
            }
            // The restart does harm only if `node` is still serving requests.
            let is_serving = cluster.ready_for_store(*node).await.is_ok();
            if is_serving {
                return Ok(Some(format!(
                    "another node is down, so restarting node {node} would break quorum; hint: start the other node \
                     with `cloud-node up` first, or pass --yes to restart anyway"
                )));
            }
        }
        Ok(None)
    })
}

fn run_control_request(paths: &ClusterPathArguments, request: &RunnerControlRequest) -> Result<u8, LocalClusterError> {
    let selected = paths.select_cluster()?;
    let directory = selected.directory();
    let runtime = runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let reply = send_to_runner(&directory, request).await?;
        if reply == RunnerReply::NoRunner {
            return Ok(report_missing_runner(request, &selected.config.data));
        }
        if let RunnerControlRequest::Restart(nodes) = request {
            warn_about_runner(&selected, paths, nodes.as_deref()).await;
        }
        let stops_all_nodes = *request == RunnerControlRequest::Stop(None);
        if stops_all_nodes {
            control_socket::wait_for_exit(&directory).await;
        }
        Ok(if reply == RunnerReply::Succeeded { 0 } else { exit_code::FAILURE })
    })
}

/// Reports that no nodes are running, and returns the exit code. For a request to stop them, that is a success.
fn report_missing_runner(request: &RunnerControlRequest, data: &Path) -> u8 {
    let data = std::path::absolute(data).unwrap_or_else(|_| data.to_owned());
    let state = format!("started by `cloud-node up` are running with the data in {}", one_line(data.display()));
    let hint = "hint: if you started the nodes in another directory, run this command there";
    if matches!(request, RunnerControlRequest::Stop(_)) {
        diagnostic!(
            "No nodes {state}.\n{hint}\nhint: to stop a node that runs in its own terminal, press Ctrl-C there"
        );
        return 0;
    }
    print_error(format!("no nodes {state}; {hint}; hint: run `cloud-node up` to start them"));
    exit_code::FAILURE
}
