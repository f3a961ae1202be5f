//! An album and the bookkeeping that lets an edit continue after an interruption or a restore.

use std::collections::{BTreeMap, BTreeSet};

use image_cloud_base::id::{ImageId, UserId};
use image_cloud_base::protocol::user::UnixMillis;
use serde::{Deserialize, Serialize};

use super::permission::Allowance;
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
    pub pending_offers: BTreeSet<Access>,
    /// What was removed. A restore can give it access again, and a repeated edit can name it again.
    pub former_images: BTreeSet<ImageId>,
    pub former_recipients: BTreeSet<String>,
    pub former_links: BTreeSet<UserId>,
    /// The folded names and the numbers of the removed links.
    pub former_link_names: BTreeSet<String>,
    /// The links that expired or were withdrawn, by folded name. A new link with that name inherits the revocations.
    pub ended_links: BTreeMap<String, LinkState>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkState {
    /// The folded name. Empty until this release edits the album.
    #[serde(default)]
    pub name: String,
    /// The views of images that are added, or `None` for unlimited views.
    pub views: Option<u64>,
    /// Maps album images to the link's own copies of them. The link must not open any other image.
    pub copies: BTreeMap<ImageId, ImageId>,
    #[serde(default)]
    pub until: Option<UnixMillis>,
    /// What the next copy of an album image allows, if that is not `views`.
    #[serde(default)]
    pub allowances: BTreeMap<ImageId, Allowance>,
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

    /// Drops the removed images and recipients, and returns whether there were any. Call this once their views are
    /// revoked.
    pub fn finish_removals(&mut self) -> bool {
        let AlbumRecord { album, state } = self;
        let has_removals = !(state.removed_images.is_empty() && state.removed_recipients.is_empty());
        album.pictures.retain(|image| !state.removed_images.contains(image));
        album.readers.retain(|recipient, _| !state.removed_recipients.contains(recipient));
        state.former_images.append(&mut state.removed_images);
        state.former_recipients.append(&mut state.removed_recipients);
        has_removals
    }

    /// Lists a committed link in [`Album::links`].
    pub fn list_link(&mut self, number: u64, id: UserId) {
        if let Some(LinkState { views, copies, .. }) = self.state.links.get(&id) {
            self.album.links.insert(number, AlbumLink { views: *views, pictures: copies.keys().copied().collect() });
        }
    }
}
