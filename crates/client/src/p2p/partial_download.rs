//! A picture of which only a part has arrived. The part lies beside the place of the whole file. Its name has the beginning of that file's
//! hash, so the next attempt finds the part and goes on where it ends.

use std::fs::{File, OpenOptions, TryLockError, remove_file};
use std::io::{self, BufWriter, Read, Write};
use std::path::{Path, PathBuf};

use image_cloud_base::protocol::inbox::FileHash;
use image_cloud_base::units::format;

use super::error::PeerError;
use crate::sharing::output_file::name_finished;

/// Size of the write buffer. After `kill -9` at most this much has to be fetched again.
const BUFFER: usize = 256 << 10;

/// How many digits of the hash are in the part's name.
const DIGITS: usize = 8;

pub struct Part {
    path: PathBuf,
    file: BufWriter<File>,
    hasher: blake3::Hasher,
    have: u64,
    /// The size of the whole file, in bytes.
    bytes: u64,
}

impl Part {
    /// Opens the part that lies beside `place`, or begins one. Locks it against other programs.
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
            // The part is longer than the whole file, so it cannot be right: begin again.
            file.set_len(0).map_err(unusable)?;
            (hasher, have) = (blake3::Hasher::new(), 0);
        }
        Ok(Part { file: BufWriter::with_capacity(BUFFER, file), path, hasher, have, bytes })
    }

    /// Bytes that have arrived.
    pub fn have(&self) -> u64 {
        self.have
    }

    /// Bytes that are still missing.
    pub fn missing(&self) -> u64 {
        self.bytes - self.have
    }

    /// Appends the next bytes.
    pub fn add(&mut self, piece: &[u8]) -> Result<(), PeerError> {
        self.hasher.update(piece);
        self.have += piece.len() as u64;
        self.file.write_all(piece).map_err(|source| disk_error(&self.path, self.bytes, source))
    }

    /// Forgets what has arrived.
    pub fn restart(&mut self) -> Result<(), PeerError> {
        (self.hasher, self.have) = (blake3::Hasher::new(), 0);
        self.file.get_ref().set_len(0).map_err(|source| disk_error(&self.path, self.bytes, source))
    }

    /// Whether the bytes that have arrived have this hash.
    pub fn is(&self, hash: FileHash) -> bool {
        self.hasher.finalize() == hash.0
    }

    /// Reads what has arrived.
    pub fn content(&mut self) -> Result<Vec<u8>, PeerError> {
        let read = self.file.flush().and_then(|()| std::fs::read(&self.path));
        read.map_err(|source| disk_error(&self.path, self.bytes, source))
    }

    /// Moves the finished file to `place`, or to the next free name with a number if that is taken.
    pub fn finish(mut self, place: &Path) -> Result<PathBuf, PeerError> {
        self.file.flush().map_err(|source| disk_error(&self.path, self.bytes, source))?;
        Ok(name_finished(&self.path, place)?)
    }

    pub fn delete(self) {
        // A failure here is ignored: the caller already has another error to report.
        let _ = remove_file(&self.path);
    }
}

/// The error for a disk that fails. It says how much of a file of `bytes` bytes is still missing there.
fn disk_error(path: &Path, bytes: u64, source: io::Error) -> PeerError {
    let missing = bytes.saturating_sub(path.metadata().map_or(0, |there| there.len()));
    PeerError::Disk { path: path.to_owned(), source, missing: format::size(missing) }
}
