//! Plans the changes to an album's share links.
//!
//! A link has its own encrypted *copy* of each album image, and the ledger counts the link's views per copy. A copy
//! goes away when the cluster loses it or its image is replaced. [`LinkState::allowances`] then remembers what the copy
//! allowed, so that the next copy does not undo a revocation.
//!
//! An edit that names an existing link *resets* it, unless the edit only changes the expiry. A reset gives every copy
//! that is not revoked the requested number of views. Link names are compared in *folded* form ([`fold_name`]).

use std::collections::{BTreeMap, BTreeSet};

use image_cloud_base::id::{ImageId, UserId};
use image_cloud_base::protocol::rights::MAX_VIEWS;
use image_cloud_base::protocol::user::UnixMillis;

use super::{Changes, CurrentRights, Difference, Holder, PermissionKey, Plan};
use crate::sharing::LinkRecipient;
use crate::sharing::albums::permission::Allowance;
use crate::sharing::albums::record::LinkState;
use crate::sharing::names::fold_name;

/// A link as the cluster reports it.
#[derive(Clone, Debug)]
pub struct CurrentLink {
    pub number: u64,
    pub name: String,
    pub until: UnixMillis,
    pub copies: BTreeSet<ImageId>,
    /// Whether the owner withdrew the link before the cluster was restored.
    pub is_withdrawn: bool,
}

/// The work that creates or changes one link.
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
    /// The album images that need a copy. The new copy replaces a lost one.
    pub add: Vec<ImageId>,
    /// The album images that a new link omits, because they have expired or were revoked.
    pub omitted: Vec<ImageId>,
}

impl Plan {
    pub(super) fn plan_links(&mut self, current: &CurrentRights, changes: &Changes) {
        // If a name is given twice, the last one applies.
        let mut requests: BTreeMap<String, &LinkRecipient> =
            changes.set_links.iter().map(|link| (fold_name(&link.name), link)).collect();

        // Empty both of the album's link maps. `plan_link` puts back each link that stays.
        let listed_links = std::mem::take(&mut self.album.album.links);
        let mut states = std::mem::take(&mut self.album.state.links);
        for number in listed_links.into_keys() {
            let is_in_cluster = current.links.values().any(|link| link.number == number);
            if !is_in_cluster {
                self.vanished_links.push(number);
            }
        }

        for (id, link) in &current.links {
            let Some(mut state) = states.remove(id) else {
                // The album no longer has this link, but the cluster does.
                self.close_link(*id, link);
                continue;
            };
            state.name = fold_name(&link.name);
            if changes.remove_links.contains(id) {
                self.close_link(*id, link);
            } else if link.is_withdrawn || should_have_expired(link, &state, current.now) {
                self.remember_ended_link(*id, state, current);
                self.close_link(*id, link);
            } else {
                self.album.state.ended_links.remove(&state.name);
                let request = requests.remove(&state.name);
                self.plan_link(*id, state, request, current, changes);
            }
        }

        // The remaining states belong to links that the cluster does not have.
        for (id, state) in states {
            self.remember_ended_link(id, state, current);
            self.album.state.former_links.insert(id);
        }
        self.update_ended_links(changes);

        // The remaining requests name no existing link.
        for link in &changes.set_links {
            if let Some(recipient) = requests.remove(&fold_name(&link.name)) {
                self.plan_new_link(recipient.clone(), current, changes);
            }
        }
    }

    /// Plans the withdrawal of a link from the cluster.
    fn close_link(&mut self, id: UserId, link: &CurrentLink) {
        self.close_links.push(id);
        self.album.state.former_links.insert(id);
        self.album.state.former_link_names.extend([fold_name(&link.name), link.number.to_string()]);
    }

    /// Remembers which images were revoked in a link that no longer works. A new link with the same name omits them.
    fn remember_ended_link(&mut self, id: UserId, mut state: LinkState, current: &CurrentRights) {
        for (image, copy) in &state.copies {
            if let Some(intended) = current.permission(&link_key(id, *copy)).intended() {
                state.allowances.insert(*image, intended);
            }
        }
        state.copies.clear();
        state.allowances.retain(|_, allowance| *allowance == Allowance::Revoked);
        self.album.state.ended_links.insert(state.name.clone(), state);
    }

    /// Moves the revocations of ended links from replaced images to their replacements, and forgets removed images.
    fn update_ended_links(&mut self, changes: &Changes) {
        let images: BTreeSet<ImageId> = self.album.images().collect();
        for ended in self.album.state.ended_links.values_mut() {
            ended.allowances = ended
                .allowances
                .keys()
                .map(|image| latest_version(*image, changes))
                .filter(|image| images.contains(image))
                .map(|image| (image, Allowance::Revoked))
                .collect();
        }
    }

