//! Blob storage: the cluster stores shared images, so that recipients can fetch them while the owner is offline.
//!
//! A blob is an immutable file that is named by its hash. The ledger (the replicated state) references the blobs of all
//! open offers and share links, and every member stores all of them.
//!
//! The core ([`blob_lifecycle`](image_cloud_core::blob_lifecycle)) is the state machine that decides what to repair,
//! scrub and delete; `maintenance.rs` and `gc.rs` run it. They reach the node's `directory/` or `bucket/` only through
//! `backend.rs`.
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

mod backend;
mod bucket;
mod directory;
mod disk_guard;
mod download;
mod gc;
mod last_copies;
mod layout;
mod lost;
mod maintenance;
mod monitor;
mod offline_access;
mod peers;
mod repair;
mod store;
#[cfg(test)]
mod test_fixtures;
mod uploads;
mod verify;
mod warnings;
mod writer;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

pub(crate) use self::store::BlobStore;
pub(crate) use self::writer::BlobWriter;

use image_cloud_protocol::blobs::{BlobRef, BlobRequest, BlobResponse};
use image_cloud_protocol::id::{MemberId, NodeId, UserId};
use image_cloud_protocol::membership::majority;
use image_cloud_protocol::peer_frame::max_transfer_time;
use image_cloud_protocol::problem_details::{ProblemCode, ProblemDetails};

use self::backend::BlobBackend;
pub(crate) use self::bucket::Bucket;
use self::bucket::BucketBackend;
use self::directory::DirectoryBackend;
pub(crate) use self::disk_guard::BlobDiskGuard;
pub(crate) use self::download::BlobDownload;
use self::monitor::BlobMonitor;
pub(crate) use self::monitor::{BlobCounters, BlobReport};
pub(crate) use self::offline_access::{BlobDirectoryContents, blob_search_path, claim_blob_directory};
use self::peers::CHUNK_TIMEOUT;
pub(crate) use self::store::BlobStoreError;
use super::ledger::LedgerService;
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

/// `Retry-After` value if no transfer permit became available, in milliseconds.
const OVERLOAD_RETRY_AFTER_MS: u64 = 1000;

/// Stores, replicates and serves this node's blobs.
pub(crate) struct BlobService {
    store: BlobStore,
    peers: PeerPool,
    ledger: LedgerService,
    limits: BlobLimits,
    transfer_permits: Arc<Semaphore>,
    /// A separate pool for downloads through share links, so that they cannot starve registered users.
    link_download_permits: Arc<Semaphore>,
    /// One semaphore per share link with downloads in progress. A share link has its own [`UserId`].
    per_link_permits: Mutex<BTreeMap<UserId, Weak<Semaphore>>>,
    monitor: Arc<BlobMonitor>,
    backend: Box<dyn BlobBackend>,
    /// Limits the chunk requests that all repairs together have in flight.
    repair_request_permits: Arc<Semaphore>,
    /// New uploads that are being replicated to this node.
    arriving_uploads: Mutex<BTreeSet<BlobRef>>,
}

#[derive(Clone, Copy)]
pub(crate) struct BlobLimits {
    pub max_blob_bytes: u64,
    /// The storage quota per user. It is a setting of this node, so each command passes it to the ledger.
    pub max_user_bytes: u64,
}

/// A permit for one upload or download, released on drop.
pub(crate) struct BlobTransferPermit {
    _global: OwnedSemaphorePermit,
    _per_link: Option<OwnedSemaphorePermit>,
}

impl BlobService {
    /// Stores the blobs in `bucket` if there is one, and otherwise in the directory of `store`. `disk_guard` detects a
    /// directory whose disk is not mounted.
    pub fn new(
        store: BlobStore,
        disk_guard: BlobDiskGuard,
        bucket: Option<Bucket>,
        peers: PeerPool,
        ledger: LedgerService,
        limits: BlobLimits,
    ) -> BlobService {
        let monitor = Arc::new(BlobMonitor::new());
        let backend: Box<dyn BlobBackend> = match bucket {
            Some(bucket) => Box::new(BucketBackend::new(
                bucket,
                store.directory.clone(),
                disk_guard,
                ledger.clone(),
                monitor.clone(),
            )),
            None => Box::new(DirectoryBackend::new(store.clone(), disk_guard, ledger.clone(), monitor.clone())),
        };
        BlobService {
            backend,
            store,
            peers,
            ledger,
            limits,
            transfer_permits: Arc::new(Semaphore::new(MAX_TRANSFERS)),
            link_download_permits: Arc::new(Semaphore::new(MAX_TRANSFERS)),
            per_link_permits: Mutex::default(),
            monitor,
            repair_request_permits: Arc::new(Semaphore::new(MAX_REPAIR_CHUNKS)),
            arriving_uploads: Mutex::default(),
        }
    }

    pub fn limits(&self) -> BlobLimits {
        self.limits
    }

    #[cfg(test)]
    pub fn store(&self) -> &BlobStore {
        &self.store
    }

    /// Whether blob storage is enabled. A storage quota of zero disables it.
    pub fn is_enabled(&self) -> bool {
        self.limits.max_user_bytes > 0
    }

    /// Fails if blob storage is disabled.
    fn check_enabled(&self) -> Result<(), ProblemDetails> {
        if self.is_enabled() {
            return Ok(());
        }
        let detail = "image storage is disabled on this cluster; hint: set limits.kept_user_mib";
        Err(ProblemDetails::new(ProblemCode::Conflict, detail))
    }

