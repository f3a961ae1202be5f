//! A local cluster without random failures, which the tour and the lessons drive step by step.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use image_cloud_base::config::{FailureConfig, JobsConfig};
use image_cloud_base::time::now;
use image_cloud_client::{ClientSettings, Cluster};
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::status::{ElectedCoordinator, NodeState, NodeStatus};

use super::local_cluster::{LocalCluster, LocalClusterError, LocalClusterSettings, NodeLogEcho};

/// Timeout for conditions that normally take under a second, generous enough for a busy machine.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for one node's status; a failed node never responds.
const STATUS_TIMEOUT: Duration = Duration::from_millis(300);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Local nodes together with the clients that talk to them. Dropping it stops the nodes.
pub struct ScriptedCluster {
    /// The node processes.
    pub local: LocalCluster,
    /// Client for these nodes.
    pub cluster: Cluster,
    /// Client with a short status timeout, so that an unresponsive node does not stall polling.
    pub status_client: Cluster,
    nodes: Vec<NodeId>,
}

impl ScriptedCluster {
    /// Starts the nodes, but does not wait for them. The first ones get the simulated `loads`.
    pub fn start(node_count: u16, loads: &[f64], seed: u64, run_id: &str, logs: &Path) -> Result<ScriptedCluster> {
        let cluster_settings = LocalClusterSettings {
            nodes: node_count,
            workers: 1,
            failures: FailureConfig { random: false, ..FailureConfig::default() },
            seed,
            run_id: run_id.to_owned(),
            logs: logs.to_owned(),
            echo: NodeLogEcho::Off,
        };
        let jobs: Vec<JobsConfig> = loads
            .iter()
            .map(|&simulated_load| JobsConfig { workers: 1, simulated_load, ..JobsConfig::default() })
            .collect();
        let local = LocalCluster::start_with_jobs(&cluster_settings, &jobs)?;

        let client_settings = local.client_settings(seed);
        let connect = |settings| Cluster::new(settings).context("cannot set up the client");
        let status_client = connect(ClientSettings { query_timeout: STATUS_TIMEOUT, ..client_settings.clone() })?;
        let cluster = connect(client_settings)?;
        Ok(ScriptedCluster { local, cluster, status_client, nodes: (1..=node_count).map(NodeId).collect() })
    }

    /// Waits until all nodes are Active and agree on a coordinator.
    ///
    /// # Errors
    /// Fails on timeout, or as soon as a node has exited.
    pub async fn wait_until_ready(&mut self) -> Result<ElectedCoordinator, LocalClusterError> {
        let local = &mut self.local;
        let node_exited = async {
            loop {
                match local.check() {
                    Ok(()) => tokio::time::sleep(POLL_INTERVAL).await,
                    Err(error) => return error,
                }
            }
        };
        let ready = poll_statuses_until(&self.status_client, &self.nodes, agreed_coordinator);
        tokio::select! {
            error = node_exited => Err(error),
            result = ready => result.map_err(|error| LocalClusterError::NotReady(error.to_string())),
        }
    }

    /// Waits until all `nodes` are Active and agree on a coordinator whose term is later than that of `previous`.
    ///
    /// # Errors
    /// Fails on timeout, reporting each node's status.
    pub async fn wait_for_coordinator(
        &self,
        nodes: &[NodeId],
        previous: Option<ElectedCoordinator>,
    ) -> Result<ElectedCoordinator> {
        let is_later = |coordinator: &ElectedCoordinator| coordinator.is_later_than(previous);
        self.wait_until(nodes, |statuses| agreed_coordinator(statuses).filter(is_later)).await
    }

    /// Waits until all `nodes` respond and `find` returns `Some` for their statuses.
    ///
    /// # Errors
    /// Fails on timeout, reporting each node's status.
    pub async fn wait_until<T>(&self, nodes: &[NodeId], find: impl Fn(&[NodeStatus]) -> Option<T>) -> Result<T> {
        poll_statuses_until(&self.status_client, nodes, find).await
    }
}

/// Returns the coordinator if all nodes are Active and report the same one.
fn agreed_coordinator(statuses: &[NodeStatus]) -> Option<ElectedCoordinator> {
    let coordinator = statuses.first()?.coordinator?;
    let agrees = |status: &NodeStatus| status.state == NodeState::Active && status.coordinator == Some(coordinator);
    statuses.iter().all(agrees).then_some(coordinator)
}

async fn poll_statuses_until<T>(
    cluster: &Cluster,
    nodes: &[NodeId],
    find: impl Fn(&[NodeStatus]) -> Option<T>,
) -> Result<T> {
    let deadline = now() + WAIT_TIMEOUT;
    loop {
        let reports = cluster.status().await;
        let mut statuses: Vec<NodeStatus> = reports.into_iter().filter_map(|report| report.result.ok()).collect();
        statuses.retain(|status| nodes.contains(&status.node));
        if statuses.len() == nodes.len()
            && let Some(value) = find(&statuses)
        {
            return Ok(value);
        }
        let descriptions: Vec<String> = nodes.iter().map(|node| describe_status(*node, &statuses)).collect();
        ensure!(now() < deadline, "timed out after {} s: {}", WAIT_TIMEOUT.as_secs(), descriptions.join(", "));
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Describes which coordinator a node reports.
fn describe_status(node: NodeId, statuses: &[NodeStatus]) -> String {
    match statuses.iter().find(|status| status.node == node) {
        None => format!("node {node} is unreachable"),
        Some(NodeStatus { coordinator: Some(ElectedCoordinator { node: coordinator, term }), .. }) => {
            format!("node {node} reports node {coordinator} as coordinator in term {term}")
        }
        Some(_) => format!("node {node} reports no coordinator"),
    }
}
