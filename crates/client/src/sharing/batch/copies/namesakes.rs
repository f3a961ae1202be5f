//! Revokes a name that belongs to a user and also to share links, the user's *namesakes*.
//!
//! | Who holds the photo | Result |
//! |---|---|
//! | The user | The user's access is revoked |
//! | The user and a namesake | The same, and a warning gives the command for the link |
//! | One namesake | The link's access is revoked |
//! | Several namesakes | The photo fails as ambiguous |
//!
//! A revoked permission still counts as held, so a repeated command does the same as its first run.
//!
//! A quota of zero applies only to the user, and warns about every namesake that holds the photo.

use std::collections::BTreeSet;

use image_cloud_base::cli::ShellSyntax;
use image_cloud_base::id::ImageId;
use image_cloud_base::units::format::pluralize;

use super::{Grantee, PermissionChange, copies_of, may_hold, sealed_input};
use crate::sharing::batch::error::BatchError;
use crate::sharing::batch::plan::{Entry, EntryKind, id_prefix};
use crate::sharing::batch::scan::{Scan, other_copies};
use crate::sharing::{DecryptedShareLink, UserSession};

impl Scan {
    /// Warns about the `links` that stay open. A revocation first selects the images that only one of them holds.
    pub(super) async fn include_namesakes(
        &mut self,
        owner: &UserSession,
        links: &[DecryptedShareLink],
        name: &str,
        change: PermissionChange,
        grantee: &mut Grantee,
    ) {
        if links.is_empty() {
            return;
        }
        let scanned: BTreeSet<ImageId> = self.entries.iter().flat_map(images_of).collect();
        if change == PermissionChange::Revokes {
            self.select_link_only_images(owner, links, name, grantee).await;
        }

        // A sealed input does not lead to a link's copy of the same photo, but the catalog relates the two.
        let related = other_copies(&owner.identity, &scanned);
        let records = owner.identity.readable_catalog_entries().readable;
        let with_known_original: BTreeSet<ImageId> =
            records.iter().filter(|record| record.original.is_some()).map(|record| record.image).collect();
        for link in links {
            let number = link.number;
            let not_revoked = link.rights.iter().filter(|(_, balance)| !balance.is_revoked);
            let mut open: BTreeSet<ImageId> = not_revoked.map(|(image, _)| *image).collect();
            open.retain(|image| !grantee.link_by_image.contains_key(image));
            if open.is_empty() {
                continue;
            }
            let can_compare = open.is_subset(&with_known_original) && scanned.is_subset(&with_known_original);
            open.retain(|image| scanned.contains(image) || related.contains_key(image));
            if !open.is_empty() {
                let count = pluralize(open.len() as u64, "image", "images");
                let arguments = self.arguments_for(&open, &scanned).join(" ");
                grantee.warnings.push(format!(
                    "share link {number} is also named {name}, and keeps its access to {count}; hint: run \
                     `client revoke {arguments} {number}`"
                ));
            } else if !can_compare {
                grantee.warnings.push(format!(
                    "share link {number} is also named {name}, and may include the same photos; hint: check \
                     `client links`, and close the link with `client withdraw {number}`"
                ));
            }
        }
    }

    async fn select_link_only_images(
        &mut self,
        owner: &UserSession,
        links: &[DecryptedShareLink],
        name: &str,
        grantee: &mut Grantee,
    ) {
        let in_links = self.entries.iter().filter(|entry| !links_holding(entry, links).is_empty());
        let images_to_query: Vec<ImageId> = in_links.flat_map(images_of).collect();
        let states = self.query_copies(owner, &images_to_query).await;

        let mut for_other_recipients = BTreeSet::new();
        for entry in &mut self.entries {
            let images = images_of(entry);
            if images.iter().any(|image| may_hold(grantee.id, states.get(image))) {
                continue;
            }
            let holders = links_holding(entry, links);
            match holders[..] {
                [] => {}
                [link] => {
                    for image in images {
                        if link.rights.contains_key(&image) {
                            grantee.link_by_image.insert(image, (link.id, link.number));
                        } else {
                            for_other_recipients.insert(image);
                        }
                    }
                }
                _ => {
                    let numbers = holders.iter().map(|link| link.number.to_string()).collect();
                    entry.kind = EntryKind::Failed(BatchError::AmbiguousLink { name: name.to_owned(), numbers });
                }
            }
        }
        // The link's copy stands for the photo's sealed files, which have nothing to revoke.
        for entry in &mut self.entries {
            if sealed_input(entry).is_some_and(|image| for_other_recipients.contains(&image)) {
                entry.kind = EntryKind::Represented;
            }
        }
    }

    /// Returns arguments that select `images`: those of this command if they lead to all of them, or else their IDs.
    fn arguments_for(&self, images: &BTreeSet<ImageId>, scanned: &BTreeSet<ImageId>) -> Vec<String> {
        if !images.is_subset(scanned) {
            return images.iter().copied().map(id_prefix).collect();
        }
        let mut arguments = Vec::new();
        if self.options.is_recursive {
            arguments.push("--recursive".to_owned());
        }
        for entry in self.entries.iter().filter(|entry| entry.folder.is_none()) {
            let path = entry.path.to_string_lossy();
            arguments.push(ShellSyntax::NATIVE.quote(&path).into_owned());
        }
        arguments
    }
}

/// Returns the sealed images that an entry is or leads to.
fn images_of(entry: &Entry) -> Vec<ImageId> {
    match sealed_input(entry) {
        Some(image) => vec![image],
        None => copies_of(entry).to_vec(),
    }
}

fn links_holding<'a>(entry: &Entry, links: &'a [DecryptedShareLink]) -> Vec<&'a DecryptedShareLink> {
    let images = images_of(entry);
    links.iter().filter(|link| images.iter().any(|image| link.rights.contains_key(image))).collect()
}
