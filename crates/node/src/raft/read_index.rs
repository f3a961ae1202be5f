//! Batches the ReadIndex rounds of concurrent linearizable reads. In a *round*, the leader confirms with a quorum that
//! it is still the leader.
//!
//! A read can rely only on a round that started after it arrived, so the reads that arrive during a round share the
//! next one. With hundreds of readers, the cost per read is negligible.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::channel::oneshot;
use futures::future::Shared;
use openraft::AsyncRuntime;
use parking_lot::Mutex;
use tokio::task::yield_now;

use crate::raft::error::ProposeError;

/// How long a round in flight can delay the next one. Its response may be lost with a connection, in which case only a
/// new round makes progress.
const MAX_ROUND_DELAY: Duration = Duration::from_millis(50);

/// The result of a round, shared by all reads in its batch.
type ReadIndexRoundResult = Shared<oneshot::Receiver<Result<(), ProposeError>>>;

/// A node's ReadIndex batching state. Clones share the same state.
#[derive(Clone, Default)]
pub(crate) struct ReadIndexBatcher {
    /// The next round, which reads can still join.
    next_round: Arc<Mutex<Option<ReadIndexRoundResult>>>,
    /// Held while a round is in flight. The next round waits at most [`MAX_ROUND_DELAY`] for it.
    in_flight: Arc<futures::lock::Mutex<()>>,
}

impl ReadIndexBatcher {
    /// Waits for the result of a round that starts after this call. `confirm` performs a round, and is called only if
    /// no such round is pending yet.
    pub async fn join_round<R: AsyncRuntime, F>(
        &self,
        confirm: impl FnOnce() -> F + Send + 'static,
    ) -> Result<(), ProposeError>
    where
        F: Future<Output = Result<(), ProposeError>> + Send,
    {
        let round = {
            let mut next_round = self.next_round.lock();
            // A round removes itself from `next_round` when it starts, so it normally has no result while it is there.
            // The exception is the error that appears when a stopping runtime drops the round's task.
            let is_cancelled = next_round.as_ref().is_some_and(|round| round.peek().is_some());
            if is_cancelled {
                *next_round = None;
            }
            next_round.get_or_insert_with(|| self.spawn_round::<R, F>(confirm)).clone()
        };
        // If the round's task was dropped, it confirmed nothing, so fail with a retryable error.
        round.await.unwrap_or(Err(ProposeError::NotLeader { leader: None }))
    }

    /// Spawns a task that waits for the round in flight and then calls `confirm`.
    fn spawn_round<R: AsyncRuntime, F>(&self, confirm: impl FnOnce() -> F + Send + 'static) -> ReadIndexRoundResult
    where
        F: Future<Output = Result<(), ProposeError>> + Send,
    {
        let (sender, receiver) = oneshot::channel();
        let batcher = self.clone();
        // The task is spawned on this read's thread. Waking a task on another thread is expensive, and this way Raft
        // does so only once per round. The task then wakes the other reads of its thread cheaply. It runs promptly,
        // because threads that serve reads do no long computations.
        let _detached = R::spawn(async move {
            // After a timeout, the round proceeds without the lock.
            let _guard = R::timeout(MAX_ROUND_DELAY, batcher.in_flight.lock()).await;
            // Let reads that have arrived but have not been polled yet join the batch.
            yield_now().await;
            // The round starts now, so later reads must not join it.
            *batcher.next_round.lock() = None;
            let result = confirm().await;
            // An error means that all readers have been dropped.
            let _ = sender.send(result);
        });
        receiver.shared()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use futures::future::join_all;

    use super::*;
    use crate::raft::types::Tokio;

    /// An HTTP server can stop before the node does, dropping its tasks.
    #[test]
    fn round_lost_with_its_runtime_is_restarted() {
        let batcher = ReadIndexBatcher::default();
        let runtime = || tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        let read = || batcher.join_round::<Tokio, _>(|| async { Ok(()) });
        runtime().block_on(async { assert_eq!(read().now_or_never(), None) });
        assert_eq!(runtime().block_on(read()), Err(ProposeError::NotLeader { leader: None }));
        assert_eq!(runtime().block_on(read()), Ok(()));
    }

    /// Reads that arrive during a round must not use its result: leadership may have been lost before they arrived.
    #[tokio::test]
    async fn reads_join_only_rounds_that_start_after_they_arrive() {
        let batcher = ReadIndexBatcher::default();
        let rounds = Arc::<AtomicU32>::default();
        let read = |receiver: oneshot::Receiver<()>| {
            let rounds = rounds.clone();
            batcher.join_round::<Tokio, _>(move || async move {
                rounds.fetch_add(1, Ordering::Relaxed);
                receiver.await.map_err(|_| ProposeError::NoQuorum)
            })
        };
        let (senders, receivers): (Vec<_>, Vec<_>) = (0..4).map(|_| oneshot::channel()).unzip();
        let mut reads = receivers.into_iter().map(read);
        let mut first = Box::pin(reads.next().unwrap());
        while rounds.load(Ordering::Relaxed) == 0 {
            assert!((&mut first).now_or_never().is_none());
            yield_now().await;
        }
        let mut later = Box::pin(join_all(reads));
        assert!((&mut later).now_or_never().is_none());
        for sender in senders {
            // Reads that joined an existing round have dropped their receivers.
            let _ = sender.send(());
        }
        assert_eq!(first.await, Ok(()));
        assert_eq!(later.await, [Ok(()), Ok(()), Ok(())]);
        assert_eq!(rounds.load(Ordering::Relaxed), 2, "three reads must share one round");
    }
}
