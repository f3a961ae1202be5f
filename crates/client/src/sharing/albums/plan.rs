//! The album planner: a pure function from the owner's intent, the ledger's permissions and an edit to the work that
//! makes the ledger match.
//!
//! The executor saves [`Plan::notes`] and [`Plan::album`] before it does anything else, so every later plan includes
//! what an interruption, a failure or a restore left undone. `plan/tests/rules.rs` checks these rules:
//!
//! 1. An album's link opens only images that are in the album.
//! 2. Every recipient and link gets every image that is not revoked, or the edit reports which are missing.
//! 3. Views change only when the edit asks for it, or to repeat a change that the ledger lacks.
//! 4. A removal revokes views, unless another album or a direct share also grants them.
//! 5. A revoked image stays revoked, also in a new version, until the image or the recipient is added again.
//! 6. An album never lowers a direct share.
//!
//! The replacement of an expired image or link copy counts as revoked.

mod links;

use std::collections::{BTreeMap, BTreeSet};

use image_cloud_base::id::{ImageId, UserId};
use image_cloud_base::protocol::rights::ViewBalance;
use image_cloud_base::protocol::user::UnixMillis;
use image_cloud_image::PreviewKind;

pub use self::links::{CurrentLink, LinkUpdate};
use super::permission::{Allowance, Permission};
use super::record::{Access, AlbumRecord};
use crate::sharing::LinkRecipient;

/// An edit whose names and paths are resolved.
#[derive(Clone, Debug, Default)]
pub struct Changes {
    pub add_images: BTreeSet<ImageId>,
    pub remove_images: BTreeSet<ImageId>,
    /// Maps images to the added images that replace them and inherit their remaining views.
    pub replace_images: BTreeMap<ImageId, ImageId>,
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
    fn replaced_by(&self, image: ImageId) -> impl Iterator<Item = ImageId> {
        self.replace_images.iter().filter(move |(_, new)| **new == image).map(|(old, _)| *old)
    }
}

/// A user, by name, or a share link.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Holder {
    User(String),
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

    /// Returns what a recipient's replacement of an image inherits. An unusable image may have expired permanently.
    fn inheritance(&self, old: &Access) -> Option<Allowance> {
        let is_open = self.usable_images.contains(&old.1) && !self.has_expired(old.1);
        if is_open { self.intended(old) } else { Some(Allowance::Revoked) }
    }

    fn intended(&self, access: &Access) -> Option<Allowance> {
        self.permission(&user_key(access)).intended()
    }
}

fn user_key((name, image): &Access) -> PermissionKey {
    (Holder::User(name.clone()), *image)
}

/// How the cluster differs from the album for a holder and an image.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Difference {
    /// The holder has views that the owner revoked.
    Excess,
    /// The holder lacks views or an offer.
    Missing,
    Lost,
    /// The owner revoked this image of the album. Edits preserve that.
    Revoked,
}

/// The work for an edit. The executor performs the fields in order.
#[derive(Debug, Default)]
pub struct Plan {
    /// The expiries that replacements inherit.
    pub expiries: BTreeMap<ImageId, UnixMillis>,
    pub notes: Vec<(PermissionKey, ViewBalance)>,
    pub direct_shares: BTreeSet<Access>,
    pub album: AlbumRecord,
    pub close_links: Vec<UserId>,
    /// Revokes or lowers views.
    pub restrict: Vec<(PermissionKey, Allowance)>,
    pub withdraw_offers: BTreeSet<Access>,
    /// Links that list stale copies.
    pub prune_links: Vec<UserId>,
    /// Raises the remaining views.
    pub grant: Vec<(PermissionKey, u64)>,
    /// The recipients to offer each image to. New images are listed even if the album has no recipients.
    pub offer: BTreeMap<ImageId, Vec<String>>,
    pub update_links: Vec<LinkUpdate>,

    /// The number of images whose views each recipient keeps because of a direct share.
    pub kept: BTreeMap<String, usize>,
    pub differences: BTreeMap<(Difference, Holder), BTreeSet<ImageId>>,
    /// The images whose new link copies last longer than those that they replace, and the former expiries.
    pub dropped_expiries: BTreeMap<ImageId, UnixMillis>,
    /// The numbers of the album's links that the cluster no longer has.
    pub vanished_links: Vec<u64>,
}

