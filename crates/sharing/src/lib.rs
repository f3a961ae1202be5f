//! User operations on images: register, seal, view, grant and lease. Keys are stored locally, and every request is
//! signed.
//!
//! A [`UserSession`] is a user whose keys are on this machine. Code that has only a [`UserRequestSigner`], such as the
//! demo's recipients, uses [`seal_on_node`], [`request_view`] and the methods of [`Cluster`].
//!
//! # Life cycle of a view
//!
//! A view is one opening of a sealed image. All views except the owner's are counted. Leased views are spent without
//! contacting a node. A sealed (encrypted) image starts with a header. The header's *wrap* holds the image key and the
//! initial rights, encrypted with the cluster's key (`crates/image/src/lib.rs`). The *ledger* is the cluster's
//! replicated state.
//!
//! ```text
//! client (bob)                  node 2 (receiver)                 node 1 (leader)           quorum
//!   │ 1 journal the ID, open the output                              │                         │
//!   │ 2 header + signature ────────▶│ 3 signature, cluster, wrap     │                         │
//!   │                               │ 4 View{image, terms} ─────────▶│ 5 entry ───────────────▶│
//!   │                               │                                │ 6 apply: keys, clock, right, quota
//!   │                               │ ◀── 7 left, bob's current keys │
//!   │ ◀── 9 key, sealed to bob ──── │ 8 HPKE
//!   │ 10 unseal locally, rename the output, clear the journal entry
//! ```
//!
//! 1. Before spending anything, the client persists the request ID and opens the output file (`keystore/request_journal.rs`).
//! 2. The client sends the signed header, not the image (`identity/request_signing.rs`).
//! 3. The receiving node verifies the signature against its ledger replica and unseals the wrap, its only trusted
//!    source of information about the image. It rejects a header that is tampered with, forged, sealed under a retired
//!    key or from another cluster, without proposing anything to Raft (`services/rights.rs`).
//! 4. The command contains the image ID (BLAKE3-256 of the header), user, key ID and timestamp. If the ledger has no
//!    record of the image, it also contains the wrap's terms (owner, rights, expiry). The leader accepts commands only
//!    from members, over a dedicated connection (`raft/forward_to_leader.rs`).
//! 5. The leader only orders commands: it appends this one to the log like any other write.
//! 6. `apply` (`crates/core/src/ledger/image_rights.rs`) first checks that the signature's timestamp is close to the entry's
//!    and that the signing keys are still bob's. It then deduplicates by request ID, and finally checks the right,
//!    expiry and quota. The first authorized command creates the image's record from the wrap's terms. Each applied
//!    command is appended to the image's audit chain, along with its ID.
//! 7. The leader responds with the remaining views and with bob's keys as of this entry, which the receiving node may
//!    not have applied yet.
//! 8. The receiving node seals the image key to those keys (HPKE). If bob has rotated keys by then, only the new keys
//!    can unseal a replayed response.
//! 9. The sealed key is returned to the client, and only bob can unseal it.
//! 10. The client unseals the key and the image, renames the output file, and only then removes the request ID from the
//!     journal (`view.rs`).

#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

mod access;
pub mod album_record;
mod album_store;
pub mod albums;
mod allowance;
pub mod audit;
pub mod batch;
pub mod closed_links;
pub mod connect;
mod error;
mod file_set;
pub mod give_back;
mod heif_converter;
mod inbox;
mod lease;
pub mod limits;
mod link_editor;
mod link_image;
mod link_manifest;
pub mod names;
pub mod open_images;
pub mod output_file;
mod owned_images;
pub mod p2p;
mod permissions;
mod photo_decoder;
pub mod photos;
mod preview;
mod registration;
mod remove_grantee;
mod seal;
pub mod seal_batch;
mod share;
mod share_links;
mod view;
pub mod view_batch;
mod view_output;

use std::collections::{BTreeMap, BTreeSet};
use std::panic::resume_unwind;
use std::time::Duration;

