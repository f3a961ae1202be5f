//! Keeps two commands from writing to one `--out` directory. Default directories have unique names, and need no lock.
//!
//! Depending on the platform, the lock is held on the directory itself or on a lock file in it.

use std::fs::{self, File, TryLockError};
use std::path::{Path, PathBuf};

use image_cloud_base::platform::fs::{DIRECTORY_LOCK_FILE, is_displaced, open_directory_lock};

/// An exclusive lock on an output directory. It is released on drop, or when the process is killed.
#[derive(Debug)]
#[must_use]
pub(crate) struct OutputLock {
    /// The handle that holds the lock, or `None` if it could not be opened.
    file: Option<File>,
    directory: PathBuf,
    /// Whether the directory was created for the lock. It is removed again if the command writes nothing.
    created_directory: bool,
}

impl OutputLock {
    /// Fails only if another command holds the lock. A file system without locks stays usable, and an inaccessible
    /// directory is reported by the first write.
    pub(crate) fn acquire(directory: &Path) -> Result<OutputLock, String> {
        let created_directory = if directory.exists() { false } else { fs::create_dir_all(directory).is_ok() };
        let file = open_directory_lock(directory).ok();
        if let Some(file) = &file
            && !try_claim(file, directory)
        {
            return Err(format!(
                "{} is in use by another run; hint: wait until that run has exited, or choose another --out DIR",
                directory.display()
            ));
        }
        Ok(OutputLock { file, directory: directory.to_owned(), created_directory })
    }

    /// Whether the path is a file, or a directory that holds more than this lock.
    pub(crate) fn has_contents(&self) -> bool {
        let Ok(entries) = fs::read_dir(&self.directory) else { return self.directory.is_file() };
        let lock_file = lock_file_path(&self.directory);
        entries.flatten().any(|entry| Some(entry.path()) != lock_file)
    }
}

impl Drop for OutputLock {
    fn drop(&mut self) {
        // Remove the file before unlocking it. Otherwise, this could remove a file that the next command has locked.
        if let Some(path) = lock_file_path(&self.directory)
            && self.file.is_some()
        {
            let _ = fs::remove_file(path);
            // Closing the handle releases the lock.
            self.file = None;
        }
        if self.created_directory {
            // This fails unless the directory is empty.
            let _ = fs::remove_dir(&self.directory);
        }
    }
}

/// Locks `file`. Returns `false` if another command holds the lock. Also returns `false` if the lock file was removed
/// or replaced (*displaced*) after it was opened, because locking the old file keeps no other command out.
fn try_claim(file: &File, directory: &Path) -> bool {
    // Any other error is ignored, so that a file system without locks stays usable.
    if let Err(TryLockError::WouldBlock) = file.try_lock() {
        return false;
    }
    match lock_file_path(directory) {
        Some(path) => !is_displaced(file, &path),
        None => true,
    }
}

/// Returns the path of the lock file, or `None` on platforms that lock the directory itself.
fn lock_file_path(directory: &Path) -> Option<PathBuf> {
    DIRECTORY_LOCK_FILE.map(|name| directory.join(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_has_one_writer_under_any_name() {
        let root = tempfile::tempdir().unwrap();
        let out = root.path().join("out");
        let sweep = OutputLock::acquire(&out).unwrap();
        let _child = OutputLock::acquire(&out.join("run-1")).unwrap();
        for name in ["out", "out/.", "out/run-1/..", "out/run-1"] {
            let error = OutputLock::acquire(&root.path().join(name)).unwrap_err();
            assert!(error.contains("is in use by another run"), "{error}");
        }
        drop(sweep);
        assert!(OutputLock::acquire(&out).is_ok());
    }

    #[test]
    fn lock_is_not_content_and_leaves_nothing_behind() {
        let root = tempfile::tempdir().unwrap();
        for out in [root.path().to_owned(), root.path().join("new")] {
            let lock = OutputLock::acquire(&out).unwrap();
            assert!(!lock.has_contents());
            drop(lock);
            assert_eq!(fs::read_dir(&root).unwrap().count(), 0);
        }
        let file = root.path().join("report.json");
        fs::write(&file, "").unwrap();
        for out in [root.path(), &file] {
            assert!(OutputLock::acquire(out).unwrap().has_contents());
        }
    }
}
