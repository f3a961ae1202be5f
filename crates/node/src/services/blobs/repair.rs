//! Executes one repair: looks for intact copies on this disk, and then asks each member.

use std::collections::BTreeSet;

use bytes::Bytes;
use image_cloud_base::protocol::blobs::{BlobChunk, BlobRef, CHUNK_BYTES};
use image_cloud_core::blob_lifecycle::RepairOutcome;

use super::BlobService;
use super::backend::Outcomes;
use super::peers::{BlobSource, FetchError};
use super::store::BlobStoreError;

impl BlobService {
    pub(super) async fn repair(&self, blobs: Vec<BlobRef>) -> Vec<(BlobRef, RepairOutcome)> {
        let mut outcomes: Outcomes =
            blobs.into_iter().map(|blob| (blob, RepairOutcome::AbsentOn(BTreeSet::new()))).collect();
        if let Err(error) = self.find_copies(&mut outcomes).await {
            *self.monitor.store_error.lock() = Some(error.to_string());
        }
        // On a stale ledger, a withdrawn blob would seem lost, and the members would be incomplete.
        let members = self.members();
        let is_unanimous = |outcome: &RepairOutcome| matches!(outcome, RepairOutcome::AbsentOn(confirmed) if members.is_subset(confirmed));
        if outcomes.values().any(is_unanimous) && !self.catch_up().await {
            for outcome in outcomes.values_mut() {
                if let RepairOutcome::AbsentOn(confirmed) = outcome {
                    confirmed.clear();
                }
            }
        }
        outcomes.into_iter().collect()
    }

    async fn find_copies(&self, outcomes: &mut Outcomes) -> Result<(), BlobStoreError> {
        // A new upload that is still being replicated to this node needs no second transfer.
        let blobs: Vec<BlobRef> =
            outcomes.keys().copied().filter(|blob| !self.arriving.lock().contains(blob)).collect();
        let Some(first) = blobs.first().copied() else { return Ok(()) };
        let (local, mut space) = self.backend.inspect(blobs).await?;
        let mut wanted: Vec<BlobRef> = local.keys().copied().collect();
        outcomes.extend(local);
        for mut source in self.sources(first) {
            wanted.retain(|blob| outcomes.get(blob) != Some(&RepairOutcome::Stored));
            if wanted.is_empty() {
                return Ok(());
            }
            source.window = Some(self.repair_window.clone());
            // Without space, ask only whether the blobs exist, which still tells missing blobs from lost ones.
            let requests = wanted.iter().map(|blob| (*blob, if space.is_ok() { 0 } else { blob.bytes })).collect();
            let chunks = source.request_chunks(requests).await;
            let mut found = Vec::new();
            for (&blob, chunk) in wanted.iter().zip(chunks) {
                match (chunk, outcomes.get_mut(&blob)) {
                    (BlobChunk::Data(chunk), Some(outcome)) => {
                        *outcome = RepairOutcome::Exists;
                        found.push((blob, chunk));
                    }
                    (BlobChunk::Absent, Some(RepairOutcome::AbsentOn(confirmed))) => {
                        confirmed.insert(source.member);
                    }
                    _ => {}
                }
            }
            if space.is_ok() && !found.is_empty() {
                space = self.store_copies(&source, found).await.map(|stored| {
                    self.monitor.counters.lock().repaired += stored.len() as u64;
                    *self.monitor.store_error.lock() = None;
                    outcomes.extend(stored.into_iter().map(|blob| (blob, RepairOutcome::Stored)));
                });
            }
        }
        space
    }

    /// Stores blobs, given their first chunks. Returns those that arrived intact.
    async fn store_copies(
        &self,
        source: &BlobSource,
        found: Vec<(BlobRef, Bytes)>,
    ) -> Result<Vec<BlobRef>, BlobStoreError> {
        let (small, large): (Vec<_>, Vec<_>) = found.into_iter().partition(|(blob, _)| blob.bytes <= CHUNK_BYTES);
        let mut stored = if small.is_empty() { Vec::new() } else { self.backend.write_batch(small).await? };
        for (blob, first_chunk) in large {
            match source.fetch(&*self.backend, blob, Some(first_chunk)).await {
                Ok(()) => stored.push(blob),
                Err(FetchError::Peer) => {}
                Err(FetchError::Store(error)) => return Err(error),
            }
        }
        Ok(stored)
    }
}
