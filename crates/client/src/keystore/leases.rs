//! Local storage for leases: views reserved for offline use. Each image's leases are stored in one file, sealed to the
//! user's keys. This protects against accidents and theft, but not against the user, who can double-spend a view by
//! restoring the file and turning back the clock.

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

/// One user's leases on disk.
pub struct LeaseStore<'a> {
    directory: SecretDirectory,
    identity: &'a Identity,
}

/// An error from using a lease.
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
    /// Another process replaced the keys after they were loaded.
    #[error("the keys of {name} were changed meanwhile: call once more")]
    KeysReplaced { name: String },
    #[error("all leased views of this image are spent: lease more, or view where a node is reached")]
    Spent,
    #[error("{} left of this lease, not {asked}", count(*.left, "view is", "views are"))]
    NotSoMany { left: u64, asked: u64 },
}

/// A set of views reserved for offline use.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    /// The ID of the request that created the lease.
    pub id: RequestId,
    /// The number of views leased.
    pub views: u64,
    /// The number of views remaining.
    pub left: u64,
    /// The expiration time.
    pub until: Date,
    /// The request ID and view count of a pending return.
    pub returning: Option<(RequestId, u64)>,
}

/// The leases of one image.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredLeases {
    /// The image key and the other data released by a view.
    pub released: Released,
    /// The leases, oldest first.
    pub leases: Vec<Lease>,
}

impl<'a> LeaseStore<'a> {
    /// Opens the user's lease store.
    ///
    /// # Errors
    /// Fails if the directory cannot be created or is accessible to other accounts.
    pub fn of(identity: &'a Identity) -> Result<LeaseStore<'a>, SecretsError> {
        Ok(LeaseStore { directory: identity.directory.child("leases")?, identity })
    }

    /// Stores a lease. Does nothing if it is already stored.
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
    pub fn get(&self, image: ImageId) -> Result<Option<StoredLeases>, LeaseError> {
        let _lock = self.directory.lock()?;
        self.read(image)
    }

    /// Calls `use_it` with the key and, if it succeeds, durably spends one leased view. Returns its output and the
    /// number of views remaining.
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

    /// Durably removes views from a lease before they are returned to the cluster. Returns the lease, the request ID
    /// and the view count. A pending return is resumed with its original ID and count.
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

    /// Completes a return. Unless `is_done` is set, the cluster rejected the return and the views are restored to the
    /// lease.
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

    /// Reseals all leases to the user's new key. Returns the store's file lock, which prevents other processes from
    /// writing a lease under the old key.
    pub(super) fn seal_anew(&self, to: &PublicKey) -> Result<File, LeaseError> {
        let lock = self.directory.lock()?;
        for image in self.directory.names()?.iter().filter_map(|name| name.parse().ok()) {
            match self.read(image) {
                Ok(Some(leased)) => self.write_to(image, &leased, to)?,
                Ok(None) => {}
                // An unreadable lease is already unusable and must not block the rotation of compromised keys.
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

    /// Fails if another process has replaced the user's keys.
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

/// Returns the index of the earliest-expiring valid lease that has views left.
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
