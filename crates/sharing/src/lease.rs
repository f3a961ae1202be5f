//! Leases: reserving views for offline use and returning unused ones.
//!
//! The cluster charges for a lease once per request ID. The client saves that ID in its request journal before sending
//! the request, and closes the journal entry once the lease is stored. A request whose entry is still open is
//! *pending*, and a retry reuses its ID.

use std::time::Duration;

use image_cloud_base::time::unix_millis;
use image_cloud_client::SealedImageFile;
use image_cloud_client::api::{ClientError, new_request_id};
use image_cloud_client::keystore::{OfflineViewLease, RequestJournalEntry, ViewLeaseStore};
use image_cloud_protocol::id::RequestId;
use image_cloud_protocol::problem_details::ProblemCode;
use image_cloud_protocol::rights::ImageRightsAction;
use image_cloud_protocol::sharing_api::ImageRightsActionResponse;
use image_cloud_protocol::user::UnixMillis;
use serde::{Deserialize, Serialize};

use super::batch::{BatchError, BatchInputs, BatchRecord, PlannedImage};
use super::{SharingError, UserSession};

/// The result of a lease that has been stored locally.
pub struct ViewLeaseReceipt {
    /// When the lease expires.
    pub until: UnixMillis,
    /// The cluster's response.
    pub response: ImageRightsActionResponse,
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
        let (receipt, journal_entry) = self.request_and_store_lease(file, views, duration).await?;
        journal_entry.close()?;
        Ok(receipt)
    }

    /// Requests and stores a lease. Until the caller closes the journal entry, a retry gets the same lease.
    async fn request_and_store_lease(
        &self,
        file: &SealedImageFile,
        views: u64,
        duration: Duration,
    ) -> Result<(ViewLeaseReceipt, RequestJournalEntry), SharingError> {
        // Read the store first, to avoid paying for a lease that cannot be saved.
        let store = ViewLeaseStore::open(&self.identity)?;
        store.get(file.image)?;
        let duration_ms = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        let action = ImageRightsAction::Lease { views, for_ms: duration_ms };
        let journal_entry =
            RequestJournalEntry::acquire_async(&self.identity, file.image, action, new_request_id()).await?;
        // The journal returns the entry of a pending request if there is one, and that request may have other terms.
        if journal_entry.action != action
            && let ImageRightsAction::Lease { views: pending_views, for_ms: pending_ms } = journal_entry.action
        {
            return Err(SharingError::UnfinishedLease {
                views: pending_views,
                time: Duration::from_millis(pending_ms),
            });
        }

        let result = self.cluster.apply_rights_action(self.signer(), journal_entry.id, &file.request(action)).await;
        let response = match result {
            Ok(response) => response,
            Err(error) => {
                if is_definitive_rejection(&error) {
                    journal_entry.close()?;
                }
                return Err(error.into());
            }
        };

        let view_key = file.unseal_view_key(self.signer(), self.identity.secrets(), journal_entry.id, &response);
        let view_key = view_key.ok_or(SharingError::NoKeyInAnswer)?;
        let until = response.until.unwrap_or_else(|| UnixMillis(unix_millis().saturating_add(duration_ms)));
        let lease = OfflineViewLease { id: journal_entry.id, views, left: views, until, returning: None };
        store.add(file.image, view_key, lease)?;
        Ok((ViewLeaseReceipt { until, response }, journal_entry))
    }

    /// Returns leased views to the cluster and reports how many were returned. A pending return is resumed instead,
    /// with its original view count.
    pub async fn return_views(
        &self,
        file: &SealedImageFile,
        views: u64,
    ) -> Result<(u64, ImageRightsActionResponse), SharingError> {
        let returned = self.send_return(file, views).await?;
        self.finish_return(file, &returned)?;
        Ok((returned.views, returned.response))
    }

    fn finish_return(&self, file: &SealedImageFile, returned: &RecordedReturn) -> Result<(), SharingError> {
        let is_accepted = true;
        Ok(ViewLeaseStore::open(&self.identity)?.finish_return(file.image, returned.id, is_accepted)?)
    }

    /// Returns views. Until [`finish_return`](Self::finish_return), the return is pending, and a retry resumes it.
    async fn send_return(&self, file: &SealedImageFile, views: u64) -> Result<RecordedReturn, SharingError> {
        let store = ViewLeaseStore::open(&self.identity)?;
        // Remove the views locally before the cluster credits them, to prevent double spending.
        let (lease, id, returned_views) =
            store.begin_return(file.image, views, UnixMillis(unix_millis()), new_request_id())?;
        let action = ImageRightsAction::Return { lease: lease.id, views: returned_views };
        match self.cluster.apply_rights_action(self.signer(), id, &file.request(action)).await {
            Ok(response) => Ok(RecordedReturn { id, views: returned_views, response }),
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

/// Returns leased views of several images, and resumes after an interruption.
pub struct ReturnBatch<'a> {
    session: &'a UserSession,
    inputs: &'a BatchInputs,
    views: u64,
    progress: BatchRecord<RecordedReturn>,
}

#[derive(Clone, Serialize, Deserialize)]
struct RecordedReturn {
    id: RequestId,
    views: u64,
    response: ImageRightsActionResponse,
}

impl<'a> ReturnBatch<'a> {
    pub fn open(
        session: &'a UserSession,
        inputs: &'a BatchInputs,
        views: u64,
    ) -> Result<ReturnBatch<'a>, SharingError> {
        let no_output_files = None;
        let progress =
            BatchRecord::open(&session.identity.directory, &format!("lease return {views}"), inputs, no_output_files)?;
        Ok(ReturnBatch { session, inputs, views, progress })
    }

    pub fn is_resumed(&self) -> bool {
        self.progress.is_resumed()
    }

    /// Returns views of one image, unless an earlier run did. The result is their number and the cluster's response.
    pub async fn return_views(&self, image: &PlannedImage) -> Result<(u64, ImageRightsActionResponse), BatchError> {
        let result = self.return_or_reuse(image).await;
        self.progress.count_if_finished(result).map(|returned| (returned.views, returned.response))
    }

    async fn return_or_reuse(&self, image: &PlannedImage) -> Result<RecordedReturn, BatchError> {
        let file = self.inputs.header(image)?;
        let key = file.image.to_string();
        let returned = if let Some(earlier) = self.progress.earlier_result(&key) {
            earlier.clone()
        } else {
            let returned = self.session.send_return(&file, self.views).await?;
            self.progress.append_durably(&key, &returned)?;
            returned
        };
        self.session.finish_return(&file, &returned)?;
        Ok(returned)
    }
}

