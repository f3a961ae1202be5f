//! Selects the cluster and the nodes on this machine, and connects to them and to their runner.
//!
//! The runner is the process that `cloud-node up` starts to supervise the nodes.

use std::path::{Path, PathBuf};
use std::str::FromStr;

use image_cloud_admin::node_runner::control_socket;
use image_cloud_admin::node_runner::control_socket::RunnerControlRequest;
use image_cloud_base::diagnostic;
use image_cloud_client::selection::{LocalClusterError, SelectedCluster};
use image_cloud_client::{ClientCredentials, ClientSettings, Cluster, NodeAddress};
use image_cloud_node::offline::NodeError;
use image_cloud_protocol::id::NodeId;
use tokio::runtime;

/// Paths that select the cluster.
#[derive(Clone, Debug, clap::Args)]
pub struct ClusterPathArguments {
    /// Configuration file [default: config/cluster.toml, then ./cluster.toml]
    #[arg(long, env = "CLOUD_CONFIG", value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Data directory for logs and secrets [default: data]
    #[arg(long, env = "CLOUD_DATA", value_name = "DIR")]
    pub data: Option<PathBuf>,
}

impl ClusterPathArguments {
    pub fn select_cluster(&self) -> Result<SelectedCluster, LocalClusterError> {
        SelectedCluster::load(self.config.as_deref(), self.data.as_deref())
    }

    /// Like [`ClusterPathArguments::select_cluster`], for commands that administer a node's files.
    pub fn select_cluster_for_admin(&self) -> Result<SelectedCluster, NodeError> {
        self.select_cluster().map_err(|error| match error {
            LocalClusterError::Config(error) => NodeError::Config(error),
            error => NodeError::System(error.to_string()),
        })
    }
}

/// One node or all nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeSelector {
    All,
    Node(NodeId),
}

impl FromStr for NodeSelector {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "all" => Ok(NodeSelector::All),
            _ => text.parse().map(NodeSelector::Node).map_err(|error: String| format!("{error}, or \"all\"")),
        }
    }
}

/// Returns the selected node IDs, or `None` if `all` is among the selectors.
pub fn node_ids(nodes: &[NodeSelector]) -> Option<Vec<NodeId>> {
    let mut ids = Vec::new();
    for selector in nodes {
        match selector {
            NodeSelector::All => return None,
            NodeSelector::Node(id) => ids.push(*id),
        }
    }
    Some(ids)
}

/// The result of a request to the runner.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum RunnerReply {
    Succeeded,
    Failed,
    NoRunner,
}

/// Sends a request to the runner for `directory` and prints its output.
pub async fn send_to_runner(
    directory: &Path,
    request: &RunnerControlRequest,
) -> Result<RunnerReply, LocalClusterError> {
    let exchange = control_socket::send_request(directory, request, |line| diagnostic!("{line}"));
    let result = control_socket::with_suspension_warning(directory, exchange).await;
    let succeeded = result.map_err(|source| LocalClusterError::File { path: directory.to_owned(), source })?;
    Ok(match succeeded {
        Some(true) => RunnerReply::Succeeded,
        Some(false) => RunnerReply::Failed,
        None => RunnerReply::NoRunner,
    })
}

/// Creates a runtime and a client for the local nodes.
pub fn cluster_with_runtime(selected: &SelectedCluster) -> Result<(Cluster, runtime::Runtime), LocalClusterError> {
    let runtime = runtime::Builder::new_current_thread().enable_all().build()?;
    let guard = runtime.enter();
    let cluster = cluster_for(selected)?;
    drop(guard);
    Ok((cluster, runtime))
}

/// Creates a client for the local nodes on the current runtime.
pub fn cluster_for(selected: &SelectedCluster) -> Result<Cluster, LocalClusterError> {
    let token_override = None;
    let ca_override = None;
    let credentials = ClientCredentials::load(&selected.config, token_override, ca_override)?;
    let settings = ClientSettings::new(NodeAddress::from_config(&selected.config), rand::random());
    Ok(Cluster::new(ClientSettings { credentials, ..settings })?)
}
