//! Records what the log does not explain: the work of earlier releases, other computers and `UserSession::act`.
//!
//! Views become a gift. A revoked or zeroed balance, an early expiry or a former album image becomes an *inferred*
//! block, unless an album's record shows a replacement or a removed recipient.

use std::collections::{BTreeMap, BTreeSet};

use image_cloud_protocol::id::{ImageId, UserId};
use image_cloud_protocol::user::UnixMillis;

use super::Planner;
use crate::album_record::{AlbumRecord, LinkState};
use crate::allowance::Allowance;
use crate::names::fold_name;
use crate::photos::entry::{Block, Contents, Entry, Gave, Route, Scope};
use crate::photos::record::Holding;
use crate::photos::see::guess_place;

/// The contents to block, by scope and start.
type Inferred = BTreeMap<(Scope, Option<UnixMillis>), BTreeSet<Contents>>;

impl Planner<'_> {
    pub(super) fn adopt(&mut self) {
        let world = self.world;
        let mut holdings = self.observed_holdings();
        // The first copy of a photo gets the balance, so prefer one that is open, and then one in an album.
        let is_in_album = |image| world.albums.iter().any(|album| album.album.images.contains(&image));
        holdings.sort_by_cached_key(|holding| (!world.is_held(*holding), !is_in_album(holding.0)));
        let mut inferred = Inferred::new();
        for holding in holdings {
            let had_gift = self.record.gifts.contains_key(&holding);
            self.adopt_gift(holding);
            self.adopt_revocation(holding, had_gift, &mut inferred);
        }
        for image in world.states.keys() {
            self.adopt_expiry(*image, &mut inferred);
        }
        for (scope, contents) in self.blocks_of_albums() {
            inferred.entry((scope, None)).or_default().insert(contents);
        }
        for ((scope, from), contents) in inferred {
            self.log(Entry::Block(Block { is_inferred: true, ..Block::new(scope, from, Vec::from_iter(contents)) }));
        }
    }

    pub(super) fn observed_holdings(&self) -> Vec<Holding> {
        let holdings_of = |image: &ImageId| {
            let image = *image;
            self.world.holders_of(image).into_iter().map(move |holder| (image, holder))
        };
        self.world.states.keys().flat_map(holdings_of).collect()
    }

    fn adopt_gift(&mut self, holding: Holding) {
        let (image, holder) = holding;
        let world = self.world;
        let permission = world.permission(holding);
        let is_known = self.record.gifts.contains_key(&holding) || self.record.old_copies.contains(&holding);
        let has_had_views = permission.granted() > 0 || permission.noted.is_some();
        let Some(entry) = world.catalog.get(image) else { return };
        if is_known || !has_had_views || entry.link.is_some() {
            return;
        }

        let access = (self.world.holder_name(holder), image);
        let mut numbers = Vec::new();
        for album in world.albums.iter().filter(|album| album.covers(&access)) {
            numbers.push((Route::Album(album.album.name.clone()), Some(album.album.readers[&access.0])));
        }
        let is_in_album = !numbers.is_empty();
        if !is_in_album || world.direct_shares.contains(&access) {
            let terms = world.state(image).and_then(|state| state.terms.as_ref());
            let in_header = terms.and_then(|terms| terms.rights.get(&holder)).copied();
            // An album's refill must not take the views of a direct share, whose number is unknown.
            let number = in_header.unwrap_or(if is_in_album { permission.left() + permission.used() } else { 0 });
            numbers.push((Route::Direct, (!self.has_left_album(holding)).then_some(number)));
        }

        // `share` and albums name their files `locked_NAME.png`, so any other file comes from `encrypt`.
        let file_name = entry.file.as_ref().and_then(|file| file.file_name()).unwrap_or_default();
        let is_shared = is_in_album || file_name.to_string_lossy().starts_with("locked_");
        let contents = entry.contents();
        let is_own = !is_shared || self.record.balance(&contents, holder).is_some();
        let path = guess_place(entry).path().filter(|_| is_shared).map(str::to_owned);
        for (route, number) in numbers {
            let gave = Gave::new(holding, contents.clone(), route, number);
            self.log(Entry::Gave(Gave { is_own, path: path.clone(), ..gave }));
        }
    }

    fn adopt_revocation(&mut self, holding: Holding, had_gift: bool, inferred: &mut Inferred) {
        let (image, holder) = holding;
        let permission = self.world.permission(holding);
        if permission.was_taken_away() != Some(true) || self.record.old_copies.contains(&holding) {
            return;
        }
        let granted = permission.granted();
        let is_explained = self.record.closed.get(&holding).is_some_and(|closed| granted <= *closed);
        let has_new_gift = !had_gift && self.record.gifts.contains_key(&holding);
        if !is_explained || has_new_gift {
            self.log(Entry::Closed { image, holder, granted });
        }
        if !is_explained && !self.has_left_album(holding) {
            let scope = Scope::Name(fold_name(&self.world.holder_name(holder)));
            inferred.entry((scope, None)).or_default().insert(self.world.catalog.contents(image));
        }
    }

    /// Whether an album has taken this copy from the holder, because one of them has left it.
    fn has_left_album(&self, (image, holder): Holding) -> bool {
        let name = self.world.holder_name(holder);
        let is_link = self.world.catalog.link(image).is_some();
        let has_left = |record: &AlbumRecord| {
            let AlbumRecord { album, state } = record;
            if is_link {
                let link = state.links.get(&holder);
                let is_stale = link.is_some_and(|link| !link.copies.values().any(|copy| *copy == image));
                return is_stale || state.former_links.contains(&holder);
            }
            let had_image = album.images.contains(&image) || state.former_images.contains(&image);
            let had_recipient = album.readers.contains_key(&name) || state.former_recipients.contains(&name);
            had_image && had_recipient && !record.shares(&(name.clone(), image))
        };
        let is_closed = self.world.permission((image, holder)).was_taken_away() == Some(true);
        let mut albums = self.world.albums.iter().chain(&self.world.deleted_albums);
        let is_shared = self.world.albums.iter().any(|album| album.shares(&(name.clone(), image)));
        is_closed && !is_shared && albums.any(has_left)
    }

    fn adopt_expiry(&mut self, image: ImageId, inferred: &mut Inferred) {
        let Some(state) = self.world.state(image) else { return };
        let (Some(at), Some(terms)) = (state.expires, &state.terms) else { return };
        let link = self.world.catalog.link(image).and_then(|link| self.world.links.get(&link));
        let expected = link.map(|link| link.until).or(terms.expires);
        let is_explained = self.record.expiries.get(&image) == Some(&Some(at));
        if !is_explained && expected.is_none_or(|expected| at < expected) {
            self.log(Entry::Expires { image, at: Some(at) });
            inferred.entry((Scope::Everyone, Some(at))).or_default().insert(self.world.catalog.contents(image));
        }
    }

    /// Returns the removed images and the links' revocations that only an album's record has.
    fn blocks_of_albums(&self) -> BTreeSet<(Scope, Contents)> {
        let world = self.world;
        let mut found = BTreeSet::new();
        for album in &world.albums {
            for image in self.removed_images(album) {
                found.insert((Scope::Album(fold_name(&album.album.name)), world.catalog.contents(image)));
            }
            // Not every release recorded the name of an active link.
            let name_of = |id, link: &LinkState| world.link_name(id).unwrap_or_else(|| link.name.clone());
            let active = album.state.links.iter().map(|(id, link)| (name_of(*id, link), link));
            let ended = album.state.ended_links.values().map(|link| (link.name.clone(), link));
            for (name, link) in active.chain(ended) {
                let revoked = link.allowances.iter().filter(|(_, allowance)| **allowance == Allowance::Revoked);
                found.extend(revoked.map(|(image, _)| (Scope::Name(fold_name(&name)), world.catalog.contents(*image))));
            }
        }
        if found.is_empty() {
            return found;
        }
        for block in &self.record.blocks {
            for contents in &block.contents {
                found.remove(&(block.scope.clone(), contents.clone()));
            }
        }
        for (_, lift) in self.record.lifts.values().flatten() {
            found.remove(&(lift.scope.clone(), lift.contents.clone()));
        }
        found
    }

    /// Returns the former images that were not replaced by another version, or by a file at the same path.
    fn removed_images(&self, album: &AlbumRecord) -> Vec<ImageId> {
        let catalog = &self.world.catalog;
        let mut removed = Vec::from_iter(&album.state.former_images | &album.state.removed_images);
        if removed.is_empty() {
            return removed;
        }
        let photo = |image: ImageId| self.record.photo(&catalog.contents(image));
        let place = |image: ImageId| catalog.get(image).map(guess_place);
        let photos: BTreeSet<_> = album.images().map(photo).collect();
        let places: BTreeSet<_> = album.images().map(place).collect();
        removed.retain(|image| !photos.contains(&photo(*image)) && !places.contains(&place(*image)));
        removed
    }

    /// Whether the user with this name, or any link with it, still has these contents.
    pub(super) fn is_held_by_name(&self, name: &str, contents: &Contents) -> bool {
        let name = fold_name(name);
        let has_name = |holder: &UserId| fold_name(&self.world.holder_name(*holder)) == name;
        self.world.catalog.copies(contents).any(|image| {
            self.world.holders_of(image).into_iter().filter(has_name).any(|holder| self.world.is_held((image, holder)))
        })
    }
}
