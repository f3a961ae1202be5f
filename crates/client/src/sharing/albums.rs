//! Albums: named sets of an owner's images that are shared with the same recipients.
//!
//! An album is a file on its owner's machine. The cluster tracks rights and share links per image and has no notion of
//! albums. Recipients get the album name with each image (`preview.rs`).

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};

use image_cloud_base::config::secrets::{SecretsError, read_secret};
use image_cloud_base::id::{ImageId, UserId};
use image_cloud_image::PreviewKind;
use serde::{Deserialize, Serialize};

use crate::keystore::UserIdentity;

/// The subdirectory of the user's key directory that holds albums.
const ALBUMS_DIRECTORY: &str = "albums";
/// The subdirectory that maps each album's share link numbers to link IDs.
const LINK_IDS_DIRECTORY: &str = "album-links";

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

impl UserIdentity {
    /// Takes an exclusive file lock on the albums. Dropping the file releases it.
    pub fn lock_albums(&self) -> Result<File, SecretsError> {
        self.directory.child(ALBUMS_DIRECTORY)?.lock()
    }

    /// Returns the user's albums, sorted by name.
    pub fn albums(&self) -> Result<Vec<Album>, SecretsError> {
        if !self.directory.has(ALBUMS_DIRECTORY) {
            return Ok(Vec::new());
        }
        let directory = self.directory.child(ALBUMS_DIRECTORY)?;
        let read_album = |name: &String| serde_json::from_str(&fs::read_to_string(directory.path(name)).ok()?).ok();
        // Skip files left incomplete by a crash.
        let mut albums: Vec<Album> = directory.names()?.iter().filter_map(read_album).collect();
        albums.sort_by_key(|album| album.name.to_lowercase());
        Ok(albums)
    }

    /// Durably saves an album.
    pub fn save_album(&self, album: &Album) -> Result<(), SecretsError> {
        let json = serde_json::to_string(album).expect("album should serialize to JSON");
        self.directory.child(ALBUMS_DIRECTORY)?.write(&album_file_name(&album.name), &json)
    }

    /// Records the ID of an album's share link. The number alone is ambiguous because a cluster restored from a backup
    /// reuses numbers.
    pub fn save_album_link_id(&self, album: &Album, number: u64, id: UserId) -> Result<(), SecretsError> {
        self.directory.child(LINK_IDS_DIRECTORY)?.write(&link_id_file(album, number), &id.to_string())
    }

    /// Whether the share link with this number and ID belongs to the album. Release 0.2.0 did not record IDs, so the
    /// first ID seen is saved.
    pub fn is_album_link(&self, album: &Album, number: u64, id: UserId) -> Result<bool, SecretsError> {
        if !album.links.contains_key(&number) {
            return Ok(false);
        }
        let path = self.directory.path(LINK_IDS_DIRECTORY).join(link_id_file(album, number));
        if !path.exists() {
            self.save_album_link_id(album, number, id)?;
        }
        Ok(read_secret(&path)?.trim() == id.to_string())
    }

    /// Deletes an album without affecting its images or their rights.
    pub fn delete_album(&self, name: &str) -> Result<(), SecretsError> {
        self.directory.child(ALBUMS_DIRECTORY)?.remove(&album_file_name(name))
    }
}

/// Hashes the album name, which may not be a valid file name.
fn album_file_name(name: &str) -> String {
    blake3::hash(name.as_bytes()).to_string()
}

fn link_id_file(album: &Album, number: u64) -> String {
    format!("{}-{number}", album_file_name(&album.name))
}
