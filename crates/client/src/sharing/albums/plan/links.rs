//! Plans the changes to an album's share links.
//!
//! A link has its own encrypted *copy* of each album image, with a separate image ID. The ledger (the cluster's
//! replicated state) counts the link's views per copy. An [`Allowance`] is a number of remaining views, or "revoked".
//!
//! The planner compares what the cluster has ([`CurrentLink`]) with what the owner wants ([`LinkState`]). They differ
//! after an interrupted edit, or after the cluster was restored from a backup. The rules are:
//!
//! - An image needs a new copy when the cluster loses the old copy, or when the owner replaces the image. The new copy
//!   must not allow more than the old one, so [`LinkState::allowances`] carries the old allowance over.
//! - An edit that names an existing link *resets* it, unless the edit only sets the expiry. A reset gives every copy
//!   that is not revoked the requested number of views.
//! - Every link that leaves the album becomes a *former* link, which is closed again if a restore brings it back.
//! - A link has *ended* if it leaves without an edit removing it, e.g. by expiring. A new link with the same name
//!   inherits its revocations.
//!
//! Link names are compared in *folded* form, which ignores case and Unicode normalization.

use std::collections::{BTreeMap, BTreeSet};

use image_cloud_base::id::{ImageId, UserId};
use image_cloud_base::protocol::rights::MAX_VIEWS;
use image_cloud_base::protocol::user::UnixMillis;

use super::{Changes, CurrentRights, Difference, Holder, PermissionKey, Plan};
use crate::sharing::LinkRecipient;
use crate::sharing::albums::permission::Allowance;
use crate::sharing::albums::record::{AlbumRecord, LinkState};
use crate::sharing::names::fold_name;

/// The ledger treats a share link like a user, so a link is identified by a user ID.
type LinkId = UserId;

/// A link as the cluster reports it.
#[derive(Clone, Debug)]
pub struct CurrentLink {
    /// The short number by which the owner refers to the link.
    pub number: u64,
    pub name: String,
    pub until: UnixMillis,
    pub copies: BTreeSet<ImageId>,
    /// Whether the owner has withdrawn the link. The cluster can still have it, e.g. after a restore.
    pub is_withdrawn: bool,
}

/// The work that creates or changes one link.
#[derive(Debug)]
pub struct LinkUpdate {
    /// `None` for a new link.
    pub id: Option<LinkId>,
    pub recipient: LinkRecipient,
    pub is_named_in_edit: bool,
    pub resets_views: bool,
    /// The new expiry of an existing link.
    pub new_expiry: Option<UnixMillis>,
    /// Whether to discard the link's stored list of copies without reading it. This is done if every copy is lost,
    /// because the list may be lost too.
    pub replaces_list: bool,
    /// The album images that need a new copy, because they have none or their copy is lost.
    pub images_to_copy: Vec<ImageId>,
    /// The album images that a new link omits, because they have expired or were revoked.
    pub omitted: Vec<ImageId>,
}

impl Plan {
    /// Decides for each link whether to close, keep or create it.
    pub(super) fn plan_links(&mut self, current: &CurrentRights, changes: &Changes) {
        // If a name is given twice, the last one applies.
        let mut requests: BTreeMap<String, &LinkRecipient> =
            changes.set_links.iter().map(|link| (fold_name(&link.name), link)).collect();

        let mut unmatched_states = self.take_recorded_links(current);
        for (id, link) in &current.links {
            let Some(mut state) = unmatched_states.remove(id) else {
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
                // A working link supersedes an ended link with the same name.
                self.record.state.ended_links.remove(&state.name);
                let request = requests.remove(&state.name);
                self.plan_kept_link(*id, state, request, current, changes);
            }
        }

        // The remaining states belong to links that the cluster does not have.
        for (id, state) in unmatched_states {
            self.remember_ended_link(id, state, current);
            self.record.state.former_links.insert(id);
        }
        self.update_ended_links(changes);

        // The remaining requests name no existing link.
        for link in &changes.set_links {
            if let Some(recipient) = requests.remove(&fold_name(&link.name)) {
                self.plan_new_link(recipient.clone(), current, changes);
            }
        }
    }

    /// Takes all links out of the album's record, and returns their states. [`Self::plan_kept_link`] puts back the
    /// links that stay. Those that the cluster no longer has go into `vanished_links`, for the owner's information.
    fn take_recorded_links(&mut self, current: &CurrentRights) -> BTreeMap<LinkId, LinkState> {
        let AlbumRecord { album, state } = &mut self.record;
        for &number in album.links.keys() {
            let is_in_cluster = current.links.values().any(|link| link.number == number);
            if !is_in_cluster {
                self.vanished_links.push(number);
            }
        }
        album.links.clear();
        std::mem::take(&mut state.links)
    }

