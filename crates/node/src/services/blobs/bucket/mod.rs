//! Blobs in an S3-compatible bucket, which takes the place of a node's directory.
//!
//! ```text
//! PREFIX/cluster.id        the cluster that owns the prefix; any other cluster refuses to use it
//! PREFIX/clusters.json     the running copies of that cluster; while there are several, none deletes
//! PREFIX/gc.json           the time of the last listing, and the quarantine timers
//! PREFIX/HASH              a blob
//! PREFIX/quarantine/HASH   an unreferenced blob that awaits deletion
//! ```
//!
//! A copy is *live* unless it is in quarantine. A cluster *claims* a prefix by writing its ID to `cluster.id`.
//!
//! Replication and repair treat the bucket as the node's disk, so nodes with buckets and with directories can form one
//! cluster. The object store is responsible for redundancy and scrubbing. Requests, signing and hashing run on
//! separate threads, never on the one that runs Raft.

mod backend;
mod gc;
mod presence;
#[cfg_attr(not(feature = "s3"), path = "unsupported.rs")]
mod s3;
mod writer;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, ready};
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use image_cloud_base::config::{BucketUrl, ConfigError};
use image_cloud_base::time::now;
use image_cloud_core::blob_lifecycle::{BlobCopy, CopyLocation, TIMER_INTERVAL};
use image_cloud_protocol::blobs::{BlobRef, CHUNK_BYTES, FileHash};
use image_cloud_protocol::id::ClusterId;
use image_cloud_protocol::time::MonotonicTime;
use image_cloud_protocol::user::UnixMillis;
use parking_lot::Mutex;
use tokio::runtime::{self, Handle, Runtime};

pub(super) use self::backend::BucketBackend;
use super::backend::scaled;
use super::layout::{OWNER_FILE, ignore_not_found};
use super::store::{BlobStoreError, QUARANTINE_DIR};
use super::verify::verify_stream;

/// Number of blobs that decide whether a prefix without an owner may be claimed: one page of a listing.
const MAX_CLAIM_SAMPLE: usize = 1000;

/// How long that sample is reused: the same hour as between the garbage collector's listings. Tests shorten it through
/// `scaled`.
const CLAIM_SAMPLE_TTL: Duration = TIMER_INTERVAL;

/// The `range` that reads all of an object.
const WHOLE_OBJECT: Option<Range<u64>> = None;

static RUNTIME: LazyLock<io::Result<Runtime>> =
    LazyLock::new(|| runtime::Builder::new_multi_thread().worker_threads(2).thread_name("bucket").enable_all().build());

type Chunks = BoxStream<'static, io::Result<Bytes>>;
type Response<T> = BoxFuture<'static, io::Result<T>>;

/// A connection to a bucket.
#[derive(Clone)]
pub(crate) struct Bucket {
    url: Arc<BucketUrl>,
    client: Arc<dyn ObjectClient>,
    runtime: Handle,
    state: Arc<Mutex<BucketState>>,
}

#[derive(Default)]
struct BucketState {
    /// The objects that did not match their hash. They count as absent until they are replaced.
    corrupt: BTreeMap<FileHash, ObjectInfo>,
    /// The blobs that reads found absent or corrupt. The periodic survey (`backend.rs`) takes them for repair.
    needs_repair: BTreeSet<BlobRef>,
    last_claim: Option<ClaimAttempt>,
    claim_sample: Option<ClaimSample>,
}

/// The cached result of [`Bucket::claim`].
#[derive(Clone)]
struct ClaimAttempt {
    finished_at: MonotonicTime,
    result: Result<(), String>,
}

/// The first blobs of a prefix without an owner. They decide whether this cluster may claim the prefix.
#[derive(Clone)]
struct ClaimSample {
    listed_at: MonotonicTime,
    copies: Vec<BlobCopy>,
}

