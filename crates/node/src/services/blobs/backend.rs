//! The interface between the blob service and the place where a node stores blobs: a `directory/` or a `bucket/`.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, ready};
use futures::stream::BoxStream;
use image_cloud_base::protocol::blobs::{BlobChunk, BlobRef};
use image_cloud_core::blob_lifecycle::{
    BlobGcAction, BlobInventory, BlobQuarantineTracker, RepairOutcome, UnreferencedBlob,
};
use image_cloud_core::ledger::Ledger;

use super::BlobWriter;
use super::store::BlobStoreError;

pub(super) type Reply<'a, T> = BoxFuture<'a, Result<T, BlobStoreError>>;
pub(super) type Outcomes = BTreeMap<BlobRef, RepairOutcome>;
pub(super) type GcActions = Vec<(UnreferencedBlob, BlobGcAction)>;

/// Each method first checks that this cluster can use the place, and none blocks the caller's thread, which also runs
/// Raft.
pub(super) trait BlobBackend: Send + Sync {
    fn profile(&self) -> BackendProfile;

    /// Whether the blob is stored. Restores it from quarantine, and restarts its grace period where possible.
    fn touch(&self, blob: BlobRef) -> Reply<'_, bool>;
    /// Whether the blob is stored and its grace period has restarted, so that an upload need not be written.
    fn renew(&self, _: BlobRef) -> Reply<'_, bool> {
        Box::pin(ready(Ok(false)))
    }
    fn start_write(&self, blob: BlobRef) -> Reply<'_, BlobWriter>;
    /// Stores those of the small blobs that match their hash, and returns them.
    fn write_batch(&self, blobs: Vec<(BlobRef, Bytes)>) -> Reply<'_, Vec<BlobRef>>;
    /// Returns `None` if there is no intact copy.
    fn open(&self, blob: BlobRef) -> Reply<'_, Option<StoredCopy>>;
    /// Reads one chunk of each blob for a peer, from the given offset.
    fn read_chunks(&self, requests: Vec<(BlobRef, u64)>) -> Reply<'_, Vec<BlobChunk>>;

    /// Tells the core which of the referenced blobs are stored.
    fn survey(&self, request: SurveyRequest) -> BoxFuture<'_, SurveyResult>;
    /// Looks for intact copies before a repair. Also returns whether the blobs would fit.
    fn inspect(&self, blobs: Vec<BlobRef>) -> Reply<'_, (Outcomes, Result<(), BlobStoreError>)>;
    /// Searches for bit rot while the node runs, unless the store does that itself.
    fn run_scrub(&self) -> BoxFuture<'_, ()> {
        Box::pin(ready(()))
    }

    /// Whether this node is currently responsible for deletions.
    fn may_collect(&self) -> bool {
        true
    }
    /// Starts a collection, unless there is nothing that this cluster may change. `are_timers_due` is true after an
    /// hour of running time.
    fn inventory(&self, ledger: Ledger, are_timers_due: bool) -> Reply<'_, Option<BlobInventory>>;
    /// Quarantines or deletes copies, skipping those that were modified after the inventory. An error ends the
    /// collection.
    fn apply(&self, actions: GcActions) -> Reply<'_, ()>;
    /// Completes a collection, and saves the timers of its inventory.
    fn finish_collection(&self, timers: Option<BlobQuarantineTracker>) -> Reply<'_, ()>;
}

/// A copy that is ready to be read.
pub(super) enum StoredCopy {
    /// A file that has just been verified.
    File(File),
    /// Streams the bytes from an offset. The stream completes only if the blob is intact.
    Stream(Box<dyn FnOnce(u64) -> BoxStream<'static, io::Result<Bytes>> + Send>),
}

/// The fixed properties of a backend.
pub(super) struct BackendProfile {
    /// The URL that the node's status shows.
    pub bucket: Option<String>,
    /// What to check after corruption.
    pub medium: String,
    /// The start of the hint for lost blobs.
    pub recovery_hint: &'static str,
    /// Number of garbage collection actions that one linearizable read of the ledger authorizes.
    pub actions_per_read: usize,
}

pub(super) struct SurveyRequest {
    /// The references since the previous survey.
    pub added: Vec<BlobRef>,
    pub has_removals: bool,
    pub is_first: bool,
    /// Whether a caller will rely on the counts, e.g. to replace a disk. A sample is then not enough.
    pub is_thorough: bool,
}

pub(super) struct SurveyResult {
    pub error: Option<BlobStoreError>,
    /// Whether the core's counts are valid, which they can be despite an error.
    pub is_current: bool,
    pub free_bytes: Option<u64>,
}

/// Shortens an interval by the factor `CLOUD_S3_SPEEDUP` in debug builds, so that tests need not wait for hours.
pub(super) fn scaled(interval: Duration) -> Duration {
    let speedup = std::env::var("CLOUD_S3_SPEEDUP").ok().filter(|_| cfg!(debug_assertions));
    let shortened = speedup.and_then(|speedup| interval.checked_div(speedup.parse().ok()?));
    shortened.map_or(interval, |interval| interval.max(Duration::from_millis(200)))
}
