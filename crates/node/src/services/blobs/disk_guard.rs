//! Detects a blob disk that is not mounted, so that the node does not refill the directory below its mount point.
//!
//! Once a blob directory on a separate disk has its `cluster.id`, the node records the directory's path in a marker
//! file on its data disk. If `cluster.id` later disappears, the disk is presumed to be absent. The operator accepts a
//! new disk by creating an empty `cluster.id`.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use image_cloud_base::platform::fs::{file_id, os_string_from_bytes};

use super::directory::{OWNER_FILE, ignore_not_found, write_atomically};
use super::store::{BlobStore, BlobStoreError};

/// The files that tell whether the blob disk is mounted.
#[derive(Clone, Debug)]
pub(crate) struct BlobDiskGuard {
    /// The parent of the node's data directory, and by default of the blob directory.
    pub data: PathBuf,
    pub marker: PathBuf,
}

impl BlobDiskGuard {
    /// Fails if the directory has been in use and is now gone.
    pub(super) fn check(&self, root: &BlobStore) -> Result<(), BlobStoreError> {
        let has_owner = fs::exists(root.directory.join(OWNER_FILE)).map_err(|error| root.disk_error(error))?;
        if !has_owner && self.is_armed(&root.directory).map_err(|error| root.disk_error(error))? {
            return Err(BlobStoreError::Unmounted { path: root.directory.clone() });
        }
        Ok(())
    }

    /// Records that the directory is in use, unless it is the default one on the data disk, which cannot be unmounted.
    pub(super) fn arm(&self, root: &Path) -> io::Result<()> {
        let Some(owner_file) = ignore_not_found(file_id(&root.join(OWNER_FILE)))? else { return Ok(()) };
        let is_default = root.parent() == Some(&self.data) && owner_file.device == file_id(&self.data)?.device;
        if is_default || self.is_armed(root)? {
            return Ok(());
        }
        write_atomically(&self.marker, root.as_os_str().as_encoded_bytes())
    }

    fn is_armed(&self, root: &Path) -> io::Result<bool> {
        Ok(self.armed_directory()?.is_some_and(|path| path.as_os_str() == root))
    }

    /// The last separate directory that was in use.
    pub(super) fn armed_directory(&self) -> io::Result<Option<PathBuf>> {
        Ok(ignore_not_found(fs::read(&self.marker))?.map(|path| os_string_from_bytes(path).into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_separate_directory_that_was_in_use_must_not_disappear() {
        let temporary = tempfile::tempdir().unwrap();
        let guard = BlobDiskGuard { data: temporary.path().to_owned(), marker: temporary.path().join("kept.path") };
        for (name, is_guarded) in [("kept", false), ("photos/kept", true), ("moved/kept", true)] {
            let root = BlobStore { directory: temporary.path().join(name), reserved: 0 };
            let initialize = || {
                fs::create_dir_all(&root.directory).unwrap();
                fs::write(root.directory.join(OWNER_FILE), "").unwrap();
            };
            guard.arm(&root.directory).unwrap();
            assert!(guard.check(&root).is_ok(), "{name} has never been used");
            initialize();
            guard.arm(&root.directory).unwrap();
            fs::remove_dir_all(&root.directory).unwrap();
            assert_eq!(guard.check(&root).is_err(), is_guarded, "{name}");
            initialize();
            assert!(guard.check(&root).is_ok(), "{name} was accepted");
        }
    }
}
