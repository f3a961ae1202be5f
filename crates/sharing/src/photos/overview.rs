//! Tells who can open which of an owner's photos, without I/O. `survey.rs` gathers the facts.
//!
//! The ledger has a balance per copy and holder. The overview has one entry per photo and holder:
//!
//! ```text
//! ledger     a.jpg, first version: bob revoked    a.jpg, edited: bob 2 left    a.jpg, for a link: Oma 3 left
//! overview   a.jpg: bob 2 left, Oma 3 left
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use image_cloud_protocol::id::{ImageId, UserId};
use image_cloud_protocol::user::UnixMillis;
use serde::Serialize;

use super::blocks::Blocks;
use super::entry::{Contents, Scope};
use super::record::{Holding, PhotoId, Record};
use super::world::World;
use crate::album_record::AlbumRecord;
use crate::allowance::limit;

/// One of the owner's photos, with all its versions and copies.
#[derive(Clone, Debug, Serialize)]
pub struct OwnedPhoto {
    /// The first version, which identifies the photo across edits.
    pub id: Contents,
    pub name: String,
    /// The copy to display and to share. It has the newest version of all `copies`.
    pub image: ImageId,
    /// The encrypted file of that copy, if it is on this computer.
    #[serde(skip)]
    pub file: Option<PathBuf>,
    /// Whether a newer version was shared, of which no copy is left. Sharing this one would undo the edit.
    pub is_outdated: bool,
    pub copies: Vec<ImageId>,
    /// The version of every copy, as a number that is higher for later ones.
    #[serde(skip)]
    pub versions: BTreeMap<ImageId, usize>,
    /// The albums with this photo, and the copy that each of them lists.
    pub albums: BTreeMap<String, ImageId>,
    pub access: Vec<Access>,
}

/// What one user or share link may do with a photo.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Access {
    pub holder: UserId,
    pub state: AccessState,
    /// The copy with the holder's views. `None` if the photo was withheld from the start.
    pub image: Option<ImageId>,
    /// `None` for unlimited views, also if those are withheld.
    pub left: Option<u64>,
    /// The views that were spent, leased or burned, on all copies.
    pub used: u64,
    /// The part of `used` that counts against the number of the gift on `image`.
    #[serde(skip)]
    pub used_of_gift: u64,
    pub expires: Option<UnixMillis>,
    pub last_view: Option<UnixMillis>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum AccessState {
    Open,
    UsedUp,
    Expired,
    /// The owner has taken the photo away, or a related one.
    Withheld,
}

/// Describes each photo that has a usable copy. The record must have seen every copy, and the world's holders are all
/// users and active links.
pub fn describe_photos(record: &Record, world: &World, last_views: &BTreeMap<Holding, UnixMillis>) -> Vec<OwnedPhoto> {
    let mut blocks = BTreeMap::new();
    for (&id, holder) in &world.holders {
        let mut scopes = holder.scopes(id);
        scopes.retain(|scope| *scope != Scope::Everyone);
        if record.blocks.iter().any(|block| scopes.contains(&block.scope)) {
            blocks.insert(id, Blocks::new(record, scopes));
        }
    }
    let describer = Describer { record, world, last_views, blocks };
    (0..record.photos.len()).filter_map(|photo| describer.photo(photo)).collect()
}

struct Describer<'a> {
    record: &'a Record,
    world: &'a World,
    last_views: &'a BTreeMap<Holding, UnixMillis>,
    /// Only the holders that have blocks.
    blocks: BTreeMap<UserId, Blocks>,
}

