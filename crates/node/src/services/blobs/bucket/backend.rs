//! Stores a node's blobs in a bucket.
//!
//! The node also reads from its *former directory*, where it stored blobs before it used the bucket. Blobs that were
//! never migrated therefore stay readable, and the repair copies them to the bucket.
//!
//! The *core* is the state machine that tracks which blobs are stored. A *survey* brings it up to date, and a
//! *thorough* survey also rechecks the *lost* blobs, of which no member has a copy. A *repair* obtains missing blobs.
//! `blobs/backend.rs` describes the interface.
//!
//! Operations start with a *claim*: it checks that this cluster owns the bucket, and tries to take an unowned one.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{StreamExt, TryFutureExt, TryStreamExt, stream};
use image_cloud_base::task::spawn_blocking;
use image_cloud_base::time::now;
use image_cloud_core::blob_lifecycle::{BlobInput, BlobInventory, BlobQuarantineTracker, RepairOutcome};
use image_cloud_core::ledger::Ledger;
use image_cloud_protocol::blobs::{BlobChunk, BlobRef};
use parking_lot::Mutex;

use super::gc::GcState;
use super::{Bucket, BucketState, ClaimAttempt};
use crate::services::blobs::backend::{
    BackendFuture, BackendProfile, BlobBackend, GcActions, RepairOutcomes, SpaceCheck, StoredCopy, SurveyRequest,
    SurveyResult, scaled,
};
use crate::services::blobs::monitor::BlobMonitor;
use crate::services::blobs::offline_access::{CopyCheck, blob_search_path, find_copy};
use crate::services::blobs::store::read_chunk_at;
use crate::services::blobs::{BlobDiskGuard, BlobWriter};
use crate::services::ledger::LedgerService;

/// Minimum delay before a lost blob is requested again, because the store's operator may charge for each request.
const LOST_RETRY_DELAY: Duration = Duration::from_secs(60);

/// How long a successful claim is reused.
const CLAIM_TTL: Duration = Duration::from_secs(10);
/// How long a failed claim is reused.
const FAILED_CLAIM_TTL: Duration = Duration::from_secs(2);

/// Maximum number of new references that a survey looks up. The repair looks up the rest.
const MAX_ADDED_LOOKUPS: usize = 64;
/// With more lost blobs than this, a thorough survey lists the bucket instead of looking up each one.
const MAX_LOST_LOOKUPS: usize = 64;
/// With more references than this, the first survey lists the bucket.
const MAX_STARTUP_LOOKUPS: usize = 1000;

/// Number of concurrent requests for one batch of blobs.
const MAX_BATCH_REQUESTS: usize = 8;

pub(in crate::services::blobs) struct BucketBackend {
    pub(super) bucket: Bucket,
    /// Where a node stores blobs if no location is configured. It is searched as a former directory.
    default_directory: PathBuf,
    /// Remembers the last custom directory that the node used, if any. That directory is searched first.
    disk_guard: BlobDiskGuard,
    pub(super) ledger: LedgerService,
    pub(super) monitor: Arc<BlobMonitor>,
    /// The state of garbage collection, which only the leader runs.
    pub(super) gc_state: Mutex<GcState>,
}

impl BucketBackend {
    pub fn new(
        bucket: Bucket,
        default_directory: PathBuf,
        disk_guard: BlobDiskGuard,
        ledger: LedgerService,
        monitor: Arc<BlobMonitor>,
    ) -> Self {
        log::info!("node {}: storing images in {}", ledger.shared().node(), bucket.url);
        monitor.core.lock().set_lost_retry_delay(scaled(LOST_RETRY_DELAY));
        BucketBackend { bucket, default_directory, disk_guard, ledger, monitor, gc_state: Mutex::default() }
    }

