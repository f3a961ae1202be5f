//! What users do with pictures: register, lock, view, grant, lease. Their keys are on this machine, and all their requests are signed.
//!
//! A [`Person`] is a user with keys here. Code that has only a [`Signer`], such as the demo's readers, uses [`lock`], [`ask`] and the calls
//! of [`Cluster`].
//!
//! # The journey of one view
//!
//! A view is one opening of a sealed picture; all but the owner's are counted. Leased views are spent without asking a node. `image/mod.rs`
//! says what header and wrap are.
//!
//! ```text
//! client (bob)                  node 2 (was asked)                node 1 (leads)            a majority
//!   │ 1 journal the id, open the output                              │                         │
//!   │ 2 header + signature ────────▶│ 3 signature, cluster, wrap     │                         │
//!   │                               │ 4 View{image, terms} ─────────▶│ 5 entry ───────────────▶│
//!   │                               │                                │ 6 apply: keys, clock, right, quota
//!   │                               │ ◀── 7 left, bob's present keys │
//!   │ ◀── 9 key, sealed to bob ──── │ 8 HPKE
//!   │ 10 decrypt here, rename the output, forget the journal
//! ```
//!
//! 1. Before anything is spent, the request id is on bob's disk, and the output file is open (`client/people/keys/journal.rs`).
//! 2. The client sends the header, not the picture, with a signature (`identity/signed.rs`).
//! 3. Any node checks the signature against the users in its copy of the ledger, and opens the wrap. The node believes only the wrap about
//!    the image: it refuses a header that is altered, forged, under a retired key or of another cluster, and proposes nothing to Raft
//!    (`node/rights.rs`).
//! 4. The command names image (BLAKE3-256 of the header), user, key id, time and, unless the ledger has a record of the image, the wrap's
//!    terms (owner, rights, expiry). The leader takes it from members only, on a connection of its own (`raft/forward.rs`).
//! 5. The leader only puts commands in order: this one becomes a log entry like any other write.
//! 6. `apply` (`core/ledger/images.rs`) first checks whether the signature was made at about the time of the entry, and whether its keys
//!    are still bob's. Only then does it check whether the id was answered before, and after that the right, expiry and quota. The first
//!    permitted command creates the image's record from the wrap's terms. Each command that is done becomes a link in the image's audit
//!    chain, which also remembers the id.
//! 7. The leader answers with the number of views left and with bob's keys as of this entry, which the node that was asked may not have
//!    applied yet.
//! 8. The node that was asked seals the key of the picture to these keys (HPKE). So if bob has new keys by then, only they open a repeated
//!    answer.
//! 9. The sealed key goes to the client; nobody else can open it.
//! 10. The client opens the key, decrypts the picture, gives the output its name, and only then takes the request id out of the journal
//!     (`client/people/view.rs`).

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

/// A user at a cluster, with keys on this machine.
pub struct Person {
    pub cluster: Cluster,
    /// What the cluster says about itself.
    pub about: ClusterIdentity,
    /// The user's keys.
    pub identity: Identity,
}

impl Person {
    /// Opens the keys of `user` for this cluster. Without a name, opens the only keys that are here.
    ///
    /// # Errors
    /// [`PeopleError`].
    pub async fn open(
        cluster: Cluster,
        about: ClusterIdentity,
        store: &KeyStore,
        user: Option<&str>,
        ask: AskPassphrase<'_>,
    ) -> Result<Person, PeopleError> {
        let identity = keys_of(store, about.cluster_id, user, ask)?;
        let mut person = Person { cluster, about, identity };
        // A program may have ended in the middle of a key rotation. Then the cluster says whether it has the new keys.
        if person.has_rotated().await? {
            person.identity.finish_rotation()?;
        }
        person.go_back_with_the_cluster().await?;
        Ok(person)
    }

    /// Uses earlier keys of the user if the cluster knows only those, because it was restored from a backup.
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

    /// Whether these are the user's keys for the cluster.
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

    /// Returns the id of a user, given by name or id. An id is returned as it is, without asking the cluster.
    ///
    /// # Errors
    /// [`PeopleError::NoSuchUser`], or no answer.
    pub async fn user(&self, name_or_id: &str) -> Result<UserId, PeopleError> {
        if let Ok(user) = name_or_id.parse() {
            return Ok(user);
        }
        let no_such_user = || PeopleError::NoSuchUser { name: name_or_id.to_owned() };
        self.find(name_or_id).await?.map(|user| user.id).ok_or_else(no_such_user)
    }

