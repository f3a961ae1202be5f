//! `cloud-node ready`: checks that nodes accept requests and store every shared image.
//!
//! A stored image is called a blob. A blob is *missing* if a node has yet to copy it, and *lost* if no member has an
//! intact copy. Only missing blobs keep a node from being ready. The runner, which supervises the nodes of
//! `cloud-node up`, adds the state of each node's process to the output.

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
const RUNNER_QUERY_TIMEOUT: Duration = Duration::from_secs(1);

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
    /// Whether this node keeps the command from succeeding.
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
        // The runner's "ready" describes only the process, so its state is shown only if it agrees with this check.
        match self {
            NodeReadiness::Ready(_) => match process {
                Some(state) if state.starts_with("ready") => state.clone(),
                _ => "ready".to_owned(),
            },
            NodeReadiness::Unavailable(error) => match process {
                Some(state) if !state.starts_with("ready") => state.clone(),
                _ => describe_unavailable(error),
            },
            NodeReadiness::Copying(status) => format!("not ready, {}", describe_blob_progress(status)),
            NodeReadiness::Removed => "not a member; hint: delete it from the configuration".to_owned(),
        }
    }
}

fn describe_unavailable(error: &ClientError) -> String {
    match error {
        ClientError::Exchange { source, .. } => format!("not ready: {source}"),
        ClientError::UnknownNode { .. } => "not ready: unreachable; hint: run `client status`".to_owned(),
        _ => format!("not ready: {error}"),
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
        if are_all_ready(&states) {
            return Ok(0);
        }

        // The advice explains how to make a node a member. It is printed only if there is a coordinator to admit the
        // node.
        let overview = ClusterOverview::from_reports(&cluster.status().await);
        if overview.coordinator.is_some() {
            for (node, state) in &states {
                if state.is_blocking()
                    && let Some(advice) = overview.advice_for(*node)
                {
                    print_warning(advice);
                }
            }
        }
        // Suggest `cloud-node up` only for nodes without a secrets bundle, because it cannot start the others.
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
    let mut states = ReadinessByNode::new();
    let mut reported_at = now();
    loop {
        let mut nodes: BTreeSet<NodeId> = configured.iter().copied().collect();
        let mut removed: Vec<NodeId> = Vec::new();
        if arguments.node == NodeSelector::All {
            let overview = ClusterOverview::from_reports(&cluster.status().await);
            let Membership { current, former } = Membership::from_overview(&overview);
            removed = former;
            if !arguments.skip_images {
                // A member that was added later stores images too, even if it is not configured.
                nodes.extend(current);
            }
        }

        // `states` is also a cache: `check_node` reuses the image counts of a node that was ready in the last poll.
        // Clear it if images are lost, because `mark_recovering_nodes` must compare recent counts from all nodes.
        if has_lost_images(&states) {
            states.clear();
        }
        let checks = nodes.iter().map(async |node| {
            let readiness = check_node(cluster, *node, states.get(node), arguments.skip_images).await;
            (*node, readiness)
        });
        let results = join_all(checks).await;
        states = results.into_iter().collect();
        mark_recovering_nodes(&mut states);
        for node in removed {
            if let Some(state) = states.get_mut(&node) {
                *state = NodeReadiness::Removed;
            }
        }

        if now() >= deadline || are_all_ready(&states) {
            return states;
        }
        if now().since(reported_at) >= PROGRESS_INTERVAL {
            reported_at = now();
            print_copy_progress(&states);
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// The known nodes, split by whether they still belong to the cluster.
#[derive(Default)]
struct Membership {
    current: Vec<NodeId>,
    former: Vec<NodeId>,
}

impl Membership {
    fn from_overview(overview: &ClusterOverview) -> Membership {
        let mut membership = Membership::default();
        for row in &overview.nodes {
            let Some(node) = row.node else { continue };
            if overview.is_former_member(row) {
                membership.former.push(node);
            } else {
                membership.current.push(node);
            }
        }
        membership
    }
}

fn are_all_ready(states: &ReadinessByNode) -> bool {
    !states.values().any(NodeReadiness::is_blocking)
}

/// Whether any node reports a lost image.
fn has_lost_images(states: &ReadinessByNode) -> bool {
    states.values().filter_map(NodeReadiness::blob_status).any(|status| status.lost > 0)
}

fn print_copy_progress(states: &ReadinessByNode) {
    for (node, state) in states {
        if let NodeReadiness::Copying(status) = state {
            diagnostic!("{}", split_hints(format!("node {node} is {}", describe_blob_progress(status))));
        }
    }
}

async fn check_node(
    cluster: &Cluster,
    node: NodeId,
    previous: Option<&NodeReadiness>,
    skip_images: bool,
) -> NodeReadiness {
    if let Err(error) = cluster.ready_for_store(node).await {
        return NodeReadiness::Unavailable(error);
    }
    if skip_images {
        return NodeReadiness::Ready(None);
    }
    // Do not recheck the images of a node that was ready in the previous poll. While users keep sharing, there may be
    // no instant at which all nodes have every image.
    if let Some(NodeReadiness::Ready(status)) = previous {
        return NodeReadiness::Ready(status.clone());
    }
    match cluster.blob_status(node).await {
        Ok(Some(status)) if !status.is_complete() => NodeReadiness::Copying(status),
        Ok(status) => NodeReadiness::Ready(status),
        Err(error) => NodeReadiness::Unavailable(error),
    }
}

/// Sets a node to `Copying` if it still counts an image as lost although another node has recovered it.
fn mark_recovering_nodes(states: &mut ReadinessByNode) {
    // A status is current if the node has just checked its disk, instead of reporting its last known values.
    let current: Vec<&BlobStatus> =
        states.values().filter_map(NodeReadiness::blob_status).filter(|status| status.is_current).collect();
    // A node's `lost` count can include images that another node has since recovered. An image that is still lost is
    // absent from every node, so each counts it as `lost` or `missing`. The smallest sum of the two is therefore an
    // upper bound on the number of such images.
    let Some(max_really_lost) = current.iter().map(|status| status.lost + status.missing).min() else { return };

    // Nodes with equal counts may still have lost different images, which shows in the checksums of their lost images.
    // The checksums do not tell which node is behind, so all nodes are then marked.
    let at_bound = current.iter().filter(|status| status.lost == max_really_lost);
    let checksums: BTreeSet<u32> = at_bound.filter_map(|status| status.lost_checksum).collect();
    let nodes_disagree = checksums.len() > 1;

    for state in states.values_mut() {
        let Some(status) = state.blob_status() else { continue };
        let can_recover_some = status.lost > max_really_lost;
        if can_recover_some || nodes_disagree {
            *state = NodeReadiness::Copying(status.clone());
        }
    }
}

/// Returns the state of each node's process. The result is empty without a runner.
async fn query_processes(selected: &SelectedCluster) -> BTreeMap<NodeId, String> {
    let mut processes = BTreeMap::new();
    let directory = selected.directory();
    let request = control_socket::send_request(&directory, &RunnerControlRequest::Status, |line: &str| {
        // Each line has the form "node 2  STATE".
        if let Some((id, state)) = line.trim_start_matches("node ").split_once("  ")
            && let Ok(node) = id.parse::<NodeId>()
        {
            processes.insert(node, state.to_owned());
        }
    });
    let _ = timeout(RUNNER_QUERY_TIMEOUT, request).await;
    processes
}

fn print_states(states: &ReadinessByNode, processes: &BTreeMap<NodeId, String>) {
    for (node, readiness) in states {
        // Hints go to stderr, so that stdout has one line per node.
        let description = split_hints(readiness.describe(processes.get(node)));
        let (state, hints) = description.split_once('\n').unwrap_or((&description, ""));
        print_result(&format!("node {node}  {state}\n"));
        for hint in hints.lines() {
            diagnostic!("{hint}");
        }
    }
    // An image is lost only if every node says so, so take the lowest count.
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
