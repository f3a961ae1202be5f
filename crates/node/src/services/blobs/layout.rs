//! The layout of the blob directory, and which cluster owns it. The nodes of one machine share the directory.
//!
//! ```text
//! kept/cluster.id                the cluster that owns the directory; empty if any cluster may claim it
//! kept/scrub.json                the progress of the scrub, a background search for corrupt blobs
//! kept/HASH                      a blob; never modified
//! kept/HASH.NUMBER.part          an incomplete transfer
//! kept/quarantine/HASH           an unreferenced blob that awaits deletion; older releases ignore subdirectories
//! kept/quarantine/HASH.corrupt   a corrupt copy that awaits its replacement
//! kept/cluster-ID/               the same layout, for a cluster that does not own `kept/`
//! ```
//!
//! In a directory that it does not own, a cluster deletes only the blobs that its own users withdrew. A restored
//! cluster has the id of the original, and so inherits its directory.

use std::collections::BTreeSet;
use std::fs::{self, File, Metadata, TryLockError};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use image_cloud_base::fs::{Staging, create_private_directory, replace_file, replace_file_with, sync_parent_directory};
use image_cloud_base::platform::fs::{FileId, file_id, read_exact_at, rename, write_all_at};
use image_cloud_base::time::unix_millis;
use image_cloud_core::blob_lifecycle::{BlobCopy, CopyLocation, ScrubProgress, UPLOAD_GRACE_PERIOD};
use image_cloud_protocol::blobs::{BlobRef, FileHash};
use image_cloud_protocol::id::ClusterId;
use image_cloud_protocol::user::UnixMillis;

use super::store::{BlobStore, CORRUPT_EXTENSION, CopyError, QUARANTINE_DIR};

pub const OWNER_FILE: &str = "cluster.id";
const SCRUB_FILE: &str = "scrub.json";

/// The coarsest resolution of modification times among common file systems, in milliseconds.
const TIMESTAMP_RESOLUTION_MS: u64 = 2000;

/// The identity and modification time of the blob directory and of its quarantine. Adding or removing a file
/// changes it.
pub type DirectoryStamp = [Option<(FileId, UnixMillis)>; 2];

/// The directory in which a cluster stores its blobs.
#[derive(Clone, Debug)]
pub struct BlobDirectory {
    pub store: BlobStore,
    /// The configured directory. `store` uses either this directory or its subdirectory `cluster-ID`.
    pub root: PathBuf,
    /// Whether the cluster owns the directory of `store`.
    pub is_owned: bool,
}

impl BlobDirectory {
    /// Finds the directory of `cluster`. Claims `root` if it has no owner, and is empty or holds a blob that the ledger
    /// references.
    pub fn resolve_or_claim(
        root: &BlobStore,
        cluster: ClusterId,
        referenced: impl FnOnce() -> BTreeSet<BlobRef>,
    ) -> io::Result<BlobDirectory> {
        let owner_file = root.directory.join(OWNER_FILE);
        let owner = ignore_not_found(fs::read(&owner_file))?.filter(|owner| !owner.trim_ascii().is_empty());
        let owns_root = owner.as_ref().is_some_and(|owner| owner.trim_ascii() == cluster.to_string().as_bytes());
        if owns_root {
            return Ok(BlobDirectory::owned(root));
        }
        let subdirectory = BlobDirectory::subdirectory(root, cluster);
        // A cluster that has once moved to its subdirectory stays there, even if the root has no owner.
        if owner.is_some() || subdirectory.store.directory.exists() {
            return Ok(subdirectory);
        }

        let ignore_partial_file = |_: &Path, _| ();
        let copies = root.list(ignore_partial_file)?;
        let hashes: BTreeSet<FileHash> = copies.into_iter().map(|copy| copy.blob.hash).collect();
        let may_claim = hashes.is_empty() || referenced().iter().any(|blob| hashes.contains(&blob.hash));
        if !may_claim {
            // The blobs in the root may belong to another cluster.
            return Ok(BlobDirectory::unowned(root));
        }
        let claimed = create_private_directory(&root.directory)
            .and_then(|_| replace_file(&owner_file, Staging::Shared, format!("{cluster}\n").as_bytes()));
        // A full or read-only disk must still serve its blobs. The next use tries again.
        if let Err(error) = claimed {
            verbose!("cannot write {}: {error}", owner_file.display());
        }
        Ok(BlobDirectory::owned(root))
    }

    /// `root`, used by the cluster that owns it.
    fn owned(root: &BlobStore) -> BlobDirectory {
        BlobDirectory { store: root.clone(), root: root.directory.clone(), is_owned: true }
    }

