//! Stores albums in the user's key directory. Each album is a JSON file that is named by the hash of the album's name.
//!
//! An [`AlbumRecord`] is an album plus the bookkeeping of its edits. A *direct share* is access that the owner gave
//! outside any album. Share links are identified by a [`UserId`], because the cluster treats them like users.

use std::collections::BTreeSet;
use std::fs::File;

use image_cloud_base::config::secrets::SecretsError;
use image_cloud_client::keystore::{Records, UserIdentity, is_hex_name, read_record};
use image_cloud_protocol::id::UserId;
use serde::Deserialize;

use super::album_record::{Access, Album, AlbumRecord, AlbumState};
use crate::names::fold_name;

/// The subdirectory of the user's key directory that holds albums.
const ALBUMS_DIRECTORY: &str = "albums";
/// The subdirectory that maps each album's share link numbers to link IDs.
const LINK_IDS_DIRECTORY: &str = "album-links";
/// The file in the albums directory in which earlier releases listed the album images that were also shared directly.
const DIRECT_SHARES_FILE: &str = "direct-shares";
/// Marks a tombstone: the record of a deleted album. It remains so that the album's access can be revoked again if the
/// cluster is restored from a backup.
const DELETED_SUFFIX: &str = ".deleted";
/// The length of an album's file name, which is a hash in hexadecimal.
const FILE_NAME_DIGITS: usize = 2 * blake3::OUT_LEN;

/// The result of looking up an album by name.
pub struct StoredAlbum {
    /// The album. If it does not exist, this is an empty album with the state of any deleted album of that name.
    pub record: AlbumRecord,
    pub exists: bool,
    /// Why another of the user's albums cannot be read.
    pub others_error: Option<SecretsError>,
}

/// The album records in a user's key directory.
pub struct AlbumStore<'a>(pub &'a UserIdentity);

impl AlbumStore<'_> {
    /// Takes an exclusive file lock on the albums, unless another holder has it. Dropping the file releases it.
    pub(crate) fn try_lock_albums(&self) -> Result<Option<File>, SecretsError> {
        self.0.directory.child(ALBUMS_DIRECTORY)?.try_lock()
    }

    /// Returns the albums that can be read, sorted by name, along with the first error.
    pub fn readable_albums(&self) -> Records<Album> {
        let Records { readable, error } = self.album_records();
        Records { readable: readable.into_iter().map(|record| record.album).collect(), error }
    }

    pub fn readable_album(&self, name: &str) -> Option<Album> {
        self.find_album(name).ok().filter(|stored| stored.exists).map(|stored| stored.record.album)
    }

    /// Returns the readable tombstones.
    pub(crate) fn deleted_album_records(&self) -> Vec<AlbumRecord> {
        let names = self.0.record_names(ALBUMS_DIRECTORY).unwrap_or_default();
        let tombstones = names.iter().filter(|name| name.ends_with(DELETED_SUFFIX));
        tombstones.filter_map(|name| self.read_album_record(name).ok()?).collect()
    }

    pub(crate) fn album_records(&self) -> Records<AlbumRecord> {
        let names = match self.0.record_names(ALBUMS_DIRECTORY) {
            Ok(names) => names,
            Err(error) => return Records::from_iter([Err(error)]),
        };
        let names = names.iter().filter(|name| is_hex_name(name, FILE_NAME_DIGITS));
        let mut records: Records<AlbumRecord> = names.map(|name| self.read_album_record(name)).collect();
        records.readable.sort_by_key(|record| fold_name(&record.album.name));
        records
    }

    fn read_album_record(&self, file_name: &str) -> Result<Option<AlbumRecord>, SecretsError> {
        let path = self.0.directory.path(ALBUMS_DIRECTORY).join(file_name);
        read_record(&path, "album record", |json| {
            let record = parse_album_record(json)?;
            let name = &record.album.name;
            let belongs_in_file = file_name == album_file_name(name) || file_name == tombstone_file_name(name);
            belongs_in_file.then_some(record)
        })
    }

    /// Looks up an album by name. Fails if an unreadable record could be that album.
    pub(super) fn find_album(&self, name: &str) -> Result<StoredAlbum, SecretsError> {
        let mut others = self.album_records();
        if let Some(position) = position_by_name(&others.readable, name) {
            let record = others.readable.remove(position);
            return Ok(StoredAlbum { record, exists: true, others_error: others.error });
        }
        if let Some(error) = others.error {
            return Err(error);
        }
        let state = self.read_album_record(&tombstone_file_name(name))?.unwrap_or_default().state;
        let record = AlbumRecord { album: Album { name: name.to_owned(), ..Album::default() }, state };
        Ok(StoredAlbum { record, exists: false, others_error: None })
    }

    /// Turns an album's file into a tombstone. This is the last step of an edit that deletes the album, after all of
    /// its access has been revoked.
    pub(super) fn mark_album_deleted(&self, name: &str) -> Result<(), SecretsError> {
        self.0.directory.child(ALBUMS_DIRECTORY)?.rename(&album_file_name(name), &tombstone_file_name(name))
    }

    pub(crate) fn save_album_record(&self, record: &AlbumRecord) -> Result<(), SecretsError> {
        self.0
            .directory
            .child(ALBUMS_DIRECTORY)?
            .write(&album_file_name(&record.album.name), &album_record_json(record))
    }

    pub(crate) fn direct_shares(&self) -> Result<BTreeSet<Access>, SecretsError> {
        let path = self.0.directory.path(ALBUMS_DIRECTORY).join(DIRECT_SHARES_FILE);
        let shares = read_record(&path, "list of direct shares", |json| serde_json::from_str(json).ok())?;
        Ok(shares.unwrap_or_default())
    }

    /// Records the ID of an album's share link. The number alone is ambiguous because a cluster restored from a backup
    /// reuses numbers.
    pub(crate) fn save_album_link_id(&self, album: &Album, number: u64, id: UserId) -> Result<(), SecretsError> {
        self.0.directory.child(LINK_IDS_DIRECTORY)?.write(&link_id_file(album, number), &id.to_string())
    }

    /// Returns whether the share link with this number and ID belongs to the album.
    ///
    /// Release 0.2.0 recorded only the numbers of links. If the album lists `number` without an ID, this assumes that
    /// `id` is the right link and saves it.
    pub(super) fn claim_link_for_album(&self, album: &Album, number: u64, id: UserId) -> Result<bool, SecretsError> {
        if !album.links.contains_key(&number) {
            return Ok(false);
        }
        let path = self.0.directory.path(LINK_IDS_DIRECTORY).join(link_id_file(album, number));
        match read_record(&path, "album link record", |text| text.trim().parse::<UserId>().ok())? {
            Some(recorded) => Ok(recorded == id),
            None => {
                self.save_album_link_id(album, number, id)?;
                Ok(true)
            }
        }
    }
}

