//! Batches writes to the *ledger* (the replicated state) into log entries. Writes that arrive while an entry is being
//! committed go into the next one, which also waits briefly for clients that are expected to write again
//! ([`GroupCommitPolicy`]).
//!
//! A lone write is proposed immediately, while hundreds of concurrent writes share one entry, its fsync and its
//! messages.
//!
//! The writes of one request form a single proposal: they take one queue slot, go into the same entry and get one
//! response.
//!
//! Backpressure (`limits.waiting_writes`) counts only queued proposals, not those being committed. Otherwise the
//! in-flight entry would hold every slot and the next batch could not fill, which reduces throughput under overload
//! from 90% of capacity to 60-80%. A separate byte limit covers both queued and in-flight writes.
//!
//! The ledger caches each write's result by request ID, so that a retry is not applied twice. It has one such
//! *deduplication table* for key-value writes and one for other commands. Results are evicted as the entries'
//! timestamps advance, so a write that has waited through a long pause of this process is *stale*: the ledger may no
//! longer recognize it as a duplicate.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use image_cloud_core::group_commit::GroupCommitPolicy;
use image_cloud_core::ledger::{IDLE_TICK_INTERVAL_MS, LeaderClock, Ledger};
use image_cloud_core::pause_detector::{Arrival, PauseDetector};
use image_cloud_protocol::id::Term;
use image_cloud_protocol::kv::MAX_OPERATIONS;
use image_cloud_protocol::ledger::{LedgerCommandResult, LedgerRequest, LedgerTime, LedgerWriteCommand};
use image_cloud_protocol::time::MonotonicTime;
use image_cloud_protocol::user::{MAX_NAME_BYTES, UnixMillis};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::type_config::TypeConfigExt;
use openraft::{AsyncRuntime, Instant, ServerState};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};

use crate::raft::error::{ProposeError, stale_write_error};
use crate::raft::handle::RaftGroup;
use crate::raft::types::{RaftCommand, RaftCommandOutcome, TypeConfig};

/// Maximum total size of queued and in-flight writes. A single proposal may exceed it.
const MAX_IN_FLIGHT_BYTES: u64 = 64 << 20;

/// Maximum number of writes per entry. Large enough for any single request.
const MAX_WRITES_PER_ENTRY: usize = 512;
const _: () = assert!(MAX_OPERATIONS <= MAX_WRITES_PER_ENTRY);

/// Maximum size of the writes in one entry, which must fit in a node protocol frame. A larger write gets its own entry.
const MAX_ENTRY_BYTES: u64 = 512 << 10;

/// Maximum size of the cached results of commands other than key-value writes: at least 400,000 results in five minutes.
/// Above this, new commands are rejected, because forgetting a result would let its duplicate be applied again.
const MAX_COMMAND_DEDUP_BYTES: u64 = 64 << 20;

/// If an entry takes longer than this to commit, the writes queued after it are rejected with "no quorum". They were
/// never proposed. A slow disk or slow network links extend this timeout.
const COMMIT_STALL_TIMEOUT: Duration = Duration::from_secs(1);

/// A commit takes up to two round trips to renew the leader lease, and one to replicate the entry.
const MAX_ROUND_TRIPS_PER_COMMIT: u32 = 3;

/// Interval at which an idle leader checks for expired keys, images, offers and links. Under load, regular entries
/// trigger expiry.
const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Interval at which a stopping node checks for pending writes.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The clocks that the batcher reads: a node's, or the simulator's.
pub trait ProposalClocks: Send + Sync + 'static {
    fn monotonic_time(&self) -> MonotonicTime;

    fn wall_time(&self) -> UnixMillis;

    /// Returns the wall-clock time of a majority, once it is known. `last_applied` is the date of the last applied entry.
    fn quorum_time(&self, last_applied: UnixMillis) -> Option<UnixMillis>;

    /// Records that the process is running, and returns the detector that tracks its pauses.
    fn observe_pauses(&self) -> PauseDetector;
}

/// The queue of writes waiting for a log entry. Clones share the same queue.
#[derive(Clone)]
pub struct ProposalQueue {
    queue: mpsc::Sender<QueuedProposal>,
    slots: Arc<Semaphore>,
    in_flight_bytes: Arc<AtomicU64>,
}

/// A proposal and its queue slot. The slot is released when the proposal is dequeued, so the queue refills during the
/// commit and the log never idles under overload.
type QueuedProposal = (WriteProposal, OwnedSemaphorePermit);

