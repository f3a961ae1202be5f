//! The HTTP API for users and rights: request and response bodies, and routes.
//!
//! A *right* is the number of times that a user may view an image, and a *lease* reserves views for offline use. An
//! image's *wrap* is the part of its header that only nodes can decrypt. See [`rights`](super::rights) for the model.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::cluster_version::ClusterVersion;
use crate::id::{ClusterId, ImageId, UserId};
use crate::rights::{
    ImageAuditEntry, ImageRightsAction, Link, MAX_RIGHTS, MAX_VIEWS, UnwrappedAccessTerms, ViewBalance,
};
use crate::units::parse::integer_parser;
use crate::user::{PublicKey, UnixMillis, User, UserPublicKeys, check_name};

/// Response body of `GET /api/v1/cluster/identity`: the cluster details that a client needs to sign requests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = ClusterIdentity)]
pub struct ClusterIdentityResponse {
    /// The ID of the cluster's ledger.
    pub cluster_id: ClusterId,
    /// The ID of the cluster key currently used to wrap images.
    pub key_id: String,
    /// The public key to which clients encrypt data keys when encrypting an image locally.
    pub public_key: PublicKey,
    /// The current cluster time. Signatures are rejected if the client's clock differs by more than two minutes.
    pub now: UnixMillis,
    /// Whether registration requires an invitation.
    pub needs_invitation: bool,
    /// Whether the cluster stores images for their recipients.
    #[serde(rename = "keeps_pictures", default)]
    pub stores_images: bool,
    /// Member URLs, as `https://host:port`, for failover when this node is unreachable.
    #[serde(default)]
    pub nodes: Vec<String>,
    /// The cluster version.
    #[serde(default, rename = "level")]
    pub version: ClusterVersion,
}

/// Request body of `POST /api/v1/users`, signed with the keys being registered.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = Registration)]
pub struct RegisterUserRequest {
    /// The user name.
    pub name: String,
    /// The user's initial public keys.
    pub keys: UserPublicKeys,
    /// The invitation secret. Not required on loopback.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub invitation: Option<String>,
}

/// Request body of `POST /api/v1/users/keys`, signed with the old keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = Rotation)]
pub struct RotateUserKeysRequest {
    /// The new keys.
    pub to: UserPublicKeys,
}

/// Request body of `POST /api/v1/users/invitations`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct InvitationRequest {
    /// Invitation lifetime, in milliseconds.
    pub for_ms: u64,
    /// The only user name that the invitation can register. If omitted, any name is allowed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
}

/// Response body of `POST /api/v1/users/invitations`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = Invitation)]
pub struct InvitationResponse {
    /// The single-use secret that authorizes a registration. The cluster does not store it.
    pub invitation: String,
    /// Expiry time.
    pub until: UnixMillis,
    /// For a named invitation, the code for `client join`. It also contains the node addresses and the CA fingerprint.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub line: Option<String>,
}

/// The response to a user management request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = UserChanged)]
pub struct UserChangeResponse {
    /// Commit index of the change.
    pub commit: u64,
    /// The affected user.
    pub user: UserId,
}

/// Response body of `GET /api/v1/users`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = Users)]
pub struct UserList {
    /// Commit index at which the list was read.
    pub commit: u64,
    /// The users, sorted by ID.
    pub users: Vec<User>,
    /// Whether more users exist. To get the next page, pass the last ID as `after=`.
    pub more: bool,
}

/// Signed request body of `POST /api/v1/images/rights`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = RightsRequest)]
pub struct ImageRightsActionRequest {
    /// The encrypted image's complete header, base64-encoded.
    pub header: String,
    /// The operation to perform.
    pub action: ImageRightsAction,
}

/// Response body of `POST /api/v1/images/rights`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = RightsAnswer)]
pub struct ImageRightsActionResponse {
    /// Commit index of the operation.
    pub commit: u64,
    /// The image.
    pub image: ImageId,
    /// The affected user's view counters at the time of the operation. Null for the owner's own views and for
    /// image-wide operations.
    pub right: Option<ViewBalance>,
    /// For a lease, its expiry time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub until: Option<UnixMillis>,
    /// For a view or lease, the image key, encrypted to the user's current key and base64-encoded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
}

