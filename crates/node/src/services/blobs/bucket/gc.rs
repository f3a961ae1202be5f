//! Finds, quarantines and deletes objects for the garbage collector.
//!
//! A bucket has the only copy, and S3 cannot delete on the condition that an object is unused. So only the leader
//! collects, with a linearizable read before each action, and every blob passes through the quarantine. If an upload or
//! an offer races with that move, or the leader is deposed during it, the next read or listing restores the blob.
//!
//! Nothing is collected while another copy of the cluster, such as a trial restore, uses the prefix (`presence.rs`).
//!
//! A blob is *withdrawn* if a user explicitly removed its last offer or share link. The ledger names these blobs, so
//! they are looked up directly. All other garbage is found by an hourly listing, which successive leaders coordinate
//! through `gc.json`.
//!
//! The *quarantine timers* record how long each blob has been in quarantine, and advance with each listing. One
//! collection calls `find_garbage`, then `apply_all` for each planned action, and finally `record_collection`.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use image_cloud_base::task::spawn_blocking;
use image_cloud_base::time::{format_local, now, unix_millis};
use image_cloud_core::blob_lifecycle::{
    BlobCopy, BlobGcAction, BlobInput, BlobInventory, BlobQuarantineTracker, CopyLocation, TIMER_INTERVAL,
    UnreferencedBlob,
};
use image_cloud_core::ledger::Ledger;
use image_cloud_protocol::blobs::{BlobRef, FileHash};
use image_cloud_protocol::time::MonotonicTime;
use image_cloud_protocol::user::UnixMillis;
use serde::{Deserialize, Serialize};

use super::presence::{EARLIER_CLUSTER_TTL, PRESENCE_FILE, expiry};
use super::{Bucket, BucketBackend, quarantine_key};
use crate::services::blobs::backend::{GcActions, scaled};

const LISTING_FILE: &str = "gc.json";

/// How long a withdrawn blob stays in quarantine. A new offer may have checked that the blob exists just before the
/// move. Such an offer commits well within this time, and so saves the blob from deletion.
const WITHDRAWN_QUARANTINE: Duration = Duration::from_secs(300);

/// The content of `gc.json`. If it is lost, the quarantine periods restart, which is safe.
#[derive(Default, Serialize, Deserialize)]
struct Listing {
    time: UnixMillis,
    timers: BlobQuarantineTracker,
    /// Whether the writer records its cluster in `clusters.json`. Releases before 0.9.0 do not.
    #[serde(default)]
    is_announced: bool,
}

/// The leader's in-memory state of garbage collection. Losing it only delays deletions.
#[derive(Default)]
pub(super) struct GcState {
    last_listing: UnixMillis,
    /// The time of the last listing, if a cluster that has no entry in `clusters.json` may have made it.
    unannounced_listing: Option<UnixMillis>,
    /// Whether the log says that deletion is paused.
    is_paused: bool,
    /// The time of the latest withdrawal that a completed collection has handled.
    withdrawals_handled_until: Option<UnixMillis>,
    /// The time of the latest withdrawal that the collection in progress handles.
    withdrawals_in_progress_until: Option<UnixMillis>,
    /// When the collection in progress started.
    collection_started: MonotonicTime,
    /// Why an action of the collection in progress failed.
    action_error: Option<io::Error>,
    /// For each withdrawn blob in quarantine: when it was moved there, and its copy with the original upload time.
    /// The move overwrites that time in the bucket, but the collector must compare it with the time of the withdrawal.
    withdrawn: BTreeMap<FileHash, (MonotonicTime, BlobCopy)>,
}

impl GcState {
    /// Hides each withdrawn blob's quarantined copy from the collector until [`WITHDRAWN_QUARANTINE`] has passed. After
    /// that, `copies` includes it with its original upload time. That time precedes the withdrawal, so the collector
    /// concludes that the blob was not uploaded again, and deletes it.
    fn delay_withdrawn(&self, copies: &mut Vec<BlobCopy>) {
        // Drop the listed versions of these copies, which have the time of the move instead.
        copies.retain(|copy| {
            let is_withdrawn_in_quarantine =
                copy.location != CopyLocation::Live && self.withdrawn.contains_key(&copy.blob.hash);
            !is_withdrawn_in_quarantine
        });
        for (moved_at, copy) in self.withdrawn.values() {
            if has_quarantine_ended(*moved_at, self.collection_started) {
                copies.push(*copy);
            }
        }
    }

    /// Marks the work of the collection in progress as done. Returns the error of its last failed action.
    fn finish_collection(&mut self) -> Option<io::Error> {
        // Forget the withdrawn blobs whose quarantine had ended, because this collection has handled them.
        let started = self.collection_started;
        self.withdrawn.retain(|_, (moved_at, _)| !has_quarantine_ended(*moved_at, started));
        if let Some(handled) = self.withdrawals_in_progress_until {
            self.withdrawals_handled_until = Some(handled);
        }
        self.action_error.take()
    }
}

