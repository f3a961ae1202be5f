//! Log compaction policy: triggers a snapshot based on log growth and the age of the last snapshot.

use std::time::Duration;

use image_cloud_base::time::Moment;

/// Hard cap on entries between snapshots, regardless of state size. Each entry costs about 56 bytes of memory and is
/// read at startup.
const MOST_ENTRIES: u64 = 1_000_000;

/// Snapshot thresholds. The entry and byte limits apply only once the log has grown by the size of the state, which
/// avoids repeatedly rewriting a large state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Maximum number of entries since the last snapshot.
    pub entries: u64,
    /// Maximum number of log bytes since the last snapshot.
    pub bytes: u64,
    /// Maximum snapshot age. Applies only if entries were written since the snapshot.
    pub age: Duration,
}

/// Point-in-time log and state sizes. `applied` and `snapshot` count entries from the start of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Seen {
    /// Current size of the log, in bytes.
    pub held: u64,
    /// Total bytes ever written to the log.
    pub written: u64,
    /// Size of the ledger, in bytes.
    pub state: u64,
    /// Number of applied entries.
    pub applied: u64,
    /// Number of entries covered by the last snapshot.
    pub snapshot: u64,
}

/// Decides when a snapshot is due.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Compaction {
    limits: Limits,
    /// Number of entries covered by the last snapshot.
    snapshot: u64,
    /// Total bytes written to the log when the last snapshot started.
    written: u64,
    /// When the last snapshot completed.
    since: Moment,
    /// Total bytes written when the in-progress snapshot was requested, or `None` if there is none.
    requested: Option<u64>,
}

impl Compaction {
    /// Creates the policy. Bytes already in the log count as written since the last snapshot.
    pub fn new(limits: Limits, now: Moment, seen: Seen) -> Self {
        let written = seen.written - seen.held;
        Compaction { limits, snapshot: seen.snapshot, written, since: now, requested: None }
    }

    /// Returns `true` if a snapshot should start now. At most one snapshot is in progress at a time.
    pub fn step(&mut self, now: Moment, seen: Seen) -> bool {
        if seen.snapshot > self.snapshot {
            self.snapshot = seen.snapshot;
            self.written = self.requested.take().unwrap_or(seen.written);
            self.since = now;
        }
        let (entries, bytes) = (seen.applied.saturating_sub(seen.snapshot), seen.written - self.written);
        let is_over_limit = bytes >= self.limits.bytes || entries >= self.limits.entries;
        let is_long = (is_over_limit && bytes >= seen.state) || entries >= MOST_ENTRIES;
        let is_old = now.since(self.since) >= self.limits.age;
        let is_due = self.requested.is_none() && entries > 0 && (is_long || is_old);
        if is_due {
            self.requested = Some(seen.written);
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: Limits = Limits { entries: 100, bytes: 1000, age: Duration::from_secs(60) };

    fn seen(written: u64, state: u64, applied: u64, snapshot: u64) -> Seen {
        Seen { held: written, written, state, applied, snapshot }
    }

    fn begun() -> Compaction {
        Compaction::new(LIMITS, Moment(0), seen(0, 0, 0, 0))
    }

    /// One snapshot is taken per [`Limits::bytes`] of log, regardless of how long it takes and how much log is retained
    /// afterward.
    #[test]
    fn a_snapshot_is_requested_once_when_the_log_is_large() {
        let mut compaction = begun();
        let now = Moment(0);
        assert!(!compaction.step(now, seen(999, 0, 9, 0)));
        assert!(compaction.step(now, seen(1000, 0, 10, 0)));
        assert!(!compaction.step(now, seen(5000, 0, 50, 0)), "it is being made");
        assert!(
            compaction.step(now, seen(5000, 0, 50, 10)),
            "it is there, and 4000 bytes have been written since it was begun"
        );
        assert!(!compaction.step(now, seen(5999, 0, 59, 50)));
        assert!(compaction.step(now, seen(6000, 0, 60, 50)));
        // A snapshot installed by the leader also resets the counters.
        assert!(!compaction.step(now, seen(6100, 0, 61, 61)));
    }

    #[test]
    fn many_small_entries_are_enough_for_a_snapshot() {
        let mut compaction = begun();
        assert!(!compaction.step(Moment(0), seen(500, 0, 99, 0)));
        assert!(compaction.step(Moment(0), seen(500, 0, 100, 0)));
        assert!(!compaction.step(Moment(0), seen(900, 0, 199, 100)));
        assert!(compaction.step(Moment(0), seen(900, 0, 200, 100)));
    }

    #[test]
    fn with_a_large_state_the_log_must_grow_by_its_size() {
        for entries in [9, 900] {
            let mut compaction = begun();
            assert!(!compaction.step(Moment(0), seen(2999, 3000, entries, 0)));
            assert!(compaction.step(Moment(0), seen(3000, 3000, entries, 0)));
        }
        assert!(!begun().step(Moment(0), seen(2999, 3000, MOST_ENTRIES - 1, 0)));
        assert!(begun().step(Moment(0), seen(2999, 3000, MOST_ENTRIES, 0)), "a start would take too long");
    }

    #[test]
    fn an_old_snapshot_is_replaced_if_anything_was_written() {
        let mut compaction = begun();
        let minute = Moment::from_millis(60_000);
        assert!(!compaction.step(minute, seen(0, 0, 0, 0)), "nothing to keep");
        assert!(!compaction.step(Moment::from_millis(59_999), seen(10, 0, 1, 0)));
        assert!(compaction.step(minute, seen(10, 0, 1, 0)));
        assert!(!compaction.step(minute, seen(10, 0, 1, 1)));
        assert!(!compaction.step(Moment::from_millis(120_000), seen(10, 0, 1, 1)), "nothing was written");
    }
}
