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

mod directory;
mod gc;
mod store;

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

pub use self::store::{Arriving, KeptStore};

use image_cloud_base::fs::create_private_directory;
use image_cloud_base::id::{MemberId, UserId};
use image_cloud_base::protocol::blobs::{KeptFile, KeptRequest, KeptResponse, PIECE_BYTES};
use image_cloud_base::protocol::cluster_version::Level;
use image_cloud_base::protocol::event::EventKind;
use image_cloud_base::protocol::frame::time_on_the_way;
use image_cloud_base::protocol::membership::majority;
use image_cloud_base::protocol::problem::{Problem, ProblemCode};
use image_cloud_base::time::now;
use image_cloud_base::units::format::size;

use self::directory::BlobDirectory;
use self::gc::GarbageCollector;
use self::store::StoreError;
use super::ledger::LedgerAccess;
use crate::state::Keys;
use crate::transport::{CallError, Links};

/// Interval between resyncs with the ledger, and the shorter delay after startup, from which failed attempts back off.
const PAUSE: Duration = Duration::from_secs(60);
const FIRST_PAUSE: Duration = Duration::from_secs(2);

/// Interval for polling peers for a newer cluster key.
const KEYS_EVERY: Duration = Duration::from_secs(3);

/// Timeout for fetching one chunk from a peer.
const PIECE_LIMIT: Duration = Duration::from_secs(30);

/// Number of chunk requests that are pipelined to hide the round-trip time.
const PIECES_AHEAD: usize = 4;

/// Base timeout for replicating a new blob. Transfer time for its size is added.
const SPREADING: Duration = Duration::from_secs(60);

/// Maximum number of concurrent uploads and downloads.
const AT_ONCE: usize = 64;
/// Maximum number of concurrent downloads per share link. Further requests wait.
const AT_ONCE_BY_LINK: usize = 4;

/// Timeout for acquiring a transfer permit.
const PATIENCE: Duration = Duration::from_secs(20);

/// Stores, replicates and serves this node's blobs.
pub struct KeptPictures {
    pub store: KeptStore,
    pub links: Links,
    pub ledger: LedgerAccess,
    /// The cluster keys, which are also synchronized between nodes.
    pub keys: Arc<Keys>,
    /// Maximum size of one blob.
    pub most_bytes: u64,
    /// Storage quota per user.
    pub most_user_bytes: u64,
    turns: Arc<Semaphore>,
    /// Separate pool, so link downloads cannot starve registered users.
    turns_of_links: Arc<Semaphore>,
    /// One semaphore per share link with downloads in progress.
    turns_of_link: Mutex<BTreeMap<UserId, Weak<Semaphore>>>,
}

/// A permit for one upload or download, released on drop.
pub struct Turn {
    _of_all: OwnedSemaphorePermit,
    _of_link: Option<OwnedSemaphorePermit>,
}

impl KeptPictures {
    pub fn new(
        store: KeptStore,
        links: Links,
        ledger: LedgerAccess,
        keys: Arc<Keys>,
        most_bytes: u64,
        most_user_bytes: u64,
    ) -> KeptPictures {
        let [turns, turns_of_links] = [(), ()].map(|()| Arc::new(Semaphore::new(AT_ONCE)));
        let turns_of_link = Mutex::default();
        KeptPictures { store, links, ledger, keys, most_bytes, most_user_bytes, turns, turns_of_links, turns_of_link }
    }

    /// Whether blob storage is enabled.
    pub fn is_on(&self) -> bool {
        self.ledger.raft.level() >= Level::KEEPS_PICTURES && self.most_user_bytes > 0
    }

    /// Fails if blob storage is disabled. Must be called before sending or proposing any blob message, because older
    /// nodes cannot decode them.
    fn check_is_on(&self) -> Result<(), Problem> {
        if self.is_on() {
            return Ok(());
        }
        let detail = "this cluster keeps no pictures: finish its upgrade with `client upgrade finish`, or set limits.kept_user_mib";
        Err(Problem::new(ProblemCode::Conflict, detail))
    }

