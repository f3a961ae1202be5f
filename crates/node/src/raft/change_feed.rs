//! A bounded buffer of recent ledger changes, for watchers.
//!
//! It is not part of the replicated state, and starts empty after a restart or snapshot installation. Requests for
//! older changes fail with [`RevisionCompacted`].

use std::collections::VecDeque;
use std::sync::Arc;

use image_cloud_base::protocol::ledger::KvChange;
use parking_lot::{Mutex, MutexGuard};
use thiserror::Error;
use tokio::sync::watch;

/// Maximum number of retained changes. An entry's changes are added before old ones are evicted, so the buffer briefly
/// exceeds this. For a typical entry, it still fits in a capacity of 8,192.
const MAX_CHANGES: usize = 7_000;

/// Maximum total size of the retained keys and values: 16 MiB.
const MAX_BYTES: usize = 16 << 20;

/// Some of the requested changes have been evicted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("changes up to revision {after} have been compacted; hint: read the current state and watch from its revision")]
pub struct RevisionCompacted {
    /// All changes after this revision are retained. Changes at or before it may be missing.
    pub after: u64,
}

/// The buffer of recent changes. Clones share the same state.
#[derive(Clone)]
pub(crate) struct ChangeFeed {
    recent: Arc<Mutex<RecentChanges>>,
    revision: Arc<watch::Sender<u64>>,
}

#[derive(Default)]
struct RecentChanges {
    changes: VecDeque<KvChange>,
    bytes: usize,
    /// The buffer holds all changes after this revision.
    complete_after: u64,
}

impl ChangeFeed {
    /// Creates an empty feed for a ledger at `revision`.
    pub fn new(revision: u64) -> ChangeFeed {
        let recent = RecentChanges { complete_after: revision, ..RecentChanges::default() };
        ChangeFeed { recent: Arc::new(Mutex::new(recent)), revision: Arc::new(watch::Sender::new(revision)) }
    }

    fn recent(&self) -> MutexGuard<'_, RecentChanges> {
        self.recent.lock()
    }

    /// Appends the changes of one log entry, in revision order, and wakes the watchers.
    pub fn push(&self, changes: Vec<KvChange>) {
        let Some(revision) = changes.last().map(|change| change.revision()) else { return };
        let mut recent = self.recent();
        for change in changes {
            recent.bytes += change.size_bytes();
            recent.changes.push_back(change);
        }
        // Evict whole revisions, so that a watcher never mistakes a partial batch for a complete one.
        while recent.changes.len() > MAX_CHANGES || recent.bytes > MAX_BYTES {
            let Some(oldest) = recent.changes.front().map(|change| change.revision()) else { break };
            while recent.changes.front().is_some_and(|change| change.revision() == oldest) {
                let evicted_bytes = recent.changes.pop_front().map_or(0, |change| change.size_bytes());
                recent.bytes -= evicted_bytes;
            }
            recent.complete_after = oldest;
        }
        drop(recent);
        self.revision.send_replace(revision);
    }

    /// Clears the feed after a snapshot has replaced the ledger, which is now at `revision`.
    pub fn reset(&self, revision: u64) {
        *self.recent() = RecentChanges { complete_after: revision, ..RecentChanges::default() };
        self.revision.send_replace(revision);
    }

    /// Returns the changes after `revision` whose keys start with `prefix`, and the revision up to which the result is
    /// complete. Stops after `limit` changes, but only at a revision boundary.
    pub fn changes_after(
        &self,
        revision: u64,
        prefix: &[u8],
        limit: usize,
    ) -> Result<(Vec<KvChange>, u64), RevisionCompacted> {
        let recent = self.recent();
        if revision < recent.complete_after {
            return Err(RevisionCompacted { after: recent.complete_after });
        }
        let start = recent.changes.partition_point(|change| change.revision() <= revision);
        let mut matches: Vec<KvChange> = Vec::new();
        let mut last_revision = revision;
        for change in recent.changes.range(start..) {
            if matches.len() >= limit && change.revision() != last_revision {
                return Ok((matches, last_revision));
            }
            last_revision = change.revision();
            if change.key().starts_with(prefix) {
                matches.push(change.clone());
            }
        }
        Ok((matches, last_revision))
    }

    /// Subscribes to the revision of the latest change.
    pub fn revision(&self) -> watch::Receiver<u64> {
        self.revision.subscribe()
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
        let (matches, last_revision) = feed.changes_after(10, b"a/", 100).unwrap();
        assert_eq!((keys(&matches), last_revision), (vec![Bytes::from("a/1"), Bytes::from("a/2")], 12));
        assert_eq!(feed.changes_after(12, b"", 100).unwrap(), (Vec::new(), 12));
        assert_eq!(feed.changes_after(9, b"", 100), Err(RevisionCompacted { after: 10 }));
        let (matches, last_revision) = feed.changes_after(10, b"", 1).unwrap();
        assert_eq!((matches.len(), last_revision), (2, 11), "a revision must not be split");

        for revision in 13..13 + MAX_CHANGES as u64 {
            feed.push(vec![change(revision, "k")]);
        }
        assert_eq!(feed.changes_after(11, b"", 1), Err(RevisionCompacted { after: 12 }));
        assert_eq!(feed.changes_after(12, b"", MAX_CHANGES + 1).unwrap().0.len(), MAX_CHANGES);
        feed.reset(50_000);
        assert_eq!(feed.changes_after(20_000, b"", 1), Err(RevisionCompacted { after: 50_000 }));
    }
}
