//! Finds out whether a membership change would discard the last copy of a blob.
//!
//! A blob is safe if a member that stays has it, or if no member that leaves has it. A member that does not respond
//! may have any blob, except those that are already lost.

use std::collections::BTreeSet;
use std::time::Duration;

use image_cloud_protocol::blobs::{BlobChunk, BlobRef, BlobRequest, BlobResponse, MAX_BATCH_BLOBS};
use image_cloud_protocol::id::MemberId;
use image_cloud_protocol::problem_details::ProblemDetails;

use super::{BlobService, store_problem};

/// Timeout for asking a member which blobs of one batch it has.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// The referenced blobs that this node cannot vouch for.
struct UnconfirmedBlobs {
    blobs: Vec<BlobRef>,
    /// Those of which every member has confirmed that it has no copy.
    lost: BTreeSet<BlobRef>,
}

impl BlobService {
    /// Whether the `leaving` members may have a blob that no other member has. This node must be one that stays, and
    /// must have caught up with the ledger.
    pub(crate) async fn may_hold_last_copy(&self, leaving: &BTreeSet<MemberId>) -> Result<bool, ProblemDetails> {
        let UnconfirmedBlobs { blobs, lost } = self.unconfirmed_blobs().await?;
        let mut staying = &self.ledger.members() - leaving;
        staying.remove(&self.ledger.shared().member);
        let mut unreachable = BTreeSet::new();

        for batch in blobs.chunks(MAX_BATCH_BLOBS) {
            let mut without_copy = batch.to_vec();
            for &member in &staying {
                let results = self.look_up(member, &without_copy, &mut unreachable).await;
                let not_found = results.into_iter().filter(|(_, result)| !matches!(result, BlobChunk::Data(_)));
                without_copy = not_found.map(|(blob, _)| blob).collect();
            }
            for &member in leaving {
                let results = self.look_up(member, &without_copy, &mut unreachable).await;
                if results.iter().any(|(blob, result)| may_have_copy(result, lost.contains(blob))) {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    async fn unconfirmed_blobs(&self) -> Result<UnconfirmedBlobs, ProblemDetails> {
        let (_, ledger) = self.ledger.raft().ledger();
        // A survey of a large directory can outlast one request. The second request waits for the same survey.
        let is_current = self.status().await.is_current || self.status().await.is_current;
        let monitor = self.monitor.clone();
        let find = move || {
            let referenced = ledger.referenced_blobs();
            let core = monitor.core.lock();
            let is_confirmed = |blob: &BlobRef| is_current && core.is_stored(*blob);
            let blobs = referenced.into_iter().filter(|blob| !is_confirmed(blob)).collect();
            Ok(UnconfirmedBlobs { blobs, lost: core.lost().clone() })
        };
        self.store.run_blocking(find).await.map_err(store_problem)
    }

    /// Asks `member` which of `blobs` it has. If it does not respond, it is added to `unreachable` and not asked again.
    async fn look_up(
        &self,
        member: MemberId,
        blobs: &[BlobRef],
        unreachable: &mut BTreeSet<MemberId>,
    ) -> Vec<(BlobRef, BlobChunk)> {
        let mut results = vec![BlobChunk::Unknown; blobs.len()];
        if !blobs.is_empty() && !unreachable.contains(&member) {
            // The empty chunk at the end of a blob shows that the member has the blob, without transferring data.
            let request = BlobRequest::Pieces(blobs.iter().map(|blob| (*blob, blob.bytes)).collect());
            match self.peers.blob_request(member, request, LOOKUP_TIMEOUT).await {
                Ok(BlobResponse::Pieces(chunks)) if chunks.len() == blobs.len() => results = chunks,
                _ => {
                    unreachable.insert(member);
                }
            }
        }
        blobs.iter().copied().zip(results).collect()
    }
}

fn may_have_copy(result: &BlobChunk, is_lost: bool) -> bool {
    match result {
        // A member can have recovered a blob that this node still counts as lost.
        BlobChunk::Data(_) => true,
        BlobChunk::Absent => false,
        BlobChunk::Unknown => !is_lost,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreachable_member_may_have_any_blob_that_is_not_lost() {
        let results = [BlobChunk::Data("".into()), BlobChunk::Absent, BlobChunk::Unknown];
        assert_eq!(results.each_ref().map(|result| may_have_copy(result, false)), [true, false, true]);
        assert_eq!(results.each_ref().map(|result| may_have_copy(result, true)), [true, false, false]);
    }
}
