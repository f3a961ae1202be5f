//! Inbox items exchanged between users: requests for views of an image, and offers of an image. Items persist until
//! they are resolved, so the two users need not be online at the same time.
//!
//! Serialized names call an inbox item a "letter", and a blob stored in the cluster "kept". An image's *wrap* is the
//! part of its header that only nodes can decrypt. It holds the image's *terms*: the owner, the expiry, and the initial
//! *rights* (how many views each user has).
//!
//! A user's *presence* says where other users can reach them to fetch an image: directly, or through a node that relays
//! the connection.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::address::HostAndPort;
pub use crate::blobs::FileHash;
use crate::blobs::OfferBlob;
use crate::forward_compat::if_known;
use crate::id::{ImageId, NodeId, UserId};
pub use crate::ledger_error::InboxItemState;
use crate::rights::UnwrappedAccessTerms;
use crate::user::{SignatureKeyAndTime, UnixMillis, User};

/// Retention period of an inbox item, open or resolved, in milliseconds: 30 days.
pub const INBOX_ITEM_TTL_MS: u64 = 30 * 24 * 3_600_000;

/// Maximum open requests from one user to one owner.
pub const MAX_OPEN_REQUESTS: usize = 16;

/// Maximum open offers from one owner to one recipient.
pub const MAX_OPEN_OFFERS: usize = 1_000;

/// Maximum number of inbox items per response.
pub const MAX_INBOX_PAGE_SIZE: usize = 200;

/// How long a user is considered online after [`InboxAction::Appear`], in milliseconds. The client renews its presence
/// after a third of this time.
pub const PRESENCE_TTL_MS: u64 = 180_000;

/// How long a client waits for peers on one relay connection before reconnecting, in milliseconds. An idle connection
/// may be dropped silently by the network.
pub const RELAY_WAIT_TIMEOUT_MS: u64 = 60_000;

/// Maximum number of addresses in a [`UserPresence`].
pub const MAX_PRESENCE_ADDRESSES: usize = 8;

// The sizes that `size_bytes` assumes for the parts of a command.
const BLOB_OVERHEAD_BYTES: usize = 512;
const ADDRESS_OVERHEAD_BYTES: usize = 16;
const BYTES_PER_RIGHT: usize = 48;

/// A command for the inbox table of the ledger, the replicated state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "LetterCommand")]
pub struct InboxLedgerCommand {
    /// The node that received the request.
    pub node: NodeId,
    /// The user's signature metadata.
    pub signed: SignatureKeyAndTime,
    pub action: InboxAction,
}

impl InboxLedgerCommand {
    /// Estimates the size of the variable-length fields, in bytes.
    pub fn size_bytes(&self) -> usize {
        match &self.action {
            InboxAction::Write(item) => item.size_bytes(),
            InboxAction::OfferBlob { item: offer, blob, .. } => {
                offer.size_bytes() + BLOB_OVERHEAD_BYTES + blob.key.len()
            }
            InboxAction::Appear(presence) => {
                presence.addresses.iter().map(|address| address.to_string().len() + ADDRESS_OVERHEAD_BYTES).sum()
            }
            _ => 0,
        }
    }
}

/// An inbox operation. Append new variants at the end: they are encoded on disk by index.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "LetterAction")]
pub enum InboxAction {
    /// Creates an inbox item.
    Write(NewInboxItem),
    /// The owner approves a request for views.
    Approve {
        /// The item number.
        number: u64,
        /// Number of views to grant, or `None` for the requested number.
        views: Option<u64>,
    },
    /// The sender withdraws the item, or the recipient declines it.
    Close {
        /// The item number.
        number: u64,
    },
    /// The recipient marks an offered image as fetched.
    Fetched {
        /// The item number.
        number: u64,
    },
    /// Publishes the caller's addresses for the next [`PRESENCE_TTL_MS`]. An empty [`UserPresence`] marks the caller as
    /// offline.
    Appear(UserPresence),
    /// Creates an offer backed by a blob stored in the cluster.
    #[serde(rename = "OfferKept")]
    OfferBlob {
        #[serde(rename = "letter")]
        item: NewInboxItem,
        #[serde(rename = "kept")]
        blob: OfferBlob,
        /// The per-user blob quota configured on the receiving node.
        #[serde(rename = "most_bytes")]
        max_bytes: u64,
    },
}

/// An inbox item that has not been assigned a number yet. Created only by a node that has decrypted the image's wrap.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "NewLetter")]
pub struct NewInboxItem {
    /// The recipient.
    pub to: UserId,
    pub image: ImageId,
    /// The terms from the image's wrap.
    pub terms: UnwrappedAccessTerms,
    /// The original's file name, encrypted to the recipient because the log is replicated to every node.
    pub name: Vec<u8>,
    /// The item kind: request or offer.
    #[serde(rename = "matter")]
    pub kind: InboxItemKind,
}

impl NewInboxItem {
    fn size_bytes(&self) -> usize {
        self.name.len() + BYTES_PER_RIGHT * self.terms.rights.len()
    }
}

