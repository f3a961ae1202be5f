//! Length-prefixed framing on a byte stream. The length is validated before any allocation.
//!
//! A stream starts with a fixed-size *preamble*, which identifies the protocol and the cluster version. Frames follow.

use std::io;
use std::time::Duration;

use image_cloud_base::time;
use image_cloud_protocol::cluster_version::ClusterVersion;
use image_cloud_protocol::codec::{CodecError, MAX_MESSAGE_BYTES};
use image_cloud_protocol::peer_frame::{PREAMBLE_BYTES, UnknownProtocolError, VersionMismatchError};
use image_cloud_protocol::time::MonotonicTime;
use image_cloud_protocol::{codec, peer_frame};
use serde::Serialize;
use serde::de::DeserializeOwned;
use thiserror::Error;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use crate::transport::tls_error::{PeerTlsFailure, TlsHandshakeError};

/// Time allowed from a frame's first byte to its last, on top of its transfer time. Protects against peers that trickle
/// data.
pub(crate) const FRAME_TIMEOUT: Duration = Duration::from_secs(5);

/// Bounds for a single read. The buffer grows with the data received, not with the length prefix.
const MIN_READ_BYTES: usize = 4 * 1024;
const MAX_READ_BYTES: usize = 64 * 1024;

/// Size of the prefix that holds the length of a frame's message, as a big-endian `u32`.
const PREFIX_BYTES: usize = 4;

