//! Makes the names of files survive a power cut. A synced file is still lost if the directory that names it was not synced.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::Path;

/// Makes a directory and the missing ones above it, for their owner alone. When this returns, they survive a power cut.
///
/// # Errors
/// The system refuses.
pub fn create_directory(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)?;
    // Nobody puts anything into a directory before this function has returned, so a directory that is not empty was synced.
    if fs::read_dir(path)?.next().is_some() {
        return Ok(());
    }
    // Syncs the directories above even if this call has made none: the process that made them may have been killed before it synced them. A
    // directory on another disk, or one that we may not read, was there before.
    let path = fs::canonicalize(path)?;
    let disk = fs::metadata(&path)?.dev();
    for above in path.ancestors().skip(1) {
        let directory = match File::open(above) {
            Err(error) if error.kind() == ErrorKind::PermissionDenied => break,
            opened => opened?,
        };
        if directory.metadata()?.dev() != disk {
            break;
        }
        directory.sync_all()?;
    }
    Ok(())
}

/// Like [`create_directory`], but also closes an existing directory to others. Returns false if that fails, because the directory belongs
/// to somebody else or its disk keeps no modes.
///
/// # Errors
/// The system refuses the directory itself.
pub fn create_private_directory(path: &Path) -> io::Result<bool> {
    const OTHERS: u32 = 0o077;
    create_directory(path)?;
    let mode = fs::metadata(path)?.mode();
    if mode & OTHERS == 0 {
        return Ok(true);
    }
    // Some disks accept the new mode and keep the old one, so the mode is read again.
    let _ = fs::set_permissions(path, Permissions::from_mode(mode & !OTHERS));
    Ok(fs::metadata(path)?.mode() & OTHERS == 0)
}

/// Syncs the directory of a file that was made, renamed or removed.
///
/// # Errors
/// The system refuses.
pub fn sync_name(path: &Path) -> io::Result<()> {
    let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    File::open(directory.unwrap_or(Path::new(".")))?.sync_all()
}
