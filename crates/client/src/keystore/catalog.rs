//! The local catalog of images that a user has sealed. Each entry holds the image's header, which is enough to read and
//! change its rights if the file is moved or lost. Headers are not secret: every copy of the file contains one.

use std::path::PathBuf;

use image_cloud_base::config::secrets::{SecretDirectory, SecretsError, read_secret};
use image_cloud_base::id::{ImageId, UserId};
use serde::{Deserialize, Serialize};

use super::{Identity, KeyStore};

/// The subdirectory of the user's key directory that holds the catalog.
const DIRECTORY: &str = "pictures";
/// The subdirectory for entries that are retained only to revoke a share link's image.
const RETIRED_DIRECTORY: &str = "retired";

/// The record of an image that was sealed on this machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeptPicture {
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
    pub original: Option<OriginalHash>,
    /// The ID and recipient of the share link that the image was sealed for. Such an image has no sealed file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub link: Option<(UserId, String)>,
}

/// The hash of an original image. It never leaves the owner's machine.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct OriginalHash(String);

impl OriginalHash {
    pub fn of(original: &[u8]) -> OriginalHash {
        OriginalHash(blake3::hash(original).to_string())
    }
}

impl Identity {
    /// Durably saves a catalog entry, preserving any previously recorded hash of the original.
    pub fn keep(&self, picture: &KeptPicture) -> Result<(), SecretsError> {
        let mut picture = picture.clone();
        if picture.original.is_none() {
            picture.original = self.picture(picture.image)?.and_then(|kept| kept.original);
        }
        let text = serde_json::to_string(&picture).expect("names and ids are JSON");
        self.directory.child(DIRECTORY)?.write(&picture.image.to_string(), &text)
    }

    /// Hides an image's entry from commands and returns it. The entry is not deleted, because restoring a backup undoes
    /// a revocation and revoking again requires the header.
    pub(crate) fn retire_record(&self, image: ImageId) -> Result<Option<KeptPicture>, SecretsError> {
        if let Some(record) = self.picture(image)? {
            self.save_retired_record(&record)?;
            self.directory.child(DIRECTORY)?.remove(&image.to_string())?;
            return Ok(Some(record));
        }
        let text = read_secret(&self.directory.path(RETIRED_DIRECTORY).join(image.to_string()));
        Ok(text.ok().and_then(|text| serde_json::from_str(&text).ok()))
    }

    pub(crate) fn save_retired_record(&self, record: &KeptPicture) -> Result<(), SecretsError> {
        let text = serde_json::to_string(record).expect("names and ids are JSON");
        self.directory.child(RETIRED_DIRECTORY)?.write(&record.image.to_string(), &text)
    }

    /// Returns all of the user's catalog entries.
    pub fn pictures(&self) -> Result<Vec<KeptPicture>, SecretsError> {
        pictures_beginning_with("", &self.directory)
    }

    /// Returns the catalog entry for `image`, if any.
    pub fn picture(&self, image: ImageId) -> Result<Option<KeptPicture>, SecretsError> {
        Ok(pictures_beginning_with(&image.to_string(), &self.directory)?.pop())
    }
}

impl KeyStore {
    /// Returns the catalog entries of all local users whose image ID starts with `beginning`.
    pub fn pictures(&self, beginning: &str) -> Result<Vec<KeptPicture>, SecretsError> {
        let mut found = Vec::new();
        for cluster in directories_in(&self.0)? {
            for user in directories_in(&cluster)? {
                found.extend(pictures_beginning_with(beginning, &user)?);
            }
        }
        Ok(found)
    }
}

fn directories_in(directory: &SecretDirectory) -> Result<Vec<SecretDirectory>, SecretsError> {
    let names = directory.names()?;
    let directories = names.iter().map(|name| directory.path(name)).filter(|path| path.is_dir());
    directories.map(|path| SecretDirectory::open(&path)).collect()
}

fn pictures_beginning_with(beginning: &str, of_user: &SecretDirectory) -> Result<Vec<KeptPicture>, SecretsError> {
    if !of_user.has(DIRECTORY) {
        return Ok(Vec::new());
    }
    let directory = of_user.child(DIRECTORY)?;
    let mut found = Vec::new();
    for name in directory.names()?.iter().filter(|name| name.starts_with(beginning)) {
        let text = read_secret(&directory.path(name))?;
        // Skip files left incomplete by a crash or written by other programs.
        found.extend(serde_json::from_str(&text).ok());
    }
    Ok(found)
}
