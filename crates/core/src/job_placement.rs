//! The coordinator's job placement: assigns each job to the Active node where it is expected to add the least time.
//!
//! A client *announces* its jobs to the coordinator, which picks a node for each one with
//! [`NodeLoadTable::place`]. [`image_cloud_load::completion_time`] predicts the completion times from two
//! sources:
//!
//! - A node's heartbeats *report* its *backlog* (its queued and running jobs) and its speed. Nodes that have not
//!   reported a speed yet count as equally fast.
//! - The announcement carries *hints*: what the client knows about each node, such as the speed of its network link.
//!
//! The size of a job is called its *work*, and a node's measured time per job is its *service time*. A job is *open*
//! while its client waits for the response.
//!
//! # Pending placements
//!
//! Load reports are always slightly stale. A coordinator that relied on them alone would send a burst of 50 jobs to the
//! one node that last reported as idle (Mitzenmacher, "How Useful Is Old Information?", 2000). Each placement therefore
//! counts toward its node's backlog until a report shows that the node has accepted another job. Until then, the
//! placement is *pending* (`uncovered` in field names).
//!
//! # Trials
//!
//! A slow node may receive no jobs at all, and then cannot show that it has recovered. Its measurements therefore
//! expire, and it counts as fast for one job, called a *trial*. A client that sends many jobs runs its own trials
//! instead.

mod pending;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use image_cloud_load::completion_time::{Candidate, CompletionModel, ExplainedChoice, JobSize, PlacementReason};
use image_cloud_load::load_formula;
use image_cloud_protocol::id::{NodeId, NodeLoad};
use image_cloud_protocol::load::{JobWork, ServiceTime, WorkReport};
use image_cloud_protocol::placement::{NodeHint, PlacementHints};
use image_cloud_protocol::state_sync::PlacementLoadEntry;
use image_cloud_protocol::status::NodeState;
use image_cloud_protocol::time::MonotonicTime;

use self::pending::PendingPlacements;

/// The cluster is *congested* if every fast node has at least this many jobs per worker.
const CONGESTED_JOBS_PER_WORKER: u32 = 2;

/// A congested cluster needs the capacity of its slow nodes, so they get trials sooner: after being idle for this
/// multiple of their mean job time. A slow node then alternates between one job and a pause as long as two.
const CONGESTED_IDLE_FACTOR: f64 = 2.0;

const SECONDS_PER_MICROSECOND: f64 = 1e-6;

/// The coordinator's view of each node's load.
#[derive(Clone, Debug)]
pub struct NodeLoadTable {
    settings: JobPlacementSettings,
    nodes: BTreeMap<NodeId, NodeLoadEntry>,
}

/// Placement settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct JobPlacementSettings {
    /// TTL of a pending placement whose job never arrives, e.g. because the client chose another node.
    pub(crate) pending_ttl: Duration,
    /// Maximum number of pending placements per node. The oldest is evicted first.
    pub(crate) max_pending: usize,
}

impl Default for JobPlacementSettings {
    fn default() -> Self {
        JobPlacementSettings { pending_ttl: Duration::from_secs(1), max_pending: 4096 }
    }
}

/// An input to the placement table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JobPlacementInput {
    Report(NodeId, NodeLoadReport),
    /// The membership changed. Holds all nodes, including this one.
    Nodes(BTreeSet<NodeId>),
    /// A node is suspected of having failed.
    Lost(NodeId),
    /// Imports another coordinator's table, including its pending placements, from a `StateSync`.
    Adopt(Vec<PlacementLoadEntry>),
}

/// What a node's heartbeat says about its load. It replaces the node's previous report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeLoadReport {
    /// Only Active nodes receive jobs.
    pub state: NodeState,
    /// The instantaneous (unsmoothed) load.
    pub load: NodeLoad,
    /// Number of image workers.
    pub workers: u32,
    /// Jobs accepted since the node started.
    pub jobs_accepted: u64,
    /// The backlog and speed. `None` if the node reports only its load.
    pub work: Option<WorkReport>,
}

