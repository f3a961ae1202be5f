//! Preview metadata for an unopened image: its name, its album, and a thumbnail if the owner allows one.
//!
//! The cluster stores an offered image as an encrypted *blob*. The metadata follows the image in that blob, and is
//! sealed (encrypted) with a key derived from the blob's key. Any user who can fetch the image can read the metadata,
//! but nodes cannot. Reading the metadata does not spend a view.

use std::collections::BTreeSet;
use std::fs;
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use image_cloud_base::config::secrets::SecretsError;
use image_cloud_base::identity::BlobKey;
use image_cloud_client::keystore::UserIdentity;
use image_cloud_image::seal::sanitize_name;
use image_cloud_image::{ImageSizeLimits, PreviewKind, probe};
use image_cloud_protocol::blobs::{FileHash, OfferBlob};
use image_cloud_protocol::id::ImageId;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::photo_decoder::{DecodedPhoto, decode_photo};
use super::{MAX_NAME_CHARS, SharingError, UserSession, heif_converter};

/// The subdirectory of the user's key directory that caches the previews that recipients see.
const RECIPIENT_PREVIEWS_DIRECTORY: &str = "glimpses";
/// The subdirectory that caches the previews that only the owner sees.
const OWNER_PREVIEWS_DIRECTORY: &str = "previews";

/// The size limit for received metadata. A sharp thumbnail is about 40 KB.
const MAX_METADATA_BYTES: u64 = 256 << 10;
/// The limit for the longer side of a received thumbnail, in pixels.
const MAX_THUMBNAIL_DIMENSION: u32 = 1_024;

/// Timeout for reading the metadata from a node.
const FETCH_TIMEOUT: Duration = Duration::from_secs(15);

/// The metadata that is visible before an image is opened.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PreviewMetadata {
    /// The original file name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The name of the image's album.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub album: Option<String>,
    /// In a recipient's cache, the albums of the image's earlier offers.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub earlier_albums: BTreeSet<String>,
    /// A base64-encoded JPEG thumbnail.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub preview: Option<String>,
}

impl PreviewMetadata {
    /// Adds a thumbnail of `original`, without EXIF data. Corrupt images and unsupported formats get none.
    ///
    /// Blocks while decoding, and runs an installed converter for HEIC and AVIF files.
    #[must_use]
    pub fn with_preview(self, original: &[u8], kind: PreviewKind, limits: &ImageSizeLimits) -> PreviewMetadata {
        let decoded = decode_photo(original, limits, heif_converter::convert).ok();
        let image = decoded.as_ref().and_then(DecodedPhoto::image);
        let thumbnail = image.map(|image| image.preview(kind));
        self.with_thumbnail(thumbnail)
    }

    /// Adds an existing JPEG thumbnail.
    #[must_use]
    pub(crate) fn with_thumbnail(self, jpeg: Option<impl AsRef<[u8]>>) -> PreviewMetadata {
        PreviewMetadata { preview: jpeg.map(|jpeg| BASE64_STANDARD.encode(jpeg)), ..self }
    }

    pub fn albums(&self) -> BTreeSet<String> {
        self.earlier_albums.iter().chain(&self.album).cloned().collect()
    }

    /// Seals the metadata for appending to the blob.
    pub(super) fn seal(&self, blob_key: &BlobKey) -> Vec<u8> {
        let json = serde_json::to_vec(self).expect("preview metadata should serialize to JSON");
        blob_key.metadata_key().seal_with_nonce(&json)
    }

    /// Unseals the metadata from a blob, truncating or dropping oversized fields.
    pub fn open(sealed: &[u8], blob_key: &BlobKey) -> Option<PreviewMetadata> {
        if sealed.len() as u64 > MAX_METADATA_BYTES {
            return None;
        }
        let json = blob_key.metadata_key().open_with_nonce(sealed)?;
        let PreviewMetadata { name, album, earlier_albums, preview } = serde_json::from_slice(&json).ok()?;
        Some(PreviewMetadata {
            name: name.as_deref().map(sanitize_name),
            album: album.map(|album| album.chars().take(MAX_NAME_CHARS).collect()),
            earlier_albums,
            preview: preview.filter(|thumbnail| is_acceptable_thumbnail(thumbnail)),
        })
    }
}

