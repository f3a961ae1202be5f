//! The binary encoding of the node protocol. This is the only module that uses bincode.
//!
//! Serialized types must not be recursive, contain a `Vec` of a zero-sized type, or exceed [`MAX_MESSAGE_BYTES`].
//! Snapshots are sent in chunks and are limited to [`MAX_SNAPSHOT_BYTES`] instead.
//!
//! Encoding and decoding apply the same limit to the encoded bytes, so every encodable value can be decoded.
//!
//! A malicious length prefix costs little memory:
//!
//! - For a sequence, Serde preallocates at most 1 MiB.
//! - A byte string allocates at most 16 times the size limit (see `DECODE_BUDGET_FACTOR`). The pages are never
//!   touched, so they use no physical memory.
//! - Borrowed data, such as the parts of a snapshot, allocates nothing.
//! - The ledger's persistent maps would preallocate the claimed length, so `core::ledger` deserializes them manually.

use std::io;

use serde::Serialize;
use serde::de::DeserializeOwned;
use thiserror::Error;

/// Maximum size of an encoded value, and thus of one frame between nodes: 9 MiB.
///
/// A frame fits eight maximum-size ledger values, each with its key, command and log entry. Large frames matter on slow
/// networks, because the next frame is sent only after the follower acknowledges the previous one.
pub const MAX_MESSAGE_BYTES: usize = 9 << 20;

/// Maximum size of an encoded snapshot: 1 GiB.
pub const MAX_SNAPSHOT_BYTES: usize = 1 << 30;

/// bincode stops decoding once it has used up a budget of bytes. It charges each integer at its full width, up to 16
/// bytes, although small numbers, lengths and tags encode as one byte. The budget must therefore be this multiple of
/// the size limit, or bincode would reject values that were encoded within the limit.
const DECODE_BUDGET_FACTOR: usize = 16;
const MESSAGE_DECODE_BUDGET: usize = DECODE_BUDGET_FACTOR * MAX_MESSAGE_BYTES;
const SNAPSHOT_DECODE_BUDGET: usize = DECODE_BUDGET_FACTOR * MAX_SNAPSHOT_BYTES;

/// Size of the hasher's input buffer, in bytes. It batches the encoder's small writes.
const HASH_BUFFER_BYTES: usize = 64 << 10;

/// An encoding or decoding error.
#[derive(Debug, Error)]
pub enum CodecError {
    /// The value is too large for a frame.
    #[error("message is {have} bytes, which exceeds the limit of {limit}")]
    TooLong {
        /// Size of the encoded value in bytes.
        have: usize,
        /// The limit in bytes.
        limit: usize,
    },
    /// The bytes are not a valid value of the expected type.
    #[error("malformed message: {0}")]
    Malformed(String),
    /// The input continues after the value.
    #[error("{extra} trailing bytes after the message")]
    TrailingBytes {
        /// Number of trailing bytes.
        extra: usize,
    },
}

/// Encodes a value.
///
/// # Errors
/// Returns [`CodecError::TooLong`] if the result exceeds [`MAX_MESSAGE_BYTES`].
pub fn encode<T: Serialize>(value: &T) -> Result<Vec<u8>, CodecError> {
    encode_bounded::<MAX_MESSAGE_BYTES, T>(value)
}

/// Appends an encoded value to `bytes`.
///
/// # Errors
/// Same as [`encode`]. `bytes` may be modified even on error.
pub fn encode_into<T: Serialize>(value: &T, bytes: &mut Vec<u8>) -> Result<(), CodecError> {
    append_bounded::<MAX_MESSAGE_BYTES, T>(value, bytes)
}

/// Decodes a value that spans all of `bytes`.
///
/// # Errors
/// Returns [`CodecError::TooLong`] without decoding if the input exceeds the limit. Returns [`CodecError::Malformed`]
/// or [`CodecError::TrailingBytes`] for invalid input.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
    decode_bounded::<MAX_MESSAGE_BYTES, MESSAGE_DECODE_BUDGET, T>(bytes)
}

/// Encodes a snapshot.
///
/// # Errors
/// Returns [`CodecError::TooLong`] if the result exceeds [`MAX_SNAPSHOT_BYTES`].
pub fn encode_snapshot<T: Serialize>(value: &T) -> Result<Vec<u8>, CodecError> {
    encode_bounded::<MAX_SNAPSHOT_BYTES, T>(value)
}