    /// `root`, used without owning it.
    pub fn unowned(root: &BlobStore) -> BlobDirectory {
        BlobDirectory { store: root.clone(), root: root.directory.clone(), is_owned: false }
    }

    /// The directory that `cluster` uses if it does not own `root`.
    pub fn subdirectory(root: &BlobStore, cluster: ClusterId) -> BlobDirectory {
        let store = BlobStore { directory: root.directory.join(format!("cluster-{cluster}")), ..root.clone() };
        BlobDirectory { store, root: root.directory.clone(), is_owned: true }
    }

    /// Brings a blob that the store lacks back from its quarantine, or else from the root directory. Returns whether
    /// the store now has a file of the right size. The hash is not checked.
    pub fn restore(&self, blob: BlobRef) -> io::Result<bool> {
        let has_copy_at = |path: &Path| exists_with_size(path, blob.bytes);
        let name = blob.hash.to_string();
        let target = self.store.path(blob.hash);
        if has_copy_at(&target)? {
            return Ok(true);
        }
        let quarantined = self.store.quarantine_dir().join(&name);
        let restored = if has_copy_at(&quarantined)? {
            rename(&quarantined, &target)
        } else {
            // An operator may have copied this cluster's blobs into a directory that another cluster owns.
            let candidates = [self.root.join(&name), self.root.join(QUARANTINE_DIR).join(&name)];
            let Some(source) = candidates.into_iter().find(|path| has_copy_at(path).unwrap_or(false)) else {
                return Ok(false);
            };
            // If this cluster uses the root, the first candidate is `target` itself. It was absent above, so another
            // node that shares the directory has just restored it.
            if source == target {
                return Ok(true);
            }
            create_private_directory(&self.store.directory).and_then(|_| link_or_copy(&source, &target))
        };
        let synced = restored.and_then(|()| sync_parent_directory(&target));
        match synced {
            Ok(()) => log::info!("restored blob {}", target.display()),
            // The source is gone if another node that shares the directory restored it first.
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
        // Update the modification time, so that the garbage collector does not quarantine the blob again immediately.
        self.store.renew(blob);
        has_copy_at(&target)
    }

    /// Opens a blob without reading it.
    pub(super) fn open_unverified(&self, blob: BlobRef) -> Result<File, CopyError> {
        let exists = self.restore(blob)?;
        if !exists {
            return Err(CopyError::Absent);
        }
        Ok(File::open(self.store.path(blob.hash))?)
    }

    /// Returns the directory's current stamp. Returns `None` shortly after a change, because a further change within
    /// the file system's timestamp resolution might leave the stamp as it is.
    pub fn stamp(&self) -> io::Result<Option<DirectoryStamp>> {
        let stamps = [stamp_of(&self.store.directory)?, stamp_of(&self.store.quarantine_dir())?];
        for (_, modified) in stamps.iter().flatten() {
            let age_ms = modified.0.abs_diff(unix_millis());
            if age_ms <= TIMESTAMP_RESOLUTION_MS {
                return Ok(None);
            }
        }
        Ok(Some(stamps))
    }
}

impl BlobStore {
    /// Whether the directory is absent, or has neither an owner nor any other file.
    pub(super) fn is_unused(&self) -> io::Result<bool> {
        let Some(entries) = ignore_not_found(fs::read_dir(&self.directory))? else { return Ok(true) };
        for entry in entries {
            let entry = entry?;
            let is_empty_owner_file = entry.file_name() == OWNER_FILE && fs::read(entry.path())?.is_empty();
            if !is_empty_owner_file {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Lists the complete files, and deletes abandoned transfers.
    pub(super) fn list_and_remove_abandoned(&self) -> io::Result<Vec<BlobCopy>> {
        let cutoff = UnixMillis(unix_millis().saturating_sub(UPLOAD_GRACE_PERIOD.as_millis() as u64));
        self.list(|path, modified| {
            if modified < cutoff {
                // Best effort: the next call retries.
                let _ = fs::remove_file(path);
            }
        })
    }

    /// Lists the complete files, passes incomplete transfers to `on_partial`, and skips all other files.
    pub(super) fn list(&self, on_partial: impl Fn(&Path, UnixMillis)) -> io::Result<Vec<BlobCopy>> {
        let mut copies = Vec::new();
        let directories =
            [(self.directory.clone(), CopyLocation::Live), (self.quarantine_dir(), CopyLocation::Quarantined)];
        for (directory, directory_location) in directories {
            let Some(entries) = ignore_not_found(fs::read_dir(directory))? else { continue };
            for entry in entries {
                let entry = entry?;
                let name = entry.file_name();
                let Some((hash, kind)) = parse_file_name(&name.to_string_lossy(), directory_location) else { continue };
                // Another node that shares the directory may have just removed the file.
                let Some(metadata) = ignore_not_found(entry.metadata())? else { continue };
                let blob = BlobRef { hash, bytes: metadata.len() };
                let modified = modification_time(&metadata)?;
                match kind {
                    FileKind::Complete(location) => copies.push(BlobCopy { blob, modified, location }),
                    FileKind::Partial => on_partial(&entry.path(), modified),
                }
            }
        }
        Ok(copies)
    }
}

enum FileKind {
    Complete(CopyLocation),
    /// An incomplete transfer.
    Partial,
}

/// Parses the name of a file in the directory for `location`. Returns `None` if the file does not hold a blob.
fn parse_file_name(name: &str, location: CopyLocation) -> Option<(FileHash, FileKind)> {
    let is_in_quarantine = location != CopyLocation::Live;
    let (hash, kind) = match name.split_once('.') {
        None => (name, FileKind::Complete(location)),
        Some((hash, CORRUPT_EXTENSION)) if is_in_quarantine => (hash, FileKind::Complete(CopyLocation::SetAside)),
        Some((hash, rest)) if rest.ends_with(".part") => (hash, FileKind::Partial),
        Some(_) => return None,
    };
    Some((hash.parse().ok()?, kind))
}

/// The file with the scrub's progress, locked against the other nodes that share the directory.
pub struct ScrubFile(File);

impl ScrubFile {
    /// The content is padded to this length, so that it can be overwritten in place, even on a full disk.
    const BYTES: usize = 256;

    /// Opens and locks the file. Returns `None` if another node holds the lock.
    pub fn lock(directory: &BlobDirectory) -> io::Result<Option<ScrubFile>> {
        if !directory.is_owned {
            return Err(io::Error::other("the directory belongs to another cluster"));
        }
        let path = directory.store.directory.join(SCRUB_FILE);
        let file = File::options().read(true).write(true).create(true).truncate(false).open(path)?;
        match file.try_lock() {
            Err(TryLockError::WouldBlock) => Ok(None),
            // Some network file systems have no locks. Nodes then occasionally verify a batch twice.
            Ok(()) | Err(TryLockError::Error(_)) => Ok(Some(ScrubFile(file))),
        }
    }

    pub fn load(&self) -> Option<ScrubProgress> {
        let mut json = [0; Self::BYTES];
        read_exact_at(&self.0, &mut json, 0).ok()?;
        serde_json::from_slice(&json).ok()
    }

    /// Does not sync: lost progress only repeats work.
    pub fn save(&self, progress: &ScrubProgress) -> io::Result<()> {
        let mut json = serde_json::to_vec(progress)?;
        json.resize(Self::BYTES, b' ');
        write_all_at(&self.0, &json, 0)
    }
}

pub fn modification_time(metadata: &Metadata) -> io::Result<UnixMillis> {
    let since_epoch = metadata.modified()?.duration_since(UNIX_EPOCH).unwrap_or_default();
    Ok(UnixMillis(since_epoch.as_millis() as u64))
}

/// Returns the identity and modification time of a directory, or `None` if it does not exist.
fn stamp_of(path: &Path) -> io::Result<Option<(FileId, UnixMillis)>> {
    let Some(metadata) = ignore_not_found(path.metadata())? else { return Ok(None) };
    Ok(Some((file_id(path)?, modification_time(&metadata)?)))
}

fn exists_with_size(path: &Path, bytes: u64) -> io::Result<bool> {
    let metadata = ignore_not_found(path.metadata())?;
    Ok(metadata.is_some_and(|metadata| metadata.len() == bytes))
}

pub fn ignore_not_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

fn link_or_copy(source: &Path, target: &Path) -> io::Result<()> {
    if fs::hard_link(source, target).is_ok() {
        return Ok(());
    }
    replace_file_with(target, Staging::Shared, |target_file: &mut File| {
        let mut source_file = File::open(source)?;
        io::copy(&mut source_file, target_file).map(drop)
    })?;
    sync_parent_directory(target)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_old_partial_files_are_removed() {
        let root = tempfile::tempdir().unwrap();
        let store = BlobStore { directory: root.path().to_owned(), reserved: 0 };
        let hash = FileHash([1; 32]);
        let [old, recent, complete] = [".1.part", ".2.part", ""].map(|end| root.path().join(format!("{hash}{end}")));
        fs::write(&recent, "").unwrap();
        for path in [&old, &complete] {
            File::create(path).unwrap().set_modified(UNIX_EPOCH).unwrap();
        }
        assert_eq!(store.list_and_remove_abandoned().unwrap().len(), 1);
        assert_eq!([old, recent, complete].map(|path| path.exists()), [false, true, true]);
    }
}
