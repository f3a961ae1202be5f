//! Files that only their owner may read. They are replaced atomically: a crash leaves the old file or the new one.

use std::fs::{self, File, OpenOptions};
use std::io::{ErrorKind, Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use aws_lc_rs::rand::{SecureRandom, SystemRandom};
use data_encoding::HEXLOWER;

use super::SecretsError;
use crate::config::text_encoding;
use crate::fs::create_directory;

const DIRECTORY_MODE: u32 = 0o700;
const FILE_MODE: u32 = 0o600;

/// Largest secret that is read, in bytes.
const FILE_LIMIT: u64 = 64 << 10;

/// A directory of secrets: mode 0700, its files 0600.
#[derive(Debug)]
pub struct SecretDirectory(PathBuf);

impl SecretDirectory {
    /// Opens a directory that must exist.
    ///
    /// # Errors
    /// The directory is missing, unusable or too open.
    pub fn open(path: &Path) -> Result<Self, SecretsError> {
        let metadata = fs::metadata(path).map_err(unusable(path))?;
        refuse_if_others_may_use(path, &metadata, DIRECTORY_MODE)?;
        Ok(SecretDirectory(path.to_owned()))
    }

    /// Opens a directory, and makes it durably if it is missing. If a power cut could remove it, the cluster key might be lost while
    /// pictures that were sealed under that key remain.
    ///
    /// # Errors
    /// It cannot be made, or is too open.
    pub fn create(path: &Path) -> Result<Self, SecretsError> {
        create_directory(path).map_err(unusable(path))?;
        SecretDirectory::open(path)
    }

    /// Opens a subdirectory, and makes it durably if it is missing.
    ///
    /// # Errors
    /// It cannot be made, or is too open.
    pub fn child(&self, name: &str) -> Result<Self, SecretsError> {
        SecretDirectory::create(&self.path(name))
    }

    /// Locks the directory until the returned file is dropped. Waits until no other process holds the lock.
    ///
    /// # Errors
    /// The lock file cannot be used.
    pub fn lock(&self) -> Result<File, SecretsError> {
        let path = self.path("lock");
        let mut options = OpenOptions::new();
        let file = options.create(true).truncate(false).write(true).mode(FILE_MODE).open(&path);
        let file = file.map_err(unusable(&path))?;
        file.lock().map_err(unusable(&path))?;
        Ok(file)
    }

    /// Where a file of this directory is.
    pub fn path(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }

    /// Whether the directory has a file of this name.
    pub fn has(&self, name: &str) -> bool {
        self.path(name).exists()
    }

    /// The path of a file that must exist.
    ///
    /// # Errors
    /// It is missing.
    pub fn existing(&self, name: &str) -> Result<PathBuf, SecretsError> {
        let path = self.path(name);
        if path.exists() { Ok(path) } else { Err(SecretsError::Missing { path }) }
    }

    /// Replaces a file atomically and durably: after a crash it has the whole new content, or the old one.
    ///
    /// # Errors
    /// The system refuses.
    pub fn write(&self, name: &str, text: &str) -> Result<(), SecretsError> {
        let path = self.path(name);
        let temporary = self.path(&format!("{name}.new"));
        let write = || {
            if let Err(error) = fs::remove_file(&temporary)
                && error.kind() != ErrorKind::NotFound
            {
                return Err(error);
            }
            let mut file = OpenOptions::new().create_new(true).write(true).mode(FILE_MODE).open(&temporary)?;
            file.write_all(text.as_bytes())?;
            file.sync_all()?;
            fs::rename(&temporary, &path)?;
            File::open(&self.0)?.sync_all()
        };
        write().map_err(unusable(&path))
    }

    /// Renames a file durably. It replaces a file that has the new name already.
    ///
    /// # Errors
    /// The system refuses.
    pub fn rename(&self, from: &str, to: &str) -> Result<(), SecretsError> {
        let from = self.path(from);
        fs::rename(&from, self.path(to)).map_err(unusable(&from))?;
        self.sync()
    }

    /// Removes a file, durably, if it is there.
    ///
    /// # Errors
    /// The system refuses.
    pub fn remove(&self, name: &str) -> Result<(), SecretsError> {
        let path = self.path(name);
        match fs::remove_file(&path) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(unusable(&path)(error)),
            _ => self.sync(),
        }
    }

    /// The sorted names of all files and subdirectories.
    ///
    /// # Errors
    /// The directory cannot be read.
    pub fn names(&self) -> Result<Vec<String>, SecretsError> {
        let entries = fs::read_dir(&self.0).map_err(unusable(&self.0))?;
        let mut names: Vec<String> = entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok()).collect();
        names.sort();
        Ok(names)
    }

    /// Opens a file to read and write it, makes it if it is missing, and waits for its lock. If the process that held the lock has removed
    /// the file, a new one is made.
    ///
    /// # Errors
    /// The system refuses, or the file is too open.
    pub fn open_locked(&self, name: &str) -> Result<File, SecretsError> {
        let path = self.path(name);
        loop {
            let mut options = OpenOptions::new();
            let options = options.create(true).truncate(false).read(true).write(true).mode(FILE_MODE);
            let file = options.open(&path).map_err(unusable(&path))?;
            file.lock().map_err(unusable(&path))?;
            let metadata = file.metadata().map_err(unusable(&path))?;
            refuse_if_others_may_use(&path, &metadata, FILE_MODE)?;
            let is_still_there = fs::metadata(&path).is_ok_and(|there| there.ino() == metadata.ino());
            if is_still_there {
                self.sync()?;
                return Ok(file);
            }
        }
    }

    fn sync(&self) -> Result<(), SecretsError> {
        File::open(&self.0).and_then(|directory| directory.sync_all()).map_err(unusable(&self.0))
    }
}

/// Reads a secret of mode 0600. Of a file that is far too long, it returns only the beginning.
///
/// # Errors
/// It is missing, unusable, too open or no text.
pub fn read(path: &Path) -> Result<String, SecretsError> {
    let file = File::open(path).map_err(unusable(path))?;
    refuse_if_others_may_use(path, &file.metadata().map_err(unusable(path))?, FILE_MODE)?;
    let mut bytes = Vec::new();
    file.take(FILE_LIMIT).read_to_end(&mut bytes).map_err(unusable(path))?;
    text_encoding::decode(&bytes).map_err(|source| SecretsError::NotText { path: path.to_owned(), source })
}

/// `N` fresh random bytes.
///
/// # Errors
/// The system has none.
pub fn random<const N: usize>() -> Result<[u8; N], SecretsError> {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).map_err(|_| SecretsError::NoRandomness)?;
    Ok(bytes)
}

/// Bytes as hexadecimal digits.
pub(super) fn hex(bytes: &[u8]) -> String {
    HEXLOWER.encode(bytes)
}

pub(super) fn unusable(path: &Path) -> impl FnOnce(std::io::Error) -> SecretsError {
    let path = path.to_owned();
    |source| SecretsError::Unusable { path, source }
}

/// Refuses a mode that lets others read, write or enter. Other bits do not matter: a directory inherits the setgid bit, for example, and
/// `chmod 700` leaves it there.
fn refuse_if_others_may_use(path: &Path, metadata: &fs::Metadata, wanted: u32) -> Result<(), SecretsError> {
    let mode = metadata.mode() & 0o777;
    if mode & !wanted == 0 { Ok(()) } else { Err(SecretsError::TooOpen { path: path.to_owned(), mode, wanted }) }
}
