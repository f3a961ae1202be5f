//! The image table: each user's remaining views of an image, and the image's audit chain.
//!
//! Initially, an image's rights are those in its wrap, the part of the sealed file that only nodes can unseal. The
//! first permitted command creates a record in this table, which is authoritative from then on. The record is removed
//! once both its own expiry and the wrap's have passed, since an expired wrap grants no rights. If either has no
//! expiry, the record is permanent, so that spent views cannot be restored.
//!
//! The audit chain also stores the request ID of each applied command, so duplicates are detected for the lifetime of
//! the record. The key-value deduplication table is insufficient here, because a signature is valid for two minutes on
//! either side of its timestamp, which exceeds that table's TTL. The signature is checked before the ID is looked up,
//! so a command with an expired signature never gets a cached result.
//!
//! A rejected command creates no record; otherwise any user could fill the ledger. The rejection is cached separately
//! for four minutes, so that a delayed duplicate is also rejected. Only a rejected *view* is reevaluated, because the
//! recipient's client retries it with the same ID until it gets the image.
//!
//! A node that has seen a record omits the wrap's terms from its commands. If the record has been removed when such a
//! command is applied, the command is rejected. Not even the owner can recreate a record from an expired wrap.
//!
//! The owner's own views are not counted and are not recorded in this table. They still go through the log, which
//! verifies that the owner signed with their current keys.

use std::collections::BTreeMap;

use image_cloud_base::id::{ImageId, RequestId, UserId};
use image_cloud_base::protocol::ledger::RefusedWhy;
use image_cloud_base::protocol::rights::{
    AuditEntry, ImageAction, ImageCommand, ImageDone, ImageRecord, Link, MOST_RIGHTS, MOST_VIEWS, Right, WrapTerms,
    check_rights, first_link,
};
use image_cloud_base::protocol::user::Date;
use imbl::{OrdMap, OrdSet, Vector};
use serde::{Deserialize, Serialize};

use super::snapshot_serde;

/// Approximate size of a record, excluding its rights and audit entries.
const RECORD_BYTES: u64 = 512;
/// Approximate size of one user's rights.
const RIGHT_BYTES: u64 = 192;
/// Approximate size of an audit entry.
const ENTRY_BYTES: u64 = 384;

/// Approximate quota for one owner's image records: 64 MiB, or about 170,000 audit entries. Prevents a single owner
/// from filling the ledger.
pub(super) const BYTES_OF_AN_OWNER: u64 = 64 << 20;

/// Maximum number of lease returns per user and image. A returned lease costs no views but adds two audit entries, so
/// without a limit a recipient could exhaust the owner's quota.
const RETURNS_PER_USER: u64 = 64;

/// Maximum number of records removed per log entry, to bound apply latency. Later entries remove the rest.
const FORGOTTEN_AT_ONCE: usize = 1024;

/// Image records and their derived indexes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredImages")]
pub(super) struct Images {
    records: OrdMap<ImageId, Record>,
    /// Expiry index: when each record can be removed.
    #[serde(skip_serializing)]
    due: OrdSet<(Date, ImageId)>,
    /// Index of images by owner.
    #[serde(skip_serializing)]
    owned: OrdSet<(UserId, ImageId)>,
    /// Approximate size of each owner's records.
    #[serde(skip_serializing)]
    bytes: OrdMap<UserId, u64>,
    #[serde(skip_serializing)]
    footprint_bytes: u64,
}

/// The snapshot representation of the table, without the derived indexes.
#[derive(Deserialize)]
struct StoredImages {
    #[serde(deserialize_with = "snapshot_serde::map::<ImageId, _, _, _>")]
    records: OrdMap<ImageId, Record>,
}

