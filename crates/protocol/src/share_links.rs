//! Share links, which let a recipient without keys view images in any browser.
//!
//! A link carries a secret in its URL fragment, which browsers never send to the server. Two values are derived from
//! the secret with unsalted HKDF-SHA256: the *token*, which identifies the link to the cluster, and the key of the
//! *image list*. The list and the images are stored in the cluster as encrypted files, called *blobs*.
//!
//! Each image is encrypted twice. The list names the image's blob and holds the outer key, the *blob key*. The inner
//! key, the *data key*, must be requested from the cluster, which costs one view.
//!
//! An image's *wrap* is the part of its header that only nodes can decrypt. It holds the image's *terms*: the owner,
//! the initial rights and the expiry.
//!
//! In field names, `until` is an expiry time and `left` counts the remaining views.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::blobs::{BlobRef, FileHash};
use crate::id::{ImageId, NodeId, RequestId, UserId};
use crate::rights::{UnwrappedAccessTerms, ViewBalance};
use crate::user::{SignatureKeyAndTime, UnixMillis};

/// HKDF context for deriving a link's token.
pub const TOKEN_PURPOSE: &str = "image-cloud link token v1";
/// HKDF context for deriving the key of a link's image list.
pub const LIST_PURPOSE: &str = "image-cloud link list v1";

/// Maximum number of images per link for [`ShareLinkAction::Make`].
pub const MAX_IMAGES_PER_LINK: usize = 100;
/// Maximum number of images per link for [`ShareLinkAction::Put`].
pub const MAX_IMAGES_PER_EDITABLE_LINK: usize = 1_000;
/// Maximum number of open links per owner.
pub const MAX_OPEN_LINKS: usize = 1_000;
/// Maximum link lifetime, in milliseconds: one year.
pub const MAX_LINK_TTL_MS: u64 = 365 * 24 * 3_600_000;
/// How long a view remains valid on the requesting device, in milliseconds: one hour. During this time, the device can
/// repeat its request with the same request ID. Afterward, the ledger (the replicated state) rejects that ID.
pub const VIEW_TTL_MS: u64 = 3_600_000;

/// Derives a link's ID from its token. The ID is a [`UserId`], so rights and audit entries can treat a link like a
/// user.
pub fn link_id(token: &[u8; 32]) -> UserId {
    UserId(blake3::derive_key("image-cloud 2026 link id v1", token))
}

/// A share link as submitted to the ledger. It has no link number yet, because the ledger assigns that. Only a node can
/// create this value, because the terms come from the decrypted wraps of the images.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "NewLink")]
pub struct NewShareLink {
    /// See [`link_id`].
    pub id: UserId,
    /// Expiry time.
    pub until: UnixMillis,
    /// The encrypted image list.
    pub list: BlobRef,
    /// Each image's blob, ID and wrap terms.
    #[serde(rename = "pictures")]
    pub images: Vec<(BlobRef, ImageId, UnwrappedAccessTerms)>,
    /// Number of views allowed per image.
    pub views: u64,
    /// The link's secret and intended recipient, encrypted to the owner so that all of the owner's devices can read
    /// them.
    pub note: Vec<u8>,
}

/// A command that changes the ledger's table of share links.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "LinkCommand")]
pub struct ShareLinkCommand {
    /// The node that received the request.
    pub node: NodeId,
    /// The owner's signature metadata. `None` for visitors, who authenticate with the link token.
    pub signed: Option<SignatureKeyAndTime>,
    pub action: ShareLinkAction,
}

/// A share link operation. Append new variants at the end: they are encoded on disk by index.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "LinkAction")]
pub enum ShareLinkAction {
    /// The owner creates a link or adds images to one. When adding, `list` covers all images and `images` only the
    /// new ones.
    Make {
        link: NewShareLink,
        /// The per-user blob quota configured on the receiving node.
        #[serde(rename = "most_bytes")]
        max_bytes: u64,
    },
    /// The owner revokes the link with this number.
    Close { number: u64 },
    /// A visitor views an image. Visitors have no user ID, so the command's caller is the [`link_id`].
    View { image: ImageId },
    /// The owner creates or edits a link. Unlike [`Make`](Self::Make), it can also remove images, and change the expiry
    /// and the views.
    Put {
        /// The link's new state. `images` lists only the images to add.
        link: NewShareLink,
        change: ShareLinkChange,
        /// The per-user blob quota configured on the receiving node.
        max_bytes: u64,
    },
}

/// How an edit affects the images that a link already has.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ShareLinkChange {
    /// The hash of the image list that the edit is based on, or `null` for a new link. The edit is rejected if the link
    /// has another list by now.
    pub previous_list: Option<FileHash>,
    /// The images to remove.
    pub removed: Vec<ImageId>,
    /// Whether `views` also replaces the remaining views of the images that stay.
    pub resets_views: bool,
}

