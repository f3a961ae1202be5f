//! Share links: browser access to images for recipients without keys. See `protocol/share_links.rs` for what the
//! cluster stores.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use image_cloud_base::config::secrets::random_bytes;
use image_cloud_base::id::{ImageId, UserId};
use image_cloud_base::identity::{BlobKey, HpkeBinding, ShareLinkSecret, open, seal};
use image_cloud_base::protocol::blobs::FileHash;
use image_cloud_base::protocol::rights::{ImageRightsAction, MAX_VIEWS, ViewBalance};
use image_cloud_base::protocol::share_links::{
    CreateShareLinkRequest, MAX_IMAGES_PER_LINK, MAX_LINK_TTL_MS, ShareLinkImage,
};
use image_cloud_base::protocol::user::UnixMillis;
use image_cloud_base::units::format::pluralize;
use image_cloud_image::{ImageFileFormat, ImageSizeLimits, PreviewKind};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::{PreviewMetadata, SealedImageFile, ShareLinkImageCopy, ShareOptions, SharingError, UserSession};
use crate::api::new_request_id;
use crate::keystore::CatalogEntry;

/// The maximum length of a share link's recipient name, in characters.
pub const MAX_NAME_CHARS: usize = 64;

/// Retry policy for fetching a share link's manifest.
const MAX_MANIFEST_ATTEMPTS: u32 = 10;
const MANIFEST_RETRY_DELAY: Duration = Duration::from_millis(200);

/// Options for a new share link.
#[derive(Clone, Debug)]
pub struct ShareLinkOptions {
    /// A free-form recipient name.
    pub name: String,
    /// The view quota per image, or `None` for unlimited views.
    pub views: Option<u64>,
    pub until: UnixMillis,
}

/// An active share link with its owner-only fields decrypted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct DecryptedShareLink {
    pub number: u64,
    /// The recipient name, or `None` if the note was sealed to keys that are not on this machine.
    pub name: Option<String>,
    /// A human-readable summary of the images.
    pub pictures: String,
    /// The full URL, including the secret.
    pub url: Option<String>,
    pub until: UnixMillis,
    /// The remaining views of each image.
    pub rights: BTreeMap<ImageId, ViewBalance>,
    /// When an image was last opened.
    pub opened: Option<UnixMillis>,
    #[serde(skip)]
    pub id: UserId,
}

impl DecryptedShareLink {
    fn secret(&self) -> Result<ShareLinkSecret, SharingError> {
        let secret = self.url.as_ref().and_then(|url| ShareLinkSecret::parse(url.split_once('#')?.1));
        secret.ok_or(SharingError::NoList { number: self.number })
    }
}

/// A newly created share link.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct CreatedShareLink {
    pub number: u64,
    pub url: String,
    /// Whether the URL is reachable from other machines. False if `links.address` is not set.
    pub is_public: bool,
}

/// A share link's private details, replicated on every node but sealed to the owner.
#[derive(Serialize, Deserialize)]
struct ShareLinkSecrets {
    secret: String,
    name: String,
    #[serde(rename = "pictures")]
    description: String,
}

/// The list of images that a share link's page loads.
#[derive(Serialize, Deserialize)]
struct ShareLinkManifest {
    #[serde(rename = "from")]
    sender: String,
    #[serde(rename = "to")]
    recipient: String,
    #[serde(rename = "pictures")]
    images: Vec<ManifestImageEntry>,
}

#[derive(Serialize, Deserialize)]
struct ManifestImageEntry {
    image: ImageId,
    file: FileHash,
    key: String,
    name: String,
    #[serde(rename = "type")]
    media_type: String,
    /// Whether views are limited.
    #[serde(rename = "counts")]
    is_counted: bool,
}

impl ManifestImageEntry {
    /// Erases the name and key. The entry remains because the ledger still lists the image, and release 0.2.0 expects
    /// the two to match.
    fn erase(&mut self) {
        (self.key, self.name, self.media_type) = Default::default();
    }

    fn is_erased(&self) -> bool {
        self.key.is_empty()
    }
}

impl UserSession {
    /// Creates a share link to the given images.
    pub async fn create_share_link(
        &self,
        options: &ShareLinkOptions,
        renditions: &[ShareLinkImageCopy],
        limits: &ImageSizeLimits,
    ) -> Result<CreatedShareLink, SharingError> {
        if !self.about.keeps_pictures {
            return Err(SharingError::KeepsNone);
        }
        if options.until.0 > self.about.now.0.saturating_add(MAX_LINK_TTL_MS) {
            return Err(SharingError::LongLink);
        }
        let manifest = ShareLinkManifest {
            sender: self.identity.name().to_owned(),
            recipient: options.name.clone(),
            images: Vec::new(),
        };
        self.publish_link(&ShareLinkSecret(random_bytes()?), options, manifest, renditions, limits).await
    }

