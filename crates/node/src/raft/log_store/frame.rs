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

use image_cloud_protocol::codec;
use image_cloud_protocol::codec::CodecError;
use serde::{Deserialize, Serialize};

use crate::raft::types::{Entry, LogId, Payload, Vote};

/// Size of a segment header. It fills one sector, which most disks write atomically even during a crash.
pub const SEGMENT_HEADER_BYTES: usize = 512;

/// Size of a frame header.
pub const FRAME_HEADER_BYTES: usize = 16;

/// Magic bytes at the start of a segment. The last byte is the format version.
const MAGIC: [u8; 8] = *b"ICLOG\0\0\x01";
const HASH_BYTES: usize = 32;
const KEY_BYTES: usize = 32;
const RECORD_HEADER_BYTES: usize = 9;

// The first byte of a record says which kind of mutation it stores.
const KIND_VOTE: u8 = 1;
const KIND_ENTRY: u8 = 2;
const KIND_COMMITTED: u8 = 3;
const KIND_TRUNCATE: u8 = 4;
const KIND_PURGE: u8 = 5;

/// The checkpoint: log metadata as of the start of a segment. Storing it in the header allows earlier segments to be
/// deleted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogSegmentMetadata {
    /// The last vote.
    pub vote: Option<Vote>,
    /// The last entry known to be committed.
    pub committed: Option<LogId>,
    /// The last entry that was compacted into a snapshot.
    pub purged: Option<LogId>,
}

/// Per-segment secret key that authenticates frames.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogFrameAuthKey([u8; KEY_BYTES]);

/// A mutation of the log.
#[derive(Clone, Debug)]
pub enum RaftLogMutation {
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

/// A [`RaftLogMutation`] decoded from disk. Entry payloads are not loaded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DecodedLogRecord {
    /// The entry's ID and the byte range of its record within the frame.
    Entry(LogId, Range<usize>),
    Vote(Vote),
    Committed(LogId),
    TruncateAfter(Option<LogId>),
    Purge(LogId),
}

impl LogFrameAuthKey {
    /// `key` must be cryptographically random.
    pub fn new(key: [u8; KEY_BYTES]) -> LogFrameAuthKey {
        LogFrameAuthKey(key)
    }

    /// Encodes a segment header.
    ///
    /// # Errors
    /// Returns `InvalidData` if the checkpoint does not fit.
    pub fn encode_header(&self, segment_number: u64, checkpoint: &LogSegmentMetadata) -> io::Result<Vec<u8>> {
        let hash_placeholder = [0; HASH_BYTES];
        let mut header = [&MAGIC[..], &hash_placeholder, &self.0, &segment_number.to_be_bytes()].concat();
        let encoded_checkpoint = codec::encode(checkpoint).map_err(invalid_data)?;
        header.extend((encoded_checkpoint.len() as u32).to_be_bytes());
        header.extend(encoded_checkpoint);
        if header.len() > SEGMENT_HEADER_BYTES {
            return Err(invalid_data("checkpoint does not fit in the segment header"));
        }
        header.resize(SEGMENT_HEADER_BYTES, 0);
        let (hash, fields) = header[MAGIC.len()..].split_at_mut(HASH_BYTES);
        hash.copy_from_slice(blake3::hash(fields).as_bytes());
        Ok(header)
    }

    /// Decodes a segment header into its key, segment number and checkpoint. Returns `None` if the header is corrupt.
    pub fn decode_header(segment: &[u8]) -> Option<(LogFrameAuthKey, u64, LogSegmentMetadata)> {
        let header = segment.get(..SEGMENT_HEADER_BYTES)?.strip_prefix(&MAGIC)?;
        let (hash, fields) = header.split_at(HASH_BYTES);
        if blake3::hash(fields).as_bytes() != hash {
            return None;
        }
        let (key, rest) = fields.split_first_chunk()?;
        let (segment_number, rest) = rest.split_first_chunk()?;
        let (encoded_checkpoint, _padding) = split_length_prefixed(rest)?;
        let checkpoint = codec::decode(encoded_checkpoint).ok()?;
        Some((LogFrameAuthKey(*key), u64::from_be_bytes(*segment_number), checkpoint))
    }