    /// Plans the withdrawal of a link from the cluster.
    fn close_link(&mut self, id: LinkId, link: &CurrentLink) {
        self.close_links.push(id);
        self.record.state.former_links.insert(id);
        // The owner may repeat the removal, and can name the link by its name or by its number.
        self.record.state.former_link_names.extend([fold_name(&link.name), link.number.to_string()]);
    }

    /// Remembers which images were revoked in a link that no longer works. A new link with the same name omits them.
    fn remember_ended_link(&mut self, id: LinkId, mut state: LinkState, current: &CurrentRights) {
        for (image, copy) in &state.copies {
            if let Some(intended) = intended_allowance(id, *copy, current) {
                state.allowances.insert(*image, intended);
            }
        }
        state.copies.clear();
        state.allowances.retain(|_, allowance| *allowance == Allowance::Revoked);
        self.record.state.ended_links.insert(state.name.clone(), state);
    }

    /// Copies the revocations of ended links from replaced images to their replacements, and forgets removed images.
    fn update_ended_links(&mut self, changes: &Changes) {
        let images: BTreeSet<ImageId> = self.record.images().collect();
        for ended in self.record.state.ended_links.values_mut() {
            // An ended link remembers no allowances other than revocations.
            let revoked_images = ended.allowances.keys();
            ended.allowances = revoked_images
                .flat_map(|image| changes.replacements_of(*image).chain([*image]))
                .filter(|image| images.contains(image))
                .map(|image| (image, Allowance::Revoked))
                .collect();
        }
    }

    fn plan_new_link(&mut self, mut recipient: LinkRecipient, current: &CurrentRights, changes: &Changes) {
        let ended = self.record.state.ended_links.get(&fold_name(&recipient.name));
        // An edit that gives an ended link only a new expiry keeps that link's number of views.
        if sets_only_expiry(&recipient, changes)
            && let Some(ended) = ended
        {
            recipient.views = ended.views;
        }

        let mut images_to_copy = Vec::new();
        let mut omitted = Vec::new();
        for image in self.record.images() {
            let was_revoked = ended.is_some_and(|ended| ended.allowances.contains_key(&image));
            if was_revoked || current.has_expired(image) {
                omitted.push(image);
            } else {
                images_to_copy.push(image);
            }
        }
        self.update_links.push(LinkUpdate {
            id: None,
            recipient,
            is_named_in_edit: true,
            resets_views: false,
            new_expiry: None,
            replaces_list: false,
            images_to_copy,
            omitted,
        });
    }

    /// Plans the changes to a link that stays in the album. `request` is present if the edit names the link.
    fn plan_kept_link(
        &mut self,
        id: LinkId,
        mut state: LinkState,
        request: Option<&LinkRecipient>,
        current: &CurrentRights,
        changes: &Changes,
    ) {
        let link = &current.links[&id];
        let reset_request = request.filter(|request| !sets_only_expiry(request, changes));
        if let Some(reset_request) = reset_request {
            state.views = reset_request.views;
        }
        let until = match changes.link_expiry {
            Some(requested) if request.is_some() => requested,
            _ => state.until.unwrap_or(link.until),
        };
        state.until = Some(until);

        self.update_allowances(id, &mut state, reset_request, current, changes);
        self.forget_unusable_copies(id, &mut state, current);

        // A copy is stale if the cluster lists it in the link, but the album does not.
        let wanted_copies: BTreeSet<ImageId> = state.copies.values().copied().collect();
        let has_stale_copies = wanted_copies != link.copies;
        for stale_copy in link.copies.difference(&wanted_copies) {
            self.revoke_stale_copy(copy_key(id, *stale_copy), current);
        }
        let images_to_copy = self.plan_copies(id, &state, reset_request, current);

        // Stale copies are normally pruned from the link's list. If every copy is lost, that list may be lost too, so
        // it is replaced instead.
        let are_all_copies_lost = link.copies.iter().all(|copy| is_lost(id, *copy, current));
        let replaces_stale_list = has_stale_copies && are_all_copies_lost;
        if has_stale_copies && !replaces_stale_list {
            self.prune_links.push(id);
        }

        let is_requested = request.is_some() || changes.preview.is_some();
        let needs_list_update = replaces_stale_list || !images_to_copy.is_empty();
        let has_new_expiry = until != link.until;
        if is_requested || needs_list_update || has_new_expiry {
            self.update_links.push(LinkUpdate {
                id: Some(id),
                recipient: LinkRecipient { name: link.name.clone(), views: state.views },
                is_named_in_edit: request.is_some(),
                resets_views: reset_request.is_some(),
                new_expiry: has_new_expiry.then_some(until),
                replaces_list: are_all_copies_lost,
                images_to_copy,
                omitted: Vec::new(),
            });
        }
        self.record.state.links.insert(id, state);
        self.record.list_link(link.number, id);
    }

