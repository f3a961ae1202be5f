//! Everything besides the log that a plan depends on: the catalog, the albums and what the cluster has reported.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use image_cloud_client::keystore::{CatalogEntry, CopyLocation};
use image_cloud_protocol::id::{ImageId, UserId};
use image_cloud_protocol::rights::{ImageRightsAction, UnwrappedAccessTerms, ViewBalance};
use image_cloud_protocol::sharing_api::OwnedImage;
use image_cloud_protocol::user::UnixMillis;

use super::capture_time::CaptureTime;
use super::entry::{Contents, Place, Scope};
use super::record::{Holding, PhotoId, Record};
use crate::album_record::{Access, AlbumRecord};
use crate::allowance::Permission;
use crate::batch::id_prefix;
use crate::names::{fold_name, normalize_name};

/// One input of a command.
#[derive(Clone, Debug)]
pub struct Input {
    /// Its path as the user gave it, or else its name.
    pub label: String,
    pub name: String,
    pub contents: Contents,
    pub taken: Option<CaptureTime>,
    /// `None` for a pipe or an encrypted image.
    pub place: Option<Place>,
    /// The image, if the input is encrypted.
    pub encrypted: Option<ImageId>,
    /// Whether the input was found in a folder, instead of being named.
    pub is_in_folder: bool,
    /// The copies with the input's name whose files are beside it. Only new contents need them.
    pub beside: Vec<ImageId>,
    /// The copies of these contents whose files are where a new one would be saved.
    pub files: Vec<ImageId>,
}

#[derive(Clone, Default)]
pub struct World {
    /// The cluster's time.
    pub now: UnixMillis,
    pub catalog: Catalog,
    pub albums: Vec<AlbumRecord>,
    pub deleted_albums: Vec<AlbumRecord>,
    /// The album images that earlier releases also shared directly.
    pub direct_shares: BTreeSet<Access>,
    /// The owner's active share links.
    pub links: BTreeMap<UserId, Link>,
    /// The holders that the command concerns.
    pub holders: BTreeMap<UserId, Holder>,
    /// The observed copies. `None` means that nobody can ever open one again.
    pub states: BTreeMap<ImageId, Option<CopyState>>,
    /// See `allowance.rs`.
    pub notes: BTreeMap<Holding, ViewBalance>,
    /// The offers and link copies whose stored image the cluster has lost.
    pub lost: BTreeSet<Holding>,
    /// The encrypted files that were found on disk.
    pub files: BTreeMap<ImageId, PathBuf>,
    /// The contents of the originals that were read, by path.
    pub originals: BTreeMap<String, Contents>,
    /// The copies without a location that stand in for the plan's `to_clean`. `None` means that making one has failed.
    pub stand_ins: BTreeMap<ImageId, Option<ImageId>>,
}

#[derive(Clone)]
pub struct Link {
    pub number: u64,
    pub name: String,
    pub until: UnixMillis,
    pub copies: BTreeSet<ImageId>,
    /// Whether the owner has withdrawn the link. A restore can bring it back.
    pub is_withdrawn: bool,
}

#[derive(Clone)]
pub struct Holder {
    pub name: String,
    pub is_link: bool,
}

impl Holder {
    /// Returns the scopes of the blocks that apply to this holder.
    pub fn scopes(&self, id: UserId) -> Vec<Scope> {
        let mut scopes = scopes_of_name(&self.name);
        if self.is_link {
            scopes.push(Scope::Link { id, name: fold_name(&self.name) });
        }
        scopes
    }
}

pub fn scopes_of_name(name: &str) -> Vec<Scope> {
    vec![Scope::Name(fold_name(name)), Scope::Everyone]
}

/// A copy's entry in the ledger.
#[derive(Clone, Default)]
pub struct CopyState {
    pub expires: Option<UnixMillis>,
    pub rights: BTreeMap<UserId, ViewBalance>,
    /// What the copy was encrypted with, if that was asked for.
    pub terms: Option<UnwrappedAccessTerms>,
    /// Whether the cluster could not be asked, for lack of a header. Any holder may then have views.
    pub is_unknown: bool,
}

impl CopyState {
    pub fn listed(owned: OwnedImage) -> CopyState {
        CopyState { expires: owned.expires, rights: owned.rights, ..CopyState::default() }
    }

    /// Returns the expiry that comes from `--expires`, as far as `client expire` has extended it.
    pub fn own_expiry(&self) -> Option<UnixMillis> {
        Some(self.terms.as_ref()?.expires?.max(self.expires?))
    }
}

impl World {
    pub fn state(&self, image: ImageId) -> Option<&CopyState> {
        self.states.get(&image)?.as_ref()
    }

    pub fn permission(&self, holding: Holding) -> Permission {
        let (image, holder) = holding;
        let actual = self.state(image).and_then(|state| state.rights.get(&holder)).copied();
        Permission { actual, noted: self.notes.get(&holding).copied() }
    }

    /// Whether the copy's key was retired, or the time from `--expires` has passed.
    pub fn has_lapsed(&self, image: ImageId) -> bool {
        match self.states.get(&image) {
            Some(Some(state)) => state.own_expiry().is_some_and(|expiry| expiry <= self.now),
            Some(None) => true,
            None => false,
        }
    }

    /// Whether views of the copy can be spent now.
    pub fn can_open(&self, image: ImageId) -> bool {
        let has_expired = self.state(image).and_then(|state| state.expires).is_some_and(|expiry| expiry <= self.now);
        !has_expired && !self.has_lapsed(image)
    }

