//! Leased views: paid in advance, to be spent where no node can be reached. The leases of each image are in one file, encrypted to the
//! user's own keys. This stops accidents and thieves, but not the user: with a copy of the file and the clock turned back, a view can be
//! spent twice.

use std::fs::File;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use image_cloud_base::config::secrets::{SecretDirectory, SecretsError, read_secret};
use image_cloud_base::id::{ImageId, RequestId};
use image_cloud_base::identity::{Released, SealedFor, UserSecret, open, seal};
use image_cloud_base::protocol::codec;
use image_cloud_base::protocol::user::{Date, PublicKey};
use image_cloud_base::time::local_date;
use image_cloud_base::units::format::count;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::Identity;

/// The leases of one user.
pub struct LeaseStore<'a> {
    directory: SecretDirectory,
    identity: &'a Identity,
}

/// Why a lease cannot be used.
#[derive(Debug, Error)]
pub enum LeaseError {
    #[error(transparent)]
    Store(#[from] SecretsError),
    #[error(
        "the lease of image {image} was altered, or is not for these keys: lease anew, or view where a node is reached"
    )]
    Unreadable { image: ImageId },
    #[error("no views of this image are leased here: `client lease IMAGE --views 2 --for 24h` pays some in advance")]
    None,
    #[error("the lease ended at {}: lease anew, or view where a node is reached", local_date(.until.0))]
    Expired { until: Date },
    /// Another program has replaced the keys that this one has loaded.
    #[error("the keys of {name} were changed meanwhile: call once more")]
    KeysReplaced { name: String },
    #[error("all leased views of this image are spent: lease more, or view where a node is reached")]
    Spent,
    #[error("{} left of this lease, not {asked}", count(*.left, "view is", "views are"))]
    NotSoMany { left: u64, asked: u64 },
}

/// One lease.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    /// The id of the request that made the lease.
    pub id: RequestId,
    /// How many views were leased.
    pub views: u64,
    /// How many are left.
    pub left: u64,
    /// Until when the lease may be used.
    pub until: Date,
    /// An unfinished return: the id of its request, and the number of views.
    pub returning: Option<(RequestId, u64)>,
}

/// The leases of one image.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredLeases {
    /// The key that opens the image, and what else a view releases.
    pub released: Released,
    /// The leases, oldest first.
    pub leases: Vec<Lease>,
}

