//! Leases: reserving views for offline use and returning unused ones.
//!
//! The cluster charges for a lease once per request ID. The client saves that ID in its request journal before sending
//! the request, and closes the journal entry once the lease is stored. A request whose entry is still open is
//! *pending*, and a retry reuses its ID.

use std::time::Duration;

use image_cloud_base::id::RequestId;
use image_cloud_base::protocol::problem_details::ProblemCode;
use image_cloud_base::protocol::rights::ImageRightsAction;
use image_cloud_base::protocol::sharing_api::ImageRightsActionResponse;
use image_cloud_base::protocol::user::UnixMillis;
use image_cloud_base::time::unix_millis;
use serde::{Deserialize, Serialize};

use super::batch::{BatchError, BatchInputs, BatchRecord, PlannedImage};
use super::{SealedImageFile, SharingError, UserSession};
use crate::api::{ClientError, new_request_id};
use crate::keystore::{OfflineViewLease, RequestJournalEntry, ViewLeaseStore};

/// The result of a lease that has been stored locally.
pub struct ViewLeaseReceipt {
    /// When the lease expires.
    pub until: UnixMillis,
    /// The cluster's response.
    pub answer: ImageRightsActionResponse,
}

impl UserSession {
    /// Leases views of an image. A pending lease request for the image is resumed instead, so that it is not charged
    /// twice.
    ///
    /// # Errors
    /// Returns [`SharingError::UnfinishedLease`] if the pending request has a different view count or duration.
    pub async fn lease(
        &self,
        file: &SealedImageFile,
        views: u64,
        duration: Duration,
    ) -> Result<ViewLeaseReceipt, SharingError> {
        let (receipt, entry) = self.request_and_store_lease(file, views, duration).await?;
        entry.close()?;
        Ok(receipt)
    }

    /// Requests and stores a lease. Until the caller closes the journal entry, a retry gets the same lease.
    async fn request_and_store_lease(
        &self,
        file: &SealedImageFile,
        views: u64,
        duration: Duration,
    ) -> Result<(ViewLeaseReceipt, RequestJournalEntry), SharingError> {
        // Open the store first, to avoid paying for a lease that cannot be saved.
        let store = ViewLeaseStore::open(&self.identity)?;
        let for_ms = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        let action = ImageRightsAction::Lease { views, for_ms };
        let entry = RequestJournalEntry::acquire(&self.identity, file.image, action, new_request_id())?;
        // `acquire` returns the entry of a pending request if there is one, and that request may have other terms.
        if entry.action != action
            && let ImageRightsAction::Lease { views: pending_views, for_ms: pending_ms } = entry.action
        {
            return Err(SharingError::UnfinishedLease {
                views: pending_views,
                time: Duration::from_millis(pending_ms),
            });
        }

        let response = match self.cluster.apply_rights_action(self.signer(), entry.id, &file.request(action)).await {
            Ok(response) => response,
            Err(error) => {
                if is_definitive_rejection(&error) {
                    entry.close()?;
                }
                return Err(error.into());
            }
        };

        let view_key = file.unseal_view_key(self.signer(), self.identity.secrets(), entry.id, &response);
        let view_key = view_key.ok_or(SharingError::NoKeyInAnswer)?;
        let until = response.until.unwrap_or_else(|| UnixMillis(unix_millis().saturating_add(for_ms)));
        let lease = OfflineViewLease { id: entry.id, views, left: views, until, returning: None };
        store.add(file.image, view_key, lease)?;
        Ok((ViewLeaseReceipt { until, answer: response }, entry))
    }

