//! The album planner: a pure function from the owner's intent, the ledger's permissions and an edit to the work that
//! makes the ledger match.
//!
//! - The *ledger* is the cluster's replicated state. A *restore* resets it to a backup, which undoes later changes.
//! - A *note* is the owner's local record of what a permission should be (`permission.rs`).
//! - A recipient's *quota* is the number of views that the album gives them of each image.
//! - An *offer* is an item in a recipient's inbox through which they fetch an image.
//! - A *direct share* is access that the owner gave outside any album.
//! - An [`Access`] is a pair of a recipient and an image. An album *covers* the pair if it lists both, in `readers` and
//!   `pictures`. It *shares* the pair if, in addition, neither is being removed.
//! - An [`Allowance`] is a number of remaining views, or `Revoked`, which compares as less than any number.
//! - A *replacement* is a new version of an image, e.g. after the owner edited the photo.
//!
//! The executor saves [`Plan::notes`] and [`Plan::record`] before it does anything else, so every later plan includes
//! what an interruption, a failure or a restore left undone. `plan/tests/rules.rs` checks these rules:
//!
//! 1. An album's link opens only images that are in the album.
//! 2. Every recipient and link gets every image that is not revoked, or the edit reports which are missing.
//! 3. Views change only when the edit asks for it, or to repeat a change that the ledger lacks.
//! 4. A removal revokes views, unless another album or a direct share also grants them.
//! 5. A revoked image stays revoked, also in a new version, until the image or the recipient is added again.
//! 6. An album never lowers a direct share.
//!
//! The replacement of an expired image counts as revoked, so that a new version does not bring back expired access.

mod links;
pub mod names;

use std::collections::{BTreeMap, BTreeSet};

use image_cloud_base::id::{ImageId, UserId};
use image_cloud_base::protocol::rights::ViewBalance;
use image_cloud_base::protocol::user::UnixMillis;
use image_cloud_image::PreviewKind;

pub use self::links::{CurrentLink, LinkUpdate};
use super::permission::{Allowance, Permission};
use super::record::{Access, AlbumRecord, NamesByImage};
use crate::sharing::LinkRecipient;

/// An edit whose names and paths are resolved.
#[derive(Clone, Debug, Default)]
pub struct Changes {
    pub add_images: BTreeSet<ImageId>,
    pub remove_images: BTreeSet<ImageId>,
    /// Pairs of an old image and an added one that inherits its restrictions. The old image leaves the album, unless it
    /// is also in `add_images`. It has several replacements if its duplicates were edited differently.
    pub replace_images: BTreeSet<(ImageId, ImageId)>,
    /// All names of the images that the edit's inputs concern.
    pub names: NamesByImage,
    /// Sets the views of new or existing recipients.
    pub set_recipients: BTreeMap<String, u64>,
    pub remove_recipients: BTreeSet<String>,
    /// Creates links, or changes the links with these names.
    pub set_links: Vec<LinkRecipient>,
    pub link_expiry: Option<UnixMillis>,
    pub remove_links: BTreeSet<UserId>,
    pub preview: Option<PreviewKind>,
}

impl Changes {
    /// Returns the old images that `image` replaces.
    pub fn old_versions_of(&self, image: ImageId) -> impl Iterator<Item = ImageId> {
        self.replace_images.iter().filter(move |(_, new)| *new == image).map(|(old, _)| *old)
    }

    fn replacements_of(&self, image: ImageId) -> impl Iterator<Item = ImageId> {
        self.replace_images.iter().filter(move |(old, _)| *old == image).map(|(_, new)| *new)
    }

    pub fn replaces(&self, image: ImageId) -> bool {
        self.replacements_of(image).next().is_some()
    }

    /// Returns the replaced images that leave the album.
    pub fn superseded_images(&self) -> BTreeSet<ImageId> {
        self.replace_images.iter().map(|(old, _)| *old).filter(|old| !self.add_images.contains(old)).collect()
    }
}

/// A user, by name, or a share link.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Holder {
    User(String),
    /// The ledger treats a link like a user, so a link has a user ID.
    Link(UserId),
}

/// A holder and an image. A link holds its own copy of an album image.
pub type PermissionKey = (Holder, ImageId);