/// Access to the objects below one prefix.
///
/// `NotFound` means that the key is absent. The exception is `head`, which also fails with `NotFound` if the whole
/// bucket is absent. Errors name neither the endpoint nor the credentials.
trait ObjectClient: Send + Sync {
    fn head(&self, key: &str) -> Response<ObjectInfo>;
    fn get(&self, key: &str, range: Option<Range<u64>>) -> Response<(ObjectInfo, Chunks)>;
    /// Replaces the object, unless `parts` fails. Without `is_multipart`, there is exactly one part.
    fn put(&self, key: &str, parts: Chunks, is_multipart: bool) -> Response<()>;
    /// Does nothing if the object exists. Not every store checks that atomically.
    fn create(&self, key: &str, content: Bytes) -> Response<()>;
    fn copy(&self, from: &str, to: &str) -> Response<()>;
    fn delete(&self, key: &str) -> Response<()>;
    fn list(&self) -> BoxStream<'static, io::Result<(String, ObjectInfo)>>;
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct ObjectInfo {
    bytes: u64,
    /// Rounded down to whole seconds, so that listings agree with HEAD and GET responses, which are less precise.
    modified: UnixMillis,
    etag: Option<String>,
}

impl Bucket {
    /// Reads the endpoint and the credentials from the environment. Sends no request.
    pub fn connect(url: &BucketUrl) -> Result<Bucket, ConfigError> {
        let config_error = |reason| ConfigError::Variable(format!("cannot use {url}: {reason}"));
        let runtime = RUNTIME.as_ref().map_err(|source| config_error(source.to_string()))?.handle().clone();
        let client = s3::connect(url, &runtime).map_err(config_error)?;
        Ok(Bucket { url: Arc::new(url.clone()), client, runtime, state: Arc::default() })
    }

    /// Converts an I/O error. `InvalidData` and `OtherFile` both mean that a blob does not match its size and hash. Any
    /// other error is reported with the bucket's URL.
    pub fn to_store_error(&self, source: io::Error) -> BlobStoreError {
        match source.kind() {
            ErrorKind::InvalidData => BlobStoreError::OtherFile,
            _ => BlobStoreError::Disk { path: self.url.to_string().into(), source },
        }
    }

    /// Waits for `work` in synchronous code, even if another runtime called that code.
    pub fn block_on<T: Send>(&self, work: impl Future<Output = T> + Send) -> T {
        // tokio forbids `block_on` on a runtime's own thread, so use a new thread.
        let result = std::thread::scope(|scope| scope.spawn(|| self.runtime.block_on(work)).join());
        result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    async fn read(&self, key: &str) -> io::Result<Option<Vec<u8>>> {
        let Some((_, chunks)) = ignore_not_found(self.client.get(key, WHOLE_OBJECT).await)? else { return Ok(None) };
        spawn(&self.runtime, read_to_end(chunks)).await.map(Some)
    }

    async fn write(&self, key: &str, content: Bytes) -> io::Result<()> {
        let parts = stream::iter([Ok(content)]).boxed();
        let is_multipart = false;
        self.client.put(key, parts, is_multipart).await
    }

    /// Fails unless `cluster` owns the prefix. A prefix without an owner is claimed if it is empty, or if it holds a
    /// blob that the cluster references.
    pub async fn claim(
        &self,
        cluster: ClusterId,
        list_referenced: impl FnOnce() -> BTreeSet<BlobRef> + Send + 'static,
    ) -> io::Result<()> {
        let mut owner = self.read(OWNER_FILE).await?;
        let is_unclaimed = owner.as_ref().is_none_or(|owner| owner.trim_ascii().is_empty());
        if is_unclaimed {
            let sample = self.sample_for_claim().await?;
            let check_sample = async move {
                let referenced = list_referenced();
                Ok(sample.is_empty() || sample.iter().any(|copy| referenced.contains(&copy.blob)))
            };
            let may_claim = spawn(&self.runtime, check_sample).await?;
            if !may_claim {
                return Err(io::Error::other(format!(
                    "the prefix has unknown images and no {OWNER_FILE}; hint: choose another prefix or, if the images \
                     belong to this cluster, write {cluster} to {OWNER_FILE}"
                )));
            }
            let content = Bytes::from(format!("{cluster}\n"));
            let has_empty_owner_file = owner.is_some();
            if has_empty_owner_file {
                self.write(OWNER_FILE, content).await?;
            } else {
                self.client.create(OWNER_FILE, content).await?;
            }
            // Read the owner back, because another cluster may have claimed the prefix first.
            owner = self.read(OWNER_FILE).await?;
            self.state.lock().claim_sample = None;
        }

        let Some(owner) = owner else {
            let message = format!("{OWNER_FILE} is absent after it was written; hint: retry, or check the store's log");
            return Err(io::Error::other(message));
        };
        if owner.trim_ascii() != cluster.to_string().as_bytes() {
            return Err(io::Error::other("the prefix belongs to another cluster; hint: choose another prefix"));
        }
        Ok(())
    }

    /// Returns the first blobs. They are cached, because a node keeps trying to claim a prefix that it cannot use.
    async fn sample_for_claim(&self) -> io::Result<Vec<BlobCopy>> {
        let cached = self.state.lock().claim_sample.clone();
        if let Some(sample) = cached
            && now().since(sample.listed_at) < scaled(CLAIM_SAMPLE_TTL)
        {
            return Ok(sample.copies);
        }
        let copies: Vec<BlobCopy> = spawn(&self.runtime, self.copies().take(MAX_CLAIM_SAMPLE).try_collect()).await?;
        self.state.lock().claim_sample = Some(ClaimSample { listed_at: now(), copies: copies.clone() });
        Ok(copies)
    }

    /// Lists the live and quarantined copies of blobs, and skips all other objects.
    fn copies(&self) -> BoxStream<'static, io::Result<BlobCopy>> {
        let copies = self.client.list().try_filter_map(|(key, info)| ready(Ok(parse_copy(&key, &info))));
        copies.map_err(|error| io::Error::other(format!("cannot list the objects: {error}"))).boxed()
    }

