//! Checks that the replicas are consistent: nodes that have applied the same log entries must have the same state.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Result, ensure};
use futures::stream::{FuturesUnordered, StreamExt};
use image_cloud_base::time::now;
use image_cloud_client::Cluster;
use image_cloud_client::api::NodeStatusResult;
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::kv::StateHashResponse;
use image_cloud_protocol::status::NodeState;

use super::replica_comparison::{ReplicaComparison, index_with_different_hashes};

/// Time allowed for all nodes to apply the same entries.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(20);
/// The longest time for which a comparison delays a report. Healthy nodes agree within a few heartbeats.
const COMPARISON_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Waits until all nodes have applied the same entries, then compares their state hashes.
///
/// # Errors
/// Fails if the hashes differ or the nodes do not converge in time.
pub(crate) async fn wait_for_convergence(cluster: &Cluster) -> Result<StateHashResponse> {
    let deadline = now() + CATCH_UP_TIMEOUT;
    loop {
        let responses = cluster.state_hashes().await;
        let node_count = responses.len();
        let hashes: Vec<StateHashResponse> = responses.into_iter().filter_map(|(_, response)| response.ok()).collect();
        if let Some(first) = hashes.first()
            && hashes.len() == node_count
            && hashes.iter().all(|other| other.commit == first.commit)
        {
            let are_hashes_equal = index_with_different_hashes(&hashes).is_none();
            ensure!(are_hashes_equal, "replicas differ after {} entries: {hashes:?}", first.commit);
            return Ok(first.clone());
        }
        ensure!(now() < deadline, "timed out waiting for the nodes to apply the same entries: {hashes:?}");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Compares the nodes that are Active in `reports`. Those that do not catch up in time are left out.
pub(crate) async fn compare_active_nodes(cluster: &Cluster, reports: &[NodeStatusResult]) -> ReplicaComparison {
    let nodes: Vec<NodeId> = reports.iter().filter_map(|report| report.node).collect();
    let active: Vec<&NodeStatusResult> = reports.iter().filter(|report| is_active(report)).collect();
    let mut responses = BTreeMap::new();
    if active.len() < 2 {
        return ReplicaComparison::new(&nodes, &responses);
    }
    let poll_until_decided = async {
        loop {
            fetch_hashes(cluster, &active, &mut responses).await;
            let comparison = ReplicaComparison::new(&nodes, &responses);
            if comparison.are_different() || comparison.hashes.len() == active.len() {
                break;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    // After a timeout, the responses so far decide.
    let _ = tokio::time::timeout(COMPARISON_TIMEOUT, poll_until_decided).await;
    ReplicaComparison::new(&nodes, &responses)
}

fn is_active(report: &NodeStatusResult) -> bool {
    report.result.as_ref().is_ok_and(|status| status.state == NodeState::Active)
}

/// Stores each response as it arrives, so that a hung node does not hide the others.
async fn fetch_hashes(
    cluster: &Cluster,
    reports: &[&NodeStatusResult],
    responses: &mut BTreeMap<NodeId, StateHashResponse>,
) {
    let mut queries = FuturesUnordered::new();
    for report in reports {
        queries.push(async move { (report.node, cluster.state_hash(report).await) });
    }
    while let Some(result) = queries.next().await {
        if let (Some(node), Ok(response)) = result {
            responses.insert(node, response);
        }
    }
}
