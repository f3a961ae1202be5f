//! Failure injection. At a fixed interval, a random trial decides whether the node simulates a failure by ignoring all
//! communication for a while.

use std::time::Duration;

use image_cloud_protocol::time::MonotonicTime;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

#[derive(Clone, Debug, PartialEq)]
pub struct FailureInjectorSettings {
    /// Enables random failures. Explicit failure commands work regardless.
    pub random: bool,
    /// Interval between random trials.
    pub every: Duration,
    /// Probability of a failure per trial.
    pub probability: f64,
    /// Minimum duration of a random failure.
    pub shortest: Duration,
    /// Maximum duration of a random failure.
    pub longest: Duration,
}

/// An input to the failure injector.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailureInjectorInput {
    /// Timer tick.
    Tick,
    /// Fail for the given duration. Restarts the timer if the node has already failed.
    Command(Duration),
    /// End the current failure. If there is none, this acts like a tick.
    End,
}

/// A side effect requested by the failure injector.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailureInjectorEffect {
    /// Start ignoring all communication.
    Fail { duration: Duration },
    /// The failure has ended; start recovery.
    Recover,
}

/// One node's failure injection state machine.
#[derive(Clone, Debug)]
pub struct FailureInjector {
    settings: FailureInjectorSettings,
    rng: SmallRng,
    next_trial_at: MonotonicTime,
    failed_until: Option<MonotonicTime>,
}

impl FailureInjector {
    /// Creates the injector. The first trial runs after one full interval.
    pub fn new(settings: FailureInjectorSettings, seed: u64, now: MonotonicTime) -> Self {
        let next_trial_at = now + settings.every;
        FailureInjector { settings, rng: SmallRng::seed_from_u64(seed), next_trial_at, failed_until: None }
    }

    /// Processes one input and returns the resulting effects.
    pub fn step(&mut self, now: MonotonicTime, input: FailureInjectorInput) -> Vec<FailureInjectorEffect> {
        match input {
            FailureInjectorInput::Command(duration) => self.fail(now, duration),
            FailureInjectorInput::End => match self.failed_until {
                Some(_) => self.recover(now),
                None => self.run_trial_if_due(now),
            },
            FailureInjectorInput::Tick => match self.failed_until {
                Some(end) if now < end => Vec::new(),
                Some(_) => self.recover(now),
                None => self.run_trial_if_due(now),
            },
        }
    }

    /// Returns when the current failure ends, or the next trial is due.
    pub fn deadline(&self) -> Option<MonotonicTime> {
        match self.failed_until {
            Some(end) => Some(end),
            None if self.settings.random => Some(self.next_trial_at),
            None => None,
        }
    }

    fn run_trial_if_due(&mut self, now: MonotonicTime) -> Vec<FailureInjectorEffect> {
        if !self.settings.random || now < self.next_trial_at {
            return Vec::new();
        }
        self.next_trial_at = now + self.settings.every;
        if !self.rng.random_bool(self.settings.probability) {
            return Vec::new();
        }
        let duration = self.rng.random_range(self.settings.shortest..=self.settings.longest);
        self.fail(now, duration)
    }

    fn fail(&mut self, now: MonotonicTime, duration: Duration) -> Vec<FailureInjectorEffect> {
        let already_failed = self.failed_until.is_some();
        self.failed_until = Some(now + duration);
        if already_failed { Vec::new() } else { vec![FailureInjectorEffect::Fail { duration }] }
    }

