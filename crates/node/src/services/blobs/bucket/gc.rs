//! Executes the core's garbage collection decisions (`blob_lifecycle/gc.rs`) on a bucket.
//!
//! A bucket has the only copy, and S3 cannot delete on the condition that an object is unused. So only the leader
//! collects, with a linearizable read before each action, and every blob passes through the quarantine. If an upload or
//! an offer races with that move, or the leader is deposed during it, the next read or listing restores the blob.
//!
//! Withdrawn blobs are looked up by name. All others are found by an hourly listing, which successive leaders
//! coordinate through `gc.json`.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Duration;

use image_cloud_base::protocol::blobs::{BlobRef, FileHash};
use image_cloud_base::protocol::user::UnixMillis;
use image_cloud_base::task::spawn_blocking;
use image_cloud_base::time::{MonotonicTime, now, unix_millis};
use image_cloud_core::blob_lifecycle::{
    BlobCopy, BlobGcAction, BlobInput, BlobQuarantineTracker, COLLECTION_INTERVAL, CopyLocation, UPLOAD_GRACE_PERIOD,
    UnreferencedBlob,
};
use image_cloud_core::ledger::Ledger;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::{Bucket, LISTING_INTERVAL, quarantine_key, scaled};
use crate::services::blobs::BlobService;

const LISTING_FILE: &str = "gc.json";

/// How long a withdrawn blob stays in quarantine. An offer that found it before the move commits well within this time.
const WITHDRAWN_TTL: Duration = Duration::from_secs(300);

/// The content of `gc.json`. If it is lost, the quarantine periods restart, which is safe.
#[derive(Default, Serialize, Deserialize)]
struct Listing {
    time: UnixMillis,
    timers: BlobQuarantineTracker,
}

/// What the leader remembers. Losing it only delays deletions.
#[derive(Default)]
struct Collector {
    last_listing: UnixMillis,
    /// The time of the latest withdrawal that has been handled.
    last_withdrawal: Option<UnixMillis>,
    /// When withdrawn blobs were quarantined, and when they had been uploaded, which the move overwrites.
    withdrawn: BTreeMap<FileHash, (MonotonicTime, UnixMillis)>,
}

impl BlobService {
    pub(in crate::services::blobs) async fn run_bucket_gc(&self, bucket: &Bucket) {
        log::info!("node {}: storing images in {}", self.ledger.shared.node(), bucket.url);
        let mut collector = Collector::default();
        loop {
            let result = self.collect_bucket(bucket, &mut collector).await;
            bucket.state.lock().collection_error = result.err().map(|error| bucket.error(error).to_string());
            sleep(scaled(COLLECTION_INTERVAL)).await;
        }
    }

    /// Returns the current ledger if this node is the leader.
    async fn read_as_leader(&self) -> Option<Ledger> {
        let raft = &self.ledger.raft;
        (raft.is_leader() && self.ledger.read_barrier().await.is_ok() && raft.is_leader()).then(|| raft.ledger().1)
    }

