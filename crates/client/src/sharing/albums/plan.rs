//! The album planner: a pure function from an album, the cluster's state and an edit to the work that remains.
//!
//! The executor (`apply.rs`) saves [`Plan::album`] before it does anything else, so every later plan includes what an
//! interrupted or failed edit left undone. `plan/tests.rs` checks these rules:
//!
//! 1. An album's link opens only images that are in the album.
//! 2. Every recipient and link gets every image, or the edit reports which are missing.
//! 3. Views change only when the edit asks for it.
//! 4. A removal revokes views, unless another album or a direct share also grants them.

use std::collections::{BTreeMap, BTreeSet};

use image_cloud_base::id::{ImageId, UserId};
use image_cloud_base::protocol::rights::ViewBalance;
use image_cloud_image::PreviewKind;

use super::record::{Access, AlbumRecord};
use crate::sharing::LinkRecipient;

/// An edit whose names and paths are resolved.
#[derive(Clone, Debug, Default)]
pub struct Changes {
    pub add_images: BTreeSet<ImageId>,
    pub remove_images: BTreeSet<ImageId>,
    /// Sets the views of new or existing recipients.
    pub set_recipients: BTreeMap<String, u64>,
    pub remove_recipients: BTreeSet<String>,
    /// Creates links, or resets the views of the links with these names.
    pub set_links: Vec<LinkRecipient>,
    pub remove_links: BTreeSet<UserId>,
    pub preview: Option<PreviewKind>,
}

/// Everything outside the album that a plan depends on.
#[derive(Clone, Debug, Default)]
pub struct CurrentRights {
    pub views: BTreeMap<Access, ViewBalance>,
    /// The album's active links.
    pub links: BTreeMap<UserId, CurrentLink>,
    pub other_albums: Vec<AlbumRecord>,
    /// Access to album images that was also given outside any album.
    pub direct_shares: BTreeSet<Access>,
}

#[derive(Clone, Debug)]
pub struct CurrentLink {
    pub number: u64,
    pub name: String,
    pub copies: BTreeSet<ImageId>,
}

/// The work for an edit. The executor performs the fields in order.
#[derive(Debug, Default)]
pub struct Plan {
    pub direct_shares: BTreeSet<Access>,
    pub album: AlbumRecord,
    pub close_links: Vec<UserId>,
    /// Links that contain stale copies, each with the copies to retain.
    pub prune_links: Vec<(UserId, BTreeSet<ImageId>)>,
    pub revoke: Vec<Access>,
    /// The number of images that each removed recipient keeps because of a direct share.
    pub kept: BTreeMap<String, usize>,
    /// Sets the remaining views.
    pub grant: Vec<(Access, u64)>,
    /// The recipients to offer each image to. New images are listed even if the album has no recipients.
    pub offer: BTreeMap<ImageId, Vec<String>>,
    pub update_links: Vec<LinkUpdate>,
}

#[derive(Debug)]
pub struct LinkUpdate {
    /// `None` for a new link.
    pub id: Option<UserId>,
    pub recipient: LinkRecipient,
    /// Whether the edit sets the link's views and expiry.
    pub is_named: bool,
    pub add: Vec<ImageId>,
}

pub fn plan(album: &AlbumRecord, current: &CurrentRights, changes: &Changes) -> Plan {
    let mut plan = Plan { album: album.clone(), ..Plan::default() };
    let new_images = plan.change_members(changes);
    plan.track_direct_shares(album, current);
    plan.plan_revocations(current);
    plan.plan_deliveries(album, current, changes, &new_images);
    plan.plan_links(current, changes);
    plan
}

impl Plan {
    /// Updates the album's images and recipients, and returns the images that are new to it. If an edit both removes and
    /// adds something, it is added again.
    fn change_members(&mut self, changes: &Changes) -> BTreeSet<ImageId> {
        let AlbumRecord { album, state } = &mut self.album;
        state.removed_images.extend(&changes.remove_images);
        state.removed_recipients.extend(changes.remove_recipients.iter().cloned());
        for link in state.links.values_mut() {
            link.copies.retain(|image, _| album.pictures.contains(image) && !state.removed_images.contains(image));
        }
        let mut new_images = BTreeSet::new();
        for image in &changes.add_images {
            let was_removed = state.removed_images.remove(image);
            if album.pictures.insert(*image) || was_removed {
                new_images.insert(*image);
            }
        }
        album.readers.extend(changes.set_recipients.clone());
        state.removed_recipients.retain(|recipient| !changes.set_recipients.contains_key(recipient));
        album.preview = changes.preview.or(album.preview);
        new_images
    }

