//! Upload accounting, from cluster version 9. A node reserves each upload here before it reads the body.
//!
//! The storage quota limits the blobs that an owner shares. This table also limits the rest: uploads that were never
//! offered, and blobs that were replaced or have expired, all of which would otherwise stay on disk for a week.
//!
//! A *blob* is an encrypted file. It is *shared* while an offer or a share link references it, and *withdrawn* once the
//! last of those is closed. A client first uploads a *batch* of blobs, and then shares them. The ledger
//! *discards* an upload by marking it for deletion. An upload's *charge* is the size that counts against its owner.
//!
//! | An owner's | Limit | At the limit |
//! |---|---|---|
//! | shared blobs, plus the new one | the quota | The upload is rejected (in `blob_references.rs`). |
//! | uploads of the last 8 days, unless withdrawn | 2 × the quota | Unshared uploads are discarded. |
//! | the same, plus uploads awaiting deletion | 3 × the quota | The upload is rejected for up to 5 minutes. |
//!
//! The limit of 2 × the quota lets a full-size batch follow an interrupted one. At that limit, abandoned uploads are
//! discarded, and the upload proceeds if that frees enough space. Otherwise the batch in progress is probably too
//! large, so the upload is rejected and all unshared uploads are discarded. The limit of 3 × the quota lets the next
//! batch start while the nodes are still deleting them.
//!
//! All durations are in ledger time (`leader_clock.rs`), so a clock jump does not affect them.

use image_cloud_protocol::blobs::{BlobRef, FileHash};
use image_cloud_protocol::id::UserId;
use image_cloud_protocol::ledger::{LedgerError, LedgerTime};
use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};

use super::snapshot_serde;

/// How long an upload counts: longer than the nodes take to delete a blob that was never shared.
const UPLOAD_TTL_MS: u64 = 8 * 24 * 3_600_000;
/// How long a discarded upload counts: enough for every running node to delete it.
const DISCARDED_TTL_MS: u64 = 5 * 60_000;
/// The age at which an unshared upload is considered abandoned.
const MIN_ABANDONED_AGE_MS: u64 = 10 * 60_000;

/// Each upload is charged at least the quota divided by this number, which bounds the number of records per owner.
const MIN_CHARGE_DIVISOR: u64 = 1 << 16;
/// Approximate size of a record and its index entry.
const RECORD_BYTES: u64 = 192;
/// Maximum number of records removed per log entry, to bound apply latency. Later entries remove the rest.
const MAX_EXPIRIES_PER_ENTRY: usize = 1_000;

/// Recent uploads and their derived indexes. Backed by persistent maps, so clones are cheap.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "UploadTableSnapshot")]
pub struct UploadTable {
    uploads: OrdMap<(UserId, BlobRef), UploadRecord>,
    #[serde(skip_serializing)]
    by_expiry: OrdSet<(LedgerTime, UserId, BlobRef)>,
    /// The total charge by owner and state.
    #[serde(skip_serializing)]
    charges: OrdMap<(UserId, UploadState), u64>,
}

/// The snapshot representation of the table, without the derived indexes.
#[derive(Deserialize)]
struct UploadTableSnapshot {
    #[serde(deserialize_with = "snapshot_serde::map::<(UserId, BlobRef), _, _, _>")]
    uploads: OrdMap<(UserId, BlobRef), UploadRecord>,
}

