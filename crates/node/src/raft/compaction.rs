//! Log compaction: triggers a snapshot when the log is too large or the last snapshot too old, then purges the entries
//! that it covers. `core::compaction` holds the policy.
//!
//! This bounds a node's disk usage to the log size that triggers a snapshot, the entries written while the snapshot is
//! built, and two snapshots, because the new one is written before the old one is removed.

use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;

pub(crate) use image_cloud_core::log_compaction::SnapshotThresholds;

use image_cloud_base::time;
use image_cloud_base::timer::Ticker;
use image_cloud_core::log_compaction::{LogCompactionStats, SnapshotScheduler};

use crate::raft::RaftConfig;
use crate::raft::handle::RaftGroup;
use crate::raft::log_store::{LogDiskUsage, WeakLogStore};
use crate::raft::types::{Tokio, log_position};

/// Interval between log size checks. A log growing at 100 MiB/s overshoots its limit by at most 5 MiB.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// Interval between checks while the log does not change.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

impl From<&RaftConfig> for SnapshotThresholds {
    fn from(settings: &RaftConfig) -> Self {
        SnapshotThresholds {
            entries: settings.snapshot_after,
            bytes: settings.snapshot_after_bytes,
            age: settings.snapshot_after_time,
        }
    }
}

/// Triggers snapshots and purges the log until the log is closed or Raft stops. About `keep_bytes` of snapshotted
/// entries are retained for lagging followers.
pub(crate) async fn run_compaction(
    group: RaftGroup<Tokio>,
    disk: WeakLogStore,
    limits: SnapshotThresholds,
    keep_bytes: u64,
) {
    let measure = || {
        let LogDiskUsage { on_disk: held, total_written: written } = disk.size()?;
        let metrics = group.raft().data_metrics().borrow_watched().clone();
        let (applied, snapshot) = (log_position(metrics.last_applied).length, log_position(metrics.snapshot).length);
        let state_bytes = group.machine().applied().state.ledger().footprint_bytes();
        Some((
            LogCompactionStats { held, written, state: state_bytes, applied, snapshot },
            log_position(metrics.purged).length,
        ))
    };
    let Some((stats, _)) = measure() else { return };
    let mut compaction = SnapshotScheduler::new(limits, time::now(), stats);
    let (mut ticker, mut metrics) = (Ticker::new(CHECK_INTERVAL), group.raft().data_metrics());
    loop {
        let _ = tokio::time::timeout(IDLE_CHECK_INTERVAL, metrics.changed()).await;
        ticker.tick().await;
        group.expire_partial_snapshot();
        let Some((stats, purged)) = measure() else { return };
        if compaction.step(time::now(), stats) && group.raft().trigger().snapshot().await.is_err() {
            return;
        }
        let snapshot = stats.snapshot.checked_sub(1);
        let up_to =
            snapshot.filter(|_| stats.held > keep_bytes).and_then(|last| disk.last_purgeable_index(keep_bytes, last));
        if let Some(up_to) = up_to.filter(|up_to| *up_to >= purged)
            && group.raft().trigger().purge_log(up_to).await.is_err()
        {
            return;
        }
    }
}
