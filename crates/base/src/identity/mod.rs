//! The keys of users, requests that are signed with them, and data that is sealed to a single reader. No I/O and no clock. Only sealing is
//! random: it draws a fresh key each time.

mod blob_key;
mod hpke;
mod keys;
mod request_signing;
mod share_link_secret;
mod tls;

pub use blob_key::SecondKey;
pub use hpke::{ClusterReader, Released, SealedFor, open, seal};
pub use keys::{SIGNATURE_BYTES, Signature, UserSecret};
pub use request_signing::{Authorization, AuthorizationError, SCHEME, SignedRequest};
pub use share_link_secret::LinkSecret;