/// The writes of one request, which go into the same entry and get one response.
struct WriteProposal {
    writes: Vec<LedgerWriteCommand>,
    arrival: Arrival,
    reservation: ProposalByteReservation,
    reply_tx: oneshot::Sender<Result<Vec<LedgerCommandResult>, ProposeError>>,
}

/// What remains of a proposal while its writes are being committed.
struct CommitWaiter {
    reply_tx: oneshot::Sender<Result<Vec<LedgerCommandResult>, ProposeError>>,
    write_count: usize,
    /// Held until the response is sent.
    _reservation: ProposalByteReservation,
}

/// A proposal's share of the in-flight byte count, released on drop.
struct ProposalByteReservation {
    bytes: u64,
    total: Arc<AtomicU64>,
}

impl Drop for ProposalByteReservation {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

impl ProposalQueue {
    /// Spawns the batcher, which exits when the last clone is dropped. At most `capacity` proposals can be queued. New
    /// key-value writes are rejected while their deduplication table exceeds `max_kv_dedup_bytes`.
    pub fn start<R: AsyncRuntime>(
        group: RaftGroup<R>,
        clocks: impl ProposalClocks,
        capacity: usize,
        max_kv_dedup_bytes: u64,
    ) -> ProposalQueue {
        let (queue, receiver) = mpsc::channel(capacity);
        let batcher = ProposalBatcher::new(group, Box::new(clocks), receiver, max_kv_dedup_bytes);
        let _detached = R::spawn(batcher.run());
        ProposalQueue { queue, slots: Arc::new(Semaphore::new(capacity)), in_flight_bytes: Arc::default() }
    }

    /// Returns whether the queue is full, in which case the next write is rejected.
    pub(crate) fn is_full(&self) -> bool {
        self.slots.available_permits() == 0
    }

    /// Waits until every accepted write has completed.
    pub(crate) async fn wait_until_drained(&self) {
        while self.in_flight_bytes.load(Ordering::Relaxed) > 0 {
            tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
        }
    }

