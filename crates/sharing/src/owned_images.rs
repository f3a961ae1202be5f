//! Lists and opens a user's own images.
//!
//! The list has two sources. The *ledger*, the cluster's replicated state, learns of an image only when it is first
//! used. Until then, the image is only in the *catalog*, the list of images that were sealed (encrypted) on this
//! machine.

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt, stream};
use image_cloud_client::SealedImageFile;
use image_cloud_client::api::{ClientError, new_request_id};
use image_cloud_client::keystore::CatalogEntry;
use image_cloud_image::ImageSizeLimits;
use image_cloud_protocol::id::{ImageId, UserId};
use image_cloud_protocol::problem_details::ProblemCode;
use image_cloud_protocol::sharing_api::{OwnedImage, OwnerDetails};

use super::batch::is_temporary;
use super::closed_links::closed_balance;
use super::permissions::MAX_CONCURRENT_QUERIES;
use super::{SharingError, UserSession};

#[derive(Default)]
pub struct ImageList {
    pub images: Vec<OwnedImage>,
    /// The number of catalog entries about which the cluster was not asked, or gave no final response.
    pub unchecked: u64,
}

impl UserSession {
    /// Returns the images in this machine's catalog, plus those sealed elsewhere that have been opened.
    pub async fn images(&self, limits: &ImageSizeLimits) -> Result<Vec<OwnedImage>, SharingError> {
        let catalog = self.identity.catalog_entries()?;
        Ok(self.list_images(&catalog, limits).await?.images)
    }

    /// Returns the ledger's images, plus those that are only in `catalog`.
    pub(super) async fn list_images(
        &self,
        catalog: &[CatalogEntry],
        limits: &ImageSizeLimits,
    ) -> Result<ImageList, SharingError> {
        let images = self.cluster.images(self.signer(), new_request_id()).await?;
        let in_ledger: BTreeSet<ImageId> = images.iter().map(|owned| owned.image).collect();
        let only_in_catalog = catalog.iter().filter(|entry| !in_ledger.contains(&entry.image));
        let mut list = self.unopened_images(only_in_catalog, limits).await?;
        list.images.extend(images);
        self.show_closed_links_as_revoked(&mut list.images, catalog).await?;
        list.images.sort_by_key(|owned| owned.image);
        Ok(list)
    }

    /// Marks the rights of expired and withdrawn share links as revoked in `images`. The ledger does not update a
    /// link's counters when the link closes, so its views would otherwise appear to be available.
    async fn show_closed_links_as_revoked(
        &self,
        images: &mut [OwnedImage],
        catalog: &[CatalogEntry],
    ) -> Result<(), SharingError> {
        // Start with every link in the local catalog, then remove those that the cluster still has. A link holds
        // rights like a user, so its ID is a `UserId`.
        let catalog_links = catalog.iter().filter_map(|entry| entry.link.as_ref());
        let mut closed_links: BTreeSet<UserId> = catalog_links.map(|(id, _name)| *id).collect();
        let supports_links = self.about.stores_images;
        if closed_links.is_empty() || !supports_links {
            return Ok(());
        }
        for link in self.cluster.list_share_links(self.signer()).await?.links {
            closed_links.remove(&link.id);
        }

        for image in images {
            for (holder, balance) in &mut image.rights {
                if closed_links.contains(holder) {
                    *balance = closed_balance(*balance);
                }
            }
        }
        Ok(())
    }

    /// Returns the images whose cluster key was retired. The ledger keeps their views, and only a request with a header
    /// reveals it. Each header names its key, so one request settles all the images of a key.
    pub(super) async fn with_retired_key(
        &self,
        files: impl Iterator<Item = SealedImageFile>,
    ) -> Result<BTreeSet<ImageId>, ClientError> {
        let mut by_key: BTreeMap<_, Vec<SealedImageFile>> = BTreeMap::new();
        for file in files {
            by_key.entry(file.header.public.key_id).or_default().push(file);
        }
        let mut retired = BTreeSet::new();
        for files in by_key.values() {
            match self.current_rights(&files[0]).await {
                Err(error) if error.member_problem_code() == Some(ProblemCode::WrongCluster) => {
                    retired.extend(files.iter().map(|file| file.image));
                }
                Err(error) if !is_unusable(&error) => return Err(error),
                _ => {}
            }
        }
        Ok(retired)
    }

    /// Opens one of the user's own images. The owner's views are not counted.
    ///
    /// # Errors
    /// Returns [`SharingError::NotTheOwner`], without spending a view, if the user is not the owner. See also
    /// [`open_image`](Self::open_image).
    pub async fn open_as_owner(&self, file: &SealedImageFile) -> Result<Vec<u8>, SharingError> {
        let is_owner = self.current_rights(file).await?.owned.is_some();
        if !is_owner {
            return Err(SharingError::NotTheOwner);
        }
        let mut opened = self.open_image(file).await?;
        let original = std::mem::take(&mut opened.original);
        opened.close()?;
        Ok(original)
    }

    /// Queries catalog entries that have no ledger record yet. Their rights are still those in the header.
    async fn unopened_images(
        &self,
        catalog: impl Iterator<Item = &CatalogEntry>,
        limits: &ImageSizeLimits,
    ) -> Result<ImageList, SharingError> {
        let files = catalog.map(|entry| SealedImageFile::from_catalog_entry(entry, limits.clone()));
        let queries = files.map(async |file| Some(self.current_rights(&file?).await));
        let mut responses = stream::iter(queries).buffer_unordered(MAX_CONCURRENT_QUERIES);
        let mut list = ImageList::default();
        while let Some(response) = responses.next().await {
            match response {
                Some(Ok(info)) => {
                    // The response has these details only if the user owns the image.
                    let Some(OwnerDetails { rights, entries, .. }) = info.owned else { continue };
                    list.images.push(OwnedImage { image: info.image, expires: info.expires, rights, entries });
                }
                // Skip an image that can no longer be opened, e.g. because its key was retired.
                Some(Err(error)) if error.problem_code().is_some_and(|code| !is_temporary(code)) => {}
                Some(Err(error)) if error.problem_code().is_none_or(|code| code.is_retryable()) => {
                    return Err(error.into());
                }
                // The entry is damaged, or only this request was refused. The other images are still listed.
                None | Some(Err(_)) => list.unchecked += 1,
            }
        }
        Ok(list)
    }
}

/// Whether the cluster says that nobody can open the image any more.
pub(super) fn is_unusable(error: &ClientError) -> bool {
    matches!(error.member_problem_code(), Some(ProblemCode::Denied | ProblemCode::BadImage | ProblemCode::WrongCluster))
}
