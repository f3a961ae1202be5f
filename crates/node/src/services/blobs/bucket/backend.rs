//! Stores a node's blobs in a bucket.
//!
//! The directory that the node used before is a further source of copies, which it only reads. Blobs that were never
//! migrated therefore stay readable, and the repair copies them to the bucket.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{StreamExt, TryFutureExt, TryStreamExt, stream};
use image_cloud_base::protocol::blobs::{BlobChunk, BlobRef};
use image_cloud_base::protocol::cluster_version::ClusterVersion;
use image_cloud_base::task::spawn_blocking;
use image_cloud_base::time::now;
use image_cloud_core::blob_lifecycle::{BlobInput, BlobInventory, BlobQuarantineTracker, RepairOutcome};
use image_cloud_core::ledger::Ledger;
use parking_lot::Mutex;

use super::Bucket;
use super::gc::LeaderMemory;
use crate::services::blobs::backend::{
    BackendProfile, BlobBackend, GcActions, Outcomes, Reply, StoredCopy, SurveyRequest, SurveyResult, scaled,
};
use crate::services::blobs::backup::{blob_search_path, find_copy};
use crate::services::blobs::monitor::BlobMonitor;
use crate::services::blobs::store::read_chunk_at;
use crate::services::blobs::{BlobDiskGuard, BlobStoreError, BlobWriter};
use crate::services::ledger::LedgerService;

/// Minimum delay before a lost blob is requested again, because the store's operator may charge for each request.
const LOST_RETRY_DELAY: Duration = Duration::from_secs(60);

/// How long a successful check of the bucket's owner is reused.
const CHECK_TTL: Duration = Duration::from_secs(10);
/// How long a failed check is reused.
const FAILED_CHECK_TTL: Duration = Duration::from_secs(2);

/// Number of new references that a survey looks up; the repair looks up the rest. With more lost blobs than this, a
/// thorough survey lists the bucket.
const MAX_SURVEY_LOOKUPS: usize = 64;
/// If the first survey has more references, it lists the bucket instead.
const MAX_STARTUP_LOOKUPS: usize = 1000;

/// Number of concurrent requests for one batch of blobs.
const MAX_BATCH_REQUESTS: usize = 8;

pub(in crate::services::blobs) struct BucketBackend {
    pub(super) bucket: Bucket,
    default_directory: PathBuf,
    /// Knows the last configured directory.
    guard: BlobDiskGuard,
    ledger: LedgerService,
    pub(super) monitor: Arc<BlobMonitor>,
    pub(super) memory: Mutex<LeaderMemory>,
}

impl BucketBackend {
    pub fn new(
        bucket: Bucket,
        default_directory: PathBuf,
        guard: BlobDiskGuard,
        ledger: LedgerService,
        monitor: Arc<BlobMonitor>,
    ) -> Self {
        log::info!("node {}: storing images in {}", ledger.shared.node(), bucket.url);
        monitor.core.lock().set_lost_retry_delay(scaled(LOST_RETRY_DELAY));
        BucketBackend { bucket, default_directory, guard, ledger, monitor, memory: Mutex::default() }
    }

    fn reply<'a, T>(&'a self, work: impl Future<Output = io::Result<T>> + Send + 'a) -> Reply<'a, T> {
        Box::pin(work.map_err(|error| self.bucket.error(error)))
    }

    /// Fails unless the bucket was recently reachable and owned by this cluster.
    async fn check(&self) -> io::Result<()> {
        let last_check = self.bucket.state.lock().last_check.clone();
        match last_check {
            Some((at, Ok(()))) if now().since(at) < scaled(CHECK_TTL) => Ok(()),
            Some((at, Err(error))) if now().since(at) < scaled(FAILED_CHECK_TTL) => Err(io::Error::other(error)),
            _ => self.check_now().await,
        }
    }

