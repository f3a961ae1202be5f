//! A sliding-window p99 of attempt latencies, used to set the timeout of the next attempt.

use std::time::Duration;

/// Number of samples in the window.
const WINDOW_SIZE: usize = 512;

/// A ring buffer of the most recent latency samples.
#[derive(Debug, Default)]
pub(crate) struct MovingPercentile {
    micros: Vec<u64>,
    next: usize,
}

impl MovingPercentile {
    pub fn record(&mut self, latency: Duration) {
        let micros = latency.as_micros() as u64;
        if self.micros.len() < WINDOW_SIZE {
            self.micros.push(micros);
        } else {
            self.micros[self.next] = micros;
        }
        self.next = (self.next + 1) % WINDOW_SIZE;
    }

    /// Returns the nearest-rank 99th percentile, or `None` if there are no samples.
    pub fn p99(&self) -> Option<Duration> {
        let rank = (self.micros.len() * 99).div_ceil(100).checked_sub(1)?;
        let mut sorted = self.micros.clone();
        let (_, micros, _) = sorted.select_nth_unstable(rank);
        Some(Duration::from_micros(*micros))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn window_with(millis: impl IntoIterator<Item = u64>) -> MovingPercentile {
        let mut window = MovingPercentile::default();
        millis.into_iter().for_each(|milliseconds| window.record(Duration::from_millis(milliseconds)));
        window
    }

    #[test]
    fn p99_uses_nearest_rank() {
        let p99 = |window: MovingPercentile| window.p99().map(|duration| duration.as_millis());
        assert_eq!(p99(window_with([])), None);
        assert_eq!(p99(window_with([7])), Some(7));
        assert_eq!(p99(window_with(1..=100)), Some(99));
        assert_eq!(p99(window_with(1..=200)), Some(198));
    }

    #[test]
    fn old_samples_are_evicted() {
        let mut window = window_with([9_000; 100]);
        (0..WINDOW_SIZE).for_each(|_| window.record(Duration::from_millis(3)));
        assert_eq!(window.p99(), Some(Duration::from_millis(3)));
    }
}
