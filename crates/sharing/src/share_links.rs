//! Share links: browser access to images for recipients without keys. See `protocol/src/share_links.rs` for what the
//! cluster stores, and `link_editor.rs` for how a link is published.
//!
//! With each link, the cluster stores a note that is sealed (encrypted) to the owner's keys. The note holds the link's
//! secret and recipient name, so that only the owner can list them.

use std::collections::BTreeMap;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use image_cloud_base::identity::{HpkeBinding, ShareLinkSecret, open, seal};
use image_cloud_image::ImageSizeLimits;
use image_cloud_protocol::id::{ImageId, UserId};
use image_cloud_protocol::rights::{MAX_VIEWS, ViewBalance};
use image_cloud_protocol::units::format::pluralize;
use image_cloud_protocol::user::UnixMillis;
use serde::{Deserialize, Serialize};

use super::link_manifest::ShareLinkManifest;
use super::{ShareLinkEditor, ShareLinkImageCopy, SharingError, UserSession};

/// The maximum length of a share link's recipient name, in characters.
pub(crate) const MAX_NAME_CHARS: usize = 64;

/// Options for a new share link.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ShareLinkOptions {
    /// A free-form recipient name.
    pub name: String,
    /// The view quota per image, or `None` for unlimited views.
    pub views: Option<u64>,
    pub until: UnixMillis,
}

impl ShareLinkOptions {
    /// Returns the options of a link for the recipient `name`, with `views` of each image, or unlimited views.
    pub fn new(name: impl Into<String>, views: Option<u64>, until: UnixMillis) -> ShareLinkOptions {
        ShareLinkOptions { name: name.into(), views, until }
    }
}

/// An active share link with its owner-only fields decrypted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct DecryptedShareLink {
    pub number: u64,
    /// The recipient name, or `None` if the note was sealed to keys that are not on this machine.
    pub name: Option<String>,
    /// A human-readable summary of the images.
    #[serde(rename = "pictures")]
    pub images: String,
    /// The full URL, including the secret.
    pub url: Option<String>,
    pub until: UnixMillis,
    /// The remaining views of each image.
    pub rights: BTreeMap<ImageId, ViewBalance>,
    /// When an image was last opened.
    pub opened: Option<UnixMillis>,
    /// The cluster counts a link's views as it does a user's, so the link has a user ID.
    #[serde(skip)]
    pub id: UserId,
}

impl DecryptedShareLink {
    /// Whether an entry of [`rights`](Self::rights) stands for unlimited views. An unlimited link starts with
    /// [`MAX_VIEWS`] views and counts down like any other, so every balance above half of that is taken as unlimited.
    pub fn is_unlimited(right: &ViewBalance) -> bool {
        right.left > MAX_VIEWS / 2
    }

