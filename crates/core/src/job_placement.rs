//! Job placement: assigns each job to the Active node that is expected to complete it first (`completion_time.rs`).
//! Ties go to the least-loaded node. Load alone decides if any node does not report its backlog and speed, as in a
//! cluster that runs an older release.
//!
//! Load reports are always slightly stale. A coordinator that relied on them alone would send a burst of 50 jobs to the
//! one node that last reported as idle (Mitzenmacher, "How Useful Is Old Information?", 2000). Each placement therefore
//! counts toward its node's load until a report reflects it. Reports include the node's accepted job count for this
//! purpose.
//!
//! A slow node may receive no jobs at all, and then cannot show that it has recovered. After an idle period, it is
//! therefore assumed to be fast for one job, called a trial.

mod completion_time;
mod pending;
#[cfg(test)]
mod simulation_tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use image_cloud_base::id::{NodeId, NodeLoad};
use image_cloud_base::protocol::load::{JobWork, WorkReport};
use image_cloud_base::protocol::state_sync::PlacementLoadEntry;
use image_cloud_base::protocol::status::NodeState;
use image_cloud_base::time::MonotonicTime;

use self::completion_time::JobCostModel;
use self::pending::PendingPlacements;

/// Completion times that differ by less than this fraction of a mean job are a tie. Predictions are no more precise,
/// because they ignore how far the running jobs have progressed.
const TIE_MARGIN: f64 = 0.5;

/// Idle time before each successive trial of a slow node, as a multiple of its service time. A single client thus spends
/// less than a tenth of its time on trials, and about 1% in the long run.
const TRIAL_BACKOFF: [u32; 4] = [10, 20, 40, 80];

/// Replaces [`TRIAL_BACKOFF`] while jobs queue on all other nodes, because the cluster then needs the capacity.
const CONGESTED_TRIAL_BACKOFF: u32 = 2;

/// Maximum idle time before a trial.
const MAX_TRIAL_INTERVAL: Duration = Duration::from_secs(60);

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
    /// A client requests a node for a job of unknown size.
    Place,
    /// Imports another coordinator's table, including its pending placements, from a `StateSync`.
    Adopt(Vec<PlacementLoadEntry>),
    /// A node's backlog and speed. Supplements the node's latest `Report`, and is valid until the next one.
    Work(NodeId, WorkReport),
    /// A client requests a node for a job of the given size.
    PlaceWork(JobWork),
}

/// The result of a request for a node, which yields at most one placement.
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
    /// `None` if the node reports only its load.
    work: Option<WorkReport>,
    pending: PendingPlacements,
    last_placed_at: MonotonicTime,
    /// When the node last reported a job.
    last_busy_at: MonotonicTime,
    /// Number of trials since the node became slow.
    trials: usize,
}

impl NodeLoadEntry {
    /// Load in hundredths of a job per worker, including pending placements.
    fn expected_load(&self) -> u64 {
        u64::from(self.load.hundredths()) + self.pending.len() as u64 * 100 / u64::from(self.workers.max(1))
    }