/// Whether `base64` encodes an image within [`MAX_THUMBNAIL_DIMENSION`].
fn is_acceptable_thumbnail(base64: &str) -> bool {
    let bytes = BASE64_STANDARD.decode(base64).unwrap_or_default();
    let Ok(info) = probe(&bytes, &ImageSizeLimits::default()) else { return false };
    info.width.max(info.height) <= MAX_THUMBNAIL_DIMENSION
}

/// Returns the offset of the metadata in a blob, given the size of the sealed image file. The blob starts with
/// that file, encrypted again with the blob key, which adds an authentication tag.
pub(crate) fn metadata_offset(sealed_size: u64) -> u64 {
    sealed_size + BlobKey::TAG_BYTES
}

/// The previews in a user's key directory.
pub struct PreviewCache<'a>(pub &'a UserIdentity);

impl PreviewCache<'_> {
    /// Caches an image's preview metadata on disk, sealed with the user's key.
    pub fn save_preview_metadata(&self, image: ImageId, metadata: &PreviewMetadata) -> Result<(), SecretsError> {
        self.write_metadata(RECIPIENT_PREVIEWS_DIRECTORY, image, metadata)
    }

    /// Caches the metadata of an offer. An image that is offered again keeps its albums, and its preview unless there is a
    /// new one.
    pub(crate) fn save_offered_metadata(&self, image: ImageId, offered: &PreviewMetadata) -> Result<(), SecretsError> {
        let cached = self.preview_metadata(image).unwrap_or_default();
        let earlier_albums = cached.albums();
        let preview = offered.preview.clone().or(cached.preview);
        self.save_preview_metadata(image, &PreviewMetadata { earlier_albums, preview, ..offered.clone() })
    }

    /// Returns an image's cached preview metadata.
    pub fn preview_metadata(&self, image: ImageId) -> Option<PreviewMetadata> {
        self.read_metadata(RECIPIENT_PREVIEWS_DIRECTORY, image)
    }

    /// Like [`save_preview_metadata`](Self::save_preview_metadata), for the preview that only the owner sees.
    pub fn save_owner_preview(&self, image: ImageId, metadata: &PreviewMetadata) -> Result<(), SecretsError> {
        self.write_metadata(OWNER_PREVIEWS_DIRECTORY, image, metadata)
    }

    pub fn owner_preview(&self, image: ImageId) -> Option<PreviewMetadata> {
        self.read_metadata(OWNER_PREVIEWS_DIRECTORY, image)
    }

    fn write_metadata(&self, directory: &str, image: ImageId, metadata: &PreviewMetadata) -> Result<(), SecretsError> {
        // Each image gets its own key. The image's ID stands in for the file hash from which a key is usually derived.
        let key = BlobKey::derive(self.0.signer().secret(), &FileHash(image.0));
        let sealed = metadata.seal(&key);
        self.0.directory.child(directory)?.write(&image.to_string(), &BASE64_STANDARD.encode(sealed))
    }

    fn read_metadata(&self, directory: &str, image: ImageId) -> Option<PreviewMetadata> {
        let path = self.0.directory.path(directory).join(image.to_string());
        let text = fs::read_to_string(path).ok()?;
        let sealed = BASE64_STANDARD.decode(text.trim()).ok()?;
        // The user may have rotated their keys since the file was written, so try each of them.
        let mut keys = self.0.secrets().map(|secret| BlobKey::derive(secret, &FileHash(image.0)));
        keys.find_map(|key| PreviewMetadata::open(&sealed, &key))
    }
}