    /// Views that no album accounts for come from a direct share. A direct share ends when it has no views left.
    fn track_direct_shares(&mut self, before: &AlbumRecord, current: &CurrentRights) {
        let is_in_other_album = |access: &Access| current.other_albums.iter().any(|other| other.covers(access));
        let elsewhere = current.direct_shares.iter().filter(|access| !self.album.covers(access));
        self.direct_shares = elsewhere.filter(|access| is_in_other_album(access)).cloned().collect();
        for (access, _) in current.views.iter().filter(|(access, views)| views.left > 0 && self.album.covers(access)) {
            if current.direct_shares.contains(access) || !(before.covers(access) || is_in_other_album(access)) {
                self.direct_shares.insert(access.clone());
            }
        }
    }

    fn plan_revocations(&mut self, current: &CurrentRights) {
        for access in all_access(&self.album).into_iter().filter(|access| !self.album.shares(access)) {
            if current.other_albums.iter().any(|other| other.shares(&access)) {
                continue;
            }
            if self.direct_shares.contains(&access) {
                *self.kept.entry(access.0).or_default() += 1;
            } else {
                self.revoke.push(access);
            }
        }
    }

    fn plan_deliveries(
        &mut self,
        before: &AlbumRecord,
        current: &CurrentRights,
        changes: &Changes,
        new_images: &BTreeSet<ImageId>,
    ) {
        self.offer = new_images.iter().map(|image| (*image, Vec::new())).collect();
        self.album.state.pending_grants.clear();
        self.album.state.pending_offers.clear();
        for access in all_access(&self.album) {
            if !self.album.shares(&access) {
                continue;
            }
            let (recipient, image) = &access;
            let views = current.views.get(&access).copied().unwrap_or_default();
            let pending = before.state.pending_grants.get(recipient).and_then(|images| images.get(image));
            let is_requested = new_images.contains(image) || changes.set_recipients.contains_key(recipient);
            let needs_grant = is_requested || (pending == Some(&views.granted) && views.left == 0);
            if needs_grant {
                self.grant.push((access.clone(), self.album.album.readers[recipient]));
            }
            let state = &mut self.album.state;
            if needs_grant && views.left == 0 {
                state.pending_grants.entry(recipient.clone()).or_default().insert(*image, views.granted);
            }
            if needs_grant || before.state.pending_offers.contains(&access) {
                // If the owner has revoked the views, the offer waits until they are granted again.
                if needs_grant || !views.is_revoked {
                    self.offer.entry(*image).or_default().push(recipient.clone());
                }
                state.pending_offers.insert(access);
            }
        }
    }

    fn plan_links(&mut self, current: &CurrentRights, changes: &Changes) {
        let images: Vec<ImageId> = self.album.images().collect();
        // If a name is given twice, the last one applies.
        let mut named: BTreeMap<String, &LinkRecipient> =
            changes.set_links.iter().map(|link| (link.name.to_lowercase(), link)).collect();
        self.album.state.links.retain(|id, _| current.links.contains_key(id));
        self.album.album.links.clear();
        for (id, link) in &current.links {
            let state = self.album.state.links.entry(*id).or_default();
            state.copies.retain(|_, copy| link.copies.contains(copy));
            if changes.remove_links.contains(id) {
                self.close_links.push(*id);
            } else {
                let retained: BTreeSet<ImageId> = state.copies.values().copied().collect();
                if retained != link.copies {
                    self.prune_links.push((*id, retained));
                }
                let request = named.remove(&link.name.to_lowercase());
                state.views = request.map_or(state.views, |request| request.views);
                let add: Vec<ImageId> =
                    images.iter().copied().filter(|image| !state.copies.contains_key(image)).collect();
                if request.is_some() || changes.preview.is_some() || !add.is_empty() {
                    let recipient = LinkRecipient { name: link.name.clone(), views: state.views };
                    self.update_links.push(LinkUpdate { id: Some(*id), recipient, is_named: request.is_some(), add });
                }
            }
            self.album.list_link(link.number, *id);
        }
        for link in &changes.set_links {
            if let Some(recipient) = named.remove(&link.name.to_lowercase()).cloned() {
                self.update_links.push(LinkUpdate { id: None, recipient, is_named: true, add: images.clone() });
            }
        }
    }
}

/// Returns every combination of the album's recipients and images.
fn all_access(record: &AlbumRecord) -> Vec<Access> {
    let (recipients, images) = (record.album.readers.keys(), &record.album.pictures);
    recipients.flat_map(|recipient| images.iter().map(move |image| (recipient.clone(), *image))).collect()
}

#[cfg(test)]
mod tests;