    /// Updates `state.allowances`. Afterwards, it holds only the album images whose next copy is restricted: revoked
    /// images, and images that carry over a limited number of views from an old copy.
    fn update_allowances(
        &mut self,
        id: LinkId,
        state: &mut LinkState,
        reset_request: Option<&LinkRecipient>,
        current: &CurrentRights,
        changes: &Changes,
    ) {
        self.remember_allowances_of_copies(id, state, current, changes);
        inherit_allowances(state, current, changes);

        let images: BTreeSet<ImageId> = self.record.images().collect();
        state.allowances.retain(|image, allowance| {
            let restricts_next_copy = match *allowance {
                Allowance::Revoked => true,
                // A reset overrides the old copy's remaining views.
                Allowance::Views(_) if reset_request.is_some() => false,
                Allowance::Views(views) => !is_unlimited(views),
            };
            images.contains(image) && restricts_next_copy
        });
    }

    /// Remembers the allowance of each copy that is revoked or about to go away.
    fn remember_allowances_of_copies(
        &mut self,
        id: LinkId,
        state: &mut LinkState,
        current: &CurrentRights,
        changes: &Changes,
    ) {
        let link = &current.links[&id];
        for (image, copy) in &state.copies {
            let intended = intended_allowance(id, *copy, current);
            if intended == Some(Allowance::Revoked) {
                state.allowances.insert(*image, Allowance::Revoked);
                continue;
            }

            let is_intact = link.copies.contains(copy) && !is_lost(id, *copy, current);
            if is_intact && !changes.replaces(*image) {
                // The copy stays. An entry in `allowances` is obsolete once the copy has a permission of its own.
                if intended.is_some() {
                    state.allowances.remove(image);
                }
                continue;
            }

            // This copy is missing, lost or being replaced. The next copy does not inherit its expiry, and lasts as
            // long as the link.
            if current.has_expired(*copy) || current.has_expired(*image) {
                // Treat the image as revoked, so that a new copy does not bring back the expired access.
                state.allowances.insert(*image, Allowance::Revoked);
            } else if let Some(intended) = intended {
                state.allowances.insert(*image, intended);
                for replacement in changes.replacements_of(*image) {
                    self.plan_expiry_warning(link, *copy, replacement, current);
                }
                if !is_intact {
                    self.plan_expiry_warning(link, *copy, *image, current);
                }
            }
        }
    }

    /// Plans a warning for the owner if the next copy of `image` will outlast `old_copy`.
    fn plan_expiry_warning(&mut self, link: &CurrentLink, old_copy: ImageId, image: ImageId, current: &CurrentRights) {
        if let Some(old_expiry) = current.expiries.get(&old_copy)
            && *old_expiry < link.until
            && self.record.images().any(|member| member == image)
        {
            self.dropped_expiries.insert(image, *old_expiry);
        }
    }

    /// Forgets the copies of removed images, and those that the cluster does not list in the link. Also forgets lost
    /// copies without views, so that they are not uploaded again.
    fn forget_unusable_copies(&self, id: LinkId, state: &mut LinkState, current: &CurrentRights) {
        let link = &current.links[&id];
        let images: BTreeSet<ImageId> = self.record.images().collect();
        state.copies.retain(|image, copy| {
            if !images.contains(image) || !link.copies.contains(copy) {
                return false;
            }
            let has_views = state.allowances.get(image).is_none_or(|allowance| allowance.views() > 0);
            let is_stored = !is_lost(id, *copy, current);
            is_stored || has_views
        });
    }

