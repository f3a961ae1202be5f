//! Pure encoding and decoding of log segment files. A segment consists of a header, a sequence of frames, and zero
//! padding.
//!
//! ```text
//! header  512 bytes: magic, BLAKE3-256 of the rest, key, segment number, checkpoint, zeros
//! frame   length (u32), CRC-32 of the body (u32), tag (8 bytes), body; one frame per fsync
//! record  kind (u8), length (u32), CRC-32 (u32), content; a body is a sequence of records
//! ```
//!
//! All integers are big-endian. Files are created at full length so that an fsync does not have to update the file
//! size. The sequence ends at the first offset without a valid frame.
//!
//! Frames are atomic, and each is synced before the next is written. An invalid frame at the end of the log is
//! therefore a torn write that was never acknowledged, while an invalid frame followed by another frame indicates
//! corruption. The tag is a keyed hash of the frame's length, checksum and offset. Clients do not know the key, so they
//! cannot forge a frame inside a stored value.

use std::io;
use std::ops::Range;

use image_cloud_base::protocol::codec::{self, CodecError};
use serde::{Deserialize, Serialize};

use crate::raft::types::{Entry, LogId, Payload, Vote};

/// Size of a segment header. It fills one sector, which most disks write atomically even during a crash.
pub const HEAD_BYTES: usize = 512;

/// Size of a frame header.
pub const FRAME_BYTES: usize = 16;

/// Magic bytes at the start of a segment. The last byte is the format version.
const MAGIC: [u8; 8] = *b"ICLOG\0\0\x01";
const HASH_BYTES: usize = 32;
const KEY_BYTES: usize = 32;
const RECORD_BYTES: usize = 9;

/// Log metadata as of the start of a segment. Storing it in the header allows earlier segments to be deleted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checkpoint {
    /// The last vote.
    pub vote: Option<Vote>,
    /// The last entry known to be committed.
    pub committed: Option<LogId>,
    /// The last entry that was compacted into a snapshot.
    pub purged: Option<LogId>,
}

/// Per-segment secret key that authenticates frames.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FrameKey([u8; KEY_BYTES]);

/// A mutation of the log.
#[derive(Clone, Debug)]
pub enum Step {
    /// Saves the latest vote, which is either this node's or a leader's.
    Vote(Vote),
    /// Appends an entry.
    Entry(Entry),
    /// Marks the log as committed up to this entry.
    Committed(LogId),
    /// Removes all entries after this one, or every entry if `None`.
    TruncateAfter(Option<LogId>),
    /// Removes all entries up to and including this one, which a snapshot covers.
    Purge(LogId),
}

/// A [`Step`] decoded from disk. Entry payloads are not loaded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Record {
    /// The entry's ID and the byte range of its record within the frame.
    Entry(LogId, Range<usize>),
    Vote(Vote),
    Committed(LogId),
    TruncateAfter(Option<LogId>),
    Purge(LogId),
}

impl FrameKey {
    /// `key` must be cryptographically random.
    pub fn new(key: [u8; KEY_BYTES]) -> FrameKey {
        FrameKey(key)
    }

    /// Encodes a segment header.
    ///
    /// # Errors
    /// Returns `InvalidData` if the checkpoint does not fit.
    pub fn head(&self, ordinal: u64, checkpoint: &Checkpoint) -> io::Result<Vec<u8>> {
        let mut head = [&MAGIC[..], &[0; HASH_BYTES], &self.0, &ordinal.to_be_bytes()].concat();
        let checkpoint = codec::encode(checkpoint).map_err(invalid)?;
        head.extend((checkpoint.len() as u32).to_be_bytes());
        head.extend(checkpoint);
        if head.len() > HEAD_BYTES {
            return Err(invalid("the checkpoint of a segment does not fit its head"));
        }
        head.resize(HEAD_BYTES, 0);
        let (hash, hashed) = head[MAGIC.len()..].split_at_mut(HASH_BYTES);
        hash.copy_from_slice(blake3::hash(hashed).as_bytes());
        Ok(head)
    }

