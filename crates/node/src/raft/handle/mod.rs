//! A handle to this node's Raft instance, generic over the async runtime. The submodules add its operations.

mod campaign;
mod incoming;
mod requests;
#[cfg(test)]
mod tests;
mod transfer;

use std::error::Error as _;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use image_cloud_base::time;
use image_cloud_protocol::id::{LogPosition, MemberId, Term};
use image_cloud_protocol::time::MonotonicTime;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::Fatal;
use openraft::storage::RaftLogStorage;
use openraft::type_config::alias::InstantOf;
use openraft::{AsyncRuntime, Instant, Raft, SnapshotPolicy};
use parking_lot::{Mutex, MutexGuard};

use crate::raft::config::{RaftConfig, build_config};
use crate::raft::error::{ProposeError, RaftError};
use crate::raft::network::{RaftClientFactory, RaftTransport, ReplicationHealth};
use crate::raft::partial_snapshot::SnapshotReceiver;
use crate::raft::read_index::ReadIndexBatcher;
use crate::raft::stall_timer::StallTimer;
use crate::raft::state_machine::StateMachine;
use crate::raft::types::{TypeConfig, log_position};
use crate::raft::vote_tracker::VoteTracker;

/// Timeout for election-related calls to the local Raft instance, so that one stuck call cannot block the next round.
pub const LOCAL_RAFT_TIMEOUT: Duration = Duration::from_millis(100);

/// Timeout for a peer to report its last log position, even over a slow link. A leadership transfer needs this response
/// and must still finish within its own 800 ms limit.
pub const PEER_RPC_TIMEOUT: Duration = Duration::from_millis(600);

/// End-to-end timeout for a write or read on any node, including waits for the leader, a quorum and a leader change.
/// After it, a write's outcome is unknown.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the error for a write that exceeded `REQUEST_TIMEOUT`.
pub(crate) fn request_timeout_error() -> ProposeError {
    ProposeError::Unknown(format!("no response within {} s", REQUEST_TIMEOUT.as_secs()))
}

/// Maximum time that a slow disk adds to the timeouts of reads and queued writes.
const MAX_SLOW_DISK_DELAY: Duration = Duration::from_secs(3);

/// How long [`RaftGroup::loses_entries_to`] keeps reporting a link that lost entries.
const ENTRY_LOSS_TTL: Duration = Duration::from_secs(30);

/// A handle to this node's Raft instance. Clones share the same state.
pub struct RaftGroup<R: AsyncRuntime> {
    raft: Raft<TypeConfig<R>, StateMachine>,
    me: MemberId,
    machine: StateMachine,
    transport: Arc<dyn RaftTransport>,
    votes: Arc<VoteTracker>,
    /// Whether appends and heartbeats are paused. See [`RaftGroup::set_muted`].
    is_silent: Arc<AtomicBool>,
    round_trip_micros: Arc<AtomicU64>,
    replication_health: ReplicationHealth,
    /// How long a leader is considered live after its last message or its last quorum acknowledgment.
    leader_contact_ttl: Duration,
    partial_snapshot: Arc<Mutex<SnapshotReceiver>>,
    /// The leader that sent the most recently accepted append or snapshot.
    last_contact: Arc<Mutex<Option<LastLeaderContact<R>>>>,
    read_index_batcher: ReadIndexBatcher,
    /// Why this node last asked Raft to start an election. Used only for logging.
    candidacy_reason: Arc<Mutex<Option<&'static str>>>,
    /// Measures the log's fsyncs.
    sync_timer: Arc<StallTimer>,
    /// The leader has at most one entry of client writes (a ledger entry) in flight. This timer tracks how long that
    /// entry has waited for a quorum, excluding the expected transfer time.
    quorum_timer: Arc<StallTimer>,
    /// The term in which the in-flight ledger entry was proposed.
    quorum_timer_term: Arc<AtomicU64>,
    clock: fn() -> MonotonicTime,
    overwritten_entries: Arc<AtomicU64>,
}

impl<R: AsyncRuntime> Clone for RaftGroup<R> {
    fn clone(&self) -> Self {
        RaftGroup {
            raft: self.raft.clone(),
            me: self.me,
            machine: self.machine.clone(),
            transport: self.transport.clone(),
            votes: self.votes.clone(),
            is_silent: self.is_silent.clone(),
            round_trip_micros: self.round_trip_micros.clone(),
            replication_health: self.replication_health.clone(),
            leader_contact_ttl: self.leader_contact_ttl,
            partial_snapshot: self.partial_snapshot.clone(),
            last_contact: self.last_contact.clone(),
            read_index_batcher: self.read_index_batcher.clone(),
            candidacy_reason: self.candidacy_reason.clone(),
            sync_timer: self.sync_timer.clone(),
            quorum_timer: self.quorum_timer.clone(),
            quorum_timer_term: self.quorum_timer_term.clone(),
            clock: self.clock,
            overwritten_entries: self.overwritten_entries.clone(),
        }
    }
}

