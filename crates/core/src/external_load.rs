//! The parts of a node's load that its job queue does not show: CPU starvation, and load added by an administrator.
//!
//! Starvation is measured as the fraction of time by which the node's timer fires late. This works on every platform
//! and covers every cause: other processes, CPU quotas, stolen time and swapping.
//!
//! [`image_cloud_load::load_formula`] turns these measurements into a load.

use std::time::Duration;

use image_cloud_protocol::id::NodeLoad;
use image_cloud_protocol::load::AddedLoad;
use image_cloud_protocol::time::MonotonicTime;

/// A tick that is late by less than this counts as punctual. An ordinary scheduler causes such delays.
const MIN_LATENESS: Duration = Duration::from_millis(10);

/// The most lateness that one tick can add. A single pause, such as a suspend, therefore cannot raise the average
/// from zero to the fraction that the load formula tolerates.
const MAX_LATENESS: Duration = Duration::from_secs(1);

/// A tick that is this late means that the whole process was paused.
const MIN_PAUSE: Duration = Duration::from_millis(500);

/// Time constant of the moving average.
const SMOOTHING_WINDOW: Duration = Duration::from_secs(5);

/// Tracks one node's CPU starvation and added load.
#[derive(Clone, Debug, Default)]
pub struct ExternalLoad {
    last_tick: Option<MonotonicTime>,
    tick_interval: Duration,
    /// When the latest pause ended.
    resumed_at: Option<MonotonicTime>,
    /// Moving average of the fraction of time spent waiting for a tick that was due.
    late_fraction: f64,
    added_load: NodeLoad,
    added_load_expires_at: MonotonicTime,
}

impl ExternalLoad {
    /// Records a tick of a timer that should fire once per `interval`.
    pub fn record_tick(&mut self, now: MonotonicTime, interval: Duration) {
        self.tick_interval = interval;
        if self.is_tick_long_overdue(now) {
            self.resumed_at = Some(now);
        }
        let previous_tick = self.last_tick;
        self.last_tick = Some(now);
        let Some(previous_tick) = previous_tick else { return };
        let elapsed = now.since(previous_tick);
        let delay = elapsed.saturating_sub(interval);
        let lateness = if delay >= MIN_LATENESS { delay } else { Duration::ZERO };

        let punctual_time = elapsed - lateness;
        self.record_punctual_time(punctual_time);
        self.record_late_time(lateness.min(MAX_LATENESS));
    }

    /// Moves the average toward 0.
    fn record_punctual_time(&mut self, time: Duration) {
        self.late_fraction *= decay_factor(time);
    }

    /// Moves the average toward 1.
    fn record_late_time(&mut self, time: Duration) {
        let distance_to_one = 1.0 - self.late_fraction;
        self.late_fraction = 1.0 - distance_to_one * decay_factor(time);
    }

    /// Whether the process has been paused since `start`, e.g. by a suspend or a virtual machine migration.
    pub fn was_paused_since(&self, now: MonotonicTime, start: MonotonicTime) -> bool {
        self.is_tick_long_overdue(now) || self.resumed_at.is_some_and(|resumed_at| resumed_at > start)
    }

    /// Whether the next tick is so late that the process must have been paused until now.
    fn is_tick_long_overdue(&self, now: MonotonicTime) -> bool {
        self.last_tick.is_some_and(|last_tick| now.since(last_tick) >= self.tick_interval + MIN_PAUSE)
    }

    /// Returns the fraction of the last few seconds for which a tick was overdue.
    pub fn late_fraction(&self) -> f64 {
        self.late_fraction
    }

    /// Adds `load` for `duration`, replacing any load that was added before.
    pub fn set_added(&mut self, now: MonotonicTime, load: NodeLoad, duration: Duration) {
        self.added_load = load;
        self.added_load_expires_at = now + duration;
    }

    /// Returns the added load, unless it is zero or has expired.
    pub fn added(&self, now: MonotonicTime) -> Option<AddedLoad> {
        // Round up, so that zero means expired.
        let remaining_ms = self.added_load_expires_at.since(now).as_micros().div_ceil(1000) as u64;
        if self.added_load.hundredths() == 0 || remaining_ms == 0 {
            return None;
        }
        Some(AddedLoad { load: self.added_load, remaining_ms })
    }
}

/// Returns the weight that the moving average's old value still has after `time`.
fn decay_factor(time: Duration) -> f64 {
    (-time.div_duration_f64(SMOOTHING_WINDOW)).exp()
}

#[cfg(test)]
mod tests {
    use image_cloud_load::load_formula::starvation_load;

    use super::*;

    const TICK: Duration = Duration::from_millis(5);

    /// Repeats the gaps between ticks for `seconds`, and returns the resulting load.
    fn run(load: &mut ExternalLoad, seconds: u64, gaps_ms: &[u64]) -> f64 {
        let mut now = load.last_tick.unwrap_or_default();
        let end = now + Duration::from_secs(seconds);
        while now < end {
            for gap in gaps_ms {
                now = now + Duration::from_millis(*gap);
                load.record_tick(now, TICK);
            }
        }
        starvation_load(load.late_fraction())
    }

    #[test]
    fn scheduler_jitter_and_occasional_delays_cause_no_load() {
        assert_eq!(run(&mut ExternalLoad::default(), 60, &[14, 0, 14, 1]), 0.0);
        assert_eq!(run(&mut ExternalLoad::default(), 60, &[[5; 99].as_slice(), &[100]].concat()), 0.0);
    }

    #[test]
    fn load_follows_a_cpu_quota() {
        let mut load = ExternalLoad::default();
        let starved = [85, 5, 5, 5];
        assert!(run(&mut load, 5, &starved) > 1.25, "the load should exceed the transfer margin within 5 s");
        assert!((2.9..3.1).contains(&run(&mut load, 60, &starved)));
        assert_eq!(run(&mut load, 8, &[5]), 0.0);
    }

    #[test]
    fn single_pause_causes_no_load() {
        let mut load = ExternalLoad::default();
        run(&mut load, 1, &[5]);
        assert_eq!(run(&mut load, 1, &[3_600_000]), 0.0);
    }

    #[test]
    fn added_load_is_replaced_and_expires() {
        let (mut load, at) = (ExternalLoad::default(), MonotonicTime::from_millis);
        load.set_added(at(0), 9.0.into(), Duration::from_secs(60));
        load.set_added(at(0), 5.0.into(), Duration::from_secs(2));
        assert_eq!(load.added(at(500)), Some(AddedLoad { load: 5.0.into(), remaining_ms: 1500 }));
        assert_eq!(load.added(at(2000)), None);
        load.set_added(at(0), 0.0.into(), Duration::from_secs(2));
        assert_eq!(load.added(at(500)), None);
    }

    #[test]
    fn pause_is_detected_before_and_after_the_next_tick() {
        let (mut load, ms) = (ExternalLoad::default(), MonotonicTime::from_millis);
        let interval = Duration::from_millis(20);
        load.record_tick(ms(100), interval);
        load.record_tick(ms(200), interval);
        assert!(!load.was_paused_since(ms(210), ms(110)), "a short delay is not a pause");
        assert!(load.was_paused_since(ms(2200), ms(190)));
        load.record_tick(ms(2201), interval);
        assert!(load.was_paused_since(ms(2202), ms(190)));
        assert!(!load.was_paused_since(ms(2260), ms(2210)));
    }
}
