//! Owner-only files for secrets. Writes are atomic: a crash leaves either the old or the new file.

use std::fs::{self, File, OpenOptions};
use std::io::{ErrorKind, Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use aws_lc_rs::rand::{SecureRandom, SystemRandom};
use data_encoding::HEXLOWER;

use super::SecretsError;
use crate::config::decode_text_file;
use crate::fs::create_directory;

const DIRECTORY_MODE: u32 = 0o700;
const FILE_MODE: u32 = 0o600;

/// Maximum number of bytes read from a secret file.
const MAX_FILE_BYTES: u64 = 64 << 10;

/// A secrets directory with mode 0700, whose files have mode 0600.
#[derive(Debug)]
pub struct SecretDirectory(PathBuf);

impl SecretDirectory {
    /// Opens an existing directory.
    ///
    /// # Errors
    /// Fails if the directory is missing, inaccessible or too permissive.
    pub fn open(path: &Path) -> Result<Self, SecretsError> {
        let metadata = fs::metadata(path).map_err(io_error(path))?;
        check_permissions(path, &metadata, DIRECTORY_MODE)?;
        Ok(SecretDirectory(path.to_owned()))
    }

    /// Opens a directory, creating it durably if needed. Without the fsync, a power failure could lose the cluster key
    /// while images sealed with it still exist.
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
        let mut options = OpenOptions::new();
        let file = options.create(true).truncate(false).write(true).mode(FILE_MODE).open(&path);
        let file = file.map_err(io_error(&path))?;
        file.lock().map_err(io_error(&path))?;
        Ok(file)
    }

    /// Returns the path of `name` in this directory.
    pub fn path(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }

    /// Returns whether `name` exists in this directory.
    pub fn has(&self, name: &str) -> bool {
        self.path(name).exists()
    }

    /// Returns the path of a required file.
    ///
    /// # Errors
    /// Returns [`SecretsError::Missing`] if the file does not exist.
    pub fn existing_path(&self, name: &str) -> Result<PathBuf, SecretsError> {
        let path = self.path(name);
        if path.exists() { Ok(path) } else { Err(SecretsError::Missing { path }) }
    }

    /// Replaces a file atomically and durably. After a crash, it has either the old or the complete new contents.
    pub fn write(&self, name: &str, text: &str) -> Result<(), SecretsError> {
        let path = self.path(name);
        let temp_path = self.path(&format!("{name}.new"));
        let write = || {
            if let Err(error) = fs::remove_file(&temp_path)
                && error.kind() != ErrorKind::NotFound
            {
                return Err(error);
            }
            let mut file = OpenOptions::new().create_new(true).write(true).mode(FILE_MODE).open(&temp_path)?;
            file.write_all(text.as_bytes())?;
            file.sync_all()?;
            fs::rename(&temp_path, &path)?;
            File::open(&self.0)?.sync_all()
        };
        write().map_err(io_error(&path))
    }

    /// Renames a file durably, overwriting the destination if it exists.
    pub fn rename(&self, from: &str, to: &str) -> Result<(), SecretsError> {
        let from = self.path(from);
        fs::rename(&from, self.path(to)).map_err(io_error(&from))?;
        self.sync()
    }

    /// Removes a file durably. A missing file is not an error.
    pub fn remove(&self, name: &str) -> Result<(), SecretsError> {
        let path = self.path(name);
        match fs::remove_file(&path) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(io_error(&path)(error)),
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
            let mut options = OpenOptions::new();
            let options = options.create(true).truncate(false).read(true).write(true).mode(FILE_MODE);
            let file = options.open(&path).map_err(io_error(&path))?;
            file.lock().map_err(io_error(&path))?;
            let metadata = file.metadata().map_err(io_error(&path))?;
            check_permissions(&path, &metadata, FILE_MODE)?;
            let is_same_file = fs::metadata(&path).is_ok_and(|current| current.ino() == metadata.ino());
            if is_same_file {
                self.sync()?;
                return Ok(file);
            }
        }
    }

    fn sync(&self) -> Result<(), SecretsError> {
        File::open(&self.0).and_then(|directory| directory.sync_all()).map_err(io_error(&self.0))
    }
}

/// Reads a secret file with mode 0600, truncated to `MAX_FILE_BYTES` bytes.
///
/// # Errors
/// Fails if the file is missing, inaccessible, too permissive or not text.
pub fn read(path: &Path) -> Result<String, SecretsError> {
    let file = File::open(path).map_err(io_error(path))?;
    check_permissions(path, &file.metadata().map_err(io_error(path))?, FILE_MODE)?;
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

pub(super) fn io_error(path: &Path) -> impl FnOnce(std::io::Error) -> SecretsError {
    let path = path.to_owned();
    |source| SecretsError::Unusable { path, source }
}

/// Rejects permission bits beyond `wanted`. Special bits are ignored: for example, a directory inherits the setgid bit,
/// and `chmod 700` does not clear it.
fn check_permissions(path: &Path, metadata: &fs::Metadata, wanted: u32) -> Result<(), SecretsError> {
    let mode = metadata.mode() & 0o777;
    if mode & !wanted == 0 { Ok(()) } else { Err(SecretsError::TooOpen { path: path.to_owned(), mode, wanted }) }
}
