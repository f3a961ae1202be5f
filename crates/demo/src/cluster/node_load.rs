//! Each node's load over time, in bounded memory.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use image_cloud_protocol::id::{NodeId, NodeLoad};
use serde::{Deserialize, Serialize};

use crate::bounded_series::{BoundedSeries, Merge};

/// Maximum number of values per node. Runs of up to ten minutes have one per second.
pub(crate) const MAX_POINTS: usize = 600;

/// Each node's load over time, for the report.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NodeLoadHistory {
    /// Length of each interval in seconds. The first interval starts with the load test.
    pub(crate) interval_s: u64,
    /// Mean load in each interval, in jobs per worker. `None` if the node was unreachable throughout the interval.
    pub(crate) by_node: BTreeMap<NodeId, Vec<Option<f64>>>,
}

impl NodeLoadHistory {
    /// Returns the highest load of any node, or `None` if no load was sampled.
    pub(crate) fn highest(&self) -> Option<f64> {
        let known_loads = self.by_node.values().flatten().filter_map(|load| *load);
        known_loads.reduce(f64::max)
    }
}

impl Default for NodeLoadHistory {
    fn default() -> Self {
        NodeLoadRecorder::default().history()
    }
}

/// Accumulates load samples into a [`NodeLoadHistory`].
#[derive(Debug)]
pub(crate) struct NodeLoadRecorder {
    series: BoundedSeries<IntervalLoads>,
}

impl Default for NodeLoadRecorder {
    fn default() -> Self {
        NodeLoadRecorder { series: BoundedSeries::new(Duration::from_secs(1), MAX_POINTS) }
    }
}

impl NodeLoadRecorder {
    /// Records a node's load. `at` is the time since the load test started.
    pub fn record(&mut self, at: Duration, node: NodeId, load: NodeLoad) {
        let sample = LoadSamples { sum: f64::from(load), count: 1 };
        self.series.record(at, IntervalLoads { by_node: BTreeMap::from([(node, sample)]) });
    }

    pub fn history(&self) -> NodeLoadHistory {
        let intervals = self.series.buckets();
        let nodes: BTreeSet<NodeId> = intervals.iter().flat_map(|loads| loads.by_node.keys().copied()).collect();
        let mut by_node = BTreeMap::new();
        for node in nodes {
            let means = intervals.iter().map(|loads| loads.mean(node)).collect();
            by_node.insert(node, means);
        }
        NodeLoadHistory { interval_s: self.series.interval().as_secs(), by_node }
    }
}

/// Each node's load samples in one interval.
#[derive(Debug, Default)]
struct IntervalLoads {
    by_node: BTreeMap<NodeId, LoadSamples>,
}

impl IntervalLoads {
    /// Returns a node's mean load, rounded to two decimals.
    fn mean(&self, node: NodeId) -> Option<f64> {
        let samples = self.by_node.get(&node)?;
        let mean = samples.sum / f64::from(samples.count);
        Some((mean * 100.0).round() / 100.0)
    }
}

impl Merge for IntervalLoads {
    fn merge(&mut self, other: IntervalLoads) {
        for (node, samples) in other.by_node {
            let total = self.by_node.entry(node).or_default();
            total.sum += samples.sum;
            total.count += samples.count;
        }
    }
}

#[derive(Debug, Default)]
struct LoadSamples {
    sum: f64,
    count: u32,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_has_means_gaps_and_a_bounded_length() {
        let mut recorder = NodeLoadRecorder::default();
        for (at_ms, node, load) in [(100, 1, 100), (100, 2, 50), (900, 1, 200), (1100, 1, 300)] {
            recorder.record(Duration::from_millis(at_ms), NodeId(node), NodeLoad::from_hundredths(load));
        }
        let by_node = [(NodeId(1), vec![Some(1.5), Some(3.0)]), (NodeId(2), vec![Some(0.5), None])].into();
        assert_eq!(recorder.history(), NodeLoadHistory { interval_s: 1, by_node });

        recorder.record(Duration::from_secs(1799), NodeId(1), NodeLoad::default());
        let history = recorder.history();
        assert_eq!((history.interval_s, history.by_node[&NodeId(2)].len()), (4, 450));
        assert_eq!(history.by_node[&NodeId(1)][0], Some(2.0));
    }
}
