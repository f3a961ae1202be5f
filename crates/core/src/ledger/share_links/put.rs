//! Creates or edits a share link in one atomic step.
//!
//! An edit changes both the link table and the image table, where the link holds its views like a user. It is made on
//! cheap copies of the two tables, which replace the originals only after every check has passed.
//!
//! An edit has two parts. `requested` holds the link's ID, its new settings, and the images to add.
//! `change` says what happens to the images that the link already has. The link's record is called `existing` before
//! the edit, and `updated` after it.
//!
//! A link's ID serves as its user ID. Links share their numbers and errors with inbox items, which the protocol calls
//! letters. An image's `terms` are its initial rights, which a command needs only if the image has no record yet.

use image_cloud_protocol::cluster_version::ClusterVersion;
use image_cloud_protocol::id::{NodeId, RequestId, UserId};
use image_cloud_protocol::ledger::LedgerError;
use image_cloud_protocol::rights::{ImageRightsAction, ImageRightsCommand};
use image_cloud_protocol::share_links::{
    MAX_IMAGES_PER_EDITABLE_LINK, MAX_LINK_TTL_MS, MAX_OPEN_LINKS, NewShareLink, ShareLinkChange,
};
use image_cloud_protocol::user::{SignatureKeyAndTime, UnixMillis};

use super::{ShareLinkRecord, ShareLinkTable};
use crate::ledger::Ledger;
use crate::ledger::image_rights::ImageTable;

/// The authenticated request that carries the edit.
pub(super) struct LinkEditContext {
    /// Log index of the command's entry.
    pub commit: u64,
    pub caller: UserId,
    pub request_id: RequestId,
    /// The node that received the request.
    pub node: NodeId,
    pub signed: SignatureKeyAndTime,
    /// The caller's blob quota.
    pub max_bytes: u64,
}

impl Ledger {
    /// Applies the edit, or changes nothing. Returns the link's number.
    pub(super) fn put_link(
        &mut self,
        context: &LinkEditContext,
        requested: &NewShareLink,
        change: &ShareLinkChange,
    ) -> Result<u64, LedgerError> {
        let owner = context.caller;
        let now = self.latest_timestamp;
        let existing = self.share_links.get(requested.id);
        if let Some(existing) = existing {
            if existing.owner != owner {
                return Err(LedgerError::IdReused);
            }
            let is_retry = existing.made_by == context.request_id;
            if is_retry {
                return Ok(existing.number);
            }
        }
        self.check_link_edit(owner, existing, requested, change)?;

        let mut updated = match existing {
            None => ShareLinkRecord::new(self.inbox.next_number(), owner, now, context.request_id, requested),
            Some(existing) => {
                ShareLinkRecord { until: requested.until, ..existing.extended(context.request_id, requested) }
            }
        };
        let mut removed_blobs = Vec::new();
        for image in &change.removed {
            if let Some(blob) = updated.images.remove(image) {
                removed_blobs.push(blob);
            }
        }
        if updated.images.len() > MAX_IMAGES_PER_EDITABLE_LINK {
            return Err(LedgerError::TooManyLinkImages { max: MAX_IMAGES_PER_EDITABLE_LINK as u64 });
        }
        let images = self.image_table_after_edit(context, requested, change, &updated)?;
        let links = self.link_table_after_edit(context, requested.id, &updated)?;

        // All checks have passed, so the edit takes effect.
        if existing.is_none() {
            self.inbox.reserve_number(updated.number);
        }
        self.images = images;
        self.share_links = links;
        // Sharing a withdrawn blob again cancels its deletion.
        for blob in updated.blobs() {
            self.withdrawals.remove(blob.hash);
        }
        for blob in removed_blobs {
            self.record_withdrawal(owner, blob);
        }
        Ok(updated.number)
    }

    /// Checks that the edit is based on the link's current state, and respects the limits on open links and expiry.
    fn check_link_edit(
        &self,
        owner: UserId,
        existing: Option<&ShareLinkRecord>,
        requested: &NewShareLink,
        change: &ShareLinkChange,
    ) -> Result<(), LedgerError> {
        let now = self.latest_timestamp;
        if let Some(existing) = existing {
            if existing.until <= now {
                return Err(LedgerError::NoSuchLink);
            }
            // The edit names the image list that it is based on. If the link has another list, another edit came first.
            if change.previous_list != Some(existing.list.hash) {
                return Err(LedgerError::LinkChanged);
            }
        } else {
            let expects_existing_link = change.previous_list.is_some();
            if expects_existing_link {
                return Err(LedgerError::NoSuchLink);
            }
            if self.share_links.owned_by(owner).count() >= MAX_OPEN_LINKS {
                return Err(LedgerError::TooManyInboxItems);
            }
        }
        // `Expired` is also the error for an expiry that is too far in the future.
        let exceeds_max_ttl = requested.until.0 > now.0.saturating_add(MAX_LINK_TTL_MS);
        if requested.until <= now || exceeds_max_ttl {
            return Err(LedgerError::Expired);
        }
        Ok(())
    }