/// Whether a withdrawn blob had spent long enough in quarantine when the collection started.
fn has_quarantine_ended(moved_at: MonotonicTime, collection_started: MonotonicTime) -> bool {
    collection_started.since(moved_at) >= scaled(WITHDRAWN_QUARANTINE)
}

impl BucketBackend {
    /// Starts a collection, and returns the copies to consider. Returns `None` if the bucket is unusable or shared.
    pub(super) async fn find_garbage(&self, ledger: Ledger) -> io::Result<Option<BlobInventory>> {
        // The error is ignored here, because the periodic survey (`maintenance.rs`) reports it.
        if self.claim_now().await.is_err() {
            return Ok(None);
        }
        // Continue after the last handled withdrawal. A new leader has none, and starts a few minutes in the past to
        // cover the withdrawals that its predecessor may have missed.
        let lookback_ms = WITHDRAWN_QUARANTINE.as_millis() as u64;
        let new_leader_start = UnixMillis(ledger.date().0.saturating_sub(lookback_ms));
        let handled_until = *self.gc_state.lock().withdrawals_handled_until.get_or_insert(new_leader_start);
        let (withdrawal_times, withdrawn_hashes): (Vec<UnixMillis>, Vec<FileHash>) =
            ledger.withdrawals().after(handled_until).unzip();

        let timers = self.load_timers_if_listing_due().await?;
        let shared_until = self.prefix_shared_until().await?;
        self.log_pause(shared_until);
        if shared_until.is_some() {
            return Ok(None);
        }
        let is_listing_due = timers.is_some();
        let mut copies = if is_listing_due {
            let monitor = self.monitor.clone();
            let listed = self.bucket.list().await?;
            spawn_blocking(move || {
                monitor.step(BlobInput::Scanned(listed));
                monitor.core.lock().unreferenced()
            })
            .await?
        } else {
            self.bucket.find_live(withdrawn_hashes).await?
        };
        let mut state = self.gc_state.lock();
        state.collection_started = now();
        state.withdrawals_in_progress_until = withdrawal_times.last().copied();
        state.action_error = None;
        state.delay_withdrawn(&mut copies);
        Ok(Some(BlobInventory { copies, timers }))
    }

    /// Returns until when another copy of this cluster counts as running, or `None` if no other uses the prefix.
    async fn prefix_shared_until(&self) -> io::Result<Option<UnixMillis>> {
        let announced_until = self.announce_presence().await?;

        // A restore keeps no initial member. A cluster that has one is the original, and made that listing itself.
        let membership = self.ledger.raft().group().membership();
        let is_original = membership.addresses.values().any(|member| member.since_unix_ms.is_none());
        if is_original {
            return Ok(announced_until);
        }
        let listed_at = self.gc_state.lock().unannounced_listing;
        let unannounced_until = listed_at.map(|time| expiry(time, EARLIER_CLUSTER_TTL));
        Ok(announced_until.max(unannounced_until).filter(|until| until.0 > unix_millis()))
    }

    /// Logs the start and the end of a pause.
    fn log_pause(&self, shared_until: Option<UnixMillis>) {
        let url = &self.bucket.url;
        let was_paused = std::mem::replace(&mut self.gc_state.lock().is_paused, shared_until.is_some());
        match shared_until {
            Some(until) if !was_paused => log::warn!(
                "deletion is paused in {url} until at least {}, because another copy of this cluster may use the \
                 prefix; hint: wait or, if no other copy will run again, delete {PRESENCE_FILE} and {LISTING_FILE} \
                 there",
                format_local(until.0)
            ),
            None if was_paused => log::info!("deletion has resumed in {url}"),
            Some(_) | None => {}
        }
    }

    /// If a listing is due, returns the quarantine timers that the previous listing saved.
    async fn load_timers_if_listing_due(&self) -> io::Result<Option<BlobQuarantineTracker>> {
        // With `abs_diff`, a time far in the future, written under a wrong clock, cannot postpone the listing.
        let is_due = |last: UnixMillis| Duration::from_millis(unix_millis().abs_diff(last.0)) >= scaled(TIMER_INTERVAL);
        let last_listing = self.gc_state.lock().last_listing;
        let is_paused = self.gc_state.lock().is_paused;
        // During a pause, the object is always read, because deleting it can end the pause.
        if !is_due(last_listing) && !is_paused {
            return Ok(None);
        }
        // Another leader may have listed the bucket more recently than this node remembers.
        let json = self.bucket.read(LISTING_FILE).await?.unwrap_or_default();
        let listing = spawn_blocking(move || serde_json::from_slice::<Listing>(&json).unwrap_or_default()).await?;
        let mut state = self.gc_state.lock();
        state.last_listing = listing.time;
        state.unannounced_listing = if listing.is_announced { None } else { Some(listing.time) };
        Ok(is_due(listing.time).then_some(listing.timers))
    }

