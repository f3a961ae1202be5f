//! Errors returned when the ledger rejects a command.

use serde::{Deserialize, Serialize};
use thiserror::Error;
use utoipa::ToSchema;

use crate::id::RequestId;
use crate::protocol::problem::{Problem, ProblemCode};
use crate::protocol::user::MAX_SIGNATURE_SKEW_MS;
use crate::time::format_utc;
use crate::units::format::{format_size, pluralize};

/// Maximum number of users with rights to one image.
pub const MAX_RIGHTS: usize = 64;

/// Maximum total views of one image that a user can be granted.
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
    #[error("the value is {value}, the result would be below the floor of {floor}")]
    BelowFloor { value: i64, floor: i64 },
    #[error("the value is not a whole number, written with digits only")]
    NotANumber,
    #[error("the sum does not fit 64 bits")]
    Overflow,
    #[error("this request id was used for another request: give each request an id of its own")]
    IdReused,
    #[error(
        "the request was not signed within {} s of the cluster's date, {}: set this machine's clock and ask again",
        MAX_SIGNATURE_SKEW_MS / 1000,
        format_utc(*.now_unix_ms)
    )]
    NotOfThisTime {
        /// The cluster time, in Unix milliseconds.
        now_unix_ms: u64,
    },
    #[error("it is signed with keys that were replaced: use the newest ones, wherever they were made")]
    KeyReplaced,
    #[error("whoever signed this is no user of this cluster: `client register NAME` makes one")]
    UnknownCaller,
    #[error("there is no such user, or they were expelled: `client users` shows who there is")]
    NoSuchUser,
    #[error("this user was expelled from the cluster")]
    UserExpelled,
    #[error("this name is taken, perhaps in other capital letters or by somebody who was expelled: take another one")]
    NameTaken,
    #[error("these keys are those of a user who has another name, or was expelled: make new ones")]
    KeysTaken,
    #[error(
        "registration needs an invitation that was not used yet: whoever administers makes one with `client invite`"
    )]
    NotInvited,
    #[error("too many invitations are open: wait until some are used or over")]
    TooManyInvitations,
    /// The caller has no right to this image, or the image does not exist. The two cases are deliberately
    /// indistinguishable.
    #[error("no right to open this image: `client request` asks its owner for views")]
    NoRight,
    /// The user named in the owner's command has no right to this image.
    #[error("that user has no right to this image")]
    NotNamed,
    #[error("all views of this image are spent: `client request` asks its owner for more")]
    NoneLeft,
    #[error("the owner has taken the right to open this image back")]
    RightRevoked,
    #[error("the right to open this image has expired: its owner may extend it, or lock the original anew")]
    Expired,
    #[error("only the owner of the image may do this")]
    NotTheOwner,
    #[error("an image has at most {MAX_RIGHTS} users with rights")]
    TooManyRights,
    #[error("1 to {MAX_VIEWS} views of an image can be granted to a user, all grants taken together")]
    TooManyViews,
    #[error(
        "the rights and audit chains of this owner's images take as much room as one owner may have: images that expire make room"
    )]
    OwnerIsFull,
    #[error("{}", format_insufficient_views(*.left))]
    NotSoMany {
        /// Number of remaining views.
        left: u64,
    },
    #[error("these views cannot be given back: the owner does not allow it, or the lease is over or another's")]
    NotReturnable,
    #[error("only who administers the cluster may do this")]
    NotAnAdministrator,
    /// The inbox item does not exist, or the caller is neither its sender nor its recipient.
    #[error("there is no such request or offer, or it is over: `client inbox` shows yours")]
    NoSuchLetter,
    #[error("{}", format_already_resolved(*.state))]
    LetterAnswered { state: InboxItemState },
    #[error("too many of your requests or offers wait for an answer there: withdraw some, or wait")]
    TooManyLetters,
    /// The sender requested their own image, or offered an image to themselves.
    #[error("this picture is your own: you may open it as often as you like")]
    ToOneself,
    #[error(
        "the cluster keeps at most {} for each user: `client withdraw` makes room, also of offers that were fetched (`client inbox --all`), or offer this from your own machine with \
         `client share --no-keep`",
        format_size(*.most_bytes)
    )]
    TooMuchKept {
        /// The per-user blob quota, in bytes.
        most_bytes: u64,
    },
    /// The share link does not exist, or does not include the image.
    #[error("this link does not work any more: it has ended, or was taken back")]
    NoSuchLink,
    /// The request ID is older than the view TTL.
    #[error("this view is over: opening the picture again is another one")]
    ViewOver,
}

impl LedgerError {
    const fn code(self) -> ProblemCode {
        match self {
            LedgerError::IdReused => ProblemCode::BadRequest,
            LedgerError::NotOfThisTime { .. }
            | LedgerError::KeyReplaced
            | LedgerError::UnknownCaller
            | LedgerError::UserExpelled => ProblemCode::SignatureRefused,
            LedgerError::NotInvited
            | LedgerError::NoRight
            | LedgerError::NoneLeft
            | LedgerError::RightRevoked
            | LedgerError::Expired
            | LedgerError::NotTheOwner
            | LedgerError::NotAnAdministrator => ProblemCode::Denied,
            LedgerError::NoSuchUser | LedgerError::NotNamed | LedgerError::NoSuchLetter | LedgerError::NoSuchLink => {
                ProblemCode::NotFound
            }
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
            | LedgerError::LetterAnswered { .. }
            | LedgerError::TooManyLetters
            | LedgerError::ToOneself => ProblemCode::Conflict,
            LedgerError::TooMuchKept { .. } => ProblemCode::StorageFull,
        }
    }

    /// Converts this error into the HTTP error response for request `id`.
    pub fn problem(self, id: RequestId) -> Problem {
        match self {
            LedgerError::IdReused => Problem::reused_id(id),
            error => Problem::new(error.code(), error.to_string()),
        }
    }
}

fn format_compare_failure(mod_revision: Option<u64>) -> String {
    match mod_revision {
        None => "the key is not there".to_owned(),
        Some(revision) => format!(
            "the key is there, but not as expected: it was last changed in revision {revision}; read it, and decide anew"
        ),
    }
}

fn format_insufficient_views(left: u64) -> String {
    match left {
        0 => "there are no views left".to_owned(),
        1 => "only 1 view is left: ask for one".to_owned(),
        left => format!("only {left} views are left: ask for 1 to {left}"),
    }
}

/// Formats the error for responding to an inbox item that is already resolved.
fn format_already_resolved(state: InboxItemState) -> String {
    match state {
        InboxItemState::Open => "it waits for an answer".to_owned(),
        InboxItemState::Approved { views } => format!("it was approved before: {}", pluralize(views, "view", "views")),
        InboxItemState::Refused => "it was refused before: `client grant` gives views all the same".to_owned(),
        InboxItemState::Withdrawn => "it was withdrawn before".to_owned(),
        InboxItemState::Fetched => "it was fetched before".to_owned(),
    }
}
