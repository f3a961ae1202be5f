//! The lock on a computer's data directory, which a command takes before it waits or writes.
//!
//! Nodes, and commands that use the cluster in the directory, share the lock. A command that may replace or delete that
//! cluster holds it alone. Each node also locks its own subdirectory, which is all that releases before 0.6.0 do.

use std::fs::{self, File, TryLockError};
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::platform::fs::{create_private_directories, open_directory_lock};
use crate::time::now;

/// A runner exits up to this long after `cloud-node down` has returned.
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

/// Released on drop. A directory that was created only for the lock is then removed.
#[derive(Debug)]
#[must_use]
pub struct DataLock {
    /// `None` if the directory is inaccessible. The command then fails at its own first access, with a better message.
    file: Option<File>,
    created: Option<PathBuf>,
}

impl DataLock {
    /// # Errors
    /// Fails if a command holds the lock alone.
    pub fn shared(data: &Path) -> Result<DataLock, DataInUseError> {
        DataLock::acquire(data, File::try_lock_shared)
    }

    /// # Errors
    /// Fails if any node or command holds the lock.
    pub fn exclusive(data: &Path) -> Result<DataLock, DataInUseError> {
        DataLock::acquire(data, File::try_lock)
    }

    fn acquire(data: &Path, try_lock: fn(&File) -> Result<(), TryLockError>) -> Result<DataLock, DataInUseError> {
        let deadline = now() + RELEASE_TIMEOUT;
        while now() < deadline {
            // Whoever creates a subdirectory also syncs this one.
            let created = (!data.exists() && create_private_directories(data).is_ok()).then(|| data.to_owned());
            let file = open_directory_lock(data).ok();
            match file.as_ref().map(try_lock) {
                Some(Err(TryLockError::WouldBlock)) => std::thread::sleep(POLL_INTERVAL),
                _ => return Ok(DataLock { file, created }),
            }
        }
        Err(DataInUseError { path: data.to_owned() })
    }
}

impl Drop for DataLock {
    fn drop(&mut self) {
        if let (Some(file), Some(created)) = (&self.file, &self.created)
            && file.unlock().is_ok()
            && file.try_lock().is_ok()
        {
            // This fails unless the directory is empty.
            let _ = fs::remove_dir(created);
        }
    }
}
