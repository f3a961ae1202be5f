//! Timers on the [monotonic clock](crate::time::now).

use std::sync::{LazyLock, mpsc};
use std::thread;
use std::time::Duration;

use tokio::sync::oneshot;

use crate::time::{MonotonicTime, now};

/// Timeouts that take this long at best are coarse, like the 15.6 ms of Windows.
const MIN_COARSE_RESOLUTION: Duration = Duration::from_millis(8);
/// How long before its deadline a precise sleep stops relying on a coarse timer.
const PRECISE_WINDOW: Duration = Duration::from_millis(20);
const PRECISE_RESOLUTION: Duration = Duration::from_millis(1);

/// The only periodic timer. It skips the ticks that it has missed, e.g. during a suspend. It fires at multiples of its
/// period, so timers whose periods divide each other share their wakeups.
#[derive(Debug)]
pub struct Ticker {
    period: Duration,
    due: MonotonicTime,
}

impl Ticker {
    /// Creates a timer whose first tick is due immediately.
    pub fn new(period: Duration) -> Ticker {
        Ticker { period, due: now() }
    }

    /// Waits for the next tick. Cancel safe.
    pub async fn tick(&mut self) {
        sleep_until(self.due).await;
        self.due = now().next_multiple_of(self.period);
    }
}

/// Sleeps until `time`. Sleeps for the same time end in the same wakeup.
pub async fn sleep_until(time: MonotonicTime) {
    tokio::time::sleep_until(time.to_instant().into()).await;
}

/// Sleeps until within a millisecond or two of `time`, on any system. Does not yield if it has passed.
pub async fn sleep_precisely_until(time: MonotonicTime) {
    let coarse_end = if PACER.is_some() { time - PRECISE_WINDOW } else { time };
    if coarse_end > now() {
        tokio::time::sleep(coarse_end.since(now())).await;
    }
    if let Some(pacer) = PACER.as_ref().filter(|_| time > now()) {
        let (waker, woken) = oneshot::channel();
        // The pacer never exits, and wakes a task by dropping its sender.
        let _ = pacer.send((time, waker));
        let _ = woken.await;
    }
}

/// Measures the system's timers now, which blocks for up to 60 ms, instead of in the first precise sleep.
pub fn calibrate() {
    LazyLock::force(&PACER);
}

type Sleeper = (MonotonicTime, oneshot::Sender<()>);

/// A thread that wakes tasks on time, if timeouts are coarse. `thread::sleep` is precise even then.
static PACER: LazyLock<Option<mpsc::Sender<Sleeper>>> = LazyLock::new(|| {
    let (sender, requests) = mpsc::channel::<Sleeper>();
    let measure = || {
        let start = now();
        let _ = requests.recv_timeout(PRECISE_RESOLUTION);
        now().since(start)
    };
    // The first timeout may start just before a tick of the system's timer.
    measure();
    if (0..3).any(|_| measure() < MIN_COARSE_RESOLUTION) {
        return None;
    }
    let pace = move || {
        for first in &requests {
            let mut sleepers = vec![first];
            while !sleepers.is_empty() {
                thread::sleep(PRECISE_RESOLUTION);
                sleepers.extend(requests.try_iter());
                sleepers.retain(|(time, _)| *time > now());
            }
        }
    };
    thread::Builder::new().name("pacer".to_owned()).spawn(pace).ok().map(|_| sender)
});

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn missed_ticks_are_skipped() {
        let mut ticker = Ticker::new(Duration::from_millis(1));
        thread::sleep(Duration::from_millis(10));
        let woken_at = now();
        ticker.tick().await;
        assert!(ticker.due > woken_at && ticker.due.0.is_multiple_of(1000));
    }
}
