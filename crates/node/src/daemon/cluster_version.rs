//! Persists the cluster version in the data directory, so that an older binary can detect incompatible data.

use std::sync::Arc;
use std::time::Duration;

use crate::admin::data_dir::DataDir;
use crate::raft::RaftNode;

/// Delay before retrying a failed write.
const PAUSE: Duration = Duration::from_secs(1);

/// Persists the cluster version whenever it increases, until Raft stops.
pub async fn record_level(directory: Arc<DataDir>, raft: RaftNode) {
    let mut views = raft.views();
    loop {
        let level = raft.level();
        if level > directory.level() {
            log::info!("node {}: the cluster works like {level} from now on", directory.member().node);
            let directory = directory.clone();
            let written = tokio::task::spawn_blocking(move || directory.note_level(level)).await;
            if let Ok(Err(error)) = written {
                log::error!("{error}");
                tokio::time::sleep(PAUSE).await;
                continue;
            }
        }
        if views.changed().await.is_err() {
            return;
        }
    }
}
