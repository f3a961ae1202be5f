//! The headline numbers of a load test.

use image_cloud_client::latency::LatencyPercentilesMs;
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

impl From<LatencyPercentilesMs> for RunLatencyMs {
    fn from(LatencyPercentilesMs { mean, p50, p95, p99, .. }: LatencyPercentilesMs) -> RunLatencyMs {
        RunLatencyMs { mean, p50, p95, p99 }
    }
}
