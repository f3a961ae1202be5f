//! Validates an album edit and runs it in two rounds: first the removals, which depend on nothing else, then the rest.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use image_cloud_base::id::{ImageId, UserId};
use image_cloud_base::protocol::user::User;
use image_cloud_image::{ImageSizeLimits, PreviewKind};

use super::deliver::AlbumDelivery;
use super::observe::AlbumContext;
use super::plan::{Changes, Difference, Holder, plan};
use super::record::AlbumRecord;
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
        let (exists, album) = (stored.exists, &stored.record.album);
        let no_such_album = || ShareError::NoSuchAlbum { album: name.to_owned() };
        if !exists && edit.add.is_empty() && !edit.delete {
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
        let mut context = AlbumContext::load(&sharer, stored).await?;
        if !edit.delete
            && edit.remove.is_empty()
            && let Some(error) = context.damage.take()
        {
            return Err(error.into());
        }
        let repairs = plan(&context.record, &context.current, &Changes::default());
        if edit.delete && !exists && !repairs.restricts() {
            return Err(no_such_album());
        }
        let removals = context.resolve_removals(edit).await?;
        // Removing only what is gone is a mistake, unless an earlier edit or a restore has left something to do.
        let differences = context.describe_differences(&repairs, &[Difference::Excess, Difference::Lost]);
        let has_work = repairs.restricts() || !repairs.prune_links.is_empty() || !differences.is_empty();
        let only_removes = edit.add.is_empty() && edit.to.is_empty() && edit.links.is_empty() && edit.preview.is_none();
        if let Some(selector) = edit.remove.first().filter(|_| only_removes && !has_work && !removals.has_members) {
            return Err(context.not_in_album(selector));
        }
        context.validate_links(edit, &removals.changes).await?;
        differences.into_iter().for_each(|difference| sharer.warn(ShareWarning::AlbumDiffered { difference }));
        let result = context.run(edit, &recipients, removals, exists).await;
        Ok(sharer.finish(result))
    }
}

/// The removals of an edit.
#[derive(Default)]
struct Removals {
    changes: Changes,
    /// What to report once they are complete.
    reports: Vec<AlbumRemoval>,
    /// Whether any of them is still in the album.
    has_members: bool,
}

