//! The headline numbers of a run.

use serde::{Deserialize, Serialize};

/// The report's `metrics` block. Field names and meanings are stable, so scripts can rely on them.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct LoadTestMetrics {
    /// Fraction of all requests that got a correct response, from 0 to 1.
    pub success_rate: f64,
    /// Correct responses per second, measured from the first send to the last result.
    pub requests_per_sec: f64,
    /// Latency of successful requests, or `None` if there were none.
    pub latency_ms: Option<LatencyPercentilesMs>,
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
