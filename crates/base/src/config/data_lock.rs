//! The lock on a computer's data directory, which keeps one command from deleting data that another is using.
//! A command takes the lock before it starts to wait for anything or to write.
//!
//! Nodes, and commands that use the cluster in the directory, share the lock. A command that may replace or delete that
//! cluster holds it exclusively. Each node also locks its own subdirectory; releases before 0.6.0 take only that lock.

use std::fs::{self, File, TryLockError};
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::platform::fs::{DIRECTORY_LOCK_FILE, create_private_directories, open_directory_lock};
use crate::time::now;

/// How long to wait for the lock. `cloud-node up` may still hold it this long after `cloud-node down` has returned.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Debug, thiserror::Error)]
#[error(
    "{} is in use by another `cloud-node` command; hint: stop it first (run `cloud-node down` if it is `cloud-node up`), \
     or wait until it has finished",
    .path.display()
)]
#[non_exhaustive]
pub struct DataInUseError {
    pub path: PathBuf,
}

/// A held lock, released on drop. A directory that was created only for the lock is then removed.
#[derive(Debug)]
#[must_use]
pub struct DataLock {
    /// `None` if the directory is inaccessible. The command then fails at its own first access, with a better message.
    file: Option<File>,
    /// The directory, if it had to be created for this lock.
    created_directory: Option<PathBuf>,
}

impl DataLock {
    /// Takes the lock in order to use the cluster in `data`.
    ///
    /// # Errors
    /// Fails if a command holds the lock exclusively.
    pub fn shared(data: &Path) -> Result<DataLock, DataInUseError> {
        DataLock::acquire(data, File::try_lock_shared)
    }

    /// Takes the lock in order to replace or delete the cluster in `data`.
    ///
    /// # Errors
    /// Fails if any node or command holds the lock.
    pub fn exclusive(data: &Path) -> Result<DataLock, DataInUseError> {
        DataLock::acquire(data, File::try_lock)
    }

    fn acquire(data: &Path, try_lock: fn(&File) -> Result<(), TryLockError>) -> Result<DataLock, DataInUseError> {
        let deadline = now() + RELEASE_TIMEOUT;
        while now() < deadline {
            let created_directory = create_if_missing(data);
            let file = open_directory_lock(data).ok();
            let is_in_use = file.as_ref().is_some_and(|file| matches!(try_lock(file), Err(TryLockError::WouldBlock)));
            if !is_in_use {
                // Either the lock is held now, or locking is impossible here, which must not stop the command.
                return Ok(DataLock { file, created_directory });
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Err(DataInUseError { path: data.to_owned() })
    }
}

impl Drop for DataLock {
    fn drop(&mut self) {
        let Some(file) = self.file.take() else { return };
        let Some(created_directory) = &self.created_directory else { return };
        // Other processes may share the lock. Release it and take it again exclusively, which succeeds only if no other
        // process is using the directory. That alone decides, because `unlock` can report an error after it has worked.
        let _ = file.unlock();
        if file.try_lock().is_err() {
            return;
        }
        if let Some(name) = DIRECTORY_LOCK_FILE {
            let holds_only_the_lock = fs::read_dir(created_directory).is_ok_and(|entries| entries.count() == 1);
            if holds_only_the_lock {
                let _ = fs::remove_file(created_directory.join(name));
            }
            // Windows may keep a deleted file in its directory until the file is closed.
            drop(file);
        }
        // This fails unless the directory is empty.
        let _ = fs::remove_dir(created_directory);
    }
}

/// Returns the directory's path if this call created it. No fsync is needed yet, because creating a subdirectory for
/// data also syncs its ancestors.
fn create_if_missing(directory: &Path) -> Option<PathBuf> {
    if directory.exists() {
        return None;
    }
    create_private_directories(directory).ok()?;
    Some(directory.to_owned())
}
