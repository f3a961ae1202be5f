//! A content-addressed blob store in a local directory.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};

use image_cloud_base::fs::{create_private_directory, sync_name};
use image_cloud_base::protocol::blobs::{FileHash, KeptFile, PIECE_BYTES};
use image_cloud_base::units::format::size;
use rustix::fs::{FallocateFlags, Timespec, Timestamps, UTIME_NOW, fallocate, futimens, statvfs};
use thiserror::Error;
use tokio::io::AsyncWriteExt;

/// Failure to store a blob.
#[derive(Debug, Error)]
pub enum StoreError {
    #[error("the disk of this node has only {} left, and {} of it are for the log: make room there, for example by emptying kept/quarantine", size(*.free), size(*.reserved))]
    Full { free: u64, reserved: u64 },
    #[error("the file is not the one that was announced")]
    OtherFile,
    #[error("cannot write to {path}: {source}")]
    Disk { path: PathBuf, source: io::Error },
}

/// A directory of blobs, each named by its hash.
#[derive(Clone, Debug)]
pub struct KeptStore {
    pub directory: PathBuf,
    /// Free space reserved for the Raft log, in bytes.
    pub reserved: u64,
}

impl KeptStore {
    pub(super) fn path(&self, hash: FileHash) -> PathBuf {
        self.directory.join(hash.to_string())
    }

    /// Whether the blob exists with the expected size.
    pub fn has(&self, file: KeptFile) -> bool {
        self.path(file.hash).metadata().is_ok_and(|there| there.len() == file.bytes)
    }

    /// Whether the blob exists. If so, updates its mtime, which restarts its garbage collection grace period.
    pub fn renew(&self, file: KeptFile) -> bool {
        let now = Timespec { tv_sec: 0, tv_nsec: UTIME_NOW };
        let times = Timestamps { last_access: now, last_modification: now };
        self.has(file) && File::open(self.path(file.hash)).is_ok_and(|there| futimens(there, &times).is_ok())
    }

    /// Opens a blob and verifies its hash. A corrupt blob is deleted, so that it is fetched again from a peer.
    pub fn open(&self, file: KeptFile) -> Option<File> {
        let path = self.path(file.hash);
        let mut there = File::open(&path).ok()?;
        let mut hasher = blake3::Hasher::new();
        hasher.update_reader(&mut there).ok()?;
        if hasher.finalize() != file.hash.0 {
            log::warn!("{} is damaged, and is deleted", path.display());
            let _ = fs::remove_file(&path);
            return None;
        }
        there.rewind().ok()?;
        self.has(file).then_some(there)
    }

    /// Reads the chunk at offset `from`. The chunk is empty at the end of the blob.
    pub fn piece(&self, file: KeptFile, from: u64) -> Option<Vec<u8>> {
        if !self.has(file) {
            return None;
        }
        // A transfer starts at offset 0, so verify the whole blob at that point.
        let mut there = if from == 0 { self.open(file)? } else { File::open(self.path(file.hash)).ok()? };
        there.seek(SeekFrom::Start(from)).ok()?;
        let mut piece = Vec::new();
        there.take(PIECE_BYTES).read_to_end(&mut piece).ok()?;
        Some(piece)
    }

    /// Starts writing a new blob to a temporary file.
    pub async fn begin(&self, file: KeptFile) -> Result<Arriving, StoreError> {
        let store = self.clone();
        let begun = tokio::task::spawn_blocking(move || store.create(file)).await;
        let (path, part) = begun.unwrap_or_else(|ended| Err(self.disk_error(io::Error::other(ended))))?;
        Ok(Arriving {
            store: self.clone(),
            announced: file,
            part: Part(path),
            to: tokio::fs::File::from_std(part),
            hasher: blake3::Hasher::new(),
            bytes: 0,
        })
    }

    fn create(&self, file: KeptFile) -> Result<(PathBuf, File), StoreError> {
        let error = |source| self.disk_error(source);
        create_private_directory(&self.directory).map_err(error)?;
        let disk = statvfs(&self.directory).map_err(|errno| error(errno.into()))?;
        let free = disk.f_bavail.saturating_mul(disk.f_frsize);
        if free < self.reserved.saturating_add(file.bytes) {
            return Err(StoreError::Full { free, reserved: self.reserved });
        }
        let path = self.directory.join(format!("{}.{:016x}.part", file.hash, rand::random::<u64>()));
        let part = File::create_new(&path).map_err(error)?;
        // Preallocate, so that concurrent uploads see this space as used. Not all file systems support it.
        let _ = fallocate(&part, FallocateFlags::KEEP_SIZE, 0, file.bytes.max(1));
        Ok((path, part))
    }

