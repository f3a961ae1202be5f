//! What this machine keeps of each picture that a user has locked: its header. With it, the rights can be read and changed even if the file
//! is elsewhere or gone. A header is no secret: everybody who has the file has it too.

use std::path::PathBuf;

use image_cloud_base::config::secrets::{SecretDirectory, SecretsError, read_secret};
use image_cloud_base::id::{ImageId, UserId};
use serde::{Deserialize, Serialize};

use super::{Identity, KeyStore};

/// The directory of the kept pictures, beside a user's keys.
const DIRECTORY: &str = "pictures";
/// The directory of records that serve only to revoke an image of a share link.
const RETIRED_DIRECTORY: &str = "retired";

/// A picture that was locked on this machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeptPicture {
    /// The hash of the header, by which the ledger knows the image.
    pub image: ImageId,
    /// The name of the original.
    pub name: String,
    /// Where the locked file was written; none if it went through a pipe.
    pub file: Option<PathBuf>,
    /// The header, in base64.
    pub header: String,
    /// The hash of the original, where it is known. By it, an original that is shared again is recognised.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub original: Option<OriginalHash>,
    /// The link that it was locked for, and whom that is for. Such a picture has no locked file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub link: Option<(UserId, String)>,
}

/// The hash of an original picture. It stays on its owner's machine.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct OriginalHash(String);

impl OriginalHash {
    pub fn of(original: &[u8]) -> OriginalHash {
        OriginalHash(blake3::hash(original).to_string())
    }
}

impl Identity {
    /// Keeps a picture that this user has locked, durably. What is known of its original stays known.
    ///
    /// # Errors
    /// The system refuses.
    pub fn keep(&self, picture: &KeptPicture) -> Result<(), SecretsError> {
        let mut picture = picture.clone();
        if picture.original.is_none() {
            picture.original = self.picture(picture.image)?.and_then(|kept| kept.original);
        }
        let text = serde_json::to_string(&picture).expect("names and ids are JSON");
        self.directory.child(DIRECTORY)?.write(&picture.image.to_string(), &text)
    }

    /// Moves an image's record to where commands do not find it, and returns it. The record is not deleted: restoring a backup undoes a
    /// revocation, and repeating the revocation needs the header.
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

    /// Returns all pictures that are kept for this user.
    ///
    /// # Errors
    /// The files cannot be read.
    pub fn pictures(&self) -> Result<Vec<KeptPicture>, SecretsError> {
        pictures_beginning_with("", &self.directory)
    }

    /// Returns the kept picture with this id, if there is one.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn picture(&self, image: ImageId) -> Result<Option<KeptPicture>, SecretsError> {
        Ok(pictures_beginning_with(&image.to_string(), &self.directory)?.pop())
    }
}

impl KeyStore {
    /// Returns the kept pictures of all users on this machine whose image ids begin with `beginning`.
    ///
    /// # Errors
    /// The files cannot be read.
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
        // Files that a crash left incomplete, or that another program put there, are skipped.
        found.extend(serde_json::from_str(&text).ok());
    }
    Ok(found)
}
