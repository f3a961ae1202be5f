//! The byte format of a segment, which is one file of the log: a head, then frames, then zeros. **Pure**.
//!
//! ```text
//! head    512 bytes: magic, BLAKE3-256 of what follows, key, ordinal, checkpoint, zeros
//! frame   length (u32), CRC-32 of the body (u32), tag (8 bytes), body: one sync of the disk
//! record  kind (u8), length (u32), CRC-32 (u32), content; a body is records
//! ```
//!
//! All numbers are big endian. A file has its full length from the start, so that a sync need not write a new length. The frames end where
//! no frame begins.
//!
//! A frame counts as a whole or not at all, and the next one is written only when it is synced. So a frame that is not whole has two
//! possible causes. With nothing behind it, a crash tore it, and nobody was told that it was kept. With a later frame behind it, the file
//! is damaged. The tag is a keyed hash of the frame's length, checksum and place, under a key that no client knows: no value that a client
//! writes can look like a frame.

use std::io;
use std::ops::Range;

use image_cloud_base::protocol::codec::{self, CodecError};
use serde::{Deserialize, Serialize};

use crate::raft::types::{Entry, LogId, Payload, Vote};

/// Length of a segment's head, in bytes. It is one sector: most disks write it whole or not at all, also in a crash.
pub const HEAD_BYTES: usize = 512;

/// Length of a frame's own head, in bytes.
pub const FRAME_BYTES: usize = 16;

/// The first bytes of a segment; the last of them is the version of the format.
const MAGIC: [u8; 8] = *b"ICLOG\0\0\x01";
const HASH_BYTES: usize = 32;
const KEY_BYTES: usize = 32;
const RECORD_BYTES: usize = 9;

/// The state of the log, apart from its entries, when a segment begins. With it, earlier segments can be deleted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checkpoint {
    /// The last vote.
    pub vote: Option<Vote>,
    /// How far the log is known to be committed.
    pub committed: Option<LogId>,
    /// The last entry that was purged, because a snapshot has it.
    pub purged: Option<LogId>,
}

/// The secret key of one segment, which makes its frames and recognises them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FrameKey([u8; KEY_BYTES]);

/// One change of the log, as its users ask for it.
#[derive(Clone, Debug)]
pub enum Step {
    /// The latest vote that this node knows, its own or a leader's.
    Vote(Vote),
    /// Appends an entry.
    Entry(Entry),
    /// The log is committed up to this entry.
    Committed(LogId),
    /// Removes the entries behind this one; all entries if `None`.
    TruncateAfter(Option<LogId>),
    /// Removes the entries up to this one, because a snapshot has them.
    Purge(LogId),
}

/// A [`Step`] as it is read back from disk. The payload of an entry stays there.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Record {
    /// The id of an entry, and the bytes of its record within the frame.
    Entry(LogId, Range<usize>),
    Vote(Vote),
    Committed(LogId),
    TruncateAfter(Option<LogId>),
    Purge(LogId),
}

impl FrameKey {
    /// `key` must be random, so that nobody can guess it.
    pub fn new(key: [u8; KEY_BYTES]) -> FrameKey {
        FrameKey(key)
    }

    /// Encodes the head of a segment.
    ///
    /// # Errors
    /// `InvalidData` if the checkpoint does not fit.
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

    /// Reads the head of a segment: its key, ordinal and checkpoint. Returns `None` if the head is damaged.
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

    /// Fills in the head of a frame, for which its first [`FRAME_BYTES`] are reserved. The frame stands at `offset` in its segment.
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

    /// Returns the body of the frame at `offset`, if a whole frame stands there.
    pub fn frame<'a>(&self, segment: &'a [u8], offset: usize) -> Option<&'a [u8]> {
        let (length, checksum) = self.begins(segment, offset)?;
        let body = segment[offset + FRAME_BYTES..].get(..length as usize)?;
        (crc32fast::hash(body) == checksum).then_some(body)
    }

    /// Returns length and checksum of the frame that begins at `offset`, even if its body is not whole.
    fn begins(&self, segment: &[u8], offset: usize) -> Option<(u32, u32)> {
        let head = segment.get(offset..)?.first_chunk::<FRAME_BYTES>()?;
        let (length, rest) = number(head)?;
        let (checksum, _) = number(rest)?;
        // Check the length first: it rules out most offsets without a hash.
        let fits = length > 0 && length as usize <= segment.len() - offset - FRAME_BYTES;
        (fits && self.frame_head(length, checksum, offset) == *head).then_some((length, checksum))
    }

    /// Returns the first offset, from `from` on, at which a frame begins. Used to find out whether anything follows a frame that is not
    /// whole.
    pub fn frame_behind(&self, segment: &[u8], from: usize) -> Option<usize> {
        (from..segment.len()).find(|offset| self.begins(segment, *offset).is_some())
    }
}

/// Returns a frame without records, with room for its head.
pub fn empty_frame() -> Vec<u8> {
    vec![0; FRAME_BYTES]
}

const VOTE: u8 = 1;
const ENTRY: u8 = 2;
const COMMITTED: u8 = 3;
const TRUNCATE: u8 = 4;
const PURGE: u8 = 5;

/// Appends the record of a step to a frame, and returns the bytes that it takes within the frame.
///
/// # Errors
/// `InvalidData` if the record is larger than a frame of the node protocol may be. The records before it stay as they are.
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
            // The id has its length in front, so that it can be read without the payload.
            let at = frame.len();
            frame.push(0);
            codec::encode_into(log_id, frame)?;
            frame[at] = (frame.len() - at - 1) as u8;
            codec::encode_into(payload, frame).map(|()| ENTRY)
        }
    }
}

/// Reads the records in the body of a frame, in order.
///
/// # Errors
/// `InvalidData` if a record does not have this format. The body's checksum is right by then, so its writer was at fault.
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
            // The body begins behind the frame's head.
            ENTRY => Record::Entry(entry(content)?.0, begin + FRAME_BYTES..end + FRAME_BYTES),
            other => return Err(invalid(format!("a record of kind {other}"))),
        });
        begin = end;
    }
    Ok(records)
}

/// Reads the payload from the record of the entry `id`.
///
/// # Errors
/// `InvalidData` if the record is damaged, or is not that entry's.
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

/// Splits the content of an entry's record into the id and the encoded payload.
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