    /// Writes the frame header into the first [`FRAME_HEADER_BYTES`] of `frame`. `offset` is the frame's position in
    /// its segment.
    pub fn finish_frame(&self, frame: &mut [u8], offset: usize) {
        let Some((header, body)) = frame.split_first_chunk_mut::<FRAME_HEADER_BYTES>() else { return };
        *header = self.frame_header(body.len() as u32, crc32fast::hash(body), offset);
    }

    fn frame_header(&self, length: u32, checksum: u32, offset: usize) -> [u8; FRAME_HEADER_BYTES] {
        let mut header = [0; FRAME_HEADER_BYTES];
        header[..4].copy_from_slice(&length.to_be_bytes());
        header[4..8].copy_from_slice(&checksum.to_be_bytes());
        // The tag is a hash of the length, checksum and offset. To build that input, the last 8 bytes first hold the
        // offset. The tag then overwrites them, so the offset is not stored.
        header[8..].copy_from_slice(&(offset as u64).to_be_bytes());
        let tag = blake3::keyed_hash(&self.0, &header);
        header[8..].copy_from_slice(&tag.as_bytes()[..8]);
        header
    }

    /// Returns the body of the frame at `offset`, or `None` if there is no intact frame there.
    pub fn read_frame<'a>(&self, segment: &'a [u8], offset: usize) -> Option<&'a [u8]> {
        let (length, checksum) = self.parse_frame_header(segment, offset)?;
        let body = segment[offset + FRAME_HEADER_BYTES..].get(..length as usize)?;
        (crc32fast::hash(body) == checksum).then_some(body)
    }

    /// Returns the length and checksum from a valid frame header at `offset`. Does not verify the body.
    fn parse_frame_header(&self, segment: &[u8], offset: usize) -> Option<(u32, u32)> {
        let header = segment.get(offset..)?.first_chunk::<FRAME_HEADER_BYTES>()?;
        let (length, rest) = split_u32(header)?;
        let (checksum, _) = split_u32(rest)?;
        // Check the length first, which rules out most offsets without hashing.
        let remaining_bytes = segment.len() - offset - FRAME_HEADER_BYTES;
        if length == 0 || length as usize > remaining_bytes {
            return None;
        }
        let is_authentic = self.frame_header(length, checksum, offset) == *header;
        is_authentic.then_some((length, checksum))
    }

    /// Returns the offset of the first valid frame header at or after `from`. Used to distinguish a torn write from
    /// corruption.
    pub fn find_next_frame(&self, segment: &[u8], from: usize) -> Option<usize> {
        (from..segment.len()).find(|offset| self.parse_frame_header(segment, *offset).is_some())
    }
}

/// Returns an empty frame with space reserved for the header.
pub fn empty_frame() -> Vec<u8> {
    vec![0; FRAME_HEADER_BYTES]
}

/// Appends the record for `mutation` to `frame` and returns its byte range within the frame.
///
/// # Errors
/// Returns `InvalidData` if the record exceeds the node protocol's frame size limit. Earlier records are left intact.
pub fn encode_record(frame: &mut Vec<u8>, mutation: &RaftLogMutation) -> io::Result<Range<usize>> {
    let start = frame.len();
    frame.extend([0; RECORD_HEADER_BYTES]);
    if let Err(error) = encode_content(frame, mutation) {
        frame.truncate(start);
        return Err(invalid_data(error));
    }
    let (header, content) = frame[start..].split_at_mut(RECORD_HEADER_BYTES);
    header[0] = record_kind(mutation);
    header[1..5].copy_from_slice(&(content.len() as u32).to_be_bytes());
    header[5..].copy_from_slice(&crc32fast::hash(content).to_be_bytes());
    Ok(start..frame.len())
}

fn record_kind(mutation: &RaftLogMutation) -> u8 {
    match mutation {
        RaftLogMutation::Vote(_) => KIND_VOTE,
        RaftLogMutation::Entry(_) => KIND_ENTRY,
        RaftLogMutation::Committed(_) => KIND_COMMITTED,
        RaftLogMutation::TruncateAfter(_) => KIND_TRUNCATE,
        RaftLogMutation::Purge(_) => KIND_PURGE,
    }
}

