//! The text form of invitation codes and join codes.
//!
//! Codes are sent by email and chat, so each is a single lowercase alphanumeric word that those apps neither rewrite
//! nor turn into a link. A length field and a checksum let the parser extract a code from surrounding text, rejoin it
//! after line wrapping, and detect truncation.
//!
//! A code is a fixed prefix, followed by the base32 encoding of the payload length (big-endian), checksum and payload.

use std::fmt;

use data_encoding::BASE32_NOPAD;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::codec;

/// Maximum number of addresses in a code. The client discovers the remaining nodes after joining.
pub const MAX_NODES: usize = 6;

const LENGTH_BYTES: usize = 2;
const CHECKSUM_BYTES: usize = 4;
const HEADER_BYTES: usize = LENGTH_BYTES + CHECKSUM_BYTES;

const BITS_PER_BASE32_DIGIT: usize = 5;
/// Base32 encodes each block of this many bytes as exactly eight digits.
const BASE32_BLOCK_BYTES: usize = 5;

/// Why a text contains no usable code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CodeDefect {
    /// The text does not contain the prefix.
    Missing,
    /// The code is truncated or corrupt.
    Incomplete,
    /// The code is intact, but this release does not know its payload format.
    Newer,
}

/// Writes `payload` as a code that starts with `prefix`.
pub(crate) fn write(formatter: &mut fmt::Formatter<'_>, prefix: &str, payload: &impl Serialize) -> fmt::Result {
    let payload = codec::encode(payload).map_err(|_| fmt::Error)?;
    let length = u16::try_from(payload.len()).map_err(|_| fmt::Error)?;
    let bytes = [&length.to_be_bytes()[..], &checksum(&payload), &payload].concat();
    write!(formatter, "{prefix}{}", BASE32_NOPAD.encode(&bytes).to_ascii_lowercase())
}

/// Extracts the payload of a code from `text`, ignoring surrounding text and line breaks.
pub(crate) fn find<T: DeserializeOwned>(prefix: &str, text: &str) -> Result<T, CodeDefect> {
    // Strip line breaks, email quote markers and invisible characters. The length field determines where the code ends.
    let normalized: String =
        text.chars().filter(char::is_ascii_alphanumeric).map(|ch| ch.to_ascii_uppercase()).collect();
    let mut defect = CodeDefect::Missing;
    // The prefix may also occur in the surrounding text, so try every match.
    for (offset, _) in normalized.match_indices(&prefix.to_ascii_uppercase()) {
        let digits = &normalized[offset + prefix.len()..];
        match extract_payload(digits) {
            // The checksum matched, so a payload that fails to decode must have a newer format.
            Some(payload) => return codec::decode(&payload).map_err(|_| CodeDefect::Newer),
            None => defect = CodeDefect::Incomplete,
        }
    }
    Err(defect)
}

/// Decodes the payload at the start of `digits`, ignoring any trailing characters. Returns `None` if the payload is
/// truncated or its checksum does not match.
fn extract_payload(digits: &str) -> Option<Vec<u8>> {
    // Decoding cannot stop in the middle of a block, so reading the length takes the whole first block.
    let first_block = decode_first_bytes(digits, BASE32_BLOCK_BYTES)?;
    let payload_len = u16::from_be_bytes(*first_block.first_chunk()?);

    let decoded = decode_first_bytes(digits, HEADER_BYTES + usize::from(payload_len))?;
    let (header, payload) = decoded.split_at(HEADER_BYTES);
    if header[LENGTH_BYTES..] != checksum(payload) {
        return None;
    }
    Some(payload.to_vec())
}

/// Decodes as many leading base32 digits as encode `byte_count` bytes.
fn decode_first_bytes(digits: &str, byte_count: usize) -> Option<Vec<u8>> {
    let digit_count = (byte_count * 8).div_ceil(BITS_PER_BASE32_DIGIT);
    let leading_digits = digits.as_bytes().get(..digit_count)?;
    BASE32_NOPAD.decode(leading_digits).ok()
}

fn checksum(payload: &[u8]) -> [u8; CHECKSUM_BYTES] {
    *blake3::hash(payload).as_bytes().first_chunk().expect("hash is 32 bytes")
}