/// Signed request body of `POST /api/v1/images/look`. Does not spend a view.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = LookRequest)]
pub struct ImageRightsLookupRequest {
    /// The encrypted image's complete header, base64-encoded.
    pub header: String,
    /// Return audit entries after this sequence number. Owner only.
    #[serde(default)]
    pub after: u64,
}

/// Response body of `POST /api/v1/images/look`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = Look)]
pub struct RightsInfo {
    /// Commit index at which the permissions were read.
    pub commit: u64,
    /// The image.
    pub image: ImageId,
    /// The image's owner.
    pub owner: UserId,
    /// The time at which the permissions expire.
    pub expires: Option<UnixMillis>,
    /// Your view counters. Null for an owner who is not also a recipient.
    pub right: Option<ViewBalance>,
    /// Additional details, returned only to the owner.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owned: Option<OwnerDetails>,
}

/// Image details that are visible only to the owner.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = OwnersLook)]
pub struct OwnerDetails {
    /// The view counters of every recipient.
    #[schema(value_type = BTreeMap<String, ViewBalance>)]
    pub rights: BTreeMap<UserId, ViewBalance>,
    /// The terms stored in the image's wrap.
    pub terms: UnwrappedAccessTerms,
    /// Whether leased views can currently be returned.
    pub leases_returnable: bool,
    /// The audit entries after the requested sequence number.
    pub audit: Vec<ImageAuditEntry>,
    /// Total number of audit entries.
    pub entries: u64,
    /// The latest hash in the audit chain.
    pub link: Link,
}

/// Response body of the signed `GET /api/v1/images`: your images that have a record in the ledger.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = Images)]
pub struct OwnedImageList {
    /// Commit index at which the list was read.
    pub commit: u64,
    /// The images, sorted by ID.
    pub images: Vec<OwnedImage>,
    /// Whether more images exist. To get the next page, pass the last ID as `after=`.
    pub more: bool,
}

/// An image that you own.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct OwnedImage {
    /// The image.
    pub image: ImageId,
    /// The time at which the permissions expire.
    pub expires: Option<UnixMillis>,
    /// The view counters of every recipient.
    #[schema(value_type = BTreeMap<String, ViewBalance>)]
    pub rights: BTreeMap<UserId, ViewBalance>,
    /// Number of entries in the image's audit chain.
    pub entries: u64,
}

/// Signed request body of `POST /api/v1/images/header`. Requests a header for an image that the client encrypts
/// locally, without uploading the image.
///
/// The node generates the nonce, and rejects requests that include one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = HeaderRequest)]
pub struct SealedImageHeaderRequest {
    /// Size of the original, in bytes.
    pub payload_bytes: u64,
    /// Media type of the original.
    pub media_type: String,
    /// File name of the original.
    pub name: String,
    /// Number of views granted to each user. The caller becomes the owner.
    #[schema(value_type = BTreeMap<String, u64>)]
    pub rights: BTreeMap<UserId, u64>,
    /// The time at which the permissions expire.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires: Option<UnixMillis>,
    /// Whether unused leased views can be returned.
    #[serde(default)]
    pub leases_returnable: bool,
    /// The client-generated data key, encrypted to the cluster and base64-encoded.
    pub data_key: String,
}

/// Response body of `POST /api/v1/images/header`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = HeaderAnswer)]
pub struct SealedImageHeaderResponse {
    /// The complete header, base64-encoded.
    pub header: String,
}

