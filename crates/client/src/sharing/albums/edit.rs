//! Turns an album edit into a plan: validates it, encrypts the added images and reads the cluster's state.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use image_cloud_base::id::{ImageId, UserId};
use image_cloud_base::protocol::user::User;
use image_cloud_image::seal::sanitize_name;
use image_cloud_image::{ImageSizeLimits, PreviewKind};

use super::Album;
use super::apply::{AddedImage, AlbumExecutor};
use super::plan::{Changes, CurrentLink, CurrentRights, plan};
use super::record::{AlbumRecord, LinkState};
use super::selector::select_image;
use crate::api::new_request_id;
use crate::keystore::{CatalogEntry, OriginalImageHash};
use crate::sharing::share::{SealedImageIndex, Sharer};
use crate::sharing::{
    AlbumRemoval, DecryptedShareLink, ImageSource, LinkRecipient, PreviewMetadata, ShareError, ShareEventFn,
    ShareOutcome, ShareRequest, SharingError, UserSession,
};

/// Changes to an album. Start with [`AlbumEdit::default`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct AlbumEdit {
    /// Images to add. An image that the album already contains is skipped.
    pub add: Vec<ImageSource>,
    /// New or existing recipients, by name or ID, and their views per image.
    pub to: Vec<(String, u64)>,
    /// Share links to create, or whose views to reset.
    pub links: Vec<LinkRecipient>,
    /// The time until those links expire. By default, a new link expires after 30 days and an existing one is unchanged.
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
    /// repeats link removals that a restore has undone. Blocks while another process edits the user's albums.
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
        let mut other_albums = self.identity.album_records()?;
        let position = other_albums.iter().position(|other| other.album.name.to_lowercase() == name.to_lowercase());
        let record = match position {
            Some(position) => other_albums.remove(position),
            None if edit.add.is_empty() => return Err(ShareError::NoSuchAlbum { album: name.to_owned() }),
            None => AlbumRecord { album: Album { name: name.to_owned(), ..Album::default() }, ..Default::default() },
        };
        let request = ShareRequest {
            to: edit.to.clone(),
            expires_in: edit.links_expire_in,
            preview: edit.preview.or(record.album.preview),
            title: Some(record.album.name.clone()),
            limits: edit.limits.clone(),
            ..ShareRequest::default()
        };
        let sharer = Sharer::new(self, &request, on_event);
        let catalog = self.identity.catalog_entries()?.into_iter().map(|entry| (entry.image, entry)).collect();
        let mut editor = AlbumEditor { sharer: &sharer, edit, record, catalog, changes: Changes::default() };
        let (recipients, links) = (sharer.validate_recipients().await?, editor.load_links().await?);
        let removals = editor.resolve(&recipients, &links).await?;
        editor.validate_links(&links).await?;
        let result = editor.run(links, other_albums, removals, position.is_none()).await;
        Ok(sharer.finish(result))
    }
}

struct AlbumEditor<'a> {
    sharer: &'a Sharer<'a>,
    edit: &'a AlbumEdit,
    record: AlbumRecord,
    catalog: BTreeMap<ImageId, CatalogEntry>,
    changes: Changes,
}

impl<'a> AlbumEditor<'a> {
    fn entries(&self) -> Vec<&CatalogEntry> {
        self.record.album.pictures.iter().filter_map(|image| self.catalog.get(image)).collect()
    }

    /// Returns the album's active links.
    async fn load_links(&mut self) -> Result<Vec<DecryptedShareLink>, ShareError> {
        let (session, mut links) = (self.sharer.session, Vec::new());
        if self.record.album.links.is_empty() && self.record.state.links.is_empty() {
            return Ok(links);
        }
        for link in session.share_links().await? {
            if !self.record.state.links.contains_key(&link.id) {
                if !session.identity.is_album_link(&self.record.album, link.number, link.id)? {
                    continue;
                }
                let views = self.record.album.links.get(&link.number).and_then(|listed| listed.views);
                let copies = self.match_copies(&link).await?;
                self.record.state.links.insert(link.id, LinkState { views, copies });
            }
            links.push(link);
        }
        Ok(links)
    }

    /// Matches a link's copies to the album's images by file stem and original, for a link that was last edited by a
    /// release that did not record them.
    async fn match_copies(&self, link: &DecryptedShareLink) -> Result<BTreeMap<ImageId, ImageId>, ShareError> {
        let stem = |name: &str| Path::new(&sanitize_name(name)).file_stem().unwrap_or_default().to_owned();
        let mut unmatched: BTreeMap<_, Vec<ImageId>> = BTreeMap::new();
        for entry in self.entries() {
            let original = match &entry.original {
                Some(original) => Some(original.clone()),
                None => self.hash_original(entry).await?,
            };
            unmatched.entry((stem(&entry.name), original)).or_default().push(entry.image);
        }
        let mut copies: Vec<&CatalogEntry> = link.rights.keys().filter_map(|copy| self.catalog.get(copy)).collect();
        copies.sort_by_key(|copy| link.rights[&copy.image].is_revoked);
        let find_image = |copy: &CatalogEntry| {
            let mut originals = [copy.original.clone(), None].into_iter();
            let image = originals.find_map(|original| unmatched.get_mut(&(stem(&copy.name), original))?.pop())?;
            Some((image, copy.image))
        };
        Ok(copies.into_iter().filter_map(find_image).collect())
    }

