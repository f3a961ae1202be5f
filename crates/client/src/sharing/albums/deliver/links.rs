//! Creates and changes an album's share links, as a plan requires.
//!
//! A link holds its own *copy* of each image, with a separate image ID. Changes to a link are collected in a *draft*,
//! and take effect when the draft is committed.

use std::collections::{BTreeMap, BTreeSet};

use image_cloud_base::id::ImageId;
use image_cloud_base::protocol::rights::{MAX_VIEWS, ViewBalance};
use image_cloud_base::units::format::format_list;
use parking_lot::Mutex;

use super::AlbumDelivery;
use crate::sharing::albums::permission::Allowance;
use crate::sharing::albums::plan::LinkUpdate;
use crate::sharing::albums::record::AlbumRecord;
use crate::sharing::names::fold_name;
use crate::sharing::share::LinkDraft;
use crate::sharing::{
    DecryptedShareLink, LinkChange, ShareError, ShareLinkImageCopy, ShareWarning, SharedLink, SharingError,
};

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

impl AlbumDelivery<'_> {
    /// Removes the copies that are already revoked from a link's image list, which frees their storage.
    pub(super) async fn remove_stale_copies(
        &self,
        link: &DecryptedShareLink,
        record: &AlbumRecord,
    ) -> Result<(), SharingError> {
        let Some(state) = record.state.links.get(&link.id) else { return Ok(()) };
        let recorded_copies: BTreeSet<&ImageId> = state.copies.values().collect();
        let mut editor = self.sharer.session.edit_share_link(link, state.views).await?;
        editor.retain(|copy| recorded_copies.contains(&copy));
        editor.commit().await?;
        Ok(())
    }

    /// Creates and changes links. Each image is prepared once for all of them.
    pub(super) async fn update_links(
        &self,
        updates: &[LinkUpdate],
        record: &mut AlbumRecord,
    ) -> Result<(), ShareError> {
        let uploads = self.draft_links(updates, record).await?;
        let images: BTreeSet<ImageId> = uploads.iter().flat_map(|upload| &upload.images_to_add).copied().collect();
        let images: Vec<ImageId> = images.into_iter().collect();
        let uploads_that_add =
            |image: ImageId| uploads.iter().filter(move |upload| upload.images_to_add.contains(&image));
        let results = self
            .sharer
            .for_each(&images, async |image| {
                let copy = self.prepare_link_copy(*image).await?;
                for upload in uploads_that_add(*image) {
                    let id = self.sharer.upload(&upload.draft, &copy).await?;
                    let mut copies = upload.copies.lock();
                    let warnings = self.sharer.report_image_warnings(&copy);
                    copies.insert(*image, UploadedCopy { id, warnings });
                }
                Ok(())
            })
            .await?;
        for (image, result) in images.iter().zip(results) {
            if let Err(error) = result {
                let edit_names_recipient = uploads_that_add(*image).any(|upload| upload.update.is_named_in_edit);
                self.report_image_error(*image, error, edit_names_recipient);
            }
        }
        for upload in uploads {
            self.commit_upload(upload, record).await?;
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
            if !update.omitted.is_empty() {
                self.warn_about_omitted_images(update);
            }
            let draft_result = match update.id.and_then(|id| self.context.link(id)) {
                Some(link) => self.draft_link_change(link, update).await,
                None => self.sharer.draft_link(&update.recipient).await,
            };
            let mut draft = match draft_result {
                Ok(draft) => draft,
                Err(error) => {
                    self.report_link_error(update, error);
                    continue;
                }
            };

            // An outdated node may have rejected an earlier change to the link's image list. The list then still has
            // removed images, so keep only the copies that the album records.
            let recorded_copies: BTreeSet<&ImageId> = match record.state.links.get(&draft.editor.id()) {
                Some(state) => state.copies.values().collect(),
                None => BTreeSet::new(),
            };
            draft.editor.retain(|copy| recorded_copies.contains(&copy));

            // If the new images do not fit into the link, add none of them, but still make the other changes.
            let images_to_add = match draft.editor.check_room(update.images_to_copy.len()) {
                Ok(()) => update.images_to_copy.iter().copied().collect(),
                Err(error) => {
                    self.report_link_error(update, error.into());
                    BTreeSet::new()
                }
            };
            uploads.push(LinkUpload { update, draft, images_to_add, copies: Mutex::default() });
        }
        Ok(uploads)
    }

    fn warn_about_omitted_images(&self, update: &LinkUpdate) {
        let names = format_list(update.omitted.iter().map(|image| self.context.image_label(*image)));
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
            editor.set_views(views);
        }
        let until = update.new_expiry.unwrap_or(link.until);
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

    async fn commit_upload(&self, upload: LinkUpload<'_>, record: &mut AlbumRecord) -> Result<(), ShareError> {
        let LinkUpload { update, mut draft, copies, .. } = upload;
        let link_id = draft.editor.id();
        let copies = copies.into_inner();
        let is_new = update.id != Some(link_id);
        let starts_empty = is_new || update.replaces_list;
        let all_uploads_failed = copies.is_empty() && !update.images_to_copy.is_empty();
        if starts_empty && all_uploads_failed {
            // Do not commit a link without images. The failed uploads have already been reported.
            return Ok(());
        }

        // Record the link and its copies first, so that the next edit finds them even if this one is interrupted.
        let inherited_views = self.record_link(update, &mut draft, &copies, record)?;
        self.save(record)?;

        let images: Vec<ImageId> = copies.keys().copied().collect();
        let copy_ids = copies.iter().map(|(image, copy)| (*image, copy.id)).collect();
        let warnings = copies.into_values().flat_map(|copy| copy.warnings).collect();
        let mut link = self.sharer.commit_link(draft, warnings).await?;
        self.context.announce_restored_copies(&mut link, &copy_ids, &self.earlier);

        // Try every copy before returning the first error.
        let mut results = Vec::new();
        for (copy, views) in inherited_views {
            results.push(self.set_remaining_views(copy, link_id, views).await);
        }
        for result in results {
            result?;
        }

        self.sharer.session.identity.save_album_link_id(&record.album, link.number, link_id)?;
        record.list_link(link.number, link_id);
        self.save(record)?;
        self.report_link(update, link, images, is_new);
        Ok(())
    }

    /// Writes a link and its new `copies` to `record`, and removes the copies that they replace from `draft`.
    ///
    /// A commit gives every new copy the link's full number of views. However, a copy that replaces an older one must
    /// inherit its *allowance*: its remaining views, or its revocation. Returns the ID and the inherited views of each
    /// such copy, so that the caller can correct the views after the commit.
    fn record_link(
        &self,
        update: &LinkUpdate,
        draft: &mut LinkDraft<'_>,
        copies: &BTreeMap<ImageId, UploadedCopy>,
        record: &mut AlbumRecord,
    ) -> Result<Vec<(ImageId, u64)>, ShareError> {
        let link_id = draft.editor.id();
        let state = record.state.links.entry(link_id).or_default();
        state.name = fold_name(&update.recipient.name);
        state.allowances.extend(update.omitted.iter().map(|image| (*image, Allowance::Revoked)));
        state.views = update.recipient.views;
        state.until = Some(draft.until);
        if update.replaces_list {
            state.copies.clear();
        }

        let initial_balance = ViewBalance::with_views(state.views.unwrap_or(MAX_VIEWS));
        let initial_allowance = Allowance::of(initial_balance);
        let mut inherited_views = Vec::new();
        for (image, copy) in copies {
            let previous_copy = state.copies.insert(*image, copy.id);
            if let Some(previous_copy) = previous_copy {
                draft.editor.remove(previous_copy);
            }
            let Some(&inherited_allowance) = state.allowances.get(image) else { continue };
            if inherited_allowance != initial_allowance {
                // Save the intended views locally, so that the next edit sets them if this one is interrupted.
                let intended_balance = inherited_allowance.applied_to(initial_balance);
                self.sharer.session.identity.note_permission(copy.id, link_id, intended_balance)?;
                inherited_views.push((copy.id, inherited_allowance.views()));
            }
        }
        Ok(inherited_views)
    }

    /// Reports a committed link, its warnings, and the `images` that were added to it.
    fn report_link(&self, update: &LinkUpdate, link: SharedLink, images: Vec<ImageId>, is_new: bool) {
        for warning in &link.warnings {
            self.sharer.warn(warning.clone());
        }
        if update.is_named_in_edit {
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

    /// Reports an error that concerns a whole link instead of one image.
    fn report_link_error(&self, update: &LinkUpdate, error: ShareError) {
        let edit_sets_previews = self.changes.preview.is_some();
        let edit_adds_images = update.images_to_copy.iter().any(|image| self.changes.add_images.contains(image));
        let is_requested = update.is_named_in_edit || edit_sets_previews || edit_adds_images;
        self.fail_or_warn(None, error, is_requested);
    }
}