    pub(super) async fn check_now(&self) -> io::Result<()> {
        let raft = &self.ledger.raft;
        let cluster = raft.cluster_id().ok_or_else(|| io::Error::other("the node has not joined a cluster"))?;
        // After a downgrade, no node could read the blobs.
        if raft.cluster_version() < ClusterVersion::BUCKETS {
            return Err(io::Error::other(format!(
                "buckets require cluster version {}; hint: run `client upgrade finish`, or set `kept` to a directory",
                ClusterVersion::BUCKETS
            )));
        }
        let (_, ledger) = raft.ledger();
        let result = self.bucket.claim(cluster, move || ledger.referenced_blobs()).await;
        self.bucket.state.lock().last_check = Some((now(), result.as_ref().copied().map_err(ToString::to_string)));
        result
    }

    /// Tells the core what is known about the bucket.
    async fn look_up(
        &self,
        SurveyRequest { added: mut wanted, is_first, is_thorough, .. }: SurveyRequest,
    ) -> io::Result<()> {
        self.check().await?;
        // A restore writes to the bucket without telling the nodes.
        let (mut lost, monitor) = (Vec::new(), self.monitor.clone());
        if is_thorough {
            lost = spawn_blocking(move || monitor.core.lock().lost().iter().copied().collect()).await?;
        }
        let known = if lost.len() > MAX_SURVEY_LOOKUPS || (is_first && wanted.len() > MAX_STARTUP_LOOKUPS) {
            // A listing does not show whether a corrupt object has been replaced.
            lost.retain(|blob: &BlobRef| self.bucket.state.lock().corrupt.contains_key(&blob.hash));
            BlobInput::Scanned(self.bucket.list().await?)
        } else {
            wanted.truncate(MAX_SURVEY_LOOKUPS);
            BlobInput::Found(self.find_usable(wanted).await?)
        };
        let replaced = BlobInput::Replaced(self.find_usable(lost).await?);
        let (monitor, state) = (self.monitor.clone(), self.bucket.state.clone());
        let update = move || {
            monitor.step(known);
            monitor.step(replaced);
            let damaged = std::mem::take(&mut state.lock().damaged);
            for blob in damaged {
                if monitor.core.lock().is_stored(blob) {
                    let is_corrupt = state.lock().corrupt.contains_key(&blob.hash);
                    monitor.counters.lock().corrupt += u64::from(is_corrupt);
                    monitor.step(BlobInput::Damaged(blob));
                }
            }
        };
        Ok(spawn_blocking(update).await?)
    }

    async fn find_usable(&self, blobs: Vec<BlobRef>) -> io::Result<Vec<BlobRef>> {
        let find = |blob| async move { self.bucket.restore(blob).await.map(|exists| exists.then_some(blob)) };
        let found: Vec<_> = stream::iter(blobs).map(find).buffer_unordered(MAX_BATCH_REQUESTS).try_collect().await?;
        Ok(found.into_iter().flatten().collect())
    }

    /// Calls `read` on a blocking thread, if the default directory or the last configured one has the blob.
    async fn read_former<T: Send + 'static>(
        &self,
        blob: BlobRef,
        should_verify: bool,
        read: impl FnOnce(File) -> io::Result<T> + Send + 'static,
    ) -> io::Result<Option<T>> {
        let cluster = self.ledger.raft.cluster_id().ok_or(ErrorKind::NotConnected)?;
        let (default, guard) = (self.default_directory.clone(), self.guard.clone());
        let find = move || {
            let roots = guard.armed_directory()?.into_iter().chain([default]);
            find_copy(roots.flat_map(|root| blob_search_path(&root, cluster)), blob, should_verify)?
                .map(read)
                .transpose()
        };
        spawn_blocking(find).await?
    }
}

impl BlobBackend for BucketBackend {
    fn profile(&self) -> BackendProfile {
        BackendProfile {
            bucket: Some(self.bucket.url.to_string()),
            medium: "the store that holds the bucket".to_owned(),
            recovery_hint: "mount the former `kept` directory if it has unmigrated images, ",
            actions_per_read: 1,
        }
    }

