//! What a client knows about the nodes, and the placement decisions that it derives from that.
//!
//! A client knows its own open jobs and its links exactly. Each node's responses add its speed and the jobs of other
//! clients. Only the coordinator knows where other clients are about to send jobs, so the client asks it whenever that
//! costs little. Both use the estimate in [`image_cloud_base::completion_time`].

mod link_meter;
#[cfg(test)]
mod simulation_tests;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use image_cloud_base::completion_time::{Candidate, CompletionModel, JobSize, Prediction};
use image_cloud_base::id::{NodeId, NodeLoad};
use image_cloud_base::protocol::job::EncryptionResponse;
use image_cloud_base::protocol::load::{JobWork, WorkReport};
use image_cloud_base::protocol::placement::{LinkEstimate, NodeHint, NodeReport, PlacementHints};
use image_cloud_base::protocol::status::{ElectedCoordinator, NodeState};
use image_cloud_base::time::MonotonicTime;

use self::link_meter::LinkMeter;

/// Index of a node in the client's settings.
pub(crate) type NodeIndex = usize;

/// Without a report of at most this age, the client asks the coordinator.
const MAX_REPORT_AGE: Duration = Duration::from_secs(1);

/// What asking the coordinator costs in addition to the round trip, in seconds.
const ASKING_OVERHEAD: f64 = 0.001;
/// Asking is worth this fraction of a job's own time,
const ASKING_SHARE_OF_JOB: f64 = 0.02;
/// and this fraction of the time that the job would wait for a worker anyway. Waiting for a saturated link does not
/// count, because the announcement would queue on it too.
const ASKING_SHARE_OF_QUEUE: f64 = 0.33;
/// How long a late coordinator is awaited beyond the job's time in the queue.
const COORDINATOR_GRACE: Duration = Duration::from_millis(25);

/// A job moves if another node would complete it in this fraction of the remaining time,
const MOVE_FRACTION: f64 = 0.5;
/// and if that saves at least this many seconds. Smaller gains are often noise on a busy machine.
const MIN_MOVE_GAIN: f64 = 0.2;

/// At most one job in this many is copied to an unused node, to renew the estimates for that node.
const JOBS_PER_TRIAL: u32 = 40;
/// A node counts as unused after this long, or after twice its time for the job if that is longer.
const MIN_TRIAL_INTERVAL: Duration = Duration::from_secs(1);

/// How long other clients are assumed to be active after a node has reported their jobs.
const OTHER_CLIENTS_TTL: Duration = Duration::from_secs(10);

/// How long a node is avoided after it has failed a job that another node completed.
const AVOID_TIME: Duration = Duration::from_secs(5);

/// How to find the node for a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Plan {
    /// Upload immediately, and announce the choice meanwhile.
    Send(NodeIndex),
    /// Wait for the coordinator, but at most for `limit`. If the job would not queue, the wait delays it.
    AskCoordinator { limit: Duration, would_queue: bool },
    /// Wait for the nodes' responses, because the client knows too little to choose.
    AskAll,
}

/// One of the client's jobs at a node, from its placement until its response has arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct OpenJob {
    pub node: NodeIndex,
    serial: u64,
    size: JobSize,
    pub opened_at: MonotonicTime,
    /// The number of the client's jobs at the node at that time, including this one.
    concurrency: u32,
}

#[derive(Debug, Default)]
struct NodeView {
    id: Option<NodeId>,
    report: NodeReport,
    /// `None` for a node of an older release, whose `report` is derived from its load.
    reported_at: Option<MonotonicTime>,
    /// Whether the node has responded or failed to.
    is_known: bool,
    /// When the outstanding announcement was sent.
    asked_at: Option<MonotonicTime>,
    link: LinkMeter,
    link_queue: u64,
    open: BTreeMap<u64, JobWork>,
    open_work: u64,
    last_used_at: MonotonicTime,
    /// Until when the node is avoided, and for which sizes.
    avoided: (MonotonicTime, JobWork),
}

impl NodeView {
    fn silence(&self, now: MonotonicTime) -> Duration {
        self.asked_at.map_or(Duration::ZERO, |asked_at| now.since(asked_at))
    }

