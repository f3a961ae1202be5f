//! Blob storage: the cluster stores shared images, so that recipients can fetch them while the owner is offline.
//!
//! The ledger references the blobs of all open offers and share links, and every member stores all of them. The core
//! ([`blob_lifecycle`](image_cloud_core::blob_lifecycle)) decides what to repair, scrub and delete; `maintenance.rs`
//! runs it. Only `store.rs`, `directory.rs`, `gc.rs` and `disk_guard.rs` know the layout on disk. A node
//! can use a `bucket/` instead of a directory.
//!
//! ```text
//! client (alice)             node 1                         node 2
//!   │ PUT blob ───────────────▶│ fsync                        │
//!   │                          │ replicate ──────────────────▶│
//!   │                          │◀───────────── fetch chunks ──│
//!   │                          │◀────────────────────── ack ──│ fsync
//!   │◀── stored on a quorum ───│                              │
//!   │ offer to bob ───────────▶│ a log entry references the blob
//! ```
//!
//! Blobs have a second layer of encryption (`identity/blob_key.rs`), so neither a node nor a stolen disk reveals the
//! image.

mod backup;
mod bucket;
mod directory;
mod disk_guard;
mod download;
mod gc;
mod lost;
mod maintenance;
mod monitor;
mod peers;
mod repair;
mod scrub;
mod store;
mod survey;
mod uploads;
mod verify;
mod warnings;
mod writer;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::stream::FuturesUnordered;
use futures::{StreamExt, TryFutureExt};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

pub use self::store::BlobStore;
pub use self::writer::BlobWriter;

use image_cloud_base::fs::create_private_directory;
use image_cloud_base::id::{MemberId, UserId};
use image_cloud_base::protocol::blobs::{BlobRef, BlobRequest, BlobResponse};
use image_cloud_base::protocol::cluster_version::ClusterVersion;
use image_cloud_base::protocol::membership::majority;
use image_cloud_base::protocol::peer_frame::max_transfer_time;
use image_cloud_base::protocol::problem_details::{ProblemCode, ProblemDetails};
use image_cloud_base::task::spawn_blocking;

pub(crate) use self::backup::{BlobDirectoryContents, blob_search_path, claim_blob_directory};
pub(crate) use self::bucket::Bucket;
use self::directory::BlobDirectory;
pub(crate) use self::disk_guard::BlobDiskGuard;
pub(crate) use self::download::BlobDownload;
use self::monitor::BlobMonitor;
pub(crate) use self::monitor::{BlobCounters, BlobReport};
use self::peers::CHUNK_TIMEOUT;
pub(crate) use self::store::BlobStoreError;
use super::ledger::LedgerService;
use crate::state::ClusterKeyFileCache;
use crate::transport::PeerPool;

/// Maximum number of chunk requests in flight for all repairs. At the minimum supported bandwidth, they complete within
/// [`CHUNK_TIMEOUT`].
const MAX_REPAIR_CHUNKS: usize = 24;

/// Base timeout for replicating a new blob. Transfer time for its size is added.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum number of concurrent uploads and downloads.
const MAX_TRANSFERS: usize = 64;

/// Timeout for acquiring a transfer permit.
const PERMIT_TIMEOUT: Duration = Duration::from_secs(20);

/// Minimum delay before a lost blob is requested again from a bucket, whose operator may charge for each request.
const BUCKET_LOST_RETRY_DELAY: Duration = Duration::from_secs(60);

/// Where a node stores new blobs.
enum BlobBackend {
    Directory(BlobDirectory),
    Bucket(Bucket),
}

impl BlobBackend {
    async fn start_write(&self, blob: BlobRef) -> Result<BlobWriter, BlobStoreError> {
        match self {
            BlobBackend::Directory(directory) => directory.store.start_write(blob).await,
            BlobBackend::Bucket(bucket) => Ok(BlobWriter::for_bucket(bucket.start_write(blob))),
        }
    }
}

/// Stores, replicates and serves this node's blobs.
pub struct BlobService {
    pub store: BlobStore,
    pub links: PeerPool,
    pub ledger: LedgerService,
    /// The cluster keys, which are also synchronized between nodes.
    pub keys: Arc<ClusterKeyFileCache>,
    /// Maximum size of one blob.
    pub most_bytes: u64,
    /// Storage quota per user.
    pub most_user_bytes: u64,
    transfer_permits: Arc<Semaphore>,
    /// Separate pool, so link downloads cannot starve registered users.
    link_download_permits: Arc<Semaphore>,
    /// One semaphore per share link with downloads in progress.
    per_link_permits: Mutex<BTreeMap<UserId, Weak<Semaphore>>>,
    monitor: Arc<BlobMonitor>,
    disk_guard: Option<BlobDiskGuard>,
    /// If set, `store` is only read.
    bucket: Option<Bucket>,
    repair_window: Arc<Semaphore>,
    /// New uploads that are being replicated to this node.
    arriving: Mutex<BTreeSet<BlobRef>>,
}

/// A permit for one upload or download, released on drop.
pub struct BlobTransferPermit {
    _global: OwnedSemaphorePermit,
    _per_link: Option<OwnedSemaphorePermit>,
}

