//! A bounded buffer of recent ledger changes, for watchers.
//!
//! It is not part of the replicated state, and starts empty after a restart or snapshot installation. Requests for
//! older changes fail with [`RevisionCompacted`].
//!
//! The ledger is the replicated state, and a *revision* is one version of it. Applying a log entry can change many
//! keys. The buffer evicts all changes of an entry together.

use std::collections::VecDeque;
use std::sync::Arc;

use image_cloud_protocol::ledger::KvChange;
use parking_lot::{Mutex, MutexGuard};
use thiserror::Error;
use tokio::sync::watch;

/// Number of changes after which older log entries are evicted. The buffer holds slightly more, because only whole
/// entries are evicted. The value leaves a margin below 8,192, beyond which the buffer would double its allocation.
const RETAINED_CHANGES: usize = 7_000;

/// Total size of the keys and values after which older log entries are evicted: 16 MiB.
const RETAINED_BYTES: usize = 16 << 20;

/// Minimum number of retained log entries. A single large entry can exceed both limits above. Without this minimum, it
/// would evict the entries just before it, which even an up-to-date watcher may not have read yet.
const MIN_RETAINED_ENTRIES: usize = 4;

/// The buffer shrinks once its capacity exceeds this multiple of what it needs.
const MAX_OVERALLOCATION_FACTOR: usize = 4;

/// Some of the requested changes have been evicted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("changes up to revision {after} have been compacted; hint: read the current state and watch from its revision")]
pub(crate) struct RevisionCompacted {
    /// All changes after this revision are retained. Changes at or before it may be missing.
    pub after: u64,
}

/// The buffer of recent changes. Clones share the same state.
#[derive(Clone)]
pub(crate) struct ChangeFeed {
    recent: Arc<Mutex<RecentChanges>>,
    latest_revision: Arc<watch::Sender<u64>>,
}

impl ChangeFeed {
    /// Creates an empty feed for a ledger at `revision`.
    pub fn new(revision: u64) -> ChangeFeed {
        let recent = RecentChanges { complete_after: revision, ..RecentChanges::default() };
        ChangeFeed { recent: Arc::new(Mutex::new(recent)), latest_revision: Arc::new(watch::Sender::new(revision)) }
    }

    fn lock_recent(&self) -> MutexGuard<'_, RecentChanges> {
        self.recent.lock()
    }

    /// Appends the changes of one log entry, in revision order, and wakes the watchers.
    pub fn push(&self, changes: Vec<KvChange>) {
        let Some(revision) = changes.last().map(|change| change.revision()) else { return };
        let mut recent = self.lock_recent();
        recent.push(revision, changes);
        recent.evict();
        drop(recent);
        self.latest_revision.send_replace(revision);
    }

    /// Clears the feed after a snapshot has replaced the ledger, which is now at `revision`.
    pub fn reset(&self, revision: u64) {
        *self.lock_recent() = RecentChanges { complete_after: revision, ..RecentChanges::default() };
        self.latest_revision.send_replace(revision);
    }

    /// Returns the changes after `revision` whose keys start with `prefix`, and the revision up to which the result is
    /// complete. Stops after `limit` changes, but only at a revision boundary.
    pub fn changes_after(
        &self,
        revision: u64,
        prefix: &[u8],
        limit: usize,
    ) -> Result<(Vec<KvChange>, u64), RevisionCompacted> {
        let recent = self.lock_recent();
        if revision < recent.complete_after {
            return Err(RevisionCompacted { after: recent.complete_after });
        }
        let start = recent.changes.partition_point(|change| change.revision() <= revision);
        let mut matches: Vec<KvChange> = Vec::new();
        let mut scanned_up_to = revision;
        for change in recent.changes.range(start..) {
            let starts_new_revision = change.revision() != scanned_up_to;
            if matches.len() >= limit && starts_new_revision {
                break;
            }
            scanned_up_to = change.revision();
            if change.key().starts_with(prefix) {
                matches.push(change.clone());
            }
        }
        Ok((matches, scanned_up_to))
    }

    /// Subscribes to the revision of the latest change.
    pub fn subscribe(&self) -> watch::Receiver<u64> {
        self.latest_revision.subscribe()
    }
}

#[derive(Default)]
struct RecentChanges {
    changes: VecDeque<KvChange>,
    /// The log entries that `changes` came from, oldest first.
    entries: VecDeque<RetainedEntry>,
    total_weight: Weight,
    /// The buffer holds all changes after this revision.
    complete_after: u64,
}

struct RetainedEntry {
    revision: u64,
    change_count: usize,
    weight: Weight,
}

/// How much entries count toward the limits. One entry's weight is capped at a fraction of each limit, so that it takes
/// at least [`MIN_RETAINED_ENTRIES`] entries to reach a limit.
#[derive(Clone, Copy, Default)]
struct Weight {
    changes: usize,
    bytes: usize,
}

impl Weight {
    fn of_entry(changes: &[KvChange]) -> Weight {
        let bytes: usize = changes.iter().map(KvChange::size_bytes).sum();
        Weight {
            changes: changes.len().min(RETAINED_CHANGES / MIN_RETAINED_ENTRIES),
            bytes: bytes.min(RETAINED_BYTES / MIN_RETAINED_ENTRIES),
        }
    }

