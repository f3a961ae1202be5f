//! Gathers writes of the ledger into log entries. Writes that wait while one entry is committed go into the next, which also waits a moment
//! for clients that are expected to write again ([`GroupCommit`]).
//!
//! So a single write is proposed at once, and hundreds of writes share an entry, its sync and its messages.
//!
//! The writes of one message stay together: in the queue, where they count as one, in the entry, and in the answer.
//!
//! A leader refuses a write if too many others wait for the next entry (`limits.waiting_writes`), not if too many are unanswered. Otherwise
//! the writes of the entry that is being committed would take all places, and none could wait for the next entry. Under overload that
//! leaves 0.6 to 0.8 of the capacity instead of 0.9. A second limit, on bytes, counts all unanswered writes.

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

/// The most bytes of unanswered writes: 64 MiB. A single write may exceed it.
const WAITING_BYTES_LIMIT: u64 = 64 << 20;

/// The most writes in one entry, which takes those of any one message.
const ENTRY_WRITES: usize = 512;
const _: () = assert!(OPERATIONS_LIMIT <= ENTRY_WRITES);

/// The most bytes of writes in one entry, which must fit a frame of the node protocol. A single larger write gets an entry of its own.
const ENTRY_BYTES: u64 = 512 << 10;

/// The most bytes of kept answers to commands on images that changed nothing: 64 MiB, or some 400,000 answers in four minutes. Above this,
/// new commands on images are refused.
const WITHOUT_TRACE_LIMIT_BYTES: u64 = 64 << 20;

/// How long an entry may take to be committed. After that, the writes that wait behind it are refused with "no quorum": they were not
/// accepted.
const STALLED_AFTER: Duration = Duration::from_secs(1);

/// How often a leader without writes checks whether a key is due to expire. Otherwise the entries of the writes let keys expire.
const EXPIRY_CHECK: Duration = Duration::from_millis(100);

/// How often a node that is about to stop checks whether all writes are answered.
const ANSWERED_CHECK: Duration = Duration::from_millis(1);

/// The queue in which writes wait for a log entry. Clones share it.
#[derive(Clone)]
pub(crate) struct Proposals {
    queue: mpsc::Sender<Queued>,
    confirmations: Arc<WaitClock>,
    slots: Arc<Semaphore>,
    bytes: Arc<AtomicU64>,
}

/// Waiting writes, with their slot in the queue. The slot is free again as soon as an entry takes the writes. So others can wait while that
/// entry is committed, and the log is never idle under overload.
type Queued = (Waiting, OwnedSemaphorePermit);

/// The writes of one message, which go into the same entry and are answered together.
struct Waiting {
    writes: Vec<Write>,
    size: CountedBytes,
    answer: oneshot::Sender<Result<Vec<Answer>, ProposeError>>,
}

/// Counts the bytes of writes among all unanswered ones, until the writes are answered and this is dropped.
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
    /// Starts the batcher, which ends when the last clone is dropped. At most `limit` writes may wait for an entry. While the kept answers
    /// take more than `answers_bytes`, new writes are refused.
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

    /// Whether the queue is full, so that the next write is refused.
    pub fn is_full(&self) -> bool {
        self.slots.available_permits() == 0
    }

    /// For how long no majority has confirmed an entry, not counting the time that its bytes may take. Zero while no entry is under way.
    pub fn unconfirmed(&self) -> Duration {
        self.confirmations.waits(time::now())
    }

    /// Resolves when every write that was taken is answered.
    pub async fn all_answered(&self) {
        while self.bytes.load(Ordering::Relaxed) > 0 {
            tokio::time::sleep(ANSWERED_CHECK).await;
        }
    }

    /// Commits and applies the writes of one message, which count as one among those that wait. They have the size of one request at most.
    ///
    /// # Errors
    /// [`ProposeError`].
    pub async fn write(&self, writes: Vec<Write>) -> Result<Vec<Answer>, ProposeError> {
        let slot = self.slots.clone().try_acquire_owned().map_err(|_| ProposeError::Overloaded)?;
        let bytes = writes.iter().map(encoded_at_most).sum();
        let before = self.bytes.fetch_add(bytes, Ordering::Relaxed);
        let size = CountedBytes { bytes, all: self.bytes.clone() };
        if before > 0 && before + bytes > WAITING_BYTES_LIMIT {
            return Err(ProposeError::Overloaded);
        }
        let (answer, answered) = oneshot::channel();
        // The slot guarantees that the queue has room. If the queue is closed, waiting for the answer fails.
        let _ = self.queue.try_send((Waiting { writes, size, answer }, slot));
        answered.await.unwrap_or_else(|_| Err(ProposeError::Unknown("raft is stopping".to_owned())))
    }
}

/// An upper bound for the size of a write in the log.
///
/// An operation takes its key and value, a tag, two lengths and two numbers of at most 9 bytes. The write adds the request id, the caller
/// and a length. A command on users or images takes less than 512 bytes, a user's name or the rights of an image not counted. Each right
/// takes less than 64 bytes.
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

