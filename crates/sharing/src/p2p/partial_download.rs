//! Resumable downloads. A partial file is stored next to its destination, with a prefix of the expected hash in its
//! name, so that a later attempt can find and resume it.

use std::fs::{File, OpenOptions, TryLockError};
use std::io::{self, BufWriter, Read, Seek, Write};
use std::path::{Path, PathBuf};

use image_cloud_base::platform::fs::remove_file;
use image_cloud_protocol::inbox::FileHash;
use image_cloud_protocol::units::format;

use super::error::P2pTransferError;
use crate::output_file::persist_numbered;

/// The write buffer size, which bounds the appended data that is lost on `kill -9`.
const BUFFER_BYTES: usize = 256 << 10;

/// The number of hash digits in a partial file's name.
const HASH_PREFIX_LEN: usize = 8;

pub struct PartialDownload {
    path: PathBuf,
    file: BufWriter<File>,
    hasher: blake3::Hasher,
    received: u64,
    /// The size of the complete file.
    total_bytes: u64,
}

impl PartialDownload {
    /// Opens or creates the partial file for `destination` and takes an exclusive file lock on it.
    pub fn open(destination: &Path, hash: FileHash, total_bytes: u64) -> Result<PartialDownload, P2pTransferError> {
        let mut name = destination.file_name().unwrap_or_default().to_owned();
        name.push(format!(".{}.part", &hash.to_string()[..HASH_PREFIX_LEN]));
        let path = destination.with_file_name(name);
        let io_error = |source| disk_error(&path, total_bytes, source);
        // Avoid append mode, because Windows cannot truncate a file that was opened for appending.
        let mut file =
            OpenOptions::new().create(true).truncate(false).read(true).write(true).open(&path).map_err(io_error)?;
        match file.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Err(P2pTransferError::Twice { path }),
            Err(TryLockError::Error(error)) => return Err(io_error(error)),
        }

        // Hash what earlier attempts have downloaded. This also moves the file position to the end.
        let mut hasher = blake3::Hasher::new();
        let mut received = 0;
        let mut chunk = vec![0; BUFFER_BYTES];
        loop {
            let len = file.read(&mut chunk).map_err(io_error)?;
            if len == 0 {
                break;
            }
            hasher.update(&chunk[..len]);
            received += len as u64;
        }
        if received > total_bytes {
            // The partial file is larger than expected, so it is invalid. Start over.
            file.rewind().map_err(io_error)?;
            file.set_len(0).map_err(io_error)?;
            hasher = blake3::Hasher::new();
            received = 0;
        }
        Ok(PartialDownload { file: BufWriter::with_capacity(BUFFER_BYTES, file), path, hasher, received, total_bytes })
    }

    /// The number of bytes received.
    pub fn received(&self) -> u64 {
        self.received
    }

    /// The number of bytes left to download.
    pub fn remaining(&self) -> u64 {
        self.total_bytes - self.received
    }

    pub fn append(&mut self, chunk: &[u8]) -> Result<(), P2pTransferError> {
        self.hasher.update(chunk);
        self.received += chunk.len() as u64;
        self.file.write_all(chunk).map_err(|source| disk_error(&self.path, self.total_bytes, source))
    }

    /// Writes the appended data to the file.
    pub fn flush(&mut self) -> Result<(), P2pTransferError> {
        self.file.flush().map_err(|source| disk_error(&self.path, self.total_bytes, source))
    }

    /// Discards the received data.
    pub fn reset(&mut self) -> Result<(), P2pTransferError> {
        self.hasher = blake3::Hasher::new();
        self.received = 0;
        let io_error = |source| disk_error(&self.path, self.total_bytes, source);
        self.file.rewind().map_err(io_error)?;
        self.file.get_ref().set_len(0).map_err(io_error)
    }

    /// Whether the received data matches `hash`.
    pub fn has_hash(&self, hash: FileHash) -> bool {
        self.hasher.finalize() == hash.0
    }

    /// Reads the received data into memory.
    pub fn read_contents(&mut self) -> Result<Vec<u8>, P2pTransferError> {
        // On Windows, only the handle that holds the lock can read the file.
        let mut contents = Vec::new();
        let io_error = |source| disk_error(&self.path, self.total_bytes, source);
        self.file.rewind().map_err(io_error)?;
        self.file.get_mut().read_to_end(&mut contents).map_err(io_error)?;
        Ok(contents)
    }

    /// Moves the completed file to `destination`, adding a numeric suffix if that name is taken.
    pub fn finish(mut self, destination: &Path) -> Result<PathBuf, P2pTransferError> {
        self.flush()?;
        Ok(persist_numbered(&self.path, destination)?)
    }

    pub fn delete(self) {
        // Best effort: a leftover file must not fail the download or hide its error.
        let _ = remove_file(&self.path);
    }
}

impl Drop for PartialDownload {
    /// Releases the lock explicitly. Closing the file is not enough: if another thread is spawning a child process, the
    /// child briefly inherits the file and its lock.
    fn drop(&mut self) {
        let _ = self.file.flush();
        let _ = self.file.get_ref().unlock();
    }
}

/// Builds a disk error that reports how many of the file's `total_bytes` remain to be written.
fn disk_error(path: &Path, total_bytes: u64, source: io::Error) -> P2pTransferError {
    let remaining = total_bytes.saturating_sub(path.metadata().map_or(0, |metadata| metadata.len()));
    P2pTransferError::Disk { path: path.to_owned(), source, missing: format::format_size(remaining) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn download_resumes_and_restarts() {
        let directory = tempfile::tempdir().unwrap();
        let destination = directory.path().join("a.png");
        let open = |total_bytes| PartialDownload::open(&destination, FileHash([1; 32]), total_bytes).unwrap();
        open(6).append(b"abc").unwrap();
        let mut resumed = open(6);
        resumed.append(b"def").unwrap();
        assert_eq!(resumed.read_contents().unwrap(), b"abcdef");
        let _inherited = resumed.file.get_ref().try_clone().unwrap();
        drop(resumed);

        let mut restarted = open(2);
        restarted.append(b"g").unwrap();
        assert_eq!(restarted.read_contents().unwrap(), b"g");
        restarted.append(b"h").unwrap();
        restarted.reset().unwrap();
        restarted.append(b"ij").unwrap();
        assert_eq!(std::fs::read(restarted.finish(&destination).unwrap()).unwrap(), b"ij");
    }

    #[test]
    fn disk_error_reports_the_bytes_that_remain() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("a.part");
        std::fs::write(&path, b"abc").unwrap();
        let error = disk_error(&path, 10, io::ErrorKind::StorageFull.into());
        assert!(error.to_string().contains("(7 B remaining)"), "{error}");
    }
}
