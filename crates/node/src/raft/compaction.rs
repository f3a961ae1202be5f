//! Log compaction: triggers a snapshot when the log is too large or the last snapshot too old, then purges the entries
//! that it covers. `core::log_compaction` holds the policy.
//!
//! This bounds a node's disk usage to the sum of:
//!
//! - the log size that triggers a snapshot,
//! - the entries written while the snapshot is built, and
//! - two snapshots, because the new one is written before the old one is removed.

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
    log_store: WeakLogStore,
    thresholds: SnapshotThresholds,
    keep_bytes: u64,
) {
    let Some(initial) = measure(&group, &log_store) else { return };
    let mut scheduler = SnapshotScheduler::new(thresholds, time::now(), initial.stats);
    let mut ticker = Ticker::new(CHECK_INTERVAL);
    let mut metrics = group.raft().data_metrics();
    loop {
        // Wait until the log changes or the idle interval ends. The ticker limits the rate of checks on a busy log.
        let _ = tokio::time::timeout(IDLE_CHECK_INTERVAL, metrics.changed()).await;
        ticker.tick().await;
        // This periodic loop also frees an incoming snapshot that the leader has stopped sending.
        group.expire_partial_snapshot();
        let Some(measurement) = measure(&group, &log_store) else { return };

        let is_snapshot_due = scheduler.step(time::now(), measurement.stats);
        // The two triggers below fail only if Raft has stopped.
        if is_snapshot_due {
            let Ok(()) = group.raft().trigger().snapshot().await else { return };
        }
        if let Some(index) = last_index_to_purge(&log_store, &measurement, keep_bytes) {
            let Ok(()) = group.raft().trigger().purge_log(index).await else { return };
        }
    }
}

struct LogMeasurement {
    stats: LogCompactionStats,
    purged_entries: u64,
}

/// Measures the log. Returns `None` if the log is closed.
fn measure(group: &RaftGroup<Tokio>, log_store: &WeakLogStore) -> Option<LogMeasurement> {
    let LogDiskUsage { on_disk, total_written } = log_store.size()?;
    let metrics = group.raft().data_metrics().borrow_watched().clone();
    let ledger_bytes = group.machine().applied().state.ledger().footprint_bytes();
    let stats = LogCompactionStats {
        held: on_disk,
        written: total_written,
        state: ledger_bytes,
        applied: log_position(metrics.last_applied).length,
        snapshot: log_position(metrics.snapshot).length,
    };
    Some(LogMeasurement { stats, purged_entries: log_position(metrics.purged).length })
}

/// Returns the index up to which the log should be purged, if any. Only entries in the snapshot can be purged.
fn last_index_to_purge(log_store: &WeakLogStore, measurement: &LogMeasurement, keep_bytes: u64) -> Option<u64> {
    let log_bytes = measurement.stats.held;
    let snapshot_entries = measurement.stats.snapshot;
    if snapshot_entries == 0 || log_bytes <= keep_bytes {
        return None;
    }
    let last_snapshot_index = snapshot_entries - 1;
    let index = log_store.last_purgeable_index(keep_bytes, last_snapshot_index)?;
    let is_already_purged = index < measurement.purged_entries;
    if is_already_purged { None } else { Some(index) }
}
