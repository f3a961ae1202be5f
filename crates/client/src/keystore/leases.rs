//! Local storage for leases: views reserved for offline use. Each image's leases are stored in one file, sealed
//! (encrypted) to the user's keys. This protects against accidents and theft, but not against the user, who can
//! double-spend a view by restoring the file and turning back the clock.

use std::fs::File;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use image_cloud_base::config::secrets::{SecretDirectory, SecretsError, read_secret};
use image_cloud_base::identity::{HpkeBinding, UserPrivateKeys, ViewKey, open, seal};
use image_cloud_base::time::format_local;
use image_cloud_protocol::codec;
use image_cloud_protocol::id::{ImageId, RequestId};
use image_cloud_protocol::units::format::pluralize;
use image_cloud_protocol::user::{PublicKey, UnixMillis};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::UserIdentity;

/// One user's leases on disk.
pub struct ViewLeaseStore<'a> {
    directory: SecretDirectory,
    identity: &'a UserIdentity,
}

/// An error from using a lease.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum ViewLeaseError {
    #[error(transparent)]
    Store(#[from] SecretsError),
    #[error(
        "the lease for image {image} is corrupt or belongs to different keys; hint: view the image online, or move \
         leases/{image} out of the user's key directory (giving up its unused views) and create a new lease"
    )]
    Unreadable { image: ImageId },
    #[error(
        "no leased views found for this image; hint: run `client lease IMAGE --views 2 --for 24h` to reserve views"
    )]
    None,
    #[error("the lease expired at {}; hint: create a new lease, or view the image online", format_local(.until.0))]
    Expired { until: UnixMillis },
    /// Another process replaced the keys after they were loaded.
    #[error("the keys for {name} were changed by another process; hint: run the command again")]
    KeysReplaced { name: String },
    #[error("no leased views are left for this image; hint: lease more views, or view the image online")]
    Spent,
    #[error("only {} left in this lease ({asked} requested)", pluralize(*.left, "view is", "views are"))]
    NotSoMany { left: u64, asked: u64 },
}

/// A set of views reserved for offline use.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OfflineViewLease {
    /// The ID of the request that created the lease.
    pub id: RequestId,
    /// The number of views leased.
    pub views: u64,
    /// The number of views remaining.
    pub left: u64,
    /// The expiration time.
    pub until: UnixMillis,
    /// The request ID and view count of a pending return, which gives unused views back to the cluster.
    pub returning: Option<(RequestId, u64)>,
}

/// The leases of one image.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredViewLeases {
    /// What the cluster releases for a view: the image key and the other data needed to open the image.
    pub released: ViewKey,
    /// The leases, oldest first.
    pub leases: Vec<OfflineViewLease>,
}

impl StoredViewLeases {
    fn views_left(&self, now: UnixMillis) -> u64 {
        self.leases.iter().filter(|lease| lease.until > now).map(|lease| lease.left).sum()
    }
}

