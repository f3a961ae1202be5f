//! Creates or edits a share link in one atomic step.

use image_cloud_base::id::{ImageId, NodeId, RequestId, UserId};
use image_cloud_base::protocol::blobs::BlobRef;
use image_cloud_base::protocol::cluster_version::ClusterVersion;
use image_cloud_base::protocol::ledger::LedgerError;
use image_cloud_base::protocol::rights::{ImageRightsAction, ImageRightsCommand, UnwrappedAccessTerms};
use image_cloud_base::protocol::share_links::{
    MAX_IMAGES_PER_EDITABLE_LINK, MAX_LINK_TTL_MS, MAX_OPEN_LINKS, NewShareLink, ShareLinkChange,
};
use image_cloud_base::protocol::user::SignatureKeyAndTime;

use super::ShareLinkRecord;
use crate::ledger::Ledger;
use crate::ledger::image_rights::{ImageCommandContext, ImageTable};

/// The authenticated request that carries the edit.
pub(super) struct PutLinkContext {
    /// Log index of the command's entry.
    pub commit: u64,
    pub caller: UserId,
    pub id: RequestId,
    pub node: NodeId,
    pub signed: SignatureKeyAndTime,
    /// The caller's blob quota.
    pub max_bytes: u64,
}

impl Ledger {
    /// Applies the edit, or changes nothing. Returns the link's number.
    pub(super) fn put_link(
        &mut self,
        context: &PutLinkContext,
        link: &NewShareLink,
        change: &ShareLinkChange,
    ) -> Result<u64, LedgerError> {
        let (owner, now) = (context.caller, self.latest_timestamp);
        let existing = self.share_links.get(link.id);
        match existing {
            Some(existing) if existing.owner != owner => return Err(LedgerError::IdReused),
            Some(existing) if existing.made_by == context.id => return Ok(existing.number),
            Some(existing) if existing.until <= now => return Err(LedgerError::NoSuchLink),
            Some(existing) if change.previous_list != Some(existing.list.hash) => return Err(LedgerError::LinkChanged),
            None if change.previous_list.is_some() => return Err(LedgerError::NoSuchLink),
            None if self.share_links.owned_by(owner).count() >= MAX_OPEN_LINKS => {
                return Err(LedgerError::TooManyLetters);
            }
            _ => {}
        }
        if link.until <= now || link.until.0 > now.0.saturating_add(MAX_LINK_TTL_MS) {
            return Err(LedgerError::Expired);
        }

        let mut updated = match existing {
            None => ShareLinkRecord::new(self.inbox.next_number(), owner, now, context.id, link),
            Some(existing) => ShareLinkRecord { until: link.until, ..existing.extended(context.id, link) },
        };
        let removed: Vec<BlobRef> = change.removed.iter().filter_map(|image| updated.pictures.remove(image)).collect();
        if updated.pictures.len() > MAX_IMAGES_PER_EDITABLE_LINK {
            return Err(LedgerError::TooManyLinkImages { max: MAX_IMAGES_PER_EDITABLE_LINK as u64 });
        }
        let images = self.updated_link_rights(context, link, change, &updated)?;

        let (number, is_new) = (updated.number, existing.is_none());
        let mut links = self.share_links.clone();
        links.remove(link.id);
        links.insert(link.id, updated.clone());
        // An owner who is over the quota can still make edits that use no more space.
        let link_bytes = links.blobs().owner_bytes(owner);
        let offer_bytes = self.inbox.offer_blobs().blobs().owner_bytes(owner);
        if link_bytes > self.share_links.blobs().owner_bytes(owner)
            && link_bytes.saturating_add(offer_bytes) > context.max_bytes
        {
            return Err(LedgerError::TooMuchKept { most_bytes: context.max_bytes });
        }

        (self.images, self.share_links) = (images, links);
        if is_new {
            self.inbox.reserve_number(number);
        }
        updated.blobs().for_each(|blob| self.withdrawals.remove(blob.hash));
        removed.into_iter().for_each(|blob| self.record_withdrawal(owner, blob));
        Ok(number)
    }

    /// Returns a cheap copy of the image table in which the link's rights match the edit.
    fn updated_link_rights(
        &self,
        context: &PutLinkContext,
        link: &NewShareLink,
        change: &ShareLinkChange,
        updated: &ShareLinkRecord,
    ) -> Result<ImageTable, LedgerError> {
        let PutLinkContext { commit, caller, id, node, signed, .. } = *context;
        let (max_timestamp, entry_timestamp) = (self.latest_timestamp, self.entry_timestamp);
        let command = |image: ImageId, terms: Option<UnwrappedAccessTerms>, action| ImageRightsCommand {
            image,
            terms,
            node,
            signed,
            action,
        };
        let apply = |images: &mut ImageTable, id: RequestId, command: &ImageRightsCommand| {
            let context = ImageCommandContext {
                commit,
                caller,
                id,
                command,
                max_timestamp,
                entry_timestamp,
                version: self.version,
            };
            images.apply(&context, |user| user == link.id).map(drop)
        };
        let set_quota = ImageRightsAction::SetQuota { user: link.id, left: link.views };
        let mut images = self.images.clone();

        let previous_images = self.share_links.get(link.id).into_iter().flat_map(|link| link.pictures.keys().copied());
        for image in previous_images.filter(|image| self.images.contains(*image)) {
            if !updated.pictures.contains_key(&image) {
                apply(&mut images, id, &command(image, None, ImageRightsAction::Revoke { user: link.id }))?;
            } else if change.resets_views {
                let command = &command(image, None, set_quota);
                let context = ImageCommandContext {
                    commit,
                    caller,
                    id,
                    command,
                    max_timestamp,
                    entry_timestamp,
                    version: self.version,
                };
                images.reset_quota(&context)?;
            }
        }
        for (_, image, terms) in link.pictures.iter().filter(|(_, image, _)| updated.pictures.contains_key(image)) {
            apply(&mut images, id, &command(*image, Some(terms.clone()), set_quota))?;
        }

        if let Some(existing) = self.share_links.get(link.id).filter(|existing| existing.until != link.until) {
            // An image's record holds one action per request ID, so the second action needs an ID of its own.
            let id = RequestId(id.0.map(|byte| !byte));
            for image in updated.pictures.keys().copied() {
                let Some(record) = images.get(image) else { continue };
                let ends_earlier = self.version >= ClusterVersion::OWN_IMAGE_EXPIRY
                    && record.expires.is_some_and(|expires| expires < existing.until.min(link.until));
                // An image's expiry applies to all of its recipients, so it follows only a link that is the only one.
                if record.rights.len() == 1 && !ends_earlier {
                    apply(&mut images, id, &command(image, None, ImageRightsAction::Expire { at: Some(link.until) }))?;
                }
            }
        }
        Ok(images)
    }
}