/// Gathers waiting writes into log entries, and hands out the answers.
struct Batcher<R: AsyncRuntime> {
    group: Group<R>,
    queue: mpsc::Receiver<Queued>,
    answers_bytes: u64,
    cluster_clock: ClusterClock,
    clock: LeaderClock,
    group_commit: GroupCommit,
    /// The writes of a message that did not fit the last entry, and go into the next.
    left_over: Option<Waiting>,
    /// Measures how long the entry under way has waited for a majority, not counting the time that its bytes may take.
    confirmations: Arc<WaitClock>,
    /// Set if an entry without writes was just applied: more keys may be due to expire.
    is_expiring: bool,
}

/// The two times of an entry.
#[derive(Clone, Copy)]
struct Times {
    /// The ledger's time, for spans.
    stamp: Stamp,
    /// The date, for signatures and for what expires on a date.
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

    /// Makes one entry after the other, until nobody can send a write any more.
    async fn run(mut self) {
        loop {
            match self.next(if self.is_expiring { Duration::ZERO } else { EXPIRY_CHECK }).await {
                Some(first) => {
                    let mut taken = self.gather(first).await;
                    let times = self.times(&mut taken);
                    if taken.is_empty() {
                        // All writes were refused because the memory for answers is full. Only time makes room there.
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

    /// The next write, if one waits.
    fn take_waiting(&mut self) -> Option<Waiting> {
        self.left_over.take().or_else(|| self.queue.try_recv().ok().map(|(waiting, _)| waiting))
    }

    /// Waits until a write arrives, at most for `pause`. Returns `None` at once if no write can come any more.
    async fn next(&mut self, pause: Duration) -> Option<Waiting> {
        if let Some(waiting) = self.take_waiting() {
            return Some(waiting);
        }
        let received = Types::<R>::timeout(pause, self.queue.recv()).await;
        received.ok().flatten().map(|(waiting, _)| waiting)
    }

    /// Gathers the writes of the next entry: the first one, all that wait, and those that are expected in a moment.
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

    /// Returns the times of the next entry. Refuses and removes those of its writes whose answers do not fit the memory for answers.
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

    /// Calls `read` with the ledger, the times that this node would give the next entry, and whether this node leads.
    fn read<T>(&mut self, read: impl FnOnce(&Ledger, Times, bool) -> T) -> T {
        let (leads, term) = {
            let metrics = self.group.raft().server_metrics();
            let metrics = metrics.borrow_watched();
            (metrics.state == ServerState::Leader, Term(metrics.vote.leader_id().term))
        };
        if !leads {
            // Forget the time of the last leadership here. When the next one begins, the metrics may still show the old term.
            self.clock = LeaderClock::default();
        }
        let applied = self.group.machine().applied();
        let ledger = applied.state.ledger();
        let known = self.cluster_clock.date(ledger.date());
        // Before a majority's clocks are known, this node's own clock serves for the stamp, where a wrong clock hardly matters. It must not
        // set the date, because the ledger's date never goes back.
        let wall = known.unwrap_or_else(|| Date(time::unix_millis()));
        let stamp = self.clock.stamp(term, time::now(), Stamp(wall.0), ledger.stamp());
        read(ledger, Times { stamp, date: known.unwrap_or(ledger.date()) }, leads)
    }

    /// Commits an entry with these writes, and hands out their answers. Without writes, the entry only advances the ledger's time.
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
                    // If the receiver is gone, the caller has given up.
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

    /// Refuses all waiting writes, because the entry before them is stalled.
    fn refuse_waiting(&mut self) {
        let why = self.group.must_lead().err().unwrap_or(ProposeError::NoQuorum);
        while let Some(waiting) = self.take_waiting() {
            // If the receiver is gone, the caller has given up.
            let _ = waiting.answer.send(Err(why.clone()));
        }
    }

    /// Advances the ledger's time with an entry of its own, if that is needed. Usually the entries of writes do that.
    async fn advance_time(&mut self) {
        // The clients that were answered last are not expected to write again at once.
        self.group_commit = GroupCommit::default();
        self.is_expiring = false;
        if let Some(times) = self.times_without_writes() {
            self.commit(times, Vec::new()).await;
        }
    }

    /// As leader: the times of an entry without writes. `None` if none is needed: nothing is due to expire, and the ledger's time is at
    /// most [`IDLE_MS`] old or nothing waits for it.
    fn times_without_writes(&mut self) -> Option<Times> {
        self.read(|ledger, times, leads| {
            let is_idle = ledger.waits_for_time() && times.stamp.0 >= ledger.stamp().0 + IDLE_MS;
            let is_due = ledger.is_due(times.stamp) || ledger.has_images_due(times.date);
            (leads && (is_idle || is_due)).then_some(times)
        })
    }
}

/// Refuses and removes the messages whose answers would take more memory.
fn refuse_new(taken: &mut Vec<Waiting>, needs_no_room: impl Fn(&Write) -> bool) {
    let (known, new): (Vec<_>, Vec<_>) = taken.drain(..).partition(|waiting| waiting.writes.iter().all(&needs_no_room));
    *taken = known;
    for waiting in new {
        // If the receiver is gone, the caller has given up.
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

    /// An entry with more operations than any real one can still be decoded, by a follower or after a restart.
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
