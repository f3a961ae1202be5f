//! Validates an album edit and runs it in two rounds: first the removals, which depend on nothing else, then the rest.
//!
//! Each round plans the work that makes the cluster match the album. An edit therefore also repairs what an interrupted
//! edit left undone, or what was lost when the cluster was restored from a backup.
//!
//! A *selector* is the text by which the user names something to remove. In an album, `pictures` are the images and
//! `readers` are the recipients. To *restrict* is to revoke or lower access, and to *seal* is to encrypt.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use image_cloud_base::id::{ImageId, UserId};
use image_cloud_base::protocol::user::User;
use image_cloud_base::units::format::format_list;
use image_cloud_image::{ImageSizeLimits, PreviewKind};

use super::deliver::AlbumDelivery;
use super::observe::AlbumContext;
use super::plan::{Changes, Difference, Holder, Plan, plan};
use super::possible_edits::{Revocations, find_revocations};
use super::selector::select_image;
use crate::keystore::{CatalogEntry, OriginalImageHash};
use crate::sharing::names::fold_name;
use crate::sharing::share::Sharer;
use crate::sharing::{
    AlbumRemoval, DecryptedShareLink, ImageSource, LinkRecipient, ShareError, ShareEventFn, ShareOutcome, ShareRequest,
    ShareWarning, UserSession,
};

/// Changes to an album. Start with [`AlbumEdit::default`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct AlbumEdit {
    /// Images to add. An image that the album already contains is skipped, and an edited one replaces its old version.
    pub add: Vec<ImageSource>,
    /// New or existing recipients, by name or ID, and their views per image.
    pub to: Vec<(String, u64)>,
    /// Share links to create, or whose views to reset.
    pub links: Vec<LinkRecipient>,
    /// The time until those links expire. By default, a new link expires after 30 days and an existing one is unchanged.
    /// If this is set, an existing link that is given without views keeps the views that it has.
    pub links_expire_in: Option<Duration>,
    /// What to remove: a user, a link by name or number, or an image by name, path or ID prefix.
    pub remove: Vec<String>,
    /// Revokes all access and deletes the album. The other changes are then ignored.
    pub delete: bool,
    /// What recipients see of an image before they spend a view.
    pub preview: Option<PreviewKind>,
    pub limits: ImageSizeLimits,
}

impl AlbumEdit {
    fn has_removals(&self) -> bool {
        self.delete || !self.remove.is_empty()
    }

    fn only_removes(&self) -> bool {
        self.add.is_empty() && self.to.is_empty() && self.links.is_empty() && self.preview.is_none()
    }
}

