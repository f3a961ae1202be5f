//! The Raft layer, which confirms the coordinator and orders the log. This is the only module that depends on openraft.
//!
//! ```text
//! RaftNode ──── Group ──┬── Network ── RaftTransport (the node's connections)
//!   tokio  │    any     ├── LogStore       raft/log/        (writer thread, compaction)
//!          │    runtime └── StateMachine   raft/snapshot/   (pure state, snapshot file, change feed)
//!          └─ proposal queue (batches pending writes into one entry)
//! ```
//!
//! `election_view` converts openraft's metrics for the election. `vote_tracker` records the votes granted to this node,
//! and `late_votes` counts those from slow disks. `membership_changes` changes the membership. `state_export` exports
//! the state for backups and restores a cluster from one. `compaction` bounds the log size. `stall_timer` detects a
//! stalled disk or quorum. `cluster_clock` provides the cluster time.
//!
//! `handle`, `network` and `state_machine` are runtime-agnostic. The simulator runs them with in-memory stores.
//!
//! # Write path
//!
//! A key-value write reaches the disks of a quorum as follows.
//!
//! ```text
//! client            node 2 (follower)      node 1 (leader)                          node 3 (follower)
//!   │ 1 PUT ─────────▶│ 2 forward ──────────▶│ 4 batch pending writes into one entry  │
//!   │                 │                      │ 5 log, fsync ───── 5 append ──────────▶│ log, fsync
//!   │                 │                      │ 6 quorum reached: apply                │
//!   │ ◀───────────────│◀─ 7 commit, revision │                                        │
//!   │ 3 next PUT ───────────────────────────▶│                                        │
//! ```
//!
//! 1. Any node accepts the request. The client chooses the request ID, so it can safely retry if it gets no response.
//! 2. A follower forwards the write to the leader (`raft/forward_to_leader.rs`, `services/ledger.rs`) and includes a leader hint
//!    in its response. If there is no confirmed leader, it waits up to 200 ms and then returns a retryable "no leader"
//!    error. After one second without a leader or a quorum, it returns "no quorum" immediately.
//! 3. The client sends later requests to the leader first (`api/leader.rs`).
//! 4. Writes that arrive while an entry is being committed are batched into the next one (`raft/proposals.rs`). That
//!    batch also waits briefly for the clients that just received a response, since most of them write again
//!    (`crates/core/src/group_commit.rs`). Hundreds of writes can share one entry, its messages and its fsyncs, while a
//!    lone writer is never delayed.
//! 5. The log store batches in the same way: everything that arrives during one fsync shares the next
//!    (`raft/log_store/writer.rs`).
//! 6. `crates/core/src/ledger` applies the write's operations atomically and caches the result by request ID for at
//!    least a minute, regardless of clock errors. A duplicate ID gets the cached result, even after a leader change or
//!    a snapshot install. While the deduplication table exceeds 256 MiB, new requests are rejected as overload.
//! 7. The response contains the entry number (`commit`) and the ledger revision.
//!
//! **Reads.** For a linearizable read, the leader confirms its leadership with a quorum (ReadIndex) and then reads its
//! applied state. A follower gets the read index from the leader and reads once it has applied that many entries. Reads
//! that arrive during a ReadIndex round share the next one. Lease reads are not used, because a leader that a quorum
//! has declared dead is replaced before its lease expires.
//!
//! **Time.** The ledger never reads a clock. It uses only the two timestamps that the leader writes into each entry.
//! Cluster wall-clock time is used for signatures and permissions (`crates/core/src/ledger/majority_clock.rs`). Ledger
//! time is used for durations such as key TTLs (`crates/core/src/ledger/leader_clock.rs`). It follows the leader's monotonic
//! clock, and a new leader resumes from the last value. The wall clock adjusts it by at most 1%, so no clock error can
//! expire a key more than 1% early or evict a cached result within its minute. Ledger time stops while there is no
//! leader, which extends TTLs accordingly.

mod disk_space;
pub mod error;
pub mod handle;
pub mod log_store;
pub mod log_tail;
pub mod replicated_state;
pub mod snapshot;
pub mod stall_timer;
pub mod state_machine;
pub mod types;