    /// Commits and applies the writes of one request, using a single queue slot. Their total size must not exceed the
    /// request size limit. They are rejected if the process has paused since their `arrival`.
    pub async fn write(
        &self,
        writes: Vec<LedgerWriteCommand>,
        arrival: Arrival,
    ) -> Result<Vec<LedgerCommandResult>, ProposeError> {
        let slot = self.slots.clone().try_acquire_owned().map_err(|_| ProposeError::Overloaded)?;
        let bytes = writes.iter().map(max_encoded_size).sum();
        let previous_bytes = self.in_flight_bytes.fetch_add(bytes, Ordering::Relaxed);
        let reservation = ProposalByteReservation { bytes, total: self.in_flight_bytes.clone() };
        let has_others_in_flight = previous_bytes > 0;
        if has_others_in_flight && previous_bytes + bytes > MAX_IN_FLIGHT_BYTES {
            return Err(ProposeError::Overloaded);
        }
        let (reply_tx, reply_rx) = oneshot::channel();
        let proposal = WriteProposal { writes, arrival, reservation, reply_tx };
        // Holding a slot guarantees capacity. If the queue is closed, the receive below fails.
        let _ = self.queue.try_send((proposal, slot));
        reply_rx.await.unwrap_or_else(|_| Err(ProposeError::Unknown("Raft is shutting down".to_owned())))
    }
}

/// Returns an upper bound on the encoded size of a write.
fn max_encoded_size(write: &LedgerWriteCommand) -> u64 {
    /// The request ID, the caller and a length.
    const WRITE_OVERHEAD_BYTES: u64 = 64;
    /// What an operation adds to its key and value: a tag, two lengths and two integers of up to 9 bytes.
    const OPERATION_OVERHEAD_BYTES: u64 = 32;
    /// A command without its variable parts, such as the user name or the image's rights.
    const COMMAND_BYTES: u64 = 512;
    /// One right to an image.
    const RIGHT_BYTES: u64 = 64;
    /// A margin for inbox and share link commands, whose `size_bytes` is only an estimate.
    const SAFETY_FACTOR: u64 = 2;

    let operation_bytes: u64 =
        write.operations().iter().map(|operation| operation.size_bytes() as u64 + OPERATION_OVERHEAD_BYTES).sum();
    let command_bytes = match &write.request {
        LedgerRequest::Kv(_) => 0,
        LedgerRequest::User { .. } => COMMAND_BYTES + MAX_NAME_BYTES as u64,
        LedgerRequest::ReserveUpload { .. } => COMMAND_BYTES,
        LedgerRequest::Image(command) => COMMAND_BYTES + RIGHT_BYTES * command.rights_count() as u64,
        LedgerRequest::Inbox(command) => COMMAND_BYTES + SAFETY_FACTOR * command.size_bytes() as u64,
        LedgerRequest::Link(command) => COMMAND_BYTES + SAFETY_FACTOR * command.size_bytes() as u64,
        LedgerRequest::Owner(command) => COMMAND_BYTES + command.size_bytes() as u64,
        LedgerRequest::Fenced { .. } => max_encoded_size(&write.unfenced()),
    };
    WRITE_OVERHEAD_BYTES + operation_bytes + command_bytes
}

/// The task that batches proposals into log entries and returns their results.
struct ProposalBatcher<R: AsyncRuntime> {
    group: RaftGroup<R>,
    queue: mpsc::Receiver<QueuedProposal>,
    max_kv_dedup_bytes: u64,
    clocks: Box<dyn ProposalClocks>,
    leader_clock: LeaderClock,
    group_commit: GroupCommitPolicy,
    /// A proposal that did not fit in the previous entry and starts the next batch.
    carry_over: Option<WriteProposal>,
    /// Set after an empty entry, whose purpose is to expire keys. More keys may be due, so the batcher checks again
    /// without waiting.
    may_have_more_to_expire: bool,
}

/// The two timestamps of an entry.
#[derive(Clone, Copy)]
struct EntryTimestamps {
    /// Follows the leader's monotonic clock, and is used for durations.
    ledger_time: LedgerTime,
    /// The wall-clock time of a quorum, used for signatures and absolute expiry times.
    cluster_time: UnixMillis,
}

impl<R: AsyncRuntime> ProposalBatcher<R> {
    fn new(
        group: RaftGroup<R>,
        clocks: Box<dyn ProposalClocks>,
        queue: mpsc::Receiver<QueuedProposal>,
        max_kv_dedup_bytes: u64,
    ) -> Self {
        ProposalBatcher {
            group,
            queue,
            max_kv_dedup_bytes,
            clocks,
            leader_clock: LeaderClock::default(),
            group_commit: GroupCommitPolicy::default(),
            carry_over: None,
            may_have_more_to_expire: false,
        }
    }

    /// Commits one batch at a time until all senders are dropped.
    async fn run(mut self) {
        loop {
            let timeout = if self.may_have_more_to_expire { Duration::ZERO } else { EXPIRY_CHECK_INTERVAL };
            let Some(first) = self.recv_timeout(timeout).await else {
                if self.queue.is_closed() {
                    return;
                }
                self.advance_time().await;
                continue;
            };

            let mut batch = self.collect_batch(first).await;
            let max_kv_dedup_bytes = self.max_kv_dedup_bytes;
            let timestamps = self.with_next_timestamps(|ledger, timestamps, is_leader| {
                if is_leader {
                    reject_over_dedup_limit(&mut batch, ledger, max_kv_dedup_bytes);
                }
                timestamps
            });
            // This check catches every pause up to now. A later pause is harmless, because the timestamps have already
            // been taken: an entry with timestamps from before the pause cannot evict the cached results that identify
            // these writes as duplicates. The two steps must therefore stay in this order.
            reject_stale_writes(&mut batch, self.clocks.observe_pauses());

            if batch.is_empty() {
                // Every write was rejected, so no regular entry advances the ledger time. Advance it anyway, or a full
                // deduplication table would never evict its results.
                self.advance_time().await;
            } else {
                self.commit(timestamps, batch).await;
            }
        }
    }

    /// Dequeues the next proposal without waiting.
    fn try_recv(&mut self) -> Option<WriteProposal> {
        if self.carry_over.is_some() {
            return self.carry_over.take();
        }
        let (proposal, _slot) = self.queue.try_recv().ok()?;
        Some(proposal)
    }

    /// Waits up to `timeout` for a proposal. Returns `None` immediately if the queue is closed.
    async fn recv_timeout(&mut self, timeout: Duration) -> Option<WriteProposal> {
        if let Some(proposal) = self.try_recv() {
            return Some(proposal);
        }
        match TypeConfig::<R>::timeout(timeout, self.queue.recv()).await {
            Ok(Some((proposal, _slot))) => Some(proposal),
            Ok(None) | Err(_) => None,
        }
    }