/// Leases views of several images, and resumes after an interruption.
pub struct LeaseBatch<'a> {
    session: &'a UserSession,
    inputs: &'a BatchInputs,
    views: u64,
    duration: Duration,
    /// A file that lists the finished leases, so that a repeat of the command does not pay for them again.
    progress: BatchRecord<RecordedLease>,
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
        let no_output_files = None;
        let progress = BatchRecord::open(&session.identity.directory, &command, inputs, no_output_files)?;
        Ok(LeaseBatch { session, inputs, views, duration, progress })
    }

    pub fn is_resumed(&self) -> bool {
        self.progress.is_resumed()
    }

    /// Leases views of one image, unless an earlier run obtained a lease that is still valid.
    pub async fn lease(&self, image: &PlannedImage) -> Result<ViewLeaseReceipt, BatchError> {
        let result = self.lease_or_reuse(image).await;
        // Count the image as finished, unless its error leaves it for the next run.
        self.progress.count_if_finished(result)
    }

    async fn lease_or_reuse(&self, image: &PlannedImage) -> Result<ViewLeaseReceipt, BatchError> {
        let file = self.inputs.header(image)?;
        let image_key = file.image.to_string();
        if let Some(earlier) = self.progress.earlier_result(&image_key) {
            // The earlier run may have stopped between recording the lease and closing its journal entry.
            RequestJournalEntry::close_if_pending(&self.session.identity, file.image, earlier.action, earlier.id)?;
            if self.is_still_valid(&file, earlier)? {
                return Ok(ViewLeaseReceipt { until: earlier.until, response: earlier.response.clone() });
            }
        }
        let (receipt, journal_entry) = self.obtain_unexpired_lease(&file).await?;
        let response = ImageRightsActionResponse { key: None, ..receipt.response };
        let recorded =
            RecordedLease { id: journal_entry.id, action: journal_entry.action, until: receipt.until, response };
        self.progress.append_durably(&image_key, &recorded)?;
        journal_entry.close()?;
        Ok(receipt)
    }

    /// A lease is valid until it expires or is lost. A user who has used or returned its views does not pay again.
    fn is_still_valid(&self, file: &SealedImageFile, earlier: &RecordedLease) -> Result<bool, SharingError> {
        if earlier.until.0 <= unix_millis() {
            return Ok(false);
        }
        let store = ViewLeaseStore::open(&self.session.identity)?;
        let Some(stored) = store.get(file.image)? else { return Ok(false) };
        Ok(stored.leases.iter().any(|lease| lease.id == earlier.id))
    }

    /// Requests and stores a lease. If that resumes a pending request whose lease has already expired, requests a new
    /// one.
    async fn obtain_unexpired_lease(
        &self,
        file: &SealedImageFile,
    ) -> Result<(ViewLeaseReceipt, RequestJournalEntry), SharingError> {
        let LeaseBatch { views, duration, .. } = *self;
        let (receipt, journal_entry) = self.session.request_and_store_lease(file, views, duration).await?;
        let resumed_expired_lease = journal_entry.is_repeated && receipt.until.0 <= unix_millis();
        if resumed_expired_lease {
            journal_entry.close()?;
            return self.session.request_and_store_lease(file, views, duration).await;
        }
        Ok((receipt, journal_entry))
    }
}

/// Whether the cluster has decided against the request, so that nothing was charged. Other errors prove nothing,
/// because they may come from a single node that is lagging or missing a key.
fn is_definitive_rejection(error: &ClientError) -> bool {
    use ProblemCode::{BadRequest, Conflict, Denied, NotFound};
    matches!(error.problem_code(), Some(BadRequest | Conflict | Denied | NotFound))
}