impl<'a> ViewLeaseStore<'a> {
    /// Opens the user's lease store.
    ///
    /// # Errors
    /// Fails if the directory cannot be created or is accessible to other accounts.
    pub fn open(identity: &'a UserIdentity) -> Result<ViewLeaseStore<'a>, SecretsError> {
        Ok(ViewLeaseStore { directory: identity.directory.child("leases")?, identity })
    }

    /// Stores a lease. Does nothing if it is already stored.
    pub fn add(&self, image: ImageId, view_key: ViewKey, lease: OfflineViewLease) -> Result<(), ViewLeaseError> {
        let _lock = self.directory.lock()?;
        let mut stored = self.read(image)?.unwrap_or(StoredViewLeases { released: view_key, leases: Vec::new() });
        if stored.leases.iter().any(|existing| existing.id == lease.id) {
            return Ok(());
        }
        stored.leases.push(lease);
        self.write(image, &stored)
    }

    /// Returns the leases of an image.
    pub fn get(&self, image: ImageId) -> Result<Option<StoredViewLeases>, ViewLeaseError> {
        let _lock = self.directory.lock()?;
        self.read(image)
    }

    /// Calls `use_key` with the key and, if it succeeds, durably spends one leased view. Returns its output and the
    /// number of views remaining.
    pub fn spend<T, E: From<ViewLeaseError>>(
        &self,
        image: ImageId,
        now: UnixMillis,
        use_key: impl FnOnce(&ViewKey) -> Result<T, E>,
    ) -> Result<(T, u64), E> {
        let _lock = self.directory.lock().map_err(ViewLeaseError::Store)?;
        self.require_current_keys()?;
        let mut stored = self.read(image)?.ok_or(ViewLeaseError::None)?;
        let index = lease_to_spend(&stored.leases, now)?;
        let view_key = &stored.released;
        let output = use_key(view_key)?;
        stored.leases[index].left -= 1;
        self.write(image, &stored)?;
        Ok((output, stored.views_left(now)))
    }

    /// Returns the key for a view that was already spent, unless all leases have expired.
    pub fn key(&self, image: ImageId, now: UnixMillis) -> Result<ViewKey, ViewLeaseError> {
        let stored = self.get(image)?.ok_or(ViewLeaseError::None)?;
        let last_expiry = stored.leases.iter().map(|lease| lease.until).max().ok_or(ViewLeaseError::None)?;
        if last_expiry <= now {
            return Err(ViewLeaseError::Expired { until: last_expiry });
        }
        Ok(stored.released)
    }

    pub fn views_left(&self, image: ImageId, now: UnixMillis) -> Result<u64, ViewLeaseError> {
        Ok(self.get(image)?.map_or(0, |stored| stored.views_left(now)))
    }

    /// Durably removes views from a lease before they are returned to the cluster. Returns the lease, the request ID
    /// and the view count. A pending return is resumed with its original ID and count.
    pub fn begin_return(
        &self,
        image: ImageId,
        views: u64,
        now: UnixMillis,
        new_id: RequestId,
    ) -> Result<(OfflineViewLease, RequestId, u64), ViewLeaseError> {
        let _lock = self.directory.lock()?;
        let mut stored = self.read(image)?.ok_or(ViewLeaseError::None)?;
        for lease in &stored.leases {
            if let Some((pending_id, pending_views)) = lease.returning {
                return Ok((lease.clone(), pending_id, pending_views));
            }
        }

        let index = lease_to_spend(&stored.leases, now)?;
        let lease = &mut stored.leases[index];
        if views == 0 || views > lease.left {
            return Err(ViewLeaseError::NotSoMany { left: lease.left, asked: views });
        }
        lease.left -= views;
        lease.returning = Some((new_id, views));
        let lease = lease.clone();
        self.write(image, &stored)?;
        Ok((lease, new_id, views))
    }

    /// Completes a return. If the cluster has not `accepted` it, the views are restored to the lease.
    pub fn finish_return(&self, image: ImageId, request: RequestId, accepted: bool) -> Result<(), ViewLeaseError> {
        let _lock = self.directory.lock()?;
        let Some(mut stored) = self.read(image)? else { return Ok(()) };
        for lease in &mut stored.leases {
            if let Some((id, views)) = lease.returning
                && id == request
            {
                lease.returning = None;
                if !accepted {
                    lease.left += views;
                }
            }
        }
        self.write(image, &stored)
    }

    /// Reseals all leases to the user's new key. Returns the store's file lock, which prevents other processes from
    /// writing a lease under the old key.
    pub(super) fn lock_and_reseal(&self, encryption_key: &PublicKey) -> Result<File, ViewLeaseError> {
        let lock = self.directory.lock()?;
        for name in self.directory.names()? {
            let Ok(image) = name.parse::<ImageId>() else { continue };
            match self.read(image) {
                Ok(Some(stored)) => self.write_sealed_to(image, &stored, encryption_key)?,
                Ok(None) => {}
                // An unreadable lease is already unusable and must not block the rotation of compromised keys.
                Err(error @ ViewLeaseError::Unreadable { .. }) => log::warn!("{error}"),
                Err(error) => return Err(error),
            }
        }
        Ok(lock)
    }

    /// Returns the context that ties a sealed file to this cluster, image and user.
    fn seal_context(&self, image: ImageId) -> HpkeBinding {
        let signer = self.identity.signer();
        HpkeBinding::Lease { cluster: signer.cluster, image, user: signer.user }
    }

    fn read(&self, image: ImageId) -> Result<Option<StoredViewLeases>, ViewLeaseError> {
        let name = image.to_string();
        if !self.directory.has(&name) {
            return Ok(None);
        }
        let text = read_secret(&self.directory.path(&name))?;
        let unreadable = || ViewLeaseError::Unreadable { image };
        let sealed = BASE64_STANDARD.decode(text.trim()).ok();
        let try_unseal = |secret: &UserPrivateKeys| open(sealed.as_deref()?, secret, &self.seal_context(image));
        // The file may be sealed to the user's current, pending or replaced keys.
        let plaintext = self.identity.secrets().find_map(try_unseal).ok_or_else(unreadable)?;
        let plaintext = zeroize::Zeroizing::new(plaintext);
        let stored = codec::decode(&plaintext).map_err(|_| unreadable())?;
        Ok(Some(stored))
    }

    /// Fails if another process has replaced the user's keys.
    fn require_current_keys(&self) -> Result<(), ViewLeaseError> {
        if self.identity.is_current()? {
            return Ok(());
        }
        Err(ViewLeaseError::KeysReplaced { name: self.identity.name().to_owned() })
    }

    fn write(&self, image: ImageId, stored: &StoredViewLeases) -> Result<(), ViewLeaseError> {
        self.require_current_keys()?;
        let encryption_key = self.identity.signer().keys().agreement;
        self.write_sealed_to(image, stored, &encryption_key)
    }

    fn write_sealed_to(
        &self,
        image: ImageId,
        stored: &StoredViewLeases,
        encryption_key: &PublicKey,
    ) -> Result<(), ViewLeaseError> {
        let unreadable = || ViewLeaseError::Unreadable { image };
        let plaintext = zeroize::Zeroizing::new(codec::encode(stored).map_err(|_| unreadable())?);
        let sealed = seal(&plaintext, encryption_key, &self.seal_context(image)).ok_or_else(unreadable)?;
        Ok(self.directory.write(&image.to_string(), &BASE64_STANDARD.encode(sealed))?)
    }
}

/// Returns the index of the earliest-expiring valid lease that has views left.
fn lease_to_spend(leases: &[OfflineViewLease], now: UnixMillis) -> Result<usize, ViewLeaseError> {
    let with_views_left = || leases.iter().enumerate().filter(|(_, lease)| lease.left > 0);
    let unexpired = with_views_left().filter(|(_, lease)| lease.until > now);
    let next_to_expire = unexpired.min_by_key(|(_, lease)| lease.until);
    if let Some((index, _)) = next_to_expire {
        return Ok(index);
    }
    match with_views_left().map(|(_, lease)| lease.until).max() {
        Some(expired_at) => Err(ViewLeaseError::Expired { until: expired_at }),
        None => Err(ViewLeaseError::Spent),
    }
}
