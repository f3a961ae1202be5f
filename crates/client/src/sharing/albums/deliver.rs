//! Executes the part of a plan that gives access: grants, offers and links.
//!
//! A user needs a *grant*, which sets their views of an image, and an *offer*, which puts the sealed (encrypted) image
//! in their inbox. A recipient's *quota* is the number of views that the album gives them of each image.
//!
//! A share link instead holds its own *copy* of each image (`deliver/links.rs`). The cluster treats a link like a user,
//! so a link's ID is a [`UserId`].
//!
//! If one image fails, the others are still delivered. However, an error that affects all images, e.g. an unavailable
//! cluster, stops a step early. A plan also includes work that earlier edits left undone. The current edit did not
//! request that work, so its failures are only warnings.

mod links;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use image_cloud_base::id::{ImageId, UserId};
use image_cloud_base::protocol::inbox::InboxRequest;
use image_cloud_base::protocol::rights::ImageRightsAction;
use image_cloud_base::protocol::user::User;
use parking_lot::Mutex;

use super::observe::AlbumContext;
use super::plan::{Changes, Holder, PermissionKey, Plan};
use super::record::AlbumRecord;
use super::restored::AccessByImage;
use crate::api::new_request_id;
use crate::sharing::share::{SealedImage, Sharer};
use crate::sharing::{
    ImageSource, PreviewMetadata, SealedImageFile, SentOffer, ShareError, ShareFailure, ShareWarning, SharedImage,
};

/// The number of offered images between two saves of the album. An interruption repeats at most this many offers.
const CHECKPOINT_INTERVAL: usize = 100;

/// The state of an edit that is ready to give access.
pub struct AlbumDelivery<'a> {
    pub context: &'a AlbumContext<'a>,
    pub sharer: &'a Sharer<'a>,
    pub added: BTreeMap<ImageId, AddedImage<'a>>,
    pub changes: Changes,
    pub earlier: AccessByImage,
    /// The warnings about the access that the edit restores to users.
    pub restored: Vec<(ImageId, ShareWarning)>,
}

/// An image that this edit sealed or found.
pub struct AddedImage<'a> {
    /// What the edit reports about the image.
    pub report: SharedImage,
    /// The input, if it is the original. Reading it is cheaper than unsealing the image.
    pub original: Option<&'a ImageSource>,
}

struct PendingOffer {
    image: ImageId,
    recipients: Vec<String>,
}

/// The state that concurrent offers share.
struct OfferProgress<'a> {
    record: &'a mut AlbumRecord,
    offered_image_count: usize,
}

