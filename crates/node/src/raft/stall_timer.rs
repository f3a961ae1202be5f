//! A timer for detecting operations that stall without an error, such as an fsync or a quorum acknowledgment.

use std::time::Duration;

use image_cloud_base::time::MonotonicTime;
use parking_lot::{Mutex, MutexGuard};

#[derive(Debug, Default)]
pub struct StallTimer {
    /// Start of the current wait, or `None` if the timer is stopped.
    started_at: Mutex<Option<MonotonicTime>>,
    /// Number and total duration of the recorded waits.
    totals: Mutex<(u64, Duration)>,
}

impl StallTimer {
    /// Starts or restarts the timer. `now` may be in the future, in which case timing starts then.
    pub fn start(&self, now: MonotonicTime) {
        *self.lock_started_at() = Some(now);
    }

    pub fn stop(&self) {
        *self.lock_started_at() = None;
    }

    /// Stops the timer and adds the wait to the totals.
    pub fn stop_and_record(&self, now: MonotonicTime) {
        if let Some(started_at) = self.lock_started_at().take() {
            let mut totals = self.totals.lock();
            *totals = (totals.0 + 1, totals.1 + now.since(started_at));
        }
    }

    /// Returns the number and total duration of the recorded waits.
    pub fn totals(&self) -> (u64, Duration) {
        *self.totals.lock()
    }

    /// Returns the duration of the current wait, or zero if the timer is stopped.
    pub fn elapsed(&self, now: MonotonicTime) -> Duration {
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
}
