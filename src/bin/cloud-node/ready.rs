//! `cloud-node ready`: checks that nodes accept requests and store every shared image.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use futures::future::join_all;
use image_cloud_base::cli::{print_warning, split_hints};
use image_cloud_base::diagnostic;
use image_cloud_base::id::NodeId;
use image_cloud_base::output::print_result;
use image_cloud_base::protocol::blobs::BlobStatus;
use image_cloud_base::time::now;
use image_cloud_base::units::format::pluralize;
use image_cloud_base::units::parse::parse_duration;
use image_cloud_client::node_runner::control_socket::{self, RunnerControlRequest};
use image_cloud_client::node_runner::{NodeRunnerError, SelectedCluster};
use image_cloud_client::observe::{ClusterOverview, describe_blob_progress};
use image_cloud_client::{ClientError, Cluster, NodeRequestError};
use tokio::time::{sleep, timeout};

use crate::local_cluster::{ClusterPathArguments, EXIT_NOT_READY, NodeSelector, cluster_with_runtime};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  cloud-node ready                      one line per node; exit code 0 or 4
  cloud-node ready --wait 1h            before replacing the next disk
  cloud-node ready 1 --skip-images      health check
  cloud-node ready 1 --secrets node-1   for a node with a secrets bundle

A node is ready when it accepts requests and has a copy of every shared image and cluster key. Images that are \
lost on all nodes are reported, but do not affect the exit code.")]
pub struct ReadinessCheckArguments {
    /// Node ID, or `all`
    #[arg(default_value = "all")]
    node: NodeSelector,
    /// Maximum time to wait for readiness
    #[arg(short, long, value_name = "TIME", value_parser = parse_duration)]
    wait: Option<Duration>,
    /// Check only that the nodes accept requests
    #[arg(long)]
    skip_images: bool,
    /// Secrets bundle that the node was started with
    #[arg(long, env = "CLOUD_SECRETS", value_name = "DIR")]
    secrets: Option<PathBuf>,
    #[command(flatten)]
    paths: ClusterPathArguments,
}

enum NodeReadiness {
    /// Holds the node's blob status, unless that was skipped or its release does not report one.
    Ready(Option<BlobStatus>),
    /// The node accepts requests, but may lack images.
    Copying(BlobStatus),
    Unavailable(ClientError),
    /// The node is configured, but is not a member.
    Removed,
}

impl NodeReadiness {
    fn is_blocking(&self) -> bool {
        matches!(self, NodeReadiness::Copying(_) | NodeReadiness::Unavailable(_))
    }

    fn blob_status(&self) -> Option<&BlobStatus> {
        match self {
            NodeReadiness::Ready(status) => status.as_ref(),
            NodeReadiness::Copying(status) => Some(status),
            NodeReadiness::Unavailable(_) | NodeReadiness::Removed => None,
        }
    }

    fn is_unreachable(&self) -> bool {
        matches!(
            self,
            NodeReadiness::Unavailable(ClientError::Exchange { source: NodeRequestError::Connection(_), .. })
        )
    }

    /// Describes the node. `process` is the state of its process, according to the runner.
    fn describe(&self, process: Option<&String>) -> String {
        // The runner's "ready" describes only the process.
        let (ready, other) =
            (process.filter(|state| state.starts_with("ready")), process.filter(|state| !state.starts_with("ready")));
        match (self, other) {
            (NodeReadiness::Ready(_), _) => ready.map_or("ready", String::as_str).to_owned(),
            (NodeReadiness::Copying(status), _) => format!("not ready, {}", describe_blob_progress(status)),
            (NodeReadiness::Removed, _) => "not a member; hint: delete it from the configuration".to_owned(),
            (NodeReadiness::Unavailable(_), Some(process)) => process.clone(),
            (NodeReadiness::Unavailable(ClientError::Exchange { source, .. }), None) => format!("not ready: {source}"),
            (NodeReadiness::Unavailable(ClientError::UnknownNode { .. }), None) => {
                "not ready: unreachable; hint: run `client status`".to_owned()
            }
            (NodeReadiness::Unavailable(error), None) => format!("not ready: {error}"),
        }
    }
}

