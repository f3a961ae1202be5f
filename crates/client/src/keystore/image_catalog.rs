//! The local catalog of images that a user has sealed (encrypted). Each entry holds the image's header, which is enough
//! to read and change its permissions if the file is moved or lost. Headers are not secret: every copy of the file
//! contains one.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use image_cloud_base::config::secrets::{SecretDirectory, SecretsError, read_secret};
use image_cloud_protocol::id::{ImageId, UserId};
use serde::{Deserialize, Serialize};

use super::records::{Records, damaged};
use super::{KeyStore, UserIdentity};

/// The subdirectory of the user's key directory that holds the catalog.
const CATALOG_DIRECTORY: &str = "pictures";
/// The subdirectory for retired entries: images that were removed from their share link. Commands no longer see them,
/// but their headers may be needed to repeat a revocation.
const RETIRED_DIRECTORY: &str = "retired";

/// The record of an image that was sealed on this machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CatalogEntry {
    /// The header hash, which identifies the image in the ledger.
    pub image: ImageId,
    /// The original file name.
    pub name: String,
    /// The path of the sealed file, or `None` if it was written to a pipe.
    pub file: Option<PathBuf>,
    /// The base64-encoded header.
    pub header: String,
    /// The hash of the original, if known. Used to detect that an original is being shared again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub original: Option<OriginalImageHash>,
    /// The ID and recipient name of the share link that the image was sealed for. The cluster treats a link like a
    /// user, so its ID is a [`UserId`]. Such an image has no sealed file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub link: Option<(UserId, String)>,
    /// What became of the original's location, if that is known. It is not for the images of `encrypt` and of earlier
    /// releases, which hold their originals unchanged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub location: Option<CopyLocation>,
}

/// Whether an encrypted image tells where its photo was taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CopyLocation {
    /// The original has no location.
    Absent,
    /// The image is *cleaned*, and so differs from its original.
    Removed,
    Present,
}

impl CatalogEntry {
    /// Stands in for the entry of an image that was encrypted elsewhere, or whose entry is lost.
    pub fn unknown(image: ImageId) -> CatalogEntry {
        let name = image.to_string();
        CatalogEntry { image, name, file: None, header: String::new(), original: None, link: None, location: None }
    }

    pub fn is_cleaned(&self) -> bool {
        self.location == Some(CopyLocation::Removed)
    }

    pub fn contents(&self) -> OriginalImageHash {
        self.original.clone().unwrap_or_else(|| OriginalImageHash::unknown(self.image))
    }
}

/// A catalog entry on disk. JSON holds only UTF-8, so other bytes in `entry.file` become U+FFFD.
#[derive(Serialize, Deserialize)]
struct StoredEntry {
    #[serde(flatten)]
    entry: CatalogEntry,
    /// The path as a serialized `OsString`, if it is not UTF-8. Earlier releases ignore this field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    exact_file: Option<serde_json::Value>,
}

fn encode_entry(mut entry: CatalogEntry) -> String {
    let mut exact_file = None;
    if let Some(path) = &mut entry.file
        && path.to_str().is_none()
    {
        exact_file = Some(serde_json::json!(path.as_os_str()));
        *path = path.display().to_string().into();
    }
    serde_json::to_string(&StoredEntry { entry, exact_file }).expect("an entry with a UTF-8 path serializes to JSON")
}

fn decode_entry(json: &str) -> serde_json::Result<CatalogEntry> {
    let StoredEntry { mut entry, exact_file } = serde_json::from_str(json)?;
    // Unix and Windows cannot decode each other's exact paths. An entry that was copied between them keeps its UTF-8
    // path.
    if let Some(exact_file) = exact_file
        && let Ok(path) = serde_json::from_value::<OsString>(exact_file)
    {
        entry.file = Some(path.into());
    }
    Ok(entry)
}

/// The hash of an original image. It never leaves the owner's machine.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct OriginalImageHash(String);

impl OriginalImageHash {
    pub fn from_bytes(original: &[u8]) -> OriginalImageHash {
        OriginalImageHash(blake3::hash(original).to_string())
    }

    /// Stands in for the hash of an image's original, if that is unknown.
    pub fn unknown(image: ImageId) -> OriginalImageHash {
        OriginalImageHash(format!("image {image}"))
    }
}

impl UserIdentity {
    /// Durably saves a catalog entry, preserving any previously recorded hash of the original.
    pub fn save_catalog_entry(&self, entry: &CatalogEntry) -> Result<(), SecretsError> {
        let mut entry = entry.clone();
        if entry.original.is_none() {
            entry.original = self.catalog_entry(entry.image)?.and_then(|existing| existing.original);
        }
        let json = encode_entry(entry.clone());
        self.directory.child(CATALOG_DIRECTORY)?.write(&entry.image.to_string(), &json)
    }

    /// Hides an image's entry from commands. The entry is not deleted, because restoring a backup undoes a revocation
    /// and revoking again may require the header.
    pub fn retire_catalog_entry(&self, image: ImageId) -> Result<(), SecretsError> {
        let Some(entry) = self.catalog_entry(image)? else { return Ok(()) };
        self.directory.child(RETIRED_DIRECTORY)?.write(&image.to_string(), &encode_entry(entry))?;
        self.directory.child(CATALOG_DIRECTORY)?.remove(&image.to_string())
    }