impl<'a> LeaseStore<'a> {
    /// Opens the leases of this user.
    ///
    /// # Errors
    /// The directory cannot be created, or other accounts have access to it.
    pub fn of(identity: &'a Identity) -> Result<LeaseStore<'a>, SecretsError> {
        Ok(LeaseStore { directory: identity.directory.child("leases")?, identity })
    }

    /// Stores a lease. If it is stored already, it stays as it is.
    ///
    /// # Errors
    /// [`LeaseError`].
    pub fn add(&self, image: ImageId, released: Released, lease: Lease) -> Result<(), LeaseError> {
        let _lock = self.directory.lock()?;
        let mut leased = self.read(image)?.unwrap_or(StoredLeases { released, leases: Vec::new() });
        if leased.leases.iter().any(|known| known.id == lease.id) {
            return Ok(());
        }
        leased.leases.push(lease);
        self.write(image, &leased)
    }

    /// Returns the leases of an image.
    ///
    /// # Errors
    /// [`LeaseError`].
    pub fn get(&self, image: ImageId) -> Result<Option<StoredLeases>, LeaseError> {
        let _lock = self.directory.lock()?;
        self.read(image)
    }

    /// Calls `use_it` with the key, and spends a leased view if that succeeds. The view is spent on disk when this returns. Also returns
    /// how many views are left.
    ///
    /// # Errors
    /// [`LeaseError`], or the error of `use_it`.
    pub fn spend<T, E: From<LeaseError>>(
        &self,
        image: ImageId,
        now: Date,
        use_it: impl FnOnce(&Released) -> Result<T, E>,
    ) -> Result<(T, u64), E> {
        let _lock = self.directory.lock().map_err(LeaseError::Store)?;
        self.check_keys()?;
        let mut leased = self.read(image)?.ok_or(LeaseError::None)?;
        let index = lease_to_spend(&leased.leases, now)?;
        let used = use_it(&leased.released)?;
        leased.leases[index].left -= 1;
        self.write(image, &leased)?;
        let is_valid = |lease: &&Lease| lease.until > now;
        Ok((used, leased.leases.iter().filter(is_valid).map(|lease| lease.left).sum()))
    }

    /// Takes views out of a lease durably, in order to return them to the cluster. Returns the lease, the id for the request, and the
    /// number of views. An unfinished return continues with its own id and number.
    ///
    /// # Errors
    /// [`LeaseError`].
    pub fn begin_return(
        &self,
        image: ImageId,
        views: u64,
        now: Date,
        fresh: RequestId,
    ) -> Result<(Lease, RequestId, u64), LeaseError> {
        let _lock = self.directory.lock()?;
        let mut leased = self.read(image)?.ok_or(LeaseError::None)?;
        if let Some(lease) = leased.leases.iter().find(|lease| lease.returning.is_some())
            && let Some((id, views)) = lease.returning
        {
            return Ok((lease.clone(), id, views));
        }
        let index = lease_to_spend(&leased.leases, now)?;
        let lease = &mut leased.leases[index];
        if views == 0 || views > lease.left {
            return Err(LeaseError::NotSoMany { left: lease.left, asked: views });
        }
        lease.left -= views;
        lease.returning = Some((fresh, views));
        let lease = lease.clone();
        self.write(image, &leased)?;
        Ok((lease, fresh, views))
    }

    /// Ends a return. If `is_done`, the cluster has the views. Otherwise it has refused them, and they are put back into the lease.
    ///
    /// # Errors
    /// [`LeaseError`].
    pub fn end_return(&self, image: ImageId, request: RequestId, is_done: bool) -> Result<(), LeaseError> {
        let _lock = self.directory.lock()?;
        let Some(mut leased) = self.read(image)? else { return Ok(()) };
        for lease in &mut leased.leases {
            if let Some((_, views)) = lease.returning.take_if(|(id, _)| *id == request)
                && !is_done
            {
                lease.left += views;
            }
        }
        self.write(image, &leased)
    }

    /// Encrypts all leases to another key of the same user. Returns the lock of the store: until it is dropped, no program can write a
    /// lease for the old key.
    pub(super) fn seal_anew(&self, to: &PublicKey) -> Result<File, LeaseError> {
        let lock = self.directory.lock()?;
        for image in self.directory.names()?.iter().filter_map(|name| name.parse().ok()) {
            match self.read(image) {
                Ok(Some(leased)) => self.write_to(image, &leased, to)?,
                Ok(None) => {}
                // An unreadable lease is useless already, and must not stop a user whose keys are in danger.
                Err(error @ LeaseError::Unreadable { .. }) => log::warn!("{error}"),
                Err(error) => return Err(error),
            }
        }
        Ok(lock)
    }

    fn purpose(&self, image: ImageId) -> SealedFor {
        let signer = self.identity.signer();
        SealedFor::Lease { cluster: signer.cluster, image, user: signer.user }
    }

    fn read(&self, image: ImageId) -> Result<Option<StoredLeases>, LeaseError> {
        let name = image.to_string();
        if !self.directory.has(&name) {
            return Ok(None);
        }
        let text = read_secret(&self.directory.path(&name))?;
        let sealed = BASE64_STANDARD.decode(text.trim()).ok();
        let open = |secret: &UserSecret| open(sealed.as_deref()?, secret, &self.purpose(image));
        let plain = self.identity.secrets().find_map(open).map(zeroize::Zeroizing::new);
        let leased = plain.and_then(|plain| codec::decode(&plain).ok());
        leased.map(Some).ok_or(LeaseError::Unreadable { image })
    }

    /// Fails if another program has replaced the user's keys.
    fn check_keys(&self) -> Result<(), LeaseError> {
        if self.identity.is_present()? {
            return Ok(());
        }
        Err(LeaseError::KeysReplaced { name: self.identity.name().to_owned() })
    }

    fn write(&self, image: ImageId, leased: &StoredLeases) -> Result<(), LeaseError> {
        self.check_keys()?;
        self.write_to(image, leased, &self.identity.signer().keys().agreement)
    }

    fn write_to(&self, image: ImageId, leased: &StoredLeases, to: &PublicKey) -> Result<(), LeaseError> {
        let unreadable = || LeaseError::Unreadable { image };
        let plain = zeroize::Zeroizing::new(codec::encode(leased).map_err(|_| unreadable())?);
        let sealed = seal(&plain, to, &self.purpose(image)).ok_or_else(unreadable)?;
        Ok(self.directory.write(&image.to_string(), &BASE64_STANDARD.encode(sealed))?)
    }
}

/// Returns the index of the lease to spend from: of the valid leases with views left, the one that ends first.
fn lease_to_spend(leases: &[Lease], now: Date) -> Result<usize, LeaseError> {
    let with_views = || leases.iter().enumerate().filter(|(_, lease)| lease.left > 0);
    let valid = with_views().filter(|(_, lease)| lease.until > now).min_by_key(|(_, lease)| lease.until);
    if let Some((index, _)) = valid {
        return Ok(index);
    }
    match with_views().map(|(_, lease)| lease.until).max() {
        Some(until) => Err(LeaseError::Expired { until }),
        None => Err(LeaseError::Spent),
    }
}
