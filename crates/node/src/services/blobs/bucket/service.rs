//! How a node surveys, repairs and serves the blobs in its bucket.
//!
//! The directory that the node used before is a further source of copies, which it only reads. Blobs that were never
//! migrated therefore stay readable, and the repair copies them to the bucket.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use image_cloud_base::protocol::blobs::{BlobChunk, BlobRef};
use image_cloud_base::protocol::cluster_version::ClusterVersion;
use image_cloud_base::task::spawn_blocking;
use image_cloud_base::time::now;
use image_cloud_core::blob_lifecycle::{BlobEffect, BlobInput, RepairOutcome};

use super::{Bucket, scaled};
use crate::services::blobs::BlobService;
use crate::services::blobs::backup::{blob_search_path, find_copy};
use crate::services::blobs::store::read_chunk_at;

/// How long a successful check of the bucket's owner is reused.
const CHECK_TTL: Duration = Duration::from_secs(10);
/// How long a failed check is reused.
const FAILED_CHECK_TTL: Duration = Duration::from_secs(2);

/// Number of new references that a survey looks up. The repair looks up the rest.
const MAX_SURVEY_LOOKUPS: usize = 64;
/// If the first survey has more references, it lists the bucket instead.
const MAX_STARTUP_LOOKUPS: usize = 1000;

/// Number of concurrent requests for one batch of blobs.
const MAX_BATCH_REQUESTS: usize = 8;

impl Bucket {
    pub(in crate::services::blobs) fn collection_error(&self) -> Option<String> {
        self.state.lock().collection_error.clone()
    }
}

impl BlobService {
    /// Fails unless the bucket was recently reachable and owned by this cluster.
    pub(in crate::services::blobs) async fn check_bucket(&self, bucket: &Bucket) -> io::Result<()> {
        let last_check = bucket.state.lock().last_check.clone();
        match last_check {
            Some((at, Ok(()))) if now().since(at) < scaled(CHECK_TTL) => Ok(()),
            Some((at, Err(error))) if now().since(at) < scaled(FAILED_CHECK_TTL) => Err(io::Error::other(error)),
            _ => self.check_bucket_now(bucket).await,
        }
    }

    pub(in crate::services::blobs) async fn check_bucket_now(&self, bucket: &Bucket) -> io::Result<()> {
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
        let result = bucket.claim(cluster, move || ledger.referenced_blobs()).await;
        bucket.state.lock().last_check = Some((now(), result.as_ref().copied().map_err(ToString::to_string)));
        result
    }

    /// Tells the core what is known about the bucket, and returns the repairs to start.
    pub(in crate::services::blobs) async fn survey_bucket(
        &self,
        bucket: &Bucket,
        mut new: Vec<BlobRef>,
        is_first: bool,
    ) -> io::Result<Vec<BlobEffect>> {
        self.check_bucket(bucket).await?;
        let known = if is_first && new.len() > MAX_STARTUP_LOOKUPS {
            BlobInput::Scanned(bucket.list().await?)
        } else {
            new.truncate(MAX_SURVEY_LOOKUPS);
            let find = |blob| async move { bucket.restore(blob).await.map(|exists| exists.then_some(blob)) };
            let found: Vec<_> = stream::iter(new).map(find).buffer_unordered(MAX_BATCH_REQUESTS).try_collect().await?;
            BlobInput::Found(found.into_iter().flatten().collect())
        };
        let (monitor, state) = (self.monitor.clone(), bucket.state.clone());
        let update = move || {
            monitor.step(known);
            let damaged = std::mem::take(&mut state.lock().damaged);
            for blob in damaged {
                if monitor.core.lock().is_stored(blob) {
                    let is_corrupt = state.lock().corrupt.contains_key(&blob.hash);
                    monitor.counters.lock().corrupt += u64::from(is_corrupt);
                    monitor.step(BlobInput::Damaged(blob));
                }
            }
            monitor.step(BlobInput::Tick)
        };
        Ok(spawn_blocking(update).await?)
    }

    /// Looks for the blobs in the bucket, and uploads those that only the former directory has.
    pub(in crate::services::blobs) async fn inspect_bucket(
        &self,
        bucket: &Bucket,
        blobs: Vec<BlobRef>,
    ) -> io::Result<BTreeMap<BlobRef, RepairOutcome>> {
        let inspect = |blob| async move {
            if !bucket.restore(blob).await? {
                match self.read_former(blob, true, Ok).await {
                    Ok(Some(file)) => bucket.upload_file(blob, file).await?,
                    Ok(None) => return Ok((blob, RepairOutcome::AbsentOn([self.ledger.shared.member].into()))),
                    Err(_) => return Ok((blob, RepairOutcome::AbsentOn(BTreeSet::new()))),
                }
                self.monitor.counters.lock().repaired += 1;
            }
            io::Result::Ok((blob, RepairOutcome::Stored))
        };
        stream::iter(blobs).map(inspect).buffer_unordered(MAX_BATCH_REQUESTS).try_collect().await
    }

    /// Reads chunks for a peer.
    pub(in crate::services::blobs) async fn read_bucket_chunks(
        &self,
        bucket: &Bucket,
        requests: Vec<(BlobRef, u64)>,
    ) -> Vec<BlobChunk> {
        let is_usable = self.check_bucket(bucket).await.is_ok();
        let read = |(blob, offset): (BlobRef, u64)| async move {
            let stored = if is_usable { bucket.read_chunk(blob, offset).await.ok() } else { None };
            if let Some(Some(chunk)) = stored {
                return BlobChunk::Data(chunk.into());
            }
            match self.read_former(blob, offset == 0, move |file| read_chunk_at(file, offset)).await {
                Ok(Some(chunk)) => BlobChunk::Data(chunk.into()),
                Ok(None) if stored.is_some() => BlobChunk::Absent,
                _ => BlobChunk::Unknown,
            }
        };
        stream::iter(requests).map(read).buffered(MAX_BATCH_REQUESTS).collect().await
    }

    /// Calls `read` on a blocking thread, if the default directory or the last configured one has the blob.
    pub(in crate::services::blobs) async fn read_former<T: Send + 'static>(
        &self,
        blob: BlobRef,
        should_verify: bool,
        read: impl FnOnce(File) -> io::Result<T> + Send + 'static,
    ) -> io::Result<Option<T>> {
        let cluster = self.ledger.raft.cluster_id().ok_or(io::ErrorKind::NotConnected)?;
        let (default, guard) = (self.store.directory.clone(), self.disk_guard.clone());
        let find = move || {
            let configured = guard.map(|guard| guard.armed_directory()).transpose()?.flatten();
            let roots = configured.into_iter().chain([default]);
            find_copy(roots.flat_map(|root| blob_search_path(&root, cluster)), blob, should_verify)?
                .map(read)
                .transpose()
        };
        spawn_blocking(find).await?
    }
}
