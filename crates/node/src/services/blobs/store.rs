//! A content-addressed blob store in a local directory.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};

use image_cloud_base::fs::{create_private_directory, sync_parent_directory};
use image_cloud_base::protocol::blobs::{BlobRef, CHUNK_BYTES, FileHash};
use image_cloud_base::units::format::format_size;
use rustix::fs::{FallocateFlags, Timespec, Timestamps, UTIME_NOW, fallocate, futimens, statvfs};
use thiserror::Error;
use tokio::io::AsyncWriteExt;

/// Failure to store a blob.
#[derive(Debug, Error)]
pub enum BlobStoreError {
    #[error("this node has only {} of free disk space, of which {} is reserved for the log; hint: free up disk space, \
         e.g. by emptying kept/quarantine", format_size(*.free), format_size(*.reserved))]
    Full { free: u64, reserved: u64 },
    #[error("the file does not match its declared size and hash")]
    OtherFile,
    #[error("cannot write to {path}: {source}")]
    Disk { path: PathBuf, source: io::Error },
}

/// A directory of blobs, each named by its hash.
#[derive(Clone, Debug)]
pub struct BlobStore {
    pub directory: PathBuf,
    /// Free space reserved for the Raft log, in bytes.
    pub reserved: u64,
}

impl BlobStore {
    pub(super) fn path(&self, hash: FileHash) -> PathBuf {
        self.directory.join(hash.to_string())
    }

    /// Whether the blob exists with the expected size.
    pub fn has(&self, file: BlobRef) -> bool {
        self.path(file.hash).metadata().is_ok_and(|metadata| metadata.len() == file.bytes)
    }

    /// Whether the blob exists. If so, updates its mtime, which restarts its garbage collection grace period.
    pub fn renew(&self, file: BlobRef) -> bool {
        let now = Timespec { tv_sec: 0, tv_nsec: UTIME_NOW };
        let times = Timestamps { last_access: now, last_modification: now };
        self.has(file) && File::open(self.path(file.hash)).is_ok_and(|handle| futimens(handle, &times).is_ok())
    }

    /// Opens a blob and verifies its hash. A corrupt blob is deleted, so that it is fetched again from a peer.
    pub fn open(&self, file: BlobRef) -> Option<File> {
        let path = self.path(file.hash);
        let mut handle = File::open(&path).ok()?;
        let mut hasher = blake3::Hasher::new();
        hasher.update_reader(&mut handle).ok()?;
        if hasher.finalize() != file.hash.0 {
            log::warn!("deleting corrupt blob {}", path.display());
            let _ = fs::remove_file(&path);
            return None;
        }
        handle.rewind().ok()?;
        self.has(file).then_some(handle)
    }

    /// Reads the chunk at offset `offset`. The chunk is empty at the end of the blob.
    pub fn read_chunk(&self, file: BlobRef, offset: u64) -> Option<Vec<u8>> {
        if !self.has(file) {
            return None;
        }
        // A transfer starts at offset 0, so verify the whole blob at that point.
        let mut handle = if offset == 0 { self.open(file)? } else { File::open(self.path(file.hash)).ok()? };
        handle.seek(SeekFrom::Start(offset)).ok()?;
        let mut chunk = Vec::new();
        handle.take(CHUNK_BYTES).read_to_end(&mut chunk).ok()?;
        Some(chunk)
    }

    /// Starts writing a new blob to a temporary file.
    pub async fn start_write(&self, file: BlobRef) -> Result<BlobWriter, BlobStoreError> {
        let store = self.clone();
        let result = tokio::task::spawn_blocking(move || store.create_temp_file(file)).await;
        let (path, temp_file) = result.unwrap_or_else(|error| Err(self.disk_error(io::Error::other(error))))?;
        Ok(BlobWriter {
            store: self.clone(),
            expected: file,
            temp_path: TempFileGuard(path),
            file: tokio::fs::File::from_std(temp_file),
            hasher: blake3::Hasher::new(),
            written: 0,
        })
    }

    fn create_temp_file(&self, file: BlobRef) -> Result<(PathBuf, File), BlobStoreError> {
        let disk_error = |source| self.disk_error(source);
        create_private_directory(&self.directory).map_err(disk_error)?;
        let disk = statvfs(&self.directory).map_err(|errno| disk_error(errno.into()))?;
        let free = disk.f_bavail.saturating_mul(disk.f_frsize);
        if free < self.reserved.saturating_add(file.bytes) {
            return Err(BlobStoreError::Full { free, reserved: self.reserved });
        }
        let path = self.directory.join(format!("{}.{:016x}.part", file.hash, rand::random::<u64>()));
        let temp_file = File::create_new(&path).map_err(disk_error)?;
        // Preallocate, so that concurrent uploads see this space as used. Not all file systems support it.
        let _ = fallocate(&temp_file, FallocateFlags::KEEP_SIZE, 0, file.bytes.max(1));
        Ok((path, temp_file))
    }

