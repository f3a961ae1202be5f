//! The image table: each user's remaining views of an image, and the image's audit chain.
//!
//! The rules for what each action does to a user's views are in `image_rights/balances.rs`.
//!
//! # Terms
//!
//! - The *wrap* is the part of the encrypted file that only nodes can read. Its *terms* are the image's owner, initial
//!   rights and expiry.
//! - A *right* is one user's view counts, a `ViewBalance`. A *lease* reserves views for offline use.
//! - The *audit chain* lists the commands that changed a record. Each entry's hash, a `Link`, covers the previous hash.
//! - The *owner's quota* limits the size of an owner's records. It is unrelated to the action `SetQuota`, which sets a
//!   user's remaining views.
//!
//! # Lifetime of a record
//!
//! Initially, an image's rights are those in its wrap. The first command that changes them creates a record in this
//! table, which is authoritative from then on. A rejected command creates no record; otherwise any user could fill the
//! ledger.
//!
//! Without the record, the wrap would grant its views again. The record is therefore removed only once both its own
//! expiry and the wrap's have passed, and is permanent if either has no expiry. From cluster version 9, a removed
//! record leaves a tombstone, so its wrap stays expired even if the cluster time moves back.
//!
//! A node that has seen a record omits the wrap's terms from its commands. If the record has been removed when such a
//! command is applied, the command is rejected. Not even the owner can recreate a record from an expired wrap.
//!
//! # Duplicates
//!
//! A signature is valid for two minutes on either side of its timestamp, so a duplicate can arrive later than the
//! key-value deduplication table would remember it. The audit chain therefore stores the request ID of each applied
//! command, for the lifetime of the record. Rejections are cached in `apply.rs`, so that a delayed duplicate is also
//! rejected. That file checks the signature first, so a command with an expired signature never gets a cached result.
//!
//! # The owner's views
//!
//! The owner's own views are not counted and are not recorded in this table. They still go through the log, which
//! verifies that the owner signed with their current keys.

mod balances;

use image_cloud_protocol::cluster_version::ClusterVersion;
use image_cloud_protocol::id::{ImageId, RequestId, UserId};
use image_cloud_protocol::ledger::LedgerError;
use image_cloud_protocol::rights::{
    ImageAuditEntry, ImageRightsAction, ImageRightsCommand, ImageRightsOutcome, ImageRightsRecord, Link,
    UnwrappedAccessTerms, ViewBalance, check_rights, genesis_hash,
};
use image_cloud_protocol::user::UnixMillis;
use imbl::{OrdMap, OrdSet, Vector};
use serde::{Deserialize, Serialize};

use self::balances::{ImageRightsState, ReturnableViewLease, lease_end, with_views_left};
use super::snapshot_serde;
use super::tombstones::ImageTombstoneTable;

/// Approximate size of a record, excluding its rights and audit entries.
const RECORD_BYTES: u64 = 512;
/// Approximate size of one user's rights.
const RIGHT_BYTES: u64 = 192;
/// Approximate size of an audit entry.
const AUDIT_ENTRY_BYTES: u64 = 384;

/// Approximate quota for one owner's image records: 64 MiB, or about 170,000 audit entries. Prevents a single owner
/// from filling the ledger.
pub(super) const MAX_BYTES_PER_OWNER: u64 = 64 << 20;

/// How far commands that take access away may exceed [`MAX_BYTES_PER_OWNER`]. An image that nobody has opened needs a
/// record to be revoked, and could otherwise be opened once space is freed. The value is an estimate.
const TAKING_AWAY_RESERVE_BYTES: u64 = 64 << 20;

/// Maximum number of lease returns per user and image. A returned lease costs no views but adds two audit entries, so
/// without a limit a recipient could exhaust the owner's quota.
const MAX_RETURNS_PER_USER: u64 = 64;

/// Maximum number of records removed per log entry, to bound apply latency. Later entries remove the rest.
const MAX_EXPIRIES_PER_ENTRY: usize = 1024;

