//! The ledger: the cluster's replicated state machine.
//!
//! For each log entry, [`Ledger::advance`] is called once, followed by [`Ledger::apply`] for each write in the entry.
//! The ledger is deterministic: it has no clock (the leader timestamps the entries), no randomness and only ordered
//! maps. Nodes that apply the same entries hold byte-identical state.
//!
//! Users, images, inbox items and keys have separate tables and commands, so key-value commands cannot modify users or
//! images.

mod apply;
mod blob_changes;
mod blobs;
mod dedup;
#[cfg(test)]
mod duplicate_tests;
mod image_rights;
mod inbox;
#[cfg(test)]
mod inbox_tests;
mod kv;
mod leader_clock;
mod majority_clock;
#[cfg(test)]
mod rights_tests;
mod share_links;
mod snapshot_serde;
#[cfg(test)]
mod tests;
mod tombstones;
mod uploads;
mod users;
mod withdrawn_blobs;

use std::collections::BTreeSet;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

pub use self::blobs::OfferBlobTable;
pub use self::dedup::DEDUP_TTL_MS;
pub use self::inbox::{InboxRecord, InboxTable};
pub use self::kv::{KvPage, MAX_PAGE_BYTES};
pub use self::leader_clock::{IDLE_TICK_INTERVAL_MS, LeaderClock};
pub use self::majority_clock::MajorityClock;
pub use self::share_links::{ShareLinkRecord, ShareLinkTable};
pub use self::tombstones::ImageTombstoneTable;
pub use self::uploads::UploadTable;
pub use self::withdrawn_blobs::WithdrawnBlobTable;

use self::dedup::DedupTable;
use self::image_rights::ImageTable;
use self::kv::KvTable;
use self::majority_clock::is_far_behind;
use self::uploads::UploadDecision;
pub use self::users::UserKeyResetTable;
use image_cloud_base::id::{ImageId, UserId};
use image_cloud_base::protocol::backup::RecordCounts;
use image_cloud_base::protocol::blobs::BlobRef;
use image_cloud_base::protocol::cluster_version::ClusterVersion;
use image_cloud_base::protocol::ledger::{
    KvChange, LedgerCommandResult, LedgerError, LedgerRequest, LedgerTime, LedgerWriteCommand, VersionedKeyValue,
};
use image_cloud_base::protocol::rights::{ImageAuditEntry, ImageRightsRecord, UnwrappedAccessTerms};
use image_cloud_base::protocol::user::{InvitationId, UnixMillis, User};

use self::users::UserTable;

/// Approximate per-key overhead in bytes: the revisions and the map nodes.
const KEY_OVERHEAD_BYTES: u64 = 128;

/// Number of revisions that [`Ledger::skip_lost_revisions`] skips if the clock is wrong. Exceeds what the fastest
/// cluster produces in a year.
const FALLBACK_REVISION_SKIP: u64 = 1 << 40;

/// Upper bound on the revisions that a cluster produces per millisecond. Unix time in milliseconds multiplied by this
/// value stays exactly representable in JSON for another two centuries.
const MAX_REVISIONS_PER_MS: u64 = 1000;

/// How far an upload may exceed the storage quota. Removing an image from a share link takes a new image list, which
/// must be possible with a full quota.
const MAX_QUOTA_OVERRUN_BYTES: u64 = 1 << 20;

/// The replicated state. Clones are cheap, so a snapshot can be written while commands continue to be applied.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ledger {
    revision: u64,
    #[serde(rename = "stamp")]
    time: LedgerTime,
    /// The highest wall-clock timestamp of any entry. Image and inbox expiry is checked against it. From cluster
    /// version 9, it moves back when the cluster's clocks are corrected.
    #[serde(rename = "latest_date")]
    latest_timestamp: UnixMillis,
    /// The wall-clock timestamp of the last entry, used to validate signature timestamps. Earlier than
    /// `latest_timestamp` only if a majority of clocks was once ahead.
    #[serde(rename = "entry_date")]
    entry_timestamp: UnixMillis,
    #[serde(rename = "table")]
    kv: KvTable,
    #[serde(rename = "answers")]
    dedup: DedupTable,
    /// Cached results of the commands other than key-value writes. `apply.rs` says which.
    #[serde(rename = "without_trace")]
    command_results: DedupTable,
    users: UserTable,
    images: ImageTable,
    /// The inbox table. Serialized separately at the end of a snapshot; snapshots that predate the inbox omit it.
    #[serde(skip)]
    inbox: InboxTable,
    /// The share link table. Also serialized separately.
    #[serde(skip)]
    share_links: ShareLinkTable,
    /// Serialized separately, from cluster version 9.
    #[serde(skip)]
    withdrawals: WithdrawnBlobTable,
    /// Serialized separately, from cluster version 9.
    #[serde(skip)]
    uploads: UploadTable,
    /// The cluster version, which selects the rules. Serialized separately.
    #[serde(skip)]
    version: ClusterVersion,
}

