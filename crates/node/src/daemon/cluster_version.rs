//! Records the cluster's level in the data directory, so that an older program sees that it cannot read the data.

use std::sync::Arc;
use std::time::Duration;

use crate::admin::data_dir::DataDir;
use crate::raft::RaftNode;

/// Pause after a failed write.
const PAUSE: Duration = Duration::from_secs(1);

/// Records the level each time it rises, until Raft has ended.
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
