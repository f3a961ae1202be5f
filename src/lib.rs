//! The client library of Image Cloud, a cluster that elects its least-loaded node as coordinator and balances image
//! encryption jobs across its nodes.
//!
//! | Task | Start with |
//! |---|---|
//! | Connect to a cluster | [`Cluster::new`], [`ClientSettings`] |
//! | Encrypt or label an image on the cluster | [`Cluster::run`], [`Job`] |
//! | Read and write keys | [`Cluster::get_key`], [`Cluster::write`] |
//! | Follow elections and node states | [`ClusterObserver`] |
//! | Act as a user | [`UserSession::connect`], or [`register`] for a new one |
//! | Share images with view quotas | [`UserSession::share`] |
//! | [Receive and open images](#receiving) | [`UserSession::inbox`], [`fetch`], [`UserSession::open_image`] |
//! | Edit an album | [`UserSession::edit_album`] |
//! | See what someone can open, and take it away | [`UserSession::open_photos`], [`UserSession::revoke`], [`UserSession::revoke_all`] |
//! | Encrypt and decrypt without a cluster | [`encrypt_image`], [`decrypt_image`] |
//!
//! # Example
//!
//! With a cluster started by `cloud-node up`, run `cargo run --example encrypt -- photo.jpg encrypted.png`:
//!
//! ```no_run
#![doc = include_str!("../examples/encrypt.rs")]
//! ```
//!
//! # Sharing
//!
//! [`UserSession::share`] is the function behind `client share` and the gallery. It validates all recipients first,
//! encrypts on this machine, reuses an image that was shared before, and returns warnings and per-image failures as
//! values:
//!
//! ```no_run
//! use image_cloud::{ImageSource, ShareRequest, UserSession};
//!
//! # async fn share() -> Result<(), Box<dyn std::error::Error>> {
//! let session = UserSession::connect("alice").await?;
//! let mut request = ShareRequest::default();
//! request.to = vec![("bob".to_owned(), 3)];
//! request.links = vec!["Grandma=3".parse()?];
//! let outcome = session.share(&[ImageSource::file("photo.jpg")], &request).await?;
//! for link in &outcome.links {
//!     println!("{}", link.url);
//! }
//! for warning in &outcome.warnings {
//!     eprintln!("warning: {warning}");
//! }
//! for failure in &outcome.failures {
//!     eprintln!("error: {failure}");
//! }
//! # Ok(())
//! # }
//! ```
//!
//! After `client register alice` and `client register bob`, `cargo run --example album -- alice bob trip trip/rain.jpg`
//! shares an album and revokes one of its photos:
//!
//! ```no_run
#![doc = include_str!("../examples/album.rs")]
//! ```
//!
//! # Receiving
//!
//! ```no_run
//! use std::{fs, ops::ControlFlow, path::Path};
//!
//! use image_cloud::{ImageSizeLimits, IncomingOffer, P2pHttpClients, SealedImageFile, UserSession, fetch};
//!
//! # async fn receive() -> Result<(), Box<dyn std::error::Error>> {
//! let session = UserSession::connect("bob").await?;
//! let clients = P2pHttpClients::default();
//! for item in session.inbox().await? {
//!     let Ok(offer) = IncomingOffer::from_inbox_item(&item, session.signer().user) else { continue };
//!     let path = fetch(&session, &clients, &offer, Path::new("."), &|_bytes| ControlFlow::Continue(())).await?;
//!     let file = SealedImageFile::parse(fs::read(&path)?.into(), ImageSizeLimits::default())?;
//!     // This spends a view, or fails if none is left.
//!     let opened = session.open_image(&file).await?;
//!     println!("{} holds {} bytes", path.display(), opened.original.len());
//!     opened.close()?;
//! }
//! # Ok(())
//! # }
//! ```
//!
//! # Stability
//!
//! Later releases keep the items that this documentation shows. Their signatures also mention types without a page
//! here, such as `ClusterIdentityResponse`. You can import those from `image_cloud` too, but their fields and methods
//! may change.

#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

mod signature_types;

#[doc(hidden)]
pub use signature_types::*;

// Cluster access and jobs.
pub use image_cloud_client::api::new_request_id;
pub use image_cloud_client::jobs::PlacementPolicy;
pub use image_cloud_client::{
    ClientCredentials, ClientError, ClientSettings, Cluster, Job, JobError, JobOutput, JobSpec, JobTimes, LinkStatus,
    NodeAddress, NodeRequestError, SimulatedFailureTarget,
};
pub use image_cloud_protocol::id::{NodeId, RequestId};
pub use image_cloud_protocol::job::{ImageLabel, SealedImageEncoding};
pub use image_cloud_protocol::problem_details::{ProblemCode, ProblemDetails};
pub use image_cloud_protocol::user::UnixMillis;

// The key-value store.
pub use image_cloud_client::{KvWatchStream, ReadConsistency, VersionedValue};
pub use image_cloud_protocol::kv::{
    KvAtomicBatch, KvBatchOperation, KvBulkItemResult, KvBulkRequestItem, KvWriteResponse,
};
pub use image_cloud_protocol::ledger::KvOperationResult;

// Monitoring.
pub use image_cloud_client::NodeStatusResult;
pub use image_cloud_client::observe::{ClusterObserver, ClusterOverview, ClusterPollResult};
pub use image_cloud_protocol::id::Term;
pub use image_cloud_protocol::status::{ElectedCoordinator, NodeState, NodeStatus};

// Sharing.
pub use image_cloud_base::config::secrets::{Passphrase, SecretsError};
pub use image_cloud_client::SealedImageFile;
pub use image_cloud_client::keystore::{KeyStore, PassphrasePrompt, ViewLeaseError};
pub use image_cloud_protocol::id::{ImageId, UserId};
pub use image_cloud_sharing::albums::AlbumEdit;
pub use image_cloud_sharing::connect::ConnectError;
pub use image_cloud_sharing::output_file::{OutputDestination, OutputWriteError, OverwritePolicy};
pub use image_cloud_sharing::p2p::{DownloadProgressFn, IncomingOffer, P2pHttpClients, P2pTransferError, fetch};
pub use image_cloud_sharing::photos::{WithheldImage, WithheldReason};
pub use image_cloud_sharing::{
    AlbumRemoval, ClosedPhoto, ClusterStorage, ImageSource, LinkChange, LinkRecipient, OpenPhoto, OpenedImage,
    RegistrationOptions, RevokeOutcome, SentOffer, ShareError, ShareEvent, ShareEventFn, ShareFailure,
    ShareLinkOptions, ShareOptions, ShareOutcome, ShareRequest, ShareWarning, SharedImage, SharedLink, SharingError,
    UserSession, register,
};

// Local image processing.
pub use image_cloud_image::{
    ClusterId, ClusterKey, DataKey, ImageError, ImageFileFormat, ImageNonce, ImageSizeLimits, KeyId, PreviewKind,
    SealKeys, UnsealedImage, decrypt_image, encrypt_image, read_label,
};