    /// Unseals an image that was sealed on another machine and hashes it. Returns `None` if its file is missing.
    async fn hash_original(&self, entry: &CatalogEntry) -> Result<Option<OriginalImageHash>, ShareError> {
        let Some(path) = &entry.file else { return Ok(None) };
        let Some(file) = self.sharer.read_sealed(path).await else { return Ok(None) };
        Ok(Some(OriginalImageHash::from_bytes(&self.sharer.session.open_as_owner(&file).await?)))
    }

    /// Fills in the changes other than added images. Returns the removals to report once they are complete.
    async fn resolve(
        &mut self,
        recipients: &[(User, u64)],
        links: &[DecryptedShareLink],
    ) -> Result<Vec<AlbumRemoval>, ShareError> {
        let album = &self.record.album;
        let mut changes = Changes {
            set_recipients: recipients.iter().map(|(user, views)| (user.name.clone(), *views)).collect(),
            set_links: self.edit.links.clone(),
            preview: self.edit.preview,
            ..Changes::default()
        };
        let mut removals = Vec::new();
        if self.edit.delete {
            changes.remove_recipients.extend(album.readers.keys().cloned());
            changes.remove_links.extend(links.iter().map(|link| link.id));
        }
        for selector in &self.edit.remove {
            let users: Vec<&String> = album.readers.keys().filter(|user| is_same_name(user, selector)).collect();
            let is_selected =
                |link: &&DecryptedShareLink| has_name(link, selector) || link.number.to_string() == *selector;
            let link_ids: Vec<UserId> = links.iter().filter(is_selected).map(|link| link.id).collect();
            if users.is_empty() && link_ids.is_empty() {
                let image = self.select(selector).await?;
                changes.remove_images.insert(image);
                removals.push(AlbumRemoval::Image { selector: selector.clone(), image });
            } else {
                changes.remove_recipients.extend(users.into_iter().cloned());
                changes.remove_links.extend(link_ids);
                removals.push(AlbumRemoval::Recipient(selector.clone()));
            }
        }
        self.changes = changes;
        Ok(removals)
    }

    async fn select(&self, selector: &str) -> Result<ImageId, ShareError> {
        let is_file = Path::new(selector).is_file();
        let contents = if is_file { ImageSource::file(selector).read(&self.edit.limits).await.ok() } else { None };
        let contents = contents.map(|contents| OriginalImageHash::from_bytes(&contents));
        select_image(selector, contents.as_ref(), &self.entries())?.ok_or_else(|| ShareError::NotInAlbum {
            selector: selector.to_owned(),
            album: self.record.album.name.clone(),
        })
    }

    /// Checks that the cluster supports the requested links and changes to links.
    async fn validate_links(&self, links: &[DecryptedShareLink]) -> Result<(), ShareError> {
        for recipient in &self.edit.links {
            let mut remaining = links.iter().filter(|link| !self.changes.remove_links.contains(&link.id));
            match remaining.find(|link| has_name(link, &recipient.name)) {
                Some(link) => drop(self.sharer.draft_link_change(link, recipient, true).await?),
                None => drop(self.sharer.draft_link(recipient).await?),
            }
        }
        Ok(())
    }

    async fn run(
        mut self,
        links: Vec<DecryptedShareLink>,
        other_albums: Vec<AlbumRecord>,
        mut removals: Vec<AlbumRemoval>,
        is_new_album: bool,
    ) -> Result<(), ShareError> {
        let added = self.seal_added_images(&mut removals).await?;
        if is_new_album && added.is_empty() {
            // Every image failed.
            return Ok(());
        }
        let users = self.load_users().await?;
        let current = CurrentRights { other_albums, ..self.observe(&users, &links).await? };
        let plan = plan(&self.record, &current, &self.changes);
        if plan.direct_shares != current.direct_shares {
            self.sharer.session.identity.save_direct_shares(&plan.direct_shares)?;
        }
        let AlbumEditor { sharer, edit, catalog, changes, .. } = self;
        let executor = AlbumExecutor { sharer, album: &plan.album.album.name, catalog, users, added, changes };
        executor.apply(&plan, &links, removals).await?;
        if edit.delete {
            sharer.session.identity.delete_album(&plan.album.album.name)?;
            sharer.report_removal(AlbumRemoval::Album);
        }
        Ok(())
    }

