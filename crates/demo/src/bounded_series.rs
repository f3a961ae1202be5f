//! A time series of bounded size: when it is full, it halves its resolution.

use std::time::Duration;

/// A summary of samples that can absorb another. The default value summarizes no samples.
pub(crate) trait Merge: Default {
    fn merge(&mut self, other: Self);
}

/// Consecutive buckets of equal length, starting at time zero.
#[derive(Clone, Debug)]
pub(crate) struct BoundedSeries<T> {
    interval: Duration,
    max_buckets: usize,
    buckets: Vec<T>,
}

impl<T: Merge> BoundedSeries<T> {
    pub fn new(interval: Duration, max_buckets: usize) -> Self {
        BoundedSeries { interval, max_buckets, buckets: Vec::new() }
    }

    /// Merges `value` into the bucket that contains `at`.
    pub fn record(&mut self, at: Duration, value: T) {
        while self.index(at) >= self.max_buckets {
            self.halve_resolution();
        }
        let index = self.index(at);
        if index >= self.buckets.len() {
            self.buckets.resize_with(index + 1, T::default);
        }
        self.buckets[index].merge(value);
    }

    /// Returns the current length of a bucket.
    pub fn interval(&self) -> Duration {
        self.interval
    }

    pub fn buckets(&self) -> &[T] {
        &self.buckets
    }

    fn index(&self, at: Duration) -> usize {
        (at.as_nanos() / self.interval.as_nanos()) as usize
    }

    fn halve_resolution(&mut self) {
        let mut buckets = std::mem::take(&mut self.buckets).into_iter();
        while let Some(mut first) = buckets.next() {
            let second = buckets.next().unwrap_or_default();
            first.merge(second);
            self.buckets.push(first);
        }
        self.interval *= 2;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Merge for u64 {
        fn merge(&mut self, other: u64) {
            *self += other;
        }
    }

    #[test]
    fn full_series_halves_its_resolution_and_keeps_every_sample() {
        let mut series = BoundedSeries::new(Duration::from_secs(1), 4);
        (0..4).for_each(|second| series.record(Duration::from_secs(second), 1_u64));
        assert_eq!((series.interval().as_secs(), series.buckets()), (1, &[1, 1, 1, 1][..]));
        series.record(Duration::from_secs(4), 1);
        assert_eq!((series.interval().as_secs(), series.buckets()), (2, &[2, 2, 1][..]));
        series.record(Duration::from_secs(31), 1);
        assert_eq!((series.interval().as_secs(), series.buckets()), (8, &[5, 0, 0, 1][..]));
    }

    #[test]
    fn neighbors_merge_in_order_and_a_late_sample_finds_its_bucket() {
        let mut series = BoundedSeries::new(Duration::from_millis(500), 4);
        for (ms, value) in [(0, 1_u64), (500, 2), (1000, 4), (3999, 8), (1999, 16)] {
            series.record(Duration::from_millis(ms), value);
        }
        assert_eq!(series.buckets(), [3, 20, 0, 8]);
    }
}