mod change_feed;
mod cluster_clock;
mod compaction;
mod entry_display;
pub mod forward_to_leader;
mod late_votes;
mod membership_changes;
pub mod messages;
mod network;
mod partial_snapshot;
mod proposals;
mod read_index;
mod role_log;
mod state_export;
#[cfg(test)]
mod tests;
mod vote_tracker;

mod election_view;
mod forward_response;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::{ServerState, SnapshotPolicy};
use parking_lot::Mutex;
use tokio::sync::watch;

pub use self::change_feed::RevisionCompacted;
use self::disk_space::DiskSpace;
pub use self::disk_space::reserved_bytes;
pub use self::error::{ElectionCampaignError, LeadershipTransferError, ProposeError, RaftError, StateHashError};
pub use self::forward_response::AppliedWrite;
pub use self::membership_changes::MembershipError;
pub use self::network::{RaftTransport, TransportError};
pub use self::state_export::ExportedState;
pub use self::types::{RaftCommand, RaftCommandOutcome};

use image_cloud_base::fs::create_private_directory;
use image_cloud_base::id::{ClusterId, LogPosition, MemberId, Term};
use image_cloud_base::protocol::cluster_version::ClusterVersion;
use image_cloud_base::protocol::codec;
use image_cloud_base::protocol::election::{ElectionCause, ElectionResult};
use image_cloud_base::protocol::ledger::{KvChange, LedgerCommandResult, LedgerRequest, LedgerWriteCommand};
use image_cloud_base::protocol::log_tail::LogTail;
use image_cloud_base::protocol::status::{ClockSkew, ElectedCoordinator};
use image_cloud_base::protocol::user::UnixMillis;
use image_cloud_base::task::spawn;
use image_cloud_base::time::{self, MonotonicTime};
use image_cloud_core::election::RaftView;
use image_cloud_core::ledger::Ledger;
use image_cloud_core::membership::Membership;
use image_cloud_core::membership::connection_policy::AckedLogPositions;

use self::cluster_clock::ClusterClock;
use self::handle::RaftGroup;
use self::log_store::{LogStore, SEGMENT_BYTES, WeakLogStore};
use self::proposals::ProposalQueue;
use self::snapshot::FileSnapshotStore;
use self::stall_timer::StallTimer;
use self::state_machine::StateMachine;
use self::types::{Tokio, log_position};

/// Raft configuration for one node.
#[derive(Clone, Debug)]
pub struct RaftConfig {
    /// This node's ID and incarnation.
    pub member: MemberId,
    /// Directory for the log and the snapshot, created if missing and protected by the data directory lock. The sibling
    /// file `<directory>.begun` records that this node has voted, so that a lost log is not mistaken for a first start.
    pub directory: PathBuf,
    /// Leader heartbeat interval (default: 400 ms). It is also the heartbeat timeout, so it must exceed the round-trip
    /// time.
    pub heartbeat: Duration,
    /// Minimum time for a native Raft election to elect a leader (default: 1.6 s).
    pub election_min: Duration,
    /// Maximum time for a native Raft election to elect a leader (default: 2.4 s). The [lease](RaftConfig::lease) is
    /// half of this.
    pub election_max: Duration,
    /// Whether Raft's own election timer is enabled from startup, as the `raft` strategy requires.
    pub native_elections: bool,
    /// Number of entries that triggers a snapshot (default: 7,000), provided the log is at least as large as the
    /// ledger.
    pub snapshot_after: u64,
    /// Log size that triggers a snapshot (default: 64 MiB), provided the log is at least as large as the ledger.
    pub snapshot_after_bytes: u64,
    /// Time that triggers a snapshot if anything was committed since the last one (default: 1 h).
    pub snapshot_after_time: Duration,
    /// Number of entries retained after a snapshot (default: 1,000), so that a briefly unreachable node can catch up
    /// from the log.
    pub keep_after_snapshot: u64,
    /// Size limit for those retained entries (default: 16 MiB). The last segment is always retained.
    pub keep_bytes: u64,
    /// Maximum ledger size, as measured by [`Ledger::footprint_bytes`] (default: 512 MiB). The whole ledger is held in
    /// memory and written to every snapshot.
    pub ledger_bytes: u64,
    /// Size of the deduplication table above which new requests are rejected (default: 256 MiB). Results are retained
    /// for a minute, so this supports 46,000 writes/s, more than the highest measured throughput. A full table and a
    /// full ledger still fit in one snapshot.
    pub answers_bytes: u64,
    /// Size of each log segment (default: 8 MiB). Only whole segments are deleted.
    pub segment_bytes: usize,
    /// Capacity of the queue of writes waiting for the next entry (default: 256). Further writes are rejected
    /// immediately.
    pub waiting_writes: usize,
}

