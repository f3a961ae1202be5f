//! Decides when a node ticks next.
//!
//! A settled node ticks to sample its load and disk, in the wakeup that also sends its heartbeat, and at the deadlines
//! of its state machines. It ticks at the timer's resolution only while a deadline has passed, and after a late tick,
//! because CPU starvation is measured by the lateness of ticks.

use std::time::Duration;

use image_cloud_base::time::MonotonicTime;

/// Upper bound of the interval between samples. A slow sync must not fall between two.
const MAX_SAMPLE_INTERVAL: Duration = Duration::from_millis(50);
/// A tick that is this late may indicate starvation. The timers of Windows are up to 16 ms late without it.
const MIN_LATENESS: Duration = Duration::from_millis(18);
/// How long starvation is measured closely after a late tick.
const STARVATION_WINDOW: Duration = Duration::from_secs(1);

#[derive(Default)]
pub struct TickSchedule {
    resolution: Duration,
    sample_interval: Duration,
    /// The offset of the samples from the multiples of their interval.
    phase: Duration,
    last_tick: MonotonicTime,
    starved_until: MonotonicTime,
    /// The time that the timer is set to.
    pub due: Option<MonotonicTime>,
}

impl TickSchedule {
    pub fn new(resolution: Duration) -> TickSchedule {
        TickSchedule { resolution, sample_interval: resolution, ..TickSchedule::default() }
    }

    pub fn follow_heartbeats(&mut self, interval: Duration, phase: Duration) {
        (self.sample_interval, self.phase) = (interval.min(MAX_SAMPLE_INTERVAL).max(self.resolution), phase);
    }

    pub fn record_tick(&mut self, now: MonotonicTime) {
        if self.due.take().is_some_and(|due| now.since(due) >= MIN_LATENESS) {
            self.starved_until = now + STARVATION_WINDOW;
        }
        self.last_tick = now;
    }

    /// Returns the time to set the timer to, unless it already fires early enough.
    pub fn update(&mut self, now: MonotonicTime, deadline: Option<MonotonicTime>) -> Option<MonotonicTime> {
        let sample = (self.last_tick - self.phase).next_multiple_of(self.sample_interval) + self.phase;
        let earliest = self.last_tick + self.resolution;
        let due = match deadline {
            _ if now < self.starved_until => earliest,
            Some(deadline) if deadline < sample => {
                earliest.max(deadline + Duration::from_micros(1)).max(now.min(sample))
            }
            // This may have passed, if the process stalled during its last tick. The next one is then late.
            _ => sample,
        };
        self.due.is_none_or(|set| due < set).then(|| *self.due.insert(due))
    }
}

#[cfg(test)]
mod tests {
    use image_cloud_base::id::NodeId;
    use image_cloud_core::failure_detector::{FailureDetector, FailureDetectorInput, FailureDetectorSettings};

    use super::*;

    #[test]
    fn silence_is_detected_within_two_tick_intervals_without_polling() {
        for (interval_ms, heard_ms) in [5, 20, 33, 100].into_iter().flat_map(|ms| (0..50).map(move |at| (ms, at))) {
            let settings = FailureDetectorSettings::new(vec![NodeId(2)]);
            let (mut schedule, mut detector) = (TickSchedule::new(settings.tick), FailureDetector::new(settings));
            schedule.follow_heartbeats(Duration::from_millis(interval_ms), Duration::ZERO);
            let (mut now, mut ticks) = (MonotonicTime::from_millis(heard_ms), 0);
            detector.step(now, FailureDetectorInput::Heard { node: NodeId(2) });
            while detector.step(now, FailureDetectorInput::Tick).is_empty() {
                schedule.record_tick(now);
                (now, ticks) = (schedule.update(now, detector.deadline(now)).unwrap(), ticks + 1);
                detector.expect_tick(now);
            }
            assert!((155..=160).contains(&(now.0 / 1000 - heard_ms)), "{interval_ms} {heard_ms}: {now:?}");
            assert!(ticks <= 150 / interval_ms.min(50) + 3, "{interval_ms} {heard_ms}: {ticks} ticks");
            assert_eq!(detector.deadline(now), None);
        }
    }
}
