//! The files behind the core `secret_sync`, whose rules make every member follow a new admin token or a retired key.
//!
//! `token_sync.rs` and `key_sync.rs` exchange the state with the peers. Below
//! `ClusterVersion::SECRET_SYNC`, a store is not *following*: it records nothing, and uses the files as they are.

mod admin_token;
mod cluster_keys;
mod key_sync;
mod records;
#[cfg(test)]
mod tests;
mod token_sync;

pub(crate) use admin_token::AdminTokenStore;
pub(crate) use cluster_keys::{ClusterKeyPaths, ClusterKeyStore, SharedKeys};
pub(crate) use key_sync::KeySync;
pub(crate) use token_sync::TokenSync;