    /// Collects a batch: `first`, all queued proposals, and any that arrive within the group commit window.
    async fn collect_batch(&mut self, first: WriteProposal) -> Vec<WriteProposal> {
        let mut write_count = first.writes.len();
        let mut bytes = first.reservation.bytes;
        let mut batch = vec![first];
        let start = TypeConfig::<R>::now();
        while write_count < MAX_WRITES_PER_ENTRY && bytes < MAX_ENTRY_BYTES {
            let mut next = self.try_recv();
            let remaining_window = self.group_commit.wait(batch.len(), start.elapsed());
            if next.is_none()
                && let Some(timeout) = remaining_window
            {
                next = self.recv_timeout(timeout).await;
            }
            let Some(next) = next else { break };

            write_count += next.writes.len();
            bytes += next.reservation.bytes;
            let overflows_entry = write_count > MAX_WRITES_PER_ENTRY || bytes > MAX_ENTRY_BYTES;
            if overflows_entry {
                self.carry_over = Some(next);
                break;
            }
            batch.push(next);
        }
        batch
    }

    /// Advances the leader clock to obtain the next entry's timestamps. Then calls `read` with the locked ledger, those
    /// timestamps, and whether this node is the leader.
    fn with_next_timestamps<T>(&mut self, read: impl FnOnce(&Ledger, EntryTimestamps, bool) -> T) -> T {
        let (is_leader, term) = {
            let metrics = self.group.raft().server_metrics();
            let metrics = metrics.borrow_watched();
            (metrics.state == ServerState::Leader, Term(metrics.vote.leader_id().term))
        };
        if !is_leader {
            // The clock must restart each time this node becomes leader. It restarts by itself on a new term, but the
            // metrics may still show the old term at that moment, so reset it now.
            self.leader_clock = LeaderClock::default();
        }

        let applied = self.group.machine().applied();
        let ledger = applied.state.ledger();
        let last_ledger_time = ledger.stamp();
        let last_cluster_time = ledger.date();
        let quorum_time = self.clocks.quorum_time(last_cluster_time);

        // While the quorum time is unknown, the ledger time uses the local clock, whose skew barely affects it.
        let wall_time = quorum_time.unwrap_or_else(|| self.clocks.wall_time());
        let ledger_time =
            self.leader_clock.stamp(term, self.clocks.monotonic_time(), LedgerTime(wall_time.0), last_ledger_time);
        // The cluster time stands still instead, because a wrong value would cause expiries that cannot be undone.
        let cluster_time = quorum_time.unwrap_or(last_cluster_time);
        read(ledger, EntryTimestamps { ledger_time, cluster_time }, is_leader)
    }

    /// Commits a batch as one entry and sends the results. An empty batch only advances the ledger time.
    async fn commit(&mut self, timestamps: EntryTimestamps, batch: Vec<WriteProposal>) {
        let bytes: u64 = batch.iter().map(|proposal| proposal.reservation.bytes).sum();
        let mut writes = Vec::new();
        let mut waiters = Vec::with_capacity(batch.len());
        for proposal in batch {
            waiters.push(CommitWaiter {
                reply_tx: proposal.reply_tx,
                write_count: proposal.writes.len(),
                _reservation: proposal.reservation,
            });
            writes.extend(proposal.writes);
        }

        let start = TypeConfig::<R>::now();
        let group = self.group.clone();
        let command =
            RaftCommand::Ledger { stamp: timestamps.ledger_time, date: timestamps.cluster_time, writes: writes.into() };
        let mut commit = pin!(group.propose_timed(command, bytes as usize));
        // A proposed entry is never abandoned. The timeout only wakes this task to check for a stall.
        let commit_result = loop {
            match TypeConfig::<R>::timeout(COMMIT_STALL_TIMEOUT, &mut commit).await {
                Ok(commit_result) => break commit_result,
                Err(_timeout) => {
                    if start.elapsed() >= self.stall_timeout() {
                        self.reject_queued();
                    }
                }
            }
        };

        let is_empty_entry = waiters.is_empty();
        self.may_have_more_to_expire = is_empty_entry && commit_result.is_ok();
        if !is_empty_entry {
            let queued = self.queued_proposal_count();
            self.group_commit.entry_done(waiters.len(), start.elapsed(), queued);
        }
        self.send_results(waiters, commit_result.map(|applied| applied.outcome));
    }

