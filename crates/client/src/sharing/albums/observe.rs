//! Reads the state that an album edit is planned against.
//!
//! The cluster provides the permissions, the share links and the list of lost images. A link holds its own *copy* of
//! each album image, with a separate image ID. The local key store provides the owner's other albums, the *direct
//! shares* made outside any album, the *catalog* of sealed (encrypted) files, and the *notes*. A note records what a
//! permission should be after the owner's latest change.
//!
//! In an album's record, `pictures` are its images and `readers` are its recipients. A *holder* is a user or a share
//! link. The cluster treats a link like a user, so both have a [`UserId`].

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::path::Path;

use image_cloud_base::config::secrets::SecretsError;
use image_cloud_base::id::{ImageId, UserId};
use image_cloud_base::protocol::user::User;
use image_cloud_base::terminal::one_line;
use image_cloud_image::seal::sanitize_name;

use super::plan::{Changes, CurrentLink, CurrentRights, Holder};
use super::record::{Access, AlbumRecord, LinkState, OriginalName};
use super::store::StoredAlbum;
use crate::api::new_request_id;
use crate::keystore::{CatalogEntry, OriginalImageHash};
use crate::sharing::share::Sharer;
use crate::sharing::{DecryptedShareLink, ShareError, ShareWarning, SharingError};

/// An album, and the latest observation of everything around it.
pub struct AlbumContext<'a> {
    pub sharer: &'a Sharer<'a>,
    pub record: AlbumRecord,
    pub catalog: BTreeMap<ImageId, CatalogEntry>,
    /// The current and former recipients. Users who no longer exist, e.g. after a restore, are omitted.
    pub users: BTreeMap<String, User>,
    pub links: Vec<DecryptedShareLink>,
    /// The numbers of the offers whose stored image the cluster has lost.
    pub lost_offers: BTreeMap<Access, Vec<u64>>,
    pub current: CurrentRights,
    /// The error of the first unreadable local record. Until that record is fixed, an edit only revokes access.
    pub local_read_error: Option<SecretsError>,
    /// Whether another album or the list of direct shares is unreadable. A removal normally preserves the access that
    /// they also grant, but cannot in this case.
    pub has_unreadable_shares: bool,
}

