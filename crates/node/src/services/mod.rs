//! The services that HTTP handlers and peers call on a running node, one per subject. [`Node`] bundles them.
//! `health_warnings`, `hold_backoff` and `signature` are their helpers.

pub mod backup;
mod blobs;
mod health_warnings;
pub mod hold_backoff;
mod inbox;
mod invitations;
mod join;
mod ledger;
pub mod members;
mod node_handle;
mod owners;
mod rights;
mod sealed_headers;
mod secrets;
mod share_links;
mod signature;
mod users;

pub(crate) use blobs::{
    BlobCounters, BlobDirectoryContents, BlobDiskGuard, BlobDownload, BlobLimits, BlobReport, BlobService, BlobStore,
    BlobWriter, Bucket, blob_search_path, claim_blob_directory, store_problem,
};
pub(crate) use health_warnings::{SLOW_DISK_WARNING, health_warnings, slow_disk_warning};
pub(crate) use inbox::InboxService;
pub(crate) use invitations::InvitationService;
pub(crate) use join::JoinService;
pub(crate) use ledger::{KvQuery, KvQueryResult, LedgerService, LedgerSettings};
pub(crate) use members::MembershipService;
pub use node_handle::ReadinessKind;
pub(crate) use node_handle::{Node, RequestLimits, ShareLinkBaseUrl, new_request_id};
pub(crate) use owners::OwnerService;
pub(crate) use rights::RightsService;
pub(crate) use sealed_headers::HeaderService;
pub(crate) use secrets::{AdminTokenStore, ClusterKeyPaths, ClusterKeyStore, KeySync, SharedKeys, TokenSync};
pub(crate) use share_links::ShareLinkService;
pub(crate) use signature::{AuthenticatedUser, SignedImageHeader, UnverifiedSignature};
pub(crate) use users::{UserFilter, UserService};
