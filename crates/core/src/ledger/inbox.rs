//! The inbox table: view requests, image offers and user presence.
//!
//! An *item*, which the protocol calls a letter, goes from one user to another. It either requests views of an image or
//! offers an image. A user's *presence* lists the addresses at which they can currently be reached.
//!
//! Items are numbered in log order and all have the same TTL regardless of state.
//! Resending an open item does not create a second one, so recipients are not flooded with identical requests. If the
//! resent item requests a different number of views, it replaces the original under a new number. The request that a
//! number refers to therefore never changes.
//!
//! Items count toward their sender's ledger quota, together with the sender's image records. An offer's *blob*, the
//! encrypted image that the nodes store, counts toward the separate storage quota.
//!
//! An item's `terms` are the image's owner, initial rights and expiry.

use image_cloud_protocol::blobs::OfferBlob;
use image_cloud_protocol::cluster_version::ClusterVersion;
use image_cloud_protocol::id::{ImageId, RequestId, UserId};
use image_cloud_protocol::inbox::{
    INBOX_ITEM_TTL_MS, InboxAction, InboxItemKind, InboxItemState, InboxLedgerCommand, InboxOutcome, MAX_OPEN_OFFERS,
    MAX_OPEN_REQUESTS, NewInboxItem, PRESENCE_TTL_MS, UserPresence,
};
use image_cloud_protocol::ledger::LedgerError;
use image_cloud_protocol::rights::{ImageRightsAction, ImageRightsCommand};
use image_cloud_protocol::user::UnixMillis;
use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};

use super::blobs::OfferBlobTable;
use super::image_rights::{ImageCommandContext, ImageTable, MAX_BYTES_PER_OWNER};
use super::snapshot_serde;

/// Approximate size of an inbox item, excluding the image name and the rights in its terms.
const ITEM_BYTES: u64 = 640;
/// Approximate size of one right in an item's terms.
const RIGHT_BYTES: u64 = 48;
/// Approximate size of a user's presence record.
const PRESENCE_BYTES: u64 = 512;
/// Maximum number of items, and separately of presence records, removed per log entry, to bound apply latency. Later
/// entries remove the rest.
const MAX_EXPIRIES_PER_ENTRY: usize = 1_000;

/// Inbox items and presence records. Backed by persistent maps, so clones are cheap.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "InboxTableSnapshot")]
pub struct InboxTable {
    /// The last assigned item number.
    last_number: u64,
    items: OrdMap<u64, InboxRecord>,
    presence: OrdMap<UserId, UserPresenceRecord>,
    /// Index of each user's sent and received items.
    #[serde(skip_serializing)]
    by_user: OrdSet<(UserId, u64)>,
    /// Index of the images and numbers of open items. It has no empty sets.
    #[serde(skip_serializing)]
    open: OrdMap<OpenItemGroup, OrdSet<(ImageId, u64)>>,
    /// Index of items by sender and request ID, which detects retried commands.
    #[serde(skip_serializing)]
    by_request_id: OrdMap<(UserId, RequestId), u64>,
    /// Approximate size of each sender's items, in bytes.
    #[serde(skip_serializing)]
    bytes_by_sender: OrdMap<UserId, u64>,
    #[serde(skip_serializing)]
    footprint_bytes: u64,
    /// Expiry index for items. A later item can expire earlier if the cluster time has moved back.
    #[serde(skip_serializing)]
    items_by_expiry: OrdSet<(UnixMillis, u64)>,
    /// Expiry index for presence records.
    #[serde(skip_serializing)]
    presence_by_expiry: OrdSet<(UnixMillis, UserId)>,
    /// The offers' blobs. Serialized separately at the end of a snapshot, if the cluster version supports them.
    #[serde(skip_serializing)]
    pub(super) offer_blobs: OfferBlobTable,
}

/// The items that share one limit on how many can be open.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct OpenItemGroup {
    from: UserId,
    to: UserId,
    is_view_request: bool,
}

