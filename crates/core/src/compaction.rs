//! Decides when the log is replaced by a snapshot: by its length, and by the age of the last snapshot.

use std::time::Duration;

use image_cloud_base::time::Moment;

/// The most entries that the log grows by, however large the state is. A node keeps some 56 bytes in memory for each, and reads all of them
/// when it starts.
const MOST_ENTRIES: u64 = 1_000_000;

/// When a snapshot is made. But the log must first grow by the size of the state, or a large state would be written again and again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Entries that the log may grow by after a snapshot.
    pub entries: u64,
    /// Bytes that the log may grow by after a snapshot.
    pub bytes: u64,
    /// Greatest age of a snapshot, if anything was written since then.
    pub age: Duration,
}

/// What the node sees of its log and its state at one moment. Both `applied` and `snapshot` count entries from the beginning of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Seen {
    /// Bytes that the log has now.
    pub held: u64,
    /// Bytes that were ever written to the log.
    pub written: u64,
    /// Size of the ledger, in bytes.
    pub state: u64,
    /// Entries that are applied.
    pub applied: u64,
    /// Entries that the last snapshot covers.
    pub snapshot: u64,
}

/// Decides when a snapshot is due.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Compaction {
    limits: Limits,
    /// Entries that the last snapshot covers.
    snapshot: u64,
    /// Bytes that had been written to the log when the last snapshot was begun.
    written: u64,
    /// When the last snapshot was finished.
    since: Moment,
    /// Bytes that had been written when the present snapshot was requested; `None` while no snapshot is being made.
    requested: Option<u64>,
}

impl Compaction {
    /// The bytes that are in the log at the start count as written since the last snapshot.
    pub fn new(limits: Limits, now: Moment, seen: Seen) -> Self {
        let written = seen.written - seen.held;
        Compaction { limits, snapshot: seen.snapshot, written, since: now, requested: None }
    }

    /// Whether to make a snapshot. Each is requested once, and the next one only after it is finished.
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

    /// There is one snapshot for every [`Limits::bytes`] of log, however long it takes to make, and however much of the log is kept
    /// afterwards.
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
        // A snapshot that the leader sent counts, too.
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
