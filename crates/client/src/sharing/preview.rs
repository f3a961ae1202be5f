//! What a reader sees of a picture that is not open: its name, its album, and a small preview if the owner allows one.
//!
//! In the file that the cluster keeps, this lies behind the picture, locked under a key that follows from that of the picture. So whoever
//! may fetch the picture sees it, and no node does. Seeing it costs no view.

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

/// The directories of what is known of pictures, beside a user's keys.
const GLIMPSES: &str = "glimpses";
const OWN_PREVIEWS: &str = "previews";

/// The longest one that is taken from somebody, and the longer side of its preview in pixels. A sharp preview has some 40 KB.
const MOST_BYTES: u64 = 256 << 10;
const MOST_SIDE: u32 = 1_024;

/// How long a node may take to send one.
const PATIENCE: Duration = Duration::from_secs(15);

/// What is seen of a picture that is not open.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Glimpse {
    /// The name of the original.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The name of the album that the picture belongs to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub album: Option<String>,
    /// A small JPEG, in base64.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub preview: Option<String>,
}

impl Glimpse {
    /// The same with a preview of the original. Pictures that are damaged or that this program does not decode have none.
    #[must_use]
    pub fn with_preview(self, original: &[u8], kind: Preview, limits: &Limits) -> Glimpse {
        let made = preview(original, kind, limits).ok().flatten();
        Glimpse { preview: made.map(|jpeg| BASE64_STANDARD.encode(jpeg)), ..self }
    }

    /// What lies behind the picture in the kept file.
    pub(super) fn lock(&self, of_picture: &SecondKey) -> Vec<u8> {
        let text = serde_json::to_vec(self).expect("names are JSON");
        of_picture.beside().lock_one_of_several(&text)
    }

    /// Opens what lies behind the picture in its kept file. What its sender has made too large is left out.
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

/// Where the glimpse begins in the kept file of a picture whose locked file has this size.
pub fn glimpse_begins(picture_bytes: u64) -> u64 {
    picture_bytes + SecondKey::MORE_BYTES
}

impl Identity {
    /// Keeps what is seen of a picture on this machine, locked under the user's key.
    ///
    /// # Errors
    /// The system refuses.
    pub fn keep_glimpse(&self, image: ImageId, glimpse: &Glimpse) -> Result<(), SecretsError> {
        self.keep_seen(GLIMPSES, image, glimpse)
    }

    /// What is seen of a picture, as far as this machine knows.
    pub fn glimpse(&self, image: ImageId) -> Option<Glimpse> {
        self.seen(GLIMPSES, image)
    }

    /// Like [`keep_glimpse`](Self::keep_glimpse), for what only the owner sees.
    ///
    /// # Errors
    /// The system refuses.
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
    /// What may be seen of an offered picture before it is fetched. Its locked file has `picture_bytes`.
    ///
    /// # Errors
    /// No node answers.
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