impl AlbumContext<'_> {
    async fn resolve_removals(&self, edit: &AlbumEdit) -> Result<Removals, ShareError> {
        let (AlbumRecord { album, state }, mut removals) = (&self.record, Removals::default());
        let Removals { changes, reports, has_members } = &mut removals;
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
            if !(users.is_empty() && link_ids.is_empty()) {
                changes.remove_recipients.extend(users.into_iter().cloned());
                changes.remove_links.extend(link_ids);
                reports.push(AlbumRemoval::Recipient(selector.clone()));
                *has_members = true;
                continue;
            }
            let is_file = Path::new(selector).is_file();
            let contents = if is_file { ImageSource::file(selector).read(&edit.limits).await.ok() } else { None };
            let contents = contents.map(|contents| OriginalImageHash::from_bytes(&contents));
            let select = |images: &mut dyn Iterator<Item = &ImageId>| {
                let entries: Vec<CatalogEntry> = images.map(|image| self.entry_or_id(*image)).collect();
                select_image(selector, contents.as_ref(), &entries.iter().collect::<Vec<_>>())
            };
            let select_former = |image: &ImageId| select(&mut [image].into_iter()).ok().flatten();
            if let Some(image) = select(&mut album.pictures.iter())? {
                changes.remove_images.insert(image);
                reports.push(AlbumRemoval::Image { selector: selector.clone(), image });
                *has_members = true;
            } else if state.former_link_names.contains(&name)
                || state.former_recipients.iter().any(|user| fold_name(user) == name)
            {
                reports.push(AlbumRemoval::Recipient(selector.clone()));
            } else {
                let image = state.former_images.iter().find_map(select_former);
                let image = image.ok_or_else(|| self.not_in_album(selector))?;
                reports.push(AlbumRemoval::Image { selector: selector.clone(), image });
            }
        }
        Ok(removals)
    }

    /// An image whose catalog entry is lost can still be selected by its ID.
    fn entry_or_id(&self, image: ImageId) -> CatalogEntry {
        let (name, header) = (image.to_string(), String::new());
        let by_id = || CatalogEntry { image, name, file: None, header, original: None, link: None };
        self.catalog.get(&image).cloned().unwrap_or_else(by_id)
    }

    fn not_in_album(&self, selector: &str) -> ShareError {
        ShareError::NotInAlbum { selector: selector.to_owned(), album: self.record.album.name.clone() }
    }

    /// Checks that the cluster supports the requested links and changes to links, without reading an image list.
    async fn validate_links(&self, edit: &AlbumEdit, removals: &Changes) -> Result<(), ShareError> {
        for recipient in &edit.links {
            let limits = self.sharer.draft_link(recipient).await?.editor.limits();
            let mut remaining = self.links.iter().filter(|link| !removals.remove_links.contains(&link.id));
            let Some(link) = remaining.find(|link| has_name(link, &fold_name(&recipient.name))) else { continue };
            let is_counted = self.record.state.links.get(&link.id).is_some_and(|state| state.views.is_some());
            if edit.links_expire_in.is_some() {
                limits.check_can_change_expiry()?;
            } else if is_counted != recipient.views.is_some() {
                limits.check_can_switch_views()?;
            }
        }
        Ok(())
    }

    async fn run(
        mut self,
        edit: &AlbumEdit,
        recipients: &[(User, u64)],
        removals: Removals,
        exists: bool,
    ) -> Result<(), ShareError> {
        let (sharer, session) = (self.sharer, self.sharer.session);
        let first = plan(&self.record, &self.current, &removals.changes);
        if edit.delete || !edit.remove.is_empty() || (exists && first.restricts()) {
            self.restrict(&first).await?;
        }
        removals.reports.into_iter().for_each(|removal| sharer.report_removal(removal));
        if edit.delete {
            session.identity.mark_album_deleted(&self.record.album.name)?;
            sharer.report_removal(AlbumRemoval::Album);
        }
        if edit.delete || self.damage.is_some() {
            return self.damage.map_or(Ok(()), |error| Err(error.into()));
        }

        let mut changes = Changes {
            set_recipients: recipients.iter().map(|(user, views)| (user.name.clone(), *views)).collect(),
            set_links: edit.links.clone(),
            link_expiry: edit.links_expire_in.map(|_| sharer.request.link_expiry(session.about.now)),
            preview: edit.preview,
            ..Changes::default()
        };
        let mut replaced = Vec::new();
        let added = self.seal_images(&edit.add, &mut changes, &mut replaced).await?;
        if !exists && added.is_empty() {
            // Every image failed.
            return Ok(());
        }
        let just_sealed = added.iter().filter(|(_, added)| added.shared.encryption.is_some());
        let just_sealed: BTreeSet<ImageId> = just_sealed.map(|(image, _)| *image).collect();
        self.users.extend(recipients.iter().map(|(user, _)| (user.name.clone(), user.clone())));
        self.observe(&changes, &just_sealed).await?;
        if let Some(error) = self.damage.take() {
            return Err(error.into());
        }
        let second = plan(&self.record, &self.current, &changes);
        self.inherit_expiries(&second, &just_sealed).await?;
        self.restrict(&second).await?;
        replaced.into_iter().for_each(|removal| sharer.report_removal(removal));
        let is_affected = |holder: &Holder| match holder {
            _ if !changes.replace_images.is_empty() => true,
            Holder::User(name) => changes.set_recipients.contains_key(name),
            Holder::Link(id) => second.update_links.iter().any(|update| update.id == Some(*id) && update.is_named),
        };
        for reason in self.describe_revocations(&second, is_affected) {
            sharer.warn(ShareWarning::StillRevoked { reason });
        }
        AlbumDelivery { context: &self, sharer, added, changes }.deliver(&second).await
    }
}

fn has_name(link: &DecryptedShareLink, folded_name: &str) -> bool {
    link.name.as_deref().is_some_and(|name| fold_name(name) == folded_name)
}
