//! The coordinator's job placement: assigns each job to the Active node that is expected to complete it first
//! ([`image_cloud_base::completion_time`]). Backlogs and speeds come from heartbeats, and links from the client's hints.
//! Nodes that report only their load, as in a cluster that runs an older release, count as equally fast.
//!
//! Load reports are always slightly stale. A coordinator that relied on them alone would send a burst of 50 jobs to the
//! one node that last reported as idle (Mitzenmacher, "How Useful Is Old Information?", 2000). Each placement therefore
//! counts toward its node's load until a report reflects it. Reports include the node's accepted job count for this
//! purpose.
//!
//! A slow node may receive no jobs at all, and then cannot show that it has recovered. Its measurements therefore
//! expire, and it counts as fast for one job, called a trial. A client that sends many jobs runs its own trials instead.

mod pending;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use image_cloud_base::completion_time::{Candidate, Choice, CompletionModel, JobSize, PlacementReason};
use image_cloud_base::id::{NodeId, NodeLoad};
use image_cloud_base::protocol::load::{JobWork, ServiceTime, WorkReport};
use image_cloud_base::protocol::placement::{NodeHint, PlacementHints};
use image_cloud_base::protocol::state_sync::PlacementLoadEntry;
use image_cloud_base::protocol::status::NodeState;
use image_cloud_base::time::MonotonicTime;

use self::pending::PendingPlacements;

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
    /// Jobs that a client knows to have ended since the report.
    ended_since_report: u32,
    pending: PendingPlacements,
    last_placed_at: MonotonicTime,
    /// When the node last reported a job.
    last_busy_at: MonotonicTime,
}

impl NodeLoadEntry {
    fn service_time(&self) -> Option<ServiceTime> {
        self.work?.service_time
    }

    fn record_ended(&mut self, jobs_ended: u64) {
        let Some(work) = self.work else { return };
        let ended = jobs_ended.saturating_sub(self.jobs_accepted.saturating_sub(work.jobs.into()));
        let max_ended = u64::from(work.jobs) + self.pending.len() as u64;
        // A higher count is from before a restart, or false.
        if ended <= max_ended {
            self.ended_since_report = self.ended_since_report.max(ended as u32);
        }
    }

    /// The node's backlog includes pending placements, and at least the jobs that the client has open.
    fn candidate(&self, hint: &NodeHint) -> Candidate {
        let report = self.work.unwrap_or_default();
        let job_load = NodeLoad::from(f64::from(report.jobs) / f64::from(self.workers.max(1)));
        let counted = report.jobs.saturating_add(self.pending.len() as u32);
        let jobs = counted.saturating_sub(self.ended_since_report);
        let work = report.work.0.saturating_add(self.pending.work()) / u64::from(counted.max(1)) * u64::from(jobs);
        let (jobs, work) =
            if hint.open_jobs >= jobs { (hint.open_jobs, hint.open_work) } else { (jobs, JobWork(work)) };
        Candidate {
            workers: self.workers,
            backlog: WorkReport { jobs, work, ..report },
            extra_load: NodeLoad::from_hundredths(self.load.hundredths().saturating_sub(job_load.hundredths())),
            link: hint.link,
            last_used_at: self.last_placed_at,
            jobs_ended: self
                .jobs_accepted
                .saturating_sub(report.jobs.into())
                .saturating_add(self.ended_since_report.into()),
        }
    }

