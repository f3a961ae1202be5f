//! Reads and changes an owner's fence and record (`protocol/src/owner.rs`).

use std::sync::Arc;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use image_cloud_protocol::blobs::{BlobRef, FileHash};
use image_cloud_protocol::id::UserId;
use image_cloud_protocol::ledger::LedgerRequest;
use image_cloud_protocol::owner::{
    MAX_RECORD_FOOTPRINT_BYTES, OwnerAction, OwnerChangeResponse, OwnerCommand, OwnerState, PART_OVERHEAD_BYTES,
    RecordPart, RecordPartBody, RecordWrite, RecordWriteRequest,
};
use image_cloud_protocol::problem_details::{ProblemCode, ProblemDetails};

use super::blobs::{BlobDownload, BlobService};
use super::ledger::LedgerService;
use super::signature::AuthenticatedUser;

/// Needs cluster version 14.
pub(crate) struct OwnerService {
    ledger: LedgerService,
    blobs: Arc<BlobService>,
}

impl OwnerService {
    pub fn new(ledger: LedgerService, blobs: Arc<BlobService>) -> OwnerService {
        OwnerService { ledger, blobs }
    }

    /// Returns the owner's fence, and the parts of the record that follow `after`. If that part is unknown, or if a
    /// part is lost, returns all of them.
    pub(crate) async fn owner_state(
        &self,
        owner: UserId,
        after: Option<FileHash>,
    ) -> Result<OwnerState, ProblemDetails> {
        self.ledger.read_barrier().await?;
        self.ledger.require_owner_table().await?;
        let (_, ledger) = self.ledger.raft().ledger();
        let parts: Vec<&RecordPart> = ledger.owners().record(owner).collect();
        let lost = self.blobs.lost_among(parts.iter().filter_map(|part| part.blob()).collect()).await?;
        let known_parts = parts.iter().position(|part| Some(part.file.hash) == after).map_or(0, |index| index + 1);
        let skipped = if lost.is_empty() { known_parts } else { 0 };

        let encode = |part: &&RecordPart| {
            let inline = part.inline.as_ref().map(|bytes| BASE64_STANDARD.encode(bytes));
            RecordPartBody { file: part.file, inline }
        };
        Ok(OwnerState {
            fence: ledger.owners().fence(owner),
            skipped: skipped as u64,
            parts: parts[skipped..].iter().map(encode).collect(),
            lost: lost.iter().map(|blob| blob.hash).collect(),
        })
    }

    pub(crate) async fn open_record_part(&self, owner: UserId, hash: FileHash) -> Result<BlobDownload, ProblemDetails> {
        self.ledger.read_barrier().await?;
        let (_, ledger) = self.ledger.raft().ledger();
        let blob = ledger.owners().record(owner).filter_map(RecordPart::blob).find(|blob| blob.hash == hash);
        let blob = blob.ok_or_else(|| ProblemDetails::new(ProblemCode::NotFound, "your record has no such part"))?;
        let offset = 0;
        self.blobs.open_referenced(blob, offset).await
    }

    pub(crate) async fn raise_fence(&self, signer: AuthenticatedUser) -> Result<OwnerChangeResponse, ProblemDetails> {
        self.submit_owner_action(signer, OwnerAction::RaiseFence).await
    }

    pub(crate) async fn write_record(
        &self,
        signer: AuthenticatedUser,
        request: RecordWriteRequest,
    ) -> Result<OwnerChangeResponse, ProblemDetails> {
        let RecordWriteRequest { last, keep, parts } = request;
        let parts: Vec<RecordPart> = parts.into_iter().map(decode_part).collect::<Result<_, _>>()?;
        // The ledger checks this too, but only after the write has filled a log entry.
        if parts.iter().map(RecordPart::footprint_bytes).sum::<u64>() > MAX_RECORD_FOOTPRINT_BYTES {
            let detail = format!(
                "a record may have {MAX_RECORD_FOOTPRINT_BYTES} inline bytes, less {PART_OVERHEAD_BYTES} for each part"
            );
            return Err(ProblemDetails::new(ProblemCode::TooLarge, detail));
        }
        for blob in parts.iter().filter_map(RecordPart::blob) {
            self.blobs.check_exists(blob).await?;
        }
        let write = RecordWrite { last, keep, parts, max_bytes: self.blobs.limits().max_user_bytes };
        self.submit_owner_action(signer, OwnerAction::WriteRecord(write)).await
    }

    async fn submit_owner_action(
        &self,
        signer: AuthenticatedUser,
        action: OwnerAction,
    ) -> Result<OwnerChangeResponse, ProblemDetails> {
        self.ledger.require_owner_table().await?;
        let AuthenticatedUser { user, signed, id } = signer;
        let request = LedgerRequest::Owner(Box::new(OwnerCommand { signed, action }));
        let applied = self.ledger.commit_as(user, id, request).await?;
        Ok(OwnerChangeResponse { commit: applied.result.commit })
    }
}

fn decode_part(RecordPartBody { file, inline }: RecordPartBody) -> Result<RecordPart, ProblemDetails> {
    let Some(base64) = inline else { return Ok(RecordPart { file, inline: None }) };
    let bad_request = |detail: String| ProblemDetails::new(ProblemCode::BadRequest, detail);
    let bytes = BASE64_STANDARD.decode(base64).map_err(|error| bad_request(format!("inline: {error}")))?;
    if file != BlobRef::of(&bytes) {
        return Err(bad_request("an inline part does not match its hash and size".to_owned()));
    }
    Ok(RecordPart { file, inline: Some(bytes) })
}
