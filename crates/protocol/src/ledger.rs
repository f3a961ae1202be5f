//! Ledger commands as stored in the log, and their results.
//!
//! The ledger is the replicated state. It has tables for key-value pairs, users, images, inbox items and share links.
//! Every node applies each [`LedgerWriteCommand`] in log order, which yields a [`LedgerCommandResult`].
//!
//! An *inbox item* is one user's request or offer to another. A *right* is the number of
//! times that a user may view an image.

use std::borrow::Cow;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::blobs::BlobRef;
use crate::id::{RequestId, UserId};
use crate::inbox::{InboxAction, InboxLedgerCommand, InboxOutcome};
pub use crate::ledger_error::LedgerError;
use crate::owner::{OwnerAction, OwnerCommand};
use crate::rights::{ImageRightsCommand, ImageRightsOutcome};
use crate::share_links::{ShareLinkAction, ShareLinkCommand};
use crate::user::{SignatureKeyAndTime, UserAccountCommand};

/// A timestamp assigned by the leader, in Unix milliseconds. Timestamps never decrease along the log, and the ledger
/// never reads a clock itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct LedgerTime(pub u64);

/// The sender of a command. Request IDs are scoped to the caller, so two callers may use the same ID.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename = "Caller")]
pub enum CommandCaller {
    /// An unauthenticated caller.
    #[default]
    Anyone,
    /// A caller authenticated with the admin token.
    Administrator,
    /// A user whose signature was verified by the receiving node.
    User(UserId),
}

/// A write as stored in the log, where the leader pairs it with a [`LedgerTime`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Write")]
pub struct LedgerWriteCommand {
    pub caller: CommandCaller,
    /// The request ID, unchanged across retries.
    pub id: RequestId,
    pub request: LedgerRequest,
}

/// The body of a write, with one variant per table. Append new variants at the end: they are encoded on disk by index.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Request")]
pub enum LedgerRequest {
    /// An atomic batch of key-value operations.
    Kv(Vec<KvOperation>),
    /// A user table command, with the caller's signature metadata.
    User {
        /// `None` for administrator requests.
        signed: Option<SignatureKeyAndTime>,
        command: UserAccountCommand,
    },
    /// An image table command.
    Image(Box<ImageRightsCommand>),
    /// An inbox table command.
    #[serde(rename = "Letter")]
    Inbox(Box<InboxLedgerCommand>),
    /// A share link table command.
    Link(Box<ShareLinkCommand>),
    /// Charges an upload to the caller's storage quota before its body is read.
    ReserveUpload {
        signed: SignatureKeyAndTime,
        blob: BlobRef,
        /// The per-user storage quota of the node that received the upload.
        quota_bytes: u64,
    },
    /// A command for the caller's fence or record.
    Owner(Box<OwnerCommand>),
    /// A request with the fence that its sender saw (`protocol/src/owner.rs`).
    Fenced { fence: u64, request: FencedRequest },
}

/// The requests that can give access.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FencedRequest {
    Image(Box<ImageRightsCommand>),
    #[serde(rename = "Letter")]
    Inbox(Box<InboxLedgerCommand>),
    Link(Box<ShareLinkCommand>),
}

impl FencedRequest {
    pub fn signed(&self) -> Option<SignatureKeyAndTime> {
        match self {
            FencedRequest::Image(command) => Some(command.signed),
            FencedRequest::Inbox(command) => Some(command.signed),
            FencedRequest::Link(command) => command.signed,
        }
    }
}

impl From<FencedRequest> for LedgerRequest {
    fn from(request: FencedRequest) -> LedgerRequest {
        match request {
            FencedRequest::Image(command) => LedgerRequest::Image(command),
            FencedRequest::Inbox(command) => LedgerRequest::Inbox(command),
            FencedRequest::Link(command) => LedgerRequest::Link(command),
        }
    }
}

impl LedgerWriteCommand {
    /// Creates a key-value write from [`CommandCaller::Anyone`].
    pub fn kv(id: RequestId, operations: Vec<KvOperation>) -> LedgerWriteCommand {
        LedgerWriteCommand { caller: CommandCaller::Anyone, id, request: LedgerRequest::Kv(operations) }
    }

