//! The files behind the core `secret_sync`, whose rules make every member follow a new admin token or a retired key.
//!
//! `blobs/token_sync.rs` and `blobs/key_sync.rs` exchange the state with the peers. Below
//! `ClusterVersion::SECRET_SYNC`, a store is not *following*: it records nothing, and uses the files as they are.

mod admin_token;
mod cluster_keys;
mod records;
#[cfg(test)]
mod tests;

use std::sync::Arc;

pub(crate) use admin_token::AdminTokenStore;
pub(super) use cluster_keys::SharedKeys;
pub(crate) use cluster_keys::{ClusterKeyPaths, ClusterKeyStore};

/// The secrets that members synchronize.
pub(crate) struct SecretStores {
    pub keys: Arc<ClusterKeyStore>,
    pub admin_token: Arc<AdminTokenStore>,
}
