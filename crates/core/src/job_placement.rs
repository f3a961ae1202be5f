//! Job placement: assigns each job to the least-loaded Active node, including pending placements in its load.
//!
//! Load reports are always slightly stale. A coordinator that relied on them alone would send a burst of 50 jobs to the
//! one node that last reported as idle (Mitzenmacher, "How Useful Is Old Information?", 2000). Each placement therefore
//! counts toward its node's load until a report reflects it. Reports include the node's accepted job count for this
//! purpose.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use image_cloud_base::id::{NodeId, NodeLoad};
use image_cloud_base::protocol::state_sync::PlacementLoadEntry;
use image_cloud_base::protocol::status::NodeState;
use image_cloud_base::time::MonotonicTime;

/// Placement settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct JobPlacementSettings {
    /// TTL of a pending placement whose job never arrives, e.g. because the client chose another node.
    pub arrival_limit: Duration,
    /// Maximum number of pending placements per node. The oldest is evicted first.
    pub uncovered_limit: usize,
}

impl Default for JobPlacementSettings {
    fn default() -> Self {
        JobPlacementSettings { arrival_limit: Duration::from_secs(1), uncovered_limit: 4096 }
    }
}

/// An input to the placement table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JobPlacementInput {
    /// A load report from a node.
    Report {
        node: NodeId,
        /// Only Active nodes receive jobs.
        state: NodeState,
        /// The instantaneous (unsmoothed) load.
        load: NodeLoad,
        /// Number of image workers.
        workers: u32,
        /// Jobs accepted since the node started.
        jobs_accepted: u64,
    },
    /// The membership changed. Holds all nodes, including this one.
    Nodes(BTreeSet<NodeId>),
    /// A node is suspected.
    Lost(NodeId),
    /// A client requests a node for a job.
    Place,
    /// Imports another coordinator's table, including its pending placements, from a `StateSync`.
    Adopt(Vec<PlacementLoadEntry>),
}

/// The result of an [`JobPlacementInput::Place`], which yields at most one placement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JobPlacementEffect {
    /// The job is assigned to this node.
    Placed(NodeId),
    /// No node is Active.
    NoActiveNode,
}

/// The placement state of one node.
#[derive(Clone, Debug, Default)]
struct NodeLoadEntry {
    is_active: bool,
    load: NodeLoad,
    workers: u32,
    jobs_accepted: u64,
    /// Times of the placements not yet reflected in a report, oldest first.
    pending: VecDeque<MonotonicTime>,
    last_placed_at: MonotonicTime,
}

impl NodeLoadEntry {
    /// Load in hundredths of a job per worker, including pending placements.
    fn expected_load(&self) -> u64 {
        u64::from(self.load.hundredths()) + self.pending.len() as u64 * 100 / u64::from(self.workers.max(1))
    }
}

/// The coordinator's view of each node's load.
#[derive(Clone, Debug)]
pub struct NodeLoadTable {
    settings: JobPlacementSettings,
    nodes: BTreeMap<NodeId, NodeLoadEntry>,
}

impl NodeLoadTable {
    /// Creates an empty table, which is populated by load reports.
    pub fn new(settings: JobPlacementSettings) -> Self {
        NodeLoadTable { settings, nodes: BTreeMap::new() }
    }

    /// Processes one input and returns the resulting effects.
    pub fn step(&mut self, now: MonotonicTime, input: JobPlacementInput) -> Vec<JobPlacementEffect> {
        match input {
            JobPlacementInput::Report { node, state, load, workers, jobs_accepted } => {
                let node_entry = self.nodes.entry(node).or_default();
                // A lower count means that the node restarted, so its pending jobs will never arrive.
                let arrived = if jobs_accepted < node_entry.jobs_accepted {
                    u64::MAX
                } else {
                    jobs_accepted - node_entry.jobs_accepted
                };
                let arrived = (arrived.min(node_entry.pending.len() as u64)) as usize;
                node_entry.pending.drain(..arrived);
                (node_entry.is_active, node_entry.load, node_entry.workers, node_entry.jobs_accepted) =
                    (state == NodeState::Active, load, workers, jobs_accepted);
                Vec::new()
            }
            JobPlacementInput::Nodes(nodes) => {
                self.nodes.retain(|node, _| nodes.contains(node));
                Vec::new()
            }
            JobPlacementInput::Lost(node) => {
                if let Some(node_entry) = self.nodes.get_mut(&node) {
                    node_entry.is_active = false;
                    node_entry.pending.clear();
                }
                Vec::new()
            }
            JobPlacementInput::Adopt(entries) => {
                for entry in entries {
                    let node_entry = self.nodes.entry(entry.node).or_default();
                    let pending = (entry.uncovered as usize).min(self.settings.uncovered_limit);
                    node_entry.load = entry.load;
                    node_entry.pending = std::iter::repeat_n(now, pending).collect();
                }
                Vec::new()
            }
            JobPlacementInput::Place => vec![self.place(now)],
        }
    }

    /// Exports the table for a recovering node.
    pub fn entries(&self) -> Vec<PlacementLoadEntry> {
        let entry = |(node, node_entry): (&NodeId, &NodeLoadEntry)| PlacementLoadEntry {
            node: *node,
            load: node_entry.load,
            uncovered: node_entry.pending.len() as u32,
        };
        self.nodes.iter().map(entry).collect()
    }

