//! Log compaction policy: triggers a snapshot based on log growth and the age of the last snapshot.

use std::time::Duration;

use image_cloud_protocol::time::MonotonicTime;

/// Hard cap on entries between snapshots, regardless of state size. Each entry costs about 56 bytes of memory and is
/// read at startup.
const MAX_LOG_ENTRIES: u64 = 1_000_000;

/// Interval at which a snapshot request is repeated until a new snapshot appears in [`LogCompactionStats`].
///
/// A request can remain without a result. Raft ignores it while building an earlier snapshot, and that snapshot never
/// appears in the stats if the leader has installed a newer one. Without a repeat, the scheduler would wait forever.
const REQUEST_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Snapshot thresholds. The entry and byte limits apply only once the log has grown by the size of the state, which
/// avoids repeatedly rewriting a large state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotThresholds {
    /// Maximum number of entries since the last snapshot.
    pub entries: u64,
    /// Maximum number of log bytes since the last snapshot.
    pub bytes: u64,
    /// Maximum snapshot age. Applies only if entries were written since the snapshot.
    pub age: Duration,
}

/// Point-in-time log and state sizes. `applied` and `snapshot` count entries from the start of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogCompactionStats {
    /// Current size of the log, in bytes.
    pub held: u64,
    /// Total bytes ever written to the log.
    pub written: u64,
    /// Size of the replicated state, in bytes.
    pub state: u64,
    /// Number of applied entries.
    pub applied: u64,
    /// Number of entries covered by the last snapshot.
    pub snapshot: u64,
}

/// Decides when a snapshot is due.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotScheduler {
    limits: SnapshotThresholds,
    /// Number of entries covered by the last snapshot.
    snapshot_entries: u64,
    /// Total bytes written to the log when the last snapshot was requested or installed.
    bytes_written_at_snapshot: u64,
    /// When the last snapshot completed.
    last_snapshot_at: MonotonicTime,
    pending_request: Option<SnapshotRequest>,
}

/// A request for a snapshot that has not appeared in the stats yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct SnapshotRequest {
    /// Total bytes written to the log when the request was first sent.
    bytes_written: u64,
    last_sent_at: MonotonicTime,
}

impl SnapshotScheduler {
    /// Creates the policy. Bytes already in the log count as written since the last snapshot.
    pub fn new(limits: SnapshotThresholds, now: MonotonicTime, stats: LogCompactionStats) -> Self {
        let LogCompactionStats { written: bytes_written, held: bytes_in_log, .. } = stats;
        let bytes_written_at_snapshot = bytes_written - bytes_in_log;
        SnapshotScheduler {
            limits,
            snapshot_entries: stats.snapshot,
            bytes_written_at_snapshot,
            last_snapshot_at: now,
            pending_request: None,
        }
    }

    /// Returns `true` if a snapshot should start now. Until it completes, the request is repeated every few seconds.
    pub fn step(&mut self, now: MonotonicTime, stats: LogCompactionStats) -> bool {
        let has_new_snapshot = stats.snapshot > self.snapshot_entries;
        if has_new_snapshot {
            self.record_snapshot(now, stats);
        }
        if !self.needs_snapshot(now, stats) {
            return false;
        }

        let Some(request) = &mut self.pending_request else {
            self.pending_request = Some(SnapshotRequest { bytes_written: stats.written, last_sent_at: now });
            return true;
        };
        let is_retry_due = now.since(request.last_sent_at) >= REQUEST_RETRY_INTERVAL;
        if is_retry_due {
            // `bytes_written` stays, because the snapshot for the first request may still be in progress.
            request.last_sent_at = now;
        }
        is_retry_due
    }

    fn record_snapshot(&mut self, now: MonotonicTime, stats: LogCompactionStats) {
        self.snapshot_entries = stats.snapshot;
        self.bytes_written_at_snapshot = match self.pending_request {
            Some(request) => request.bytes_written,
            // An unrequested snapshot, e.g. one that the leader installed, is assumed to cover the whole log.
            None => stats.written,
        };
        self.pending_request = None;
        self.last_snapshot_at = now;
    }

