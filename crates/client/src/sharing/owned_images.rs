//! Lists and opens a user's own images, including those that have never been opened and so have no ledger record.

use std::collections::BTreeSet;

use futures::{StreamExt, stream};
use image_cloud_base::id::ImageId;
use image_cloud_base::protocol::sharing::{Look, OwnedImage, OwnersLook};
use image_cloud_image::Limits;

use super::{PeopleError, Person, SealedFile};
use crate::api::fresh_id;
use crate::keystore::KeptPicture;

/// The maximum number of concurrent rights queries.
const AT_ONCE: usize = 16;

impl Person {
    /// Returns the images that the user sealed on this machine, plus those sealed elsewhere that have been opened.
    pub async fn images(&self, limits: &Limits) -> Result<Vec<OwnedImage>, PeopleError> {
        let mut images = self.cluster.images(self.signer(), fresh_id()).await?;
        let known: BTreeSet<ImageId> = images.iter().map(|image| image.image).collect();
        let kept = self.identity.pictures()?;
        images.extend(self.unopened(kept.iter().filter(|kept| !known.contains(&kept.image)), limits).await?);
        images.sort_by_key(|image| image.image);
        Ok(images)
    }

    /// Opens one of the user's own images. The owner's views are not counted.
    ///
    /// # Errors
    /// Returns [`PeopleError::NotTheOwner`], without spending a view, if the user is not the owner. See also
    /// [`open_picture`](Self::open_picture).
    pub async fn open_own(&self, file: &SealedFile) -> Result<Vec<u8>, PeopleError> {
        if self.cluster.look(self.signer(), fresh_id(), &file.look(u64::MAX)).await?.owned.is_none() {
            return Err(PeopleError::NotTheOwner);
        }
        let mut opened = self.open_picture(file).await?;
        let original = std::mem::take(&mut opened.original);
        opened.close()?;
        Ok(original)
    }

    /// Queries catalog entries that have no ledger record yet. Their rights are still those in the header.
    async fn unopened(
        &self,
        kept: impl Iterator<Item = &KeptPicture>,
        limits: &Limits,
    ) -> Result<Vec<OwnedImage>, PeopleError> {
        let files = kept.filter_map(|kept| SealedFile::of_kept(kept, limits.clone()));
        let looks = files.map(async |file| self.cluster.look(self.signer(), fresh_id(), &file.look(u64::MAX)).await);
        let mut looks = stream::iter(looks).buffer_unordered(AT_ONCE);
        let mut images = Vec::new();
        while let Some(look) = looks.next().await {
            match look {
                Ok(Look { image, expires, owned: Some(OwnersLook { rights, entries, .. }), .. }) => {
                    images.push(OwnedImage { image, expires, rights, entries });
                }
                // The image can no longer be opened, e.g. because its key was retired.
                Ok(_) => {}
                Err(error) if error.refusal().is_some_and(|code| !code.is_worth_a_retry()) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(images)
    }
}