impl Ledger {
    /// Switches to the rules of a later cluster version. An earlier version is ignored.
    pub fn upgrade(&mut self, version: ClusterVersion) {
        let reaches = |feature| self.version < feature && feature <= version;
        if reaches(ClusterVersion::WITHDRAWALS) {
            // Older snapshots omit this table, so replicas may have diverged.
            self.withdrawals = WithdrawnBlobTable::default();
        }
        if reaches(ClusterVersion::IMAGE_TOMBSTONES) {
            // The records removed so far left no tombstones.
            self.images.tombstones = ImageTombstoneTable::with_floor(self.latest_timestamp);
        }
        self.version = self.version.max(version);
    }

    pub fn cluster_version(&self) -> ClusterVersion {
        self.version
    }

    /// Attaches the cluster version, which a snapshot stores separately.
    pub fn with_cluster_version(self, version: ClusterVersion) -> Ledger {
        Ledger { version, ..self }
    }

    /// Advances time to that of the next entry, before its writes are applied, and removes expired state and cached
    /// results. Returns the keys that expired.
    pub fn advance(&mut self, ledger_time: LedgerTime, timestamp: UnixMillis) -> Vec<KvChange> {
        self.time = self.time.max(ledger_time);
        self.entry_timestamp = timestamp;
        if timestamp > self.latest_timestamp || self.is_clock_correction(timestamp) {
            self.latest_timestamp = timestamp;
        }
        self.images.expire(self.latest_timestamp, self.has_tombstones());
        self.uploads.expire(self.time);
        self.inbox.expire(self.latest_timestamp);
        self.share_links.expire(self.latest_timestamp);
        self.withdrawals.expire(timestamp);
        let expired = self.kv.expire(self.time);
        self.revision += u64::from(!expired.is_empty());
        self.dedup.expire(self.time, DEDUP_TTL_MS);
        self.command_results.expire(self.time, dedup::command_ttl_ms(self.version));
        expired.into_iter().map(|key| KvChange::Gone { key, revision: self.revision }).collect()
    }

    fn has_tombstones(&self) -> bool {
        self.version >= ClusterVersion::IMAGE_TOMBSTONES
    }

    /// Whether an entry with this timestamp moves expiry back. Without tombstones, that would restore spent views.
    fn is_clock_correction(&self, timestamp: UnixMillis) -> bool {
        self.has_tombstones() && is_far_behind(timestamp, self.latest_timestamp)
    }

    /// Returns one change per key that the write modified. Must be called immediately after the write is applied,
    /// because it reads the current values.
    pub fn changes(&self, write: &LedgerWriteCommand, result: &LedgerCommandResult) -> Vec<KvChange> {
        let Ok(results) = result.kv() else { return Vec::new() };
        let mutations = write.operations().iter().zip(results).filter(|(_, result)| result.is_mutation());
        let keys: BTreeSet<&Bytes> = mutations.map(|(operation, _)| operation.key()).collect();
        let deleted = |key: &Bytes| KvChange::Gone { key: key.clone(), revision: self.revision };
        let change = |key: &Bytes| self.get(key).map_or_else(|| deleted(key), KvChange::Written);
        keys.into_iter().map(change).collect()
    }

    /// Whether an offer or a share link of `owner` references the blob.
    fn references(&self, owner: UserId, blob: BlobRef) -> bool {
        self.inbox.offer_blobs().blobs().contains(owner, blob) || self.share_links.blobs().contains(owner, blob)
    }

    /// Marks a blob for prompt deletion, unless its owner still shares it with someone else.
    fn record_withdrawal(&mut self, owner: UserId, blob: BlobRef) {
        if !self.references(owner, blob) {
            self.withdrawals.insert(blob.hash, self.entry_timestamp);
            self.uploads.release(owner, blob);
        }
    }

    /// Checks that the owner could share the blob in addition to their other shared blobs.
    ///
    /// # Errors
    /// Returns [`LedgerError::TooMuchKept`] if the blob would exceed the quota.
    pub fn check_upload_quota(&self, owner: UserId, blob: BlobRef, quota_bytes: u64) -> Result<(), LedgerError> {
        let shared = self.share_links.blobs().owner_bytes(owner) + self.inbox.offer_blobs().blobs().owner_bytes(owner);
        let limit = quota_bytes.saturating_add(MAX_QUOTA_OVERRUN_BYTES.min(quota_bytes / 16));
        let fits = shared.saturating_add(blob.bytes) <= limit || self.references(owner, blob);
        if fits { Ok(()) } else { Err(LedgerError::TooMuchKept { most_bytes: quota_bytes }) }
    }