    /// Plans the revocation of a stale copy. The owner is told of a difference only if the copy has views left.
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
        id: LinkId,
        state: &LinkState,
        reset_request: Option<&LinkRecipient>,
        current: &CurrentRights,
    ) -> Vec<ImageId> {
        let images: Vec<ImageId> = self.record.images().collect();
        let mut images_to_copy = Vec::new();
        for image in images {
            // These differences are reported under the album image, because it may have no copy.
            let image_key = (Holder::Link(id), image);
            if let Some(copy) = state.copies.get(&image) {
                self.plan_views_of_copy(copy_key(id, *copy), reset_request, current);
                if is_lost(id, *copy, current) {
                    self.add_difference(Difference::Lost, &image_key);
                    images_to_copy.push(image);
                }
                continue;
            }
            match state.allowances.get(&image) {
                Some(Allowance::Revoked) => self.add_difference(Difference::Revoked, &image_key),
                // A new copy would start with the link's full views, so a used-up image gets no copy until a reset.
                Some(Allowance::Views(0)) => {}
                _ => {
                    self.add_difference(Difference::Missing, &image_key);
                    images_to_copy.push(image);
                }
            }
        }
        images_to_copy
    }

    /// Plans the work that gives one existing copy its target allowance.
    ///
    /// The owner keeps a local *note* of each change to a permission, so that the change can be repeated if the ledger
    /// loses it (see `albums/permission.rs`).
    fn plan_views_of_copy(
        &mut self,
        key: PermissionKey,
        reset_request: Option<&LinkRecipient>,
        current: &CurrentRights,
    ) {
        let permission = current.permission(&key);
        let Some(in_ledger) = permission.actual else { return };
        let Some(intended) = permission.intended() else { return };
        let target = target_allowance(intended, reset_request);

        // The exact count of an unlimited copy does not matter, so there is no need to top it up.
        let stays_unlimited = is_unlimited(target.views()) && is_unlimited(in_ledger.left);
        let is_ledger_up_to_date = !permission.is_behind();
        if stays_unlimited && is_ledger_up_to_date {
            return;
        }
        self.plan_note(&key, &permission, target);

        let takes_views_away = target == Allowance::Revoked || target.views() < in_ledger.left;
        let is_covered_by_reset = reset_request.is_some() && !in_ledger.is_revoked;
        if is_covered_by_reset && !takes_views_away {
            // The reset itself raises the views, so the copy needs no separate grant.
            return;
        }
        self.plan_ledger_change(&key, &permission, target);
    }
}

/// Returns what the owner last allowed for a copy, less the views spent since, or `None` if that is unknown.
fn intended_allowance(id: LinkId, copy: ImageId, current: &CurrentRights) -> Option<Allowance> {
    current.permission(&copy_key(id, copy)).intended()
}

/// Returns what a copy should allow after this edit, given what the owner `intended` before the edit.
fn target_allowance(intended: Allowance, reset_request: Option<&LinkRecipient>) -> Allowance {
    match (intended, reset_request) {
        (Allowance::Views(_), Some(request)) => Allowance::Views(request.views.unwrap_or(MAX_VIEWS)),
        _ => intended,
    }
}

/// Whether the edit gives the requested link a new expiry, but no number of views.
fn sets_only_expiry(request: &LinkRecipient, changes: &Changes) -> bool {
    changes.link_expiry.is_some() && request.views.is_none()
}

/// Gives each replacement that has no copy yet the lowest allowance of the images that it replaces.
fn inherit_allowances(state: &mut LinkState, current: &CurrentRights, changes: &Changes) {
    for (_, new) in &changes.replace_images {
        if state.copies.contains_key(new) {
            continue;
        }
        let old_allowances = changes.old_versions_of(*new).filter_map(|old| {
            if current.has_expired(old) { Some(Allowance::Revoked) } else { state.allowances.get(&old).copied() }
        });
        // The replacement may be in the album already, with a restriction of its own.
        let own_allowance = state.allowances.get(new).copied();
        if let Some(lowest) = old_allowances.chain(own_allowance).min() {
            state.allowances.insert(*new, lowest);
        }
    }
}

/// Whether the owner set an earlier expiry than the cluster has, and that time has passed.
fn should_have_expired(link: &CurrentLink, state: &LinkState, now: UnixMillis) -> bool {
    state.until.is_some_and(|until| until < link.until && until <= now)
}

fn copy_key(id: LinkId, copy: ImageId) -> PermissionKey {
    (Holder::Link(id), copy)
}

fn is_lost(id: LinkId, copy: ImageId, current: &CurrentRights) -> bool {
    current.lost.contains(&copy_key(id, copy))
}

/// An unlimited link starts with [`MAX_VIEWS`] views and counts down, so any number near that means unlimited.
fn is_unlimited(views: u64) -> bool {
    views > MAX_VIEWS / 2
}
