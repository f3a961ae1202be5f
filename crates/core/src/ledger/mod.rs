//! The ledger: the cluster's replicated state machine.
//!
//! For each log entry, [`Ledger::advance`] is called once, followed by [`Ledger::apply`] for each write in the entry.
//! The ledger is deterministic: it has no clock (the leader timestamps the entries), no randomness and only ordered
//! maps. Nodes that apply the same entries hold byte-identical state.
//!
//! Users, images, inbox items and keys have separate tables and commands, so key-value commands cannot modify users or
//! images.

mod blob_changes;
mod blobs;
mod dedup;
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

use self::dedup::{DedupLookup, DedupTable, UNRECORDED_DEDUP_TTL_MS};
use self::image_rights::{AppliedCommandOutput, ImageCommandContext, ImageTable, MAX_BYTES_PER_OWNER};
use self::inbox::InboxCommandContext;
use self::kv::KvTable;
use self::majority_clock::is_far_behind;
use self::uploads::UploadDecision;
pub use self::users::UserKeyResetTable;
use image_cloud_base::id::{ImageId, UserId, UserKeyId};
use image_cloud_base::protocol::backup::RecordCounts;
use image_cloud_base::protocol::blobs::BlobRef;
use image_cloud_base::protocol::cluster_version::ClusterVersion;
use image_cloud_base::protocol::inbox::{InboxAction, InboxItemState, InboxLedgerCommand, InboxOutcome};
use image_cloud_base::protocol::ledger::{
    CommandCaller, KvChange, KvOperation, LedgerCommandOutput, LedgerCommandRejection, LedgerCommandResult,
    LedgerError, LedgerRequest, LedgerTime, LedgerWriteCommand, VersionedKeyValue,
};
use image_cloud_base::protocol::rights::{
    ImageAuditEntry, ImageRightsAction, ImageRightsCommand, ImageRightsRecord, UnwrappedAccessTerms,
};
use image_cloud_base::protocol::share_links::{
    MAX_IMAGES_PER_LINK, MAX_LINK_TTL_MS, MAX_OPEN_LINKS, ShareLinkAction, ShareLinkCommand, VIEW_TTL_MS,
};
use image_cloud_base::protocol::user::{InvitationId, SignatureKeyAndTime, UnixMillis, User};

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
    /// Cached results of image commands that were not added to the image's record, because they were rejected or were
    /// no-ops. Views are excluded, because a rejected view is reevaluated on retry.
    #[serde(rename = "without_trace")]
    unrecorded_image_results: DedupTable,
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
        self.unrecorded_image_results.expire(self.time, UNRECORDED_DEDUP_TTL_MS);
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

    /// Applies a write atomically at log index `commit`. A duplicate request ID returns the original result and changes
    /// nothing.
    pub fn apply(&mut self, commit: u64, write: &LedgerWriteCommand) -> LedgerCommandResult {
        let reject = |reason| Err(LedgerCommandRejection { operation: 0, why: reason });
        let (commit, outcome) = match &write.request {
            LedgerRequest::Kv(operations) => return self.apply_operations(commit, write, operations),
            LedgerRequest::User { signed, command } => {
                let output = self.users.apply(write.caller, *signed, command, self.entry_timestamp, self.version);
                (commit, output.map_or_else(reject, |()| Ok(LedgerCommandOutput::User)))
            }
            LedgerRequest::Image(command) => return self.apply_image(commit, write, command),
            LedgerRequest::Letter(command) => {
                let output = self.apply_inbox(commit, write, command);
                (commit, output.map_or_else(reject, |output| Ok(LedgerCommandOutput::Letter(output))))
            }
            LedgerRequest::Link(command) => match self.apply_link(commit, write, command) {
                Ok((commit, output)) => (commit, Ok(output)),
                Err(reason) => (commit, reject(reason)),
            },
            LedgerRequest::ReserveUpload { signed, blob, quota_bytes } => {
                let owner = self.users.authenticate(write.caller, *signed, self.entry_timestamp);
                let output = owner.and_then(|owner| self.reserve_upload(owner, *blob, *quota_bytes));
                (commit, output.map_or_else(reject, |()| Ok(LedgerCommandOutput::User)))
            }
        };
        LedgerCommandResult { commit, revision: self.revision, outcome }
    }

    fn apply_operations(
        &mut self,
        commit: u64,
        write: &LedgerWriteCommand,
        operations: &[KvOperation],
    ) -> LedgerCommandResult {
        let fingerprint = dedup::kv_fingerprint(operations);
        match self.dedup.lookup(write.caller, write.id, fingerprint) {
            DedupLookup::Hit(result) => return result,
            DedupLookup::IdReused => {
                let outcome = Err(LedgerCommandRejection { operation: 0, why: LedgerError::IdReused });
                return LedgerCommandResult { commit, revision: self.revision, outcome };
            }
            DedupLookup::Miss => {}
        }
        let outcome = self.kv.apply(operations, self.time, self.revision + 1);
        let (outcome, changed) = match outcome {
            Ok((results, changed)) => (Ok(LedgerCommandOutput::Kv(results)), changed),
            Err(error) => (Err(error), false),
        };
        self.revision += u64::from(changed);
        let result = LedgerCommandResult { commit, revision: self.revision, outcome };
        self.dedup.insert(self.time, write.caller, write.id, fingerprint, &result);
        result
    }

    /// Applies an image command. A rejection for an expired signature or an unauthorized user is not cached, so the
    /// caller can sign the request again. Every other command is evaluated once, and a delayed duplicate gets the
    /// cached result, except that a rejected view is reevaluated.
    fn apply_image(
        &mut self,
        commit: u64,
        write: &LedgerWriteCommand,
        command: &ImageRightsCommand,
    ) -> LedgerCommandResult {
        let revision = self.revision;
        let reject = |reason| LedgerCommandResult {
            commit,
            revision,
            outcome: Err(LedgerCommandRejection { operation: 0, why: reason }),
        };
        let caller = match self.users.authenticate(write.caller, command.signed, self.entry_timestamp) {
            Ok(caller) => caller,
            Err(reason) => return reject(reason),
        };
        let fingerprint = dedup::image_fingerprint(command);
        match self.unrecorded_image_results.lookup(write.caller, write.id, fingerprint) {
            DedupLookup::Hit(result) => return result,
            DedupLookup::IdReused => return reject(LedgerError::IdReused),
            DedupLookup::Miss => {}
        }
        let (max_timestamp, entry_timestamp) = (self.latest_timestamp, self.entry_timestamp);
        let context = ImageCommandContext { commit, caller, id: write.id, command, max_timestamp, entry_timestamp };
        let applied = self
            .images
            .apply(&context, |user| self.users.can_hold_rights(user) || self.share_links.get(user).is_some());
        let is_recorded = match &applied {
            Ok(applied) => applied.is_recorded,
            // The record already holds this ID, with the command that first used it.
            Err(reason) => *reason == LedgerError::IdReused,
        };
        let result = match applied {
            Ok(AppliedCommandOutput { commit, output, .. }) => {
                LedgerCommandResult { commit, revision, outcome: Ok(LedgerCommandOutput::Image(output)) }
            }
            Err(reason) => reject(reason),
        };
        if !is_recorded && !command.action.is_reevaluated_on_retry() {
            self.unrecorded_image_results.insert(self.time, write.caller, write.id, fingerprint, &result);
        }
        result
    }

    fn apply_inbox(
        &mut self,
        commit: u64,
        write: &LedgerWriteCommand,
        command: &InboxLedgerCommand,
    ) -> Result<InboxOutcome, LedgerError> {
        let caller = self.users.authenticate(write.caller, command.signed, self.entry_timestamp)?;
        let (id, max_timestamp, entry_timestamp) = (write.id, self.latest_timestamp, self.entry_timestamp);
        let link_blob_bytes = self.share_links.blobs().owner_bytes(caller);
        let context =
            InboxCommandContext { commit, caller, id, command, max_timestamp, entry_timestamp, link_blob_bytes };
        if let InboxAction::OfferKept { kept: blob, .. } = &command.action {
            self.uploads.check_not_discarded(caller, [blob.file])?;
        }
        let closed_offer = match command.action {
            InboxAction::Close { number } => self.inbox.offer_blobs().owner_and_blob(number),
            _ => None,
        };
        let output = self.inbox.apply(&context, &mut self.images, |user| self.users.can_hold_rights(user))?;
        if let Some((owner, blob)) = closed_offer {
            self.record_withdrawal(owner, blob);
        }
        if let InboxAction::OfferKept { kept: blob, .. } = &command.action
            && self.references(caller, blob.file)
        {
            self.withdrawals.remove(blob.file.hash);
        }
        Ok(output)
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

    /// Applies a share link command. Also returns the log index at which it took effect, which is an earlier one for a
    /// retried view.
    fn apply_link(
        &mut self,
        commit: u64,
        write: &LedgerWriteCommand,
        command: &ShareLinkCommand,
    ) -> Result<(u64, LedgerCommandOutput), LedgerError> {
        let (id, max_timestamp, entry_timestamp, node) =
            (write.id, self.latest_timestamp, self.entry_timestamp, command.node);
        let item_result =
            |number, state| Ok((commit, LedgerCommandOutput::Letter(InboxOutcome { letter: Some((number, state)) })));
        if let ShareLinkAction::View { image } = command.action {
            let CommandCaller::User(caller) = write.caller else { return Err(LedgerError::NoSuchLink) };
            let link = self.active_link(caller).filter(|link| link.pictures.contains_key(&image));
            let owner = link.ok_or(LedgerError::NoSuchLink)?.owner;
            // Link holders are untrusted and must not exhaust the owner's quota for all other recipients.
            if self.images.owner_bytes(owner) > MAX_BYTES_PER_OWNER / 2
                && self.images.applied_at(image, caller, id).is_none()
            {
                return Err(LedgerError::OwnerIsFull);
            }
            if self.images.is_revoked(image, caller) {
                return Err(LedgerError::RightRevoked);
            }
            if self
                .images
                .applied_at(image, caller, id)
                .is_some_and(|at| at.0.saturating_add(VIEW_TTL_MS) <= entry_timestamp.0)
            {
                return Err(LedgerError::ViewOver);
            }
            let signed = SignatureKeyAndTime { key: UserKeyId([0; 8]), at: entry_timestamp };
            let command = ImageRightsCommand { image, terms: None, node, signed, action: ImageRightsAction::View };
            let context = ImageCommandContext { commit, caller, id, command: &command, max_timestamp, entry_timestamp };
            let AppliedCommandOutput { commit, output, .. } = self.images.apply(&context, |_| false)?;
            return Ok((commit, LedgerCommandOutput::Image(output)));
        }
        let signed = command.signed.ok_or(LedgerError::UnknownCaller)?;
        let caller = self.users.authenticate(write.caller, signed, entry_timestamp)?;
        if let ShareLinkAction::Make { link, .. } | ShareLinkAction::Put { link, .. } = &command.action {
            let blobs = link.pictures.iter().map(|(blob, ..)| *blob).chain([link.list]);
            self.uploads.check_not_discarded(caller, blobs)?;
        }
        match &command.action {
            ShareLinkAction::Make { link, most_bytes: max_bytes } => {
                let existing = self.share_links.get(link.id);
                match existing {
                    Some(existing) if existing.owner != caller => return Err(LedgerError::IdReused),
                    Some(existing) if existing.made_by == id => {
                        return item_result(existing.number, InboxItemState::Open);
                    }
                    None if self.share_links.owned_by(caller).count() >= MAX_OPEN_LINKS => {
                        return Err(LedgerError::TooManyLetters);
                    }
                    _ => {}
                }
                if link.until <= max_timestamp || link.until.0 > max_timestamp.0.saturating_add(MAX_LINK_TTL_MS) {
                    return Err(LedgerError::Expired);
                }
                let updated = match existing {
                    None => ShareLinkRecord::new(self.inbox.next_number(), caller, max_timestamp, id, link),
                    Some(existing) => existing.extended(id, link),
                };
                if updated.pictures.len() > MAX_IMAGES_PER_LINK {
                    return Err(LedgerError::TooManyLetters);
                }
                let used_bytes =
                    self.share_links.blobs().owner_bytes(caller) + self.inbox.offer_blobs().blobs().owner_bytes(caller);
                let added_blobs =
                    updated.blobs().filter(|blob| existing.is_none_or(|existing| existing.file(blob.hash).is_none()));
                if added_blobs.fold(used_bytes, |sum, blob| sum.saturating_add(blob.bytes)) > *max_bytes {
                    return Err(LedgerError::TooMuchKept { most_bytes: *max_bytes });
                }
                // Grant the views atomically, on a cheap clone of the table.
                let mut images = self.images.clone();
                for (_, image, terms) in &link.pictures {
                    let action = ImageRightsAction::SetQuota { user: link.id, left: link.views };
                    let command =
                        ImageRightsCommand { image: *image, terms: Some(terms.clone()), node, signed, action };
                    let context =
                        ImageCommandContext { commit, caller, id, command: &command, max_timestamp, entry_timestamp };
                    images.apply(&context, |user| user == link.id)?;
                }
                self.images = images;
                let number = updated.number;
                if existing.is_none() {
                    self.inbox.reserve_number(number);
                }
                updated.blobs().for_each(|blob| self.withdrawals.remove(blob.hash));
                self.share_links.remove(link.id);
                self.share_links.insert(link.id, updated);
                item_result(number, InboxItemState::Open)
            }
            ShareLinkAction::Close { number } => {
                match self.share_links.id_by_number(caller, *number) {
                    Some(id) => {
                        let blobs: Vec<BlobRef> =
                            self.share_links.get(id).into_iter().flat_map(ShareLinkRecord::blobs).collect();
                        self.share_links.remove(id);
                        blobs.into_iter().for_each(|blob| self.record_withdrawal(caller, blob));
                    }
                    // A retry finds the link already removed.
                    None if *number < self.inbox.next_number()
                        && self.inbox.get_for_user(caller, *number).is_none() => {}
                    None => return Err(LedgerError::NoSuchLetter),
                }
                item_result(*number, InboxItemState::Withdrawn)
            }
            ShareLinkAction::Put { link, change, max_bytes } => {
                let context = share_links::PutLinkContext { commit, caller, id, node, signed, max_bytes: *max_bytes };
                item_result(self.put_link(&context, link, change)?, InboxItemState::Open)
            }
            ShareLinkAction::View { .. } => Err(LedgerError::NoSuchLink),
        }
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

    /// Whether the write's result is already known, so that applying it changes nothing.
    pub fn is_duplicate(&self, write: &LedgerWriteCommand) -> bool {
        match &write.request {
            LedgerRequest::Kv(operations) => !matches!(
                self.dedup.lookup(write.caller, write.id, dedup::kv_fingerprint(operations)),
                DedupLookup::Miss
            ),
            LedgerRequest::Image(command) => match write.caller {
                CommandCaller::User(user) => {
                    let fingerprint = dedup::image_fingerprint(command);
                    let lookup = self.unrecorded_image_results.lookup(write.caller, write.id, fingerprint);
                    !matches!(lookup, DedupLookup::Miss) || self.images.is_no_op(user, write.id, command)
                }
                CommandCaller::Anyone | CommandCaller::Administrator => false,
            },
            LedgerRequest::User { .. }
            | LedgerRequest::Letter(_)
            | LedgerRequest::Link(_)
            | LedgerRequest::ReserveUpload { .. } => false,
        }
    }

    /// Number of results cached for deduplication.
    pub fn dedup_len(&self) -> usize {
        self.dedup.len() + self.unrecorded_image_results.len()
    }

    /// Approximate size of the cached key-value results, in bytes.
    pub fn dedup_bytes(&self) -> u64 {
        self.dedup.size_bytes()
    }

    /// Approximate size of the cached results of unrecorded image commands, in bytes.
    pub fn unrecorded_dedup_bytes(&self) -> u64 {
        self.unrecorded_image_results.size_bytes()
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