/// A fatal error on a node protocol connection.
#[derive(Debug, Error)]
pub enum PeerProtocolError {
    /// The peer does not use the node protocol.
    #[error(transparent)]
    Foreign(#[from] UnknownProtocolError),
    /// One of the two binaries does not support the cluster version.
    #[error(transparent)]
    OtherVersion(#[from] VersionMismatchError),
    #[error("frame of {have} bytes exceeds the limit of {limit} bytes")]
    TooLong {
        /// The length from the frame's prefix.
        have: usize,
        /// The maximum accepted length.
        limit: usize,
    },
    #[error("connection closed in the middle of a frame")]
    Truncated,
    #[error("frame was not completed within {} ms", .limit.as_millis())]
    Slow {
        /// The timeout that expired.
        limit: Duration,
    },
    /// The frame does not contain a valid message.
    #[error(transparent)]
    Codec(#[from] CodecError),
    /// The peer could not be authenticated, or its data was modified in transit.
    #[error(transparent)]
    Tls(#[from] PeerTlsFailure),
    /// A socket error.
    #[error("{0}")]
    Io(io::Error),
}

impl From<io::Error> for PeerProtocolError {
    fn from(error: io::Error) -> Self {
        match PeerTlsFailure::from_io_error(&error) {
            Some(failure) => PeerProtocolError::Tls(failure),
            None => PeerProtocolError::Io(error),
        }
    }
}

impl From<TlsHandshakeError> for PeerProtocolError {
    fn from(error: TlsHandshakeError) -> Self {
        match error {
            TlsHandshakeError::Fault(fault) => PeerProtocolError::Tls(fault),
            TlsHandshakeError::Io(error) => PeerProtocolError::Io(error),
        }
    }
}

/// A buffered frame reader. All methods are cancel safe, because received data stays in the buffer.
#[derive(Debug)]
pub(crate) struct FrameReader<R> {
    stream: R,
    buffer: Vec<u8>,
    /// Arrival time of the first byte of the incomplete frame.
    frame_started_at: Option<MonotonicTime>,
    frame_timeout: Duration,
}

#[derive(PartialEq, Eq)]
enum ReadOutcome {
    ReceivedData,
    EofBetweenFrames,
}

impl<R: AsyncRead + Unpin> FrameReader<R> {
    pub fn new(stream: R) -> Self {
        FrameReader { stream, buffer: Vec::new(), frame_started_at: None, frame_timeout: FRAME_TIMEOUT }
    }

    /// Overrides [`FRAME_TIMEOUT`].
    #[cfg(test)]
    pub fn with_frame_timeout(mut self, timeout: Duration) -> Self {
        self.frame_timeout = timeout;
        self
    }

    /// Reads the preamble and returns its cluster version, or `None` on EOF before the first byte.
    pub async fn preamble(&mut self) -> Result<Option<ClusterVersion>, PeerProtocolError> {
        while self.buffer.len() < PREAMBLE_BYTES {
            let outcome = self.read_more(PREAMBLE_BYTES).await?;
            if outcome == ReadOutcome::EofBetweenFrames {
                return Ok(None);
            }
        }
        let mut bytes = [0; PREAMBLE_BYTES];
        bytes.copy_from_slice(&self.buffer[..PREAMBLE_BYTES]);
        self.consume(PREAMBLE_BYTES);
        Ok(Some(peer_frame::parse_preamble(bytes)?))
    }

    /// Reads the next message, which may be at most `limit` bytes long. Returns `None` on EOF at a frame boundary.
    pub async fn message<T: DeserializeOwned>(&mut self, limit: usize) -> Result<Option<T>, PeerProtocolError> {
        while self.buffer.len() < PREFIX_BYTES {
            let outcome = self.read_more(PREFIX_BYTES).await?;
            if outcome == ReadOutcome::EofBetweenFrames {
                return Ok(None);
            }
        }
        let mut prefix = [0; PREFIX_BYTES];
        prefix.copy_from_slice(&self.buffer[..PREFIX_BYTES]);
        let length = u32::from_be_bytes(prefix) as usize;
        if length > limit {
            return Err(PeerProtocolError::TooLong { have: length, limit });
        }

        let frame_end = PREFIX_BYTES + length;
        while self.buffer.len() < frame_end {
            // The buffer already holds the prefix, so `read_more` reports EOF as an error here.
            self.read_more(frame_end).await?;
        }
        let message = codec::decode(&self.buffer[PREFIX_BYTES..frame_end])?;
        self.consume(frame_end);
        Ok(Some(message))
    }

    /// Performs one read toward a total of `needed` buffered bytes. EOF within a frame is an error.
    async fn read_more(&mut self, needed: usize) -> Result<ReadOutcome, PeerProtocolError> {
        let read_size = (needed - self.buffer.len()).clamp(MIN_READ_BYTES, MAX_READ_BYTES);
        self.buffer.reserve(read_size);
        let mut stream = (&mut self.stream).take(read_size as u64);
        let bytes_read = match self.frame_started_at {
            // Between frames, the connection may be idle for any length of time.
            None => stream.read_buf(&mut self.buffer).await?,
            Some(started_at) => {
                let timeout = self.frame_timeout + peer_frame::max_transfer_time(needed);
                let remaining = timeout.saturating_sub(time::now().since(started_at));
                match tokio::time::timeout(remaining, stream.read_buf(&mut self.buffer)).await {
                    Ok(result) => result?,
                    Err(_) => return Err(PeerProtocolError::Slow { limit: timeout }),
                }
            }
        };
        if bytes_read == 0 {
            return if self.buffer.is_empty() {
                Ok(ReadOutcome::EofBetweenFrames)
            } else {
                Err(PeerProtocolError::Truncated)
            };
        }
        if self.frame_started_at.is_none() {
            self.frame_started_at = Some(time::now());
        }
        Ok(ReadOutcome::ReceivedData)
    }

    fn consume(&mut self, length: usize) {
        self.buffer.drain(..length);
        self.buffer.shrink_to(MAX_READ_BYTES);
        // Any bytes that remain are the start of the next frame.
        self.frame_started_at = if self.buffer.is_empty() { None } else { Some(time::now()) };
    }

    #[cfg(test)]
    pub(crate) fn capacity(&self) -> usize {
        self.buffer.capacity()
    }

    /// Reads and discards all input until EOF.
    pub async fn discard(mut self) {
        let mut scratch = [0; 512];
        while let Ok(bytes_read) = self.stream.read(&mut scratch).await {
            if bytes_read == 0 {
                break;
            }
        }
    }
}

/// Encodes a message with a four-byte length prefix.
///
/// # Errors
/// Returns [`CodecError`] if the message is too large.
pub(crate) fn encode_frame<T: Serialize>(message: &T) -> Result<Vec<u8>, CodecError> {
    let mut frame = vec![0; PREFIX_BYTES];
    codec::encode_into(message, &mut frame)?;
    let length = frame.len() - PREFIX_BYTES;
    debug_assert!(length <= MAX_MESSAGE_BYTES);
    frame[..PREFIX_BYTES].copy_from_slice(&(length as u32).to_be_bytes());
    Ok(frame)
}

/// Writes and flushes `bytes` within `timeout`. The stream is unusable after an error, because a partial frame may have
/// been written.
///
/// # Errors
/// Returns `TimedOut` or the socket error.
pub(crate) async fn write_with_timeout<W: AsyncWrite + Unpin>(
    stream: &mut W,
    bytes: &[u8],
    timeout: Duration,
) -> io::Result<()> {
    let write = async {
        stream.write_all(bytes).await?;
        stream.flush().await
    };
    match tokio::time::timeout(timeout, write).await {
        Ok(result) => result,
        Err(_) => Err(io::Error::new(io::ErrorKind::TimedOut, "write timed out because the peer is not reading")),
    }
}
