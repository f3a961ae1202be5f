//! A timer for detecting operations that stall without an error, such as an fsync or a quorum acknowledgment.

use std::time::Duration;

use image_cloud_protocol::time::MonotonicTime;
use parking_lot::{Mutex, MutexGuard};

/// Recorded waits say nothing about the current latency once the timer has been idle for this long.
const LATENCY_TTL: Duration = Duration::from_secs(60);

/// Times one wait at a time. Other threads can read how long the current wait has lasted.
#[derive(Debug, Default)]
pub struct StallTimer {
    /// Start of the current wait, or `None` if the timer is stopped.
    started_at: Mutex<Option<MonotonicTime>>,
    recorded: Mutex<RecordedWaits>,
}

#[derive(Debug, Default)]
struct RecordedWaits {
    count: u64,
    total: Duration,
    /// The last three waits, newest first.
    latest: [Duration; 3],
    last_ended_at: MonotonicTime,
}

impl StallTimer {
    /// Starts or restarts the timer. `start_time` may be in the future, in which case timing starts then.
    pub fn start(&self, start_time: MonotonicTime) {
        *self.lock_started_at() = Some(start_time);
    }

    pub(crate) fn stop(&self) {
        *self.lock_started_at() = None;
    }

    /// Stops the timer and adds the wait to the totals.
    pub fn stop_and_record(&self, now: MonotonicTime) {
        if let Some(started_at) = self.lock_started_at().take() {
            let wait = now.since(started_at);
            let mut recorded = self.recorded.lock();
            *recorded = RecordedWaits {
                count: recorded.count + 1,
                total: recorded.total + wait,
                latest: [wait, recorded.latest[0], recorded.latest[1]],
                last_ended_at: now,
            };
        }
    }

    /// Returns the number and total duration of the recorded waits.
    pub(crate) fn totals(&self) -> (u64, Duration) {
        let recorded = self.recorded.lock();
        (recorded.count, recorded.total)
    }

    /// Returns the duration of the current or the previous wait, whichever is longer.
    pub(crate) fn latency(&self, now: MonotonicTime) -> Duration {
        let [previous, ..] = self.latest_waits(now);
        previous.max(self.elapsed(now))
    }

    /// Returns the shortest of the last three waits, which ignores outliers.
    pub(crate) fn sustained_latency(&self, now: MonotonicTime) -> Duration {
        self.latest_waits(now).into_iter().min().unwrap_or_default()
    }

    /// Returns the last three waits, newest first, or zeros if they are outdated.
    fn latest_waits(&self, now: MonotonicTime) -> [Duration; 3] {
        let recorded = self.recorded.lock();
        if now.since(recorded.last_ended_at) < LATENCY_TTL { recorded.latest } else { [Duration::ZERO; 3] }
    }

    /// Returns the duration of the current wait, or zero if the timer is stopped.
    pub(crate) fn elapsed(&self, now: MonotonicTime) -> Duration {
        self.lock_started_at().map_or(Duration::ZERO, |started_at| now.since(started_at))
    }

    fn lock_started_at(&self) -> MutexGuard<'_, Option<MonotonicTime>> {
        self.started_at.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(milliseconds: u64) -> MonotonicTime {
        MonotonicTime::from_millis(milliseconds)
    }

    #[test]
    fn elapsed_is_measured_from_start_until_stop() {
        let timer = StallTimer::default();
        assert_eq!(timer.elapsed(ms(9000)), Duration::ZERO, "timer has not been started");
        timer.start(ms(9000));
        assert_eq!(timer.elapsed(ms(9500)), Duration::from_millis(500));
        timer.stop();
        assert_eq!(timer.elapsed(ms(9999)), Duration::ZERO);
    }

    #[test]
    fn sustained_latency_needs_three_slow_waits_and_ends_with_one_fast_wait() {
        let timer = StallTimer::default();
        let wait = |start, millis| {
            timer.start(ms(start));
            timer.stop_and_record(ms(start + millis));
            timer.sustained_latency(ms(start + millis)).as_millis()
        };
        assert_eq!([wait(0, 700), wait(1000, 600), wait(2000, 900)], [0, 0, 600]);
        assert_eq!(timer.sustained_latency(ms(62_900)), Duration::ZERO, "the waits are outdated");
        assert_eq!(wait(3000, 2), 2);
    }
}