    /// Decodes a segment header into its key, segment number and checkpoint. Returns `None` if the header is corrupt.
    pub fn read_head(segment: &[u8]) -> Option<(FrameKey, u64, Checkpoint)> {
        let head = segment.get(..HEAD_BYTES)?.strip_prefix(&MAGIC)?;
        let (hash, hashed) = head.split_at(HASH_BYTES);
        if blake3::hash(hashed).as_bytes() != hash {
            return None;
        }
        let (key, rest) = hashed.split_first_chunk()?;
        let (ordinal, rest) = rest.split_first_chunk()?;
        let (checkpoint, _) = counted(rest)?;
        Some((FrameKey(*key), u64::from_be_bytes(*ordinal), codec::decode(checkpoint).ok()?))
    }

    /// Writes the frame header into the first [`FRAME_BYTES`] of `frame`. `offset` is the frame's position in its
    /// segment.
    pub fn close(&self, frame: &mut [u8], offset: usize) {
        let Some((head, body)) = frame.split_first_chunk_mut::<FRAME_BYTES>() else { return };
        *head = self.frame_head(body.len() as u32, crc32fast::hash(body), offset);
    }

    fn frame_head(&self, length: u32, checksum: u32, offset: usize) -> [u8; FRAME_BYTES] {
        let mut head = [0; FRAME_BYTES];
        head[..4].copy_from_slice(&length.to_be_bytes());
        head[4..8].copy_from_slice(&checksum.to_be_bytes());
        head[8..].copy_from_slice(&(offset as u64).to_be_bytes());
        let tag = blake3::keyed_hash(&self.0, &head);
        head[8..].copy_from_slice(&tag.as_bytes()[..8]);
        head
    }

    /// Returns the body of the frame at `offset`, or `None` if there is no intact frame there.
    pub fn frame<'a>(&self, segment: &'a [u8], offset: usize) -> Option<&'a [u8]> {
        let (length, checksum) = self.begins(segment, offset)?;
        let body = segment[offset + FRAME_BYTES..].get(..length as usize)?;
        (crc32fast::hash(body) == checksum).then_some(body)
    }

    /// Returns the length and checksum from a valid frame header at `offset`. Does not verify the body.
    fn begins(&self, segment: &[u8], offset: usize) -> Option<(u32, u32)> {
        let head = segment.get(offset..)?.first_chunk::<FRAME_BYTES>()?;
        let (length, rest) = number(head)?;
        let (checksum, _) = number(rest)?;
        // Check the length first, which rules out most offsets without hashing.
        let fits = length > 0 && length as usize <= segment.len() - offset - FRAME_BYTES;
        (fits && self.frame_head(length, checksum, offset) == *head).then_some((length, checksum))
    }

    /// Returns the offset of the first valid frame header at or after `from`. Used to distinguish a torn write from
    /// corruption.
    pub fn frame_behind(&self, segment: &[u8], from: usize) -> Option<usize> {
        (from..segment.len()).find(|offset| self.begins(segment, *offset).is_some())
    }
}

/// Returns an empty frame with space reserved for the header.
pub fn empty_frame() -> Vec<u8> {
    vec![0; FRAME_BYTES]
}

const VOTE: u8 = 1;
const ENTRY: u8 = 2;
const COMMITTED: u8 = 3;
const TRUNCATE: u8 = 4;
const PURGE: u8 = 5;

/// Appends the record for `step` to `frame` and returns its byte range within the frame.
///
/// # Errors
/// Returns `InvalidData` if the record exceeds the node protocol's frame size limit. Earlier records are left intact.
pub fn put(frame: &mut Vec<u8>, step: &Step) -> io::Result<Range<usize>> {
    let begin = frame.len();
    frame.extend([0; RECORD_BYTES]);
    let kind = put_content(frame, step).map_err(|error| {
        frame.truncate(begin);
        invalid(error)
    })?;
    let (head, content) = frame[begin..].split_at_mut(RECORD_BYTES);
    head[0] = kind;
    head[1..5].copy_from_slice(&(content.len() as u32).to_be_bytes());
    head[5..].copy_from_slice(&crc32fast::hash(content).to_be_bytes());
    Ok(begin..frame.len())
}

