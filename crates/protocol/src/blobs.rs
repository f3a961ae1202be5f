//! Blobs: images stored in the cluster so that recipients can fetch them while the owner is offline.
//!
//! A blob is an encrypted image, encrypted again with a key that no node has (`identity/blob_key.rs`). An owner shares
//! it through a share link, or through an *offer* to one recipient. Nodes retain a blob as long as a share link or an
//! open offer in the ledger (the replicated state) references it. See `services/blobs/`.
//!
//! Serialized names and routes call a blob "kept", a chunk a "piece", and an offer a "letter".

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::secret_sync::{RetirementCounts, TokenHistory};
use crate::id::{ImageId, KeyId, hexadecimal_id};

/// Chunk size for blob transfers between nodes, in bytes.
pub const CHUNK_BYTES: u64 = 128 << 10;

/// Maximum number of blobs in one [`BlobRequest::Pieces`].
pub const MAX_BATCH_BLOBS: usize = 64;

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

impl BlobRef {
    pub fn of(contents: &[u8]) -> BlobRef {
        BlobRef { hash: FileHash(*blake3::hash(contents).as_bytes()), bytes: contents.len() as u64 }
    }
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

/// How many of the referenced blobs one node stores.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
#[non_exhaustive]
pub struct BlobStatus {
    /// Whether the node caught up with the ledger and checked its disk for this request. Otherwise the other fields are
    /// the last known values.
    pub is_current: bool,
    /// Number of blobs that offers and share links reference: the sum of `stored`, `missing` and `lost`.
    pub referenced: u64,
    /// Total size of the referenced blobs, in bytes.
    pub referenced_bytes: u64,
    /// Number of referenced blobs on the node's disk or in its bucket.
    pub stored: u64,
    /// Number of blobs that are absent or corrupt on this node, and not known to be lost.
    pub missing: u64,
    /// Total size of the missing blobs, in bytes.
    pub missing_bytes: u64,
    /// Number of blobs of which every member confirmed that it has no intact copy.
    pub lost: u64,
    /// Identifies the set of lost blobs. Nodes that report different values have recovered different blobs.
    pub lost_checksum: Option<u32>,
    /// The URL of the bucket in which the node stores blobs, unless it uses a directory.
    pub bucket: Option<String>,
    /// Why the node cannot store blobs, and the remedy.
    pub problem: Option<String>,
}

impl BlobStatus {
    /// Whether the node is known to store every blob that still exists.
    pub fn is_complete(&self) -> bool {
        self.is_current && self.missing == 0
    }
}

/// The caller's offers and share links whose blobs are lost.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LostShareList {
    /// The affected offers and share links, oldest first.
    pub shares: Vec<LostShare>,
}

/// An offer or a share link with a blob of which no node has an intact copy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LostShare {
    /// The number of the offer or share link.
    pub number: u64,
    /// Whether this is a share link.
    pub is_link: bool,
    /// The images that cannot be downloaded.
    pub images: Vec<ImageId>,
}

/// A node-to-node request for blobs. Nodes also use it to exchange cluster keys and the admin token.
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
    /// Names the sender's current cluster key, and requests the receiver's cluster keys.
    Keys { current: KeyId },
    /// Several `Piece` requests in one, each given as a blob and a byte offset. A request names at most
    /// [`MAX_BATCH_BLOBS`] blobs, and their chunks total at most [`CHUNK_BYTES`].
    Pieces(Vec<(BlobRef, u64)>),
    /// Like `Keys`, but also requests the retirements. Sent from `ClusterVersion::SECRET_SYNC`.
    KeysAndRetirements { current: KeyId },
    /// Requests the receiver's admin token. Sent from `ClusterVersion::SECRET_SYNC`.
    AdminToken,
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
    /// The meaning depends on the request:
    ///
    /// - `Take`: the node has insufficient disk space.
    /// - `Piece`: the node cannot read its disk, so it may or may not have the blob.
    Full,
    /// The contents of the current and old cluster key files.
    Keys {
        current: String,
        old: String,
    },
    /// One result for each requested blob, in order.
    Pieces(Vec<BlobChunk>),
    /// Like `Keys`, with the retirements that every member follows.
    KeysAndRetirements {
        current: String,
        old: String,
        retirements: RetirementCounts,
    },
    AdminToken(TokenHistory),
}

/// The result of a request for one chunk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BlobChunk {
    Data(Bytes),
    /// The node confirms that it has no intact copy.
    Absent,
    /// The node may have a copy, e.g. on a disk that is not mounted.
    Unknown,
}

/// HTTP routes for blobs, shared by the client and the server.
pub mod route {
    /// `PUT` (signed): stores the body as a blob and returns its [`BlobRef`](super::BlobRef). `GET` (signed):
    /// downloads the blob of the offer given by `letter=`, starting at byte offset `from=`.
    pub const BLOBS: &str = "/api/v1/kept";
    /// `GET`: returns the node's [`BlobStatus`](super::BlobStatus).
    pub const STATUS: &str = "/api/v1/kept/status";
    /// `GET` (signed): returns the caller's [`LostShareList`](super::LostShareList).
    pub const LOST: &str = "/api/v1/kept/lost";
}
