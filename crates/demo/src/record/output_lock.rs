//! Keeps two commands from writing to one `--out` directory. Default directories have unique names, and need no lock.

use std::fs::{self, File, TryLockError};
use std::path::{Path, PathBuf};

use image_cloud_base::platform::fs::open_directory_lock;

/// Released on drop, or when the process is killed.
#[derive(Debug)]
#[must_use]
pub(crate) struct OutputLock {
    _file: Option<File>,
    /// The directory, if it was created for the lock. It is removed again if the command writes nothing.
    created: Option<PathBuf>,
}

impl OutputLock {
    /// Fails only if another command holds the lock. A file system without locks stays usable, and an inaccessible
    /// directory is reported by the first write.
    pub(crate) fn acquire(directory: &Path) -> Result<OutputLock, String> {
        let mut created = None;
        if !directory.exists() && fs::create_dir_all(directory).is_ok() {
            created = Some(directory.to_owned());
        }
        let file = open_directory_lock(directory).ok();
        if let Some(file) = &file
            && let Err(TryLockError::WouldBlock) = file.try_lock()
        {
            return Err(format!(
                "{} is in use by another run; hint: wait until that run has exited, or choose another --out DIR",
                directory.display()
            ));
        }
        Ok(OutputLock { _file: file, created })
    }
}

impl Drop for OutputLock {
    fn drop(&mut self) {
        if let Some(directory) = &self.created {
            // This fails unless the directory is empty.
            let _ = fs::remove_dir(directory);
        }
    }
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
}
