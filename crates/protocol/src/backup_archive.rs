//! Version 2 of the backup format, which adds the blobs (stored images) to a [backup of the state](super::backup).
//!
//! ```text
//! magic     8 bytes; the last one is 2
//! state     records with the chunks of a version 1 backup, and then an empty one
//! blobs     one record per blob
//! end       a record with the number of blobs
//! ```
//!
//! A record starts with a tag byte and a big-endian u64:
//!
//! ```text
//! S  length  chunk
//! B  length  hash  content
//! E  number of blobs
//! ```
//!
//! The state and each blob are verified by their own hash, so an archive is written and read in one pass, and damage to
//! one blob does not affect the others.

use std::io::{self, ErrorKind, Read};

use crate::blobs::{BlobRef, FileHash};

/// The first bytes of an archive.
pub const MAGIC: [u8; 8] = *b"ICBACK\0\x02";

/// The encoded size of a [`BlobRef`]: its size in bytes, followed by its hash.
pub const BLOB_REF_BYTES: usize = 8 + 32;

/// The HTTP routes and headers from which a client assembles an archive.
pub mod route {
    /// `GET` with `hash=`, `bytes=` and `from=`: downloads a blob.
    pub const BLOB: &str = "/api/v1/cluster/backup/blob";
    /// A response header of a backup: the number of blobs that its state references.
    pub const BLOB_COUNT: &str = "x-blob-count";
}

const STATE_TAG: u8 = b'S';
const BLOB_TAG: u8 = b'B';
const END_TAG: u8 = b'E';

/// The header of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ArchiveRecord {
    /// A chunk of the state follows. An empty chunk ends the state.
    State { bytes: u64 },
    /// The content of this blob follows.
    Blob(BlobRef),
    /// The end of the archive.
    End { blobs: u64 },
}

impl ArchiveRecord {
    pub fn encode(self) -> Vec<u8> {
        match self {
            ArchiveRecord::State { bytes } => [&[STATE_TAG][..], &bytes.to_be_bytes()].concat(),
            ArchiveRecord::Blob(blob) => [&[BLOB_TAG][..], &encode_blob_ref(blob)].concat(),
            ArchiveRecord::End { blobs } => [&[END_TAG][..], &blobs.to_be_bytes()].concat(),
        }
    }

    /// Reads the next header.
    ///
    /// # Errors
    /// Fails with [`ErrorKind::UnexpectedEof`] if the input is truncated, and [`ErrorKind::InvalidData`] for an unknown
    /// tag.
    pub fn read(input: &mut impl Read) -> io::Result<ArchiveRecord> {
        match read_array(input)? {
            [STATE_TAG] => Ok(ArchiveRecord::State { bytes: u64::from_be_bytes(read_array(input)?) }),
            [BLOB_TAG] => read_blob_ref(input).map(ArchiveRecord::Blob),
            [END_TAG] => Ok(ArchiveRecord::End { blobs: u64::from_be_bytes(read_array(input)?) }),
            _ => Err(ErrorKind::InvalidData.into()),
        }
    }
}

/// Encodes a reference in [`BLOB_REF_BYTES`] bytes.
pub fn encode_blob_ref(blob: BlobRef) -> Vec<u8> {
    [&blob.bytes.to_be_bytes()[..], &blob.hash.0].concat()
}

/// Reads a reference written by [`encode_blob_ref`].
pub fn read_blob_ref(input: &mut impl Read) -> io::Result<BlobRef> {
    let bytes = u64::from_be_bytes(read_array(input)?);
    Ok(BlobRef { hash: FileHash(read_array(input)?), bytes })
}

fn read_array<const N: usize>(input: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    input.read_exact(&mut bytes)?;
    Ok(bytes)
}
