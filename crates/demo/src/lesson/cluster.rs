//! The cluster that a lesson runs against, with query helpers shared by the lessons.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use image_cloud_base::config::FailureNumbers;
use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::event::{Event, EventKind};
use image_cloud_base::protocol::kv::StateHash;
use image_cloud_base::protocol::status::{Leadership, NodeState, NodeStatus};
use image_cloud_base::time::now;
use image_cloud_client::observe::{LogRow, LogTable, Observer};
use image_cloud_client::{ClientSettings, Cluster};

use crate::cluster::{ClusterError, ClusterPlan, Echo, OwnCluster};
use crate::replica_check::until_equal;

/// Five nodes keep a quorum when two are killed or partitioned.
const NODES: u16 = 5;
const SEED: u64 = 1;
/// Timeout for conditions that normally take under a second, generous enough for a busy machine.
const PATIENCE: Duration = Duration::from_secs(10);
/// Timeout for one node's status; a failed node never responds.
const STATUS_TIMEOUT: Duration = Duration::from_millis(300);
/// Number of log entries that a lesson inspects.
const LOG_ENTRIES: usize = 20;
const LOOK_EVERY: Duration = Duration::from_millis(20);

/// A running cluster for one lesson. Dropping it stops the nodes.
pub struct Class {
    /// The node processes.
    pub own: OwnCluster,
    /// Client for these nodes.
    pub cluster: Cluster,
    /// Client with a short status timeout, so that an unresponsive node does not stall polling.
    status_client: Cluster,
    /// The coordinator at the start of the lesson.
    pub first: Leadership,
}

impl Class {
    /// Starts the nodes and waits until they are ready.
    pub async fn open(run_id: &str, logs: &Path) -> Result<Class> {
        let plan = ClusterPlan {
            nodes: NODES,
            workers: 1,
            failures: FailureNumbers { random: false, ..FailureNumbers::default() },
            seed: SEED,
            run_id: run_id.to_owned(),
            logs: logs.to_owned(),
            echo: Echo::Off,
        };
        let mut own = OwnCluster::start(&plan)?;
        let settings = own.client_settings(SEED);
        let status_client = Cluster::new(ClientSettings { query_timeout: STATUS_TIMEOUT, ..settings.clone() })?;
        let cluster = Cluster::new(settings)?;
        let first = agreed(&status_client, &all(), None).await;
        // Report an exited node first: it is more informative than a timeout.
        own.check()?;
        Ok(Class { own, cluster, status_client, first: first.map_err(|why| ClusterError::NotReady(why.to_string()))? })
    }

    /// Waits until all `nodes` are Active and agree on a coordinator whose term is later than that of `before`.
    ///
    /// # Errors
    /// Fails on timeout, reporting each node's status.
    pub async fn agreed(&self, nodes: &[NodeId], before: Option<Leadership>) -> Result<Leadership> {
        agreed(&self.status_client, nodes, before).await
    }

    /// Waits until all `nodes` respond and `find` returns `Some` for their statuses.
    ///
    /// # Errors
    /// Fails on timeout, reporting each node's status.
    pub async fn until<T>(&self, nodes: &[NodeId], find: impl Fn(&[NodeStatus]) -> Option<T>) -> Result<T> {
        until(&self.status_client, nodes, find).await
    }

    /// Waits until all nodes have applied the same entries, compares their state hashes and returns a summary sentence.
    ///
    /// # Errors
    /// Fails if the hashes differ or the nodes do not converge in time.
    pub async fn equal(&self) -> Result<String> {
        let StateHash { commit, hash } = until_equal(&self.cluster).await?;
        Ok(format!("All {NODES} nodes have {commit} entries and the hash {}…", &hash[..16]))
    }

    /// Returns all events retained by the nodes, in time order.
    pub async fn events(&self) -> Vec<Event> {
        Observer::new(self.status_client.clone()).look().await.events
    }

    /// Returns the last log entries and the nodes that have each one.
    pub async fn log(&self) -> Vec<LogRow> {
        let ends: Vec<_> =
            self.status_client.log_ends(LOG_ENTRIES, false).await.into_iter().filter_map(|(_, end)| end.ok()).collect();
        LogTable::of(&ends, LOG_ENTRIES).entries
    }

    /// Waits until restarted nodes have caught up. Returns one line per recovery.
    ///
    /// # Errors
    /// Fails on timeout.
    pub async fn caught_up(&self, nodes: &[NodeId]) -> Result<Vec<String>> {
        self.agreed(&all(), None).await?;
        let events = self.events().await;
        let recovered = events.iter().filter(|event| matches!(event.what, EventKind::Recovered { .. }));
        let of_nodes = recovered.filter(|event| nodes.contains(&event.node));
        Ok(of_nodes.map(|event| format!("node {} {}", event.node, event.what)).collect())
    }

    /// Kills two followers, so that one more failure breaks quorum.
    pub fn sabotage(&mut self) -> Result<()> {
        for node in others(&[self.first.node]).into_iter().rev().take(2) {
            self.own.kill(node)?;
        }
        Ok(())
    }
}

async fn agreed(cluster: &Cluster, nodes: &[NodeId], before: Option<Leadership>) -> Result<Leadership> {
    let agreed_coordinator = |statuses: &[NodeStatus]| {
        let named = statuses.first()?.coordinator?;
        let names_it = |status: &NodeStatus| status.state == NodeState::Active && status.coordinator == Some(named);
        (named.is_later_than(before) && statuses.iter().all(names_it)).then_some(named)
    };
    until(cluster, nodes, agreed_coordinator).await
}

async fn until<T>(cluster: &Cluster, nodes: &[NodeId], find: impl Fn(&[NodeStatus]) -> Option<T>) -> Result<T> {
    let deadline = now() + PATIENCE;
    loop {
        let reports = cluster.status().await;
        let mut statuses: Vec<NodeStatus> = reports.into_iter().filter_map(|report| report.result.ok()).collect();
        statuses.retain(|status| nodes.contains(&status.node));
        if statuses.len() == nodes.len()
            && let Some(found) = find(&statuses)
        {
            return Ok(found);
        }
        let words: Vec<String> = nodes.iter().map(|node| describe(*node, &statuses)).collect();
        ensure!(now() < deadline, "after {} s {}", PATIENCE.as_secs(), words.join(", "));
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

/// Describes which coordinator a node reports.
fn describe(node: NodeId, statuses: &[NodeStatus]) -> String {
    match statuses.iter().find(|status| status.node == node) {
        None => format!("node {node} does not answer"),
        Some(NodeStatus { coordinator: Some(Leadership { node: named, term }), .. }) => {
            format!("node {node} names node {named} in term {term}")
        }
        Some(_) => format!("node {node} names nobody"),
    }
}

pub fn all() -> Vec<NodeId> {
    others(&[])
}

/// Returns all nodes except `nodes`.
pub fn others(nodes: &[NodeId]) -> Vec<NodeId> {
    (1..=NODES).map(NodeId).filter(|node| !nodes.contains(node)).collect()
}

/// Formats nodes as a command-line argument, e.g. `1,2,3`.
pub fn as_argument(nodes: &[NodeId]) -> String {
    nodes.iter().map(NodeId::to_string).collect::<Vec<_>>().join(",")
}
