//! Crash-safe file operations. Even a synced file can be lost on power failure unless its directory is also synced.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::path::{self, Path, PathBuf};

use parking_lot::Mutex;

use crate::platform::fs::{
    create_private_directories, create_private_file, file_id, is_private_mode, path_mode, remove_file, rename,
    restrict_directory, sync_directory, sync_file,
};

/// The canonical paths of directories that are known to be durable, because this process has synced their parents.
static DURABLE_DIRECTORIES: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());
/// The directories passed to [`mark_temporary`].
static TEMPORARY_DIRECTORIES: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());

/// Declares that nothing in `directory` is needed after a power failure, so that this module skips its syncs there.
pub fn mark_temporary(directory: &Path) {
    TEMPORARY_DIRECTORIES.lock().insert(directory.to_owned());
}

fn is_temporary(path: &Path) -> bool {
    TEMPORARY_DIRECTORIES.lock().iter().any(|directory| path.starts_with(directory))
}

/// Durably creates a directory and any missing parents, accessible only to this user.
pub fn create_directory(path: &Path) -> io::Result<()> {
    create_directory_with(path, &mut sync_directory)
}

/// Like [`create_directory`], but syncs directories with `sync`, which tests replace.
fn create_directory_with(path: &Path, sync: &mut dyn FnMut(&Path) -> io::Result<()>) -> io::Result<()> {
    if !path.exists() {
        // Forget directories that were removed, so that their parents are synced again when they are recreated.
        DURABLE_DIRECTORIES.lock().retain(|directory| directory.exists());
    }
    create_private_directories(path)?;
    if is_temporary(path) {
        return Ok(());
    }
    // Callers only write to the directory after this function returns, so a directory with entries was synced before.
    let has_entries = fs::read_dir(path)?.next().is_some();
    if has_entries {
        return Ok(());
    }
    // Sync the ancestors even if this call created none, since the process that created them may have been killed
    // before syncing.
    sync_ancestors(path, sync)
}

/// Syncs the ancestors of `path`, from its parent upward.
///
/// Only an ancestor in which a directory may have been created needs a sync. So this stops at the first one that is on
/// another device, unreadable or read-only. Comparing devices is not enough, because on macOS the read-only system
/// volume has the same device number as the data volume.
fn sync_ancestors(path: &Path, sync: &mut dyn FnMut(&Path) -> io::Result<()>) -> io::Result<()> {
    // Some virtual drives on Windows have no canonical paths.
    let path = fs::canonicalize(path).or_else(|_| path::absolute(path))?;
    let device = file_id(&path)?.device;
    match sync_ancestors_on_device(&path, device, sync) {
        Err(error) if matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem) => Ok(()),
        result => result,
    }
}

/// Syncs the ancestors of `path` that are on `device`. Each sync makes the directory one level below durable.
fn sync_ancestors_on_device(path: &Path, device: u64, sync: &mut dyn FnMut(&Path) -> io::Result<()>) -> io::Result<()> {
    for directory in path.ancestors() {
        let Some(parent) = directory.parent() else { break };
        if DURABLE_DIRECTORIES.lock().contains(directory) {
            continue;
        }
        if file_id(parent)?.device != device {
            break;
        }
        sync(parent)?;
        DURABLE_DIRECTORIES.lock().insert(directory.to_owned());
    }
    Ok(())
}

/// Like [`create_directory`], but also revokes other users' access to an existing directory. Returns `false`
/// if that fails because another user owns the directory or the file system does not support permissions.
///
/// # Errors
/// Fails if the directory cannot be created or inspected.
pub fn create_private_directory(path: &Path) -> io::Result<bool> {
    create_directory(path)?;
    if is_private_mode(path_mode(path)?) {
        return Ok(true);
    }
    // Some file systems silently ignore the change, so read the permissions back.
    let _ = restrict_directory(path);
    Ok(is_private_mode(path_mode(path)?))
}

/// Syncs the parent directory of a file that was created, renamed or removed.
pub fn sync_parent_directory(path: &Path) -> io::Result<()> {
    if is_temporary(path) {
        return Ok(());
    }
    // The parent of a bare file name is the empty path.
    let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    sync_directory(directory.unwrap_or(Path::new(".")))
}

/// Like [`sync_parent_directory`] for a file that the user asked for, whose directory need not be readable. Not for a
/// node's data, where a failed sync is a disk fault.
pub fn sync_parent_of_user_output(path: &Path) -> io::Result<()> {
    match sync_parent_directory(path) {
        // A write-only directory (a drop folder) accepts files, but cannot be opened.
        Err(error) if error.kind() == ErrorKind::PermissionDenied => Ok(()),
        result => result,
    }
}