impl From<StoredImages> for Images {
    fn from(StoredImages { records }: StoredImages) -> Images {
        let due = records.iter().filter_map(|(image, record)| Some((record.removable_from()?, *image))).collect();
        let owned = records.iter().map(|(image, record)| (record.terms.owner, *image)).collect();
        let mut bytes: OrdMap<UserId, u64> = OrdMap::new();
        for record in records.values() {
            *bytes.entry(record.terms.owner).or_default() += record.footprint_bytes();
        }
        let footprint_bytes = bytes.values().sum();
        Images { records, due, owned, bytes, footprint_bytes }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Record {
    terms: WrapTerms,
    standing: RightsState,
    #[serde(deserialize_with = "snapshot_serde::vector")]
    audit: Vector<AuditEntry>,
    /// Maps each applied request to its audit entry number. Deduplicates requests for the lifetime of the record.
    #[serde(deserialize_with = "snapshot_serde::map::<(UserId, RequestId), _, _, _>")]
    done: OrdMap<(UserId, RequestId), u64>,
    /// Returned views per lease, keyed by the request that created the lease.
    #[serde(deserialize_with = "snapshot_serde::map::<(UserId, RequestId), _, _, _>")]
    returned: OrdMap<(UserId, RequestId), Returned>,
    link: Link,
}

/// The number of views returned from one lease, and the number of returns.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Returned {
    views: u64,
    times: u64,
}

/// The current rights to an image. Commands modify a cheap copy, which is discarded if the command is rejected midway.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct RightsState {
    expires: Option<Date>,
    rights: BTreeMap<UserId, Right>,
    leases_returnable: bool,
}

/// A lease whose views can still be returned.
struct ReturnableLease {
    at: Date,
    for_ms: u64,
    /// Number of views that can still be returned.
    views: u64,
}

/// An image command and all inputs, other than the tables, that determine its result.
pub(super) struct Asked<'a> {
    /// Log index of the command's entry.
    pub commit: u64,
    /// The user who issued the command.
    pub by: UserId,
    pub id: RequestId,
    pub command: &'a ImageCommand,
    /// The highest timestamp of any entry so far. Anything expired by this time stays expired.
    pub latest_date: Date,
    /// This entry's timestamp. Recorded in the audit chain and used to check lease expiry.
    pub entry_date: Date,
}

impl Record {
    fn new(image: ImageId, terms: &WrapTerms) -> Record {
        Record {
            terms: terms.clone(),
            standing: RightsState::new(terms),
            audit: Vector::new(),
            done: OrdMap::new(),
            returned: OrdMap::new(),
            link: first_link(image, terms),
        }
    }

    /// Creates an image's first record from its wrap, unless the wrap has expired. The expiry is revealed only to the
    /// owner and the users listed in the wrap.
    fn from_wrap(image: ImageId, terms: &WrapTerms, by: UserId, latest_date: Date) -> Result<Record, RefusedWhy> {
        if terms.expires.is_some_and(|expires| expires <= latest_date) {
            let is_named = terms.owner == by || terms.rights.contains_key(&by);
            return Err(if is_named { RefusedWhy::Expired } else { RefusedWhy::NoRight });
        }
        // Nodes run the same check when sealing, so a wrap that fails it was not created by a node.
        check_rights(&terms.rights)?;
        Ok(Record::new(image, terms))
    }

    /// When the record can be removed, or `None` if it is permanent.
    fn removable_from(&self) -> Option<Date> {
        Some(self.terms.expires?.max(self.standing.expires?))
    }

    fn footprint_bytes(&self) -> u64 {
        let rights = (self.standing.rights.len() + self.returned.len()) as u64;
        RECORD_BYTES + RIGHT_BYTES * rights + ENTRY_BYTES * self.audit.len() as u64
    }

    /// Returns the audit entry of an already applied request, or an error if its ID was used for a different action.
    fn repeated(&self, by: UserId, id: RequestId, action: &ImageAction) -> Option<Result<&AuditEntry, RefusedWhy>> {
        let number = *self.done.get(&(by, id))?;
        let entry = self.audit.get(number as usize - 1)?;
        Some(if entry.action == *action { Ok(entry) } else { Err(RefusedWhy::IdReused) })
    }

