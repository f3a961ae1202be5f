//! Pictures that the cluster keeps for their readers, so that the owner may be away.
//!
//! What is kept is the locked file, locked once more under a key that no node has (`identity/second_lock.rs`). The ledger says which files
//! are to be kept: those of open offers. Each node has them in its directory `kept` (`node/kept/`).

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::id::{KeyId, hexadecimal_id};

/// How many bytes of a file one node asks another for at once.
pub const PIECE_BYTES: u64 = 128 << 10;

hexadecimal_id!(
    /// BLAKE3-256 of a locked file.
    FileHash, 32, "the hash of a file", "^[0-9A-Fa-f]{64}$"
);

/// A file that the cluster keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, ToSchema)]
pub struct KeptFile {
    /// BLAKE3-256 of the file.
    pub hash: FileHash,
    /// Its size.
    pub bytes: u64,
}

/// The kept file of an offer, and how its reader opens it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct KeptOffer {
    /// What the cluster keeps.
    pub file: KeptFile,
    /// The key of the second lock, encrypted to the reader, in base64.
    pub key: String,
}

/// What one node asks another about kept files.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeptRequest {
    /// To get this file from the node that asks, and to have it on disk before it answers.
    Take(KeptFile),
    /// For the next [`PIECE_BYTES`] of this file.
    Piece {
        file: KeptFile,
        /// The first byte that is wanted. At the end of the file the piece is empty, which still says that the node has the file.
        from: u64,
    },
    /// For the cluster keys, if this one is old there.
    Keys { current: KeyId },
}

/// The answer to it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeptResponse {
    /// The file is on disk.
    Taken,
    Piece(Bytes),
    /// The node does not have the file, or could not get it.
    Missing,
    /// The node's disk has too little room.
    Full,
    /// The files of the cluster keys: the current one, and the old ones.
    Keys {
        current: String,
        old: String,
    },
}

/// The route, in one place for both sides.
pub mod route {
    /// `PUT`, signed: the cluster keeps the body, and answers with its [`KeptFile`](super::KeptFile). `GET`, signed: the kept file of the
    /// offer `letter=`, from byte `from=` on.
    pub const KEPT: &str = "/api/v1/kept";
}
