//! The format of a backup of the replicated state. The file and the HTTP answer that it comes from have the same bytes.
//!
//! ```text
//! magic        8 bytes, the last one is the version
//! length       of the description, in bytes (u32, big endian)
//! description  JSON: whose state it is, of when, and what a cluster needs to go on with it; unknown fields are passed over
//! state        as in a snapshot
//! hash         BLAKE3-256 of all before it
//! ```

use std::io::{self, BufWriter, Write};

use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::id::{ClusterId, KeyId, LogPosition, MemberId};
use crate::protocol::codec::{self, SNAPSHOT_LIMIT_BYTES};
use crate::protocol::membership::Place;
use crate::units::format::count;

/// Route of the backup.
pub mod route {
    /// `GET`: a backup, sent while it is being made.
    pub const BACKUP: &str = "/api/v1/cluster/backup";
}

const MAGIC: [u8; 7] = *b"ICBACK\0";
/// The version of everything around the state. The state itself names its level.
const VERSION: u8 = 1;
const LENGTH_BYTES: usize = 4;
const HASH_BYTES: usize = 32;

/// Where the description begins.
const DESCRIPTION_AT: usize = MAGIC.len() + 1 + LENGTH_BYTES;

/// The longest description in bytes: twice that of the largest cluster, with long host names and as many keys as a cluster remembers.
const DESCRIPTION_LIMIT: usize = 64 << 10;

/// The largest backup in bytes.
pub const BACKUP_LIMIT_BYTES: usize = DESCRIPTION_AT + DESCRIPTION_LIMIT + SNAPSHOT_LIMIT_BYTES + HASH_BYTES;

/// How many bytes are read or written at once.
const PIECE_BYTES: usize = 256 << 10;

/// The description at the beginning of a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Description {
    pub cluster: ClusterId,
    /// Where the cluster's log ended when the backup was made.
    pub position: LogPosition,
    /// When the backup was made, in milliseconds since 1970.
    pub made_unix_ms: u64,
    /// The cluster's keys that opened pictures at that time. A restored cluster needs them to open these pictures.
    pub keys: Vec<KeyId>,
    /// The members at that time.
    pub members: Vec<FormerMember>,
    /// How much the state holds.
    pub amount: Amount,
}

/// A member at the time of the backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FormerMember {
    /// The node, and the incarnation of its data directory.
    pub member: MemberId,
    /// The addresses of the member.
    pub place: Place,
}

/// How many users, images and keys a replicated state has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Amount {
    /// Users.
    pub users: u64,
    /// Pictures whose views are counted.
    pub images: u64,
    /// Keys of the key-value store.
    pub keys: u64,
}

impl Amount {
    /// `2 users, 1 picture with counted views, 14 keys`.
    pub fn in_words(&self) -> String {
        format!(
            "{}, {}, {}",
            count(self.users, "user", "users"),
            count(self.images, "picture with counted views", "pictures with counted views"),
            count(self.keys, "key", "keys")
        )
    }
}

/// Why a backup cannot be read.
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
    /// The backup is undamaged, but this release does not know the format of its state.
    #[error("it was written by another release: use that one, or a newer one")]
    OtherRelease,
}

/// Writes a backup. The encoded state is never in memory as a whole.
///
/// # Errors
/// `into` cannot be written.
pub fn write<T: Serialize>(description: &Description, state: &T, into: impl Write) -> io::Result<()> {
    let description = serde_json::to_vec(description)?;
    let hashed = HashingWriter { into, hasher: blake3::Hasher::new() };
    // The encoder writes a few bytes at a time.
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

/// Passes bytes on, and hashes them.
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

/// Checks a whole backup, and returns its description and the encoded state.
///
/// # Errors
/// [`BackupError`].
pub fn read(backup: &[u8]) -> Result<(Description, &[u8]), BackupError> {
    let mut check = Check::default();
    backup.chunks(PIECE_BYTES).for_each(|piece| check.take(piece));
    let (description, state_at) = check.finish()?;
    Ok((description, &backup[state_at..backup.len() - HASH_BYTES]))
}

/// Checks a backup that comes in pieces, and keeps no more than its description.
#[derive(Default)]
pub struct Check {
    beginning: Vec<u8>,
    hasher: blake3::Hasher,
    /// The last bytes so far. They are not hashed yet, because they may be the hash itself.
    last: Vec<u8>,
}

impl Check {
    /// Takes the next piece of the backup.
    pub fn take(&mut self, piece: &[u8]) {
        self.last.extend_from_slice(piece);
        let hashed = self.last.len().saturating_sub(HASH_BYTES);
        let missing = DESCRIPTION_AT + DESCRIPTION_LIMIT - self.beginning.len();
        self.beginning.extend_from_slice(&self.last[..hashed.min(missing)]);
        self.hasher.update(&self.last[..hashed]);
        self.last.drain(..hashed);
    }

    /// Checks the backup after its last piece. Returns the description, and where the state begins.
    ///
    /// # Errors
    /// [`BackupError`].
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

        // The check does not depend on how the backup is cut into pieces.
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
