//! Repairs a batch of blobs that this node lacks: looks for intact copies locally, and then asks each member.
//!
//! Each blob's outcome starts as `AbsentOn`, which collects the members that confirm having no copy. It becomes
//! `Exists` once a peer has a copy, and `Stored` once this node has one. A blob that is absent on all members is lost.

use std::collections::BTreeSet;

use bytes::Bytes;
use image_cloud_core::blob_lifecycle::RepairOutcome;
use image_cloud_protocol::blobs::{BlobChunk, BlobRef, CHUNK_BYTES};
use image_cloud_protocol::id::MemberId;

use super::BlobService;
use super::backend::RepairOutcomes;
use super::peers::{BlobSource, FetchError};
use super::store::BlobStoreError;

impl BlobService {
    pub(super) async fn repair(&self, blobs: Vec<BlobRef>) -> Vec<(BlobRef, RepairOutcome)> {
        let mut outcomes: RepairOutcomes =
            blobs.into_iter().map(|blob| (blob, RepairOutcome::AbsentOn(BTreeSet::new()))).collect();
        if let Err(error) = self.find_and_store_copies(&mut outcomes).await {
            *self.monitor.store_error.lock() = Some(error.to_string());
        }

        // Declare a blob lost only on an up-to-date ledger. A stale one may lack the blob's withdrawal, or a member
        // that has a copy. If this node cannot catch up, it forgets who confirmed having no copy.
        let members = self.ledger.members();
        let seems_lost = outcomes.values().any(|outcome| is_absent_on_all(outcome, &members));
        if seems_lost {
            let is_up_to_date = self.catch_up().await;
            if !is_up_to_date {
                discard_confirmations(&mut outcomes);
            }
        }
        outcomes.into_iter().collect()
    }

    /// Updates `outcomes` with the copies that it finds and stores. If this node cannot store a copy, the search
    /// continues, and the error is returned at the end.
    async fn find_and_store_copies(&self, outcomes: &mut RepairOutcomes) -> Result<(), BlobStoreError> {
        // A new upload that is still being replicated to this node needs no second transfer.
        let blobs: Vec<BlobRef> =
            outcomes.keys().copied().filter(|blob| !self.arriving_uploads.lock().contains(blob)).collect();
        let Some(first_blob) = blobs.first().copied() else { return Ok(()) };
        let (local_outcomes, space_check) = self.backend.prepare_repair(blobs).await?;
        let mut wanted: Vec<BlobRef> = local_outcomes.keys().copied().collect();
        outcomes.extend(local_outcomes);

        let mut store_error = space_check.err();
        // The sources are all other members. The blob only determines their order, which spreads the load.
        for mut source in self.sources(first_blob) {
            wanted.retain(|blob| outcomes.get(blob) != Some(&RepairOutcome::Stored));
            if wanted.is_empty() {
                return Ok(());
            }
            // All repairs share one limit on the chunk requests in flight.
            source.request_permits = Some(self.repair_request_permits.clone());

            // If this node cannot store the blobs, ask only for the empty chunk at the end of each. The responses still
            // show whether the member has a copy, and thus whether a blob is lost.
            let can_store = store_error.is_none();
            let offset_for = |blob: BlobRef| if can_store { 0 } else { blob.bytes };
            let requests = wanted.iter().map(|&blob| (blob, offset_for(blob))).collect();
            let chunks = source.request_chunks(requests).await;
            let found = record_responses(outcomes, source.member, &wanted, chunks);
            if can_store && !found.is_empty() {
                match self.store_copies(&source, found).await {
                    Ok(stored) => self.record_stored(outcomes, stored),
                    Err(error) => store_error = Some(error),
                }
            }
        }
        match store_error {
            Some(error) => Err(error),
            None => Ok(()),
        }
    }

    fn record_stored(&self, outcomes: &mut RepairOutcomes, stored: Vec<BlobRef>) {
        self.monitor.counters.lock().repaired += stored.len() as u64;
        *self.monitor.store_error.lock() = None;
        for blob in stored {
            outcomes.insert(blob, RepairOutcome::Stored);
        }
    }