/// The kind of staging file that [`replace_file`] writes first, and then renames to the target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Staging {
    /// `NAME.new`, for a file with a single writer. The next write removes what a crash left.
    Exclusive,
    /// Like `Exclusive`, but accessible only to this user.
    Private,
    /// `STEM.NUMBER.part`, for a file that several processes may write at once.
    Shared,
}

impl Staging {
    /// Returns the path of a staging file for `target`.
    pub fn path(self, target: &Path) -> PathBuf {
        if self == Staging::Shared {
            return target.with_extension(format!("{:016x}.part", rand::random::<u64>()));
        }
        let mut path = target.as_os_str().to_owned();
        path.push(".new");
        path.into()
    }

    /// Creates the staging file, after removing any that a crash left at `path`.
    fn create(self, path: &Path) -> io::Result<File> {
        if let Err(error) = remove_file(path)
            && error.kind() != ErrorKind::NotFound
        {
            return Err(error);
        }
        if self == Staging::Private { create_private_file(path) } else { File::create_new(path) }
    }
}

/// Creates or replaces a file atomically and durably. After a crash, it has the old or the complete new contents.
pub fn replace_file(path: &Path, staging: Staging, contents: &[u8]) -> io::Result<()> {
    replace_file_with(path, staging, |file| file.write_all(contents))?;
    sync_parent_directory(path)
}

/// Like [`replace_file`], with the contents that `write` produces. The replacement is durable only after the caller has
/// synced the directory.
pub fn replace_file_with(
    path: &Path,
    staging: Staging,
    write: impl FnOnce(&mut File) -> io::Result<()>,
) -> io::Result<()> {
    let staging_path = staging.path(path);
    let mut file = staging.create(&staging_path)?;
    let written = write(&mut file).and_then(|()| sync_unless_temporary(&file, path));
    // On Windows, readers cannot open the file before it is closed.
    drop(file);
    let replaced = written.and_then(|()| rename(&staging_path, path));
    if replaced.is_err() {
        let _ = fs::remove_file(&staging_path);
    }
    replaced
}

fn sync_unless_temporary(file: &File, path: &Path) -> io::Result<()> {
    if is_temporary(path) { Ok(()) } else { sync_file(file) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_replacement_keeps_the_old_file_and_leaves_nothing_behind() {
        for staging in [Staging::Exclusive, Staging::Private, Staging::Shared] {
            let directory = tempfile::tempdir().unwrap();
            let path = directory.path().join("a.txt");
            if staging != Staging::Shared {
                fs::write(staging.path(&path), "left by a crash").unwrap();
            }
            replace_file(&path, staging, b"old").unwrap();
            let fail = |file: &mut File| file.write_all(b"new").and(Err(ErrorKind::StorageFull.into()));
            assert_eq!(replace_file_with(&path, staging, fail).unwrap_err().kind(), ErrorKind::StorageFull);
            assert_eq!(fs::read(&path).unwrap(), b"old");
            assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
        }
    }

    #[test]
    fn each_directory_entry_is_synced_once() {
        let temporary = tempfile::tempdir().unwrap();
        let root = fs::canonicalize(temporary.path()).unwrap();
        let check = |path: &str, expected: &[&str]| {
            let mut synced = Vec::new();
            let mut record = |path: &Path| {
                synced.extend(path.strip_prefix(&root).map(Path::to_owned));
                Ok(())
            };
            create_directory_with(&root.join(path), &mut record).unwrap();
            assert_eq!(synced, expected.iter().map(Path::new).collect::<Vec<_>>(), "{path}");
        };
        // A killed process left these.
        fs::create_dir_all(root.join("a/b")).unwrap();
        check("a/b", &["a", ""]);
        check("a/b", &[]);
        check("a/c/d", &["a/c", "a"]);
        fs::remove_dir_all(root.join("a")).unwrap();
        check("a/b", &["a", ""]);
        mark_temporary(&root.join("a"));
        check("a/e", &[]);
    }

    #[test]
    #[cfg(unix)]
    fn only_user_output_may_go_to_a_drop_folder() {
        use crate::platform::fs::set_mode;
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("a.png");
        set_mode(folder.path(), 0o300).unwrap();
        // Root can open any directory.
        let is_readable = File::open(folder.path()).is_ok();
        assert_eq!(sync_parent_directory(&path).is_ok(), is_readable);
        sync_parent_of_user_output(&path).unwrap();
        assert!(sync_parent_of_user_output(&folder.path().join("missing/a.png")).is_err());
        set_mode(folder.path(), 0o700).unwrap();
    }
}