impl AlbumDelivery<'_> {
    pub async fn deliver(&self, plan: &Plan) -> Result<(), ShareError> {
        let mut record = self.context.record.clone();
        for link in plan.prune_links.iter().filter_map(|id| self.context.link(*id)) {
            if let Err(error) = self.remove_stale_copies(link, &record).await {
                self.sharer.warn(ShareWarning::LinkListNotUpdated { link: link.number, reason: error.to_string() });
            }
        }
        let failed_grants = self.grant_views(plan).await?;
        let offers = pending_offers(plan, &failed_grants);
        let quota_by_recipient = &plan.record.album.readers;
        self.send_offers(&offers, quota_by_recipient, &mut record).await?;
        self.update_links(&plan.update_links, &mut record).await
    }

    fn album_name(&self) -> &str {
        &self.context.record.album.name
    }

    fn save(&self, record: &AlbumRecord) -> Result<(), ShareError> {
        Ok(self.sharer.session.identity.save_album_record(record)?)
    }

    /// Reports an error about one image. Adding an image counts as a request to deliver it to everyone.
    fn report_image_error(&self, image: ImageId, error: ShareError, edit_names_recipient: bool) {
        let edit_adds_image = self.changes.add_images.contains(&image);
        let is_requested = edit_names_recipient || edit_adds_image;
        self.fail_or_warn(Some(self.context.image_name(image)), error, is_requested);
    }

    /// Reports a failure if the current edit requested the work, and a warning if an earlier edit left it undone.
    fn fail_or_warn(&self, image_name: Option<String>, error: ShareError, is_requested: bool) {
        if is_requested {
            self.sharer.fail(image_name, error);
        } else {
            let reason = ShareFailure { image: image_name, error }.to_string();
            self.sharer.warn(ShareWarning::AlbumIncomplete { reason });
        }
    }

    async fn set_remaining_views(&self, image: ImageId, holder_id: UserId, views: u64) -> Result<(), ShareError> {
        let action = ImageRightsAction::SetQuota { user: holder_id, left: views };
        let limits = &self.sharer.request.limits;
        self.sharer.session.act_by_id(image, action, new_request_id(), limits).await?;
        Ok(())
    }

    fn active_user(&self, name: &str) -> Result<&User, ShareError> {
        let user = self.context.users.get(name).filter(|user| !user.is_expelled);
        user.ok_or_else(|| ShareError::RecipientGone { user: name.to_owned(), album: self.album_name().to_owned() })
    }

    fn is_named_in_edit(&self, recipient: &str) -> bool {
        self.changes.set_recipients.contains_key(recipient)
    }

    /// Grants the planned views, and returns the grants that failed.
    async fn grant_views(&self, plan: &Plan) -> Result<BTreeSet<PermissionKey>, ShareError> {
        let grants = self.sharer.for_each(&plan.grant, async |(permission, views)| {
            let (holder, image) = permission;
            let holder_id = match holder {
                Holder::User(name) => self.active_user(name)?.id,
                Holder::Link(id) => *id,
            };
            self.set_remaining_views(*image, holder_id, *views).await
        });
        let results = grants.await?;

        let mut failed = BTreeSet::new();
        for ((permission, _), result) in plan.grant.iter().zip(results) {
            if let Err(error) = result {
                let (holder, image) = permission;
                let edit_names_recipient = matches!(holder, Holder::User(name) if self.is_named_in_edit(name));
                self.report_image_error(*image, error, edit_names_recipient);
                failed.insert(permission.clone());
            }
        }
        Ok(failed)
    }

    /// Sends the offers concurrently. Saves the progress even if an error stops them.
    async fn send_offers(
        &self,
        offers: &[PendingOffer],
        quota_by_recipient: &BTreeMap<String, u64>,
        record: &mut AlbumRecord,
    ) -> Result<(), ShareError> {
        let progress = Mutex::new(OfferProgress { record, offered_image_count: 0 });
        let send_result = self
            .sharer
            .report_each(
                offers,
                async |offer| {
                    let report = self.send_offer(offer.image, &offer.recipients, quota_by_recipient).await?;
                    self.record_offer(offer, &mut progress.lock())?;
                    Ok(report)
                },
                |offer, result| self.report_offer(offer, result),
            )
            .await;
        self.save(progress.into_inner().record)?;
        send_result
    }

    /// Marks an offer as sent, and saves the album at each checkpoint.
    fn record_offer(&self, offer: &PendingOffer, progress: &mut OfferProgress<'_>) -> Result<(), ShareError> {
        for name in &offer.recipients {
            progress.record.state.pending_offers.remove(&(name.clone(), offer.image));
        }
        progress.offered_image_count += 1;
        if progress.offered_image_count.is_multiple_of(CHECKPOINT_INTERVAL) {
            self.save(progress.record)?;
        }
        Ok(())
    }

    fn report_offer(&self, offer: &PendingOffer, result: Result<SharedImage, ShareError>) {
        match result {
            Ok(report) => self.sharer.report_image(report),
            Err(error) => {
                let edit_names_recipient = offer.recipients.iter().any(|name| self.is_named_in_edit(name));
                self.report_image_error(offer.image, error, edit_names_recipient);
            }
        }
    }

    /// Offers one image to the users in `names`.
    async fn send_offer(
        &self,
        image: ImageId,
        names: &[String],
        quota_by_recipient: &BTreeMap<String, u64>,
    ) -> Result<SharedImage, ShareError> {
        let report_of_new_image = self.added.get(&image).map(|added| added.report.clone());
        // A new image without recipients needs no offer. It is only reported as added.
        if names.is_empty()
            && let Some(report) = report_of_new_image
        {
            return Ok(report);
        }
        let mut recipients = Vec::new();
        for name in names {
            recipients.push((self.active_user(name)?.clone(), quota_by_recipient[name]));
        }

        let (file, path) = self.read_sealed(image).await?;
        let metadata = self.preview_metadata(image);
        let report = match report_of_new_image {
            Some(report) => report,
            None => {
                let (expires, _) = self.sharer.own_rights(&file).await?;
                SharedImage::new(&file, path.display().to_string(), path, expires)
            }
        };
        let mut sealed = SealedImage { file, report, metadata };
        let restored = self.restored.iter().filter(|(restored, _)| *restored == image);
        sealed.report.warnings.extend(restored.map(|(_, warning)| warning.clone()));
        self.sharer.offer(&mut sealed, &recipients).await?;

        for number in self.superseded_offer_numbers(image, &sealed.report.offers) {
            self.sharer.session.send_inbox_request(&InboxRequest::Close { number }).await?;
        }
        Ok(sealed.report)
    }

    /// Returns the inbox numbers of the earlier offers of `image` that `new_offers` replace. Those offers no longer
    /// work, because the cluster has lost their stored image.
    fn superseded_offer_numbers(&self, image: ImageId, new_offers: &[SentOffer]) -> Vec<u64> {
        let mut superseded = Vec::new();
        for new_offer in new_offers {
            let Some(old_numbers) = self.context.lost_offers.get(&(new_offer.user.clone(), image)) else { continue };
            for &old_number in old_numbers {
                // If the old offer was still open, the new one got the same number. Closing that number would
                // withdraw the new offer.
                let is_number_reused = new_offer.number == Some(old_number);
                if !is_number_reused {
                    superseded.push(old_number);
                }
            }
        }
        superseded
    }

    /// Returns what recipients see before they open the image. A cached preview is used only if it is for this album.
    fn preview_metadata(&self, image: ImageId) -> PreviewMetadata {
        let preview = match self.sharer.session.identity.preview_metadata(image) {
            Some(cached) if cached.album.as_deref() == Some(self.album_name()) => cached.preview,
            _ => None,
        };
        PreviewMetadata {
            name: Some(self.context.image_name(image)),
            album: Some(self.album_name().to_owned()),
            preview,
        }
    }

    async fn read_sealed(&self, image: ImageId) -> Result<(SealedImageFile, PathBuf), ShareError> {
        let path = self.context.catalog.get(&image).and_then(|entry| entry.file.clone()).unwrap_or_default();
        match self.sharer.read_sealed(&path).await.filter(|file| file.image == image) {
            Some(file) => Ok((file, path)),
            None => Err(ShareError::EncryptedFileMissing {
                image: self.context.image_name(image),
                path,
                album: self.album_name().to_owned(),
            }),
        }
    }
}

