//! The blobs (encrypted files) that the nodes should delete promptly.
//!
//! A blob is listed here if its last offer or share link was explicitly withdrawn or declined, or if it is an unshared
//! upload that was discarded because its owner uploaded too much. Nodes also delete every other unreferenced blob, but
//! only after a waiting period (`core::blob_lifecycle`). Losing an entry is therefore safe: it only delays a deletion.
//!
//! No command reads this table. Snapshots include it from cluster version 9; before that, each node knows only the
//! withdrawals in its own log.

use image_cloud_protocol::blobs::FileHash;
use image_cloud_protocol::user::UnixMillis;
use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};

use super::snapshot_serde;

/// How long an entry is retained, so that a node that was down still learns of the withdrawal.
const ENTRY_TTL_MS: u64 = 7 * 24 * 3_600_000;
/// The size limit of the table. The oldest entries are evicted first.
const MAX_ENTRIES: usize = 20_000;

/// When each withdrawn blob lost its last reference.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "WithdrawnBlobsSnapshot")]
pub struct WithdrawnBlobTable {
    withdrawn_at: OrdMap<FileHash, UnixMillis>,
    #[serde(skip_serializing)]
    by_time: OrdSet<(UnixMillis, FileHash)>,
}

#[derive(Deserialize)]
struct WithdrawnBlobsSnapshot {
    #[serde(deserialize_with = "snapshot_serde::map::<FileHash, _, _, _>")]
    #[serde(rename = "dates")]
    withdrawn_at: OrdMap<FileHash, UnixMillis>,
}

impl From<WithdrawnBlobsSnapshot> for WithdrawnBlobTable {
    fn from(WithdrawnBlobsSnapshot { withdrawn_at }: WithdrawnBlobsSnapshot) -> WithdrawnBlobTable {
        let by_time = withdrawn_at.iter().map(|(hash, timestamp)| (*timestamp, *hash)).collect();
        WithdrawnBlobTable { withdrawn_at, by_time }
    }
}

impl WithdrawnBlobTable {
    /// When the blob was withdrawn.
    pub fn withdrawn_at(&self, hash: FileHash) -> Option<UnixMillis> {
        self.withdrawn_at.get(&hash).copied()
    }

    /// The withdrawals after `time`, oldest first.
    pub fn after(&self, time: UnixMillis) -> impl Iterator<Item = (UnixMillis, FileHash)> {
        let next_millisecond = UnixMillis(time.0.saturating_add(1));
        let lowest_hash = FileHash([0; 32]);
        self.by_time.range((next_millisecond, lowest_hash)..).copied()
    }

    pub(super) fn insert(&mut self, hash: FileHash, timestamp: UnixMillis) {
        self.remove(hash);
        self.withdrawn_at.insert(hash, timestamp);
        self.by_time.insert((timestamp, hash));
        self.expire(timestamp);
    }

    pub(super) fn remove(&mut self, hash: FileHash) {
        if let Some(timestamp) = self.withdrawn_at.remove(&hash) {
            self.by_time.remove(&(timestamp, hash));
        }
    }

    /// Evicts entries that are too old or exceed the size limit.
    pub(super) fn expire(&mut self, now: UnixMillis) {
        while let Some(&(timestamp, hash)) = self.by_time.get_min() {
            let is_recent = timestamp.0.saturating_add(ENTRY_TTL_MS) > now.0;
            if is_recent && self.withdrawn_at.len() <= MAX_ENTRIES {
                break;
            }
            self.remove(hash);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_fills_to_its_limit_after_an_expiry() {
        let mut table = WithdrawnBlobTable::default();
        table.insert(FileHash([255; 32]), UnixMillis(0));
        table.expire(UnixMillis(ENTRY_TTL_MS));
        assert_eq!(table, WithdrawnBlobTable::default());

        for number in 0..MAX_ENTRIES as u64 + 2 {
            let mut hash = [0; 32];
            hash[..8].copy_from_slice(&number.to_be_bytes());
            table.insert(FileHash(hash), UnixMillis(ENTRY_TTL_MS + number));
        }
        assert_eq!(table.withdrawn_at.len(), MAX_ENTRIES);
        assert_eq!(table.after(UnixMillis(ENTRY_TTL_MS + 1)).count(), MAX_ENTRIES);
    }
}
