//! Stores the image of an offer in the cluster, unless an earlier offer already has it there.
//!
//! Only a blob that an offer references is reused: a quorum has stored it, and no node is about to delete it. The node
//! checks again when it gets the new offer, and if the blob is gone by then, it is uploaded after all.

use std::collections::BTreeSet;

use image_cloud_client::SealedImageFile;
use image_cloud_protocol::blobs::BlobRef;
use image_cloud_protocol::problem_details::ProblemCode;
use image_cloud_protocol::user::User;

use super::{ClusterStorage, Execution, ShareWarning, SharedImage};
use crate::inbox::PreparedBlob;
use crate::{PreviewMetadata, SharingError, UploadedBlob};

/// Where the recipients of one copy fetch it from.
pub(super) enum Storage {
    Owner,
    Uploaded(UploadedBlob),
    Reused(UploadedBlob, PreparedBlob),
}

impl Storage {
    pub fn blob(&self) -> Option<&UploadedBlob> {
        match self {
            Storage::Owner => None,
            Storage::Uploaded(blob) | Storage::Reused(blob, _) => Some(blob),
        }
    }
}

impl Execution<'_> {
    pub(super) async fn store(
        &self,
        file: &SealedImageFile,
        metadata: &PreviewMetadata,
        report: &mut SharedImage,
    ) -> Result<Storage, SharingError> {
        let session = self.photos.session;
        if self.sharer.request.storage == ClusterStorage::Off || !session.about.stores_images {
            return Ok(Storage::Owner);
        }
        let prepared = session.prepare_blob(file, metadata);
        let is_new_copy = report.encryption.is_some();
        if !is_new_copy {
            // Without the list, everything is uploaded.
            let list = async || self.list_stored_blobs().await.unwrap_or_default();
            if let Some(blob) = prepared.find_in(self.stored_blobs.get_or_init(list).await) {
                return Ok(Storage::Reused(blob, prepared));
            }
        }
        self.upload(&prepared, report).await
    }

    /// Returns the number of the offer.
    pub(super) async fn offer(
        &self,
        file: &SealedImageFile,
        user: &User,
        storage: &mut Storage,
        report: &mut SharedImage,
    ) -> Result<Option<u64>, SharingError> {
        let session = self.photos.session;
        let mut result = session.offer_with_blob(file, user, storage.blob()).await;
        let is_missing = result.as_ref().is_err_and(|error| error.problem_code() == Some(ProblemCode::NotFound));
        if is_missing && let Storage::Reused(_, prepared) = storage {
            *storage = self.upload(prepared, report).await?;
            result = session.offer_with_blob(file, user, storage.blob()).await;
        }
        Ok(result?.number)
    }

    async fn upload(&self, prepared: &PreparedBlob, report: &mut SharedImage) -> Result<Storage, SharingError> {
        match self.photos.session.upload_prepared(prepared).await {
            Ok(blob) => Ok(Storage::Uploaded(blob)),
            Err(error) if self.sharer.request.storage == ClusterStorage::Preferred => {
                report
                    .warnings
                    .push(ShareWarning::NotStored { image: report.input.clone(), reason: error.to_string() });
                Ok(Storage::Owner)
            }
            Err(error) => Err(error),
        }
    }

    async fn list_stored_blobs(&self) -> Result<BTreeSet<BlobRef>, SharingError> {
        let session = self.photos.session;
        let lost_shares = session.cluster.lost_shares(session.signer()).await?.shares;
        let lost: BTreeSet<u64> = lost_shares.iter().map(|share| share.number).collect();
        let intact = self.photos.open_offers().await?.into_iter().filter(|offer| !lost.contains(&offer.number));
        Ok(intact.filter_map(|offer| Some(offer.blob?.file)).collect())
    }
}