/// The sender and time of the last accepted append or snapshot. The time is recorded on two clocks: Raft's, which a
/// simulation can control, and the node's.
struct LastLeaderContact<R: AsyncRuntime> {
    leader: MemberId,
    raft_time: InstantOf<TypeConfig<R>>,
    node_time: MonotonicTime,
}

impl<R: AsyncRuntime> RaftGroup<R> {
    /// Starts Raft on the given storage. `snapshot_policy` is openraft's own snapshot policy; on a real node,
    /// `raft/compaction.rs` triggers snapshots instead.
    ///
    /// # Errors
    /// Returns [`RaftError::Settings`] for invalid timings, and [`RaftError::Stopped`] if openraft fails to start.
    pub async fn start<L: RaftLogStorage<TypeConfig<R>>>(
        settings: &RaftConfig,
        snapshot_policy: SnapshotPolicy,
        transport: Arc<dyn RaftTransport>,
        log_store: L,
        machine: StateMachine,
    ) -> Result<RaftGroup<R>, RaftError> {
        let me = settings.member;
        let votes = Arc::new(VoteTracker::default());
        let is_silent = Arc::new(AtomicBool::new(false));
        let round_trip_micros = Arc::new(AtomicU64::new(0));
        let replication_health = ReplicationHealth::default();
        let network = RaftClientFactory {
            local_id: me,
            transport: transport.clone(),
            vote_tracker: votes.clone(),
            is_muted: is_silent.clone(),
            round_trip_micros: round_trip_micros.clone(),
            replication_health: replication_health.clone(),
        };
        let openraft_config = Arc::new(build_config(settings, snapshot_policy)?);
        let raft = Raft::new(me, openraft_config, network, log_store, machine.clone())
            .await
            .map_err(|error| RaftError::Stopped { node: me, error: error.to_string() })?;
        Ok(RaftGroup {
            raft,
            me,
            machine,
            transport,
            votes,
            is_silent,
            round_trip_micros,
            replication_health,
            leader_contact_ttl: settings.election_max,
            partial_snapshot: Arc::default(),
            last_contact: Arc::default(),
            read_index_batcher: ReadIndexBatcher::default(),
            candidacy_reason: Arc::default(),
            sync_timer: Arc::default(),
            quorum_timer: Arc::default(),
            quorum_timer_term: Arc::default(),
            clock: time::now,
            overwritten_entries: Arc::default(),
        })
    }

    /// Sets the node's clock, and the timer of the log's fsyncs, so that timeouts allow for a slow disk.
    pub fn with_timers(self, clock: fn() -> MonotonicTime, sync_timer: Arc<StallTimer>) -> Self {
        RaftGroup { clock, sync_timer, ..self }
    }

    fn now(&self) -> MonotonicTime {
        (self.clock)()
    }

    /// Returns how much later a quorum may respond if its disks are as slow as the local one. A follower responds after
    /// the fsync in progress and the next one.
    pub(crate) fn slow_disk_delay(&self) -> Duration {
        let two_syncs = 2 * self.sync_timer.latency(self.now());
        two_syncs.min(MAX_SLOW_DISK_DELAY)
    }

    /// Returns the longest round trip to a follower, capped at the leader lease.
    pub(crate) fn slowest_round_trip(&self) -> Duration {
        let slowest = self.replication_health.lock().values().map(|health| health.round_trip).max();
        slowest.unwrap_or_default().min(self.lease())
    }

    /// Returns the [leader lease](RaftConfig::lease): how long a voter rejects candidates after contact with a leader.
    pub(crate) fn lease(&self) -> Duration {
        // openraft uses its maximum election timeout as the lease.
        Duration::from_millis(self.raft.config().election_timeout_max)
    }

    /// Returns the underlying openraft handle, for reading its metrics and for tests.
    pub fn raft(&self) -> &Raft<TypeConfig<R>, StateMachine> {
        &self.raft
    }

    pub fn me(&self) -> MemberId {
        self.me
    }

    /// Returns the state machine.
    pub fn machine(&self) -> &StateMachine {
        &self.machine
    }

