//! The headline numbers of a run.

pub use image_cloud_client::latency::LatencyPercentilesMs;
use serde::{Deserialize, Serialize};

/// The report's `metrics` block. Field names and meanings are stable, so scripts can rely on them.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct LoadTestMetrics {
    /// Fraction of all requests that got a correct response, from 0 to 1.
    pub(crate) success_rate: f64,
    /// Correct responses per second, from the first send to the last result. Includes the warm-up's requests that
    /// were still in flight when it ended; in a closed loop, only for the work that was left.
    pub(crate) requests_per_sec: f64,
    /// Latency of successful requests, or `None` if there were none.
    pub(crate) latency_ms: Option<LatencyPercentilesMs>,
}