impl RaftConfig {
    /// Creates a configuration with default values.
    pub fn new(member: MemberId, directory: impl Into<PathBuf>) -> Self {
        RaftConfig {
            member,
            directory: directory.into(),
            heartbeat: Duration::from_millis(400),
            election_min: Duration::from_millis(1_600),
            election_max: Duration::from_millis(2_400),
            native_elections: false,
            snapshot_after: 7_000,
            snapshot_after_bytes: 64 << 20,
            snapshot_after_time: Duration::from_secs(3600),
            keep_after_snapshot: 1_000,
            keep_bytes: 16 << 20,
            ledger_bytes: 512 << 20,
            answers_bytes: 256 << 20,
            segment_bytes: SEGMENT_BYTES,
            waiting_writes: 256,
        }
    }

    /// Returns the leader lease: how long after the last contact with a leader a voter rejects other candidates, unless
    /// a quorum has declared that leader dead.
    pub fn lease(&self) -> Duration {
        self.election_max / 2
    }
}

/// The result of a committed and applied command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AppliedCommand {
    /// The command's position in the log.
    pub position: LogPosition,
    pub outcome: RaftCommandOutcome,
}

/// The local Raft node, with its log and snapshot on disk. Runs on the tokio runtime that called
/// [`open`](RaftNode::open). Clones share the same node.
#[derive(Clone)]
pub struct RaftNode {
    group: RaftGroup<Tokio>,
    log: Arc<WeakLogStore>,
    proposals: ProposalQueue,
    cluster_clock: ClusterClock,
    views: watch::Receiver<RaftView>,
    memberships: watch::Receiver<Membership>,
    fault: watch::Receiver<Option<RaftError>>,
    sync_timer: Arc<StallTimer>,
    max_ledger_bytes: u64,
    disk_space: Arc<DiskSpace>,
    /// Held while the state is being hashed.
    hash_lock: Arc<Mutex<()>>,
    /// Number of requests forwarded to a leader.
    forwarded_calls: Arc<AtomicU64>,
}

impl RaftNode {
    /// Opens the log and snapshot and starts Raft. Long computations must not run on the runtime's thread.
    ///
    /// # Errors
    /// Returns [`RaftError::Directory`] or [`RaftError::Corrupt`] if storage cannot be opened, and
    /// [`RaftError::Settings`] or [`RaftError::Stopped`] if Raft cannot start.
    pub async fn open(config: RaftConfig, transport: Arc<dyn RaftTransport>) -> Result<RaftNode, RaftError> {
        let (log_store, machine) = open_stores(config.member, &config.directory, config.segment_bytes)?;
        let disk_space = DiskSpace::monitor(config.directory.clone())
            .map_err(|error| storage_error(config.member, "monitor", &config.directory, &error))?;
        let (sync_timer, compaction_log, log) =
            (log_store.sync_timer(), log_store.downgrade(), Arc::new(log_store.downgrade()));
        let group = RaftGroup::start(&config, SnapshotPolicy::Never, transport, log_store, machine).await?;
        let group = group.with_sync_timer(sync_timer.clone());

        // Once this call returns, openraft has published the state it loaded from disk. An empty view would be mistaken
        // for a first start.
        let result = group.raft().with_raft_state(|_| ()).await;
        result.map_err(|fatal| group.to_raft_error(&fatal))?;
        let (view_sender, views) = watch::channel(group.view());
        let (membership_sender, memberships) = watch::channel(group.membership());
        let (fault_sender, fault) = watch::channel(None);
        spawn(watch_metrics(group.clone(), view_sender, membership_sender, fault_sender));
        spawn(role_log::log_role_changes(group.clone()));
        spawn(finish_stalled_membership_changes(group.clone(), memberships.clone()));
        spawn(compaction::run_compaction(
            group.clone(),
            compaction_log,
            compaction::SnapshotThresholds::from(&config),
            config.keep_bytes,
        ));
        let cluster_clock = ClusterClock::new(config.member, memberships.clone());
        let (max_pending_writes, max_dedup_bytes) = (config.waiting_writes, config.answers_bytes);
        let proposals = ProposalQueue::start(group.clone(), cluster_clock.clone(), max_pending_writes, max_dedup_bytes);
        let (max_ledger_bytes, hash_lock, forwarded_calls) = (config.ledger_bytes, Arc::default(), Arc::default());
        Ok(RaftNode {
            group,
            log,
            proposals,
            cluster_clock,
            views,
            memberships,
            fault,
            sync_timer,
            max_ledger_bytes,
            disk_space,
            hash_lock,
            forwarded_calls,
        })
    }

