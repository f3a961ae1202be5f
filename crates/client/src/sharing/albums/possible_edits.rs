//! Tells the owner when a user or link that has a revoked image is about to get new ones. No rule can recognize
//! `lake_edited.png` as an edit of `lake.png`, so any new image may be an edit of a revoked one.

use std::collections::{BTreeMap, BTreeSet};

use image_cloud_base::id::ImageId;

use super::deliver::AddedImage;
use super::observe::AlbumContext;
use super::permission::Allowance;
use super::plan::{CurrentRights, Holder, Plan};
use super::record::AlbumRecord;
use crate::sharing::batch::{canonical, id_prefix};
use crate::sharing::names::fold_name;
use crate::sharing::share::quote;

/// Links go by their folded names, because a new link continues an ended link of its name.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub enum Recipient {
    User(String),
    Link(String),
}

pub type Revocations = BTreeMap<Recipient, BTreeSet<ImageId>>;

/// Returns the album's images that the owner has revoked from each recipient, or whose views they have set to zero.
pub fn find_revocations(record: &AlbumRecord, current: &CurrentRights) -> Revocations {
    let mut found = Revocations::new();
    for image in record.images() {
        for name in record.album.readers.keys() {
            if current.permission(&(Holder::User(name.clone()), image)).was_taken_away() == Some(true) {
                found.entry(Recipient::User(name.clone())).or_default().insert(image);
            }
        }
        for (id, state) in &record.state.links {
            let permission = state.copies.get(&image).map(|copy| current.permission(&(Holder::Link(*id), *copy)));
            // A copy's own permission is more recent than the allowance that the record keeps for the next copy.
            let is_recorded = state.allowances.get(&image) == Some(&Allowance::Revoked);
            if permission.and_then(|permission| permission.was_taken_away()).unwrap_or(is_recorded) {
                let name = current.links.get(id).map_or(&state.name, |link| &link.name);
                found.entry(Recipient::Link(fold_name(name))).or_default().insert(image);
            }
        }
        for ended in record.state.ended_links.values().filter(|ended| ended.allowances.contains_key(&image)) {
            found.entry(Recipient::Link(ended.name.clone())).or_default().insert(image);
        }
    }
    found
}

impl AlbumContext<'_> {
    /// `revocations` are from before the command removed the images in `removed`. Call this before saving `plan`,
    /// because the repeat of an edit that is interrupted after that finds no new images.
    pub fn announce_possible_edits(
        &self,
        revocations: &Revocations,
        removed: &BTreeSet<ImageId>,
        added: &BTreeMap<ImageId, AddedImage<'_>>,
        plan: &Plan,
    ) {
        let old_images = &self.record.album.pictures | removed;
        let old_contents: BTreeSet<_> = old_images.iter().filter_map(|image| self.original_hash(*image)).collect();
        let has_new_contents = |image| self.original_hash(image).is_none_or(|hash| !old_contents.contains(hash));
        let is_new = |image: &ImageId| !old_images.contains(image) && has_new_contents(*image);
        for name in plan.record.album.readers.keys() {
            let Some(revoked) = revocations.get(&Recipient::User(name.clone())) else { continue };
            let offers = plan.offer.iter().filter(|(_, recipients)| recipients.contains(name));
            let new: BTreeSet<ImageId> = offers.map(|(image, _)| *image).filter(is_new).collect();
            let Some(&example) = new.first() else { continue };
            let path = self.image_path(example);
            let advice = format!("for {path}, run `client revoke {} {}`", id_prefix(example), quote(name));
            self.announce_new_images(name, &new, revoked, &advice);
        }
        for update in &plan.update_links {
            let name = &update.recipient.name;
            let Some(revoked) = revocations.get(&Recipient::Link(fold_name(name))) else { continue };
            let new: BTreeSet<ImageId> = update.images_to_copy.iter().copied().filter(is_new).collect();
            // Every new image is among the added ones.
            let Some(example) = new.first().and_then(|image| added.get(image)) else { continue };
            // A user may have the same name, but a new link has no number yet.
            let link = update.id.map_or(quote(name), |id| self.current.links[&id].number.to_string());
            let holder = update.id.map_or(format!("the new link for {name}"), |id| self.holder_name(&Holder::Link(id)));
            self.announce_new_images(&holder, &new, revoked, &self.advice_for_link(example, &link));
        }
    }

    /// Says how to close `image` for a link. The link's copy has no ID yet, so only the original can select it. A file
    /// that this update has not read may hold another photo, so in that case the image must leave the album.
    fn advice_for_link(&self, image: &AddedImage<'_>, link: &str) -> String {
        if let Some(original) = image.original.and_then(|source| source.path()) {
            let path = canonical(original).display().to_string();
            return format!("for {path}, run `client revoke {} {link}`", quote(&path));
        }
        let file = image.report.file.display();
        let album = quote(&self.record.album.name);
        let command = format!("client album {album} --remove {}", id_prefix(image.report.image));
        format!(
            "for {file}, run `{command}`, which removes the image for all the album's recipients and links; then keep \
             that file and its original out of later updates"
        )
    }

    /// `advice` closes only the first of the `new` images, because most of them are not edits.
    fn announce_new_images(&self, holder: &str, new: &BTreeSet<ImageId>, revoked: &BTreeSet<ImageId>, advice: &str) {
        let new = self.image_names(new);
        let revoked = self.image_names(revoked);
        self.announce(&format!(
            "{holder} gets {new}, although access to {revoked} was revoked or has expired; hint: if a new image is an \
             edit of a revoked one, revoke it too; {advice}"
        ));
    }
}
