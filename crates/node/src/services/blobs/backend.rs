//! The interface between the blob service and the place where a node stores blobs: a `directory/` or a `bucket/`.
//!
//! The *core* ([`image_cloud_core::blob_lifecycle`]) makes the decisions, and a backend does the I/O for them:
//!
//! - A *survey* finds out which of the blobs that the ledger references are stored.
//! - A *repair* obtains the missing blobs, and a *scrub* searches the stored ones for corruption.
//! - A garbage *collection* starts with an *inventory* of the stored copies. An unreferenced copy moves to *quarantine*
//!   after a grace period, and is deleted when its quarantine timer expires.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, ready};
use futures::stream::BoxStream;
use image_cloud_core::blob_lifecycle::{
    BlobGcAction, BlobInventory, BlobQuarantineTracker, RepairOutcome, UnreferencedBlob,
};
use image_cloud_core::ledger::Ledger;
use image_cloud_protocol::blobs::{BlobChunk, BlobRef};

use super::BlobWriter;
use super::store::BlobStoreError;

pub(super) type BackendFuture<'a, T> = BoxFuture<'a, Result<T, BlobStoreError>>;
pub(super) type RepairOutcomes = BTreeMap<BlobRef, RepairOutcome>;
/// An error if the storage has no space for the blobs to repair.
pub(super) type SpaceCheck = Result<(), BlobStoreError>;
pub(super) type GcActions = Vec<(UnreferencedBlob, BlobGcAction)>;

/// A node's blob storage. Each operation first checks that this cluster can use the storage. No method may block the
/// caller's thread, which also runs Raft.
pub(super) trait BlobBackend: Send + Sync {
    fn profile(&self) -> BackendProfile;

    /// Protects a blob from garbage collection: restores it if it is in quarantine, and restarts its grace period where
    /// possible. Returns whether the blob is stored.
    fn touch(&self, blob: BlobRef) -> BackendFuture<'_, bool>;

    /// Like [`touch`](Self::touch), but returns `true` only if the grace period was actually restarted. An upload of
    /// the blob can then be skipped. The default does nothing, so no upload is skipped.
    fn restart_grace_period(&self, _: BlobRef) -> BackendFuture<'_, bool> {
        Box::pin(ready(Ok(false)))
    }

    fn start_write(&self, blob: BlobRef) -> BackendFuture<'_, BlobWriter>;

    /// Stores a batch of small blobs, skipping any whose content does not match its hash. Returns the stored blobs.
    fn write_batch(&self, blobs: Vec<(BlobRef, Bytes)>) -> BackendFuture<'_, Vec<BlobRef>>;

    /// Opens a blob for reading from `offset`. Returns `None` if there is no intact copy.
    fn open(&self, blob: BlobRef, offset: u64) -> BackendFuture<'_, Option<StoredCopy>>;

    /// Reads one chunk of each blob for a peer, from the given offset.
    fn read_chunks(&self, requests: Vec<(BlobRef, u64)>) -> BackendFuture<'_, Vec<BlobChunk>>;

    /// Reports to the core which of the referenced blobs are stored.
    fn survey(&self, request: SurveyRequest) -> BoxFuture<'_, SurveyResult>;

    /// Looks for an intact copy of each blob, and checks that the storage has space for the blobs.
    fn prepare_repair(&self, blobs: Vec<BlobRef>) -> BackendFuture<'_, (RepairOutcomes, SpaceCheck)>;

    /// Runs for as long as the node does. A directory scrubs, and a bucket records that this cluster uses it.
    fn run_background_work(&self) -> BoxFuture<'_, ()>;

    /// Returns whether this node is currently responsible for garbage collection.
    fn may_collect(&self) -> bool {
        true
    }

    /// Discards what the backend remembers from earlier collections. The collector calls this whenever it may not
    /// collect, because another node may then move the copies.
    fn reset_gc_state(&self) {}

    /// Starts a collection by taking the inventory. Returns `None` if there is nothing that this cluster may change.
    ///
    /// `are_timers_due` is set once per hour of uptime. It asks for the quarantine timers to be included in the
    /// inventory, so that this collection advances them.
    fn inventory(&self, ledger: Ledger, are_timers_due: bool) -> BackendFuture<'_, Option<BlobInventory>>;

    /// Quarantines or deletes copies, skipping those that were modified after the inventory. An error ends the
    /// collection.
    fn apply(&self, actions: GcActions) -> BackendFuture<'_, ()>;

    /// Completes a collection, and saves the quarantine timers if its inventory had any.
    fn finish_collection(&self, timers: Option<BlobQuarantineTracker>) -> BackendFuture<'_, ()>;
}

/// A copy that is ready to be read.
pub(super) enum StoredCopy {
    /// A file that has just been verified. The reader seeks to the offset.
    File(File),
    /// The bytes from the offset. A stream of the whole blob completes only if it is intact.
    Stream(BoxStream<'static, io::Result<Bytes>>),
}

/// The fixed properties of a backend.
pub(super) struct BackendProfile {
    /// The bucket's URL for the node's status, or `None` for a directory.
    pub bucket: Option<String>,
    /// Names the disk or store that the operator should check when a blob is corrupt.
    pub medium: String,
    /// Backend-specific advice, which starts the hint in the message about lost blobs.
    pub recovery_hint: &'static str,
    /// Number of garbage collection actions to run before checking the references again with a linearizable read.
    pub gc_batch_size: usize,
}

pub(super) struct SurveyRequest {
    /// The references that the ledger has gained since the previous survey.
    pub added: Vec<BlobRef>,
    /// Whether the ledger has lost any references since the previous survey.
    pub has_removals: bool,
    pub is_first: bool,
    /// Whether a caller will rely on the counts of stored and missing blobs, e.g. to replace a disk. Checking a sample
    /// of the blobs is then not enough.
    pub is_thorough: bool,
}

pub(super) struct SurveyResult {
    pub error: Option<BlobStoreError>,
    /// Whether the core's counts of stored and missing blobs are up to date. This can be true despite an error.
    pub is_current: bool,
    pub free_bytes: Option<u64>,
}

/// Shortens an interval by the factor `CLOUD_S3_SPEEDUP` in debug builds, so that tests need not wait for hours.
pub(super) fn scaled(interval: Duration) -> Duration {
    const MIN_INTERVAL: Duration = Duration::from_millis(200);
    if cfg!(debug_assertions)
        && let Ok(text) = std::env::var("CLOUD_S3_SPEEDUP")
        && let Ok(speedup) = text.parse::<u32>()
        && speedup > 0
    {
        return (interval / speedup).max(MIN_INTERVAL);
    }
    interval
}