    /// Whether the node, if it is slow, has been idle for long enough to get a trial.
    fn is_trial_due(&self, now: MonotonicTime, is_congested: bool) -> bool {
        let Some(service_time) = self.work.and_then(|work| work.service_time) else { return false };
        let backoff = match is_congested {
            true => CONGESTED_TRIAL_BACKOFF,
            false => TRIAL_BACKOFF[self.trials.min(TRIAL_BACKOFF.len() - 1)],
        };
        let interval = Duration::from_micros(service_time.mean_micros).saturating_mul(backoff);
        self.pending.len() == 0
            && now.since(self.last_busy_at.max(self.last_placed_at)) >= interval.min(MAX_TRIAL_INTERVAL)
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
                node_entry.pending.record_arrivals(usize::try_from(arrived).unwrap_or(usize::MAX));
                node_entry.work = None;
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
                    node_entry.pending = PendingPlacements::default();
                }
                Vec::new()
            }
            JobPlacementInput::Adopt(entries) => {
                let work = self.cost_model().mean_work();
                for entry in entries {
                    let node_entry = self.nodes.entry(entry.node).or_default();
                    let pending = (entry.uncovered as usize).min(self.settings.uncovered_limit);
                    node_entry.load = entry.load;
                    node_entry.pending = PendingPlacements::default();
                    (0..pending).for_each(|_| node_entry.pending.push(now, work));
                }
                Vec::new()
            }
            JobPlacementInput::Work(node, report) => {
                if let Some(node_entry) = self.nodes.get_mut(&node) {
                    node_entry.work = Some(report);
                    if report.jobs > 0 {
                        node_entry.last_busy_at = now;
                    }
                }
                Vec::new()
            }
            JobPlacementInput::Place => vec![self.place(now, self.cost_model().mean_work())],
            JobPlacementInput::PlaceWork(work) => vec![self.place(now, work)],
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

    fn active_nodes(&self) -> impl Iterator<Item = (&NodeId, &NodeLoadEntry)> + Clone {
        self.nodes.iter().filter(|(_, node_entry)| node_entry.is_active)
    }

    fn cost_model(&self) -> JobCostModel {
        JobCostModel::new(self.active_nodes().filter_map(|(_, node_entry)| node_entry.work))
    }

    fn place(&mut self, now: MonotonicTime, work: JobWork) -> JobPlacementEffect {
        let model = self.cost_model();
        for node_entry in self.nodes.values_mut() {
            node_entry.pending.remove_older_than(now - self.settings.arrival_limit);
            if model.slowdown(node_entry).is_none() {
                node_entry.trials = 0;
            }
        }
        let Some((node, is_trial)) = self.choose(now, &model, work) else { return JobPlacementEffect::NoActiveNode };
        let node_entry = self.nodes.entry(node).or_default();
        if node_entry.pending.len() == self.settings.uncovered_limit {
            node_entry.pending.remove_oldest(1);
        }
        node_entry.pending.push(now, work);
        node_entry.last_placed_at = now.max(MonotonicTime(node_entry.last_placed_at.0 + 1));
        node_entry.trials += usize::from(is_trial);
        JobPlacementEffect::Placed(node)
    }

    /// Returns the best node for a job, and whether the job is a trial.
    fn choose(&self, now: MonotonicTime, model: &JobCostModel, work: JobWork) -> Option<(NodeId, bool)> {
        let entries = || self.active_nodes().map(|(_, node_entry)| node_entry);
        let can_predict = entries().all(|node_entry| node_entry.work.is_some());
        let is_congested =
            entries().all(|node_entry| model.slowdown(node_entry).is_some() || model.queue_time(node_entry) > 1.0);
        let is_trial = |node_entry: &NodeLoadEntry| {
            model.slowdown(node_entry).is_some() && node_entry.is_trial_due(now, is_congested)
        };
        let completion_time = |node_entry: &NodeLoadEntry| {
            let slowdown = model.slowdown(node_entry).filter(|_| !is_trial(node_entry)).unwrap_or(1.0);
            slowdown * model.completion_time(node_entry, work)
        };
        let earliest = entries().map(completion_time).fold(f64::INFINITY, f64::min);
        self.active_nodes()
            .filter(|(_, node_entry)| !can_predict || completion_time(node_entry) <= earliest + TIE_MARGIN)
            // The least recently used node gives round-robin among idle nodes, and is likely to be free first.
            .min_by_key(|(node, node_entry)| (node_entry.expected_load(), node_entry.last_placed_at, **node))
            .map(|(node, node_entry)| (*node, is_trial(node_entry)))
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
    fn abandoned_placements_expire_while_other_jobs_arrive() {
        let mut placement = table([report(1, 0.0, 0)]);
        place(&mut placement, 10);
        for accepted in 1..=110 {
            let now = MonotonicTime::from_millis(10 * accepted);
            placement.step(now, JobPlacementInput::Place);
            placement.step(now, report(1, 0.0, accepted));
        }
        assert_eq!(placement.entries()[0].uncovered, 0);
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
