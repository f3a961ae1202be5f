//! Detects a blob disk that is not mounted, so that the node does not refill the directory below its mount point.
//!
//! Before a node first uses a blob directory on a separate disk, it ensures that the directory has a `cluster.id`, and
//! records the directory's path in a marker file on its data disk. The guard is then *armed*: if `cluster.id` later
//! disappears, the disk is presumed to be absent. The operator accepts a new disk by creating an empty `cluster.id`.
//!
//! `root` is the configured blob directory. It is *separate* unless it is in its default place on the data disk.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use image_cloud_base::fs::{Staging, create_private_directory, replace_file, sync_parent_directory};
use image_cloud_base::platform::fs::{file_id, os_string_from_bytes, try_sync_directory};

use super::layout::{OWNER_FILE, ignore_not_found};
use super::store::{BlobStore, BlobStoreError};

/// The files that tell whether the blob disk is mounted.
#[derive(Clone, Debug)]
pub(crate) struct BlobDiskGuard {
    /// The parent of the node's data directory, and by default of the blob directory.
    pub data_root: PathBuf,
    /// The marker file, inside the node's data directory.
    pub marker: PathBuf,
}

impl BlobDiskGuard {
    /// Fails if the directory has been in use and is now gone. Otherwise, records that it is in use.
    pub(super) fn check_and_arm(&self, store: &BlobStore) -> Result<(), BlobStoreError> {
        let root = &store.directory;
        let is_unmounted = self.is_unmounted(root).map_err(|error| store.disk_error(error))?;
        if is_unmounted {
            return Err(BlobStoreError::Unmounted { path: root.clone() });
        }
        // A full or read-only disk must still serve its blobs. The next use tries again.
        if let Err(error) = self.arm(root) {
            verbose!("cannot record the use of {} in {}: {error}", root.display(), self.marker.display());
        }
        Ok(())
    }

    fn is_unmounted(&self, root: &Path) -> io::Result<bool> {
        let owner_file = root.join(OWNER_FILE);
        if fs::exists(&owner_file)? {
            return Ok(false);
        }
        let was_in_use = is_armed(&self.marker, root)? || self.is_armed_by_neighbor(root);
        if !was_in_use {
            return Ok(false);
        }
        // Check again, because another node may have created `cluster.id` and its marker since the first check.
        Ok(!fs::exists(&owner_file)?)
    }

    /// Whether another node of this machine has recorded `root` in its marker. A new node has no marker yet. Without
    /// this check, it would recreate `cluster.id` below the mount point, and the disk would seem mounted to every node.
    fn is_armed_by_neighbor(&self, root: &Path) -> bool {
        // The marker is at `DATA/NODE/PATH`, and `PATH` is the same for every node.
        let path_in_data = self.marker.strip_prefix(&self.data_root).unwrap_or(Path::new(""));
        let path_in_node: PathBuf = path_in_data.iter().skip(1).collect();

        let Ok(entries) = fs::read_dir(&self.data_root) else { return false };
        for entry in entries.flatten() {
            let node_directory = entry.path();
            // Skip the directories that `cloud-node rescue` leaves behind, which have an extension.
            if node_directory.extension().is_some() {
                continue;
            }
            let marker = node_directory.join(&path_in_node);
            if is_armed(&marker, root).unwrap_or(false) {
                return true;
            }
        }
        false
    }

    /// Records that `root` is in use. Does nothing for the default directory, which cannot be unmounted on its own.
    fn arm(&self, root: &Path) -> io::Result<()> {
        if self.is_default(root)? || is_armed(&self.marker, root)? {
            return Ok(());
        }
        let owner_file = root.join(OWNER_FILE);
        if !fs::exists(&owner_file)? {
            create_private_directory(root)?;
            // Create an empty file, without truncating one that another node has just written.
            File::options().append(true).create(true).open(&owner_file)?;
            sync_parent_directory(&owner_file)?;
        }
        replace_file(&self.marker, Staging::Shared, root.as_os_str().as_encoded_bytes())
    }

