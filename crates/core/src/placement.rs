//! Job placement: assigns each job to the least-loaded Active node, including pending placements in its load.
//!
//! Load reports are always slightly stale. A coordinator that relied on them alone would send a burst of 50 jobs to the
//! one node that last reported as idle (Mitzenmacher, "How Useful Is Old Information?", 2000). Each placement therefore
//! counts toward its node's load until a report reflects it. Reports include the node's accepted job count for this
//! purpose.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use image_cloud_base::id::{Load, NodeId};
use image_cloud_base::protocol::state_sync::PlacementEntry;
use image_cloud_base::protocol::status::NodeState;
use image_cloud_base::time::Moment;

/// Placement settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Settings {
    /// TTL of a pending placement whose job never arrives, e.g. because the client chose another node.
    pub arrival_limit: Duration,
    /// Maximum number of pending placements per node. The oldest is evicted first.
    pub uncovered_limit: usize,
}

impl Default for Settings {
    fn default() -> Self {
        Settings { arrival_limit: Duration::from_secs(1), uncovered_limit: 4096 }
    }
}

/// An input to the placement table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Input {
    /// A load report from a node.
    Report {
        node: NodeId,
        /// Only Active nodes receive jobs.
        state: NodeState,
        /// The instantaneous (unsmoothed) load.
        load: Load,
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
    Adopt(Vec<PlacementEntry>),
}

/// The result of an [`Input::Place`], which yields at most one placement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// The job is assigned to this node.
    Placed(NodeId),
    /// No node is Active.
    NoActiveNode,
}

/// The placement state of one node.
#[derive(Clone, Debug, Default)]
struct Row {
    active: bool,
    load: Load,
    workers: u32,
    jobs_accepted: u64,
    /// Times of the placements not yet reflected in a report, oldest first.
    uncovered: VecDeque<Moment>,
    last_placed: Moment,
}

impl Row {
    /// Load in hundredths of a job per worker, including pending placements.
    fn expected_load(&self) -> u64 {
        u64::from(self.load.hundredths()) + self.uncovered.len() as u64 * 100 / u64::from(self.workers.max(1))
    }
}

/// The coordinator's view of each node's load.
#[derive(Clone, Debug)]
pub struct Placement {
    settings: Settings,
    rows: BTreeMap<NodeId, Row>,
}

impl Placement {
    /// Creates an empty table, which is populated by load reports.
    pub fn new(settings: Settings) -> Self {
        Placement { settings, rows: BTreeMap::new() }
    }

    /// Processes one input and returns the resulting effects.
    pub fn step(&mut self, now: Moment, input: Input) -> Vec<Effect> {
        match input {
            Input::Report { node, state, load, workers, jobs_accepted } => {
                let row = self.rows.entry(node).or_default();
                // A lower count means that the node restarted, so its pending jobs will never arrive.
                let covered =
                    if jobs_accepted < row.jobs_accepted { u64::MAX } else { jobs_accepted - row.jobs_accepted };
                let covered = (covered.min(row.uncovered.len() as u64)) as usize;
                row.uncovered.drain(..covered);
                (row.active, row.load, row.workers, row.jobs_accepted) =
                    (state == NodeState::Active, load, workers, jobs_accepted);
                Vec::new()
            }
            Input::Nodes(nodes) => {
                self.rows.retain(|node, _| nodes.contains(node));
                Vec::new()
            }
            Input::Lost(node) => {
                if let Some(row) = self.rows.get_mut(&node) {
                    row.active = false;
                    row.uncovered.clear();
                }
                Vec::new()
            }
            Input::Adopt(entries) => {
                for entry in entries {
                    let row = self.rows.entry(entry.node).or_default();
                    let uncovered = (entry.uncovered as usize).min(self.settings.uncovered_limit);
                    row.load = entry.load;
                    row.uncovered = std::iter::repeat_n(now, uncovered).collect();
                }
                Vec::new()
            }
            Input::Place => vec![self.place(now)],
        }
    }

    /// Exports the table for a recovering node.
    pub fn entries(&self) -> Vec<PlacementEntry> {
        let entry = |(node, row): (&NodeId, &Row)| PlacementEntry {
            node: *node,
            load: row.load,
            uncovered: row.uncovered.len() as u32,
        };
        self.rows.iter().map(entry).collect()
    }