    async fn collect_bucket(&self, bucket: &Bucket, collector: &mut Collector) -> io::Result<()> {
        let Some(ledger) = self.read_as_leader().await else {
            if !self.ledger.raft.is_leader() {
                *collector = Collector::default();
            }
            return Ok(());
        };
        // The survey reports this failure.
        if self.check_bucket_now(bucket).await.is_err() {
            return Ok(());
        }
        // A new leader also handles the withdrawals that its predecessor may have missed.
        let recent = UnixMillis(ledger.date().0.saturating_sub(WITHDRAWN_TTL.as_millis() as u64));
        let withdrawals: Vec<_> =
            ledger.withdrawals().after(*collector.last_withdrawal.get_or_insert(recent)).collect();
        let mut listing = bucket.load_due_listing(&mut collector.last_listing).await?;
        let copies = match listing {
            Some(_) => bucket.list().await?,
            None => bucket.find_live(withdrawals.iter().map(|(_, hash)| *hash).collect()).await?,
        };
        let (monitor, planned, withdrawn, started) =
            (self.monitor.clone(), ledger.clone(), collector.withdrawn.clone(), now());
        let plan_and_serialize = move || {
            let mut no_timers = BlobQuarantineTracker::default();
            let timers = listing.as_mut().map_or(&mut no_timers, |listing| &mut listing.timers);
            let actions = plan(find_unreferenced(&planned, &copies, &withdrawn, started), timers);
            if listing.is_some() {
                monitor.step(BlobInput::Scanned(copies));
            }
            (
                actions,
                listing.map(|listing| serde_json::to_vec(&Listing { time: UnixMillis(unix_millis()), ..listing })),
            )
        };
        let (actions, listing) = spawn_blocking(plan_and_serialize).await?;
        if let Some(json) = listing {
            collector.last_listing = UnixMillis(unix_millis());
            bucket.write(LISTING_FILE, json?.into()).await?;
        }
        let mut result = Ok(());
        for (blob, action) in actions {
            let (Some(current), planned) = (self.read_as_leader().await, ledger.clone()) else { return Ok(()) };
            let is_referenced =
                move || current.blob_references_not_in(&planned).iter().any(|new| new.hash == blob.hash);
            if spawn_blocking(is_referenced).await? {
                continue;
            }
            match bucket.apply(&blob, action).await {
                Ok(true) if action == BlobGcAction::DeleteWithdrawn => {
                    collector.withdrawn.insert(blob.hash, (now(), blob.modified));
                }
                Ok(_) => {}
                // One locked or archived object must not block the others. The next listing finds it again.
                Err(error) => {
                    log::warn!("cannot collect blob {} in {}: {error}", blob.hash, bucket.url);
                    self.check_bucket_now(bucket).await?;
                    result = Err(error);
                }
            }
        }
        collector.withdrawn.retain(|_, (moved, _)| started.since(*moved) < scaled(WITHDRAWN_TTL));
        collector.last_withdrawal = withdrawals.last().map(|(time, _)| *time).or(collector.last_withdrawal);
        result
    }
}

/// Returns one candidate per hash. A live copy takes precedence, because quarantining it restarts the period.
fn find_unreferenced(
    ledger: &Ledger,
    copies: &[BlobCopy],
    withdrawn: &BTreeMap<FileHash, (MonotonicTime, UnixMillis)>,
    now: MonotonicTime,
) -> Vec<UnreferencedBlob> {
    let (live, quarantined): (Vec<&BlobCopy>, Vec<_>) =
        copies.iter().partition(|copy| copy.location == CopyLocation::Live);
    let mut found: BTreeMap<_, _> = quarantined.iter().map(|copy| (copy.blob.hash, (copy.modified, true))).collect();
    for (&hash, &(moved, uploaded)) in withdrawn {
        match now.since(moved) >= scaled(WITHDRAWN_TTL) {
            true => found.insert(hash, (uploaded, true)),
            false => found.remove(&hash),
        };
    }
    found.extend(live.iter().map(|copy| (copy.blob.hash, (copy.modified, false))));
    if found.is_empty() {
        return Vec::new();
    }
    ledger.referenced_blobs().iter().for_each(|blob| _ = found.remove(&blob.hash));
    // Unlike the store's timestamps, a reservation also shows an upload that is in progress or within the same second.
    let reserved: BTreeSet<FileHash> = ledger.reserved_uploads().map(|blob| blob.hash).collect();
    let candidate = |(hash, (modified, is_quarantined)): (FileHash, (UnixMillis, bool))| {
        let withdrawn = ledger.withdrawals().withdrawn_at(hash).filter(|_| !reserved.contains(&hash));
        UnreferencedBlob { hash, modified, withdrawn, is_quarantined }
    };
    found.into_iter().map(candidate).collect()
}