impl NodeLoadTable {
    /// Creates an empty table, which is populated by load reports.
    pub fn new(settings: JobPlacementSettings) -> Self {
        NodeLoadTable { settings, nodes: BTreeMap::new() }
    }

    /// Updates the table.
    pub fn step(&mut self, now: MonotonicTime, input: JobPlacementInput) {
        match input {
            JobPlacementInput::Report(node, report) => self.nodes.entry(node).or_default().record_report(now, report),
            JobPlacementInput::Nodes(nodes) => self.nodes.retain(|node, _| nodes.contains(node)),
            JobPlacementInput::Lost(node) => {
                if let Some(entry) = self.nodes.get_mut(&node) {
                    entry.is_active = false;
                    entry.pending = PendingPlacements::default();
                }
            }
            JobPlacementInput::Adopt(entries) => self.adopt(now, entries),
        }
    }

    /// Places one job of an announcement. The job is added to the client's open jobs in `hints`, so that it counts when
    /// the announcement's next job is placed. Returns `None` if no node is Active.
    pub fn place(&mut self, now: MonotonicTime, job: JobSize, hints: &mut PlacementHints) -> Option<ExplainedChoice> {
        let JobPlacementSettings { pending_ttl, max_pending } = self.settings;
        let model = self.completion_model();
        for (node, entry) in &mut self.nodes {
            entry.pending.remove_older_than(now - pending_ttl);
            entry.record_jobs_ended_hint(hint_for(hints, *node).jobs_ended);
        }

        let explained = self.choose(now, &model, job, hints)?;
        let node = explained.choice.node;

        let entry = self.nodes.entry(node).or_default();
        entry.record_placement(now, job.work, max_pending);
        if let Some(hint) = hints.nodes.iter_mut().find(|hint| hint.node == node) {
            hint.open_jobs = hint.open_jobs.saturating_add(1);
            hint.open_work = JobWork(hint.open_work.0.saturating_add(job.work.0));
        }
        Some(explained)
    }

    /// Returns the best node for a job.
    fn choose(
        &self,
        now: MonotonicTime,
        model: &CompletionModel,
        job: JobSize,
        hints: &PlacementHints,
    ) -> Option<ExplainedChoice> {
        let is_congested = self.is_congested(model);
        let client_runs_trials = hints.runs_trials;
        let gets_trial = |entry: &NodeLoadEntry| !client_runs_trials && entry.is_trial_due(now, model, is_congested);
        // A node that the client avoids is skipped, unless the client avoids all of them.
        let has_acceptable_node = self.active_nodes().any(|(node, _)| !is_avoided(&hint_for(hints, *node), job));

        let mut candidates = Vec::new();
        for (node, entry) in self.active_nodes() {
            let hint = hint_for(hints, *node);
            if has_acceptable_node && is_avoided(&hint, job) {
                continue;
            }
            let mut candidate = entry.candidate(&hint);
            if gets_trial(entry) {
                // The model counts a node of unknown speed as the fastest.
                candidate.backlog.service_time = None;
            }
            candidates.push((*node, candidate));
        }

        let mut choice = model.choose(&candidates, job)?;
        if gets_trial(&self.nodes[&choice.node]) {
            choice.reason = PlacementReason::Trial;
        }
        Some(ExplainedChoice { choice, model: *model, job, candidates })
    }

    /// Whether jobs are queuing on all of the fast nodes.
    fn is_congested(&self, model: &CompletionModel) -> bool {
        let mut fast_nodes = self.active_nodes().filter(|(_, entry)| !model.is_slow(entry.service_time()));
        fast_nodes.all(|(_, entry)| entry.estimated_backlog().jobs >= CONGESTED_JOBS_PER_WORKER * entry.workers)
    }

    /// Exports the table for a recovering node.
    pub fn entries(&self) -> Vec<PlacementLoadEntry> {
        self.nodes
            .iter()
            .map(|(node, entry)| PlacementLoadEntry {
                node: *node,
                load: entry.load,
                uncovered: entry.pending.len() as u32,
            })
            .collect()
    }

