//! The ledger commands of share links. [`ShareLinkAction::Put`] is in `put.rs`.
//!
//! A link holds views like a user, with the link's ID as its user ID. Links share their numbers, states and errors with
//! inbox items, which the protocol calls letters.
//!
//! `Make` creates a link or adds images to one. `Put`, from cluster version 9, can also remove images and
//! change the expiry. A link references one *blob* (encrypted file) per image, and one for its `list` of images.
//! A blob whose last use is explicitly removed is *withdrawn*: marked for prompt deletion.

use image_cloud_protocol::blobs::BlobRef;
use image_cloud_protocol::id::{ImageId, NodeId, RequestId, UserId, UserKeyId};
use image_cloud_protocol::inbox::InboxItemState;
use image_cloud_protocol::ledger::{CommandCaller, LedgerError, LedgerWriteCommand};
use image_cloud_protocol::rights::{ImageRightsAction, ImageRightsCommand};
use image_cloud_protocol::share_links::{
    MAX_IMAGES_PER_LINK, MAX_LINK_TTL_MS, MAX_OPEN_LINKS, NewShareLink, ShareLinkAction, ShareLinkCommand, VIEW_TTL_MS,
};
use image_cloud_protocol::user::SignatureKeyAndTime;

use super::ShareLinkRecord;
use super::put::LinkEditContext;
use crate::ledger::Ledger;
use crate::ledger::image_rights::{AppliedCommandOutput, ImageTable, MAX_BYTES_PER_OWNER};

/// Views through links stop when the owner's image records exceed this size. Link holders are untrusted and must not
/// exhaust the owner's quota for all other recipients.
const MAX_OWNER_BYTES_FOR_LINK_VIEWS: u64 = MAX_BYTES_PER_OWNER / 2;

impl Ledger {
    /// Spends one of a link's views of an image. The write's caller is the link's ID.
    pub(in crate::ledger) fn view_link_image(
        &mut self,
        commit: u64,
        write: &LedgerWriteCommand,
        node: NodeId,
        image: ImageId,
    ) -> Result<AppliedCommandOutput, LedgerError> {
        let CommandCaller::User(link_id) = write.caller else { return Err(LedgerError::NoSuchLink) };
        let link = self.active_link(link_id).ok_or(LedgerError::NoSuchLink)?;
        if !link.images.contains_key(&image) {
            return Err(LedgerError::NoSuchLink);
        }

        // A visitor can repeat a request to see the image again without spending a view, until the view expires.
        let first_viewed_at = self.images.applied_at(image, link_id, write.id);
        let is_new_view = first_viewed_at.is_none();
        if is_new_view && self.images.owner_bytes(link.owner) > MAX_OWNER_BYTES_FOR_LINK_VIEWS {
            return Err(LedgerError::OwnerIsFull);
        }
        if self.images.is_revoked(image, link_id) {
            return Err(LedgerError::RightRevoked);
        }
        if let Some(viewed_at) = first_viewed_at
            && viewed_at.0.saturating_add(VIEW_TTL_MS) <= self.entry_timestamp.0
        {
            return Err(LedgerError::ViewOver);
        }

        // A link has no keys, so this signature is a placeholder. The image table does not read it.
        let signed = SignatureKeyAndTime { key: UserKeyId([0; 8]), at: self.entry_timestamp };
        // The `terms` (initial rights) are omitted, because the image's record was created when it was linked.
        let command = ImageRightsCommand { image, terms: None, node, signed, action: ImageRightsAction::View };
        let context = self.image_context(commit, link_id, write.id, &command);
        // A view grants no rights, so the predicate for who can receive them is never called.
        let can_hold_rights = |_| false;
        self.images.apply(&context, can_hold_rights)
    }

    /// Applies an owner's command. Returns the link's number and state.
    pub(in crate::ledger) fn apply_link_owner_command(
        &mut self,
        commit: u64,
        caller: UserId,
        request_id: RequestId,
        command: &ShareLinkCommand,
    ) -> Result<(u64, InboxItemState), LedgerError> {
        let node = command.node;
        let signed = command.signed.ok_or(LedgerError::UnknownCaller)?;
        if let ShareLinkAction::Make { link, .. } | ShareLinkAction::Put { link, .. } = &command.action {
            let blobs = link.images.iter().map(|(blob, ..)| *blob).chain([link.list]);
            self.uploads.check_not_discarded(caller, blobs)?;
        }

        match &command.action {
            ShareLinkAction::Make { link, max_bytes } => {
                let context = LinkEditContext { commit, caller, request_id, node, signed, max_bytes: *max_bytes };
                let number = self.create_or_extend_link(&context, link)?;
                Ok((number, InboxItemState::Open))
            }
            ShareLinkAction::Put { link, change, max_bytes } => {
                let context = LinkEditContext { commit, caller, request_id, node, signed, max_bytes: *max_bytes };
                let number = self.put_link(&context, link, change)?;
                Ok((number, InboxItemState::Open))
            }
            ShareLinkAction::Close { number } => {
                self.close_link(caller, *number)?;
                Ok((*number, InboxItemState::Withdrawn))
            }
            // Views never get here, because `apply_link` passes them to `view_link_image`.
            ShareLinkAction::View { .. } => Err(LedgerError::NoSuchLink),
        }
    }

