//! The table of images: how many views of an image each user has left, and the image's audit chain.
//!
//! At first, the rights to an image are those in its wrap, the part of the sealed file that only nodes can open. The first command that
//! they permit makes a record in this table. From then on, only the record counts. It is removed when its own expiry and that of the wrap
//! have passed, because an expired wrap gives no rights. If either has no expiry, the record stays for ever, so that spent views do not
//! come back.
//!
//! The audit chain also contains the request id of each command that was done. So a repeated command is recognized as long as the record
//! lives. The stored answers to key-value writes do not suffice here: a signature is valid for two minutes before and after its date,
//! longer than they are stored. A command's signature is checked before its id is looked up, so an outdated command gets no answer.
//!
//! A refused command leaves no record. Otherwise anybody could fill the ledger. The refusal is remembered separately for four minutes, so
//! that a late copy of the command is refused, too. Only a refused *view* is decided anew: the reader's program repeats it with the same id
//! until it has the picture.
//!
//! A node that knows of a record leaves the wrap's terms out of its commands. If the record is gone when such a command is applied, the
//! command is refused. So nobody can make a new record from an expired wrap, not even the owner.
//!
//! The owner's own views are not counted and leave nothing in this table. They are still log entries, which check that the owner signs with
//! her present keys.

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

/// About how many bytes a record takes, without its rights and its audit entries.
const RECORD_BYTES: u64 = 512;
/// About how many bytes a right takes.
const RIGHT_BYTES: u64 = 192;
/// About how many bytes an audit entry takes.
const ENTRY_BYTES: u64 = 384;

/// About how many bytes the records of one owner's images may take together: 64 MiB, some 170,000 entries. So no owner can fill the ledger
/// for everybody.
pub(super) const BYTES_OF_AN_OWNER: u64 = 64 << 20;

/// How often a user may give back leased views of one image. A lease that is given back costs no view, but adds two audit entries. Without
/// a limit, a reader could fill the owner's share of the ledger.
const RETURNS_PER_USER: u64 = 64;

/// The most records that one log entry removes, so that no entry takes long. The next entries remove the others.
const FORGOTTEN_AT_ONCE: usize = 1024;

/// The table.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredImages")]
pub(super) struct Images {
    records: OrdMap<ImageId, Record>,
    /// When each record may be removed.
    #[serde(skip_serializing)]
    due: OrdSet<(Date, ImageId)>,
    /// The images of each owner.
    #[serde(skip_serializing)]
    owned: OrdSet<(UserId, ImageId)>,
    /// About how many bytes the records of each owner take.
    #[serde(skip_serializing)]
    bytes: OrdMap<UserId, u64>,
    #[serde(skip_serializing)]
    footprint_bytes: u64,
}

/// The table in the form that it has in a snapshot.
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
    /// The requests that were done, with the numbers of their audit entries. None is done twice while the record exists.
    #[serde(deserialize_with = "snapshot_serde::map::<(UserId, RequestId), _, _, _>")]
    done: OrdMap<(UserId, RequestId), u64>,
    /// The views that were given back of each lease, by the request that made the lease.
    #[serde(deserialize_with = "snapshot_serde::map::<(UserId, RequestId), _, _, _>")]
    returned: OrdMap<(UserId, RequestId), Returned>,
    link: Link,
}

/// The views that were given back of one lease, and in how many returns.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Returned {
    views: u64,
    times: u64,
}

/// The present rights to an image. A command changes a copy, which is small. If the command is refused half-way, the copy is dropped.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct RightsState {
    expires: Option<Date>,
    rights: BTreeMap<UserId, Right>,
    leases_returnable: bool,
}

/// A lease whose views may still be given back.
struct ReturnableLease {
    at: Date,
    for_ms: u64,
    /// How many views may still be given back.
    views: u64,
}

/// A command on an image, with everything else that decides its result, except for the tables.
pub(super) struct Asked<'a> {
    /// The number of its entry in the log.
    pub commit: u64,
    /// The user who asks.
    pub by: UserId,
    pub id: RequestId,
    pub command: &'a ImageCommand,
    /// The latest date of any entry. What has expired by this date stays expired.
    pub latest_date: Date,
    /// The date of this entry. It is written into the audit chain, and decides whether a lease has ended.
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

    /// Makes the first record of an image from its wrap, unless the wrap has expired. Only the owner and the users that the wrap names
    /// learn that it has expired.
    fn from_wrap(image: ImageId, terms: &WrapTerms, by: UserId, latest_date: Date) -> Result<Record, RefusedWhy> {
        if terms.expires.is_some_and(|expires| expires <= latest_date) {
            let is_named = terms.owner == by || terms.rights.contains_key(&by);
            return Err(if is_named { RefusedWhy::Expired } else { RefusedWhy::NoRight });
        }
        // Nodes make the same check when they seal. So a wrap that fails it was not made by a node.
        check_rights(&terms.rights)?;
        Ok(Record::new(image, terms))
    }

    /// When the record may be removed; `None` if never.
    fn removable_from(&self) -> Option<Date> {
        Some(self.terms.expires?.max(self.standing.expires?))
    }

    fn footprint_bytes(&self) -> u64 {
        let rights = (self.standing.rights.len() + self.returned.len()) as u64;
        RECORD_BYTES + RIGHT_BYTES * rights + ENTRY_BYTES * self.audit.len() as u64
    }

    /// The audit entry of the request, if the request was done before. An id that was used for another action is refused.
    fn repeated(&self, by: UserId, id: RequestId, action: &ImageAction) -> Option<Result<&AuditEntry, RefusedWhy>> {
        let number = *self.done.get(&(by, id))?;
        let entry = self.audit.get(number as usize - 1)?;
        Some(if entry.action == *action { Ok(entry) } else { Err(RefusedWhy::IdReused) })
    }

    /// The lease that the user made with this request. `None` if there is none, or if the user has given back views too often.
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

    /// Adds a command that was done to the audit chain.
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

    /// Takes `views` from the views that are left. `count` adds them to those that are spent or leased.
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
        // A right that the owner has revoked stays closed: views that are given back to it count as revoked.
        *(if right.is_revoked { &mut right.revoked } else { &mut right.left }) += views;
        Ok(*right)
    }

    /// Sets how many views are left. An increase counts as granted, a decrease as revoked.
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

