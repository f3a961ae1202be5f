//! Blob storage: the cluster stores shared images, so that recipients can fetch them while the owner is offline.
//!
//! The ledger references the blobs of all open offers and share links. Once a minute, each node fetches any missing
//! referenced blobs from its peers, and collects garbage (`gc.rs`) in the directory that its cluster owns
//! (`directory.rs`).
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
mod directory;
mod gc;
mod store;
mod uploads;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::{self, FuturesUnordered};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

pub use self::store::{BlobStore, BlobWriter};

use image_cloud_base::fs::create_private_directory;
use image_cloud_base::id::{MemberId, UserId};
use image_cloud_base::protocol::blobs::{BlobRef, BlobRequest, BlobResponse, CHUNK_BYTES};
use image_cloud_base::protocol::cluster_version::ClusterVersion;
use image_cloud_base::protocol::membership::majority;
use image_cloud_base::protocol::peer_frame::max_transfer_time;
use image_cloud_base::protocol::problem_details::{ProblemCode, ProblemDetails};
use image_cloud_base::time::now;

pub(crate) use self::backup::{blob_search_path, claim_blob_directory};
use self::directory::BlobDirectory;
use self::gc::BlobGarbageCollector;
pub(crate) use self::store::BlobStoreError;
use super::ledger::LedgerService;
use crate::state::ClusterKeyFileCache;
use crate::transport::{PeerPool, RpcError};

/// Interval between resyncs with the ledger, and the shorter delay after startup, from which failed attempts back off.
const RESYNC_INTERVAL: Duration = Duration::from_secs(60);
const INITIAL_RESYNC_DELAY: Duration = Duration::from_secs(2);

/// Timeout for fetching one chunk from a peer.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(30);

/// Number of chunk requests that are pipelined to hide the round-trip time.
const MAX_INFLIGHT_CHUNKS: usize = 4;

/// Base timeout for replicating a new blob. Transfer time for its size is added.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum number of concurrent uploads and downloads.
const MAX_TRANSFERS: usize = 64;
/// Maximum number of concurrent downloads per share link. Further requests wait.
const MAX_TRANSFERS_PER_LINK: usize = 4;