    fn place(&mut self, now: MonotonicTime) -> JobPlacementEffect {
        let oldest_valid = now - self.settings.arrival_limit;
        for node_entry in self.nodes.values_mut() {
            while node_entry.pending.front().is_some_and(|placed_at| *placed_at < oldest_valid) {
                node_entry.pending.pop_front();
            }
        }
        // Break ties by choosing the least recently used node, which gives round-robin among idle nodes.
        let sort_key = |(node, node_entry): &(&NodeId, &mut NodeLoadEntry)| {
            (node_entry.expected_load(), node_entry.last_placed_at, **node)
        };
        let Some((node, node_entry)) =
            self.nodes.iter_mut().filter(|(_, node_entry)| node_entry.is_active).min_by_key(sort_key)
        else {
            return JobPlacementEffect::NoActiveNode;
        };
        if node_entry.pending.len() == self.settings.uncovered_limit {
            node_entry.pending.pop_front();
        }
        node_entry.pending.push_back(now);
        node_entry.last_placed_at = now.max(MonotonicTime(node_entry.last_placed_at.0 + 1));
        JobPlacementEffect::Placed(*node)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(node: u16, load: f64, jobs_accepted: u64) -> JobPlacementInput {
        let (state, workers) = (NodeState::Active, 2);
        JobPlacementInput::Report { node: NodeId(node), state, load: NodeLoad::from(load), workers, jobs_accepted }
    }

    fn table(reports: impl IntoIterator<Item = JobPlacementInput>) -> NodeLoadTable {
        let mut placement = NodeLoadTable::new(JobPlacementSettings::default());
        for input in reports {
            placement.step(MonotonicTime(0), input);
        }
        placement
    }

    fn place(placement: &mut NodeLoadTable, count: usize) -> BTreeMap<u16, usize> {
        let mut counts = BTreeMap::new();
        for _ in 0..count {
            match placement.step(MonotonicTime(5), JobPlacementInput::Place)[..] {
                [JobPlacementEffect::Placed(node)] => *counts.entry(node.0).or_default() += 1,
                ref other => panic!("{other:?}"),
            }
        }
        counts
    }

    #[test]
    fn burst_is_spread_evenly() {
        let mut placement = table([report(1, 0.0, 0), report(2, 0.0, 0), report(3, 0.0, 0)]);
        let counts = place(&mut placement, 48);
        assert_eq!(counts, BTreeMap::from([(1, 16), (2, 16), (3, 16)]));
    }

    #[test]
    fn less_loaded_node_gets_jobs_until_loads_equalize() {
        let mut placement = table([report(1, 4.0, 0), report(2, 0.0, 0)]);
        // Node 2 has two workers, so a load of 4.00 is eight jobs.
        assert_eq!(place(&mut placement, 8), BTreeMap::from([(2, 8)]));
        assert_eq!(place(&mut placement, 4), BTreeMap::from([(1, 2), (2, 2)]));
    }

    #[test]
    fn report_clears_one_pending_placement_per_accepted_job() {
        let mut placement = table([report(1, 0.0, 10), report(2, 0.0, 0)]);
        place(&mut placement, 8);
        placement.step(MonotonicTime(6), report(1, 0.5, 13));
        assert_eq!(placement.entries()[0].uncovered, 1);
        placement.step(MonotonicTime(7), report(1, 0.5, 0));
        assert_eq!(placement.entries()[0].uncovered, 0, "a restart clears the pending placements");
    }

    #[test]
    fn pending_placement_expires() {
        let mut placement = table([report(1, 0.0, 0)]);
        place(&mut placement, 3);
        placement.step(MonotonicTime::from_millis(1100), JobPlacementInput::Place);
        assert_eq!(placement.entries()[0].uncovered, 1);
    }

    #[test]
    fn suspected_and_recovering_nodes_get_no_jobs() {
        let mut placement = table([report(1, 0.0, 0), report(2, 9.0, 0)]);
        placement.step(MonotonicTime(1), JobPlacementInput::Lost(NodeId(1)));
        assert_eq!(placement.step(MonotonicTime(1), JobPlacementInput::Place), [JobPlacementEffect::Placed(NodeId(2))]);
        let recovering = JobPlacementInput::Report {
            node: NodeId(2),
            state: NodeState::Recovering,
            load: NodeLoad::default(),
            workers: 1,
            jobs_accepted: 0,
        };
        placement.step(MonotonicTime(2), recovering);
        assert_eq!(placement.step(MonotonicTime(2), JobPlacementInput::Place), [JobPlacementEffect::NoActiveNode]);
    }

    #[test]
    fn adopted_table_keeps_pending_placements() {
        let mut old_table = table([report(1, 0.0, 0), report(2, 0.0, 0)]);
        place(&mut old_table, 4);
        let mut new_table = table([report(1, 0.0, 0), report(2, 0.0, 0), report(3, 0.0, 0)]);
        new_table.step(MonotonicTime(5), JobPlacementInput::Adopt(old_table.entries()));
        assert_eq!(place(&mut new_table, 2), BTreeMap::from([(3, 2)]));
    }
}