/// Each listing counts as one interval, so neither downtime nor a clock jump shortens the quarantine by more than that.
fn plan(blobs: Vec<UnreferencedBlob>, timers: &mut BlobQuarantineTracker) -> Vec<(UnreferencedBlob, BlobGcAction)> {
    let skipped = UPLOAD_GRACE_PERIOD.saturating_sub(scaled(UPLOAD_GRACE_PERIOD));
    timers.step(UnixMillis(unix_millis() + skipped.as_millis() as u64), LISTING_INTERVAL, &blobs)
}

impl Bucket {
    /// Returns the last listing of any leader, if the next one is due.
    async fn load_due_listing(&self, last_listing: &mut UnixMillis) -> io::Result<Option<Listing>> {
        let is_due =
            |last: UnixMillis| Duration::from_millis(unix_millis().abs_diff(last.0)) >= scaled(LISTING_INTERVAL);
        if !is_due(*last_listing) {
            return Ok(None);
        }
        let json = self.read(LISTING_FILE).await?.unwrap_or_default();
        let listing = spawn_blocking(move || serde_json::from_slice::<Listing>(&json).unwrap_or_default()).await?;
        *last_listing = listing.time;
        Ok(is_due(listing.time).then_some(listing))
    }

    async fn find_live(&self, hashes: Vec<FileHash>) -> io::Result<Vec<BlobCopy>> {
        let mut copies = Vec::new();
        for hash in hashes {
            let Some(info) = self.head(&hash.to_string()).await? else { continue };
            let blob = BlobRef { hash, bytes: info.bytes };
            copies.push(BlobCopy { blob, modified: info.modified, location: CopyLocation::Live });
        }
        Ok(copies)
    }

    /// Deletes a quarantined copy, or quarantines a live one unless it has been uploaded again. Returns whether it moved
    /// the blob.
    async fn apply(&self, blob: &UnreferencedBlob, action: BlobGcAction) -> io::Result<bool> {
        let (live, quarantined) = (blob.hash.to_string(), quarantine_key(blob.hash));
        if blob.is_quarantined {
            self.client.delete(&quarantined).await?;
            let reason = if action == BlobGcAction::DeleteWithdrawn { "withdrawn" } else { "quarantine expired" };
            log::info!("deleted blob {}/{quarantined} ({reason})", self.url);
            return Ok(false);
        }
        let Some(info) = self.head(&live).await?.filter(|info| info.modified == blob.modified) else {
            return Ok(false);
        };
        self.client.copy(&live, &quarantined).await?;
        // S3 can report a failed copy in the body of a successful response.
        if self.head(&quarantined).await?.is_none_or(|copy| copy.bytes != info.bytes) {
            return Err(io::Error::other(format!("cannot copy {live} to {quarantined}; hint: check the store's log")));
        }
        self.client.delete(&live).await?;
        log::info!("moved unreferenced blob {live} to {}/{quarantined}", self.url);
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quarantined_copy_is_no_candidate_while_it_is_new_or_has_a_live_copy() {
        let blob = BlobRef { hash: FileHash([1; 32]), bytes: 1 };
        let live = BlobCopy { blob, modified: UnixMillis(3), location: CopyLocation::Live };
        let quarantined = BlobCopy { modified: UnixMillis(2), location: CopyLocation::Quarantined, ..live };
        let moved = MonotonicTime::from_millis(0);
        let find = |copies: &[BlobCopy], age: Duration| {
            let withdrawn = [(blob.hash, (moved, UnixMillis(1)))].into();
            let found = find_unreferenced(&Ledger::default(), copies, &withdrawn, moved + age);
            found.iter().map(|blob| (blob.modified.0, blob.is_quarantined)).collect::<Vec<_>>()
        };
        assert!(find(&[quarantined], Duration::ZERO).is_empty());
        assert_eq!(find(&[quarantined], WITHDRAWN_TTL), [(1, true)]);
        assert_eq!(find(&[live, quarantined], WITHDRAWN_TTL), [(3, false)]);
    }
}
