//! Access to the blob directory for restores and migrations.
//!
//! A cluster stores its blobs in the root directory if it owns it, and otherwise in the subdirectory `cluster-ID`. Both
//! have a quarantine directory for unreferenced blobs that await deletion. `layout.rs` describes the files.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use image_cloud_base::fs::create_private_directory;
use image_cloud_core::blob_lifecycle::CopyLocation;
use image_cloud_protocol::blobs::BlobRef;
use image_cloud_protocol::id::ClusterId;

use super::layout::{BlobDirectory, OWNER_FILE, ignore_not_found};
use super::store::{BlobStore, QUARANTINE_DIR, open_if_intact};

/// Returns the directories below `root` in which the nodes of `cluster` find blobs.
pub(crate) fn blob_search_path(root: &Path, cluster: ClusterId) -> [PathBuf; 4] {
    let subdirectory = BlobDirectory::subdirectory(&store_at(root), cluster).store.directory;
    [root.to_owned(), root.join(QUARANTINE_DIR), subdirectory.join(QUARANTINE_DIR), subdirectory]
}

/// What a file must match to count as a copy of a blob.
#[derive(Clone, Copy)]
pub(super) enum CopyCheck {
    Size,
    SizeAndHash,
}

/// Opens the first copy of a blob in `directories` that passes `check`. Modifies no file.
pub(super) fn find_copy(
    directories: impl IntoIterator<Item = PathBuf>,
    blob: BlobRef,
    check: CopyCheck,
) -> io::Result<Option<File>> {
    for directory in directories {
        let path = directory.join(blob.hash.to_string());
        let opened = match check {
            CopyCheck::Size => ignore_not_found(File::open(&path))?,
            CopyCheck::SizeAndHash => ignore_not_found(open_if_intact(&path, blob.hash))?.flatten(),
        };
        // Skip a copy that is missing or corrupt.
        let Some(file) = opened else { continue };
        if file.metadata()?.len() == blob.bytes {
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
    /// Lists the blobs in `directory`. Fails unless it is certain which cluster the blobs belong to.
    pub fn read(directory: &Path) -> io::Result<BlobDirectoryContents> {
        let owner_text = ignore_not_found(fs::read_to_string(directory.join(OWNER_FILE)))?;
        let owner = owner_text.and_then(|text| text.trim().parse().ok());
        let Some(cluster) = cluster_from_name(directory).or(owner) else {
            return Err(io::Error::other(format!(
                "no {OWNER_FILE} names its cluster; hint: pass the `kept` directory, or its subdirectory cluster-ID, \
                 with --from"
            )));
        };
        let store = store_at(directory);
        for path in fs::read_dir(directory)?.flatten().map(|entry| entry.path()) {
            if cluster_from_name(&path).is_some() {
                log::warn!("skipping {}; hint: if it belongs to your cluster, pass it with --from", path.display());
            }
        }

        let ignore_partial_file = |_: &Path, _| ();
        let mut copies = store.list(ignore_partial_file)?;
        // Keep one copy per hash. A copy that was set aside as corrupt sorts last, so it remains only if there is no
        // other.
        copies.sort_by_key(|copy| (copy.blob.hash, copy.location == CopyLocation::SetAside));
        copies.dedup_by_key(|copy| copy.blob.hash);
        Ok(BlobDirectoryContents { cluster, blobs: copies.iter().map(|copy| copy.blob).collect(), store })
    }

    /// Opens and verifies a blob. Returns `None` if it has been deleted.
    pub fn open(&self, blob: BlobRef) -> io::Result<Option<File>> {
        // A running node may move the file into or out of quarantine meanwhile, so search the main directory twice.
        let directories = [self.store.directory.clone(), self.store.quarantine_dir(), self.store.directory.clone()];
        if let Some(file) = find_copy(directories.clone(), blob, CopyCheck::SizeAndHash)? {
            return Ok(Some(file));
        }

        // There is no intact copy, so any remaining copy is corrupt.
        let is_set_aside = self.store.corrupt_path(blob.hash).exists();
        if is_set_aside || find_copy(directories, blob, CopyCheck::Size)?.is_some() {
            return Err(io::Error::other("the file is corrupt"));
        }
        Ok(None)
    }
}

/// Creates and returns the directory below `root` in which the nodes of `cluster` would store new blobs.
pub(crate) fn claim_blob_directory(
    root: &Path,
    cluster: ClusterId,
    referenced: &BTreeSet<BlobRef>,
) -> io::Result<PathBuf> {
    let store = store_at(root);
    // Resolving also makes `cluster` the owner of the root, if the root can be claimed.
    let resolved = BlobDirectory::resolve_or_claim(&store, cluster, || referenced.clone())?;
    let chosen = if resolved.is_owned { resolved } else { BlobDirectory::subdirectory(&store, cluster) };
    create_private_directory(&chosen.store.directory)?;
    Ok(chosen.store.directory)
}

/// Returns a store for finding and listing files. Nothing is uploaded through it, so it reserves no disk space.
fn store_at(root: &Path) -> BlobStore {
    BlobStore { directory: root.to_owned(), reserved: 0 }
}

/// Returns the cluster ID of a directory named `cluster-ID`.
fn cluster_from_name(directory: &Path) -> Option<ClusterId> {
    let name = directory.file_name()?.to_str()?;
    name.strip_prefix("cluster-")?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::services::blobs::test_fixtures::{blob, write_blob};

    const OLD: ClusterId = ClusterId([1; 32]);
    const NEW: ClusterId = ClusterId([2; 32]);

    #[test]
    fn cluster_is_named_by_the_subdirectory_or_the_owner_file() {
        let temporary = tempfile::tempdir().unwrap();
        let root = temporary.path().join("kept");
        assert!(BlobDirectoryContents::read(temporary.path()).is_err());
        let claim = |cluster| claim_blob_directory(&root, cluster, &BTreeSet::new()).unwrap();
        let subdirectory = root.join(format!("cluster-{NEW}"));
        assert_eq!(claim(OLD), root);
        assert_eq!(claim(NEW), subdirectory);
        assert_eq!(BlobDirectoryContents::read(&root).unwrap().cluster, OLD);
        assert_eq!(BlobDirectoryContents::read(&subdirectory).unwrap().cluster, NEW);
    }

    #[test]
    fn contents_distinguish_intact_corrupt_and_deleted_blobs() {
        let root = tempfile::tempdir().unwrap();
        let store = store_at(&root.path().join(format!("cluster-{OLD}")));
        write_blob(&store.directory, 1);
        write_blob(&store.quarantine_dir(), 2);
        fs::write(store.corrupt_path(blob(2).hash), "replaced").unwrap();
        fs::write(store.path(blob(3).hash), "bad").unwrap();
        fs::write(store.corrupt_path(blob(4).hash), "torn").unwrap();

        let contents = BlobDirectoryContents::read(&store.directory).unwrap();
        assert_eq!(contents.blobs, BTreeSet::from([1, 2, 3, 4].map(blob)));
        let states = [1, 2, 3, 4, 5].map(|number| match contents.open(blob(number)) {
            Ok(Some(_)) => "intact",
            Ok(None) => "deleted",
            Err(_) => "corrupt",
        });
        assert_eq!(states, ["intact", "intact", "corrupt", "corrupt", "deleted"]);
    }

    #[test]
    fn search_covers_the_root_the_own_subdirectory_and_their_quarantines() {
        let temporary = tempfile::tempdir().unwrap();
        let root = temporary.path();
        let own = root.join(format!("cluster-{NEW}"));
        write_blob(root, 1);
        write_blob(&root.join("quarantine"), 2);
        write_blob(&own, 3);
        write_blob(&own.join("quarantine"), 4);
        write_blob(&root.join(format!("cluster-{OLD}")), 5);
        fs::write(root.join(blob(6).hash.to_string()), "short").unwrap();
        let find = |number| find_copy(blob_search_path(root, NEW), blob(number), CopyCheck::Size).unwrap();
        let found: Vec<u8> = (1..=6).filter(|number| find(*number).is_some()).collect();
        assert_eq!(found, [1, 2, 3, 4]);
    }
}