impl UserSession {
    /// Edits an album, or creates it if the edit adds images. Also completes earlier edits that were interrupted, and
    /// repeats those that a restore has undone. Blocks while another process edits the user's albums.
    ///
    /// An image that cannot be shared does not affect the others. It is listed in [`ShareOutcome::failures`].
    ///
    /// # Errors
    /// Fails without changing anything if the album, a recipient, a link or an item to remove is invalid.
    pub async fn edit_album(
        &self,
        name: &str,
        edit: &AlbumEdit,
        on_event: &ShareEventFn<'_>,
    ) -> Result<ShareOutcome, ShareError> {
        let deletion = AlbumEdit { delete: true, limits: edit.limits.clone(), ..AlbumEdit::default() };
        let edit = if edit.delete { &deletion } else { edit };
        let _lock = self.identity.lock_albums()?;
        let stored = self.identity.find_album(name)?;
        let album_existed = stored.exists;
        let album = &stored.record.album;
        let no_such_album = || ShareError::NoSuchAlbum { album: name.to_owned() };
        let needs_existing_album = edit.add.is_empty() && !edit.delete;
        if needs_existing_album && !album_existed {
            return Err(no_such_album());
        }

        let request = ShareRequest {
            to: edit.to.clone(),
            expires_in: edit.links_expire_in,
            preview: edit.preview.or(album.preview),
            title: Some(album.name.clone()),
            limits: edit.limits.clone(),
            ..ShareRequest::default()
        };
        let sharer = Sharer::new(self, &request, on_event);
        let recipients = sharer.validate_recipients().await?;
        let context = AlbumContext::load(&sharer, stored).await?;
        // A damaged local record must not prevent revoking access. `run` reports the damage after the removals.
        if !edit.has_removals()
            && let Some(error) = context.local_read_error
        {
            return Err(error.into());
        }

        // The plan for an edit without changes consists of repairs only.
        let repairs = plan(&context.record, &context.current, &Changes::default());
        // A deleted album can be deleted again as long as the cluster has access left to revoke.
        if edit.delete && !album_existed && !repairs.restricts() {
            return Err(no_such_album());
        }
        let removals = context.resolve_removals(edit).await?;
        let differences = context.describe_differences(&repairs, &[Difference::Excess, Difference::Lost]);
        let needs_repair = repairs.restricts() || !repairs.prune_links.is_empty() || !differences.is_empty();
        // It is an error to remove items that are already gone, unless the edit has something else to do.
        let does_nothing = edit.only_removes() && !removals.any_still_in_album && !needs_repair;
        if does_nothing && let Some(selector) = edit.remove.first() {
            return Err(context.not_in_album(selector));
        }
        context.validate_links(edit).await?;

        for difference in differences {
            sharer.warn(ShareWarning::AlbumDiffered { difference });
        }
        let result = context.run(edit, &recipients, removals, album_existed).await;
        Ok(sharer.finish(result))
    }
}

/// The removals of an edit.
#[derive(Default)]
struct Removals {
    changes: Changes,
    /// What to report once the removals are complete.
    reports: Vec<AlbumRemoval>,
    /// Whether any selector matches something in the album, as opposed to something that was removed earlier.
    any_still_in_album: bool,
}

