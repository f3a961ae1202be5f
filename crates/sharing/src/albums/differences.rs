//! Describes where the cluster differs from an album. The differences come from planning an edit that changes nothing:
//! any work in that plan is a repair.

use std::collections::BTreeSet;

use image_cloud_base::terminal::one_line;
use image_cloud_base::time::format_local;
use image_cloud_image::ImageSizeLimits;
use image_cloud_protocol::id::{ImageId, UserId};
use image_cloud_protocol::units::format::{format_list, pluralize};

use super::context::AlbumContext;
use crate::album_record::AlbumRecord;
use crate::photos::plan::{AlbumChanges, Command, Difference, Plan};
use crate::photos::world::World;
use crate::photos::{Photos, WithheldImage};
use crate::share::Sharer;
use crate::{ShareError, ShareRequest, UserSession};

/// The number of images that one description names.
const MAX_NAMED_IMAGES: usize = 5;

/// An album's state in the cluster.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct AlbumStatus {
    /// What the next edit repairs.
    pub differences: Vec<String>,
    /// The album's images that single recipients and links do not get.
    pub withheld: Vec<WithheldImage>,
}

impl UserSession {
    /// Compares an album, which may have been deleted, with the cluster's permissions. Changes neither.
    #[doc(hidden)]
    pub async fn album_status(&self, name: &str, limits: &ImageSizeLimits) -> Result<AlbumStatus, ShareError> {
        let request = &ShareRequest { limits: limits.clone(), ..ShareRequest::default() };
        let sharer = Sharer::new(self, request, &|_event| ());
        let stored = self.album_store().find_album(name)?;
        let photos = Photos::open(self, limits).await?;
        photos.note_damage(stored.others_error);
        let mut context = AlbumContext::load(&sharer, &photos, (stored.record, stored.exists), Vec::new()).await?;
        context.observe().await?;
        photos.start_giving()?;
        let plan =
            photos.plan(&Command::Album(&AlbumChanges { lists_all_withheld: true, ..context.no_changes() }), &[]);
        let differences =
            context.describe_differences(&plan, &[Difference::Excess, Difference::Missing, Difference::Lost]);
        Ok(AlbumStatus { differences, withheld: plan.withheld })
    }
}

impl AlbumContext<'_> {
    /// Describes the per-image differences that are in `kinds`, and every difference that concerns a whole link. `plan`
    /// must come from an edit that changes nothing.
    pub fn describe_differences(&self, plan: &Plan, kinds: &[Difference]) -> Vec<String> {
        let record = self.record();
        let mut lines = Vec::new();
        self.execution.photos.read(|_, world| {
            for id in &plan.close_links {
                lines.push(format!("{} was closed, but is open in the cluster", holder_name(world, *id)));
            }
            for ((kind, holder), images) in plan.differences.iter().filter(|((kind, _), _)| kinds.contains(kind)) {
                let holder = holder_name(world, *holder);
                let images = image_names(world, &record, images);
                lines.push(match kind {
                    Difference::Excess => format!("{holder} has views of {images} that you revoked"),
                    Difference::Lost => format!("the cluster has lost {images} for {holder}"),
                    Difference::Missing => format!("{holder} is missing {images}, or views that you granted"),
                });
            }
            for (id, until) in plan.links.iter().filter_map(|update| update.id.zip(update.new_expiry)) {
                lines.push(format!("{} should expire on {}", holder_name(world, id), format_local(until.0)));
            }
        });
        for number in &plan.vanished_links {
            lines.push(format!("share link {number} has expired, was withdrawn or was lost in a restore"));
        }
        lines
    }
}

fn holder_name(world: &World, holder: UserId) -> String {
    match world.links.get(&holder) {
        Some(link) => format!("share link {} for {}", link.number, one_line(&link.name)),
        None => world.holder_name(holder),
    }
}

/// Lists the first few images by name, and counts the rest.
fn image_names(world: &World, record: &AlbumRecord, images: &BTreeSet<ImageId>) -> String {
    // Use the name of the owner's file, because a link's copy of it may have another extension.
    let name = |image: &ImageId| one_line(world.catalog.name(record.original_of_copy(*image).unwrap_or(*image)));
    let mut names: Vec<String> = images.iter().take(MAX_NAMED_IMAGES).map(name).collect();
    names.sort();
    let unnamed_count = images.len() - names.len();
    if unnamed_count > 0 {
        names.push(pluralize(unnamed_count as u64, "other image", "other images"));
    }
    format_list(names)
}
