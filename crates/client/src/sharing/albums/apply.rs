//! Executes an album plan. Removals come first, and any failure among them stops the edit. After that, each image
//! fails alone.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use image_cloud_base::id::ImageId;
use image_cloud_base::protocol::inbox::{InboxItemKind, InboxItemState, InboxRequest};
use image_cloud_base::protocol::problem_details::ProblemCode;
use image_cloud_base::protocol::rights::ImageRightsAction;
use image_cloud_base::protocol::user::User;
use parking_lot::Mutex;

use super::plan::{Changes, LinkUpdate, Plan};
use super::record::{Access, AlbumRecord};
use crate::api::new_request_id;
use crate::keystore::CatalogEntry;
use crate::sharing::share::{LinkDraft, SealedImage, Sharer};
use crate::sharing::{
    AlbumRemoval, DecryptedShareLink, ImageSource, LinkChange, PreviewMetadata, SealedImageFile, ShareError,
    ShareFailure, ShareLinkImageCopy, ShareWarning, SharedImage, SharedLink, SharingError,
};

/// The number of offered images between two saves of the album. An interruption repeats at most this many offers.
const CHECKPOINT_INTERVAL: usize = 100;

/// An image that this edit sealed or found.
pub struct AddedImage<'a> {
    pub shared: SharedImage,
    /// The input, if it is the original. Reading it is cheaper than unsealing the image.
    pub original: Option<&'a ImageSource>,
}

pub struct AlbumExecutor<'a> {
    pub sharer: &'a Sharer<'a>,
    pub album: &'a str,
    pub catalog: BTreeMap<ImageId, CatalogEntry>,
    pub users: BTreeMap<String, User>,
    pub added: BTreeMap<ImageId, AddedImage<'a>>,
    pub changes: Changes,
}

/// A link and the images that are being added to it.
struct LinkUpload<'a> {
    update: &'a LinkUpdate,
    draft: LinkDraft<'a>,
    wanted: BTreeSet<ImageId>,
    /// The link's copy of each uploaded image, and the warnings about it.
    copies: Mutex<BTreeMap<ImageId, (ImageId, Vec<ShareWarning>)>>,
}