    fn plan_new_link(&mut self, mut recipient: LinkRecipient, current: &CurrentRights, changes: &Changes) {
        let ended = self.album.state.ended_links.get(&fold_name(&recipient.name));
        // An edit that gives an ended link only a new expiry keeps that link's number of views.
        let sets_only_expiry = changes.link_expiry.is_some() && recipient.views.is_none();
        if sets_only_expiry && let Some(ended) = ended {
            recipient.views = ended.views;
        }

        let mut add = Vec::new();
        let mut omitted = Vec::new();
        for image in self.album.images() {
            let was_revoked = ended.is_some_and(|ended| ended.allowances.contains_key(&image));
            if was_revoked || current.has_expired(image) {
                omitted.push(image);
            } else {
                add.push(image);
            }
        }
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

    /// Plans the changes to a link that stays in the album. `request` is present if the edit names the link.
    fn plan_link(
        &mut self,
        id: UserId,
        mut state: LinkState,
        request: Option<&LinkRecipient>,
        current: &CurrentRights,
        changes: &Changes,
    ) {
        let link = &current.links[&id];
        // A new expiry without a number of views changes nothing else.
        let reset = request.filter(|request| request.views.is_some() || changes.link_expiry.is_none());
        if let Some(reset) = reset {
            state.views = reset.views;
        }
        let until = match changes.link_expiry {
            Some(requested) if request.is_some() => requested,
            _ => state.until.unwrap_or(link.until),
        };
        state.until = Some(until);

        self.track_allowances(id, &mut state, current, changes);
        inherit_allowances(&mut state, current, changes);
        self.forget_removed_images(&mut state);
        // Unlimited views are not a restriction that the next copy must keep.
        state.allowances.retain(|_, allowance| !is_unlimited(allowance.views()));
        if reset.is_some() {
            state.allowances.retain(|_, allowance| *allowance == Allowance::Revoked);
        }
        forget_unusable_copies(id, &mut state, current);

        let retained: BTreeSet<ImageId> = state.copies.values().copied().collect();
        for stale_copy in link.copies.difference(&retained) {
            self.revoke_stale_copy(link_key(id, *stale_copy), current);
        }
        let add = self.plan_copies(id, &state, reset, current);

        let replaces_list = link.copies.iter().all(|copy| is_lost(id, *copy, current));
        let has_stale_copies = retained != link.copies;
        if has_stale_copies && !replaces_list {
            self.prune_links.push(id);
        }
        let changes_images = !add.is_empty() || (has_stale_copies && replaces_list);
        let changes_expiry = until != link.until;
        if request.is_some() || changes.preview.is_some() || changes_images || changes_expiry {
            self.update_links.push(LinkUpdate {
                id: Some(id),
                recipient: LinkRecipient { name: link.name.clone(), views: state.views },
                is_named: request.is_some(),
                resets_views: reset.is_some(),
                until: changes_expiry.then_some(until),
                replaces_list,
                add,
                omitted: Vec::new(),
            });
        }
        self.album.state.links.insert(id, state);
        self.album.list_link(link.number, id);
    }

    /// Remembers the allowance of each copy that is revoked or about to go away.
    fn track_allowances(&mut self, id: UserId, state: &mut LinkState, current: &CurrentRights, changes: &Changes) {
        let link = &current.links[&id];
        for (image, copy) in &state.copies {
            let is_available = link.copies.contains(copy) && !is_lost(id, *copy, current);
            let stays = is_available && !changes.replace_images.contains_key(image);
            let has_expired = current.has_expired(*copy) || current.has_expired(*image);
            if has_expired && !stays {
                state.allowances.insert(*image, Allowance::Revoked);
                continue;
            }

            let Some(intended) = current.permission(&link_key(id, *copy)).intended() else { continue };
            if intended == Allowance::Revoked {
                state.allowances.insert(*image, Allowance::Revoked);
            } else if stays {
                state.allowances.remove(image);
            } else {
                state.allowances.insert(*image, intended);
                // The next copy lasts as long as the link, so the owner gets a warning if this copy expires earlier.
                let successor = latest_version(*image, changes);
                if let Some(expiry) = current.expiries.get(copy)
                    && *expiry < link.until
                    && self.album.images().any(|member| member == successor)
                {
                    self.dropped_expiries.insert(successor, *expiry);
                }
            }
        }
    }

    fn forget_removed_images(&self, state: &mut LinkState) {
        let images: BTreeSet<ImageId> = self.album.images().collect();
        state.copies.retain(|image, _| images.contains(image));
        state.allowances.retain(|image, _| images.contains(image));
    }

    /// Revokes a copy that the cluster lists in the link, but the album does not.
    fn revoke_stale_copy(&mut self, key: PermissionKey, current: &CurrentRights) {
        let permission = current.permission(&key);
        if permission.left() > 0 {
            self.add_difference(Difference::Excess, &key);
        }
        if permission.is_active() {
            self.restrict.push((key, Allowance::Revoked));
        }
    }

    /// Plans the views of the link's existing copies, and returns the album images that need a new copy.
    fn plan_copies(
        &mut self,
        id: UserId,
        state: &LinkState,
        reset: Option<&LinkRecipient>,
        current: &CurrentRights,
    ) -> Vec<ImageId> {
        let images: Vec<ImageId> = self.album.images().collect();
        let mut add = Vec::new();
        for image in images {
            let image_key = link_key(id, image);
            if let Some(copy) = state.copies.get(&image) {
                self.plan_copy(link_key(id, *copy), reset, current);
                if is_lost(id, *copy, current) {
                    self.add_difference(Difference::Lost, &image_key);
                    add.push(image);
                }
                continue;
            }
            match state.allowances.get(&image) {
                Some(Allowance::Revoked) => self.add_difference(Difference::Revoked, &image_key),
                // A new copy would start with the link's full views, so a used-up image gets no copy until a reset.
                Some(Allowance::Views(0)) => {}
                _ => {
                    self.add_difference(Difference::Missing, &image_key);
                    add.push(image);
                }
            }
        }
        add
    }

    fn plan_copy(&mut self, key: PermissionKey, reset: Option<&LinkRecipient>, current: &CurrentRights) {
        let permission = current.permission(&key);
        let Some(actual) = permission.actual else { return };
        let Some(intended) = permission.intended() else { return };
        let target = if intended == Allowance::Revoked {
            Allowance::Revoked
        } else if let Some(reset) = reset {
            Allowance::Views(reset.views.unwrap_or(MAX_VIEWS))
        } else {
            // Only a reset can take the total of granted views past the maximum.
            let grantable = MAX_VIEWS.saturating_sub(actual.granted);
            Allowance::Views(intended.views().min(actual.left + grantable))
        };
        let stays_unlimited = is_unlimited(target.views()) && is_unlimited(actual.left);
        if stays_unlimited && !permission.is_behind() {
            return;
        }
        self.plan_note(&key, &permission, target);

        // A reset raises the views without a separate grant, unless the ledger has the copy as revoked.
        let is_restriction = target == Allowance::Revoked || target.views() < actual.left;
        let is_raised_by_reset = reset.is_some() && !actual.is_revoked;
        if is_restriction || !is_raised_by_reset {
            self.plan_ledger_change(&key, &permission, target);
        }
    }
}

/// Gives each replacement that has no copy yet the lowest allowance of the images that it replaces.
fn inherit_allowances(state: &mut LinkState, current: &CurrentRights, changes: &Changes) {
    for new in changes.replace_images.values() {
        if state.copies.contains_key(new) {
            continue;
        }
        let old_allowances = changes.replaced_by(*new).filter_map(|old| {
            if current.has_expired(old) { Some(Allowance::Revoked) } else { state.allowances.get(&old).copied() }
        });
        if let Some(lowest) = old_allowances.min() {
            state.allowances.insert(*new, lowest);
        }
    }
}

/// Forgets the copies that the cluster does not list in the link. Also forgets lost copies without views, so that they
/// are not uploaded again.
fn forget_unusable_copies(id: UserId, state: &mut LinkState, current: &CurrentRights) {
    let link = &current.links[&id];
    state.copies.retain(|image, copy| {
        let has_views = state.allowances.get(image).is_none_or(|allowance| allowance.views() > 0);
        let is_stored = !is_lost(id, *copy, current);
        link.copies.contains(copy) && (is_stored || has_views)
    });
}

/// Whether the owner set an earlier expiry than the cluster has, and that time has passed.
fn should_have_expired(link: &CurrentLink, state: &LinkState, now: UnixMillis) -> bool {
    state.until.is_some_and(|until| until < link.until && until <= now)
}

/// Returns the replacement of `image`, or `image` itself if the edit does not replace it.
fn latest_version(image: ImageId, changes: &Changes) -> ImageId {
    changes.replace_images.get(&image).copied().unwrap_or(image)
}

fn link_key(link: UserId, image: ImageId) -> PermissionKey {
    (Holder::Link(link), image)
}

fn is_lost(link: UserId, copy: ImageId, current: &CurrentRights) -> bool {
    current.lost.contains(&link_key(link, copy))
}

/// An unlimited link starts with [`MAX_VIEWS`] views and counts down, so any number near that means unlimited.
fn is_unlimited(views: u64) -> bool {
    views > MAX_VIEWS / 2
}
