//! Batches ledger writes into log entries. Writes that arrive while an entry is being committed go into the next one,
//! which also waits briefly for clients that are expected to write again ([`GroupCommit`]).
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

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use image_cloud_base::id::Term;
use image_cloud_base::protocol::frame::time_on_the_way;
use image_cloud_base::protocol::kv::OPERATIONS_LIMIT;
use image_cloud_base::protocol::ledger::{Answer, Request, Stamp, Write};
use image_cloud_base::protocol::user::{Date, NAME_LIMIT};
use image_cloud_base::time;
use image_cloud_core::group_commit::GroupCommit;
use image_cloud_core::ledger::{IDLE_MS, LeaderClock, Ledger};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::type_config::TypeConfigExt;
use openraft::{AsyncRuntime, Instant, ServerState};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};

use crate::raft::cluster_clock::ClusterClock;
use crate::raft::error::ProposeError;
use crate::raft::group::Group;
use crate::raft::stall_timer::WaitClock;
use crate::raft::types::{Command, Outcome, Types};

/// Maximum total size of queued and in-flight writes. A single proposal may exceed it.
const WAITING_BYTES_LIMIT: u64 = 64 << 20;

/// Maximum number of writes per entry. Large enough for any single request.
const ENTRY_WRITES: usize = 512;
const _: () = assert!(OPERATIONS_LIMIT <= ENTRY_WRITES);

/// Maximum size of the writes in one entry, which must fit in a node protocol frame. A larger write gets its own entry.
const ENTRY_BYTES: u64 = 512 << 10;

/// Maximum size of the cached results of no-op image commands: about 400,000 results in four minutes. Above this, new
/// image commands are rejected.
const WITHOUT_TRACE_LIMIT_BYTES: u64 = 64 << 20;

/// If an entry takes longer than this to commit, the writes queued after it are rejected with "no quorum". They were
/// never proposed.
const STALLED_AFTER: Duration = Duration::from_secs(1);

/// Interval at which an idle leader checks for expired keys. Under load, regular entries trigger expiry.
const EXPIRY_CHECK: Duration = Duration::from_millis(100);

/// Interval at which a stopping node checks for pending writes.
const ANSWERED_CHECK: Duration = Duration::from_millis(1);

/// The queue of writes waiting for a log entry. Clones share the same queue.
#[derive(Clone)]
pub(crate) struct Proposals {
    queue: mpsc::Sender<Queued>,
    confirmations: Arc<WaitClock>,
    slots: Arc<Semaphore>,
    bytes: Arc<AtomicU64>,
}

/// A proposal and its queue slot. The slot is released when the proposal is dequeued, so the queue refills during the
/// commit and the log never idles under overload.
type Queued = (Waiting, OwnedSemaphorePermit);

/// The writes of one request, which go into the same entry and get one response.
struct Waiting {
    writes: Vec<Write>,
    size: CountedBytes,
    answer: oneshot::Sender<Result<Vec<Answer>, ProposeError>>,
}

/// A proposal's share of the in-flight byte count, released on drop.
struct CountedBytes {
    bytes: u64,
    all: Arc<AtomicU64>,
}