    /// Returns the current entry for `image`, or else its retired entry. An unreadable entry counts as missing.
    pub fn current_or_retired_entry(&self, image: ImageId) -> Option<CatalogEntry> {
        for directory in [CATALOG_DIRECTORY, RETIRED_DIRECTORY] {
            let path = self.directory.path(directory).join(image.to_string());
            if let Ok(Some(entry)) = read_entry(&path) {
                return Some(entry);
            }
        }
        None
    }

    /// Returns all of the user's catalog entries.
    pub fn catalog_entries(&self) -> Result<Vec<CatalogEntry>, SecretsError> {
        self.readable_catalog_entries().all()
    }

    /// Returns the entries that can be read, along with the first error.
    #[doc(hidden)]
    pub fn readable_catalog_entries(&self) -> Records<CatalogEntry> {
        self.readable_catalog_entries_where(|_| true)
    }

    pub fn readable_catalog_entries_where(&self, is_wanted: impl Fn(ImageId) -> bool) -> Records<CatalogEntry> {
        match read_entries(is_wanted, &self.directory) {
            Ok(records) => records,
            Err(error) => Records { readable: Vec::new(), error: Some(error) },
        }
    }

    /// Returns the catalog entry for `image`, if any.
    pub fn catalog_entry(&self, image: ImageId) -> Result<Option<CatalogEntry>, SecretsError> {
        read_entry(&self.directory.path(CATALOG_DIRECTORY).join(image.to_string()))
    }
}

impl KeyStore {
    /// Returns the catalog entries of all local users whose image ID starts with `prefix`.
    pub fn catalog_entries(&self, prefix: &str) -> Result<Vec<CatalogEntry>, SecretsError> {
        let mut entries = Vec::new();
        for cluster_directory in subdirectories(self.directory())? {
            for user_directory in subdirectories(&cluster_directory)? {
                let user_entries =
                    read_entries(|image| image.to_string().starts_with(prefix), &user_directory)?.all()?;
                entries.extend(user_entries);
            }
        }
        Ok(entries)
    }
}

fn subdirectories(directory: &SecretDirectory) -> Result<Vec<SecretDirectory>, SecretsError> {
    let names = directory.names()?;
    let directories = names.iter().map(|name| directory.path(name)).filter(|path| path.is_dir());
    directories.map(|path| SecretDirectory::open(&path)).collect()
}

fn read_entries(
    is_wanted: impl Fn(ImageId) -> bool,
    user_directory: &SecretDirectory,
) -> Result<Records<CatalogEntry>, SecretsError> {
    if !user_directory.has(CATALOG_DIRECTORY) {
        return Ok(Records { readable: Vec::new(), error: None });
    }
    let directory = user_directory.child(CATALOG_DIRECTORY)?;
    let mut names = directory.names()?;
    // Skip temporary files and those of other programs.
    names.retain(|name| name.parse().is_ok_and(&is_wanted));
    Ok(names.iter().map(|name| read_entry(&directory.path(name))).collect())
}

fn read_entry(path: &Path) -> Result<Option<CatalogEntry>, SecretsError> {
    if !path.exists() {
        return Ok(None);
    }
    let json = read_secret(path)?;
    let entry = decode_entry(&json).map_err(|_| damaged(path, "image record"))?;
    Ok(Some(entry))
}

#[cfg(test)]
mod tests {
    use image_cloud_base::platform::fs::os_string_from_bytes;

    use super::*;

    fn entry_at(path: &[u8]) -> CatalogEntry {
        CatalogEntry {
            image: "ab".repeat(32).parse().unwrap(),
            name: "a.png".to_owned(),
            file: Some(os_string_from_bytes(path.to_vec()).into()),
            header: "AAAA".to_owned(),
            original: Some(OriginalImageHash::from_bytes(path)),
            link: None,
            location: Some(CopyLocation::Removed),
        }
    }

    #[test]
    fn every_path_is_kept_exactly_in_a_format_that_earlier_releases_read() {
        for byte in 1..=u8::MAX {
            let path = [b'/', byte, b'/', b'a'];
            let entry = entry_at(&path);
            let json = encode_entry(entry.clone());
            assert_eq!(decode_entry(&json).unwrap(), entry);

            // Earlier releases read and write a bare `CatalogEntry`.
            let earlier: CatalogEntry = serde_json::from_str(&json).unwrap();
            assert_eq!(earlier.file, Some(String::from_utf8_lossy(&path).into_owned().into()));
            if byte.is_ascii() {
                assert_eq!(json, serde_json::to_string(&entry).unwrap());
            }
        }
    }

    #[test]
    fn path_from_another_system_does_not_damage_the_entry() {
        let entry = entry_at(b"a.png");
        let stored = StoredEntry { entry: entry.clone(), exact_file: Some(serde_json::json!({ "Other": [252] })) };
        assert_eq!(decode_entry(&serde_json::to_string(&stored).unwrap()).unwrap(), entry);
    }
}