    fn touch(&self, blob: BlobRef) -> Reply<'_, bool> {
        self.reply(self.check().and_then(move |()| self.bucket.restore(blob)))
    }

    fn start_write(&self, blob: BlobRef) -> Reply<'_, BlobWriter> {
        self.reply(self.check_now().map_ok(move |()| BlobWriter(Box::new(self.bucket.start_write(blob)))))
    }

    fn write_batch(&self, blobs: Vec<(BlobRef, Bytes)>) -> Reply<'_, Vec<BlobRef>> {
        self.reply(async move {
            self.check().await?;
            let mut stored = Vec::new();
            for (blob, content) in blobs {
                let mut writer = self.bucket.start_write(blob);
                match async {
                    writer.write_chunk(&content).await?;
                    writer.finish().await
                }
                .await
                {
                    Err(error) if error.kind() == ErrorKind::InvalidData => {}
                    result => stored.push(result.map(|()| blob)?),
                }
            }
            Ok(stored)
        })
    }

    fn open(&self, blob: BlobRef) -> Reply<'_, Option<StoredCopy>> {
        self.reply(async move {
            let object = self.check().and_then(|()| self.bucket.open(blob)).await;
            if !matches!(object, Ok(Some(_)))
                && let Ok(Some(file)) = self.read_former(blob, true, Ok).await
            {
                return Ok(Some(StoredCopy::File(file)));
            }
            Ok(object?.map(|object| StoredCopy::Stream(Box::new(|offset| object.into_stream(offset)))))
        })
    }

    fn read_chunks(&self, requests: Vec<(BlobRef, u64)>) -> Reply<'_, Vec<BlobChunk>> {
        self.reply(async move {
            let is_usable = self.check().await.is_ok();
            let read = |(blob, offset): (BlobRef, u64)| async move {
                let stored = if is_usable { self.bucket.read_chunk(blob, offset).await.ok() } else { None };
                if let Some(Some(chunk)) = stored {
                    return BlobChunk::Data(chunk.into());
                }
                match self.read_former(blob, offset == 0, move |file| read_chunk_at(file, offset)).await {
                    Ok(Some(chunk)) => BlobChunk::Data(chunk.into()),
                    Ok(None) if stored.is_some() => BlobChunk::Absent,
                    _ => BlobChunk::Unknown,
                }
            };
            Ok(stream::iter(requests).map(read).buffered(MAX_BATCH_REQUESTS).collect().await)
        })
    }

    fn survey(&self, request: SurveyRequest) -> BoxFuture<'_, SurveyResult> {
        Box::pin(async move {
            let error = self.reply(self.look_up(request)).await.err();
            // The counts of an unreachable bucket are the last known ones.
            SurveyResult { is_current: error.is_none(), error, free_bytes: None }
        })
    }

    /// Also uploads the blobs that only the former directory has.
    fn inspect(&self, blobs: Vec<BlobRef>) -> Reply<'_, (Outcomes, Result<(), BlobStoreError>)> {
        let inspect = move |blob| async move {
            if !self.bucket.restore(blob).await? {
                match self.read_former(blob, true, Ok).await {
                    Ok(Some(file)) => self.bucket.upload_file(blob, file).await?,
                    Ok(None) => return Ok((blob, RepairOutcome::AbsentOn([self.ledger.shared.member].into()))),
                    Err(_) => return Ok((blob, RepairOutcome::AbsentOn([].into()))),
                }
                self.monitor.counters.lock().repaired += 1;
            }
            io::Result::Ok((blob, RepairOutcome::Stored))
        };
        self.reply(async move {
            self.check_now().await?;
            Ok((stream::iter(blobs).map(inspect).buffer_unordered(MAX_BATCH_REQUESTS).try_collect().await?, Ok(())))
        })
    }

    fn may_collect(&self) -> bool {
        let is_leader = self.ledger.raft.is_leader();
        if !is_leader {
            // Another leader may move the same objects.
            *self.memory.lock() = LeaderMemory::default();
        }
        is_leader
    }

    fn inventory(&self, ledger: Ledger, _: bool) -> Reply<'_, Option<BlobInventory>> {
        self.reply(self.find_garbage(ledger))
    }

    fn apply(&self, actions: GcActions) -> Reply<'_, ()> {
        self.reply(self.apply_all(actions))
    }

    fn finish_collection(&self, timers: Option<BlobQuarantineTracker>) -> Reply<'_, ()> {
        self.reply(self.record_collection(timers))
    }
}
