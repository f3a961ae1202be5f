//! Publishes share links: uploads images one at a time, then commits all changes to a link together.
//!
//! A link has two parts. The ledger (the cluster's replicated state) holds its expiry and its views of each image. The
//! *manifest*, which the protocol calls the `list`, is an encrypted blob with the images' names and keys
//! (`link_manifest.rs`).
//!
//! One write can add and remove images, and change the link's expiry.
//!
//! The ledger counts a link's views as it does a user's, so a link's ID is a `UserId`. Unlimited views are stored as
//! `MAX_VIEWS`.
//!
//! The *catalog* is the owner's local list of their images. A *retired* catalog record is hidden from commands, but
//! still allows its image to be revoked.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use image_cloud_base::config::secrets::random_bytes;
use image_cloud_base::identity::{BlobKey, ShareLinkSecret};
use image_cloud_base::time::unix_millis;
use image_cloud_client::api::{ClientError, new_request_id};
use image_cloud_client::keystore::CatalogEntry;
use image_cloud_image::{ImageSizeLimits, PreviewKind};
use image_cloud_protocol::blobs::FileHash;
use image_cloud_protocol::id::{ImageId, UserId};
use image_cloud_protocol::problem_details::ProblemCode;
use image_cloud_protocol::rights::{ImageRightsAction, MAX_VIEWS};
use image_cloud_protocol::share_links::{
    CreateShareLinkRequest, CreateShareLinkResponse, MAX_IMAGES_PER_EDITABLE_LINK, MAX_LINK_TTL_MS,
    PutShareLinkRequest, ShareLinkChange, ShareLinkImage,
};
use image_cloud_protocol::user::UnixMillis;
use parking_lot::Mutex;
use tokio::time::sleep;
use zeroize::Zeroizing;

use super::allowance::limit;
use super::link_manifest::{ManifestImageEntry, ShareLinkManifest, ThumbnailSeed};
use super::permissions::MAX_FENCED_ATTEMPTS;
use super::share::is_rejection;
use super::{
    CreatedShareLink, DecryptedShareLink, PreviewMetadata, ShareLinkImageCopy, ShareLinkOptions, ShareOptions,
    SharingError, UserSession,
};

/// Retry policy for fetching a share link's manifest.
const MAX_MANIFEST_ATTEMPTS: u32 = 10;
const MANIFEST_RETRY_DELAY: Duration = Duration::from_millis(200);

/// Pending changes to a new or existing share link. The recipient sees none of them before [`commit`](Self::commit).
pub struct ShareLinkEditor<'a> {
    session: &'a UserSession,
    secret: ShareLinkSecret,
    thumbnail_seed: ThumbnailSeed,
    /// The link before the edit, or `None` for a new link.
    published: Option<PublishedLink>,
    /// The edited manifest, without the added images.
    manifest: ShareLinkManifest,
    added: Mutex<Vec<AddedImage>>,
    until: UnixMillis,
    /// The views of each added image. `None` means unlimited.
    views: Option<u64>,
    /// The owner's fence, which keeps a delayed commit from undoing a revocation.
    pub(super) fence: Option<u64>,
}

struct PublishedLink {
    link: DecryptedShareLink,
    /// `None` if the edit replaces the manifest without reading it.
    manifest: Option<ShareLinkManifest>,
    manifest_hash: FileHash,
    base_url: String,
}

/// An uploaded image, in the three forms in which the commit stores it.
struct AddedImage {
    manifest_entry: ManifestImageEntry,
    ledger_image: ShareLinkImage,
    catalog_record: CatalogEntry,
}

/// The limits of a share link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ShareLinkLimits {
    pub max_images: usize,
}

/// The result of [`ShareLinkEditor::commit`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CommittedShareLink {
    pub link: CreatedShareLink,
    pub id: UserId,
}

impl UserSession {
    /// Returns the limits of a share link.
    pub async fn share_link_limits(&self) -> Result<ShareLinkLimits, SharingError> {
        Ok(ShareLinkLimits { max_images: MAX_IMAGES_PER_EDITABLE_LINK })
    }

