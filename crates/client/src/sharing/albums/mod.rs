//! Albums: named sets of an owner's images that are shared with the same recipients.
//!
//! An album is a file on its owner's machine. The cluster tracks rights and share links per image and has no notion of
//! albums. Recipients get the album name with each image (`preview.rs`).
//!
//! The album's record (`record.rs`, `store.rs`) says who should have access. An edit (`edit.rs`) changes the record, and
//! makes the cluster match it with a plan (`photos/plan/album.rs`).

mod context;
mod differences;
mod edit;
pub(super) mod permission;
pub(super) mod record;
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
    pub(crate) views: Option<u64>,
    /// The images added to the link so far.
    pub(crate) pictures: BTreeSet<ImageId>,
}
