//! Albums: named sets of an owner's pictures, with the people who may see all of them.
//!
//! An album is a file on its owner's machine. The cluster knows rights and links to each picture, and not that they belong together.
//! Readers learn the album's name with each picture (`glimpse.rs`).

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};

use image_cloud_base::config::secrets::{SecretsError, read_secret};
use image_cloud_base::id::{ImageId, UserId};
use image_cloud_image::Preview;
use serde::{Deserialize, Serialize};

use crate::keystore::Identity;

/// The directory of the albums, beside a user's keys.
const DIRECTORY: &str = "albums";
/// The directory that maps the link numbers of each album to link ids.
const LINK_IDS_DIRECTORY: &str = "album-links";

/// A named set of pictures.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Album {
    pub name: String,
    pub pictures: BTreeSet<ImageId>,
    /// Who gets each picture, and how many views of it.
    pub readers: BTreeMap<String, u64>,
    /// Its links, by number.
    pub links: BTreeMap<u64, AlbumLink>,
    /// What readers see before they open a picture.
    #[serde(default)]
    pub preview: Option<Preview>,
}

/// A link to the pictures of an album.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AlbumLink {
    /// How often each picture may be seen; none for as often as one likes.
    pub views: Option<u64>,
    /// The pictures of the album that the link has by now.
    pub pictures: BTreeSet<ImageId>,
}

impl Identity {
    /// Lets no other program change albums until the result is dropped.
    ///
    /// # Errors
    /// The system refuses.
    pub fn lock_albums(&self) -> Result<File, SecretsError> {
        self.directory.child(DIRECTORY)?.lock()
    }

    /// The albums of this user, in the order of their names.
    ///
    /// # Errors
    /// The files cannot be read.
    pub fn albums(&self) -> Result<Vec<Album>, SecretsError> {
        if !self.directory.has(DIRECTORY) {
            return Ok(Vec::new());
        }
        let directory = self.directory.child(DIRECTORY)?;
        let read = |name: &String| serde_json::from_str(&fs::read_to_string(directory.path(name)).ok()?).ok();
        // Files that a crash left incomplete are skipped.
        let mut albums: Vec<Album> = directory.names()?.iter().filter_map(read).collect();
        albums.sort_by_key(|album| album.name.to_lowercase());
        Ok(albums)
    }

    /// Keeps an album, durably.
    ///
    /// # Errors
    /// The system refuses.
    pub fn keep_album(&self, album: &Album) -> Result<(), SecretsError> {
        let text = serde_json::to_string(album).expect("names and ids are JSON");
        self.directory.child(DIRECTORY)?.write(&file_of(&album.name), &text)
    }

    /// Records the id of an album's share link. The number alone is ambiguous: a cluster that was restored from a backup reuses numbers.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn save_album_link_id(&self, album: &Album, number: u64, id: UserId) -> Result<(), SecretsError> {
        self.directory.child(LINK_IDS_DIRECTORY)?.write(&link_id_file(album, number), &id.to_string())
    }

    /// Whether the share link with this number and id belongs to the album. Release 0.2.0 recorded no ids, so the first id seen is saved.
    ///
    /// # Errors
    /// The file cannot be read or written.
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

    /// Forgets an album. Its pictures and their rights stay as they are.
    ///
    /// # Errors
    /// The system refuses.
    pub fn forget_album(&self, name: &str) -> Result<(), SecretsError> {
        self.directory.child(DIRECTORY)?.remove(&file_of(name))
    }
}

/// Any text can be the name of an album, but not of a file.
fn file_of(name: &str) -> String {
    blake3::hash(name.as_bytes()).to_string()
}

fn link_id_file(album: &Album, number: u64) -> String {
    format!("{}-{number}", file_of(&album.name))
}
