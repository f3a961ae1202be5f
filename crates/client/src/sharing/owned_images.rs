//! Lists and opens a user's own images, including those that have never been opened and so have no ledger record.

use std::collections::BTreeSet;

use futures::{StreamExt, stream};
use image_cloud_base::id::{ImageId, UserId};
use image_cloud_base::protocol::sharing_api::{OwnedImage, OwnerDetails, RightsInfo};
use image_cloud_image::ImageSizeLimits;

use super::{SealedImageFile, SharingError, UserSession};
use crate::api::new_request_id;
use crate::keystore::CatalogEntry;

/// The maximum number of concurrent rights queries.
const MAX_CONCURRENT_QUERIES: usize = 16;

impl UserSession {
    /// Returns the images that the user sealed on this machine, plus those sealed elsewhere that have been opened.
    pub async fn images(&self, limits: &ImageSizeLimits) -> Result<Vec<OwnedImage>, SharingError> {
        let mut images = self.cluster.images(self.signer(), new_request_id()).await?;
        let in_ledger: BTreeSet<ImageId> = images.iter().map(|image| image.image).collect();
        let catalog = self.identity.catalog_entries()?;
        images.extend(
            self.unopened_images(catalog.iter().filter(|entry| !in_ledger.contains(&entry.image)), limits).await?,
        );
        self.revoke_closed_links(&mut images, &catalog).await?;
        images.sort_by_key(|image| image.image);
        Ok(images)
    }

    /// Counts the views of links that have expired or were revoked as revoked. The ledger leaves their counters as is.
    async fn revoke_closed_links(
        &self,
        images: &mut [OwnedImage],
        catalog: &[CatalogEntry],
    ) -> Result<(), SharingError> {
        let mut closed: BTreeSet<UserId> = catalog.iter().filter_map(|entry| Some(entry.link.as_ref()?.0)).collect();
        if closed.is_empty() || !self.about.keeps_pictures {
            return Ok(());
        }
        for link in self.cluster.list_share_links(self.signer()).await?.links {
            closed.remove(&link.id);
        }
        let rights = images.iter_mut().flat_map(|image| &mut image.rights);
        for (_, right) in rights.filter(|(user, _)| closed.contains(*user)) {
            right.revoked += std::mem::take(&mut right.left);
            right.is_revoked = true;
        }
        Ok(())
    }

    /// Opens one of the user's own images. The owner's views are not counted.
    ///
    /// # Errors
    /// Returns [`SharingError::NotTheOwner`], without spending a view, if the user is not the owner. See also
    /// [`open_image`](Self::open_image).
    pub async fn open_as_owner(&self, file: &SealedImageFile) -> Result<Vec<u8>, SharingError> {
        if self
            .cluster
            .query_rights(self.signer(), new_request_id(), &file.rights_query(u64::MAX))
            .await?
            .owned
            .is_none()
        {
            return Err(SharingError::NotTheOwner);
        }
        let mut opened = self.open_image(file).await?;
        let original = std::mem::take(&mut opened.original);
        opened.close()?;
        Ok(original)
    }

    /// Queries catalog entries that have no ledger record yet. Their rights are still those in the header.
    pub(super) async fn unopened_images(
        &self,
        catalog: impl Iterator<Item = &CatalogEntry>,
        limits: &ImageSizeLimits,
    ) -> Result<Vec<OwnedImage>, SharingError> {
        let files = catalog.filter_map(|entry| SealedImageFile::from_catalog_entry(entry, limits.clone()));
        let queries = files.map(async |file| {
            self.cluster.query_rights(self.signer(), new_request_id(), &file.rights_query(u64::MAX)).await
        });
        let mut queries = stream::iter(queries).buffer_unordered(MAX_CONCURRENT_QUERIES);
        let mut images = Vec::new();
        while let Some(result) = queries.next().await {
            match result {
                Ok(RightsInfo { image, expires, owned: Some(OwnerDetails { rights, entries, .. }), .. }) => {
                    images.push(OwnedImage { image, expires, rights, entries });
                }
                // The image can no longer be opened, e.g. because its key was retired.
                Ok(_) => {}
                Err(error) if error.problem_code().is_some_and(|code| !code.is_retryable()) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(images)
    }
}