    fn reserve_upload(&mut self, owner: UserId, blob: BlobRef, quota_bytes: u64) -> Result<(), LedgerError> {
        self.check_upload_quota(owner, blob, quota_bytes)?;
        if self.references(owner, blob) {
            return Ok(());
        }
        let mut uploads = std::mem::take(&mut self.uploads);
        let UploadDecision { result, discarded } =
            uploads.reserve(self.time, owner, blob, quota_bytes, |blob| self.references(owner, blob));
        self.uploads = uploads;
        discarded.into_iter().for_each(|blob| self.withdrawals.insert(blob.hash, self.entry_timestamp));
        result
    }

    /// Whether the blob counts against the owner, as a reserved upload or a shared blob.
    pub fn is_upload_counted(&self, owner: UserId, blob: BlobRef) -> bool {
        self.uploads.is_reserved(owner, blob) || self.references(owner, blob)
    }

    /// Returns the share link with this ID if it has not expired and its owner is still allowed to share.
    pub fn active_link(&self, id: UserId) -> Option<&ShareLinkRecord> {
        let link = self.share_links.get(id)?;
        (link.until > self.latest_timestamp && self.users.can_hold_rights(link.owner)).then_some(link)
    }

    pub fn links(&self) -> &ShareLinkTable {
        &self.share_links
    }

    pub fn resets(&self) -> &UserKeyResetTable {
        &self.users.resets
    }