    /// Whether the log has grown too much since the last snapshot, or that snapshot is too old.
    fn needs_snapshot(&self, now: MonotonicTime, stats: LogCompactionStats) -> bool {
        let new_entries = stats.applied.saturating_sub(stats.snapshot);
        let new_bytes = stats.written - self.bytes_written_at_snapshot;
        if new_entries == 0 {
            return false;
        }
        let is_over_limit = new_bytes >= self.limits.bytes || new_entries >= self.limits.entries;
        let has_outgrown_state = new_bytes >= stats.state;
        let is_too_large = (is_over_limit && has_outgrown_state) || new_entries >= MAX_LOG_ENTRIES;
        let is_too_old = now.since(self.last_snapshot_at) >= self.limits.age;
        is_too_large || is_too_old
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: SnapshotThresholds = SnapshotThresholds { entries: 100, bytes: 1000, age: Duration::from_secs(60) };

    fn stats(written: u64, state: u64, applied: u64, snapshot: u64) -> LogCompactionStats {
        LogCompactionStats { held: written, written, state, applied, snapshot }
    }

    fn new_compaction() -> SnapshotScheduler {
        SnapshotScheduler::new(LIMITS, MonotonicTime(0), stats(0, 0, 0, 0))
    }

    /// One snapshot is taken per [`SnapshotThresholds::bytes`] of log, regardless of how long it takes and how much log
    /// is retained afterward.
    #[test]
    fn byte_limit_requests_one_snapshot() {
        let mut compaction = new_compaction();
        let now = MonotonicTime(0);
        assert!(!compaction.step(now, stats(999, 0, 9, 0)));
        assert!(compaction.step(now, stats(1000, 0, 10, 0)));
        assert!(!compaction.step(now, stats(5000, 0, 50, 0)), "a snapshot is already in progress");
        assert!(
            compaction.step(now, stats(5000, 0, 50, 10)),
            "the snapshot completed, and 4000 bytes were written since it started"
        );
        assert!(!compaction.step(now, stats(5999, 0, 59, 50)));
        assert!(compaction.step(now, stats(6000, 0, 60, 50)));
        // A snapshot installed by the leader also resets the counters.
        assert!(!compaction.step(now, stats(6100, 0, 61, 61)));
    }

    #[test]
    fn ignored_request_is_repeated() {
        let (mut compaction, at) = (new_compaction(), MonotonicTime::from_millis);
        let requests = [0, 4_999, 5_000, 5_001, 10_000].map(|now| compaction.step(at(now), stats(1000, 0, 10, 0)));
        assert_eq!(requests, [true, false, true, false, true]);
        assert!(!compaction.step(at(15_000), stats(1100, 0, 11, 10)), "the snapshot completed");
    }

    #[test]
    fn entry_limit_triggers_snapshot() {
        let mut compaction = new_compaction();
        assert!(!compaction.step(MonotonicTime(0), stats(500, 0, 99, 0)));
        assert!(compaction.step(MonotonicTime(0), stats(500, 0, 100, 0)));
        assert!(!compaction.step(MonotonicTime(0), stats(900, 0, 199, 100)));
        assert!(compaction.step(MonotonicTime(0), stats(900, 0, 200, 100)));
    }

    #[test]
    fn log_must_grow_by_state_size_before_snapshot() {
        for entries in [9, 900] {
            let mut compaction = new_compaction();
            assert!(!compaction.step(MonotonicTime(0), stats(2999, 3000, entries, 0)));
            assert!(compaction.step(MonotonicTime(0), stats(3000, 3000, entries, 0)));
        }
        assert!(!new_compaction().step(MonotonicTime(0), stats(2999, 3000, MAX_LOG_ENTRIES - 1, 0)));
        assert!(
            new_compaction().step(MonotonicTime(0), stats(2999, 3000, MAX_LOG_ENTRIES, 0)),
            "the hard cap bounds startup time"
        );
    }

    #[test]
    fn age_limit_triggers_snapshot_only_after_writes() {
        let mut compaction = new_compaction();
        let minute = MonotonicTime::from_millis(60_000);
        assert!(!compaction.step(minute, stats(0, 0, 0, 0)), "the log is empty");
        assert!(!compaction.step(MonotonicTime::from_millis(59_999), stats(10, 0, 1, 0)));
        assert!(compaction.step(minute, stats(10, 0, 1, 0)));
        assert!(!compaction.step(minute, stats(10, 0, 1, 1)));
        assert!(!compaction.step(MonotonicTime::from_millis(120_000), stats(10, 0, 1, 1)), "nothing was written");
    }

    #[test]
    fn bytes_in_the_log_at_startup_count_toward_the_limit() {
        let now = MonotonicTime(0);
        let mut compaction =
            SnapshotScheduler::new(LIMITS, now, LogCompactionStats { held: 300, ..stats(5000, 0, 9, 4) });
        assert_eq!([5699, 5700].map(|written| compaction.step(now, stats(written, 0, 10, 4))), [false, true]);
    }
}