/// The snapshot representation of the table, without the derived indexes.
#[derive(Deserialize)]
#[serde(rename = "StoredLetters")]
struct InboxTableSnapshot {
    #[serde(rename = "last")]
    last_number: u64,
    #[serde(deserialize_with = "snapshot_serde::map::<u64, _, _, _>")]
    #[serde(rename = "letters")]
    items: OrdMap<u64, InboxRecord>,
    #[serde(deserialize_with = "snapshot_serde::map::<UserId, _, _, _>")]
    #[serde(rename = "present")]
    presence: OrdMap<UserId, UserPresenceRecord>,
}

impl From<InboxTableSnapshot> for InboxTable {
    fn from(InboxTableSnapshot { last_number, items, presence }: InboxTableSnapshot) -> InboxTable {
        let presence_by_expiry = presence.iter().map(|(user, record)| (record.until, *user)).collect();
        let mut table = InboxTable { last_number, presence, presence_by_expiry, ..InboxTable::default() };
        for (number, record) in items {
            table.insert(number, record);
        }
        table
    }
}

/// An inbox item and its state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "WrittenLetter")]
pub struct InboxRecord {
    /// The sender.
    pub from: UserId,
    /// The item's contents.
    #[serde(rename = "letter")]
    pub item: NewInboxItem,
    /// When the item was created.
    pub at: UnixMillis,
    pub state: InboxItemState,
    /// The ID of the command that created the item or last resent it.
    id: RequestId,
    /// The ID of the command that last changed the item's state.
    #[serde(rename = "answered_by")]
    resolved_by: Option<RequestId>,
}

impl InboxRecord {
    fn new(context: &InboxCommandContext<'_>, item: &NewInboxItem) -> InboxRecord {
        InboxRecord {
            from: context.caller,
            item: item.clone(),
            at: context.latest_timestamp,
            state: InboxItemState::Open,
            id: context.id,
            resolved_by: None,
        }
    }

    /// When the item expires.
    pub fn expires_at(&self) -> UnixMillis {
        UnixMillis(self.at.0.saturating_add(INBOX_ITEM_TTL_MS))
    }

    fn footprint_bytes(&self) -> u64 {
        let NewInboxItem { name, terms, .. } = &self.item;
        ITEM_BYTES + name.len() as u64 + RIGHT_BYTES * terms.rights.len() as u64
    }

    fn is_view_request(&self) -> bool {
        matches!(self.item.kind, InboxItemKind::Request { .. })
    }

    fn group(&self) -> OpenItemGroup {
        OpenItemGroup { from: self.from, to: self.item.to, is_view_request: self.is_view_request() }
    }
}

/// A user's presence and its expiry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Present")]
struct UserPresenceRecord {
    until: UnixMillis,
    presence: UserPresence,
}

/// An inbox command and all inputs, other than the tables, that determine its result.
pub(super) struct InboxCommandContext<'a> {
    /// Log index of the command's entry.
    pub commit: u64,
    pub caller: UserId,
    pub id: RequestId,
    pub command: &'a InboxLedgerCommand,
    /// The highest timestamp of any entry so far (see `Ledger::latest_timestamp`). Expiry is checked against it.
    pub latest_timestamp: UnixMillis,
    /// This entry's own timestamp.
    pub entry_timestamp: UnixMillis,
    /// Total size of the blobs referenced by the user's share links, in bytes.
    pub link_blob_bytes: u64,
    pub version: ClusterVersion,
}

impl InboxTable {
    /// Applies a command. Idempotent.
    pub(super) fn apply(
        &mut self,
        context: &InboxCommandContext<'_>,
        images: &mut ImageTable,
        can_hold_rights: impl Fn(UserId) -> bool,
    ) -> Result<InboxOutcome, LedgerError> {
        let number = match &context.command.action {
            InboxAction::Write(item) => self.create_or_reuse_item(context, item, images, &can_hold_rights)?,
            InboxAction::OfferBlob { item, blob, max_bytes } => {
                self.check_storage_quota(context, blob, *max_bytes)?;
                let number = self.create_or_reuse_item(context, item, images, &can_hold_rights)?;
                // A retry may find its offer already closed, and must not attach the blob again.
                if self.items.get(&number).is_some_and(|record| is_fetchable(record.state)) {
                    self.offer_blobs.insert(number, context.caller, blob.clone());
                }
                number
            }
            InboxAction::Approve { number, views } => {
                self.approve(context, *number, *views, images, &can_hold_rights)?;
                *number
            }
            InboxAction::Close { number } => {
                self.close(context, *number)?;
                *number
            }
            InboxAction::Fetched { number } => {
                self.mark_fetched(context, *number)?;
                *number
            }
            InboxAction::Appear(presence) => {
                self.set_presence(context.caller, presence, context.entry_timestamp);
                return Ok(InboxOutcome { item: None });
            }
        };
        let number_and_state = self.items.get(&number).map(|record| (number, record.state));
        Ok(InboxOutcome { item: number_and_state })
    }

