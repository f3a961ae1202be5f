//! `cloud-node ready`: checks that nodes accept requests and store every shared image.
//!
//! Each node counts its images in a [`BlobStatus`]. An image is *missing* if the node has yet to copy it, and *lost* if
//! no member has an intact copy. Only missing images keep a node from being ready.
//!
//! The runner, which supervises the nodes of `cloud-node up`, adds the state of each node's process to the output.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use futures::future::join_all;
use image_cloud_admin::node_runner::control_socket;
use image_cloud_admin::node_runner::control_socket::RunnerControlRequest;
use image_cloud_base::cli::{print_error, print_warning, split_hints};
use image_cloud_base::output::print_result;
use image_cloud_base::time::now;
use image_cloud_base::{diagnostic, exit_code};
use image_cloud_client::observe::{ClusterOverview, describe_blob_progress};
use image_cloud_client::selection::{
    ClusterOptions, LocalClusterError, OWN_CLUSTER_ADVICE, OtherUser, SelectedCluster,
};
use image_cloud_client::{ClientError, Cluster, NodeRequestError};
use image_cloud_protocol::blobs::BlobStatus;
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::units::format::pluralize;
use image_cloud_protocol::units::parse::parse_duration;
use tokio::time::{sleep, timeout};

use crate::local_cluster::{ClusterPathArguments, NodeSelector, cluster_with_runtime};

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
    /// The image counts are `None` with `--skip-images`.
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

    /// Describes the node. Uses the runner's description of its process, unless that contradicts this check.
    fn describe(&self, process: Option<&ProcessState>) -> String {
        match self {
            NodeReadiness::Ready(_) => match process {
                Some(ProcessState::Ready(description)) => description.clone(),
                _ => "ready".to_owned(),
            },
            NodeReadiness::Unavailable(error) => match process {
                Some(ProcessState::NotReady(description)) => description.clone(),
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

/// The state of a node's process, with the runner's description of it.
enum ProcessState {
    Ready(String),
    NotReady(String),
}

type ReadinessByNode = BTreeMap<NodeId, NodeReadiness>;

/// The nodes that were ready in the previous poll, with their image counts. Their images are not checked again, because
/// while users keep sharing, there may be no instant at which all nodes have every image.
type ReadyCache = BTreeMap<NodeId, Option<BlobStatus>>;

pub fn ready(arguments: &ReadinessCheckArguments) -> Result<u8, LocalClusterError> {
    let mut selected = arguments.paths.select_cluster()?;
    selected.config.secrets = arguments.secrets.clone().or(selected.config.secrets);
    let config = &selected.config;
    let nodes = match arguments.node {
        NodeSelector::Node(node) => vec![config.node(node)?.id],
        NodeSelector::All => config.nodes.iter().map(|node| node.id).collect(),
    };
    let options = ClusterOptions { config: arguments.paths.config.clone(), ..ClusterOptions::default() };
    if let Some(other_user) = OtherUser::find(&options, config) {
        print_error(format!("{other_user}; hint: {OWN_CLUSTER_ADVICE}"));
        return Ok(exit_code::USAGE);
    }
    let (cluster, runtime) = cluster_with_runtime(&selected)?;
    runtime.block_on(async {
        let states = wait_until_ready(&cluster, &nodes, arguments).await;
        let processes = query_processes(&selected).await;
        print_states(&states, &processes);
        warn_about_lost_images(&states);
        if are_all_ready(&states) {
            return Ok(0);
        }

        let overview = ClusterOverview::from_reports(&cluster.status().await);
        print_joining_advice(&overview, &states);
        // `cloud-node up` cannot start a node that has its own secrets directory.
        if states.values().any(NodeReadiness::is_unreachable) && config.secrets.is_none() {
            diagnostic!("hint: run `cloud-node up` to start the nodes");
        }
        Ok(exit_code::UNAVAILABLE)
    })
}

/// Polls the nodes until all are ready or `--wait` has passed, and prints the progress of those that copy images.
async fn wait_until_ready(
    cluster: &Cluster,
    requested_nodes: &[NodeId],
    arguments: &ReadinessCheckArguments,
) -> ReadinessByNode {
    let deadline = now() + arguments.wait.unwrap_or_default();
    let mut ready_cache = ReadyCache::new();
    let mut progress_printed_at = now();
    loop {
        let mut nodes: BTreeSet<NodeId> = requested_nodes.iter().copied().collect();
        let mut removed: Vec<NodeId> = Vec::new();
        if arguments.node == NodeSelector::All {
            let overview = ClusterOverview::from_reports(&cluster.status().await);
            let membership = Membership::from_overview(&overview);
            removed = membership.removed;
            if !arguments.skip_images {
                // A member that was added later stores images too, even if it is not configured.
                nodes.extend(membership.members);
            }
        }

        let checks = nodes.iter().map(async |node| {
            let state = check_node(cluster, *node, &ready_cache, arguments.skip_images).await;
            (*node, state)
        });
        let results = join_all(checks).await;
        let mut states: ReadinessByNode = results.into_iter().collect();
        mark_recovering_nodes(&mut states);
        for node in removed {
            if let Some(state) = states.get_mut(&node) {
                *state = NodeReadiness::Removed;
            }
        }

        if now() >= deadline || are_all_ready(&states) {
            return states;
        }
        if now().since(progress_printed_at) >= PROGRESS_INTERVAL {
            progress_printed_at = now();
            print_copy_progress(&states);
        }
        ready_cache = cache_ready_nodes(states);
        sleep(POLL_INTERVAL).await;
    }
}

/// The known nodes, split by whether they still belong to the cluster.
#[derive(Default)]
struct Membership {
    members: Vec<NodeId>,
    removed: Vec<NodeId>,
}

impl Membership {
    fn from_overview(overview: &ClusterOverview) -> Membership {
        let mut membership = Membership::default();
        for row in &overview.nodes {
            let Some(node) = row.node else { continue };
            if overview.is_former_member(row) {
                membership.removed.push(node);
            } else {
                membership.members.push(node);
            }
        }
        membership
    }
}

fn are_all_ready(states: &ReadinessByNode) -> bool {
    !states.values().any(NodeReadiness::is_blocking)
}

fn cache_ready_nodes(states: ReadinessByNode) -> ReadyCache {
    // While images are lost, nothing is cached, because `mark_recovering_nodes` needs fresh counts from all nodes.
    if has_lost_images(&states) {
        return ReadyCache::new();
    }
    let mut cache = ReadyCache::new();
    for (node, state) in states {
        if let NodeReadiness::Ready(status) = state {
            cache.insert(node, status);
        }
    }
    cache
}

fn has_lost_images(states: &ReadinessByNode) -> bool {
    states.values().filter_map(NodeReadiness::blob_status).any(|status| status.lost > 0)
}

/// Explains how to add the nodes that are not ready and have not joined the cluster.
fn print_joining_advice(overview: &ClusterOverview, states: &ReadinessByNode) {
    // Only a coordinator can admit a node.
    if overview.coordinator.is_none() {
        return;
    }
    for (node, state) in states {
        if !state.is_blocking() {
            continue;
        }
        if let Some(advice) = overview.advice_for(*node) {
            print_warning(advice);
        }
    }
}

fn print_copy_progress(states: &ReadinessByNode) {
    for (node, state) in states {
        if let NodeReadiness::Copying(status) = state {
            diagnostic!("{}", split_hints(format!("node {node} is {}", describe_blob_progress(status))));
        }
    }
}

async fn check_node(cluster: &Cluster, node: NodeId, ready_cache: &ReadyCache, skip_images: bool) -> NodeReadiness {
    if let Err(error) = cluster.ready_for_store(node).await {
        return NodeReadiness::Unavailable(error);
    }
    if skip_images {
        return NodeReadiness::Ready(None);
    }
    if let Some(status) = ready_cache.get(&node) {
        return NodeReadiness::Ready(status.clone());
    }
    match cluster.blob_status_of(node).await {
        Ok(status) if !status.is_complete() => NodeReadiness::Copying(status),
        Ok(status) => NodeReadiness::Ready(Some(status)),
        Err(error) => NodeReadiness::Unavailable(error),
    }
}

/// Sets a node to `Copying` if it still counts an image as lost although another node has recovered it.
///
/// A lost image can reappear on one node, e.g. from a backup. Until the other nodes notice, they count the image as
/// lost instead of missing, and so they look ready although they have yet to copy it.
fn mark_recovering_nodes(states: &mut ReadinessByNode) {
    // Ignore nodes that reported their last known counts instead of checking their disks.
    let current_statuses: Vec<&BlobStatus> =
        states.values().filter_map(NodeReadiness::blob_status).filter(|status| status.is_current).collect();

    // An image that is really lost is absent from every node. So if the most complete node lacks only 2 images, a node
    // that reports 3 as lost can recover at least one of them.
    let absent_counts = current_statuses.iter().map(|status| status.lost + status.missing);
    let Some(fewest_absent) = absent_counts.min() else { return };

    // Two nodes that both report 2 lost images may mean different images. Their checksums then differ, but do not show
    // which node is behind, so all nodes are marked.
    let tied_statuses = current_statuses.iter().filter(|status| status.lost == fewest_absent);
    let checksums: BTreeSet<u32> = tied_statuses.filter_map(|status| status.lost_checksum).collect();
    let nodes_disagree = checksums.len() > 1;

    for state in states.values_mut() {
        let Some(status) = state.blob_status() else { continue };
        let can_recover_some = status.lost > fewest_absent;
        if can_recover_some || nodes_disagree {
            *state = NodeReadiness::Copying(status.clone());
        }
    }
}

/// Returns the state of each node's process. The result is empty without a runner.
async fn query_processes(selected: &SelectedCluster) -> BTreeMap<NodeId, ProcessState> {
    let mut processes = BTreeMap::new();
    let directory = selected.directory();
    let request = control_socket::send_request(&directory, &RunnerControlRequest::Status, |line: &str| {
        if let Some((node, process)) = parse_process_line(line) {
            processes.insert(node, process);
        }
    });
    let _ = timeout(RUNNER_QUERY_TIMEOUT, request).await;
    processes
}

/// Parses a line of the runner's status, which has the form "node 2  DESCRIPTION".
fn parse_process_line(line: &str) -> Option<(NodeId, ProcessState)> {
    let (id, description) = line.trim_start_matches("node ").split_once("  ")?;
    let node = id.parse::<NodeId>().ok()?;
    let process = if description.starts_with("ready") {
        ProcessState::Ready(description.to_owned())
    } else {
        ProcessState::NotReady(description.to_owned())
    };
    Some((node, process))
}

fn print_states(states: &ReadinessByNode, processes: &BTreeMap<NodeId, ProcessState>) {
    for (node, state) in states {
        // Hints go to stderr, so that stdout has one line per node.
        let description = split_hints(state.describe(processes.get(node)));
        let (first_line, hints) = description.split_once('\n').unwrap_or((&description, ""));
        print_result(&format!("node {node}  {first_line}\n"));
        for hint in hints.lines() {
            diagnostic!("{hint}");
        }
    }
}

fn warn_about_lost_images(states: &ReadinessByNode) {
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

    #[test]
    fn one_copying_node_blocks_and_is_checked_again() {
        let states = |lost| {
            let mut status = BlobStatus::default();
            status.lost = lost;
            ReadinessByNode::from([
                (NodeId(1), NodeReadiness::Removed),
                (NodeId(2), NodeReadiness::Ready(Some(BlobStatus::default()))),
                (NodeId(3), NodeReadiness::Copying(status)),
            ])
        };
        assert!(!are_all_ready(&states(0)));
        assert!(!NodeReadiness::Removed.is_blocking());
        assert_eq!(cache_ready_nodes(states(0)).into_keys().collect::<Vec<_>>(), [NodeId(2)]);
        assert!(cache_ready_nodes(states(1)).is_empty(), "lost images need fresh counts from all nodes");
    }

    #[test]
    fn runners_description_is_used_only_if_it_agrees_with_the_check() {
        let ready = NodeReadiness::Ready(None);
        let unavailable = NodeReadiness::Unavailable(ClientError::Exchange {
            address: "127.0.0.1:1".to_owned(),
            source: NodeRequestError::Timeout(Duration::from_millis(5)),
        });
        let describe_both = |description: &str| {
            let (node, process) = parse_process_line(&format!("node 12  {description}")).unwrap();
            assert_eq!(node, NodeId(12));
            [ready.describe(Some(&process)), unavailable.describe(Some(&process))]
        };
        assert_eq!(describe_both("ready (pid 7)"), ["ready (pid 7)", "not ready: no response within 5 ms"]);
        for description in
            ["not ready (pid 7)", "crashed, restarting", "stopping (pid 7)", "removed from the cluster", "down"]
        {
            assert_eq!(describe_both(description), ["ready", description]);
        }
    }

    #[test]
    fn copying_and_removed_nodes_are_not_described_by_their_process() {
        let process = ProcessState::Ready("ready (pid 7)".to_owned());
        let copying = NodeReadiness::Copying(BlobStatus::default());
        assert_eq!(copying.describe(Some(&process)), "not ready, checking the stored images");
        assert!(NodeReadiness::Removed.describe(Some(&process)).starts_with("not a member"));
    }

    #[test]
    fn other_lines_of_the_runner_are_ignored() {
        for line in ["", "node 2", "node two  ready", "node 2 is already running (pid 7)"] {
            assert!(parse_process_line(line).is_none(), "{line}");
        }
    }
}
