//! Log compaction: triggers a snapshot when the log is too large or the last snapshot too old, then purges the entries
//! that it covers. `core::compaction` holds the policy.
//!
//! This bounds a node's disk usage to the log size that triggers a snapshot, the entries written while the snapshot is
//! built, and two snapshots, because the new one is written before the old one is removed.

use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;

pub(crate) use image_cloud_core::compaction::Limits;

use image_cloud_base::time;
use image_cloud_core::compaction::{Compaction, Seen};

use crate::raft::RaftSettings;
use crate::raft::group::Group;
use crate::raft::log_store::{LogBytes, LogDisk};
use crate::raft::types::{Tokio, position};

/// Interval between log size checks. A log growing at 100 MiB/s overshoots its limit by at most 5 MiB.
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

/// Triggers snapshots and purges the log until the log is closed or Raft stops. About `keep_bytes` of snapshotted
/// entries are retained for lagging followers.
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