/// Timeout for acquiring a transfer permit.
const PERMIT_TIMEOUT: Duration = Duration::from_secs(20);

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
        }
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
        if self.touch(file).await {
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
        let detail = "the file for this offer was not found on any node; hint: share the image again";
        Err(ProblemDetails::new(ProblemCode::NotFound, detail))
    }

    /// Opens the blob of an offer that `user` sent or received.
    ///
    /// # Errors
    /// Fails if the offer does not exist or no node has its blob.
    pub async fn open(&self, user: UserId, offer: u64) -> Result<(File, BlobRef, BlobTransferPermit), ProblemDetails> {
        let not_found = |detail: String| ProblemDetails::new(ProblemCode::NotFound, detail);
        // An offer's blob never changes, but a share link's list does, and a stale list may include images that have
        // since been removed.
        if self.ledger.raft.read(|ledger| ledger.inbox().offer_blobs().offer(offer).is_none()).1 {
            self.ledger.read_barrier().await?;
        }
        let file = self.ledger.raft.read(|ledger| ledger.find_blob(user, offer)).1;
        let file = file.ok_or_else(|| not_found(format!("no image is stored for offer {offer}")))?;
        let permit = BlobTransferPermit { _global: Self::acquire(&self.transfer_permits).await?, _per_link: None };
        self.open_file(permit, file).await
    }

    /// Opens a blob of a share link.
    ///
    /// # Errors
    /// Fails if no node has the blob.
    pub async fn open_for_link(
        &self,
        link: UserId,
        file: BlobRef,
    ) -> Result<(File, BlobRef, BlobTransferPermit), ProblemDetails> {
        // Acquire the per-link permit first, so that waiting requests hold no permits that other links need.
        let link_permit = Self::acquire(&self.link_semaphore(link)).await?;
        let permit = BlobTransferPermit {
            _global: Self::acquire(&self.link_download_permits).await?,
            _per_link: Some(link_permit),
        };
        self.open_file(permit, file).await
    }

    fn link_semaphore(&self, link: UserId) -> Arc<Semaphore> {
        let mut semaphores = self.per_link_permits.lock();
        if let Some(semaphore) = semaphores.get(&link).and_then(Weak::upgrade) {
            return semaphore;
        }
        semaphores.retain(|_, semaphore| semaphore.strong_count() > 0);
        let semaphore = Arc::new(Semaphore::new(MAX_TRANSFERS_PER_LINK));
        semaphores.insert(link, Arc::downgrade(&semaphore));
        semaphore
    }

    /// Opens a referenced blob, fetching it from a peer if it is missing locally.
    async fn open_file(
        &self,
        permit: BlobTransferPermit,
        file: BlobRef,
    ) -> Result<(File, BlobRef, BlobTransferPermit), ProblemDetails> {
        let open = async || self.with_blob(file, move |store| store.open(file)).await;
        let mut opened = open().await;
        if opened.is_none() {
            self.fetch_from_any(file).await?;
            opened = open().await;
        }
        let not_found = || ProblemDetails::new(ProblemCode::NotFound, "this image is no longer available on any node");
        Ok((opened.ok_or_else(not_found)?, file, permit))
    }

    /// Fetches a blob from the first peer that has it. Returns `Ok` even if none does.
    async fn fetch_from_any(&self, file: BlobRef) -> Result<(), ProblemDetails> {
        for peer in self.other_voters() {
            match self.fetch(peer, file).await {
                Ok(()) => return Ok(()),
                Err(PeerBlobFetchError::Store(error)) => return Err(store_problem(error)),
                Err(PeerBlobFetchError::Missing) => {}
            }
        }
        Ok(())
    }

    /// Handles a blob request from a peer.
    pub async fn handle_request(&self, caller: MemberId, request: BlobRequest) -> BlobResponse {
        match request {
            BlobRequest::Take(file) if file.bytes > self.most_bytes => BlobResponse::Full,
            BlobRequest::Take(file) if self.touch(file).await => BlobResponse::Taken,
            BlobRequest::Take(file) => match self.fetch(caller, file).await {
                Ok(()) => BlobResponse::Taken,
                Err(PeerBlobFetchError::Store(BlobStoreError::Full { .. })) => BlobResponse::Full,
                Err(_) => BlobResponse::Missing,
            },
            // A non-member must never receive a rotated key, even if its certificate is valid.
            BlobRequest::Keys { .. } if !self.is_member(caller) => BlobResponse::Missing,
            BlobRequest::Keys { current } => {
                let keys = self.keys.clone();
                let newer = spawn_blocking(move || keys.newer_than(current)).await.ok().flatten();
                newer.map_or(BlobResponse::Missing, |(current, old)| BlobResponse::Keys { current, old })
            }
            BlobRequest::Piece { file, from } => {
                let chunk = self.with_blob(file, move |store| store.read_chunk(file, from)).await;
                chunk.map_or(BlobResponse::Missing, |chunk| BlobResponse::Piece(chunk.into()))
            }
        }
    }

    /// Whether this node has the blob. If so, restarts its grace period.
    async fn touch(&self, file: BlobRef) -> bool {
        self.with_blob(file, move |store| Some(store.renew(file))).await.unwrap_or(false)
    }

    /// Calls `access` if this node has the blob, restoring it from quarantine if necessary. Disk I/O stays off the
    /// caller's thread, which also runs Raft.
    async fn with_blob<T: Send + 'static>(
        &self,
        file: BlobRef,
        access: impl FnOnce(&BlobStore) -> Option<T> + Send + 'static,
    ) -> Option<T> {
        let directory = self.directory().await.ok()?;
        spawn_blocking(move || directory.restore(file).then(|| access(&directory.store))?).await.ok()?
    }

    /// This cluster's directory. It is resolved on every use, because a disk can be mounted or emptied while the node
    /// runs.
    async fn directory(&self) -> Result<BlobDirectory, BlobStoreError> {
        let cluster = self.ledger.raft.cluster_id();
        let cluster =
            cluster.ok_or_else(|| self.store.disk_error(io::Error::other("the node has not joined a cluster")))?;
        let resolve = async || {
            let (root, (_, ledger)) = (self.store.clone(), self.ledger.raft.ledger());
            self.run_blocking(move || BlobDirectory::resolve(&root, cluster, || ledger.referenced_blobs())).await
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

    /// Downloads a blob from a peer.
    async fn fetch(&self, source: MemberId, file: BlobRef) -> Result<(), PeerBlobFetchError> {
        let mut writer = self.directory().await?.store.start_write(file).await?;
        let request_chunk = async |offset| {
            self.links.blob_request(source, BlobRequest::Piece { file, from: offset }, CHUNK_TIMEOUT).await
        };
        let mut chunks = stream::iter((0..file.bytes).step_by(CHUNK_BYTES as usize))
            .map(request_chunk)
            .buffered(MAX_INFLIGHT_CHUNKS);
        while let Some(chunk) = chunks.next().await {
            match chunk? {
                BlobResponse::Piece(chunk) => writer.write_chunk(&chunk).await?,
                _ => return Err(PeerBlobFetchError::Missing),
            }
        }
        Ok(writer.finish().await?)
    }

    fn is_member(&self, node: MemberId) -> bool {
        self.ledger.raft.memberships().borrow().places.contains_key(&node)
    }

    pub(super) fn other_voters(&self) -> Vec<MemberId> {
        let local_member = self.ledger.shared.member;
        self.ledger.raft.memberships().borrow().voters.iter().copied().filter(|voter| *voter != local_member).collect()
    }

    /// Periodically resyncs the blob directory with the ledger while the node runs.
    pub async fn run_resync_loop(&self) {
        let node = self.ledger.shared.node();
        let (mut delay, mut previous, mut has_warned) = (INITIAL_RESYNC_DELAY, now(), false);
        let collector = Arc::new(Mutex::new(BlobGarbageCollector::new(node)));
        loop {
            sleep(delay).await;
            let start = now();
            // A longer gap means that the process was suspended, which is not running time.
            let elapsed = start.since(std::mem::replace(&mut previous, start)).min(2 * RESYNC_INTERVAL);
            delay = match self.resync(collector.clone(), elapsed).await {
                Ok(Some(BlobDirectory { store, root, .. })) if store.directory != root && !has_warned => {
                    has_warned = true;
                    let (root, subdirectory) = (root.display(), store.directory.display());
                    log::warn!("node {node}: {root} belongs to another cluster; storing blobs in {subdirectory}");
                    RESYNC_INTERVAL
                }
                Ok(_) => RESYNC_INTERVAL,
                Err(problem) => {
                    verbose!("node {node}: blob resync postponed: {problem}");
                    (2 * delay).min(RESYNC_INTERVAL)
                }
            }
        }
    }

    /// Collects garbage, and restores or fetches missing blobs. Returns the directory, unless the cluster has never
    /// stored a blob.
    async fn resync(
        &self,
        collector: Arc<Mutex<BlobGarbageCollector>>,
        elapsed: Duration,
    ) -> Result<Option<BlobDirectory>, ProblemDetails> {
        // A partitioned node may have stale references, so it must not delete any blobs.
        self.ledger.read_barrier().await?;
        let (root, (_, ledger)) = (self.store.directory.clone(), self.ledger.raft.ledger());
        let withdrawals = ledger.withdrawals().clone();
        let inspect = move || Ok((ledger.referenced_blobs(), root.exists()));
        let (referenced, root_exists) = self.run_blocking(inspect).await.map_err(store_problem)?;
        if referenced.is_empty() && !root_exists {
            return Ok(None);
        }
        let directory = self.directory().await.map_err(store_problem)?;
        let collect = move || {
            collector.lock().run(&directory, &referenced, &withdrawals, elapsed)?;
            let missing: Vec<BlobRef> = referenced.into_iter().filter(|file| !directory.restore(*file)).collect();
            Ok((directory, missing))
        };
        let (directory, missing) = self.run_blocking(collect).await.map_err(store_problem)?;
        for file in missing {
            self.fetch_from_any(file).await?;
        }
        Ok(Some(directory))
    }
}

/// Failure to fetch a blob from a peer.
enum PeerBlobFetchError {
    Store(BlobStoreError),
    Missing,
}

impl From<BlobStoreError> for PeerBlobFetchError {
    fn from(error: BlobStoreError) -> Self {
        PeerBlobFetchError::Store(error)
    }
}

impl From<RpcError> for PeerBlobFetchError {
    fn from(_: RpcError) -> Self {
        PeerBlobFetchError::Missing
    }
}

/// Converts a store error to an API problem.
pub fn store_problem(error: BlobStoreError) -> ProblemDetails {
    let code = match &error {
        BlobStoreError::Full { .. } => ProblemCode::StorageFull,
        BlobStoreError::OtherFile => ProblemCode::BadRequest,
        BlobStoreError::Disk { source, .. } if source.kind() == std::io::ErrorKind::StorageFull => {
            ProblemCode::StorageFull
        }
        BlobStoreError::Disk { .. } => ProblemCode::Internal,
    };
    ProblemDetails::new(code, error.to_string())
}
