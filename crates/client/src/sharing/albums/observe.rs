//! Reads what a plan depends on: the album's neighbors in the key store, and the cluster's permissions and links.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use image_cloud_base::config::secrets::SecretsError;
use image_cloud_base::id::{ImageId, UserId};
use image_cloud_base::protocol::user::User;
use image_cloud_image::seal::sanitize_name;

use super::plan::{Changes, CurrentLink, CurrentRights, Holder};
use super::record::{Access, AlbumRecord, LinkState};
use super::store::StoredAlbum;
use crate::api::new_request_id;
use crate::keystore::{CatalogEntry, OriginalImageHash};
use crate::sharing::share::Sharer;
use crate::sharing::{DecryptedShareLink, ShareError, SharingError};

/// An album, and the latest observation of everything around it.
pub struct AlbumContext<'a> {
    pub sharer: &'a Sharer<'a>,
    pub record: AlbumRecord,
    pub catalog: BTreeMap<ImageId, CatalogEntry>,
    /// The current and former recipients. One who no longer exists, e.g. after a restore, can still be removed.
    pub users: BTreeMap<String, User>,
    pub links: Vec<DecryptedShareLink>,
    /// The numbers of the offers whose stored image the cluster has lost.
    pub lost_offers: BTreeMap<Access, Vec<u64>>,
    pub current: CurrentRights,
    /// The first local record that is unreadable. Until it is fixed, an edit only revokes access.
    pub damage: Option<SecretsError>,
    /// Whether another album or the list of direct shares is unreadable, so a removal cannot spare what they share.
    pub has_unknown_shares: bool,
}

