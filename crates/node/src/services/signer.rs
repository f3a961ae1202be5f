//! The signer of a request: as its headers claim, and as a node has verified.

use image_cloud_base::id::{RequestId, UserId};
use image_cloud_base::identity::Authorization;
use image_cloud_base::protocol::user::Signed;

/// The signature in the headers of a request, not verified yet. The handler that reads the body compares its hash.
#[derive(Clone, Debug)]
pub struct Claim {
    pub authorization: Authorization,
    pub id: RequestId,
    pub method: String,
    /// Path and query, as they came.
    pub path: String,
}

/// The user whose signature a node has checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Authenticated {
    pub user: UserId,
    /// The part of the signature that goes into the log. Applying the entry compares it with the keys and the date of that moment.
    pub signed: Signed,
    pub id: RequestId,
}

/// The header of a locked picture, and the user who sent it.
#[derive(Clone, Debug)]
pub struct SignedHeader {
    pub signer: Authenticated,
    pub header: Vec<u8>,
}