    /// Checks that the caller's shared blobs, including this one, fit in `max_bytes`. A duplicate always passes.
    fn check_storage_quota(
        &self,
        context: &InboxCommandContext<'_>,
        blob: &OfferBlob,
        max_bytes: u64,
    ) -> Result<(), LedgerError> {
        let is_duplicate = self.by_request_id.contains_key(&(context.caller, context.id));
        let offer_bytes = self.offer_blobs.ref_counts().owner_bytes_with(context.caller, blob.file);
        let total_bytes = context.link_blob_bytes.saturating_add(offer_bytes);
        if !is_duplicate && total_bytes > max_bytes {
            return Err(LedgerError::StorageQuotaExceeded { max_bytes });
        }
        Ok(())
    }

    /// Approves a view request that the caller received. Grants `views`, or by default the requested number.
    fn approve(
        &mut self,
        context: &InboxCommandContext<'_>,
        number: u64,
        views: Option<u64>,
        images: &mut ImageTable,
        can_hold_rights: &dyn Fn(UserId) -> bool,
    ) -> Result<(), LedgerError> {
        let record = self.received_item(context.caller, number)?;
        let InboxItemKind::Request { views: requested } = record.item.kind else {
            return Err(LedgerError::NoSuchInboxItem);
        };
        let is_retry = record.resolved_by == Some(context.id);
        if is_retry {
            return Ok(());
        }
        if record.state != InboxItemState::Open {
            return Err(LedgerError::InboxItemNotOpen { state: record.state });
        }

        let views = views.unwrap_or(requested);
        let grant = ImageRightsCommand {
            image: record.item.image,
            terms: Some(record.item.terms.clone()),
            node: context.command.node,
            signed: context.command.signed,
            action: ImageRightsAction::Grant { user: record.from, views },
        };
        let grant_context = ImageCommandContext {
            commit: context.commit,
            caller: context.caller,
            id: context.id,
            command: &grant,
            latest_timestamp: context.latest_timestamp,
            entry_timestamp: context.entry_timestamp,
            version: context.version,
        };
        images.apply(&grant_context, can_hold_rights)?;
        self.set_state(number, InboxItemState::Approved { views }, context.id);
        Ok(())
    }

    /// Withdraws an item that the caller sent, or declines one that the caller received.
    fn close(&mut self, context: &InboxCommandContext<'_>, number: u64) -> Result<(), LedgerError> {
        let record = self.get_for_user(context.caller, number).ok_or(LedgerError::NoSuchInboxItem)?;
        let is_sender = record.from == context.caller;
        let closed_state = if is_sender { InboxItemState::Withdrawn } else { InboxItemState::Refused };
        if record.state == closed_state {
            // The caller has already closed the item.
            return Ok(());
        }
        match record.state {
            InboxItemState::Open | InboxItemState::Fetched => self.set_state(number, closed_state, context.id),
            state => return Err(LedgerError::InboxItemNotOpen { state }),
        }
        Ok(())
    }

    /// Records that the caller has fetched the image of an offer.
    fn mark_fetched(&mut self, context: &InboxCommandContext<'_>, number: u64) -> Result<(), LedgerError> {
        let record = self.received_item(context.caller, number)?;
        if record.is_view_request() {
            return Err(LedgerError::NoSuchInboxItem);
        }
        match record.state {
            InboxItemState::Open => self.set_state(number, InboxItemState::Fetched, context.id),
            InboxItemState::Fetched => {}
            state => return Err(LedgerError::InboxItemNotOpen { state }),
        }
        Ok(())
    }

