//! Albums: named sets of an owner's images that are shared with the same recipients.
//!
//! An album is a file on its owner's machine. The cluster tracks rights and share links per image and has no notion of
//! albums. Recipients get the album name with each image (`preview.rs`).
//!
//! An edit is resolved (`edit.rs`), planned (`plan.rs`, which is pure) and executed (`apply.rs`).

mod apply;
mod edit;
mod plan;
mod record;
mod selector;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};

use image_cloud_base::config::secrets::{SecretsError, read_secret};
use image_cloud_base::id::{ImageId, UserId};
use image_cloud_image::PreviewKind;
use serde::{Deserialize, Serialize};

pub use self::edit::AlbumEdit;
use self::record::{Access, AlbumRecord, AlbumState};
use crate::keystore::UserIdentity;

/// The subdirectory of the user's key directory that holds albums.
const ALBUMS_DIRECTORY: &str = "albums";
/// The subdirectory that maps each album's share link numbers to link IDs.
const LINK_IDS_DIRECTORY: &str = "album-links";
/// The file in the albums directory that lists the album images that were also shared directly.
const DIRECT_SHARES_FILE: &str = "direct-shares";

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
        Ok(self.album_records()?.into_iter().map(|record| record.album).collect())
    }

    fn album_records(&self) -> Result<Vec<AlbumRecord>, SecretsError> {
        if !self.directory.has(ALBUMS_DIRECTORY) {
            return Ok(Vec::new());
        }
        let names = self.directory.child(ALBUMS_DIRECTORY)?.names()?;
        let mut records: Vec<AlbumRecord> = names.iter().filter_map(|name| self.read_album_record(name)).collect();
        records.sort_by_key(|record| record.album.name.to_lowercase());
        Ok(records)
    }

    /// Returns `None` for other files, including a temporary file that a crash left behind.
    fn read_album_record(&self, file_name: &str) -> Option<AlbumRecord> {
        let json = fs::read_to_string(self.directory.path(ALBUMS_DIRECTORY).join(file_name)).ok()?;
        parse_album_record(&json).filter(|record| album_file_name(&record.album.name) == file_name)
    }

    /// Durably saves an album.
    pub fn save_album(&self, album: &Album) -> Result<(), SecretsError> {
        let state = self.read_album_record(&album_file_name(&album.name)).map(|record| record.state);
        self.save_album_record(&AlbumRecord { album: album.clone(), state: state.unwrap_or_default() })
    }

    fn save_album_record(&self, record: &AlbumRecord) -> Result<(), SecretsError> {
        self.directory.child(ALBUMS_DIRECTORY)?.write(&album_file_name(&record.album.name), &album_record_json(record))
    }

    fn direct_shares(&self) -> Result<BTreeSet<Access>, SecretsError> {
        let path = self.directory.path(ALBUMS_DIRECTORY).join(DIRECT_SHARES_FILE);
        let json = if path.exists() { Some(read_secret(&path)?) } else { None };
        Ok(json.and_then(|json| serde_json::from_str(&json).ok()).unwrap_or_default())
    }

    fn save_direct_shares(&self, shares: &BTreeSet<Access>) -> Result<(), SecretsError> {
        let json = serde_json::to_string(shares).expect("direct shares should serialize to JSON");
        self.directory.child(ALBUMS_DIRECTORY)?.write(DIRECT_SHARES_FILE, &json)
    }

    /// Records that images were shared outside any album, so that a removal from an album does not revoke them. For an
    /// image that joins an album later, the planner finds this out from the recipient's views.
    pub(super) fn record_direct_shares(&self, images: &[ImageId], recipients: &[&str]) -> Result<(), SecretsError> {
        let albums = if images.is_empty() { Vec::new() } else { self.album_records()? };
        let shares = recipients.iter().flat_map(|name| images.iter().map(|image| ((*name).to_owned(), *image)));
        let shares: BTreeSet<Access> =
            shares.filter(|access| albums.iter().any(|album| album.covers(access))).collect();
        if shares.is_empty() {
            return Ok(());
        }
        let _lock = self.lock_albums()?;
        self.save_direct_shares(&(&self.direct_shares()? | &shares))
    }

    /// Records the ID of an album's share link. The number alone is ambiguous because a cluster restored from a backup
    /// reuses numbers.
    fn save_album_link_id(&self, album: &Album, number: u64, id: UserId) -> Result<(), SecretsError> {
        self.directory.child(LINK_IDS_DIRECTORY)?.write(&link_id_file(album, number), &id.to_string())
    }

    /// Whether the share link with this number and ID belongs to the album. Release 0.2.0 did not record IDs, so the
    /// first ID seen is saved.
    fn is_album_link(&self, album: &Album, number: u64, id: UserId) -> Result<bool, SecretsError> {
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

fn parse_album_record(json: &str) -> Option<AlbumRecord> {
    #[derive(Deserialize)]
    struct StateField {
        #[serde(default)]
        state: AlbumState,
    }
    // `#[serde(flatten)]` cannot parse the numeric keys of `Album::links`.
    let StateField { state } = serde_json::from_str(json).ok()?;
    Some(AlbumRecord { album: serde_json::from_str(json).ok()?, state })
}

fn album_record_json(AlbumRecord { album, state }: &AlbumRecord) -> String {
    let mut json = serde_json::json!(album);
    json["state"] = serde_json::json!(state);
    json.to_string()
}

/// Hashes the album name, which may not be a valid file name.
fn album_file_name(name: &str) -> String {
    blake3::hash(name.as_bytes()).to_string()
}

fn link_id_file(album: &Album, number: u64) -> String {
    format!("{}-{number}", album_file_name(&album.name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn album_files_are_compatible_with_the_released_format() {
        let image = ImageId([1; 32]);
        let links = format!(r#"{{"7":{{"views":3,"pictures":["{image}"]}}}}"#);
        let released = format!(r#"{{"name":"Trip","pictures":["{image}"],"readers":{{"bob":2}},"links":{links}}}"#);
        let mut record = parse_album_record(&released).unwrap();
        assert_eq!((record.album.links[&7].views, &record.state), (Some(3), &AlbumState::default()));

        record.state.links.entry(UserId([2; 32])).or_default().copies.insert(image, ImageId([3; 32]));
        record.state.pending_offers.insert(("bob".to_owned(), image));
        let json = album_record_json(&record);
        assert_eq!(serde_json::from_str::<Album>(&json).unwrap(), record.album);
        assert_eq!(parse_album_record(&json), Some(record));
    }
}
