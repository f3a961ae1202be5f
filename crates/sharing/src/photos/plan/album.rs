//! Plans an album edit: which images the album has, and what its users get. Even an edit without changes plans the work
//! that makes the cluster match the album.
//!
//! An album has one image per photo, its *member*. A user's views are usually on that image, but `share` can move them.

use std::collections::{BTreeMap, BTreeSet};

use image_cloud_image::PreviewKind;
use image_cloud_protocol::id::{ImageId, UserId};
use image_cloud_protocol::user::UnixMillis;

use super::give::{Deliveries, Wish, delivery, number_of_other_routes};
use super::{Cleaning, Difference, Planner, Target, Verdict, WithheldImage, WithheldReason};
use crate::LinkRecipient;
use crate::album_record::AlbumRecord;
use crate::names::fold_name;
use crate::photos::entry::{Block, Contents, Entry, Gave, Lift, Place, Route, Scope};
use crate::photos::record::PhotoId;
use crate::photos::step::{Step, Views};

/// An edit whose names and paths are resolved.
#[derive(Clone, Default)]
pub struct AlbumChanges {
    /// The album before the edit.
    pub album: AlbumRecord,
    /// Whether the edit creates or deletes the album, which ends the blocks of its name.
    pub starts_over: bool,
    /// The IDs of the recipients, by name. Those who are banned or unknown are missing.
    pub users: BTreeMap<String, UserId>,
    pub remove_images: BTreeSet<ImageId>,
    /// Users, and the folded names of waiting links.
    pub remove_recipients: BTreeSet<String>,
    pub remove_links: BTreeSet<UserId>,
    /// Whether to give nothing yet. Removals come first, because they need no file.
    pub only_removes: bool,
    pub set_recipients: BTreeMap<String, u64>,
    pub set_links: Vec<LinkRecipient>,
    pub link_expiry: Option<UnixMillis>,
    pub preview: Option<PreviewKind>,
    pub keep_location: Option<bool>,
    /// Whether the edit names no image, so that a number refills.
    pub refills: bool,
    /// The contents whose blocks are lifted, for the named recipients or else for all.
    pub restored: BTreeSet<Contents>,
    /// Whether to report the withheld images that the edit does not concern too.
    pub lists_all_withheld: bool,
}

impl AlbumChanges {
    pub(super) fn keeps_location(&self) -> bool {
        self.keep_location.unwrap_or(self.album.album.keep_location)
    }
}

pub(super) struct Member {
    pub image: ImageId,
    pub contents: Contents,
    pub input: Option<usize>,
    /// The images whose place it takes in this edit.
    pub replaces: Vec<ImageId>,
    pub is_new: bool,
}

