//! One column of a time chart.

use std::collections::BTreeMap;

use image_cloud_protocol::id::NodeId;
use serde::Serialize;

use super::statistics::TimelineBucket;

/// The requests that completed in one period. It is serialized as a sample for the dashboard's replay.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct Column {
    /// Seconds since the start of the load.
    #[serde(rename = "t")]
    pub from_s: f64,
    pub until_s: f64,
    pub completed: u64,
    pub failed: u64,
    pub by_node: BTreeMap<NodeId, u64>,
    pub p50: Option<f64>,
    pub p95: Option<f64>,
    pub p99: Option<f64>,
    pub max: Option<f64>,
}

impl Column {
    pub fn from_second(second: &TimelineBucket) -> Column {
        let TimelineBucket { t, completed, failed, by_node, p50, p95, p99, max } = second.clone();
        Column { from_s: t as f64, until_s: t as f64 + 1.0, completed, failed, by_node, p50, p95, p99, max }
    }

    /// Joins consecutive columns. Percentiles cannot be averaged, and the worst one keeps a short stall visible.
    pub fn join(parts: &[Column]) -> Column {
        let worst = |latency_of: fn(&Column) -> Option<f64>| parts.iter().filter_map(latency_of).reduce(f64::max);
        let mut joined = Column {
            from_s: parts.first().map_or(0.0, |part| part.from_s),
            until_s: parts.last().map_or(0.0, |part| part.until_s),
            p50: worst(|part| part.p50),
            p95: worst(|part| part.p95),
            p99: worst(|part| part.p99),
            max: worst(|part| part.max),
            ..Column::default()
        };
        for part in parts {
            // The counts may come from a damaged report, so they can be arbitrarily large.
            joined.completed = joined.completed.saturating_add(part.completed);
            joined.failed = joined.failed.saturating_add(part.failed);
            for (node, count) in &part.by_node {
                let total = joined.by_node.entry(*node).or_default();
                *total = total.saturating_add(*count);
            }
        }
        joined
    }

    pub fn width_s(&self) -> f64 {
        self.until_s - self.from_s
    }

    /// Converts one of the column's counts to requests per second.
    pub fn rate(&self, count: u64) -> f64 {
        count as f64 / self.width_s()
    }
}