impl UserSession {
    /// Returns an offered image's preview metadata without downloading the image. `sealed_size` is the size of
    /// the offered file.
    ///
    /// # Errors
    /// Fails if no node is reachable.
    pub async fn fetch_preview_metadata(
        &self,
        item_number: u64,
        image: ImageId,
        sealed_size: u64,
        blob: &OfferBlob,
    ) -> Result<Option<PreviewMetadata>, SharingError> {
        if let Some(cached) = self.previews().preview_metadata(image) {
            return Ok(Some(cached));
        }
        self.download_preview_metadata(item_number, image, sealed_size, blob).await
    }

    /// Like [`fetch_preview_metadata`](Self::fetch_preview_metadata), even if an earlier offer's metadata is cached.
    pub(crate) async fn download_preview_metadata(
        &self,
        item_number: u64,
        image: ImageId,
        sealed_size: u64,
        blob: &OfferBlob,
    ) -> Result<Option<PreviewMetadata>, SharingError> {
        let offset = metadata_offset(sealed_size);
        let metadata_size = blob.file.bytes.saturating_sub(offset);
        if metadata_size == 0 || metadata_size > MAX_METADATA_BYTES {
            return Ok(None);
        }

        let Some(key) = self.unseal_blob_key(image, blob) else { return Ok(None) };
        let response = self.cluster.download_blob(self.signer(), item_number, offset).await?;
        if response.content_length().is_none_or(|bytes| bytes > MAX_METADATA_BYTES) {
            return Ok(None);
        }
        // The preview is optional, so a slow or failed read is not an error.
        let Ok(read_result) = timeout(FETCH_TIMEOUT, self.cluster.read_blob(response)).await else { return Ok(None) };
        let Ok(sealed) = read_result else { return Ok(None) };
        let metadata = PreviewMetadata::open(&sealed, &key);
        if let Some(metadata) = &metadata {
            self.previews().save_offered_metadata(image, metadata)?;
        }
        Ok(metadata)
    }
}

#[cfg(test)]
mod tests {
    use image_cloud_client::keystore::KeyStore;
    use image_cloud_protocol::id::ClusterId;

    use super::*;

    fn named(name: &str) -> PreviewMetadata {
        PreviewMetadata { name: Some(name.to_owned()), album: Some("Trip".to_owned()), ..PreviewMetadata::default() }
    }

    #[test]
    fn cached_previews_stay_separate_through_deletion_and_key_rotation() {
        let directory = tempfile::tempdir().unwrap();
        let store = KeyStore::open(&directory.path().join("keys")).unwrap();
        let cluster = ClusterId([9; 32]);
        let mut alice = store.prepare(cluster, "alice", None, &|_| unreachable!()).unwrap();
        alice.finish_registration(alice.user()).unwrap();
        let (cat, dog) = (ImageId([1; 32]), ImageId([2; 32]));
        PreviewCache(&alice).save_preview_metadata(cat, &named("blurred.jpg")).unwrap();
        PreviewCache(&alice).save_owner_preview(cat, &named("sharp.jpg")).unwrap();
        assert_eq!(PreviewCache(&alice).preview_metadata(cat), Some(named("blurred.jpg")));

        fs::remove_dir_all(alice.directory.path(RECIPIENT_PREVIEWS_DIRECTORY)).unwrap();
        PreviewCache(&alice).save_preview_metadata(dog, &named("dog.jpg")).unwrap();
        alice.prepare_rotation().unwrap();
        alice.finish_rotation().unwrap();
        let alice = store.load(cluster, "alice", &|_| unreachable!()).unwrap();
        assert_eq!(
            [cat, dog].map(|image| PreviewCache(&alice).preview_metadata(image)),
            [None, Some(named("dog.jpg"))]
        );
        assert_eq!([cat, dog].map(|image| PreviewCache(&alice).owner_preview(image)), [Some(named("sharp.jpg")), None]);
    }

    #[test]
    fn long_album_name_is_truncated_and_invalid_thumbnail_is_dropped() {
        let key = BlobKey([3; 32]);
        let in_album = |length| PreviewMetadata { album: Some("é".repeat(length)), ..named("cat.jpg") };
        let sealed = in_album(65).with_thumbnail(Some("text")).seal(&key);
        assert_eq!(PreviewMetadata::open(&sealed, &key), Some(in_album(64)));
    }
}
