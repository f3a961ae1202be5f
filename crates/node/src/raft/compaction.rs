//! Keeps the log short: has Raft make a snapshot when the log is too long or the last snapshot too old, and then purges the log behind it.
//! `core::compaction` decides when.
//!
//! The disk space of a node is bounded. It holds the log up to the size that triggers a snapshot, what is written while the snapshot is
//! made, and two snapshots, because the next one is written beside the last.

use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;

pub(crate) use image_cloud_core::compaction::Limits;

use image_cloud_base::time;
use image_cloud_core::compaction::{Compaction, Seen};

use crate::raft::RaftSettings;
use crate::raft::group::Group;
use crate::raft::log_store::{LogBytes, LogDisk};
use crate::raft::types::{Tokio, position};

/// How often the size of the log is checked. A log that grows by 100 MiB a second exceeds its limit by 5 MiB at most.
const CHECK_EVERY: Duration = Duration::from_millis(50);

impl From<&RaftSettings> for Limits {
    fn from(settings: &RaftSettings) -> Self {
        Limits {
            entries: settings.snapshot_after,
            bytes: settings.snapshot_after_bytes,
            age: settings.snapshot_after_time,
        }
    }
}

/// Makes snapshots and purges the log until the log is closed or Raft has stopped. About `keep_bytes` of the log stay although a snapshot
/// covers them, for followers that lag.
pub(crate) async fn compact(group: Group<Tokio>, disk: LogDisk, limits: Limits, keep_bytes: u64) {
    let measure = || {
        let LogBytes { held, written } = disk.bytes()?;
        let metrics = group.raft().data_metrics().borrow_watched().clone();
        let (applied, snapshot) = (position(metrics.last_applied).length, position(metrics.snapshot).length);
        let state = group.machine().applied().state.ledger().footprint_bytes();
        Some((Seen { held, written, state, applied, snapshot }, position(metrics.purged).length))
    };
    let Some((seen, _)) = measure() else { return };
    let mut compaction = Compaction::new(limits, time::now(), seen);
    loop {
        tokio::time::sleep(CHECK_EVERY).await;
        let Some((seen, purged)) = measure() else { return };
        if compaction.step(time::now(), seen) && group.raft().trigger().snapshot().await.is_err() {
            return;
        }
        let snapshot = seen.snapshot.checked_sub(1);
        let upto = snapshot.filter(|_| seen.held > keep_bytes).and_then(|last| disk.dispensable(keep_bytes, last));
        if let Some(upto) = upto.filter(|upto| *upto >= purged)
            && group.raft().trigger().purge_log(upto).await.is_err()
        {
            return;
        }
    }
}