    fn recover(&mut self, now: MonotonicTime) -> Vec<FailureInjectorEffect> {
        self.failed_until = None;
        self.next_trial_at = now + self.settings.every;
        vec![FailureInjectorEffect::Recover]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings() -> FailureInjectorSettings {
        FailureInjectorSettings {
            random: true,
            every: Duration::from_secs(30),
            probability: 0.2,
            shortest: Duration::from_secs(10),
            longest: Duration::from_secs(20),
        }
    }

    #[test]
    fn end_command_recovers_early_and_is_otherwise_a_no_op() {
        let mut injector =
            FailureInjector::new(FailureInjectorSettings { random: false, ..settings() }, 1, MonotonicTime(0));
        assert_eq!(injector.step(MonotonicTime(0), FailureInjectorInput::End), []);
        let five_seconds = Duration::from_secs(5);
        assert_eq!(
            injector.step(MonotonicTime(0), FailureInjectorInput::Command(five_seconds)),
            [FailureInjectorEffect::Fail { duration: five_seconds }]
        );
        assert_eq!(
            injector.step(MonotonicTime::from_millis(1000), FailureInjectorInput::End),
            [FailureInjectorEffect::Recover]
        );
        assert_eq!(injector.step(MonotonicTime::from_millis(1010), FailureInjectorInput::End), []);
        assert_eq!(injector.step(MonotonicTime::from_millis(5010), FailureInjectorInput::Tick), []);
    }

    #[test]
    fn repeated_fail_command_extends_failure() {
        let mut injector =
            FailureInjector::new(FailureInjectorSettings { random: false, ..settings() }, 1, MonotonicTime(0));
        let five_seconds = Duration::from_secs(5);
        assert_eq!(
            injector.step(MonotonicTime(0), FailureInjectorInput::Command(five_seconds)),
            [FailureInjectorEffect::Fail { duration: five_seconds }]
        );
        assert_eq!(injector.step(MonotonicTime::from_millis(10), FailureInjectorInput::Command(five_seconds)), []);
        assert_eq!(injector.step(MonotonicTime::from_millis(5000), FailureInjectorInput::Tick), []);
        assert_eq!(
            injector.step(MonotonicTime::from_millis(5010), FailureInjectorInput::Tick),
            [FailureInjectorEffect::Recover]
        );
        assert_eq!(injector.step(MonotonicTime::from_millis(5020), FailureInjectorInput::Tick), []);
    }

    #[test]
    fn random_failures_match_configured_probability_and_duration() {
        let (mut trials, mut failed) = (0, 0);
        for seed in 0..2000 {
            let mut injector = FailureInjector::new(settings(), seed, MonotonicTime(0));
            assert_eq!(injector.step(MonotonicTime::from_millis(29_999), FailureInjectorInput::Tick), []);
            trials += 1;
            for effect in injector.step(MonotonicTime::from_millis(30_000), FailureInjectorInput::Tick) {
                let FailureInjectorEffect::Fail { duration } = effect else { panic!("{effect:?}") };
                assert!((10..=20).contains(&duration.as_secs()), "{duration:?}");
                failed += 1;
            }
        }
        let failure_rate = f64::from(failed) / f64::from(trials);
        assert!((0.16..0.24).contains(&failure_rate), "unexpected failure rate: {failure_rate}");
    }

    #[test]
    fn random_failures_can_be_disabled() {
        let mut injector = FailureInjector::new(
            FailureInjectorSettings { random: false, probability: 1.0, ..settings() },
            1,
            MonotonicTime(0),
        );
        assert_eq!(injector.step(MonotonicTime::from_millis(90_000), FailureInjectorInput::Tick), []);
    }

    #[test]
    fn next_trial_is_one_interval_after_a_trial_or_a_recovery() {
        let at = MonotonicTime::from_millis;
        let mut injector = FailureInjector::new(FailureInjectorSettings { probability: 0.0, ..settings() }, 1, at(0));
        for (now_ms, input, deadline_ms) in [
            (31_000, FailureInjectorInput::Tick, 61_000),
            (40_000, FailureInjectorInput::Command(Duration::from_secs(5)), 45_000),
            (46_000, FailureInjectorInput::Tick, 76_000),
        ] {
            injector.step(at(now_ms), input);
            assert_eq!(injector.deadline(), Some(at(deadline_ms)));
        }
    }
}
