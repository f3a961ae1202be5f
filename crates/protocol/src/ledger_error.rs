//! Errors returned when the ledger rejects a command.
//!
//! The ledger is the replicated state. A *right* is a user's permission to view an image.

use serde::{Deserialize, Serialize};
use thiserror::Error;
use utoipa::ToSchema;

use crate::id::RequestId;
use crate::problem_details::{ProblemCode, ProblemDetails};
use crate::time::format_utc;
use crate::units::format::{format_size, pluralize};
use crate::user::MAX_SIGNATURE_SKEW_MS;

/// Maximum number of users with rights to one image.
pub const MAX_RIGHTS: usize = 64;

/// Maximum remaining views of one image per recipient. Before cluster version 10, it limits the total ever granted.
pub const MAX_VIEWS: u64 = 1_000_000;

/// The state of an inbox item.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[serde(rename = "LetterState")]
#[schema(as = LetterState)]
pub enum InboxItemState {
    /// Awaiting a response.
    Open,
    /// Approved by the owner.
    Approved {
        /// Number of views granted.
        views: u64,
    },
    /// Declined by the recipient.
    Refused,
    /// Withdrawn by the sender.
    Withdrawn,
    /// The offered image was fetched, and can be fetched again.
    Fetched,
}

/// The reason the ledger rejected a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Error)]
#[serde(rename = "RefusedWhy")]
pub enum LedgerError {
    #[error("{}", format_compare_failure(*.mod_revision))]
    NotAsExpected {
        /// The revision at which the key was last modified, if it exists.
        mod_revision: Option<u64>,
    },
    #[error("result would be below the floor of {floor} (current value: {value})")]
    BelowFloor { value: i64, floor: i64 },
    #[error("value is not a decimal integer")]
    NotANumber,
    #[error("result overflows a 64-bit integer")]
    Overflow,
    #[error("request ID was already used for a different request; hint: use a unique ID for each request")]
    IdReused,
    #[error(
        "request timestamp is more than {} s from the cluster time ({}); hint: correct this machine's clock and retry",
        MAX_SIGNATURE_SKEW_MS / 1000,
        format_utc(*.now_unix_ms)
    )]
    NotOfThisTime {
        /// The cluster time, in Unix milliseconds.
        now_unix_ms: u64,
    },
    #[error(
        "request was signed with keys that have been replaced; hint: use the newest keys, which may be on another \
         machine"
    )]
    KeyReplaced,
    #[error("signer is not a registered user of this cluster; hint: run `client register NAME`")]
    UnknownCaller,
    #[error("user does not exist or is banned; hint: run `client users` to list users")]
    NoSuchUser,
    #[error("this user is banned from the cluster")]
    UserExpelled,
    #[error(
        "name is already taken (names are case-insensitive, and banned users' names cannot be reused); hint: choose a \
         different name"
    )]
    NameTaken,
    #[error("keys belong to another user or to a banned user; hint: generate new keys")]
    KeysTaken,
    #[error("registration requires an unused invitation; hint: ask an administrator to run `client invite`")]
    NotInvited,
    #[error("too many open invitations; hint: wait for some to be used or to expire")]
    TooManyInvitations,
    /// The caller has no right to this image, or the image does not exist. The two cases are deliberately
    /// indistinguishable.
    #[error(
        "you do not have permission to open this image; hint: run `client request IMAGE` to ask its owner for views"
    )]
    NoRight,
    /// The user named in the owner's command has no right to this image.
    #[error("that user has no permissions for this image")]
    NotNamed,
    #[error("no views left for this image; hint: run `client request IMAGE` to ask its owner for more")]
    NoneLeft,
    #[error("the owner has revoked permission to open this image")]
    RightRevoked,
    #[error(
        "permission to open this image has expired; hint: ask its owner to extend it, or to encrypt the original again"
    )]
    Expired,
    #[error("only the image's owner can do this")]
    NotTheOwner,
    #[error("an image can have at most {MAX_RIGHTS} recipients")]
    TooManyRights,
    #[error(
        "a recipient can have at most {MAX_VIEWS} views of an image; hint: grant at least 1 view, within that limit"
    )]
    TooManyViews,
    #[error(
        "this owner's storage quota for permissions and audit entries is full; hint: let images expire to free up \
         space"
    )]
    OwnerIsFull,
    #[error("{}", format_insufficient_views(*.left))]
    NotSoMany {
        /// Number of remaining views.
        left: u64,
    },
    #[error(
        "cannot return these views: the owner does not allow returns, or the lease has expired or belongs to another \
         user"
    )]
    NotReturnable,
    #[error("only an administrator can do this")]
    NotAnAdministrator,
    /// The inbox item does not exist, or the caller is neither its sender nor its recipient.
    #[error("request or offer does not exist or has expired; hint: run `client inbox` to list yours")]
    #[serde(rename = "NoSuchLetter")]
    NoSuchInboxItem,
    #[error("{}", format_already_resolved(*.state))]
    #[serde(rename = "LetterAnswered")]
    InboxItemNotOpen { state: InboxItemState },
    #[error("too many pending requests or offers to this user; hint: withdraw some, or wait for a response")]
    #[serde(rename = "TooManyLetters")]
    TooManyInboxItems,
    /// The sender requested their own image, or offered an image to themselves.
    #[error("you own this image and have unlimited views")]
    ToOneself,
    #[error(
        "storage quota of {} per user exceeded; hint: free up space with `client withdraw` (fetched offers also \
         count; see `client inbox --all`), or serve the image from your own machine with `client share --no-keep`",
        format_size(*.max_bytes)
    )]
    #[serde(rename = "TooMuchKept")]
    StorageQuotaExceeded {
        /// The per-user blob quota, in bytes.
        #[serde(rename = "most_bytes")]
        max_bytes: u64,
    },
    /// The share link does not exist, or does not include the image.
    #[error("this link has expired or been revoked")]
    NoSuchLink,
    /// A share link's visitor repeated the request ID of a view that is no longer valid (see `VIEW_TTL_MS`).
    #[error("this view has expired; hint: open the image again (this uses another view)")]
    ViewOver,
    /// The share link's image list is not the one that the edit is based on.
    #[error("the share link was changed by another command; hint: run this command again")]
    LinkChanged,
    #[error("too many images for one share link (maximum {max}); hint: split them across several links")]
    TooManyLinkImages { max: u64 },
    #[error(
        "these keys were revoked by a key reset; hint: create new keys with `client register NAME` or `client join`, \
         using a new --keys directory"
    )]
    KeysReset,
    /// The caller's unshared uploads were discarded, because recent uploads exceeded twice the storage quota.
    #[error(
        "storage quota exceeded by uploads that are not shared yet, so they were discarded; hint: share again, with \
         fewer or smaller images"
    )]
    UploadsDiscarded,
    #[error("storage quota exceeded by discarded uploads that are still being deleted; hint: retry in 5 minutes")]
    UploadsAwaitDeletion,
    /// The owner's fence or record is not the one that the sender saw.
    #[error("another of your commands has changed your shares meanwhile; hint: run this command again")]
    Outdated,
    #[error("your record of shares exceeds its quota; hint: ask an administrator to raise limits.kept_user_mib")]
    RecordIsFull,
}

