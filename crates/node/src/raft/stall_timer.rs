//! Measures how long this node has waited for something that gives no sign when it stalls: a sync of the disk, or a majority's answer to an
//! entry.

use std::time::Duration;

use image_cloud_base::time::Moment;
use parking_lot::{Mutex, MutexGuard};

#[derive(Debug, Default)]
pub struct WaitClock {
    /// When the present wait began, or `None` while there is none.
    since: Mutex<Option<Moment>>,
    /// How many waits have ended, and how long they took together.
    ended: Mutex<(u64, Duration)>,
}

impl WaitClock {
    /// Starts a wait, or restarts it. `now` may lie in the future: the wait counts from then on.
    pub fn begin(&self, now: Moment) {
        *self.since() = Some(now);
    }

    pub fn end(&self) {
        *self.since() = None;
    }

    /// Ends the present wait, and counts it.
    pub fn count(&self, now: Moment) {
        if let Some(since) = self.since().take() {
            let mut ended = self.ended.lock();
            *ended = (ended.0 + 1, ended.1 + now.since(since));
        }
    }

    /// How many waits were counted, and how long they took together.
    pub fn counted(&self) -> (u64, Duration) {
        *self.ended.lock()
    }

    /// How long the present wait has lasted; zero if there is none.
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