    /// Returns a cheap copy of the link table that holds the updated link, if the owner's storage quota allows it.
    fn link_table_after_edit(
        &self,
        context: &LinkEditContext,
        link_id: UserId,
        updated: &ShareLinkRecord,
    ) -> Result<ShareLinkTable, LedgerError> {
        let mut links = self.share_links.clone();
        links.remove(link_id);
        links.insert(link_id, updated.clone());

        // An owner who is over the quota can still make edits that use no more space.
        let owner = context.caller;
        let link_bytes = links.ref_counts().owner_bytes(owner);
        let offer_bytes = self.inbox.offer_blobs().ref_counts().owner_bytes(owner);
        let uses_more_space = link_bytes > self.share_links.ref_counts().owner_bytes(owner);
        if uses_more_space && link_bytes.saturating_add(offer_bytes) > context.max_bytes {
            return Err(LedgerError::StorageQuotaExceeded { max_bytes: context.max_bytes });
        }
        Ok(links)
    }

    /// Returns a cheap copy of the image table in which the link's rights match the edit.
    fn image_table_after_edit(
        &self,
        context: &LinkEditContext,
        requested: &NewShareLink,
        change: &ShareLinkChange,
        updated: &ShareLinkRecord,
    ) -> Result<ImageTable, LedgerError> {
        let LinkEditContext { commit, caller, request_id, node, signed, .. } = *context;
        let existing = self.share_links.get(requested.id);
        let set_views = ImageRightsAction::SetQuota { user: requested.id, left: requested.views };
        let can_hold_rights = |user| user == requested.id;
        let mut images = self.images.clone();

        if let Some(existing) = existing {
            for &image in existing.images.keys() {
                // An image whose record has expired and been removed has no views to revoke or reset.
                if !self.images.contains(image) {
                    continue;
                }
                let is_removed_from_link = !updated.images.contains_key(&image);
                if is_removed_from_link {
                    let revoke = ImageRightsAction::Revoke { user: requested.id };
                    let command = ImageRightsCommand { image, terms: None, node, signed, action: revoke };
                    images.apply(&self.image_context(commit, caller, request_id, &command), can_hold_rights)?;
                } else if change.resets_views {
                    let command = ImageRightsCommand { image, terms: None, node, signed, action: set_views };
                    // Unlike `apply`, `refill_views` skips the limit that older cluster versions put on the total of
                    // views ever granted.
                    images.refill_views(&self.image_context(commit, caller, request_id, &command))?;
                }
            }
        }

        // Grant views of the added images, except for those that the same edit removes.
        for (_, image, terms) in &requested.images {
            if updated.images.contains_key(image) {
                let command =
                    ImageRightsCommand { image: *image, terms: Some(terms.clone()), node, signed, action: set_views };
                images.apply(&self.image_context(commit, caller, request_id, &command), can_hold_rights)?;
            }
        }

        if let Some(existing) = existing
            && existing.until != requested.until
        {
            self.move_image_expiries(&mut images, context, requested, updated, existing.until)?;
        }
        Ok(images)
    }

    /// Gives the link's images the link's new expiry. An image's expiry applies to all of its recipients, so an image
    /// that has other recipients is skipped. From cluster version 10, an image that has its own, earlier expiry is
    /// skipped too.
    fn move_image_expiries(
        &self,
        images: &mut ImageTable,
        context: &LinkEditContext,
        requested: &NewShareLink,
        updated: &ShareLinkRecord,
        previous_expiry: UnixMillis,
    ) -> Result<(), LedgerError> {
        let LinkEditContext { commit, caller, node, signed, .. } = *context;
        // An image's record accepts one action per request ID, and this request may already have set the image's views.
        // Changing the expiry is a second action, so it needs another ID. Inverting the bits derives one.
        let request_id = RequestId(context.request_id.0.map(|byte| !byte));
        let can_hold_rights = |user| user == requested.id;
        // An image's expiry counts as its own if it precedes both the link's old expiry and its new one.
        let earlier_link_expiry = previous_expiry.min(requested.until);

        for &image in updated.images.keys() {
            let Some(record) = images.get(image) else { continue };
            let has_own_expiry = record.expires.is_some_and(|expires| expires < earlier_link_expiry);
            if self.version >= ClusterVersion::OWN_IMAGE_EXPIRY && has_own_expiry {
                continue;
            }
            let is_only_recipient = record.rights.len() == 1;
            if is_only_recipient {
                let action = ImageRightsAction::Expire { at: Some(requested.until) };
                let command = ImageRightsCommand { image, terms: None, node, signed, action };
                images.apply(&self.image_context(commit, caller, request_id, &command), can_hold_rights)?;
            }
        }
        Ok(())
    }
}
