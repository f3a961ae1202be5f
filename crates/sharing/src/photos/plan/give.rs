//! A user has one balance of a photo, and a repeat changes nothing.
//!
//! A gift's *number* is the largest of its routes' numbers. The balance changes only if that number does, or if the
//! gift was closed. It then becomes the number, less the views used on any copy. Otherwise, it only moves.

use std::collections::{BTreeMap, BTreeSet};

use image_cloud_protocol::id::{ImageId, UserId};
use image_cloud_protocol::user::UnixMillis;

use super::work::GiftUpdate;
use super::{Delivery, Expiry, Planner, Target};
use crate::photos::entry::{Contents, Gave, Route};
use crate::photos::record::Gift;
use crate::photos::step::Views;
use crate::photos::world::Input;

/// What a command wants to give one user of one photo.
pub(super) struct Wish<'a> {
    pub holder: UserId,
    pub contents: &'a Contents,
    pub route: Route,
    pub number: u64,
    /// The copy that has the gift now.
    pub current: Option<ImageId>,
    pub is_own: bool,
    pub path: Option<String>,
}

/// The deliveries so far, by the position of their photo in the command, and by copy.
pub(super) type Deliveries = BTreeMap<(usize, Target), Delivery>;

impl Planner<'_> {
    pub(super) fn gift(&self, image: Option<ImageId>, holder: UserId) -> Option<&Gift> {
        self.record.gifts.get(&(image?, holder))
    }

    /// Whether the copy has a gift for the holder that no other may be moved onto.
    pub(super) fn has_gift(&self, image: ImageId, holder: UserId) -> bool {
        self.gift(Some(image), holder).is_some_and(|gift| !gift.is_loose())
    }

    /// Whether the wish is for contents that the user still has.
    pub(super) fn is_held(&self, wish: &Wish<'_>) -> bool {
        let has_contents = self.gift(wish.current, wish.holder).is_some_and(|gift| gift.contents == *wish.contents);
        has_contents && wish.current.is_some_and(|image| self.world.is_held((image, wish.holder)))
    }

    /// Returns the file that the user's balance was given from, if it still holds that photo.
    pub(super) fn earlier_file(&self, contents: &Contents, holder: UserId) -> Option<String> {
        let path = self.gift(self.record.balance(contents, holder), holder)?.path.as_ref()?;
        let found = self.world.originals.get(path)?;
        (self.record.photo(found) == self.record.photo(contents)).then(|| path.clone())
    }

    /// Returns the expiry from `--expires` that moves with a gift.
    pub(super) fn inherited_expiry(&self, current: Option<ImageId>) -> Option<UnixMillis> {
        self.world.state(current?)?.own_expiry().filter(|expiry| *expiry > self.world.now)
    }

    /// Chooses one of the input's files, or else a new copy. An expiry binds all recipients of a copy, so it must match.
    pub(super) fn choose_target(&self, input: &Input, wish: Option<&Wish<'_>>, requested: Option<Expiry>) -> Target {
        let world = self.world;
        let current = wish.and_then(|wish| wish.current);
        let inherited = self.inherited_expiry(current);
        if let Some(image) = input.encrypted {
            // A copy that the owner did not name must not lift the user's expiry.
            return match current.filter(|_| input.is_in_folder && inherited.is_some()) {
                None => Target::Existing(image),
                Some(current) if world.catalog.contents(current) == input.contents => Target::Existing(current),
                Some(_) => Target::New { expires: inherited },
            };
        }
        let named = world.catalog.copies_named(&input.contents, &input.name);
        let fits = |image: &ImageId| {
            let expires = world.state(*image).and_then(|state| state.own_expiry());
            let has_expiry = requested.map_or(expires == inherited, |requested| requested.is_met_by(expires));
            let is_free = named.contains(image) && !wish.is_some_and(|wish| self.has_gift(*image, wish.holder));
            let is_usable = world.can_open(*image) && has_expiry && !self.lacks_location(*image);
            is_usable && (Some(*image) == current || is_free)
        };
        let rank = |image: &ImageId| (Some(*image) != current, world.catalog.may_have_location(*image));
        match input.files.iter().copied().filter(fits).min_by_key(rank) {
            Some(image) => Target::Existing(image),
            None => Target::New { expires: requested.map(|requested| requested.at).or(inherited) },
        }
    }

    pub(super) fn update_gift(&mut self, wish: &Wish<'_>, target: Target) -> GiftUpdate {
        let holder = wish.holder;
        let gift = self.gift(wish.current, holder);
        let from = wish.current.filter(|current| target != Target::Existing(*current));
        let has_lapsed = from.is_some_and(|from| self.world.has_lapsed(from));
        let views = if has_lapsed { Some(Views::AtLeast(new_number(gift, wish))) } else { self.new_views(wish) };
        let is_first = gift.is_none() && wish.route == Route::Direct && matches!(target, Target::New { .. });
        let placeholder = ImageId([0; 32]);
        let gave = Gave::new((placeholder, holder), wish.contents.clone(), wish.route.clone(), Some(wish.number));
        let update = GiftUpdate {
            gave: Gave { is_own: wish.is_own, path: wish.path.clone(), ..gave },
            from,
            has_lapsed,
            is_new_route: self.is_missing(wish) || gift.is_none_or(|gift| !gift.numbers.contains_key(&wish.route)),
            views,
            views_in_header: match views {
                Some(Views::AtLeast(views @ 1..)) if is_first => Some(views),
                _ => None,
            },
        };
        self.plan.stale_offers.extend(from.map(|from| (from, holder)));
        update
    }

    /// Returns how the balance changes, or `None` if it stays.
    pub(super) fn new_views(&self, wish: &Wish<'_>) -> Option<Views> {
        let gift = self.gift(wish.current, wish.holder);
        let number = new_number(gift, wish);
        let unused = || number.saturating_sub(self.used_views(wish));
        let (Some(current), Some(gift)) = (wish.current, gift) else { return Some(Views::AtLeast(unused())) };
        let permission = self.world.permission((current, wish.holder));
        if number < gift.number() {
            Some(Views::Exactly(unused()))
        } else if gift.is_closed || gift.is_resetting || number > gift.number() {
            Some(Views::AtLeast(unused()))
        } else if self.is_missing(wish) {
            Some(Views::AtLeast(permission.noted.map_or_else(unused, |noted| noted.left)))
        } else {
            None
        }
    }

    /// Whether the ledger lacks the gift's balance, e.g. after a restore.
    fn is_missing(&self, wish: &Wish<'_>) -> bool {
        let Some(holding) = wish.current.map(|current| (current, wish.holder)) else { return false };
        self.world.permission(holding).actual.is_none() && !self.record.unfinished_moves.contains_key(&holding)
    }

    /// Counts the views that the user has spent, leased or burned of this gift, on its present and earlier copies.
    fn used_views(&self, wish: &Wish<'_>) -> u64 {
        let world = self.world;
        let copies = match (wish.is_own, wish.current) {
            (true, None) => Vec::new(),
            (true, Some(current)) => world.catalog.copies_named(wish.contents, &world.catalog.name(current)).to_vec(),
            (false, _) => world.copies_of(&self.record, &BTreeSet::from_iter(self.record.photo(wish.contents))),
        };
        let is_counted = |image: &ImageId| Some(*image) == wish.current || !self.has_gift(*image, wish.holder);
        copies.into_iter().filter(is_counted).map(|image| world.permission((image, wish.holder)).used()).sum()
    }
}

fn new_number(gift: Option<&Gift>, wish: &Wish<'_>) -> u64 {
    wish.number.max(gift.map_or(0, |gift| number_of_other_routes(gift, &wish.route)))
}

pub(super) fn number_of_other_routes(gift: &Gift, route: &Route) -> u64 {
    gift.numbers.iter().filter(|(other, _)| *other != route).map(|(_, number)| *number).max().unwrap_or(0)
}

/// Returns the delivery of a copy, after adding it if it is new.
pub(super) fn delivery(
    deliveries: &mut Deliveries,
    position: usize,
    input: Option<usize>,
    target: Target,
) -> &mut Delivery {
    let new = || Delivery { input, target, until: None, gifts: Vec::new(), is_requested: input.is_some() };
    deliveries.entry((position, target)).or_insert_with(new)
}

impl Delivery {
    /// A copy that the user holds and keeps needs no new expiry: `repair` has applied the blocks that close anything.
    pub(super) fn add(&mut self, update: GiftUpdate, until: Option<UnixMillis>, is_held: bool) {
        let until = until.filter(|_| !is_held || update.from.is_some());
        self.until = self.until.into_iter().chain(until).min();
        self.gifts.push(update);
    }
}