type ReadinessByNode = BTreeMap<NodeId, NodeReadiness>;

pub fn ready(arguments: &ReadinessCheckArguments) -> Result<u8, NodeRunnerError> {
    let mut selected = arguments.paths.select_cluster()?;
    selected.config.secrets = arguments.secrets.clone().or(selected.config.secrets);
    let config = &selected.config;
    let nodes = match arguments.node {
        NodeSelector::Node(node) => vec![config.node(node)?.id],
        NodeSelector::All => config.nodes.iter().map(|node| node.id).collect(),
    };
    let (cluster, runtime) = cluster_with_runtime(&selected)?;
    runtime.block_on(async {
        let states = wait_until_ready(&cluster, &nodes, arguments).await;
        print_states(&states, &query_processes(&selected).await);
        if !states.values().any(NodeReadiness::is_blocking) {
            return Ok(0);
        }
        // Only a coordinator can admit nodes, so there is nothing to suggest without one.
        let overview = ClusterOverview::from_reports(&cluster.status().await);
        let not_ready = states.iter().filter(|(_, state)| state.is_blocking() && overview.coordinator.is_some());
        for advice in not_ready.filter_map(|(node, _)| overview.advice_for(*node)) {
            print_warning(advice);
        }
        // `cloud-node up` does not start nodes that use a secrets bundle.
        if states.values().any(NodeReadiness::is_unreachable) && config.secrets.is_none() {
            diagnostic!("hint: run `cloud-node up` to start the nodes");
        }
        Ok(EXIT_NOT_READY)
    })
}

