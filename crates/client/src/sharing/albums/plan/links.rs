//! Plans the changes to an album's share links.

use std::collections::{BTreeMap, BTreeSet};

use image_cloud_base::id::{ImageId, UserId};
use image_cloud_base::protocol::rights::MAX_VIEWS;
use image_cloud_base::protocol::user::UnixMillis;

use super::{Changes, CurrentRights, Difference, Holder, PermissionKey, Plan};
use crate::sharing::LinkRecipient;
use crate::sharing::albums::permission::Allowance;
use crate::sharing::albums::record::LinkState;
use crate::sharing::names::fold_name;

#[derive(Clone, Debug)]
pub struct CurrentLink {
    pub number: u64,
    pub name: String,
    pub until: UnixMillis,
    pub copies: BTreeSet<ImageId>,
    /// Whether the owner withdrew the link before the cluster was restored.
    pub is_withdrawn: bool,
}

#[derive(Debug)]
pub struct LinkUpdate {
    /// `None` for a new link.
    pub id: Option<UserId>,
    pub recipient: LinkRecipient,
    /// Whether the edit names the link.
    pub is_named: bool,
    pub resets_views: bool,
    /// The new expiry of an existing link.
    pub until: Option<UnixMillis>,
    /// Whether to start with an empty image list, because the current one may be lost and lists nothing usable.
    pub replaces_list: bool,
    /// The album images that need a copy. It replaces any lost one.
    pub add: Vec<ImageId>,
    /// The album images that a new link omits, because the owner closed them.
    pub omitted: Vec<ImageId>,
}

impl Plan {
    pub(super) fn plan_links(&mut self, current: &CurrentRights, changes: &Changes) {
        // If a name is given twice, the last one applies.
        let mut named: BTreeMap<String, &LinkRecipient> =
            changes.set_links.iter().map(|link| (fold_name(&link.name), link)).collect();
        let listed = std::mem::take(&mut self.album.album.links).into_keys();
        self.vanished_links =
            listed.filter(|number| current.links.values().all(|link| link.number != *number)).collect();
        let mut states = std::mem::take(&mut self.album.state.links);
        for (id, link) in &current.links {
            let has_expired =
                |state: &LinkState| state.until.is_some_and(|until| until < link.until && until <= current.now);
            let is_closed = link.is_withdrawn || changes.remove_links.contains(id);
            match states.remove(id).map(|state| LinkState { name: fold_name(&link.name), ..state }) {
                Some(state) if !is_closed && !has_expired(&state) => {
                    self.album.state.ended_links.remove(&state.name);
                    self.plan_link(*id, state, named.remove(&fold_name(&link.name)), current, changes);
                }
                state => {
                    if let Some(state) = state.filter(|_| !changes.remove_links.contains(id)) {
                        self.end_link(*id, state, current);
                    }
                    self.close_links.push(*id);
                    self.album.state.former_links.insert(*id);
                    self.album.state.former_link_names.extend([fold_name(&link.name), link.number.to_string()]);
                }
            }
        }
        for (id, state) in states {
            self.end_link(id, state, current);
            self.album.state.former_links.insert(id);
        }
        let images: BTreeSet<ImageId> = self.album.images().collect();
        for LinkState { allowances, .. } in self.album.state.ended_links.values_mut() {
            let successors = allowances.keys().map(|image| *changes.replace_images.get(image).unwrap_or(image));
            *allowances =
                successors.filter(|image| images.contains(image)).map(|image| (image, Allowance::Revoked)).collect();
        }
        for link in &changes.set_links {
            if let Some(recipient) = named.remove(&fold_name(&link.name)) {
                self.plan_new_link(recipient.clone(), current, changes);
            }
        }
    }

    /// Remembers what a link that no longer works had revoked.
    fn end_link(&mut self, id: UserId, mut state: LinkState, current: &CurrentRights) {
        for (image, copy) in std::mem::take(&mut state.copies) {
            state.allowances.extend(current.permission(&(Holder::Link(id), copy)).intended().map(|left| (image, left)));
        }
        state.allowances.retain(|_, allowance| *allowance == Allowance::Revoked);
        self.album.state.ended_links.insert(state.name.clone(), state);
    }

    fn plan_new_link(&mut self, mut recipient: LinkRecipient, current: &CurrentRights, changes: &Changes) {
        let ended = self.album.state.ended_links.get(&fold_name(&recipient.name));
        // As for a link that still works, a new expiry alone keeps the number of views.
        if changes.link_expiry.is_some() {
            recipient.views = recipient.views.or(ended.and_then(|ended| ended.views));
        }
        let is_closed = |image: &ImageId| {
            current.has_expired(*image) || ended.is_some_and(|ended| ended.allowances.contains_key(image))
        };
        let (omitted, add) = self.album.images().partition(is_closed);
        self.update_links.push(LinkUpdate {
            id: None,
            recipient,
            is_named: true,
            resets_views: false,
            until: None,
            replaces_list: false,
            add,
            omitted,
        });
    }

