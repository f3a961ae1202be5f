//! The local catalog of images that a user has sealed. Each entry holds the image's header, which is enough to read and
//! change its rights if the file is moved or lost. Headers are not secret: every copy of the file contains one.

use std::path::PathBuf;

use image_cloud_base::config::secrets::{SecretDirectory, SecretsError, read_secret};
use image_cloud_base::id::{ImageId, UserId};
use serde::{Deserialize, Serialize};

use super::{KeyStore, UserIdentity};

/// The subdirectory of the user's key directory that holds the catalog.
const CATALOG_DIRECTORY: &str = "pictures";
/// The subdirectory for entries that are retained only to revoke a share link's image.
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
    /// The ID and recipient of the share link that the image was sealed for. Such an image has no sealed file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub link: Option<(UserId, String)>,
}

/// The hash of an original image. It never leaves the owner's machine.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct OriginalImageHash(String);

impl OriginalImageHash {
    pub fn from_bytes(original: &[u8]) -> OriginalImageHash {
        OriginalImageHash(blake3::hash(original).to_string())
    }
}

impl UserIdentity {
    /// Durably saves a catalog entry, preserving any previously recorded hash of the original.
    pub fn save_catalog_entry(&self, entry: &CatalogEntry) -> Result<(), SecretsError> {
        let mut entry = entry.clone();
        if entry.original.is_none() {
            entry.original = self.catalog_entry(entry.image)?.and_then(|existing| existing.original);
        }
        let json = serde_json::to_string(&entry).expect("catalog entry should serialize to JSON");
        self.directory.child(CATALOG_DIRECTORY)?.write(&entry.image.to_string(), &json)
    }

    /// Hides an image's entry from commands and returns it. The entry is not deleted, because restoring a backup undoes
    /// a revocation and revoking again requires the header.
    pub(crate) fn retire_record(&self, image: ImageId) -> Result<Option<CatalogEntry>, SecretsError> {
        if let Some(record) = self.catalog_entry(image)? {
            self.save_retired_record(&record)?;
            self.directory.child(CATALOG_DIRECTORY)?.remove(&image.to_string())?;
            return Ok(Some(record));
        }
        let json = read_secret(&self.directory.path(RETIRED_DIRECTORY).join(image.to_string()));
        Ok(json.ok().and_then(|json| serde_json::from_str(&json).ok()))
    }

    pub(crate) fn save_retired_record(&self, record: &CatalogEntry) -> Result<(), SecretsError> {
        let json = serde_json::to_string(record).expect("catalog entry should serialize to JSON");
        self.directory.child(RETIRED_DIRECTORY)?.write(&record.image.to_string(), &json)
    }

    /// Returns all of the user's catalog entries.
    pub fn catalog_entries(&self) -> Result<Vec<CatalogEntry>, SecretsError> {
        read_entries_with_prefix("", &self.directory)
    }

    /// Returns the catalog entry for `image`, if any.
    pub fn catalog_entry(&self, image: ImageId) -> Result<Option<CatalogEntry>, SecretsError> {
        let path = self.directory.path(CATALOG_DIRECTORY).join(image.to_string());
        Ok(if path.exists() { serde_json::from_str(&read_secret(&path)?).ok() } else { None })
    }
}

impl KeyStore {
    /// Returns the catalog entries of all local users whose image ID starts with `prefix`.
    pub fn catalog_entries(&self, prefix: &str) -> Result<Vec<CatalogEntry>, SecretsError> {
        let mut entries = Vec::new();
        for cluster in subdirectories(&self.0)? {
            for user in subdirectories(&cluster)? {
                entries.extend(read_entries_with_prefix(prefix, &user)?);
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

fn read_entries_with_prefix(prefix: &str, user_directory: &SecretDirectory) -> Result<Vec<CatalogEntry>, SecretsError> {
    if !user_directory.has(CATALOG_DIRECTORY) {
        return Ok(Vec::new());
    }
    let directory = user_directory.child(CATALOG_DIRECTORY)?;
    let mut entries = Vec::new();
    for name in directory.names()?.iter().filter(|name| name.starts_with(prefix)) {
        let json = read_secret(&directory.path(name))?;
        // Skip files left incomplete by a crash or written by other programs.
        entries.extend(serde_json::from_str(&json).ok());
    }
    Ok(entries)
}
