//! The headline numbers of a load test, and a pure accumulator that computes them in bounded memory.

use std::time::Duration;

use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};

/// The numbers that the page leads with. The JSON is a subset of `metrics` in `report.json`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RunTotals {
    /// Successful requests per second.
    pub requests_per_sec: f64,
    /// Fraction of requests that succeeded, from 0 to 1.
    pub success_rate: f64,
    /// Latency of successful requests, or `None` if there were none.
    pub latency_ms: Option<RunLatencyMs>,
}

/// Latencies in milliseconds.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RunLatencyMs {
    pub mean: f64,
    pub p50: f64,
    pub p95: f64,
    pub p99: f64,
}

/// Latencies in an HdrHistogram, with the same precision and rank as in the report.
#[derive(Debug)]
pub(super) struct LatencyCounts {
    micros: Histogram<u64>,
    sum: Duration,
}

impl Default for LatencyCounts {
    fn default() -> Self {
        let micros = Histogram::new(3).expect("three significant digits are a valid precision");
        LatencyCounts { micros, sum: Duration::ZERO }
    }
}

impl LatencyCounts {
    pub(super) fn record(&mut self, latency: Duration) {
        // The histogram grows as needed, up to thousands of years.
        let _ = self.micros.record(latency.as_micros() as u64);
        self.sum = self.sum.saturating_add(latency);
    }

    /// Returns the totals of a run with these successful requests, or `None` if no request has completed.
    pub(super) fn totals(&self, failed: u64, elapsed: Duration) -> Option<RunTotals> {
        let (successful, requests) = (self.micros.len() as f64, self.micros.len() + failed);
        (requests > 0).then(|| RunTotals {
            requests_per_sec: if elapsed.is_zero() { 0.0 } else { successful / elapsed.as_secs_f64() },
            success_rate: successful / requests as f64,
            latency_ms: self.summary(),
        })
    }

    pub(super) fn summary(&self) -> Option<RunLatencyMs> {
        let count = Some(self.micros.len()).filter(|count| *count > 0)?;
        // Query the midpoint of the nearest rank, so that floating-point rounding cannot select the next one.
        let [p50, p95, p99] = [50, 95, 99].map(|percent: u64| {
            let rank = (count * percent).div_ceil(100) as f64;
            self.micros.value_at_quantile((rank - 0.5) / count as f64) as f64 / 1000.0
        });
        Some(RunLatencyMs { mean: self.sum.as_secs_f64() * 1000.0 / count as f64, p50, p95, p99 })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn totals_keep_three_digits_in_bounded_memory() {
        let mut counts = LatencyCounts::default();
        assert_eq!(counts.totals(0, Duration::ZERO), None);
        assert_eq!(counts.totals(3, Duration::ZERO).unwrap().latency_ms, None);
        (1..=100_000).for_each(|index| counts.record(Duration::from_micros(index * 10)));
        assert!(counts.micros.distinct_values() < 20_000, "{} counters", counts.micros.distinct_values());
        let totals = counts.totals(100_000, Duration::from_secs(100)).unwrap();
        assert_eq!((totals.requests_per_sec, totals.success_rate), (1000.0, 0.5));
        let RunLatencyMs { mean, p50, p95, p99 } = totals.latency_ms.unwrap();
        assert_eq!([mean, p50, p95, p99].map(f64::floor), [500.0, 500.0, 950.0, 990.0]);
    }
}
