//! Publishes share links: uploads images one at a time, then commits all changes to a link together.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use image_cloud_base::config::secrets::random_bytes;
use image_cloud_base::id::{ImageId, UserId};
use image_cloud_base::identity::{BlobKey, ShareLinkSecret};
use image_cloud_base::protocol::blobs::FileHash;
use image_cloud_base::protocol::problem_details::ProblemCode;
use image_cloud_base::protocol::rights::{ImageRightsAction, MAX_VIEWS};
use image_cloud_base::protocol::share_links::{
    CreateShareLinkRequest, CreateShareLinkResponse, MAX_IMAGES_PER_EDITABLE_LINK, MAX_IMAGES_PER_LINK,
    MAX_LINK_TTL_MS, PutShareLinkRequest, ShareLinkChange, ShareLinkImage,
};
use image_cloud_base::protocol::user::UnixMillis;
use image_cloud_image::{ImageSizeLimits, PreviewKind};
use parking_lot::Mutex;
use tokio::time::sleep;
use zeroize::Zeroizing;

use super::link_manifest::{ManifestImageEntry, ShareLinkManifest, ThumbnailSeed};
use super::{
    CreatedShareLink, DecryptedShareLink, PreviewMetadata, ShareLinkImageCopy, ShareLinkOptions, ShareOptions,
    SharingError, UserSession,
};
use crate::api::new_request_id;
use crate::keystore::CatalogEntry;

/// Retry policy for fetching a share link's manifest.
const MAX_MANIFEST_ATTEMPTS: u32 = 10;
const MANIFEST_RETRY_DELAY: Duration = Duration::from_millis(200);

/// What the cluster's version allows share links to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ShareLinkLimits {
    pub max_images: usize,
    /// Whether a link's expiry can change, and its views can change between limited and unlimited.
    pub can_change_terms: bool,
}

impl ShareLinkLimits {
    fn new(is_editable: bool) -> ShareLinkLimits {
        let max_images = if is_editable { MAX_IMAGES_PER_EDITABLE_LINK } else { MAX_IMAGES_PER_LINK };
        ShareLinkLimits { max_images, can_change_terms: is_editable }
    }

    /// Checks that one link can hold `count` images.
    pub fn check_image_count(&self, count: usize) -> Result<(), SharingError> {
        if count > self.max_images { Err(SharingError::LargeLink { have: count }) } else { Ok(()) }
    }

    pub(super) fn check_can_change_expiry(self) -> Result<(), SharingError> {
        self.check_can_change_terms("change the expiry of a share link")
    }

    pub(super) fn check_can_switch_views(self) -> Result<(), SharingError> {
        self.check_can_change_terms("switch a share link between limited and unlimited views")
    }

    fn check_can_change_terms(self, change: &'static str) -> Result<(), SharingError> {
        if self.can_change_terms { Ok(()) } else { Err(SharingError::LinkNeedsUpgrade { change }) }
    }
}

/// The result of [`ShareLinkEditor::commit`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CommittedShareLink {
    pub link: CreatedShareLink,
    pub id: UserId,
    /// Whether a node running release 0.2.0 rejected the new manifest. Removed images no longer open, but the link
    /// still has their names, and its previous title and previews.
    pub is_list_outdated: bool,
}

/// Pending changes to a new or existing share link. The recipient sees none of them before [`commit`](Self::commit).
pub struct ShareLinkEditor<'a> {
    session: &'a UserSession,
    limits: ShareLinkLimits,
    secret: ShareLinkSecret,
    thumbnail_seed: ThumbnailSeed,
    /// The link before the edit, or `None` for a new link.
    published: Option<PublishedLink>,
    /// The edited manifest, without the added images. Removed images are erased.
    manifest: ShareLinkManifest,
    added: Mutex<Vec<AddedImage>>,
    until: UnixMillis,
    /// The view quota of the added images.
    views: Option<u64>,
    /// Whether `views` also applies to the other images.
    resets_views: bool,
}

struct PublishedLink {
    link: DecryptedShareLink,
    /// `None` if it was not read.
    manifest: Option<ShareLinkManifest>,
    manifest_hash: FileHash,
    base_url: String,
}

struct AddedImage {
    entry: ManifestImageEntry,
    upload: ShareLinkImage,
    record: CatalogEntry,
}

