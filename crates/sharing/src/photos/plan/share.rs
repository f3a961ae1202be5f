//! Plans `share` and `encrypt`.

use std::collections::{BTreeMap, BTreeSet};

use image_cloud_protocol::id::{ImageId, UserId};
use image_cloud_protocol::user::UnixMillis;

use super::give::{Deliveries, Wish, delivery};
use super::{Cleaning, LinkCopy, LinkUpdate, Planner, Verdict, WithheldImage, WithheldReason};
use crate::LinkRecipient;
use crate::names::{fold_name, normalize_name};
use crate::photos::entry::{Contents, Place, Route, Scope};
use crate::photos::record::PhotoId;
use crate::photos::step::Step;
use crate::photos::world::{Input, scopes_of_name};

/// The expiry that `--expires` asks for.
#[derive(Clone, Copy)]
pub struct Expiry {
    pub at: UnixMillis,
    pub lifetime_ms: u64,
}

impl Expiry {
    /// Whether `expires` is as requested, or at most a tenth sooner. A week's share can thus be resumed for 17 hours.
    pub(super) fn is_met_by(self, expires: Option<UnixMillis>) -> bool {
        let shortfall_ms = expires.and_then(|expires| self.at.0.checked_sub(expires.0));
        shortfall_ms.is_some_and(|shortfall_ms| shortfall_ms <= self.lifetime_ms / 10)
    }
}

/// What `encrypt` gives of one input.
#[derive(Clone, Default)]
pub struct EncryptTerms {
    pub users: BTreeMap<UserId, u64>,
    /// The start of a future block.
    pub until: Option<UnixMillis>,
}

/// Identifies one of a user's gifts.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum GiftKey {
    Balance(Option<PhotoId>),
    Own(Contents, String),
}