/// HTTP routes for users and rights, shared by the client and the server.
pub mod route {
    /// `GET`: a [`ClusterIdentityResponse`](super::ClusterIdentityResponse).
    pub const IDENTITY: &str = "/api/v1/cluster/identity";
    /// `GET` lists [`UserList`](super::UserList) (`after=`, or one by `name=` or `id=`); `POST` takes a
    /// [`RegisterUserRequest`](super::RegisterUserRequest).
    pub const USERS: &str = "/api/v1/users";
    /// `POST`: a [`RotateUserKeysRequest`](super::RotateUserKeysRequest).
    pub const KEYS: &str = "/api/v1/users/keys";
    /// `POST`: an [`InvitationRequest`](super::InvitationRequest).
    pub const INVITATIONS: &str = "/api/v1/users/invitations";
    /// `DELETE`: expels the user.
    pub const USER: &str = "/api/v1/users/{user}";
    /// `GET`: the caller's [`OwnedImageList`](super::OwnedImageList).
    pub const IMAGES: &str = "/api/v1/images";
    /// `POST`: an [`ImageRightsActionRequest`](super::ImageRightsActionRequest).
    pub const RIGHTS: &str = "/api/v1/images/rights";
    /// `POST`: an owner-only [`ImageRightsAction`](super::ImageRightsAction).
    pub const IMAGE_RIGHTS: &str = "/api/v1/images/{image}/rights";
    /// `POST`: an [`ImageRightsLookupRequest`](super::ImageRightsLookupRequest).
    pub const RIGHTS_INFO: &str = "/api/v1/images/look";
    /// `POST`: a [`SealedImageHeaderRequest`](super::SealedImageHeaderRequest).
    pub const HEADER: &str = "/api/v1/images/header";
}

/// Parses per-user view counts such as `bob=3,carol=1`, as used on the command line and in the seal query. Users are
/// given by name or ID.
///
/// # Errors
/// Returns a one-line description of the problem.
pub fn parse_rights(text: &str) -> Result<Vec<(String, u64)>, String> {
    let mut rights: Vec<(String, u64)> = Vec::new();
    for part in text.split([',', ';']).map(str::trim).filter(|part| !part.is_empty()) {
        if rights.len() == MAX_RIGHTS {
            return Err(format!("too many recipients: an image can have at most {MAX_RIGHTS}"));
        }
        let (name, views) = parse_right(part)?;
        if rights.iter().any(|(existing, _)| existing.to_lowercase() == name.to_lowercase()) {
            return Err(format!("\"{}\" is listed twice", name.escape_debug()));
        }
        rights.push((name.to_owned(), views));
    }
    if rights.is_empty() {
        return Err("at least one recipient is required (e.g. bob=3,carol=1)".to_owned());
    }
    Ok(rights)
}

/// Parses one entry such as `bob=3` into the user's name or ID, and the view count.
fn parse_right(part: &str) -> Result<(&str, u64), String> {
    let escaped = part.escape_debug();
    let (name, views) = part
        .split_once('=')
        .ok_or_else(|| format!("\"{escaped}\" is missing a view count (e.g. bob=3 or bob=1000)"))?;
    let name = name.trim();
    let is_user_id = name.parse::<UserId>().is_ok();
    if !is_user_id {
        check_name(name)?;
    }
    let parse_views = integer_parser(1..=MAX_VIEWS);
    let views = parse_views(views).map_err(|_| {
        format!(
            "\"{escaped}\" has an invalid view count (expected 1 to {MAX_VIEWS} views, with users separated by \
             commas, e.g. bob=3,carol=1)"
        )
    })?;
    Ok((name, views))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rights_parse_and_invalid_input_is_rejected() {
        for text in ["bob=3,carol=1", "bob=3, carol=1", "bob=3; carol=1", " bob = 3 ;carol= 1;"] {
            assert_eq!(parse_rights(text).unwrap(), [("bob".to_owned(), 3), ("carol".to_owned(), 1)], "{text}");
        }
        assert!(parse_rights(&format!("{}=1", "0".repeat(64))).is_ok(), "user ID should be accepted");
        let too_many = (0..65).map(|number| format!("user{number}=1")).collect::<Vec<_>>().join(",");
        for invalid in [
            "",
            ",",
            "bob",
            "bob=",
            "bob=0",
            "bob=-1",
            "bob=3 carol=1",
            "bob=1,000",
            "bob=18446744073709551615",
            "b b=1",
            "bob=1,Bob=2",
            "b\u{1b}=1",
            &too_many,
        ] {
            assert!(parse_rights(invalid).is_err(), "{invalid:?}");
        }
    }

    /// A client that seals locally must not be able to choose the wrap's nonce.
    #[test]
    fn header_request_rejects_client_nonce() {
        let body =
            r#"{"payload_bytes":1,"media_type":"image/png","name":"a","rights":{},"data_key":"","image_nonce":"00"}"#;
        let error = serde_json::from_str::<SealedImageHeaderRequest>(body).unwrap_err().to_string();
        assert!(error.contains("unknown field `image_nonce`"), "{error}");
    }
}