    /// Subscribes to the Raft state that the election uses.
    pub fn views(&self) -> watch::Receiver<RaftView> {
        self.views.clone()
    }

    /// Returns the group handle, used for campaigns, leadership transfers, membership changes and reads.
    pub fn group(&self) -> &RaftGroup<Tokio> {
        &self.group
    }

    /// Subscribes to this node's view of the membership.
    pub fn memberships(&self) -> watch::Receiver<Membership> {
        self.memberships.clone()
    }

    /// Subscribes to fatal errors. The value becomes `Some` if Raft stops unexpectedly, e.g. after a failed fsync, and
    /// the node must then exit.
    pub fn fault(&self) -> watch::Receiver<Option<RaftError>> {
        self.fault.clone()
    }

    /// Returns the current term and last log position, or `None` if Raft has stopped. Queries Raft directly because
    /// views can be stale.
    pub async fn last_log_position(&self) -> Option<(Term, LogPosition)> {
        self.group.log_end().await.ok()
    }

    /// Returns the log position that each member has acknowledged. Empty if this node is not the leader.
    pub fn replication_progress(&self) -> AckedLogPositions {
        let metrics = self.group.raft().metrics();
        let metrics = metrics.borrow_watched();
        if metrics.state != ServerState::Leader {
            return AckedLogPositions::default();
        }
        let logs = metrics.replication.iter().flatten().map(|(member, matched)| (*member, log_position(*matched)));
        AckedLogPositions { term: Term(metrics.current_term), logs: logs.collect() }
    }

    /// Returns the number of requests forwarded to a leader since startup.
    pub fn forwarded_calls(&self) -> u64 {
        self.forwarded_calls.load(Ordering::Relaxed)
    }

    /// Returns whether this node is the leader, according to the latest Raft metrics.
    pub fn is_leader(&self) -> bool {
        self.group.ensure_leader().is_ok()
    }

    /// Returns whether the write queue is full, in which case the next write is rejected.
    pub fn is_write_queue_full(&self) -> bool {
        self.proposals.is_full()
    }

    /// Waits until every accepted write has completed. This also works after a leadership transfer, because the new
    /// leader commits the in-flight entries and replicates the commit to this node.
    pub async fn wait_for_pending_writes(&self) {
        self.proposals.wait_until_drained().await;
    }

    /// Commits and applies a ledger write, batched with other pending writes. Leader only.
    pub async fn write(&self, write: LedgerWriteCommand) -> Result<LedgerCommandResult, ProposeError> {
        let mut results = self.write_bulk(vec![write]).await?;
        results.pop().ok_or_else(|| ProposeError::Unknown("the entry produced no result".to_owned()))
    }

    /// Commits and applies the writes of a bulk request. Each is applied independently, and the results are returned
    /// together. Leader only.
    ///
    /// # Errors
    /// A [`ProposeError`] applies to all of the writes.
    pub async fn write_bulk(&self, writes: Vec<LedgerWriteCommand>) -> Result<Vec<LedgerCommandResult>, ProposeError> {
        writes.iter().try_for_each(|write| self.admit(write))?;
        self.proposals.write(writes).await
    }

