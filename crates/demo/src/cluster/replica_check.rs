//! Checks that the replicas are consistent: nodes that have applied the same log entries must have the same state.

use std::time::Duration;

use anyhow::{Result, ensure};
use image_cloud_base::protocol::kv::StateHashResponse;
use image_cloud_base::time::now;
use image_cloud_client::Cluster;

/// Time allowed for all nodes to apply the same entries.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Waits until all nodes have applied the same entries, then compares their state hashes.
///
/// # Errors
/// Fails if the hashes differ or the nodes do not converge in time.
pub async fn wait_for_convergence(cluster: &Cluster) -> Result<StateHashResponse> {
    let deadline = now() + CATCH_UP_TIMEOUT;
    loop {
        let responses = cluster.state_hashes().await;
        let node_count = responses.len();
        let hashes: Vec<StateHashResponse> = responses.into_iter().filter_map(|(_, response)| response.ok()).collect();
        if let Some(first) = hashes.first()
            && hashes.len() == node_count
            && hashes.iter().all(|other| other.commit == first.commit)
        {
            let are_hashes_equal = hashes.iter().all(|other| other.hash == first.hash);
            ensure!(are_hashes_equal, "replicas differ after {} entries: {hashes:?}", first.commit);
            return Ok(first.clone());
        }
        ensure!(now() < deadline, "timed out waiting for the nodes to apply the same entries: {hashes:?}");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