impl<'a> AlbumContext<'a> {
    pub async fn load(sharer: &'a Sharer<'a>, stored: StoredAlbum) -> Result<AlbumContext<'a>, ShareError> {
        let identity = &sharer.session.identity;
        let catalog = identity.readable_catalog_entries();
        let mut shares_error = stored.others.error;
        let direct_shares = match identity.direct_shares() {
            Ok(shares) => shares,
            Err(error) => {
                shares_error = shares_error.or(Some(error));
                BTreeSet::new()
            }
        };
        let now = sharer.session.about.now;
        let other_albums = stored.others.readable;
        let mut context = AlbumContext {
            sharer,
            record: stored.record,
            catalog: catalog.readable.into_iter().map(|entry| (entry.image, entry)).collect(),
            users: BTreeMap::new(),
            links: Vec::new(),
            lost_offers: BTreeMap::new(),
            current: CurrentRights { now, other_albums, direct_shares, ..CurrentRights::default() },
            has_unreadable_shares: shares_error.is_some(),
            local_read_error: shares_error.or(catalog.error),
        };
        let just_sealed = BTreeSet::new();
        context.observe(&Changes::default(), &just_sealed).await?;
        Ok(context)
    }

    pub fn announce(&self, notice: &str) {
        let message = one_line(notice);
        self.sharer.warn(ShareWarning::AlbumDuplicate { message });
    }

    pub fn album_catalog_entries(&self) -> Vec<&CatalogEntry> {
        self.record.album.pictures.iter().filter_map(|image| self.catalog.get(image)).collect()
    }

    pub fn image_name(&self, image: ImageId) -> String {
        if let Some(entry) = self.catalog.get(&image) {
            // The name under which the image was encrypted may belong to an edited version by now.
            let names = self.record.state.names.get(&image).into_iter().flatten();
            let current = names.map(|name| &name.file_name).min_by_key(|name| **name != entry.name);
            return current.unwrap_or(&entry.name).clone();
        }
        match self.sharer.session.identity.current_or_retired_entry(image) {
            Some(entry) => entry.name,
            None => image.to_string(),
        }
    }

    /// Returns the image's name for a message, or its path if another image of the album has the same name.
    pub fn image_label(&self, image: ImageId) -> String {
        let name = self.image_name(image);
        let is_ambiguous = self.record.images().any(|other| other != image && self.image_name(other) == name);
        if is_ambiguous { self.image_path(image) } else { name }
    }

    /// Returns the path of one of the image's names, if possible of one that exists.
    pub fn image_path(&self, image: ImageId) -> String {
        let path = self.names_of(image).iter().map(OriginalName::path).min_by_key(|path| !path.exists());
        path.map_or_else(|| self.image_name(image), |path| path.display().to_string())
    }

    pub fn original_hash(&self, image: ImageId) -> Option<&OriginalImageHash> {
        self.catalog.get(&image)?.original.as_ref()
    }

    pub fn link(&self, id: UserId) -> Option<&DecryptedShareLink> {
        self.links.iter().find(|link| link.id == id)
    }

    pub fn holder_id(&self, holder: &Holder) -> Option<UserId> {
        match holder {
            Holder::User(name) => self.users.get(name).map(|user| user.id),
            Holder::Link(id) => Some(*id),
        }
    }

    /// Reads the cluster's state. `just_sealed` are images that have no permissions yet.
    pub async fn observe(&mut self, changes: &Changes, just_sealed: &BTreeSet<ImageId>) -> Result<(), ShareError> {
        let AlbumRecord { album, state } = &self.record;
        for name in album.readers.keys().chain(&state.former_recipients) {
            if self.users.contains_key(name) {
                continue;
            }
            let user = match self.sharer.session.get_user(name).await {
                Ok(user) => user,
                Err(SharingError::NoSuchUser { .. }) => continue,
                Err(error) => return Err(error.into()),
            };
            self.users.insert(name.clone(), user);
        }

        self.current.permissions.clear();
        self.observe_links().await?;

        let mut images = self.record.album.pictures.clone();
        images.extend(&changes.add_images);
        // Removed images that have a note are observed too, because restoring a backup may have undone their
        // revocation.
        let images_with_notes = self.load_notes(&images);
        images.extend(images_with_notes);
        self.observe_images(images, changes, just_sealed).await?;
        self.observe_lost_images().await
    }

    /// Reads the album's share links and their permissions.
    async fn observe_links(&mut self) -> Result<(), ShareError> {
        let session = self.sharer.session;
        let AlbumRecord { album, state } = &self.record;
        if album.links.is_empty() && state.links.is_empty() && state.former_links.is_empty() {
            return Ok(());
        }
        self.links.clear();
        self.current.links.clear();
        let all_links = session.share_links().await?;
        for link in all_links {
            let DecryptedShareLink { id, number, .. } = link;
            let state = &self.record.state;
            let is_recorded = state.links.contains_key(&id) || state.former_links.contains(&id);
            if !is_recorded {
                let belongs_to_album = session.identity.claim_link_for_album(&self.record.album, number, id)?;
                if !belongs_to_album {
                    continue;
                }
                // An older release edited the album without recording the link's state, so reconstruct it.
                let views = self.record.album.links.get(&number).and_then(|listed| listed.views);
                let copies = self.match_copies(&link).await?;
                self.record.state.links.insert(id, LinkState { views, copies, ..LinkState::default() });
            }
            for (copy, balance) in &link.rights {
                self.current.permissions.entry((Holder::Link(id), *copy)).or_default().actual = Some(*balance);
            }
            let name = link.name.clone().unwrap_or_default();
            let copies = link.rights.keys().copied().collect();
            let is_withdrawn = session.identity.has_withdrawn_link(id);
            self.current.links.insert(id, CurrentLink { number, name, until: link.until, copies, is_withdrawn });
            self.links.push(link);
        }
        Ok(())
    }

    /// Reads the notes about `images`, the former images and the links' copies. Returns the images for which a
    /// recipient has a note.
    fn load_notes(&mut self, images: &BTreeSet<ImageId>) -> BTreeSet<ImageId> {
        let state = &self.record.state;
        let copies: BTreeSet<&ImageId> = state.links.values().flat_map(|link| link.copies.values()).collect();
        let is_wanted =
            |image| images.contains(&image) || state.former_images.contains(&image) || copies.contains(&image);
        let notes = self.sharer.session.identity.permission_notes(is_wanted);
        if self.local_read_error.is_none() {
            self.local_read_error = notes.error;
        }

        let mut images_with_notes = BTreeSet::new();
        for (image, id, balance) in notes.readable {
            let holder = match self.users.iter().find(|(_, user)| user.id == id) {
                Some((name, _)) => {
                    images_with_notes.insert(image);
                    Holder::User(name.clone())
                }
                None => Holder::Link(id),
            };
            self.current.permissions.entry((holder, image)).or_default().noted = Some(balance);
        }
        images_with_notes
    }

    /// Reads the expiries and the users' permissions of the `wanted` images. An image counts as usable if it was just
    /// sealed, or if the cluster reports its permissions.
    async fn observe_images(
        &mut self,
        wanted: BTreeSet<ImageId>,
        changes: &Changes,
        just_sealed: &BTreeSet<ImageId>,
    ) -> Result<(), ShareError> {
        let session = self.sharer.session;
        self.current.usable_images = just_sealed.clone();
        // These are the wanted images that have not appeared in the cluster's list so far.
        let mut unlisted = wanted;
        unlisted.retain(|image| !just_sealed.contains(image));
        self.current.expiries.clear();
        let has_holders = !self.users.is_empty() || !self.links.is_empty() || !changes.set_links.is_empty();
        let is_needed_for_plan = has_holders || !changes.replace_images.is_empty();
        let are_all_just_sealed = unlisted.is_empty();
        if are_all_just_sealed || !is_needed_for_plan {
            return Ok(());
        }

        let listed = session.cluster.images(session.signer(), new_request_id()).await?;
        let mut wanted_reports = Vec::new();
        for report in listed {
            // Record the expiry of every image, because the plan also needs those of the links' copies.
            if let Some(expiry) = report.expires {
                self.current.expiries.insert(report.image, expiry);
            }
            let is_wanted = unlisted.remove(&report.image);
            if is_wanted {
                wanted_reports.push(report);
            }
        }

        // The cluster lists an image only after its first use, so each remaining image needs its own query. Without
        // users there are no permissions to read, and only replaced images are queried, for their expiry.
        if self.users.is_empty() {
            unlisted.retain(|image| changes.replaces(*image));
        }
        let unlisted_entries = unlisted.iter().filter_map(|image| self.catalog.get(image));
        wanted_reports.extend(session.unopened_images(unlisted_entries, &self.sharer.request.limits).await?.images);

        for report in wanted_reports {
            self.current.usable_images.insert(report.image);
            if let Some(expiry) = report.expires {
                self.current.expiries.insert(report.image, expiry);
            }
            for (name, user) in &self.users {
                if let Some(balance) = report.rights.get(&user.id) {
                    let key = (Holder::User(name.clone()), report.image);
                    self.current.permissions.entry(key).or_default().actual = Some(*balance);
                }
            }
        }
        Ok(())
    }

    /// Finds the link copies and the offers (inbox items for recipients) whose stored image the cluster has lost.
    async fn observe_lost_images(&mut self) -> Result<(), ShareError> {
        let session = self.sharer.session;
        self.current.lost.clear();
        self.lost_offers.clear();
        if self.record.album.readers.is_empty() && self.links.is_empty() {
            return Ok(());
        }
        // An edit may revoke access, so it must not fail for this. The next edit repairs what this one misses.
        let shares = session.cluster.lost_shares(session.signer()).await.unwrap_or_default().shares;
        let mut lost_offer_numbers = BTreeSet::new();
        for share in shares {
            if let Some(link) = self.links.iter().find(|link| link.number == share.number) {
                self.current.lost.extend(share.images.iter().map(|copy| (Holder::Link(link.id), *copy)));
            } else if !share.is_link {
                lost_offer_numbers.insert(share.number);
            }
        }
        if lost_offer_numbers.is_empty() {
            return Ok(());
        }

        // The inbox has the recipient of each lost offer.
        let inbox = session.cluster.list_inbox(session.signer()).await?;
        for item in inbox.into_iter().filter(|item| lost_offer_numbers.contains(&item.number)) {
            let Some(recipient) = item.to else { continue };
            self.current.lost.insert((Holder::User(recipient.name.clone()), item.image));
            self.lost_offers.entry((recipient.name, item.image)).or_default().push(item.number);
        }
        Ok(())
    }

    /// Maps the album's images to the link's copies of them. An image and a copy match if they have the same file stem
    /// and the same hash of the original. An image whose hash is unknown matches by its stem alone.
    async fn match_copies(&self, link: &DecryptedShareLink) -> Result<BTreeMap<ImageId, ImageId>, ShareError> {
        let mut unmatched: BTreeMap<_, Vec<ImageId>> = BTreeMap::new();
        for entry in self.album_catalog_entries() {
            let original = match &entry.original {
                Some(original) => Some(original.clone()),
                None => self.hash_original(entry).await?,
            };
            unmatched.entry((file_stem(&entry.name), original)).or_default().push(entry.image);
        }

        let mut copies: Vec<&CatalogEntry> = link.rights.keys().filter_map(|copy| self.catalog.get(copy)).collect();
        // Revoked copies go last, so that an image is matched with an active copy if it has one.
        copies.sort_by_key(|copy| link.rights[&copy.image].is_revoked);
        let mut matched = BTreeMap::new();
        for copy in copies {
            let exact_key = (file_stem(&copy.name), copy.original.clone());
            let stem_only_key = (file_stem(&copy.name), None);
            for key in [exact_key, stem_only_key] {
                let Some(candidates) = unmatched.get_mut(&key) else { continue };
                if let Some(image) = candidates.pop() {
                    matched.insert(image, copy.image);
                    break;
                }
            }
        }
        Ok(matched)
    }

    /// Unseals an image that was sealed on another machine and hashes it. Returns `None` if its file is missing.
    async fn hash_original(&self, entry: &CatalogEntry) -> Result<Option<OriginalImageHash>, ShareError> {
        let Some(path) = &entry.file else { return Ok(None) };
        let Some(file) = self.sharer.read_sealed(path).await else { return Ok(None) };
        let original = self.sharer.session.open_as_owner(&file).await?;
        Ok(Some(OriginalImageHash::from_bytes(&original)))
    }
}

fn file_stem(name: &str) -> OsString {
    Path::new(&sanitize_name(name)).file_stem().unwrap_or_default().to_owned()
}