    /// Returns the lease created by the given request, or `None` if there is none or the user has reached the return
    /// limit.
    fn lease(&self, by: UserId, id: RequestId) -> Option<ReturnableLease> {
        let number = *self.done.get(&(by, id))?;
        let AuditEntry { at, action: ImageAction::Lease { views, for_ms }, .. } =
            *self.audit.get(number as usize - 1)?
        else {
            return None;
        };
        let (first, last) = ((by, RequestId([0; 16])), (by, RequestId([255; 16])));
        let times: u64 = self.returned.range(first..=last).map(|(_, returned)| returned.times).sum();
        let returned = self.returned.get(&(by, id)).copied().unwrap_or_default();
        let views = views.checked_sub(returned.views)?;
        (times < RETURNS_PER_USER).then_some(ReturnableLease { at, for_ms, views })
    }

    /// Appends an applied command to the audit chain.
    fn append_to_audit(&mut self, asked: &Asked<'_>, right: Option<Right>) {
        let number = self.audit.len() as u64 + 1;
        let Asked { commit, by, id, command, entry_date, .. } = *asked;
        let (node, action) = (command.node, command.action);
        let mut entry = AuditEntry { number, commit, at: entry_date, by, node, id, action, right, link: self.link };
        entry.link = entry.link_behind(self.link);
        self.link = entry.link;
        self.audit.push_back(entry);
        self.done.insert((by, id), number);
    }

    fn to_image_record(&self) -> ImageRecord {
        ImageRecord {
            terms: self.terms.clone(),
            expires: self.standing.expires,
            rights: self.standing.rights.clone(),
            leases_returnable: self.standing.leases_returnable,
            entries: self.audit.len() as u64,
            link: self.link,
        }
    }
}

impl RightsState {
    fn new(terms: &WrapTerms) -> RightsState {
        let rights = terms.rights.iter().map(|(user, views)| (*user, Right::of(*views))).collect();
        let WrapTerms { expires, leases_returnable, .. } = *terms;
        RightsState { expires, rights, leases_returnable }
    }

    /// Performs the action if the rights permit it. `lease` is the lease that an [`ImageAction::Return`] refers to.
    fn perform(
        &mut self,
        asked: &Asked<'_>,
        owner: UserId,
        lease: Option<ReturnableLease>,
    ) -> Result<Option<Right>, RefusedWhy> {
        let by = asked.by;
        let is_owner = by == owner;
        let action = &asked.command.action;
        if !is_owner && !self.rights.contains_key(&by) {
            return Err(RefusedWhy::NoRight);
        }
        if !is_owner && action.is_the_owners() {
            return Err(RefusedWhy::NotTheOwner);
        }
        match *action {
            ImageAction::View => self.spend(by, asked.latest_date, 1, |right| right.spent += 1).map(Some),
            ImageAction::Lease { views, .. } => {
                self.spend(by, asked.latest_date, views, |right| right.leased += views).map(Some)
            }
            ImageAction::Burn => {
                let right = self.rights.get_mut(&by).ok_or(RefusedWhy::NoRight)?;
                right.burnt += std::mem::take(&mut right.left);
                Ok(Some(*right))
            }
            ImageAction::Return { views, .. } => self.give_back(by, asked.entry_date, lease, views).map(Some),
            ImageAction::Grant { user, views } => {
                let left = self.rights.get(&user).map_or(0, |right| right.left);
                self.set_left(user, left.checked_add(views).ok_or(RefusedWhy::TooManyViews)?).map(Some)
            }
            ImageAction::SetQuota { user, left } => self.set_left(user, left).map(Some),
            ImageAction::Revoke { user } => {
                let right = self.rights.get_mut(&user).ok_or(RefusedWhy::NotNamed)?;
                right.revoked += std::mem::take(&mut right.left);
                right.is_revoked = true;
                Ok(Some(*right))
            }
            ImageAction::Expire { at } => {
                self.expires = at;
                Ok(None)
            }
            ImageAction::AllowReturns { allowed } => {
                self.leases_returnable = allowed;
                Ok(None)
            }
        }
    }

