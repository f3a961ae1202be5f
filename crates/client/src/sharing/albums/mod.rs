//! Albums: named sets of an owner's images that are shared with the same recipients.
//!
//! An album is a file on its owner's machine. The cluster tracks rights and share links per image and has no notion of
//! albums. Recipients get the album name with each image (`preview.rs`).
//!
//! The record (`record.rs`, `store.rs`) is the owner's intent, and the ledger is the fact. An edit (`edit.rs`) reads both
//! (`observe.rs`), plans the difference (`plan.rs`, which is pure), revokes access (`revoke.rs`) and only then
//! encrypts (`add.rs`) and shares (`deliver.rs`).

mod add;
mod deliver;
mod differences;
mod edit;
mod observe;
mod permission;
mod plan;
mod record;
mod revoke;
mod selector;
mod store;

use std::collections::{BTreeMap, BTreeSet};

use image_cloud_base::id::ImageId;
use image_cloud_image::PreviewKind;
use serde::{Deserialize, Serialize};

pub use self::differences::AlbumStatus;
pub use self::edit::AlbumEdit;

/// A named set of images.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Album {
    pub name: String,
    pub pictures: BTreeSet<ImageId>,
    /// The recipients and their view quota per image.
    pub readers: BTreeMap<String, u64>,
    /// The album's share links, by number.
    pub links: BTreeMap<u64, AlbumLink>,
    /// The kind of preview that recipients see before opening an image.
    #[serde(default)]
    pub preview: Option<PreviewKind>,
}

/// A share link to an album.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AlbumLink {
    /// The view quota per image, or `None` for unlimited views.
    pub views: Option<u64>,
    /// The images added to the link so far.
    pub pictures: BTreeSet<ImageId>,
}