    /// Starts a new share link, which needs at least one image.
    pub async fn new_share_link(&self, options: &ShareLinkOptions) -> Result<ShareLinkEditor<'_>, SharingError> {
        if !self.about.stores_images {
            return Err(SharingError::KeepsNone);
        }
        self.check_link_expiry(options.until)?;
        Ok(ShareLinkEditor {
            session: self,
            secret: ShareLinkSecret(random_bytes()?),
            thumbnail_seed: ThumbnailSeed(Zeroizing::new(random_bytes()?)),
            published: None,
            manifest: self.empty_manifest(options.name.clone()),
            added: Mutex::default(),
            until: options.until,
            views: options.views,
            fence: None,
        })
    }

    /// Starts an edit of an existing share link. Each image that the edit adds gets `views` views.
    pub async fn edit_share_link(
        &self,
        link: &DecryptedShareLink,
        views: Option<u64>,
    ) -> Result<ShareLinkEditor<'_>, SharingError> {
        let removes_all_images = false;
        self.open_share_link(link, views, removes_all_images).await
    }

    /// Like [`edit_share_link`](Self::edit_share_link). With `removes_all_images`, the edit starts empty and avoids
    /// reading the link's manifest, which may be lost.
    pub(super) async fn open_share_link(
        &self,
        link: &DecryptedShareLink,
        views: Option<u64>,
        removes_all_images: bool,
    ) -> Result<ShareLinkEditor<'_>, SharingError> {
        let secret = link.secret()?;
        let listing = self.cluster.describe_share_links(self.signer()).await?;
        // The link may have been edited since the caller fetched it, so take its current expiry and views.
        let current = listing.links.into_iter().find(|current| current.id == link.id);
        let current = current.ok_or(SharingError::NoList { number: link.number })?;
        let link = DecryptedShareLink { until: current.until, rights: current.images, ..link.clone() };

        let manifest_hash = *listing.lists.get(&link.number).ok_or(SharingError::NoList { number: link.number })?;
        let published_manifest =
            if removes_all_images { None } else { Some(self.fetch_manifest(&link, &secret, manifest_hash).await?) };
        let mut manifest = match &published_manifest {
            Some(manifest) => manifest.clone(),
            None => self.empty_manifest(link.name.clone().unwrap_or_default()),
        };
        // Release 0.2.0 kept the entry of a removed image, without its key.
        manifest.images.retain(|entry| !entry.key.is_empty());
        // A quota limits an image's views in the ledger alone.
        for entry in &mut manifest.images {
            if let Some(balance) = link.rights.get(&entry.image).filter(|balance| !balance.is_revoked) {
                entry.is_counted = limit(Some(balance.left)).is_some();
            }
        }
        let thumbnail_seed = self.recover_or_replace_thumbnail_seed(&mut manifest)?;

        Ok(ShareLinkEditor {
            session: self,
            secret,
            thumbnail_seed,
            until: link.until,
            published: Some(PublishedLink {
                link,
                manifest: published_manifest,
                manifest_hash,
                base_url: listing.address,
            }),
            manifest,
            added: Mutex::default(),
            views,
            fence: None,
        })
    }

    fn empty_manifest(&self, recipient: String) -> ShareLinkManifest {
        ShareLinkManifest { sender: self.identity.name().to_owned(), recipient, ..ShareLinkManifest::default() }
    }

    /// Decrypts the manifest's thumbnail seed. If that fails, returns a new seed and drops the manifest's thumbnails,
    /// because their keys can no longer be derived.
    fn recover_or_replace_thumbnail_seed(
        &self,
        manifest: &mut ShareLinkManifest,
    ) -> Result<ThumbnailSeed, SharingError> {
        if let Some(sealed) = &manifest.thumbnail_seed
            && let Some(bytes) = self.open_sealed_to_self(sealed)
            && let Ok(seed) = <[u8; 32]>::try_from(bytes)
        {
            return Ok(ThumbnailSeed(Zeroizing::new(seed)));
        }
        for entry in &mut manifest.images {
            entry.thumbnails.clear();
        }
        Ok(ThumbnailSeed(Zeroizing::new(random_bytes()?)))
    }

    fn check_link_expiry(&self, until: UnixMillis) -> Result<(), SharingError> {
        // A session may be days old.
        let now = self.about.now.0.max(unix_millis());
        let latest_expiry = UnixMillis(now.saturating_add(MAX_LINK_TTL_MS));
        if until > latest_expiry { Err(SharingError::LongLink) } else { Ok(()) }
    }

    /// Fetches the manifest with `current_hash`, retrying because a lagging node may serve a stale one.
    async fn fetch_manifest(
        &self,
        link: &DecryptedShareLink,
        secret: &ShareLinkSecret,
        current_hash: FileHash,
    ) -> Result<ShareLinkManifest, SharingError> {
        let offset = 0;
        for _ in 0..MAX_MANIFEST_ATTEMPTS {
            let response = self.cluster.download_blob(self.signer(), link.number, offset).await?;
            // A failed read yields no bytes, which have another hash and so cause a retry.
            let sealed = self.cluster.read_blob(response).await.unwrap_or_default();
            let hash = FileHash(*blake3::hash(&sealed).as_bytes());
            if hash == current_hash
                && let Some(json) = secret.list_key().open_with_nonce(&sealed)
                && let Ok(manifest) = serde_json::from_slice(&json)
            {
                return Ok(manifest);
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

    /// Returns the ID and name of each image that the link has after the commit.
    pub fn images(&self) -> Vec<(ImageId, String)> {
        let added = self.added.lock();
        let entries = self.manifest.images.iter().chain(added.iter().map(|added| &added.manifest_entry));
        entries.map(|entry| (entry.image, entry.name.clone())).collect()
    }

    /// Checks that the link has room for more images.
    pub fn check_room(&self, additional: usize) -> Result<(), SharingError> {
        let count = self.manifest.images.len() + self.added.lock().len();
        let have = count.saturating_add(additional);
        if have > MAX_IMAGES_PER_EDITABLE_LINK { Err(SharingError::LargeLink { have }) } else { Ok(()) }
    }

    pub fn set_title(&mut self, title: Option<&str>) {
        self.manifest.title = title.map(str::to_owned);
    }

    /// Sets the kind of thumbnail for images with limited views. Images with unlimited views always have sharp ones.
    pub fn set_preview(&mut self, preview: Option<PreviewKind>) {
        self.manifest.preview = preview;
    }

    /// Sets the expiry. For a new link, call this before adding images, because their headers contain the expiry.
    pub fn set_expiry(&mut self, until: UnixMillis) -> Result<(), SharingError> {
        if until != self.until {
            self.session.check_link_expiry(until)?;
            self.until = until;
        }
        Ok(())
    }

    /// Sets the views of the images that are added, and whether the page counts views. Changes no balance.
    pub fn set_view_limit(&mut self, views: Option<u64>) {
        for entry in &mut self.manifest.images {
            entry.is_counted = views.is_some();
        }
        for added in self.added.get_mut() {
            added.manifest_entry.is_counted = views.is_some();
        }
        self.views = views;
    }

    /// Makes the page count the views of these added images, even in an unlimited link. Changes no balance.
    pub(super) fn count_views_of(&mut self, images: &BTreeSet<ImageId>) {
        for added in self.added.get_mut().iter_mut().filter(|added| images.contains(&added.manifest_entry.image)) {
            added.manifest_entry.is_counted = true;
        }
    }

    /// Removes every image for which `keep` returns false.
    pub fn retain(&mut self, keep: impl Fn(ImageId) -> bool) {
        self.manifest.images.retain(|entry| keep(entry.image));
        self.added.get_mut().retain(|added| keep(added.manifest_entry.image));
    }

    /// Encrypts and uploads an image, and returns its ID in the link. Calls can run concurrently, and a failure affects
    /// only this image.
    pub async fn add(&self, copy: &ShareLinkImageCopy, limits: &ImageSizeLimits) -> Result<ImageId, SharingError> {
        self.check_room(1)?;
        let session = self.session;
        let options = ShareOptions { expires: Some(self.until), ..ShareOptions::default() };
        // Nodes can decrypt the header. To hide the image's name from them, store it only in the manifest.
        let no_name = "";
        // The link gets its views when it is committed.
        let no_recipients = BTreeMap::new();
        let (header, data_key) =
            session.request_header(no_name, copy.bytes(), &no_recipients, &options, limits).await?;
        let image = header.image_id();
        let mut contents = image_cloud_image::seal::seal_without_cover(copy.bytes(), &header, &data_key);
        let mut thumbnails = Vec::new();
        for kind in [PreviewKind::Sharp, PreviewKind::Blurred] {
            if let Some(jpeg) = copy.thumbnail(kind) {
                let thumbnail = self.thumbnail_seed.append(&mut contents, image, kind, jpeg);
                thumbnails.push(thumbnail);
            }
        }

        let contents_hash = FileHash(*blake3::hash(&contents).as_bytes());
        let key = BlobKey::derive(session.signer().secret(), &contents_hash);
        let blob = session.cluster.upload_blob(session.signer(), key.seal(contents).into()).await?;
        // Save the owner's preview now, because there is no local file from which the gallery could generate it later.
        let preview = PreviewMetadata::default().with_thumbnail(copy.thumbnail(PreviewKind::Sharp));
        session.previews().save_owner_preview(image, &preview)?;

        let name = copy.name().to_owned();
        let header_base64 = BASE64_STANDARD.encode(header.as_bytes());
        let manifest_entry = ManifestImageEntry {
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
        let ledger_image = ShareLinkImage { file: blob, header: header_base64.clone() };
        let catalog_record = CatalogEntry {
            name,
            header: header_base64,
            original: Some(copy.original_hash.clone()),
            link: Some((self.id(), self.manifest.recipient.clone())),
            ..CatalogEntry::unknown(image)
        };
        self.added.lock().push(AddedImage { manifest_entry, ledger_image, catalog_record });
        Ok(image)
    }

    /// Revokes the removed images, then publishes the other changes. The latter is one atomic write, which
    /// fails if the link was edited elsewhere in the meantime.
    pub async fn commit(mut self) -> Result<CommittedShareLink, SharingError> {
        let identity = &self.session.identity;
        self.revoke_removed_images().await?;
        // Concurrent calls of `add` may together have exceeded the limit, so check the images that are already added.
        self.check_room(0)?;
        let removed = self.removed_images();
        let mut added = std::mem::take(self.added.get_mut());
        // Concurrent uploads finish in any order, so sort the images by name.
        added.sort_by(|a, b| a.manifest_entry.name.cmp(&b.manifest_entry.name));
        self.manifest.images.extend(added.iter().map(|image| image.manifest_entry.clone()));
        self.manifest.disclose_thumbnails(&self.thumbnail_seed);

        if let Some(published) = &self.published
            && !self.differs_from(published)
        {
            // Only the response to publishing says whether the link is public, so infer it. A node without a configured
            // public address uses a loopback URL.
            let address = published.base_url.clone();
            let is_public = !address.starts_with("http://127.0.0.1:");
            return Ok(self.commit_result(CreateShareLinkResponse {
                number: published.link.number,
                address,
                is_public,
            }));
        }
        // The added images open as soon as they are published, so record them first. They can then be revoked even if
        // this call is interrupted.
        for AddedImage { catalog_record, .. } in &added {
            identity.save_catalog_entry(catalog_record)?;
        }
        for image in &removed {
            identity.retire_catalog_entry(*image)?;
        }
        let ledger_images = added.iter().map(|image| image.ledger_image.clone()).collect();
        let result = self.publish(ledger_images, removed).await;
        if result.as_ref().is_err_and(is_rejection) {
            for AddedImage { catalog_record, .. } in &added {
                identity.retire_catalog_entry(catalog_record.image)?;
            }
        }
        Ok(self.commit_result(result?))
    }

    /// Whether the edit has anything to publish.
    fn differs_from(&self, published: &PublishedLink) -> bool {
        let has_new_manifest = published.manifest.as_ref() != Some(&self.manifest);
        let has_new_expiry = self.until != published.link.until;
        has_new_manifest || has_new_expiry
    }

    /// Uploads the manifest and submits the link to the ledger.
    async fn publish(
        &self,
        added: Vec<ShareLinkImage>,
        removed: Vec<ImageId>,
    ) -> Result<CreateShareLinkResponse, SharingError> {
        let session = self.session;
        let signer = session.signer();
        let thumbnail_seed = Some(session.seal_to_self(&self.thumbnail_seed.0[..])?);
        let manifest = ShareLinkManifest { thumbnail_seed, ..self.manifest.clone() };
        let json = serde_json::to_vec(&manifest).expect("manifest should serialize to JSON");
        let sealed_manifest = self.secret.list_key().seal_with_nonce(&json);
        let manifest_blob = session.cluster.upload_blob(signer, sealed_manifest.into()).await?;

        let link = CreateShareLinkRequest {
            id: self.id(),
            until: self.until,
            list: manifest_blob,
            images: added,
            views: self.views.unwrap_or(MAX_VIEWS),
            note: session.seal_note(&self.secret, &manifest)?,
        };
        let previous_list = self.published.as_ref().map(|published| published.manifest_hash);
        let change = ShareLinkChange { previous_list, removed, resets_views: false };
        Ok(self.put(&PutShareLinkRequest { link, change }).await?)
    }

    /// A command that is still running passes a raised fence, and then takes back what the new blocks bar.
    async fn put(&self, request: &PutShareLinkRequest) -> Result<CreateShareLinkResponse, ClientError> {
        let (cluster, signer) = (&self.session.cluster, self.session.signer());
        let mut result = cluster.put_share_link(signer, request, self.fence).await;
        for _ in 1..MAX_FENCED_ATTEMPTS {
            if !result.as_ref().is_err_and(|error| error.problem_code() == Some(ProblemCode::Outdated)) {
                break;
            }
            let fence = cluster.owner_state(signer, None).await?.fence;
            result = cluster.put_share_link(signer, request, Some(fence)).await;
        }
        result
    }

    /// Returns the images that the link has in the ledger, but not after the commit.
    fn removed_images(&self) -> Vec<ImageId> {
        let retained: BTreeSet<ImageId> = self.manifest.images.iter().map(|entry| entry.image).collect();
        let published = self.published.iter().flat_map(|published| published.link.rights.keys());
        published.filter(|image| !retained.contains(image)).copied().collect()
    }

    /// Revokes each removed image with a request of its own. A revocation must not depend on publishing, which uploads
    /// a manifest and can fail for lack of disk space.
    async fn revoke_removed_images(&self) -> Result<(), SharingError> {
        let Some(PublishedLink { link, .. }) = &self.published else { return Ok(()) };
        let revoke = ImageRightsAction::Revoke { user: link.id };
        let size_limits = ImageSizeLimits::default();
        for image in self.removed_images() {
            if link.rights.get(&image).is_some_and(|balance| !balance.is_revoked) {
                self.session.act_by_id(image, revoke, new_request_id(), &size_limits, self.fence).await?;
            }
        }
        Ok(())
    }

    fn commit_result(&self, response: CreateShareLinkResponse) -> CommittedShareLink {
        let url = format!("{}#{}", response.address, self.secret.encode());
        let link = CreatedShareLink { number: response.number, url, is_public: response.is_public };
        CommittedShareLink { link, id: self.id() }
    }
}