/// Returns the planned offers, without the recipients whose grant failed.
fn pending_offers(plan: &Plan, failed_grants: &BTreeSet<PermissionKey>) -> Vec<PendingOffer> {
    let mut offers = Vec::new();
    for (&image, planned) in &plan.offer {
        let mut recipients = planned.clone();
        recipients.retain(|name| !failed_grants.contains(&(Holder::User(name.clone()), image)));
        // An image that never had recipients stays in the list, so that it is reported as added.
        let all_grants_failed = recipients.is_empty() && !planned.is_empty();
        if !all_grants_failed {
            offers.push(PendingOffer { image, recipients });
        }
    }
    offers
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_grant_cancels_only_its_own_offer() {
        let mut plan = Plan::default();
        for (byte, names) in [(1, "bob carol"), (2, "bob"), (3, ""), (4, "bob carol")] {
            plan.offer.insert(ImageId([byte; 32]), names.split_whitespace().map(str::to_owned).collect());
        }
        let failed = BTreeSet::from([1, 2].map(|byte| (Holder::User("bob".to_owned()), ImageId([byte; 32]))));
        let offers = pending_offers(&plan, &failed);
        let offers: Vec<_> = offers.iter().map(|offer| (offer.image.0[0], offer.recipients.join(" "))).collect();
        assert_eq!(offers, [(1, "carol".to_owned()), (3, String::new()), (4, "bob carol".to_owned())]);
    }
}
