//! The ledger's size, and whether a write fits.
//!
//! Besides its tables, the ledger caches the results of recent writes for deduplication (*dedup*): a retry gets the
//! cached result instead of being applied again.

use image_cloud_base::protocol::backup::RecordCounts;
use image_cloud_base::protocol::ledger::{LedgerRequest, LedgerWriteCommand};

use super::Ledger;

/// Approximate per-key overhead in bytes: the revisions and the map nodes.
pub(super) const KEY_OVERHEAD_BYTES: u64 = 128;

impl Ledger {
    /// Returns the number of users, images and keys.
    pub fn record_counts(&self) -> RecordCounts {
        RecordCounts { users: self.users.len() as u64, images: self.images.len() as u64, keys: self.kv.len() as u64 }
    }

    /// Total size of all keys and values, in bytes.
    #[cfg(test)]
    pub(crate) fn size_bytes(&self) -> u64 {
        self.kv.size_bytes()
    }

    /// Approximate size of all tables, in bytes. It excludes cached results and the write history, which have their own
    /// limits, and which users cannot delete.
    pub fn footprint_bytes(&self) -> u64 {
        self.users.footprint_bytes()
            + self.images.footprint_bytes()
            + self.inbox.footprint_bytes()
            + self.share_links.footprint_bytes()
            + self.uploads.footprint_bytes()
            + self.kv.footprint_bytes(KEY_OVERHEAD_BYTES)
    }

    /// Whether the write can be applied under a size limit of `limit` bytes. A full ledger still accepts duplicates of
    /// applied writes, and writes that only delete data, reduce access or replace a user's keys.
    pub fn has_capacity_for(&self, write: &LedgerWriteCommand, limit: u64) -> bool {
        let fits = self.footprint_bytes() + write.size_bytes() as u64 <= limit;
        let is_allowed_when_full = match &write.request {
            LedgerRequest::Image(command) => {
                // The first command for an image creates its record, which needs space even if it only reduces rights.
                command.action.only_reduces_rights() && self.images.contains(command.image)
            }
            _ => write.is_allowed_when_full(),
        };
        fits || is_allowed_when_full || self.is_duplicate(write)
    }

    /// Number of results cached for deduplication.
    pub(crate) fn dedup_len(&self) -> usize {
        self.dedup.len() + self.command_results.len()
    }

    /// Approximate size of the cached key-value results, in bytes.
    pub fn dedup_bytes(&self) -> u64 {
        self.dedup.size_bytes()
    }

    /// Approximate size of the cached results of all other commands, in bytes. A result that is recorded in
    /// an image's record is not cached, and is not included.
    pub fn unrecorded_dedup_bytes(&self) -> u64 {
        self.command_results.size_bytes()
    }
}
