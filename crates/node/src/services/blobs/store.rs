//! A content-addressed blob store in a local directory.
//!
//! A blob is written to a temporary file, synced, and then renamed to its hash, so readers never see a partial blob.
//! A copy that no longer matches its hash is *set aside*: it stays in the quarantine directory until it is replaced.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use image_cloud_base::fs::{create_private_directory, sync_parent_directory};
use image_cloud_base::platform::fs::{
    disk_space, evict_from_cache, preallocate, remove_file, rename, sync_file, touch,
};
use image_cloud_base::task::spawn_blocking;
use image_cloud_protocol::blobs::{BlobRef, CHUNK_BYTES, FileHash};
use image_cloud_protocol::units::format::format_size;
use thiserror::Error;
use tokio::io::AsyncWriteExt;

pub const QUARANTINE_DIR: &str = "quarantine";

/// The extension of a corrupt copy in the quarantine directory.
pub const CORRUPT_EXTENSION: &str = "corrupt";

/// A directory of blobs, each named by its hash.
#[derive(Clone, Debug)]
pub(crate) struct BlobStore {
    pub directory: PathBuf,
    /// Free space reserved for the Raft log, in bytes.
    pub reserved: u64,
}

/// Failure to store a blob.
#[derive(Debug, Error)]
pub(crate) enum BlobStoreError {
    #[error("this node has only {} of free disk space, of which {} is reserved for the log; hint: free up disk space, \
         e.g. by emptying kept/quarantine", format_size(*.free), format_size(*.reserved))]
    Full { free: u64, reserved: u64 },
    #[error("the file does not match its declared size and hash")]
    OtherFile,
    #[error("cannot access {path}: {source}")]
    Disk { path: PathBuf, source: io::Error },
    #[error(
        "the disk of {path} seems not to be mounted, because cluster.id is gone; hint: mount it, or refill a new, \
         empty disk by creating the empty file {}",
        .path.join("cluster.id").display()
    )]
    Unmounted { path: PathBuf },
}

/// The reason why the store has no intact copy of a blob.
#[derive(Debug, Error)]
pub(super) enum CopyError {
    #[error("does not exist")]
    Absent,
    #[error("is corrupt")]
    Corrupt { is_set_aside: bool },
    #[error("is unreadable: {0}")]
    Unreadable(io::Error),
}

impl From<io::Error> for CopyError {
    fn from(error: io::Error) -> Self {
        if error.kind() == io::ErrorKind::NotFound { CopyError::Absent } else { CopyError::Unreadable(error) }
    }
}

impl BlobStore {
    pub(super) fn path(&self, hash: FileHash) -> PathBuf {
        self.directory.join(hash.to_string())
    }

    pub(super) fn quarantine_dir(&self) -> PathBuf {
        self.directory.join(QUARANTINE_DIR)
    }

    pub(super) fn corrupt_path(&self, hash: FileHash) -> PathBuf {
        self.quarantine_dir().join(format!("{hash}.{CORRUPT_EXTENSION}"))
    }

    /// Whether the blob exists with the expected size.
    pub fn has(&self, blob: BlobRef) -> bool {
        self.path(blob.hash).metadata().is_ok_and(|metadata| metadata.len() == blob.bytes)
    }

    /// Updates the blob's mtime, which restarts its garbage collection grace period. Returns `false` if the blob is
    /// missing or cannot be updated.
    pub fn renew(&self, blob: BlobRef) -> bool {
        self.has(blob) && touch(&self.path(blob.hash)).is_ok()
    }

    /// Opens a blob and verifies its hash. A corrupt blob is set aside, so that it is fetched again from a peer.
    pub(super) fn verify(&self, blob: BlobRef) -> Result<File, CopyError> {
        let path = self.path(blob.hash);
        let file = match open_if_intact(&path, blob.hash)? {
            Some(file) => file,
            None => self.set_aside_and_recheck(&path, blob.hash)?,
        };
        // The file matches its hash, so it is intact. If the sizes differ, it is `blob.bytes` that is wrong, and the
        // requested blob does not exist.
        if file.metadata()?.len() == blob.bytes { Ok(file) } else { Err(CopyError::Absent) }
    }

    /// Sets aside a copy that failed verification, and verifies it again: an intact copy may have replaced it before
    /// the move, or the fault may have been transient. A copy that is intact after all is moved back and returned.
    fn set_aside_and_recheck(&self, path: &Path, hash: FileHash) -> Result<File, CopyError> {
        let corrupt_path = self.corrupt_path(hash);
        let moved = create_private_directory(&self.quarantine_dir()).and_then(|_| rename(path, &corrupt_path));
        if moved.is_err() {
            return Err(CopyError::Corrupt { is_set_aside: false });
        }
        let Ok(Some(file)) = open_if_intact(&corrupt_path, hash) else {
            return Err(CopyError::Corrupt { is_set_aside: true });
        };
        rename(&corrupt_path, path)?;
        Ok(file)
    }

