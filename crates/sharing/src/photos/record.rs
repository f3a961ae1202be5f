//! What the owner's log says, after replaying its entries in order.

use std::collections::{BTreeMap, BTreeSet};

use image_cloud_protocol::id::{ImageId, UserId};
use image_cloud_protocol::user::UnixMillis;

use super::capture_time::CaptureTime;
use super::entry::{Block, Contents, Entry, Gave, Lift, Move, Place, Route};

/// Numbers the photos of one [`Record`]. It is never stored.
pub type PhotoId = usize;

/// A copy, and a user or share link with views of it.
pub type Holding = (ImageId, UserId);

#[derive(Clone, Default)]
pub struct Record {
    versions: BTreeMap<Contents, Version>,
    /// The versions of each photo, oldest first.
    pub(super) photos: Vec<Vec<Contents>>,
    pub latest_at_path: BTreeMap<String, Contents>,
    pub gifts: BTreeMap<Holding, Gift>,
    /// The copy that holds each user's balance of a photo.
    balances: BTreeMap<(PhotoId, UserId), ImageId>,
    /// The copies from which a gift has moved away.
    pub old_copies: BTreeSet<Holding>,
    /// The moves whose views have not arrived, by their destination.
    pub unfinished_moves: BTreeMap<Holding, Move>,
    /// See [`Entry::Closed`].
    pub closed: BTreeMap<Holding, u64>,
    pub expiries: BTreeMap<ImageId, Option<UnixMillis>>,
    pub blocks: Vec<Block>,
    /// Each lift, with the number of blocks that precede it.
    pub lifts: BTreeMap<Contents, Vec<(usize, Lift)>>,
}

#[derive(Clone)]
pub struct Version {
    pub photo: PhotoId,
    /// Higher for contents that were first seen later.
    pub rank: usize,
    pub taken: Option<CaptureTime>,
    pub places: BTreeSet<Place>,
    /// Where the edits of this version appeared.
    pub edited_at: BTreeSet<Place>,
}

/// What the owner gave a user on one copy.
#[derive(Clone)]
pub struct Gift {
    pub contents: Contents,
    pub numbers: BTreeMap<Route, u64>,
    /// See [`Gave::is_own`].
    pub is_own: bool,
    /// Whether the views were taken away since the latest giving.
    pub is_closed: bool,
    /// See [`Entry::Resetting`].
    pub is_resetting: bool,
    pub path: Option<String>,
}

impl Gift {
    pub fn number(&self) -> u64 {
        self.numbers.values().copied().max().unwrap_or(0)
    }

    /// Whether the views only come from a `grant`. They are added to a balance that moves to this copy.
    pub fn is_loose(&self) -> bool {
        self.is_own && self.numbers.keys().all(|route| *route == Route::Grant)
    }
}

impl Record {
    pub fn apply(&mut self, entry: Entry) {
        match entry {
            Entry::Seen { contents, place, taken, previous } => self.see(contents, place, taken, previous),
            Entry::Gave(gave) => self.give(gave),
            Entry::Move(movement) => self.start_move(movement),
            Entry::Moved { to, holder } => _ = self.unfinished_moves.remove(&(to, holder)),
            Entry::Closed { image, holder, granted } => {
                self.closed.insert((image, holder), granted);
                self.unfinished_moves.remove(&(image, holder));
                self.gifts.entry((image, holder)).and_modify(|gift| gift.is_closed = true);
            }
            Entry::Resetting { image, holder } => {
                self.gifts.entry((image, holder)).and_modify(|gift| gift.is_resetting = true);
            }
            Entry::Expires { image, at } => _ = self.expiries.insert(image, at),
            Entry::Block(block) => self.blocks.push(block),
            Entry::Lift(lift) => self.lifts.entry(lift.contents.clone()).or_default().push((self.blocks.len(), lift)),
        }
    }

    fn see(
        &mut self,
        contents: Contents,
        place: Option<Place>,
        taken: Option<CaptureTime>,
        previous: Option<Contents>,
    ) {
        // Photos never merge, so only new contents can be an edit.
        if !self.versions.contains_key(&contents) {
            let photo = if let Some(previous) = previous.and_then(|previous| self.versions.get_mut(&previous)) {
                previous.edited_at.extend(place.clone());
                previous.photo
            } else {
                self.photos.push(Vec::new());
                self.photos.len() - 1
            };
            self.photos[photo].push(contents.clone());
            let rank = self.versions.len();
            let version = Version { photo, rank, taken: None, places: BTreeSet::new(), edited_at: BTreeSet::new() };
            self.versions.insert(contents.clone(), version);
        }
        if let Some(version) = self.versions.get_mut(&contents) {
            version.taken = taken.or(version.taken.take());
            version.places.extend(place.clone());
        }
        if let Some(Place::Path(path)) = place {
            self.latest_at_path.insert(path, contents);
        }
    }

    fn give(&mut self, gave: Gave) {
        let Gave { image, contents, holder, route, number, is_own, path } = gave;
        let mut gift = self.gifts.remove(&(image, holder)).unwrap_or_else(|| Gift {
            contents: contents.clone(),
            numbers: BTreeMap::new(),
            is_own,
            is_closed: false,
            is_resetting: false,
            path: None,
        });
        gift.contents = contents;
        gift.is_own = is_own;
        gift.path = path.or(gift.path);
        if let Some(number) = number {
            gift.is_closed &= number == 0 && route != Route::Grant;
            gift.is_resetting &= number == 0;
            gift.numbers.insert(route, number);
        } else {
            gift.numbers.remove(&route);
        }
        self.place_gift((image, holder), gift);
    }

    fn start_move(&mut self, movement: Move) {
        let source = (movement.from, movement.holder);
        let destination = (movement.to, movement.holder);
        if let Some(gift) = self.gifts.remove(&source) {
            self.place_gift(destination, Gift { contents: movement.contents.clone(), ..gift });
        }
        self.old_copies.insert(source);
        self.unfinished_moves.insert(destination, movement);
    }

    fn place_gift(&mut self, (image, holder): Holding, gift: Gift) {
        if !gift.is_own
            && let Some(photo) = self.photo(&gift.contents)
        {
            self.balances.insert((photo, holder), image);
        }
        self.old_copies.remove(&(image, holder));
        self.gifts.insert((image, holder), gift);
    }

    pub fn version(&self, contents: &Contents) -> Option<&Version> {
        self.versions.get(contents)
    }

    pub fn all_versions(&self) -> impl Iterator<Item = (&Contents, &Version)> {
        self.versions.iter()
    }

    pub fn photo(&self, contents: &Contents) -> Option<PhotoId> {
        self.version(contents).map(|version| version.photo)
    }

    pub fn photos_of<'a>(&self, contents: impl IntoIterator<Item = &'a Contents>) -> BTreeSet<PhotoId> {
        contents.into_iter().filter_map(|contents| self.photo(contents)).collect()
    }

    pub fn rank(&self, contents: &Contents) -> usize {
        self.version(contents).map_or(0, |version| version.rank)
    }

    pub fn versions(&self, photo: PhotoId) -> &[Contents] {
        &self.photos[photo]
    }

    pub fn versions_of(&self, photos: &BTreeSet<PhotoId>) -> Vec<Contents> {
        photos.iter().flat_map(|photo| self.versions(*photo)).cloned().collect()
    }

    /// Returns the copy that holds the user's balance of the photo with these contents.
    pub fn balance(&self, contents: &Contents, user: UserId) -> Option<ImageId> {
        let image = *self.balances.get(&(self.photo(contents)?, user))?;
        self.gifts.contains_key(&(image, user)).then_some(image)
    }
}
