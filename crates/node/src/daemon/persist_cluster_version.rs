//! Persists the cluster version in the data directory, so that an older binary can detect incompatible data.

use std::sync::Arc;
use std::time::Duration;

use image_cloud_base::task::spawn_blocking;

use crate::console::detail;
use crate::data_dir::DataDir;
use crate::raft::RaftNode;

/// Delay before retrying a failed write.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Persists the cluster version whenever it increases, until Raft stops.
pub async fn persist_cluster_version(directory: Arc<DataDir>, raft: RaftNode) {
    let mut raft_updates = raft.views();
    loop {
        let version = raft.cluster_version();
        if version > directory.cluster_version() {
            detail!(Info, "node {}: cluster version set to {version}", directory.member().node);
            let directory = directory.clone();
            let result = spawn_blocking(move || directory.set_cluster_version(version)).await;
            if let Ok(Err(error)) = result {
                log::error!("{error}");
                tokio::time::sleep(RETRY_DELAY).await;
                continue;
            }
        }
        let has_raft_stopped = raft_updates.changed().await.is_err();
        if has_raft_stopped {
            return;
        }
    }
}
