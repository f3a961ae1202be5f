//! The pictures of an owner: those that have a record in the ledger, and those that nobody has opened yet.

use std::collections::BTreeSet;

use futures::{StreamExt, stream};
use image_cloud_base::id::ImageId;
use image_cloud_base::protocol::sharing::{Look, OwnedImage, OwnersLook};
use image_cloud_image::Limits;

use super::{PeopleError, Person, SealedFile};
use crate::api::fresh_id;
use crate::keystore::KeptPicture;

/// How many pictures the cluster is asked about at the same time.
const AT_ONCE: usize = 16;

impl Person {
    /// Returns the pictures that this user has locked on this machine, and those locked elsewhere that somebody has opened.
    ///
    /// # Errors
    /// No answer, or the user's files on this machine cannot be read.
    pub async fn images(&self, limits: &Limits) -> Result<Vec<OwnedImage>, PeopleError> {
        let mut images = self.cluster.images(self.signer(), fresh_id()).await?;
        let known: BTreeSet<ImageId> = images.iter().map(|image| image.image).collect();
        let kept = self.identity.pictures()?;
        images.extend(self.unopened(kept.iter().filter(|kept| !known.contains(&kept.image)), limits).await?);
        images.sort_by_key(|image| image.image);
        Ok(images)
    }

    /// Opens a picture of this user, which is not counted.
    ///
    /// # Errors
    /// [`PeopleError::NotTheOwner`]: then no view is spent. Otherwise as [`open_picture`](Self::open_picture).
    pub async fn open_own(&self, file: &SealedFile) -> Result<Vec<u8>, PeopleError> {
        if self.cluster.look(self.signer(), fresh_id(), &file.look(u64::MAX)).await?.owned.is_none() {
            return Err(PeopleError::NotTheOwner);
        }
        let mut opened = self.open_picture(file).await?;
        let original = std::mem::take(&mut opened.original);
        opened.close()?;
        Ok(original)
    }

    /// Returns the kept pictures that have no record in the ledger yet. Their rights are still those in their headers.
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
                // Nobody can open this picture any more, for example because its key was retired.
                Ok(_) => {}
                Err(error) if error.refusal().is_some_and(|code| !code.is_worth_a_retry()) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(images)
    }
}
