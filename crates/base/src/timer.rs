//! Timers on the [monotonic clock](crate::time::now).
//!
//! On some systems, timeouts are *coarse*: Windows fires them only every 15.6 ms. `thread::sleep` is precise even
//! there, so [`sleep_precisely_until`] leaves the end of a sleep to a helper thread, the *pacer*.

use std::sync::{LazyLock, mpsc};
use std::thread;
use std::time::Duration;

use image_cloud_protocol::time::MonotonicTime;
use tokio::sync::oneshot;

use crate::time::{now, to_instant};

/// The system's timeouts are coarse if even the shortest one takes this long.
const MIN_COARSE_RESOLUTION: Duration = Duration::from_millis(8);
/// How long before its deadline a precise sleep stops relying on a coarse timer.
const PRECISE_WINDOW: Duration = Duration::from_millis(20);
/// How often the pacer checks the deadlines.
const PRECISE_RESOLUTION: Duration = Duration::from_millis(1);

/// A periodic timer that, unlike Tokio's, skips missed ticks, e.g. after a suspend. It fires at multiples of its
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
    tokio::time::sleep_until(to_instant(time).into()).await;
}

/// Sleeps until within a millisecond or two of `time`, on any system. Does not yield if `time` has passed.
pub async fn sleep_precisely_until(time: MonotonicTime) {
    // If there is a pacer, Tokio's timer is coarse and must stop early, so that it cannot overshoot.
    let tokio_deadline = if PACER.is_some() { time - PRECISE_WINDOW } else { time };
    if tokio_deadline > now() {
        tokio::time::sleep(tokio_deadline.since(now())).await;
    }

    let Some(pacer) = PACER.as_ref() else { return };
    if time > now() {
        let (wake_sender, wake_receiver) = oneshot::channel();
        // Neither sending nor receiving can fail, because the pacer never exits.
        let _ = pacer.send(Sleeper { deadline: time, wake_sender });
        let _ = wake_receiver.await;
    }
}

/// Measures the system's timers now, which blocks for up to 60 ms, instead of in the first precise sleep.
pub fn calibrate() {
    LazyLock::force(&PACER);
}

/// A task that waits for the pacer.
struct Sleeper {
    deadline: MonotonicTime,
    wake_sender: oneshot::Sender<()>,
}

/// The channel to the pacer thread, or `None` if the thread is not needed or could not be started.
static PACER: LazyLock<Option<mpsc::Sender<Sleeper>>> = LazyLock::new(start_pacer);

fn start_pacer() -> Option<mpsc::Sender<Sleeper>> {
    let (sender, requests) = mpsc::channel();
    if !are_timeouts_coarse(&requests) {
        return None;
    }
    thread::Builder::new().name("pacer".to_owned()).spawn(move || run_pacer(&requests)).ok()?;
    Some(sender)
}

/// Measures the system's timeouts by waiting on a channel that receives nothing.
fn are_timeouts_coarse(empty_channel: &mpsc::Receiver<Sleeper>) -> bool {
    const MEASUREMENTS: usize = 3;

    // Discard the first measurement. It may start just before a tick of the system's timer, and seem precise.
    measure_short_timeout(empty_channel);
    for _ in 0..MEASUREMENTS {
        if measure_short_timeout(empty_channel) < MIN_COARSE_RESOLUTION {
            return false;
        }
    }
    true
}

/// Returns how long a timeout of [`PRECISE_RESOLUTION`] actually takes.
fn measure_short_timeout(empty_channel: &mpsc::Receiver<Sleeper>) -> Duration {
    let start = now();
    let _ = empty_channel.recv_timeout(PRECISE_RESOLUTION);
    now().since(start)
}

/// Wakes each sleeper at its deadline. Blocks on the channel while there are no sleepers.
fn run_pacer(requests: &mpsc::Receiver<Sleeper>) {
    for first in requests {
        let mut sleepers = vec![first];
        while !sleepers.is_empty() {
            thread::sleep(PRECISE_RESOLUTION);
            sleepers.extend(requests.try_iter());
            let due_sleepers = sleepers.extract_if(.., |sleeper| sleeper.deadline <= now());
            for sleeper in due_sleepers {
                // Sending fails if the sleep was cancelled.
                let _ = sleeper.wake_sender.send(());
            }
        }
    }
}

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

    #[test]
    fn pacer_wakes_every_due_sleeper_even_after_a_cancelled_one() {
        let (sender, requests) = mpsc::channel();
        let mut receivers = Vec::new();
        for _ in 0..3 {
            let (wake_sender, wake_receiver) = oneshot::channel();
            sender.send(Sleeper { deadline: now(), wake_sender }).unwrap();
            receivers.push(wake_receiver);
        }
        drop(receivers.remove(0));
        drop(sender);
        run_pacer(&requests);
        for mut receiver in receivers {
            assert_eq!(receiver.try_recv(), Ok(()));
        }
    }
}
