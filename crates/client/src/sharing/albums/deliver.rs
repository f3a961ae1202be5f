//! Executes the part of a plan that gives access: grants, offers and links.
//!
//! A user needs a *grant*, which sets their views of an image, and an *offer*, which puts the image in their inbox. A
//! share link instead holds its own *copy* of each image, with a separate image ID.
//!
//! If one image fails, the others are still delivered. A plan also includes work that earlier edits left undone, and
//! failures of that work are only warnings. A recipient or link is *named* if the current edit lists it.
//!
//! The cluster treats a link like a user, so a link's ID is a [`UserId`]. Changes to a link are collected in a *draft*,
//! and take effect when the draft is committed. *Sealed* means encrypted.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use image_cloud_base::id::{ImageId, UserId};
use image_cloud_base::protocol::inbox::InboxRequest;
use image_cloud_base::protocol::rights::{ImageRightsAction, MAX_VIEWS, ViewBalance};
use image_cloud_base::protocol::user::User;
use image_cloud_base::units::format::format_list;
use parking_lot::Mutex;

use super::add::AddedImage;
use super::observe::AlbumContext;
use super::permission::Allowance;
use super::plan::{Changes, Holder, LinkUpdate, PermissionKey, Plan};
use super::record::AlbumRecord;
use crate::api::new_request_id;
use crate::sharing::names::fold_name;
use crate::sharing::share::{LinkDraft, SealedImage, Sharer};
use crate::sharing::{
    DecryptedShareLink, LinkChange, PreviewMetadata, SealedImageFile, ShareError, ShareFailure, ShareLinkImageCopy,
    ShareWarning, SharedImage, SharedLink, SharingError,
};

/// The number of offered images between two saves of the album. An interruption repeats at most this many offers.
const CHECKPOINT_INTERVAL: usize = 100;

/// Marks a failure that concerns a whole link instead of one image.
const NO_IMAGE: Option<ImageId> = None;

/// The state of an edit that is ready to give access.
pub struct AlbumDelivery<'a> {
    pub context: &'a AlbumContext<'a>,
    pub sharer: &'a Sharer<'a>,
    pub added: BTreeMap<ImageId, AddedImage<'a>>,
    pub changes: Changes,
}

/// A link and the images that are being added to it.
struct LinkUpload<'a> {
    update: &'a LinkUpdate,
    draft: LinkDraft<'a>,
    images_to_add: BTreeSet<ImageId>,
    /// The link's copy of each uploaded image.
    copies: Mutex<BTreeMap<ImageId, UploadedCopy>>,
}

struct UploadedCopy {
    id: ImageId,
    warnings: Vec<ShareWarning>,
}

struct PendingOffer {
    image: ImageId,
    recipients: Vec<String>,
}