    /// Runs the admission checks that can reject a write before it is queued.
    fn admit(&self, write: &LedgerWriteCommand) -> Result<(), ProposeError> {
        self.group.ensure_leader()?;
        self.check_capacity(write)?;
        // Signatures are verified against the cluster time, which a new leader knows only after receiving clock samples
        // from a quorum.
        if !matches!(write.request, LedgerRequest::Kv(_)) && self.quorum_time().is_none() {
            return Err(ProposeError::NotLeader { leader: None });
        }
        Ok(())
    }

    /// Commits and applies a write, forwarding it to the leader if necessary. The caller must have verified the
    /// signature.
    ///
    /// # Errors
    /// Returns `NotLeader` only if no leader is known or the known leader has lost leadership.
    pub async fn write_or_forward(&self, write: LedgerWriteCommand) -> Result<AppliedWrite, ProposeError> {
        forward_to_leader::write(self, write).await
    }

    /// Returns the wall-clock time according to a quorum of voters. Falls back to the local clock if no quorum has been
    /// reached since startup.
    pub fn cluster_time(&self) -> UnixMillis {
        self.quorum_time().unwrap_or_else(|| UnixMillis(time::unix_millis()))
    }

    fn quorum_time(&self) -> Option<UnixMillis> {
        self.cluster_clock.now(self.last_applied_time())
    }

    /// Returns the timestamp of the last locally applied entry.
    fn last_applied_time(&self) -> UnixMillis {
        self.read(Ledger::date).1
    }

    /// Records the clock reading from another member's heartbeat.
    pub fn record_clock_sample(&self, member: MemberId, peer_time: UnixMillis, received_at: MonotonicTime) {
        self.cluster_clock.record_reading(member, peer_time, received_at);
    }

    /// Returns how much the local log can grow before it uses reserved disk space.
    pub(crate) fn disk_headroom(&self) -> u64 {
        self.disk_space.headroom(self.read(Ledger::footprint_bytes).1)
    }

    /// Records the disk headroom from another member's heartbeat.
    pub(crate) fn record_disk_headroom(&self, member: MemberId, bytes: u64) {
        self.disk_space.record_peer_headroom(member, bytes);
    }

    /// Returns the members whose clocks deviate significantly from the cluster time.
    pub fn skewed_clocks(&self) -> Vec<ClockSkew> {
        self.cluster_clock.skewed_clocks(self.last_applied_time())
    }

    /// Rejects a write that would exceed the ledger's size limit or fill the disks. Delete-only and duplicate writes are
    /// always admitted. Image views get extra headroom, so that a full store does not prevent users from viewing their
    /// images.
    fn check_capacity(&self, write: &LedgerWriteCommand) -> Result<(), ProposeError> {
        let (applied, is_view) = (self.group.machine().applied(), write.is_view());
        let ledger = applied.state.ledger();
        let has_disk_space = || {
            let membership = self.memberships.borrow();
            self.disk_space.admit(write.size_bytes() as u64, ledger.footprint_bytes(), &membership.voters)
        };
        if !is_view && !has_disk_space() && !ledger.has_capacity_for(write, 0) {
            return Err(ProposeError::Full { limit: 0 });
        }
        let limit = if is_view { self.max_ledger_bytes + self.max_ledger_bytes / 16 } else { self.max_ledger_bytes };
        if ledger.has_capacity_for(write, limit) {
            Ok(())
        } else {
            Err(ProposeError::Full { limit: self.max_ledger_bytes })
        }
    }

    /// Returns the number of log fsyncs and their total duration.
    pub fn sync_stats(&self) -> (u64, Duration) {
        self.sync_timer.totals()
    }

    /// Waits until this node has applied every entry committed before the call. Works on both leaders and followers.
    pub async fn read_barrier(&self) -> Result<(), ProposeError> {
        forward_to_leader::read_barrier(self).await
    }

    /// Describes up to `limit` of the most recent log entries. Entries that only advance the ledger time are omitted
    /// unless `include_all` is set.
    pub async fn last_entries(&self, limit: usize, include_all: bool) -> io::Result<LogTail> {
        log_tail::tail_from_running_node(&self.log, self.group.me().node, &self.group.view(), limit, include_all).await
    }

