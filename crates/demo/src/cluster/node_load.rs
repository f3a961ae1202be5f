//! Each node's load over time, in bounded memory.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use image_cloud_base::id::{NodeId, NodeLoad};
use serde::{Deserialize, Serialize};

use crate::bounded_series::{BoundedSeries, Merge};

/// Maximum number of values per node. Runs of up to ten minutes have one per second.
pub(crate) const MAX_POINTS: usize = 600;

/// Each node's load over time, for the report.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NodeLoadHistory {
    /// Length of each interval in seconds. The first interval starts with the load.
    pub interval_s: u64,
    /// Mean load in each interval, in jobs per worker. `None` if the node was unreachable throughout the interval.
    pub by_node: BTreeMap<NodeId, Vec<Option<f64>>>,
}

impl Default for NodeLoadHistory {
    fn default() -> Self {
        NodeLoadRecorder::default().history()
    }
}

/// The sum and number of each node's load samples in one interval.
#[derive(Debug, Default)]
struct LoadSums(BTreeMap<NodeId, (f64, u32)>);

impl Merge for LoadSums {
    fn merge(&mut self, other: LoadSums) {
        for (node, (sum, count)) in other.0 {
            let total = self.0.entry(node).or_default();
            *total = (total.0 + sum, total.1 + count);
        }
    }
}

/// Accumulates load samples into a [`NodeLoadHistory`].
#[derive(Debug)]
pub(crate) struct NodeLoadRecorder(BoundedSeries<LoadSums>);

impl Default for NodeLoadRecorder {
    fn default() -> Self {
        NodeLoadRecorder(BoundedSeries::new(Duration::from_secs(1), MAX_POINTS))
    }
}

impl NodeLoadRecorder {
    /// Records a node's load, `at` after the load started.
    pub fn record(&mut self, at: Duration, node: NodeId, load: NodeLoad) {
        self.0.record(at, LoadSums([(node, (f64::from(load), 1))].into()));
    }

    pub fn history(&self) -> NodeLoadHistory {
        let buckets = self.0.buckets();
        let nodes: BTreeSet<NodeId> = buckets.iter().flat_map(|sums| sums.0.keys().copied()).collect();
        let mean = |(sum, count): &(f64, u32)| (sum / f64::from(*count) * 100.0).round() / 100.0;
        let series = |node| (node, buckets.iter().map(|sums| sums.0.get(&node).map(mean)).collect());
        NodeLoadHistory { interval_s: self.0.interval().as_secs(), by_node: nodes.into_iter().map(series).collect() }
    }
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