    /// Boxes `work` and converts its I/O error into a `BlobStoreError`.
    fn to_backend_future<'a, T>(
        &'a self,
        work: impl Future<Output = io::Result<T>> + Send + 'a,
    ) -> BackendFuture<'a, T> {
        Box::pin(work.map_err(|error| self.bucket.to_store_error(error)))
    }

    /// Like [`claim_now`](Self::claim_now), but reuses a recent result.
    pub(super) async fn claim_cached(&self) -> io::Result<()> {
        let last_claim = self.bucket.state.lock().last_claim.clone();
        if let Some(claim) = last_claim {
            let ttl = if claim.result.is_ok() { CLAIM_TTL } else { FAILED_CLAIM_TTL };
            if now().since(claim.finished_at) < scaled(ttl) {
                return claim.result.map_err(io::Error::other);
            }
        }
        self.claim_now().await
    }

    /// Checks that the bucket is reachable and belongs to this cluster, claiming it if possible. Caches the result.
    pub(super) async fn claim_now(&self) -> io::Result<()> {
        let raft = self.ledger.raft();
        let cluster = raft.cluster_id().ok_or_else(|| io::Error::other("the node has not joined a cluster"))?;
        let (_, ledger) = raft.ledger();
        let result = self.bucket.claim(cluster, move || ledger.referenced_blobs()).await;
        let cached_result = match &result {
            Ok(()) => Ok(()),
            Err(error) => Err(error.to_string()),
        };
        self.bucket.state.lock().last_claim = Some(ClaimAttempt { finished_at: now(), result: cached_result });
        result
    }

    /// Finds out which of the newly referenced or lost blobs the bucket has, and reports them to the core.
    async fn run_survey(&self, request: SurveyRequest) -> io::Result<()> {
        let SurveyRequest { added: mut newly_referenced, is_first, is_thorough, .. } = request;
        self.claim_cached().await?;

        // Lost blobs can reappear, because restoring a backup writes to the bucket without notifying the nodes.
        let mut lost_to_look_up: Vec<BlobRef> = Vec::new();
        if is_thorough {
            let monitor = self.monitor.clone();
            lost_to_look_up = spawn_blocking(move || monitor.core.lock().lost().iter().copied().collect()).await?;
        }

        let has_many_lost = lost_to_look_up.len() > MAX_LOST_LOOKUPS;
        let has_many_at_startup = is_first && newly_referenced.len() > MAX_STARTUP_LOOKUPS;
        let should_list_bucket = has_many_lost || has_many_at_startup;
        if should_list_bucket {
            // A lost blob was either absent or corrupt. The listing shows whether an absent one is back, but not
            // whether a corrupt one has been replaced. So only the corrupt ones still need a lookup.
            lost_to_look_up.retain(|blob| self.bucket.state.lock().corrupt.contains_key(&blob.hash));
        }

        let stored_blobs_report = if should_list_bucket {
            let all_copies = self.bucket.list().await?;
            BlobInput::Scanned(all_copies)
        } else {
            newly_referenced.truncate(MAX_ADDED_LOOKUPS);
            let found = self.find_or_restore(newly_referenced).await?;
            BlobInput::Found(found)
        };
        let reappeared = self.find_or_restore(lost_to_look_up).await?;

        let monitor = self.monitor.clone();
        let state = self.bucket.state.clone();
        spawn_blocking(move || {
            monitor.step(stored_blobs_report);
            monitor.step(BlobInput::Replaced(reappeared));
            report_damaged_blobs(&monitor, &state);
        })
        .await?;
        Ok(())
    }

    /// Returns the subset of `blobs` that the bucket has, restoring them from quarantine if necessary.
    async fn find_or_restore(&self, blobs: Vec<BlobRef>) -> io::Result<Vec<BlobRef>> {
        let lookups = stream::iter(blobs).map(|blob| async move {
            let exists = self.bucket.restore(blob).await?;
            io::Result::Ok(exists.then_some(blob))
        });
        let found: Vec<Option<BlobRef>> = lookups.buffer_unordered(MAX_BATCH_REQUESTS).try_collect().await?;
        Ok(found.into_iter().flatten().collect())
    }

    /// Uploads a small blob. Fails with `InvalidData` if `content` does not match the blob's size and hash.
    async fn write_blob(&self, blob: BlobRef, content: &[u8]) -> io::Result<()> {
        let mut writer = self.bucket.start_write(blob);
        writer.write_chunk(content).await?;
        writer.finish().await
    }

    /// Reads a chunk from the bucket, or else from the former directory. Reports the blob as absent only if both
    /// confirm that they have no copy.
    async fn read_chunk(&self, blob: BlobRef, offset: u64, is_bucket_usable: bool) -> BlobChunk {
        let from_bucket =
            if is_bucket_usable { to_chunk(self.bucket.read_chunk(blob, offset).await) } else { BlobChunk::Unknown };
        if matches!(from_bucket, BlobChunk::Data(_)) {
            return from_bucket;
        }

        // A transfer starts at offset 0, so the whole blob is verified at that point.
        let check = if offset == 0 { CopyCheck::SizeAndHash } else { CopyCheck::Size };
        let from_former = to_chunk(self.read_former(blob, check, move |file| read_chunk_at(file, offset)).await);
        match from_former {
            BlobChunk::Data(_) | BlobChunk::Unknown => from_former,
            // The bucket's result decides between absent and unknown.
            BlobChunk::Absent => from_bucket,
        }
    }

    /// Looks for a blob in the bucket, and uploads it if only the former directory has it.
    async fn restore_or_upload(&self, blob: BlobRef) -> io::Result<RepairOutcome> {
        let is_in_bucket = self.bucket.restore(blob).await?;
        if is_in_bucket {
            return Ok(RepairOutcome::Stored);
        }
        match self.open_former(blob).await {
            Ok(Some(file)) => {
                self.bucket.upload_file(blob, file).await?;
                self.monitor.counters.lock().repaired += 1;
                Ok(RepairOutcome::Stored)
            }
            // `AbsentOn` lists the members that confirm that they have no copy.
            Ok(None) => Ok(RepairOutcome::AbsentOn(BTreeSet::from([self.ledger.shared().member]))),
            // After an I/O error, this node cannot confirm that it has no copy.
            Err(_) => Ok(RepairOutcome::AbsentOn(BTreeSet::new())),
        }
    }

    /// Opens a verified copy in the former directory, if there is one.
    fn open_former(&self, blob: BlobRef) -> impl Future<Output = io::Result<Option<File>>> {
        self.read_former(blob, CopyCheck::SizeAndHash, io::Result::<File>::Ok)
    }

    /// Calls `read` on a blocking thread, if the default directory or the last configured one has the blob.
    async fn read_former<T: Send + 'static>(
        &self,
        blob: BlobRef,
        check: CopyCheck,
        read: impl FnOnce(File) -> io::Result<T> + Send + 'static,
    ) -> io::Result<Option<T>> {
        let cluster = self.ledger.raft().cluster_id().ok_or(ErrorKind::NotConnected)?;
        let default_directory = self.default_directory.clone();
        let disk_guard = self.disk_guard.clone();
        spawn_blocking(move || {
            let configured_directory = disk_guard.armed_directory()?;
            let roots = configured_directory.into_iter().chain([default_directory]);
            let directories = roots.flat_map(|root| blob_search_path(&root, cluster));
            let Some(file) = find_copy(directories, blob, check)? else { return Ok(None) };
            read(file).map(Some)
        })
        .await?
    }
}