    /// Runs `read` on the local ledger and returns the number of applied entries with its result. `read` must be fast,
    /// because it blocks applying entries.
    pub fn read<T>(&self, read: impl FnOnce(&Ledger) -> T) -> (u64, T) {
        let applied = self.group.machine().applied();
        (log_position(applied.last).length, read(applied.state.ledger()))
    }

    /// Returns the number of applied entries and a clone of the local ledger, for long reads. The clone copies only a
    /// few pointers.
    pub fn ledger(&self) -> (u64, Ledger) {
        self.read(Ledger::clone)
    }

    /// Returns up to `limit` changes after `revision` to keys that start with `prefix`, and the revision up to which
    /// the list is complete.
    ///
    /// # Errors
    /// Returns [`RevisionCompacted`] if the required changes have been compacted.
    pub fn changes_after(
        &self,
        revision: u64,
        prefix: &[u8],
        limit: usize,
    ) -> Result<(Vec<KvChange>, u64), RevisionCompacted> {
        self.group.machine().feed().changes_after(revision, prefix, limit)
    }

    /// Subscribes to the latest ledger revision.
    pub fn ledger_revision(&self) -> watch::Receiver<u64> {
        self.group.machine().feed().revision()
    }

    /// Returns the number of applied entries and the BLAKE3-256 hash of the state. Nodes that have applied the same
    /// entries return the same hash. This is slow for a large ledger, so call it only where blocking is allowed.
    ///
    /// # Errors
    /// Returns [`StateHashError::Busy`] if another hash is in progress. Each one occupies a core and holds a copy of
    /// the state.
    pub fn state_hash(&self) -> Result<(u64, [u8; 32]), StateHashError> {
        let _guard = self.hash_lock.try_lock().ok_or(StateHashError::Busy)?;
        let (length, state) = {
            let applied = self.group.machine().applied();
            (log_position(applied.last).length, applied.state.clone())
        };
        Ok((length, codec::hash(&state)?))
    }

    /// Handles a request that `caller` sent through its [`RaftTransport`].
    pub async fn receive(&self, caller: MemberId, request: Vec<u8>) -> Vec<u8> {
        self.group.receive(caller, request, |write| forward_to_leader::handle_forwarded_write(self, write)).await
    }

    /// Returns the cluster version as applied on this node.
    pub fn cluster_version(&self) -> ClusterVersion {
        self.group.machine().applied().state.cluster_version()
    }

    /// Returns the cluster ID, which is known once the first membership has been applied.
    pub fn cluster_id(&self) -> Option<ClusterId> {
        self.group.machine().applied().state.cluster_id()
    }

    /// Returns the most recent recorded elections, oldest first.
    pub fn elections(&self) -> Vec<ElectionResult> {
        self.group.machine().applied().state.elections().cloned().collect()
    }

    /// Returns the cause of `coordinator`'s election, if its record has been applied on this node.
    pub fn election_cause(&self, coordinator: ElectedCoordinator) -> Option<ElectionCause> {
        let applied = self.group.machine().applied();
        applied.state.elections().find(|result| result.coordinator == coordinator).map(|result| result.cause)
    }

    /// Returns how long the leader has waited for a quorum to acknowledge an entry, excluding the expected transfer
    /// time. Zero if no entry is in flight.
    pub fn quorum_wait_time(&self) -> Duration {
        self.proposals.quorum_wait_time()
    }

    /// Returns how long the log has waited for an fsync to complete. Zero if none is pending.
    pub fn disk_wait_time(&self) -> Duration {
        self.sync_timer.elapsed(time::now())
    }

    /// Returns how long each of the last few fsyncs took at least. Zero if the log has been idle for a minute.
    pub(crate) fn sustained_sync_latency(&self) -> Duration {
        self.sync_timer.sustained_latency(time::now())
    }

    /// Stops Raft on this node.
    pub async fn shutdown(&self) {
        self.group.shutdown().await;
    }
}

