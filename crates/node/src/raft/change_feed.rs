//! A bounded buffer of recent ledger changes, for watchers.
//!
//! It is not part of the replicated state, and starts empty after a restart or snapshot installation. Requests for
//! older changes fail with [`Forgotten`].

use std::collections::VecDeque;
use std::sync::Arc;

use image_cloud_base::protocol::ledger::Change;
use parking_lot::{Mutex, MutexGuard};
use thiserror::Error;
use tokio::sync::watch;

/// Maximum number of retained changes. An entry's changes are added before old ones are evicted, so the buffer briefly
/// exceeds this. For a typical entry, it still fits in a capacity of 8,192.
const CHANGES_LIMIT: usize = 7_000;

/// Maximum total size of the retained keys and values: 16 MiB.
const BYTES_LIMIT: usize = 16 << 20;

/// Some of the requested changes have been evicted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("only the changes after revision {after} are kept: read the present state, and watch from there")]
pub struct Forgotten {
    /// All changes after this revision are retained. Changes at or before it may be missing.
    pub after: u64,
}

/// The buffer of recent changes. Clones share the same state.
#[derive(Clone)]
pub(crate) struct Feed {
    kept: Arc<Mutex<RecentChanges>>,
    revision: Arc<watch::Sender<u64>>,
}

#[derive(Default)]
struct RecentChanges {
    changes: VecDeque<Change>,
    bytes: usize,
    /// The buffer holds all changes after this revision.
    complete_after: u64,
}

impl Feed {
    /// Creates an empty feed for a ledger at `revision`.
    pub fn new(revision: u64) -> Feed {
        let kept = RecentChanges { complete_after: revision, ..RecentChanges::default() };
        Feed { kept: Arc::new(Mutex::new(kept)), revision: Arc::new(watch::Sender::new(revision)) }
    }

    fn kept(&self) -> MutexGuard<'_, RecentChanges> {
        self.kept.lock()
    }

    /// Appends the changes of one log entry, in revision order, and wakes the watchers.
    pub fn push(&self, changes: Vec<Change>) {
        let Some(revision) = changes.last().map(|change| change.revision()) else { return };
        let mut kept = self.kept();
        for change in changes {
            kept.bytes += change.size_bytes();
            kept.changes.push_back(change);
        }
        // Evict whole revisions, so that a watcher never mistakes a partial batch for a complete one.
        while kept.changes.len() > CHANGES_LIMIT || kept.bytes > BYTES_LIMIT {
            let Some(oldest) = kept.changes.front().map(|change| change.revision()) else { break };
            while kept.changes.front().is_some_and(|change| change.revision() == oldest) {
                let gone = kept.changes.pop_front().map_or(0, |change| change.size_bytes());
                kept.bytes -= gone;
            }
            kept.complete_after = oldest;
        }
        drop(kept);
        self.revision.send_replace(revision);
    }

    /// Clears the feed after a snapshot has replaced the ledger, which is now at `revision`.
    pub fn restart(&self, revision: u64) {
        *self.kept() = RecentChanges { complete_after: revision, ..RecentChanges::default() };
        self.revision.send_replace(revision);
    }

    /// Returns the changes after `revision` whose keys start with `prefix`, and the revision up to which the result is
    /// complete. Stops after `limit` changes, but only at a revision boundary.
    pub fn after(&self, revision: u64, prefix: &[u8], limit: usize) -> Result<(Vec<Change>, u64), Forgotten> {
        let kept = self.kept();
        if revision < kept.complete_after {
            return Err(Forgotten { after: kept.complete_after });
        }
        let from = kept.changes.partition_point(|change| change.revision() <= revision);
        let mut found: Vec<Change> = Vec::new();
        let mut seen = revision;
        for change in kept.changes.range(from..) {
            if found.len() >= limit && change.revision() != seen {
                return Ok((found, seen));
            }
            seen = change.revision();
            if change.key().starts_with(prefix) {
                found.push(change.clone());
            }
        }
        Ok((found, seen))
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

    fn change(revision: u64, key: &str) -> Change {
        Change::Gone { key: Bytes::copy_from_slice(key.as_bytes()), revision }
    }

    #[test]
    fn watchers_get_every_change_in_order_or_are_told_what_is_missing() {
        let feed = Feed::new(10);
        feed.push(vec![change(11, "a/1"), change(11, "b/1")]);
        feed.push(vec![change(12, "a/2")]);
        let keys = |found: &[Change]| found.iter().map(|change| change.key().clone()).collect::<Vec<_>>();
        let (found, seen) = feed.after(10, b"a/", 100).unwrap();
        assert_eq!((keys(&found), seen), (vec![Bytes::from("a/1"), Bytes::from("a/2")], 12));
        assert_eq!(feed.after(12, b"", 100).unwrap(), (Vec::new(), 12));
        assert_eq!(feed.after(9, b"", 100), Err(Forgotten { after: 10 }));
        let (found, seen) = feed.after(10, b"", 1).unwrap();
        assert_eq!((found.len(), seen), (2, 11), "a revision is not cut in two");

        for revision in 13..13 + CHANGES_LIMIT as u64 {
            feed.push(vec![change(revision, "k")]);
        }
        assert_eq!(feed.after(11, b"", 1), Err(Forgotten { after: 12 }));
        assert_eq!(feed.after(12, b"", CHANGES_LIMIT + 1).unwrap().0.len(), CHANGES_LIMIT);
        feed.restart(50_000);
        assert_eq!(feed.after(20_000, b"", 1), Err(Forgotten { after: 50_000 }));
    }
}
