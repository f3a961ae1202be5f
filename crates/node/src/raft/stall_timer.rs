//! A timer for detecting operations that stall without an error, such as an fsync or a quorum acknowledgment.

use std::time::Duration;

use image_cloud_base::time::Moment;
use parking_lot::{Mutex, MutexGuard};

#[derive(Debug, Default)]
pub struct WaitClock {
    /// Start of the current wait, or `None` if the timer is stopped.
    since: Mutex<Option<Moment>>,
    /// Number and total duration of the recorded waits.
    ended: Mutex<(u64, Duration)>,
}

impl WaitClock {
    /// Starts or restarts the timer. `now` may be in the future, in which case timing starts then.
    pub fn begin(&self, now: Moment) {
        *self.since() = Some(now);
    }

    pub fn end(&self) {
        *self.since() = None;
    }

    /// Stops the timer and adds the wait to the totals.
    pub fn count(&self, now: Moment) {
        if let Some(since) = self.since().take() {
            let mut ended = self.ended.lock();
            *ended = (ended.0 + 1, ended.1 + now.since(since));
        }
    }

    /// Returns the number and total duration of the recorded waits.
    pub fn counted(&self) -> (u64, Duration) {
        *self.ended.lock()
    }

    /// Returns the duration of the current wait, or zero if the timer is stopped.
    pub fn waits(&self, now: Moment) -> Duration {
        self.since().map_or(Duration::ZERO, |since| now.since(since))
    }

    fn since(&self) -> MutexGuard<'_, Option<Moment>> {
        self.since.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(milliseconds: u64) -> Moment {
        Moment::from_millis(milliseconds)
    }

    #[test]
    fn a_stall_is_the_time_since_the_wait_began() {
        let clock = WaitClock::default();
        assert_eq!(clock.waits(ms(9000)), Duration::ZERO, "nothing waits");
        clock.begin(ms(9000));
        assert_eq!(clock.waits(ms(9500)), Duration::from_millis(500));
        clock.end();
        assert_eq!(clock.waits(ms(9999)), Duration::ZERO);
    }
}
