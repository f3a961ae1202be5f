//! Owner-only files for secrets. Writes are atomic: a crash leaves either the old or the new file.

use std::fs::{self, File};
use std::io::{ErrorKind, Read};
use std::path::{Path, PathBuf};

use aws_lc_rs::rand::{SecureRandom, SystemRandom};
use data_encoding::HEXLOWER;

use super::SecretsError;
use crate::config::decode_text_file;
use crate::fs::{Staging, create_directory, replace_file};
use crate::platform::console::open_input;
use crate::platform::fs::{
    PRIVATE_DIRECTORY_MODE, PRIVATE_FILE_MODE, file_id, file_mode, is_private_mode, open_file_id, open_private_file,
    path_mode, remove_file, rename, sync_directory,
};

/// Maximum number of bytes read from a secret file.
const MAX_FILE_BYTES: u64 = 64 << 10;

/// A secrets directory. Only its owner can access it and its files.
#[derive(Debug)]
pub struct SecretDirectory(PathBuf);

impl SecretDirectory {
    /// Opens an existing directory.
    ///
    /// # Errors
    /// Fails if the directory is missing, inaccessible or too permissive.
    pub fn open(path: &Path) -> Result<Self, SecretsError> {
        check_permissions(path, path_mode(path), PRIVATE_DIRECTORY_MODE)?;
        Ok(SecretDirectory(path.to_owned()))
    }

    /// Opens a directory, creating it durably if needed. Without the fsync, a power failure could lose the cluster key
    /// while images encrypted with it still exist.
    ///
    /// # Errors
    /// Fails if the directory cannot be created or is too permissive.
    pub fn create(path: &Path) -> Result<Self, SecretsError> {
        create_directory(path).map_err(io_error(path))?;
        SecretDirectory::open(path)
    }

    /// Opens a subdirectory, creating it durably if needed.
    ///
    /// # Errors
    /// Fails if the subdirectory cannot be created or is too permissive.
    pub fn child(&self, name: &str) -> Result<Self, SecretsError> {
        SecretDirectory::create(&self.path(name))
    }

    /// Acquires an exclusive lock on the directory, blocking until it is available. Dropping the returned file releases
    /// the lock.
    pub fn lock(&self) -> Result<File, SecretsError> {
        let path = self.path("lock");
        let file = open_private_file(&path).map_err(io_error(&path))?;
        file.lock().map_err(io_error(&path))?;
        Ok(file)
    }

    /// Like [`lock`](Self::lock), but returns `None` instead of waiting.
    pub fn try_lock(&self) -> Result<Option<File>, SecretsError> {
        let path = self.path("lock");
        let file = open_private_file(&path).map_err(io_error(&path))?;
        match file.try_lock() {
            Ok(()) => Ok(Some(file)),
            Err(fs::TryLockError::WouldBlock) => Ok(None),
            Err(fs::TryLockError::Error(source)) => Err(SecretsError::Unusable { path, source }),
        }
    }

    /// Returns the path of `name` in this directory.
    pub fn path(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }

    /// Returns the path of the directory itself, with a trailing separator.
    pub(super) fn to_path_buf(&self) -> PathBuf {
        self.0.join("")
    }

    /// Returns whether `name` exists in this directory.
    pub fn has(&self, name: &str) -> bool {
        self.path(name).exists()
    }

    /// Returns the path of a required file.
    ///
    /// # Errors
    /// Returns [`SecretsError::Missing`] if the file does not exist.
    pub(crate) fn existing_path(&self, name: &str) -> Result<PathBuf, SecretsError> {
        let path = self.path(name);
        if path.exists() { Ok(path) } else { Err(SecretsError::Missing { path }) }
    }

    /// Replaces a file atomically and durably. After a crash, it has either the old or the complete new contents.
    pub fn write(&self, name: &str, text: &str) -> Result<(), SecretsError> {
        let path = self.path(name);
        replace_file(&path, Staging::Private, text.as_bytes()).map_err(io_error(&path))
    }

    /// Renames a file durably, overwriting the destination if it exists.
    pub fn rename(&self, from: &str, to: &str) -> Result<(), SecretsError> {
        let from = self.path(from);
        rename(&from, &self.path(to)).map_err(io_error(&from))?;
        self.sync()
    }

    /// Removes a file durably. A missing file is not an error.
    pub fn remove(&self, name: &str) -> Result<(), SecretsError> {
        let path = self.path(name);
        match remove_file(&path) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(SecretsError::Unusable { path, source: error }),
            _ => self.sync(),
        }
    }

    /// Returns the sorted names of all files and subdirectories.
    pub fn names(&self) -> Result<Vec<String>, SecretsError> {
        let entries = fs::read_dir(&self.0).map_err(io_error(&self.0))?;
        let mut names: Vec<String> = entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok()).collect();
        names.sort();
        Ok(names)
    }

    /// Opens or creates a file for reading and writing, and blocks until it is locked exclusively. Recreates the file
    /// if the previous lock holder removed it.
    ///
    /// # Errors
    /// Fails on an I/O error, or if the file is too permissive.
    pub fn open_locked(&self, name: &str) -> Result<File, SecretsError> {
        let path = self.path(name);
        loop {
            let file = open_private_file(&path).map_err(io_error(&path))?;
            file.lock().map_err(io_error(&path))?;
            let locked_id = open_file_id(&file, &path).map_err(io_error(&path))?;
            let is_still_at_path = file_id(&path).is_ok_and(|id| id == locked_id);
            if is_still_at_path {
                check_permissions(&path, file_mode(&file), PRIVATE_FILE_MODE)?;
                self.sync()?;
                return Ok(file);
            }
        }
    }

    fn sync(&self) -> Result<(), SecretsError> {
        sync_directory(&self.0).map_err(io_error(&self.0))
    }
}

/// Reads a secret file that only its owner can access, truncated to `MAX_FILE_BYTES` bytes.
///
/// # Errors
/// Fails if the file is missing, inaccessible, too permissive or not text.
pub fn read(path: &Path) -> Result<String, SecretsError> {
    let file = open_input(path).map_err(io_error(path))?;
    check_permissions(path, file_mode(&file), PRIVATE_FILE_MODE)?;
    let mut bytes = Vec::new();
    file.take(MAX_FILE_BYTES).read_to_end(&mut bytes).map_err(io_error(path))?;
    decode_text_file::decode(&bytes).map_err(|source| SecretsError::NotText { path: path.to_owned(), source })
}

/// Returns `N` cryptographically secure random bytes.
///
/// # Errors
/// Fails if the system RNG is unavailable.
pub fn random_bytes<const N: usize>() -> Result<[u8; N], SecretsError> {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).map_err(|_| SecretsError::NoRandomness)?;
    Ok(bytes)
}

/// Encodes `bytes` as lowercase hex.
pub(super) fn encode_hex(bytes: &[u8]) -> String {
    HEXLOWER.encode(bytes)
}

/// Returns a function for `map_err` that adds `path` to an I/O error.
pub(super) fn io_error(path: &Path) -> impl FnOnce(std::io::Error) -> SecretsError {
    let path = path.to_owned();
    |source| SecretsError::Unusable { path, source }
}

/// Rejects any access by other users. `wanted` is the mode to recommend.
fn check_permissions(path: &Path, mode: std::io::Result<u32>, wanted: u32) -> Result<(), SecretsError> {
    let mode = mode.map_err(io_error(path))?;
    if is_private_mode(mode) { Ok(()) } else { Err(SecretsError::TooOpen { path: path.to_owned(), mode, wanted }) }
}
