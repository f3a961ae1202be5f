//! What the cluster keeps for each owner of images, from cluster version 14: a fence and a record.
//!
//! The *fence* is a counter that rises whenever the owner starts to take access away. A request that gives access
//! carries the value that its sender saw, and fails if the fence has risen since:
//!
//! ```text
//! grant    reads fence 4, and is then delayed in the network
//! revoke   raises the fence to 5, and closes the image
//! grant    arrives with fence 4, and is rejected
//! ```
//!
//! The *record* tells the owner's computers what was shared and taken away. It is a list of *parts*, each encrypted to
//! the owner's keys. A small part is *inline*, which means that the ledger holds its bytes. A large one is a blob.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::blobs::{BlobRef, FileHash};
use crate::user::SignatureKeyAndTime;

/// How much of the ledger one owner's record may use. The ledger is in memory.
pub const MAX_RECORD_FOOTPRINT_BYTES: u64 = 1 << 20;

/// Approximate size of a part in the ledger, without its inline bytes.
pub const PART_OVERHEAD_BYTES: u64 = 128;

/// A command for the ledger's table of owners.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnerCommand {
    pub signed: SignatureKeyAndTime,
    pub action: OwnerAction,
}

/// Append new variants at the end: they are encoded on disk by index.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OwnerAction {
    RaiseFence,
    WriteRecord(RecordWrite),
}

/// Keeps the first parts of a record, and replaces the others.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordWrite {
    /// The last part that the writer saw. The write fails if the record ends differently.
    pub last: Option<FileHash>,
    pub keep: u64,
    pub parts: Vec<RecordPart>,
    /// The per-user storage quota of the receiving node. It limits the record apart from the owner's images.
    pub max_bytes: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordPart {
    pub file: BlobRef,
    /// `None` if the part is a blob.
    pub inline: Option<Vec<u8>>,
}

impl RecordPart {
    /// Returns the blob that the nodes must store for this part.
    pub fn blob(&self) -> Option<BlobRef> {
        self.inline.is_none().then_some(self.file)
    }

    /// Approximate size of the part in the ledger.
    pub fn footprint_bytes(&self) -> u64 {
        PART_OVERHEAD_BYTES + self.inline.as_ref().map_or(0, |bytes| bytes.len() as u64)
    }
}

impl OwnerCommand {
    /// Estimates how many bytes the command may add to the ledger.
    pub fn size_bytes(&self) -> usize {
        match &self.action {
            OwnerAction::RaiseFence => 0,
            OwnerAction::WriteRecord(write) => write.parts.iter().map(|part| part.footprint_bytes() as usize).sum(),
        }
    }
}

/// Your fence, and the parts of your record that you asked for.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct OwnerState {
    /// The value for the `x-fence` header.
    pub fence: u64,
    /// The number of parts before those listed.
    pub skipped: u64,
    pub parts: Vec<RecordPartBody>,
    /// The listed blobs of which no node has a copy.
    pub lost: Vec<FileHash>,
}

/// Keeps the first parts of your record, and replaces the others.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RecordWriteRequest {
    /// The hash of the record's last part, or null if it has none. The write fails if the record ends differently.
    pub last: Option<FileHash>,
    /// The number of parts to keep.
    pub keep: u64,
    pub parts: Vec<RecordPartBody>,
}

/// An encrypted part of a record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RecordPartBody {
    pub file: BlobRef,
    /// The part's bytes, base64-encoded. Null if it was uploaded like an image.
    pub inline: Option<String>,
}

/// The response to a change of your fence or record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct OwnerChangeResponse {
    /// Commit index of the change.
    pub commit: u64,
}

pub mod route {
    /// `GET`: the caller's [`OwnerState`](super::OwnerState), with the parts after `?after=HASH`.
    pub const OWNER: &str = "/api/v1/owner";
    /// `POST`, without a body: raises the caller's fence.
    pub const FENCE: &str = "/api/v1/owner/fence";
    /// `GET`: the blob of the part `?part=HASH`. `POST`: a [`RecordWriteRequest`](super::RecordWriteRequest).
    pub const RECORD: &str = "/api/v1/owner/record";
    /// Request header: the fence that the sender saw.
    pub const FENCE_HEADER: &str = "x-fence";
}