    fn without(self, part: Weight) -> Weight {
        Weight { changes: self.changes - part.changes, bytes: self.bytes - part.bytes }
    }

    fn reaches_limit(self) -> bool {
        self.changes >= RETAINED_CHANGES || self.bytes >= RETAINED_BYTES
    }
}

impl RecentChanges {
    fn push(&mut self, revision: u64, changes: Vec<KvChange>) {
        let weight = Weight::of_entry(&changes);
        self.total_weight.changes += weight.changes;
        self.total_weight.bytes += weight.bytes;
        self.entries.push_back(RetainedEntry { revision, change_count: changes.len(), weight });
        self.changes.extend(changes);
    }

    /// Evicts the oldest entry as long as the rest still reach one of the limits. Only whole entries are evicted, so
    /// that a watcher never mistakes a partial revision for a complete one.
    fn evict(&mut self) {
        while let Some(&RetainedEntry { revision, change_count, weight }) = self.entries.front() {
            let remaining_weight = self.total_weight.without(weight);
            if !remaining_weight.reaches_limit() {
                break;
            }
            self.entries.pop_front();
            self.changes.drain(..change_count);
            self.total_weight = remaining_weight;
            self.complete_after = revision;
        }

        // A large entry leaves the buffer mostly unused once it is evicted. Release that memory.
        let needed_capacity = self.changes.len().max(RETAINED_CHANGES);
        if self.changes.capacity() > MAX_OVERALLOCATION_FACTOR * needed_capacity {
            self.changes.shrink_to_fit();
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn change(revision: u64, key: &str) -> KvChange {
        KvChange::Gone { key: Bytes::copy_from_slice(key.as_bytes()), revision }
    }

    #[test]
    fn changes_are_ordered_and_compaction_is_reported() {
        let feed = ChangeFeed::new(10);
        feed.push(vec![change(11, "a/1"), change(11, "b/1")]);
        feed.push(vec![change(12, "a/2")]);
        let keys = |matches: &[KvChange]| matches.iter().map(|change| change.key().clone()).collect::<Vec<_>>();
        let (matches, scanned_up_to) = feed.changes_after(10, b"a/", 100).unwrap();
        assert_eq!((keys(&matches), scanned_up_to), (vec![Bytes::from("a/1"), Bytes::from("a/2")], 12));
        assert_eq!(feed.changes_after(12, b"", 100).unwrap(), (Vec::new(), 12));
        assert_eq!(feed.changes_after(9, b"", 100), Err(RevisionCompacted { after: 10 }));
        let (matches, scanned_up_to) = feed.changes_after(10, b"", 1).unwrap();
        assert_eq!((matches.len(), scanned_up_to), (2, 11), "a revision must not be split");

        for revision in 13..13 + RETAINED_CHANGES as u64 {
            feed.push(vec![change(revision, "k")]);
        }
        assert_eq!(feed.changes_after(11, b"", 1), Err(RevisionCompacted { after: 12 }));
        assert_eq!(feed.changes_after(12, b"", RETAINED_CHANGES + 1).unwrap().0.len(), RETAINED_CHANGES);
        feed.reset(50_000);
        assert_eq!(feed.changes_after(20_000, b"", 1), Err(RevisionCompacted { after: 50_000 }));
    }

    #[test]
    fn large_entry_is_retained_with_its_neighbors() {
        let feed = ChangeFeed::new(0);
        let large = |revision| vec![change(revision, &"k".repeat(1024)); 5 * RETAINED_CHANGES];
        feed.push(vec![change(1, "a")]);
        feed.push(large(2));
        feed.push(vec![change(3, "a")]);
        assert_eq!(feed.changes_after(0, b"", usize::MAX).unwrap().0.len(), 5 * RETAINED_CHANGES + 2);

        (4..=20).for_each(|revision| feed.push(large(revision)));
        assert_eq!(feed.changes_after(0, b"", 1), Err(RevisionCompacted { after: 20 - MIN_RETAINED_ENTRIES as u64 }));
    }

    #[test]
    fn feed_has_its_full_capacity_after_shrinking_and_after_a_reset() {
        let feed = ChangeFeed::new(0);
        // Ten of these entries fill the feed.
        let assert_feed_fills = |after: u64| {
            for revision in after + 1..=after + 11 {
                feed.push(vec![change(revision, "k"); RETAINED_CHANGES / 10]);
            }
            assert_eq!(feed.changes_after(after, b"", 1), Err(RevisionCompacted { after: after + 1 }));
            let (changes, _) = feed.changes_after(after + 1, b"", usize::MAX).unwrap();
            assert_eq!(changes.len(), RETAINED_CHANGES);
        };
        feed.push(vec![change(1, "k"); 5 * RETAINED_CHANGES]);
        assert_feed_fills(1);
        assert!(feed.lock_recent().changes.capacity() <= MAX_OVERALLOCATION_FACTOR * RETAINED_CHANGES);
        feed.reset(100);
        assert_feed_fills(100);
    }
}
