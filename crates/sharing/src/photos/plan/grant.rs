//! Plans `grant`, a positive `quota` and `approve`, which change one copy per balance.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use image_cloud_protocol::id::{ImageId, UserId};
use image_cloud_protocol::rights::ImageRightsAction;

use super::{Change, Planner, Unmatched, Verdict, WithheldImage, WithheldReason};
use crate::batch::stem;
use crate::photos::entry::{Entry, Gave, Route, Scope};
use crate::photos::record::Gift;
use crate::photos::step::Step;
use crate::photos::world::Input;

#[derive(Clone, Copy)]
pub enum ViewsChange {
    Add(u64),
    Set(u64),
}

/// A copy whose views may change, and the input that selects it.
type Selected = (usize, ImageId, UserId);

impl Planner<'_> {
    pub(super) fn change_views(&mut self, scope: &Scope, change: ViewsChange, restores: bool) {
        self.adopt();
        let user = self.world.holders.iter().find(|(_, holder)| !holder.is_link).map(|(id, _)| *id);
        let selected = match user {
            Some(user) => self.select_for_user(user),
            None => self.select_in_links(),
        };
        if restores {
            let holders: BTreeSet<UserId> =
                user.into_iter().chain(selected.iter().map(|(.., holder)| *holder)).collect();
            for holder in holders {
                // An expiry is not lifted, because it binds all recipients of a copy.
                let mut scopes = self.scopes(holder);
                scopes.retain(|scope| *scope != Scope::Everyone);
                scopes.extend(self.album_scopes());
                self.restore_inputs(&scopes, scope, &self.world.holder_name(holder));
            }
        }
        self.repair();
        for selected in selected {
            self.change_copy(selected, change);
        }
        self.plan.is_all_withheld = self.plan.changes.is_empty() && !self.plan.withheld.is_empty();
    }

    fn album_scopes(&self) -> BTreeSet<Scope> {
        let scopes = self.record.blocks.iter().map(|block| &block.scope);
        scopes.filter(|scope| matches!(scope, Scope::Album(_))).cloned().collect()
    }

    /// Returns the copies that an input leads to. An original prefers those with its name.
    fn copies_of_input(&self, input: &Input, is_wanted: impl Fn(ImageId) -> bool) -> Vec<ImageId> {
        let catalog = &self.world.catalog;
        if let Some(image) = input.encrypted.filter(|image| is_wanted(*image)) {
            return vec![image];
        }
        let mut exact = catalog.copies_named(&input.contents, &input.name).to_vec();
        exact.retain(|image| is_wanted(*image));
        if !exact.is_empty() {
            return exact;
        }
        // A link's copy may have another extension.
        let has_name = |image: &ImageId| stem(Path::new(&catalog.name(*image))) == stem(Path::new(&input.name));
        let (named, others): (Vec<ImageId>, Vec<ImageId>) =
            catalog.copies(&input.contents).filter(|image| is_wanted(*image)).partition(has_name);
        if named.is_empty() { others } else { named }
    }

    fn select_in_links(&mut self) -> Vec<Selected> {
        let world = self.world;
        let active_link = |image: ImageId| {
            let mut links = world.links.iter().filter(|(id, _)| world.holders.contains_key(id));
            let (id, _) = links.find(|(_, link)| link.copies.contains(&image))?;
            // An album's link may still list a copy that has left the album.
            let state = world.albums.iter().find_map(|album| album.state.links.get(id));
            state.is_none_or(|state| state.copies.values().any(|copy| *copy == image)).then_some(*id)
        };
        let mut selected = BTreeMap::new();
        for (index, input) in self.inputs.iter().enumerate() {
            let copies = self.copies_of_input(input, |image| active_link(image).is_some());
            let links: BTreeSet<UserId> = copies.iter().filter_map(|image| active_link(*image)).collect();
            match Vec::from_iter(links)[..] {
                [] => _ = self.plan.unmatched.insert(index, Unmatched::NotInLink),
                [link] => {
                    copies.into_iter().for_each(|image| _ = selected.entry(image).or_insert((index, image, link)));
                }
                ref links => {
                    let numbers: BTreeSet<u64> = links.iter().map(|link| world.links[link].number).collect();
                    self.plan.unmatched.insert(index, Unmatched::AmbiguousLink(Vec::from_iter(numbers)));
                }
            }
        }
        selected.into_values().collect()
    }

    /// Selects the copies with the user's gifts. A photo without one gets views on a single copy per file name.
    fn select_for_user(&mut self, user: UserId) -> Vec<Selected> {
        let (inputs, world) = (self.inputs, self.world);
        let has_gift = |image: ImageId| self.record.gifts.contains_key(&(image, user));
        let among_inputs: BTreeMap<ImageId, usize> =
            inputs.iter().enumerate().filter_map(|(index, input)| Some((input.encrypted?, index))).collect();
        let mut selected: BTreeMap<ImageId, usize> = among_inputs.clone();
        selected.retain(|image, _| has_gift(*image));
        for (index, input) in inputs.iter().enumerate().filter(|(_, input)| input.encrypted.is_none()) {
            let mut copies = self.copies_of_input(input, |image| has_gift(image) && !world.has_lapsed(image));
            // A folder with its own file of the photo does not widen access in another folder.
            if input.is_in_folder && copies.iter().any(|image| among_inputs.contains_key(image)) {
                copies.clear();
            }
            // Views that were only granted on a further copy are no second share, so they do not grow with the first.
            let newest = copies.last().copied();
            copies.retain(|image| self.has_gift(*image, user));
            if copies.is_empty() {
                copies.extend(newest);
            }
            copies.into_iter().for_each(|image| _ = selected.entry(image).or_insert(index));
        }

        let photo_of = |image: ImageId| self.record.photo(&world.catalog.contents(image));
        let is_balance = |image: &ImageId| self.record.balance(&world.catalog.contents(*image), user) == Some(*image);
        let settled: BTreeSet<_> = selected.keys().copied().filter(is_balance).map(photo_of).collect();
        let mut served: BTreeSet<_> =
            selected.keys().map(|image| (photo_of(*image), world.catalog.name(*image))).collect();
        let mut served_photos: BTreeSet<_> = selected.keys().copied().map(photo_of).collect();
        // Encrypted inputs come before originals, newer versions before older ones, and cleaned copies before others.
        let mut order: Vec<usize> = (0..inputs.len()).collect();
        order.sort_by_cached_key(|index| {
            let input = &inputs[*index];
            let is_cleaned = input.encrypted.is_some_and(|image| world.catalog.is_cleaned(image));
            (input.encrypted.is_none(), std::cmp::Reverse(self.record.rank(&input.contents)), !is_cleaned)
        });
        let mut old_copies = Vec::new();
        for index in order {
            let input = &inputs[index];
            let photo = self.record.photo(&input.contents);
            if settled.contains(&photo) || (input.encrypted.is_none() && served_photos.contains(&photo)) {
                continue;
            }
            let is_named = input.encrypted.is_some() && !input.is_in_folder;
            let all = match input.encrypted {
                Some(image) => vec![image],
                None => {
                    self.copies_of_input(input, |image| world.catalog.link(image).is_none() && !world.has_lapsed(image))
                }
            };
            let mut usable = all.clone();
            usable.retain(|image| is_named || !self.record.old_copies.contains(&(*image, user)));
            match usable[..] {
                [image] => {
                    if served.insert((photo, world.catalog.name(image))) {
                        selected.insert(image, index);
                        served_photos.insert(photo);
                    }
                }
                [] if !all.is_empty() => old_copies.push((index, photo)),
                [] => {
                    let has_lapsed =
                        world.catalog.copies(&input.contents).any(|image| world.catalog.link(image).is_none());
                    let reason = if has_lapsed { Unmatched::Lapsed } else { Unmatched::NotEncrypted };
                    self.plan.unmatched.insert(index, reason);
                }
                _ => _ = self.plan.unmatched.insert(index, Unmatched::AmbiguousCopy(usable)),
            }
        }
        for (index, photo) in old_copies {
            if served_photos.insert(photo) {
                let withheld = WithheldImage::new(&inputs[index].label, WithheldReason::OldCopy);
                self.plan.withheld.push(WithheldImage { recipient: Some(self.world.holder_name(user)), ..withheld });
            }
        }
        selected.into_iter().map(|(image, index)| (index, image, user)).collect()
    }

    fn change_copy(&mut self, (index, image, holder): Selected, change: ViewsChange) {
        let world = self.world;
        let input = &self.inputs[index];
        let contents = world.catalog.contents(image);
        let is_link = world.holders.get(&holder).is_some_and(|holder| holder.is_link);
        let (views, action) = match change {
            ViewsChange::Add(views) => (views, ImageRightsAction::Grant { user: holder, views }),
            ViewsChange::Set(left) => (left, ImageRightsAction::SetQuota { user: holder, left }),
        };
        let gift = self.gift(Some(image), holder).cloned();
        let mut verdict = self.verdict(&self.scopes(holder), &contents, world.is_held((image, holder)));
        // A photo that was removed from an album stays closed, unless the user has another share of it.
        if !is_link && gift.as_ref().is_none_or(|gift| gift.numbers.is_empty()) {
            let scopes = Vec::from_iter(self.scopes(holder).into_iter().chain(self.album_scopes()));
            let mut bars = self.bars(&scopes, &contents).into_iter();
            if let Some(bar) = bars.find(|bar| matches!(bar.scope, Scope::Album(_)) && bar.related_to.is_none()) {
                verdict = Verdict::Withhold(bar);
            }
        }
        let until = match verdict {
            Verdict::Give { until } => until.filter(|_| !world.is_held((image, holder))),
            Verdict::Withhold(bar) => {
                let withheld = self.withheld(&input.label, &bar).for_user(self.world.holder_name(holder), views);
                self.plan.withheld.push(WithheldImage { is_link, ..withheld });
                return;
            }
        };

        let mut steps = Vec::from_iter(until.map(|until| Step::ExpireBy(image, until)));
        steps.push(Step::Act { image, action, is_optional: false });
        // A quota supersedes an interrupted change of the number, which counts as delivered from now on.
        if let (ViewsChange::Set(_), Some(gift @ Gift { is_resetting: true, .. })) = (change, &gift) {
            for (route, number) in &gift.numbers {
                let gave = Gave::new((image, holder), contents.clone(), route.clone(), Some(*number));
                steps.push(Step::Log(Entry::Gave(Gave { is_own: gift.is_own, ..gave })));
            }
        }
        if !is_link && gift.as_ref().is_none_or(|gift| gift.is_closed || gift.numbers.is_empty()) {
            // A new gift is recorded first. After a crash, its views would otherwise be adopted as a further share.
            let is_new = gift.is_none() && !self.record.old_copies.contains(&(image, holder));
            let position = if is_new { 0 } else { steps.len() };
            let is_own = gift.map_or_else(|| self.record.balance(&contents, holder).is_some(), |gift| gift.is_own);
            let gave = Gave::new((image, holder), contents, Route::Grant, Some(0));
            steps.insert(position, Step::Log(Entry::Gave(Gave { is_own, ..gave })));
        }
        self.plan.changes.push(Change { image, holder: Some(holder), input: Some(index), is_related: false, steps });
    }
}