    /// Whether `root` is directly inside `data_root`, and on the same disk if it exists.
    fn is_default(&self, root: &Path) -> io::Result<bool> {
        let data_device = file_id(&self.data_root)?.device;
        if root.parent() != Some(&self.data_root) {
            return Ok(false);
        }
        let root_id = ignore_not_found(file_id(root))?;
        Ok(root_id.is_none_or(|id| id.device == data_device))
    }

    /// Warns if a separate directory cannot be synced. The Raft log does the same for the data disk.
    pub(crate) fn warn_if_not_durable(&self, root: &Path) {
        if let Some(cause) = self.probe_sync(root) {
            log::warn!(
                "cannot sync {} ({cause}), so a power failure may lose stored images; hint: set `kept` to a directory \
                 that this user owns on a local disk",
                root.display()
            );
        }
    }

    /// Returns why a separate directory cannot be synced. Creates nothing, because its disk may be unmounted.
    fn probe_sync(&self, root: &Path) -> Option<String> {
        if self.is_default(root).unwrap_or(false) {
            return None;
        }
        let nearest_existing = root.ancestors().find(|directory| directory.is_dir())?;
        match try_sync_directory(nearest_existing) {
            Ok(true) => None,
            Ok(false) => Some("its file system cannot sync directories".to_owned()),
            Err(error) if nearest_existing == root => Some(error.to_string()),
            // This user may lack the permission to read an ancestor, so the error says nothing about `root`.
            Err(_) => None,
        }
    }

    /// The last separate directory that was in use.
    pub(super) fn armed_directory(&self) -> io::Result<Option<PathBuf>> {
        read_marker(&self.marker)
    }
}

fn read_marker(marker: &Path) -> io::Result<Option<PathBuf>> {
    let content = ignore_not_found(fs::read(marker))?;
    Ok(content.map(|bytes| os_string_from_bytes(bytes).into()))
}

/// Whether `marker` records that `root` is in use.
fn is_armed(marker: &Path, root: &Path) -> io::Result<bool> {
    Ok(read_marker(marker)?.is_some_and(|path| path.as_os_str() == root))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn separate_directory_must_not_disappear_after_its_first_use_by_any_local_node() {
        let temporary = tempfile::tempdir().unwrap();
        let [guard, new_node] = ["node-1", "node-2"].map(|node| {
            fs::create_dir(temporary.path().join(node)).unwrap();
            BlobDiskGuard {
                data_root: temporary.path().to_owned(),
                marker: temporary.path().join(node).join("kept.path"),
            }
        });
        for (name, is_guarded) in [("kept", false), ("photos/kept", true), ("moved/kept", true)] {
            let root = BlobStore { directory: temporary.path().join(name), reserved: 0 };
            assert!(guard.check_and_arm(&root).is_ok(), "{name} has never been used");
            assert_eq!(fs::remove_dir_all(&root.directory).is_ok(), is_guarded, "{name}");
            assert_eq!([&new_node, &guard].map(|guard| guard.check_and_arm(&root).is_err()), [is_guarded; 2], "{name}");
            assert!(!root.directory.exists(), "{name}");

            fs::create_dir_all(&root.directory).unwrap();
            fs::write(root.directory.join(OWNER_FILE), "").unwrap();
            assert!(guard.check_and_arm(&root).is_ok(), "{name} was accepted");
        }
    }

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs procfs, which cannot sync directories")]
    fn missing_directory_sync_is_detected_before_the_first_use() {
        let data = tempfile::tempdir().unwrap();
        let guard = BlobDiskGuard { data_root: data.path().to_owned(), marker: data.path().join("kept.path") };
        assert!(guard.probe_sync(Path::new("/proc/kept")).is_some());
        assert_eq!(guard.probe_sync(&data.path().join("photos/kept")), None);
        assert_eq!(fs::read_dir(&data).unwrap().count(), 0);
    }
}