    /// Imports an exported table. The export lacks the sizes of the pending jobs, so each gets the mean size.
    fn adopt(&mut self, now: MonotonicTime, exported_entries: Vec<PlacementLoadEntry>) {
        let mean_work = self.completion_model().mean_work();
        for exported in exported_entries {
            let entry = self.nodes.entry(exported.node).or_default();
            entry.load = exported.load;
            entry.pending = PendingPlacements::default();
            let pending_count = (exported.uncovered as usize).min(self.settings.max_pending);
            for _ in 0..pending_count {
                entry.pending.push(now, mean_work);
            }
        }
    }

    fn active_nodes(&self) -> impl Iterator<Item = (&NodeId, &NodeLoadEntry)> + Clone {
        self.nodes.iter().filter(|(_, entry)| entry.is_active)
    }

    fn completion_model(&self) -> CompletionModel {
        CompletionModel::new(self.active_nodes().filter_map(|(_, entry)| entry.service_time()))
    }
}

/// The placement state of one node.
#[derive(Clone, Debug, Default)]
struct NodeLoadEntry {
    is_active: bool,
    load: NodeLoad,
    workers: u32,
    /// Jobs accepted since the node started.
    jobs_accepted: u64,
    /// The reported backlog and speed. `None` if the node reports only its load.
    work_report: Option<WorkReport>,
    /// Jobs that have ended since the report, according to the clients' hints.
    ended_since_report: u32,
    pending: PendingPlacements,
    last_placed_at: MonotonicTime,
    /// When the node last reported a job.
    last_busy_at: MonotonicTime,
}

impl NodeLoadEntry {
    fn record_report(&mut self, now: MonotonicTime, report: NodeLoadReport) {
        let NodeLoadReport { state, load, workers, jobs_accepted, work } = report;
        let has_restarted = jobs_accepted < self.jobs_accepted;
        if has_restarted {
            // The pending jobs will never arrive.
            self.pending.remove_oldest(self.pending.len());
        } else {
            let arrivals = jobs_accepted - self.jobs_accepted;
            self.pending.record_arrivals(usize::try_from(arrivals).unwrap_or(usize::MAX));
        }
        self.is_active = state == NodeState::Active;
        self.load = load;
        self.workers = workers;
        self.jobs_accepted = jobs_accepted;
        self.work_report = work;
        self.ended_since_report = 0;
        if self.reported_jobs() > 0 {
            self.last_busy_at = now;
        }
    }

    /// Records a client's hint of how many jobs have ended since the node started. The client has that count from the
    /// node's latest response, which is often newer than the node's latest report.
    fn record_jobs_ended_hint(&mut self, jobs_ended: u64) {
        let Some(report) = self.work_report else { return };
        let claimed_since_report = jobs_ended.saturating_sub(self.ended_before_report());
        // Only reported and pending jobs can have ended since. A higher count is from before a restart, or is false.
        let max_plausible = u64::from(report.jobs) + self.pending.len() as u64;
        if claimed_since_report <= max_plausible {
            self.ended_since_report = self.ended_since_report.max(claimed_since_report as u32);
        }
    }

    fn record_placement(&mut self, now: MonotonicTime, work: JobWork, max_pending: usize) {
        if self.pending.len() == max_pending {
            self.pending.remove_oldest(1);
        }
        self.pending.push(now, work);
        // Among equally good nodes, the least recently used one wins. This time must therefore advance with every
        // placement, even if the clock has not.
        self.last_placed_at = now.max(self.last_placed_at + Duration::from_micros(1));
    }

    /// Describes the node for the completion model.
    fn candidate(&self, hint: &NodeHint) -> Candidate {
        let mut backlog = self.estimated_backlog();
        // The node has at least the jobs that this client has sent to it and is still waiting for.
        if hint.open_jobs >= backlog.jobs {
            backlog.jobs = hint.open_jobs;
            backlog.work = hint.open_work;
        }
        Candidate {
            workers: self.workers,
            backlog,
            extra_load: self.extra_load(),
            link: hint.link,
            own_jobs: hint.open_jobs,
            last_used_at: self.last_placed_at,
            jobs_ended: self.ended_before_report().saturating_add(self.ended_since_report.into()),
        }
    }