impl AlbumExecutor<'_> {
    pub async fn apply(
        &self,
        plan: &Plan,
        links: &[DecryptedShareLink],
        removals: Vec<AlbumRemoval>,
    ) -> Result<(), ShareError> {
        let mut record = plan.album.clone();
        self.save(&record)?;
        self.remove_from_links(plan, links, &mut record).await?;
        self.revoke(&plan.revoke).await?;
        record.finish_removals();
        self.save(&record)?;
        for (user, images) in &plan.kept {
            self.sharer.warn(ShareWarning::DirectShareKept { user: user.clone(), images: *images });
        }
        removals.into_iter().for_each(|removal| self.sharer.report_removal(removal));
        self.deliver(plan, &mut record).await?;
        self.update_links(&plan.update_links, &mut record).await
    }

    fn save(&self, record: &AlbumRecord) -> Result<(), ShareError> {
        Ok(self.sharer.session.identity.save_album_record(record)?)
    }

    /// Reports a failure, or a warning if only an earlier edit asked for the work.
    fn fail(&self, image: Option<ImageId>, error: ShareError, is_requested: bool) {
        let is_requested = is_requested || image.is_some_and(|image| self.changes.add_images.contains(&image));
        let image = image.map(|image| self.name(image));
        if is_requested {
            return self.sharer.fail(image, error);
        }
        self.sharer.warn(ShareWarning::AlbumIncomplete { reason: ShareFailure { image, error }.to_string() });
    }

    fn name(&self, image: ImageId) -> String {
        self.catalog.get(&image).map_or_else(|| image.to_string(), |entry| entry.name.clone())
    }

    async fn remove_from_links(
        &self,
        plan: &Plan,
        links: &[DecryptedShareLink],
        record: &mut AlbumRecord,
    ) -> Result<(), ShareError> {
        let session = self.sharer.session;
        for link in links {
            if plan.close_links.contains(&link.id) {
                session.cluster.revoke_share_link(session.signer(), link.number).await?;
                record.album.links.remove(&link.number);
            } else if let Some((_, retained)) = plan.prune_links.iter().find(|(id, _)| *id == link.id) {
                let views = record.state.links.get(&link.id).and_then(|state| state.views);
                let mut editor = session.edit_share_link(link, views).await?;
                editor.retain(|copy| retained.contains(&copy));
                if editor.commit().await?.is_list_outdated {
                    self.sharer.warn(ShareWarning::LinkListOutdated { link: link.number });
                }
            }
        }
        Ok(())
    }

    /// Revokes views and withdraws the offers.
    async fn revoke(&self, revoked: &[Access]) -> Result<(), ShareError> {
        let session = self.sharer.session;
        let revoked = revoked.iter().filter_map(|(name, image)| Some((self.users.get(name)?.id, *image)));
        let mut work: BTreeMap<_, Vec<u64>> = revoked.map(|access| (access, Vec::new())).collect();
        if work.is_empty() {
            return Ok(());
        }
        for item in session.cluster.list_inbox(session.signer()).await? {
            let is_open_offer = matches!(item.matter, InboxItemKind::Offer { .. })
                && matches!(item.state, InboxItemState::Open | InboxItemState::Fetched);
            if let Some(offers) = item.to.filter(|_| is_open_offer).and_then(|to| work.get_mut(&(to.id, item.image))) {
                offers.push(item.number);
            }
        }
        let work: Vec<_> = work.into_iter().collect();
        let results = self.sharer.for_each(&work, async |((user, image), offers)| {
            match self.act(*image, ImageRightsAction::Revoke { user: *user }).await {
                // The user has no views, or nobody can open the image any more.
                Err(error) if error.problem_code().is_some_and(means_no_access) => {}
                result => result?,
            }
            for number in offers {
                session.send_inbox_request(&InboxRequest::Close { number: *number }).await?;
            }
            Ok(())
        });
        results.await?.into_iter().collect()
    }

    async fn act(&self, image: ImageId, action: ImageRightsAction) -> Result<(), SharingError> {
        let (session, limits) = (self.sharer.session, &self.sharer.request.limits);
        match self.catalog.get(&image).and_then(|entry| SealedImageFile::from_catalog_entry(entry, limits.clone())) {
            Some(file) => session.act(&file, action, new_request_id()).await?,
            None => session.cluster.apply_owner_action(session.signer(), new_request_id(), image, action).await?,
        };
        Ok(())
    }

    fn user(&self, name: &str) -> Result<&User, ShareError> {
        let user = self.users.get(name).filter(|user| !user.is_expelled);
        user.ok_or_else(|| ShareError::RecipientGone { user: name.to_owned(), album: self.album.to_owned() })
    }

    /// Grants views and offers the images.
    async fn deliver(&self, plan: &Plan, record: &mut AlbumRecord) -> Result<(), ShareError> {
        let is_named = |recipient: &String| self.changes.set_recipients.contains_key(recipient);
        let results = self.sharer.for_each(&plan.grant, async |((recipient, image), left)| {
            Ok(self.act(*image, ImageRightsAction::SetQuota { user: self.user(recipient)?.id, left: *left }).await?)
        });
        let mut ungranted = BTreeSet::new();
        for ((access, _), result) in plan.grant.iter().zip(results.await?) {
            match result {
                Ok(()) => record.finish_grant(access),
                Err(error) => {
                    self.fail(Some(access.1), error, is_named(&access.0));
                    ungranted.insert(access.clone());
                }
            }
        }
        let granted = |(image, recipients): (&ImageId, &Vec<String>)| {
            let granted = recipients.iter().filter(|name| !ungranted.contains(&(name.to_string(), *image)));
            let granted: Vec<String> = granted.cloned().collect();
            (granted.is_empty() == recipients.is_empty()).then_some((*image, granted))
        };
        let offers: Vec<(ImageId, Vec<String>)> = plan.offer.iter().filter_map(granted).collect();
        let progress = Mutex::new((record, 0_usize));
        let results = self.sharer.for_each(&offers, async |(image, recipients)| {
            self.offer(*image, recipients, &plan.album.album.readers).await?;
            let (record, offered) = &mut *progress.lock();
            recipients.iter().for_each(|name| _ = record.state.pending_offers.remove(&(name.clone(), *image)));
            *offered += 1;
            if offered.is_multiple_of(CHECKPOINT_INTERVAL) { self.save(record) } else { Ok(()) }
        });
        let results = results.await;
        self.save(progress.into_inner().0)?;
        for ((image, recipients), result) in offers.iter().zip(results?) {
            result.unwrap_or_else(|error| self.fail(Some(*image), error, recipients.iter().any(is_named)));
        }
        Ok(())
    }

    async fn offer(&self, image: ImageId, names: &[String], quotas: &BTreeMap<String, u64>) -> Result<(), ShareError> {
        let added = self.added.get(&image).map(|added| added.shared.clone());
        if let Some(shared) = added.clone().filter(|_| names.is_empty()) {
            self.sharer.report_image(shared);
            return Ok(());
        }
        let recipient = |name: &String| Ok::<_, ShareError>((self.user(name)?.clone(), quotas[name]));
        let recipients: Vec<(User, u64)> = names.iter().map(recipient).collect::<Result<_, _>>()?;
        let (file, path) = self.read_sealed(image).await?;
        let cached = self.sharer.session.identity.preview_metadata(image);
        let preview =
            cached.filter(|cached| cached.album.as_deref() == Some(self.album)).and_then(|cached| cached.preview);
        let metadata = PreviewMetadata { name: Some(self.name(image)), album: Some(self.album.to_owned()), preview };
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
        self.sharer.report_image(sealed.shared);
        Ok(())
    }

    async fn read_sealed(&self, image: ImageId) -> Result<(SealedImageFile, PathBuf), ShareError> {
        let path = self.catalog.get(&image).and_then(|entry| entry.file.clone()).unwrap_or_default();
        match self.sharer.read_sealed(&path).await.filter(|file| file.image == image) {
            Some(file) => Ok((file, path)),
            None => {
                Err(ShareError::EncryptedFileMissing { image: self.name(image), path, album: self.album.to_owned() })
            }
        }
    }

    /// Creates and changes links. Each image is prepared once for all of them.
    async fn update_links(&self, updates: &[LinkUpdate], record: &mut AlbumRecord) -> Result<(), ShareError> {
        let uploads = self.draft_links(updates, record).await?;
        let images: BTreeSet<ImageId> = uploads.iter().flat_map(|upload| &upload.wanted).copied().collect();
        let images: Vec<ImageId> = images.into_iter().collect();
        let links_of = |image: ImageId| uploads.iter().filter(move |upload| upload.wanted.contains(&image));
        let results = self.sharer.for_each(&images, async |image| {
            let copy = self.link_copy(*image).await?;
            for upload in links_of(*image) {
                let id = self.sharer.upload(&upload.draft, &copy).await?;
                upload.copies.lock().insert(*image, (id, self.sharer.warn_about(&copy)));
            }
            Ok(())
        });
        for (image, result) in images.iter().zip(results.await?) {
            let is_requested = links_of(*image).any(|upload| upload.update.is_named);
            result.unwrap_or_else(|error| self.fail(Some(*image), error, is_requested));
        }
        for upload in uploads {
            self.commit_link(upload, record).await?;
        }
        Ok(())
    }

    async fn draft_links<'u>(
        &'u self,
        updates: &'u [LinkUpdate],
        record: &AlbumRecord,
    ) -> Result<Vec<LinkUpload<'u>>, ShareError> {
        // Removals have changed the links since the plan was made.
        let has_existing = updates.iter().any(|update| update.id.is_some());
        let links = if has_existing { self.sharer.session.share_links().await? } else { Vec::new() };
        let mut uploads = Vec::new();
        for update in updates {
            let is_requested = update.is_named
                || self.changes.preview.is_some()
                || update.add.iter().any(|image| self.changes.add_images.contains(image));
            let draft = match links.iter().find(|link| Some(link.id) == update.id) {
                Some(link) => self.sharer.draft_link_change(link, &update.recipient, update.is_named).await,
                // The link has just expired.
                None if update.id.is_some() && !update.is_named => continue,
                None => self.sharer.draft_link(&update.recipient).await,
            };
            let mut draft = match draft {
                Ok(draft) => draft,
                Err(error) => {
                    self.fail(None, error, is_requested);
                    continue;
                }
            };
            // An outdated node may have kept removed images in the link's list.
            let state = record.state.links.get(&draft.editor.id());
            let retained: BTreeSet<&ImageId> = state.into_iter().flat_map(|state| state.copies.values()).collect();
            draft.editor.retain(|copy| retained.contains(&copy));
            let room = draft.editor.check_room(update.add.len());
            let wanted = update.add.iter().copied().filter(|_| room.is_ok()).collect();
            room.unwrap_or_else(|error| self.fail(None, error.into(), is_requested));
            uploads.push(LinkUpload { update, draft, wanted, copies: Mutex::default() });
        }
        Ok(uploads)
    }

    async fn link_copy(&self, image: ImageId) -> Result<ShareLinkImageCopy, ShareError> {
        let original = match self.added.get(&image).and_then(|added| added.original) {
            Some(source) => source.read(&self.sharer.request.limits).await?,
            None => self.sharer.session.open_as_owner(&self.read_sealed(image).await?.0).await?.into(),
        };
        self.sharer.link_copy_of_original(&self.name(image), original).await
    }

    async fn commit_link(&self, upload: LinkUpload<'_>, record: &mut AlbumRecord) -> Result<(), ShareError> {
        let LinkUpload { update, draft, copies, .. } = upload;
        let (id, copies) = (draft.editor.id(), copies.into_inner());
        let is_new = update.id != Some(id);
        if is_new && copies.is_empty() && !update.add.is_empty() {
            // The failures that were reported explain why there is no link.
            return Ok(());
        }
        // Record the link and its copies first, so that the next edit finds them even if this one is interrupted.
        let state = record.state.links.entry(id).or_default();
        state.views = update.recipient.views;
        state.copies.extend(copies.iter().map(|(image, (copy, _))| (*image, *copy)));
        self.save(record)?;
        let images: Vec<ImageId> = copies.keys().copied().collect();
        let warnings = copies.into_values().flat_map(|(_, warnings)| warnings).collect();
        let link = self.sharer.commit_link(draft, warnings).await?;
        self.sharer.session.identity.save_album_link_id(&record.album, link.number, id)?;
        record.list_link(link.number, id);
        self.save(record)?;
        link.warnings.iter().for_each(|warning| self.sharer.warn(warning.clone()));
        // Adding images with a preview is not primarily about links, so the warning is enough in that case.
        let is_preview_edit = self.changes.preview.is_some() && self.changes.add_images.is_empty();
        if is_preview_edit && link.warnings.contains(&ShareWarning::LinkListOutdated { link: link.number }) {
            let error = SharingError::LinkNeedsUpgrade { change: "change the previews of a share link" };
            self.sharer.fail(None, error.into());
        }
        if update.is_named {
            let change = if is_new { LinkChange::Created } else { LinkChange::Reset };
            self.sharer.report_link(SharedLink { change, ..link.clone() });
        }
        if !is_new && !images.is_empty() {
            self.sharer.report_link(SharedLink { change: LinkChange::Extended(images), ..link });
        }
        Ok(())
    }
}

fn means_no_access(code: ProblemCode) -> bool {
    matches!(code, ProblemCode::NotFound | ProblemCode::Denied | ProblemCode::BadImage | ProblemCode::WrongCluster)
}