    fn queued_proposal_count(&self) -> usize {
        let in_channel = self.queue.len();
        if self.carry_over.is_some() { in_channel + 1 } else { in_channel }
    }

    /// Returns how long an entry may take to commit before it counts as stalled.
    fn stall_timeout(&self) -> Duration {
        let disk_delay = self.group.slow_disk_delay();
        let network_delay = MAX_ROUND_TRIPS_PER_COMMIT * self.group.slowest_round_trip();
        COMMIT_STALL_TIMEOUT + disk_delay + network_delay
    }

    /// Sends each waiter its share of the entry's results, or the entry's error.
    fn send_results(&self, waiters: Vec<CommitWaiter>, outcome: Result<RaftCommandOutcome, ProposeError>) {
        match outcome {
            Ok(RaftCommandOutcome::Results(results)) => {
                let mut results = results.into_iter();
                for waiter in waiters {
                    let own_results = results.by_ref().take(waiter.write_count).collect();
                    // The caller may have dropped the receiver.
                    let _ = waiter.reply_tx.send(Ok(own_results));
                }
            }
            Ok(RaftCommandOutcome::Recorded) => {
                log::error!("node {}: batch of writes was applied without producing results", self.group.me());
            }
            Err(error) => {
                for waiter in waiters {
                    let _ = waiter.reply_tx.send(Err(error.clone()));
                }
            }
        }
    }

    /// Rejects all queued proposals because the in-flight entry is stalled.
    fn reject_queued(&mut self) {
        let error = match self.group.ensure_leader() {
            Ok(()) => ProposeError::NoQuorum,
            Err(error) => error,
        };
        while let Some(proposal) = self.try_recv() {
            // The caller may have dropped the receiver.
            let _ = proposal.reply_tx.send(Err(error.clone()));
        }
    }

    /// Commits an empty entry to advance the ledger time, if needed. Under load, regular entries advance it.
    async fn advance_time(&mut self) {
        // The clients of the previous batch are no longer expected to write again soon.
        self.group_commit = GroupCommitPolicy::default();
        self.may_have_more_to_expire = false;
        if let Some(timestamps) = self.empty_entry_timestamps() {
            let empty_batch = Vec::new();
            self.commit(timestamps, empty_batch).await;
        }
    }