    /// Seals the added images without granting views, so that an interruption leaves no access outside the album.
    async fn seal_added_images(
        &mut self,
        removals: &mut Vec<AlbumRemoval>,
    ) -> Result<BTreeMap<ImageId, AddedImage<'a>>, ShareError> {
        let (sharer, edit, identity) = (self.sharer, self.edit, &self.sharer.session.identity);
        // The album's expiry applies to links only.
        let request = ShareRequest { expires_in: None, ..sharer.request.clone() };
        let sealer = Sharer::new(sharer.session, &request, &|_| ());
        let in_album = SealedImageIndex::new(self.entries().into_iter().cloned());
        let in_catalog = SealedImageIndex::new(self.catalog.values().cloned());
        let mut paths = BTreeSet::new();
        let is_first = |source: &&ImageSource| {
            source.path().and_then(|path| path.canonicalize().ok()).is_none_or(|path| paths.insert(path))
        };
        let sources: Vec<&'a ImageSource> = edit.add.iter().filter(is_first).collect();
        let album = &self.record.album;
        let seal = async |source: &&'a ImageSource| {
            let contents = source.read(&edit.limits).await?;
            let mut known = in_album.get(&OriginalImageHash::from_bytes(&contents)).to_vec();
            known.sort_by_key(|entry| entry.name != source.name);
            for entry in &known {
                let Some(path) = &entry.file else { continue };
                if sharer.read_sealed(path).await.is_some_and(|file| file.image == entry.image) {
                    return Ok((entry.image, None, None));
                }
            }
            let is_original = !image_cloud_image::has_sealed_prefix(&contents);
            let sealed = sealer.seal_or_reuse(source, contents, &BTreeMap::new(), &in_catalog).await?;
            let image = sealed.file.image;
            // Recipients who are added later get the same preview.
            if sealed.metadata.preview.is_some() {
                let metadata = PreviewMetadata { album: Some(album.name.clone()), ..sealed.metadata };
                identity.save_preview_metadata(image, &metadata)?;
            }
            // A new file replaces the album's image if that image's file was deleted or overwritten.
            let replaced = known.first().filter(|_| !album.pictures.contains(&image)).map(|entry| entry.image);
            let original = is_original.then_some(*source);
            Ok::<_, ShareError>((image, Some(AddedImage { shared: sealed.shared, original }), replaced))
        };
        let results = sharer.for_each(&sources, seal).await?;
        let mut added = BTreeMap::new();
        for (source, result) in sources.iter().zip(results) {
            match result {
                Ok((image, details, replaced)) => {
                    self.changes.add_images.insert(image);
                    self.changes.remove_images.extend(replaced);
                    let selector = format!("the previous copy of {}", source.name);
                    removals.extend(replaced.map(|image| AlbumRemoval::Image { selector, image }));
                    added.extend(details.map(|details| (image, details)));
                    self.catalog.extend(identity.catalog_entry(image)?.map(|entry| (image, entry)));
                }
                Err(error) => sharer.fail(Some(source.label()), error),
            }
        }
        Ok(added)
    }

    /// Looks up the current and new recipients. One who no longer exists, e.g. after a restore, can still be removed.
    async fn load_users(&self) -> Result<BTreeMap<String, User>, ShareError> {
        let mut users = BTreeMap::new();
        for name in self.record.album.readers.keys().chain(self.changes.set_recipients.keys()) {
            match self.sharer.session.get_user(name).await {
                Err(SharingError::NoSuchUser { .. }) => {}
                user => _ = users.insert(name.clone(), user?),
            }
        }
        Ok(users)
    }

    async fn observe(
        &self,
        users: &BTreeMap<String, User>,
        links: &[DecryptedShareLink],
    ) -> Result<CurrentRights, ShareError> {
        let session = self.sharer.session;
        let mut current = CurrentRights { direct_shares: session.identity.direct_shares()?, ..Default::default() };
        for link in links {
            let (name, copies) = (link.name.clone().unwrap_or_default(), link.rights.keys().copied().collect());
            current.links.insert(link.id, CurrentLink { number: link.number, name, copies });
        }
        if users.is_empty() {
            return Ok(current);
        }
        let mut unseen = &self.record.album.pictures | &self.changes.add_images;
        let mut images = session.cluster.images(session.signer(), new_request_id()).await?;
        images.retain(|image| unseen.remove(&image.image));
        let unopened = unseen.iter().filter_map(|image| self.catalog.get(image));
        images.extend(session.unopened_images(unopened, &self.edit.limits).await?);
        for image in images {
            let views = users.iter().filter_map(|(name, user)| Some((name.clone(), *image.rights.get(&user.id)?)));
            current.views.extend(views.map(|(name, views)| ((name, image.image), views)));
        }
        Ok(current)
    }
}

fn is_same_name(a: &str, b: &str) -> bool {
    a.to_lowercase() == b.to_lowercase()
}

fn has_name(link: &DecryptedShareLink, name: &str) -> bool {
    link.name.as_ref().is_some_and(|link_name| is_same_name(link_name, name))
}
