//! A deterministic async runtime with a virtual clock, on which openraft and the simulated nodes run.
//!
//! A seed determines the whole run: there is one thread, tasks run in the order in which they were woken, and all
//! randomness is seeded. tokio's paused clock would round every delay up to a millisecond, which is longer than most
//! simulated latencies. tokio's channels need no runtime, so they are reused. Only `watch` is replaced, because it
//! wakes its receivers in random order.

mod scheduler;
mod time;
mod watch;

use std::future::Future;
use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;
use std::{fmt, io};

use futures::FutureExt;
use futures::channel::oneshot;
use openraft::{AsyncRuntime, Instant};
use openraft_rt_tokio::{TokioMpsc, TokioMutex, TokioOneshot};
use rand::rngs::SmallRng;

pub use self::time::now;
use self::time::{SimInstant, Sleep, TimedOut, Timeout};

#[derive(Debug)]
pub struct SimRuntime {
    seed: u64,
}

impl SimRuntime {
    pub fn with_seed(seed: u64) -> SimRuntime {
        SimRuntime { seed }
    }
}

/// The result of a task. Dropping it leaves the task running.
pub struct JoinHandle<T>(oneshot::Receiver<T>);

impl<T> Future for JoinHandle<T> {
    type Output = Result<T, TaskPanicked>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        self.0.poll_unpin(context).map_err(|_| TaskPanicked)
    }
}

/// A task ended without a result.
#[derive(Debug)]
pub struct TaskPanicked;

impl fmt::Display for TaskPanicked {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("the task panicked")
    }
}

impl AsyncRuntime for SimRuntime {
    type JoinError = TaskPanicked;
    type JoinHandle<T: Send + 'static> = JoinHandle<T>;
    type Sleep = Sleep;
    type Instant = SimInstant;
    type TimeoutError = TimedOut;
    type Timeout<R, T: Future<Output = R> + Send> = Timeout<T>;
    type ThreadLocalRng = SmallRng;
    type Mpsc = TokioMpsc;
    type Watch = watch::SimWatch;
    type Oneshot = TokioOneshot;
    type Mutex<T: Send + 'static> = TokioMutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + Send + 'static,
        T::Output: Send + 'static,
    {
        let (sender, receiver) = oneshot::channel();
        // A panic ends only its task, as it does in tokio.
        let task = AssertUnwindSafe(future).catch_unwind().map(|output| {
            if let Ok(output) = output {
                // Sending fails if the handle was dropped.
                let _ = sender.send(output);
            }
        });
        scheduler::spawn(Box::pin(task));
        JoinHandle(receiver)
    }

    fn spawn_blocking<F, T>(work: F) -> impl Future<Output = io::Result<T>> + Send
    where
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static,
    {
        Self::spawn(async move { work() }).map(|output| output.map_err(|error| io::Error::other(error.to_string())))
    }

    fn sleep(duration: Duration) -> Sleep {
        Sleep::until(SimInstant::now() + duration)
    }

    fn sleep_until(deadline: SimInstant) -> Sleep {
        Sleep::until(deadline)
    }

    fn timeout<R, F: Future<Output = R> + Send>(duration: Duration, future: F) -> Timeout<F> {
        Timeout::new(Self::sleep(duration), future)
    }

    fn timeout_at<R, F: Future<Output = R> + Send>(deadline: SimInstant, future: F) -> Timeout<F> {
        Timeout::new(Sleep::until(deadline), future)
    }

    fn is_panic(_: &TaskPanicked) -> bool {
        true
    }

    fn thread_rng() -> SmallRng {
        scheduler::fork_rng()
    }

    fn new(_threads: usize) -> SimRuntime {
        SimRuntime::with_seed(0)
    }

    /// Runs `future` from time zero, and then drops the remaining tasks.
    fn block_on<F: Future<Output = T>, T>(&mut self, future: F) -> T {
        scheduler::run(self.seed, future)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use openraft::async_runtime::watch::{Watch, WatchReceiver, WatchSender};
    use rand::RngExt;

    use super::*;

    /// Returns the order and times in which twenty tasks see the values of a watch channel.
    fn observe(seed: u64) -> Vec<(u64, usize, u32)> {
        let events = Arc::new(Mutex::new(Vec::new()));
        let pause = || SimRuntime::sleep(Duration::from_micros(SimRuntime::thread_rng().random_range(0..50)));
        SimRuntime::with_seed(seed).block_on(async {
            let (sender, receiver) = watch::SimWatch::channel(0);
            for task in 0..20 {
                let (mut receiver, events) = (receiver.clone(), events.clone());
                SimRuntime::spawn(async move {
                    while receiver.changed().await.is_ok() {
                        events.lock().unwrap().push((now().0, task, *receiver.borrow_watched()));
                        pause().await;
                    }
                });
            }
            for value in 1..50 {
                pause().await;
                sender.send(value).unwrap();
            }
        });
        std::mem::take(&mut events.lock().unwrap())
    }

    #[test]
    fn seed_determines_the_order_of_all_events() {
        for seed in 0..10 {
            assert_eq!(observe(seed), observe(seed));
            assert_ne!(observe(seed), observe(seed + 1));
        }
    }

    #[test]
    fn runtime_passes_the_conformance_suite_of_openraft() {
        openraft_rt::testing::Suite::<SimRuntime>::test_all();
    }

    #[test]
    #[should_panic = "deadlock"]
    fn deadlock_is_reported() {
        SimRuntime::with_seed(0).block_on(std::future::pending::<()>());
    }
}
