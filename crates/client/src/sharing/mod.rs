//! User operations on images: register, seal, view, grant and lease. Keys are stored locally, and every request is
//! signed.
//!
//! A [`Person`] is a user whose keys are on this machine. Code that has only a [`Signer`], such as the demo's
//! recipients, uses [`lock`], [`ask`] and the methods of [`Cluster`].
//!
//! # Life cycle of a view
//!
//! A view is one opening of a sealed image. All views except the owner's are counted. Leased views are spent without
//! contacting a node. See `image/mod.rs` for the header and the wrap.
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
//! 1. Before spending anything, the client persists the request ID and opens the output file (`keystore/journal.rs`).
//! 2. The client sends the signed header, not the image (`identity/request_signing.rs`).
//! 3. The receiving node verifies the signature against its ledger replica and unseals the wrap, its only trusted
//!    source of information about the image. It rejects a header that is tampered with, forged, sealed under a retired
//!    key or from another cluster, without proposing anything to Raft (`services/rights.rs`).
//! 4. The command contains the image ID (BLAKE3-256 of the header), user, key ID and timestamp. If the ledger has no
//!    record of the image, it also contains the wrap's terms (owner, rights, expiry). The leader accepts commands only
//!    from members, over a dedicated connection (`raft/forward.rs`).
//! 5. The leader only orders commands: it appends this one to the log like any other write.
//! 6. `apply` (`crates/core/src/ledger/images.rs`) first checks that the signature's timestamp is close to the entry's
//!    and that the signing keys are still bob's. It then deduplicates by request ID, and finally checks the right,
//!    expiry and quota. The first authorized command creates the image's record from the wrap's terms. Each applied
//!    command is appended to the image's audit chain, along with its ID.
//! 7. The leader responds with the remaining views and with bob's keys as of this entry, which the receiving node may
//!    not have applied yet.
//! 8. The receiving node seals the image key to those keys (HPKE). If bob has rotated keys by then, only the new keys
//!    can unseal a replayed response.
//! 9. The sealed key is returned to the client, and only bob can unseal it.
//! 10. The client unseals the key and the image, renames the output file, and only then removes the request ID from the
//!     journal (`sharing/view.rs`).

pub mod albums;
pub mod audit;
mod error;
mod inbox;
mod lease;
pub mod output_file;
mod owned_images;
mod preview;
mod registration;
mod seal;
mod sealed_file;
mod share_links;
mod view;

use std::collections::{BTreeMap, BTreeSet};

pub use error::PeopleError;
pub use inbox::{KeptCopy, ReadLetter};
pub use lease::Leased;
pub use preview::{Glimpse, glimpse_begins};
pub use registration::{Newcomer, join, may_register, register};
pub use seal::{Sharing, lock};
pub use sealed_file::SealedFile;
pub use share_links::{LONGEST_NAME, LinkTo, MadeLink, OwnLink, SentCopy};
pub use view::{Opened, Output, Prepared, ViewAnswer, Viewed, ViewedOffline, ask, view_offline};

use image_cloud_base::id::{ClusterId, RequestId, UserId};
use image_cloud_base::protocol::problem::ProblemCode;
use image_cloud_base::protocol::rights::ImageAction;
use image_cloud_base::protocol::sharing::{ClusterIdentity, RightsAnswer};
use image_cloud_base::protocol::user::{User, UserKeys, reader};

use crate::api::{ClientError, Cluster, Signer, fresh_id};
use crate::keystore::{AskPassphrase, Identity, KeyStore};
use audit::ReportedImage;

/// A cluster connection authenticated with a user's local keys.
pub struct Person {
    pub cluster: Cluster,
    /// The cluster's ID, public key and capabilities.
    pub about: ClusterIdentity,
    /// The user's keys.
    pub identity: Identity,
}

