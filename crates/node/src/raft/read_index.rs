//! Batches the ReadIndex rounds of concurrent linearizable reads.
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
const TURN: Duration = Duration::from_millis(50);

/// The result of a round, shared by all reads in its batch.
type Answer = Shared<oneshot::Receiver<Result<(), ProposeError>>>;

/// A node's ReadIndex batching state. Clones share the same state.
#[derive(Clone, Default)]
pub(crate) struct LeadChecks {
    /// The next round, which reads can still join.
    next: Arc<Mutex<Option<Answer>>>,
    /// Held while a round is in flight. The next round waits at most [`TURN`] for it.
    turn: Arc<futures::lock::Mutex<()>>,
}

impl LeadChecks {
    /// Waits for the result of a round that starts after this call. Calls `ask` only if no such round is pending yet.
    pub async fn share<R: AsyncRuntime, F>(&self, ask: impl FnOnce() -> F + Send + 'static) -> Result<(), ProposeError>
    where
        F: Future<Output = Result<(), ProposeError>> + Send,
    {
        let begin = || {
            let (answer, answered) = oneshot::channel();
            let checks = self.clone();
            // Spawn on this read's thread: waking the other reads locally is cheaper than having Raft wake each one.
            // Threads that serve reads are never CPU-bound for long.
            drop(R::spawn(async move {
                let _turn = R::timeout(TURN, checks.turn.lock()).await;
                // Let reads that have arrived but have not been polled yet join the batch.
                yield_now().await;
                checks.next.lock().take();
                // An error means that all readers have been dropped.
                let _ = answer.send(ask().await);
            }));
            answered.shared()
        };
        let answer = {
            let mut next = self.next.lock();
            // A round that resolved before it started was dropped with its runtime.
            next.take_if(|lost| lost.peek().is_some());
            next.get_or_insert_with(begin).clone()
        };
        answer.await.unwrap_or(Err(ProposeError::NotLeader { leader: None }))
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
    fn a_question_that_was_lost_with_its_thread_is_asked_anew() {
        let checks = LeadChecks::default();
        let runtime = || tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        let read = || checks.share::<Tokio, _>(|| async { Ok(()) });
        runtime().block_on(async { assert_eq!(read().now_or_never(), None) });
        assert_eq!(runtime().block_on(read()), Err(ProposeError::NotLeader { leader: None }));
        assert_eq!(runtime().block_on(read()), Ok(()));
    }

    /// Reads that arrive during a round must not use its result: leadership may have been lost before they arrived.
    #[tokio::test]
    async fn reads_share_only_a_question_that_begins_after_they_came() {
        let (checks, asked) = (LeadChecks::default(), Arc::<AtomicU32>::default());
        let read = |answered: oneshot::Receiver<()>| {
            let asked = asked.clone();
            checks.share::<Tokio, _>(move || async move {
                asked.fetch_add(1, Ordering::Relaxed);
                answered.await.map_err(|_| ProposeError::NoQuorum)
            })
        };
        let (answers, answered): (Vec<_>, Vec<_>) = (0..4).map(|_| oneshot::channel()).unzip();
        let mut reads = answered.into_iter().map(read);
        let mut first = Box::pin(reads.next().unwrap());
        while asked.load(Ordering::Relaxed) == 0 {
            assert!((&mut first).now_or_never().is_none());
            yield_now().await;
        }
        let mut later = Box::pin(join_all(reads));
        assert!((&mut later).now_or_never().is_none());
        for answer in answers {
            // Reads that joined an existing round have dropped their receivers.
            let _ = answer.send(());
        }
        assert_eq!(first.await, Ok(()));
        assert_eq!(later.await, [Ok(()), Ok(()), Ok(())]);
        assert_eq!(asked.load(Ordering::Relaxed), 2, "three reads share a question");
    }
}