/// Everything outside the album that a plan depends on.
#[derive(Clone, Debug, Default)]
pub struct CurrentRights {
    pub now: UnixMillis,
    pub permissions: BTreeMap<PermissionKey, Permission>,
    /// The images whose permissions the cluster reported. Others have expired permanently, or their key was retired.
    pub usable_images: BTreeSet<ImageId>,
    /// When the permissions of images and link copies expire.
    pub expiries: BTreeMap<ImageId, UnixMillis>,
    /// The album's active links, including former ones that a restore brought back.
    pub links: BTreeMap<UserId, CurrentLink>,
    /// The offers and link copies whose stored image the cluster has lost.
    pub lost: BTreeSet<PermissionKey>,
    pub other_albums: Vec<AlbumRecord>,
    /// Access to album images that was also given outside any album.
    pub direct_shares: BTreeSet<Access>,
}

impl CurrentRights {
    pub fn permission(&self, key: &PermissionKey) -> Permission {
        self.permissions.get(key).copied().unwrap_or_default()
    }

    fn has_expired(&self, image: ImageId) -> bool {
        self.expiries.get(&image).is_some_and(|expiry| *expiry <= self.now)
    }

    /// Returns the allowance that a recipient carries over from an old image to its replacement. An unusable image is
    /// treated like an expired one, because it may have expired permanently.
    fn inherited_allowance(&self, old: &Access) -> Option<Allowance> {
        let (_, image) = old;
        let can_be_opened = self.usable_images.contains(image) && !self.has_expired(*image);
        if can_be_opened { self.intended(old) } else { Some(Allowance::Revoked) }
    }

    /// Returns the allowance that a recipient already has through another album or a direct share.
    fn allowance_outside_album(&self, access: &Access, direct_shares: &BTreeSet<Access>) -> Option<Allowance> {
        let permission = self.permission(&user_key(access));
        let intended = permission.intended()?;
        if self.is_shared_by_other_album(access) {
            Some(intended)
        } else if direct_shares.contains(access) {
            // Albums do not repair direct shares, so count no more views than the ledger has.
            Some(intended.min(Allowance::Views(permission.left())))
        } else {
            // Nothing else shares the image. Ignore any note, which an interrupted edit may have left behind.
            None
        }
    }

    /// Whether another album lists both the recipient and the image, even if it is removing one of them.
    fn is_covered_by_other_album(&self, access: &Access) -> bool {
        self.other_albums.iter().any(|other| other.covers(access))
    }

    fn is_shared_by_other_album(&self, access: &Access) -> bool {
        self.other_albums.iter().any(|other| other.shares(access))
    }

    /// Returns what the owner last allowed the recipient, less the views spent since.
    fn intended(&self, access: &Access) -> Option<Allowance> {
        self.permission(&user_key(access)).intended()
    }
}

/// How the cluster differs from the album for a holder and an image.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Difference {
    /// The holder has views that the owner revoked.
    Excess,
    /// The holder lacks views or an offer.
    Missing,
    /// The cluster has lost the stored image.
    Lost,
    /// The owner revoked this image of the album. Edits preserve that.
    Revoked,
}

/// The work for an edit. The executor performs the fields up to `update_links` in order. The remaining fields are only
/// reported to the owner.
#[derive(Debug, Default)]
pub struct Plan {
    /// The expiries that replacements inherit.
    pub expiries: BTreeMap<ImageId, UnixMillis>,
    /// The notes to save.
    pub notes: Vec<(PermissionKey, ViewBalance)>,
    /// The new list of direct shares.
    pub direct_shares: BTreeSet<Access>,
    /// The album after the edit.
    pub record: AlbumRecord,
    pub close_links: Vec<UserId>,
    /// Revokes or lowers views.
    pub restrict: Vec<(PermissionKey, Allowance)>,
    pub withdraw_offers: BTreeSet<Access>,
    /// The links whose image lists still have images that the album no longer shares through them.
    pub prune_links: Vec<UserId>,
    /// Raises the remaining views.
    pub grant: Vec<(PermissionKey, u64)>,
    /// The recipients to offer each image to. New images are listed even if the album has no recipients.
    pub offer: BTreeMap<ImageId, Vec<String>>,
    pub update_links: Vec<LinkUpdate>,