/// Decodes a snapshot.
///
/// # Errors
/// Same as [`decode`].
pub fn decode_snapshot<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
    decode_bounded::<MAX_SNAPSHOT_BYTES, SNAPSHOT_DECODE_BUDGET, T>(bytes)
}

/// Streams an encoded value of any size to a writer. The encoder makes many small writes, so the writer should be
/// buffered.
///
/// # Errors
/// Returns [`CodecError::Malformed`] if encoding or writing fails.
pub(crate) fn write<T: Serialize>(value: &T, writer: &mut impl io::Write) -> Result<(), CodecError> {
    bincode::serde::encode_into_std_write(value, writer, bincode::config::standard())
        .map_err(|error| CodecError::Malformed(error.to_string()))?;
    Ok(())
}

/// Returns the BLAKE3-256 hash of a value's encoding, with no size limit.
///
/// # Errors
/// Same as [`write()`].
pub fn hash<T: Serialize>(value: &T) -> Result<[u8; 32], CodecError> {
    let mut writer = io::BufWriter::with_capacity(HASH_BUFFER_BYTES, blake3::Hasher::new());
    write(value, &mut writer)?;
    let hasher = writer.into_inner().map_err(|error| CodecError::Malformed(error.to_string()))?;
    Ok(*hasher.finalize().as_bytes())
}

fn encode_bounded<const LIMIT: usize, T: Serialize>(value: &T) -> Result<Vec<u8>, CodecError> {
    let mut bytes = Vec::new();
    append_bounded::<LIMIT, T>(value, &mut bytes)?;
    Ok(bytes)
}

fn append_bounded<const LIMIT: usize, T: Serialize>(value: &T, bytes: &mut Vec<u8>) -> Result<(), CodecError> {
    let config = bincode::config::standard();
    let len = bincode::serde::encode_into_std_write(value, bytes, config)
        .map_err(|error| CodecError::Malformed(error.to_string()))?;
    if len > LIMIT {
        return Err(CodecError::TooLong { have: len, limit: LIMIT });
    }
    Ok(())
}

fn decode_bounded<const LIMIT: usize, const BUDGET: usize, T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
    if bytes.len() > LIMIT {
        return Err(CodecError::TooLong { have: bytes.len(), limit: LIMIT });
    }
    let config = bincode::config::standard().with_limit::<BUDGET>();
    let (value, consumed) =
        bincode::serde::decode_from_slice(bytes, config).map_err(|error| CodecError::Malformed(error.to_string()))?;
    if consumed < bytes.len() {
        return Err(CodecError::TrailingBytes { extra: bytes.len() - consumed });
    }
    Ok(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn malicious_length_prefix_is_rejected() {
        // A string that claims 64 GiB: marker 253 (a u64 follows), then the length.
        let mut frame = vec![253];
        frame.extend_from_slice(&(64u64 << 30).to_le_bytes());
        assert!(matches!(decode::<String>(&frame), Err(CodecError::Malformed(_))));
        assert!(matches!(decode::<Vec<u64>>(&frame), Err(CodecError::Malformed(_))));
        assert!(matches!(decode_snapshot::<Vec<u64>>(&frame), Err(CodecError::Malformed(_))));
    }

    #[test]
    fn hash_matches_encoded_bytes() {
        let value: Vec<u32> = (0..100_000).collect();
        assert_eq!(hash(&value).unwrap(), *blake3::hash(&encode(&value).unwrap()).as_bytes());
    }

    /// bincode counts a small integer at its full in-memory width, although it encodes as one byte.
    #[test]
    fn max_size_message_of_small_integers_decodes() {
        // The widest integer has the largest ratio of decoded to encoded size.
        let wide = vec![1u128; MAX_MESSAGE_BYTES - 8];
        assert_eq!(decode::<Vec<u128>>(&encode(&wide).unwrap()).unwrap(), wide);
    }

    #[test]
    fn trailing_bytes_are_rejected() {
        let mut frame = encode(&7u32).unwrap();
        frame.push(0);
        assert!(matches!(decode::<u32>(&frame), Err(CodecError::TrailingBytes { extra: 1 })));
    }

    #[test]
    fn oversized_message_is_rejected_by_encode_and_decode() {
        let oversized = bytes::Bytes::from(vec![1u8; MAX_MESSAGE_BYTES + 1]);
        assert!(matches!(encode(&oversized), Err(CodecError::TooLong { .. })));
        assert!(matches!(decode::<Vec<u8>>(&oversized), Err(CodecError::TooLong { .. })));
    }
}
