//! The layout of the blob directory, and which cluster owns it. The nodes of one machine share the directory.
//!
//! ```text
//! kept/cluster.id          the cluster that owns the directory
//! kept/HASH                a blob; never modified
//! kept/HASH.NUMBER.part    an incomplete transfer
//! kept/quarantine/HASH     an unreferenced blob that awaits deletion; older releases ignore subdirectories
//! kept/cluster-ID/         the same layout, for a cluster that does not own `kept/`
//! ```
//!
//! In a directory that it does not own, a cluster deletes only the blobs that its own users withdrew. A restored
//! cluster has the id of the original, and so inherits its directory.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use image_cloud_base::fs::{create_private_directory, sync_parent_directory};
use image_cloud_base::id::ClusterId;
use image_cloud_base::protocol::blobs::{BlobRef, FileHash};
use image_cloud_base::protocol::user::UnixMillis;

use super::store::BlobStore;

const OWNER_FILE: &str = "cluster.id";
pub const QUARANTINE_DIR: &str = "quarantine";

/// The directory in which a cluster stores its blobs.
#[derive(Clone, Debug)]
pub struct BlobDirectory {
    pub store: BlobStore,
    /// The configured directory. It differs from that of `store` if another cluster owns it.
    pub root: PathBuf,
    /// Whether the cluster owns the directory of `store`.
    pub is_owned: bool,
}

impl BlobDirectory {
    /// Finds the directory of `cluster`. Claims `root` if it has no owner, and is empty or holds a blob that the ledger
    /// references.
    pub fn resolve(
        root: &BlobStore,
        cluster: ClusterId,
        referenced: impl FnOnce() -> BTreeSet<BlobRef>,
    ) -> io::Result<BlobDirectory> {
        let owner_file = root.directory.join(OWNER_FILE);
        let in_root = |is_owned| BlobDirectory { is_owned, ..BlobDirectory::unowned(root) };
        let owner = ignore_not_found(fs::read(&owner_file))?;
        if owner.as_ref().is_some_and(|owner| owner.trim_ascii() == cluster.to_string().as_bytes()) {
            return Ok(in_root(true));
        }
        let subdirectory = BlobDirectory::subdirectory(root, cluster);
        if owner.is_some() || subdirectory.store.directory.exists() {
            return Ok(subdirectory);
        }
        let files = [list(&root.directory)?, list(&root.directory.join(QUARANTINE_DIR))?].concat();
        let blobs: BTreeSet<FileHash> = files.iter().filter(|file| !file.is_partial).map(|file| file.hash).collect();
        if !blobs.is_empty() && !referenced().iter().any(|file| blobs.contains(&file.hash)) {
            return Ok(in_root(false));
        }
        let claim = |_| write_atomically(&owner_file, format!("{cluster}\n").as_bytes());
        // A full or read-only disk must still serve its blobs. The next use tries again.
        if let Err(error) = create_private_directory(&root.directory).and_then(claim) {
            verbose!("cannot write {}: {error}", owner_file.display());
        }
        Ok(in_root(true))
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

    /// Ensures that the store has the blob, if any copy exists on this disk. Returns whether the store has it.
    pub fn restore(&self, file: BlobRef) -> bool {
        if self.store.has(file) {
            return true;
        }
        let (name, target) = (file.hash.to_string(), self.store.path(file.hash));
        let is_copy = |path: &PathBuf| path.metadata().is_ok_and(|metadata| metadata.len() == file.bytes);
        let quarantined = self.store.directory.join(QUARANTINE_DIR).join(&name);
        // An operator may have copied this cluster's blobs into a directory that another cluster owns.
        let foreign = [self.root.join(&name), self.root.join(QUARANTINE_DIR).join(&name)];
        let restored = match foreign.into_iter().find(is_copy) {
            _ if is_copy(&quarantined) => fs::rename(&quarantined, &target),
            Some(source) => {
                create_private_directory(&self.store.directory).and_then(|_| link_or_copy(&source, &target))
            }
            None => return self.store.has(file),
        };
        match ignore_not_found(restored.and_then(|()| sync_parent_directory(&target))) {
            Ok(Some(())) => log::info!("restored blob {}", target.display()),
            // Another node that shares the directory restored it first.
            Ok(None) => {}
            Err(error) => log::warn!("cannot restore blob {}: {error}", target.display()),
        }
        self.store.renew(file)
    }
}

/// A blob or an incomplete transfer.
#[derive(Clone, Debug)]
pub struct BlobFile {
    pub path: PathBuf,
    pub hash: FileHash,
    pub modified: UnixMillis,
    pub is_partial: bool,
}

/// Lists the blobs and incomplete transfers in a directory, and skips all other files.
pub fn list(directory: &Path) -> io::Result<Vec<BlobFile>> {
    let mut files = Vec::new();
    for entry in ignore_not_found(fs::read_dir(directory))?.into_iter().flatten() {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let (hash, is_partial) = match name.split_once('.') {
            Some((hash, rest)) if rest.ends_with(".part") => (hash, true),
            _ => (name.as_str(), false),
        };
        let Ok(hash) = hash.parse() else { continue };
        // Another node that shares the directory may have just removed the file.
        let Some(metadata) = ignore_not_found(entry.metadata())? else { continue };
        let modified = metadata.modified()?.duration_since(UNIX_EPOCH).unwrap_or_default();
        files.push(BlobFile {
            path: entry.path(),
            hash,
            modified: UnixMillis(modified.as_millis() as u64),
            is_partial,
        });
    }
    Ok(files)
}

pub fn ignore_not_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Replaces a file atomically and durably.
pub fn write_atomically(path: &Path, content: &[u8]) -> io::Result<()> {
    replace_with(path, |file| file.write_all(content))
}

fn link_or_copy(source: &Path, target: &Path) -> io::Result<()> {
    let copy = |file: &mut File| io::copy(&mut File::open(source)?, file).map(|_| ());
    fs::hard_link(source, target).or_else(|_| replace_with(target, copy))
}

fn replace_with(path: &Path, write: impl FnOnce(&mut File) -> io::Result<()>) -> io::Result<()> {
    let temporary = path.with_extension(format!("{:016x}.part", rand::random::<u64>()));
    let mut file = File::create_new(&temporary)?;
    let replaced = write(&mut file).and_then(|()| file.sync_all()).and_then(|()| fs::rename(&temporary, path));
    replaced.inspect_err(|_| _ = fs::remove_file(&temporary))?;
    sync_parent_directory(path)
}