    /// The number of images whose views each recipient keeps because of a direct share.
    pub retained_direct_shares: BTreeMap<String, usize>,
    pub differences: BTreeMap<(Difference, Holder), BTreeSet<ImageId>>,
    /// The images whose new link copies last longer than those that they replace, and the former expiries.
    pub dropped_expiries: BTreeMap<ImageId, UnixMillis>,
    /// The numbers of the album's links that the cluster no longer has.
    pub vanished_links: Vec<u64>,
}

/// Returns the work that applies `changes` to `album` and makes the cluster match the result.
pub fn plan(album: &AlbumRecord, current: &CurrentRights, changes: &Changes) -> Plan {
    let mut plan = Plan { record: album.clone(), ..Plan::default() };
    plan.change_images_and_recipients(changes);
    plan.inherit_expiries(current, changes);
    plan.track_direct_shares(album, current);
    plan.plan_revocations(current);
    plan.plan_deliveries(album, current, changes);
    plan.plan_links(current, changes);
    plan
}

impl Plan {
    /// Whether the plan takes any access away.
    pub fn restricts(&self) -> bool {
        !self.close_links.is_empty() || !self.restrict.is_empty()
    }

    fn add_difference(&mut self, difference: Difference, (holder, image): &PermissionKey) {
        self.differences.entry((difference, holder.clone())).or_default().insert(*image);
    }

    fn count_retained_direct_share(&mut self, recipient: String) {
        *self.retained_direct_shares.entry(recipient).or_default() += 1;
    }

    /// Adds the edit's images and recipients to the album, and marks those that it removes or replaces.
    fn change_images_and_recipients(&mut self, changes: &Changes) {
        let AlbumRecord { album, state } = &mut self.record;
        for image in &changes.add_images {
            let was_removed = state.removed_images.remove(image);
            let is_new = album.pictures.insert(*image);
            if is_new || was_removed {
                self.offer.insert(*image, Vec::new());
            }
        }
        album.readers.extend(changes.set_recipients.clone());
        state.removed_recipients.retain(|recipient| !changes.set_recipients.contains_key(recipient));
        state.removed_images.extend(&changes.remove_images);
        state.removed_images.extend(changes.superseded_images());
        state.names.extend(changes.names.clone());
        state.removed_recipients.extend(changes.remove_recipients.iter().cloned());
        album.preview = changes.preview.or(album.preview);
    }

    /// Gives each replacement the earliest expiry of the images that it replaces, if that shortens its life.
    fn inherit_expiries(&mut self, current: &CurrentRights, changes: &Changes) {
        for (_, new) in &changes.replace_images {
            let old_expiries = changes.old_versions_of(*new).filter_map(|old| current.expiries.get(&old));
            let Some(inherited) = old_expiries.min() else { continue };
            if current.expiries.get(new).is_none_or(|own| inherited < own) {
                self.expiries.insert(*new, *inherited);
            }
        }
    }

    /// Rebuilds the list of direct shares. Views that no album accounts for must come from a direct share. A direct
    /// share ends when it has no views left.
    fn track_direct_shares(&mut self, before: &AlbumRecord, current: &CurrentRights) {
        // Keep the direct shares that concern only other albums.
        for access in &current.direct_shares {
            if !self.record.covers(access) && current.is_covered_by_other_album(access) {
                self.direct_shares.insert(access.clone());
            }
        }

        for access in recipient_image_pairs(&self.record) {
            let permission = current.permission(&user_key(&access));
            let intended_views = permission.intended().map_or(0, Allowance::views);
            if permission.left() == 0 || intended_views == 0 {
                continue;
            }
            let is_from_album = before.covers(&access) || current.is_covered_by_other_album(&access);
            let is_known_direct_share = current.direct_shares.contains(&access);
            if is_known_direct_share || !is_from_album {
                self.direct_shares.insert(access);
            }
        }
    }

    /// Plans the removals, and repeats earlier ones that a restore has undone.
    fn plan_revocations(&mut self, current: &CurrentRights) {
        let mut restrictions = self.undone_restrictions(current);
        for access in recipient_image_pairs(&self.record) {
            if self.record.shares(&access) || current.is_shared_by_other_album(&access) {
                continue;
            }
            // The album is removing this access. Only a direct share can keep it from being revoked.
            if self.direct_shares.contains(&access) {
                let (name, _) = access;
                self.count_retained_direct_share(name);
            } else {
                restrictions.insert(access, Allowance::Revoked);
            }
        }

        for (access, allowance) in restrictions {
            let key = user_key(&access);
            if ledger_exceeds(&current.permission(&key), allowance) {
                self.add_difference(Difference::Excess, &key);
            }
            self.restrict.push((key, allowance));
            if allowance == Allowance::Revoked && !current.is_shared_by_other_album(&access) {
                self.withdraw_offers.insert(access);
            }
        }
    }

