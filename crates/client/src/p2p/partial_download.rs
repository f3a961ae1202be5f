//! Resumable downloads. A partial file is stored next to its destination, with a prefix of the expected hash in its
//! name, so that a later attempt can find and resume it.

use std::fs::{File, OpenOptions, TryLockError, remove_file};
use std::io::{self, BufWriter, Read, Write};
use std::path::{Path, PathBuf};

use image_cloud_base::protocol::inbox::FileHash;
use image_cloud_base::units::format;

use super::error::PeerError;
use crate::sharing::output_file::name_finished;

/// The write buffer size, which bounds the data lost on `kill -9`.
const BUFFER: usize = 256 << 10;

/// The number of hash digits in a partial file's name.
const DIGITS: usize = 8;

pub struct Part {
    path: PathBuf,
    file: BufWriter<File>,
    hasher: blake3::Hasher,
    have: u64,
    /// The size of the complete file.
    bytes: u64,
}

impl Part {
    /// Opens or creates the partial file for `place` and takes an exclusive file lock on it.
    pub fn open(place: &Path, hash: FileHash, bytes: u64) -> Result<Part, PeerError> {
        let mut name = place.file_name().unwrap_or_default().to_owned();
        name.push(format!(".{}.part", &hash.to_string()[..DIGITS]));
        let path = place.with_file_name(name);
        let unusable = |source| disk_error(&path, bytes, source);
        let mut file = OpenOptions::new().create(true).read(true).append(true).open(&path).map_err(unusable)?;
        match file.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Err(PeerError::Twice { path }),
            Err(TryLockError::Error(error)) => return Err(unusable(error)),
        }
        let mut hasher = blake3::Hasher::new();
        let mut have = 0;
        let mut piece = vec![0; BUFFER];
        loop {
            match file.read(&mut piece).map_err(unusable)? {
                0 => break,
                read => {
                    hasher.update(&piece[..read]);
                    have += read as u64;
                }
            }
        }
        if have > bytes {
            // The partial file is larger than expected, so it is invalid. Start over.
            file.set_len(0).map_err(unusable)?;
            (hasher, have) = (blake3::Hasher::new(), 0);
        }
        Ok(Part { file: BufWriter::with_capacity(BUFFER, file), path, hasher, have, bytes })
    }

    /// The number of bytes received.
    pub fn have(&self) -> u64 {
        self.have
    }

    /// The number of bytes left to download.
    pub fn missing(&self) -> u64 {
        self.bytes - self.have
    }

    pub fn add(&mut self, piece: &[u8]) -> Result<(), PeerError> {
        self.hasher.update(piece);
        self.have += piece.len() as u64;
        self.file.write_all(piece).map_err(|source| disk_error(&self.path, self.bytes, source))
    }

    /// Discards the received data.
    pub fn restart(&mut self) -> Result<(), PeerError> {
        (self.hasher, self.have) = (blake3::Hasher::new(), 0);
        self.file.get_ref().set_len(0).map_err(|source| disk_error(&self.path, self.bytes, source))
    }

    /// Whether the received data matches `hash`.
    pub fn is(&self, hash: FileHash) -> bool {
        self.hasher.finalize() == hash.0
    }

    /// Reads the received data into memory.
    pub fn content(&mut self) -> Result<Vec<u8>, PeerError> {
        let read = self.file.flush().and_then(|()| std::fs::read(&self.path));
        read.map_err(|source| disk_error(&self.path, self.bytes, source))
    }

    /// Moves the completed file to `place`, adding a numeric suffix if that name is taken.
    pub fn finish(mut self, place: &Path) -> Result<PathBuf, PeerError> {
        self.file.flush().map_err(|source| disk_error(&self.path, self.bytes, source))?;
        Ok(name_finished(&self.path, place)?)
    }

    pub fn delete(self) {
        // Best effort: the caller is already reporting another error.
        let _ = remove_file(&self.path);
    }
}

/// Builds a disk error that reports how many of the file's `bytes` remain to be written.
fn disk_error(path: &Path, bytes: u64, source: io::Error) -> PeerError {
    let missing = bytes.saturating_sub(path.metadata().map_or(0, |there| there.len()));
    PeerError::Disk { path: path.to_owned(), source, missing: format::size(missing) }
}