pub use access::{ClosedPhoto, OpenPhoto, RevokeOutcome};
pub use album_record::{Album, AlbumLink};
pub use album_store::AlbumStore;
pub use error::SharingError;
pub use inbox::{DecryptedInboxItem, UploadedBlob};
pub use lease::{LeaseBatch, ReturnBatch, ViewLeaseReceipt};
pub use link_editor::{CommittedShareLink, ShareLinkEditor, ShareLinkLimits};
pub use link_image::{LinkImageWarning, ShareLinkImageCopy};
pub(crate) use preview::metadata_offset;
pub use preview::{PreviewCache, PreviewMetadata};
pub use registration::{RegistrationOptions, check_registration, join, register};
pub use remove_grantee::RemovedGrantee;
pub use seal::{ShareOptions, seal_on_node};
pub use share::{
    AlbumRemoval, ClusterStorage, ImageSource, LinkChange, LinkRecipient, SentOffer, ShareError, ShareEvent,
    ShareEventFn, ShareFailure, ShareOutcome, ShareRequest, ShareWarning, SharedImage, SharedLink, parse_display_name,
};
pub(crate) use share_links::MAX_NAME_CHARS;
pub use share_links::{CreatedShareLink, DecryptedShareLink, ShareLinkOptions};
pub use view::{ImageViewOutcome, OpenedImage, SavedImageView, request_view};
pub use view_output::{PreparedImageView, ViewOutputTarget, save_cover};

use image_cloud_base::task::spawn_blocking;
use image_cloud_client::api::{ClientError, Cluster, UserRequestSigner, new_request_id};
use image_cloud_client::keystore::{KeyStore, PassphrasePrompt, UserIdentity};
use image_cloud_client::{ImageAuditReport, SealedImageFile};
use image_cloud_protocol::id::{ClusterId, UserId};
use image_cloud_protocol::problem_details::ProblemCode;
use image_cloud_protocol::rights::ImageRightsAction;
use image_cloud_protocol::sharing_api::ClusterIdentityResponse;
use image_cloud_protocol::user::{UnixMillis, User, UserPublicKeys, resolve_recipient};

/// A cluster connection authenticated with a user's local keys. Get one with [`connect`](Self::connect).
///
/// The futures that connect, share, edit, list and revoke are not `Send`. Await them directly, or pass them to
/// `tokio::task::spawn_local`.
pub struct UserSession {
    pub cluster: Cluster,
    /// The cluster's ID, public key and capabilities.
    pub about: ClusterIdentityResponse,
    /// The user's keys.
    pub identity: UserIdentity,
}

impl UserSession {
    /// Opens a session with the keys of `user`. If `user` is `None`, exactly one user must have local keys for this
    /// cluster.
    pub async fn open(
        cluster: Cluster,
        cluster_identity: ClusterIdentityResponse,
        store: &KeyStore,
        user: Option<&str>,
        prompt: PassphrasePrompt<'_>,
    ) -> Result<UserSession, SharingError> {
        let identity = load_identity(store, cluster_identity.cluster_id, user, prompt)?;
        let mut session = UserSession { cluster, about: cluster_identity, identity };
        // A process may have crashed during a key rotation. Finish the rotation if the cluster has the new keys.
        if session.cluster_has_new_keys().await? {
            session.identity.finish_rotation()?;
        }
        session.revert_keys_if_restored().await?;
        Ok(session)
    }

    /// Switches back to the user's older keys if the cluster was restored from a backup that predates a key rotation.
    async fn revert_keys_if_restored(&mut self) -> Result<(), SharingError> {
        let has_older_keys = self.identity.has_replaced();
        if !has_older_keys {
            return Ok(());
        }
        let are_current_keys_registered = self.is_registered_key(self.signer()).await?;
        if are_current_keys_registered {
            return Ok(());
        }
        for older_keys in self.identity.replaced().to_vec() {
            let signer = UserRequestSigner::new(self.about.cluster_id, self.identity.user(), older_keys.clone());
            if self.is_registered_key(&signer).await? {
                self.identity.revert_to(older_keys);
                break;
            }
        }
        Ok(())
    }