impl<'a> AlbumContext<'a> {
    pub async fn load(sharer: &'a Sharer<'a>, stored: StoredAlbum) -> Result<AlbumContext<'a>, ShareError> {
        let identity = &sharer.session.identity;
        let (catalog, mut damage) = (identity.readable_catalog_entries(), stored.others.error);
        let direct_shares = identity.direct_shares().unwrap_or_else(|error| {
            damage.get_or_insert(error);
            BTreeSet::new()
        });
        let (now, other_albums) = (sharer.session.about.now, stored.others.readable);
        let mut context = AlbumContext {
            sharer,
            record: stored.record,
            catalog: catalog.readable.into_iter().map(|entry| (entry.image, entry)).collect(),
            users: BTreeMap::new(),
            links: Vec::new(),
            lost_offers: BTreeMap::new(),
            current: CurrentRights { now, other_albums, direct_shares, ..CurrentRights::default() },
            has_unknown_shares: damage.is_some(),
            damage: damage.or(catalog.error),
        };
        context.observe(&Changes::default(), &BTreeSet::new()).await?;
        Ok(context)
    }

    /// Returns the catalog entries of the album's images.
    pub fn entries(&self) -> Vec<&CatalogEntry> {
        self.record.album.pictures.iter().filter_map(|image| self.catalog.get(image)).collect()
    }

    pub fn image_name(&self, image: ImageId) -> String {
        let retired = || self.sharer.session.identity.current_or_retired_entry(image);
        self.catalog.get(&image).cloned().or_else(retired).map_or_else(|| image.to_string(), |entry| entry.name)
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
            if !self.users.contains_key(name) {
                match self.sharer.session.get_user(name).await {
                    Err(SharingError::NoSuchUser { .. }) => {}
                    user => _ = self.users.insert(name.clone(), user?),
                }
            }
        }
        self.current.permissions.clear();
        self.observe_links().await?;
        let images = &self.record.album.pictures | &changes.add_images;
        let noted = self.read_notes(&images);
        self.observe_images(&images | &noted, changes, just_sealed).await?;
        self.observe_lost_images().await
    }

    async fn observe_links(&mut self) -> Result<(), ShareError> {
        let (session, AlbumRecord { album, state }) = (self.sharer.session, &self.record);
        if album.links.is_empty() && state.links.is_empty() && state.former_links.is_empty() {
            return Ok(());
        }
        self.links.clear();
        self.current.links.clear();
        for link in session.share_links().await? {
            let (id, number, state) = (link.id, link.number, &self.record.state);
            if !state.links.contains_key(&id) && !state.former_links.contains(&id) {
                if !session.identity.is_album_link(&self.record.album, number, id)? {
                    continue;
                }
                let views = self.record.album.links.get(&number).and_then(|listed| listed.views);
                let copies = self.match_copies(&link).await?;
                self.record.state.links.insert(id, LinkState { views, copies, ..LinkState::default() });
            }
            for (copy, balance) in &link.rights {
                self.current.permissions.entry((Holder::Link(id), *copy)).or_default().actual = Some(*balance);
            }
            let (name, copies) = (link.name.clone().unwrap_or_default(), link.rights.keys().copied().collect());
            let is_withdrawn = session.identity.has_withdrawn_link(id);
            self.current.links.insert(id, CurrentLink { number, name, until: link.until, copies, is_withdrawn });
            self.links.push(link);
        }
        Ok(())
    }

    /// Reads the notes about `images`, the former images and the links' copies. Returns the images for which a
    /// recipient has a note.
    fn read_notes(&mut self, images: &BTreeSet<ImageId>) -> BTreeSet<ImageId> {
        let state = &self.record.state;
        let copies: BTreeSet<&ImageId> = state.links.values().flat_map(|link| link.copies.values()).collect();
        let is_wanted =
            |image| images.contains(&image) || state.former_images.contains(&image) || copies.contains(&image);
        let notes = self.sharer.session.identity.permission_notes(is_wanted);
        self.damage = self.damage.take().or(notes.error);
        let mut noted = BTreeSet::new();
        for (image, id, balance) in notes.readable {
            let user = self.users.iter().find(|(_, user)| user.id == id).map(|(name, _)| Holder::User(name.clone()));
            noted.extend(user.as_ref().map(|_| image));
            self.current.permissions.entry((user.unwrap_or(Holder::Link(id)), image)).or_default().noted =
                Some(balance);
        }
        noted
    }

    async fn observe_images(
        &mut self,
        mut unseen: BTreeSet<ImageId>,
        changes: &Changes,
        just_sealed: &BTreeSet<ImageId>,
    ) -> Result<(), ShareError> {
        let session = self.sharer.session;
        self.current.usable_images = just_sealed.clone();
        unseen.retain(|image| !just_sealed.contains(image));
        self.current.expiries.clear();
        if unseen.is_empty()
            || (self.users.is_empty()
                && self.links.is_empty()
                && changes.set_links.is_empty()
                && changes.replace_images.is_empty())
        {
            return Ok(());
        }
        let mut images = session.cluster.images(session.signer(), new_request_id()).await?;
        self.current.expiries.extend(images.iter().filter_map(|image| Some((image.image, image.expires?))));
        images.retain(|image| unseen.remove(&image.image));
        unseen.retain(|image| !self.users.is_empty() || changes.replace_images.contains_key(image));
        let unopened = unseen.iter().filter_map(|image| self.catalog.get(image));
        images.extend(session.unopened_images(unopened, &self.sharer.request.limits).await?);
        for image in images {
            self.current.usable_images.insert(image.image);
            self.current.expiries.extend(image.expires.map(|expiry| (image.image, expiry)));
            for (name, user) in &self.users {
                if let Some(balance) = image.rights.get(&user.id) {
                    let key = (Holder::User(name.clone()), image.image);
                    self.current.permissions.entry(key).or_default().actual = Some(*balance);
                }
            }
        }
        Ok(())
    }

    async fn observe_lost_images(&mut self) -> Result<(), ShareError> {
        let session = self.sharer.session;
        self.current.lost.clear();
        self.lost_offers.clear();
        if self.record.album.readers.is_empty() && self.links.is_empty() {
            return Ok(());
        }
        // Older nodes do not report lost images.
        let shares = session.cluster.lost_shares(session.signer()).await.unwrap_or_default().shares;
        let mut offers = BTreeSet::new();
        for share in shares {
            match self.links.iter().find(|link| link.number == share.number) {
                Some(link) => self.current.lost.extend(share.images.iter().map(|copy| (Holder::Link(link.id), *copy))),
                None => offers.extend((!share.is_link).then_some(share.number)),
            }
        }
        let inbox = if offers.is_empty() { Vec::new() } else { session.cluster.list_inbox(session.signer()).await? };
        for item in inbox.into_iter().filter(|item| offers.contains(&item.number)) {
            let Some(recipient) = item.to else { continue };
            self.current.lost.insert((Holder::User(recipient.name.clone()), item.image));
            self.lost_offers.entry((recipient.name, item.image)).or_default().push(item.number);
        }
        Ok(())
    }

    /// Matches a link's copies to the album's images by file stem and original, for a link that was last edited by a
    /// release that did not record them.
    async fn match_copies(&self, link: &DecryptedShareLink) -> Result<BTreeMap<ImageId, ImageId>, ShareError> {
        let stem = |name: &str| Path::new(&sanitize_name(name)).file_stem().unwrap_or_default().to_owned();
        let mut unmatched: BTreeMap<_, Vec<ImageId>> = BTreeMap::new();
        for entry in self.entries() {
            let original = match &entry.original {
                Some(original) => Some(original.clone()),
                None => self.hash_original(entry).await?,
            };
            unmatched.entry((stem(&entry.name), original)).or_default().push(entry.image);
        }
        let mut copies: Vec<&CatalogEntry> = link.rights.keys().filter_map(|copy| self.catalog.get(copy)).collect();
        copies.sort_by_key(|copy| link.rights[&copy.image].is_revoked);
        let find_image = |copy: &CatalogEntry| {
            let mut originals = [copy.original.clone(), None].into_iter();
            let image = originals.find_map(|original| unmatched.get_mut(&(stem(&copy.name), original))?.pop())?;
            Some((image, copy.image))
        };
        Ok(copies.into_iter().filter_map(find_image).collect())
    }

    /// Unseals an image that was sealed on another machine and hashes it. Returns `None` if its file is missing.
    async fn hash_original(&self, entry: &CatalogEntry) -> Result<Option<OriginalImageHash>, ShareError> {
        let Some(path) = &entry.file else { return Ok(None) };
        let Some(file) = self.sharer.read_sealed(path).await else { return Ok(None) };
        Ok(Some(OriginalImageHash::from_bytes(&self.sharer.session.open_as_owner(&file).await?)))
    }
}
