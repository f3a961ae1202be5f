//! The garbage collector for blobs. One collection has three steps:
//!
//! 1. The backend lists the copies that may be garbage: the *inventory*.
//! 2. The core (`blob_lifecycle/gc.rs`) plans which of them to quarantine or delete.
//! 3. Each batch of actions is confirmed against the up-to-date ledger, and the backend executes it.
//!
//! A blob whose owner has *withdrawn* (removed) its last offer or share link is deleted promptly. Any other
//! unreferenced blob first spends a week in *quarantine*. Each quarantined blob has a timer, which counts only the time
//! during which a collector was running. [`BlobCollector`] measures that time, and adds it to the timers once an hour.
//! [`BlobClaims`] holds what the ledger says about the blobs: referenced, withdrawn or reserved.

use std::time::Duration;

use image_cloud_base::time::{now, unix_millis};
use image_cloud_core::blob_lifecycle::{
    BlobClaims, BlobCollector, BlobInventory, COLLECTION_INTERVAL, UPLOAD_GRACE_PERIOD,
};
use image_cloud_core::ledger::Ledger;
use image_cloud_protocol::blobs::FileHash;
use image_cloud_protocol::user::UnixMillis;
use tokio::time::sleep;

use super::BlobService;
use super::backend::{GcActions, scaled};
use super::store::BlobStoreError;

/// Delay before a collection is attempted again, while the node has no quorum.
const RETRY_DELAY: Duration = Duration::from_secs(5);

impl BlobService {
    pub(super) async fn run_collector(&self) {
        let mut collector = BlobCollector::default();
        loop {
            let mut error = None;
            let mut delay = COLLECTION_INTERVAL;
            if self.backend.may_collect() {
                let has_caught_up = self.catch_up().await;
                if has_caught_up {
                    error = self.collect(&mut collector).await.err();
                } else {
                    delay = RETRY_DELAY;
                }
            } else {
                self.backend.reset_gc_state();
                // Another node is collecting and advances the quarantine timers. Discard this node's measurement, so
                // that the same period is not added to the timers twice.
                collector = BlobCollector::default();
            }
            *self.monitor.collection_error.lock() = error.map(|error| error.to_string());
            sleep(scaled(delay)).await;
        }
    }

    async fn collect(&self, collector: &mut BlobCollector) -> Result<(), BlobStoreError> {
        let (_, ledger) = self.ledger.raft().ledger();
        let should_advance_timers = collector.start(now());
        let Some(mut inventory) = self.backend.inventory(ledger.clone(), should_advance_timers).await? else {
            return Ok(());
        };

        // Planning runs on a blocking thread, so it updates a copy of the collector and returns that copy.
        let mut collector_copy = collector.clone();
        let planning = self.store.run_blocking(move || {
            let actions = plan(&mut collector_copy, &mut inventory, &ledger);
            Ok((collector_copy, actions, inventory.timers))
        });
        let (updated_collector, actions, timers) = planning.await?;
        *collector = updated_collector;

        let mut checker = ActionChecker::default();
        let batch_size = self.backend.profile().gc_batch_size;
        for batch in actions.chunks(batch_size) {
            // A partitioned node may have stale references, so it must not delete any blobs.
            let is_ledger_current = self.ledger.read_barrier().await.is_ok();
            if !is_ledger_current {
                return Ok(());
            }
            if !self.backend.may_collect() {
                self.backend.reset_gc_state();
                return Ok(());
            }
            let batch = batch.to_vec();
            let (_, current_ledger) = self.ledger.raft().ledger();
            // The checker also moves to a blocking thread and back.
            let checking = self.store.run_blocking(move || {
                let confirmed = checker.confirm(batch, current_ledger);
                Ok((checker, confirmed))
            });
            let (updated_checker, confirmed) = checking.await?;
            checker = updated_checker;
            self.backend.apply(confirmed).await?;
        }
        self.backend.finish_collection(timers).await
    }
}

fn plan(collector: &mut BlobCollector, inventory: &mut BlobInventory, ledger: &Ledger) -> GcActions {
    // The plan ignores references, because `ActionChecker` checks them just before each action.
    let mut claims = BlobClaims::default();
    replace_withdrawals(&mut claims, ledger, inventory.copies.iter().map(|copy| copy.blob.hash));
    // A new upload is not collected during its grace period. Tests shorten that period (`scaled`) by planning for a
    // later time. In production, `skipped_grace` is zero.
    let skipped_grace = UPLOAD_GRACE_PERIOD.saturating_sub(scaled(UPLOAD_GRACE_PERIOD));
    let wall_time = UnixMillis(unix_millis() + skipped_grace.as_millis() as u64);
    collector.plan(wall_time, inventory, &claims)
}

/// Checks planned actions against all of the ledger's references, because the inventory may be outdated.
#[derive(Default)]
struct ActionChecker {
    claims: BlobClaims,
    /// The ledger of the previous batch, whose references are already in `claims`.
    previous_ledger: Ledger,
}

impl ActionChecker {
    /// Returns the actions that `ledger` still permits.
    fn confirm(&mut self, mut actions: GcActions, ledger: Ledger) -> GcActions {
        let new_references = ledger.blob_references_not_in(&self.previous_ledger);
        self.claims.referenced.extend(new_references.into_iter().map(|blob| blob.hash));
        replace_withdrawals(&mut self.claims, &ledger, actions.iter().map(|(blob, _)| blob.hash));
        actions.retain(|(blob, action)| self.claims.permits(blob, *action));
        self.previous_ledger = ledger;
        actions
    }
}

/// Records in `claims` which of `hashes` their owners have withdrawn, and which of those are reserved for a new upload.
/// A reservation overrides a withdrawal.
fn replace_withdrawals(claims: &mut BlobClaims, ledger: &Ledger, hashes: impl Iterator<Item = FileHash>) {
    claims.withdrawn.clear();
    for hash in hashes {
        if let Some(time) = ledger.withdrawals().withdrawn_at(hash) {
            claims.withdrawn.insert(hash, time);
        }
    }
    claims.reserved.clear();
    if !claims.withdrawn.is_empty() {
        let reserved = ledger.reserved_uploads().map(|blob| blob.hash);
        claims.reserved.extend(reserved.filter(|hash| claims.withdrawn.contains_key(hash)));
    }
}

#[cfg(test)]
mod tests {
    use image_cloud_core::blob_lifecycle::{BlobGcAction, UnreferencedBlob};

    use super::*;
    use crate::services::blobs::test_fixtures::{ALICE, BOB, NOW, TestLedger, blob};

    #[test]
    fn each_batch_spares_the_blobs_that_are_referenced_by_then() {
        let quarantine = |number| {
            let hash = blob(number).hash;
            (UnreferencedBlob { hash, modified: NOW, withdrawn: None, is_quarantined: false }, BlobGcAction::Quarantine)
        };
        let planned = [1, 2, 3].map(quarantine);
        let mut state = TestLedger::with_users();
        let mut checker = ActionChecker::default();
        state.offer(ALICE, BOB, 2);
        assert_eq!(checker.confirm(planned.to_vec(), state.ledger.clone()), [1, 3].map(quarantine));
        state.offer(ALICE, BOB, 1);
        assert_eq!(checker.confirm(planned.to_vec(), state.ledger), [quarantine(3)]);
    }
}
