//! Looks up who could open a photo before a share, so that the share can [announce](super::restored_access) the access
//! that it gives back.
//!
//! A photo may have been sealed (encrypted) several times, and every share link has its own *copy*. The local catalog
//! relates the copies by the hash of their original. A photo that was never shared costs no request.

use std::collections::{BTreeMap, BTreeSet};

use image_cloud_base::id::{ImageId, UserId};
use image_cloud_base::protocol::rights::ViewBalance;
use image_cloud_base::time::unix_millis;
use image_cloud_image::ImageSizeLimits;
use parking_lot::Mutex;
use tokio::sync::OnceCell;

use super::is_rejection;
use super::restored_access::{CopyAccess, Holder, PhotoAccess, was_taken_away};
use crate::keystore::{CatalogEntry, OriginalImageHash};
use crate::sharing::names::fold_name;
use crate::sharing::{DecryptedShareLink, SealedImageFile, SharingError, UserSession};

/// The permissions of the owner's photos, as they were before one share.
pub struct EarlierAccess<'a> {
    session: &'a UserSession,
    limits: &'a ImageSizeLimits,
    copies_by_original: BTreeMap<OriginalImageHash, Vec<CatalogEntry>>,
    /// The owner's local notes of changed permissions, by image and holder.
    notes: BTreeMap<ImageId, BTreeMap<UserId, ViewBalance>>,
    revoked_album_links: BTreeMap<ImageId, BTreeSet<String>>,
    active_links: OnceCell<Vec<DecryptedShareLink>>,
    /// The first result for each copy. If two inputs have the same contents, the second must not see the first's grant.
    results: Mutex<BTreeMap<ImageId, CopyAccess>>,
}

impl<'a> EarlierAccess<'a> {
    pub fn new(session: &'a UserSession, catalog: &[CatalogEntry], limits: &'a ImageSizeLimits) -> EarlierAccess<'a> {
        let mut notes: BTreeMap<ImageId, BTreeMap<UserId, ViewBalance>> = BTreeMap::new();
        for (image, holder, balance) in session.identity.permission_notes(|_| true).readable {
            notes.entry(image).or_default().insert(holder, balance);
        }
        // A revoked copy may have left its link, and with it the catalog.
        let in_catalog: BTreeSet<ImageId> = catalog.iter().map(|entry| entry.image).collect();
        let only_in_notes = notes.keys().filter(|image| !in_catalog.contains(image));
        let retired = only_in_notes.filter_map(|image| session.identity.current_or_retired_entry(*image));

        let mut copies_by_original: BTreeMap<OriginalImageHash, Vec<CatalogEntry>> = BTreeMap::new();
        for entry in catalog.iter().cloned().chain(retired) {
            if let Some(original) = entry.original.clone() {
                copies_by_original.entry(original).or_default().push(entry);
            }
        }
        let revoked_album_links = session.identity.revoked_album_links();
        let results = Mutex::default();
        EarlierAccess {
            session,
            limits,
            copies_by_original,
            notes,
            revoked_album_links,
            active_links: OnceCell::new(),
            results,
        }
    }

    pub async fn of_original(&self, original: &OriginalImageHash) -> Result<PhotoAccess, SharingError> {
        let mut photo = PhotoAccess::default();
        let Some(entries) = self.copies_by_original.get(original) else { return Ok(photo) };
        for entry in entries {
            let copy = self.of_copy(entry).await?;
            photo.copies.insert(entry.image, copy);
        }
        Ok(photo)
    }

    /// Looks up a sealed file that is in the catalog by now, and the other copies of its original, if that is known.
    pub async fn of_sealed(&self, image: ImageId) -> Result<PhotoAccess, SharingError> {
        let Some(entry) = self.session.identity.catalog_entry(image)? else { return Ok(PhotoAccess::default()) };
        let mut photo = match &entry.original {
            Some(original) => self.of_original(original).await?,
            None => PhotoAccess::default(),
        };
        let copy = self.of_copy(&entry).await?;
        photo.copies.insert(image, copy);
        Ok(photo)
    }

    pub async fn of_copy(&self, entry: &CatalogEntry) -> Result<CopyAccess, SharingError> {
        if let Some(copy) = self.results.lock().get(&entry.image) {
            return Ok(copy.clone());
        }
        let copy = self.look_up(entry).await?;
        Ok(self.results.lock().entry(entry.image).or_insert(copy).clone())
    }

    async fn look_up(&self, entry: &CatalogEntry) -> Result<CopyAccess, SharingError> {
        let notes = self.notes.get(&entry.image).cloned().unwrap_or_default();
        // Only the notes remain of a copy that can never open again.
        let unusable = (CopyAccess { is_expired: true, ..CopyAccess::default() }, notes.clone());
        let (mut copy, mut balances) = self.query_cluster(entry).await?.unwrap_or(unusable);
        // A revocation that an edited photo inherited in an album is recorded only on this computer.
        for (id, note) in notes.iter().filter(|(_, note)| note.is_revoked) {
            balances.entry(*id).or_insert(*note);
        }
        copy.revoked_names = self.revoked_album_links.get(&entry.image).cloned().unwrap_or_default();

        for (id, balance) in balances {
            let link_name = entry.link.as_ref().filter(|(link, _)| *link == id).map(|(_, name)| fold_name(name));
            if was_taken_away(balance, notes.get(&id).copied()) {
                if let Some(name) = link_name {
                    copy.revoked_names.insert(name);
                } else if let Some(user) = self.session.find_user(&id.to_string()).await? {
                    copy.revoked_names.insert(fold_name(&user.name));
                }
            } else if balance.left > 0 && !copy.is_expired {
                copy.open_to.insert(link_name.map_or(Holder::User(id), Holder::Link));
            }
        }
        if let Some((link, name)) = &entry.link
            && self.session.identity.has_withdrawn_link(*link)
        {
            copy.revoked_names.insert(fold_name(name));
        }
        Ok(copy)
    }

    /// Returns a copy's expiry state and its balances, or `None` if the copy can never open again.
    async fn query_cluster(
        &self,
        entry: &CatalogEntry,
    ) -> Result<Option<(CopyAccess, BTreeMap<UserId, ViewBalance>)>, SharingError> {
        if let Some((link, _)) = &entry.link {
            let active_links = self.active_links.get_or_try_init(|| self.session.share_links_if_supported()).await?;
            if active_links.iter().all(|active| active.id != *link) {
                return Ok(None);
            }
        }
        let Some(file) = SealedImageFile::from_catalog_entry(entry, self.limits.clone()) else { return Ok(None) };
        let info = match self.session.current_rights(&file).await.map_err(SharingError::from) {
            Ok(info) => info,
            Err(error) if is_rejection(&error) => return Ok(None),
            Err(error) => return Err(error),
        };
        let Some(owned) = info.owned else { return Ok(None) };
        let is_expired = info.expires.is_some_and(|expires| expires.0 <= unix_millis());
        let was_expiry_changed = info.expires != owned.terms.expires;
        let copy = CopyAccess { is_expired, is_closed: is_expired && was_expiry_changed, ..CopyAccess::default() };
        Ok(Some((copy, owned.rights)))
    }
}
