//! The latest timings of a link, and what they prove.
//!
//! The recent samples say how fast the link is now. They are too few to tell two links apart, so a longer series
//! decides whether a difference is real.

use std::collections::VecDeque;
use std::time::Duration;

use image_cloud_protocol::time::MonotonicTime;

/// Measurements of at most this age describe the present. Nodes average their speed over the same time.
const AVERAGING_WINDOW: Duration = Duration::from_secs(1);

/// The number of samples kept. Their mean has an eighth (1/√64) of the noise of one sample, which is precise enough for
/// choosing a node.
pub(super) const MAX_SAMPLES: usize = 64;

/// A link that has not been measured for this long is unknown again. It equals the nodes' default limit for one upload.
const MAX_AGE: Duration = Duration::from_secs(60);

/// [`Samples::lower_bound`] is computed over each of these numbers of latest samples, and the highest result is used. A
/// short span shows a large change quickly, and soon leaves an outlier behind. Each longer span halves the standard
/// error.
const SPANS: [usize; 3] = [4, 16, MAX_SAMPLES];

/// The usual 95% margin for the difference of two means: 2 × √2 times the standard error of one mean.
const STANDARD_ERRORS: f64 = 2.8;

/// The first few samples can agree by chance, which hides their noise. This time is therefore always added to the
/// measured noise. It is how long a Wi-Fi adapter sleeps to save power.
const UNSEEN_NOISE: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    pub at: MonotonicTime,
    pub time: Duration,
    /// What took that time: a number of bytes, or one round trip.
    pub units: u64,
}

#[derive(Debug, Default)]
pub(super) struct Samples {
    all: VecDeque<Sample>,
    /// Seconds per unit.
    mean: f64,
    /// The lower end of the mean's confidence interval: the link very probably needs at least this long per unit.
    lower_bound: f64,
}

impl Samples {
    pub fn push(&mut self, sample: Sample) {
        let is_expired = |old: &Sample| sample.at.since(old.at) > MAX_AGE;
        while self.all.len() >= MAX_SAMPLES || self.all.front().is_some_and(is_expired) {
            self.all.pop_front();
        }
        self.all.push_back(sample);
        self.mean = seconds_per_unit(self.all.iter());
        self.lower_bound = SPANS.iter().map(|count| self.lower_bound_of(*count)).fold(0.0, f64::max);
    }

    /// The samples in the [`AVERAGING_WINDOW`] before the latest one. After a pause, that is a single sample, so one
    /// job suffices to show that a link has recovered.
    pub fn recent(&self) -> impl Iterator<Item = &Sample> {
        let latest = self.all.back().map(|sample| sample.at).unwrap_or_default();
        self.all.iter().rev().take_while(move |sample| latest.since(sample.at) <= AVERAGING_WINDOW)
    }

    pub fn is_known(&self, now: MonotonicTime) -> bool {
        self.all.back().is_some_and(|sample| now.since(sample.at) <= MAX_AGE)
    }

    /// Whether these samples are slower than the `other` ones by more than noise explains.
    pub fn is_slower_than(&self, now: MonotonicTime, other: &Samples) -> bool {
        self.lower_bound > other.mean && self.is_known(now) && other.is_known(now)
    }

    /// The mean of the latest `count` samples minus their possible noise, in seconds per unit. It is zero for a single
    /// sample, whose noise is unknown.
    ///
    /// For example, round trips of 190, 210, 190 and 210 ms each have an error of 10 ms. The noise of their total is
    /// 2.8 × √(4 × 10²) + 100 = 156 ms, so the lower bound is 200 - 156 / 4 = 161 ms.
    fn lower_bound_of(&self, count: usize) -> f64 {
        let samples = self.all.iter().rev().take(count);
        if samples.len() < 2 {
            return 0.0;
        }
        let mean = seconds_per_unit(samples.clone());
        let mut total_units = 0.0;
        let mut squared_errors = 0.0;
        for sample in samples {
            let error = sample.time.as_secs_f64() - mean * sample.units as f64;
            squared_errors += error * error;
            total_units += sample.units as f64;
        }
        // This is the noise of the samples' total time, so dividing it by their total units gives that of the mean.
        let noise_seconds = STANDARD_ERRORS * squared_errors.sqrt() + UNSEEN_NOISE.as_secs_f64();
        mean - noise_seconds / total_units
    }
}

pub(super) fn seconds_per_unit<'a>(samples: impl Iterator<Item = &'a Sample>) -> f64 {
    let mut seconds = 0.0;
    let mut units = 0.0;
    for sample in samples {
        seconds += sample.time.as_secs_f64();
        units += sample.units as f64;
    }
    seconds / units
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_is_slower_only_beyond_its_noise() {
        let now = MonotonicTime(0);
        let round_trips = |times_ms: &[u64]| {
            let mut samples = Samples::default();
            for time_ms in times_ms {
                samples.push(Sample { at: now, time: Duration::from_millis(*time_ms), units: 1 });
            }
            samples
        };
        // The example of `lower_bound_of`, whose result is 161 ms.
        let slow = round_trips(&[190, 210, 190, 210]);
        assert!(slow.is_slower_than(now, &round_trips(&[150, 170])));
        assert!(!slow.is_slower_than(now, &round_trips(&[150, 174])));
        assert!(!slow.is_slower_than(now + 2 * MAX_AGE, &round_trips(&[150, 170])));
    }
}
