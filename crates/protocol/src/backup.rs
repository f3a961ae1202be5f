//! The backup format for the replicated state. A backup file is byte-identical to the HTTP response it was downloaded
//! from. [`backup_archive`](super::backup_archive) wraps it in a backup with images.
//!
//! ```text
//! magic     8 bytes; the last one is the format version
//! length    metadata length in bytes (u32, big-endian)
//! metadata  JSON: source cluster, time, and details needed to restore; unknown fields are ignored
//! state     encoded as in a snapshot
//! hash      BLAKE3-256 of all preceding bytes
//! ```

use std::io::{self, BufWriter, Write};

use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::codec;
use crate::codec::MAX_SNAPSHOT_BYTES;
use crate::id::{ClusterId, KeyId, LogPosition, MemberId};
use crate::membership::MemberAddresses;
use crate::units::format::pluralize;

/// HTTP routes for backups.
pub mod route {
    /// `GET`: streams a backup as it is generated.
    pub const BACKUP: &str = "/api/v1/cluster/backup";
}

/// The magic bytes, without the version byte that follows them.
const MAGIC: [u8; 7] = *b"ICBACK\0";
/// Version of the container format. The state records its own cluster version.
const FORMAT_VERSION: u8 = 1;
const VERSION_BYTES: usize = 1;
const LENGTH_BYTES: usize = 4;
const HASH_BYTES: usize = 32;

/// Byte offset of the metadata.
const METADATA_OFFSET: usize = MAGIC.len() + VERSION_BYTES + LENGTH_BYTES;

/// Maximum metadata size, in bytes: twice what the largest cluster needs, with long hostnames and a full key ring.
const MAX_METADATA_BYTES: usize = 64 << 10;

/// Maximum backup size, in bytes.
pub const MAX_BACKUP_BYTES: usize = METADATA_OFFSET + MAX_METADATA_BYTES + MAX_SNAPSHOT_BYTES + HASH_BYTES;

/// I/O chunk size, in bytes.
const CHUNK_BYTES: usize = 256 << 10;

/// The metadata at the start of a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupMetadata {
    pub cluster: ClusterId,
    /// The last log position at the time of the backup.
    pub position: LogPosition,
    /// Creation time, in Unix milliseconds.
    pub made_unix_ms: u64,
    /// IDs of the cluster keys in use at the time. A restored cluster needs these keys to decrypt existing images.
    pub keys: Vec<KeyId>,
    /// The membership at the time of the backup.
    pub members: Vec<BackupMember>,
    /// Record counts of the state.
    pub amount: RecordCounts,
}

/// A member at the time of the backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupMember {
    /// The node ID and incarnation.
    pub member: MemberId,
    /// The member's addresses.
    #[serde(rename = "place")]
    pub addresses: MemberAddresses,
}

/// The number of users, images and keys in the replicated state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordCounts {
    /// Number of users.
    pub users: u64,
    /// Number of images with tracked views.
    pub images: u64,
    /// Number of keys in the key-value store.
    pub keys: u64,
}

impl RecordCounts {
    /// Formats the counts, e.g. `2 users, 1 image with tracked views, 14 keys`.
    pub fn summary(&self) -> String {
        format!(
            "{}, {}, {}",
            pluralize(self.users, "user", "users"),
            pluralize(self.images, "image with tracked views", "images with tracked views"),
            pluralize(self.keys, "key", "keys")
        )
    }
}

/// An error reading a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum BackupError {
    #[error("not a backup file; hint: create one with `client backup`")]
    Foreign,
    #[error("unsupported backup format version {0}; hint: use the release that created the backup, or a newer one")]
    Version(u8),
    #[error("backup is corrupt or truncated; hint: use another copy")]
    Damaged,
    /// The backup is intact, but this release does not support its state format.
    #[error("backup was created by an incompatible release; hint: use that release or a newer one")]
    OtherRelease,
}

/// Streams a backup to a writer without buffering the entire encoded state.
pub fn write<T: Serialize>(metadata: &BackupMetadata, state: &T, writer: impl Write) -> io::Result<()> {
    let metadata_json = serde_json::to_vec(metadata)?;
    let hashing_writer = HashingWriter { inner: writer, hasher: blake3::Hasher::new() };
    // Buffer the encoder's many small writes.
    let mut buffered = BufWriter::with_capacity(CHUNK_BYTES, hashing_writer);
    buffered.write_all(&MAGIC)?;
    buffered.write_all(&[FORMAT_VERSION])?;
    buffered.write_all(&(metadata_json.len() as u32).to_be_bytes())?;
    buffered.write_all(&metadata_json)?;
    codec::write(state, &mut buffered).map_err(io::Error::other)?;

    // The hash does not cover itself, so it goes directly to the underlying writer.
    let HashingWriter { inner: mut writer, hasher } = buffered.into_inner().map_err(io::IntoInnerError::into_error)?;
    writer.write_all(hasher.finalize().as_bytes())?;
    writer.flush()
}