/// When a lease ends: after `for_ms`, or earlier if the image expires.
fn until(at: Date, for_ms: u64, expires: Option<Date>) -> Date {
    let until = Date(at.0.saturating_add(for_ms));
    expires.map_or(until, |expires| expires.min(until))
}

impl Images {
    /// Applies a command, once for each request id.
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
        // The node leaves out the terms if it has seen a record. If that record is gone, the caller must not learn that there was one.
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
            // A command that changes nothing leaves no trace, however often it is repeated.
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

    /// Whether the command will add nothing to the ledger, because it was done before or is the owner's own view.
    pub fn is_settled(&self, by: UserId, id: RequestId, command: &ImageCommand) -> bool {
        let known = self.records.get(&command.image);
        let is_repeated = known.is_some_and(|record| record.repeated(by, id, &command.action).is_some());
        let terms = known.map(|record| &record.terms).or(command.terms.as_ref());
        is_repeated || terms.is_some_and(|terms| is_owners_view(terms, by, &command.action))
    }

    /// When the user did this request, if it was done.
    pub fn done_at(&self, image: ImageId, by: UserId, id: RequestId) -> Option<Date> {
        let record = self.records.get(&image)?;
        let number = *record.done.get(&(by, id))?;
        record.audit.get(number as usize - 1).map(|entry| entry.at)
    }

    /// About how many bytes the records of an owner take.
    pub fn bytes_of(&self, owner: UserId) -> u64 {
        self.bytes.get(&owner).copied().unwrap_or_default()
    }

    /// Whether the image has a record.
    pub fn has(&self, image: ImageId) -> bool {
        self.records.contains_key(&image)
    }

    /// Changes a record in place. If the image has no record, inserts `fresh` first. Replacing the record by a changed copy would copy the
    /// end of its audit chain each time.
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

    /// Whether the owner has taken back a user's right to an image.
    pub fn is_revoked(&self, image: ImageId, user: UserId) -> bool {
        let right = self.records.get(&image).and_then(|record| record.standing.rights.get(&user));
        right.is_some_and(|right| right.is_revoked)
    }

    pub fn get(&self, image: ImageId) -> Option<ImageRecord> {
        self.records.get(&image).map(Record::to_image_record)
    }

    /// The rights to an image, for a user who has its wrap. They come from the image's record, or from the wrap if there is no record yet.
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

    /// The images of an owner in the order of their ids, from the first one after `after`.
    pub fn owned_by(&self, owner: UserId, after: Option<ImageId>, limit: usize) -> Vec<(ImageId, ImageRecord)> {
        use std::ops::Bound::{Excluded, Included, Unbounded};
        let from = after.map_or(Included((owner, ImageId([0; 32]))), |after| Excluded((owner, after)));
        let mine = self.owned.range((from, Unbounded)).take_while(|(user, _)| *user == owner).take(limit);
        mine.filter_map(|(_, image)| Some((*image, self.get(*image)?))).collect()
    }

    /// Entries of an image's audit chain, from the first one after number `after`.
    pub fn audit(&self, image: ImageId, after: u64, limit: usize) -> Vec<AuditEntry> {
        let entries = self.records.get(&image).map(|record| &record.audit);
        let Some(entries) = entries else { return Vec::new() };
        (after as usize..entries.len()).take(limit).filter_map(|place| entries.get(place).cloned()).collect()
    }

    pub fn len(&self) -> usize {
        self.records.len()
    }

    /// About how many bytes the table takes.
    pub fn footprint_bytes(&self) -> u64 {
        self.footprint_bytes
    }
}

/// The result of a command, and the number of the log entry that did it.
pub(super) struct Applied {
    pub commit: u64,
    pub done: ImageDone,
    /// Whether the image's record contains the command, and with it the request id.
    pub leaves_a_trace: bool,
}

/// The result of an action that was done at `at`.
fn done(at: Date, action: &ImageAction, right: Option<Right>, expires: Option<Date>) -> ImageDone {
    let until = if let ImageAction::Lease { for_ms, .. } = action { Some(until(at, *for_ms, expires)) } else { None };
    ImageDone { right, until }
}

/// Whether the owner views her own image, which is not counted.
fn is_owners_view(terms: &WrapTerms, by: UserId, action: &ImageAction) -> bool {
    terms.owner == by && *action == ImageAction::View
}