    /// Finds access that the album does not share, and for which the ledger allows more than the owner intended.
    /// Returns the intended allowances.
    fn undone_restrictions(&self, current: &CurrentRights) -> BTreeMap<Access, Allowance> {
        let mut restrictions = BTreeMap::new();
        for ((holder, image), permission) in &current.permissions {
            let Holder::User(name) = holder else { continue };
            let Some(intended) = permission.intended() else { continue };
            let access = (name.clone(), *image);
            if !self.record.shares(&access) && ledger_exceeds(permission, intended) {
                restrictions.insert(access, intended);
            }
        }
        restrictions
    }

    fn plan_deliveries(&mut self, before: &AlbumRecord, current: &CurrentRights, changes: &Changes) {
        self.record.state.pending_offers.clear();
        for access in recipient_image_pairs(&self.record) {
            if self.record.shares(&access) {
                self.plan_delivery(access, before, current, changes);
            }
        }
    }

    /// Plans one recipient's views of one image, and an offer if they need one.
    fn plan_delivery(&mut self, access: Access, before: &AlbumRecord, current: &CurrentRights, changes: &Changes) {
        let (name, image) = &access;
        let is_new = !before.shares(&access);
        let is_requested = is_new || changes.set_recipients.contains_key(name);
        // Do not attempt repairs on an image that nobody can open.
        if !is_requested && !current.usable_images.contains(image) {
            return;
        }

        let key = user_key(&access);
        let permission = current.permission(&key);
        let target = if is_new {
            self.target_of_new_access(&access, before, current, changes)
        } else {
            self.plan_existing_access(&access, current, changes)
        };
        // If neither the ledger nor a note has the permission, a later plan assumes the quota. In that case, a note of
        // the quota would add nothing.
        let is_default = permission.intended().is_none() && target == quota_of(&self.record, name);
        if !is_default {
            self.plan_note(&key, &permission, target);
        }
        self.plan_ledger_change(&key, &permission, target);
        self.plan_offer(access, target, before, current, changes);
    }

    /// Plans an offer if the edit asks for one, or if the recipient may lack a working one. `target` is the allowance
    /// that the recipient has after the edit.
    fn plan_offer(
        &mut self,
        access: Access,
        target: Allowance,
        before: &AlbumRecord,
        current: &CurrentRights,
        changes: &Changes,
    ) {
        let (name, image) = &access;
        let key = user_key(&access);
        let permission = current.permission(&key);
        let is_new = !before.shares(&access);
        let is_requested = is_new || changes.set_recipients.contains_key(name);
        let is_lost = current.lost.contains(&key);
        let was_pending = before.state.pending_offers.contains(&access);
        let needs_offer = is_requested || is_lost || was_pending || !permission.is_active();
        if !needs_offer {
            return;
        }

        // An offer needs a permission in the ledger: either an active one, or one that this plan grants.
        let can_offer = match target {
            Allowance::Revoked => false,
            Allowance::Views(views) => views > 0 || permission.is_active(),
        };
        if can_offer {
            let difference = if is_lost { Difference::Lost } else { Difference::Missing };
            self.add_difference(difference, &key);
            self.offer.entry(*image).or_default().push(name.clone());
            self.record.state.pending_offers.insert(access);
        } else if is_new || was_pending {
            // An offer without views waits until the owner grants some.
            self.record.state.pending_offers.insert(access);
        }
    }

