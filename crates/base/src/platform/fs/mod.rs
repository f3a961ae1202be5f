//! Files: privacy, identity, durability and disk space.
//!
//! Portable code must also respect these rules of Windows:
//!
//! - A lock is mandatory: only the handle that holds it can read or write the file.
//! - Syncing needs a handle with write access, and `set_len` a handle that is not in append mode.
//! - A directory cannot be opened with `File::open`, or renamed while a file in it is open.
//! - [`read_exact_at`] and [`write_all_at`] move the file's cursor.
//! - Operations on one handle and its duplicates take turns, so a read waits for another thread's sync.

#[cfg(any(windows, test))]
mod sddl;
#[cfg_attr(unix, path = "unix.rs")]
#[cfg_attr(windows, path = "windows.rs")]
mod system;

use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

pub use system::{
    DIRECTORY_LOCK_FILE, copy_permissions, create_new_private_directory, create_private_directories,
    create_private_file, evict_from_cache, exchange, file_id, file_version, is_stream, link_directory,
    open_directory_lock, os_string_from_bytes, ownership_hint, path_mode, preallocate, read_exact_at, remove_file,
    rename, restrict_hint, set_mode, sync_data, sync_file, touch, try_sync_directory, user_data_directory,
    write_all_at,
};
pub(crate) use system::{
    describe_mode, file_mode, open_file_id, open_private_file, restrict_directory, restrict_tree_hint,
};

/// The mode of a directory that only its owner can access.
pub const PRIVATE_DIRECTORY_MODE: u32 = 0o700;
/// The mode of a file that only its owner can access.
pub(crate) const PRIVATE_FILE_MODE: u32 = 0o600;

/// Whether every file in a directory must be closed before the directory can be renamed.
pub const OPEN_FILES_PREVENT_DIRECTORY_RENAME: bool = cfg!(windows);

/// The delays between attempts on a file that is in use, about one second in total.
const RETRY_DELAYS_MS: [u64; 8] = [1, 5, 15, 30, 60, 125, 250, 500];

/// Identifies a file or directory, whatever its name. FUSE drivers are an exception: they may give each spelling of a
/// name its own ID, and change the ID of a file that is not open.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FileId {
    /// Identifies the file system.
    pub device: u64,
    key: FileKey,
}

/// Identifies a file within its file system.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum FileKey {
    /// The inode number on Unix, and the file index on Windows.
    Index(u64),
    /// The hash of the canonical path, for a file without an index. It does not reveal hard links or a replaced file.
    #[cfg(any(windows, test))]
    PathHash([u8; 32]),
}

#[cfg(any(windows, test))]
impl FileKey {
    /// WebDAV, sshfs and some shared folders have no file indexes, and report 0 or all ones for every file.
    fn from_windows_index(index: u64, path: &Path) -> io::Result<FileKey> {
        if index != 0 && index != u64::MAX {
            return Ok(FileKey::Index(index));
        }
        // Some of these file systems cannot resolve a path either, or do not correct its case.
        let full_path = path.canonicalize().or_else(|_| std::path::absolute(path))?;
        let lowercase_path = full_path.to_string_lossy().to_lowercase();
        let hash = blake3::hash(lowercase_path.as_bytes());
        Ok(FileKey::PathHash(hash.into()))
    }
}

/// Changes when a file is written or replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileVersion {
    id: FileId,
    bytes: u64,
    /// A timestamp in the system's own unit. It is only compared for equality.
    changed_at: i128,
}

/// The size of a file system.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    /// The space that this user can still fill.
    pub free_bytes: u64,
    pub total_bytes: u64,
}

/// Measures the file system that contains `path`, which must exist.
pub fn disk_space(path: &Path) -> io::Result<DiskSpace> {
    let disk = fs4::statvfs(path)?;
    Ok(DiskSpace { free_bytes: disk.available_space(), total_bytes: disk.total_space() })
}

/// Whether `mode` admits nobody but the owner.
pub(crate) const fn is_private_mode(mode: u32) -> bool {
    mode & 0o077 == 0
}

/// Makes the creation, renaming and removal of a directory's entries as durable as its file system allows.
pub fn sync_directory(path: &Path) -> io::Result<()> {
    let _is_supported = try_sync_directory(path)?;
    Ok(())
}

/// Like [`std::fs::remove_dir_all`], but waits briefly for open files to be closed. Close your own files first: Windows,
/// NFS and FUSE keep a deleted file in its directory while it is open, and FUSE learns of a close with a delay.
pub fn remove_dir_all(path: &Path) -> io::Result<()> {
    retry_while_in_use(|| std::fs::remove_dir_all(path))
}

fn retry_while_in_use<T>(mut operation: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    for delay in RETRY_DELAYS_MS {
        match operation() {
            Err(error) if system::is_in_use(&error) => thread::sleep(Duration::from_millis(delay)),
            result => return result,
        }
    }
    operation()
}

/// Whether `file`, which was opened at `path`, has since been deleted, moved or replaced. A transient error, such
/// as that of a network share after a suspend, does not count.
pub fn is_displaced(file: &File, path: &Path) -> bool {
    // Some file systems renumber their files, so an ID saved when the file was opened could be outdated. Read both now.
    match (file_id(path), open_file_id(file, path)) {
        (Ok(id_at_path), Ok(id_of_open_file)) => id_at_path != id_of_open_file,
        (Err(error), _) | (_, Err(error)) => {
            matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory | ErrorKind::StaleNetworkFileHandle)
        }
    }
}

/// Whether `name` is one of the hidden files that Finder and Explorer create in directories that the user opens.
pub fn is_file_manager_metadata(name: &str) -> bool {
    name.starts_with("._") || [".DS_Store", "Thumbs.db", "desktop.ini"].contains(&name)
}

fn path_from_environment(name: &str) -> Option<PathBuf> {
    std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from)
}

fn xdg_data_home() -> Option<PathBuf> {
    path_from_environment("XDG_DATA_HOME").filter(|path| path.is_absolute())
}

#[cfg(test)]
mod tests;