    /// Deletes the corrupt copy of a blob, if there is one. The caller has verified its replacement.
    pub(super) fn discard_corrupt(&self, hash: FileHash) {
        if remove_file(&self.corrupt_path(hash)).is_ok() {
            log::info!("replaced corrupt blob {}", self.path(hash).display());
        }
    }

    /// Returns the free space on the directory's disk. The directory need not exist yet.
    pub(super) fn free_bytes(&self) -> io::Result<u64> {
        let nearest_existing = self.directory.ancestors().find(|path| path.exists());
        let disk = disk_space(nearest_existing.unwrap_or(Path::new(".")))?;
        Ok(disk.free_bytes)
    }

    pub(super) fn check_space(&self, bytes: u64) -> Result<(), BlobStoreError> {
        let free = self.free_bytes().map_err(|source| self.disk_error(source))?;
        if free < self.reserved.saturating_add(bytes) {
            return Err(BlobStoreError::Full { free, reserved: self.reserved });
        }
        Ok(())
    }

    /// Durably stores small blobs, skipping any that do not match their hash. Returns the stored blobs. All files are
    /// written before the first sync, so that they share one commit of the file system's journal.
    pub(super) fn write_batch(&self, blobs: &[(BlobRef, Bytes)]) -> io::Result<Vec<BlobRef>> {
        let mut written = Vec::new();
        for (blob, content) in blobs {
            if content.len() as u64 != blob.bytes || blake3::hash(content) != blob.hash.0 {
                continue;
            }
            let is_first_write = written.is_empty();
            if is_first_write && !self.directory.exists() {
                create_private_directory(&self.directory)?;
            }
            let temporary = TempFileGuard { path: self.temp_path(blob.hash) };
            let mut file = File::create_new(&temporary.path)?;
            io::Write::write_all(&mut file, content)?;
            // Eviction makes the kernel start writing the file to disk, ahead of the sync below.
            evict_from_cache(&file);
            written.push((*blob, temporary));
        }

        for (_, temporary) in &written {
            let file = File::options().write(true).open(&temporary.path)?;
            sync_file(&file)?;
        }
        for (blob, temporary) in &written {
            rename(&temporary.path, &self.path(blob.hash))?;
        }
        // All files are in the same directory, so one sync makes every rename durable.
        if let Some((_, temporary)) = written.first() {
            sync_parent_directory(&temporary.path)?;
        }
        for (blob, _) in &written {
            self.discard_corrupt(blob.hash);
        }
        Ok(written.iter().map(|(blob, _)| *blob).collect())
    }

    /// Syncs a complete temporary file and renames it into place. The guard is passed by value so that it is dropped on
    /// the blocking thread, because dropping it accesses the disk.
    fn commit(&self, file: File, temporary: TempFileGuard, hash: FileHash) -> io::Result<()> {
        sync_file(&file)?;
        drop(file);
        rename(&temporary.path, &self.path(hash))?;
        sync_parent_directory(&temporary.path)?;
        self.discard_corrupt(hash);
        Ok(())
    }

    fn temp_path(&self, hash: FileHash) -> PathBuf {
        self.directory.join(format!("{hash}.{:016x}.part", rand::random::<u64>()))
    }

    pub(super) async fn create_writer(&self, blob: BlobRef) -> Result<FileWriter, BlobStoreError> {
        let store = self.clone();
        let (path, temp_file) = match spawn_blocking(move || store.create_temp_file(blob)).await {
            Ok(created) => created?,
            Err(join_error) => return Err(self.disk_error(io::Error::other(join_error))),
        };
        Ok(FileWriter {
            store: self.clone(),
            expected: blob,
            temporary: TempFileGuard { path },
            file: tokio::fs::File::from_std(temp_file),
            hasher: blake3::Hasher::new(),
            written_bytes: 0,
        })
    }

    fn create_temp_file(&self, blob: BlobRef) -> Result<(PathBuf, File), BlobStoreError> {
        let disk_error = |source| self.disk_error(source);
        create_private_directory(&self.directory).map_err(disk_error)?;
        self.check_space(blob.bytes)?;
        let path = self.temp_path(blob.hash);
        let temp_file = File::create_new(&path).map_err(disk_error)?;
        // Preallocate, so that concurrent uploads see this space as used.
        preallocate(&temp_file, blob.bytes);
        Ok((path, temp_file))
    }

    /// Calls `work` on a blocking thread, because the caller's thread also runs Raft.
    pub(super) async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> Result<T, BlobStoreError> {
        let result = spawn_blocking(work).await.unwrap_or_else(|error| Err(io::Error::other(error)));
        result.map_err(|error| self.disk_error(error))
    }

