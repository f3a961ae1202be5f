//! Letters between users: a user asks the owner of a picture for views, or an owner offers a picture. A letter waits until it is answered,
//! so the two need not be online at the same time.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::id::{ImageId, NodeId, UserId};
use crate::protocol::address::Address;
pub use crate::protocol::blobs::FileHash;
use crate::protocol::blobs::KeptOffer;
use crate::protocol::forward_compat::if_known;
pub use crate::protocol::ledger_error::LetterState;
use crate::protocol::rights::WrapTerms;
use crate::protocol::user::{Date, Signed, User};

/// How long a letter is kept, answered or not, in milliseconds: 30 days.
pub const KEPT_MS: u64 = 30 * 24 * 3_600_000;

/// How many unanswered requests one user may have with one owner.
pub const OPEN_REQUESTS: usize = 16;

/// How many unanswered offers one owner may have with one reader.
pub const OPEN_OFFERS: usize = 1_000;

/// The most letters in one answer.
pub const LETTERS_LIMIT: usize = 200;

/// How long a user counts as present after [`LetterAction::Appear`], in milliseconds. The user's program repeats it after a third of this
/// time.
pub const PRESENT_MS: u64 = 180_000;

/// How long a user's program waits at a node for callers on one line (connection), in milliseconds. Then it opens a new one, because a
/// silent line may be cut on the way unnoticed.
pub const WAITING_MS: u64 = 60_000;

/// How many addresses a [`Presence`] may have.
pub const MOST_ADDRESSES: usize = 8;

/// A command on the table of letters.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LetterCommand {
    /// The node that was asked.
    pub node: NodeId,
    /// The user's signature.
    pub signed: Signed,
    /// The command itself.
    pub action: LetterAction,
}

impl LetterCommand {
    /// About how many bytes the parts without a fixed length take.
    pub fn size_bytes(&self) -> usize {
        match &self.action {
            LetterAction::Write(letter) => letter.size_bytes(),
            LetterAction::OfferKept { letter, kept, .. } => letter.size_bytes() + 512 + kept.key.len(),
            LetterAction::Appear(presence) => {
                presence.addresses.iter().map(|address| address.to_string().len() + 16).sum()
            }
            _ => 0,
        }
    }
}

/// A command on letters. Add new variants at the end: on disk a variant is its number.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LetterAction {
    /// The caller writes a letter.
    Write(NewLetter),
    /// The owner grants the views that a letter asks for.
    Approve {
        /// The letter.
        number: u64,
        /// How many views; none for as many as the letter asks for.
        views: Option<u64>,
    },
    /// The writer takes the letter back, or the recipient declines it.
    Close {
        /// The letter.
        number: u64,
    },
    /// The recipient of an offer has the picture now.
    Fetched {
        /// The letter.
        number: u64,
    },
    /// Says where the caller can be reached for the next [`PRESENT_MS`]. An empty [`Presence`] says that the caller can no longer be
    /// reached.
    Appear(Presence),
    /// The caller offers a picture that the cluster keeps.
    OfferKept {
        letter: NewLetter,
        kept: KeptOffer,
        /// How much the cluster keeps for one user, by the settings of the node that was asked.
        most_bytes: u64,
    },
}

/// A letter before it has a number. Only a node that has opened the picture's wrap writes this.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewLetter {
    /// The recipient.
    pub to: UserId,
    /// The picture.
    pub image: ImageId,
    /// The terms in the picture's wrap.
    pub terms: WrapTerms,
    /// The file name of the original, encrypted to the recipient, because every node has the log.
    pub name: Vec<u8>,
    /// What it is about.
    pub matter: Matter,
}

impl NewLetter {
    fn size_bytes(&self) -> usize {
        self.name.len() + 48 * self.terms.rights.len()
    }
}