    /// Whether a copy is not one that a link has given up.
    pub fn is_in_use(&self, image: ImageId) -> bool {
        let link = self.catalog.link(image);
        link.is_none_or(|link| self.links.get(&link).is_some_and(|link| link.copies.contains(&image)))
    }

    /// Whether the holder has the copy, and the owner has not taken it away. Its views may be used up.
    pub fn is_held(&self, holding: Holding) -> bool {
        let permission = self.permission(holding);
        self.can_open(holding.0) && permission.is_active() && permission.was_taken_away() == Some(false)
    }

    pub fn copies_of(&self, record: &Record, photos: &BTreeSet<PhotoId>) -> Vec<ImageId> {
        let versions = photos.iter().flat_map(|photo| record.versions(*photo));
        versions.flat_map(|contents| self.catalog.copies(contents)).collect()
    }

    /// Returns the command's holders that may have views of a copy.
    pub fn holders_of(&self, image: ImageId) -> Vec<UserId> {
        match self.catalog.link(image) {
            Some(link) => Vec::from_iter(self.holders.contains_key(&link).then_some(link)),
            None => self.holders.iter().filter(|(_, holder)| !holder.is_link).map(|(id, _)| *id).collect(),
        }
    }

    pub fn holder_name(&self, holder: UserId) -> String {
        self.holders.get(&holder).map_or_else(|| holder.to_string(), |holder| holder.name.clone())
    }

    /// Returns the name of a share link, which may have ended.
    pub fn link_name(&self, link: UserId) -> Option<String> {
        self.links.get(&link).map(|link| &link.name).or(self.catalog.link_names.get(&link)).cloned()
    }

    /// Updates a copy's state after the cluster has applied an action, with the balance that it reported.
    pub fn apply(&mut self, image: ImageId, action: ImageRightsAction, balance: Option<ViewBalance>) {
        let Some(Some(state)) = self.states.get_mut(&image) else { return };
        match action {
            ImageRightsAction::Expire { at } => state.expires = at,
            ImageRightsAction::Grant { user, .. }
            | ImageRightsAction::SetQuota { user, .. }
            | ImageRightsAction::Revoke { user } => {
                let Some(balance) = balance else { return };
                // A repeated grant is answered with the balance of its first run, which may be outdated.
                let is_repeat = matches!(action, ImageRightsAction::Grant { .. })
                    && state.rights.get(&user).is_some_and(|known| known.granted >= balance.granted);
                if !is_repeat {
                    state.rights.insert(user, balance);
                }
                self.notes.insert((image, user), balance);
            }
            _ => {}
        }
    }

    /// Adds the share links with this name to the holders, including those that have ended.
    pub fn add_links_named(&mut self, name: &str) {
        let folded = fold_name(name);
        let active = self.links.iter().map(|(id, link)| (id, &link.name));
        for (id, name) in active.chain(&self.catalog.link_names) {
            if fold_name(name) == folded {
                self.holders.insert(*id, Holder { name: name.clone(), is_link: true });
            }
        }
    }
}

/// The owner's copies, indexed by their contents and names.
#[derive(Clone, Default)]
pub struct Catalog {
    entries: BTreeMap<ImageId, CatalogEntry>,
    by_contents: BTreeMap<Contents, BTreeMap<String, Vec<ImageId>>>,
    link_names: BTreeMap<UserId, String>,
}

impl Catalog {
    pub fn insert(&mut self, entry: CatalogEntry) {
        let image = entry.image;
        if let Some(earlier) = self.entries.get(&image)
            && let Some(names) = self.by_contents.get_mut(&earlier.contents())
        {
            names.values_mut().for_each(|images| images.retain(|other| *other != image));
        }
        let names = self.by_contents.entry(entry.contents()).or_default();
        names.entry(normalize_name(&entry.name)).or_default().push(image);
        self.link_names.extend(entry.link.clone());
        self.entries.insert(image, entry);
    }

    pub fn get(&self, image: ImageId) -> Option<&CatalogEntry> {
        self.entries.get(&image)
    }

    pub fn entries(&self) -> impl Iterator<Item = &CatalogEntry> {
        self.entries.values()
    }

    pub fn contents(&self, image: ImageId) -> Contents {
        self.get(image).map_or_else(|| Contents::unknown(image), CatalogEntry::contents)
    }

    pub fn name(&self, image: ImageId) -> String {
        self.get(image).map_or_else(|| image.to_string(), |entry| entry.name.clone())
    }

    pub fn is_cleaned(&self, image: ImageId) -> bool {
        self.get(image).is_some_and(CatalogEntry::is_cleaned)
    }

    pub fn may_have_location(&self, image: ImageId) -> bool {
        let location = self.get(image).and_then(|entry| entry.location);
        matches!(location, None | Some(CopyLocation::Present))
    }

    /// Returns an argument that selects the copy in a command.
    pub fn label(&self, image: ImageId) -> String {
        let file = self.get(image).and_then(|entry| entry.file.as_ref());
        file.map_or_else(|| id_prefix(image), |file| file.display().to_string())
    }

    /// Returns the share link for which the copy was made.
    pub fn link(&self, image: ImageId) -> Option<UserId> {
        self.get(image)?.link.as_ref().map(|(id, _)| *id)
    }

    pub fn copies(&self, contents: &Contents) -> impl Iterator<Item = ImageId> + use<'_> {
        self.by_contents.get(contents).into_iter().flat_map(BTreeMap::values).flatten().copied()
    }

    /// Returns the copies that were made of these contents under this file name.
    pub fn copies_named(&self, contents: &Contents, name: &str) -> &[ImageId] {
        let copies = self.by_contents.get(contents).and_then(|names| names.get(&normalize_name(name)));
        copies.map_or(&[], Vec::as_slice)
    }
}
