//! The services that HTTP handlers and peers call on a running node. [`Node`] bundles them.

pub mod backup;
mod blobs;
mod health_warnings;
pub mod hold_backoff;
mod inbox;
mod join;
mod ledger;
pub mod members;
mod node_handle;
mod owners;
mod rights;
mod secrets;
mod share_links;
mod signature;
mod users;

pub(crate) use blobs::{BlobCounters, BlobDiskGuard, BlobDownload, BlobReport};
pub(crate) use blobs::{BlobDirectoryContents, Bucket, blob_search_path, claim_blob_directory};
pub(crate) use blobs::{BlobService, BlobStore, BlobWriter, store_problem};
pub(crate) use health_warnings::health_warnings;
pub(crate) use health_warnings::{SLOW_DISK_WARNING, slow_disk_warning};
pub(crate) use ledger::{HELD_REQUEST_PERMITS, KvQuery, KvQueryResult, LedgerService};
pub(crate) use members::MembershipService;
pub use node_handle::ReadinessKind;
pub(crate) use node_handle::{Node, RequestLimits, ShareLinkBaseUrl};
pub(crate) use rights::RightsService;
pub(crate) use secrets::{AdminTokenStore, ClusterKeyPaths, ClusterKeyStore, SecretStores};
pub(crate) use signature::{AuthenticatedUser, SignedImageHeader, UnverifiedSignature};
pub(crate) use users::UserFilter;