    async fn acquire(semaphore: &Arc<Semaphore>) -> Result<OwnedSemaphorePermit, ProblemDetails> {
        match timeout(PERMIT_TIMEOUT, semaphore.clone().acquire_owned()).await {
            Ok(Ok(permit)) => Ok(permit),
            _ => {
                let detail = "too many concurrent image transfers on this node; hint: retry later or use another node";
                Err(ProblemDetails::new(ProblemCode::Overloaded, detail).retry_after(OVERLOAD_RETRY_AFTER_MS))
            }
        }
    }

    /// Replicates a local blob to the other voters. Returns once a quorum has it on disk.
    ///
    /// # Errors
    /// Fails if no quorum stores the blob.
    pub async fn replicate(&self, blob: BlobRef) -> Result<(), ProblemDetails> {
        let voters = self.ledger.raft().memberships().borrow().voters.clone();
        let (other_voters, mut missing_acks) = plan_replication(voters, self.ledger.shared().member);
        let rpc_timeout = REPLICATION_TIMEOUT + max_transfer_time(blob.bytes as usize);
        // `Take` asks a peer to fetch the blob from this node. It responds with `Taken` once the blob is stored.
        let replicate_to = async |member| {
            let response = self.peers.blob_request(member, BlobRequest::Take(blob), rpc_timeout).await;
            (member, response)
        };
        let mut pending: FuturesUnordered<_> = other_voters.into_iter().map(replicate_to).collect();
        let mut full_nodes = BTreeSet::new();
        while missing_acks > 0 {
            let Some((member, response)) = pending.next().await else {
                return Err(replication_error(&full_nodes));
            };
            match response {
                Ok(BlobResponse::Taken) => missing_acks -= 1,
                Ok(BlobResponse::Full) => {
                    full_nodes.insert(member.node);
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Verifies that some node has the blob before an offer references it, so that the ledger cannot be filled with
    /// dangling references.
    ///
    /// # Errors
    /// Fails if no reachable node has the blob.
    pub async fn check_exists(&self, blob: BlobRef) -> Result<(), ProblemDetails> {
        self.check_enabled()?;
        let local_lookup = self.backend.touch(blob).await;
        if matches!(local_lookup, Ok(true)) {
            return Ok(());
        }

        // Requesting the empty chunk (`Piece`) at the blob's end tests whether a peer has the blob, without
        // transferring data.
        let probe = BlobRequest::Piece { file: blob, from: blob.bytes };
        let send_probe = async |member| self.peers.blob_request(member, probe.clone(), CHUNK_TIMEOUT).await;
        let mut pending: FuturesUnordered<_> = self.ledger.other_voters().into_iter().map(send_probe).collect();
        while let Some(response) = pending.next().await {
            if matches!(response, Ok(BlobResponse::Piece(_))) {
                return Ok(());
            }
        }

        // If the local lookup failed, report that error, because the blob may exist after all.
        local_lookup.map_err(store_problem)?;
        let detail = "the file for this offer was not found on any node; hint: share the image again";
        Err(ProblemDetails::new(ProblemCode::NotFound, detail))
    }
}

/// Returns the voters other than `local`, and how many of them must store a blob to complete a quorum. `local` already
/// has the blob, but its copy counts only if it is a voter.
fn plan_replication(mut voters: BTreeSet<MemberId>, local: MemberId) -> (BTreeSet<MemberId>, usize) {
    let quorum = majority(voters.len());
    let is_local_voter = voters.remove(&local);
    let missing_acks = if is_local_voter { quorum - 1 } else { quorum };
    (voters, missing_acks)
}

/// Explains why no quorum has stored a blob. `full_nodes` are the voters that had no space for it.
fn replication_error(full_nodes: &BTreeSet<NodeId>) -> ProblemDetails {
    if full_nodes.is_empty() {
        let detail = "cannot store the image on a majority of the nodes; hint: run `client status` to see which \
             nodes are reachable";
        return ProblemDetails::new(ProblemCode::NoQuorum, detail);
    }
    let names: Vec<String> = full_nodes.iter().map(ToString::to_string).collect();
    let detail = format!("not enough disk space on node {}; hint: free up disk space there", names.join(" and "));
    ProblemDetails::new(ProblemCode::StorageFull, detail)
}

/// Converts a store error to an API problem.
pub(crate) fn store_problem(error: BlobStoreError) -> ProblemDetails {
    let code = match &error {
        BlobStoreError::Full { .. } | BlobStoreError::Unmounted { .. } => ProblemCode::StorageFull,
        // The uploaded content does not match its declared size and hash.
        BlobStoreError::OtherFile => ProblemCode::BadRequest,
        BlobStoreError::Disk { source, .. } if source.kind() == std::io::ErrorKind::StorageFull => {
            ProblemCode::StorageFull
        }
        BlobStoreError::Disk { .. } => ProblemCode::Internal,
    };
    ProblemDetails::new(code, error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_voters_count_toward_the_upload_quorum() {
        let missing_acks = |local: u64| {
            [1, 2, 3, 4].map(|voters: u64| plan_replication((1..=voters).map(MemberId::from).collect(), local.into()).1)
        };
        assert_eq!(missing_acks(1), [0, 1, 1, 2]);
        assert_eq!(missing_acks(9), [1, 2, 2, 3], "a learner");
    }

    #[test]
    fn failed_replication_names_the_nodes_without_space() {
        assert_eq!(replication_error(&BTreeSet::new()).code, ProblemCode::NoQuorum);
        let problem = replication_error(&BTreeSet::from([NodeId(2), NodeId(5)]));
        assert_eq!(problem.code, ProblemCode::StorageFull);
        assert!(problem.detail.contains("on node 2 and 5;"), "{problem:?}");
    }
}
