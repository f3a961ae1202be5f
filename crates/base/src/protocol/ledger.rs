//! The commands of the ledger as they stand in the log, and their results.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::id::{RequestId, UserId};
use crate::protocol::inbox::{LetterAction, LetterCommand, LetterDone};
pub use crate::protocol::ledger_error::RefusedWhy;
use crate::protocol::rights::{ImageAction, ImageCommand, ImageDone};
use crate::protocol::share_links::{LinkAction, LinkCommand};
use crate::protocol::user::{Signed, UserCommand};

/// Milliseconds since 1970, set by the leader. Stamps never decrease along the log. The ledger itself reads no clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Stamp(pub u64);

/// Who sent a command. A request id belongs to its caller, so two callers may use the same one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Caller {
    /// Anyone who can reach the port.
    #[default]
    Anyone,
    /// A caller who has shown the admin token.
    Administrator,
    /// A user. The node that got the request has checked the signature.
    User(UserId),
}

/// A write, as it stands in the log. The leader has put a [`Stamp`] beside it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Write {
    pub caller: Caller,
    /// The same in every attempt of this request.
    pub id: RequestId,
    /// The command.
    pub request: Request,
}

/// The command of a write; each variant is for one table. Add new variants at the end: on disk a variant is its number.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// Operations on the key-value table, all of them or none.
    Kv(Vec<KvOperation>),
    /// A command on the table of users, with the signature of the caller.
    User {
        /// None if an administrator asks.
        signed: Option<Signed>,
        command: UserCommand,
    },
    /// A command on the table of images.
    Image(Box<ImageCommand>),
    /// A command on the table of letters.
    Letter(Box<LetterCommand>),
    /// A command on the table of links.
    Link(Box<LinkCommand>),
}

impl Write {
    /// A write to the key-value table by [`Caller::Anyone`].
    pub fn kv(id: RequestId, operations: Vec<KvOperation>) -> Write {
        Write { caller: Caller::Anyone, id, request: Request::Kv(operations) }
    }

    /// The operations on the key-value table; empty for a write to another table.
    pub fn operations(&self) -> &[KvOperation] {
        match &self.request {
            Request::Kv(operations) => operations,
            Request::User { .. } | Request::Image(_) | Request::Letter(_) | Request::Link(_) => &[],
        }
    }

    /// About how many bytes the write may add to the ledger: keys and values, names, rights.
    pub fn size_bytes(&self) -> usize {
        match &self.request {
            Request::Kv(operations) => operations.iter().map(KvOperation::size_bytes).sum(),
            Request::User { command: UserCommand::Register { name, .. }, .. } => name.len() + 128,
            Request::User { .. } => 128,
            Request::Image(command) => 256 + 128 * command.rights(),
            Request::Letter(command) => 512 + command.size_bytes(),
            Request::Link(command) => command.size_bytes(),
        }
    }

    /// Whether the write is done even when the ledger is full: it only deletes keys, expels a user, replaces a user's keys, or closes a
    /// letter or a link.
    /// Whether somebody opens a picture with it, or changes a right to one that is known.
    pub fn is_view(&self) -> bool {
        match &self.request {
            Request::Image(command) => matches!(command.action, ImageAction::View | ImageAction::Revoke { .. }),
            Request::Link(command) => matches!(command.action, LinkAction::View { .. }),
            Request::Kv(_) | Request::User { .. } | Request::Letter(_) => false,
        }
    }

    /// Whether a full ledger takes it: it only takes away.
    pub fn is_welcome_when_full(&self) -> bool {
        match &self.request {
            Request::Kv(operations) => {
                operations.iter().all(|operation| matches!(operation, KvOperation::Delete { .. }))
            }
            Request::User { command, .. } => {
                matches!(command, UserCommand::Expel { .. } | UserCommand::Rotate { .. } | UserCommand::Reset { .. })
            }
            Request::Letter(command) => matches!(command.action, LetterAction::Close { .. }),
            Request::Link(command) => matches!(command.action, LinkAction::Close { .. }),
            Request::Image(_) => false,
        }
    }
}

