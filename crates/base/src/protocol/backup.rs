//! The backup format for the replicated state. A backup file is byte-identical to the HTTP response it was downloaded
//! from.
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

use crate::id::{ClusterId, KeyId, LogPosition, MemberId};
use crate::protocol::codec::{self, SNAPSHOT_LIMIT_BYTES};
use crate::protocol::membership::Place;
use crate::units::format::count;

/// HTTP routes for backups.
pub mod route {
    /// `GET`: streams a backup as it is generated.
    pub const BACKUP: &str = "/api/v1/cluster/backup";
}

const MAGIC: [u8; 7] = *b"ICBACK\0";
/// Version of the container format. The state records its own cluster version.
const VERSION: u8 = 1;
const LENGTH_BYTES: usize = 4;
const HASH_BYTES: usize = 32;

/// Byte offset of the metadata.
const DESCRIPTION_AT: usize = MAGIC.len() + 1 + LENGTH_BYTES;

/// Maximum metadata size, in bytes: twice what the largest cluster needs, with long hostnames and a full key ring.
const DESCRIPTION_LIMIT: usize = 64 << 10;

/// Maximum backup size, in bytes.
pub const BACKUP_LIMIT_BYTES: usize = DESCRIPTION_AT + DESCRIPTION_LIMIT + SNAPSHOT_LIMIT_BYTES + HASH_BYTES;

/// I/O chunk size, in bytes.
const PIECE_BYTES: usize = 256 << 10;

/// The metadata at the start of a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Description {
    pub cluster: ClusterId,
    /// The last log position at the time of the backup.
    pub position: LogPosition,
    /// Creation time, in Unix milliseconds.
    pub made_unix_ms: u64,
    /// IDs of the cluster keys in use at the time. A restored cluster needs these keys to unseal existing images.
    pub keys: Vec<KeyId>,
    /// The membership at the time of the backup.
    pub members: Vec<FormerMember>,
    /// Record counts of the state.
    pub amount: Amount,
}

/// A member at the time of the backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FormerMember {
    /// The node ID and incarnation.
    pub member: MemberId,
    /// The member's addresses.
    pub place: Place,
}

/// The number of users, images and keys in the replicated state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Amount {
    /// Number of users.
    pub users: u64,
    /// Number of images with tracked views.
    pub images: u64,
    /// Number of keys in the key-value store.
    pub keys: u64,
}

impl Amount {
    /// Formats the counts, e.g. `2 users, 1 image with tracked views, 14 keys`.
    pub fn in_words(&self) -> String {
        format!(
            "{}, {}, {}",
            count(self.users, "user", "users"),
            count(self.images, "picture with counted views", "pictures with counted views"),
            count(self.keys, "key", "keys")
        )
    }
}

/// An error reading a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum BackupError {
    #[error("it is not a backup: `client backup` makes one")]
    Foreign,
    #[error(
        "it is a backup of form {0}, and this program reads up to form {VERSION}: use the release that wrote it, or a newer one"
    )]
    Version(u8),
    #[error("it is damaged or cut off: use another copy")]
    Damaged,
    /// The backup is intact, but this release does not support its state format.
    #[error("it was written by another release: use that one, or a newer one")]
    OtherRelease,
}

/// Streams a backup to a writer without buffering the entire encoded state.
pub fn write<T: Serialize>(description: &Description, state: &T, into: impl Write) -> io::Result<()> {
    let description = serde_json::to_vec(description)?;
    let hashed = HashingWriter { into, hasher: blake3::Hasher::new() };
    // Buffer the encoder's many small writes.
    let mut buffered = BufWriter::with_capacity(PIECE_BYTES, hashed);
    buffered.write_all(&MAGIC)?;
    buffered.write_all(&[VERSION])?;
    buffered.write_all(&(description.len() as u32).to_be_bytes())?;
    buffered.write_all(&description)?;
    codec::write(state, &mut buffered).map_err(io::Error::other)?;
    let HashingWriter { mut into, hasher } = buffered.into_inner().map_err(io::IntoInnerError::into_error)?;
    into.write_all(hasher.finalize().as_bytes())?;
    into.flush()
}