fn encode_content(frame: &mut Vec<u8>, mutation: &RaftLogMutation) -> Result<(), CodecError> {
    match mutation {
        RaftLogMutation::Vote(vote) => codec::encode_into(vote, frame),
        RaftLogMutation::Committed(committed) => codec::encode_into(committed, frame),
        RaftLogMutation::TruncateAfter(last) => codec::encode_into(last, frame),
        RaftLogMutation::Purge(up_to) => codec::encode_into(up_to, frame),
        RaftLogMutation::Entry(Entry { log_id, payload }) => {
            // The ID is length-prefixed so that it can be decoded without the payload.
            let length_offset = frame.len();
            let length_placeholder = 0;
            frame.push(length_placeholder);
            let id_start = frame.len();
            codec::encode_into(log_id, frame)?;
            frame[length_offset] = (frame.len() - id_start) as u8;
            codec::encode_into(payload, frame)
        }
    }
}

/// Decodes the records in a frame body, in order.
///
/// # Errors
/// Returns `InvalidData` if a record is malformed. The body's checksum has already been verified, so this indicates a
/// bug in the writer.
pub fn decode_records(body: &[u8]) -> io::Result<Vec<DecodedLogRecord>> {
    let mut records = Vec::new();
    let mut start = 0;
    while start < body.len() {
        let (kind, content) = split_record(&body[start..])?;
        let end = start + RECORD_HEADER_BYTES + content.len();
        records.push(match kind {
            KIND_VOTE => DecodedLogRecord::Vote(codec::decode(content).map_err(invalid_data)?),
            KIND_COMMITTED => DecodedLogRecord::Committed(codec::decode(content).map_err(invalid_data)?),
            KIND_TRUNCATE => DecodedLogRecord::TruncateAfter(codec::decode(content).map_err(invalid_data)?),
            KIND_PURGE => DecodedLogRecord::Purge(codec::decode(content).map_err(invalid_data)?),
            KIND_ENTRY => {
                let (id, _payload) = split_entry(content)?;
                let range_in_frame = (FRAME_HEADER_BYTES + start)..(FRAME_HEADER_BYTES + end);
                DecodedLogRecord::Entry(id, range_in_frame)
            }
            other => return Err(invalid_data(format!("unknown record kind {other}"))),
        });
        start = end;
    }
    Ok(records)
}

/// Decodes the payload from the record of entry `id`.
///
/// # Errors
/// Returns `InvalidData` if the record is corrupt or does not belong to that entry.
pub fn read_entry(bytes: &[u8], id: &LogId) -> io::Result<Payload> {
    let (kind, content) = split_record(bytes)?;
    if kind != KIND_ENTRY {
        return Err(invalid_data(format!("expected entry {id}, found a non-entry record")));
    }
    let (actual, payload) = split_entry(content)?;
    if actual != *id {
        return Err(invalid_data(format!("expected entry {id}, found entry {actual}")));
    }
    codec::decode(payload).map_err(invalid_data)
}

/// Verifies the record at the start of `bytes`, and returns its kind and content.
fn split_record(bytes: &[u8]) -> io::Result<(u8, &[u8])> {
    let corrupt = || invalid_data("corrupt record");
    let (kind, rest) = bytes.split_first().ok_or_else(corrupt)?;
    let (length, rest) = split_u32(rest).ok_or_else(corrupt)?;
    let (checksum, rest) = split_u32(rest).ok_or_else(corrupt)?;
    let content = rest.get(..length as usize).ok_or_else(corrupt)?;
    if crc32fast::hash(content) != checksum {
        return Err(corrupt());
    }
    Ok((*kind, content))
}

/// Splits the content of an entry record into the ID and the encoded payload.
fn split_entry(content: &[u8]) -> io::Result<(LogId, &[u8])> {
    let missing_id = || invalid_data("entry record has no ID");
    let (id_length, rest) = content.split_first().ok_or_else(missing_id)?;
    let (id, payload) = rest.split_at_checked(usize::from(*id_length)).ok_or_else(missing_id)?;
    Ok((codec::decode(id).map_err(invalid_data)?, payload))
}

fn split_length_prefixed(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = split_u32(bytes)?;
    rest.split_at_checked(length as usize)
}

fn split_u32(bytes: &[u8]) -> Option<(u32, &[u8])> {
    let (prefix, rest) = bytes.split_first_chunk()?;
    Some((u32::from_be_bytes(*prefix), rest))
}

pub fn invalid_data(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}
