//! Describes where the cluster differs from an album.
//!
//! The differences come from planning an edit that changes nothing: any work in that plan is a repair. A *holder* is a
//! user or a share link that has permissions for an image.

use std::collections::BTreeSet;

use image_cloud_base::id::{ImageId, UserId};
use image_cloud_base::terminal::one_line;
use image_cloud_base::time::format_local;
use image_cloud_base::units::format::{format_list, pluralize};
use image_cloud_image::ImageSizeLimits;

use super::observe::AlbumContext;
use super::plan::{Changes, Difference, Holder, Plan, plan};
use crate::sharing::batch::id_prefix;
use crate::sharing::share::{Sharer, quote};
use crate::sharing::{ShareError, ShareRequest, UserSession};

/// The number of images that one description names.
const MAX_NAMED_IMAGES: usize = 5;

/// An album's state in the cluster, as text for its owner.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct AlbumStatus {
    /// What the next edit repairs.
    pub differences: Vec<String>,
    /// The images that the owner revoked from single recipients and links.
    pub revocations: Vec<String>,
}

impl UserSession {
    /// Compares an album, which may have been deleted, with the cluster's permissions. Changes neither.
    #[doc(hidden)]
    pub async fn album_status(&self, name: &str, limits: &ImageSizeLimits) -> Result<AlbumStatus, ShareError> {
        let request = &ShareRequest { limits: limits.clone(), ..ShareRequest::default() };
        let sharer = Sharer::new(self, request, &|_event| ());
        let mut context = AlbumContext::load(&sharer, self.identity.find_album(name)?).await?;
        if let Some(error) = context.local_read_error.take() {
            return Err(error.into());
        }
        let plan = plan(&context.record, &context.current, &Changes::default());
        Ok(AlbumStatus {
            differences: context
                .describe_differences(&plan, &[Difference::Excess, Difference::Missing, Difference::Lost]),
            revocations: context.describe_revocations(&plan, |_, _| true),
        })
    }
}

impl AlbumContext<'_> {
    /// Describes the per-image differences that are in `kinds`, and every difference that concerns a whole link. `plan`
    /// must come from an edit that changes nothing.
    pub fn describe_differences(&self, plan: &Plan, kinds: &[Difference]) -> Vec<String> {
        let mut lines = Vec::new();
        for id in &plan.close_links {
            lines.push(format!("{} was closed, but is open in the cluster", self.link_name(*id)));
        }
        for ((kind, holder), images) in &plan.differences {
            if !kinds.contains(kind) {
                continue;
            }
            let holder = self.holder_name(holder);
            let images = self.image_names(images);
            lines.push(match kind {
                Difference::Excess => format!("{holder} has views of {images} that you revoked"),
                Difference::Lost => format!("the cluster has lost {images} for {holder}"),
                Difference::Missing | Difference::Revoked => {
                    format!("{holder} is missing {images}, or views that you granted")
                }
            });
        }
        for update in &plan.update_links {
            if let Some(id) = update.id
                && let Some(until) = update.new_expiry
            {
                lines.push(format!("{} should expire on {}", self.link_name(id), format_local(until.0)));
            }
        }
        for number in &plan.vanished_links {
            lines.push(format!("share link {number} has expired, was withdrawn or was lost in a restore"));
        }
        lines
    }

    /// Describes the selected revocations, and how to share them again.
    pub fn describe_revocations(&self, plan: &Plan, is_selected: impl Fn(&Holder, ImageId) -> bool) -> Vec<String> {
        let mut lines = Vec::new();
        for ((kind, holder), images) in &plan.differences {
            let images: BTreeSet<ImageId> =
                images.iter().copied().filter(|image| is_selected(holder, *image)).collect();
            if *kind == Difference::Revoked && !images.is_empty() {
                let hint = share_again_hint(&self.record.album.name, holder, &images);
                let holder = self.holder_name(holder);
                let images = self.image_names(&images);
                lines.push(format!("{holder} cannot open {images}, which you revoked; hint: to undo that, {hint}"));
            }
        }
        lines
    }

    pub fn holder_name(&self, holder: &Holder) -> String {
        match holder {
            Holder::User(name) => name.clone(),
            Holder::Link(id) => self.link_name(*id),
        }
    }

    /// Names a share link. The cluster treats a link like a user, so its ID is a [`UserId`].
    fn link_name(&self, id: UserId) -> String {
        let link = &self.current.links[&id];
        format!("share link {} for {}", link.number, one_line(&link.name))
    }

    /// Lists the first few images by name, and counts the rest.
    pub fn image_names(&self, images: &BTreeSet<ImageId>) -> String {
        let mut names = Vec::new();
        for &image in images.iter().take(MAX_NAMED_IMAGES) {
            // Use the name of the owner's file, because a link's copy of it may have another extension.
            let original = self.record.original_of_copy(image).unwrap_or(image);
            names.push(one_line(self.image_label(original)));
        }
        names.sort();
        let unnamed_count = images.len() - names.len();
        if unnamed_count > 0 {
            names.push(pluralize(unnamed_count as u64, "other image", "other images"));
        }
        format_list(names)
    }
}

fn share_again_hint(album: &str, holder: &Holder, images: &BTreeSet<ImageId>) -> String {
    match holder {
        Holder::User(name) => {
            // The command uses ID prefixes instead of paths, because a file may have moved or been overwritten.
            let prefixes: String = images.iter().take(MAX_NAMED_IMAGES).map(|image| id_prefix(*image) + " ").collect();
            let remark_on_others = if images.len() > MAX_NAMED_IMAGES { ", and likewise for the others" } else { "" };
            let grant = format!("`client grant {prefixes}{} --views N`{remark_on_others}", quote(name));
            // A grant sends no offer, and the user has none for an edit that inherited its revocation.
            format!("run {grant}, then `client album {} --repair`", quote(album))
        }
        Holder::Link(_) => "remove the image from the album and add it again".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hint_names_at_most_five_images() {
        let bob = Holder::User("bob".to_owned());
        let hint = |count: u8| share_again_hint("Trip", &bob, &(1..=count).map(|byte| ImageId([byte; 32])).collect());
        let ids = "010101010101 020202020202 030303030303 040404040404 050505050505";
        assert_eq!(hint(5), format!("run `client grant {ids} bob --views N`, then `client album Trip --repair`"));
        assert_eq!(hint(6), hint(5).replace(", then", ", and likewise for the others, then"));
    }
}