    /// Adds images to an existing share link without changing its URL.
    pub async fn add_to_share_link(
        &self,
        link: &DecryptedShareLink,
        views: Option<u64>,
        renditions: &[ShareLinkImageCopy],
        limits: &ImageSizeLimits,
    ) -> Result<CreatedShareLink, SharingError> {
        let secret = link.secret()?;
        let manifest = self.fetch_manifest(link, &secret).await?;
        let options = ShareLinkOptions { name: manifest.recipient.clone(), views, until: link.until };
        self.publish_link(&secret, &options, manifest, renditions, limits).await
    }

    /// Revokes every image of a share link that is not in `retained`, and retires its catalog entry so that no command
    /// can grant it views again.
    pub async fn revoke_link_images_except(
        &self,
        link: &DecryptedShareLink,
        retained: &BTreeSet<ImageId>,
        limits: &ImageSizeLimits,
    ) -> Result<(), SharingError> {
        for (image, right) in link.rights.iter().filter(|(image, _)| !retained.contains(image)) {
            let record = self.identity.retire_record(*image)?;
            if let Some(file) = record.and_then(|record| SealedImageFile::from_catalog_entry(&record, limits.clone()))
                && !right.is_revoked
            {
                self.act(&file, ImageRightsAction::Revoke { user: link.id }, new_request_id()).await?;
            }
        }
        Ok(())
    }

    /// Erases the name and key of every image that is not in `retained` from a share link's manifest.
    ///
    /// # Errors
    /// Nodes running release 0.2.0 reject the request.
    pub async fn erase_link_images_except(
        &self,
        link: &DecryptedShareLink,
        retained: &BTreeSet<ImageId>,
        limits: &ImageSizeLimits,
    ) -> Result<(), SharingError> {
        if link.rights.keys().all(|image| retained.contains(image)) {
            return Ok(());
        }
        let secret = link.secret()?;
        let mut manifest = self.fetch_manifest(link, &secret).await?;
        let is_stale = |entry: &ManifestImageEntry| !entry.is_erased() && !retained.contains(&entry.image);
        if manifest.images.iter().any(is_stale) {
            manifest.images.iter_mut().filter(|entry| is_stale(entry)).for_each(ManifestImageEntry::erase);
            let options = ShareLinkOptions { name: manifest.recipient.clone(), views: None, until: link.until };
            self.publish_link(&secret, &options, manifest, &[], limits).await?;
        }
        Ok(())
    }

    /// Fetches a share link's current manifest, retrying because a lagging node may serve a stale one.
    async fn fetch_manifest(
        &self,
        link: &DecryptedShareLink,
        secret: &ShareLinkSecret,
    ) -> Result<ShareLinkManifest, SharingError> {
        for _ in 0..MAX_MANIFEST_ATTEMPTS {
            let response = self.cluster.download_blob(self.signer(), link.number, 0).await?;
            let sealed = self.cluster.read_blob(response).await;
            let json = sealed.ok().and_then(|sealed| secret.list_key().open_with_nonce(&sealed));
            let manifest: Option<ShareLinkManifest> = json.and_then(|manifest| serde_json::from_slice(&manifest).ok());
            let is_complete = |manifest: &ShareLinkManifest| {
                link.rights.keys().all(|image| manifest.images.iter().any(|entry| entry.image == *image))
            };
            if let Some(manifest) = manifest.filter(is_complete) {
                return Ok(manifest);
            }
            sleep(MANIFEST_RETRY_DELAY).await;
        }
        Err(SharingError::NoList { number: link.number })
    }

