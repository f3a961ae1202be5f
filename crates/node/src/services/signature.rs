//! The signer of a request, before and after verification.

use image_cloud_base::identity::AuthorizationHeader;
use image_cloud_protocol::id::{RequestId, UserId};
use image_cloud_protocol::user::SignatureKeyAndTime;

/// An unverified signature from the request headers. The handler that reads the body checks the body hash.
#[derive(Clone, Debug)]
pub(crate) struct UnverifiedSignature {
    pub authorization: AuthorizationHeader,
    pub id: RequestId,
    pub method: String,
    /// The raw path and query.
    pub path: String,
}

/// A user whose signature has been verified.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AuthenticatedUser {
    pub user: UserId,
    /// The signature metadata that is written to the log. When the entry is applied, it is checked against the user's
    /// keys and the entry's timestamp.
    pub signed: SignatureKeyAndTime,
    pub id: RequestId,
}

/// The header of a sealed image, and the user who sent it.
#[derive(Clone, Debug)]
pub(crate) struct SignedImageHeader {
    pub signer: AuthenticatedUser,
    pub header: Vec<u8>,
}
