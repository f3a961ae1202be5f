//! The cluster that a lesson runs against, with query helpers shared by the lessons.

use std::ops::{Deref, DerefMut};
use std::path::Path;

use anyhow::Result;
use image_cloud_client::observe::{ClusterObserver, RaftLogComparison, RaftLogComparisonRow};
use image_cloud_protocol::cluster_version::ClusterVersion;
use image_cloud_protocol::event::{NodeEvent, NodeEventKind};
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::kv::StateHashResponse;
use image_cloud_protocol::status::{ElectedCoordinator, NodeStatus};

use crate::cluster::replica_check::wait_for_convergence;
use crate::cluster::scripted_cluster::ScriptedCluster;

/// Five nodes keep a quorum when two are killed or partitioned.
const NODE_COUNT: u16 = 5;
const SEED: u64 = 1;
/// Number of log entries that a lesson inspects.
const MAX_LOG_ENTRIES: usize = 20;
const SHOWN_HASH_DIGITS: usize = 16;

/// A running cluster for one lesson. Dropping it stops the nodes.
pub struct LessonCluster {
    nodes: ScriptedCluster,
    /// The coordinator at the start of the lesson.
    pub initial_coordinator: ElectedCoordinator,
}

impl Deref for LessonCluster {
    type Target = ScriptedCluster;

    fn deref(&self) -> &ScriptedCluster {
        &self.nodes
    }
}

impl DerefMut for LessonCluster {
    fn deref_mut(&mut self) -> &mut ScriptedCluster {
        &mut self.nodes
    }
}

impl LessonCluster {
    /// Starts the nodes and waits until they are ready. `loads` holds the simulated loads of the first nodes.
    pub async fn start(run_id: &str, logs: &Path, loads: &[f64]) -> Result<LessonCluster> {
        let mut nodes = ScriptedCluster::start(NODE_COUNT, loads, SEED, run_id, logs)?;
        let initial_coordinator = nodes.wait_until_ready().await?;
        // A new cluster accepts no write before it has a version, which a partition would then keep from it.
        let has_version = |status: &NodeStatus| status.level >= ClusterVersion::OLDEST;
        nodes.wait_until(&all_nodes(), |statuses| statuses.iter().all(has_version).then_some(())).await?;
        Ok(LessonCluster { nodes, initial_coordinator })
    }

    /// Waits until all nodes have applied the same entries, compares their state hashes and returns a summary sentence.
    ///
    /// # Errors
    /// Fails if the hashes differ or the nodes do not converge in time.
    pub async fn verify_replicas(&self) -> Result<String> {
        let StateHashResponse { commit, hash } = wait_for_convergence(&self.cluster).await?;
        let short_hash = &hash[..SHOWN_HASH_DIGITS];
        Ok(format!("All {NODE_COUNT} nodes have {commit} entries and the same state hash: {short_hash}…"))
    }

    /// Returns all events retained by the nodes, in time order.
    pub async fn events(&self) -> Vec<NodeEvent> {
        ClusterObserver::new(self.status_client.clone()).poll().await.events
    }

    /// Returns the last log entries and the nodes that have each one.
    pub async fn log_rows(&self) -> Vec<RaftLogComparisonRow> {
        // Some entries only advance the cluster's time.
        let include_time_entries = false;
        let responses = self.status_client.log_tails(MAX_LOG_ENTRIES, include_time_entries).await;
        let tails: Vec<_> = responses.into_iter().filter_map(|(_address, tail)| tail.ok()).collect();
        RaftLogComparison::from_tails(&tails, MAX_LOG_ENTRIES).entries
    }

    /// Waits until restarted nodes have caught up. Returns one line per recovery.
    ///
    /// # Errors
    /// Fails on timeout.
    pub async fn wait_for_catch_up(&self, nodes: &[NodeId]) -> Result<Vec<String>> {
        // A restarted node becomes Active only after it has caught up, and `wait_for_coordinator` waits until every
        // node is Active.
        let previous_coordinator = None;
        self.wait_for_coordinator(&all_nodes(), previous_coordinator).await?;
        let events = self.events().await;
        let recovered = events.iter().filter(|event| matches!(event.what, NodeEventKind::Recovered { .. }));
        let relevant = recovered.filter(|event| nodes.contains(&event.node));
        Ok(relevant.map(|event| format!("node {} {}", event.node, event.what)).collect())
    }

    /// Kills two followers, so that one more failure breaks quorum.
    pub fn kill_two_followers(&mut self) -> Result<()> {
        let followers = nodes_except(&[self.initial_coordinator.node]);
        for node in followers.into_iter().rev().take(2) {
            self.local.kill(node)?;
        }
        Ok(())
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
