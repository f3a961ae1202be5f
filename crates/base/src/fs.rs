//! Crash-safe directory operations. Even a synced file can be lost on power failure unless its directory is also
//! synced.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{self, Path};

use crate::platform::fs::{create_private_directories, file_id, path_mode, restrict_directory, sync_directory};

/// Durably creates a directory and any missing parents, accessible only to this user.
pub fn create_directory(path: &Path) -> io::Result<()> {
    create_private_directories(path)?;
    // Callers only write to the directory after this function returns, so a non-empty directory has already been
    // synced.
    if fs::read_dir(path)?.next().is_some() {
        return Ok(());
    }
    // Sync the ancestors even if this call created none, since the process that created them may have been killed
    // before syncing. An ancestor that is on another device, unreadable or read-only must have existed already. On
    // macOS, the read-only system volume has the same device number as the data volume.
    // Some virtual drives on Windows have no canonical paths.
    let path = fs::canonicalize(path).or_else(|_| path::absolute(path))?;
    let device = file_id(&path)?.device;
    for ancestor in path.ancestors().skip(1) {
        let result = match file_id(ancestor) {
            Ok(id) if id.device != device => break,
            id => id.and_then(|_| sync_directory(ancestor)),
        };
        match result {
            Err(error) if matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem) => break,
            result => result?,
        }
    }
    Ok(())
}

/// Like [`create_directory`], but also revokes other users' access to an existing directory. Returns `false`
/// if that fails because another user owns the directory or the file system does not support permissions.
///
/// # Errors
/// Fails if the directory cannot be created or inspected.
pub fn create_private_directory(path: &Path) -> io::Result<bool> {
    const GROUP_OTHER_BITS: u32 = 0o077;
    create_directory(path)?;
    if path_mode(path)? & GROUP_OTHER_BITS == 0 {
        return Ok(true);
    }
    // Some file systems silently ignore the change, so read the permissions back.
    let _ = restrict_directory(path);
    Ok(path_mode(path)? & GROUP_OTHER_BITS == 0)
}

/// Syncs the parent directory of a file that was created, renamed or removed.
pub fn sync_parent_directory(path: &Path) -> io::Result<()> {
    let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    sync_directory(directory.unwrap_or(Path::new(".")))
}