    /// Returns the reported backlog, plus the pending placements, minus the jobs that have ended since the report.
    fn estimated_backlog(&self) -> WorkReport {
        let report = self.work_report.unwrap_or_default();
        let total_jobs = report.jobs.saturating_add(self.pending.len() as u32);
        let total_work = report.work.0.saturating_add(self.pending.work());
        // Hints do not say which jobs have ended, so each remaining job is assumed to have the mean size.
        let mean_work = total_work / u64::from(total_jobs.max(1));
        let jobs = total_jobs.saturating_sub(self.ended_since_report);
        WorkReport { jobs, work: JobWork(mean_work * u64::from(jobs)), service_time: report.service_time }
    }

    /// Returns the part of the reported load that the reported jobs do not explain, e.g. CPU starvation.
    fn extra_load(&self) -> NodeLoad {
        load_formula::without_jobs(self.load, self.reported_jobs(), self.workers)
    }

    /// Whether the node is slow, and has been idle for long enough to get a trial.
    fn is_trial_due(&self, now: MonotonicTime, model: &CompletionModel, is_congested: bool) -> bool {
        let Some(service_time) = self.service_time() else { return false };
        if !model.is_slow(Some(service_time)) || self.pending.len() > 0 {
            return false;
        }

        // Normally, a trial is due when the node's measurements expire.
        let mut required_idle_secs = model.expiry();
        if is_congested {
            let job_secs = service_time.mean_micros as f64 * SECONDS_PER_MICROSECOND;
            required_idle_secs = required_idle_secs.min(CONGESTED_IDLE_FACTOR * job_secs);
        }
        let idle_since = self.last_busy_at.max(self.last_placed_at);
        if now.since(idle_since).as_secs_f64() < required_idle_secs {
            return false;
        }

        // A node that is running its first jobs needs no trial, because the model already counts it as fast.
        let no_hint = NodeHint::default();
        !self.candidate(&no_hint).is_warming_up()
    }

    fn service_time(&self) -> Option<ServiceTime> {
        self.work_report?.service_time
    }

    fn reported_jobs(&self) -> u32 {
        self.work_report.map_or(0, |report| report.jobs)
    }

    /// Returns the number of jobs that ended between the node's start and its latest report.
    fn ended_before_report(&self) -> u64 {
        self.jobs_accepted.saturating_sub(self.reported_jobs().into())
    }
}

fn hint_for(hints: &PlacementHints, node: NodeId) -> NodeHint {
    hints.nodes.iter().find(|hint| hint.node == node).copied().unwrap_or_default()
}

/// Whether the client avoids sending a job of this size to the hint's node.
fn is_avoided(hint: &NodeHint, job: JobSize) -> bool {
    hint.avoided_from.is_some_and(|smallest_avoided| job.work.0 >= smallest_avoided.0)
}

#[cfg(test)]
mod tests {
    use image_cloud_protocol::placement::LinkEstimate;

    use super::*;

    fn report(node: u16, load: f64, jobs_accepted: u64) -> JobPlacementInput {
        JobPlacementInput::Report(NodeId(node), active(load, jobs_accepted))
    }

    fn active(load: f64, jobs_accepted: u64) -> NodeLoadReport {
        NodeLoadReport { state: NodeState::Active, load: NodeLoad::from(load), workers: 2, jobs_accepted, work: None }
    }

    fn table(reports: impl IntoIterator<Item = JobPlacementInput>) -> NodeLoadTable {
        let mut placement = NodeLoadTable::new(JobPlacementSettings::default());
        for input in reports {
            placement.step(MonotonicTime(0), input);
        }
        placement
    }

    fn place_one(placement: &mut NodeLoadTable, now: MonotonicTime) -> Option<NodeId> {
        let job = JobSize { work: JobWork(1000), bytes: 1000 };
        let choice = placement.place(now, job, &mut PlacementHints::default())?.choice;
        Some(choice.node)
    }