    /// Returns all copies or an error, never a part of them.
    pub async fn list(&self) -> io::Result<Vec<BlobCopy>> {
        spawn(&self.runtime, self.copies().try_collect()).await
    }

    async fn head(&self, key: &str) -> io::Result<Option<ObjectInfo>> {
        ignore_not_found(self.client.head(key).await)
    }

    /// Copies an object of this size. S3 can report a failed copy in the body of a successful response, so the result
    /// is checked.
    async fn copy(&self, from: &str, to: &str, bytes: u64) -> io::Result<()> {
        self.client.copy(from, to).await?;
        let is_copied = self.head(to).await?.is_some_and(|copy| copy.bytes == bytes);
        if !is_copied {
            return Err(io::Error::other(format!("cannot copy {from} to {to}; hint: check the store's log")));
        }
        Ok(())
    }

    fn record_corruption(&self, blob: BlobRef, info: &ObjectInfo) {
        log::warn!("blob {}/{} is corrupt", self.url, blob.hash);
        let mut state = self.state.lock();
        state.corrupt.insert(blob.hash, info.clone());
        state.needs_repair.insert(blob);
    }

    /// Whether the object has the blob's size, and is not known to be corrupt. Replacing a corrupt object changes its
    /// `info`, so the record of the corruption no longer matches it.
    fn is_usable(&self, blob: BlobRef, info: &ObjectInfo) -> bool {
        info.bytes == blob.bytes && self.state.lock().corrupt.get(&blob.hash) != Some(info)
    }

    /// Copies the blob back from quarantine if it has no live object. Returns whether the bucket now has a usable copy.
    pub async fn restore(&self, blob: BlobRef) -> io::Result<bool> {
        let live = blob.hash.to_string();
        let quarantined = quarantine_key(blob.hash);
        if let Some(info) = self.head(&live).await? {
            return Ok(self.is_usable(blob, &info));
        }
        // The quarantined copy remains, because only the leader deletes.
        if self.head(&quarantined).await?.is_some_and(|info| info.bytes == blob.bytes) {
            self.copy(&quarantined, &live, blob.bytes).await?;
            log::info!("restored blob {}/{live}", self.url);
            return Ok(true);
        }
        // A missing bucket also responds with 404, so the blob counts as absent only if the owner file still exists.
        if self.read(OWNER_FILE).await?.is_none() {
            return Err(io::Error::other(format!("{OWNER_FILE} has disappeared; hint: check the bucket")));
        }
        Ok(false)
    }