    async fn turn(turns: &Arc<Semaphore>) -> Result<OwnedSemaphorePermit, Problem> {
        match timeout(PATIENCE, turns.clone().acquire_owned()).await {
            Ok(Ok(turn)) => Ok(turn),
            _ => {
                let detail = "too many pictures are on their way to and from this node: try again, or at another node";
                Err(Problem::new(ProblemCode::Overloaded, detail).retry_after(1000))
            }
        }
    }

    /// Starts an upload from the blob's owner. Returns no [`Arriving`] if this node already has the blob.
    ///
    /// # Errors
    /// Fails if the blob is too large, the disk is full or blob storage is disabled.
    pub async fn begin(&self, file: KeptFile) -> Result<(Option<Arriving>, Turn), Problem> {
        self.check_is_on()?;
        let limit = self.most_bytes;
        if file.bytes > limit {
            let detail = format!("the file has {}, at most {} are kept", size(file.bytes), size(limit));
            return Err(Problem::new(ProblemCode::TooLarge, detail));
        }
        let turn = Turn { _of_all: Self::turn(&self.turns).await?, _of_link: None };
        if self.renew(file).await {
            return Ok((None, turn));
        }
        let directory = self.directory().await.map_err(refused)?;
        Ok((Some(directory.store.begin(file).await.map_err(refused)?), turn))
    }

