//! Follows the cluster version: opens the write gate, and persists the version in the data directory, so that an older
//! binary can detect incompatible data.

use std::sync::Arc;
use std::time::Duration;

use image_cloud_base::task::spawn_blocking;
use image_cloud_protocol::cluster_version::ClusterVersion;

use crate::console::detail;
use crate::data_dir::DataDir;
use crate::raft::RaftNode;
use crate::state::SharedNodeState;

/// Delay before retrying a failed write.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Persists the cluster version whenever it increases, until Raft stops.
pub async fn persist_cluster_version(directory: Arc<DataDir>, raft: RaftNode, shared: Arc<SharedNodeState>) {
    let mut raft_updates = raft.views();
    loop {
        let version = raft.cluster_version();
        // After a restart, the directory shows that the version entry is committed before the log is replayed up to it.
        if version.max(directory.cluster_version()) >= ClusterVersion::OLDEST {
            // This fails only if the gate is already open.
            let _ = shared.write_gate.set(());
        }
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
