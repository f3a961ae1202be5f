//! The headline numbers of a load test, and a pure accumulator that computes them in bounded memory.

use std::collections::BTreeMap;
use std::time::Duration;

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

/// Counts latencies, truncated to three significant digits. Each power of ten has at most 900 counters.
#[derive(Debug, Default)]
pub(super) struct LatencyCounts {
    by_micros: BTreeMap<u64, u64>,
    count: u64,
    sum: Duration,
}

impl LatencyCounts {
    pub(super) fn record(&mut self, latency: Duration) {
        let micros = latency.as_micros() as u64;
        let resolution = 10u64.pow(micros.max(1).ilog10().saturating_sub(2));
        *self.by_micros.entry(micros - micros % resolution).or_default() += 1;
        self.count += 1;
        self.sum = self.sum.saturating_add(latency);
    }

    /// Returns the totals of a run with these successful requests, or `None` if no request has completed.
    pub(super) fn totals(&self, failed: u64, elapsed: Duration) -> Option<RunTotals> {
        let (successful, requests) = (self.count as f64, self.count + failed);
        (requests > 0).then(|| RunTotals {
            requests_per_sec: if elapsed.is_zero() { 0.0 } else { successful / elapsed.as_secs_f64() },
            success_rate: successful / requests as f64,
            latency_ms: self.summary(),
        })
    }

    fn summary(&self) -> Option<RunLatencyMs> {
        let (p50, p95, p99) = (self.percentile_ms(50)?, self.percentile_ms(95)?, self.percentile_ms(99)?);
        Some(RunLatencyMs { mean: self.sum.as_secs_f64() * 1000.0 / self.count as f64, p50, p95, p99 })
    }

    fn percentile_ms(&self, percent: u64) -> Option<f64> {
        let (rank, mut seen) = ((self.count * percent).div_ceil(100), 0);
        self.by_micros.iter().find_map(|(micros, count)| {
            seen += count;
            (seen >= rank).then_some(*micros as f64 / 1000.0)
        })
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
        assert!(counts.by_micros.len() < 3000, "{} counters", counts.by_micros.len());
        let totals = counts.totals(100_000, Duration::from_secs(100)).unwrap();
        assert_eq!((totals.requests_per_sec, totals.success_rate), (1000.0, 0.5));
        let RunLatencyMs { mean, p50, p95, p99 } = totals.latency_ms.unwrap();
        assert_eq!([mean.round(), p50, p95, p99], [500.0, 500.0, 950.0, 990.0]);
    }
}