impl ShareLinkCommand {
    /// Estimates how many bytes the command may add to the ledger.
    pub fn size_bytes(&self) -> usize {
        const LINK_RECORD_BYTES: usize = 1_024;
        const BYTES_PER_IMAGE: usize = 1_500;
        const BYTES_PER_RIGHT: usize = 192;
        const BYTES_PER_VIEW: usize = 512;

        match &self.action {
            ShareLinkAction::Make { link, .. } | ShareLinkAction::Put { link, .. } => {
                let mut bytes = LINK_RECORD_BYTES + link.note.len();
                for (_, _, terms) in &link.images {
                    bytes += BYTES_PER_IMAGE + BYTES_PER_RIGHT * terms.rights.len();
                }
                bytes
            }
            ShareLinkAction::Close { .. } => 0,
            ShareLinkAction::View { .. } => BYTES_PER_VIEW,
        }
    }
}

/// Request body of `POST /api/v1/links`, signed by the owner of the images. For an existing link, `pictures` lists the
/// images to add.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = LinkRequest)]
pub struct CreateShareLinkRequest {
    /// The link ID, derived from the link's token.
    pub id: UserId,
    pub until: UnixMillis,
    pub list: BlobRef,
    #[serde(rename = "pictures")]
    pub images: Vec<ShareLinkImage>,
    pub views: u64,
    /// The owner's encrypted note, base64-encoded.
    pub note: String,
}

/// Request body of `PUT /api/v1/links`, signed by the owner of the images.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PutShareLinkRequest {
    pub link: CreateShareLinkRequest,
    pub change: ShareLinkChange,
}

/// An image in a [`CreateShareLinkRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = LinkedPicture)]
pub struct ShareLinkImage {
    /// The blob: the header, encrypted original and tag, encrypted again with the blob key.
    pub file: BlobRef,
    /// The encrypted image's complete header, base64-encoded.
    pub header: String,
}

/// Response body of `POST /api/v1/links`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = LinkMade)]
pub struct CreateShareLinkResponse {
    /// The link number, from the same sequence as the owner's requests and offers.
    pub number: u64,
    /// The base URL of share links: the part before `#` and the secret.
    pub address: String,
    /// Whether other users can reach the base URL. If false, `links.address` is not set.
    pub is_public: bool,
}

/// Response body of the signed `GET /api/v1/links`: your open share links.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = Links)]
pub struct ShareLinkListResponse {
    /// The base URL, as in [`CreateShareLinkResponse`].
    pub address: String,
    /// The links, oldest first.
    pub links: Vec<ShareLinkSummary>,
    /// The hash of each link's current image list, by link number.
    #[serde(default)]
    #[schema(value_type = BTreeMap<String, FileHash>)]
    pub lists: BTreeMap<u64, FileHash>,
    /// Whether the node supports `PUT /api/v1/links`. Always true.
    #[serde(default)]
    pub is_editable: bool,
}

/// The part of a [`ShareLinkListResponse`] that nodes of all releases send.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ShareLinkList {
    /// The base URL, as in [`CreateShareLinkResponse`].
    pub address: String,
    /// The links, oldest first.
    pub links: Vec<ShareLinkSummary>,
}

/// A share link, as seen by its owner.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = PictureLink)]
pub struct ShareLinkSummary {
    /// The link number, from the same sequence as the owner's requests and offers.
    pub number: u64,
    pub id: UserId,
    pub at: UnixMillis,
    pub until: UnixMillis,
    /// The owner's encrypted note, base64-encoded.
    pub note: String,
    /// The view counters of each image.
    #[schema(value_type = BTreeMap<String, ViewBalance>)]
    #[serde(rename = "pictures")]
    pub images: BTreeMap<ImageId, ViewBalance>,
    /// The time of the most recent view.
    pub opened: Option<UnixMillis>,
}

/// Link details that a visitor can read without spending a view.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShareLinkVisitorInfo {
    pub until: UnixMillis,
    /// Hash of the encrypted image list.
    pub list: FileHash,
    /// Remaining views per image.
    pub left: BTreeMap<ImageId, u64>,
}

/// A visitor's request to view an image.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ShareLinkViewRequest {
    /// The sealed image's complete header, base64-encoded.
    pub header: String,
    /// The request ID, reused while the view remains valid on this device.
    pub id: RequestId,
}

/// The response to a [`ShareLinkViewRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShareLinkViewResponse {
    pub image: ImageId,
    /// The image's data key, base64-encoded.
    pub key: String,
    pub left: u64,
}

/// HTTP routes for share links, shared by the client and the server.
pub mod route {
    /// `GET`: the caller's [`ShareLinkList`](super::ShareLinkList). `POST`: a
    /// [`CreateShareLinkRequest`](super::CreateShareLinkRequest). `PUT`: a
    /// [`PutShareLinkRequest`](super::PutShareLinkRequest). `DELETE` with `number=`: revokes a link. All requests are
    /// signed.
    pub const SHARE_LINKS: &str = "/api/v1/links";
}
