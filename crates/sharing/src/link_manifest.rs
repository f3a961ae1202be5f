//! The formats that a share link's page reads (`http/share_page/link.js`): the manifest, and the blob of each image.
//!
//! ```text
//! blob = encrypt(blob key, header | encrypted image | padding | sharp thumbnail | padding | blurred thumbnail)
//! ```
//!
//! Thumbnails are part of their image's blob. They are therefore deleted with the image, and need no entry in the
//! ledger (the cluster's replicated state).
//!
//! To load a thumbnail, the page downloads only the end of the blob and decrypts it with AES-CTR. Such decryption can
//! start at any AES block, so each thumbnail is padded to start at a block boundary.
//!
//! Inside the blob, each thumbnail is also encrypted and authenticated with a key of its own. These keys derive from a
//! seed that only the owner can read, and the manifest discloses only the keys that the recipient may use. The owner
//! can therefore change which thumbnails are shown without uploading the images again.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use image_cloud_base::identity::BlobKey;
use image_cloud_image::PreviewKind;
use image_cloud_protocol::blobs::FileHash;
use image_cloud_protocol::id::ImageId;
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

const AES_BLOCK_BYTES: usize = 16;

/// The list of images that a share link's page loads. Links from release 0.2.0 lack the optional fields.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ShareLinkManifest {
    #[serde(rename = "from")]
    pub sender: String,
    #[serde(rename = "to")]
    pub recipient: String,
    #[serde(rename = "pictures")]
    pub images: Vec<ManifestImageEntry>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub title: Option<String>,
    /// The kind of thumbnail that images with limited views show.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub preview: Option<PreviewKind>,
    /// The [`ThumbnailSeed`], encrypted so that only the owner can read it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub thumbnail_seed: Option<String>,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ManifestImageEntry {
    pub image: ImageId,
    /// The hash of the image's blob.
    pub file: FileHash,
    /// The base64-encoded blob key.
    pub key: String,
    pub name: String,
    #[serde(rename = "type")]
    pub media_type: String,
    /// Whether views are limited.
    #[serde(rename = "counts")]
    pub is_counted: bool,
    /// The size of the blob, in bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size: Option<u64>,
    /// The width and height, in pixels.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dimensions: Option<(u32, u32)>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub thumbnails: Vec<ManifestThumbnail>,
}

/// The position of an encrypted thumbnail in its image's blob.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ManifestThumbnail {
    kind: PreviewKind,
    offset: usize,
    size: usize,
    /// The base64-encoded key, if the recipient may see this thumbnail.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    key: Option<String>,
}

/// The secret from which the keys of a link's thumbnails derive.
pub(super) struct ThumbnailSeed(pub Zeroizing<[u8; 32]>);

impl ThumbnailSeed {
    fn key(&self, image: ImageId, kind: PreviewKind) -> BlobKey {
        let context = match kind {
            PreviewKind::Blurred => "image-cloud 2026 blurred link thumbnail v1",
            PreviewKind::Sharp => "image-cloud 2026 sharp link thumbnail v1",
        };
        let mut hasher = blake3::Hasher::new_derive_key(context);
        hasher.update(self.0.as_slice());
        hasher.update(&image.0);
        BlobKey(*hasher.finalize().as_bytes())
    }

    /// Encrypts a thumbnail and appends it to the contents of its image's blob.
    pub fn append(&self, blob: &mut Vec<u8>, image: ImageId, kind: PreviewKind, jpeg: &[u8]) -> ManifestThumbnail {
        let offset = blob.len().next_multiple_of(AES_BLOCK_BYTES);
        blob.resize(offset, 0);
        blob.extend(self.key(image, kind).seal_with_nonce(jpeg));
        ManifestThumbnail { kind, offset, size: blob.len() - offset, key: None }
    }
}

impl ShareLinkManifest {
    /// Discloses the key of the one thumbnail that each image may show, and withholds the other keys.
    pub fn disclose_thumbnails(&mut self, seed: &ThumbnailSeed) {
        for entry in &mut self.images {
            // With unlimited views, a sharp thumbnail reveals nothing that the recipient cannot open anyway.
            let has_limited_views = entry.is_counted;
            let allowed_kind = if has_limited_views { self.preview } else { Some(PreviewKind::Sharp) };
            for thumbnail in &mut entry.thumbnails {
                thumbnail.key = if allowed_kind == Some(thumbnail.kind) {
                    let key = seed.key(entry.image, thumbnail.kind);
                    Some(BASE64_STANDARD.encode(key.0))
                } else {
                    None
                };
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thumbnail_starts_at_the_next_aes_block() {
        let seed = ThumbnailSeed(Zeroizing::new([1; 32]));
        let offset =
            |length: usize| seed.append(&mut vec![0; length], ImageId([2; 32]), PreviewKind::Sharp, b"a").offset;
        assert_eq!([16, 17, 47].map(offset), [16, 32, 48]);
    }
}