    pub(crate) fn transport(&self) -> &dyn RaftTransport {
        self.transport.as_ref()
    }

    /// Pauses or resumes the leader's appends, including heartbeats. A leader without a quorum must pause them, or
    /// it would prevent the followers that it can still reach from electing a new leader. Votes and queries are still
    /// served.
    pub fn set_muted(&self, is_silent: bool) {
        self.is_silent.store(is_silent, Ordering::Relaxed);
    }

    /// Returns the round-trip time of the last heartbeat that this node sent as leader.
    pub(crate) fn round_trip(&self) -> Duration {
        Duration::from_micros(self.round_trip_micros.load(Ordering::Relaxed))
    }

    /// Returns how long ago this leader sent the latest message that a quorum has acknowledged, if there is one.
    pub(crate) fn quorum_ack_age(&self) -> Option<Duration> {
        self.raft.data_metrics().borrow_watched().last_quorum_acked.map(|sent_at| sent_at.elapsed())
    }

    /// Returns how many uncommitted entries of this node's log a leader has replaced since startup.
    pub fn overwritten_entries(&self) -> u64 {
        self.overwritten_entries.load(Ordering::Relaxed)
    }

    /// Whether entries that this node sent to `member` were lost in the last 30 seconds although heartbeats arrived. A
    /// loss is still reported after this node has stopped being the leader.
    pub(crate) fn loses_entries_to(&self, member: MemberId) -> bool {
        let replication_health = self.replication_health.lock();
        let last_loss = replication_health.get(&member).and_then(|health| health.last_append_loss);
        last_loss.is_some_and(|lost_at| time::now().since(lost_at) < ENTRY_LOSS_TTL)
    }

    /// Returns this node's current term and last log position.
    ///
    /// # Errors
    /// Fails if Raft has stopped.
    pub async fn log_end(&self) -> Result<(Term, LogPosition), Fatal<TypeConfig<R>>> {
        let query = self.raft.with_raft_state(|state| {
            let term = Term(state.vote_ref().leader_id().term);
            let last_log = log_position(state.log_ids.last().copied());
            (term, last_log)
        });
        query.await
    }

    pub(crate) fn votes(&self) -> &VoteTracker {
        &self.votes
    }

    /// Returns the reason for the candidacy that has just started. If this node set no reason, Raft's own timer
    /// started the candidacy.
    pub(crate) fn take_candidacy_reason(&self) -> &'static str {
        self.candidacy_reason.lock().take().unwrap_or("election timeout")
    }

    fn set_candidacy_reason(&self, reason: &'static str) {
        *self.candidacy_reason.lock() = Some(reason);
    }

    /// Returns the time at which this node last received an append, heartbeat or snapshot from a leader.
    pub fn last_append(&self) -> Option<MonotonicTime> {
        self.lock_last_contact().as_ref().map(|contact| contact.node_time)
    }

    fn lock_last_contact(&self) -> MutexGuard<'_, Option<LastLeaderContact<R>>> {
        self.last_contact.lock()
    }

    /// Frees a partly received snapshot if the leader has stopped sending it.
    pub(super) fn expire_partial_snapshot(&self) {
        self.partial_snapshot.lock().expire(self.now());
    }

    /// Stops Raft. The log closes shortly afterward, when its last handle is dropped.
    pub async fn shutdown(&self) {
        if self.raft.shutdown().await.is_err() {
            verbose!("node {}: the Raft task panicked", self.me);
        }
        *self.partial_snapshot.lock() = SnapshotReceiver::default();
    }

    pub(crate) fn to_raft_error(&self, fatal: &Fatal<TypeConfig<R>>) -> RaftError {
        let node = self.me;
        let Fatal::StorageError(fault) = fatal else {
            return RaftError::Stopped { node, error: fatal.to_string() };
        };
        let error = match fault.source() {
            Some(source) => source.to_string(),
            None => fault.to_string(),
        };
        // openraft prefixes the OS error message with its type name.
        let error = error.strip_prefix("std::io::error::Error: ").unwrap_or(&error).to_owned();
        RaftError::Disk { node, error }
    }
}

/// A call to the local Raft instance exceeded [`LOCAL_RAFT_TIMEOUT`].
struct RaftTimeout;

async fn with_timeout<R: AsyncRuntime, F: Future + Send>(future: F) -> Result<F::Output, RaftTimeout> {
    R::timeout(LOCAL_RAFT_TIMEOUT, future).await.map_err(|_| RaftTimeout)
}
