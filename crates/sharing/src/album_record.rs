//! An album and the bookkeeping that lets an edit continue after an interruption, or after the cluster was restored
//! from a backup.
//!
//! Link names are stored *folded*: in lowercase and in one Unicode normalization (`names.rs`).
//!
//! In an [`Album`], `readers` are the recipients. The cluster treats a share link like a
//! user, so a link's ID is a [`UserId`].

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use image_cloud_image::PreviewKind;
use image_cloud_protocol::id::{ImageId, UserId};
use image_cloud_protocol::user::UnixMillis;
use serde::{Deserialize, Serialize};

use super::allowance::Allowance;

/// A named set of images.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Album {
    pub name: String,
    #[serde(rename = "pictures")]
    pub images: BTreeSet<ImageId>,
    /// The recipients and their view quota per image.
    pub readers: BTreeMap<String, u64>,
    /// The album's share links, by number.
    pub links: BTreeMap<u64, AlbumLink>,
    /// The kind of preview that recipients see before opening an image.
    #[serde(default)]
    pub preview: Option<PreviewKind>,
    /// Whether users get the photos' locations.
    #[serde(default)]
    pub keep_location: bool,
}

/// A share link to an album.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AlbumLink {
    /// The view quota per image, or `None` for unlimited views.
    pub(crate) views: Option<u64>,
    /// The images added to the link so far.
    #[serde(rename = "pictures")]
    pub(crate) images: BTreeSet<ImageId>,
}

/// A recipient's name and an image.
pub type Access = (String, ImageId);

/// The file from which an image was added. The parts are text, because JSON cannot hold every path.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct OriginalName {
    pub directory: String,
    pub file_name: String,
}

impl OriginalName {
    pub fn path(&self) -> PathBuf {
        Path::new(&self.directory).join(&self.file_name)
    }
}

/// The names of each image. An image has several if the album skipped duplicates of it.
pub type NamesByImage = BTreeMap<ImageId, BTreeSet<OriginalName>>;

/// The contents of an album's file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AlbumRecord {
    pub album: Album,
    pub state: AlbumState,
}

/// Stored in the album file's `state` field. Release 0.2.0 ignores that field, and drops it when it edits the album.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AlbumState {
    /// The album's links by ID. A link is recorded before it is committed.
    pub links: BTreeMap<UserId, LinkState>,
    /// Images and recipients that are being removed. They stay in the album until their views are revoked.
    pub removed_images: BTreeSet<ImageId>,
    pub removed_recipients: BTreeSet<String>,
    /// The offers that an earlier release has yet to send.
    pub pending_offers: BTreeSet<Access>,
    /// The images, recipients and links that were removed. They are remembered because a restore can undo their
    /// revocation, and because a repeated edit may ask to remove them again.
    pub former_images: BTreeSet<ImageId>,
    pub former_recipients: BTreeSet<String>,
    pub former_links: BTreeSet<UserId>,
    /// The folded names and the numbers of the removed links.
    pub former_link_names: BTreeSet<String>,
    /// The links that expired or were withdrawn, by folded name. A new link with that name keeps the number.
    pub ended_links: BTreeMap<String, LinkState>,
    /// The links that wait for their first image, by folded name, because all images were withheld and no link can
    /// start empty. Their `name` is not folded.
    pub waiting_links: BTreeMap<String, LinkState>,
    /// The paths that earlier releases recorded. The owner's log adopts them.
    pub names: NamesByImage,
}

/// What the owner intends one of the album's share links to allow.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkState {
    /// The folded name. It is empty in a file from an older release, until the album's next edit.
    #[serde(default)]
    pub name: String,
    /// The number of views that the link gives of each new image, or `None` for unlimited views.
    pub views: Option<u64>,
    /// Maps album images to the link's own copies of them. The link must not open any other image.
    pub copies: BTreeMap<ImageId, ImageId>,
    /// When the link should expire.
    #[serde(default)]
    pub until: Option<UnixMillis>,
    /// The views that remain for the next copy of an image. Earlier releases also recorded revocations here.
    #[serde(default)]
    pub allowances: BTreeMap<ImageId, Allowance>,
    /// The views that were used on the earlier copies of each image.
    #[serde(default)]
    pub used: BTreeMap<ImageId, u64>,
}

impl AlbumRecord {
    /// Whether the album may have granted views of the image to the recipient.
    pub fn covers(&self, (recipient, image): &Access) -> bool {
        self.album.readers.contains_key(recipient) && self.album.images.contains(image)
    }

    /// Whether the album shares the image with the recipient, and neither is being removed.
    pub fn shares(&self, access: &Access) -> bool {
        let (recipient, image) = access;
        self.covers(access)
            && !self.state.removed_recipients.contains(recipient)
            && !self.state.removed_images.contains(image)
    }

    /// Returns the recipients that are not being removed, with their views per image.
    pub fn recipients(&self) -> impl Iterator<Item = (&String, u64)> {
        let staying = self.album.readers.iter().filter(|(name, _)| !self.state.removed_recipients.contains(*name));
        staying.map(|(name, views)| (name, *views))
    }

    /// Returns the images that are not being removed.
    pub fn images(&self) -> impl Iterator<Item = ImageId> {
        self.album.images.difference(&self.state.removed_images).copied()
    }

    pub fn has_image(&self, image: ImageId) -> bool {
        self.album.images.contains(&image) && !self.state.removed_images.contains(&image)
    }

    /// If `image` is a link's copy of an album image, returns that album image.
    pub fn original_of_copy(&self, image: ImageId) -> Option<ImageId> {
        let mut copies = self.state.links.values().flat_map(|link| &link.copies);
        let (original, _) = copies.find(|(_, copy)| **copy == image)?;
        Some(*original)
    }

    /// Drops the removed images and recipients, and returns whether there were any. Call this once their views are
    /// revoked.
    pub fn finish_removals(&mut self) -> bool {
        let AlbumRecord { album, state } = self;
        let has_removals = !state.removed_images.is_empty() || !state.removed_recipients.is_empty();
        album.images.retain(|image| !state.removed_images.contains(image));
        album.readers.retain(|recipient, _| !state.removed_recipients.contains(recipient));
        state.names.retain(|image, _| album.images.contains(image));
        state.former_images.append(&mut state.removed_images);
        state.former_recipients.append(&mut state.removed_recipients);
        has_removals
    }

    /// Lists a committed link in [`Album::links`].
    pub fn list_link(&mut self, number: u64, id: UserId) {
        if let Some(LinkState { views, copies, .. }) = self.state.links.get(&id) {
            self.album.links.insert(number, AlbumLink { views: *views, images: copies.keys().copied().collect() });
        }
    }
}
