//! The Raft layer, which confirms the coordinator and orders the log. This is the only module that depends on openraft.
//!
//! ```text
//! RaftNode                 runs on tokio
//! ├── ProposalQueue        batches pending writes into one log entry
//! └── RaftGroup            wraps openraft, and runs on any runtime
//!     ├── RaftTransport    the node's connections
//!     ├── log store        files in raft/log/, with a writer thread
//!     └── state machine    the pure state, its change feed, and the file in raft/snapshot/
//! ```
//!
//! The *ledger* is the replicated state: users, permissions and key-value data.
//!
//! - `writes` describes the path of a write.
//! - `election_view` converts openraft's metrics into a *view*: the Raft state that the election uses.
//! - `vote_tracker` records the votes granted to this node.
//! - `membership_changes` changes the membership.
//! - `state_export` exports the state for backups and restores a cluster from one.
//! - `compaction` bounds the log size.
//! - `stall_timer` detects a stalled disk or quorum.
//! - `cluster_clock` provides the cluster time.
//!
//! `handle`, `forward_to_leader`, `proposals`, `network` and `state_machine` are runtime-agnostic. The simulator runs
//! them with in-memory stores.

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
mod config;
mod election_view;
mod entry_display;
mod forward_response;
pub mod forward_to_leader;
mod membership_changes;
pub mod messages;
mod network;
mod partial_snapshot;
pub mod proposals;
mod read_index;
mod role_log;
mod server_changes;
mod startup;
mod state_export;
#[cfg(test)]
mod tests;
mod view_publisher;
mod vote_tracker;
mod writes;

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;
use tokio::sync::watch;

pub(crate) use self::change_feed::RevisionCompacted;
pub use self::config::RaftConfig;
use self::disk_space::DiskSpace;
pub(crate) use self::disk_space::reserved_bytes;
pub(crate) use self::error::StateHashError;
pub use self::error::{ElectionCampaignError, LeadershipTransferError, ProposeError, RaftError};
pub use self::forward_response::AppliedWrite;
pub use self::membership_changes::MembershipError;
pub use self::network::{RaftTransport, TransportError};
pub use self::state_export::ExportedState;
pub use self::types::{RaftCommand, RaftCommandOutcome};

use image_cloud_base::time;
use image_cloud_core::election::RaftView;
use image_cloud_core::ledger::Ledger;
use image_cloud_core::membership::Membership;
use image_cloud_core::membership::connection_policy::AckedLogPositions;
use image_cloud_protocol::cluster_version::ClusterVersion;
use image_cloud_protocol::codec;
use image_cloud_protocol::election::{ElectionCause, ElectionResult};
use image_cloud_protocol::id::{ClusterId, LogPosition, MemberId, Term};
use image_cloud_protocol::ledger::KvChange;
use image_cloud_protocol::log_tail::LogTail;
use image_cloud_protocol::status::{ClockSkew, ElectedCoordinator};
use image_cloud_protocol::time::MonotonicTime;
use image_cloud_protocol::user::UnixMillis;

use self::cluster_clock::ClusterClock;
use self::handle::RaftGroup;
use self::log_store::WeakLogStore;
use self::proposals::ProposalQueue;
use self::stall_timer::StallTimer;
use self::types::{Tokio, log_position};