    /// Returns leased views to the cluster and reports how many were returned. A pending return is resumed instead,
    /// with its original view count.
    pub async fn return_views(
        &self,
        file: &SealedImageFile,
        views: u64,
    ) -> Result<(u64, ImageRightsActionResponse), SharingError> {
        let store = ViewLeaseStore::open(&self.identity)?;
        // Remove the views locally before the cluster credits them, to prevent double spending.
        let (lease, id, returned) =
            store.begin_return(file.image, views, UnixMillis(unix_millis()), new_request_id())?;
        let action = ImageRightsAction::Return { lease: lease.id, views: returned };
        match self.cluster.apply_rights_action(self.signer(), id, &file.request(action)).await {
            Ok(response) => {
                let is_accepted = true;
                store.finish_return(file.image, id, is_accepted)?;
                Ok((returned, response))
            }
            Err(error) => {
                // A conflict proves that the cluster has not credited the views, so put them back into the local lease.
                // After any other error, an earlier attempt may have succeeded, so the return stays pending.
                if error.problem_code() == Some(ProblemCode::Conflict) {
                    let is_accepted = false;
                    store.finish_return(file.image, id, is_accepted)?;
                }
                Err(error.into())
            }
        }
    }
}

/// Leases views of several images, and resumes after an interruption.
pub struct LeaseBatch<'a> {
    session: &'a UserSession,
    inputs: &'a BatchInputs,
    views: u64,
    duration: Duration,
    /// The progress file. It lists the finished leases, so that a repeat of the command does not pay for them again.
    record: BatchRecord<RecordedLease>,
}

/// What a batch remembers about a finished lease. The response is stored without the image's key.
#[derive(Serialize, Deserialize)]
struct RecordedLease {
    id: RequestId,
    action: ImageRightsAction,
    until: UnixMillis,
    response: ImageRightsActionResponse,
}

impl<'a> LeaseBatch<'a> {
    pub fn open(
        session: &'a UserSession,
        inputs: &'a BatchInputs,
        views: u64,
        duration: Duration,
    ) -> Result<LeaseBatch<'a>, SharingError> {
        let command = format!("lease {views} {duration:?}");
        let outputs = None;
        let record = BatchRecord::open(&session.identity.directory, &command, inputs, outputs)?;
        Ok(LeaseBatch { session, inputs, views, duration, record })
    }

    pub fn is_resumed(&self) -> bool {
        self.record.is_resumed()
    }

    pub async fn lease(&self, image: &PlannedImage) -> Result<ViewLeaseReceipt, BatchError> {
        let result = self.lease_or_reuse(image).await;
        self.record.settle(result)
    }

    async fn lease_or_reuse(&self, image: &PlannedImage) -> Result<ViewLeaseReceipt, BatchError> {
        let file = self.inputs.header(image)?;
        let record_key = file.image.to_string();
        if let Some(earlier) = self.record.earlier_result(&record_key) {
            // The earlier run may have stopped between recording the lease and closing its journal entry.
            RequestJournalEntry::close_if_pending(&self.session.identity, file.image, earlier.action, earlier.id)?;
            if earlier.until.0 > unix_millis() {
                return Ok(ViewLeaseReceipt { until: earlier.until, answer: earlier.response.clone() });
            }
        }
        let (receipt, entry) = self.obtain_unexpired_lease(&file).await?;
        let response = ImageRightsActionResponse { key: None, ..receipt.answer };
        let recorded = RecordedLease { id: entry.id, action: entry.action, until: receipt.until, response };
        self.record.note_durably(&record_key, &recorded)?;
        entry.close()?;
        Ok(receipt)
    }

    /// Requests and stores a lease. If that resumes a pending request whose lease has already expired, requests a new
    /// one.
    async fn obtain_unexpired_lease(
        &self,
        file: &SealedImageFile,
    ) -> Result<(ViewLeaseReceipt, RequestJournalEntry), SharingError> {
        let (receipt, entry) = self.session.request_and_store_lease(file, self.views, self.duration).await?;
        let resumed_expired_lease = entry.is_repeated && receipt.until.0 <= unix_millis();
        if resumed_expired_lease {
            entry.close()?;
            return self.session.request_and_store_lease(file, self.views, self.duration).await;
        }
        Ok((receipt, entry))
    }
}

/// Whether the cluster has decided against the request, so that nothing was charged. Other errors prove nothing,
/// because they may come from a single node that is lagging or missing a key.
fn is_definitive_rejection(error: &ClientError) -> bool {
    use ProblemCode::{BadRequest, Conflict, Denied, NotFound};
    matches!(error.problem_code(), Some(BadRequest | Conflict | Denied | NotFound))
}