    /// Extracts the link's secret from the fragment of its URL. Without the secret, the link's image list cannot be
    /// decrypted, which is what the error reports.
    pub(super) fn secret(&self) -> Result<ShareLinkSecret, SharingError> {
        let url_parts = self.url.as_ref().and_then(|url| url.split_once('#'));
        let secret = url_parts.and_then(|(_address, fragment)| ShareLinkSecret::parse(fragment));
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

/// A share link's note: its private details, replicated on every node but sealed to the owner.
#[derive(Serialize, Deserialize)]
struct ShareLinkNote {
    secret: String,
    name: String,
    #[serde(rename = "pictures")]
    description: String,
}

impl UserSession {
    /// Creates a share link to the given images. [`new_share_link`](Self::new_share_link) does so without holding all
    /// images in memory.
    pub async fn create_share_link(
        &self,
        options: &ShareLinkOptions,
        copies: &[ShareLinkImageCopy],
        limits: &ImageSizeLimits,
    ) -> Result<CreatedShareLink, SharingError> {
        let editor = self.new_share_link(options).await?;
        add_and_commit(editor, copies, limits).await
    }

    /// Adds images to an existing share link without changing its URL.
    pub async fn add_to_share_link(
        &self,
        link: &DecryptedShareLink,
        views: Option<u64>,
        copies: &[ShareLinkImageCopy],
        limits: &ImageSizeLimits,
    ) -> Result<CreatedShareLink, SharingError> {
        let editor = self.edit_share_link(link, views).await?;
        add_and_commit(editor, copies, limits).await
    }

    /// Builds a link's note, and seals it to the user's own keys.
    pub(super) fn seal_note(
        &self,
        secret: &ShareLinkSecret,
        manifest: &ShareLinkManifest,
    ) -> Result<String, SharingError> {
        let names: Vec<&str> = manifest.images.iter().map(|entry| entry.name.as_str()).collect();
        let description = match &names[..] {
            [] => "no images".to_owned(),
            [only] => (*only).to_owned(),
            [first, others @ ..] => format!("{first} and {}", pluralize(others.len() as u64, "other", "others")),
        };
        let note = ShareLinkNote { secret: secret.encode(), name: manifest.recipient.clone(), description };
        self.seal_to_self(&serde_json::to_vec(&note).expect("note should serialize to JSON"))
    }

    /// Seals data about a share link to the user's own keys, and encodes it as base64.
    pub(super) fn seal_to_self(&self, plaintext: &[u8]) -> Result<String, SharingError> {
        let own_public_key = self.signer().keys().agreement;
        // Sealing fails only for an invalid public key. There is no error for an invalid user key, so this reports the
        // one for an invalid cluster key.
        let sealed = seal(plaintext, &own_public_key, &self.note_context()).ok_or(SharingError::NoClusterKey)?;
        Ok(BASE64_STANDARD.encode(sealed))
    }

    /// Reverses [`seal_to_self`](Self::seal_to_self), with any of the user's keys on this machine.
    pub(super) fn open_sealed_to_self(&self, sealed: &str) -> Option<Vec<u8>> {
        let sealed = BASE64_STANDARD.decode(sealed).ok()?;
        self.identity.secrets().find_map(|private_keys| open(&sealed, private_keys, &self.note_context()))
    }

    /// Returns `None` if the note is invalid, or was sealed to keys that are not on this machine.
    fn open_note(&self, sealed: &str) -> Option<ShareLinkNote> {
        let json = self.open_sealed_to_self(sealed)?;
        serde_json::from_slice(&json).ok()
    }

    fn note_context(&self) -> HpkeBinding {
        HpkeBinding::LinkNote { cluster: self.about.cluster_id, user: self.signer().user }
    }

    /// Returns the user's active share links. A cluster that does not store images has none.
    pub(crate) async fn share_links_if_supported(&self) -> Result<Vec<DecryptedShareLink>, SharingError> {
        if self.about.stores_images { self.share_links().await } else { Ok(Vec::new()) }
    }

    /// Returns the user's active share links, oldest first.
    pub async fn share_links(&self) -> Result<Vec<DecryptedShareLink>, SharingError> {
        let response = self.cluster.list_share_links(self.signer()).await?;
        let mut links = Vec::new();
        for link in response.links {
            let views_by_image = link.images;
            let fallback_description = pluralize(views_by_image.len() as u64, "image", "images");
            // Start with what is known without the note.
            let mut decrypted = DecryptedShareLink {
                number: link.number,
                name: None,
                images: fallback_description,
                url: None,
                until: link.until,
                rights: views_by_image,
                opened: link.opened,
                id: link.id,
            };
            if let Some(note) = self.open_note(&link.note) {
                decrypted.url = Some(format!("{}#{}", response.address, note.secret));
                decrypted.name = Some(note.name);
                decrypted.images = note.description;
            }
            links.push(decrypted);
        }
        Ok(links)
    }
}

async fn add_and_commit(
    editor: ShareLinkEditor<'_>,
    copies: &[ShareLinkImageCopy],
    limits: &ImageSizeLimits,
) -> Result<CreatedShareLink, SharingError> {
    editor.check_room(copies.len())?;
    for copy in copies {
        editor.add(copy, limits).await?;
    }
    Ok(editor.commit().await?.link)
}