    fn place(&mut self, now: Moment) -> Effect {
        let oldest_valid = now - self.settings.arrival_limit;
        for row in self.rows.values_mut() {
            while row.uncovered.front().is_some_and(|placed| *placed < oldest_valid) {
                row.uncovered.pop_front();
            }
        }
        // Break ties by choosing the least recently used node, which gives round-robin among idle nodes.
        let rank = |(node, row): &(&NodeId, &mut Row)| (row.expected_load(), row.last_placed, **node);
        let Some((node, row)) = self.rows.iter_mut().filter(|(_, row)| row.active).min_by_key(rank) else {
            return Effect::NoActiveNode;
        };
        if row.uncovered.len() == self.settings.uncovered_limit {
            row.uncovered.pop_front();
        }
        row.uncovered.push_back(now);
        row.last_placed = now.max(Moment(row.last_placed.0 + 1));
        Effect::Placed(*node)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(node: u16, load: f64, jobs_accepted: u64) -> Input {
        let (state, workers) = (NodeState::Active, 2);
        Input::Report { node: NodeId(node), state, load: Load::from(load), workers, jobs_accepted }
    }

    fn table(reports: impl IntoIterator<Item = Input>) -> Placement {
        let mut placement = Placement::new(Settings::default());
        for input in reports {
            placement.step(Moment(0), input);
        }
        placement
    }

    fn place(placement: &mut Placement, count: usize) -> BTreeMap<u16, usize> {
        let mut placed = BTreeMap::new();
        for _ in 0..count {
            match placement.step(Moment(5), Input::Place)[..] {
                [Effect::Placed(node)] => *placed.entry(node.0).or_default() += 1,
                ref other => panic!("{other:?}"),
            }
        }
        placed
    }

    #[test]
    fn many_jobs_in_one_millisecond_are_spread_evenly() {
        let mut placement = table([report(1, 0.0, 0), report(2, 0.0, 0), report(3, 0.0, 0)]);
        let placed = place(&mut placement, 48);
        assert_eq!(placed, BTreeMap::from([(1, 16), (2, 16), (3, 16)]));
    }

    #[test]
    fn the_less_loaded_node_gets_all_jobs_until_the_loads_are_equal() {
        let mut placement = table([report(1, 4.0, 0), report(2, 0.0, 0)]);
        // Node 2 has two workers, so a load of 4.00 is eight jobs.
        assert_eq!(place(&mut placement, 8), BTreeMap::from([(2, 8)]));
        assert_eq!(place(&mut placement, 4), BTreeMap::from([(1, 2), (2, 2)]));
    }

    #[test]
    fn a_report_covers_as_many_placements_as_jobs_arrived() {
        let mut placement = table([report(1, 0.0, 10), report(2, 0.0, 0)]);
        place(&mut placement, 8);
        placement.step(Moment(6), report(1, 0.5, 13));
        assert_eq!(placement.entries()[0].uncovered, 1);
        placement.step(Moment(7), report(1, 0.5, 0));
        assert_eq!(placement.entries()[0].uncovered, 0, "a restarted node begins anew");
    }

    #[test]
    fn a_placement_whose_job_never_arrives_is_forgotten() {
        let mut placement = table([report(1, 0.0, 0)]);
        place(&mut placement, 3);
        placement.step(Moment::from_millis(1100), Input::Place);
        assert_eq!(placement.entries()[0].uncovered, 1);
    }

    #[test]
    fn lost_and_recovering_nodes_get_nothing() {
        let mut placement = table([report(1, 0.0, 0), report(2, 9.0, 0)]);
        placement.step(Moment(1), Input::Lost(NodeId(1)));
        assert_eq!(placement.step(Moment(1), Input::Place), [Effect::Placed(NodeId(2))]);
        let recovering = Input::Report {
            node: NodeId(2),
            state: NodeState::Recovering,
            load: Load::default(),
            workers: 1,
            jobs_accepted: 0,
        };
        placement.step(Moment(2), recovering);
        assert_eq!(placement.step(Moment(2), Input::Place), [Effect::NoActiveNode]);
    }

    #[test]
    fn the_placements_of_an_adopted_table_count() {
        let mut first = table([report(1, 0.0, 0), report(2, 0.0, 0)]);
        place(&mut first, 4);
        let mut second = table([report(1, 0.0, 0), report(2, 0.0, 0), report(3, 0.0, 0)]);
        second.step(Moment(5), Input::Adopt(first.entries()));
        assert_eq!(place(&mut second, 2), BTreeMap::from([(3, 2)]));
    }
}
