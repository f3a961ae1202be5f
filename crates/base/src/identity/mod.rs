//! User keys, request signing, and public-key encryption to a single recipient.
//!
//! This module performs no I/O and reads no clock. Only public-key encryption ([`seal`]) uses randomness, to generate
//! an ephemeral key per message.

mod blob_key;
mod hpke;
mod request_signing;
mod share_link_secret;
mod tls_signing_key;
mod user_keys;

pub use blob_key::BlobKey;
pub use hpke::{ClusterKeyPair, HpkeBinding, ViewKey, is_valid_recipient, open, seal};
pub use request_signing::{AUTH_SCHEME, AuthorizationHeader, AuthorizationHeaderError, SignedRequestFields};
pub use share_link_secret::ShareLinkSecret;
pub use tls_signing_key::to_spki;
pub use user_keys::{Signature, UserPrivateKeys, verify};
