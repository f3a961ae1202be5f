//! The text form of invitation codes and join codes.
//!
//! Codes are sent by email and chat, so each is a single lowercase alphanumeric word that those clients neither rewrite
//! nor turn into a link. A length prefix and a checksum let the parser extract a code from surrounding text, rejoin it
//! after line wrapping, and detect truncation.

use std::fmt;

use data_encoding::BASE32_NOPAD;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::protocol::codec;

/// Maximum number of addresses in a code. The client discovers the remaining nodes after joining.
pub const MAX_NODES: usize = 6;

/// Header length: a two-byte payload length and the checksum.
const HEADER_BYTES: usize = 2 + CHECKSUM_BYTES;
const CHECKSUM_BYTES: usize = 4;

/// Why a text contains no usable code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CodeDefect {
    Missing,
    Incomplete,
    Newer,
}

pub fn write(formatter: &mut fmt::Formatter<'_>, prefix: &str, payload: &impl Serialize) -> fmt::Result {
    let payload = codec::encode(payload).map_err(|_| fmt::Error)?;
    let length = u16::try_from(payload.len()).map_err(|_| fmt::Error)?;
    let bytes = [&length.to_be_bytes()[..], &checksum(&payload), &payload].concat();
    write!(formatter, "{prefix}{}", BASE32_NOPAD.encode(&bytes).to_ascii_lowercase())
}

/// Extracts the payload of a code from `text`, ignoring surrounding text and line breaks.
pub fn find<T: DeserializeOwned>(prefix: &str, text: &str) -> Result<T, CodeDefect> {
    // Strip line breaks, email quote markers and invisible characters. The length prefix determines where the code ends.
    let text: String = text.chars().filter(char::is_ascii_alphanumeric).map(|ch| ch.to_ascii_uppercase()).collect();
    let mut defect = CodeDefect::Missing;
    // The prefix may also occur in the surrounding text, so try every match.
    for (offset, _) in text.match_indices(&prefix.to_ascii_uppercase()) {
        match decode(&text[offset + prefix.len()..]) {
            Some(payload) => return codec::decode(&payload).map_err(|_| CodeDefect::Newer),
            None => defect = CodeDefect::Incomplete,
        }
    }
    Err(defect)
}

/// Decodes the payload at the start of `digits`, ignoring any trailing characters.
fn decode(digits: &str) -> Option<Vec<u8>> {
    let decode_prefix = |count: usize| BASE32_NOPAD.decode(digits.as_bytes().get(..(count * 8).div_ceil(5))?).ok();
    // Eight base32 digits encode exactly five bytes.
    let length = usize::from(u16::from_be_bytes(*decode_prefix(5)?.first_chunk()?));
    let decoded = decode_prefix(HEADER_BYTES + length)?;
    let (header, payload) = decoded.split_at(HEADER_BYTES);
    (header[2..] == checksum(payload)).then(|| payload.to_vec())
}

fn checksum(payload: &[u8]) -> [u8; CHECKSUM_BYTES] {
    *blake3::hash(payload).as_bytes().first_chunk().expect("hash is 32 bytes")
}