    /// Deducts `views` from the remaining views. `count` records them as spent or leased.
    fn spend(
        &mut self,
        by: UserId,
        latest_date: Date,
        views: u64,
        count: impl FnOnce(&mut Right),
    ) -> Result<Right, RefusedWhy> {
        let right = self.rights.get_mut(&by).ok_or(RefusedWhy::NoRight)?;
        if self.expires.is_some_and(|expires| expires <= latest_date) {
            return Err(RefusedWhy::Expired);
        }
        match right.left {
            0 if right.is_revoked => return Err(RefusedWhy::RightRevoked),
            0 => return Err(RefusedWhy::NoneLeft),
            left if views == 0 || views > left => return Err(RefusedWhy::NotSoMany { left }),
            _ => {}
        }
        right.left -= views;
        count(right);
        Ok(*right)
    }

    fn give_back(
        &mut self,
        by: UserId,
        entry_date: Date,
        lease: Option<ReturnableLease>,
        views: u64,
    ) -> Result<Right, RefusedWhy> {
        let ReturnableLease { at, for_ms, views: left } = lease.ok_or(RefusedWhy::NotReturnable)?;
        if !self.leases_returnable || until(at, for_ms, self.expires) <= entry_date {
            return Err(RefusedWhy::NotReturnable);
        }
        if views == 0 || views > left {
            return Err(RefusedWhy::NotSoMany { left });
        }
        let right = self.rights.get_mut(&by).ok_or(RefusedWhy::NoRight)?;
        right.leased = right.leased.checked_sub(views).ok_or(RefusedWhy::NotReturnable)?;
        // A revoked right stays revoked: views returned to it count as revoked.
        *(if right.is_revoked { &mut right.revoked } else { &mut right.left }) += views;
        Ok(*right)
    }

    /// Sets the number of remaining views. An increase counts as granted, a decrease as revoked.
    fn set_left(&mut self, user: UserId, left: u64) -> Result<Right, RefusedWhy> {
        let known = self.rights.get(&user).copied();
        if known.is_none() && self.rights.len() >= MOST_RIGHTS {
            return Err(RefusedWhy::TooManyRights);
        }
        let mut right = known.unwrap_or_default();
        let more = left.saturating_sub(right.left);
        if more > MOST_VIEWS || right.granted + more > MOST_VIEWS {
            return Err(RefusedWhy::TooManyViews);
        }
        right.granted += more;
        right.revoked += right.left.saturating_sub(left);
        right.left = left;
        right.is_revoked = right.is_revoked && more == 0;
        self.rights.insert(user, right);
        Ok(right)
    }
}

/// Returns when a lease ends: after `for_ms`, or when the image expires if that is earlier.
fn until(at: Date, for_ms: u64, expires: Option<Date>) -> Date {
    let until = Date(at.0.saturating_add(for_ms));
    expires.map_or(until, |expires| expires.min(until))
}