    fn plan_link(
        &mut self,
        id: UserId,
        mut state: LinkState,
        request: Option<&LinkRecipient>,
        current: &CurrentRights,
        changes: &Changes,
    ) {
        let (link, key) = (&current.links[&id], |image: ImageId| (Holder::Link(id), image));
        let is_lost = |copy: &ImageId| current.lost.contains(&key(*copy));
        // A new expiry without a number of views changes nothing else.
        let reset = request.filter(|request| request.views.is_some() || changes.link_expiry.is_none());
        state.views = reset.map_or(state.views, |request| request.views);
        state.until = request.and(changes.link_expiry).or(state.until).or(Some(link.until));
        self.track_allowances(id, &mut state, current, changes);
        if reset.is_some() {
            state.allowances.retain(|_, allowance| *allowance == Allowance::Revoked);
        }
        let is_revoked = |image: &ImageId| state.allowances.get(image) == Some(&Allowance::Revoked);
        // A new copy starts with the link's full views, so an image without views gets none until a reset.
        let is_closed = |image: &ImageId| state.allowances.get(image).is_some_and(|allowance| allowance.views() == 0);
        state.copies.retain(|image, copy| link.copies.contains(copy) && !(is_lost(copy) && is_closed(image)));

        let retained: BTreeSet<ImageId> = state.copies.values().copied().collect();
        for key in link.copies.difference(&retained).map(|copy| key(*copy)) {
            if current.permission(&key).left() > 0 {
                self.differs(Difference::Excess, &key);
            }
            if current.permission(&key).is_active() {
                self.restrict.push((key, Allowance::Revoked));
            }
        }
        let mut add = Vec::new();
        for image in self.album.images().collect::<Vec<_>>() {
            let copy = state.copies.get(&image);
            if let Some(copy) = copy {
                self.plan_copy(key(*copy), reset, current);
            }
            match (copy, is_revoked(&image)) {
                (None, true) => self.differs(Difference::Revoked, &key(image)),
                (None, false) if is_closed(&image) => {}
                (Some(copy), _) if !is_lost(copy) => {}
                _ => {
                    self.differs(if copy.is_some() { Difference::Lost } else { Difference::Missing }, &key(image));
                    add.push(image);
                }
            }
        }

        let replaces_list = link.copies.iter().all(is_lost);
        let has_stale_copies = retained != link.copies;
        if has_stale_copies && !replaces_list {
            self.prune_links.push(id);
        }
        let until = state.until.filter(|until| *until != link.until);
        let has_work = !add.is_empty() || until.is_some() || (has_stale_copies && replaces_list);
        if request.is_some() || changes.preview.is_some() || has_work {
            let recipient = LinkRecipient { name: link.name.clone(), views: state.views };
            let (id, is_named, resets_views) = (Some(id), request.is_some(), reset.is_some());
            self.update_links.push(LinkUpdate {
                id,
                recipient,
                is_named,
                resets_views,
                until,
                replaces_list,
                add,
                omitted: Vec::new(),
            });
        }
        self.album.state.links.insert(id, state);
        self.album.list_link(link.number, id);
    }

    /// Remembers what the link may do with the images whose copies are about to go, and forgets the removed images.
    fn track_allowances(&mut self, id: UserId, state: &mut LinkState, current: &CurrentRights, changes: &Changes) {
        for (image, copy) in &state.copies {
            let key = (Holder::Link(id), *copy);
            let stays = current.links[&id].copies.contains(copy)
                && !current.lost.contains(&key)
                && !changes.replace_images.contains_key(image);
            if !stays && (current.has_expired(*copy) || current.has_expired(*image)) {
                state.allowances.insert(*image, Allowance::Revoked);
                continue;
            }
            let Some(intended) = current.permission(&key).intended() else { continue };
            let own_expiry = current.expiries.get(copy).filter(|expiry| **expiry < current.links[&id].until);
            let successor = *changes.replace_images.get(image).unwrap_or(image);
            if !stays && intended != Allowance::Revoked && self.album.images().any(|member| member == successor) {
                self.dropped_expiries.extend(own_expiry.map(|expiry| (successor, *expiry)));
            }
            if stays && intended != Allowance::Revoked {
                state.allowances.remove(image);
            } else {
                state.allowances.insert(*image, intended);
            }
        }
        for new in changes.replace_images.values().filter(|new| !state.copies.contains_key(new)) {
            let inherit = |old| {
                if current.has_expired(old) { Some(Allowance::Revoked) } else { state.allowances.get(&old).copied() }
            };
            let inherited = changes.replaced_by(*new).filter_map(inherit).min();
            state.allowances.extend(inherited.map(|inherited| (*new, inherited)));
        }
        let images: BTreeSet<ImageId> = self.album.images().collect();
        state.copies.retain(|image, _| images.contains(image));
        state.allowances.retain(|image, allowance| images.contains(image) && !is_unlimited(allowance.views()));
    }

    fn plan_copy(&mut self, key: PermissionKey, reset: Option<&LinkRecipient>, current: &CurrentRights) {
        let permission = current.permission(&key);
        let (Some(actual), Some(intended)) = (permission.actual, permission.intended()) else { return };
        let target = match (intended, reset) {
            (Allowance::Revoked, _) => Allowance::Revoked,
            (_, Some(reset)) => Allowance::Views(reset.views.unwrap_or(MAX_VIEWS)),
            // Only a reset can take the total of granted views past the maximum.
            (Allowance::Views(views), None) => {
                Allowance::Views(views.min(actual.left + MAX_VIEWS.saturating_sub(actual.granted)))
            }
        };
        if is_unlimited(target.views()) && is_unlimited(actual.left) && !permission.is_behind() {
            return;
        }
        self.note(&key, &permission, target);
        // The reset itself raises the views, except those of a copy that the ledger has as revoked.
        if reset.is_none() || actual.is_revoked || target.views() < actual.left || target == Allowance::Revoked {
            self.converge(&key, &permission, target);
        }
    }
}

fn is_unlimited(views: u64) -> bool {
    views > MAX_VIEWS / 2
}