/// The state that concurrent offers share.
struct OfferProgress<'a> {
    record: &'a mut AlbumRecord,
    offered_images: usize,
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
        let AlbumRecord { album, .. } = &plan.album;
        let views_by_recipient = &album.readers;
        self.send_offers(&offers, views_by_recipient, &mut record).await?;
        self.update_links(&plan.update_links, &mut record).await
    }

    fn album_name(&self) -> &str {
        &self.context.record.album.name
    }

    fn save(&self, record: &AlbumRecord) -> Result<(), ShareError> {
        Ok(self.sharer.session.identity.save_album_record(record)?)
    }

    /// Reports a failure if the current edit requested the work or added the image, and a warning otherwise.
    fn fail_or_warn(&self, image: Option<ImageId>, error: ShareError, is_requested: bool) {
        let is_added = image.is_some_and(|image| self.changes.add_images.contains(&image));
        let image_name = image.map(|image| self.context.image_name(image));
        if is_requested || is_added {
            self.sharer.fail(image_name, error);
        } else {
            let reason = ShareFailure { image: image_name, error }.to_string();
            self.sharer.warn(ShareWarning::AlbumIncomplete { reason });
        }
    }

    /// Removes the copies that are already revoked from a link's image list, which frees their storage.
    async fn remove_stale_copies(&self, link: &DecryptedShareLink, record: &AlbumRecord) -> Result<(), SharingError> {
        let Some(state) = record.state.links.get(&link.id) else { return Ok(()) };
        let retained: BTreeSet<&ImageId> = state.copies.values().collect();
        let mut editor = self.sharer.session.edit_share_link(link, state.views).await?;
        editor.retain(|copy| retained.contains(&copy));
        let committed = editor.commit().await?;
        if committed.is_list_outdated {
            self.sharer.warn(ShareWarning::LinkListOutdated { link: link.number });
        }
        Ok(())
    }

    async fn set_quota(&self, image: ImageId, user: UserId, left: u64) -> Result<(), ShareError> {
        let action = ImageRightsAction::SetQuota { user, left };
        let limits = &self.sharer.request.limits;
        self.sharer.session.act_by_id(image, action, new_request_id(), limits).await?;
        Ok(())
    }

    fn active_user(&self, name: &str) -> Result<&User, ShareError> {
        let user = self.context.users.get(name).filter(|user| !user.is_expelled);
        user.ok_or_else(|| ShareError::RecipientGone { user: name.to_owned(), album: self.album_name().to_owned() })
    }

    fn is_named(&self, recipient: &str) -> bool {
        self.changes.set_recipients.contains_key(recipient)
    }

    /// Grants the planned views, and returns the grants that failed.
    async fn grant_views(&self, plan: &Plan) -> Result<BTreeSet<PermissionKey>, ShareError> {
        // `left` is the number of views that the holder should have left.
        let pending_results = self.sharer.for_each(&plan.grant, async |((holder, image), left)| match holder {
            Holder::User(name) => self.set_quota(*image, self.active_user(name)?.id, *left).await,
            Holder::Link(id) => self.set_quota(*image, *id, *left).await,
        });
        let mut failed = BTreeSet::new();
        // The grants run at this `await`. `?` returns an error that affects all images; the others are in `result`.
        for ((permission, _), result) in plan.grant.iter().zip(pending_results.await?) {
            if let Err(error) = result {
                let (holder, image) = permission;
                let is_requested = matches!(holder, Holder::User(name) if self.is_named(name));
                self.fail_or_warn(Some(*image), error, is_requested);
                failed.insert(permission.clone());
            }
        }
        Ok(failed)
    }

    /// Sends the offers concurrently. Saves the progress even if an error stops them.
    async fn send_offers(
        &self,
        offers: &[PendingOffer],
        quotas: &BTreeMap<String, u64>,
        record: &mut AlbumRecord,
    ) -> Result<(), ShareError> {
        let progress = Mutex::new(OfferProgress { record, offered_images: 0 });
        let finished = self
            .sharer
            .report_each(
                offers,
                async |offer| {
                    let shared = self.send_offer(offer.image, &offer.recipients, quotas).await?;
                    self.record_offer(offer, &mut progress.lock())?;
                    Ok(shared)
                },
                |offer, result| self.report_offer(offer, result),
            )
            .await;
        self.save(progress.into_inner().record)?;
        finished
    }

    /// Marks an offer as sent, and saves the album at each checkpoint.
    fn record_offer(&self, offer: &PendingOffer, progress: &mut OfferProgress<'_>) -> Result<(), ShareError> {
        for name in &offer.recipients {
            progress.record.state.pending_offers.remove(&(name.clone(), offer.image));
        }
        progress.offered_images += 1;
        if progress.offered_images.is_multiple_of(CHECKPOINT_INTERVAL) {
            self.save(progress.record)?;
        }
        Ok(())
    }

    fn report_offer(&self, offer: &PendingOffer, result: Result<SharedImage, ShareError>) {
        match result {
            Ok(shared) => self.sharer.report_image(shared),
            Err(error) => {
                let is_requested = offer.recipients.iter().any(|name| self.is_named(name));
                self.fail_or_warn(Some(offer.image), error, is_requested);
            }
        }
    }

    /// Offers one image to the users in `names`. `quotas` has each user's views per image.
    async fn send_offer(
        &self,
        image: ImageId,
        names: &[String],
        quotas: &BTreeMap<String, u64>,
    ) -> Result<SharedImage, ShareError> {
        let added = self.added.get(&image).map(|added| added.shared.clone());
        // A new image without recipients needs no offer. It is only reported as added.
        if names.is_empty()
            && let Some(shared) = added
        {
            return Ok(shared);
        }
        let mut recipients = Vec::new();
        for name in names {
            recipients.push((self.active_user(name)?.clone(), quotas[name]));
        }

        let (file, path) = self.read_sealed(image).await?;
        let metadata = self.preview_metadata(image);
        let shared = match added {
            Some(shared) => shared,
            None => {
                let warning = self.sharer.expiry_warning(&file, path.display().to_string()).await?;
                let shared = SharedImage::new(&file, path.display().to_string(), path);
                SharedImage { warnings: warning.into_iter().collect(), ..shared }
            }
        };
        let mut sealed = SealedImage { file, shared, metadata };
        self.sharer.offer(&mut sealed, &recipients).await?;

        // The inbox identifies each offer by a number. Close the earlier offers whose stored image the cluster has
        // lost. If one was still open, the new offer has taken over its number, so that number must stay open.
        for offer in &sealed.shared.offers {
            let Some(lost_numbers) = self.context.lost_offers.get(&(offer.user.clone(), image)) else { continue };
            for &number in lost_numbers {
                if offer.number != Some(number) {
                    self.sharer.session.send_inbox_request(&InboxRequest::Close { number }).await?;
                }
            }
        }
        Ok(sealed.shared)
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

    /// Creates and changes links. Each image is prepared once for all of them.
    async fn update_links(&self, updates: &[LinkUpdate], record: &mut AlbumRecord) -> Result<(), ShareError> {
        let uploads = self.draft_links(updates, record).await?;
        let images: BTreeSet<ImageId> = uploads.iter().flat_map(|upload| &upload.images_to_add).copied().collect();
        let images: Vec<ImageId> = images.into_iter().collect();
        let links_of = |image: ImageId| uploads.iter().filter(move |upload| upload.images_to_add.contains(&image));
        let pending_results = self.sharer.for_each(&images, async |image| {
            let copy = self.prepare_link_copy(*image).await?;
            for upload in links_of(*image) {
                let id = self.sharer.upload(&upload.draft, &copy).await?;
                let mut copies = upload.copies.lock();
                let warnings = self.sharer.warn_about(&copy);
                copies.insert(*image, UploadedCopy { id, warnings });
            }
            Ok(())
        });
        // The uploads run at this `await`. `?` returns an error that affects all images; the others are in `result`.
        for (image, result) in images.iter().zip(pending_results.await?) {
            if let Err(error) = result {
                let is_requested = links_of(*image).any(|upload| upload.update.is_named);
                self.fail_or_warn(Some(*image), error, is_requested);
            }
        }
        for upload in uploads {
            self.commit_link(upload, record).await?;
        }
        Ok(())
    }

    /// Starts a draft for each link. A link whose draft fails is reported and skipped.
    async fn draft_links<'u>(
        &'u self,
        updates: &'u [LinkUpdate],
        record: &AlbumRecord,
    ) -> Result<Vec<LinkUpload<'u>>, ShareError> {
        let mut uploads = Vec::new();
        for update in updates {
            // A failed draft affects the whole link, so new previews and added images also count as requests for it.
            let is_requested = update.is_named
                || self.changes.preview.is_some()
                || update.add.iter().any(|image| self.changes.add_images.contains(image));
            if !update.omitted.is_empty() {
                self.warn_about_omitted_images(update);
            }
            let draft = match update.id.and_then(|id| self.context.link(id)) {
                Some(link) => self.draft_link_change(link, update).await,
                None => self.sharer.draft_link(&update.recipient).await,
            };
            let mut draft = match draft {
                Ok(draft) => draft,
                Err(error) => {
                    self.fail_or_warn(NO_IMAGE, error, is_requested);
                    continue;
                }
            };

            // Keep only the recorded copies, because an outdated node may have left removed images in the link's list.
            let retained: BTreeSet<&ImageId> = match record.state.links.get(&draft.editor.id()) {
                Some(state) => state.copies.values().collect(),
                None => BTreeSet::new(),
            };
            draft.editor.retain(|copy| retained.contains(&copy));

            // If the new images do not fit into the link, add none of them, but still make the other changes.
            let images_to_add = match draft.editor.check_room(update.add.len()) {
                Ok(()) => update.add.iter().copied().collect(),
                Err(error) => {
                    self.fail_or_warn(NO_IMAGE, error.into(), is_requested);
                    BTreeSet::new()
                }
            };
            uploads.push(LinkUpload { update, draft, images_to_add, copies: Mutex::default() });
        }
        Ok(uploads)
    }

    fn warn_about_omitted_images(&self, update: &LinkUpdate) {
        let names = format_list(update.omitted.iter().map(|image| self.context.image_name(*image)));
        let reason = format!(
            "the new link for {} omits {names}, which you revoked or let expire; hint: to share an image \
             again, remove it from the album and add it again",
            update.recipient.name
        );
        self.sharer.warn(ShareWarning::StillRevoked { reason });
    }

    async fn draft_link_change(
        &self,
        link: &DecryptedShareLink,
        update: &LinkUpdate,
    ) -> Result<LinkDraft<'_>, ShareError> {
        let views = update.recipient.views;
        let mut editor = self.sharer.session.open_share_link(link, views, update.replaces_list).await?;
        if update.resets_views {
            editor.set_views(views)?;
        }
        let until = update.until.unwrap_or(link.until);
        editor.set_expiry(until)?;
        Ok(self.sharer.draft(editor, &update.recipient, until))
    }

    async fn prepare_link_copy(&self, image: ImageId) -> Result<ShareLinkImageCopy, ShareError> {
        let original = match self.added.get(&image).and_then(|added| added.original) {
            Some(source) => source.read(&self.sharer.request.limits).await?,
            None => {
                let (file, _path) = self.read_sealed(image).await?;
                self.sharer.session.open_as_owner(&file).await?.into()
            }
        };
        self.sharer.link_copy_of_original(&self.context.image_name(image), original).await
    }

    async fn commit_link(&self, upload: LinkUpload<'_>, record: &mut AlbumRecord) -> Result<(), ShareError> {
        let LinkUpload { update, mut draft, copies, .. } = upload;
        let id = draft.editor.id();
        let copies = copies.into_inner();
        let is_new = update.id != Some(id);
        let starts_empty = is_new || update.replaces_list;
        let all_uploads_failed = copies.is_empty() && !update.add.is_empty();
        if starts_empty && all_uploads_failed {
            // Do not commit a link without images. The failed uploads have already been reported.
            return Ok(());
        }

        // Record the link and its copies first, so that the next edit finds them even if this one is interrupted.
        let inherited_views = self.record_link(update, &mut draft, &copies, record)?;
        self.save(record)?;

        let images: Vec<ImageId> = copies.keys().copied().collect();
        let warnings = copies.into_values().flat_map(|copy| copy.warnings).collect();
        let link = self.sharer.commit_link(draft, warnings).await?;

        // Try every copy before returning the first error.
        let mut results = Vec::new();
        for (copy, left) in inherited_views {
            results.push(self.set_quota(copy, id, left).await);
        }
        for result in results {
            result?;
        }

        self.sharer.session.identity.save_album_link_id(&record.album, link.number, id)?;
        record.list_link(link.number, id);
        self.save(record)?;
        self.report_link(update, link, images, is_new);
        Ok(())
    }

    /// Writes a link and its new `copies` to `record`, and removes the copies that they replace from `draft`.
    ///
    /// A commit gives all new copies the same views, but a replacement must inherit the views of the copy it replaces.
    /// Returns those replacements and their views, which the caller sets after the commit.
    fn record_link(
        &self,
        update: &LinkUpdate,
        draft: &mut LinkDraft<'_>,
        copies: &BTreeMap<ImageId, UploadedCopy>,
        record: &mut AlbumRecord,
    ) -> Result<Vec<(ImageId, u64)>, ShareError> {
        let id = draft.editor.id();
        let state = record.state.links.entry(id).or_default();
        state.name = fold_name(&update.recipient.name);
        state.allowances.extend(update.omitted.iter().map(|image| (*image, Allowance::Revoked)));
        state.views = update.recipient.views;
        state.until = Some(draft.until);
        if update.replaces_list {
            state.copies.clear();
        }

        let initial_balance = ViewBalance::with_views(state.views.unwrap_or(MAX_VIEWS));
        let mut inherited_views = Vec::new();
        for (image, copy) in copies {
            let previous_copy = state.copies.insert(*image, copy.id);
            if let Some(previous_copy) = previous_copy {
                draft.editor.remove(previous_copy);
            }
            // A new copy starts with the link's full views, `initial_balance`. The allowance is what the link may still
            // do with this image: a number of views, or nothing if revoked. The copy inherits it if the two differ.
            if let Some(&allowance) = state.allowances.get(image)
                && allowance != Allowance::of(initial_balance)
            {
                // Save the intended views locally, so that the next edit sets them if this one is interrupted.
                self.sharer.session.identity.note_permission(copy.id, id, allowance.applied_to(initial_balance))?;
                inherited_views.push((copy.id, allowance.views()));
            }
        }
        Ok(inherited_views)
    }

    /// Reports a committed link, its warnings, and the `images` that were added to it.
    fn report_link(&self, update: &LinkUpdate, link: SharedLink, images: Vec<ImageId>, is_new: bool) {
        for warning in &link.warnings {
            self.sharer.warn(warning.clone());
        }
        // Previews are stored in the link's image list. If the list could not be updated, an edit that is meant to
        // change the previews has failed. For an edit that adds images, the warning is enough.
        let is_preview_edit = self.changes.preview.is_some() && self.changes.add_images.is_empty();
        if is_preview_edit && link.warnings.contains(&ShareWarning::LinkListOutdated { link: link.number }) {
            let error = SharingError::LinkNeedsUpgrade { change: "change the previews of a share link" };
            self.sharer.fail(None, error.into());
        }
        if update.is_named {
            let change = if is_new {
                LinkChange::Created
            } else if update.resets_views {
                LinkChange::Reset
            } else {
                LinkChange::Renewed
            };
            self.sharer.report_link(SharedLink { change, ..link.clone() });
        }
        if !is_new && !images.is_empty() {
            self.sharer.report_link(SharedLink { change: LinkChange::Extended(images), ..link });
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