    /// Returns the allowance that a recipient should get for an image that the album did not share with them before.
    fn target_of_new_access(
        &self,
        access: &Access,
        before: &AlbumRecord,
        current: &CurrentRights,
        changes: &Changes,
    ) -> Allowance {
        let (name, image) = access;
        let replaced: Vec<Access> =
            changes.old_versions_of(*image).map(|old| (name.clone(), old)).filter(|old| before.shares(old)).collect();
        let is_replacement = !replaced.is_empty();
        let inherited = replaced.iter().filter_map(|old| current.inherited_allowance(old)).min();

        // A quota that the edit sets overrides inherited views, but not an inherited revocation.
        let sets_quota = changes.set_recipients.contains_key(name);
        let from_album = match inherited {
            Some(Allowance::Revoked) => Allowance::Revoked,
            Some(views) if !sets_quota => views,
            Some(_) | None => quota_of(&self.record, name),
        };
        // The recipient keeps any higher allowance from elsewhere (rule 6). Adding an image undoes a revocation, but
        // merely replacing one does not (rule 5).
        match current.allowance_outside_album(access, &self.direct_shares) {
            Some(Allowance::Revoked) if is_replacement => Allowance::Revoked,
            Some(existing) => from_album.max(existing),
            None => from_album,
        }
    }

    /// Returns the allowance that a recipient should have for an image that the album already shares with them. If a
    /// direct share keeps the views above a new quota, counts that share for the report to the owner.
    fn plan_existing_access(&mut self, access: &Access, current: &CurrentRights, changes: &Changes) -> Allowance {
        let (name, _) = access;
        let quota = quota_of(&self.record, name);
        let intended = current.intended(access).unwrap_or(quota);
        let sets_quota = changes.set_recipients.contains_key(name);
        if !sets_quota || intended == Allowance::Revoked {
            return intended;
        }
        if intended > quota && self.direct_shares.contains(access) {
            self.count_retained_direct_share(name.clone());
            return intended;
        }

        // The new quota must not take away remaining views that another album grants. Of the remaining views, each
        // other album accounts for at most its own quota.
        let mut target = quota;
        for other in current.other_albums.iter().filter(|other| other.shares(access)) {
            let left_from_other = quota_of(other, name).min(intended);
            if left_from_other > target {
                target = left_from_other;
            }
        }
        target
    }

    /// Plans a note of `target`, unless the current note is up to date. This records a change before it is made. It
    /// also records a revocation that the owner made on another computer.
    fn plan_note(&mut self, key: &PermissionKey, permission: &Permission, target: Allowance) {
        let balance = target.applied_to(permission.actual.unwrap_or_default());
        let is_up_to_date = if target == Allowance::Revoked {
            // A later grant supersedes a noted revocation, so the note must include every view granted so far.
            permission.noted.is_some_and(|noted| noted.is_revoked && noted.granted >= balance.granted)
        } else {
            // If the ledger is behind the note, the note is rewritten from the ledger's counters, even for the same
            // target. Otherwise, a later plan would mistake spent views for lost ones, and grant them again.
            permission.intended() == Some(target) && !permission.is_behind()
        };
        let is_identical_note = permission.noted == Some(balance);
        if is_up_to_date || is_identical_note {
            return;
        }
        self.notes.push((key.clone(), balance));
    }

    /// Plans the restriction or grant that brings the ledger's permission to `target`.
    fn plan_ledger_change(&mut self, key: &PermissionKey, permission: &Permission, target: Allowance) {
        if ledger_exceeds(permission, target) {
            self.add_difference(Difference::Excess, key);
            self.restrict.push((key.clone(), target));
        } else if target.views() > permission.left() {
            self.add_difference(Difference::Missing, key);
            self.grant.push((key.clone(), target.views()));
        } else if target == Allowance::Revoked {
            // The ledger needs no change. This entry only reminds the owner of the revocation.
            self.add_difference(Difference::Revoked, key);
        }
    }
}

fn user_key((name, image): &Access) -> PermissionKey {
    (Holder::User(name.clone()), *image)
}

fn quota_of(record: &AlbumRecord, recipient: &str) -> Allowance {
    Allowance::Views(record.album.readers[recipient])
}

/// Whether the ledger allows more than `allowance`.
fn ledger_exceeds(permission: &Permission, allowance: Allowance) -> bool {
    permission.actual.is_some_and(|actual| Allowance::of(actual) > allowance)
}

/// Returns every combination of the album's recipients and images.
fn recipient_image_pairs(record: &AlbumRecord) -> Vec<Access> {
    let mut pairs = Vec::new();
    for recipient in record.album.readers.keys() {
        for image in &record.album.pictures {
            pairs.push((recipient.clone(), *image));
        }
    }
    pairs
}

#[cfg(test)]
mod tests;