impl Drop for CountedBytes {
    fn drop(&mut self) {
        self.all.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

impl Proposals {
    /// Spawns the batcher, which exits when the last clone is dropped. At most `capacity` proposals can be queued. New
    /// writes are rejected while the deduplication table exceeds `max_dedup_bytes`.
    pub fn start<R: AsyncRuntime>(
        group: Group<R>,
        cluster_clock: ClusterClock,
        limit: usize,
        answers_bytes: u64,
    ) -> Proposals {
        let (queue, waiting) = mpsc::channel(limit);
        let confirmations = Arc::<WaitClock>::default();
        drop(R::spawn(Batcher::new(group, cluster_clock, waiting, answers_bytes, confirmations.clone()).run()));
        Proposals { queue, confirmations, slots: Arc::new(Semaphore::new(limit)), bytes: Arc::default() }
    }

    /// Returns whether the queue is full, in which case the next write is rejected.
    pub fn is_full(&self) -> bool {
        self.slots.available_permits() == 0
    }

    /// Returns how long the in-flight entry has waited for a quorum, excluding the expected transfer time. Zero if no
    /// entry is in flight.
    pub fn unconfirmed(&self) -> Duration {
        self.confirmations.waits(time::now())
    }

    /// Waits until every accepted write has completed.
    pub async fn all_answered(&self) {
        while self.bytes.load(Ordering::Relaxed) > 0 {
            tokio::time::sleep(ANSWERED_CHECK).await;
        }
    }

    /// Commits and applies the writes of one request, using a single queue slot. Their total size must not exceed the
    /// request size limit.
    pub async fn write(&self, writes: Vec<Write>) -> Result<Vec<Answer>, ProposeError> {
        let slot = self.slots.clone().try_acquire_owned().map_err(|_| ProposeError::Overloaded)?;
        let bytes = writes.iter().map(encoded_at_most).sum();
        let before = self.bytes.fetch_add(bytes, Ordering::Relaxed);
        let size = CountedBytes { bytes, all: self.bytes.clone() };
        if before > 0 && before + bytes > WAITING_BYTES_LIMIT {
            return Err(ProposeError::Overloaded);
        }
        let (answer, answered) = oneshot::channel();
        // Holding a slot guarantees capacity. If the queue is closed, the receive below fails.
        let _ = self.queue.try_send((Waiting { writes, size, answer }, slot));
        answered.await.unwrap_or_else(|_| Err(ProposeError::Unknown("raft is stopping".to_owned())))
    }
}

/// Returns an upper bound on the encoded size of a write.
///
/// An operation consists of its key and value, a tag, two lengths and two integers of up to 9 bytes. The write adds the
/// request ID, the caller and a length. A user or image command takes less than 512 bytes, excluding the user name or
/// the image's rights. Each right takes less than 64 bytes.
fn encoded_at_most(write: &Write) -> u64 {
    let operations = write.operations().iter().map(|operation| operation.size_bytes() as u64 + 32);
    let others = match &write.request {
        Request::Kv(_) => 0,
        Request::User { .. } => 512 + NAME_LIMIT as u64,
        Request::Image(command) => 512 + 64 * command.rights() as u64,
        Request::Letter(command) => 512 + 2 * command.size_bytes() as u64,
        Request::Link(command) => 512 + 2 * command.size_bytes() as u64,
    };
    64 + operations.sum::<u64>() + others
}

/// The task that batches proposals into log entries and returns their results.
struct Batcher<R: AsyncRuntime> {
    group: Group<R>,
    queue: mpsc::Receiver<Queued>,
    answers_bytes: u64,
    cluster_clock: ClusterClock,
    clock: LeaderClock,
    group_commit: GroupCommit,
    /// A proposal that did not fit in the previous entry and starts the next batch.
    left_over: Option<Waiting>,
    /// Tracks how long the in-flight entry has waited for a quorum, excluding the expected transfer time.
    confirmations: Arc<WaitClock>,
    /// Set after an empty entry is applied, since more keys may be due to expire.
    is_expiring: bool,
}

/// The two timestamps of an entry.
#[derive(Clone, Copy)]
struct Times {
    /// Ledger time, used for durations.
    stamp: Stamp,
    /// Cluster wall-clock time, used for signatures and absolute expiry times.
    date: Date,
}

impl<R: AsyncRuntime> Batcher<R> {
    fn new(
        group: Group<R>,
        cluster_clock: ClusterClock,
        queue: mpsc::Receiver<Queued>,
        answers_bytes: u64,
        confirmations: Arc<WaitClock>,
    ) -> Self {
        Batcher {
            group,
            queue,
            answers_bytes,
            cluster_clock,
            clock: LeaderClock::default(),
            group_commit: GroupCommit::default(),
            left_over: None,
            confirmations,
            is_expiring: false,
        }
    }

    /// Commits one batch at a time until all senders are dropped.
    async fn run(mut self) {
        loop {
            match self.next(if self.is_expiring { Duration::ZERO } else { EXPIRY_CHECK }).await {
                Some(first) => {
                    let mut taken = self.gather(first).await;
                    let times = self.times(&mut taken);
                    if taken.is_empty() {
                        // The deduplication table is full and every write was rejected. Only advancing time evicts its
                        // results.
                        self.advance_time().await;
                    } else {
                        self.commit(times, taken).await;
                    }
                }
                None if self.queue.is_closed() => return,
                None => self.advance_time().await,
            }
        }
    }

    /// Dequeues the next proposal without waiting.
    fn take_waiting(&mut self) -> Option<Waiting> {
        self.left_over.take().or_else(|| self.queue.try_recv().ok().map(|(waiting, _)| waiting))
    }

    /// Waits up to `timeout` for a proposal. Returns `None` immediately if the queue is closed.
    async fn next(&mut self, pause: Duration) -> Option<Waiting> {
        if let Some(waiting) = self.take_waiting() {
            return Some(waiting);
        }
        let received = Types::<R>::timeout(pause, self.queue.recv()).await;
        received.ok().flatten().map(|(waiting, _)| waiting)
    }

    /// Collects a batch: `first`, all queued proposals, and any that arrive within the group commit window.
    async fn gather(&mut self, first: Waiting) -> Vec<Waiting> {
        let (mut writes, mut bytes) = (first.writes.len(), first.size.bytes);
        let mut taken = vec![first];
        let begun = Types::<R>::now();
        while writes < ENTRY_WRITES && bytes < ENTRY_BYTES {
            let next = match (self.take_waiting(), self.group_commit.wait(taken.len(), begun.elapsed())) {
                (Some(next), _) => next,
                (None, Some(wait)) => match self.next(wait).await {
                    Some(next) => next,
                    None => break,
                },
                (None, None) => break,
            };
            (writes, bytes) = (writes + next.writes.len(), bytes + next.size.bytes);
            if writes > ENTRY_WRITES || bytes > ENTRY_BYTES {
                self.left_over = Some(next);
                break;
            }
            taken.push(next);
        }
        taken
    }

    /// Rejects and removes the proposals whose results would not fit in the deduplication table, and returns the
    /// timestamps for the next entry.
    fn times(&mut self, taken: &mut Vec<Waiting>) -> Times {
        let limit = self.answers_bytes;
        self.read(|ledger, times, leads| {
            let is_full = ledger.answers_bytes() > limit;
            let is_full_without_trace = ledger.without_trace_bytes() > WITHOUT_TRACE_LIMIT_BYTES;
            if leads && (is_full || is_full_without_trace) {
                refuse_new(taken, |write| {
                    let would_be_kept = match &write.request {
                        Request::Kv(_) => is_full,
                        Request::User { .. } | Request::Letter(_) | Request::Link(_) => false,
                        Request::Image(command) => is_full_without_trace && !command.action.passes_a_full_memory(),
                    };
                    !would_be_kept || ledger.has_answered(write)
                });
            }
            times
        })
    }

    /// Calls the closure with the ledger, the timestamps for the next entry, and whether this node is the leader.
    fn read<T>(&mut self, read: impl FnOnce(&Ledger, Times, bool) -> T) -> T {
        let (leads, term) = {
            let metrics = self.group.raft().server_metrics();
            let metrics = metrics.borrow_watched();
            (metrics.state == ServerState::Leader, Term(metrics.vote.leader_id().term))
        };
        if !leads {
            // Reset the clock now, because the metrics may still show the old term when this node next becomes leader.
            self.clock = LeaderClock::default();
        }
        let applied = self.group.machine().applied();
        let ledger = applied.state.ledger();
        let known = self.cluster_clock.date(ledger.date());
        // Until the quorum time is known, the local clock drives ledger time, where skew has little effect. It must not
        // set the wall-clock timestamp, which can never move backward.
        let wall = known.unwrap_or_else(|| Date(time::unix_millis()));
        let stamp = self.clock.stamp(term, time::now(), Stamp(wall.0), ledger.stamp());
        read(ledger, Times { stamp, date: known.unwrap_or(ledger.date()) }, leads)
    }

    /// Commits a batch as one entry and sends the results. An empty batch only advances the ledger time.
    async fn commit(&mut self, Times { stamp, date }: Times, taken: Vec<Waiting>) {
        let bytes: u64 = taken.iter().map(|waiting| waiting.size.bytes).sum();
        let mut writes = Vec::new();
        let mut waiters = Vec::with_capacity(taken.len());
        for waiting in taken {
            waiters.push((waiting.answer, waiting.writes.len(), waiting.size));
            writes.extend(waiting.writes);
        }
        let begun = Types::<R>::now();
        self.confirmations.begin(time::now() + time_on_the_way(bytes as usize));
        let group = self.group.clone();
        let mut applied = pin!(group.propose(Command::Ledger { stamp, date, writes: writes.into() }));
        let applied = loop {
            match Types::<R>::timeout(STALLED_AFTER, &mut applied).await {
                Ok(applied) => break applied,
                Err(_) => self.refuse_waiting(),
            }
        };
        self.confirmations.end();
        self.is_expiring = waiters.is_empty() && applied.is_ok();
        if !waiters.is_empty() {
            let others = self.queue.len() + usize::from(self.left_over.is_some());
            self.group_commit.entry_done(waiters.len(), begun.elapsed(), others);
        }
        match applied.map(|applied| applied.outcome) {
            Ok(Outcome::Answered(answers)) => {
                let mut answers = answers.into_iter();
                for (waiter, writes, _) in waiters {
                    // The caller may have dropped the receiver.
                    let _ = waiter.send(Ok(answers.by_ref().take(writes).collect()));
                }
            }
            Ok(Outcome::Recorded) => log::error!("node {}: writes were taken for something else", self.group.me()),
            Err(error) => {
                for (waiter, ..) in waiters {
                    let _ = waiter.send(Err(error.clone()));
                }
            }
        }
    }

    /// Rejects all queued proposals because the in-flight entry is stalled.
    fn refuse_waiting(&mut self) {
        let why = self.group.must_lead().err().unwrap_or(ProposeError::NoQuorum);
        while let Some(waiting) = self.take_waiting() {
            // The caller may have dropped the receiver.
            let _ = waiting.answer.send(Err(why.clone()));
        }
    }

    /// Commits an empty entry to advance the ledger time, if needed. Under load, regular entries advance it.
    async fn advance_time(&mut self) {
        // The clients of the previous batch are no longer expected to write again soon.
        self.group_commit = GroupCommit::default();
        self.is_expiring = false;
        if let Some(times) = self.times_without_writes() {
            self.commit(times, Vec::new()).await;
        }
    }

    /// Returns the timestamps for an empty entry if the leader needs one: either something is due to expire, or
    /// something depends on the ledger time and it is at least [`IDLE_MS`] old.
    fn times_without_writes(&mut self) -> Option<Times> {
        self.read(|ledger, times, leads| {
            let is_idle = ledger.waits_for_time() && times.stamp.0 >= ledger.stamp().0 + IDLE_MS;
            let is_due = ledger.is_due(times.stamp) || ledger.has_images_due(times.date);
            (leads && (is_idle || is_due)).then_some(times)
        })
    }
}

/// Rejects and removes the proposals that would grow the deduplication table.
fn refuse_new(taken: &mut Vec<Waiting>, needs_no_room: impl Fn(&Write) -> bool) {
    let (known, new): (Vec<_>, Vec<_>) = taken.drain(..).partition(|waiting| waiting.writes.iter().all(&needs_no_room));
    *taken = known;
    for waiting in new {
        // The caller may have dropped the receiver.
        let _ = waiting.answer.send(Err(ProposeError::Overloaded));
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use image_cloud_base::id::RequestId;
    use image_cloud_base::protocol::codec;
    use image_cloud_base::protocol::ledger::{Expectation, KvOperation};
    use proptest::prelude::*;

    use super::*;

    fn operation() -> impl Strategy<Value = KvOperation> {
        let bytes = || prop::collection::vec(any::<u8>(), 0..300).prop_map(Bytes::from);
        let expect = prop_oneof![
            Just(Expectation::Absent),
            Just(Expectation::Present),
            any::<u64>().prop_map(Expectation::ModRevision),
            bytes().prop_map(Expectation::Value),
        ];
        prop_oneof![
            (bytes(), bytes(), any::<Option<u64>>()).prop_map(|(key, value, expires_in_ms)| KvOperation::Put {
                key,
                value,
                expires_in_ms
            }),
            bytes().prop_map(|key| KvOperation::Delete { key }),
            (bytes(), expect).prop_map(|(key, expect)| KvOperation::Require { key, expect }),
            (bytes(), any::<i64>(), any::<Option<i64>>()).prop_map(|(key, by, floor)| KvOperation::Add {
                key,
                by,
                floor
            }),
        ]
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn an_encoded_write_is_no_larger_than_estimated(
            id in any::<[u8; 16]>(),
            operations in prop::collection::vec(operation(), 0..300),
        ) {
            let write = Write::kv(RequestId(id), operations);
            prop_assert!(codec::encode(&write).unwrap().len() as u64 <= encoded_at_most(&write));
        }
    }

    fn add() -> KvOperation {
        KvOperation::Add { key: Bytes::from_static(b"k"), by: 1, floor: None }
    }

    /// Followers and restarted nodes must be able to decode an entry with more operations than any real one.
    #[test]
    fn an_entry_of_very_many_operations_can_be_decoded() {
        let write = Write::kv(RequestId([1; 16]), vec![add(); 256]);
        let command =
            Command::Ledger { stamp: Stamp(u64::MAX), date: Date(u64::MAX), writes: vec![write; ENTRY_WRITES].into() };
        let bytes = codec::encode(&command).unwrap();
        assert_eq!(codec::decode::<Command>(&bytes).unwrap(), command);
    }

    #[test]
    fn only_repeated_writes_pass_while_the_memory_for_answers_is_full() {
        let all = Arc::<AtomicU64>::default();
        let waiting = |id: u8| {
            let (answer, answered) = oneshot::channel();
            let write = Write::kv(RequestId([id; 16]), vec![add()]);
            (Waiting { writes: vec![write], size: CountedBytes { bytes: 0, all: all.clone() }, answer }, answered)
        };
        let ((known, _keep), (new, mut refused)) = (waiting(1), waiting(2));
        let mut taken = vec![new, known];
        refuse_new(&mut taken, |write| write.id == RequestId([1; 16]));
        assert_eq!(taken.len(), 1);
        assert_eq!(refused.try_recv().unwrap(), Err(ProposeError::Overloaded));
    }
}