    /// Returns the timestamps for an empty entry if this node is the leader and needs one. It does if something is due
    /// to expire now, or if something will expire later and the ledger time has not advanced for
    /// [`IDLE_TICK_INTERVAL_MS`].
    fn empty_entry_timestamps(&mut self) -> Option<EntryTimestamps> {
        self.with_next_timestamps(|ledger, timestamps, is_leader| {
            let EntryTimestamps { ledger_time, cluster_time } = timestamps;
            let last_ledger_time = ledger.stamp();
            let is_tick_due =
                ledger.has_pending_expiry() && ledger_time.0 >= last_ledger_time.0 + IDLE_TICK_INTERVAL_MS;
            let is_expiry_due = ledger.has_expired_keys(ledger_time) || ledger.is_expiry_due(cluster_time);
            if is_leader && (is_tick_due || is_expiry_due) { Some(timestamps) } else { None }
        })
    }
}

/// Rejects and removes the proposals whose results would not fit in their deduplication table.
fn reject_over_dedup_limit(batch: &mut Vec<WriteProposal>, ledger: &Ledger, max_kv_dedup_bytes: u64) {
    let is_kv_table_full = ledger.dedup_bytes() > max_kv_dedup_bytes;
    let is_command_table_full = ledger.unrecorded_dedup_bytes() > MAX_COMMAND_DEDUP_BYTES;
    if is_kv_table_full || is_command_table_full {
        reject_inadmissible(batch, |write| {
            let fits = match &write.request {
                LedgerRequest::Kv(_) => !is_kv_table_full,
                _ => !is_command_table_full || ledger.is_exempt_from_dedup_limit(write),
            };
            // A duplicate needs no space, because its result is already in the table.
            fits || ledger.is_duplicate(write)
        });
    }
}

/// Rejects and removes the proposals that contain a write for which `is_admissible` returns `false`.
fn reject_inadmissible(batch: &mut Vec<WriteProposal>, is_admissible: impl Fn(&LedgerWriteCommand) -> bool) {
    let (admitted, rejected): (Vec<_>, Vec<_>) =
        batch.drain(..).partition(|proposal| proposal.writes.iter().all(&is_admissible));
    *batch = admitted;
    for proposal in rejected {
        // The caller may have dropped the receiver.
        let _ = proposal.reply_tx.send(Err(ProposeError::Overloaded));
    }
}

/// Rejects and removes the proposals that may have waited through a pause of this node.
fn reject_stale_writes(batch: &mut Vec<WriteProposal>, detector: PauseDetector) {
    for proposal in batch.extract_if(.., |proposal| detector.is_stale(proposal.arrival)) {
        // The caller may have dropped the receiver.
        let _ = proposal.reply_tx.send(Err(stale_write_error()));
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use image_cloud_protocol::codec;
    use image_cloud_protocol::id::RequestId;
    use image_cloud_protocol::ledger::{KvOperation, KvPrecondition};
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::pause;

    fn random_operation(rng: &mut SmallRng) -> KvOperation {
        let key = Bytes::from(vec![u8::MAX; rng.random_range(0..300)]);
        let value = Bytes::from(vec![u8::MAX; rng.random_range(0..300)]);
        match rng.random_range(0..7) {
            0 => KvOperation::Put { key, value, expires_in_ms: rng.random_bool(0.5).then(|| rng.random()) },
            1 => KvOperation::Delete { key },
            2 => KvOperation::Add { key, by: rng.random(), floor: rng.random_bool(0.5).then(|| rng.random()) },
            3 => KvOperation::Require { key, expect: KvPrecondition::Absent },
            4 => KvOperation::Require { key, expect: KvPrecondition::Present },
            5 => KvOperation::Require { key, expect: KvPrecondition::ModRevision(rng.random()) },
            _ => KvOperation::Require { key, expect: KvPrecondition::Value(value) },
        }
    }

    #[test]
    fn encoded_size_never_exceeds_estimate() {
        for seed in 0..32 {
            println!("seed {seed}");
            let mut rng = SmallRng::seed_from_u64(seed);
            let operations: Vec<_> = (0..rng.random_range(0..300)).map(|_| random_operation(&mut rng)).collect();
            let write = LedgerWriteCommand::kv(RequestId(rng.random()), operations);
            assert!(codec::encode(&write).unwrap().len() as u64 <= max_encoded_size(&write));
        }
    }

    fn add() -> KvOperation {
        KvOperation::Add { key: Bytes::from_static(b"k"), by: 1, floor: None }
    }

    /// Followers and restarted nodes must be able to decode an entry with more operations than any real one.
    #[test]
    fn entry_with_many_operations_round_trips() {
        let write = LedgerWriteCommand::kv(RequestId([1; 16]), vec![add(); 256]);
        let command = RaftCommand::Ledger {
            stamp: LedgerTime(u64::MAX),
            date: UnixMillis(u64::MAX),
            writes: vec![write; MAX_WRITES_PER_ENTRY].into(),
        };
        let bytes = codec::encode(&command).unwrap();
        assert_eq!(codec::decode::<RaftCommand>(&bytes).unwrap(), command);
    }

    #[test]
    fn only_duplicates_are_admitted_when_dedup_table_is_full() {
        let total = Arc::<AtomicU64>::default();
        let new_proposal = |id: u8| {
            let (reply_tx, reply_rx) = oneshot::channel();
            let write = LedgerWriteCommand::kv(RequestId([id; 16]), vec![add()]);
            (
                WriteProposal {
                    writes: vec![write],
                    arrival: pause::request_arrival(),
                    reservation: ProposalByteReservation { bytes: 0, total: total.clone() },
                    reply_tx,
                },
                reply_rx,
            )
        };
        let ((duplicate, _reply_rx), (fresh, mut rejection)) = (new_proposal(1), new_proposal(2));
        let mut batch = vec![fresh, duplicate];
        reject_inadmissible(&mut batch, |write| write.id == RequestId([1; 16]));
        assert_eq!(batch.len(), 1);
        assert_eq!(rejection.try_recv().unwrap(), Err(ProposeError::Overloaded));
    }

    #[test]
    fn deletions_are_exempt_from_the_dedup_limit() {
        let is_exempt = |operations: Vec<KvOperation>| {
            Ledger::default().is_exempt_from_dedup_limit(&LedgerWriteCommand::kv(RequestId([1; 16]), operations))
        };
        let delete = || KvOperation::Delete { key: Bytes::from_static(b"k") };
        assert!(is_exempt(vec![delete()]));
        assert!(!is_exempt(vec![delete(), add()]));
    }
}