    pub(super) fn disk_error(&self, source: io::Error) -> BlobStoreError {
        BlobStoreError::Disk { path: self.directory.clone(), source }
    }
}

pub(super) fn open_if_intact(path: &Path, hash: FileHash) -> io::Result<Option<File>> {
    let mut file = File::open(path)?;
    let mut hasher = blake3::Hasher::new();
    hasher.update_reader(&mut file)?;
    let is_intact = hasher.finalize() == hash.0;
    file.rewind()?;
    Ok(is_intact.then_some(file))
}

pub(super) fn read_chunk_at(mut file: File, offset: u64) -> io::Result<Vec<u8>> {
    let remaining_bytes = file.metadata()?.len().saturating_sub(offset);
    let length = remaining_bytes.min(CHUNK_BYTES);
    let mut chunk = vec![0; length as usize];
    file.seek(SeekFrom::Start(offset))?;
    file.read_exact(&mut chunk)?;
    Ok(chunk)
}

/// Writes a blob to a temporary file, and renames it into place if it matches its size and hash.
pub(super) struct FileWriter {
    store: BlobStore,
    expected: BlobRef,
    temporary: TempFileGuard,
    file: tokio::fs::File,
    hasher: blake3::Hasher,
    written_bytes: u64,
}

impl FileWriter {
    pub async fn write_chunk(&mut self, chunk: &[u8]) -> Result<(), BlobStoreError> {
        self.written_bytes += chunk.len() as u64;
        if self.written_bytes > self.expected.bytes {
            return Err(BlobStoreError::OtherFile);
        }
        self.hasher.update(chunk);
        self.file.write_all(chunk).await.map_err(|source| self.store.disk_error(source))
    }

    pub async fn finish(self) -> Result<(), BlobStoreError> {
        if self.written_bytes != self.expected.bytes || self.hasher.finalize() != self.expected.hash.0 {
            return Err(BlobStoreError::OtherFile);
        }
        let FileWriter { temporary, mut file, store, expected, .. } = self;
        file.flush().await.map_err(|source| store.disk_error(source))?;
        let file = file.into_std().await;
        let store_for_thread = store.clone();
        store.run_blocking(move || store_for_thread.commit(file, temporary, expected.hash)).await
    }
}

/// Deletes a temporary file on drop.
struct TempFileGuard {
    path: PathBuf,
}

impl Drop for TempFileGuard {
    fn drop(&mut self) {
        // No effect on a completed blob, which has already been renamed.
        let _ = std::fs::remove_file(&self.path);
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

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
        assert_eq!(read_chunk_at(store.verify(expected).unwrap(), 0).unwrap(), b"picture");
        assert_eq!(read_chunk_at(store.verify(expected).unwrap(), 7).unwrap(), b"", "the chunk at EOF must be empty");
        let full_store = BlobStore { reserved: u64::MAX, ..store };
        assert!(matches!(put(&full_store, blob_ref(b"other"), b"other").await, Err(BlobStoreError::Full { .. })));
    }

    #[tokio::test]
    async fn corrupt_blob_is_set_aside_on_read() {
        let (_directory, store) = temp_store();
        let blob = blob_ref(b"picture");
        put(&store, blob, b"picture").await.unwrap();
        fs::write(store.path(blob.hash), b"picturE").unwrap();
        assert!(store.verify(blob).is_err());
        assert!(!store.has(blob));
        assert_eq!(fs::read(store.corrupt_path(blob.hash)).unwrap(), b"picturE");
    }

    #[test]
    fn batch_stores_only_intact_blobs() {
        let (_directory, store) = temp_store();
        let [good, bad] = [blob_ref(b"good"), blob_ref(b"bad")];
        assert_eq!(store.write_batch(&[(bad, "BAD".into()), (good, "good".into())]).unwrap(), [good]);
        assert!(store.verify(good).is_ok() && file_count(&store) == 1);
    }

    #[test]
    fn read_error_is_not_absence() {
        let (_directory, store) = temp_store();
        let blob = blob_ref(b"picture");
        assert!(matches!(store.verify(blob), Err(CopyError::Absent)));
        fs::create_dir_all(store.path(blob.hash)).unwrap();
        assert!(matches!(store.verify(blob), Err(CopyError::Unreadable(_))));
    }

    #[test]
    fn full_disk_error_names_the_free_and_the_reserved_space() {
        let text = BlobStoreError::Full { free: 2 << 20, reserved: 5 << 20 }.to_string();
        assert!(text.contains("only 2.0 MiB of free disk space, of which 5.0 MiB is reserved"), "{text}");
    }
}
