//! Plans the changes to an album's share links.
//!
//! A link has its own copy of each member. When the member is replaced, or the cluster loses the copy, the remaining
//! views wait in [`LinkState::allowances`] for the next copy. A link that leaves the album becomes a *former* link,
//! which is closed again if a restore brings it back.

use std::collections::BTreeMap;

use image_cloud_protocol::id::{ImageId, UserId};
use image_cloud_protocol::rights::MAX_VIEWS;

use super::album::Member;
use super::{AlbumChanges, Difference, LinkCopy, LinkUpdate, Planner, Verdict};
use crate::LinkRecipient;
use crate::album_record::{AlbumRecord, LinkState};
use crate::allowance::{Allowance, limit};
use crate::names::fold_name;
use crate::photos::entry::Scope;
use crate::photos::step::{Step, Views};
use crate::photos::world::scopes_of_name;

impl Planner<'_> {
    /// Returns the scopes of a recipient's blocks. A new link continues the album's earlier links of its name.
    pub(super) fn scopes_in_album(&self, album: &AlbumRecord, name: &str) -> Vec<Scope> {
        let links = album.state.links.keys().chain(&album.state.former_links);
        let mut scopes = scopes_of_name(name);
        scopes.extend(links.map(|id| Scope::Link { id: *id, name: fold_name(name) }));
        scopes
    }

    pub(super) fn plan_album_links(&mut self, album: &mut AlbumRecord, changes: &AlbumChanges, members: &[Member]) {
        let world = self.world;
        // If a name is given twice, the last one applies.
        let mut requests: BTreeMap<String, &LinkRecipient> =
            changes.set_links.iter().map(|link| (fold_name(&link.name), link)).collect();
        let is_active = |number: &u64| world.links.values().any(|link| link.number == *number);
        self.plan.vanished_links = album.album.links.keys().copied().filter(|number| !is_active(number)).collect();
        album.album.links.clear();

        for (id, mut state) in album.state.links.clone() {
            let link = world.links.get(&id);
            state.name = link.map_or(state.name, |link| fold_name(&link.name));
            album.state.waiting_links.remove(&state.name);
            // A restore can undo a withdrawal, or an earlier expiry.
            let should_have_expired = |until| link.is_some_and(|link| until < link.until) && until <= world.now;
            let has_ended = link.is_none_or(|link| link.is_withdrawn) || state.until.is_some_and(should_have_expired);
            if has_ended || changes.remove_links.contains(&id) {
                album.state.links.remove(&id);
                album.state.former_links.insert(id);
                if has_ended {
                    let ended = LinkState { name: state.name.clone(), views: state.views, ..LinkState::default() };
                    album.state.ended_links.insert(state.name, ended);
                }
                continue;
            }
            album.state.ended_links.remove(&state.name);
            let scopes = self.scopes_in_album(album, &state.name);
            let request = requests.remove(&state.name);
            self.plan_kept_link((id, &mut state), &scopes, request, changes, members);
            album.state.links.insert(id, state);
            album.list_link(world.links[&id].number, id);
        }
        for id in &album.state.former_links {
            if let Some(link) = world.links.get(id) {
                self.plan.close_links.push(*id);
                // The owner may repeat the removal, and can name the link by its name or by its number.
                album.state.former_link_names.extend([fold_name(&link.name), link.number.to_string()]);
            }
        }
        for link in &changes.set_links {
            if let Some(request) = requests.remove(&fold_name(&link.name)) {
                let name = fold_name(&request.name);
                let earlier = album.state.waiting_links.get(&name).or(album.state.ended_links.get(&name));
                let views = limit(request.views.or(earlier.and_then(|link| link.views)));
                let earlier_expiry = earlier.and_then(|link| link.until).filter(|until| *until > world.now);
                let until = changes.link_expiry.or(earlier_expiry);
                let link = LinkState { name: request.name.clone(), views, until, ..LinkState::default() };
                album.state.waiting_links.insert(name, link);
            }
        }
        album.state.waiting_links.retain(|_, link| link.until.is_none_or(|until| until >= world.now));
        for (name, link) in album.state.waiting_links.clone() {
            let is_named = changes.set_links.iter().any(|request| fold_name(&request.name) == name);
            let may_get_images = !self.inputs.is_empty() || !changes.restored.is_empty();
            let reports_all = is_named || changes.lists_all_withheld;
            let is_planned = (reports_all || may_get_images) && self.plan_new_link(album, &link, reports_all, members);
            // A link that was waiting already stays so until it is recorded, in case this edit is interrupted.
            if is_planned && is_named {
                album.state.waiting_links.remove(&name);
            }
        }
    }

    /// Returns whether the link is created. Without `reports_all`, only withheld inputs are reported.
    fn plan_new_link(&mut self, album: &AlbumRecord, link: &LinkState, reports_all: bool, members: &[Member]) -> bool {
        let recipient = LinkRecipient { name: link.name.clone(), views: link.views };
        let scopes = self.scopes_in_album(album, &link.name);
        let mut added = Vec::new();
        for member in members {
            let is_held = !self.record.blocks.is_empty() && self.is_held_by_name(&link.name, &member.contents);
            match self.verdict(&scopes, &member.contents, is_held) {
                Verdict::Give { until } => {
                    added.push(LinkCopy { input: member.input, image: Some(member.image), views: None, until });
                }
                Verdict::Withhold(bar) if reports_all || member.input.is_some() => {
                    self.plan.withheld.push(self.withheld(&self.member_label(member), &bar).for_link(&recipient));
                }
                Verdict::Withhold(_) => {}
            }
        }
        let is_created = !added.is_empty() || (reports_all && members.is_empty());
        if is_created {
            self.plan.links.push(LinkUpdate { new_expiry: link.until, ..LinkUpdate::for_new_link(recipient, added) });
        }
        is_created
    }

    fn plan_kept_link(
        &mut self,
        (id, state): (UserId, &mut LinkState),
        scopes: &[Scope],
        request: Option<&LinkRecipient>,
        changes: &AlbumChanges,
        members: &[Member],
    ) {
        let world = self.world;
        let link = &world.links[&id];
        let requested_views = request.and_then(|request| request.views);
        let until = changes.link_expiry.filter(|_| request.is_some()).or(state.until).unwrap_or(link.until);
        let views = limit(requested_views.or(state.views));
        let number = LinkNumber {
            old: state.views.unwrap_or(MAX_VIEWS),
            new: views.unwrap_or(MAX_VIEWS),
            refills: requested_views.is_some() && changes.refills,
        };
        let mut update = LinkUpdate {
            id: Some(id),
            is_named: request.is_some(),
            changes_views: number.refills || number.old != number.new,
            changes_preview: changes.preview.is_some(),
            new_expiry: (until != link.until).then_some(until),
            ..LinkUpdate::for_new_link(LinkRecipient { name: link.name.clone(), views }, Vec::new())
        };
        state.until = Some(until);
        self.carry_views(id, state, members);

        for member in members {
            let copy = state.copies.get(&member.image).copied();
            update.kept.extend(copy);
            let is_held = copy.is_some_and(|copy| world.is_held((copy, id)));
            match self.verdict(scopes, &member.contents, is_held) {
                Verdict::Withhold(bar) => {
                    if self.reports_withheld(changes, member, update.is_named) {
                        let withheld = self.withheld(&self.member_label(member), &bar);
                        self.plan.withheld.push(withheld.for_link(&update.recipient));
                    }
                }
                Verdict::Give { .. } if changes.only_removes => {}
                Verdict::Give { until } => {
                    let used = state.used.get(&member.image).copied().unwrap_or(0);
                    if let Some(copy) = copy.filter(|copy| world.can_open(*copy)) {
                        let views = number.views(used + world.permission((copy, id)).used(), !is_held);
                        let left = world.permission((copy, id)).left();
                        let changes_nothing = |views: &Views| [Views::AtLeast(0), Views::Exactly(left)].contains(views);
                        let views = views.filter(|views| !changes_nothing(views));
                        update.steps.extend(views.map(|views| Step::SetViews((copy, id), views)));
                        update.limits.extend(update.new_expiry.and(until).map(|until| (copy, until)));
                        continue;
                    }
                    // A copy that has expired is replaced once its block is lifted.
                    let carried = copy.map_or_else(
                        || state.allowances.get(&member.image).copied(),
                        |copy| world.permission((copy, id)).intended(),
                    );
                    let used = used + copy.map_or(0, |copy| world.permission((copy, id)).used());
                    let left = carried.map_or(number.old.saturating_sub(used), Allowance::views);
                    let views = match number.views(used, carried == Some(Allowance::Revoked)) {
                        Some(Views::AtLeast(views)) => views.max(left),
                        Some(Views::Exactly(views)) => views,
                        None => left,
                    };
                    if views > 0 {
                        copy.inspect(|copy| _ = update.kept.remove(copy));
                        self.plan.differ(Difference::Missing, (member.image, id));
                        let views = limit(Some(views)).filter(|views| *views != number.new);
                        update.added.push(LinkCopy { input: member.input, image: Some(member.image), views, until });
                    }
                }
            }
        }

        for stale in link.copies.difference(&update.kept) {
            let holding = (*stale, id);
            if world.permission(holding).is_active() {
                let difference = if world.lost.contains(&holding) { Difference::Lost } else { Difference::Excess };
                self.plan.differ(difference, holding);
                self.plan.repairs.push(vec![Step::Close(holding)]);
            }
        }
        update.replaces_list = link.copies.iter().all(|copy| world.lost.contains(&(*copy, id)));
        let changes_list = update.kept != link.copies || !update.added.is_empty() || update.changes_preview;
        if changes_list || update.is_named || update.new_expiry.is_some() || !update.steps.is_empty() {
            self.plan.links.push(update);
        }
    }

    /// Drops the copies that the link must give up, and keeps their remaining views for the next ones.
    fn carry_views(&self, id: UserId, state: &mut LinkState, members: &[Member]) {
        let world = self.world;
        let mut earlier = std::mem::take(state);
        // A revocation is a block, which the record has adopted by now.
        earlier.allowances.retain(|_, allowance| *allowance != Allowance::Revoked);
        *state = LinkState { name: earlier.name, views: earlier.views, until: earlier.until, ..LinkState::default() };
        for member in members {
            let is_known =
                |image: &ImageId| earlier.copies.contains_key(image) || earlier.allowances.contains_key(image);
            let source = std::iter::once(&member.image).chain(&member.replaces).copied().find(is_known);
            let source = source.unwrap_or(member.image);
            let mut used = earlier.used.get(&source).copied().unwrap_or(0);
            let mut allowance = earlier.allowances.get(&source).copied();
            if let Some(&copy) = earlier.copies.get(&source) {
                let permission = world.permission((copy, id));
                let is_stored = world.links[&id].copies.contains(&copy) && !world.lost.contains(&(copy, id));
                let has_same_contents = source == member.image || world.catalog.contents(copy) == member.contents;
                if is_stored && has_same_contents {
                    state.copies.insert(member.image, copy);
                    allowance = None;
                } else if let Some(intended) = permission.intended() {
                    used += permission.used();
                    allowance = Some(intended).filter(|intended| *intended != Allowance::Revoked);
                }
            }
            state.allowances.extend(allowance.map(|allowance| (member.image, allowance)));
            state.used.extend((used > 0).then_some((member.image, used)));
        }
    }
}

/// A link's views per image, before and after an edit.
struct LinkNumber {
    old: u64,
    new: u64,
    refills: bool,
}

impl LinkNumber {
    /// Returns how the views of one image change, by the rule for users (`give.rs`).
    fn views(&self, used: u64, was_closed: bool) -> Option<Views> {
        let unused = self.new.saturating_sub(used);
        if self.refills {
            Some(Views::Exactly(self.new))
        } else if was_closed || self.new > self.old {
            Some(Views::AtLeast(unused))
        } else {
            (self.new < self.old).then_some(Views::Exactly(unused))
        }
    }
}