    fn received_item(&self, recipient: UserId, number: u64) -> Result<&InboxRecord, LedgerError> {
        match self.items.get(&number) {
            Some(record) if record.item.to == recipient => Ok(record),
            _ => Err(LedgerError::NoSuchInboxItem),
        }
    }

    fn set_presence(&mut self, user: UserId, presence: &UserPresence, entry_timestamp: UnixMillis) {
        if let Some(previous) = self.presence.remove(&user) {
            self.presence_by_expiry.remove(&(previous.until, user));
        }
        if !presence.is_offline() {
            let until = UnixMillis(entry_timestamp.0.saturating_add(PRESENCE_TTL_MS));
            self.presence.insert(user, UserPresenceRecord { until, presence: presence.clone() });
            self.presence_by_expiry.insert((until, user));
        }
    }

    /// Creates an item, unless the command is a retry or an identical item is open. Returns the item's number.
    fn create_or_reuse_item(
        &mut self,
        context: &InboxCommandContext<'_>,
        item: &NewInboxItem,
        images: &ImageTable,
        can_hold_rights: &dyn Fn(UserId) -> bool,
    ) -> Result<u64, LedgerError> {
        let InboxCommandContext { caller, id, .. } = *context;
        if let Some(number) = self.by_request_id.get(&(caller, id)) {
            return Ok(*number);
        }
        let new_record = InboxRecord::new(context, item);
        if item.to == caller {
            return Err(LedgerError::ToOneself);
        }
        // The recipient of an offer must be able to hold rights. A view request skips this check, so that it does not
        // reveal whether the image's owner was expelled.
        if !new_record.is_view_request() && !can_hold_rights(item.to) {
            return Err(LedgerError::NoSuchUser);
        }

        let number_for_same_image = self.find_open_item(new_record.group(), item.image);
        if let Some(number) = number_for_same_image
            && self.items.get(&number).is_some_and(|record| record.item.kind == item.kind)
        {
            // An identical item is open, so reuse it, and give it this command's ID. A retry of this command then finds
            // the item by that ID, even if the item has been closed in the meantime.
            self.set_request_id(number, id);
            return Ok(number);
        }

        let max_open = if new_record.is_view_request() { MAX_OPEN_REQUESTS } else { MAX_OPEN_OFFERS };
        let adds_open_item = number_for_same_image.is_none();
        let open_count = self.open.get(&new_record.group()).map_or(0, OrdSet::len);
        if adds_open_item && open_count >= max_open {
            return Err(LedgerError::TooManyInboxItems);
        }
        let used_bytes = self.sender_bytes(caller) + images.owner_bytes(caller);
        if used_bytes + new_record.footprint_bytes() > MAX_BYTES_PER_OWNER {
            return Err(LedgerError::OwnerIsFull);
        }

        if let Some(number) = number_for_same_image {
            // The changed item replaces the old one under a new number. Otherwise the recipient, having seen only the
            // old item, could approve more views than intended.
            self.set_state(number, InboxItemState::Withdrawn, id);
        }
        self.last_number += 1;
        self.insert(self.last_number, new_record);
        Ok(self.last_number)
    }

    fn find_open_item(&self, group: OpenItemGroup, image: ImageId) -> Option<u64> {
        let open_items = self.open.get(&group)?;
        let (_, number) = open_items.range((image, 0)..=(image, u64::MAX)).next()?;
        Some(*number)
    }

    /// Approximate size of the items that the user sent, in bytes.
    fn sender_bytes(&self, sender: UserId) -> u64 {
        self.bytes_by_sender.get(&sender).copied().unwrap_or_default()
    }

    fn set_request_id(&mut self, number: u64, id: RequestId) {
        if let Some(record) = self.remove(number) {
            self.insert(number, InboxRecord { id, ..record });
        }
    }

    /// Sets an item's state and records the ID of the command that changed it.
    fn set_state(&mut self, number: u64, state: InboxItemState, id: RequestId) {
        if let Some(record) = self.remove(number) {
            self.insert(number, InboxRecord { state, resolved_by: Some(id), ..record });
        }
        if !is_fetchable(state) {
            self.offer_blobs.remove(number);
        }
    }