impl UserSession {
    /// Returns what the cluster's version allows share links to do.
    pub async fn share_link_limits(&self) -> Result<ShareLinkLimits, SharingError> {
        Ok(ShareLinkLimits::new(self.cluster.describe_share_links(self.signer()).await?.is_editable))
    }

    /// Starts a new share link, which needs at least one image.
    pub async fn new_share_link(&self, options: &ShareLinkOptions) -> Result<ShareLinkEditor<'_>, SharingError> {
        if !self.about.keeps_pictures {
            return Err(SharingError::KeepsNone);
        }
        self.check_link_expiry(options.until)?;
        let (sender, recipient) = (self.identity.name().to_owned(), options.name.clone());
        Ok(ShareLinkEditor {
            session: self,
            limits: self.share_link_limits().await?,
            secret: ShareLinkSecret(random_bytes()?),
            thumbnail_seed: ThumbnailSeed(Zeroizing::new(random_bytes()?)),
            published: None,
            manifest: ShareLinkManifest { sender, recipient, ..ShareLinkManifest::default() },
            added: Mutex::default(),
            until: options.until,
            views: options.views,
            resets_views: false,
        })
    }

    /// Starts an edit of an existing share link. `views` is the quota of the images that the edit adds.
    pub async fn edit_share_link(
        &self,
        link: &DecryptedShareLink,
        views: Option<u64>,
    ) -> Result<ShareLinkEditor<'_>, SharingError> {
        self.open_share_link(link, views, false).await
    }

    /// With `replaces_list`, the edit removes all images and does not read the link's manifest, which may be lost.
    pub(super) async fn open_share_link(
        &self,
        link: &DecryptedShareLink,
        views: Option<u64>,
        replaces_list: bool,
    ) -> Result<ShareLinkEditor<'_>, SharingError> {
        let secret = link.secret()?;
        let listing = self.cluster.describe_share_links(self.signer()).await?;
        // The caller's copy of the link may predate an earlier edit.
        let current = listing.links.into_iter().find(|current| current.id == link.id);
        let current = current.ok_or(SharingError::NoList { number: link.number })?;
        let link = DecryptedShareLink { until: current.until, rights: current.pictures, ..link.clone() };
        let current_hash = listing.lists.get(&link.number).copied();
        let (published, manifest_hash) = match current_hash.filter(|_| replaces_list && listing.is_editable) {
            Some(hash) => (None, hash),
            None => self.fetch_manifest(&link, &secret, current_hash).await.map(|(list, hash)| (Some(list), hash))?,
        };
        let (sender, recipient) = (self.identity.name().to_owned(), link.name.clone().unwrap_or_default());
        let mut manifest = published.clone().unwrap_or(ShareLinkManifest { sender, recipient, ..Default::default() });
        if replaces_list {
            manifest.images.iter_mut().for_each(ManifestImageEntry::erase);
        }
        let thumbnail_seed = manifest.thumbnail_seed.as_deref().and_then(|sealed| self.open_own_secret(sealed));
        let thumbnail_seed = match thumbnail_seed.and_then(|secret| <[u8; 32]>::try_from(secret).ok()) {
            Some(secret) => secret,
            None => {
                // Without the secret, no thumbnail's key can be derived.
                manifest.images.iter_mut().for_each(|entry| entry.thumbnails.clear());
                random_bytes()?
            }
        };
        Ok(ShareLinkEditor {
            session: self,
            limits: ShareLinkLimits::new(listing.is_editable),
            secret,
            thumbnail_seed: ThumbnailSeed(Zeroizing::new(thumbnail_seed)),
            until: link.until,
            published: Some(PublishedLink { link, manifest: published, manifest_hash, base_url: listing.address }),
            manifest,
            added: Mutex::default(),
            views,
            resets_views: false,
        })
    }

    fn check_link_expiry(&self, until: UnixMillis) -> Result<(), SharingError> {
        if until.0 > self.about.now.0.saturating_add(MAX_LINK_TTL_MS) { Err(SharingError::LongLink) } else { Ok(()) }
    }

    /// Fetches a share link's current manifest and its hash, retrying because a lagging node may serve a stale one.
    /// Nodes running release 0.2.0 do not report `current_hash`.
    async fn fetch_manifest(
        &self,
        link: &DecryptedShareLink,
        secret: &ShareLinkSecret,
        current_hash: Option<FileHash>,
    ) -> Result<(ShareLinkManifest, FileHash), SharingError> {
        for _ in 0..MAX_MANIFEST_ATTEMPTS {
            let response = self.cluster.download_blob(self.signer(), link.number, 0).await?;
            let sealed = self.cluster.read_blob(response).await.unwrap_or_default();
            let hash = FileHash(*blake3::hash(&sealed).as_bytes());
            let json = secret.list_key().open_with_nonce(&sealed);
            let manifest: Option<ShareLinkManifest> = json.and_then(|manifest| serde_json::from_slice(&manifest).ok());
            let is_current = |manifest: &ShareLinkManifest| match current_hash {
                Some(current_hash) => hash == current_hash,
                None => link.rights.keys().all(|image| manifest.images.iter().any(|entry| entry.image == *image)),
            };
            if let Some(manifest) = manifest.filter(is_current) {
                return Ok((manifest, hash));
            }
            sleep(MANIFEST_RETRY_DELAY).await;
        }
        Err(SharingError::NoList { number: link.number })
    }
}