    /// Stores blobs, given their first chunks. Returns those that arrived intact.
    async fn store_copies(
        &self,
        source: &BlobSource,
        found: Vec<(BlobRef, Bytes)>,
    ) -> Result<Vec<BlobRef>, BlobStoreError> {
        // A small blob is already complete with its first chunk.
        let (small, large): (Vec<_>, Vec<_>) = found.into_iter().partition(|(blob, _)| blob.bytes <= CHUNK_BYTES);
        let mut stored = if small.is_empty() { Vec::new() } else { self.backend.write_batch(small).await? };
        for (blob, first_chunk) in large {
            match source.fetch(&*self.backend, blob, Some(first_chunk)).await {
                Ok(()) => stored.push(blob),
                // The caller asks the next member for this blob.
                Err(FetchError::Peer) => {}
                Err(FetchError::Store(error)) => return Err(error),
            }
        }
        Ok(stored)
    }
}

/// Records which of the `wanted` blobs `member` has. Returns those blobs, each with the chunk that the member sent.
fn record_responses(
    outcomes: &mut RepairOutcomes,
    member: MemberId,
    wanted: &[BlobRef],
    chunks: Vec<BlobChunk>,
) -> Vec<(BlobRef, Bytes)> {
    let mut found = Vec::new();
    for (&blob, chunk) in wanted.iter().zip(chunks) {
        let Some(outcome) = outcomes.get_mut(&blob) else { continue };
        match chunk {
            BlobChunk::Data(data) => {
                *outcome = RepairOutcome::Exists;
                found.push((blob, data));
            }
            BlobChunk::Absent => {
                if let RepairOutcome::AbsentOn(confirmed) = outcome {
                    confirmed.insert(member);
                }
            }
            BlobChunk::Unknown => {}
        }
    }
    found
}

fn discard_confirmations(outcomes: &mut RepairOutcomes) {
    for outcome in outcomes.values_mut() {
        if let RepairOutcome::AbsentOn(confirmed) = outcome {
            confirmed.clear();
        }
    }
}

fn is_absent_on_all(outcome: &RepairOutcome, members: &BTreeSet<MemberId>) -> bool {
    matches!(outcome, RepairOutcome::AbsentOn(confirmed) if members.is_subset(confirmed))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::services::blobs::test_fixtures::blob;

    fn members(nodes: &[u64]) -> BTreeSet<MemberId> {
        nodes.iter().copied().map(MemberId::from).collect()
    }

    fn absent_on(nodes: &[u64]) -> RepairOutcome {
        RepairOutcome::AbsentOn(members(nodes))
    }

    #[test]
    fn each_response_updates_its_own_blob() {
        let wanted = [1, 2, 3, 4].map(blob);
        let mut outcomes = RepairOutcomes::from(wanted.map(|blob| (blob, absent_on(&[1]))));
        outcomes.insert(blob(4), RepairOutcome::Exists);
        let chunks = vec![BlobChunk::Absent, BlobChunk::Data("ab".into()), BlobChunk::Unknown, BlobChunk::Absent];
        let found = record_responses(&mut outcomes, MemberId::from(7_u64), &wanted, chunks);
        assert_eq!(found, [(blob(2), Bytes::from("ab"))]);
        let expected = [absent_on(&[1, 7]), RepairOutcome::Exists, absent_on(&[1]), RepairOutcome::Exists];
        assert_eq!(wanted.map(|blob| outcomes[&blob].clone()), expected);

        discard_confirmations(&mut outcomes);
        let expected = [absent_on(&[]), RepairOutcome::Exists, absent_on(&[]), RepairOutcome::Exists];
        assert_eq!(wanted.map(|blob| outcomes[&blob].clone()), expected);
    }

    #[test]
    fn absence_needs_the_confirmation_of_every_member() {
        let outcomes = [absent_on(&[1]), absent_on(&[1, 3]), absent_on(&[1, 2, 3]), RepairOutcome::Exists];
        assert_eq!(outcomes.map(|outcome| is_absent_on_all(&outcome, &members(&[1, 2]))), [false, false, true, false]);
    }
}