    pub(super) async fn apply_all(&self, actions: GcActions) -> io::Result<()> {
        for (blob, action) in actions {
            match self.bucket.quarantine_or_delete(&blob, action).await {
                Ok(ActionOutcome::Quarantined(copy)) => {
                    // Even a withdrawn blob is only quarantined at first. Remember it for a later collection to delete.
                    if action == BlobGcAction::DeleteWithdrawn {
                        self.gc_state.lock().withdrawn.insert(blob.hash, (now(), copy));
                    }
                }
                Ok(ActionOutcome::Deleted | ActionOutcome::Skipped) => {}
                // One locked or archived object must not block the others. The next listing finds it again.
                Err(error) => {
                    log::warn!("cannot collect blob {} in {}: {error}", blob.hash, self.bucket.url);
                    // Give up if the whole bucket has become unusable.
                    self.claim_now().await?;
                    self.gc_state.lock().action_error = Some(error);
                }
            }
        }
        Ok(())
    }

    /// Completes a collection, and saves `timers` if it listed the bucket. Fails if one of its actions failed.
    pub(super) async fn record_collection(&self, timers: Option<BlobQuarantineTracker>) -> io::Result<()> {
        let action_error = self.gc_state.lock().finish_collection();
        if let Some(timers) = timers {
            let time = UnixMillis(unix_millis());
            self.gc_state.lock().last_listing = time;
            let listing = Listing { time, timers, is_announced: true };
            let json = spawn_blocking(move || serde_json::to_vec(&listing)).await??;
            self.bucket.write(LISTING_FILE, json.into()).await?;
        }
        match action_error {
            Some(error) => Err(error),
            None => Ok(()),
        }
    }
}

enum ActionOutcome {
    /// The live copy was moved to quarantine. The value keeps the original upload time.
    Quarantined(BlobCopy),
    Deleted,
    /// The live copy is gone, or has been uploaded again.
    Skipped,
}

impl Bucket {
    async fn find_live(&self, hashes: Vec<FileHash>) -> io::Result<Vec<BlobCopy>> {
        let mut copies = Vec::new();
        for hash in hashes {
            let Some(info) = self.head(&hash.to_string()).await? else { continue };
            let blob = BlobRef { hash, bytes: info.bytes };
            copies.push(BlobCopy { blob, modified: info.modified, location: CopyLocation::Live });
        }
        Ok(copies)
    }

    /// Deletes a quarantined copy, or quarantines a live one unless it has been uploaded again.
    async fn quarantine_or_delete(&self, blob: &UnreferencedBlob, action: BlobGcAction) -> io::Result<ActionOutcome> {
        let live = blob.hash.to_string();
        let quarantined = quarantine_key(blob.hash);
        if blob.is_quarantined {
            self.client.delete(&quarantined).await?;
            let reason = if action == BlobGcAction::DeleteWithdrawn { "withdrawn" } else { "quarantine expired" };
            log::info!("deleted blob {}/{quarantined} ({reason})", self.url);
            return Ok(ActionOutcome::Deleted);
        }

        let Some(info) = self.head(&live).await? else { return Ok(ActionOutcome::Skipped) };
        let was_uploaded_again = info.modified != blob.modified;
        if was_uploaded_again {
            return Ok(ActionOutcome::Skipped);
        }
        self.copy(&live, &quarantined, info.bytes).await?;
        self.client.delete(&live).await?;
        log::info!("moved unreferenced blob {live} to {}/{quarantined}", self.url);
        let moved = BlobRef { hash: blob.hash, bytes: info.bytes };
        Ok(ActionOutcome::Quarantined(BlobCopy {
            blob: moved,
            modified: info.modified,
            location: CopyLocation::Quarantined,
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn withdrawn_blob_stays_in_quarantine_for_a_while() {
        let blob = BlobRef { hash: FileHash([1; 32]), bytes: 1 };
        let uploaded = BlobCopy { blob, modified: UnixMillis(1), location: CopyLocation::Quarantined };
        let listed = BlobCopy { modified: UnixMillis(2), ..uploaded };
        let live = BlobCopy { location: CopyLocation::Live, ..listed };
        let correct = |mut copies: Vec<BlobCopy>, age: Duration| {
            let moved = MonotonicTime::from_millis(0);
            let withdrawn = [(blob.hash, (moved, uploaded))].into();
            GcState { collection_started: moved + age, withdrawn, ..GcState::default() }.delay_withdrawn(&mut copies);
            copies
        };
        assert_eq!(correct(vec![listed], Duration::ZERO), []);
        assert_eq!(correct(vec![live, listed], WITHDRAWN_QUARANTINE), [live, uploaded]);
    }
}