    /// Returns the same write without a fence.
    pub fn unfenced(&self) -> Cow<'_, LedgerWriteCommand> {
        let LedgerRequest::Fenced { request, .. } = &self.request else { return Cow::Borrowed(self) };
        Cow::Owned(LedgerWriteCommand { caller: self.caller, id: self.id, request: request.clone().into() })
    }

    /// Returns the key-value operations, or an empty slice for other tables.
    pub fn operations(&self) -> &[KvOperation] {
        match &self.request {
            LedgerRequest::Kv(operations) => operations,
            LedgerRequest::User { .. }
            | LedgerRequest::Image(_)
            | LedgerRequest::Inbox(_)
            | LedgerRequest::Link(_)
            | LedgerRequest::ReserveUpload { .. }
            | LedgerRequest::Owner(_)
            | LedgerRequest::Fenced { .. } => &[],
        }
    }

    /// Estimates how many bytes the write may add to the ledger, including keys, values, names and rights.
    pub fn size_bytes(&self) -> usize {
        const SMALL_RECORD_BYTES: usize = 128;
        const IMAGE_RECORD_BYTES: usize = 256;
        const BYTES_PER_RIGHT: usize = 128;
        const INBOX_ITEM_BYTES: usize = 512;

        match &self.request {
            LedgerRequest::Kv(operations) => operations.iter().map(KvOperation::size_bytes).sum(),
            LedgerRequest::User { command: UserAccountCommand::Register { name, .. }, .. } => {
                name.len() + SMALL_RECORD_BYTES
            }
            LedgerRequest::User { .. } | LedgerRequest::ReserveUpload { .. } => SMALL_RECORD_BYTES,
            LedgerRequest::Image(command) => IMAGE_RECORD_BYTES + BYTES_PER_RIGHT * command.rights_count(),
            LedgerRequest::Inbox(command) => INBOX_ITEM_BYTES + command.size_bytes(),
            LedgerRequest::Link(command) => command.size_bytes(),
            LedgerRequest::Owner(command) => command.size_bytes(),
            LedgerRequest::Fenced { .. } => self.unfenced().size_bytes(),
        }
    }

    /// Returns whether the write is allowed when the ledger is full: it only deletes keys, expels a user, replaces a
    /// user's keys, raises a fence, or closes an inbox item or share link.
    pub fn is_allowed_when_full(&self) -> bool {
        match &self.request {
            LedgerRequest::Kv(operations) => {
                operations.iter().all(|operation| matches!(operation, KvOperation::Delete { .. }))
            }
            LedgerRequest::User { command, .. } => {
                matches!(
                    command,
                    UserAccountCommand::Expel { .. }
                        | UserAccountCommand::Rotate { .. }
                        | UserAccountCommand::Reset { .. }
                )
            }
            LedgerRequest::Inbox(command) => matches!(command.action, InboxAction::Close { .. }),
            LedgerRequest::Link(command) => matches!(command.action, ShareLinkAction::Close { .. }),
            LedgerRequest::Owner(command) => command.action == OwnerAction::RaiseFence,
            LedgerRequest::Fenced { .. } => self.unfenced().is_allowed_when_full(),
            // Whether an image command needs space depends on the ledger's contents, so the ledger decides that itself.
            LedgerRequest::Image(_) | LedgerRequest::ReserveUpload { .. } => false,
        }
    }
}

/// A key-value operation. Append new variants at the end: they are encoded on disk by index.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum KvOperation {
    /// Sets a key.
    Put {
        key: Bytes,
        value: Bytes,
        /// Time to live, in milliseconds from the command's timestamp.
        expires_in_ms: Option<u64>,
    },
    /// Deletes a key if it exists.
    Delete { key: Bytes },
    /// Fails the command unless the key meets a condition. Followed by a [`KvOperation::Put`], it implements
    /// compare-and-swap.
    Require {
        key: Bytes,
        /// The condition to check.
        expect: KvPrecondition,
    },
    /// Increments a decimal integer value. A missing key is treated as 0.
    Add {
        key: Bytes,
        /// The amount to add. May be negative.
        by: i64,
        /// The minimum allowed result. A lower result fails the command without effect.
        floor: Option<i64>,
    },
}

impl KvOperation {
    pub fn key(&self) -> &Bytes {
        match self {
            KvOperation::Put { key, .. }
            | KvOperation::Delete { key }
            | KvOperation::Require { key, .. }
            | KvOperation::Add { key, .. } => key,
        }
    }

    /// Returns the combined size of the key and value, in bytes.
    pub fn size_bytes(&self) -> usize {
        let value_bytes = match self {
            KvOperation::Put { value, .. } => value.len(),
            KvOperation::Require { expect: KvPrecondition::Value(value), .. } => value.len(),
            _ => 0,
        };
        self.key().len() + value_bytes
    }
}