/// A writer adapter that hashes all bytes written.
struct HashingWriter<W> {
    inner: W,
    hasher: blake3::Hasher,
}

impl<W: Write> Write for HashingWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.inner.write(bytes)?;
        self.hasher.update(&bytes[..written]);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

/// Verifies a complete backup, and returns its metadata and encoded state.
pub fn read(backup: &[u8]) -> Result<(BackupMetadata, &[u8]), BackupError> {
    let mut verifier = BackupVerifier::default();
    for chunk in backup.chunks(CHUNK_BYTES) {
        verifier.update(chunk);
    }
    let (metadata, state_offset) = verifier.finish()?;
    Ok((metadata, &backup[state_offset..backup.len() - HASH_BYTES]))
}

/// Verifies a backup incrementally, buffering only the metadata.
#[derive(Default)]
pub struct BackupVerifier {
    /// The start of the backup, long enough to include the largest valid metadata.
    prefix: Vec<u8>,
    hasher: blake3::Hasher,
    /// The most recent bytes, not yet hashed because they may be the hash at the end of the backup.
    tail: Vec<u8>,
}

impl BackupVerifier {
    /// Feeds the next chunk of the backup.
    pub fn update(&mut self, chunk: &[u8]) {
        self.tail.extend_from_slice(chunk);
        // Hold back the last `HASH_BYTES` bytes. Everything before them is certain to be covered by the hash.
        let hashable_len = self.tail.len().saturating_sub(HASH_BYTES);
        let hashable = &self.tail[..hashable_len];

        let prefix_space_left = METADATA_OFFSET + MAX_METADATA_BYTES - self.prefix.len();
        let copied_len = hashable_len.min(prefix_space_left);
        self.prefix.extend_from_slice(&hashable[..copied_len]);

        self.hasher.update(hashable);
        self.tail.drain(..hashable_len);
    }

    /// Completes verification after the last chunk. Returns the metadata and the offset of the state.
    pub fn finish(self) -> Result<(BackupMetadata, usize), BackupError> {
        let after_magic = self.prefix.strip_prefix(&MAGIC).ok_or(BackupError::Foreign)?;
        match after_magic.first() {
            Some(&FORMAT_VERSION) => {}
            Some(version) => return Err(BackupError::Version(*version)),
            None => return Err(BackupError::Damaged),
        }
        if self.hasher.finalize().as_bytes() != self.tail.as_slice() {
            return Err(BackupError::Damaged);
        }

        let length_field = after_magic[VERSION_BYTES..].first_chunk().ok_or(BackupError::Damaged)?;
        let state_offset = METADATA_OFFSET + u32::from_be_bytes(*length_field) as usize;
        let json = self.prefix.get(METADATA_OFFSET..state_offset).ok_or(BackupError::Damaged)?;
        let metadata = serde_json::from_slice(json).map_err(|_| BackupError::Damaged)?;
        Ok((metadata, state_offset))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::{Incarnation, NodeId, Term};

    fn metadata() -> BackupMetadata {
        let member = MemberId { node: NodeId(1), incarnation: Incarnation(7) };
        let address = |port| core::net::SocketAddr::from(([127, 0, 0, 1], port));
        BackupMetadata {
            cluster: ClusterId([3; 32]),
            position: LogPosition { term: Term(2), length: 70 },
            made_unix_ms: 1_700_000_000_000,
            keys: vec![KeyId([5; 8])],
            members: vec![BackupMember { member, addresses: MemberAddresses::new(address(8001), address(9001)) }],
            amount: RecordCounts { users: 2, images: 1, keys: 14 },
        }
    }

    #[test]
    fn backup_round_trips_and_corruption_is_detected() {
        let (metadata, state) = (metadata(), "state".repeat(10));
        let mut backup = Vec::new();
        write(&metadata, &state, &mut backup).unwrap();
        let (decoded, bytes) = read(&backup).unwrap();
        assert_eq!((decoded, codec::decode_snapshot::<String>(bytes).unwrap()), (metadata.clone(), state));

        // Verification is independent of chunk boundaries.
        let mut verifier = BackupVerifier::default();
        backup.chunks(7).for_each(|chunk| verifier.update(chunk));
        assert_eq!(verifier.finish().unwrap().0, metadata);

        for offset in 0..backup.len() {
            backup[offset] ^= 0x10;
            let expected = match offset {
                0..7 => BackupError::Foreign,
                7 => BackupError::Version(FORMAT_VERSION ^ 0x10),
                _ => BackupError::Damaged,
            };
            assert_eq!(read(&backup), Err(expected), "byte {offset}");
            backup[offset] ^= 0x10;
            assert!(read(&backup[..offset]).is_err(), "truncated at {offset}");
        }
        backup.push(0);
        assert_eq!(read(&backup), Err(BackupError::Damaged));
    }
}