    /// Like [`user`](Self::user), for a user who is to get views: refuses the name of an expelled user.
    ///
    /// # Errors
    /// [`PeopleError::NoReader`], or no answer.
    pub async fn reader(&self, name_or_id: &str) -> Result<UserId, PeopleError> {
        if let Ok(user) = name_or_id.parse() {
            return Ok(user);
        }
        let found = self.find(name_or_id).await?;
        reader(name_or_id, found).map(|user| user.id).map_err(PeopleError::NoReader)
    }

    /// Returns a user with the present keys, given by name or id.
    ///
    /// # Errors
    /// [`PeopleError::NoSuchUser`], or no answer.
    pub async fn known(&self, name_or_id: &str) -> Result<User, PeopleError> {
        self.find(name_or_id).await?.ok_or_else(|| PeopleError::NoSuchUser { name: name_or_id.to_owned() })
    }

    async fn find(&self, name_or_id: &str) -> Result<Option<User>, PeopleError> {
        Ok(self.cluster.user(Some(self.signer()), fresh_id(), name_or_id).await?)
    }

    /// Returns the ids of the users who are to get views, and how many each one gets.
    ///
    /// # Errors
    /// [`PeopleError::NoReader`], [`PeopleError::NamedTwice`], or no answer.
    pub async fn readers(&self, to: &[(String, u64)]) -> Result<BTreeMap<UserId, u64>, PeopleError> {
        let mut readers = BTreeMap::new();
        for (name, views) in to {
            if readers.insert(self.reader(name).await?, *views).is_some() {
                return Err(PeopleError::NamedTwice { name: name.clone() });
            }
        }
        Ok(readers)
    }

    /// Looks up the names of these users, as far as the cluster knows them.
    ///
    /// # Errors
    /// No answer.
    pub async fn names(&self, users: impl IntoIterator<Item = UserId>) -> Result<Names, PeopleError> {
        let mut names = BTreeMap::new();
        let mut unknown = BTreeSet::new();
        for user in users.into_iter().collect::<BTreeSet<_>>() {
            match self.find(&user.to_string()).await? {
                Some(found) => _ = names.insert(user, found.name),
                None => _ = unknown.insert(user),
            }
        }
        // Rights name links as they name users. Those that are over are known here only.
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

    /// Performs an action on the rights to a picture.
    ///
    /// # Errors
    /// As [`Cluster::act`].
    pub async fn act(
        &self,
        file: &SealedFile,
        action: ImageAction,
        id: RequestId,
    ) -> Result<RightsAnswer, ClientError> {
        self.cluster.act(self.signer(), id, &file.request(action)).await
    }

    /// Sets how many views of a locked picture these users have left. Repeating this call gives nobody more views.
    ///
    /// # Errors
    /// As [`act`](Self::act).
    pub async fn allow(&self, file: &SealedFile, readers: &BTreeMap<UserId, u64>) -> Result<(), ClientError> {
        for (user, views) in readers {
            self.act(file, ImageAction::SetQuota { user: *user, left: *views }, fresh_id()).await?;
        }
        Ok(())
    }

    /// Returns everything that the cluster reports to the owner of a picture.
    ///
    /// # Errors
    /// [`PeopleError::NotTheOwner`], or no answer.
    pub async fn told(&self, file: &SealedFile) -> Result<ReportedImage, PeopleError> {
        self.cluster.told(self.signer(), file).await?.ok_or(PeopleError::NotTheOwner)
    }

    /// Replaces the user's keys by new ones, at the cluster and on this machine.
    ///
    /// # Errors
    /// The cluster does not take them, or they cannot be stored.
    pub async fn rotate_keys(&mut self) -> Result<UserKeys, PeopleError> {
        let to = self.identity.prepare_rotation()?;
        if let Err(error) = self.cluster.rotate_keys(self.signer(), fresh_id(), to).await {
            // An earlier attempt may have succeeded, and its answer was lost. The retry is then refused, because the old keys that sign it
            // no longer count.
            if !self.has_rotated().await? {
                return Err(error.into());
            }
        }
        self.identity.finish_rotation()?;
        Ok(to)
    }

    /// Whether the cluster already has the new keys of an unfinished rotation.
    async fn has_rotated(&self) -> Result<bool, PeopleError> {
        match self.identity.next_signer() {
            Some(next) => self.is_known(&next).await,
            None => Ok(false),
        }
    }
}

/// Loads the keys of `user` for this cluster; upper and lower case are the same. Without a name, loads the only keys that are here.
///
/// # Errors
/// There are none, or several, or they cannot be read.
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

/// The names of users, to be shown to people.
pub struct Names(BTreeMap<UserId, String>);

impl Names {
    /// The name of a user, or the id if the name is unknown.
    pub fn of(&self, user: UserId) -> String {
        self.0.get(&user).cloned().unwrap_or_else(|| user.to_string())
    }
}