fn put_content(frame: &mut Vec<u8>, step: &Step) -> Result<u8, CodecError> {
    match step {
        Step::Vote(vote) => codec::encode_into(vote, frame).map(|()| VOTE),
        Step::Committed(committed) => codec::encode_into(committed, frame).map(|()| COMMITTED),
        Step::TruncateAfter(last) => codec::encode_into(last, frame).map(|()| TRUNCATE),
        Step::Purge(upto) => codec::encode_into(upto, frame).map(|()| PURGE),
        Step::Entry(Entry { log_id, payload }) => {
            // The ID is length-prefixed so that it can be decoded without the payload.
            let at = frame.len();
            frame.push(0);
            codec::encode_into(log_id, frame)?;
            frame[at] = (frame.len() - at - 1) as u8;
            codec::encode_into(payload, frame).map(|()| ENTRY)
        }
    }
}

/// Decodes the records in a frame body, in order.
///
/// # Errors
/// Returns `InvalidData` if a record is malformed. The body's checksum has already been verified, so this indicates a
/// bug in the writer.
pub fn records(body: &[u8]) -> io::Result<Vec<Record>> {
    let mut records = Vec::new();
    let mut begin = 0;
    while begin < body.len() {
        let (kind, content) = record(&body[begin..])?;
        let end = begin + RECORD_BYTES + content.len();
        records.push(match kind {
            VOTE => Record::Vote(codec::decode(content).map_err(invalid)?),
            COMMITTED => Record::Committed(codec::decode(content).map_err(invalid)?),
            TRUNCATE => Record::TruncateAfter(codec::decode(content).map_err(invalid)?),
            PURGE => Record::Purge(codec::decode(content).map_err(invalid)?),
            // Ranges are relative to the frame, so add the header size.
            ENTRY => Record::Entry(entry(content)?.0, begin + FRAME_BYTES..end + FRAME_BYTES),
            other => return Err(invalid(format!("a record of kind {other}"))),
        });
        begin = end;
    }
    Ok(records)
}

/// Decodes the payload from the record of entry `id`.
///
/// # Errors
/// Returns `InvalidData` if the record is corrupt or does not belong to that entry.
pub fn read_entry(bytes: &[u8], id: &LogId) -> io::Result<Payload> {
    match record(bytes)? {
        (ENTRY, content) => match entry(content)? {
            (found, payload) if found == *id => codec::decode(payload).map_err(invalid),
            (found, _) => Err(invalid(format!("entry {found} stands where entry {id} should"))),
        },
        _ => Err(invalid(format!("no entry stands where entry {id} should"))),
    }
}

fn record(bytes: &[u8]) -> io::Result<(u8, &[u8])> {
    let parts = || {
        let (kind, rest) = bytes.split_first()?;
        let (length, rest) = number(rest)?;
        let (checksum, rest) = number(rest)?;
        let content = rest.get(..length as usize)?;
        (crc32fast::hash(content) == checksum).then_some((*kind, content))
    };
    parts().ok_or_else(|| invalid("a record is damaged"))
}

/// Splits the content of an entry record into the ID and the encoded payload.
fn entry(content: &[u8]) -> io::Result<(LogId, &[u8])> {
    let split = content.split_first().and_then(|(length, rest)| rest.split_at_checked(usize::from(*length)));
    let (id, payload) = split.ok_or_else(|| invalid("an entry without an id"))?;
    Ok((codec::decode(id).map_err(invalid)?, payload))
}

fn counted(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = number(bytes)?;
    rest.split_at_checked(length as usize)
}

fn number(bytes: &[u8]) -> Option<(u32, &[u8])> {
    let (number, rest) = bytes.split_first_chunk()?;
    Some((u32::from_be_bytes(*number), rest))
}

pub fn invalid(what: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}
