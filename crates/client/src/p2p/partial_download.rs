//! Resumable downloads. A partial file is stored next to its destination, with a prefix of the expected hash in its
//! name, so that a later attempt can find and resume it.

use std::fs::{File, OpenOptions, TryLockError, remove_file};
use std::io::{self, BufWriter, Read, Write};
use std::path::{Path, PathBuf};

use image_cloud_base::protocol::inbox::FileHash;
use image_cloud_base::units::format;

use super::error::P2pTransferError;
use crate::sharing::output_file::persist_numbered;

/// The write buffer size, which bounds the data lost on `kill -9`.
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
        let mut file = OpenOptions::new().create(true).read(true).append(true).open(&path).map_err(io_error)?;
        match file.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Err(P2pTransferError::Twice { path }),
            Err(TryLockError::Error(error)) => return Err(io_error(error)),
        }
        let mut hasher = blake3::Hasher::new();
        let mut received = 0;
        let mut chunk = vec![0; BUFFER_BYTES];
        loop {
            match file.read(&mut chunk).map_err(io_error)? {
                0 => break,
                len => {
                    hasher.update(&chunk[..len]);
                    received += len as u64;
                }
            }
        }
        if received > total_bytes {
            // The partial file is larger than expected, so it is invalid. Start over.
            file.set_len(0).map_err(io_error)?;
            (hasher, received) = (blake3::Hasher::new(), 0);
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

    /// Discards the received data.
    pub fn reset(&mut self) -> Result<(), P2pTransferError> {
        (self.hasher, self.received) = (blake3::Hasher::new(), 0);
        self.file.get_ref().set_len(0).map_err(|source| disk_error(&self.path, self.total_bytes, source))
    }

    /// Whether the received data matches `hash`.
    pub fn has_hash(&self, hash: FileHash) -> bool {
        self.hasher.finalize() == hash.0
    }

    /// Reads the received data into memory.
    pub fn read_contents(&mut self) -> Result<Vec<u8>, P2pTransferError> {
        let result = self.file.flush().and_then(|()| std::fs::read(&self.path));
        result.map_err(|source| disk_error(&self.path, self.total_bytes, source))
    }

    /// Moves the completed file to `destination`, adding a numeric suffix if that name is taken.
    pub fn finish(mut self, destination: &Path) -> Result<PathBuf, P2pTransferError> {
        self.file.flush().map_err(|source| disk_error(&self.path, self.total_bytes, source))?;
        Ok(persist_numbered(&self.path, destination)?)
    }

    pub fn delete(self) {
        // Best effort: the caller is already reporting another error.
        let _ = remove_file(&self.path);
    }
}

/// Builds a disk error that reports how many of the file's `total_bytes` remain to be written.
fn disk_error(path: &Path, total_bytes: u64, source: io::Error) -> P2pTransferError {
    let remaining = total_bytes.saturating_sub(path.metadata().map_or(0, |metadata| metadata.len()));
    P2pTransferError::Disk { path: path.to_owned(), source, missing: format::format_size(remaining) }
}