/// The kind of an inbox item: a request or an offer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[serde(rename = "Matter")]
#[schema(as = Matter)]
pub enum InboxItemKind {
    /// The sender requests views from the image's owner.
    Request {
        /// Number of views requested.
        views: u64,
    },
    /// The sender offers an image to the recipient.
    Offer {
        /// Size of the encrypted file, in bytes.
        bytes: u64,
        /// Hash of the encrypted file.
        hash: FileHash,
    },
}

/// The addresses at which a user can be reached.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[serde(rename = "Presence")]
#[schema(as = Presence)]
pub struct UserPresence {
    /// Direct addresses, in order of preference.
    #[schema(value_type = Vec<String>)]
    pub addresses: Vec<HostAndPort>,
    /// The node that relays connections to the user.
    pub node: Option<NodeId>,
}

impl UserPresence {
    /// Returns whether the user has neither a direct address nor a relay.
    pub fn is_offline(&self) -> bool {
        self.addresses.is_empty() && self.node.is_none()
    }
}

/// The result of an inbox command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "LetterDone")]
pub struct InboxOutcome {
    /// The affected item's number and state, or `None` if the command did not involve an item.
    #[serde(rename = "letter")]
    pub item: Option<(u64, InboxItemState)>,
}

/// Signed request body of `POST /api/v1/letters`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
#[schema(as = LetterRequest)]
pub enum InboxRequest {
    /// Request views from the owner of an encrypted image.
    Request {
        /// The image's complete header, base64-encoded.
        header: String,
        /// Number of views to request.
        views: u64,
    },
    /// Offer an image that you own.
    Offer {
        /// The image's complete header, base64-encoded.
        header: String,
        /// The recipient.
        to: UserId,
        /// Size of the encrypted file, in bytes.
        bytes: u64,
        /// Hash of the encrypted file.
        hash: FileHash,
        /// The blob stored in the cluster. If omitted, the image can only be fetched from your machine.
        #[serde(rename = "kept", default, skip_serializing_if = "Option::is_none")]
        blob: Option<OfferBlob>,
    },
    /// Approve a request for views of your image.
    Approve {
        /// The inbox item number.
        number: u64,
        /// Number of views to grant. Defaults to the number requested.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        views: Option<u64>,
    },
    /// Withdraw an item that you sent, or decline one that you received.
    Close {
        /// The inbox item number.
        number: u64,
    },
    /// Mark an offered image as fetched.
    Fetched {
        /// The inbox item number.
        number: u64,
    },
    /// Publish your addresses for three minutes. An empty presence marks you as offline.
    Appear(UserPresence),
}

/// Response body of `POST /api/v1/letters`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = LetterAnswer)]
pub struct InboxResponse {
    /// Commit index of the operation.
    pub commit: u64,
    /// The inbox item number. Null if the operation did not involve an item.
    pub number: Option<u64>,
    /// The item's resulting state.
    pub state: Option<InboxItemState>,
}

/// Response body of the signed `GET /api/v1/letters`: the inbox items that you sent and received.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = Letters)]
pub struct InboxPage {
    /// Commit index at which the items were read.
    pub commit: u64,
    /// The inbox items, oldest first.
    #[serde(rename = "letters")]
    pub items: Vec<InboxItem>,
    /// Whether more items exist. To get the next page, pass the last number as `after=`.
    pub more: bool,
}

/// An inbox item, as seen by its sender or recipient.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename = "Letter")]
#[schema(as = Letter)]
pub struct InboxItem {
    /// The item number. Numbers are never reused.
    pub number: u64,
    /// The sender.
    pub from: User,
    /// The recipient. Hidden from the sender of a request until the request is approved.
    pub to: Option<User>,
    /// The image.
    pub image: ImageId,
    /// Creation time.
    pub at: UnixMillis,
    /// Expiry time.
    pub until: UnixMillis,
    /// The item kind: request or offer.
    #[serde(rename = "matter")]
    pub kind: InboxItemKind,
    /// The item's current state.
    pub state: InboxItemState,
    /// The original's file name, encrypted to the recipient and base64-encoded.
    pub name: String,
    /// For an offer, the recipient's remaining views.
    pub left: Option<u64>,
    /// For an offer, the sender's current addresses.
    #[serde(default, deserialize_with = "if_known")]
    pub presence: Option<UserPresence>,
    /// For an offer, the blob stored in the cluster.
    #[serde(rename = "kept", default, deserialize_with = "if_known", skip_serializing_if = "Option::is_none")]
    pub blob: Option<OfferBlob>,
}

/// HTTP routes for the inbox and the relay, shared by the client and the server.
pub mod route {
    /// `GET` lists the caller's inbox as an [`InboxPage`](super::InboxPage). `POST` takes an
    /// [`InboxRequest`](super::InboxRequest).
    pub const INBOX: &str = "/api/v1/letters";
    /// `GET` (signed): upgrades the connection to a relay to another user.
    pub const RELAY: &str = "/api/v1/joint";
}