    /// Whether the signer's keys are the ones registered for the user.
    async fn is_registered_key(&self, signer: &UserRequestSigner) -> Result<bool, SharingError> {
        match self.cluster.user(Some(signer), new_request_id(), &signer.user.to_string()).await {
            Ok(user) => Ok(user.is_some_and(|user| user.keys == signer.keys())),
            Err(error) if error.problem_code() == Some(ProblemCode::SignatureRefused) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    pub fn signer(&self) -> &UserRequestSigner {
        self.identity.signer()
    }

    #[doc(hidden)]
    pub fn album_store(&self) -> AlbumStore<'_> {
        AlbumStore(&self.identity)
    }

    #[doc(hidden)]
    pub fn previews(&self) -> PreviewCache<'_> {
        PreviewCache(&self.identity)
    }

    /// Resolves a name or ID to a user ID. An ID is returned without contacting the cluster.
    ///
    /// # Errors
    /// Returns [`SharingError::NoSuchUser`] if the name is unknown.
    pub async fn resolve_user(&self, name_or_id: &str) -> Result<UserId, SharingError> {
        if let Ok(user) = name_or_id.parse() {
            return Ok(user);
        }
        let user = self.get_user(name_or_id).await?;
        Ok(user.id)
    }

    /// Like [`resolve_user`](Self::resolve_user), but also rejects the name of an expelled user.
    ///
    /// # Errors
    /// Returns [`SharingError::NoReader`] if the user is unknown or expelled.
    pub async fn resolve_recipient(&self, name_or_id: &str) -> Result<UserId, SharingError> {
        if let Ok(user) = name_or_id.parse() {
            return Ok(user);
        }
        let record = self.find_user(name_or_id).await?;
        resolve_recipient(name_or_id, record).map(|user| user.id).map_err(SharingError::NoReader)
    }

    /// Fetches a user's record, including the current keys, by name or ID.
    ///
    /// # Errors
    /// Returns [`SharingError::NoSuchUser`] if the user is unknown.
    pub async fn get_user(&self, name_or_id: &str) -> Result<User, SharingError> {
        self.find_user(name_or_id).await?.ok_or_else(|| SharingError::NoSuchUser { name: name_or_id.to_owned() })
    }

    async fn find_user(&self, name_or_id: &str) -> Result<Option<User>, SharingError> {
        Ok(self.cluster.user(Some(self.signer()), new_request_id(), name_or_id).await?)
    }

    /// Resolves recipients to a map from user ID to view quota.
    ///
    /// # Errors
    /// Returns [`SharingError::NoReader`] for an invalid recipient and [`SharingError::NamedTwice`] for a duplicate.
    pub async fn resolve_recipients(&self, quotas: &[(String, u64)]) -> Result<BTreeMap<UserId, u64>, SharingError> {
        let mut recipients = BTreeMap::new();
        for (name, views) in quotas {
            let user = self.resolve_recipient(name).await?;
            if recipients.contains_key(&user) {
                return Err(SharingError::NamedTwice { name: name.clone() });
            }
            recipients.insert(user, *views);
        }
        Ok(recipients)
    }

    /// Looks up display names for `users`, skipping unknown IDs.
    pub async fn names(&self, users: impl IntoIterator<Item = UserId>) -> Result<UserNames, SharingError> {
        let mut names = BTreeMap::new();
        let mut unknown = BTreeSet::new();
        let distinct_users: BTreeSet<UserId> = users.into_iter().collect();
        for user in distinct_users {
            if let Some(record) = self.find_user(&user.to_string()).await? {
                names.insert(user, record.name);
            } else {
                unknown.insert(user);
            }
        }

        // A share link holds views like a user and has a user ID, so the remaining IDs may belong to links. Look in the
        // catalog (the local list of the user's images) first, because it also has expired links. Then ask the cluster.
        if !unknown.is_empty() {
            for entry in self.identity.readable_catalog_entries().readable {
                if let Some((id, name)) = entry.link
                    && unknown.contains(&id)
                {
                    names.insert(id, name);
                }
            }
            unknown.retain(|id| !names.contains_key(id));
        }
        if !unknown.is_empty() {
            for link in self.share_links_if_supported().await? {
                if unknown.contains(&link.id)
                    && let Some(name) = link.name
                {
                    names.insert(link.id, name);
                }
            }
        }
        Ok(UserNames(names))
    }

