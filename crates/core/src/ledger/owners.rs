//! Each owner's fence and record, from cluster version 14. `protocol/src/owner.rs` explains both.
//!
//! | An owner's command | Without a fence | With a fence |
//! |---|---|---|
//! | Ends access | Applies, and raises the fence | Applies. Its sender has raised the fence, once for all its commands. |
//! | Only reduces access | Applies | Applies |
//! | May widen access | Applies | Applies if the fence is current |
//!
//! The fence belongs to the owner and not to an image, because a revocation often finds nothing to change: the grant
//! that it must stop has not arrived yet.

use image_cloud_protocol::blobs::BlobRef;
use image_cloud_protocol::id::UserId;
use image_cloud_protocol::ledger::{LedgerError, LedgerWriteCommand};
use image_cloud_protocol::owner::{MAX_RECORD_FOOTPRINT_BYTES, OwnerAction, RecordPart, RecordWrite};
use imbl::{OrdMap, Vector};
use serde::{Deserialize, Serialize};

use super::blobs::BlobRefCounts;
use super::{Ledger, snapshot_serde};

/// Approximate size of an owner's fence.
const FENCE_BYTES: u64 = 64;

/// Backed by persistent collections, so clones are cheap.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "OwnerTableSnapshot")]
pub struct OwnerTable {
    fences: OrdMap<UserId, u64>,
    records: OrdMap<UserId, OwnerRecord>,
    #[serde(skip_serializing)]
    ref_counts: BlobRefCounts,
    /// Approximate size of all records.
    #[serde(skip_serializing)]
    record_bytes: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct OwnerRecord {
    #[serde(deserialize_with = "snapshot_serde::vector")]
    parts: Vector<RecordPart>,
}

/// The snapshot representation of the table, without what is derived.
#[derive(Deserialize)]
struct OwnerTableSnapshot {
    #[serde(deserialize_with = "snapshot_serde::map::<UserId, _, _, _>")]
    fences: OrdMap<UserId, u64>,
    #[serde(deserialize_with = "snapshot_serde::map::<UserId, _, _, _>")]
    records: OrdMap<UserId, OwnerRecord>,
}

impl From<OwnerTableSnapshot> for OwnerTable {
    fn from(OwnerTableSnapshot { fences, records }: OwnerTableSnapshot) -> OwnerTable {
        let mut table = OwnerTable { fences, ..OwnerTable::default() };
        for (owner, record) in records {
            for part in record.parts {
                table.push_part(owner, part);
            }
        }
        table
    }
}

impl OwnerTable {
    pub fn fence(&self, owner: UserId) -> u64 {
        self.fences.get(&owner).copied().unwrap_or_default()
    }

    pub fn record(&self, owner: UserId) -> impl DoubleEndedIterator<Item = &RecordPart> {
        self.records.get(&owner).into_iter().flat_map(|record| &record.parts)
    }

    pub(super) fn ref_counts(&self) -> &BlobRefCounts {
        &self.ref_counts
    }

    pub(super) fn footprint_bytes(&self) -> u64 {
        FENCE_BYTES * self.fences.len() as u64 + self.record_bytes
    }

    pub(super) fn raise_fence(&mut self, owner: UserId) {
        *self.fences.entry(owner).or_default() += 1;
    }

    fn check_write(&self, owner: UserId, write: &RecordWrite) -> Result<(), LedgerError> {
        let last = self.record(owner).next_back().map(|part| part.file.hash);
        if last != write.last || write.keep > self.record(owner).count() as u64 {
            return Err(LedgerError::Outdated);
        }
        let kept = self.record(owner).take(write.keep as usize);
        let parts: Vec<&RecordPart> = kept.chain(&write.parts).collect();
        let footprint_bytes: u64 = parts.iter().map(|part| part.footprint_bytes()).sum();
        let total_bytes = parts.iter().map(|part| part.file.bytes).fold(0, u64::saturating_add);
        if footprint_bytes > MAX_RECORD_FOOTPRINT_BYTES || total_bytes > write.max_bytes {
            return Err(LedgerError::RecordIsFull);
        }
        Ok(())
    }

    fn push_part(&mut self, owner: UserId, part: RecordPart) {
        if let Some(blob) = part.blob() {
            self.ref_counts.add(owner, blob);
        }
        self.record_bytes += part.footprint_bytes();
        self.records.entry(owner).or_default().parts.push_back(part);
    }

    /// Removes the parts after the first `keep`, and returns their blobs.
    fn truncate(&mut self, owner: UserId, keep: usize) -> Vec<BlobRef> {
        let Some(record) = self.records.get_mut(&owner) else { return Vec::new() };
        let removed = record.parts.split_off(keep);
        if record.parts.is_empty() {
            self.records.remove(&owner);
        }
        self.record_bytes -= removed.iter().map(RecordPart::footprint_bytes).sum::<u64>();
        let blobs: Vec<BlobRef> = removed.iter().filter_map(RecordPart::blob).collect();
        for blob in &blobs {
            self.ref_counts.remove(owner, *blob);
        }
        blobs
    }
}

impl Ledger {
    pub(super) fn apply_owner_action(&mut self, owner: UserId, action: &OwnerAction) -> Result<(), LedgerError> {
        match action {
            OwnerAction::RaiseFence => self.owners.raise_fence(owner),
            OwnerAction::WriteRecord(write) => self.write_record(owner, write)?,
        }
        Ok(())
    }

    fn write_record(&mut self, owner: UserId, write: &RecordWrite) -> Result<(), LedgerError> {
        self.owners.check_write(owner, write)?;
        let added_blobs: Vec<BlobRef> = write.parts.iter().filter_map(RecordPart::blob).collect();
        self.uploads.check_not_discarded(owner, added_blobs.iter().copied())?;

        let removed_blobs = self.owners.truncate(owner, write.keep as usize);
        for part in &write.parts {
            self.owners.push_part(owner, part.clone());
        }
        for blob in added_blobs {
            self.withdrawals.remove(blob.hash);
            // The record has a limit of its own, so it takes nothing from the owner's uploads of images.
            self.uploads.release(owner, blob);
        }
        for blob in removed_blobs {
            self.record_withdrawal(owner, blob);
        }
        Ok(())
    }

    /// Rejects a write that may widen access, if its sender saw an earlier fence. The rejection is not remembered, so
    /// that the sender can look again and repeat the request with the same ID.
    pub(super) fn check_fence(&self, owner: UserId, write: &LedgerWriteCommand, seen: u64) -> Result<(), LedgerError> {
        let is_current = seen == self.owners.fence(owner);
        if is_current || self.only_takes_away(write) || self.is_duplicate(write) {
            return Ok(());
        }
        Err(LedgerError::Outdated)
    }
}
