//! Announces the access that an album edit gives back, by the rules of a share (`share/restored_access.rs`).

use std::collections::{BTreeMap, BTreeSet};

use image_cloud_base::id::ImageId;

use super::observe::AlbumContext;
use super::plan::{Holder, Plan};
use crate::keystore::CatalogEntry;
use crate::sharing::names::fold_name;
use crate::sharing::share::EarlierAccess;
use crate::sharing::share::restored_access::{self, PhotoAccess, RestoredImage};
use crate::sharing::{ShareError, ShareWarning, SharedLink};

/// Who could open each photo that a plan delivers, before the edit.
pub type AccessByImage = BTreeMap<ImageId, PhotoAccess>;

impl AlbumContext<'_> {
    /// Looks up the photos that `plan` delivers. `just_sealed` are images that have no permissions yet.
    pub async fn earlier_access(
        &self,
        plan: &Plan,
        just_sealed: &BTreeSet<ImageId>,
    ) -> Result<AccessByImage, ShareError> {
        let granted = plan.grant.iter().map(|((_, image), _)| image);
        let copied = plan.update_links.iter().flat_map(|update| &update.images_to_copy);
        let images: BTreeSet<&ImageId> = granted.chain(copied).collect();
        let entries: Vec<&CatalogEntry> = images.into_iter().filter_map(|image| self.catalog.get(image)).collect();

        let older_entries = self.catalog.values().filter(|entry| !just_sealed.contains(&entry.image));
        let older_entries: Vec<CatalogEntry> = older_entries.cloned().collect();
        let earlier = EarlierAccess::new(self.sharer.session, &older_entries, &self.sharer.request.limits);
        let look_up = async |entry: &&CatalogEntry| {
            let photo = match &entry.original {
                Some(original) => earlier.of_original(original).await?,
                None => earlier.of_sealed(entry.image).await?,
            };
            Ok((entry.image, photo))
        };
        self.sharer.for_each(&entries, look_up).await?.into_iter().collect()
    }

    /// Also returns the warnings, for the reports of their images.
    pub fn announce_restored_grants(&self, plan: &Plan, earlier: &AccessByImage) -> Vec<(ImageId, ShareWarning)> {
        let mut warnings = Vec::new();
        let owner = self.sharer.session.identity.name();
        for ((holder, image), _) in &plan.grant {
            let Some(id) = self.holder_id(holder) else { continue };
            let (recipient, name) = match (holder, self.link(id)) {
                (Holder::User(name), _) => (restored_access::Holder::User(id), name.clone()),
                (Holder::Link(_), link) => {
                    let name = link.and_then(|link| link.name.clone()).unwrap_or_default();
                    (restored_access::Holder::Link(fold_name(&name)), name)
                }
            };
            if let Some(photo) = earlier.get(image)
                && let Some(restriction) = photo.lifted_restriction(*image, &recipient, &name)
            {
                let warning = restriction.user_warning(&name, *image, &self.image_label(*image), owner);
                self.sharer.warn(warning.clone());
                warnings.push((*image, warning));
            }
        }
        warnings
    }

    /// `copies` maps album images to the copies that `link` has just received.
    pub fn announce_restored_copies(
        &self,
        link: &mut SharedLink,
        copies: &BTreeMap<ImageId, ImageId>,
        earlier: &AccessByImage,
    ) {
        let owner = self.sharer.session.identity.name();
        let holder = restored_access::Holder::Link(fold_name(&link.recipient));
        let mut restored: BTreeMap<_, Vec<RestoredImage>> = BTreeMap::new();
        for (image, copy) in copies {
            if let Some(photo) = earlier.get(image)
                && let Some(restriction) = photo.lifted_restriction(*copy, &holder, &link.recipient)
            {
                let label = self.image_label(*image);
                restored.entry(restriction).or_default().push(RestoredImage { image: *copy, label });
            }
        }
        for (restriction, images) in restored {
            let warning = restriction.link_warning(link, &images, owner);
            self.sharer.warn(warning.clone());
            link.warnings.push(warning);
        }
    }
}