impl Describer<'_> {
    fn photo(&self, photo: PhotoId) -> Option<OwnedPhoto> {
        let (record, world) = (self.record, self.world);
        let all_copies = world.copies_of(record, &BTreeSet::from([photo]));
        let mut copies = all_copies.clone();
        copies.retain(|image| world.state(*image).is_some() && world.is_in_use(*image));
        let member = |album: &AlbumRecord| all_copies.iter().copied().find(|image| album.has_image(*image));
        let albums: BTreeMap<String, ImageId> =
            world.albums.iter().filter_map(|album| Some((album.album.name.clone(), member(album)?))).collect();
        let image = copies.iter().copied().max_by_key(|image| self.merit(*image, &albums))?;

        let rights = copies.iter().filter_map(|image| world.state(*image)).flat_map(|state| state.rights.keys());
        let mut holders: BTreeSet<UserId> = rights.copied().filter(|id| world.holders.contains_key(id)).collect();
        holders.extend(self.blocks.keys().filter(|id| self.is_in_album(**id, &albums)));
        let contents = world.catalog.contents(image);
        let versions: BTreeMap<ImageId, usize> =
            all_copies.iter().map(|copy| (*copy, record.rank(&world.catalog.contents(*copy)))).collect();
        Some(OwnedPhoto {
            is_outdated: versions.values().any(|version| *version > record.rank(&contents)),
            versions,
            id: record.versions(photo).first()?.clone(),
            name: world.catalog.name(image),
            image,
            file: world.files.get(&image).cloned(),
            access: holders.into_iter().filter_map(|holder| self.access(holder, &contents, &copies)).collect(),
            copies,
            albums,
        })
    }

    /// Ranks the copies to share. The version comes first, because sharing an older one would undo an edit. A copy with
    /// the location can be shared with or without it.
    fn merit(&self, image: ImageId, albums: &BTreeMap<String, ImageId>) -> impl Ord + use<> {
        let (world, catalog) = (self.world, &self.world.catalog);
        let version = self.record.rank(&catalog.contents(image));
        let has_file = world.files.contains_key(&image);
        let is_for_users = catalog.link(image).is_none();
        let never_expires = world.state(image).is_some_and(|state| state.expires.is_none());
        let is_member = albums.values().any(|member| *member == image);
        (version, has_file, is_for_users, world.can_open(image), never_expires, !catalog.is_cleaned(image), is_member)
    }

    /// Whether one of these albums has the holder. Nothing else would give a photo to someone who never had it.
    fn is_in_album(&self, holder: UserId, albums: &BTreeMap<String, ImageId>) -> bool {
        let user = self.world.holders.get(&holder).filter(|holder| !holder.is_link);
        let has_holder = |album: &AlbumRecord| match user {
            Some(user) => album.album.readers.contains_key(&user.name),
            None => album.state.links.contains_key(&holder),
        };
        self.world.albums.iter().any(|album| albums.contains_key(&album.album.name) && has_holder(album))
    }

    fn access(&self, holder: UserId, contents: &Contents, copies: &[ImageId]) -> Option<Access> {
        let world = self.world;
        let permission = |image: &ImageId| world.permission((*image, holder));
        let held: Vec<ImageId> = copies.iter().copied().filter(|image| permission(image).actual.is_some()).collect();
        let best_copy_state = held.iter().filter_map(|image| self.copy_state((*image, holder))).min();
        let state = match best_copy_state {
            Some(state @ (AccessState::Open | AccessState::UsedUp)) => state,
            _ if self.is_barred(holder, contents) => AccessState::Withheld,
            other => other?,
        };

        let balance = self.record.balance(contents, holder);
        let image = held.iter().copied().max_by_key(|image| {
            let has_state = self.copy_state((*image, holder)) == Some(state);
            // The holder's access lasts as long as its last copy.
            let expires = world.state(*image).and_then(|state| state.expires);
            let open_until = (state == AccessState::Open).then(|| expires.unwrap_or(UnixMillis(u64::MAX)));
            (has_state, open_until, Some(*image) == balance, self.record.rank(&world.catalog.contents(*image)))
        });
        let open = held.iter().filter(|image| world.can_open(**image));
        let left: u64 = open.map(|image| permission(image).left()).sum();
        let was_unlimited = image.is_some_and(|image| limit(Some(permission(&image).granted())).is_none());
        let has_own_gift = |copy: ImageId| self.record.gifts.get(&(copy, holder)).is_some_and(|gift| !gift.is_loose());
        let is_of_gift = |copy: &&ImageId| Some(**copy) == image || (image == balance && !has_own_gift(**copy));
        Some(Access {
            used_of_gift: held.iter().filter(is_of_gift).map(|copy| permission(copy).used()).sum(),
            holder,
            state,
            image,
            left: if state == AccessState::Withheld && was_unlimited { None } else { limit(Some(left)) },
            used: held.iter().map(|image| permission(image).used()).sum(),
            expires: image.and_then(|image| world.state(image)?.expires),
            last_view: held.iter().filter_map(|image| self.last_views.get(&(*image, holder))).max().copied(),
        })
    }

    /// Returns `None` if the log explains why the views have ended, e.g. with a move, a block or an album's edit.
    fn copy_state(&self, holding: Holding) -> Option<AccessState> {
        let permission = self.world.permission(holding);
        let is_explained = || self.record.closed.contains_key(&holding) || self.record.old_copies.contains(&holding);
        // Earlier releases also took a photo away with a quota of zero, and logged nothing.
        if permission.left() == 0 && permission.was_taken_away() == Some(true) && !is_explained() {
            return (!self.has_left_album(holding)).then_some(AccessState::Withheld);
        }
        if !permission.is_active() {
            return None;
        }
        match (self.world.can_open(holding.0), permission.left()) {
            (false, _) => Some(AccessState::Expired),
            (true, 0) => Some(AccessState::UsedUp),
            (true, _) => Some(AccessState::Open),
        }
    }

    fn has_left_album(&self, (image, holder): Holding) -> bool {
        let name = self.world.holder_name(holder);
        let has_left = |AlbumRecord { album, state }: &AlbumRecord| {
            let has_recipient_left = album.images.contains(&image) && state.former_recipients.contains(&name);
            state.former_images.contains(&image) || (has_recipient_left && !album.readers.contains_key(&name))
        };
        self.world.albums.iter().any(has_left)
    }

    fn is_barred(&self, holder: UserId, contents: &Contents) -> bool {
        let Some(blocks) = self.blocks.get(&holder) else { return false };
        blocks.bars(self.record, contents).iter().any(|bar| bar.has_started(self.world.now))
    }
}
