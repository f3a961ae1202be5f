//! Access to the blob directory for restores.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use image_cloud_base::fs::create_private_directory;
use image_cloud_base::id::ClusterId;
use image_cloud_base::protocol::blobs::BlobRef;
use image_cloud_base::protocol::cluster_version::ClusterVersion;

use super::directory::BlobDirectory;
use super::store::{BlobStore, QUARANTINE_DIR};

fn store_at(root: &Path) -> BlobStore {
    BlobStore { directory: root.to_owned(), reserved: 0 }
}

/// Returns the directories below `root` in which the nodes of `cluster` find blobs.
pub(crate) fn blob_search_path(root: &Path, cluster: ClusterId) -> [PathBuf; 4] {
    let subdirectory = BlobDirectory::subdirectory(&store_at(root), cluster).store.directory;
    [root.to_owned(), root.join(QUARANTINE_DIR), subdirectory.join(QUARANTINE_DIR), subdirectory]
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
