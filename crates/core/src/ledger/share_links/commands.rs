//! The ledger commands of share links. [`ShareLinkAction::Put`] is in `put.rs`.

use image_cloud_base::id::{ImageId, NodeId, RequestId, UserId, UserKeyId};
use image_cloud_base::protocol::blobs::BlobRef;
use image_cloud_base::protocol::inbox::InboxItemState;
use image_cloud_base::protocol::ledger::{CommandCaller, LedgerError, LedgerWriteCommand};
use image_cloud_base::protocol::rights::{ImageRightsAction, ImageRightsCommand};
use image_cloud_base::protocol::share_links::{
    MAX_IMAGES_PER_LINK, MAX_LINK_TTL_MS, MAX_OPEN_LINKS, NewShareLink, ShareLinkAction, ShareLinkCommand, VIEW_TTL_MS,
};
use image_cloud_base::protocol::user::SignatureKeyAndTime;

use super::ShareLinkRecord;
use super::put::PutLinkContext;
use crate::ledger::Ledger;
use crate::ledger::image_rights::{AppliedCommandOutput, ImageCommandContext, MAX_BYTES_PER_OWNER};

impl Ledger {
    /// Spends a view of the link that is the write's caller.
    pub(in crate::ledger) fn view_link_image(
        &mut self,
        commit: u64,
        write: &LedgerWriteCommand,
        node: NodeId,
        image: ImageId,
    ) -> Result<AppliedCommandOutput, LedgerError> {
        let (id, max_timestamp, entry_timestamp) = (write.id, self.latest_timestamp, self.entry_timestamp);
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
        let context = ImageCommandContext {
            commit,
            caller,
            id,
            command: &command,
            max_timestamp,
            entry_timestamp,
            version: self.version,
        };
        self.images.apply(&context, |_| false)
    }

    /// Applies an owner's command. Returns the link's number and state.
    pub(in crate::ledger) fn edit_link(
        &mut self,
        commit: u64,
        caller: UserId,
        id: RequestId,
        command: &ShareLinkCommand,
    ) -> Result<(u64, InboxItemState), LedgerError> {
        let (node, signed) = (command.node, command.signed.ok_or(LedgerError::UnknownCaller)?);
        let context = |max_bytes: &u64| PutLinkContext { commit, caller, id, node, signed, max_bytes: *max_bytes };
        if let ShareLinkAction::Make { link, .. } | ShareLinkAction::Put { link, .. } = &command.action {
            let blobs = link.pictures.iter().map(|(blob, ..)| *blob).chain([link.list]);
            self.uploads.check_not_discarded(caller, blobs)?;
        }
        Ok(match &command.action {
            ShareLinkAction::Make { link, most_bytes } => {
                (self.make_link(&context(most_bytes), link)?, InboxItemState::Open)
            }
            ShareLinkAction::Put { link, change, max_bytes } => {
                (self.put_link(&context(max_bytes), link, change)?, InboxItemState::Open)
            }
            ShareLinkAction::Close { number } => {
                self.close_link(caller, *number)?;
                (*number, InboxItemState::Withdrawn)
            }
            ShareLinkAction::View { .. } => return Err(LedgerError::NoSuchLink),
        })
    }

    /// Creates a link or adds images to one. Returns the link's number.
    fn make_link(&mut self, context: &PutLinkContext, link: &NewShareLink) -> Result<u64, LedgerError> {
        let PutLinkContext { commit, caller, id, node, signed, max_bytes } = *context;
        let (max_timestamp, entry_timestamp) = (self.latest_timestamp, self.entry_timestamp);
        let existing = self.share_links.get(link.id);
        match existing {
            Some(existing) if existing.owner != caller => return Err(LedgerError::IdReused),
            Some(existing) if existing.made_by == id => {
                return Ok(existing.number);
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
        if added_blobs.fold(used_bytes, |sum, blob| sum.saturating_add(blob.bytes)) > max_bytes {
            return Err(LedgerError::TooMuchKept { most_bytes: max_bytes });
        }
        // Grant the views atomically, on a cheap clone of the table.
        let mut images = self.images.clone();
        for (_, image, terms) in &link.pictures {
            let action = ImageRightsAction::SetQuota { user: link.id, left: link.views };
            let command = ImageRightsCommand { image: *image, terms: Some(terms.clone()), node, signed, action };
            let context = ImageCommandContext {
                commit,
                caller,
                id,
                command: &command,
                max_timestamp,
                entry_timestamp,
                version: self.version,
            };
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
        Ok(number)
    }

    fn close_link(&mut self, owner: UserId, number: u64) -> Result<(), LedgerError> {
        match self.share_links.id_by_number(owner, number) {
            Some(id) => {
                let blobs: Vec<BlobRef> =
                    self.share_links.get(id).into_iter().flat_map(ShareLinkRecord::blobs).collect();
                self.share_links.remove(id);
                blobs.into_iter().for_each(|blob| self.record_withdrawal(owner, blob));
                Ok(())
            }
            // A retry finds the link already removed.
            None if number < self.inbox.next_number() && self.inbox.get_for_user(owner, number).is_none() => Ok(()),
            None => Err(LedgerError::NoSuchLetter),
        }
    }
}
