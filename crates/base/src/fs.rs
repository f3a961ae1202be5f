//! Crash-safe directory operations. Even a synced file can be lost on power failure unless its directory is also
//! synced.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::Path;

/// Durably creates a directory and any missing parents, with mode 0700.
pub fn create_directory(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)?;
    // Callers only write to the directory after this function returns, so a non-empty directory has already been
    // synced.
    if fs::read_dir(path)?.next().is_some() {
        return Ok(());
    }
    // Sync the ancestors even if this call created none, since the process that created them may have been killed
    // before syncing. An ancestor that is on another device or is unreadable must have existed already.
    let path = fs::canonicalize(path)?;
    let device = fs::metadata(&path)?.dev();
    for ancestor in path.ancestors().skip(1) {
        let directory = match File::open(ancestor) {
            Err(error) if error.kind() == ErrorKind::PermissionDenied => break,
            result => result?,
        };
        if directory.metadata()?.dev() != device {
            break;
        }
        directory.sync_all()?;
    }
    Ok(())
}

/// Like [`create_directory`], but also removes group and other permissions from an existing directory. Returns `false`
/// if that fails because another user owns the directory or the file system does not support modes.
///
/// # Errors
/// Fails if the directory cannot be created or inspected.
pub fn create_private_directory(path: &Path) -> io::Result<bool> {
    const GROUP_OTHER_BITS: u32 = 0o077;
    create_directory(path)?;
    let mode = fs::metadata(path)?.mode();
    if mode & GROUP_OTHER_BITS == 0 {
        return Ok(true);
    }
    // Some file systems silently ignore the new mode, so read it back.
    let _ = fs::set_permissions(path, Permissions::from_mode(mode & !GROUP_OTHER_BITS));
    Ok(fs::metadata(path)?.mode() & GROUP_OTHER_BITS == 0)
}

/// Syncs the parent directory of a file that was created, renamed or removed.
pub fn sync_parent_directory(path: &Path) -> io::Result<()> {
    let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    File::open(directory.unwrap_or(Path::new(".")))?.sync_all()
}
