//! Access to the blob directory for restores and migrations.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use image_cloud_base::fs::create_private_directory;
use image_cloud_base::id::ClusterId;
use image_cloud_base::protocol::blobs::BlobRef;
use image_cloud_base::protocol::cluster_version::ClusterVersion;
use image_cloud_core::blob_lifecycle::CopyLocation;

use super::layout::{BlobDirectory, OWNER_FILE, ignore_not_found};
use super::store::{BlobStore, QUARANTINE_DIR, open_if_intact};

fn store_at(root: &Path) -> BlobStore {
    BlobStore { directory: root.to_owned(), reserved: 0 }
}

/// Returns the directories below `root` in which the nodes of `cluster` find blobs.
pub(crate) fn blob_search_path(root: &Path, cluster: ClusterId) -> [PathBuf; 4] {
    let subdirectory = BlobDirectory::subdirectory(&store_at(root), cluster).store.directory;
    [root.to_owned(), root.join(QUARANTINE_DIR), subdirectory.join(QUARANTINE_DIR), subdirectory]
}

/// Opens the first copy of a blob in `directories`, and changes nothing.
pub(super) fn find_copy(
    directories: impl IntoIterator<Item = PathBuf>,
    blob: BlobRef,
    should_verify: bool,
) -> io::Result<Option<File>> {
    for path in directories.into_iter().map(|directory| directory.join(blob.hash.to_string())) {
        let file = if should_verify { open_if_intact(&path, blob.hash) } else { File::open(&path).map(Some) };
        if let Some(file) = ignore_not_found(file)?.flatten()
            && file.metadata()?.len() == blob.bytes
        {
            return Ok(Some(file));
        }
    }
    Ok(None)
}

/// The blobs of one cluster's directory, including the quarantined ones.
pub(crate) struct BlobDirectoryContents {
    pub cluster: ClusterId,
    pub blobs: BTreeSet<BlobRef>,
    store: BlobStore,
}

impl BlobDirectoryContents {
    /// Fails unless it is certain which cluster the blobs belong to.
    pub fn read(directory: &Path) -> io::Result<BlobDirectoryContents> {
        let named_cluster =
            |path: &Path| -> Option<ClusterId> { path.file_name()?.to_str()?.strip_prefix("cluster-")?.parse().ok() };
        let owner = ignore_not_found(fs::read_to_string(directory.join(OWNER_FILE)))?;
        let Some(cluster) = named_cluster(directory).or_else(|| owner?.trim().parse().ok()) else {
            return Err(io::Error::other(format!(
                "no {OWNER_FILE} names its cluster; hint: pass the `kept` directory, or its subdirectory cluster-ID, \
                 with --from"
            )));
        };
        let store = store_at(directory);
        for path in fs::read_dir(directory)?.flatten().map(|entry| entry.path()) {
            if named_cluster(&path).is_some() {
                log::warn!("skipping {}; hint: if it belongs to your cluster, pass it with --from", path.display());
            }
        }
        // A corrupt copy matters only if it has no replacement.
        let mut copies = store.list(|_, _| ())?;
        copies.sort_by_key(|copy| (copy.blob.hash, copy.location == CopyLocation::SetAside));
        copies.dedup_by_key(|copy| copy.blob.hash);
        Ok(BlobDirectoryContents { cluster, blobs: copies.iter().map(|copy| copy.blob).collect(), store })
    }

    /// Opens and verifies a blob. Returns `None` if it has been deleted.
    pub fn open(&self, blob: BlobRef) -> io::Result<Option<File>> {
        // A running node may move the file in either direction.
        let directories = [self.store.directory.clone(), self.store.quarantine_dir(), self.store.directory.clone()];
        match find_copy(directories.clone(), blob, true)? {
            None if self.store.corrupt_path(blob.hash).exists() || find_copy(directories, blob, false)?.is_some() => {
                Err(io::Error::other("the file is corrupt"))
            }
            file => Ok(file),
        }
    }
}

/// Creates and returns the directory below `root` in which the nodes of `cluster` would store new blobs.
pub(crate) fn claim_blob_directory(
    root: &Path,
    cluster: ClusterId,
    version: ClusterVersion,
    referenced: &BTreeSet<BlobRef>,
) -> io::Result<PathBuf> {
    let store = store_at(root);
    let directory = match BlobDirectory::resolve(&store, cluster, || referenced.clone())? {
        _ if version < ClusterVersion::BLOB_SUBDIRECTORIES => BlobDirectory::unowned(&store),
        directory if directory.is_owned => directory,
        _ => BlobDirectory::subdirectory(&store, cluster),
    };
    create_private_directory(&directory.store.directory)?;
    Ok(directory.store.directory)
}