/// Image records and their derived indexes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "ImageTableSnapshot")]
pub(super) struct ImageTable {
    records: OrdMap<ImageId, LedgerImageRecord>,
    /// Expiry index: when each record can be removed.
    #[serde(skip_serializing)]
    by_expiry: OrdSet<(UnixMillis, ImageId)>,
    /// Index of images by owner.
    #[serde(skip_serializing)]
    by_owner: OrdSet<(UserId, ImageId)>,
    /// Approximate size of each owner's records.
    #[serde(skip_serializing)]
    bytes_by_owner: OrdMap<UserId, u64>,
    #[serde(skip_serializing)]
    footprint_bytes: u64,
    /// Serialized separately in a snapshot.
    #[serde(skip_serializing)]
    pub tombstones: ImageTombstoneTable,
}

/// The snapshot representation of the table, without the derived indexes.
#[derive(Deserialize)]
#[serde(rename = "StoredImages")]
struct ImageTableSnapshot {
    #[serde(deserialize_with = "snapshot_serde::map::<ImageId, _, _, _>")]
    records: OrdMap<ImageId, LedgerImageRecord>,
}

impl From<ImageTableSnapshot> for ImageTable {
    fn from(ImageTableSnapshot { records }: ImageTableSnapshot) -> ImageTable {
        let by_expiry = records.iter().filter_map(|(image, record)| Some((record.removable_at()?, *image))).collect();
        let by_owner = records.iter().map(|(image, record)| (record.terms.owner, *image)).collect();
        let mut bytes_by_owner: OrdMap<UserId, u64> = OrdMap::new();
        for record in records.values() {
            *bytes_by_owner.entry(record.terms.owner).or_default() += record.footprint_bytes();
        }
        let footprint_bytes = bytes_by_owner.values().sum();
        ImageTable {
            records,
            by_expiry,
            by_owner,
            bytes_by_owner,
            footprint_bytes,
            tombstones: ImageTombstoneTable::default(),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Record")]
struct LedgerImageRecord {
    terms: UnwrappedAccessTerms,
    #[serde(rename = "standing")]
    state: ImageRightsState,
    #[serde(deserialize_with = "snapshot_serde::vector")]
    audit: Vector<ImageAuditEntry>,
    /// Maps each applied request to its audit entry number. Deduplicates requests for the lifetime of the record.
    #[serde(deserialize_with = "snapshot_serde::map::<(UserId, RequestId), _, _, _>")]
    #[serde(rename = "done")]
    applied_requests: OrdMap<(UserId, RequestId), u64>,
    /// Returned views per lease, keyed by the request that created the lease.
    #[serde(deserialize_with = "snapshot_serde::map::<(UserId, RequestId), _, _, _>")]
    returned: OrdMap<(UserId, RequestId), ReturnedViewCounts>,
    /// The hash at the end of the audit chain.
    #[serde(rename = "link")]
    audit_hash: Link,
}

/// The number of views returned from one lease, and the number of returns.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Returned")]
struct ReturnedViewCounts {
    views: u64,
    times: u64,
}

/// An image command and all inputs, other than the tables, that determine its result.
pub(super) struct ImageCommandContext<'a> {
    /// Log index of the command's entry.
    pub commit: u64,
    /// The user who issued the command.
    pub caller: UserId,
    pub id: RequestId,
    pub command: &'a ImageRightsCommand,
    /// The highest timestamp of any entry so far (see `Ledger::latest_timestamp`). Expiry is checked against it.
    pub latest_timestamp: UnixMillis,
    /// This entry's timestamp. Recorded in the audit chain and used to check lease expiry.
    pub entry_timestamp: UnixMillis,
    pub version: ClusterVersion,
}

/// A command's output and the log index at which it was applied.
pub(super) struct AppliedCommandOutput {
    pub commit: u64,
    pub output: ImageRightsOutcome,
    /// Whether the command, including its request ID, is stored in the image's record.
    pub is_recorded: bool,
}

impl ImageTable {
    /// Applies a command. Idempotent per request ID.
    pub fn apply(
        &mut self,
        context: &ImageCommandContext<'_>,
        can_hold_rights: impl Fn(UserId) -> bool,
    ) -> Result<AppliedCommandOutput, LedgerError> {
        let ImageCommandContext { commit, caller, id, command, latest_timestamp, .. } = *context;
        let existing = self.records.get(&command.image);
        if let Some(record) = existing
            && let Some(entry) = record.applied_entry(caller, id)
        {
            if entry.action != command.action {
                return Err(LedgerError::IdReused);
            }
            let output = build_output(entry.at, &entry.action, entry.right, record.state.expires);
            return Ok(AppliedCommandOutput { commit: entry.commit, output, is_recorded: true });
        }

        let terms = match existing {
            Some(record) => &record.terms,
            // If the command has no terms either, its node saw a record that has since been removed. `NoRight` avoids
            // revealing that the record existed.
            None => command.terms.as_ref().ok_or(LedgerError::NoRight)?,
        };
        if is_owner_view(terms, caller, &command.action) {
            // The owner's own views are not counted, so nothing is stored.
            let output = ImageRightsOutcome { right: None, until: None };
            return Ok(AppliedCommandOutput { commit, output, is_recorded: false });
        }

        let new_record = if existing.is_none() {
            Some(LedgerImageRecord::from_wrap(command.image, terms, caller, latest_timestamp, &self.tombstones)?)
        } else {
            None
        };
        self.change_rights(context, new_record, &can_hold_rights)
    }

    /// Performs a command that is not a duplicate. If the image has no record yet, the command acts on `new_record`,
    /// which is stored only if the command changes it.
    fn change_rights(
        &mut self,
        context: &ImageCommandContext<'_>,
        new_record: Option<LedgerImageRecord>,
        can_hold_rights: &dyn Fn(UserId) -> bool,
    ) -> Result<AppliedCommandOutput, LedgerError> {
        let image = context.command.image;
        let action = &context.command.action;
        let record = match &new_record {
            Some(record) => record,
            None => self.records.get(&image).ok_or(LedgerError::NoRight)?,
        };
        let owner = record.terms.owner;
        // The recipient of a grant must be able to hold rights. This is checked only if the caller is the owner,
        // because `perform` rejects a grant by anyone else.
        if let ImageRightsAction::Grant { user, .. } | ImageRightsAction::SetQuota { user, .. } = action
            && owner == context.caller
            && !can_hold_rights(*user)
        {
            return Err(LedgerError::NoSuchUser);
        }

        let lease = match *action {
            ImageRightsAction::Return { lease: lease_id, .. } => record.returnable_lease(context.caller, lease_id),
            _ => None,
        };
        let mut new_state = record.state.clone();
        let right = new_state.perform(context, owner, lease)?;
        let output = build_output(context.entry_timestamp, action, right, new_state.expires);
        if new_state == record.state {
            // No-op commands are never recorded, no matter how often they are repeated.
            return Ok(AppliedCommandOutput { commit: context.commit, output, is_recorded: false });
        }

        let may_use_reserve = context.version >= ClusterVersion::TAKING_AWAY_FITS
            && record.state.is_only_reduced_by(action, context.latest_timestamp);
        let limit = MAX_BYTES_PER_OWNER + if may_use_reserve { TAKING_AWAY_RESERVE_BYTES } else { 0 };
        self.check_owner_has_space(owner, new_record.as_ref(), action, limit)?;
        self.update(image, owner, new_record, |record| {
            record.state = new_state;
            if let ImageRightsAction::Return { lease: lease_id, views } = *action {
                let returned = record.returned.entry((context.caller, lease_id)).or_default();
                returned.views += views;
                returned.times += 1;
            }
            record.append_to_audit(context, right);
        });
        Ok(AppliedCommandOutput { commit: context.commit, output, is_recorded: true })
    }

    /// Checks that the owner has space to record the action. Reducing rights in an existing record is always allowed.
    fn check_owner_has_space(
        &self,
        owner: UserId,
        new_record: Option<&LedgerImageRecord>,
        action: &ImageRightsAction,
        limit: u64,
    ) -> Result<(), LedgerError> {
        let new_record_bytes = new_record.map_or(0, LedgerImageRecord::footprint_bytes);
        let added_bytes = new_record_bytes + RIGHT_BYTES + AUDIT_ENTRY_BYTES;
        let is_within_quota = self.owner_bytes(owner) + added_bytes <= limit;
        let is_exempt = new_record.is_none() && action.only_reduces_rights();
        if is_within_quota || is_exempt { Ok(()) } else { Err(LedgerError::OwnerIsFull) }
    }

    /// Applies the owner's [`ImageRightsAction::SetQuota`] to an existing right, without checking `MAX_VIEWS`.
    ///
    /// Share links need this. Up to cluster version 9, `MAX_VIEWS` limits the total of views ever granted, and a link
    /// with unlimited views is granted that many at the start. [`ImageTable::apply`] would reject every refill.
    pub fn refill_views(&mut self, context: &ImageCommandContext<'_>) -> Result<(), LedgerError> {
        let ImageRightsAction::SetQuota { user, left } = context.command.action else {
            return Err(LedgerError::NoRight);
        };
        let image = context.command.image;
        let record = self.records.get(&image).ok_or(LedgerError::NoRight)?;
        if record.terms.owner != context.caller {
            return Err(LedgerError::NoRight);
        }
        let previous = *record.state.rights.get(&user).ok_or(LedgerError::NoRight)?;
        if left == previous.left {
            return Ok(());
        }
        if self.owner_bytes(context.caller) + AUDIT_ENTRY_BYTES > MAX_BYTES_PER_OWNER {
            return Err(LedgerError::OwnerIsFull);
        }
        let right = with_views_left(previous, left);
        let new_record = None;
        self.update(image, context.caller, new_record, |record| {
            record.state.rights.insert(user, right);
            record.append_to_audit(context, Some(right));
        });
        Ok(())
    }

    /// Whether the command adds nothing to the ledger, because it is a duplicate or the owner's own view.
    pub fn is_no_op(&self, caller: UserId, id: RequestId, command: &ImageRightsCommand) -> bool {
        match self.records.get(&command.image) {
            Some(record) => {
                let is_duplicate = record.applied_entry(caller, id).is_some();
                is_duplicate || is_owner_view(&record.terms, caller, &command.action)
            }
            None => command.terms.as_ref().is_some_and(|terms| is_owner_view(terms, caller, &command.action)),
        }
    }

    /// Whether the command widens no access. Only a recipient's `Burn` and the owner's commands count.
    pub fn only_takes_away(&self, caller: UserId, command: &ImageRightsCommand, now: UnixMillis) -> bool {
        let takes_away = |terms: &UnwrappedAccessTerms, state: &ImageRightsState| {
            let is_permitted = terms.owner == caller || !command.action.is_owner_only();
            is_permitted && state.is_only_reduced_by(&command.action, now)
        };
        match (self.records.get(&command.image), &command.terms) {
            (Some(record), _) => takes_away(&record.terms, &record.state),
            (None, Some(terms)) => takes_away(terms, &ImageRightsState::new(terms)),
            (None, None) => false,
        }
    }

    /// Returns when the user's request was applied, if it was.
    pub fn applied_at(&self, image: ImageId, caller: UserId, id: RequestId) -> Option<UnixMillis> {
        let record = self.records.get(&image)?;
        record.applied_entry(caller, id).map(|entry| entry.at)
    }

    /// Approximate size of an owner's records, in bytes.
    pub fn owner_bytes(&self, owner: UserId) -> u64 {
        self.bytes_by_owner.get(&owner).copied().unwrap_or_default()
    }

    /// Whether the image has a record.
    pub fn contains(&self, image: ImageId) -> bool {
        self.records.contains_key(&image)
    }

    /// Updates a record in place, first inserting `new_record` if the image has none. Replacing the record with a
    /// modified clone would copy the tail of its audit chain every time.
    fn update(
        &mut self,
        image: ImageId,
        owner: UserId,
        new_record: Option<LedgerImageRecord>,
        modify: impl FnOnce(&mut LedgerImageRecord),
    ) {
        let owner_bytes = self.bytes_by_owner.entry(owner).or_default();
        if let Some(new_record) = new_record {
            self.by_owner.insert((owner, image));
            self.records.insert(image, new_record);
        } else if let Some(record) = self.records.get(&image) {
            // Subtract the record's old size. Its new size is added after the update.
            *owner_bytes -= record.footprint_bytes();
            self.footprint_bytes -= record.footprint_bytes();
        }

        let Some(record) = self.records.get_mut(&image) else { return };
        let old_removal_time = record.removable_at();
        modify(record);
        *owner_bytes += record.footprint_bytes();
        self.footprint_bytes += record.footprint_bytes();

        let new_removal_time = record.removable_at();
        if new_removal_time != old_removal_time
            && let Some(time) = old_removal_time
        {
            self.by_expiry.remove(&(time, image));
        }
        // Insert even if the time is unchanged, because a new record is not in the index yet.
        if let Some(time) = new_removal_time {
            self.by_expiry.insert((time, image));
        }
    }

    /// Removes expired records, up to a limit.
    pub fn expire(&mut self, latest_timestamp: UnixMillis, leaves_tombstones: bool) {
        for _ in 0..MAX_EXPIRIES_PER_ENTRY {
            let Some(&(expiry, image)) = self.by_expiry.get_min() else { break };
            if expiry > latest_timestamp {
                break;
            }
            self.by_expiry.remove(&(expiry, image));
            let Some(record) = self.records.remove(&image) else { continue };
            if leaves_tombstones && let Some(wrap_expiry) = record.terms.expires {
                self.tombstones.insert(image, wrap_expiry);
            }

            let owner = record.terms.owner;
            self.footprint_bytes -= record.footprint_bytes();
            self.by_owner.remove(&(owner, image));
            if let Some(owner_bytes) = self.bytes_by_owner.get_mut(&owner) {
                *owner_bytes -= record.footprint_bytes();
                if *owner_bytes == 0 {
                    self.bytes_by_owner.remove(&owner);
                }
            }
        }
    }

    pub fn has_expired_records(&self, now: UnixMillis) -> bool {
        self.by_expiry.get_min().is_some_and(|(expiry, _)| *expiry <= now)
    }

    /// Whether the owner has revoked the user's right to the image.
    pub fn is_revoked(&self, image: ImageId, user: UserId) -> bool {
        let right = self.records.get(&image).and_then(|record| record.state.rights.get(&user));
        right.is_some_and(|right| right.is_revoked)
    }

    pub fn get(&self, image: ImageId) -> Option<ImageRightsRecord> {
        self.records.get(&image).map(LedgerImageRecord::to_image_record)
    }

    /// Returns an image's rights for a user who holds its wrap, from the record if there is one and otherwise from the
    /// wrap.
    pub fn effective_rights(
        &self,
        image: ImageId,
        terms: &UnwrappedAccessTerms,
        caller: UserId,
        latest_timestamp: UnixMillis,
    ) -> Result<ImageRightsRecord, LedgerError> {
        let record = match self.records.get(&image) {
            Some(record) => record.to_image_record(),
            None => LedgerImageRecord::from_wrap(image, terms, caller, latest_timestamp, &self.tombstones)?
                .to_image_record(),
        };
        let has_right = terms.owner == caller || record.rights.contains_key(&caller);
        if has_right { Ok(record) } else { Err(LedgerError::NoRight) }
    }

    /// Lists an owner's images in ID order, starting after `after`.
    pub fn owned_by(&self, owner: UserId, after: Option<ImageId>, limit: usize) -> Vec<(ImageId, ImageRightsRecord)> {
        use std::ops::Bound::{Excluded, Included, Unbounded};
        let start = match after {
            Some(after) => Excluded((owner, after)),
            None => Included((owner, ImageId([0; 32]))),
        };
        let owned_images = self.by_owner.range((start, Unbounded)).take_while(|(user, _)| *user == owner).take(limit);
        owned_images.filter_map(|(_, image)| Some((*image, self.get(*image)?))).collect()
    }

    /// Lists an image's audit entries, starting after entry number `after`.
    pub fn audit(&self, image: ImageId, after: u64, limit: usize) -> Vec<ImageAuditEntry> {
        let Some(record) = self.records.get(&image) else { return Vec::new() };
        // Entries are numbered from 1, so the one that follows number `after` is at index `after`.
        let indexes = after as usize..record.audit.len();
        indexes.take(limit).filter_map(|index| record.audit.get(index).cloned()).collect()
    }

    pub fn len(&self) -> usize {
        self.records.len()
    }

    /// Approximate size of the table, in bytes.
    pub fn footprint_bytes(&self) -> u64 {
        self.footprint_bytes
    }
}

impl LedgerImageRecord {
    fn new(image: ImageId, terms: &UnwrappedAccessTerms) -> LedgerImageRecord {
        LedgerImageRecord {
            terms: terms.clone(),
            state: ImageRightsState::new(terms),
            audit: Vector::new(),
            applied_requests: OrdMap::new(),
            returned: OrdMap::new(),
            audit_hash: genesis_hash(image, terms),
        }
    }

    /// Creates an image's first record from its wrap, unless the wrap has expired. The expiry is revealed only to the
    /// owner and the users listed in the wrap.
    fn from_wrap(
        image: ImageId,
        terms: &UnwrappedAccessTerms,
        caller: UserId,
        latest_timestamp: UnixMillis,
        tombstones: &ImageTombstoneTable,
    ) -> Result<LedgerImageRecord, LedgerError> {
        let has_wrap_expired =
            terms.expires.is_some_and(|expires| expires <= latest_timestamp || tombstones.covers(image, expires));
        if has_wrap_expired {
            let is_listed = terms.owner == caller || terms.rights.contains_key(&caller);
            return Err(if is_listed { LedgerError::Expired } else { LedgerError::NoRight });
        }
        // Nodes run the same check when they encrypt an image, so a wrap that fails it was not created by a node.
        check_rights(&terms.rights)?;
        Ok(LedgerImageRecord::new(image, terms))
    }

    /// When the record can be removed, or `None` if it is permanent.
    fn removable_at(&self) -> Option<UnixMillis> {
        let wrap_expiry = self.terms.expires?;
        let current_expiry = self.state.expires?;
        Some(wrap_expiry.max(current_expiry))
    }

    fn footprint_bytes(&self) -> u64 {
        // A lease's return counts are charged like one user's rights.
        let charged_rights = (self.state.rights.len() + self.returned.len()) as u64;
        RECORD_BYTES + RIGHT_BYTES * charged_rights + AUDIT_ENTRY_BYTES * self.audit.len() as u64
    }

    /// Returns the audit entry of a request that was already applied.
    fn applied_entry(&self, caller: UserId, id: RequestId) -> Option<&ImageAuditEntry> {
        let number = *self.applied_requests.get(&(caller, id))?;
        // Entries are numbered from 1.
        self.audit.get(number as usize - 1)
    }

    /// Returns the lease created by the given request, or `None` if there is none or the user has reached the return
    /// limit.
    fn returnable_lease(&self, caller: UserId, id: RequestId) -> Option<ReturnableViewLease> {
        let entry = self.applied_entry(caller, id)?;
        let ImageRightsAction::Lease { views: leased_views, for_ms: duration_ms } = entry.action else {
            return None;
        };

        let all_leases_of_caller = (caller, RequestId([0; 16]))..=(caller, RequestId([u8::MAX; 16]));
        let return_count: u64 = self.returned.range(all_leases_of_caller).map(|(_, returned)| returned.times).sum();
        if return_count >= MAX_RETURNS_PER_USER {
            return None;
        }

        let returned = self.returned.get(&(caller, id)).copied().unwrap_or_default();
        let returnable_views = leased_views.checked_sub(returned.views)?;
        Some(ReturnableViewLease { leased_at: entry.at, duration_ms, returnable_views })
    }

    /// Appends an applied command to the audit chain.
    fn append_to_audit(&mut self, context: &ImageCommandContext<'_>, right: Option<ViewBalance>) {
        let number = self.audit.len() as u64 + 1;
        let ImageCommandContext { commit, caller, id, command, entry_timestamp, .. } = *context;
        let mut entry = ImageAuditEntry {
            number,
            commit,
            at: entry_timestamp,
            by: caller,
            node: command.node,
            id,
            action: command.action,
            right,
            // This is a placeholder for the entry's own hash, which is computed below from the other fields.
            link: self.audit_hash,
        };
        entry.link = entry.compute_hash(self.audit_hash);
        self.audit_hash = entry.link;
        self.audit.push_back(entry);
        self.applied_requests.insert((caller, id), number);
    }

    fn to_image_record(&self) -> ImageRightsRecord {
        ImageRightsRecord {
            terms: self.terms.clone(),
            expires: self.state.expires,
            rights: self.state.rights.clone(),
            leases_returnable: self.state.leases_returnable,
            entries: self.audit.len() as u64,
            link: self.audit_hash,
        }
    }
}

/// Builds the output of an action applied at `applied_at`.
fn build_output(
    applied_at: UnixMillis,
    action: &ImageRightsAction,
    right: Option<ViewBalance>,
    expires: Option<UnixMillis>,
) -> ImageRightsOutcome {
    let until = if let ImageRightsAction::Lease { for_ms: duration_ms, .. } = action {
        Some(lease_end(applied_at, *duration_ms, expires))
    } else {
        None
    };
    ImageRightsOutcome { right, until }
}

/// Whether the owner is viewing their own image, which is not counted.
fn is_owner_view(terms: &UnwrappedAccessTerms, caller: UserId, action: &ImageRightsAction) -> bool {
    terms.owner == caller && *action == ImageRightsAction::View
}
