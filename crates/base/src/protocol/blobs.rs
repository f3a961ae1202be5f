//! Blobs: images stored in the cluster so that recipients can fetch them while the owner is offline.
//!
//! A blob is a sealed file, encrypted again with a key that no node has (`identity/blob_key.rs`). The ledger determines
//! which blobs are retained: those referenced by open offers. Each node stores them in its "kept" directory (see
//! `services/blobs/`).

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::id::{KeyId, hexadecimal_id};

/// Chunk size for blob transfers between nodes, in bytes.
pub const CHUNK_BYTES: u64 = 128 << 10;

hexadecimal_id!(
    /// The BLAKE3-256 hash of an encrypted file.
    FileHash, 32, "a file hash", "^[0-9A-Fa-f]{64}$"
);

/// A reference to a blob stored in the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename = "KeptFile")]
#[schema(as = KeptFile)]
pub struct BlobRef {
    /// The blob's BLAKE3-256 hash.
    pub hash: FileHash,
    /// The blob's size in bytes.
    pub bytes: u64,
}

/// The blob attached to an offer, and the key that its recipient needs to decrypt it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename = "KeptOffer")]
#[schema(as = KeptOffer)]
pub struct OfferBlob {
    /// The stored blob.
    pub file: BlobRef,
    /// The blob key, encrypted to the recipient and base64-encoded.
    pub key: String,
}

/// A node-to-node blob request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "KeptRequest")]
pub enum BlobRequest {
    /// Replicates a blob: the receiver fetches it from the sender and persists it before responding.
    Take(BlobRef),
    /// Requests the next chunk of a blob, up to [`CHUNK_BYTES`].
    Piece {
        file: BlobRef,
        /// Byte offset of the chunk. At the end of the blob, the response is an empty chunk, which confirms that the
        /// node has the blob.
        from: u64,
    },
    /// Requests the receiver's cluster keys, if `current` has been rotated out there.
    Keys { current: KeyId },
}

/// The response to a [`BlobRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "KeptResponse")]
pub enum BlobResponse {
    /// The blob has been persisted.
    Taken,
    Piece(Bytes),
    /// The node does not have the blob, or could not fetch it.
    Missing,
    /// The node has insufficient disk space.
    Full,
    /// The contents of the current and old cluster key files.
    Keys {
        current: String,
        old: String,
    },
}

/// HTTP routes for blobs, shared by the client and the server.
pub mod route {
    /// `PUT` (signed): stores the body as a blob and returns its [`BlobRef`](super::BlobRef). `GET` (signed):
    /// downloads the blob of the offer given by `letter=`, starting at byte offset `from=`.
    pub const BLOBS: &str = "/api/v1/kept";
}