impl Person {
    /// Opens a session with the keys of `user`. If `user` is `None`, exactly one user must have local keys for this
    /// cluster.
    pub async fn open(
        cluster: Cluster,
        about: ClusterIdentity,
        store: &KeyStore,
        user: Option<&str>,
        ask: AskPassphrase<'_>,
    ) -> Result<Person, PeopleError> {
        let identity = keys_of(store, about.cluster_id, user, ask)?;
        let mut person = Person { cluster, about, identity };
        // A process may have crashed during a key rotation. Finish the rotation if the cluster has the new keys.
        if person.has_rotated().await? {
            person.identity.finish_rotation()?;
        }
        person.go_back_with_the_cluster().await?;
        Ok(person)
    }

    /// Falls back to replaced keys if the cluster was restored from a backup that predates the current ones.
    async fn go_back_with_the_cluster(&mut self) -> Result<(), PeopleError> {
        if !self.identity.has_replaced() || self.is_known(self.signer()).await? {
            return Ok(());
        }
        for secret in self.identity.replaced().to_vec() {
            let signer = Signer::new(self.about.cluster_id, self.identity.user(), secret.clone());
            if self.is_known(&signer).await? {
                self.identity.go_back_to(secret);
                break;
            }
        }
        Ok(())
    }

    /// Whether the signer's keys are the ones registered for the user.
    async fn is_known(&self, signer: &Signer) -> Result<bool, PeopleError> {
        match self.cluster.user(Some(signer), fresh_id(), &signer.user.to_string()).await {
            Ok(known) => Ok(known.is_some_and(|known| known.keys == signer.keys())),
            Err(error) if error.refusal() == Some(ProblemCode::SignatureRefused) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    pub fn signer(&self) -> &Signer {
        self.identity.signer()
    }

    /// Resolves a name or ID to a user ID. An ID is returned without contacting the cluster.
    ///
    /// # Errors
    /// Returns [`PeopleError::NoSuchUser`] if the name is unknown.
    pub async fn user(&self, name_or_id: &str) -> Result<UserId, PeopleError> {
        if let Ok(user) = name_or_id.parse() {
            return Ok(user);
        }
        let no_such_user = || PeopleError::NoSuchUser { name: name_or_id.to_owned() };
        self.find(name_or_id).await?.map(|user| user.id).ok_or_else(no_such_user)
    }

    /// Like [`user`](Self::user), but also rejects the name of an expelled user.
    ///
    /// # Errors
    /// Returns [`PeopleError::NoReader`] if the user is unknown or expelled.
    pub async fn reader(&self, name_or_id: &str) -> Result<UserId, PeopleError> {
        if let Ok(user) = name_or_id.parse() {
            return Ok(user);
        }
        let found = self.find(name_or_id).await?;
        reader(name_or_id, found).map(|user| user.id).map_err(PeopleError::NoReader)
    }

    /// Fetches a user's record, including the current keys, by name or ID.
    ///
    /// # Errors
    /// Returns [`PeopleError::NoSuchUser`] if the user is unknown.
    pub async fn known(&self, name_or_id: &str) -> Result<User, PeopleError> {
        self.find(name_or_id).await?.ok_or_else(|| PeopleError::NoSuchUser { name: name_or_id.to_owned() })
    }

    async fn find(&self, name_or_id: &str) -> Result<Option<User>, PeopleError> {
        Ok(self.cluster.user(Some(self.signer()), fresh_id(), name_or_id).await?)
    }

    /// Resolves recipients to a map from user ID to view quota.
    ///
    /// # Errors
    /// Returns [`PeopleError::NoReader`] for an invalid recipient and [`PeopleError::NamedTwice`] for a duplicate.
    pub async fn readers(&self, to: &[(String, u64)]) -> Result<BTreeMap<UserId, u64>, PeopleError> {
        let mut readers = BTreeMap::new();
        for (name, views) in to {
            if readers.insert(self.reader(name).await?, *views).is_some() {
                return Err(PeopleError::NamedTwice { name: name.clone() });
            }
        }
        Ok(readers)
    }

    /// Looks up display names for `users`, skipping unknown IDs.
    pub async fn names(&self, users: impl IntoIterator<Item = UserId>) -> Result<Names, PeopleError> {
        let mut names = BTreeMap::new();
        let mut unknown = BTreeSet::new();
        for user in users.into_iter().collect::<BTreeSet<_>>() {
            match self.find(&user.to_string()).await? {
                Some(found) => _ = names.insert(user, found.name),
                None => _ = unknown.insert(user),
            }
        }
        // Share links appear in rights like users do. Expired links are recorded only in the local catalog.
        if !unknown.is_empty() {
            let links = self.identity.pictures()?.into_iter().filter_map(|kept| kept.link);
            let links = links.filter(|(id, _)| unknown.contains(id));
            names.extend(links);
            unknown.retain(|id| !names.contains_key(id));
        }
        if !unknown.is_empty() && self.about.keeps_pictures {
            let links = self.links().await?.into_iter().filter(|link| unknown.contains(&link.id));
            names.extend(links.filter_map(|link| Some((link.id, link.name?))));
        }
        Ok(Names(names))
    }

    /// Applies an action to an image's rights.
    ///
    /// # Errors
    /// See [`Cluster::act`].
    pub async fn act(
        &self,
        file: &SealedFile,
        action: ImageAction,
        id: RequestId,
    ) -> Result<RightsAnswer, ClientError> {
        self.cluster.act(self.signer(), id, &file.request(action)).await
    }

    /// Sets each recipient's remaining views of a sealed image. Idempotent.
    ///
    /// # Errors
    /// See [`act`](Self::act).
    pub async fn allow(&self, file: &SealedFile, readers: &BTreeMap<UserId, u64>) -> Result<(), ClientError> {
        for (user, views) in readers {
            self.act(file, ImageAction::SetQuota { user: *user, left: *views }, fresh_id()).await?;
        }
        Ok(())
    }

    /// Fetches an image's rights and full audit chain.
    ///
    /// # Errors
    /// Returns [`PeopleError::NotTheOwner`] if the user does not own the image.
    pub async fn told(&self, file: &SealedFile) -> Result<ReportedImage, PeopleError> {
        self.cluster.told(self.signer(), file).await?.ok_or(PeopleError::NotTheOwner)
    }

    /// Rotates the user's keys, both in the cluster and locally.
    pub async fn rotate_keys(&mut self) -> Result<UserKeys, PeopleError> {
        let to = self.identity.prepare_rotation()?;
        if let Err(error) = self.cluster.rotate_keys(self.signer(), fresh_id(), to).await {
            // If an earlier attempt succeeded but its response was lost, the retry is rejected because it is signed
            // with the old keys.
            if !self.has_rotated().await? {
                return Err(error.into());
            }
        }
        self.identity.finish_rotation()?;
        Ok(to)
    }

    /// Whether the cluster already has the new keys of a pending rotation.
    async fn has_rotated(&self) -> Result<bool, PeopleError> {
        match self.identity.next_signer() {
            Some(next) => self.is_known(&next).await,
            None => Ok(false),
        }
    }
}

/// Loads the keys of `user` (case-insensitive) for `cluster`. If `user` is `None`, loads the only local user's keys.
///
/// # Errors
/// Fails if the keys are missing, ambiguous or unreadable.
pub fn keys_of(
    store: &KeyStore,
    cluster: ClusterId,
    user: Option<&str>,
    ask: AskPassphrase<'_>,
) -> Result<Identity, PeopleError> {
    let mut names = store.names(cluster)?;
    let name = match user {
        Some(user) => {
            let found = names.into_iter().find(|name| name.to_lowercase() == user.to_lowercase());
            found.ok_or_else(|| PeopleError::NoKeysOf { name: user.to_owned() })?
        }
        None if names.len() > 1 => return Err(PeopleError::KeysOfSeveral { names }),
        None => names.pop().ok_or(PeopleError::NoKeys)?,
    };
    Ok(store.load(cluster, &name, ask)?)
}

/// Display names by user ID.
pub struct Names(BTreeMap<UserId, String>);

impl Names {
    /// Returns the user's name, or the ID if the name is unknown.
    pub fn of(&self, user: UserId) -> String {
        self.0.get(&user).cloned().unwrap_or_else(|| user.to_string())
    }
}
