//! The cluster that a lesson runs against, with query helpers shared by the lessons.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use image_cloud_base::config::FailureConfig;
use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::event::{NodeEvent, NodeEventKind};
use image_cloud_base::protocol::kv::StateHashResponse;
use image_cloud_base::protocol::status::{ElectedCoordinator, NodeState, NodeStatus};
use image_cloud_base::time::now;
use image_cloud_client::observe::{ClusterObserver, RaftLogComparison, RaftLogComparisonRow};
use image_cloud_client::{ClientSettings, Cluster};

use crate::cluster::local_cluster::{LocalCluster, LocalClusterError, LocalClusterSettings, NodeLogEcho};
use crate::cluster::replica_check::wait_for_convergence;

/// Five nodes keep a quorum when two are killed or partitioned.
const NODE_COUNT: u16 = 5;
const SEED: u64 = 1;
/// Timeout for conditions that normally take under a second, generous enough for a busy machine.
const WAIT_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for one node's status; a failed node never responds.
const STATUS_TIMEOUT: Duration = Duration::from_millis(300);
/// Number of log entries that a lesson inspects.
const MAX_LOG_ENTRIES: usize = 20;
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A running cluster for one lesson. Dropping it stops the nodes.
pub struct LessonCluster {
    /// The node processes.
    pub local: LocalCluster,
    /// Client for these nodes.
    pub cluster: Cluster,
    /// Client with a short status timeout, so that an unresponsive node does not stall polling.
    status_client: Cluster,
    /// The coordinator at the start of the lesson.
    pub initial_leader: ElectedCoordinator,
}

impl LessonCluster {
    /// Starts the nodes and waits until they are ready.
    pub async fn start(run_id: &str, logs: &Path) -> Result<LessonCluster> {
        let settings = LocalClusterSettings {
            nodes: NODE_COUNT,
            workers: 1,
            failures: FailureConfig { random: false, ..FailureConfig::default() },
            seed: SEED,
            run_id: run_id.to_owned(),
            logs: logs.to_owned(),
            echo: NodeLogEcho::Off,
        };
        let mut local = LocalCluster::start(&settings)?;
        let settings = local.client_settings(SEED);
        let status_client = Cluster::new(ClientSettings { query_timeout: STATUS_TIMEOUT, ..settings.clone() })?;
        let cluster = Cluster::new(settings)?;
        let initial_leader = wait_for_coordinator(&status_client, &all_nodes(), None).await;
        // Report an exited node first: it is more informative than a timeout.
        local.check()?;
        Ok(LessonCluster {
            local,
            cluster,
            status_client,
            initial_leader: initial_leader.map_err(|error| LocalClusterError::NotReady(error.to_string()))?,
        })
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
        wait_for_coordinator(&self.status_client, nodes, previous).await
    }

    /// Waits until all `nodes` respond and `find` returns `Some` for their statuses.
    ///
    /// # Errors
    /// Fails on timeout, reporting each node's status.
    pub async fn wait_until<T>(&self, nodes: &[NodeId], find: impl Fn(&[NodeStatus]) -> Option<T>) -> Result<T> {
        wait_until(&self.status_client, nodes, find).await
    }

    /// Waits until all nodes have applied the same entries, compares their state hashes and returns a summary sentence.
    ///
    /// # Errors
    /// Fails if the hashes differ or the nodes do not converge in time.
    pub async fn verify_replicas(&self) -> Result<String> {
        let StateHashResponse { commit, hash } = wait_for_convergence(&self.cluster).await?;
        Ok(format!("All {NODE_COUNT} nodes have {commit} entries and the same state hash: {}…", &hash[..16]))
    }

    /// Returns all events retained by the nodes, in time order.
    pub async fn events(&self) -> Vec<NodeEvent> {
        ClusterObserver::new(self.status_client.clone()).poll().await.events
    }

    /// Returns the last log entries and the nodes that have each one.
    pub async fn log_rows(&self) -> Vec<RaftLogComparisonRow> {
        let tails: Vec<_> = self
            .status_client
            .log_tails(MAX_LOG_ENTRIES, false)
            .await
            .into_iter()
            .filter_map(|(_, tail)| tail.ok())
            .collect();
        RaftLogComparison::from_tails(&tails, MAX_LOG_ENTRIES).entries
    }

    /// Waits until restarted nodes have caught up. Returns one line per recovery.
    ///
    /// # Errors
    /// Fails on timeout.
    pub async fn wait_for_catch_up(&self, nodes: &[NodeId]) -> Result<Vec<String>> {
        self.wait_for_coordinator(&all_nodes(), None).await?;
        let events = self.events().await;
        let recovered = events.iter().filter(|event| matches!(event.what, NodeEventKind::Recovered { .. }));
        let relevant = recovered.filter(|event| nodes.contains(&event.node));
        Ok(relevant.map(|event| format!("node {} {}", event.node, event.what)).collect())
    }

    /// Kills two followers, so that one more failure breaks quorum.
    pub fn kill_two_followers(&mut self) -> Result<()> {
        for node in nodes_except(&[self.initial_leader.node]).into_iter().rev().take(2) {
            self.local.kill(node)?;
        }
        Ok(())
    }
}

async fn wait_for_coordinator(
    cluster: &Cluster,
    nodes: &[NodeId],
    previous: Option<ElectedCoordinator>,
) -> Result<ElectedCoordinator> {
    let agreed_coordinator = |statuses: &[NodeStatus]| {
        let coordinator = statuses.first()?.coordinator?;
        let agrees = |status: &NodeStatus| status.state == NodeState::Active && status.coordinator == Some(coordinator);
        (coordinator.is_later_than(previous) && statuses.iter().all(agrees)).then_some(coordinator)
    };
    wait_until(cluster, nodes, agreed_coordinator).await
}

async fn wait_until<T>(cluster: &Cluster, nodes: &[NodeId], find: impl Fn(&[NodeStatus]) -> Option<T>) -> Result<T> {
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

pub fn all_nodes() -> Vec<NodeId> {
    nodes_except(&[])
}

/// Returns all nodes except `nodes`.
pub fn nodes_except(nodes: &[NodeId]) -> Vec<NodeId> {
    (1..=NODE_COUNT).map(NodeId).filter(|node| !nodes.contains(node)).collect()
}

/// Formats nodes as a command-line argument, e.g. `1,2,3`.
pub fn format_node_list(nodes: &[NodeId]) -> String {
    nodes.iter().map(NodeId::to_string).collect::<Vec<_>>().join(",")
}