/// A condition on a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Expectation")]
pub enum KvPrecondition {
    /// The key does not exist.
    Absent,
    /// The key exists, with any value.
    Present,
    /// The key exists and was last modified at this revision.
    ModRevision(u64),
    /// The key exists and has this value.
    Value(Bytes),
}

/// A key-value pair with etcd-style revision metadata. The revision counts the commands that modified the state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionedKeyValue {
    pub key: Bytes,
    pub value: Bytes,
    /// The revision at which the key was created.
    pub create_revision: u64,
    /// The revision at which the key was last modified.
    pub mod_revision: u64,
    /// Number of writes to the key, including its creation.
    pub version: u64,
    /// Expiry time.
    pub expires: Option<LedgerTime>,
}

/// A change to a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KvChange {
    /// The key was written; `mod_revision` is the revision of the change.
    Written(VersionedKeyValue),
    /// The key was deleted, or has expired.
    Gone {
        key: Bytes,
        /// The revision of the change.
        revision: u64,
    },
}

impl KvChange {
    pub fn key(&self) -> &Bytes {
        match self {
            KvChange::Written(entry) => &entry.key,
            KvChange::Gone { key, .. } => key,
        }
    }

    /// Returns the revision of the change.
    pub fn revision(&self) -> u64 {
        match self {
            KvChange::Written(entry) => entry.mod_revision,
            KvChange::Gone { revision, .. } => *revision,
        }
    }

    /// Returns the combined size of the key and value, in bytes.
    pub fn size_bytes(&self) -> usize {
        match self {
            KvChange::Written(entry) => entry.key.len() + entry.value.len(),
            KvChange::Gone { key, .. } => key.len(),
        }
    }
}

/// The result of a [`LedgerWriteCommand`]. A retry with the same request ID gets the same result, as long as the
/// ledger's deduplication table still stores it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Answer")]
pub struct LedgerCommandResult {
    /// Number of log entries up to and including the command.
    pub commit: u64,
    /// The ledger revision after the command.
    pub revision: u64,
    /// The command's output, or the reason it was rejected.
    pub outcome: Result<LedgerCommandOutput, LedgerCommandRejection>,
}

/// The output of a successful [`LedgerRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Done")]
pub enum LedgerCommandOutput {
    /// The result of each operation.
    Kv(Vec<KvOperationResult>),
    /// A command without further output succeeded.
    User,
    /// The output of an image command.
    Image(ImageRightsOutcome),
    /// The output of an inbox command, or of an owner's share link command.
    #[serde(rename = "Letter")]
    Inbox(InboxOutcome),
}

impl LedgerCommandResult {
    /// Returns the result of each key-value operation, or an empty slice for other tables.
    ///
    /// # Errors
    /// Returns the rejection if the command failed, in which case it had no effect.
    pub fn kv(&self) -> Result<&[KvOperationResult], LedgerCommandRejection> {
        match &self.outcome {
            Ok(LedgerCommandOutput::Kv(results)) => Ok(results),
            Ok(LedgerCommandOutput::User | LedgerCommandOutput::Image(_) | LedgerCommandOutput::Inbox(_)) => Ok(&[]),
            Err(rejection) => Err(*rejection),
        }
    }
}

/// The result of one operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[serde(rename = "KvResult")]
#[schema(as = KvResult)]
#[non_exhaustive]
pub enum KvOperationResult {
    /// The key was set.
    Put,
    /// The key was deleted. The value indicates whether it existed.
    Deleted(bool),
    /// The condition was met.
    AsExpected,
    /// The value after the increment.
    Sum(i64),
}

impl KvOperationResult {
    /// Returns whether the operation modified the table.
    pub const fn is_mutation(self) -> bool {
        match self {
            KvOperationResult::Put | KvOperationResult::Deleted(true) | KvOperationResult::Sum(_) => true,
            KvOperationResult::Deleted(false) | KvOperationResult::AsExpected => false,
        }
    }
}

/// The reason a command was rejected, and the operation that caused it. A rejected command has no effect, except for
/// [`LedgerError::UploadsDiscarded`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Refused")]
pub struct LedgerCommandRejection {
    /// Index of the failed operation within the command.
    pub operation: u32,
    /// The reason for the rejection.
    pub why: LedgerError,
}
