//! Linearizable reads share the question to the other members whether this node still leads.
//!
//! A read may only trust the answer to a question that was asked after the read arrived. So the reads that arrive while a question is under
//! way wait for the next one together. With hundreds of readers, a question costs each of them next to nothing.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::channel::oneshot;
use futures::future::Shared;
use openraft::AsyncRuntime;
use parking_lot::Mutex;
use tokio::task::yield_now;

use crate::raft::error::ProposeError;

/// How long a question may hold up the next one. Its answer may be lost with a connection, and then only a new question brings one.
const TURN: Duration = Duration::from_millis(50);

/// What comes of a question, for all reads that wait for it.
type Answer = Shared<oneshot::Receiver<Result<(), ProposeError>>>;

/// The questions of one node. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct LeadChecks {
    /// The question that is asked next. Reads may still join it.
    next: Arc<Mutex<Option<Answer>>>,
    /// Locked while a question is under way, for others at most for [`TURN`].
    turn: Arc<futures::lock::Mutex<()>>,
}

impl LeadChecks {
    /// Waits for the answer to a question that begins after this call. `ask` is called unless another read has brought such a question.
    pub async fn share<R: AsyncRuntime, F>(&self, ask: impl FnOnce() -> F + Send + 'static) -> Result<(), ProposeError>
    where
        F: Future<Output = Result<(), ProposeError>> + Send,
    {
        let begin = || {
            let (answer, answered) = oneshot::channel();
            let checks = self.clone();
            // A task on the thread of this read: it wakes the others there, which costs less than if Raft woke each of them. No thread that
            // serves reads computes for long.
            drop(R::spawn(async move {
                let _turn = R::timeout(TURN, checks.turn.lock()).await;
                // The reads that have arrived, but had no turn on this thread yet, may join.
                yield_now().await;
                checks.next.lock().take();
                // An error means that all readers have given up.
                let _ = answer.send(ask().await);
            }));
            answered.shared()
        };
        let answer = {
            let mut next = self.next.lock();
            // A question that is over before it began was lost with its thread.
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

    /// An HTTP server may stop before the node does, and takes its tasks with it.
    #[test]
    fn a_question_that_was_lost_with_its_thread_is_asked_anew() {
        let checks = LeadChecks::default();
        let runtime = || tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        let read = || checks.share::<Tokio, _>(|| async { Ok(()) });
        runtime().block_on(async { assert_eq!(read().now_or_never(), None) });
        assert_eq!(runtime().block_on(read()), Err(ProposeError::NotLeader { leader: None }));
        assert_eq!(runtime().block_on(read()), Ok(()));
    }

    /// Reads that arrive during a question must not trust its answer: the lead may have been lost before they came.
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
            // Those who joined another question have dropped their own.
            let _ = answer.send(());
        }
        assert_eq!(first.await, Ok(()));
        assert_eq!(later.await, [Ok(()), Ok(()), Ok(())]);
        assert_eq!(asked.load(Ordering::Relaxed), 2, "three reads share a question");
    }
}