    /// Sets each recipient's remaining views of a sealed image. Idempotent.
    ///
    /// # Errors
    /// See [`act`](Self::act).
    pub async fn set_quotas(
        &self,
        file: &SealedImageFile,
        recipients: &BTreeMap<UserId, u64>,
    ) -> Result<(), ClientError> {
        for (user, views) in recipients {
            self.act(file, ImageRightsAction::SetQuota { user: *user, left: *views }, new_request_id()).await?;
        }
        Ok(())
    }

    /// Fetches an image's rights and full audit chain.
    ///
    /// # Errors
    /// Returns [`SharingError::NotTheOwner`] if the user does not own the image.
    pub async fn audit_report(&self, file: &SealedImageFile) -> Result<ImageAuditReport, SharingError> {
        self.cluster.audit_report(self.signer(), file).await?.ok_or(SharingError::NotTheOwner)
    }

    /// Rotates the user's keys, both in the cluster and locally.
    pub async fn rotate_keys(&mut self) -> Result<UserPublicKeys, SharingError> {
        let new_keys = self.identity.prepare_rotation()?;
        if let Err(error) = self.cluster.rotate_keys(self.signer(), new_request_id(), new_keys).await {
            // If an earlier attempt succeeded but its response was lost, the retry is rejected because it is signed
            // with the old keys. The error therefore counts only if the cluster lacks the new keys.
            match self.cluster_has_new_keys().await {
                Ok(true) => {}
                Err(SharingError::Call(cause)) if error.problem_code() == Some(ProblemCode::SignatureRefused) => {
                    return Err(cause.into_outcome_unknown("check `client whoami`").into());
                }
                // The lookup's error would not say whether the rotation may have been applied.
                Ok(false) | Err(_) => return Err(error.into()),
            }
        }
        self.identity.finish_rotation()?;
        Ok(new_keys)
    }

    /// Whether the cluster already has the new keys of a pending rotation.
    async fn cluster_has_new_keys(&self) -> Result<bool, SharingError> {
        match self.identity.next_signer() {
            Some(next) => self.is_registered_key(&next).await,
            None => Ok(false),
        }
    }
}

/// Runs file I/O or image processing on another thread, so that it overlaps with other images and with uploads.
async fn blocking<R: Send + 'static>(work: impl FnOnce() -> R + Send + 'static) -> R {
    spawn_blocking(work).await.unwrap_or_else(|error| resume_unwind(error.into_panic()))
}

/// Returns the time that is `delay` after `start`.
pub fn time_after(start: UnixMillis, delay: Duration) -> UnixMillis {
    UnixMillis(start.0.saturating_add(u64::try_from(delay.as_millis()).unwrap_or(u64::MAX)))
}

/// Loads the keys of `user` (case-insensitive) for `cluster`. If `user` is `None`, loads the only local user's keys.
///
/// # Errors
/// Fails if the keys are missing, ambiguous or unreadable.
pub fn load_identity(
    store: &KeyStore,
    cluster: ClusterId,
    user: Option<&str>,
    prompt: PassphrasePrompt<'_>,
) -> Result<UserIdentity, SharingError> {
    let mut names = store.names(cluster)?;
    let name = match user {
        Some(user) => {
            let matching = names.into_iter().find(|name| name.to_lowercase() == user.to_lowercase());
            matching.ok_or_else(|| SharingError::NoKeysOf { name: user.to_owned() })?
        }
        None if names.len() > 1 => return Err(SharingError::KeysOfSeveral { names }),
        None => names.pop().ok_or(SharingError::NoKeys)?,
    };
    Ok(store.load(cluster, &name, prompt)?)
}

/// Display names by user ID.
pub struct UserNames(BTreeMap<UserId, String>);

impl UserNames {
    pub fn get(&self, user: UserId) -> Option<&str> {
        self.0.get(&user).map(String::as_str)
    }

    /// Returns the user's name, or the ID if the name is unknown.
    pub fn display_name(&self, user: UserId) -> String {
        self.0.get(&user).cloned().unwrap_or_else(|| user.to_string())
    }
}
