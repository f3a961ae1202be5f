//! An album and the bookkeeping that lets an edit continue after an interruption.

use std::collections::{BTreeMap, BTreeSet};

use image_cloud_base::id::{ImageId, UserId};
use serde::{Deserialize, Serialize};

use super::{Album, AlbumLink};

/// A recipient's name and an image.
pub type Access = (String, ImageId);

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
    /// Grants to recipients who had no views left, with their `granted` counter at that time. If the counter has changed,
    /// the grant was applied, and repeating it would restore spent views.
    pub pending_grants: BTreeMap<String, BTreeMap<ImageId, u64>>,
    pub pending_offers: BTreeSet<Access>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkState {
    /// The views of images that are added, or `None` for unlimited views.
    pub views: Option<u64>,
    /// Maps album images to the link's own copies of them. The link must not open any other image.
    pub copies: BTreeMap<ImageId, ImageId>,
}

impl AlbumRecord {
    /// Whether the album may have granted views of the image to the recipient.
    pub fn covers(&self, (recipient, image): &Access) -> bool {
        self.album.readers.contains_key(recipient) && self.album.pictures.contains(image)
    }

    /// Whether the album shares the image with the recipient, and neither is being removed.
    pub fn shares(&self, access: &Access) -> bool {
        self.covers(access)
            && !self.state.removed_recipients.contains(&access.0)
            && !self.state.removed_images.contains(&access.1)
    }

    /// Returns the images that are not being removed.
    pub fn images(&self) -> impl Iterator<Item = ImageId> {
        self.album.pictures.difference(&self.state.removed_images).copied()
    }

    /// Drops the removed images and recipients. Call this once their views are revoked.
    pub fn finish_removals(&mut self) {
        let AlbumState { removed_images, removed_recipients, .. } = &mut self.state;
        self.album.pictures.retain(|image| !removed_images.contains(image));
        self.album.readers.retain(|recipient, _| !removed_recipients.contains(recipient));
        removed_images.clear();
        removed_recipients.clear();
    }

    pub fn finish_grant(&mut self, (recipient, image): &Access) {
        if let Some(images) = self.state.pending_grants.get_mut(recipient) {
            images.remove(image);
        }
    }

    /// Lists a committed link in [`Album::links`].
    pub fn list_link(&mut self, number: u64, id: UserId) {
        if let Some(LinkState { views, copies }) = self.state.links.get(&id) {
            self.album.links.insert(number, AlbumLink { views: *views, pictures: copies.keys().copied().collect() });
        }
    }
}
