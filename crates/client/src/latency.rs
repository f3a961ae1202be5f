//! Latencies in an HdrHistogram, in microseconds with three significant digits, for reports and the live page.
//!
//! Percentiles use the nearest rank ⌈p·n⌉, so the p95 of 100 samples is the 95th. The reported value is the upper bound
//! of that sample's bucket, less than 0.1% above the true value. The minimum, mean and maximum are exact. Percentiles
//! are never averaged: to combine groups, merge their samples first.

use std::sync::LazyLock;
use std::time::Duration;

use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};

/// Upper bound of the histogram: one hour. Larger samples saturate, but the reported maximum stays exact.
const MAX_LATENCY_MICROS: u64 = 3_600_000_000;

const SIGNIFICANT_DIGITS: u8 = 3;

/// Percentiles are given in parts per 100,000, so that ranks can be computed in integers. The p99.9 is 99,900.
const PERCENTILE_SCALE: u128 = 100_000;

/// A latency histogram with an exact minimum, mean and maximum.
#[derive(Clone, Debug)]
pub struct LatencyDistribution {
    histogram: Histogram<u64>,
    sum_micros: u128,
    min_micros: u64,
    max_micros: u64,
}

impl Default for LatencyDistribution {
    fn default() -> Self {
        // In a debug build, copying the 23,000 buckets is much faster than zeroing each of them.
        static EMPTY: LazyLock<Histogram<u64>> = LazyLock::new(|| {
            Histogram::new_with_bounds(1, MAX_LATENCY_MICROS, SIGNIFICANT_DIGITS)
                .expect("1 µs to 1 h with three significant digits is a valid histogram range")
        });
        LatencyDistribution { histogram: EMPTY.clone(), sum_micros: 0, min_micros: u64::MAX, max_micros: 0 }
    }
}

impl LatencyDistribution {
    /// Creates a distribution whose memory grows with its largest sample, for callers that need many distributions.
    pub fn compact() -> LatencyDistribution {
        let histogram = Histogram::new(SIGNIFICANT_DIGITS).expect("three significant digits are a valid precision");
        LatencyDistribution { histogram, sum_micros: 0, min_micros: u64::MAX, max_micros: 0 }
    }

    pub fn record(&mut self, latency: Duration) {
        let micros = latency.as_micros() as u64;
        // `saturating_record` never grows a compact histogram, so use it only if `record` rejects the sample.
        let recorded = self.histogram.record(micros);
        if recorded.is_err() {
            self.histogram.saturating_record(micros);
        }
        self.sum_micros += u128::from(micros);
        self.min_micros = self.min_micros.min(micros);
        self.max_micros = self.max_micros.max(micros);
    }

    pub fn count(&self) -> u64 {
        self.histogram.len()
    }

    /// The underlying histogram, for export to HdrHistogram files.
    pub fn histogram(&self) -> &Histogram<u64> {
        &self.histogram
    }

    /// Returns the latency in microseconds at a percentile, e.g. 95,000 for the p95, or `None` if there are no samples.
    pub fn percentile_micros(&self, per_100_000: u64) -> Option<u64> {
        self.percentiles_micros(&[per_100_000]).pop()
    }

    /// Looks up ascending percentiles in one pass over the buckets. The result is empty if there are no samples.
    fn percentiles_micros(&self, percentiles: &[u64]) -> Vec<u64> {
        let count = self.count();
        if count == 0 {
            return Vec::new();
        }
        let quantiles = percentiles.iter().map(|percentile| nearest_rank_quantile(*percentile, count));
        let values = self.histogram.value_at_quantiles(quantiles);
        // The histogram returns the bounds of buckets, which can lie outside the range of the actual samples.
        values.map(|micros| micros.clamp(self.min_micros, self.max_micros)).collect()
    }

    /// Returns the summary statistics, or `None` if there are no samples.
    pub fn summary(&self) -> Option<LatencyPercentilesMs> {
        let micros = self.percentiles_micros(&[50_000, 90_000, 95_000, 99_000, 99_900]);
        let [p50, p90, p95, p99, p999] = micros[..] else { return None };
        let mean_micros = self.sum_micros as f64 / self.count() as f64;
        Some(LatencyPercentilesMs {
            min: micros_to_millis(self.min_micros),
            mean: mean_micros / 1000.0,
            p50: micros_to_millis(p50),
            p90: micros_to_millis(p90),
            p95: micros_to_millis(p95),
            p99: micros_to_millis(p99),
            p999: micros_to_millis(p999),
            max: micros_to_millis(self.max_micros),
        })
    }
}

/// Returns the quantile, from 0 to 1, at which a histogram of `count` samples yields a percentile's nearest rank.
fn nearest_rank_quantile(per_100_000: u64, count: u64) -> f64 {
    let scaled_rank = u128::from(count) * u128::from(per_100_000);
    let rank = scaled_rank.div_ceil(PERCENTILE_SCALE).max(1);
    // The histogram converts the quantile back to a rank, and rounds up. With exactly `rank / count`, a floating-point
    // error could therefore select the next sample, so aim half a rank lower.
    (rank as f64 - 0.5) / count as f64
}

fn micros_to_millis(micros: u64) -> f64 {
    micros as f64 / 1000.0
}

/// Latencies in milliseconds.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct LatencyPercentilesMs {
    pub min: f64,
    pub mean: f64,
    pub p50: f64,
    pub p90: f64,
    pub p95: f64,
    pub p99: f64,
    pub p999: f64,
    pub max: f64,
}

/// Latency statistics and their sample count.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct LatencySummary {
    pub count: u64,
    /// `None` if there are no samples.
    pub latency_ms: Option<LatencyPercentilesMs>,
}

impl From<&LatencyDistribution> for LatencySummary {
    fn from(distribution: &LatencyDistribution) -> Self {
        LatencySummary { count: distribution.count(), latency_ms: distribution.summary() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Below 2,048 µs, each value has its own bucket.
    #[test]
    fn each_statistic_has_its_own_rank() {
        for mut latencies in [LatencyDistribution::default(), LatencyDistribution::compact()] {
            for micros in (1..1000).chain([1500]).rev() {
                latencies.record(Duration::from_micros(micros));
            }
            let expected = LatencyPercentilesMs {
                min: 0.001,
                mean: 0.501,
                p50: 0.5,
                p90: 0.9,
                p95: 0.95,
                p99: 0.99,
                p999: 0.999,
                max: 1.5,
            };
            assert_eq!(LatencySummary::from(&latencies), LatencySummary { count: 1000, latency_ms: Some(expected) });
        }
    }
}