    pub(super) fn disk_error(&self, source: io::Error) -> BlobStoreError {
        BlobStoreError::Disk { path: self.directory.clone(), source }
    }
}

/// Writes an incoming blob and verifies its size and hash.
pub struct BlobWriter {
    store: BlobStore,
    expected: BlobRef,
    temp_path: TempFileGuard,
    file: tokio::fs::File,
    hasher: blake3::Hasher,
    written: u64,
}

/// Deletes a temporary file on drop.
struct TempFileGuard(PathBuf);

impl Drop for TempFileGuard {
    fn drop(&mut self) {
        // No effect on a completed blob, which has already been renamed.
        let _ = fs::remove_file(&self.0);
    }
}

impl BlobWriter {
    /// Appends a chunk.
    pub async fn write_chunk(&mut self, chunk: &[u8]) -> Result<(), BlobStoreError> {
        self.written += chunk.len() as u64;
        if self.written > self.expected.bytes {
            return Err(BlobStoreError::OtherFile);
        }
        self.hasher.update(chunk);
        self.file.write_all(chunk).await.map_err(|source| self.store.disk_error(source))
    }

    /// Verifies the blob and renames it into place. The blob is durable when this returns.
    pub async fn finish(mut self) -> Result<(), BlobStoreError> {
        if self.written != self.expected.bytes || self.hasher.finalize() != self.expected.hash.0 {
            return Err(BlobStoreError::OtherFile);
        }
        let target = self.store.path(self.expected.hash);
        let BlobWriter { temp_path: part, file, store, .. } = &mut self;
        let commit = async {
            file.flush().await?;
            file.sync_all().await?;
            let (source, target) = (part.0.clone(), target);
            let result = tokio::task::spawn_blocking(move || rename_and_sync(&source, &target)).await;
            result.map_err(io::Error::other)?
        };
        commit.await.map_err(|source| store.disk_error(source))
    }
}

fn rename_and_sync(temp_path: &Path, target: &Path) -> io::Result<()> {
    fs::rename(temp_path, target)?;
    sync_parent_directory(target)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn temp_store() -> (tempfile::TempDir, BlobStore) {
        let directory = tempfile::tempdir().unwrap();
        let store = BlobStore { directory: directory.path().join("kept"), reserved: 0 };
        (directory, store)
    }

    fn blob_ref(content: &[u8]) -> BlobRef {
        BlobRef { hash: FileHash(*blake3::hash(content).as_bytes()), bytes: content.len() as u64 }
    }

    async fn put(store: &BlobStore, file: BlobRef, content: &[u8]) -> Result<(), BlobStoreError> {
        let mut writer = store.start_write(file).await?;
        writer.write_chunk(content).await?;
        writer.finish().await
    }

    fn file_count(store: &BlobStore) -> usize {
        fs::read_dir(&store.directory).unwrap().count()
    }

    #[tokio::test]
    async fn only_matching_content_is_stored() {
        let (_directory, store) = temp_store();
        let expected = blob_ref(b"picture");
        for wrong in [&b"picturE"[..], b"pictur", b"pictures"] {
            assert!(matches!(put(&store, expected, wrong).await, Err(BlobStoreError::OtherFile)));
        }
        assert!(!store.has(expected) && file_count(&store) == 0, "no partial file may remain");
        put(&store, expected, b"picture").await.unwrap();
        assert_eq!(store.read_chunk(expected, 0).as_deref(), Some(&b"picture"[..]));
        assert_eq!(store.read_chunk(expected, 7).as_deref(), Some(&b""[..]), "the chunk at EOF must be empty");
        let full_store = BlobStore { reserved: u64::MAX, ..store };
        assert!(matches!(put(&full_store, blob_ref(b"other"), b"other").await, Err(BlobStoreError::Full { .. })));
    }

    #[tokio::test]
    async fn corrupt_blob_is_deleted_on_read() {
        let (_directory, store) = temp_store();
        let blob = blob_ref(b"picture");
        put(&store, blob, b"picture").await.unwrap();
        fs::write(store.path(blob.hash), b"picturE").unwrap();
        assert!(store.read_chunk(blob, 0).is_none());
        assert!(!store.has(blob));
    }
}