impl BlobService {
    pub fn new(
        store: BlobStore,
        peers: PeerPool,
        ledger: LedgerService,
        keys: Arc<ClusterKeyFileCache>,
        max_blob_bytes: u64,
        max_user_bytes: u64,
    ) -> BlobService {
        let [transfer_permits, link_download_permits] = [(), ()].map(|()| Arc::new(Semaphore::new(MAX_TRANSFERS)));
        let per_link_permits = Mutex::default();
        BlobService {
            store,
            links: peers,
            ledger,
            keys,
            most_bytes: max_blob_bytes,
            most_user_bytes: max_user_bytes,
            transfer_permits,
            link_download_permits,
            per_link_permits,
            monitor: Arc::new(BlobMonitor::new()),
            disk_guard: None,
            bucket: None,
            repair_window: Arc::new(Semaphore::new(MAX_REPAIR_CHUNKS)),
            arriving: Mutex::default(),
        }
    }

    /// Makes the service refuse a blob directory whose disk is not mounted.
    pub(crate) fn with_disk_guard(self, guard: BlobDiskGuard) -> BlobService {
        BlobService { disk_guard: Some(guard), ..self }
    }

    /// Makes the service store blobs in `bucket`, if there is one.
    pub(crate) fn with_bucket(self, bucket: Option<Bucket>) -> BlobService {
        if bucket.is_some() {
            self.monitor.core.lock().set_lost_retry_delay(bucket::scaled(BUCKET_LOST_RETRY_DELAY));
        }
        BlobService { bucket, ..self }
    }

    /// Whether blob storage is enabled.
    pub fn is_enabled(&self) -> bool {
        self.ledger.raft.cluster_version() >= ClusterVersion::BLOB_STORAGE && self.most_user_bytes > 0
    }

    /// Fails if blob storage is disabled. Must be called before sending or proposing any blob message, because older
    /// nodes cannot decode them.
    fn check_enabled(&self) -> Result<(), ProblemDetails> {
        if self.is_enabled() {
            return Ok(());
        }
        let detail = "image storage is disabled on this cluster; hint: run `client upgrade finish`, \
             or set limits.kept_user_mib";
        Err(ProblemDetails::new(ProblemCode::Conflict, detail))
    }

    async fn acquire(semaphore: &Arc<Semaphore>) -> Result<OwnedSemaphorePermit, ProblemDetails> {
        match timeout(PERMIT_TIMEOUT, semaphore.clone().acquire_owned()).await {
            Ok(Ok(permit)) => Ok(permit),
            _ => {
                let detail = "too many concurrent image transfers on this node; hint: retry later or use another node";
                Err(ProblemDetails::new(ProblemCode::Overloaded, detail).retry_after(1000))
            }
        }
    }

    /// Replicates a local blob to the other voters. Returns once a quorum has it on disk.
    ///
    /// # Errors
    /// Fails if no quorum stores the blob.
    pub async fn replicate(&self, file: BlobRef) -> Result<(), ProblemDetails> {
        let voters = self.other_voters();
        let quorum = majority(voters.len() + 1);
        let rpc_timeout = REPLICATION_TIMEOUT + max_transfer_time(file.bytes as usize);
        let replicate_to =
            async |member| (member, self.links.blob_request(member, BlobRequest::Take(file), rpc_timeout).await);
        let mut pending: FuturesUnordered<_> = voters.into_iter().map(replicate_to).collect();
        let (mut acks, mut full_nodes) = (1, BTreeSet::new());
        while acks < quorum {
            match pending.next().await {
                Some((_, Ok(BlobResponse::Taken))) => acks += 1,
                Some((member, Ok(BlobResponse::Full))) => _ = full_nodes.insert(member.node),
                Some(_) => {}
                None if full_nodes.is_empty() => {
                    let detail = "cannot store the image on a majority of the nodes; hint: run `client status` to see which \
                         nodes are reachable";
                    return Err(ProblemDetails::new(ProblemCode::NoQuorum, detail));
                }
                None => {
                    let full_nodes: Vec<String> = full_nodes.iter().map(ToString::to_string).collect();
                    let detail = format!(
                        "not enough disk space on node {}; hint: free up disk space there",
                        full_nodes.join(" and ")
                    );
                    return Err(ProblemDetails::new(ProblemCode::StorageFull, detail));
                }
            }
        }
        Ok(())
    }

    /// Verifies that some node has the blob before an offer references it, so that the ledger cannot be filled with
    /// dangling references.
    ///
    /// # Errors
    /// Fails if no reachable node has the blob.
    pub async fn check_exists(&self, file: BlobRef) -> Result<(), ProblemDetails> {
        self.check_enabled()?;
        let local = self.touch(file).await;
        if matches!(local, Ok(true)) {
            return Ok(());
        }
        let probe = BlobRequest::Piece { file, from: file.bytes };
        let send_probe = async |member| self.links.blob_request(member, probe.clone(), CHUNK_TIMEOUT).await;
        let mut pending: FuturesUnordered<_> = self.other_voters().into_iter().map(send_probe).collect();
        while let Some(response) = pending.next().await {
            if matches!(response, Ok(BlobResponse::Piece(_))) {
                return Ok(());
            }
        }
        local.map_err(store_problem)?;
        let detail = "the file for this offer was not found on any node; hint: share the image again";
        Err(ProblemDetails::new(ProblemCode::NotFound, detail))
    }