    /// Starts a download from `offset`. Returns `None` if the blob is absent or known to be corrupt.
    async fn open(&self, blob: BlobRef, offset: u64) -> io::Result<Option<Chunks>> {
        let is_part = (1..blob.bytes).contains(&offset);
        let chunks = if is_part { self.open_part(blob, offset).await? } else { self.open_whole(blob, offset).await? };
        if chunks.is_none() {
            self.state.lock().needs_repair.insert(blob);
        }
        Ok(chunks)
    }

    /// A part, such as a thumbnail, cannot be checked against the hash. Its reader detects corruption.
    async fn open_part(&self, blob: BlobRef, offset: u64) -> io::Result<Option<Chunks>> {
        let is_usable = self.restore(blob).await?;
        if !is_usable {
            return Ok(None);
        }
        let (_, chunks) = self.client.get(&blob.hash.to_string(), Some(offset..blob.bytes)).await?;
        Ok(Some(chunks))
    }

    /// Reads every byte, and yields those from `offset`. The stream completes only if the blob is intact.
    async fn open_whole(&self, blob: BlobRef, offset: u64) -> io::Result<Option<Chunks>> {
        let key = blob.hash.to_string();
        let mut object = ignore_not_found(self.client.get(&key, WHOLE_OBJECT).await)?;
        if object.is_none() {
            let is_restored = self.restore(blob).await?;
            if is_restored {
                object = Some(self.client.get(&key, WHOLE_OBJECT).await?);
            }
        }
        let Some((info, chunks)) = object.filter(|(info, _)| self.is_usable(blob, info)) else { return Ok(None) };
        let bucket = self.clone();
        let record_corruption = move |error: &io::Error| {
            if error.kind() == ErrorKind::InvalidData {
                bucket.record_corruption(blob, &info);
            }
        };
        Ok(Some(verify_stream(chunks, blob, offset).inspect_err(record_corruption).boxed()))
    }

    /// Reads the whole blob, and returns whether it is intact.
    pub async fn verify(&self, blob: BlobRef) -> io::Result<bool> {
        // A stream that starts at the end of the blob hashes every byte, but yields none.
        let Some(chunks) = self.open(blob, blob.bytes).await? else { return Ok(false) };
        match spawn(&self.runtime, read_to_end(chunks)).await {
            Ok(_) => Ok(true),
            Err(error) if error.kind() == ErrorKind::InvalidData => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Reads a chunk for a peer. A transfer starts at offset 0, so the whole blob is verified at that point.
    async fn read_chunk(&self, blob: BlobRef, offset: u64) -> io::Result<Option<Vec<u8>>> {
        let exists = if offset == 0 { self.verify(blob).await? } else { self.restore(blob).await? };
        if !exists {
            return Ok(None);
        }
        let end = offset.saturating_add(CHUNK_BYTES).min(blob.bytes);
        let range = offset..end;
        if range.is_empty() {
            return Ok(Some(Vec::new()));
        }
        let (_, chunks) = self.client.get(&blob.hash.to_string(), Some(range)).await?;
        read_to_end(chunks).await.map(Some)
    }
}

/// Returns the copy that a listed object holds, or `None` if its key is not that of a blob.
fn parse_copy(key: &str, info: &ObjectInfo) -> Option<BlobCopy> {
    let name = key.rsplit('/').next()?;
    let hash: FileHash = name.parse().ok()?;
    let location = if key == hash.to_string() {
        CopyLocation::Live
    } else if key == quarantine_key(hash) {
        CopyLocation::Quarantined
    } else {
        return None;
    };
    Some(BlobCopy { blob: BlobRef { hash, bytes: info.bytes }, modified: info.modified, location })
}

fn quarantine_key(hash: FileHash) -> String {
    format!("{QUARANTINE_DIR}/{hash}")
}

/// Starts `work` on `runtime`. It continues if the result is dropped.
fn spawn<T: Send + 'static>(
    runtime: &Handle,
    work: impl Future<Output = io::Result<T>> + Send + 'static,
) -> Response<T> {
    let task = runtime.spawn(work);
    Box::pin(async move { task.await.map_err(|_| io::Error::other("the request failed unexpectedly"))? })
}

async fn read_to_end(chunks: Chunks) -> io::Result<Vec<u8>> {
    chunks.map_ok(Vec::from).try_concat().await
}