/// A writer adapter that hashes all bytes written.
struct HashingWriter<W> {
    into: W,
    hasher: blake3::Hasher,
}

impl<W: Write> Write for HashingWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.into.write(bytes)?;
        self.hasher.update(&bytes[..written]);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.into.flush()
    }
}

/// Verifies a complete backup, and returns its metadata and encoded state.
pub fn read(backup: &[u8]) -> Result<(Description, &[u8]), BackupError> {
    let mut check = Check::default();
    backup.chunks(PIECE_BYTES).for_each(|piece| check.take(piece));
    let (description, state_at) = check.finish()?;
    Ok((description, &backup[state_at..backup.len() - HASH_BYTES]))
}

/// Verifies a backup incrementally, buffering only the metadata.
#[derive(Default)]
pub struct Check {
    beginning: Vec<u8>,
    hasher: blake3::Hasher,
    /// The most recent bytes, not yet hashed because they may be the trailing checksum.
    last: Vec<u8>,
}

impl Check {
    /// Feeds the next chunk of the backup.
    pub fn take(&mut self, piece: &[u8]) {
        self.last.extend_from_slice(piece);
        let hashed = self.last.len().saturating_sub(HASH_BYTES);
        let missing = DESCRIPTION_AT + DESCRIPTION_LIMIT - self.beginning.len();
        self.beginning.extend_from_slice(&self.last[..hashed.min(missing)]);
        self.hasher.update(&self.last[..hashed]);
        self.last.drain(..hashed);
    }

    /// Completes verification after the last chunk. Returns the metadata and the offset of the state.
    pub fn finish(self) -> Result<(Description, usize), BackupError> {
        let rest = self.beginning.strip_prefix(&MAGIC).ok_or(BackupError::Foreign)?;
        match rest.first() {
            Some(&VERSION) => {}
            Some(version) => return Err(BackupError::Version(*version)),
            None => return Err(BackupError::Damaged),
        }
        if self.hasher.finalize().as_bytes() != self.last.as_slice() {
            return Err(BackupError::Damaged);
        }
        let read_description = || {
            let length = u32::from_be_bytes(*rest[1..].first_chunk()?) as usize;
            let description = self.beginning.get(DESCRIPTION_AT..DESCRIPTION_AT + length)?;
            Some((serde_json::from_slice(description).ok()?, DESCRIPTION_AT + length))
        };
        read_description().ok_or(BackupError::Damaged)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::{Incarnation, NodeId, Term};

    fn description() -> Description {
        let member = MemberId { node: NodeId(1), incarnation: Incarnation(7) };
        let address = |port| core::net::SocketAddr::from(([127, 0, 0, 1], port));
        Description {
            cluster: ClusterId([3; 32]),
            position: LogPosition { term: Term(2), length: 70 },
            made_unix_ms: 1_700_000_000_000,
            keys: vec![KeyId([5; 8])],
            members: vec![FormerMember { member, place: Place::new(address(8001), address(9001)) }],
            amount: Amount { users: 2, images: 1, keys: 14 },
        }
    }

    #[test]
    fn a_backup_round_trips_and_every_damage_is_detected() {
        let (description, state) = (description(), "state".repeat(10));
        let mut backup = Vec::new();
        write(&description, &state, &mut backup).unwrap();
        let (read_again, bytes) = read(&backup).unwrap();
        assert_eq!((read_again, codec::decode_snapshot::<String>(bytes).unwrap()), (description.clone(), state));

        // Verification is independent of chunk boundaries.
        let mut check = Check::default();
        backup.chunks(7).for_each(|piece| check.take(piece));
        assert_eq!(check.finish().unwrap().0, description);

        for at in 0..backup.len() {
            backup[at] ^= 0x10;
            let expected = match at {
                0..7 => BackupError::Foreign,
                7 => BackupError::Version(VERSION ^ 0x10),
                _ => BackupError::Damaged,
            };
            assert_eq!(read(&backup), Err(expected), "byte {at}");
            backup[at] ^= 0x10;
            assert!(read(&backup[..at]).is_err(), "cut at {at}");
        }
        backup.push(0);
        assert_eq!(read(&backup), Err(BackupError::Damaged));
    }
}
