//! Pure group commit policy: decides how long the leader waits for more writes before proposing an entry.
//!
//! Regardless of its size, each entry costs an fsync on every disk, a message to each follower and a wakeup of every
//! thread involved.
//!
//! When an entry completes, two groups of writes compete for the next one: those that queued up in the meantime, and
//! those that the clients of the completed entry are about to send. Without a wait, the groups would take turns, with
//! one entry each. The leader therefore waits until the batch is as large as both groups together, but at most for
//! twice the latency of the last entry.
//!
//! The writes in one [`KvBulkRequest`](image_cloud_protocol::kv::KvBulkRequest) message count as a single write,
//! because their clients get their responses together.
//!
//! Only one entry is in flight at a time. Pipelining two half-sized entries is no faster, even with hundreds of
//! clients.
//!
//! The policy assumes closed-loop clients, which write again after each response. Open-loop clients write at their own
//! rate, but the leader cannot tell the two apart. Under heavy open-loop load, a write takes up to four entry
//! latencies: one for the entry in flight, two for the wait, and one for its own entry. Batches are then three times
//! as large as without the wait.

use std::time::Duration;

/// The leader does not wait if it expects fewer writes than this, so a single client sees no added latency.
const MIN_EXPECTED_WRITES: usize = 8;

/// Shorter waits are skipped, because timers have millisecond resolution.
const MIN_BATCH_DELAY: Duration = Duration::from_millis(1);

/// Upper bound on the wait for more writes.
const MAX_BATCH_DELAY: Duration = Duration::from_millis(5);

/// The expected size of the next batch and the time to wait for it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GroupCommitPolicy {
    expected_writes: usize,
    max_wait: Duration,
}

impl GroupCommitPolicy {
    /// Returns how much longer to wait for more writes, or `None` to propose immediately. `batched` is the current
    /// batch size and `elapsed` is the time spent waiting so far.
    pub fn wait(&self, batched: usize, elapsed: Duration) -> Option<Duration> {
        let is_worth_waiting = self.expected_writes >= MIN_EXPECTED_WRITES && self.max_wait >= MIN_BATCH_DELAY;
        let is_batch_complete = batched >= self.expected_writes;
        if !is_worth_waiting || is_batch_complete || elapsed >= self.max_wait {
            return None;
        }
        Some(self.max_wait - elapsed)
    }

    /// Records a completed entry: its batch size, its latency and the number of writes already queued behind it.
    pub fn entry_done(&mut self, writes: usize, latency: Duration, queued: usize) {
        self.expected_writes = writes + queued;
        self.max_wait = (2 * latency).min(MAX_BATCH_DELAY);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn after_entry(writes: usize, latency: Duration, queued: usize) -> GroupCommitPolicy {
        let mut group_commit = GroupCommitPolicy::default();
        group_commit.entry_done(writes, latency, queued);
        group_commit
    }

    #[test]
    fn no_delay_with_few_clients() {
        assert_eq!(GroupCommitPolicy::default().wait(1, Duration::ZERO), None);
        assert_eq!(after_entry(1, MS, 0).wait(1, Duration::ZERO), None, "a single client");
        assert_eq!(after_entry(3, MS, 4).wait(5, Duration::ZERO), None, "too few clients");
        assert_eq!(after_entry(8, MS / 4, 8).wait(8, Duration::ZERO), None, "below the timer resolution");
    }

    #[test]
    fn waits_up_to_twice_the_last_entry_latency() {
        let group_commit = after_entry(8, 2 * MS, 8);
        assert_eq!(group_commit.wait(8, Duration::ZERO), Some(4 * MS));
        assert_eq!(group_commit.wait(15, 3 * MS), Some(MS));
        assert_eq!(group_commit.wait(16, MS), None, "all expected writes arrived");
        assert_eq!(group_commit.wait(15, 4 * MS), None, "the wait timed out");
        assert_eq!(after_entry(8, 1000 * MS, 8).wait(8, Duration::ZERO), Some(MAX_BATCH_DELAY));
    }

    /// The leader waits only once for clients that stopped writing.
    #[test]
    fn expected_writes_shrink_when_clients_leave() {
        let mut group_commit = after_entry(32, MS, 32);
        assert!(group_commit.wait(32, Duration::ZERO).is_some());
        group_commit.entry_done(32, MS, 0);
        assert_eq!(group_commit.wait(32, Duration::ZERO), None);
    }
}