impl Planner<'_> {
    pub(super) fn album(&mut self, changes: &AlbumChanges) {
        let mut album = changes.album.clone();
        let scope = Scope::Album(fold_name(&album.album.name));
        self.adopt();
        album.album.readers.extend(changes.set_recipients.clone());
        album.album.preview = changes.preview.or(album.album.preview);
        album.album.keep_location = self.keeps_location;
        album.state.removed_recipients.retain(|name| !changes.set_recipients.contains_key(name));
        album.state.removed_recipients.extend(changes.remove_recipients.iter().cloned());
        album.state.removed_images.extend(&changes.remove_images);
        album.state.waiting_links.retain(|name, _| !changes.starts_over && !changes.remove_recipients.contains(name));
        if changes.starts_over {
            self.forget_removals(&album, &scope);
        } else {
            self.block_removed_images(changes, &scope);
        }
        self.restore_in_album(changes, &album, &scope);

        let members = self.choose_members(&mut album, &scope);
        if !self.plan.to_encrypt.is_empty() {
            return;
        }
        self.end_routes(&album, &members);
        self.repair();
        self.plan_album_links(&mut album, changes, &members);
        if !changes.only_removes {
            self.deliver_album(&album, changes, &members);
        }
        self.plan.is_all_withheld = self.is_all_withheld(changes, &members);
        self.plan.album = Some(album);
    }

    /// Whether the edit asks for something, and blocks leave nothing of it. Adding an image for nobody is something.
    fn is_all_withheld(&self, changes: &AlbumChanges, members: &[Member]) -> bool {
        let asked = members.iter().filter(|member| member.input.is_some() || self.inputs.is_empty()).count();
        let links = changes.set_links.iter().map(|link| &link.name);
        let named: BTreeSet<&String> = changes.set_recipients.keys().chain(links).collect();
        let recipients = self.plan.withheld.iter().filter_map(|withheld| withheld.recipient.as_ref());
        let from_named = recipients.filter(|name| named.contains(name)).count();
        let gives_something =
            !self.plan.links.is_empty() || self.plan.deliveries.iter().any(|delivery| !delivery.gifts.is_empty());
        let is_refused_by_album = asked == 0;
        let is_refused_by_recipients = !named.is_empty() && from_named >= asked * named.len();
        !self.plan.withheld.is_empty() && !gives_something && (is_refused_by_album || is_refused_by_recipients)
    }

    fn block_removed_images(&mut self, changes: &AlbumChanges, scope: &Scope) {
        let removed: Vec<Contents> =
            changes.remove_images.iter().map(|image| self.world.catalog.contents(*image)).collect();
        let contents = self.record.versions_of(&self.record.photos_of(&removed));
        if !contents.is_empty() {
            self.log(Entry::Block(Block::new(scope.clone(), None, contents)));
        }
    }

    fn forget_removals(&mut self, album: &AlbumRecord, scope: &Scope) {
        let former = album.state.former_images.iter().chain(&album.state.removed_images);
        let mut freed: BTreeSet<Contents> = former.map(|image| self.world.catalog.contents(*image)).collect();
        // The other blocks of this name come from an album on another computer.
        freed.extend(self.record.versions_of(&self.record.photos_of(&freed)));
        for contents in freed {
            self.log(Entry::Lift(Lift { contents, scope: scope.clone(), to: Scope::Everyone, at: self.world.now }));
        }
    }

    fn restore_in_album(&mut self, changes: &AlbumChanges, album: &AlbumRecord, scope: &Scope) {
        if changes.restored.is_empty() {
            return;
        }
        self.lift(std::slice::from_ref(scope), &Scope::Everyone, &changes.restored);
        let named_links = changes.set_links.iter().map(|link| link.name.clone());
        let mut names: Vec<String> = changes.set_recipients.keys().cloned().chain(named_links).collect();
        if names.is_empty() {
            names.extend(album.album.readers.keys().cloned());
            names.extend(album.state.waiting_links.keys().cloned());
            names.extend(album.state.links.keys().map(|id| self.world.holder_name(*id)));
        }
        for name in names {
            self.lift(&self.scopes_in_album(album, &name), &Scope::Name(fold_name(&name)), &changes.restored);
        }
    }

    /// Puts the inputs into the album, each in the place of its photo's other versions, and returns all members.
    fn choose_members(&mut self, album: &mut AlbumRecord, scope: &Scope) -> Vec<Member> {
        let (inputs, catalog) = (self.inputs, &self.world.catalog);
        let mut by_photo: BTreeMap<Option<PhotoId>, Vec<ImageId>> = BTreeMap::new();
        for image in album.images() {
            by_photo.entry(self.record.photo(&catalog.contents(image))).or_default().push(image);
        }

        let mut newest: BTreeMap<Option<PhotoId>, usize> = BTreeMap::new();
        for (index, input) in inputs.iter().enumerate() {
            let photo = self.record.photo(&input.contents);
            // A related photo may stay in the album, but no new one is added.
            if !by_photo.contains_key(&photo)
                && let Verdict::Withhold(bar) = self.verdict(std::slice::from_ref(scope), &input.contents, false)
            {
                self.plan.withheld.push(self.withheld(&input.label, &bar));
                continue;
            }
            let chosen = newest.entry(photo).or_insert(index);
            if self.record.rank(&input.contents) > self.record.rank(&inputs[*chosen].contents) {
                self.plan.duplicates.push((std::mem::replace(chosen, index), index));
            } else if *chosen != index && !by_photo.contains_key(&photo) {
                self.plan.duplicates.push((index, *chosen));
            }
        }

        let mut members = Vec::new();
        for index in newest.into_values().collect::<BTreeSet<usize>>() {
            let input = &inputs[index];
            let earlier = by_photo.remove(&self.record.photo(&input.contents)).unwrap_or_default();
            let is_intact = |image: &ImageId| {
                catalog.contents(*image) == input.contents
                    && self.world.files.contains_key(image)
                    && !self.world.has_lapsed(*image)
                    && (input.encrypted.is_some() || !self.lacks_location(*image))
            };
            let (mut kept, replaces): (Vec<ImageId>, Vec<ImageId>) = earlier.into_iter().partition(is_intact);
            let is_new = kept.is_empty();
            if is_new {
                // Any file will do, but one with a user's views spares them a move.
                let is_lasting = |image| self.world.can_open(image) && self.inherited_expiry(Some(image)).is_none();
                let reusable =
                    input.files.iter().copied().filter(|image| is_lasting(*image) && !self.lacks_location(*image));
                let has_views =
                    |image: &ImageId| self.world.holders_of(*image).iter().any(|holder| self.has_gift(*image, *holder));
                let rank = |image: &ImageId| (!has_views(image), catalog.may_have_location(*image));
                let Some(image) = input.encrypted.or_else(|| reusable.min_by_key(rank)) else {
                    self.plan.to_encrypt.push(index);
                    continue;
                };
                kept.push(image);
            }
            for old in replaces.iter().filter(|old| !kept.contains(old)) {
                album.state.removed_images.insert(*old);
                self.plan.replaced.push((*old, index));
            }
            for image in kept {
                album.album.images.insert(image);
                album.state.removed_images.remove(&image);
                let contents = input.contents.clone();
                members.push(Member { image, contents, input: Some(index), replaces: replaces.clone(), is_new });
            }
        }
        for image in by_photo.into_values().flatten() {
            let contents = catalog.contents(image);
            members.push(Member { image, contents, input: None, replaces: Vec::new(), is_new: false });
        }
        members
    }

    /// Ends the album's part in the gifts that it no longer covers, and closes those that have no other route.
    fn end_routes(&mut self, album: &AlbumRecord, members: &[Member]) {
        let route = Route::Album(album.album.name.clone());
        let readers: BTreeSet<&String> = album.recipients().map(|(name, _)| name).collect();
        let images: BTreeSet<ImageId> = members.iter().map(|member| member.image).collect();
        let photos = self.record.photos_of(members.iter().map(|member| &member.contents));
        // Another computer of the owner's may have an album with the same name.
        let all_images = album.album.images.iter().chain(&album.state.former_images);
        let all_contents: Vec<Contents> = all_images.map(|image| self.world.catalog.contents(*image)).collect();
        let all_photos = self.record.photos_of(&all_contents);
        let mut ended = Vec::new();
        for (&(image, holder), gift) in self.record.gifts.iter().filter(|(_, gift)| gift.numbers.contains_key(&route)) {
            let photo = self.record.photo(&gift.contents);
            let name = self.world.holder_name(holder);
            let had_photo = photo.is_some_and(|photo| all_photos.contains(&photo));
            let had_recipient =
                album.album.readers.contains_key(&name) || album.state.former_recipients.contains(&name);
            if !had_photo || !had_recipient {
                continue;
            }
            let has_photo = photo.is_some_and(|photo| photos.contains(&photo));
            let is_member = images.contains(&image) || (has_photo && !gift.is_own);
            if !is_member || !readers.contains(&name) {
                ended.push(((image, holder), gift.clone()));
            }
        }
        for (holding, gift) in ended {
            let (_, holder) = holding;
            let mut steps = Vec::new();
            // A grant only added to the views of the other routes.
            let other_routes: Vec<&Route> =
                gift.numbers.keys().filter(|other| ![&route, &Route::Grant].contains(other)).collect();
            if other_routes.is_empty() {
                if self.world.permission(holding).is_active() {
                    self.plan.differ(Difference::Excess, holding);
                }
                self.plan.stale_offers.insert(holding);
                // The views of an interrupted move may still be on the old copy, and must not arrive.
                if let Some(movement) = self.record.unfinished_moves.remove(&holding) {
                    self.plan.stale_offers.insert((movement.from, holder));
                    steps.push(Step::Close((movement.from, holder)));
                }
                steps.push(Step::Close(holding));
            } else if other_routes.contains(&&Route::Direct) && self.world.permission(holding).left() > 0 {
                *self.plan.kept_directly.entry(holder).or_default() += 1;
            }
            for route in [Route::Grant, route.clone()].into_iter().filter(|route| gift.numbers.contains_key(route)) {
                let gave = Gave::new(holding, gift.contents.clone(), route, None);
                steps.push(Step::Log(Entry::Gave(Gave { is_own: gift.is_own, ..gave })));
            }
            self.plan.repairs.push(steps);
        }
    }

    fn deliver_album(&mut self, album: &AlbumRecord, changes: &AlbumChanges, members: &[Member]) {
        let mut deliveries = Deliveries::new();
        for (name, number) in album.recipients() {
            let Some(&user) = changes.users.get(name) else {
                let new = members.iter().filter(|member| member.is_new);
                self.plan.undeliverable.extend(new.map(|member| (member.image, name.clone())));
                continue;
            };
            // Earlier releases allowed duplicates, whose views stay apart. A new recipient gets the photo once.
            let mut photos = BTreeSet::new();
            for (position, member) in members.iter().enumerate() {
                if photos.insert(self.record.photo(&member.contents)) || self.has_gift(member.image, user) {
                    let wish = self.album_wish(album, member, user, number);
                    self.deliver_member(changes, (position, member), wish, &mut deliveries);
                }
            }
        }
        // A new image is reported even if nobody gets it.
        for (position, member) in members.iter().enumerate().filter(|(_, member)| member.is_new) {
            delivery(&mut deliveries, position, member.input, Target::Existing(member.image));
        }
        self.plan.deliveries = deliveries.into_values().collect();
    }

    fn album_wish<'m>(&self, album: &AlbumRecord, member: &'m Member, holder: UserId, number: u64) -> Wish<'m> {
        let balance = self.record.balance(&member.contents, holder);
        let current = if self.has_gift(member.image, holder) { Some(member.image) } else { balance };
        let place = member.input.and_then(|index| self.inputs[index].place.as_ref());
        let path = place.and_then(Place::path).map(str::to_owned);
        Wish {
            holder,
            contents: &member.contents,
            route: Route::Album(album.album.name.clone()),
            number,
            current,
            is_own: balance.is_some() && current != balance,
            path: path.map(|path| self.earlier_file(&member.contents, holder).unwrap_or(path)),
        }
    }

    fn deliver_member(
        &mut self,
        changes: &AlbumChanges,
        (position, member): (usize, &Member),
        wish: Wish<'_>,
        deliveries: &mut Deliveries,
    ) {
        let (world, holder) = (self.world, wish.holder);
        let name = self.world.holder_name(holder);
        let is_named = changes.set_recipients.contains_key(&name);
        let is_requested = is_named || member.input.is_some();
        let gift = self.gift(wish.current, holder).cloned();
        // Views move back to an older version only if that is an input.
        let is_newer = |contents: &&Contents| {
            member.input.is_none() && self.record.rank(contents) > self.record.rank(&member.contents)
        };
        let contents = gift.as_ref().map(|gift| &gift.contents).filter(is_newer).unwrap_or(&member.contents);
        let wish = Wish { contents, ..wish };
        if !is_requested && world.has_lapsed(wish.current.unwrap_or(member.image)) {
            return;
        }

        let refills = is_named && changes.refills;
        let has_number = gift.as_ref().is_some_and(|gift| gift.numbers.get(&wish.route) == Some(&wish.number));
        let is_lost = wish.current.is_some_and(|image| world.lost.contains(&(image, holder)));
        let is_pending = changes.album.state.pending_offers.contains(&(name.clone(), member.image));
        let needs_offer = refills || !has_number || is_lost || is_pending || self.new_views(&wish).is_some();
        let is_held = self.is_held(&wish);
        let outcome = match self.verdict(&self.scopes(holder), contents, is_held) {
            Verdict::Give { until } => self
                .album_target(member, &wish, needs_offer)
                .map(|target| (target, until))
                .ok_or_else(|| WithheldImage::new(&self.member_label(member), WithheldReason::Expired)),
            Verdict::Withhold(bar) => Err(self.withheld(&self.member_label(member), &bar)),
        };
        let (target, until) = match outcome {
            Ok(outcome) => outcome,
            Err(withheld) => {
                if self.reports_withheld(changes, member, is_named) {
                    self.plan.withheld.push(withheld.for_user(name, wish.number));
                }
                return;
            }
        };
        let Some(target) = self.protect_location(target, &wish, Cleaning { input: member.input, is_requested }) else {
            self.plan.differ(Difference::Missing, (member.image, holder));
            return;
        };

        let mut update = self.update_gift(&wish, target);
        if let (Some(gift), Some(current)) = (&gift, wish.current)
            && refills
            && gift.numbers.get(&wish.route).is_some_and(|number| *number > 0)
        {
            // A refill takes nothing that another route has given.
            let from_others = number_of_other_routes(gift, &wish.route).min(world.permission((current, holder)).left());
            update.views = Some(Views::Exactly(wish.number.max(from_others)));
        }
        if !needs_offer && update.from.is_none() {
            let has_new_path = wish.path.is_some() && gift.as_ref().is_some_and(|gift| gift.path != wish.path);
            if let Some(current) = wish.current.filter(|_| has_new_path) {
                self.log(update.entry(current));
            }
            return;
        }
        self.plan.differ(if is_lost { Difference::Lost } else { Difference::Missing }, (member.image, holder));
        let delivery = delivery(deliveries, position, member.input, target);
        delivery.is_requested |= is_requested;
        delivery.add(update, until, is_held);
    }

    /// Chooses the copy for a user's views of a member. Returns `None` if there is none that opens.
    fn album_target(&self, member: &Member, wish: &Wish<'_>, needs_offer: bool) -> Option<Target> {
        let world = self.world;
        let has_expiry = self.inherited_expiry(wish.current).is_some();
        let has_same_contents = *wish.contents == member.contents;
        let fits_member = !has_expiry && has_same_contents && world.can_open(member.image);
        let has_original = member.input.is_some_and(|index| self.inputs[index].encrypted.is_none());
        let is_location_at_hand =
            has_same_contents && !self.lacks_location(member.image) && (fits_member || has_original);
        let is_in_place = |image: &ImageId| {
            let must_get_location = self.lacks_location(*image) && is_location_at_hand;
            world.can_open(*image)
                && world.catalog.contents(*image) == *wish.contents
                && !member.replaces.contains(image)
                && !must_get_location
        };
        // If the file of such a copy is gone, adding the original again moves the views to the member.
        let has_more_than_member = |image: ImageId| {
            let may_have_file = member.input.is_none() || world.files.contains_key(&image);
            world.catalog.is_cleaned(member.image) && !world.catalog.is_cleaned(image) && may_have_file
        };
        match (wish.current.filter(is_in_place), member.input) {
            // An offer needs the copy's file, and the album looks after only its own.
            (Some(image), _) if !needs_offer || !fits_member => Some(Target::Existing(image)),
            (Some(image), _) if has_more_than_member(image) => Some(Target::Existing(image)),
            _ if fits_member => Some(Target::Existing(member.image)),
            (_, Some(index)) => {
                let target = self.choose_target(&self.inputs[index], Some(wish), None);
                Some(target).filter(|target| !matches!(target, Target::Existing(image) if !world.can_open(*image)))
            }
            (_, None) => None,
        }
    }

    /// Whether the edit concerns a member that is withheld from a recipient. `is_named` says that it names them.
    pub(super) fn reports_withheld(&self, changes: &AlbumChanges, member: &Member, is_named: bool) -> bool {
        member.input.is_some() || (is_named && self.inputs.is_empty()) || changes.lists_all_withheld
    }

    pub(super) fn member_label(&self, member: &Member) -> String {
        member.input.map_or_else(|| self.world.catalog.label(member.image), |index| self.inputs[index].label.clone())
    }
}
