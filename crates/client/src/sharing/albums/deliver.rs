//! Executes the part of a plan that gives access: grants, offers and links. Each image fails alone.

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
use super::plan::{Changes, Holder, LinkUpdate, Plan};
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
    wanted: BTreeSet<ImageId>,
    /// The link's copy of each uploaded image, and the warnings about it.
    copies: Mutex<BTreeMap<ImageId, (ImageId, Vec<ShareWarning>)>>,
}

impl AlbumDelivery<'_> {
    pub async fn deliver(&self, plan: &Plan) -> Result<(), ShareError> {
        let mut record = self.context.record.clone();
        for link in plan.prune_links.iter().filter_map(|id| self.context.link(*id)) {
            if let Err(error) = self.prune(link, &record).await {
                self.sharer.warn(ShareWarning::LinkListNotUpdated { link: link.number, reason: error.to_string() });
            }
        }
        self.grant_and_offer(plan, &mut record).await?;
        self.update_links(&plan.update_links, &mut record).await
    }

    fn album(&self) -> &str {
        &self.context.record.album.name
    }

    fn save(&self, record: &AlbumRecord) -> Result<(), ShareError> {
        Ok(self.sharer.session.identity.save_album_record(record)?)
    }

    /// Reports a failure, or a warning if only an earlier edit asked for the work.
    fn fail(&self, image: Option<ImageId>, error: ShareError, is_requested: bool) {
        let is_requested = is_requested || image.is_some_and(|image| self.changes.add_images.contains(&image));
        let image = image.map(|image| self.context.image_name(image));
        if is_requested {
            return self.sharer.fail(image, error);
        }
        self.sharer.warn(ShareWarning::AlbumIncomplete { reason: ShareFailure { image, error }.to_string() });
    }

    /// Removes the copies that are already revoked from a link's image list, which frees their storage.
    async fn prune(&self, link: &DecryptedShareLink, record: &AlbumRecord) -> Result<(), SharingError> {
        let Some(state) = record.state.links.get(&link.id) else { return Ok(()) };
        let retained: BTreeSet<&ImageId> = state.copies.values().collect();
        let mut editor = self.sharer.session.edit_share_link(link, state.views).await?;
        editor.retain(|copy| retained.contains(&copy));
        if editor.commit().await?.is_list_outdated {
            self.sharer.warn(ShareWarning::LinkListOutdated { link: link.number });
        }
        Ok(())
    }

    async fn set_quota(&self, image: ImageId, user: UserId, left: u64) -> Result<(), ShareError> {
        let (action, limits) = (ImageRightsAction::SetQuota { user, left }, &self.sharer.request.limits);
        self.sharer.session.act_by_id(image, action, new_request_id(), limits).await?;
        Ok(())
    }

    fn user(&self, name: &str) -> Result<&User, ShareError> {
        let user = self.context.users.get(name).filter(|user| !user.is_expelled);
        user.ok_or_else(|| ShareError::RecipientGone { user: name.to_owned(), album: self.album().to_owned() })
    }

    async fn grant_and_offer(&self, plan: &Plan, record: &mut AlbumRecord) -> Result<(), ShareError> {
        let is_named = |recipient: &String| self.changes.set_recipients.contains_key(recipient);
        let results = self.sharer.for_each(&plan.grant, async |((holder, image), left)| match holder {
            Holder::User(name) => self.set_quota(*image, self.user(name)?.id, *left).await,
            Holder::Link(id) => self.set_quota(*image, *id, *left).await,
        });
        let mut ungranted = BTreeSet::new();
        for ((key, _), result) in plan.grant.iter().zip(results.await?) {
            if let Err(error) = result {
                self.fail(Some(key.1), error, matches!(&key.0, Holder::User(name) if is_named(name)));
                ungranted.insert(key);
            }
        }
        let granted = |(image, recipients): (&ImageId, &Vec<String>)| {
            let granted =
                recipients.iter().filter(|name| !ungranted.contains(&(Holder::User(name.to_string()), *image)));
            let granted: Vec<String> = granted.cloned().collect();
            (granted.is_empty() == recipients.is_empty()).then_some((*image, granted))
        };
        let offers: Vec<(ImageId, Vec<String>)> = plan.offer.iter().filter_map(granted).collect();
        let progress = Mutex::new((record, 0_usize));
        let offer = async |(image, recipients): &(ImageId, Vec<String>)| {
            let shared = self.offer(*image, recipients, &plan.album.album.readers).await?;
            let (record, offered) = &mut *progress.lock();
            for name in recipients {
                record.state.pending_offers.remove(&(name.clone(), *image));
            }
            *offered += 1;
            if offered.is_multiple_of(CHECKPOINT_INTERVAL) {
                self.save(record)?;
            }
            Ok(shared)
        };
        let report =
            |(image, recipients): &(ImageId, Vec<String>), result: Result<SharedImage, ShareError>| match result {
                Ok(shared) => self.sharer.report_image(shared),
                Err(error) => self.fail(Some(*image), error, recipients.iter().any(is_named)),
            };
        let finished = self.sharer.report_each(&offers, offer, report).await;
        self.save(progress.into_inner().0)?;
        finished
    }

    async fn offer(
        &self,
        image: ImageId,
        names: &[String],
        quotas: &BTreeMap<String, u64>,
    ) -> Result<SharedImage, ShareError> {
        let added = self.added.get(&image).map(|added| added.shared.clone());
        if let Some(shared) = added.clone().filter(|_| names.is_empty()) {
            return Ok(shared);
        }
        let recipient = |name: &String| Ok::<_, ShareError>((self.user(name)?.clone(), quotas[name]));
        let recipients: Vec<(User, u64)> = names.iter().map(recipient).collect::<Result<_, _>>()?;
        let (file, path) = self.read_sealed(image).await?;
        let cached = self.sharer.session.identity.preview_metadata(image);
        let preview =
            cached.filter(|cached| cached.album.as_deref() == Some(self.album())).and_then(|cached| cached.preview);
        let metadata = PreviewMetadata {
            name: Some(self.context.image_name(image)),
            album: Some(self.album().to_owned()),
            preview,
        };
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
        for offer in &sealed.shared.offers {
            // An offer that was already fetched is not renewed, but replaced.
            let lost = self.context.lost_offers.get(&(offer.user.clone(), image)).into_iter().flatten();
            for number in lost.filter(|number| Some(**number) != offer.number) {
                self.sharer.session.send_inbox_request(&InboxRequest::Close { number: *number }).await?;
            }
        }
        Ok(sealed.shared)
    }

    async fn read_sealed(&self, image: ImageId) -> Result<(SealedImageFile, PathBuf), ShareError> {
        let path = self.context.catalog.get(&image).and_then(|entry| entry.file.clone()).unwrap_or_default();
        match self.sharer.read_sealed(&path).await.filter(|file| file.image == image) {
            Some(file) => Ok((file, path)),
            None => Err(ShareError::EncryptedFileMissing {
                image: self.context.image_name(image),
                path,
                album: self.album().to_owned(),
            }),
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
        let mut uploads = Vec::new();
        for update in updates {
            let is_requested = update.is_named
                || self.changes.preview.is_some()
                || update.add.iter().any(|image| self.changes.add_images.contains(image));
            if !update.omitted.is_empty() {
                let names = format_list(update.omitted.iter().map(|image| self.context.image_name(*image)));
                let reason = format!(
                    "the new link for {} omits {names}, which you revoked or let expire; hint: to share an image \
                     again, remove it from the album and add it again",
                    update.recipient.name
                );
                self.sharer.warn(ShareWarning::StillRevoked { reason });
            }
            let draft = match update.id.and_then(|id| self.context.link(id)) {
                Some(link) => self.draft_link_change(link, update).await,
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

    async fn draft_link_change(
        &self,
        link: &DecryptedShareLink,
        update: &LinkUpdate,
    ) -> Result<LinkDraft<'_>, ShareError> {
        let (session, views) = (self.sharer.session, update.recipient.views);
        let mut editor = session.open_share_link(link, views, update.replaces_list).await?;
        if update.resets_views {
            editor.set_views(views)?;
        }
        let until = update.until.unwrap_or(link.until);
        editor.set_expiry(until)?;
        Ok(self.sharer.draft(editor, &update.recipient, until))
    }

    async fn link_copy(&self, image: ImageId) -> Result<ShareLinkImageCopy, ShareError> {
        let original = match self.added.get(&image).and_then(|added| added.original) {
            Some(source) => source.read(&self.sharer.request.limits).await?,
            None => self.sharer.session.open_as_owner(&self.read_sealed(image).await?.0).await?.into(),
        };
        self.sharer.link_copy_of_original(&self.context.image_name(image), original).await
    }

    async fn commit_link(&self, upload: LinkUpload<'_>, record: &mut AlbumRecord) -> Result<(), ShareError> {
        let LinkUpload { update, mut draft, copies, .. } = upload;
        let (id, copies) = (draft.editor.id(), copies.into_inner());
        let is_new = update.id != Some(id);
        if (is_new || update.replaces_list) && copies.is_empty() && !update.add.is_empty() {
            // The failures that were reported explain why there is no link, or no new list.
            return Ok(());
        }
        // Record the link and its copies first, so that the next edit finds them even if this one is interrupted.
        let state = record.state.links.entry(id).or_default();
        state.name = fold_name(&update.recipient.name);
        state.allowances.extend(update.omitted.iter().map(|image| (*image, Allowance::Revoked)));
        state.views = update.recipient.views;
        state.until = Some(draft.until);
        state.copies.retain(|_, _| !update.replaces_list);
        let (full, mut limited) = (ViewBalance::with_views(state.views.unwrap_or(MAX_VIEWS)), Vec::new());
        for (image, (copy, _)) in &copies {
            if let Some(lost) = state.copies.insert(*image, *copy) {
                draft.editor.remove(lost);
            }
            // A link gives all new copies the same views, so a replacement gets those of its predecessor afterwards.
            if let Some(allowance) = state.allowances.get(image).filter(|allowance| **allowance != Allowance::of(full))
            {
                self.sharer.session.identity.note_permission(*copy, id, allowance.applied_to(full))?;
                limited.push((*copy, allowance.views()));
            }
        }
        self.save(record)?;
        let images: Vec<ImageId> = copies.keys().copied().collect();
        let warnings = copies.into_values().flat_map(|(_, warnings)| warnings).collect();
        let link = self.sharer.commit_link(draft, warnings).await?;
        let mut results = Vec::new();
        for (copy, left) in limited {
            results.push(self.set_quota(copy, id, left).await);
        }
        results.into_iter().collect::<Result<(), _>>()?;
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
            let changed = if update.resets_views { LinkChange::Reset } else { LinkChange::Renewed };
            let change = if is_new { LinkChange::Created } else { changed };
            self.sharer.report_link(SharedLink { change, ..link.clone() });
        }
        if !is_new && !images.is_empty() {
            self.sharer.report_link(SharedLink { change: LinkChange::Extended(images), ..link });
        }
        Ok(())
    }
}
