//! Reads of keys, users, images and share links.
//!
//! An image's *wrap* is the part of its encrypted file that holds its initial rights. See `image_rights.rs`.

use std::collections::BTreeSet;

use bytes::Bytes;
use image_cloud_protocol::cluster_version::ClusterVersion;
use image_cloud_protocol::id::{ImageId, UserId};
use image_cloud_protocol::ledger::{KvChange, LedgerCommandResult, LedgerError, LedgerWriteCommand, VersionedKeyValue};
use image_cloud_protocol::rights::{ImageAuditEntry, ImageRightsRecord, UnwrappedAccessTerms};
use image_cloud_protocol::user::{InvitationId, UnixMillis, User};

use super::{InboxTable, KvPage, Ledger, OwnerTable, ShareLinkRecord, ShareLinkTable, WithdrawnBlobTable};

impl Ledger {
    pub fn cluster_version(&self) -> ClusterVersion {
        self.version
    }

    pub fn inbox(&self) -> &InboxTable {
        &self.inbox
    }

    pub fn links(&self) -> &ShareLinkTable {
        &self.share_links
    }

    pub fn withdrawals(&self) -> &WithdrawnBlobTable {
        &self.withdrawals
    }

    pub fn owners(&self) -> &OwnerTable {
        &self.owners
    }

    /// Returns the entry for `key`, unless it is missing or expired.
    pub fn get(&self, key: &[u8]) -> Option<VersionedKeyValue> {
        self.kv.get(key, self.time)
    }

    /// Lists the keys with `prefix` in order, starting after `after`. A page holds at most `limit` keys and
    /// [`MAX_PAGE_BYTES`](super::kv::MAX_PAGE_BYTES) bytes.
    pub fn list(&self, prefix: &[u8], after: Option<&[u8]>, limit: usize) -> KvPage {
        self.kv.list(prefix, after, limit, self.time)
    }

    /// Returns one change per key that the write modified. Must be called immediately after the write is applied,
    /// because it reads the current values.
    pub fn changes(&self, write: &LedgerWriteCommand, result: &LedgerCommandResult) -> Vec<KvChange> {
        let Ok(results) = result.kv() else { return Vec::new() };
        let mutations = write.operations().iter().zip(results).filter(|(_, result)| result.is_mutation());
        let keys: BTreeSet<&Bytes> = mutations.map(|(operation, _)| operation.key()).collect();
        keys.into_iter()
            .map(|key| match self.get(key) {
                Some(entry) => KvChange::Written(entry),
                None => KvChange::Gone { key: key.clone(), revision: self.revision },
            })
            .collect()
    }

    pub fn user(&self, id: UserId) -> Option<User> {
        self.users.get(id)
    }

    /// Looks up a user by name.
    pub fn user_named(&self, name: &str) -> Option<User> {
        self.users.find_by_name(name)
    }

    /// Lists users in ID order, starting after `after`.
    pub fn users(&self, after: Option<UserId>, limit: usize) -> Vec<User> {
        self.users.list(after, limit)
    }

    /// Whether the invitation is still valid as of the last entry.
    pub fn is_invited(&self, invitation: InvitationId) -> bool {
        self.users.is_invited(invitation, self.entry_timestamp)
    }

    /// Returns the expiry time of an unused invitation or of a receipt, unless it has passed. A *receipt* is stored
    /// like an invitation, and records that an administrator's command was applied (see `users.rs`).
    pub fn invitation_expiry(&self, invitation: InvitationId) -> Option<UnixMillis> {
        self.users.invitation_expiry(invitation, self.entry_timestamp)
    }

    /// Whether an administrator has allowed the named user to register with new keys.
    pub fn is_key_reset_allowed(&self, name: &str) -> bool {
        let user = self.users.find_by_name(name);
        user.is_some_and(|user| self.users.is_key_reset_allowed(user.id, self.entry_timestamp))
    }

    /// Whether a key reset has revoked the user's keys, and the user has not registered new ones yet.
    pub fn has_revoked_keys(&self, user: UserId) -> bool {
        self.users.has_revoked_keys(user)
    }

    /// Returns an image's rights for a user who holds its wrap, from the record if there is one and otherwise from the
    /// wrap.
    ///
    /// # Errors
    /// Returns [`LedgerError::NoRight`] if the user has no right to the image, or [`LedgerError::Expired`] if there is
    /// no record and the wrap has expired.
    pub fn effective_rights(
        &self,
        image: ImageId,
        terms: &UnwrappedAccessTerms,
        caller: UserId,
    ) -> Result<ImageRightsRecord, LedgerError> {
        self.images.effective_rights(image, terms, caller, self.latest_timestamp)
    }

    /// Whether the image's owner has revoked the user's right to it.
    pub fn is_revoked(&self, image: ImageId, user: UserId) -> bool {
        self.images.is_revoked(image, user)
    }

    /// Whether the image has a record. Without one, the wrap alone determines access.
    pub fn has_image(&self, image: ImageId) -> bool {
        self.images.contains(image)
    }

    /// Returns an image's record, whose rights supersede those in the wrap.
    pub fn image(&self, image: ImageId) -> Option<ImageRightsRecord> {
        self.images.get(image)
    }

    /// Lists an owner's image records in ID order, starting after `after`.
    pub fn images_of(&self, owner: UserId, after: Option<ImageId>, limit: usize) -> Vec<(ImageId, ImageRightsRecord)> {
        self.images.owned_by(owner, after, limit)
    }

    /// Lists an image's audit entries, starting after entry number `after`.
    pub fn audit(&self, image: ImageId, after: u64, limit: usize) -> Vec<ImageAuditEntry> {
        self.images.audit(image, after, limit)
    }

    /// Returns the share link with this ID if it has not expired and its owner is still allowed to share.
    /// A link's ID is a [`UserId`], because a link holds rights to images like a user.
    pub fn active_link(&self, id: UserId) -> Option<&ShareLinkRecord> {
        let link = self.share_links.get(id)?;
        let is_active = link.until > self.latest_timestamp && self.users.can_hold_rights(link.owner);
        is_active.then_some(link)
    }
}
