//! The ledger's size, and whether a write fits.
//!
//! Besides its tables, the ledger caches the results of recent writes for deduplication (*dedup*): a retry gets the
//! cached result instead of being applied again.

use image_cloud_protocol::backup::RecordCounts;
use image_cloud_protocol::cluster_version::ClusterVersion;
use image_cloud_protocol::ledger::{CommandCaller, LedgerRequest, LedgerWriteCommand};
use image_cloud_protocol::rights::ImageRightsAction;
use image_cloud_protocol::share_links::ShareLinkAction;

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
            + self.owners.footprint_bytes()
            + self.kv.footprint_bytes(KEY_OVERHEAD_BYTES)
    }

    /// Whether the write can be applied under a size limit of `limit` bytes. A full ledger still accepts duplicates of
    /// applied writes, and writes that only delete data, reduce access or replace a user's keys.
    pub fn has_capacity_for(&self, write: &LedgerWriteCommand, limit: u64) -> bool {
        let write = &*write.unfenced();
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

    /// Whether the write may use the space that is reserved for views. So may whatever takes access away, because a
    /// recipient must never be able to view an image that its owner cannot close.
    pub fn may_use_reserve(&self, write: &LedgerWriteCommand) -> bool {
        let write = &*write.unfenced();
        match &write.request {
            LedgerRequest::Image(command) => match command.action {
                ImageRightsAction::View | ImageRightsAction::Revoke { .. } => true,
                _ => self.only_takes_away(write),
            },
            LedgerRequest::Link(command) => matches!(command.action, ShareLinkAction::View { .. }),
            // The record takes a revocation to the owner's other computers.
            LedgerRequest::Owner(_) => true,
            _ => false,
        }
    }

    /// Whether the write is admitted although the table of command results is full. Views add nothing to it, and a
    /// flood of other commands must not prevent a revocation or a ban.
    pub fn is_exempt_from_dedup_limit(&self, write: &LedgerWriteCommand) -> bool {
        let reduces_rights =
            matches!(&write.request, LedgerRequest::Image(command) if command.action.only_reduces_rights());
        reduces_rights || self.may_use_reserve(write) || write.is_allowed_when_full()
    }

    /// Whether the write is an image command that widens no access, given the image's current permissions.
    pub(super) fn only_takes_away(&self, write: &LedgerWriteCommand) -> bool {
        let (LedgerRequest::Image(command), CommandCaller::User(caller)) = (&write.request, write.caller) else {
            return false;
        };
        self.version >= ClusterVersion::TAKING_AWAY_FITS
            && self.images.only_takes_away(caller, command, self.latest_timestamp)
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