/// Opens or creates a node's log and snapshot stores.
fn open_stores(node: MemberId, directory: &Path, segment_bytes: usize) -> Result<(LogStore, StateMachine), RaftError> {
    let (log_directory, snapshot_directory) = (directory.join("log"), directory.join("snapshot"));
    for directory in [&log_directory, &snapshot_directory] {
        create_private_directory(directory).map_err(|error| storage_error(node, "create", directory, &error))?;
    }
    let machine = FileSnapshotStore::open(&snapshot_directory)
        .and_then(|snapshots| StateMachine::load(Arc::new(snapshots)))
        .map_err(|error| storage_error(node, "read", &snapshot_directory, &error))?;
    let log_store = LogStore::open(&log_directory, &directory.with_extension("begun"), segment_bytes)
        .map_err(|error| storage_error(node, "open", &log_directory, &error))?;
    Ok((log_store, machine))
}

fn storage_error(node: MemberId, operation: &'static str, path: &Path, error: &io::Error) -> RaftError {
    let (path, message) = (path.to_owned(), error.to_string());
    match error.kind() {
        io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof => RaftError::Corrupt { node, path, error: message },
        _ => RaftError::Directory { node, what: operation, path, error: message },
    }
}

/// Maximum delay before log progress appears in a view. Progress changes several times per write, and every new view
/// wakes a thread.
const PROGRESS_THROTTLE_INTERVAL: Duration = Duration::from_millis(10);

/// Publishes view and membership changes until Raft stops. Log progress is throttled to once per
/// [`PROGRESS_THROTTLE_INTERVAL`].
async fn watch_metrics(
    group: RaftGroup<Tokio>,
    views: watch::Sender<RaftView>,
    memberships: watch::Sender<Membership>,
    fault: watch::Sender<Option<RaftError>>,
) {
    let mut metrics = group.raft().metrics();
    let mut server_metrics = group.raft().server_metrics();
    let mut last_positions = None;
    loop {
        let running_state = metrics.borrow_watched().running_state.clone();
        // Publish the membership before the view, so that a new voter is reachable by the time it appears. Rebuild it
        // only if it may have changed.
        let positions = group.membership_positions();
        if last_positions != Some(positions) {
            last_positions = Some(positions);
            let membership = group.membership();
            memberships.send_if_modified(|old| {
                let changed = *old != membership;
                *old = membership;
                changed
            });
        }
        let view = group.view();
        views.send_if_modified(|old| {
            let changed = *old != view;
            *old = view;
            changed
        });
        if let Err(fatal) = running_state {
            if !matches!(fatal, openraft::errors::Fatal::Stopped) {
                log::error!("{}", group.to_raft_error(&fatal));
                fault.send_replace(Some(group.to_raft_error(&fatal)));
            }
            return;
        }
        let progress = async {
            tokio::time::sleep(PROGRESS_THROTTLE_INTERVAL).await;
            metrics.changed().await.is_ok()
        };
        // Vote, leader and membership changes bypass the throttle.
        let is_alive = tokio::select! {
            changed = server_metrics.changed() => changed.is_ok(),
            is_alive = progress => is_alive,
        };
        // If Raft stopped, its final metrics hold the cause and the next iteration reports it. After a panic, they
        // still show it as running.
        if !is_alive && metrics.borrow_watched().running_state.is_ok() {
            log::error!("{}", group.to_raft_error(&openraft::errors::Fatal::Panicked));
            fault.send_replace(Some(group.to_raft_error(&openraft::errors::Fatal::Panicked)));
            return;
        }
    }
}

/// Time after which a joint configuration is considered abandoned by the leader that started it. The current leader
/// then completes the change.
const JOINT_CONFIG_TIMEOUT: Duration = Duration::from_secs(1);

/// Completes membership changes that a previous leader left unfinished. Runs until Raft stops.
async fn finish_stalled_membership_changes(group: RaftGroup<Tokio>, mut memberships: watch::Receiver<Membership>) {
    while memberships.wait_for(Membership::is_changing).await.is_ok() {
        let initial = group.membership();
        tokio::time::sleep(JOINT_CONFIG_TIMEOUT).await;
        let membership = group.membership();
        if membership.is_changing()
            && membership == initial
            && let Err(error) = group.finish_change(&membership).await
        {
            // Every node tries, but only the leader can succeed.
            verbose!("node {}: cannot complete the pending membership change: {error}", group.me());
        }
    }
}