    /// Seals and uploads the images, adds them to the manifest, and commits the share link.
    async fn publish_link(
        &self,
        secret: &ShareLinkSecret,
        options: &ShareLinkOptions,
        mut manifest: ShareLinkManifest,
        renditions: &[ShareLinkImageCopy],
        limits: &ImageSizeLimits,
    ) -> Result<CreatedShareLink, SharingError> {
        let image_count = manifest.images.len() + renditions.len();
        if image_count > MAX_IMAGES_PER_LINK {
            return Err(SharingError::LargeLink { have: image_count });
        }
        let is_existing_link = !manifest.images.is_empty();
        let terms = ShareOptions { expires: Some(options.until), ..ShareOptions::default() };
        let (mut linked_images, mut records) = (Vec::new(), Vec::new());
        for ShareLinkImageCopy { name, bytes, original, .. } in renditions {
            // Nodes can unseal the header, so the name is stored in the manifest instead.
            let (header, data_key) = self.request_header("", bytes, &BTreeMap::new(), &terms, limits).await?;
            let sealed = image_cloud_image::seal::seal_without_cover(bytes, &header, &data_key);
            let key = BlobKey::derive(self.signer().secret(), &FileHash(*blake3::hash(&sealed).as_bytes()));
            let blob = self.cluster.upload_blob(self.signer(), key.seal(sealed).into()).await?;
            manifest.images.push(ManifestImageEntry {
                image: header.image_id(),
                file: blob.hash,
                key: BASE64_STANDARD.encode(key.0),
                name: name.clone(),
                media_type: ImageFileFormat::detect(bytes)
                    .map_or("application/octet-stream", ImageFileFormat::media_type)
                    .to_owned(),
                is_counted: options.views.is_some(),
            });
            let header_base64 = BASE64_STANDARD.encode(header.as_bytes());
            linked_images.push(ShareLinkImage { file: blob, header: header_base64.clone() });
            let (image, name, original) = (header.image_id(), name.clone(), Some(original.clone()));
            let link = Some((secret.id(), options.name.clone()));
            records.push(CatalogEntry { image, name, file: None, header: header_base64, original, link });
        }
        let manifest_json = serde_json::to_vec(&manifest).expect("manifest should serialize to JSON");
        let manifest_blob =
            self.cluster.upload_blob(self.signer(), secret.list_key().seal_with_nonce(&manifest_json).into()).await?;
        let request = CreateShareLinkRequest {
            id: secret.id(),
            until: options.until,
            list: manifest_blob,
            pictures: linked_images,
            views: options.views.unwrap_or(MAX_VIEWS),
            note: self.seal_note(secret, &manifest)?,
        };
        if is_existing_link {
            // If this call is interrupted after the commit, these records still allow the images to be revoked.
            records.iter().try_for_each(|record| self.identity.save_retired_record(record))?;
        }
        let response = self.cluster.create_share_link(self.signer(), new_request_id(), &request).await?;
        // Catalog entries let commands look up images by their original file names.
        for (record, rendition) in records.iter().zip(renditions) {
            self.identity.save_catalog_entry(record)?;
            // Save a preview now, since there is no local sealed file for the gallery to generate one from.
            let preview = PreviewMetadata::default().with_preview(&rendition.bytes, PreviewKind::Sharp, limits);
            self.identity.save_owner_preview(record.image, &preview)?;
        }
        let url = format!("{}#{}", response.address, secret.encode());
        Ok(CreatedShareLink { number: response.number, url, is_public: response.is_public })
    }

    fn seal_note(&self, secret: &ShareLinkSecret, manifest: &ShareLinkManifest) -> Result<String, SharingError> {
        let names: Vec<&str> =
            manifest.images.iter().filter(|entry| !entry.is_erased()).map(|entry| &*entry.name).collect();
        let summary = match &names[..] {
            [] => "no images".to_owned(),
            [only] => (*only).to_owned(),
            [first, others @ ..] => format!("{first} and {}", pluralize(others.len() as u64, "other", "others")),
        };
        let note = ShareLinkSecrets { secret: secret.encode(), name: manifest.recipient.clone(), description: summary };
        let note = serde_json::to_vec(&note).expect("note should serialize to JSON");
        let sealed =
            seal(&note, &self.signer().keys().agreement, &self.note_context()).ok_or(SharingError::NoClusterKey)?;
        Ok(BASE64_STANDARD.encode(sealed))
    }

    fn note_context(&self) -> HpkeBinding {
        HpkeBinding::LinkNote { cluster: self.about.cluster_id, user: self.signer().user }
    }

    /// Returns the user's active share links, oldest first.
    pub async fn share_links(&self) -> Result<Vec<DecryptedShareLink>, SharingError> {
        let response = self.cluster.list_share_links(self.signer()).await?;
        let links = response.links.into_iter().map(|link| {
            let sealed = BASE64_STANDARD.decode(&link.note).unwrap_or_default();
            let note = self.identity.secrets().find_map(|secret| open(&sealed, secret, &self.note_context()));
            let note: Option<ShareLinkSecrets> = note.and_then(|note| serde_json::from_slice(&note).ok());
            let url = note.as_ref().map(|note| format!("{}#{}", response.address, note.secret));
            let (name, summary) = note.map(|note| (note.name, note.description)).unzip();
            let summary = summary.unwrap_or_else(|| pluralize(link.pictures.len() as u64, "image", "images"));
            let (number, until, opened, id) = (link.number, link.until, link.opened, link.id);
            DecryptedShareLink { number, name, pictures: summary, url, until, rights: link.pictures, opened, id }
        });
        Ok(links.collect())
    }
}
