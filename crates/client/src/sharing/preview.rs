//! Preview metadata for an unopened image: its name, its album, and a thumbnail if the owner allows one.
//!
//! The metadata follows the image in the blob and is sealed with a key derived from the image's blob key. Any user who
//! can fetch the image can read it, but nodes cannot. Reading it does not spend a view.

use std::fs;
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use image_cloud_base::config::secrets::SecretsError;
use image_cloud_base::id::ImageId;
use image_cloud_base::identity::SecondKey;
use image_cloud_base::protocol::blobs::{FileHash, KeptOffer};
use image_cloud_image::seal::file_name;
use image_cloud_image::{Limits, Preview, preview, probe};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::{LONGEST_NAME, PeopleError, Person};
use crate::keystore::Identity;

/// Subdirectories of the user's key directory that cache preview metadata.
const GLIMPSES: &str = "glimpses";
const OWN_PREVIEWS: &str = "previews";

/// Limits on received metadata: total size, and the thumbnail's longer side in pixels. A sharp thumbnail is about 40
/// KB.
const MOST_BYTES: u64 = 256 << 10;
const MOST_SIDE: u32 = 1_024;

/// Timeout for reading the metadata from a node.
const PATIENCE: Duration = Duration::from_secs(15);

/// The metadata that is visible before an image is opened.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Glimpse {
    /// The original file name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The name of the image's album.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub album: Option<String>,
    /// A base64-encoded JPEG thumbnail.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub preview: Option<String>,
}

impl Glimpse {
    /// Adds a thumbnail of `original`. Corrupt images and unsupported formats get none.
    #[must_use]
    pub fn with_preview(self, original: &[u8], kind: Preview, limits: &Limits) -> Glimpse {
        let made = preview(original, kind, limits).ok().flatten();
        Glimpse { preview: made.map(|jpeg| BASE64_STANDARD.encode(jpeg)), ..self }
    }

    /// Seals the metadata for appending to the blob.
    pub(super) fn lock(&self, of_picture: &SecondKey) -> Vec<u8> {
        let text = serde_json::to_vec(self).expect("names are JSON");
        of_picture.beside().lock_one_of_several(&text)
    }

    /// Unseals the metadata from a blob, truncating or dropping oversized fields.
    pub fn open(locked: &[u8], of_picture: &SecondKey) -> Option<Glimpse> {
        if locked.len() as u64 > MOST_BYTES {
            return None;
        }
        let glimpse: Glimpse = serde_json::from_slice(&of_picture.beside().open_one_of_several(locked)?).ok()?;
        let is_small = |preview: &String| {
            let probed = probe(&BASE64_STANDARD.decode(preview).unwrap_or_default(), &Limits::default());
            probed.is_ok_and(|probed| probed.width.max(probed.height) <= MOST_SIDE)
        };
        let text = |text: Option<String>| text.map(|text| text.chars().take(LONGEST_NAME).collect());
        let Glimpse { name, album, preview } = glimpse;
        Some(Glimpse { name: name.as_deref().map(file_name), album: text(album), preview: preview.filter(is_small) })
    }
}

/// Returns the offset of the metadata in a blob, given the size of the sealed image file.
pub fn glimpse_begins(picture_bytes: u64) -> u64 {
    picture_bytes + SecondKey::MORE_BYTES
}

impl Identity {
    /// Caches an image's preview metadata on disk, sealed with the user's key.
    pub fn keep_glimpse(&self, image: ImageId, glimpse: &Glimpse) -> Result<(), SecretsError> {
        self.keep_seen(GLIMPSES, image, glimpse)
    }

    /// Returns an image's cached preview metadata.
    pub fn glimpse(&self, image: ImageId) -> Option<Glimpse> {
        self.seen(GLIMPSES, image)
    }

    /// Like [`keep_glimpse`](Self::keep_glimpse), for the preview that only the owner sees.
    pub fn keep_own_preview(&self, image: ImageId, glimpse: &Glimpse) -> Result<(), SecretsError> {
        self.keep_seen(OWN_PREVIEWS, image, glimpse)
    }

    pub fn own_preview(&self, image: ImageId) -> Option<Glimpse> {
        self.seen(OWN_PREVIEWS, image)
    }

    fn keep_seen(&self, directory: &str, image: ImageId, glimpse: &Glimpse) -> Result<(), SecretsError> {
        let locked = glimpse.lock(&SecondKey::of(self.signer().secret(), &FileHash(image.0)));
        self.directory.child(directory)?.write(&image.to_string(), &BASE64_STANDARD.encode(locked))
    }

    fn seen(&self, directory: &str, image: ImageId) -> Option<Glimpse> {
        let text = fs::read_to_string(self.directory.path(directory).join(image.to_string())).ok()?;
        let locked = BASE64_STANDARD.decode(text.trim()).ok()?;
        self.secrets().find_map(|secret| Glimpse::open(&locked, &SecondKey::of(secret, &FileHash(image.0))))
    }
}

impl Person {
    /// Returns an offered image's preview metadata without downloading the image. `picture_bytes` is the size of the
    /// sealed file.
    ///
    /// # Errors
    /// Fails if no node is reachable.
    pub async fn glimpse(
        &self,
        letter: u64,
        image: ImageId,
        picture_bytes: u64,
        kept: &KeptOffer,
    ) -> Result<Option<Glimpse>, PeopleError> {
        let from = glimpse_begins(picture_bytes);
        let is_some = (1..=MOST_BYTES).contains(&kept.file.bytes.saturating_sub(from));
        let known = self.identity.glimpse(image);
        if known.is_some() || !is_some {
            return Ok(known);
        }
        let Some(key) = self.second_key(image, kept) else { return Ok(None) };
        let answer = self.cluster.kept(self.signer(), letter, from).await?;
        if answer.content_length().is_none_or(|bytes| bytes > MOST_BYTES) {
            return Ok(None);
        }
        let Ok(Ok(locked)) = timeout(PATIENCE, answer.bytes()).await else { return Ok(None) };
        let glimpse = Glimpse::open(&locked, &key);
        if let Some(glimpse) = &glimpse {
            self.identity.keep_glimpse(image, glimpse)?;
        }
        Ok(glimpse)
    }
}