pub fn plan(album: &AlbumRecord, current: &CurrentRights, changes: &Changes) -> Plan {
    let mut plan = Plan { album: album.clone(), ..Plan::default() };
    plan.change_members(changes);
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
        !(self.close_links.is_empty() && self.restrict.is_empty())
    }

    fn differs(&mut self, difference: Difference, (holder, image): &PermissionKey) {
        self.differences.entry((difference, holder.clone())).or_default().insert(*image);
    }

    fn change_members(&mut self, changes: &Changes) {
        let AlbumRecord { album, state } = &mut self.album;
        for image in &changes.add_images {
            let was_removed = state.removed_images.remove(image);
            if album.pictures.insert(*image) || was_removed {
                self.offer.insert(*image, Vec::new());
            }
        }
        album.readers.extend(changes.set_recipients.clone());
        state.removed_recipients.retain(|recipient| !changes.set_recipients.contains_key(recipient));
        state.removed_images.extend(changes.remove_images.iter().chain(changes.replace_images.keys()));
        state.removed_recipients.extend(changes.remove_recipients.iter().cloned());
        album.preview = changes.preview.or(album.preview);
    }

    fn inherit_expiries(&mut self, current: &CurrentRights, changes: &Changes) {
        for new in changes.replace_images.values() {
            let inherited = changes.replaced_by(*new).filter_map(|old| current.expiries.get(&old)).min();
            let earlier = inherited.filter(|inherited| current.expiries.get(new).is_none_or(|own| *inherited < own));
            self.expiries.extend(earlier.map(|expiry| (*new, *expiry)));
        }
    }

    /// Views that no album accounts for come from a direct share. A direct share ends when it has no views left.
    fn track_direct_shares(&mut self, before: &AlbumRecord, current: &CurrentRights) {
        let is_in_other_album = |access: &Access| current.other_albums.iter().any(|other| other.covers(access));
        let elsewhere = current.direct_shares.iter().filter(|access| !self.album.covers(access));
        self.direct_shares = elsewhere.filter(|access| is_in_other_album(access)).cloned().collect();
        for access in all_access(&self.album) {
            let has_views = current.permission(&user_key(&access)).left() > 0
                && current.intended(&access) > Some(Allowance::Views(0));
            let is_unexplained = !(before.covers(&access) || is_in_other_album(&access));
            if has_views && (is_unexplained || current.direct_shares.contains(&access)) {
                self.direct_shares.insert(access);
            }
        }
    }

    /// Plans the removals, and repeats earlier ones that a restore has undone.
    fn plan_revocations(&mut self, current: &CurrentRights) {
        let mut revoked = BTreeMap::new();
        for ((holder, image), permission) in &current.permissions {
            let Holder::User(name) = holder else { continue };
            let access = (name.clone(), *image);
            if let Some(allowance) = permission.intended().filter(|_| !self.album.shares(&access))
                && exceeds(permission, allowance)
            {
                revoked.insert(access, allowance);
            }
        }
        for access in all_access(&self.album).into_iter().filter(|access| !self.album.shares(access)) {
            if current.other_albums.iter().any(|other| other.shares(&access)) {
                continue;
            }
            if self.direct_shares.contains(&access) {
                *self.kept.entry(access.0).or_default() += 1;
            } else {
                revoked.insert(access, Allowance::Revoked);
            }
        }
        for (access, allowance) in revoked {
            let key = user_key(&access);
            if exceeds(&current.permission(&key), allowance) {
                self.differs(Difference::Excess, &key);
            }
            self.restrict.push((key, allowance));
            if allowance == Allowance::Revoked && !current.other_albums.iter().any(|other| other.shares(&access)) {
                self.withdraw_offers.insert(access);
            }
        }
    }

    fn plan_deliveries(&mut self, before: &AlbumRecord, current: &CurrentRights, changes: &Changes) {
        self.album.state.pending_offers.clear();
        for access in all_access(&self.album) {
            if !self.album.shares(&access) {
                continue;
            }
            let (key, quota) = (user_key(&access), self.album.album.readers[&access.0]);
            let permission = current.permission(&key);
            let is_requested = !before.shares(&access) || changes.set_recipients.contains_key(&access.0);
            if !is_requested && !current.usable_images.contains(&access.1) {
                continue;
            }
            let target = self.target(&access, before, current, changes);
            // Without a note, a missing permission gets the album's quota anyway.
            if permission.intended().is_some() || target != Allowance::Views(quota) {
                self.note(&key, &permission, target);
            }
            self.converge(&key, &permission, target);

            let is_lost = current.lost.contains(&key);
            let was_pending = before.state.pending_offers.contains(&access);
            if !(is_requested || is_lost || was_pending || !permission.is_active()) {
                continue;
            }
            if target.views() > 0 || (target != Allowance::Revoked && permission.is_active()) {
                self.differs(if is_lost { Difference::Lost } else { Difference::Missing }, &key);
                self.offer.entry(access.1).or_default().push(access.0.clone());
            } else if before.shares(&access) && !was_pending {
                continue;
            }
            // An offer without views waits until the owner grants some.
            self.album.state.pending_offers.insert(access);
        }
    }

    /// Returns what a recipient should have of one of the album's images after the edit.
    fn target(
        &mut self,
        access: &Access,
        before: &AlbumRecord,
        current: &CurrentRights,
        changes: &Changes,
    ) -> Allowance {
        let (name, image) = access;
        let (quota, intended) = (Allowance::Views(self.album.album.readers[name]), current.intended(access));
        let is_named = changes.set_recipients.contains_key(name);
        if !before.shares(access) {
            let replaced = changes.replaced_by(*image).map(|old| (name.clone(), old)).filter(|old| before.shares(old));
            let replaced: Vec<Access> = replaced.collect();
            let inherited = replaced.iter().filter_map(|old| current.inheritance(old)).min();
            let inherited = inherited.filter(|inherited| !is_named || *inherited == Allowance::Revoked);
            // Any other note is left over from an edit that was interrupted before it saved its album.
            let existing = if current.other_albums.iter().any(|other| other.shares(access)) {
                intended
            } else {
                let left = Allowance::Views(current.permission(&user_key(access)).left());
                intended.min(Some(left)).filter(|_| self.direct_shares.contains(access))
            };
            if !replaced.is_empty() && existing == Some(Allowance::Revoked) {
                return Allowance::Revoked;
            }
            return inherited.unwrap_or(quota).max(existing.unwrap_or(Allowance::Revoked));
        }
        let intended = intended.unwrap_or(quota);
        if !is_named || intended == Allowance::Revoked {
            return intended;
        }
        if intended > quota && self.direct_shares.contains(access) {
            *self.kept.entry(name.clone()).or_default() += 1;
            return intended;
        }
        let others = current.other_albums.iter().filter(|other| other.shares(access));
        others.map(|other| Allowance::Views(other.album.readers[name]).min(intended)).fold(quota, Allowance::max)
    }

    /// Notes a change before it is made, and a revocation that was made on another computer.
    fn note(&mut self, key: &PermissionKey, permission: &Permission, target: Allowance) {
        let balance = target.applied_to(permission.actual.unwrap_or_default());
        let is_noted = match (target, permission.noted) {
            (Allowance::Revoked, noted) => {
                noted.is_some_and(|noted| noted.is_revoked && noted.granted >= balance.granted)
            }
            // Once the ledger has as many views as it should, views that are spent later must not look like lost ones.
            _ => permission.intended() == Some(target) && !permission.is_behind(),
        };
        if !is_noted && permission.noted != Some(balance) {
            self.notes.push((key.clone(), balance));
        }
    }

    fn converge(&mut self, key: &PermissionKey, permission: &Permission, target: Allowance) {
        if exceeds(permission, target) {
            self.differs(Difference::Excess, key);
            self.restrict.push((key.clone(), target));
        } else if target.views() > permission.left() {
            self.differs(Difference::Missing, key);
            self.grant.push((key.clone(), target.views()));
        } else if target == Allowance::Revoked {
            self.differs(Difference::Revoked, key);
        }
    }
}

/// Whether the ledger allows more than `allowance`.
fn exceeds(permission: &Permission, allowance: Allowance) -> bool {
    permission.actual.is_some_and(|actual| Allowance::of(actual) > allowance)
}

/// Returns every combination of the album's recipients and images.
fn all_access(record: &AlbumRecord) -> Vec<Access> {
    let (recipients, images) = (record.album.readers.keys(), &record.album.pictures);
    recipients.flat_map(|recipient| images.iter().map(move |image| (recipient.clone(), *image))).collect()
}

#[cfg(test)]
mod tests;