    /// Whether the node, if it is slow, has been idle for long enough to get a trial.
    fn is_trial_due(&self, now: MonotonicTime, model: &CompletionModel, is_congested: bool) -> bool {
        let Some(service_time) = self.service_time() else { return false };
        // While jobs queue on all other nodes, the cluster needs the capacity, and a trial may take a third of its time.
        let early = if is_congested { 2e-6 * service_time.mean_micros as f64 } else { f64::INFINITY };
        let idle_time = now.since(self.last_busy_at.max(self.last_placed_at));
        self.pending.len() == 0 && idle_time.as_secs_f64() >= model.expiry().min(early)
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
                (node_entry.work, node_entry.ended_since_report) = (None, 0);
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
                let work = self.model().mean_work();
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
            JobPlacementInput::Place => self.step(now, JobPlacementInput::PlaceWork(self.model().mean_work())),
            JobPlacementInput::PlaceWork(work) => {
                let node = self.place(now, JobSize { work, bytes: 0 }, &mut PlacementHints::default());
                vec![node.map_or(JobPlacementEffect::NoActiveNode, JobPlacementEffect::Placed)]
            }
        }
    }

    /// Places one job of an announcement, and adds it to the open jobs in the announcement's `hints`. Returns `None` if
    /// no node is Active.
    pub fn place(&mut self, now: MonotonicTime, job: JobSize, hints: &mut PlacementHints) -> Option<NodeId> {
        self.place_with_reason(now, job, hints).map(|choice| choice.node)
    }

    /// Like [`NodeLoadTable::place`], and also returns why the node was chosen.
    #[doc(hidden)]
    pub fn place_with_reason(
        &mut self,
        now: MonotonicTime,
        job: JobSize,
        hints: &mut PlacementHints,
    ) -> Option<Choice<NodeId>> {
        let model = self.model();
        for (node, node_entry) in &mut self.nodes {
            node_entry.pending.remove_older_than(now - self.settings.arrival_limit);
            node_entry.record_ended(hint_for(hints, *node).jobs_ended);
        }
        let choice = self.choose(now, &model, job, hints)?;
        let node = choice.node;
        let node_entry = self.nodes.entry(node).or_default();
        if node_entry.pending.len() == self.settings.uncovered_limit {
            node_entry.pending.remove_oldest(1);
        }
        node_entry.pending.push(now, job.work);
        node_entry.last_placed_at = now.max(MonotonicTime(node_entry.last_placed_at.0 + 1));
        if let Some(hint) = hints.nodes.iter_mut().find(|hint| hint.node == node) {
            hint.open_jobs = hint.open_jobs.saturating_add(1);
            hint.open_work.0 = hint.open_work.0.saturating_add(job.work.0);
        }
        Some(choice)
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

    fn model(&self) -> CompletionModel {
        CompletionModel::new(self.active_nodes().filter_map(|(_, node_entry)| node_entry.service_time()))
    }

    /// Returns the best node for a job.
    fn choose(
        &self,
        now: MonotonicTime,
        model: &CompletionModel,
        job: JobSize,
        hints: &PlacementHints,
    ) -> Option<Choice<NodeId>> {
        let is_slow = |node_entry: &NodeLoadEntry| model.is_slow(node_entry.service_time());
        let is_congested = self.active_nodes().all(|(_, node_entry)| {
            is_slow(node_entry) || node_entry.candidate(&NodeHint::default()).backlog.jobs >= 2 * node_entry.workers
        });
        let is_avoided = |node: NodeId| hint_for(hints, node).avoided_from.is_some_and(|work| job.work.0 >= work.0);
        let is_avoidable = !self.active_nodes().all(|(node, _)| is_avoided(*node));
        let usable = self.active_nodes().filter(|(node, _)| !(is_avoidable && is_avoided(**node)));
        let is_trial = |node_entry: &NodeLoadEntry| {
            !hints.runs_trials
                && is_slow(node_entry)
                && node_entry.is_trial_due(now, model, is_congested)
                && !node_entry.candidate(&NodeHint::default()).is_warming_up()
        };
        let mut candidates = Vec::new();
        for (node, node_entry) in usable {
            let mut candidate = node_entry.candidate(&hint_for(hints, *node));
            if is_trial(node_entry) {
                candidate.backlog.service_time = None;
            }
            candidates.push((*node, candidate));
        }
        let mut choice = model.choose(&candidates, job)?;
        if is_trial(&self.nodes[&choice.node]) {
            choice.reason = PlacementReason::Trial;
        }
        Some(choice)
    }
}

fn hint_for(hints: &PlacementHints, node: NodeId) -> NodeHint {
    hints.nodes.iter().find(|hint| hint.node == node).copied().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use image_cloud_base::protocol::placement::LinkEstimate;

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

    /// Node 1 reports that it has accepted ten jobs, of which four are open. Node 2 has two.
    fn place_with_hint(hint: NodeHint) -> [u16; 2] {
        let work = |node, jobs| JobPlacementInput::Work(NodeId(node), WorkReport { jobs, ..WorkReport::default() });
        let mut placement = table([report(1, 2.0, 10), work(1, 4), report(2, 1.0, 2), work(2, 2)]);
        let job = JobSize { work: JobWork(1000), bytes: 1000 };
        let hints = PlacementHints { nodes: vec![hint], ..PlacementHints::default() };
        [hints, PlacementHints::default()]
            .map(|mut hints| placement.place(MonotonicTime(5), job, &mut hints).unwrap().0)
    }

    #[test]
    fn client_corrects_a_stale_report_within_bounds() {
        let ended = |jobs_ended| NodeHint { node: NodeId(1), jobs_ended, ..NodeHint::default() };
        assert_eq!(place_with_hint(ended(10)), [1, 1]);
        assert_eq!(place_with_hint(ended(u64::MAX)), [2, 2]);
    }

    #[test]
    fn other_hints_affect_only_their_own_announcement() {
        let hint = NodeHint { node: NodeId(2), ..NodeHint::default() };
        let link = LinkEstimate { round_trip_micros: u32::MAX, micros_per_mb: u32::MAX };
        assert_eq!(place_with_hint(NodeHint { link, ..hint }), [1, 2]);
        assert_eq!(place_with_hint(NodeHint { open_jobs: u32::MAX, open_work: JobWork(u64::MAX), ..hint }), [1, 2]);
        assert_eq!(place_with_hint(NodeHint { avoided_from: Some(JobWork(1000)), ..hint }), [1, 2]);
        assert_eq!(place_with_hint(NodeHint { avoided_from: Some(JobWork(1001)), ..hint }), [2, 2]);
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
