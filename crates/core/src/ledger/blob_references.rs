//! Which blobs are in use across offers, share links and uploads, and the storage quota.
//!
//! A *blob* is an encrypted file that the nodes store. Its owner first uploads it, and then *shares* it: in an *offer*
//! to another user, or in a share link. A link has one blob per image, and one more for its list of images.

use std::collections::BTreeSet;

use image_cloud_protocol::blobs::BlobRef;
use image_cloud_protocol::id::UserId;
use image_cloud_protocol::ledger::LedgerError;

use super::Ledger;
use super::blobs::BlobRefCounts;
use super::uploads::UploadDecision;

/// How far an upload may exceed the storage quota. Removing an image from a share link requires uploading a new
/// image list, which must be possible even if the quota is used up.
const MAX_QUOTA_OVERRUN_BYTES: u64 = 1 << 20;
/// The overrun is also limited to the quota divided by this number, which matters for small quotas.
const QUOTA_OVERRUN_DIVISOR: u64 = 16;

impl Ledger {
    /// Returns the blobs that the nodes must store. Blobs of expelled owners are excluded.
    pub fn referenced_blobs(&self) -> BTreeSet<BlobRef> {
        let can_share = |owner| self.users.can_hold_rights(owner);
        let blobs = self.all_ref_counts().into_iter().flat_map(BlobRefCounts::iter);
        blobs.filter(|(owner, _)| can_share(*owner)).map(|(_, blob)| blob).collect()
    }

    /// The references of offers, of share links and of owners' records.
    pub(super) fn all_ref_counts(&self) -> [&BlobRefCounts; 3] {
        [self.inbox.offer_blobs().ref_counts(), self.share_links.ref_counts(), self.owners.ref_counts()]
    }

    /// Returns the blob of an offer that the user sent or received, or the image list blob of one of the user's share
    /// links. Offers and links are numbered from the same sequence, so `number` identifies at most one of them.
    pub fn find_blob(&self, user: UserId, number: u64) -> Option<BlobRef> {
        if let Some(item) = self.inbox.get_for_user(user, number)
            && self.users.can_hold_rights(item.from)
            && let Some(offer) = self.inbox.offer_blobs().offer(number)
        {
            return Some(offer.file);
        }
        let link_id = self.share_links.id_by_number(user, number)?;
        self.share_links.get(link_id).map(|link| link.list)
    }

    /// Whether an offer, a share link or the record of `owner` references the blob.
    pub(super) fn references(&self, owner: UserId, blob: BlobRef) -> bool {
        self.all_ref_counts().iter().any(|counts| counts.contains(owner, blob))
    }

    /// Marks a blob for prompt deletion, unless its owner still shares it with someone else.
    pub(super) fn record_withdrawal(&mut self, owner: UserId, blob: BlobRef) {
        if !self.references(owner, blob) {
            self.withdrawals.insert(blob.hash, self.entry_timestamp);
            self.uploads.release(owner, blob);
        }
    }

    /// Checks that the owner could share the blob in addition to their other shared blobs.
    ///
    /// # Errors
    /// Returns [`LedgerError::StorageQuotaExceeded`] if the blob would exceed the quota.
    pub(crate) fn check_upload_quota(&self, owner: UserId, blob: BlobRef, quota_bytes: u64) -> Result<(), LedgerError> {
        let link_bytes = self.share_links.ref_counts().owner_bytes(owner);
        let offer_bytes = self.inbox.offer_blobs().ref_counts().owner_bytes(owner);
        let shared_bytes = link_bytes + offer_bytes;
        let allowed_overrun = MAX_QUOTA_OVERRUN_BYTES.min(quota_bytes / QUOTA_OVERRUN_DIVISOR);
        let limit = quota_bytes.saturating_add(allowed_overrun);
        // A blob that the owner already shares needs no additional space.
        let fits = shared_bytes.saturating_add(blob.bytes) <= limit || self.references(owner, blob);
        if fits { Ok(()) } else { Err(LedgerError::StorageQuotaExceeded { max_bytes: quota_bytes }) }
    }

    /// Reserves space for a blob that its owner is uploading and has not shared yet. Earlier uploads that are discarded
    /// to make space are marked for deletion.
    pub(super) fn reserve_upload(&mut self, owner: UserId, blob: BlobRef, quota_bytes: u64) -> Result<(), LedgerError> {
        self.check_upload_quota(owner, blob, quota_bytes)?;
        if self.references(owner, blob) {
            return Ok(());
        }
        // The table is moved out during the call, so that the closure can borrow the rest of the ledger.
        let mut uploads = std::mem::take(&mut self.uploads);
        let is_shared = |upload| self.references(owner, upload);
        let UploadDecision { result, discarded } = uploads.reserve(self.time, owner, blob, quota_bytes, is_shared);
        self.uploads = uploads;
        for upload in discarded {
            self.withdrawals.insert(upload.hash, self.entry_timestamp);
        }
        result
    }

    /// Whether the blob counts against the owner, as a reserved upload or a shared blob.
    pub fn is_upload_counted(&self, owner: UserId, blob: BlobRef) -> bool {
        self.uploads.is_reserved(owner, blob) || self.references(owner, blob)
    }
}
