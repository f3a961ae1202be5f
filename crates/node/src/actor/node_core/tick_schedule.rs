//! Decides when a node ticks next, i.e. when its timer runs the state machines. A node ticks:
//!
//! - Regularly, to measure its load and disk. These *samples* coincide with its heartbeats, so one wakeup serves both.
//! - Just after the earliest deadline of its state machines, and at the highest rate while that deadline is overdue.
//! - At the highest rate for a while after a late tick, because the lateness of ticks measures CPU starvation.

use std::time::Duration;

use image_cloud_protocol::time::MonotonicTime;

/// Upper bound of the interval between samples, so that a slow fsync cannot start and end unnoticed.
const MAX_SAMPLE_INTERVAL: Duration = Duration::from_millis(50);
/// A tick that is this late may indicate starvation. On Windows, even an idle timer is up to 16 ms late.
const LATE_TICK_THRESHOLD: Duration = Duration::from_millis(18);
/// How long starvation is measured closely after a late tick.
const STARVATION_WINDOW: Duration = Duration::from_secs(1);

#[derive(Default)]
pub struct TickSchedule {
    /// The interval between ticks at the highest rate.
    min_interval: Duration,
    sample_interval: Duration,
    /// The offset of the samples from the multiples of their interval.
    phase: Duration,
    last_tick: MonotonicTime,
    /// The end of the [`STARVATION_WINDOW`] after the last late tick.
    highest_rate_until: MonotonicTime,
    /// The time that the timer is set to.
    pub due: Option<MonotonicTime>,
}

impl TickSchedule {
    pub fn new(min_interval: Duration) -> TickSchedule {
        TickSchedule { min_interval, sample_interval: min_interval, ..TickSchedule::default() }
    }

    /// Aligns the samples with the heartbeats, which are sent at `phase` after each multiple of `interval`.
    pub fn follow_heartbeats(&mut self, interval: Duration, phase: Duration) {
        let desired_interval = interval.min(MAX_SAMPLE_INTERVAL);
        // Sampling cannot exceed the highest tick rate.
        self.sample_interval = desired_interval.max(self.min_interval);
        self.phase = phase;
    }

    pub fn record_tick(&mut self, now: MonotonicTime) {
        let is_late = self.due.is_some_and(|due| now.since(due) >= LATE_TICK_THRESHOLD);
        if is_late {
            self.highest_rate_until = now + STARVATION_WINDOW;
        }
        self.due = None;
        self.last_tick = now;
    }

    /// Returns the time to set the timer to, unless it already fires early enough.
    /// `deadline` is the earliest deadline of the state machines.
    pub fn update(&mut self, now: MonotonicTime, deadline: Option<MonotonicTime>) -> Option<MonotonicTime> {
        let due = self.next_tick(now, deadline);
        if self.due.is_some_and(|current| current <= due) {
            return None;
        }
        self.due = Some(due);
        Some(due)
    }

    /// Returns the first sample after the last tick. That time is in the past if the process has stalled since.
    fn sample_after_last_tick(&self) -> MonotonicTime {
        let without_phase = self.last_tick - self.phase;
        without_phase.next_multiple_of(self.sample_interval) + self.phase
    }

    /// Returns when the next tick is due. A time in the past makes the tick run immediately and count as late.
    fn next_tick(&self, now: MonotonicTime, deadline: Option<MonotonicTime>) -> MonotonicTime {
        let next_sample = self.sample_after_last_tick();
        let earliest_allowed = self.last_tick + self.min_interval;
        if now < self.highest_rate_until {
            return earliest_allowed;
        }

        let Some(deadline) = deadline else { return next_sample };
        if deadline >= next_sample {
            return next_sample;
        }
        let just_after_deadline = deadline + Duration::from_micros(1);
        let due = just_after_deadline.max(earliest_allowed);

        let has_missed_sample = next_sample < now;
        if has_missed_sample {
            // A missed sample is a sign of starvation, so the tick may count as late, but only since that sample.
            due.max(next_sample)
        } else {
            // An overdue deadline alone is not a sign of starvation, so do not return a time in the past.
            due.max(now)
        }
    }
}

#[cfg(test)]
mod tests {
    use image_cloud_core::failure_detector::{FailureDetector, FailureDetectorInput, FailureDetectorSettings};
    use image_cloud_protocol::id::NodeId;

    use super::*;

    #[test]
    fn silence_is_detected_within_two_tick_intervals_without_polling() {
        for (interval_ms, heard_ms) in [5, 20, 33, 100].into_iter().flat_map(|ms| (0..50).map(move |at| (ms, at))) {
            let settings = FailureDetectorSettings::new(vec![NodeId(2)]);
            let (mut schedule, mut detector) = (TickSchedule::new(settings.tick), FailureDetector::new(settings));
            schedule.follow_heartbeats(Duration::from_millis(interval_ms), Duration::ZERO);
            let (mut now, mut ticks) = (MonotonicTime::from_millis(heard_ms), 0);
            detector.step(now, FailureDetectorInput::Heard { node: NodeId(2), sent_unix_ms: heard_ms });
            while detector.step(now, FailureDetectorInput::Tick).is_empty() {
                schedule.record_tick(now);
                (now, ticks) = (schedule.update(now, detector.deadline(now)).unwrap(), ticks + 1);
                detector.step(now, FailureDetectorInput::Sleeping { until: now });
            }
            assert!((155..=160).contains(&(now.0 / 1000 - heard_ms)), "{interval_ms} {heard_ms}: {now:?}");
            assert!(ticks <= 150 / interval_ms.min(50) + 3, "{interval_ms} {heard_ms}: {ticks} ticks");
            assert_eq!(detector.deadline(now), None);
        }
    }
}