/// One operation on the key-value table. Add new variants at the end: on disk a variant is its number.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum KvOperation {
    /// Sets a key.
    Put {
        key: Bytes,
        value: Bytes,
        /// Time after which the key is gone, in milliseconds from the command's stamp.
        expires_in_ms: Option<u64>,
    },
    /// Removes a key, if it is there.
    Delete {
        /// The key.
        key: Bytes,
    },
    /// Lets the command fail unless the key is as expected. Followed by a [`KvOperation::Put`], it is a compare-and-swap.
    Require {
        key: Bytes,
        /// How the key must be.
        expect: Expectation,
    },
    /// Adds to a number, which is written in decimal digits. A key that is not there counts as 0.
    Add {
        key: Bytes,
        /// What is added; negative to subtract.
        by: i64,
        /// The least allowed sum. If the sum is below it, the command fails and changes nothing.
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

    /// Bytes of key and values.
    pub fn size_bytes(&self) -> usize {
        let value = match self {
            KvOperation::Put { value, .. } => value.len(),
            KvOperation::Require { expect: Expectation::Value(value), .. } => value.len(),
            _ => 0,
        };
        self.key().len() + value
    }
}

/// A condition on a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Expectation {
    /// Not there.
    Absent,
    /// There, whatever its value.
    Present,
    /// There, and last changed at this revision.
    ModRevision(u64),
    /// There, with this value.
    Value(Bytes),
}

/// A value with its history, as in etcd: revisions count the commands that changed something.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyValue {
    pub key: Bytes,
    pub value: Bytes,
    /// Revision in which the key was made.
    pub create_revision: u64,
    /// Revision of its last change.
    pub mod_revision: u64,
    /// How often the key was written since it was made, the first time included.
    pub version: u64,
    /// When the key expires.
    pub expires: Option<Stamp>,
}

/// A key that has changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// The key was written; `mod_revision` is the revision of the change.
    Written(KeyValue),
    /// The key was deleted, or has expired.
    Gone {
        key: Bytes,
        /// The revision of the change.
        revision: u64,
    },
}

impl Change {
    pub fn key(&self) -> &Bytes {
        match self {
            Change::Written(KeyValue { key, .. }) | Change::Gone { key, .. } => key,
        }
    }

    /// The revision of the change.
    pub fn revision(&self) -> u64 {
        match self {
            Change::Written(KeyValue { mod_revision: revision, .. }) | Change::Gone { revision, .. } => *revision,
        }
    }

    /// Bytes of key and value.
    pub fn size_bytes(&self) -> usize {
        match self {
            Change::Written(now) => now.key.len() + now.value.len(),
            Change::Gone { key, .. } => key.len(),
        }
    }
}

/// The answer to a [`Write`]. A repeated request id gets the same answer for as long as answers are kept.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Answer {
    /// Entries of the log up to and including the command.
    pub commit: u64,
    /// The ledger's revision after the command.
    pub revision: u64,
    /// The result, or why nothing was done.
    pub outcome: Result<Done, Refused>,
}

/// The result of a [`Request`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Done {
    /// The result of each operation.
    Kv(Vec<KvResult>),
    /// The command on the table of users is done.
    User,
    /// The result of the command on an image.
    Image(ImageDone),
    /// The result of the command on a letter.
    Letter(LetterDone),
}

impl Answer {
    /// The result of each operation on the key-value table; empty for a write to another table.
    ///
    /// # Errors
    /// The command was refused, and nothing was done.
    pub fn kv(&self) -> Result<&[KvResult], Refused> {
        match &self.outcome {
            Ok(Done::Kv(results)) => Ok(results),
            Ok(Done::User | Done::Image(_) | Done::Letter(_)) => Ok(&[]),
            Err(refused) => Err(*refused),
        }
    }
}

/// What came of one operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum KvResult {
    /// The key is set.
    Put,
    /// The key is gone; whether it was there.
    Deleted(bool),
    /// The key is as expected.
    AsExpected,
    /// The sum.
    Sum(i64),
}

impl KvResult {
    /// Whether the operation has changed the table.
    pub const fn changes(self) -> bool {
        match self {
            KvResult::Put | KvResult::Deleted(true) | KvResult::Sum(_) => true,
            KvResult::Deleted(false) | KvResult::AsExpected => false,
        }
    }
}

/// Why a command was refused, and which of its operations was the reason. Nothing of the command was done.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Refused {
    /// The index of the operation in its command.
    pub operation: u32,
    /// Why.
    pub why: RefusedWhy,
}