    /// Whether this node has the blob. If so, restarts its grace period in a directory. Only a bucket can fail.
    async fn touch(&self, file: BlobRef) -> Result<bool, BlobStoreError> {
        if let Some(bucket) = &self.bucket {
            let restore = self.check_bucket(bucket).and_then(|()| bucket.restore(file));
            return restore.await.map_err(|error| bucket.error(error));
        }
        let touch = self.with_directory(move |_, directory| {
            directory.restore(file).unwrap_or(false) && directory.store.renew(file)
        });
        Ok(touch.await.unwrap_or(false))
    }

    /// Returns the bucket or the directory, after checking that this cluster can use it.
    async fn backend(&self) -> Result<BlobBackend, BlobStoreError> {
        let Some(bucket) = &self.bucket else { return self.directory().await.map(BlobBackend::Directory) };
        self.check_bucket_now(bucket).await.map_err(|error| bucket.error(error))?;
        Ok(BlobBackend::Bucket(bucket.clone()))
    }

    /// Calls `access` on a blocking thread. Disk I/O stays off the caller's thread, which also runs Raft.
    async fn with_directory<T: Send + 'static>(
        &self,
        access: impl FnOnce(&BlobMonitor, &BlobDirectory) -> T + Send + 'static,
    ) -> Result<T, BlobStoreError> {
        let (monitor, directory) = (self.monitor.clone(), self.directory().await?);
        self.run_blocking(move || Ok(access(&monitor, &directory))).await
    }

    /// This cluster's directory. It is resolved on every use, because a disk can be mounted or emptied while the node
    /// runs.
    async fn directory(&self) -> Result<BlobDirectory, BlobStoreError> {
        if self.bucket.is_some() {
            return Err(self.store.disk_error(io::Error::other("the node stores images in a bucket")));
        }
        let cluster = self.ledger.raft.cluster_id();
        let cluster =
            cluster.ok_or_else(|| self.store.disk_error(io::Error::other("the node has not joined a cluster")))?;
        let resolve = async || {
            let (root, guard, (_, ledger)) = (self.store.clone(), self.disk_guard.clone(), self.ledger.raft.ledger());
            let resolve = move || match guard.map_or(Ok(()), |guard| guard.check(&root)) {
                Ok(()) => BlobDirectory::resolve(&root, cluster, || ledger.referenced_blobs()).map(Ok),
                Err(error) => Ok(Err(error)),
            };
            self.run_blocking(resolve).await?
        };
        let mut directory = resolve().await?;
        // Giving up the directory is permanent, so it must not be decided from a stale ledger.
        if !directory.is_owned && self.ledger.read_barrier().await.is_ok() {
            directory = resolve().await?;
            if !directory.is_owned {
                // The subdirectory also records the decision: otherwise the cluster's own uploads would later make it
                // adopt the root.
                let subdirectory = BlobDirectory::subdirectory(&self.store, cluster);
                let create = move || create_private_directory(&subdirectory.store.directory).map(|_| subdirectory);
                directory = self.run_blocking(create).await.unwrap_or(directory);
            }
        }
        // While the cluster can still be downgraded, new blobs must go where the older release looks for them.
        if directory.store.directory != directory.root
            && self.ledger.raft.cluster_version() < ClusterVersion::BLOB_SUBDIRECTORIES
        {
            return Ok(BlobDirectory::unowned(&self.store));
        }
        Ok(directory)
    }

    async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> Result<T, BlobStoreError> {
        let result = spawn_blocking(work).await.unwrap_or_else(|error| Err(io::Error::other(error)));
        result.map_err(|error| self.store.disk_error(error))
    }

    /// All members, including this node and the learners.
    fn members(&self) -> BTreeSet<MemberId> {
        self.ledger.raft.memberships().borrow().places.keys().copied().collect()
    }

    pub(super) fn other_voters(&self) -> Vec<MemberId> {
        let local_member = self.ledger.shared.member;
        self.ledger.raft.memberships().borrow().voters.iter().copied().filter(|voter| *voter != local_member).collect()
    }
}

/// Converts a store error to an API problem.
pub fn store_problem(error: BlobStoreError) -> ProblemDetails {
    let code = match &error {
        BlobStoreError::Full { .. } | BlobStoreError::Unmounted { .. } => ProblemCode::StorageFull,
        BlobStoreError::OtherFile => ProblemCode::BadRequest,
        BlobStoreError::Disk { source, .. } if source.kind() == std::io::ErrorKind::StorageFull => {
            ProblemCode::StorageFull
        }
        BlobStoreError::Disk { .. } => ProblemCode::Internal,
    };
    ProblemDetails::new(code, error.to_string())
}
