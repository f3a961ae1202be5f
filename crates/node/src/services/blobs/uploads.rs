//! Admits uploads, in three steps: reserve, start and finish. The reservation counts an upload against its owner's
//! storage quota before the body is read. `core::ledger` holds the rules for quotas.

use image_cloud_core::ledger::Ledger;
use image_cloud_protocol::blobs::BlobRef;
use image_cloud_protocol::id::UserId;
use image_cloud_protocol::ledger::{CommandCaller, LedgerError, LedgerRequest, LedgerWriteCommand};
use image_cloud_protocol::problem_details::{ProblemCode, ProblemDetails};
use image_cloud_protocol::units::format::format_size;

use super::{BlobService, BlobTransferPermit, BlobWriter, store_problem};
use crate::services::signature::AuthenticatedUser;

/// An upload that counts against its owner's storage quota.
pub(crate) struct UploadReservation {
    owner: UserId,
    blob: BlobRef,
}

impl UploadReservation {
    fn check_still_valid(&self, ledger: &Ledger) -> Result<(), LedgerError> {
        if !ledger.is_upload_counted(self.owner, self.blob) {
            return Err(LedgerError::UploadsDiscarded);
        }
        Ok(())
    }
}

impl BlobService {
    /// Counts an upload against the signer's storage quota.
    ///
    /// # Errors
    /// Fails if the blob is too large, the quota is exceeded or blob storage is disabled.
    pub(crate) async fn reserve_upload(
        &self,
        signer: AuthenticatedUser,
        blob: BlobRef,
    ) -> Result<UploadReservation, ProblemDetails> {
        self.check_uploadable(blob)?;

        let AuthenticatedUser { user: owner, signed, id } = signer;
        let quota_bytes = self.limits.max_user_bytes;
        let request = LedgerRequest::ReserveUpload { signed, blob, quota_bytes };
        let write = LedgerWriteCommand { caller: CommandCaller::User(owner), id, request };
        // A write that may have waited while this process was suspended is normally rejected, so that it cannot be
        // applied twice (`pause.rs`). A rejection would fail the upload, because clients do not retry it at the
        // same node. This write is therefore marked as having just arrived.
        //
        // That is safe: the signature limits the age of a delayed request, and repeating an upload only stores the
        // same bytes again.
        let arrival = crate::pause::observe().fresh_arrival();
        let applied = crate::pause::serve_request(arrival, self.ledger.write(write)).await?;
        applied.result.outcome.map_err(|rejection| rejection.why.problem(id))?;
        Ok(UploadReservation { owner, blob })
    }

    /// Starts an upload from the blob's owner. Returns no [`BlobWriter`] if this node's directory already has the blob.
    ///
    /// # Errors
    /// Fails if the blob is too large, the disk is full or blob storage is disabled.
    pub async fn start_upload(
        &self,
        blob: BlobRef,
    ) -> Result<(Option<BlobWriter>, BlobTransferPermit), ProblemDetails> {
        self.check_uploadable(blob)?;
        let permit = BlobTransferPermit { _global: Self::acquire(&self.transfer_permits).await?, _per_link: None };
        // An existing copy makes the upload unnecessary, if its garbage collection can be postponed.
        let is_stored = self.backend.restart_grace_period(blob).await.unwrap_or(false);
        if is_stored {
            return Ok((None, permit));
        }
        let writer = self.backend.start_write(blob).await.map_err(store_problem)?;
        Ok((Some(writer), permit))
    }

    /// Stores a received upload on a quorum.
    ///
    /// # Errors
    /// Fails if the upload was discarded while it was in progress, does not match its hash, or cannot be stored.
    pub(crate) async fn finish_upload(
        &self,
        reservation: UploadReservation,
        writer: Option<BlobWriter>,
    ) -> Result<(), ProblemDetails> {
        let reservation_check = self.check_with_catch_up(|ledger| reservation.check_still_valid(ledger)).await?;
        reservation_check.map_err(|error| ProblemDetails::new(ProblemCode::Conflict, error.to_string()))?;
        if let Some(writer) = writer {
            writer.finish().await.map_err(store_problem)?;
        }
        self.replicate(reservation.blob).await
    }

    fn check_uploadable(&self, blob: BlobRef) -> Result<(), ProblemDetails> {
        self.check_enabled()?;
        if blob.bytes <= self.limits.max_blob_bytes {
            return Ok(());
        }
        let size = format_size(blob.bytes);
        let limit = format_size(self.limits.max_blob_bytes);
        Err(ProblemDetails::new(ProblemCode::TooLarge, format!("the file size of {size} exceeds the limit of {limit}")))
    }

    /// Runs `check` on the local ledger. If it fails, catches up with the leader and runs it again.
    /// The outer error is a failure to catch up, and the inner result is that of `check`.
    async fn check_with_catch_up(
        &self,
        check: impl Fn(&Ledger) -> Result<(), LedgerError>,
    ) -> Result<Result<(), LedgerError>, ProblemDetails> {
        let (_, local_result) = self.ledger.raft().read(&check);
        if local_result.is_ok() {
            return Ok(Ok(()));
        }
        self.ledger.read_barrier().await?;
        let (_, current_result) = self.ledger.raft().read(&check);
        Ok(current_result)
    }
}