impl LedgerError {
    const fn code(self) -> ProblemCode {
        match self {
            LedgerError::IdReused => ProblemCode::BadRequest,
            LedgerError::NotOfThisTime { .. }
            | LedgerError::KeyReplaced
            | LedgerError::KeysReset
            | LedgerError::UnknownCaller
            | LedgerError::UserExpelled => ProblemCode::SignatureRefused,
            LedgerError::NotInvited
            | LedgerError::NoRight
            | LedgerError::NoneLeft
            | LedgerError::RightRevoked
            | LedgerError::Expired
            | LedgerError::NotTheOwner
            | LedgerError::NotAnAdministrator => ProblemCode::Denied,
            LedgerError::NoSuchUser
            | LedgerError::NotNamed
            | LedgerError::NoSuchInboxItem
            | LedgerError::NoSuchLink => ProblemCode::NotFound,
            LedgerError::ViewOver => ProblemCode::Forgotten,
            LedgerError::NotAsExpected { .. }
            | LedgerError::BelowFloor { .. }
            | LedgerError::NotANumber
            | LedgerError::Overflow
            | LedgerError::NameTaken
            | LedgerError::KeysTaken
            | LedgerError::TooManyInvitations
            | LedgerError::TooManyRights
            | LedgerError::TooManyViews
            | LedgerError::OwnerIsFull
            | LedgerError::NotSoMany { .. }
            | LedgerError::NotReturnable
            | LedgerError::InboxItemNotOpen { .. }
            | LedgerError::TooManyInboxItems
            | LedgerError::LinkChanged
            | LedgerError::TooManyLinkImages { .. }
            | LedgerError::UploadsDiscarded
            | LedgerError::UploadsAwaitDeletion
            | LedgerError::ToOneself => ProblemCode::Conflict,
            LedgerError::StorageQuotaExceeded { .. } | LedgerError::RecordIsFull => ProblemCode::StorageFull,
            LedgerError::Outdated => ProblemCode::Outdated,
        }
    }

    /// Converts this error into the HTTP error response for request `id`.
    pub fn problem(self, id: RequestId) -> ProblemDetails {
        match self {
            LedgerError::IdReused => ProblemDetails::reused_id(id),
            error => ProblemDetails::new(error.code(), error.to_string()),
        }
    }
}

fn format_compare_failure(mod_revision: Option<u64>) -> String {
    match mod_revision {
        None => "compare failed: key does not exist".to_owned(),
        Some(revision) => format!(
            "compare failed: key exists and was last modified at revision {revision}; hint: read the key again \
             before retrying"
        ),
    }
}

fn format_insufficient_views(left: u64) -> String {
    match left {
        0 => "no views left".to_owned(),
        1 => "only 1 view left; hint: request 1 view".to_owned(),
        left => format!("only {left} views left; hint: request 1 to {left} views"),
    }
}

/// Formats the error for responding to an inbox item that is already resolved.
fn format_already_resolved(state: InboxItemState) -> String {
    match state {
        InboxItemState::Open => "request or offer is still pending".to_owned(),
        InboxItemState::Approved { views } => {
            format!("request was already approved for {}", pluralize(views, "view", "views"))
        }
        InboxItemState::Refused => {
            "request or offer was already declined; hint: run `client grant` to grant views anyway".to_owned()
        }
        InboxItemState::Withdrawn => "request or offer was already withdrawn".to_owned(),
        InboxItemState::Fetched => "offer was already fetched".to_owned(),
    }
}
