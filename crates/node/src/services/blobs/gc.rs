//! The garbage collector: the core (`blob_lifecycle/gc.rs`) plans, the ledger confirms, and the backend executes.

use std::time::Duration;

use image_cloud_base::protocol::blobs::FileHash;
use image_cloud_base::protocol::user::UnixMillis;
use image_cloud_base::time::{now, unix_millis};
use image_cloud_core::blob_lifecycle::{BlobClaims, BlobCollector, COLLECTION_INTERVAL, UPLOAD_GRACE_PERIOD};
use image_cloud_core::ledger::Ledger;
use tokio::time::sleep;

use super::BlobService;
use super::backend::scaled;
use super::store::BlobStoreError;

/// Delay before a collection is attempted again, while the node has no quorum.
const RETRY_DELAY: Duration = Duration::from_secs(5);

impl BlobService {
    pub(super) async fn run_collector(&self) {
        let mut collector = BlobCollector::default();
        loop {
            let (result, delay) = if !self.backend.may_collect() {
                // Another node counts this time toward the quarantine.
                collector = BlobCollector::default();
                (Ok(()), COLLECTION_INTERVAL)
            } else if self.catch_up().await {
                (self.collect(&mut collector).await, COLLECTION_INTERVAL)
            } else {
                (Ok(()), RETRY_DELAY)
            };
            *self.monitor.collection_error.lock() = result.err().map(|error| error.to_string());
            sleep(scaled(delay)).await;
        }
    }

    async fn collect(&self, collector: &mut BlobCollector) -> Result<(), BlobStoreError> {
        let (ledger, are_timers_due) = (self.ledger.raft.ledger().1, collector.start(now()));
        let Some(mut inventory) = self.backend.inventory(ledger.clone(), are_timers_due).await? else { return Ok(()) };
        let mut planner = collector.clone();
        let plan = move || {
            let mut claims = BlobClaims::default();
            read_withdrawals(&mut claims, &ledger, inventory.copies.iter().map(|copy| copy.blob.hash));
            let skipped = UPLOAD_GRACE_PERIOD.saturating_sub(scaled(UPLOAD_GRACE_PERIOD));
            let wall_time = UnixMillis(unix_millis() + skipped.as_millis() as u64);
            let actions = planner.plan(wall_time, &mut inventory, &claims);
            Ok((planner, actions, inventory.timers))
        };
        let (planner, actions, timers) = self.store.run_blocking(plan).await?;
        *collector = planner;

        // The inventory may be outdated, so only these checks against all references authorize an action.
        let (mut claims, mut checked) = (BlobClaims::default(), Ledger::default());
        for batch in actions.chunks(self.backend.profile().actions_per_read) {
            // A partitioned node may have stale references, so it must not delete any blobs.
            if self.ledger.read_barrier().await.is_err() || !self.backend.may_collect() {
                return Ok(());
            }
            let (mut batch, ledger) = (batch.to_vec(), self.ledger.raft.ledger().1);
            let confirm = move || {
                claims.referenced.extend(ledger.blob_references_not_in(&checked).iter().map(|blob| blob.hash));
                read_withdrawals(&mut claims, &ledger, batch.iter().map(|(blob, _)| blob.hash));
                batch.retain(|(blob, action)| claims.permits(blob, *action));
                Ok((claims, ledger, batch))
            };
            let confirmed;
            (claims, checked, confirmed) = self.store.run_blocking(confirm).await?;
            self.backend.apply(confirmed).await?;
        }
        self.backend.finish_collection(timers).await
    }
}

/// Replaces the withdrawals in `claims` with those of `hashes`, and the reservations with those that override them.
fn read_withdrawals(claims: &mut BlobClaims, ledger: &Ledger, hashes: impl Iterator<Item = FileHash>) {
    claims.withdrawn = hashes.filter_map(|hash| Some((hash, ledger.withdrawals().withdrawn_at(hash)?))).collect();
    claims.reserved.clear();
    if !claims.withdrawn.is_empty() {
        let reserved = ledger.reserved_uploads().map(|blob| blob.hash);
        claims.reserved.extend(reserved.filter(|hash| claims.withdrawn.contains_key(hash)));
    }
}
