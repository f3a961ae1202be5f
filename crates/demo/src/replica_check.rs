//! Replica consistency check.

use std::time::Duration;

use anyhow::{Result, ensure};
use image_cloud_base::protocol::kv::StateHash;
use image_cloud_base::time::now;
use image_cloud_client::Cluster;

/// Time allowed for all nodes to apply the same entries.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Waits until all nodes have applied the same entries, then compares their state hashes.
///
/// # Errors
/// Fails if the hashes differ or the nodes do not converge in time.
pub async fn until_equal(cluster: &Cluster) -> Result<StateHash> {
    let deadline = now() + CATCH_UP_TIMEOUT;
    loop {
        let answers = cluster.state_hashes().await;
        let nodes = answers.len();
        let hashes: Vec<StateHash> = answers.into_iter().filter_map(|(_, answer)| answer.ok()).collect();
        if let Some(first) = hashes.first()
            && hashes.len() == nodes
            && hashes.iter().all(|found| found.commit == first.commit)
        {
            let is_equal = hashes.iter().all(|found| found.hash == first.hash);
            ensure!(is_equal, "after {} entries the replicas differ: {hashes:?}", first.commit);
            return Ok(first.clone());
        }
        ensure!(now() < deadline, "the nodes have not applied the same entries: {hashes:?}");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