impl From<UploadTableSnapshot> for UploadTable {
    fn from(UploadTableSnapshot { uploads }: UploadTableSnapshot) -> UploadTable {
        let mut table = UploadTable::default();
        for ((owner, blob), record) in uploads {
            table.insert(owner, blob, record);
        }
        table
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct UploadRecord {
    state: UploadState,
    /// When the upload entered this state.
    since: LedgerTime,
    /// The bytes that count against the owner.
    charge: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum UploadState {
    Reserved,
    Discarded,
}

impl UploadRecord {
    fn expires_at(self) -> LedgerTime {
        let ttl_ms = match self.state {
            UploadState::Reserved => UPLOAD_TTL_MS,
            UploadState::Discarded => DISCARDED_TTL_MS,
        };
        LedgerTime(self.since.0.saturating_add(ttl_ms))
    }
}

/// The result of a reservation. Even a rejected one may discard earlier uploads.
pub(super) struct UploadDecision {
    pub result: Result<(), LedgerError>,
    /// The blobs that the nodes must delete.
    pub discarded: Vec<BlobRef>,
}

impl UploadTable {
    /// Reserves an upload. Idempotent. `is_shared` returns whether an offer or a share link of the owner references a
    /// blob; those blobs are never discarded.
    pub(super) fn reserve(
        &mut self,
        now: LedgerTime,
        owner: UserId,
        blob: BlobRef,
        quota: u64,
        is_shared: impl Fn(BlobRef) -> bool,
    ) -> UploadDecision {
        let max_reserved = quota.saturating_mul(2);
        let max_total = quota.saturating_mul(3);

        // A retry replaces the blob's earlier record, so that it is not charged twice.
        let previous_record = self.remove(owner, blob);
        let charge = blob.bytes.max(quota / MIN_CHARGE_DIVISOR);
        let reserved_with_upload = self.reserved_charge_plus(owner, charge);
        let total_with_upload = reserved_with_upload.saturating_add(self.total_charge(owner, UploadState::Discarded));
        // Only a new upload is checked against the total, because a retried one was already part of it.
        let is_new_upload = previous_record.is_none();
        if is_new_upload && total_with_upload > max_total {
            return UploadDecision { result: Err(LedgerError::UploadsAwaitDeletion), discarded: Vec::new() };
        }

        let record = UploadRecord { state: UploadState::Reserved, since: now, charge };
        if reserved_with_upload <= max_reserved {
            self.insert(owner, blob, record);
            return UploadDecision { result: Ok(()), discarded: Vec::new() };
        }

        let unshared = self.unshared_oldest_first(owner, is_shared);
        let mut discarded = self.discard_abandoned(now, owner, &unshared, charge, quota);
        if self.reserved_charge_plus(owner, charge) <= max_reserved {
            self.insert(owner, blob, record);
            return UploadDecision { result: Ok(()), discarded };
        }

        // The upload still does not fit, so reject it and discard the remaining unshared uploads too.
        for &(_, upload) in &unshared {
            if self.is_reserved(owner, upload) {
                self.discard(now, owner, upload);
                discarded.push(upload);
            }
        }
        // A rejected retry keeps the record that was removed at the start.
        if let Some(previous_record) = previous_record {
            self.insert(owner, blob, previous_record);
        }
        UploadDecision { result: Err(LedgerError::UploadsDiscarded), discarded }
    }

    /// Discards abandoned uploads until the rest and `new_charge` fit in one quota, and returns the discarded ones.
    /// Stopping there spares the batch in progress, which fits in one quota and consists of the newest uploads.
    fn discard_abandoned(
        &mut self,
        now: LedgerTime,
        owner: UserId,
        unshared_oldest_first: &[(LedgerTime, BlobRef)],
        new_charge: u64,
        quota: u64,
    ) -> Vec<BlobRef> {
        let mut discarded = Vec::new();
        for &(reserved_at, upload) in unshared_oldest_first {
            let is_too_recent = reserved_at.0.saturating_add(MIN_ABANDONED_AGE_MS) > now.0;
            let has_freed_enough = self.reserved_charge_plus(owner, new_charge) <= quota;
            if has_freed_enough || is_too_recent {
                break;
            }
            self.discard(now, owner, upload);
            discarded.push(upload);
        }
        discarded
    }

    /// Whether the upload was reserved, and has not been discarded or withdrawn since.
    pub(super) fn is_reserved(&self, owner: UserId, blob: BlobRef) -> bool {
        self.uploads.get(&(owner, blob)).is_some_and(|record| record.state == UploadState::Reserved)
    }

    /// The uploads of all owners that are reserved.
    pub(super) fn reserved(&self) -> impl Iterator<Item = BlobRef> {
        self.uploads.iter().filter(|(_, record)| record.state == UploadState::Reserved).map(|((_, blob), _)| *blob)
    }

    /// Rejects an offer or share link that would reference a blob that the nodes are deleting.
    pub(super) fn check_not_discarded(
        &self,
        owner: UserId,
        blobs: impl IntoIterator<Item = BlobRef>,
    ) -> Result<(), LedgerError> {
        for blob in blobs {
            if let Some(record) = self.uploads.get(&(owner, blob))
                && record.state == UploadState::Discarded
            {
                return Err(LedgerError::UploadsDiscarded);
            }
        }
        Ok(())
    }

    /// Stops counting a withdrawn blob.
    pub(super) fn release(&mut self, owner: UserId, blob: BlobRef) {
        self.remove(owner, blob);
    }

    /// Removes expired records, up to a limit.
    pub(super) fn expire(&mut self, now: LedgerTime) {
        for _ in 0..MAX_EXPIRIES_PER_ENTRY {
            let Some(&(expires_at, owner, blob)) = self.by_expiry.get_min() else { break };
            if expires_at > now {
                break;
            }
            self.remove(owner, blob);
        }
    }

    pub(super) fn footprint_bytes(&self) -> u64 {
        RECORD_BYTES * self.uploads.len() as u64
    }

    fn total_charge(&self, owner: UserId, state: UploadState) -> u64 {
        self.charges.get(&(owner, state)).copied().unwrap_or_default()
    }

    /// Returns the total charge of the owner's reserved uploads if one with `new_charge` were added.
    fn reserved_charge_plus(&self, owner: UserId, new_charge: u64) -> u64 {
        self.total_charge(owner, UploadState::Reserved).saturating_add(new_charge)
    }

    /// Returns the owner's reserved uploads that are not shared, each with the time of its reservation.
    fn unshared_oldest_first(&self, owner: UserId, is_shared: impl Fn(BlobRef) -> bool) -> Vec<(LedgerTime, BlobRef)> {
        let lowest_key = (owner, BlobRef { hash: FileHash([0; 32]), bytes: 0 });
        let owned = self.uploads.range(lowest_key..).take_while(|((user, _), _)| *user == owner);
        let mut unshared: Vec<_> = owned
            .filter(|((_, blob), record)| record.state == UploadState::Reserved && !is_shared(*blob))
            .map(|((_, blob), record)| (record.since, *blob))
            .collect();
        unshared.sort_unstable();
        unshared
    }

    fn discard(&mut self, now: LedgerTime, owner: UserId, blob: BlobRef) {
        if let Some(record) = self.remove(owner, blob) {
            self.insert(owner, blob, UploadRecord { state: UploadState::Discarded, since: now, ..record });
        }
    }

    fn insert(&mut self, owner: UserId, blob: BlobRef, record: UploadRecord) {
        let total = self.total_charge(owner, record.state).saturating_add(record.charge);
        self.set_total_charge(owner, record.state, total);
        self.by_expiry.insert((record.expires_at(), owner, blob));
        self.uploads.insert((owner, blob), record);
    }

    fn remove(&mut self, owner: UserId, blob: BlobRef) -> Option<UploadRecord> {
        let record = self.uploads.remove(&(owner, blob))?;
        self.by_expiry.remove(&(record.expires_at(), owner, blob));
        let total = self.total_charge(owner, record.state).saturating_sub(record.charge);
        self.set_total_charge(owner, record.state, total);
        Some(record)
    }

    fn set_total_charge(&mut self, owner: UserId, state: UploadState, charge: u64) {
        if charge == 0 {
            self.charges.remove(&(owner, state));
        } else {
            self.charges.insert((owner, state), charge);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::ops::Range;

    use image_cloud_protocol::codec;
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    const ALICE: UserId = UserId([1; 32]);
    const QUOTA: u64 = 1_000;

    fn blob(number: u16, bytes: u64) -> BlobRef {
        BlobRef { hash: FileHash(*blake3::hash(&number.to_be_bytes()).as_bytes()), bytes }
    }

    /// Uploads one-byte blobs, one per millisecond, until one is rejected. Returns the number of discarded uploads.
    fn upload(table: &mut UploadTable, start_ms: u64, numbers: Range<u16>) -> Result<usize, LedgerError> {
        let mut discarded = 0;
        for number in numbers {
            let now = LedgerTime(start_ms + u64::from(number));
            table.expire(now);
            let decision = table.reserve(now, ALICE, blob(number, 1), QUOTA, |_| false);
            decision.result?;
            discarded += decision.discarded.len();
        }
        Ok(discarded)
    }

    #[test]
    fn full_size_share_can_be_retried_and_can_follow_an_interrupted_one() {
        let mut table = UploadTable::default();
        assert_eq!(upload(&mut table, 0, 0..1_000), Ok(0));
        assert_eq!(upload(&mut table, 0, 1_000..2_000), Ok(0));
        assert_eq!(upload(&mut table, 0, 1_000..2_000), Ok(0), "a retry is not charged again");
    }

    #[test]
    fn abandoned_uploads_make_room_without_affecting_a_slow_share() {
        let mut table = UploadTable::default();
        assert_eq!(upload(&mut table, 0, 0..2_000), Ok(0));
        // The last 500 uploads belong to a share that continues after a long pause.
        assert_eq!(upload(&mut table, MIN_ABANDONED_AGE_MS, 2_000..2_500), Ok(1_001));
        assert!((1_500..2_500).all(|number| table.is_reserved(ALICE, blob(number, 1))));
    }

    #[test]
    fn oversized_share_is_rejected_and_does_not_block_the_next_one() {
        let mut table = UploadTable::default();
        assert_eq!(upload(&mut table, 0, 0..2_001), Err(LedgerError::UploadsDiscarded));
        assert!(!table.is_reserved(ALICE, blob(0, 1)));
        assert_eq!(upload(&mut table, 0, 3_000..4_000), Ok(0));
        assert_eq!(upload(&mut table, 0, 4_000..4_001), Err(LedgerError::UploadsAwaitDeletion));
        let other_owner = table.reserve(LedgerTime(4_000), UserId([2; 32]), blob(0, QUOTA), QUOTA, |_| false);
        assert_eq!(other_owner.result, Ok(()));
        assert_eq!(upload(&mut table, DISCARDED_TTL_MS, 4_000..4_001), Ok(0));
    }

    #[test]
    fn empty_uploads_are_charged_and_records_expire() {
        let mut table = UploadTable::default();
        table.reserve(LedgerTime(0), ALICE, blob(0, 0), 4 << 30, |_| false).result.unwrap();
        assert_eq!(table.total_charge(ALICE, UploadState::Reserved), 64 << 10);
        table.expire(LedgerTime(UPLOAD_TTL_MS));
        assert_eq!(table, UploadTable::default());
    }

    /// Models a disk from which discarded blobs are deleted as late as possible.
    #[test]
    fn disk_usage_is_bounded_and_shared_blobs_are_never_discarded() {
        for seed in 0..64 {
            println!("seed {seed}");
            let mut rng = SmallRng::seed_from_u64(seed);
            let mut table = UploadTable::default();
            let mut now = 0;
            let mut deleted_at: BTreeMap<BlobRef, u64> = BTreeMap::new();
            let is_shared = |blob: BlobRef| blob.bytes < 100;
            for _ in 0..rng.random_range(1..150) {
                let number = rng.random_range(0..40_u16);
                let max_pause_ms: u64 = if rng.random_bool(0.1) { 900_000 } else { 1_000 };
                now += rng.random_range(0..max_pause_ms);
                table.expire(LedgerTime(now));
                let upload = blob(number, 20 * u64::from(number));
                let decision = table.reserve(LedgerTime(now), ALICE, upload, QUOTA, is_shared);
                assert!(!decision.discarded.iter().copied().any(is_shared));
                deleted_at.extend(decision.discarded.iter().map(|blob| (*blob, now + DISCARDED_TTL_MS)));
                deleted_at.extend(decision.result.is_ok().then_some((upload, u64::MAX)));
                deleted_at.retain(|_, at| *at > now);
                assert!(deleted_at.keys().map(|blob| blob.bytes).sum::<u64>() <= 3 * QUOTA);
            }
            assert_eq!(codec::decode::<UploadTable>(&codec::encode(&table).unwrap()).unwrap(), table);
        }
    }
}