    fn insert(&mut self, number: u64, record: InboxRecord) {
        let (from, to) = (record.from, record.item.to);
        self.by_user.insert((from, number));
        self.by_user.insert((to, number));
        if record.state == InboxItemState::Open {
            self.open.entry(record.group()).or_default().insert((record.item.image, number));
        }
        self.by_request_id.insert((from, record.id), number);
        self.items_by_expiry.insert((record.expires_at(), number));
        *self.bytes_by_sender.entry(from).or_default() += record.footprint_bytes();
        self.footprint_bytes += record.footprint_bytes();
        self.items.insert(number, record);
    }

    /// Removes an item and its index entries. Its blob stays, because an item is also removed just to be reinserted
    /// with changes.
    fn remove(&mut self, number: u64) -> Option<InboxRecord> {
        let record = self.items.remove(&number)?;
        let (from, to) = (record.from, record.item.to);
        self.by_user.remove(&(from, number));
        self.by_user.remove(&(to, number));
        if let Some(open_items) = self.open.get_mut(&record.group()) {
            open_items.remove(&(record.item.image, number));
            if open_items.is_empty() {
                self.open.remove(&record.group());
            }
        }
        self.by_request_id.remove(&(from, record.id));
        self.items_by_expiry.remove(&(record.expires_at(), number));
        self.footprint_bytes -= record.footprint_bytes();
        let remaining = self.sender_bytes(from).saturating_sub(record.footprint_bytes());
        if remaining == 0 {
            self.bytes_by_sender.remove(&from);
        } else {
            self.bytes_by_sender.insert(from, remaining);
        }
        Some(record)
    }

    /// Removes expired items and presence records, up to a limit.
    pub(super) fn expire(&mut self, latest_timestamp: UnixMillis) {
        for _ in 0..MAX_EXPIRIES_PER_ENTRY {
            let Some(number) = self.first_expired(latest_timestamp) else { break };
            self.remove(number);
            self.offer_blobs.remove(number);
        }
        for _ in 0..MAX_EXPIRIES_PER_ENTRY {
            let Some(&(until, user)) = self.presence_by_expiry.get_min() else { break };
            if until > latest_timestamp {
                break;
            }
            self.presence_by_expiry.remove(&(until, user));
            self.presence.remove(&user);
        }
    }

    /// Returns the number of an item that has expired by `now`, if any.
    pub(super) fn first_expired(&self, now: UnixMillis) -> Option<u64> {
        let &(expires_at, number) = self.items_by_expiry.get_min()?;
        (expires_at <= now).then_some(number)
    }

    /// Returns an item if the user is its sender or recipient.
    pub fn get_for_user(&self, user: UserId, number: u64) -> Option<&InboxRecord> {
        self.items.get(&number).filter(|record| record.from == user || record.item.to == user)
    }

    /// Lists the user's sent and received items, starting after number `after`.
    pub fn list_after(&self, user: UserId, after: u64) -> impl Iterator<Item = (u64, &InboxRecord)> {
        let numbers = self.by_user.range((user, after.saturating_add(1))..=(user, u64::MAX)).map(|(_, number)| *number);
        numbers.filter_map(|number| Some((number, self.items.get(&number)?)))
    }

    /// Returns the user's presence, unless it has expired by `now`.
    pub fn presence(&self, user: UserId, now: UnixMillis) -> Option<&UserPresence> {
        self.presence.get(&user).filter(|record| record.until > now).map(|record| &record.presence)
    }

    /// The next number to assign. Inbox items and share links use the same sequence.
    pub(super) fn next_number(&self) -> u64 {
        self.last_number + 1
    }

    /// Marks `number` as assigned.
    pub(super) fn reserve_number(&mut self, number: u64) {
        self.last_number = number;
    }

    /// The blobs referenced by open offers.
    pub fn offer_blobs(&self) -> &OfferBlobTable {
        &self.offer_blobs
    }

    /// Approximate size of the table, in bytes.
    pub(super) fn footprint_bytes(&self) -> u64 {
        self.footprint_bytes + PRESENCE_BYTES * self.presence.len() as u64 + self.offer_blobs.footprint_bytes()
    }
}

/// Whether the image of an offer in this state can be fetched.
fn is_fetchable(state: InboxItemState) -> bool {
    matches!(state, InboxItemState::Open | InboxItemState::Fetched)
}