/// The result of a committed and applied command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AppliedCommand {
    /// The command's position in the log.
    pub position: LogPosition,
    pub(crate) outcome: RaftCommandOutcome,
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
    pub(crate) fn fault(&self) -> watch::Receiver<Option<RaftError>> {
        self.fault.clone()
    }

    /// Returns the current term and last log position, or `None` if Raft has stopped. Queries Raft directly because
    /// views can be stale.
    pub(crate) async fn last_log_position(&self) -> Option<(Term, LogPosition)> {
        self.group.log_end().await.ok()
    }

    /// Returns the log position that each member has acknowledged. Empty if this node is not the leader.
    pub(crate) fn replication_progress(&self) -> AckedLogPositions {
        let receiver = self.group.raft().metrics();
        let metrics = receiver.borrow_watched();
        if metrics.state != ServerState::Leader {
            return AckedLogPositions::default();
        }
        let logs = metrics.replication.iter().flatten().map(|(member, matched)| (*member, log_position(*matched)));
        AckedLogPositions { term: Term(metrics.current_term), logs: logs.collect() }
    }

    /// Returns the number of requests forwarded to a leader since startup.
    pub(crate) fn forwarded_calls(&self) -> u64 {
        self.forwarded_calls.load(Ordering::Relaxed)
    }

    /// Returns whether this node is the leader, according to the latest Raft metrics.
    pub(crate) fn is_leader(&self) -> bool {
        self.group.ensure_leader().is_ok()
    }

    /// Returns the wall-clock time according to a quorum of voters. Falls back to the local clock if no quorum has been
    /// reached since startup.
    pub(crate) fn cluster_time(&self) -> UnixMillis {
        self.quorum_time().unwrap_or_else(|| UnixMillis(time::unix_millis()))
    }

    fn quorum_time(&self) -> Option<UnixMillis> {
        self.cluster_clock.now(self.last_applied_time())
    }

    /// Returns the timestamp of the last locally applied entry.
    fn last_applied_time(&self) -> UnixMillis {
        let (_applied_entries, date) = self.read(Ledger::date);
        date
    }

    /// Records the clock reading from another member's heartbeat.
    pub(crate) fn record_clock_sample(&self, member: MemberId, peer_time: UnixMillis, received_at: MonotonicTime) {
        self.cluster_clock.record_reading(member, peer_time, received_at);
    }

    /// Returns how much the local log can grow before it uses reserved disk space.
    pub(crate) fn disk_headroom(&self) -> u64 {
        let (_applied_entries, ledger_bytes) = self.read(Ledger::footprint_bytes);
        self.disk_space.headroom(ledger_bytes)
    }

    /// Records the disk headroom from another member's heartbeat.
    pub(crate) fn record_disk_headroom(&self, member: MemberId, bytes: u64) {
        self.disk_space.record_peer_headroom(member, bytes);
    }

    #[cfg(test)]
    pub(crate) fn disk_space(&self) -> &DiskSpace {
        &self.disk_space
    }

    /// Returns the members whose clocks deviate significantly from the cluster time.
    pub(crate) fn skewed_clocks(&self) -> Vec<ClockSkew> {
        self.cluster_clock.skewed_clocks(self.last_applied_time())
    }

    /// Returns the number of log fsyncs and their total duration.
    pub(crate) fn sync_stats(&self) -> (u64, Duration) {
        self.sync_timer.totals()
    }

    /// Waits until this node has applied every entry committed before the call. Works on both leaders and followers.
    pub(crate) async fn read_barrier(&self) -> Result<(), ProposeError> {
        forward_to_leader::read_barrier(self).await
    }

    /// Describes up to `limit` of the most recent log entries. Entries that only advance the ledger time are omitted
    /// unless `include_all` is set.
    pub(crate) async fn last_entries(&self, limit: usize, include_all: bool) -> io::Result<LogTail> {
        log_tail::tail_from_running_node(&self.log, self.group.me().node, &self.group.view(), limit, include_all).await
    }

    /// Runs `query` on the local ledger and returns the number of applied entries with its result. `query` must be
    /// fast, because it blocks applying entries.
    pub fn read<T>(&self, query: impl FnOnce(&Ledger) -> T) -> (u64, T) {
        let applied = self.group.machine().applied();
        (log_position(applied.last).length, query(applied.state.ledger()))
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
    pub(crate) fn changes_after(
        &self,
        revision: u64,
        prefix: &[u8],
        limit: usize,
    ) -> Result<(Vec<KvChange>, u64), RevisionCompacted> {
        self.group.machine().feed().changes_after(revision, prefix, limit)
    }

    /// Subscribes to the latest ledger revision.
    pub(crate) fn ledger_revision(&self) -> watch::Receiver<u64> {
        self.group.machine().feed().subscribe()
    }

    /// Returns the number of applied entries and the BLAKE3-256 hash of the state. Nodes that have applied the same
    /// entries return the same hash. This is slow for a large ledger, so call it only where blocking is allowed.
    ///
    /// # Errors
    /// Returns [`StateHashError::Busy`] if another hash is in progress. Each one occupies a core and holds a copy of
    /// the state.
    pub(crate) fn state_hash(&self) -> Result<(u64, [u8; 32]), StateHashError> {
        let _guard = self.hash_lock.try_lock().ok_or(StateHashError::Busy)?;
        let (applied_entries, state) = {
            let applied = self.group.machine().applied();
            (log_position(applied.last).length, applied.state.clone())
        };
        Ok((applied_entries, codec::hash(&state)?))
    }

    /// Handles a request that `caller` sent through its [`RaftTransport`].
    pub async fn receive(&self, caller: MemberId, request: Vec<u8>) -> Vec<u8> {
        self.disk_space.request_measurement();
        self.group.receive(caller, request, |write| forward_to_leader::handle_forwarded_write(self, write)).await
    }

    /// Returns the cluster version as applied on this node.
    pub(crate) fn cluster_version(&self) -> ClusterVersion {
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
    pub(crate) fn election_cause(&self, coordinator: ElectedCoordinator) -> Option<ElectionCause> {
        let applied = self.group.machine().applied();
        applied.state.elections().find(|result| result.coordinator == coordinator).map(|result| result.cause)
    }

    /// Returns how long the log has waited for an fsync to complete. Zero if none is pending.
    pub(crate) fn disk_wait_time(&self) -> Duration {
        self.sync_timer.elapsed(time::now())
    }

    /// Returns the shortest duration among the last few fsyncs. Zero if the log has been idle for a minute.
    pub(crate) fn sustained_sync_latency(&self) -> Duration {
        self.sync_timer.sustained_latency(time::now())
    }

    /// Stops Raft on this node.
    pub async fn shutdown(&self) {
        self.group.shutdown().await;
    }
}
