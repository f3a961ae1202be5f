//! Links: a picture for somebody who has no keys, in any browser.
//!
//! A link carries a secret behind `#`, which browsers send to nobody. Two keys follow from it (HKDF-SHA256, without salt): the *token*, by
//! which the cluster knows the link, and the key of the *list*. The list is a kept file, with a nonce in front. It says, for each picture, which kept file it is and
//! with which key its second lock opens. The other key, which the cluster has, costs a view.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::id::{ImageId, NodeId, RequestId, UserId};
use crate::protocol::blobs::{FileHash, KeptFile};
use crate::protocol::rights::{Right, WrapTerms};
use crate::protocol::user::{Date, Signed};

/// What the token of a link is derived for.
pub const TOKEN_PURPOSE: &str = "image-cloud link token v1";
/// What the key of a link's list is derived for.
pub const LIST_PURPOSE: &str = "image-cloud link list v1";

/// The most pictures of a link.
pub const MOST_PICTURES: usize = 100;
/// The most open links of an owner.
pub const OPEN_LINKS: usize = 1_000;
/// The longest time that a link works, in milliseconds: a year.
pub const LONGEST_MS: u64 = 365 * 24 * 3_600_000;
/// How long a view lasts on the device that asked for it, in milliseconds: an hour. After that the ledger refuses its request id.
pub const VIEW_MS: u64 = 3_600_000;

/// The id of a link, which follows from its token. It has the form of a user id, so rights and audit entries take it as they take a user.
pub fn link_id(token: &[u8; 32]) -> UserId {
    UserId(blake3::derive_key("image-cloud 2026 link id v1", token))
}

/// A link before it has a number. Only a node that has opened the wraps of its pictures writes this.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewLink {
    /// See [`link_id`].
    pub id: UserId,
    /// When it ends.
    pub until: Date,
    /// The encrypted list.
    pub list: KeptFile,
    /// The pictures: kept file, image, and the terms in its wrap.
    pub pictures: Vec<(KeptFile, ImageId, WrapTerms)>,
    /// How often each picture may be seen.
    pub views: u64,
    /// The secret of the link and whom it is for, encrypted to its owner, for all computers of the owner.
    pub note: Vec<u8>,
}

/// A command on the table of links.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkCommand {
    /// The node that was asked.
    pub node: NodeId,
    /// The owner's signature. Whoever opens a link has none: the token has shown which link it is.
    pub signed: Option<Signed>,
    pub action: LinkAction,
}

/// A command on links. Add new variants at the end: on disk a variant is its number.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LinkAction {
    /// The owner makes a link, or adds pictures to one. Then `list` has all pictures, and `pictures` the new ones.
    Make {
        link: NewLink,
        /// How much the cluster keeps for one user, by the settings of the node that was asked.
        most_bytes: u64,
    },
    /// The owner takes the link with this number back.
    Close { number: u64 },
    /// Somebody opens a picture of the link that calls.
    View { image: ImageId },
}

impl LinkCommand {
    /// About how many bytes the command may add to the ledger.
    pub fn size_bytes(&self) -> usize {
        match &self.action {
            LinkAction::Make { link, .. } => {
                let terms = link.pictures.iter().map(|(_, _, terms)| 1_500 + 192 * terms.rights.len());
                1_024 + link.note.len() + terms.sum::<usize>()
            }
            LinkAction::Close { .. } => 0,
            LinkAction::View { .. } => 512,
        }
    }
}

/// Body of `POST /api/v1/links`, signed by the owner of the pictures. For a link that exists, `pictures` has those that are added to it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct LinkRequest {
    /// See [`NewLink`].
    pub id: UserId,
    pub until: Date,
    pub list: KeptFile,
    pub pictures: Vec<LinkedPicture>,
    pub views: u64,
    /// In base64.
    pub note: String,
}

/// A picture in a [`LinkRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct LinkedPicture {
    /// Header, encrypted original and tag, locked once more.
    pub file: KeptFile,
    /// The whole header of the locked picture, in base64.
    pub header: String,
}

/// Answer to it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LinkMade {
    /// Its number among the owner's letters, offers and links.
    pub number: u64,
    /// Where links are opened: what stands before `#` and the secret.
    pub address: String,
    /// Whether others reach this address. Otherwise nobody has set `links.address`.
    pub is_public: bool,
}

/// Answer of `GET /api/v1/links`, signed: the caller's open links.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Links {
    /// As in [`LinkMade`].
    pub address: String,
    /// The oldest first.
    pub links: Vec<PictureLink>,
}

/// A link, as its owner sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PictureLink {
    /// Its number among the owner's letters, offers and links.
    pub number: u64,
    pub id: UserId,
    pub at: Date,
    pub until: Date,
    /// In base64.
    pub note: String,
    /// What is left of each picture.
    #[schema(value_type = BTreeMap<String, Right>)]
    pub pictures: BTreeMap<ImageId, Right>,
    /// When a picture was last opened.
    pub opened: Option<Date>,
}

/// What whoever has a link learns before a view is spent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkLook {
    pub until: Date,
    /// The encrypted list.
    pub list: FileHash,
    /// How often each picture may still be seen.
    pub left: BTreeMap<ImageId, u64>,
}

/// Asks for a view.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LinkViewRequest {
    /// The whole header of the locked picture, in base64.
    pub header: String,
    /// The same for as long as the view lasts on this device.
    pub id: RequestId,
}

/// The answer to it: the cluster's key of the picture.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkView {
    pub image: ImageId,
    /// In base64.
    pub key: String,
    pub left: u64,
}

/// The routes, in one place for both sides.
pub mod route {
    /// `GET`, signed: the caller's [`Links`](super::Links). `POST`, signed: a [`LinkRequest`](super::LinkRequest). `DELETE` with `number=`,
    /// signed: the link is over.
    pub const LINKS: &str = "/api/v1/links";
}
