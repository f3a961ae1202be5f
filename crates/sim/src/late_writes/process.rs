//! A process that can be paused, with its own clocks and timers.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::task::{Poll, Waker};
use std::time::Duration;

use futures::future::{Either, select};
use image_cloud_protocol::time::{ClockReading, MonotonicTime};
use openraft::AsyncRuntime;

use crate::runtime::{SimRuntime, now};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PauseKind {
    /// SIGSTOP: all clocks keep running, so the timeouts have expired when the process resumes.
    Signal,
    /// A laptop is suspended: the monotonic clock stops, and the timeouts with it.
    Lid,
}

/// Clones share the same state.
#[derive(Clone, Default)]
pub(super) struct SimProcess(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    paused_at: Option<MonotonicTime>,
    /// The tasks to wake when the pause ends.
    waiting: Vec<Waker>,
    /// Time that has passed for this process, but was not simulated.
    skipped: Duration,
    /// Time spent in [`PauseKind::Lid`] pauses, which the monotonic clock does not count.
    suspended: Duration,
}

impl SimProcess {
    pub fn pause(&self) {
        self.0.lock().unwrap().paused_at = Some(now());
    }

    /// Ends a pause that was longer by `skipped` than the simulator's clock shows.
    pub fn resume(&self, kind: PauseKind, skipped: Duration) {
        let mut state = self.0.lock().unwrap();
        let paused_at = state.paused_at.take().expect("the process is paused");
        state.skipped += skipped;
        if kind == PauseKind::Lid {
            state.suspended += now().since(paused_at) + skipped;
        }
        // Wake the newest task first, to test the harder case: the process often reads a waiting request before an
        // expired timer can reveal that there was a pause.
        while let Some(waker) = state.waiting.pop() {
            waker.wake();
        }
    }

    pub fn is_paused(&self) -> bool {
        self.0.lock().unwrap().paused_at.is_some()
    }

    /// Reads the uptime, including time spent suspended. The wall clock is always zero, so nothing can depend on it.
    pub fn now_with_sleep(&self) -> ClockReading {
        let uptime = Duration::from_micros(now().0) + self.0.lock().unwrap().skipped;
        let unix_ms = 0;
        ClockReading::new(uptime, unix_ms)
    }

    pub fn monotonic_now(&self) -> MonotonicTime {
        let state = self.0.lock().unwrap();
        now() + state.skipped - state.suspended
    }

    /// Runs a task of this process, which makes no progress during a pause.
    pub async fn run<T>(&self, task: impl Future<Output = T>) -> T {
        let mut task = pin!(task);
        let unless_paused = poll_fn(|context| {
            if self.is_paused() {
                self.0.lock().unwrap().waiting.push(context.waker().clone());
                return Poll::Pending;
            }
            task.as_mut().poll(context)
        });
        unless_paused.await
    }

    /// Sleeps on the process's monotonic clock. Call it within [`Self::run`], or the sleep can end during a pause.
    pub async fn sleep(&self, duration: Duration) {
        let deadline = self.monotonic_now() + duration;
        // If the monotonic clock stopped during a pause, the simulator's timer fires too early, so sleep again.
        while self.monotonic_now() < deadline {
            SimRuntime::sleep(deadline.since(self.monotonic_now())).await;
        }
    }

    /// Like tokio's timeout, polls the task before it looks at the clock.
    pub async fn timeout<T>(&self, duration: Duration, task: impl Future<Output = T>) -> Option<T> {
        match select(pin!(task), pin!(self.sleep(duration))).await {
            Either::Left((output, _)) => Some(output),
            Either::Right(_) => None,
        }
    }
}