    /// Attaches the key resets, which a snapshot stores separately.
    pub fn with_resets(mut self, resets: UserKeyResetTable) -> Ledger {
        self.users.resets = resets;
        self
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

    /// Attaches the share links, which a snapshot stores separately.
    pub fn with_links(self, links: ShareLinkTable) -> Ledger {
        Ledger { share_links: links, ..self }
    }

    pub fn withdrawals(&self) -> &WithdrawnBlobTable {
        &self.withdrawals
    }

    /// Attaches the withdrawals, which a snapshot stores separately.
    pub fn with_withdrawals(self, withdrawals: WithdrawnBlobTable) -> Ledger {
        Ledger { withdrawals, ..self }
    }

    pub fn uploads(&self) -> &UploadTable {
        &self.uploads
    }

    /// Attaches the uploads, which a snapshot stores separately.
    pub fn with_uploads(self, uploads: UploadTable) -> Ledger {
        Ledger { uploads, ..self }
    }

    pub fn tombstones(&self) -> &ImageTombstoneTable {
        &self.images.tombstones
    }

    /// Attaches the tombstones, which a snapshot stores separately.
    pub fn with_tombstones(mut self, tombstones: ImageTombstoneTable) -> Ledger {
        self.images.tombstones = tombstones;
        self
    }

    /// A new image that expires at or before this time is rejected as expired, regardless of the cluster time.
    pub fn expiry_floor(&self) -> UnixMillis {
        if self.has_tombstones() { self.images.tombstones.floor() } else { self.latest_timestamp }
    }

    pub fn inbox(&self) -> &InboxTable {
        &self.inbox
    }

    /// Attaches the inbox table, which a snapshot stores separately.
    pub fn with_inbox(self, inbox: InboxTable) -> Ledger {
        Ledger { inbox, ..self }
    }

    /// Returns the blobs that the nodes must store. Blobs of expelled owners are excluded.
    pub fn referenced_blobs(&self) -> BTreeSet<BlobRef> {
        let can_share = |owner| self.users.can_hold_rights(owner);
        let blobs = self.inbox.offer_blobs().blobs().iter().chain(self.share_links.blobs().iter());
        blobs.filter(|(owner, _)| can_share(*owner)).map(|(_, blob)| blob).collect()
    }

    /// Returns the blob of an offer that the user sent or received, or the image list blob of one of the user's share
    /// links.
    pub fn find_blob(&self, user: UserId, number: u64) -> Option<BlobRef> {
        let record = self.inbox.get_for_user(user, number).filter(|record| self.users.can_hold_rights(record.from));
        let offer_blob = record.and_then(|_| self.inbox.offer_blobs().offer(number)).map(|offer| offer.file);
        offer_blob.or_else(|| Some(self.share_links.get(self.share_links.id_by_number(user, number)?)?.list))
    }

    /// Returns the entry for `key`, unless it is missing or expired.
    pub fn get(&self, key: &[u8]) -> Option<VersionedKeyValue> {
        self.kv.get(key, self.time)
    }

    /// Lists the keys with `prefix` in order, starting after `after`. A page holds at most `limit` keys and
    /// [`MAX_PAGE_BYTES`] bytes.
    pub fn list(&self, prefix: &[u8], after: Option<&[u8]>, limit: usize) -> KvPage {
        self.kv.list(prefix, after, limit, self.time)
    }

    pub fn user(&self, id: UserId) -> Option<User> {
        self.users.get(id)
    }

    /// Whether the invitation is still valid as of the last entry.
    pub fn is_invited(&self, invitation: InvitationId) -> bool {
        self.users.is_invited(invitation, self.entry_timestamp)
    }

    /// Returns the expiry time of an unused invitation or of a receipt, unless it has passed.
    pub fn invitation_expiry(&self, invitation: InvitationId) -> Option<UnixMillis> {
        self.users.invitation_expiry(invitation, self.entry_timestamp)
    }

    /// Looks up a user by name.
    pub fn user_named(&self, name: &str) -> Option<User> {
        self.users.find_by_name(name)
    }

    /// Lists users in ID order, starting after `after`.
    pub fn users(&self, after: Option<UserId>, limit: usize) -> Vec<User> {
        self.users.list(after, limit)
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

    /// The revision of the key-value table. Incremented by every command that modifies the table.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Skips past any revision that a lost later state of this ledger may have used, e.g. after restoring a backup.
    /// Otherwise watchers would miss new changes, and a compare-and-swap could match a different value with the same
    /// revision. `unix_ms`, the Unix time in milliseconds, gives distinct revisions to ledgers restored from the same
    /// state at different times.
    pub fn skip_lost_revisions(&mut self, unix_ms: u64) {
        let time_based = unix_ms * MAX_REVISIONS_PER_MS;
        self.revision = if time_based > self.revision { time_based } else { self.revision + FALLBACK_REVISION_SKIP };
    }

    /// Returns the number of users, images and keys.
    pub fn record_counts(&self) -> RecordCounts {
        let [users, images, keys] = [self.users.len(), self.images.len(), self.kv.len()].map(|number| number as u64);
        RecordCounts { users, images, keys }
    }

    /// The ledger time of the last entry, used to measure durations.
    pub fn stamp(&self) -> LedgerTime {
        self.time
    }

    /// The wall-clock timestamp of the last entry.
    pub fn date(&self) -> UnixMillis {
        self.entry_timestamp
    }

    /// Total size of all keys and values, in bytes.
    #[cfg(test)]
    pub fn size_bytes(&self) -> u64 {
        self.kv.size_bytes()
    }

    /// Approximate size of all tables, in bytes.
    pub fn footprint_bytes(&self) -> u64 {
        let sharing_bytes = self.users.footprint_bytes() + self.images.footprint_bytes() + self.inbox.footprint_bytes();
        let sharing_bytes = sharing_bytes + self.share_links.footprint_bytes() + self.uploads.footprint_bytes();
        self.kv.footprint_bytes(KEY_OVERHEAD_BYTES) + sharing_bytes
    }

    /// Whether the write can be applied under a size limit of `limit` bytes. A full ledger still accepts pure deletions
    /// and duplicates of applied writes.
    pub fn has_capacity_for(&self, write: &LedgerWriteCommand, limit: u64) -> bool {
        let fits = self.footprint_bytes() + write.size_bytes() as u64 <= limit;
        // Removing a right needs space only if the image has no record yet, because the command must then create one.
        let is_shrinking = match &write.request {
            LedgerRequest::Image(command) => {
                command.action.only_reduces_rights() && self.images.contains(command.image)
            }
            _ => write.is_allowed_when_full(),
        };
        fits || is_shrinking || self.is_duplicate(write)
    }

    /// Number of results cached for deduplication.
    pub fn dedup_len(&self) -> usize {
        self.dedup.len() + self.command_results.len()
    }

    /// Approximate size of the cached key-value results, in bytes.
    pub fn dedup_bytes(&self) -> u64 {
        self.dedup.size_bytes()
    }

    /// Approximate size of the cached results of all other commands, in bytes.
    pub fn unrecorded_dedup_bytes(&self) -> u64 {
        self.command_results.size_bytes()
    }

    /// Whether any key or cached result is waiting to expire.
    pub fn has_pending_expiry(&self) -> bool {
        self.kv.has_expiring_keys() || self.dedup_len() > 0
    }

    /// Whether any key has expired by `now`. Removing it requires a log entry.
    pub fn has_expired_keys(&self, now: LedgerTime) -> bool {
        self.kv.has_expired_keys(now)
    }

    /// Whether any image record has expired by `now`. Removing it requires a log entry.
    pub fn has_expired_images(&self, now: UnixMillis) -> bool {
        self.images.has_expired_records(now)
    }

    /// Whether an entry with the timestamp `now` would remove an image record, an inbox item or a share link, or apply
    /// a clock correction.
    pub fn is_expiry_due(&self, now: UnixMillis) -> bool {
        self.has_expired_images(now)
            || self.inbox.first_expired(now).is_some()
            || self.share_links.has_expired_links(now)
            || self.is_clock_correction(now)
    }
}
