//! Group commit, **pure**: how long a leader waits for more writes before it proposes an entry.
//!
//! Each entry costs a sync on every disk, a message to each follower and a wake-up of every thread on the way, however many writes it has.
//! Clients whose writes were just answered usually write again, a moment after the clients whose writes were waiting. So the leader waits
//! for both groups. It expects as many writes as the last entry had, plus as many as were unanswered when that entry was done. If all of
//! them come, one entry has the writes of both groups, which would otherwise take turns. If they do not come, the wait ends after twice the
//! time that the last entry took.
//!
//! The writes of one message ([`Bulk`](crate::protocol::kv::Bulk)) count as one here, because their clients are answered together.
//!
//! One entry is in flight at a time. Two, each with half of the writes, are no faster, even with hundreds of clients.
//!
//! The leader cannot distinguish clients that wait for each answer from clients that do not. If many of the latter write at once, an entry
//! has three times as many writes, and a write takes up to four times as long as an entry instead of twice.

use std::time::Duration;

/// With fewer expected writes than this, the leader does not wait, so that a single client is answered at once.
const FEWEST_EXPECTED: usize = 8;

/// The leader does not wait if the wait would be shorter than this, because timers have a resolution of a millisecond.
const SHORTEST_WAIT: Duration = Duration::from_millis(1);

/// The longest wait for more writes.
const LONGEST_WAIT: Duration = Duration::from_millis(5);

/// How many writes the leader expects for the next entry, and how long it waits for them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GroupCommit {
    /// The number of writes that the leader expects.
    expected: usize,
    max_wait: Duration,
}

impl GroupCommit {
    /// How much longer the leader waits for more writes; `None` if it proposes the entry at once. `gathered` writes are here, and the wait
    /// has lasted for `waited`.
    pub fn wait(&self, gathered: usize, waited: Duration) -> Option<Duration> {
        if self.expected < FEWEST_EXPECTED || gathered >= self.expected || self.max_wait < SHORTEST_WAIT {
            return None;
        }
        self.max_wait.checked_sub(waited).filter(|left| !left.is_zero())
    }

    /// An entry of `writes` writes is done, and took `took`. `others` more writes wait already.
    pub fn entry_done(&mut self, writes: usize, took: Duration, others: usize) {
        *self = GroupCommit { expected: writes + others, max_wait: (2 * took).min(LONGEST_WAIT) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn after(writes: usize, took: Duration, waiting: usize) -> GroupCommit {
        let mut group_commit = GroupCommit::default();
        group_commit.entry_done(writes, took, waiting);
        group_commit
    }

    #[test]
    fn the_leader_does_not_wait_for_a_few_clients() {
        assert_eq!(GroupCommit::default().wait(1, Duration::ZERO), None);
        assert_eq!(after(1, MS, 0).wait(1, Duration::ZERO), None, "one client alone");
        assert_eq!(after(3, MS, 4).wait(5, Duration::ZERO), None, "a few");
        assert_eq!(after(8, MS / 4, 8).wait(8, Duration::ZERO), None, "too short to wait for");
    }

    #[test]
    fn the_leader_waits_for_all_clients_for_twice_the_time_of_the_last_entry() {
        let group_commit = after(8, 2 * MS, 8);
        assert_eq!(group_commit.wait(8, Duration::ZERO), Some(4 * MS));
        assert_eq!(group_commit.wait(15, 3 * MS), Some(MS));
        assert_eq!(group_commit.wait(16, MS), None, "all are here");
        assert_eq!(group_commit.wait(15, 4 * MS), None, "the wait is over");
        assert_eq!(after(8, 1000 * MS, 8).wait(8, Duration::ZERO), Some(LONGEST_WAIT));
    }

    /// The leader waits only once for clients that have gone away.
    #[test]
    fn clients_that_did_not_come_are_not_expected_again() {
        let mut group_commit = after(32, MS, 32);
        assert!(group_commit.wait(32, Duration::ZERO).is_some());
        group_commit.entry_done(32, MS, 0);
        assert_eq!(group_commit.wait(32, Duration::ZERO), None);
    }
}