impl Images {
    /// Applies a command. Idempotent per request ID.
    pub fn apply(
        &mut self,
        asked: &Asked<'_>,
        may_have_rights: impl Fn(UserId) -> bool,
    ) -> Result<Applied, RefusedWhy> {
        let (image, action) = (asked.command.image, &asked.command.action);
        let known = self.records.get(&image);
        if let Some(repeated) = known.and_then(|record| record.repeated(asked.by, asked.id, action)) {
            let (expires, entry) = (known.and_then(|record| record.standing.expires), repeated?);
            let done = done(entry.at, &entry.action, entry.right, expires);
            return Ok(Applied { commit: entry.commit, done, leaves_a_trace: true });
        }
        let without_trace = |done| Ok(Applied { commit: asked.commit, done, leaves_a_trace: false });
        // The node omits the terms if it has seen a record. If that record was removed, do not reveal that it existed.
        let terms = known.map(|record| &record.terms).or(asked.command.terms.as_ref()).ok_or(RefusedWhy::NoRight)?;
        if is_owners_view(terms, asked.by, action) {
            // The owner's own views are not counted, so nothing is stored.
            return without_trace(ImageDone { right: None, until: None });
        }
        let owner = terms.owner;
        let fresh = match known {
            Some(_) => None,
            None => Some(Record::from_wrap(image, terms, asked.by, asked.latest_date)?),
        };
        let Some(record) = known.or(fresh.as_ref()) else { return Err(RefusedWhy::NoRight) };
        if let ImageAction::Grant { user, .. } | ImageAction::SetQuota { user, .. } = action
            && owner == asked.by
            && !may_have_rights(*user)
        {
            return Err(RefusedWhy::NoSuchUser);
        }
        let lease = match *action {
            ImageAction::Return { lease, .. } => record.lease(asked.by, lease),
            _ => None,
        };
        let mut standing = record.standing.clone();
        let right = standing.perform(asked, owner, lease)?;
        let done = done(asked.entry_date, action, right, standing.expires);
        if standing == record.standing {
            // No-op commands are never recorded, no matter how often they are repeated.
            return without_trace(done);
        }
        let more = fresh.as_ref().map_or(0, Record::footprint_bytes) + RIGHT_BYTES + ENTRY_BYTES;
        let has_room = self.bytes_of(owner) + more <= BYTES_OF_AN_OWNER;
        if !has_room && (fresh.is_some() || !action.only_takes_away()) {
            return Err(RefusedWhy::OwnerIsFull);
        }
        self.change(image, owner, fresh, |record| {
            record.standing = standing;
            if let ImageAction::Return { lease, views } = *action {
                let returned = record.returned.entry((asked.by, lease)).or_default();
                (returned.views, returned.times) = (returned.views + views, returned.times + 1);
            }
            record.append_to_audit(asked, right);
        });
        Ok(Applied { commit: asked.commit, done, leaves_a_trace: true })
    }

    /// Whether the command adds nothing to the ledger, because it is a duplicate or the owner's own view.
    pub fn is_settled(&self, by: UserId, id: RequestId, command: &ImageCommand) -> bool {
        let known = self.records.get(&command.image);
        let is_repeated = known.is_some_and(|record| record.repeated(by, id, &command.action).is_some());
        let terms = known.map(|record| &record.terms).or(command.terms.as_ref());
        is_repeated || terms.is_some_and(|terms| is_owners_view(terms, by, &command.action))
    }

    /// Returns when the user's request was applied, if it was.
    pub fn done_at(&self, image: ImageId, by: UserId, id: RequestId) -> Option<Date> {
        let record = self.records.get(&image)?;
        let number = *record.done.get(&(by, id))?;
        record.audit.get(number as usize - 1).map(|entry| entry.at)
    }

    /// Approximate size of an owner's records, in bytes.
    pub fn bytes_of(&self, owner: UserId) -> u64 {
        self.bytes.get(&owner).copied().unwrap_or_default()
    }

    /// Whether the image has a record.
    pub fn has(&self, image: ImageId) -> bool {
        self.records.contains_key(&image)
    }

    /// Updates a record in place, first inserting `fresh` if the image has none. Replacing the record with a modified
    /// clone would copy the tail of its audit chain every time.
    fn change(&mut self, image: ImageId, owner: UserId, fresh: Option<Record>, change: impl FnOnce(&mut Record)) {
        let bytes = self.bytes.entry(owner).or_default();
        if let Some(fresh) = fresh {
            self.owned.insert((owner, image));
            self.records.insert(image, fresh);
        } else if let Some(record) = self.records.get(&image) {
            *bytes -= record.footprint_bytes();
            self.footprint_bytes -= record.footprint_bytes();
        }
        let Some(record) = self.records.get_mut(&image) else { return };
        let before = record.removable_from();
        change(record);
        *bytes += record.footprint_bytes();
        self.footprint_bytes += record.footprint_bytes();
        let after = record.removable_from();
        if after != before
            && let Some(before) = before
        {
            self.due.remove(&(before, image));
        }
        if let Some(after) = after {
            self.due.insert((after, image));
        }
    }