    /// The seconds of silence beyond what a busy link explains.
    fn unexplained_silence(&self, now: MonotonicTime) -> f64 {
        self.silence(now).saturating_sub(2 * self.link.longest_round_trip()).as_secs_f64()
    }

    /// Silence and the link's queue count as distance.
    fn link_estimate(&self, now: MonotonicTime) -> LinkEstimate {
        let queue = seconds(self.link.estimate(now, Duration::ZERO).transfer_time(self.link_queue));
        self.link.estimate(now, self.silence(now).max(queue))
    }

    fn avoided_from(&self, now: MonotonicTime) -> Option<JobWork> {
        (now < self.avoided.0).then_some(self.avoided.1)
    }

    fn candidate(&self, now: MonotonicTime) -> Candidate {
        let others = self.report.others;
        let jobs = others.jobs.saturating_add(self.open.len() as u32);
        Candidate {
            workers: self.report.workers,
            backlog: WorkReport { jobs, work: JobWork(others.work.0.saturating_add(self.open_work)), ..others },
            extra_load: self.report.extra_load,
            link: self.link_estimate(now),
            last_used_at: self.last_used_at,
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct ClusterView {
    nodes: Vec<NodeView>,
    /// Where ties between unused nodes start, so that separate processes choose different ones.
    first_node: NodeIndex,
    coordinator: Option<ElectedCoordinator>,
    last_serial: u64,
    jobs_since_trial: u32,
    /// The node that completed the last job, until it gets another one.
    freed_node: Option<NodeIndex>,
    other_clients_until: MonotonicTime,
    /// When a link last became much slower.
    slowed_at: MonotonicTime,
    serial_at_slowdown: u64,
}

impl ClusterView {
    pub fn new(node_count: usize, first_node: NodeIndex) -> ClusterView {
        let nodes = std::iter::repeat_with(NodeView::default).take(node_count).collect();
        ClusterView { nodes, first_node, ..ClusterView::default() }
    }

    /// Records that an announcement is on its way to a node, and returns the hints for it. Only the coordinator needs
    /// those about the nodes.
    pub fn announce(&mut self, now: MonotonicTime, index: NodeIndex) -> PlacementHints {
        self.nodes[index].asked_at = Some(now);
        let hint = |node: &NodeView| {
            let is_down = node.is_known && !node.report.is_active;
            Some(NodeHint {
                node: node.id?,
                link: node.link_estimate(now),
                open_jobs: node.open.len() as u32,
                open_work: JobWork(node.open_work),
                jobs_ended: node.report.jobs_ended,
                avoided_from: if is_down { Some(JobWork(0)) } else { node.avoided_from(now) },
            })
        };
        let is_follower = self.coordinator().is_some_and(|coordinator| coordinator != index);
        let nodes = if is_follower { Vec::new() } else { self.nodes.iter().filter_map(hint).collect() };
        PlacementHints { nodes, chosen: Vec::new(), runs_trials: self.is_current(now) }
    }

    /// Records the response to an announcement. It has no `first` entry if no job was announced.
    pub fn record_announced(
        &mut self,
        now: MonotonicTime,
        index: NodeIndex,
        first: Option<&EncryptionResponse>,
        report: Option<NodeReport>,
    ) {
        let node = &mut self.nodes[index];
        if let Some(asked_at) = node.asked_at.take() {
            node.link.record_round_trip(now, now.since(asked_at));
        }
        if let Some(response) = first {
            let own_load = 100 * node.open.len() as u32;
            let extra_load = NodeLoad::from_hundredths(response.load.hundredths().saturating_sub(own_load));
            let is_active = response.state == NodeState::Active;
            node.report = NodeReport { is_active, workers: 1, extra_load, ..NodeReport::default() };
            (node.id, node.is_known, node.reported_at) = (Some(response.node), true, None);
            self.coordinator = self.coordinator.max(response.coordinator);
        }
        if let Some(report) = report {
            self.record_report(now, index, report);
        }
    }

    pub fn record_failed_announcement(&mut self, index: NodeIndex) {
        self.nodes[index].asked_at = None;
    }

    pub fn record_report(&mut self, now: MonotonicTime, index: NodeIndex, report: NodeReport) {
        let node = &mut self.nodes[index];
        (node.report, node.reported_at, node.is_known) = (report, Some(now), true);
        if report.others.jobs > 0 {
            self.other_clients_until = now + OTHER_CLIENTS_TTL;
        }
    }

    /// Records that a node is unreachable or not Active. That holds until its next response.
    pub fn record_unavailable(&mut self, index: NodeIndex) {
        let node = &mut self.nodes[index];
        (node.report.is_active, node.is_known) = (false, true);
    }

    /// Avoids a node for jobs of at least `min_work`.
    pub fn avoid(&mut self, now: MonotonicTime, index: NodeIndex, min_work: JobWork) {
        let node = &mut self.nodes[index];
        let earlier = node.avoided_from(now).map_or(u64::MAX, |work| work.0);
        node.avoided = (now + AVOID_TIME, JobWork(min_work.0.min(earlier)));
    }

    pub fn is_avoided(&self, now: MonotonicTime, index: NodeIndex, job: JobSize) -> bool {
        self.nodes[index].avoided_from(now).is_some_and(|work| job.work.0 >= work.0)
    }

    /// Whether the node sends reports, and the latest one is older than `age`. A node that is down may have returned.
    pub fn needs_report(&self, now: MonotonicTime, index: NodeIndex, age: Duration) -> bool {
        let node = &self.nodes[index];
        node.reported_at.map_or(!node.report.is_active, |reported_at| now.since(reported_at) > age)
    }

    /// Whether the node has been silent for long enough to justify a move by itself.
    pub fn is_hung(&self, now: MonotonicTime, index: NodeIndex) -> bool {
        self.nodes[index].unexplained_silence(now) >= MIN_MOVE_GAIN
    }

    pub fn workers(&self) -> usize {
        self.active_nodes().map(|(_, node)| node.report.workers as usize).sum()
    }

    pub fn coordinator(&self) -> Option<NodeIndex> {
        self.nodes.iter().position(|node| node.id.is_some() && node.id == self.coordinator.map(|elected| elected.node))
    }

    pub fn plan(&self, now: MonotonicTime, job: JobSize, is_allowed: impl Fn(NodeIndex) -> bool) -> Plan {
        let best = self.is_current(now).then(|| self.best(now, job, &is_allowed)).flatten();
        // A choice can be announced only with the node's ID, which its response to any announced job contains.
        let best = best.filter(|(index, _)| self.nodes[*index].id.is_some());
        let Some((index, Prediction { alone, worker_wait, .. })) = best else { return Plan::AskAll };
        let is_reachable = |index: &NodeIndex| is_allowed(*index) && self.nodes[*index].report.is_active;
        let Some(coordinator) = self.coordinator().filter(is_reachable) else { return Plan::Send(index) };
        let coordinator = &self.nodes[coordinator];
        let cost = coordinator.link.estimate(now, Duration::ZERO).round_trip() + ASKING_OVERHEAD;
        let would_queue = cost <= ASKING_SHARE_OF_QUEUE * worker_wait;
        let limit = (COORDINATOR_GRACE + seconds(cost + worker_wait)).saturating_sub(coordinator.silence(now));
        if (would_queue || cost <= ASKING_SHARE_OF_JOB * alone) && !limit.is_zero() {
            Plan::AskCoordinator { limit, would_queue }
        } else {
            Plan::Send(index)
        }
    }

    /// Returns the allowed Active node that would complete the job first.
    pub fn choose(
        &self,
        now: MonotonicTime,
        job: JobSize,
        is_allowed: impl Fn(NodeIndex) -> bool,
    ) -> Option<NodeIndex> {
        self.best(now, job, &is_allowed).map(|(index, _)| index)
    }

    /// Sets the bytes that the next job would wait for on each node's link.
    pub fn set_link_queues(&mut self, queues: &[u64]) {
        for (index, node) in self.nodes.iter_mut().enumerate() {
            node.link_queue = queues.get(index).copied().unwrap_or(0);
        }
    }

    /// Counts a job against a node, until it is closed.
    pub fn open(&mut self, now: MonotonicTime, index: NodeIndex, size: JobSize) -> OpenJob {
        (self.last_serial, self.jobs_since_trial) = (self.last_serial + 1, self.jobs_since_trial.saturating_add(1));
        self.freed_node.take_if(|freed| *freed == index);
        let node = &mut self.nodes[index];
        node.open.insert(self.last_serial, size.work);
        (node.open_work, node.last_used_at) = (node.open_work + size.work.0, now.max(MonotonicTime(1)));
        OpenJob { node: index, serial: self.last_serial, size, opened_at: now, concurrency: node.open.len() as u32 }
    }

    /// Records the response to an open job, which spent `at_node` in the node's queue and on its worker.
    pub fn record_response(&mut self, now: MonotonicTime, job: &OpenJob, at_node: Duration) {
        let (node, total) = (&mut self.nodes[job.node], now.since(job.opened_at));
        self.freed_node = Some(job.node);
        let pace = total * 2 / (job.concurrency + node.open.len() as u32);
        let in_transit = total.saturating_sub(at_node);
        // A much faster job shows that the last progress was held up by a pause, and not by the link.
        if node.link.progress_at <= job.opened_at || node.link.is_much_faster(now, in_transit / 2, job.size.bytes) {
            node.link.record_transfer(now, job.size.bytes, in_transit, pace);
        }
        self.assume_fastest_link(now);
    }

    /// Records that a node's link has carried `bytes` of unfinished transfers in `time`.
    pub fn record_progress(&mut self, now: MonotonicTime, index: NodeIndex, bytes: u64, time: Duration) {
        if self.nodes[index].link.record_progress(now, bytes, time)
            && self.last_serial >= self.serial_at_slowdown + u64::from(JOBS_PER_TRIAL)
        {
            // The other links may have changed too, so a trial is due now.
            (self.slowed_at, self.serial_at_slowdown, self.jobs_since_trial) = (now, self.last_serial, JOBS_PER_TRIAL);
        }
        self.assume_fastest_link(now);
    }

    /// The slowest link is the last to be measured. Until then, it must not seem faster than the others.
    fn assume_fastest_link(&mut self, now: MonotonicTime) {
        let fastest = self.nodes.iter().filter_map(|node| node.link.measured_micros_per_mb(now)).min().unwrap_or(0);
        self.nodes.iter_mut().for_each(|node| node.link.assumed_micros_per_mb = fastest);
    }

    pub fn close(&mut self, job: &OpenJob) {
        let node = &mut self.nodes[job.node];
        node.open_work -= node.open.remove(&job.serial).map_or(0, |work| work.0);
    }

    /// Returns a node that should get a copy of a job that was just placed elsewhere. A node that seems slow gets no
    /// jobs, and so cannot show otherwise. Unlike the job itself, a copy keeps nobody waiting.
    pub fn take_trial(&mut self, now: MonotonicTime, job: JobSize) -> Option<NodeIndex> {
        if self.jobs_since_trial < JOBS_PER_TRIAL {
            return None;
        }
        let model = self.model();
        let predict = |node: &NodeView| model.predict(&node.candidate(now), job);
        let best = self.active_nodes().map(|(_, node)| predict(node).alone).reduce(f64::min)?;
        // On a busy computer, every node is short of CPU time.
        let shared_load = self.active_nodes().map(|(_, node)| node.report.extra_load.hundredths()).min()?;
        let is_due = |(index, node): &(NodeIndex, &NodeView)| {
            let is_idle = node.open.is_empty() && node.report.extra_load.hundredths() - shared_load < 100;
            let interval = || seconds(2.0 * predict(node).alone).max(MIN_TRIAL_INTERVAL);
            let is_usable = node.reported_at.is_some() && !self.is_avoided(now, *index, job);
            let is_outdated = || node.link.progress_at < self.slowed_at && node.last_used_at < self.slowed_at;
            is_idle
                && is_usable
                && (is_outdated() || now.since(node.last_used_at) >= interval())
                && predict(node).is_slower_than(best)
        };
        let (index, _) = self.active_nodes().filter(is_due).min_by_key(|(_, node)| node.last_used_at)?;
        self.jobs_since_trial = 0;
        Some(index)
    }

    /// Returns a node that would complete an open job much sooner. Another upload takes at least as long as the first
    /// one, `upload_time`, because the slow link may be the client's own.
    pub fn better_node(
        &self,
        now: MonotonicTime,
        job: &OpenJob,
        upload_time: Duration,
        is_allowed: impl Fn(NodeIndex) -> bool,
    ) -> Option<NodeIndex> {
        let node = Some(&self.nodes[job.node]).filter(|node| node.reported_at.is_some())?;
        let (others, mut ahead) = (node.report.others, node.candidate(now));
        let (mut jobs, mut work) = (node.report.jobs_ahead, others.work.0 / u64::from(others.jobs.max(1)));
        work = work.saturating_mul(jobs.into());
        for (_, earlier) in node.open.range(..job.serial) {
            (jobs, work) = (jobs.saturating_add(1), work.saturating_add(earlier.0));
        }
        (ahead.backlog.jobs, ahead.backlog.work, ahead.extra_load) = (jobs, JobWork(work), NodeLoad::default());
        // The upload is over, and moving the job is no cure for one slow measurement.
        ahead.link.micros_per_mb = ahead.link.micros_per_mb.min(node.link.assumed_micros_per_mb);
        // A job that has a worker stays, unless its node is silent.
        let remaining = match jobs >= ahead.workers {
            true => self.model().predict(&ahead, job.size).completion,
            false => node.unexplained_silence(now),
        };
        let is_target = |index| index != job.node && is_allowed(index) && !self.is_avoided(now, index, job.size);
        let (index, prediction) = self.best(now, job.size, &is_target)?;
        let elsewhere = prediction.completion.max(upload_time.as_secs_f64());
        (elsewhere <= MOVE_FRACTION * remaining && remaining - elsewhere >= MIN_MOVE_GAIN).then_some(index)
    }

    /// Whether the reports suffice to place a job.
    fn is_current(&self, now: MonotonicTime) -> bool {
        let mut times = self.active_nodes().map(|(_, node)| node.reported_at);
        times.clone().all(|time| time.is_some()) && times.any(|time| time >= Some(now - MAX_REPORT_AGE))
    }

    fn active_nodes(&self) -> impl Iterator<Item = (NodeIndex, &NodeView)> + Clone {
        let rotation = self.nodes.iter().enumerate().cycle().skip(self.first_node).take(self.nodes.len());
        rotation.filter(|(_, node)| node.report.is_active)
    }

    fn model(&self) -> CompletionModel {
        CompletionModel::new(self.active_nodes().filter_map(|(_, node)| node.report.others.service_time))
    }

    /// An avoided node is the last resort.
    fn best(
        &self,
        now: MonotonicTime,
        job: JobSize,
        is_allowed: &dyn Fn(NodeIndex) -> bool,
    ) -> Option<(NodeIndex, Prediction)> {
        let model = self.model();
        // Other nodes may only look idle between the jobs of other clients. A worker that this client has just freed
        // is certain, so it wins a tie.
        let candidate = |index, node: &NodeView| {
            let mut candidate = node.candidate(now);
            if self.freed_node == Some(index)
                && now < self.other_clients_until
                && candidate.backlog.jobs < candidate.workers
            {
                candidate.last_used_at = MonotonicTime::default();
            }
            candidate
        };
        [false, true].into_iter().find_map(|is_avoided| {
            let is_usable = |index| is_allowed(index) && self.is_avoided(now, index, job) == is_avoided;
            let usable = self.active_nodes().filter(|(index, _)| is_usable(*index));
            model.choose(usable.map(|(index, node)| (index, candidate(index, node))), job)
        })
    }
}

/// Converts a predicted time, which a faulty node can make arbitrarily long.
fn seconds(time: f64) -> Duration {
    Duration::from_secs_f64(time.clamp(0.0, 60.0))
}