/// Finds the album with exactly this name, or else one whose name differs only in case or Unicode normalization.
fn position_by_name(records: &[AlbumRecord], name: &str) -> Option<usize> {
    let exact = records.iter().position(|record| record.album.name == name);
    exact.or_else(|| records.iter().position(|record| fold_name(&record.album.name) == fold_name(name)))
}

fn parse_album_record(json: &str) -> Option<AlbumRecord> {
    #[derive(Deserialize)]
    struct StateField {
        #[serde(default)]
        state: AlbumState,
    }
    // The JSON is parsed twice, because `#[serde(flatten)]` cannot parse the numeric keys of `Album::links`.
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

/// Hashes the case-folded name, so that any spelling finds the tombstone. Existing albums need no folding in their file
/// names, because a lookup reads them all and compares the names inside.
fn tombstone_file_name(name: &str) -> String {
    album_file_name(&fold_name(name)) + DELETED_SUFFIX
}

fn link_id_file(album: &Album, number: u64) -> String {
    format!("{}-{number}", album_file_name(&album.name))
}

#[cfg(test)]
mod tests {
    use image_cloud_client::keystore::KeyStore;
    use image_cloud_protocol::id::{ClusterId, ImageId};

    use super::*;
    use crate::AlbumLink;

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

    #[test]
    fn state_of_the_previous_release_opens() {
        let (image, link, copy) = (ImageId([1; 32]), UserId([2; 32]), ImageId([3; 32]));
        let json = format!(
            r#"{{"name":"Trip","pictures":["{image}"],"readers":{{"bob":2}},"links":{{}},"state":{{
                "links":{{"{link}":{{"views":3,"copies":{{"{image}":"{copy}"}}}}}},
                "removed_images":[],"removed_recipients":["bob"],
                "pending_grants":{{"bob":{{"{image}":0}}}},"pending_offers":[["bob","{image}"]]}}}}"#
        );
        let state = parse_album_record(&json).unwrap().state;
        assert_eq!((state.links[&link].views, state.links[&link].copies[&image]), (Some(3), copy));
        assert_eq!((state.removed_recipients.len(), state.pending_offers.len()), (1, 1));
    }

    fn new_identity(directory: &tempfile::TempDir) -> UserIdentity {
        let store = KeyStore::open(&directory.path().join("keys")).unwrap();
        store.prepare(ClusterId([1; 32]), "alice", None, &|_| unreachable!("no passphrase")).unwrap()
    }

    #[test]
    fn albums_are_sorted_without_case_and_found_by_exact_name_first() {
        let directory = tempfile::tempdir().unwrap();
        let identity = new_identity(&directory);
        let alice = AlbumStore(&identity);
        for name in ["Zoo", "trip", "beach", "Trip", "City"] {
            let album = Album { name: name.to_owned(), ..Album::default() };
            alice.save_album_record(&AlbumRecord { album, state: AlbumState::default() }).unwrap();
        }
        let names: Vec<String> =
            alice.readable_albums().readable.iter().map(|album| album.name.to_lowercase()).collect();
        assert_eq!(names, ["beach", "city", "trip", "trip", "zoo"]);
        let found = ["trip", "Trip", "zoo"].map(|name| alice.find_album(name).unwrap().record.album.name);
        assert_eq!(found, ["trip", "Trip", "Zoo"]);
    }

    #[test]
    fn listed_number_belongs_to_the_first_link_that_claims_it() {
        let directory = tempfile::tempdir().unwrap();
        let identity = new_identity(&directory);
        let alice = AlbumStore(&identity);
        let mut album = Album::default();
        album.links.extend([7, 8].map(|number| (number, AlbumLink { views: None, images: Default::default() })));
        let claim = |(number, id): (u64, u8)| alice.claim_link_for_album(&album, number, UserId([id; 32])).unwrap();
        assert_eq!([(7, 1), (7, 2), (8, 2), (7, 1), (9, 3)].map(claim), [true, false, true, true, false]);
    }
}