impl AlbumContext<'_> {
    /// Finds what each selector in `edit.remove` refers to. Users and links are tried first, then images, and then the
    /// items that earlier edits have removed.
    async fn resolve_removals(&self, edit: &AlbumEdit) -> Result<Removals, ShareError> {
        let album = &self.record.album;
        let mut changes = Changes::default();
        let mut reports = Vec::new();
        let mut any_still_in_album = false;
        if edit.delete {
            changes.remove_images.extend(&album.pictures);
            changes.remove_recipients.extend(album.readers.keys().cloned());
            changes.remove_links.extend(self.links.iter().map(|link| link.id));
        }
        for selector in &edit.remove {
            let name = fold_name(selector);
            let users: Vec<&String> = album.readers.keys().filter(|user| fold_name(user) == name).collect();
            let is_selected = |link: &&DecryptedShareLink| has_name(link, &name) || link.number.to_string() == name;
            let link_ids: Vec<UserId> = self.links.iter().filter(is_selected).map(|link| link.id).collect();
            let is_recipient = !users.is_empty() || !link_ids.is_empty();
            if is_recipient {
                changes.remove_recipients.extend(users.into_iter().cloned());
                changes.remove_links.extend(link_ids);
                reports.push(AlbumRemoval::Recipient(selector.clone()));
                any_still_in_album = true;
                continue;
            }

            // If the selector is the path of an original, its contents can identify the image.
            let is_file = Path::new(selector).is_file();
            let contents = if is_file { ImageSource::file(selector).read(&edit.limits).await.ok() } else { None };
            let hash = contents.map(|contents| OriginalImageHash::from_bytes(&contents));
            if let Some(image) = self.select_album_image(selector, hash.as_ref())? {
                changes.remove_images.insert(image);
                reports.push(AlbumRemoval::Image { selector: selector.clone(), image });
                any_still_in_album = true;
            } else if self.is_former_recipient(&name) {
                reports.push(AlbumRemoval::Recipient(selector.clone()));
            } else if let Some(image) = self.select_former_image(selector, hash.as_ref()) {
                reports.push(AlbumRemoval::Image { selector: selector.clone(), image });
            } else {
                return Err(self.not_in_album(selector));
            }
        }
        Ok(Removals { changes, reports, any_still_in_album })
    }

    /// Finds the album's image that matches `selector`. If the selector is a file, `hash` is the hash of its contents.
    fn select_album_image(
        &self,
        selector: &str,
        hash: Option<&OriginalImageHash>,
    ) -> Result<Option<ImageId>, ShareError> {
        let mut entries = Vec::new();
        for image in &self.record.album.pictures {
            let entry = self.entry_or_placeholder(*image);
            entries.push(CatalogEntry { name: self.image_name(*image), ..entry.clone() });
            // Each name selects the image, so it gets an entry of its own.
            for name in self.record.state.names.get(image).into_iter().flatten() {
                entries.push(CatalogEntry { name: name.file_name.clone(), file: Some(name.path()), ..entry.clone() });
            }
        }
        let candidates: Vec<&CatalogEntry> = entries.iter().collect();
        select_image(selector, hash, &candidates)
    }

    /// Finds the first removed image that matches `selector`. `select_image` fails if several candidates match,
    /// so it gets one candidate at a time.
    fn select_former_image(&self, selector: &str, hash: Option<&OriginalImageHash>) -> Option<ImageId> {
        for former in &self.record.state.former_images {
            let entry = self.entry_or_placeholder(*former);
            if let Ok(Some(image)) = select_image(selector, hash, &[&entry]) {
                return Some(image);
            }
        }
        None
    }

    /// Whether an earlier edit has removed a link or a user with this case-folded name.
    fn is_former_recipient(&self, folded_name: &str) -> bool {
        let state = &self.record.state;
        state.former_link_names.contains(folded_name)
            || state.former_recipients.iter().any(|user| fold_name(user) == folded_name)
    }

    /// Returns the image's catalog entry. If that is lost, returns a placeholder that can still be selected by its ID.
    fn entry_or_placeholder(&self, image: ImageId) -> CatalogEntry {
        if let Some(entry) = self.catalog.get(&image) {
            return entry.clone();
        }
        CatalogEntry { image, name: image.to_string(), file: None, header: String::new(), original: None, link: None }
    }

    fn not_in_album(&self, selector: &str) -> ShareError {
        ShareError::NotInAlbum { selector: selector.to_owned(), album: self.record.album.name.clone() }
    }

    /// Checks the requested links by drafting each one. The drafts are discarded.
    async fn validate_links(&self, edit: &AlbumEdit) -> Result<(), ShareError> {
        for recipient in &edit.links {
            self.sharer.draft_link(recipient).await?;
        }
        Ok(())
    }

    fn announce_removed_duplicates(&self, removals: &Removals) {
        for removal in &removals.reports {
            let AlbumRemoval::Image { selector, image } = removal else { continue };
            let others = self.other_duplicates(*image, selector);
            if !others.is_empty() {
                let others = format_list(others);
                self.announce(&format!("removing {selector} also removes {others}, because they are the same image"));
            }
        }
    }

    /// Runs the removals and then the rest of the edit.
    async fn run(
        mut self,
        edit: &AlbumEdit,
        recipients: &[(User, u64)],
        removals: Removals,
        album_existed: bool,
    ) -> Result<(), ShareError> {
        let revocations = find_revocations(&self.record, &self.current);
        self.announce_removed_duplicates(&removals);
        let removal_plan = plan(&self.record, &self.current, &removals.changes);
        // `restrict` also saves the album, so repairing an album that does not exist would create it.
        let has_repairs = album_existed && removal_plan.restricts();
        if edit.has_removals() || has_repairs {
            self.restrict(&removal_plan).await?;
        }
        for removal in removals.reports {
            self.sharer.report_removal(removal);
        }
        if edit.delete {
            self.sharer.session.identity.mark_album_deleted(&self.record.album.name)?;
            self.sharer.report_removal(AlbumRemoval::Album);
        }

        // Access has been revoked, so a damaged local record may now fail the edit.
        if let Some(error) = self.local_read_error {
            return Err(error.into());
        }
        if edit.delete {
            return Ok(());
        }
        self.add_and_share(edit, recipients, &removals.changes.remove_images, &revocations, album_existed).await
    }

    /// Runs the second round: encrypts the new images, revokes those that they replace, and gives access.
    async fn add_and_share(
        &mut self,
        edit: &AlbumEdit,
        recipients: &[(User, u64)],
        removed_images: &BTreeSet<ImageId>,
        revocations_at_start: &Revocations,
        album_existed: bool,
    ) -> Result<(), ShareError> {
        let sharer = self.sharer;
        let sets_expiry = edit.links_expire_in.is_some();
        let mut changes = Changes {
            set_recipients: recipients.iter().map(|(user, views)| (user.name.clone(), *views)).collect(),
            set_links: edit.links.clone(),
            link_expiry: sets_expiry.then(|| sharer.request.link_expiry(sharer.session.about.now)),
            preview: edit.preview,
            ..Changes::default()
        };
        let mut replaced = Vec::new();
        let mut added = self.seal_images(&edit.add, removed_images, &mut changes, &mut replaced).await?;
        if !album_existed && added.is_empty() {
            // Every image failed, so do not create an empty album.
            return Ok(());
        }

        // `encryption` is set only if this edit encrypted the image, instead of reusing an existing file.
        let just_sealed: BTreeSet<ImageId> =
            added.iter().filter(|(_, image)| image.report.encryption.is_some()).map(|(id, _)| *id).collect();
        self.users.extend(recipients.iter().map(|(user, _)| (user.name.clone(), user.clone())));
        self.observe(&changes, &just_sealed).await?;
        if let Some(error) = self.local_read_error.take() {
            return Err(error.into());
        }

        let sharing_plan = plan(&self.record, &self.current, &changes);
        // The messages below must use the names that the files have now, e.g. after a renumbering.
        self.record.state.names.clone_from(&sharing_plan.record.state.names);
        self.announce_possible_edits(revocations_at_start, removed_images, &added, &sharing_plan);
        let earlier = self.earlier_access(&sharing_plan, &just_sealed).await?;
        let restored = self.announce_restored_grants(&sharing_plan, &earlier);
        self.inherit_expiries(&sharing_plan, &just_sealed).await?;
        for (id, image) in added.iter_mut().filter(|(id, _)| just_sealed.contains(id)) {
            image.report.expires = sharing_plan.expiries.get(id).copied();
        }
        self.restrict(&sharing_plan).await?;
        for removal in replaced {
            sharer.report_removal(removal);
        }
        let revocations = self
            .describe_revocations(&sharing_plan, |holder, image| is_affected(holder, image, &changes, &sharing_plan));
        for reason in revocations {
            sharer.warn(ShareWarning::StillRevoked { reason });
        }
        AlbumDelivery { context: self, sharer, added, changes, earlier, restored }.deliver(&sharing_plan).await
    }
}

/// Whether the edit names this user or link, or `image` inherits restrictions, which affects all of them.
fn is_affected(holder: &Holder, image: ImageId, changes: &Changes, plan: &Plan) -> bool {
    if changes.old_versions_of(image).next().is_some() {
        return true;
    }
    match holder {
        Holder::User(name) => changes.set_recipients.contains_key(name),
        Holder::Link(id) => plan.update_links.iter().any(|update| update.id == Some(*id) && update.is_named_in_edit),
    }
}

fn has_name(link: &DecryptedShareLink, folded_name: &str) -> bool {
    link.name.as_deref().is_some_and(|name| fold_name(name) == folded_name)
}