    fn place(placement: &mut NodeLoadTable, count: usize) -> BTreeMap<u16, usize> {
        let mut counts = BTreeMap::new();
        for _ in 0..count {
            let node = place_one(placement, MonotonicTime(5)).unwrap();
            *counts.entry(node.0).or_default() += 1;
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
        place_one(&mut placement, MonotonicTime::from_millis(1100));
        assert_eq!(placement.entries()[0].uncovered, 1);
    }

    #[test]
    fn abandoned_placements_expire_while_other_jobs_arrive() {
        let mut placement = table([report(1, 0.0, 0)]);
        place(&mut placement, 10);
        for accepted in 1..=110 {
            let now = MonotonicTime::from_millis(10 * accepted);
            place_one(&mut placement, now);
            placement.step(now, report(1, 0.0, accepted));
        }
        assert_eq!(placement.entries()[0].uncovered, 0);
    }

    #[test]
    fn suspected_and_recovering_nodes_get_no_jobs() {
        let mut placement = table([report(1, 0.0, 0), report(2, 9.0, 0)]);
        placement.step(MonotonicTime(1), JobPlacementInput::Lost(NodeId(1)));
        assert_eq!(place_one(&mut placement, MonotonicTime(1)), Some(NodeId(2)));
        let recovering = NodeLoadReport { state: NodeState::Recovering, ..active(0.0, 0) };
        placement.step(MonotonicTime(2), JobPlacementInput::Report(NodeId(2), recovering));
        assert_eq!(place_one(&mut placement, MonotonicTime(2)), None);
    }

    /// Node 1 reports that it has accepted ten jobs, of which four are open. Node 2 has two.
    fn place_with_hint(hint: NodeHint) -> [u16; 2] {
        let with_jobs = |node, report, jobs| {
            let work = Some(WorkReport { jobs, ..WorkReport::default() });
            JobPlacementInput::Report(NodeId(node), NodeLoadReport { work, ..report })
        };
        let mut placement = table([with_jobs(1, active(2.0, 10), 4), with_jobs(2, active(1.0, 2), 2)]);
        let job = JobSize { work: JobWork(1000), bytes: 1000 };
        let hints = PlacementHints { nodes: vec![hint], ..PlacementHints::default() };
        [hints, PlacementHints::default()]
            .map(|mut hints| placement.place(MonotonicTime(5), job, &mut hints).unwrap().choice.node.0)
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

    #[test]
    fn oldest_pending_job_leaves_the_backlog_first() {
        let settings = JobPlacementSettings { max_pending: 3, ..JobPlacementSettings::default() };
        let mut placement = NodeLoadTable::new(settings);
        let now = MonotonicTime(5);
        placement.step(now, report(1, 0.0, 0));
        let hint = NodeHint { node: NodeId(1), ..NodeHint::default() };
        let mut hints = PlacementHints { nodes: vec![hint], ..PlacementHints::default() };
        for work in [300, 600, 1200, 2400] {
            placement.place(now, JobSize { work: JobWork(work), bytes: 7 }, &mut hints).unwrap();
        }
        assert_eq!((hints.nodes[0].open_jobs, hints.nodes[0].open_work), (4, JobWork(4500)));
        let backlog = placement.nodes[&NodeId(1)].estimated_backlog();
        assert_eq!((backlog.jobs, backlog.work), (3, JobWork(4200)));

        placement.step(now, report(1, 0.0, 1));
        let backlog = placement.nodes[&NodeId(1)].estimated_backlog();
        assert_eq!((backlog.jobs, backlog.work), (2, JobWork(3600)));
    }

    #[test]
    fn export_has_the_load_of_each_remaining_member() {
        let members = JobPlacementInput::Nodes([NodeId(1), NodeId(3)].into());
        let exported = table([report(1, 4.0, 0), report(2, 5.0, 0), report(3, 6.0, 0), members]).entries();
        let adopted = table([JobPlacementInput::Adopt(exported)]).entries();
        let loads: Vec<_> = adopted.iter().map(|entry| (entry.node.0, entry.load.hundredths())).collect();
        assert_eq!(loads, [(1, 400), (3, 600)]);
    }
}