    /// Replicates a local blob to the other voters. Returns once a quorum has it on disk.
    ///
    /// # Errors
    /// Fails if no quorum stores the blob.
    pub async fn spread(&self, file: KeptFile) -> Result<(), Problem> {
        let others = self.others();
        let needed = majority(others.len() + 1);
        let limit = SPREADING + time_on_the_way(file.bytes as usize);
        let take = async |member| (member, self.links.kept(member, KeptRequest::Take(file), limit).await);
        let mut taking: FuturesUnordered<_> = others.into_iter().map(take).collect();
        let (mut have, mut full) = (1, BTreeSet::new());
        while have < needed {
            match taking.next().await {
                Some((_, Ok(KeptResponse::Taken))) => have += 1,
                Some((member, Ok(KeptResponse::Full))) => _ = full.insert(member.node),
                Some(_) => {}
                None if full.is_empty() => {
                    let detail =
                        "no majority of the nodes has taken the picture: `client status` shows which are there";
                    return Err(Problem::new(ProblemCode::NoQuorum, detail));
                }
                None => {
                    let full: Vec<String> = full.iter().map(ToString::to_string).collect();
                    let detail =
                        format!("too little room is left on the disk of node {}: make room there", full.join(" and "));
                    return Err(Problem::new(ProblemCode::StorageFull, detail));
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
    pub async fn check(&self, file: KeptFile) -> Result<(), Problem> {
        self.check_is_on()?;
        if self.renew(file).await {
            return Ok(());
        }
        let at_end = KeptRequest::Piece { file, from: file.bytes };
        let ask = async |member| self.links.kept(member, at_end.clone(), PIECE_LIMIT).await;
        let mut asking: FuturesUnordered<_> = self.others().into_iter().map(ask).collect();
        while let Some(answer) = asking.next().await {
            if matches!(answer, Ok(KeptResponse::Piece(_))) {
                return Ok(());
            }
        }
        let detail = "no node has the file that this offer names: share the picture again";
        Err(Problem::new(ProblemCode::NotFound, detail))
    }

    /// Opens the blob of an offer that `user` sent or received.
    ///
    /// # Errors
    /// Fails if the offer does not exist or no node has its blob.
    pub async fn open(&self, user: UserId, offer: u64) -> Result<(File, KeptFile, Turn), Problem> {
        let missing = |detail: String| Problem::new(ProblemCode::NotFound, detail);
        // An offer's blob never changes, but a share link's list does, and a stale list may include images that have
        // since been removed.
        if self.ledger.raft.read(|ledger| ledger.letters().kept().offer(offer).is_none()).1 {
            self.ledger.read_barrier().await?;
        }
        let file = self.ledger.raft.read(|ledger| ledger.kept_file(user, offer)).1;
        let file = file.ok_or_else(|| missing(format!("the cluster keeps no picture for offer {offer}")))?;
        let turn = Turn { _of_all: Self::turn(&self.turns).await?, _of_link: None };
        self.open_file(turn, file).await
    }

    /// Opens a blob of a share link.
    ///
    /// # Errors
    /// Fails if no node has the blob.
    pub async fn open_for_link(&self, link: UserId, file: KeptFile) -> Result<(File, KeptFile, Turn), Problem> {
        // Acquire the per-link permit first, so that waiting requests hold no permits that other links need.
        let of_link = Self::turn(&self.turns_of(link)).await?;
        let turn = Turn { _of_all: Self::turn(&self.turns_of_links).await?, _of_link: Some(of_link) };
        self.open_file(turn, file).await
    }

    fn turns_of(&self, link: UserId) -> Arc<Semaphore> {
        let mut turns = self.turns_of_link.lock();
        if let Some(turns) = turns.get(&link).and_then(Weak::upgrade) {
            return turns;
        }
        turns.retain(|_, turns| turns.strong_count() > 0);
        let fresh = Arc::new(Semaphore::new(AT_ONCE_BY_LINK));
        turns.insert(link, Arc::downgrade(&fresh));
        fresh
    }

    /// Opens a referenced blob, fetching it from a peer if it is missing locally.
    async fn open_file(&self, turn: Turn, file: KeptFile) -> Result<(File, KeptFile, Turn), Problem> {
        let open = async || self.with_blob(file, move |store| store.open(file)).await;
        let mut opened = open().await;
        if opened.is_none() {
            self.fetch_from_any(file).await?;
            opened = open().await;
        }
        let missing = || Problem::new(ProblemCode::NotFound, "no node has this picture any more");
        Ok((opened.ok_or_else(missing)?, file, turn))
    }

    /// Fetches a blob from the first peer that has it. Returns `Ok` even if none does.
    async fn fetch_from_any(&self, file: KeptFile) -> Result<(), Problem> {
        for other in self.others() {
            match self.fetch(other, file).await {
                Ok(()) => return Ok(()),
                Err(FetchError::Store(error)) => return Err(refused(error)),
                Err(FetchError::Missing) => {}
            }
        }
        Ok(())
    }

    /// Handles a blob request from a peer.
    pub async fn answer(&self, caller: MemberId, request: KeptRequest) -> KeptResponse {
        match request {
            KeptRequest::Take(file) if file.bytes > self.most_bytes => KeptResponse::Full,
            KeptRequest::Take(file) if self.renew(file).await => KeptResponse::Taken,
            KeptRequest::Take(file) => match self.fetch(caller, file).await {
                Ok(()) => KeptResponse::Taken,
                Err(FetchError::Store(StoreError::Full { .. })) => KeptResponse::Full,
                Err(_) => KeptResponse::Missing,
            },
            // A non-member must never receive a rotated key, even if its certificate is valid.
            KeptRequest::Keys { .. } if !self.is_member(caller) => KeptResponse::Missing,
            KeptRequest::Keys { current } => {
                let keys = self.keys.clone();
                let newer = spawn_blocking(move || keys.newer_than(current)).await.ok().flatten();
                newer.map_or(KeptResponse::Missing, |(current, old)| KeptResponse::Keys { current, old })
            }
            KeptRequest::Piece { file, from } => {
                let piece = self.with_blob(file, move |store| store.piece(file, from)).await;
                piece.map_or(KeptResponse::Missing, |piece| KeptResponse::Piece(piece.into()))
            }
        }
    }

    /// Whether this node has the blob. If so, restarts its grace period.
    async fn renew(&self, file: KeptFile) -> bool {
        self.with_blob(file, move |store| Some(store.renew(file))).await.unwrap_or(false)
    }

    /// Calls `access` if this node has the blob, restoring it from quarantine if necessary. Disk I/O stays off the
    /// caller's thread, which also runs Raft.
    async fn with_blob<T: Send + 'static>(
        &self,
        file: KeptFile,
        access: impl FnOnce(&KeptStore) -> Option<T> + Send + 'static,
    ) -> Option<T> {
        let directory = self.directory().await.ok()?;
        spawn_blocking(move || directory.restore(file).then(|| access(&directory.store))?).await.ok()?
    }

    /// This cluster's directory. It is resolved on every use, because a disk can be mounted or emptied while the node
    /// runs.
    async fn directory(&self) -> Result<BlobDirectory, StoreError> {
        let cluster = self.ledger.raft.cluster_id();
        let cluster =
            cluster.ok_or_else(|| self.store.disk_error(io::Error::other("the node has not joined a cluster")))?;
        let resolve = async || {
            let (root, (_, ledger)) = (self.store.clone(), self.ledger.raft.ledger());
            self.blocking(move || BlobDirectory::resolve(&root, cluster, || ledger.kept_files())).await
        };
        let mut directory = resolve().await?;
        // Giving up the directory is permanent, so it must not be decided from a stale ledger.
        if !directory.is_owned && self.ledger.read_barrier().await.is_ok() {
            directory = resolve().await?;
            if !directory.is_owned {
                // The subdirectory also records the decision: otherwise the cluster's own uploads would later make it
                // adopt the root.
                let own = BlobDirectory::subdirectory(&self.store, cluster);
                let create = move || create_private_directory(&own.store.directory).map(|_| own);
                directory = self.blocking(create).await.unwrap_or(directory);
            }
        }
        // While the cluster can still be downgraded, new blobs must go where the older release looks for them.
        if directory.store.directory != directory.root && self.ledger.raft.level() < Level::BLOB_SUBDIRECTORIES {
            return Ok(BlobDirectory::unowned(&self.store));
        }
        Ok(directory)
    }

    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> Result<T, StoreError> {
        let result = spawn_blocking(work).await.unwrap_or_else(|error| Err(io::Error::other(error)));
        result.map_err(|error| self.store.disk_error(error))
    }

    /// Downloads a blob from a peer.
    async fn fetch(&self, from: MemberId, file: KeptFile) -> Result<(), FetchError> {
        let mut arriving = self.directory().await?.store.begin(file).await?;
        let ask = async |first| self.links.kept(from, KeptRequest::Piece { file, from: first }, PIECE_LIMIT).await;
        let mut pieces = stream::iter((0..file.bytes).step_by(PIECE_BYTES as usize)).map(ask).buffered(PIECES_AHEAD);
        while let Some(piece) = pieces.next().await {
            match piece? {
                KeptResponse::Piece(piece) => arriving.add(&piece).await?,
                _ => return Err(FetchError::Missing),
            }
        }
        Ok(arriving.finish().await?)
    }

    fn is_member(&self, node: MemberId) -> bool {
        self.ledger.raft.memberships().borrow().places.contains_key(&node)
    }

    fn others(&self) -> Vec<MemberId> {
        let me = self.ledger.shared.member;
        self.ledger.raft.memberships().borrow().voters.iter().copied().filter(|voter| *voter != me).collect()
    }

    /// Periodically resyncs the blob directory with the ledger while the node runs.
    pub async fn follow_ledger(&self) {
        let node = self.ledger.shared.node();
        let (mut pause, mut previous, mut has_warned) = (FIRST_PAUSE, now(), false);
        let collector = Arc::new(Mutex::new(GarbageCollector::new(node)));
        loop {
            sleep(pause).await;
            let start = now();
            // A longer gap means that the process was suspended, which is not running time.
            let elapsed = start.since(std::mem::replace(&mut previous, start)).min(2 * PAUSE);
            pause = match self.resync(collector.clone(), elapsed).await {
                Ok(Some(BlobDirectory { store, root, .. })) if store.directory != root && !has_warned => {
                    has_warned = true;
                    let (root, own) = (root.display(), store.directory.display());
                    log::warn!("node {node}: {root} belongs to another cluster; storing blobs in {own}");
                    PAUSE
                }
                Ok(_) => PAUSE,
                Err(problem) => {
                    verbose!("node {node}: blob resync postponed: {problem}");
                    (2 * pause).min(PAUSE)
                }
            }
        }
    }

    /// Polls peers for a newer cluster key, in case this machine was missed after `cloud-node key rotate`.
    pub async fn follow_keys(&self) {
        loop {
            sleep(KEYS_EVERY).await;
            if self.ledger.raft.level() < Level::KEEPS_PICTURES {
                continue;
            }
            let current = self.keys.current().id();
            for other in self.others() {
                let asked = self.links.kept(other, KeptRequest::Keys { current }, PIECE_LIMIT).await;
                let Ok(KeptResponse::Keys { current, old }) = asked else { continue };
                let (keys, node) = (self.keys.clone(), self.ledger.shared.node());
                match spawn_blocking(move || keys.adopt(&current, &old)).await {
                    Ok(Ok(new)) => {
                        let text =
                            format!("node {node} had an older cluster key, and took {new} from node {}", other.node);
                        self.ledger.shared.record(log::Level::Warn, EventKind::Alarm { text });
                    }
                    Ok(Err(error)) => log::error!("node {node}: node {} has newer cluster keys: {error}", other.node),
                    Err(_) => {}
                }
                break;
            }
        }
    }

    /// Collects garbage, and restores or fetches missing blobs. Returns the directory, unless the cluster has never
    /// stored a blob.
    async fn resync(
        &self,
        collector: Arc<Mutex<GarbageCollector>>,
        elapsed: Duration,
    ) -> Result<Option<BlobDirectory>, Problem> {
        // A partitioned node may have stale references, so it must not delete any blobs.
        self.ledger.read_barrier().await?;
        let (root, (_, ledger)) = (self.store.directory.clone(), self.ledger.raft.ledger());
        let withdrawals = ledger.withdrawals().clone();
        let inspect = move || Ok((ledger.kept_files(), root.exists()));
        let (referenced, root_exists) = self.blocking(inspect).await.map_err(refused)?;
        if referenced.is_empty() && !root_exists {
            return Ok(None);
        }
        let directory = self.directory().await.map_err(refused)?;
        let collect = move || {
            collector.lock().run(&directory, &referenced, &withdrawals, elapsed)?;
            let missing: Vec<KeptFile> = referenced.into_iter().filter(|file| !directory.restore(*file)).collect();
            Ok((directory, missing))
        };
        let (directory, missing) = self.blocking(collect).await.map_err(refused)?;
        for file in missing {
            self.fetch_from_any(file).await?;
        }
        Ok(Some(directory))
    }
}

/// Failure to fetch a blob from a peer.
enum FetchError {
    Store(StoreError),
    Missing,
}

impl From<StoreError> for FetchError {
    fn from(error: StoreError) -> Self {
        FetchError::Store(error)
    }
}

impl From<CallError> for FetchError {
    fn from(_: CallError) -> Self {
        FetchError::Missing
    }
}

/// Converts a store error to an API problem.
pub fn refused(error: StoreError) -> Problem {
    let code = match &error {
        StoreError::Full { .. } => ProblemCode::StorageFull,
        StoreError::OtherFile => ProblemCode::BadRequest,
        StoreError::Disk { source, .. } if source.kind() == std::io::ErrorKind::StorageFull => ProblemCode::StorageFull,
        StoreError::Disk { .. } => ProblemCode::Internal,
    };
    Problem::new(code, error.to_string())
}