    /// Removes expired records, up to a limit.
    pub fn forget(&mut self, latest_date: Date) {
        let due = self.due.iter().take_while(|(date, _)| *date <= latest_date).take(FORGOTTEN_AT_ONCE);
        for (date, image) in due.copied().collect::<Vec<_>>() {
            self.due.remove(&(date, image));
            if let Some(record) = self.records.remove(&image) {
                let owner = record.terms.owner;
                self.footprint_bytes -= record.footprint_bytes();
                self.owned.remove(&(owner, image));
                if let Some(bytes) = self.bytes.get_mut(&owner) {
                    *bytes -= record.footprint_bytes();
                    if *bytes == 0 {
                        self.bytes.remove(&owner);
                    }
                }
            }
        }
    }

    pub fn is_due(&self, now: Date) -> bool {
        self.due.get_min().is_some_and(|(date, _)| *date <= now)
    }

    /// Whether the owner has revoked the user's right to the image.
    pub fn is_revoked(&self, image: ImageId, user: UserId) -> bool {
        let right = self.records.get(&image).and_then(|record| record.standing.rights.get(&user));
        right.is_some_and(|right| right.is_revoked)
    }

    pub fn get(&self, image: ImageId) -> Option<ImageRecord> {
        self.records.get(&image).map(Record::to_image_record)
    }

    /// Returns an image's rights for a user who holds its wrap, from the record if there is one and otherwise from the
    /// wrap.
    pub fn look(
        &self,
        image: ImageId,
        terms: &WrapTerms,
        by: UserId,
        latest_date: Date,
    ) -> Result<ImageRecord, RefusedWhy> {
        let record = match self.records.get(&image) {
            Some(record) => record.to_image_record(),
            None => Record::from_wrap(image, terms, by, latest_date)?.to_image_record(),
        };
        let has_right = terms.owner == by || record.rights.contains_key(&by);
        if has_right { Ok(record) } else { Err(RefusedWhy::NoRight) }
    }

    /// Lists an owner's images in ID order, starting after `after`.
    pub fn owned_by(&self, owner: UserId, after: Option<ImageId>, limit: usize) -> Vec<(ImageId, ImageRecord)> {
        use std::ops::Bound::{Excluded, Included, Unbounded};
        let from = after.map_or(Included((owner, ImageId([0; 32]))), |after| Excluded((owner, after)));
        let mine = self.owned.range((from, Unbounded)).take_while(|(user, _)| *user == owner).take(limit);
        mine.filter_map(|(_, image)| Some((*image, self.get(*image)?))).collect()
    }

    /// Lists an image's audit entries, starting after entry number `after`.
    pub fn audit(&self, image: ImageId, after: u64, limit: usize) -> Vec<AuditEntry> {
        let entries = self.records.get(&image).map(|record| &record.audit);
        let Some(entries) = entries else { return Vec::new() };
        (after as usize..entries.len()).take(limit).filter_map(|place| entries.get(place).cloned()).collect()
    }

    pub fn len(&self) -> usize {
        self.records.len()
    }

    /// Approximate size of the table, in bytes.
    pub fn footprint_bytes(&self) -> u64 {
        self.footprint_bytes
    }
}

/// A command's output and the log index at which it was applied.
pub(super) struct Applied {
    pub commit: u64,
    pub done: ImageDone,
    /// Whether the command, including its request ID, is stored in the image's record.
    pub leaves_a_trace: bool,
}

/// Builds the output of an action applied at `at`.
fn done(at: Date, action: &ImageAction, right: Option<Right>, expires: Option<Date>) -> ImageDone {
    let until = if let ImageAction::Lease { for_ms, .. } = action { Some(until(at, *for_ms, expires)) } else { None };
    ImageDone { right, until }
}

/// Whether the owner is viewing their own image, which is not counted.
fn is_owners_view(terms: &WrapTerms, by: UserId, action: &ImageAction) -> bool {
    terms.owner == by && *action == ImageAction::View
}