fn to_chunk(read: io::Result<Option<Vec<u8>>>) -> BlobChunk {
    match read {
        Ok(Some(bytes)) => BlobChunk::Data(bytes.into()),
        Ok(None) => BlobChunk::Absent,
        Err(_) => BlobChunk::Unknown,
    }
}

/// Reports to the core the blobs that it considers stored, but that reads have found absent or corrupt.
fn report_damaged_blobs(monitor: &BlobMonitor, state: &Mutex<BucketState>) {
    let damaged = std::mem::take(&mut state.lock().needs_repair);
    for blob in damaged {
        if monitor.core.lock().is_stored(blob) {
            let is_corrupt = state.lock().corrupt.contains_key(&blob.hash);
            if is_corrupt {
                monitor.counters.lock().corrupt += 1;
            }
            monitor.step(BlobInput::Damaged(blob));
        }
    }
}

impl BlobBackend for BucketBackend {
    fn profile(&self) -> BackendProfile {
        BackendProfile {
            bucket: Some(self.bucket.url.to_string()),
            medium: "the store that holds the bucket".to_owned(),
            recovery_hint: "mount the former `kept` directory if it has unmigrated images, ",
            gc_batch_size: 1,
        }
    }

    fn touch(&self, blob: BlobRef) -> BackendFuture<'_, bool> {
        self.to_backend_future(async move {
            self.claim_cached().await?;
            self.bucket.restore(blob).await
        })
    }

    fn start_write(&self, blob: BlobRef) -> BackendFuture<'_, BlobWriter> {
        self.to_backend_future(async move {
            self.claim_now().await?;
            Ok(BlobWriter(Box::new(self.bucket.start_write(blob))))
        })
    }

    fn write_batch(&self, blobs: Vec<(BlobRef, Bytes)>) -> BackendFuture<'_, Vec<BlobRef>> {
        self.to_backend_future(async move {
            // A batch is part of a repair, whose `prepare_repair` has just refreshed the cached claim.
            self.claim_cached().await?;
            let mut stored = Vec::new();
            for (blob, content) in blobs {
                match self.write_blob(blob, &content).await {
                    Ok(()) => stored.push(blob),
                    // Skip a blob that does not match its hash.
                    Err(error) if error.kind() == ErrorKind::InvalidData => {}
                    Err(error) => return Err(error),
                }
            }
            Ok(stored)
        })
    }

    fn open(&self, blob: BlobRef, offset: u64) -> BackendFuture<'_, Option<StoredCopy>> {
        self.to_backend_future(async move {
            let from_bucket = self.claim_cached().and_then(|()| self.bucket.open(blob, offset)).await;
            if let Ok(Some(chunks)) = from_bucket {
                return Ok(Some(StoredCopy::Stream(chunks)));
            }
            if let Ok(Some(file)) = self.open_former(blob).await {
                return Ok(Some(StoredCopy::File(file)));
            }
            // An error from the bucket matters only if the former directory has no copy either.
            from_bucket?;
            Ok(None)
        })
    }

    fn read_chunks(&self, requests: Vec<(BlobRef, u64)>) -> BackendFuture<'_, Vec<BlobChunk>> {
        self.to_backend_future(async move {
            let is_bucket_usable = self.claim_cached().await.is_ok();
            let reads = stream::iter(requests).map(|(blob, offset)| self.read_chunk(blob, offset, is_bucket_usable));
            Ok(reads.buffered(MAX_BATCH_REQUESTS).collect().await)
        })
    }

    fn survey(&self, request: SurveyRequest) -> BoxFuture<'_, SurveyResult> {
        Box::pin(async move {
            let error = self.to_backend_future(self.run_survey(request)).await.err();
            // If the bucket is unreachable, the core keeps its last counts of stored blobs, which may be outdated.
            SurveyResult { is_current: error.is_none(), error, free_bytes: None }
        })
    }

    /// Also uploads the blobs that only the former directory has.
    fn prepare_repair(&self, blobs: Vec<BlobRef>) -> BackendFuture<'_, (RepairOutcomes, SpaceCheck)> {
        self.to_backend_future(async move {
            self.claim_now().await?;
            let inspections =
                stream::iter(blobs).map(|blob| self.restore_or_upload(blob).map_ok(move |outcome| (blob, outcome)));
            let outcomes = inspections.buffer_unordered(MAX_BATCH_REQUESTS).try_collect().await?;
            // A bucket does not report its free space, so the blobs are assumed to fit.
            let space_check = Ok(());
            Ok((outcomes, space_check))
        })
    }

    fn run_background_work(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.announce_presence_forever())
    }

    /// Only the leader collects.
    fn may_collect(&self) -> bool {
        self.ledger.raft().is_leader()
    }

    fn reset_gc_state(&self) {
        *self.gc_state.lock() = GcState::default();
    }

    /// Ignores `_are_timers_due`, because successive leaders share a schedule that is stored in the bucket (`gc.rs`).
    fn inventory(&self, ledger: Ledger, _are_timers_due: bool) -> BackendFuture<'_, Option<BlobInventory>> {
        self.to_backend_future(self.find_garbage(ledger))
    }

    fn apply(&self, actions: GcActions) -> BackendFuture<'_, ()> {
        self.to_backend_future(self.apply_all(actions))
    }

    fn finish_collection(&self, timers: Option<BlobQuarantineTracker>) -> BackendFuture<'_, ()> {
        self.to_backend_future(self.record_collection(timers))
    }
}