    /// Creates a link or adds images to one. Returns the link's number.
    fn create_or_extend_link(&mut self, context: &LinkEditContext, link: &NewShareLink) -> Result<u64, LedgerError> {
        let LinkEditContext { caller, request_id, .. } = *context;
        let now = self.latest_timestamp;
        let existing = self.share_links.get(link.id);
        if let Some(existing) = existing {
            if existing.owner != caller {
                return Err(LedgerError::IdReused);
            }
            let is_retry = existing.made_by == request_id;
            if is_retry {
                return Ok(existing.number);
            }
        }
        let is_new_link = existing.is_none();
        if is_new_link && self.share_links.owned_by(caller).count() >= MAX_OPEN_LINKS {
            return Err(LedgerError::TooManyInboxItems);
        }
        // `Expired` is also the error for an expiry that is too far in the future.
        let exceeds_max_ttl = link.until.0 > now.0.saturating_add(MAX_LINK_TTL_MS);
        if link.until <= now || exceeds_max_ttl {
            return Err(LedgerError::Expired);
        }

        let updated = match existing {
            None => ShareLinkRecord::new(self.inbox.next_number(), caller, now, request_id, link),
            Some(existing) => existing.extended(request_id, link),
        };
        if updated.images.len() > MAX_IMAGES_PER_LINK {
            // `Make` uses the same error for too many images as for too many links.
            return Err(LedgerError::TooManyInboxItems);
        }
        self.check_added_blobs_fit(context, existing, &updated)?;

        self.images = self.images_with_link_views(context, link)?;
        let number = updated.number;
        if is_new_link {
            self.inbox.reserve_number(number);
        }
        // Sharing a withdrawn blob again cancels its deletion.
        for blob in updated.blobs() {
            self.withdrawals.remove(blob.hash);
        }
        self.share_links.remove(link.id);
        self.share_links.insert(link.id, updated);
        Ok(number)
    }

    /// Checks that the blobs that `updated` adds to the link fit in the owner's storage quota.
    fn check_added_blobs_fit(
        &self,
        context: &LinkEditContext,
        existing: Option<&ShareLinkRecord>,
        updated: &ShareLinkRecord,
    ) -> Result<(), LedgerError> {
        let link_bytes = self.share_links.ref_counts().owner_bytes(context.caller);
        let offer_bytes = self.inbox.offer_blobs().ref_counts().owner_bytes(context.caller);
        let mut total_bytes = link_bytes + offer_bytes;
        for blob in updated.blobs() {
            let is_already_linked = existing.is_some_and(|existing| existing.file(blob.hash).is_some());
            if !is_already_linked {
                total_bytes = total_bytes.saturating_add(blob.bytes);
            }
        }
        if total_bytes > context.max_bytes {
            return Err(LedgerError::StorageQuotaExceeded { max_bytes: context.max_bytes });
        }
        Ok(())
    }

    /// Returns a cheap copy of the image table in which the link has its views of each new image. Using a copy ensures
    /// that a rejection changes nothing.
    fn images_with_link_views(
        &self,
        context: &LinkEditContext,
        link: &NewShareLink,
    ) -> Result<ImageTable, LedgerError> {
        let LinkEditContext { commit, caller, request_id, node, signed, .. } = *context;
        let mut images = self.images.clone();
        for (_, image, terms) in &link.images {
            let action = ImageRightsAction::SetQuota { user: link.id, left: link.views };
            let command = ImageRightsCommand { image: *image, terms: Some(terms.clone()), node, signed, action };
            let image_context = self.image_context(commit, caller, request_id, &command);
            let can_hold_rights = |user| user == link.id;
            images.apply(&image_context, can_hold_rights)?;
        }
        Ok(images)
    }

    /// Removes the owner's link with this number, and withdraws its blobs.
    fn close_link(&mut self, owner: UserId, number: u64) -> Result<(), LedgerError> {
        let Some(link_id) = self.share_links.id_by_number(owner, number) else {
            // A retry finds the link already removed, so any number that may have been a link's is accepted.
            let was_assigned = number < self.inbox.next_number();
            let is_inbox_item = self.inbox.get_for_user(owner, number).is_some();
            let may_be_retry = was_assigned && !is_inbox_item;
            return if may_be_retry { Ok(()) } else { Err(LedgerError::NoSuchInboxItem) };
        };
        let blobs: Vec<BlobRef> = match self.share_links.get(link_id) {
            Some(link) => link.blobs().collect(),
            None => Vec::new(),
        };
        self.share_links.remove(link_id);
        for blob in blobs {
            self.record_withdrawal(owner, blob);
        }
        Ok(())
    }
}