impl Planner<'_> {
    pub(super) fn share(
        &mut self,
        users: &[(UserId, u64)],
        links: &[LinkRecipient],
        expiry: Option<Expiry>,
        restores: bool,
    ) {
        self.adopt();
        if restores {
            let user_names: Vec<String> = users.iter().map(|(user, _)| self.world.holder_name(*user)).collect();
            for name in user_names.iter().chain(links.iter().map(|link| &link.name)) {
                self.restore_name(name);
            }
        }
        self.repair();
        if let Some(expiry) = expiry {
            self.shorten_earlier_links(expiry.at);
        }
        for link in links {
            self.share_link(link);
        }

        let mut deliveries = Deliveries::new();
        let mut duplicates = BTreeMap::new();
        for &(user, number) in users {
            self.share_with(user, number, expiry, &mut deliveries, &mut duplicates);
        }
        if users.is_empty() && links.is_empty() {
            for (index, input) in self.inputs.iter().enumerate() {
                delivery(&mut deliveries, index, Some(index), self.choose_target(input, None, expiry));
            }
        }
        for (index, _) in deliveries.keys() {
            duplicates.remove(index);
        }
        self.plan.duplicates = duplicates.into_iter().collect();
        self.plan.deliveries = deliveries.into_values().collect();
        self.plan.is_all_withheld =
            self.plan.deliveries.is_empty() && self.plan.links.is_empty() && !self.plan.withheld.is_empty();
    }

    fn restore_name(&mut self, name: &str) {
        self.restore_inputs(&scopes_of_name(name), &Scope::Name(fold_name(name)), name);
    }

    fn share_with(
        &mut self,
        user: UserId,
        number: u64,
        expiry: Option<Expiry>,
        deliveries: &mut Deliveries,
        duplicates: &mut BTreeMap<usize, usize>,
    ) {
        let inputs = self.inputs;
        let scopes = self.scopes(user);
        let mut order: Vec<usize> = (0..inputs.len()).collect();
        order.sort_by_cached_key(|index| self.record.rank(&inputs[*index].contents));

        let mut first_files = BTreeMap::new();
        let mut wishes: BTreeMap<GiftKey, (usize, Wish<'_>, Option<UnixMillis>)> = BTreeMap::new();
        for index in order {
            let input = &inputs[index];
            let photo = self.record.photo(&input.contents);
            let earlier_file = self.earlier_file(&input.contents, user).or_else(|| first_files.get(&photo).cloned());
            let wish = self.wish(input, user, number, earlier_file);
            let until = match self.verdict(&scopes, &input.contents, self.is_held(&wish)) {
                Verdict::Give { until } if input.encrypted.is_none_or(|image| self.world.can_open(image)) => until,
                verdict => {
                    let withheld = match verdict {
                        Verdict::Withhold(bar) => self.withheld(&input.label, &bar),
                        Verdict::Give { .. } => WithheldImage::new(&input.label, WithheldReason::Expired),
                    };
                    self.plan.withheld.push(withheld.for_user(self.world.holder_name(user), number));
                    continue;
                }
            };
            let key = if wish.is_own {
                GiftKey::Own(input.contents.clone(), normalize_name(&input.name))
            } else {
                first_files.extend(wish.path.clone().map(|path| (photo, path)));
                GiftKey::Balance(photo)
            };
            // Of several inputs for one gift, the newest version gets it, then a folder's best copy, then the first file.
            let merit = |input: &Input| {
                let copy = input.encrypted.filter(|_| input.is_in_folder);
                (!copy.is_some_and(|copy| self.lacks_location(copy)), copy.is_some() && copy == wish.current)
            };
            match wishes.get(&key) {
                Some((chosen, earlier, _))
                    if earlier.contents == wish.contents && merit(input) <= merit(&inputs[*chosen]) =>
                {
                    _ = duplicates.insert(index, *chosen);
                }
                _ => duplicates.extend(wishes.insert(key, (index, wish, until)).map(|(older, ..)| (older, index))),
            }
        }
        for (index, wish, until) in wishes.into_values() {
            let target = self.choose_target(&inputs[index], Some(&wish), expiry);
            let cleaning = Cleaning { input: Some(index), is_requested: true };
            let Some(target) = self.protect_location(target, &wish, cleaning) else { continue };
            let update = self.update_gift(&wish, target);
            delivery(deliveries, index, Some(index), target).add(update, until, self.is_held(&wish));
        }
    }

    /// Finds the gift that an input stands for. That is the user's balance, unless the input has views of its own.
    fn wish<'i>(&self, input: &'i Input, holder: UserId, number: u64, earlier_file: Option<String>) -> Wish<'i> {
        let contents = &input.contents;
        let balance = self.record.balance(contents, holder);
        let named = self.world.catalog.copies_named(contents, &input.name);
        // An image from `encrypt` has no path. It is shared only if its file is at hand, and its views never move.
        let is_at_hand = |image: &ImageId| {
            input.files.contains(image)
                || self.gift(Some(*image), holder).is_some_and(|gift| gift.is_own && gift.path.is_some())
        };
        let gift_at_hand = match input.encrypted {
            Some(image) => Some(image).filter(|image| self.has_gift(*image, holder)),
            None => {
                let with_gift = named.iter().copied().filter(|image| self.has_gift(*image, holder));
                with_gift.filter(is_at_hand).min_by_key(|image| (!input.files.contains(image), Some(*image) != balance))
            }
        };
        let path = input.place.as_ref().and_then(Place::path).map(str::to_owned);
        let has_other_name = |file: &String| Place::Path(file.clone()).file_name() != normalize_name(&input.name);
        let is_duplicate = path.is_some() && earlier_file.as_ref().is_some_and(has_other_name);
        let (current, is_own) = match gift_at_hand {
            Some(image) => (Some(image), balance.is_some_and(|balance| balance != image)),
            None if is_duplicate => (None, true),
            None => (balance, false),
        };
        let path = if is_own { path } else { earlier_file.or(path) };
        Wish { holder, contents, route: Route::Direct, number, current, is_own, path }
    }

    fn share_link(&mut self, link: &LinkRecipient) {
        let inputs = self.inputs;
        let scopes = scopes_of_name(&link.name);
        let mut added = Vec::new();
        for (index, input) in inputs.iter().enumerate() {
            let is_held = !self.record.blocks.is_empty() && self.is_held_by_name(&link.name, &input.contents);
            match self.verdict(&scopes, &input.contents, is_held) {
                Verdict::Give { until } => added.push(LinkCopy { input: Some(index), image: None, views: None, until }),
                Verdict::Withhold(bar) => self.plan.withheld.push(self.withheld(&input.label, &bar).for_link(link)),
            }
        }
        if !added.is_empty() || inputs.is_empty() {
            self.plan.links.push(LinkUpdate::for_new_link(link.clone(), added));
        }
    }

    /// Ends the recipients' copies of these photos in earlier links at the same time. An album keeps its own.
    fn shorten_earlier_links(&mut self, at: UnixMillis) {
        let world = self.world;
        let photos = self.record.photos_of(self.inputs.iter().map(|input| &input.contents));
        let of_albums: BTreeSet<&UserId> = world.albums.iter().flat_map(|album| album.state.links.keys()).collect();
        for image in world.copies_of(&self.record, &photos) {
            let Some(link) = world.catalog.link(image) else { continue };
            if world.holders.contains_key(&link) && world.links.contains_key(&link) && !of_albums.contains(&link) {
                self.plan.repairs.push(vec![Step::ExpireBy(image, at)]);
            }
        }
    }

    pub(super) fn encrypt(&mut self, users: &[(UserId, u64)], restores: bool) {
        let inputs = self.inputs;
        self.adopt();
        for (user, _) in users.iter().filter(|_| restores) {
            self.restore_name(&self.world.holder_name(*user));
        }
        for input in inputs {
            let mut terms = EncryptTerms::default();
            for &(user, views) in users {
                let name = self.world.holder_name(user);
                let is_held = !self.record.blocks.is_empty() && self.is_held_by_name(&name, &input.contents);
                match self.verdict(&self.scopes(user), &input.contents, is_held) {
                    Verdict::Give { until } => {
                        terms.users.insert(user, views);
                        terms.until = terms.until.into_iter().chain(until).min();
                    }
                    Verdict::Withhold(bar) => {
                        self.plan.withheld.push(self.withheld(&input.label, &bar).for_user(name, views));
                    }
                }
            }
            let is_withheld = terms.users.is_empty() && !users.is_empty();
            self.plan.terms.push((!is_withheld).then_some(terms));
        }
    }
}

impl LinkUpdate {
    pub(super) fn for_new_link(recipient: LinkRecipient, added: Vec<LinkCopy>) -> LinkUpdate {
        LinkUpdate {
            id: None,
            recipient,
            is_named: true,
            changes_views: false,
            changes_preview: false,
            new_expiry: None,
            replaces_list: false,
            kept: BTreeSet::new(),
            added,
            steps: Vec::new(),
            limits: Vec::new(),
        }
    }
}