impl ShareLinkEditor<'_> {
    /// Returns the link's ID, which is known before the commit.
    pub fn id(&self) -> UserId {
        self.secret.id()
    }

    pub(super) fn is_new(&self) -> bool {
        self.published.is_none()
    }

    pub(super) fn limits(&self) -> ShareLinkLimits {
        self.limits
    }

    /// Returns the ID and name of each image that the link has after the commit.
    pub fn images(&self) -> Vec<(ImageId, String)> {
        let added = self.added.lock();
        let entries = self.manifest.listed_images().chain(added.iter().map(|added| &added.entry));
        entries.map(|entry| (entry.image, entry.name.clone())).collect()
    }

    /// Checks that the link has room for more images. Before cluster version 9, removed images still count.
    pub fn check_room(&self, additional: usize) -> Result<(), SharingError> {
        let counts = |entry: &&ManifestImageEntry| !(self.limits.can_change_terms && entry.is_erased());
        let count = self.manifest.images.iter().filter(counts).count() + self.added.lock().len();
        self.limits.check_image_count(count.saturating_add(additional))
    }

    pub fn set_title(&mut self, title: Option<&str>) {
        self.manifest.title = title.map(str::to_owned);
    }

    /// Sets the thumbnails that images with limited views show. Other images always show sharp ones.
    pub fn set_preview(&mut self, preview: Option<PreviewKind>) {
        self.manifest.preview = preview;
    }

    /// Sets the expiry. For a new link, call this before adding images, because their headers contain the expiry.
    pub fn set_expiry(&mut self, until: UnixMillis) -> Result<(), SharingError> {
        if until != self.until {
            self.session.check_link_expiry(until)?;
            if self.published.is_some() {
                self.limits.check_can_change_expiry()?;
            }
            self.until = until;
        }
        Ok(())
    }

    /// Sets the remaining views of every image that is not revoked. `None` means unlimited.
    pub fn set_views(&mut self, views: Option<u64>) -> Result<(), SharingError> {
        if self.manifest.listed_images().any(|entry| entry.is_counted != views.is_some()) {
            self.limits.check_can_switch_views()?;
        }
        let listed = self.manifest.images.iter_mut().filter(|entry| !entry.is_erased());
        listed.for_each(|entry| entry.is_counted = views.is_some());
        (self.views, self.resets_views) = (views, true);
        Ok(())
    }

    pub fn remove(&mut self, image: ImageId) {
        self.retain(|other| other != image);
    }

    /// Removes every image for which `keep` returns false.
    pub fn retain(&mut self, keep: impl Fn(ImageId) -> bool) {
        self.manifest.images.iter_mut().filter(|entry| !keep(entry.image)).for_each(ManifestImageEntry::erase);
        self.added.get_mut().retain(|added| keep(added.entry.image));
    }

    /// Encrypts and uploads an image, and returns its ID in the link. Calls can run concurrently, and a failure affects
    /// only this image.
    pub async fn add(&self, copy: &ShareLinkImageCopy, limits: &ImageSizeLimits) -> Result<ImageId, SharingError> {
        self.check_room(1)?;
        let session = self.session;
        let terms = ShareOptions { expires: Some(self.until), ..ShareOptions::default() };
        // Nodes can unseal the header, so the name is stored in the manifest instead.
        let (header, data_key) = session.request_header("", copy.bytes(), &BTreeMap::new(), &terms, limits).await?;
        let image = header.image_id();
        let mut contents = image_cloud_image::seal::seal_without_cover(copy.bytes(), &header, &data_key);
        let append = |kind| Some(self.thumbnail_seed.append(&mut contents, image, kind, copy.thumbnail(kind)?));
        let thumbnails = [PreviewKind::Sharp, PreviewKind::Blurred].into_iter().filter_map(append).collect();
        let key = BlobKey::derive(session.signer().secret(), &FileHash(*blake3::hash(&contents).as_bytes()));
        let blob = session.cluster.upload_blob(session.signer(), key.seal(contents).into()).await?;
        // There is no local sealed file from which the gallery could generate a preview later.
        let preview = PreviewMetadata::default().with_thumbnail(copy.thumbnail(PreviewKind::Sharp));
        session.identity.save_owner_preview(image, &preview)?;

        let (name, header) = (copy.name().to_owned(), BASE64_STANDARD.encode(header.as_bytes()));
        let entry = ManifestImageEntry {
            image,
            file: blob.hash,
            key: BASE64_STANDARD.encode(key.0),
            name: name.clone(),
            media_type: copy.media_type().to_owned(),
            is_counted: self.views.is_some(),
            size: Some(blob.bytes),
            dimensions: copy.dimensions(),
            thumbnails,
        };
        let upload = ShareLinkImage { file: blob, header: header.clone() };
        let (original, link) = (Some(copy.original.clone()), Some((self.id(), self.manifest.recipient.clone())));
        let record = CatalogEntry { image, name, file: None, header, original, link };
        self.added.lock().push(AddedImage { entry, upload, record });
        Ok(image)
    }

    /// Revokes the removed images, then publishes the other changes. From cluster version 9, the latter is one atomic
    /// write, which fails if the link was edited elsewhere in the meantime.
    pub async fn commit(mut self) -> Result<CommittedShareLink, SharingError> {
        let identity = &self.session.identity;
        self.revoke_removed_images().await?;
        self.check_room(0)?;
        self.prepare_reset().await?;
        let removed = self.removed_images();
        if self.limits.can_change_terms {
            self.manifest.images.retain(|entry| !entry.is_erased());
        }
        let (mut uploads, mut records) = (Vec::new(), Vec::new());
        // Concurrent uploads finish in any order.
        self.added.get_mut().sort_by(|a, b| a.entry.name.cmp(&b.entry.name));
        for AddedImage { entry, upload, record } in std::mem::take(self.added.get_mut()) {
            self.manifest.images.push(ManifestImageEntry { is_counted: self.views.is_some(), ..entry });
            uploads.push(upload);
            records.push(record);
        }
        self.manifest.disclose_thumbnails(&self.thumbnail_seed);

        if let Some(published) = &self.published {
            let has_new_terms =
                self.until != published.link.until || (self.resets_views && self.limits.can_change_terms);
            if published.manifest.as_ref() == Some(&self.manifest) && !has_new_terms {
                return Ok(self.unchanged(published, false));
            }
            // If this call is interrupted after the commit, these records still allow the images to be revoked.
            records.iter().try_for_each(|record| identity.save_retired_record(record))?;
        }
        for image in &removed {
            identity.retire_record(*image)?;
        }
        let result = self.publish(uploads, removed).await;
        // Release 0.2.0 rejects a request without images.
        if let (Err(error), Some(published)) = (&result, &self.published)
            && records.is_empty()
            && !self.limits.can_change_terms
            && error.problem_code() == Some(ProblemCode::BadRequest)
        {
            return Ok(self.unchanged(published, true));
        }
        let response = result?;
        // Catalog entries let commands look up images by their original file names.
        records.iter().try_for_each(|record| identity.save_catalog_entry(record))?;
        Ok(self.committed(response, false))
    }

    /// Uploads the manifest and submits the link to the ledger.
    async fn publish(
        &self,
        added: Vec<ShareLinkImage>,
        removed: Vec<ImageId>,
    ) -> Result<CreateShareLinkResponse, SharingError> {
        let (session, signer) = (self.session, self.session.signer());
        let thumbnail_seed = Some(session.seal_own_secret(&self.thumbnail_seed.0[..])?);
        let manifest = ShareLinkManifest { thumbnail_seed, ..self.manifest.clone() };
        let json = serde_json::to_vec(&manifest).expect("manifest should serialize to JSON");
        let link = CreateShareLinkRequest {
            id: self.id(),
            until: self.until,
            list: session.cluster.upload_blob(signer, self.secret.list_key().seal_with_nonce(&json).into()).await?,
            pictures: added,
            views: self.views.unwrap_or(MAX_VIEWS),
            note: session.seal_note(&self.secret, &manifest)?,
        };
        if !self.limits.can_change_terms {
            return Ok(session.cluster.create_share_link(signer, new_request_id(), &link).await?);
        }
        let previous_list = self.published.as_ref().map(|published| published.manifest_hash);
        let change = ShareLinkChange { previous_list, removed, resets_views: self.resets_views };
        Ok(session.cluster.put_share_link(signer, &PutShareLinkRequest { link, change }).await?)
    }

    /// Returns the images that the link has in the ledger, but not after the commit.
    fn removed_images(&self) -> Vec<ImageId> {
        let retained: BTreeSet<ImageId> = self.manifest.listed_images().map(|entry| entry.image).collect();
        let published = self.published.iter().flat_map(|published| published.link.rights.keys().copied());
        let all: BTreeSet<ImageId> = self.manifest.images.iter().map(|entry| entry.image).chain(published).collect();
        all.difference(&retained).copied().collect()
    }

    /// Publishing uploads a manifest, which can fail for lack of space. A revocation must not depend on that.
    async fn revoke_removed_images(&self) -> Result<(), SharingError> {
        let Some(PublishedLink { link, .. }) = &self.published else { return Ok(()) };
        let (revoke, limits) = (ImageRightsAction::Revoke { user: link.id }, ImageSizeLimits::default());
        for image in self.removed_images() {
            if link.rights.get(&image).is_some_and(|right| !right.is_revoked) {
                self.session.act_by_id(image, revoke, new_request_id(), &limits).await?;
            }
        }
        Ok(())
    }

    /// Keeps a reset of the views from reopening revoked images. The ledger resets every image that stays in the link,
    /// so these are removed. Before cluster version 9, resets the other images one at a time instead.
    async fn prepare_reset(&mut self) -> Result<(), SharingError> {
        let (session, id) = (self.session, self.id());
        if !self.resets_views || self.is_new() {
            return Ok(());
        }
        // An image may have been revoked during the uploads.
        let links = session.cluster.list_share_links(session.signer()).await?.links;
        let mut rights = links.into_iter().find(|link| link.id == id).map(|link| link.pictures).unwrap_or_default();
        let retained: BTreeSet<ImageId> = self.manifest.listed_images().map(|entry| entry.image).collect();
        rights.retain(|image, right| retained.contains(image) && right.left != self.views.unwrap_or(MAX_VIEWS));
        let (revoked, changed): (BTreeMap<_, _>, BTreeMap<_, _>) =
            rights.into_iter().partition(|(_, right)| right.is_revoked);
        self.resets_views = !changed.is_empty();
        if self.limits.can_change_terms && self.resets_views {
            revoked.iter().try_for_each(|(image, right)| session.identity.note_permission(*image, id, *right))?;
            self.retain(|image| !revoked.contains_key(&image));
        } else if let Some(left) = self.views {
            let (action, limits) = (ImageRightsAction::SetQuota { user: id, left }, ImageSizeLimits::default());
            for image in changed.into_keys() {
                session.act_by_id(image, action, new_request_id(), &limits).await?;
            }
        }
        Ok(())
    }

    fn unchanged(&self, published: &PublishedLink, is_list_outdated: bool) -> CommittedShareLink {
        // The listing does not say whether the address is configured, but the default one is always on loopback.
        let is_public = !published.base_url.starts_with("http://127.0.0.1:");
        let (number, address) = (published.link.number, published.base_url.clone());
        self.committed(CreateShareLinkResponse { number, address, is_public }, is_list_outdated)
    }

    fn committed(&self, response: CreateShareLinkResponse, is_list_outdated: bool) -> CommittedShareLink {
        let url = format!("{}#{}", response.address, self.secret.encode());
        let link = CreatedShareLink { number: response.number, url, is_public: response.is_public };
        CommittedShareLink { link, id: self.id(), is_list_outdated }
    }
}
