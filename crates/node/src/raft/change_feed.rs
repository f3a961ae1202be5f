//! The latest changes of the ledger, for clients that watch it. The list is not part of the replicated state: it starts empty when the node
//! restarts or installs a snapshot. A watcher that asks for older changes is told that they are gone.

use std::collections::VecDeque;
use std::sync::Arc;

use image_cloud_base::protocol::ledger::Change;
use parking_lot::{Mutex, MutexGuard};
use thiserror::Error;
use tokio::sync::watch;

/// How many changes are kept. The changes of an entry are added before old ones are dropped, so the list is longer for a moment. For an
/// ordinary entry it still fits the 8,192 places to which its buffer grows.
const CHANGES_LIMIT: usize = 7_000;

/// How many bytes the keys and values of the kept changes may have: 16 MiB.
const BYTES_LIMIT: usize = 16 << 20;

/// Some of the requested changes are no longer kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("only the changes after revision {after} are kept: read the present state, and watch from there")]
pub struct Forgotten {
    /// All changes after this revision are kept. Those of this revision or earlier ones may be missing.
    pub after: u64,
}

/// The list of the latest changes. Clones share it.
#[derive(Clone)]
pub(crate) struct Feed {
    kept: Arc<Mutex<RecentChanges>>,
    revision: Arc<watch::Sender<u64>>,
}

#[derive(Default)]
struct RecentChanges {
    changes: VecDeque<Change>,
    bytes: usize,
    /// All changes after this revision are in the list.
    complete_after: u64,
}

impl Feed {
    /// Starts an empty list for a ledger that is at `revision`.
    pub fn new(revision: u64) -> Feed {
        let kept = RecentChanges { complete_after: revision, ..RecentChanges::default() };
        Feed { kept: Arc::new(Mutex::new(kept)), revision: Arc::new(watch::Sender::new(revision)) }
    }

    fn kept(&self) -> MutexGuard<'_, RecentChanges> {
        self.kept.lock()
    }

    /// Adds the changes of one log entry, in the order of their revisions, and wakes the watchers.
    pub fn push(&self, changes: Vec<Change>) {
        let Some(revision) = changes.last().map(|change| change.revision()) else { return };
        let mut kept = self.kept();
        for change in changes {
            kept.bytes += change.size_bytes();
            kept.changes.push_back(change);
        }
        // Drop all changes of a revision together: a watcher must not take half of a batch for all of it.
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

    /// Empties the list: a snapshot has replaced the ledger, which is at `revision` now.
    pub fn restart(&self, revision: u64) {
        *self.kept() = RecentChanges { complete_after: revision, ..RecentChanges::default() };
        self.revision.send_replace(revision);
    }

    /// Returns the changes after `revision` whose keys begin with `prefix`, and the revision up to which the answer is complete. Stops
    /// after `limit` changes, but never within a revision.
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

    /// The revision of the latest change. Its receiver wakes at each new one.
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