/// What a letter is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Matter {
    /// Its writer asks the owner of a picture for views.
    Request {
        /// How many.
        views: u64,
    },
    /// Its writer offers a picture to whoever it is for.
    Offer {
        /// Bytes of the locked file.
        bytes: u64,
        /// Its hash.
        hash: FileHash,
    },
}

/// Where somebody can be reached.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Presence {
    /// Directly; the best first.
    #[schema(value_type = Vec<String>)]
    pub addresses: Vec<Address>,
    /// Through this node.
    pub node: Option<NodeId>,
}

impl Presence {
    /// Whether the user cannot be reached at all.
    pub fn is_nowhere(&self) -> bool {
        self.addresses.is_empty() && self.node.is_none()
    }
}

/// The result of a command on letters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LetterDone {
    /// The number and state of the letter; none if the command was about no letter.
    pub letter: Option<(u64, LetterState)>,
}

/// Body of `POST /api/v1/letters`, signed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum LetterRequest {
    /// Asks the owner of a locked picture for views.
    Request {
        /// The whole header of the picture, in base64.
        header: String,
        /// How many views.
        views: u64,
    },
    /// Offers a picture of the caller's own.
    Offer {
        /// The whole header of the picture, in base64.
        header: String,
        /// To whom.
        to: UserId,
        /// Bytes of the locked file.
        bytes: u64,
        /// Its hash.
        hash: FileHash,
        /// What the cluster keeps of it. Without this, it is fetched from the caller's machine only.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        kept: Option<KeptOffer>,
    },
    /// The owner gives the views that somebody asked for.
    Approve {
        /// The letter.
        number: u64,
        /// How many; as many as were asked for, if it does not say.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        views: Option<u64>,
    },
    /// Whoever wrote the letter takes it back, or whoever has it says no.
    Close {
        /// The letter.
        number: u64,
    },
    /// The caller has the offered picture now.
    Fetched {
        /// The letter.
        number: u64,
    },
    /// The caller can be reached there for three minutes; nowhere means not any more.
    Appear(Presence),
}

/// Answer to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LetterAnswer {
    /// Entries of the log up to and including what was done.
    pub commit: u64,
    /// The letter's number; none where it was about no letter.
    pub number: Option<u64>,
    /// What has become of the letter.
    pub state: Option<LetterState>,
}

/// Answer of `GET /api/v1/letters`, signed: what the caller has written and what came for the caller.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Letters {
    /// Entries of the log that the answer comes from.
    pub commit: u64,
    /// The oldest first.
    pub letters: Vec<Letter>,
    /// Whether there are more: ask again with `after=` the last number.
    pub more: bool,
}

/// A letter, as one of the two sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Letter {
    /// Its number, which no other letter ever has.
    pub number: u64,
    /// Who wrote it.
    pub from: User,
    /// Whom it is for. Who asks for views learns whose picture it is only when they are given.
    pub to: Option<User>,
    /// The picture.
    pub image: ImageId,
    /// When it was written.
    pub at: Date,
    /// Until when it is kept.
    pub until: Date,
    /// What it is about.
    pub matter: Matter,
    /// What has become of it.
    pub state: LetterState,
    /// The name of the original, encrypted to whom the letter is for, in base64.
    pub name: String,
    /// Views that the reader of an offered picture has left.
    pub left: Option<u64>,
    /// Where the writer of an offer can be reached now.
    #[serde(default, deserialize_with = "if_known")]
    pub presence: Option<Presence>,
    /// What the cluster keeps of an offered picture.
    #[serde(default, deserialize_with = "if_known", skip_serializing_if = "Option::is_none")]
    pub kept: Option<KeptOffer>,
}

/// The routes, in one place for both sides.
pub mod route {
    /// `GET`: the caller's [`Letters`](super::Letters); `POST`: a [`LetterRequest`](super::LetterRequest).
    pub const LETTERS: &str = "/api/v1/letters";
    /// `GET`, signed: the connection becomes a line to another user.
    pub const JOINT: &str = "/api/v1/joint";
}