/// Polls the nodes until all are ready or `--wait` has passed, and prints the progress of those that copy images.
async fn wait_until_ready(
    cluster: &Cluster,
    configured: &[NodeId],
    arguments: &ReadinessCheckArguments,
) -> ReadinessByNode {
    let deadline = now() + arguments.wait.unwrap_or_default();
    let (mut states, mut reported_at) = (ReadinessByNode::new(), now());
    loop {
        let mut nodes: BTreeSet<NodeId> = configured.iter().copied().collect();
        let mut removed: Vec<NodeId> = Vec::new();
        if arguments.node == NodeSelector::All {
            let overview = ClusterOverview::from_reports(&cluster.status().await);
            for row in &overview.nodes {
                if overview.is_former_member(row) {
                    removed.extend(row.node);
                } else if !arguments.skip_images {
                    // A member that was added later stores images too, even if it is not configured.
                    nodes.extend(row.node);
                }
            }
        }
        // Counts of lost images are compared between nodes, so they must all be recent.
        if states.values().filter_map(NodeReadiness::blob_status).any(|status| status.lost > 0) {
            states.clear();
        }
        let checks = nodes
            .iter()
            .map(async |node| (*node, check_node(cluster, *node, states.get(node), arguments.skip_images).await));
        let results = join_all(checks).await;
        states = results.into_iter().collect();
        mark_recovering_nodes(&mut states);
        for node in removed {
            states.entry(node).and_modify(|state| *state = NodeReadiness::Removed);
        }
        if now() >= deadline || !states.values().any(NodeReadiness::is_blocking) {
            return states;
        }
        if now().since(reported_at) >= PROGRESS_INTERVAL {
            reported_at = now();
            for (node, state) in &states {
                if let NodeReadiness::Copying(status) = state {
                    diagnostic!("{}", split_hints(format!("node {node} is {}", describe_blob_progress(status))));
                }
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn check_node(
    cluster: &Cluster,
    node: NodeId,
    previous: Option<&NodeReadiness>,
    skip_images: bool,
) -> NodeReadiness {
    match (cluster.ready_for_store(node).await, previous) {
        (Err(error), _) => NodeReadiness::Unavailable(error),
        (Ok(()), _) if skip_images => NodeReadiness::Ready(None),
        // While users keep sharing, all nodes may never be complete at the same instant.
        (Ok(()), Some(NodeReadiness::Ready(status))) => NodeReadiness::Ready(status.clone()),
        (Ok(()), _) => match cluster.blob_status(node).await {
            Ok(Some(status)) if !status.is_complete() => NodeReadiness::Copying(status),
            Ok(status) => NodeReadiness::Ready(status),
            Err(error) => NodeReadiness::Unavailable(error),
        },
    }
}

/// Marks the nodes that still count an image as lost although another node has recovered it.
fn mark_recovering_nodes(states: &mut ReadinessByNode) {
    let current = || states.values().filter_map(NodeReadiness::blob_status).filter(|status| status.is_current);
    let Some(max_lost) = current().map(|status| status.lost + status.missing).min() else { return };
    // Equal counts can hide that the nodes have recovered different images.
    let checksums: BTreeSet<u32> =
        current().filter(|status| status.lost == max_lost).filter_map(|status| status.lost_checksum).collect();
    let is_recovering = |status: &&BlobStatus| status.lost > max_lost || checksums.len() > 1;
    for state in states.values_mut() {
        if let Some(status) = state.blob_status().filter(is_recovering).cloned() {
            *state = NodeReadiness::Copying(status);
        }
    }
}

/// Returns the state of each node's process. The result is empty without a runner.
async fn query_processes(selected: &SelectedCluster) -> BTreeMap<NodeId, String> {
    let mut processes = BTreeMap::new();
    let record_state = |line: &str| {
        let fields = line.trim_start_matches("node ").split_once("  ");
        processes.extend(fields.and_then(|(node, state)| Some((node.parse::<NodeId>().ok()?, state.to_owned()))));
    };
    let directory = selected.directory();
    let request = control_socket::send_request(&directory, &RunnerControlRequest::Status, record_state);
    let _ = timeout(Duration::from_secs(1), request).await;
    processes
}

fn print_states(states: &ReadinessByNode, processes: &BTreeMap<NodeId, String>) {
    for (node, readiness) in states {
        // Hints go to stderr, so that stdout has one line per node.
        let state = split_hints(readiness.describe(processes.get(node)));
        let (state, hints) = state.split_once('\n').unwrap_or((&state, ""));
        print_result(&format!("node {node}  {state}\n"));
        for hint in hints.lines() {
            diagnostic!("{hint}");
        }
    }
    let lost = states.values().filter_map(NodeReadiness::blob_status).map(|status| status.lost).min().unwrap_or(0);
    if lost > 0 {
        let warning = format!(
            "{} lost on all nodes; hint: run `cloud-node restore BACKUP --images-only`, or ask the owners to share \
             the images again",
            pluralize(lost, "image file is", "image files are")
        );
        print_warning(warning);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_is_not_ready_until_it_has_the_images_that_another_recovered() {
        let blocking = |lost: [u32; 2]| {
            // Each bit stands for one lost image.
            let ready = |lost: u32| {
                let mut status = BlobStatus::default();
                (status.is_current, status.lost, status.lost_checksum) = (true, lost.count_ones().into(), Some(lost));
                NodeReadiness::Ready(Some(status))
            };
            let mut states = ReadinessByNode::from([(NodeId(1), ready(lost[0])), (NodeId(2), ready(lost[1]))]);
            mark_recovering_nodes(&mut states);
            states.values().map(NodeReadiness::is_blocking).collect::<Vec<_>>()
        };
        assert_eq!(blocking([0b11, 0b11]), [false, false]);
        assert_eq!(blocking([0b01, 0b11]), [false, true]);
        assert_eq!(blocking([0b01, 0b10]), [true, true]);
    }
}