    pub(super) fn disk_error(&self, source: io::Error) -> StoreError {
        StoreError::Disk { path: self.directory.clone(), source }
    }
}

/// Writes an incoming blob and verifies its size and hash.
pub struct Arriving {
    store: KeptStore,
    announced: KeptFile,
    part: Part,
    to: tokio::fs::File,
    hasher: blake3::Hasher,
    bytes: u64,
}

/// Deletes a temporary file on drop.
struct Part(PathBuf);

impl Drop for Part {
    fn drop(&mut self) {
        // No effect on a completed blob, which has already been renamed.
        let _ = fs::remove_file(&self.0);
    }
}

impl Arriving {
    /// Appends a chunk.
    pub async fn add(&mut self, piece: &[u8]) -> Result<(), StoreError> {
        self.bytes += piece.len() as u64;
        if self.bytes > self.announced.bytes {
            return Err(StoreError::OtherFile);
        }
        self.hasher.update(piece);
        self.to.write_all(piece).await.map_err(|source| self.store.disk_error(source))
    }

    /// Verifies the blob and renames it into place. The blob is durable when this returns.
    pub async fn finish(mut self) -> Result<(), StoreError> {
        if self.bytes != self.announced.bytes || self.hasher.finalize() != self.announced.hash.0 {
            return Err(StoreError::OtherFile);
        }
        let place = self.store.path(self.announced.hash);
        let Arriving { part, to, store, .. } = &mut self;
        let named = async {
            to.flush().await?;
            to.sync_all().await?;
            let (from, place) = (part.0.clone(), place);
            let named = tokio::task::spawn_blocking(move || name(&from, &place)).await;
            named.map_err(io::Error::other)?
        };
        named.await.map_err(|source| store.disk_error(source))
    }
}

fn name(part: &Path, place: &Path) -> io::Result<()> {
    fs::rename(part, place)?;
    sync_name(place)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn store() -> (tempfile::TempDir, KeptStore) {
        let directory = tempfile::tempdir().unwrap();
        let store = KeptStore { directory: directory.path().join("kept"), reserved: 0 };
        (directory, store)
    }

    fn file(content: &[u8]) -> KeptFile {
        KeptFile { hash: FileHash(*blake3::hash(content).as_bytes()), bytes: content.len() as u64 }
    }

    async fn put(store: &KeptStore, file: KeptFile, content: &[u8]) -> Result<(), StoreError> {
        let mut arriving = store.begin(file).await?;
        arriving.add(content).await?;
        arriving.finish().await
    }

    fn count(store: &KeptStore) -> usize {
        fs::read_dir(&store.directory).unwrap().count()
    }

    #[tokio::test]
    async fn only_the_announced_file_is_stored() {
        let (_directory, store) = store();
        let wanted = file(b"picture");
        for wrong in [&b"picturE"[..], b"pictur", b"pictures"] {
            assert!(matches!(put(&store, wanted, wrong).await, Err(StoreError::OtherFile)));
        }
        assert!(!store.has(wanted) && count(&store) == 0, "nothing half done stays");
        put(&store, wanted, b"picture").await.unwrap();
        assert_eq!(store.piece(wanted, 0).as_deref(), Some(&b"picture"[..]));
        assert_eq!(store.piece(wanted, 7).as_deref(), Some(&b""[..]), "the end");
        let full = KeptStore { reserved: u64::MAX, ..store };
        assert!(matches!(put(&full, file(b"other"), b"other").await, Err(StoreError::Full { .. })));
    }

    #[tokio::test]
    async fn a_damaged_file_is_missing_from_then_on() {
        let (_directory, store) = store();
        let kept = file(b"picture");
        put(&store, kept, b"picture").await.unwrap();
        fs::write(store.path(kept.hash), b"picturE").unwrap();
        assert!(store.piece(kept, 0).is_none());
        assert!(!store.has(kept));
    }
}
