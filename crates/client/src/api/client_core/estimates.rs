//! Predicts when each node would complete a job, with the model that the coordinator uses too
//! ([`image_cloud_load::completion_time`]). A client knows its own open jobs and its links exactly. Each node's reports
//! add its speed and the jobs of other clients.
//!
//! A node that seems slow gets no jobs, so its measurements would never improve. It therefore gets an occasional
//! *trial*: a copy of a finished job, which no caller waits for.

#[cfg(test)]
mod tests;

use std::time::Duration;

use image_cloud_load::completion_time::{Candidate, CompletionModel, JobSize, Prediction};
use image_cloud_protocol::id::NodeLoad;
use image_cloud_protocol::load::{JobWork, WorkReport};
use image_cloud_protocol::placement::{LinkEstimate, NodeHint};
use image_cloud_protocol::time::MonotonicTime;

use super::budget::CALLS_PER_ATTEMPT;
use super::contact::Health;
use super::link::with_wait;
use super::nodes::{Node, NodeIndex, NodeTable};

/// A report describes the present for this long, because nodes average their speed over the same time.
const REPORT_TTL: Duration = Duration::from_secs(1);

/// Other clients count as present for this long after a report of their jobs, which spans the pauses between them.
const OTHER_CLIENTS_TTL: Duration = Duration::from_secs(10);

/// A node needs no trial while its last job still shows in its reports.
const MIN_TRIAL_INTERVAL: Duration = REPORT_TTL;

/// A slow node gets *routine* trials even before its measurements expire. The retry budget earns one extra attempt per
/// [`CALLS_PER_ATTEMPT`] calls, so at this spacing routine trials use half of it.
const JOBS_PER_ROUTINE_TRIAL: u32 = 2 * CALLS_PER_ATTEMPT;

/// A slow node's measurements stay valid for at least this multiple of the job's time at the fastest node.
const EXPIRY_IN_JOB_TIMES: f64 = 10.0;

/// The load of one job per worker, in hundredths.
const FULL_LOAD: u32 = 100;

impl NodeTable {
    /// Describes a node for the model. Its backlog consists of this client's jobs and those of other clients.
    fn describe_for_model(&self, now: MonotonicTime, node: &Node) -> Candidate {
        let other_clients = node.report.others;
        let (own_jobs, own_work) = own_backlog(now, node);
        let jobs = other_clients.jobs.saturating_add(own_jobs);
        let work = JobWork(other_clients.work.0.saturating_add(own_work.0));
        Candidate {
            workers: node.report.workers,
            backlog: WorkReport { jobs, work, ..other_clients },
            extra_load: node.report.extra_load,
            link: self.link_estimate(now, node),
            own_jobs,
            last_used_at: node.last_job_at,
            jobs_ended: node.report.jobs_ended,
        }
    }

    /// Estimates a node's link. If other clients are present, the estimate uses the raw measurements, which reveal
    /// those clients' traffic sooner than the nodes' reports do. Otherwise, it ignores differences that may be noise.
    fn link_estimate(&self, now: MonotonicTime, node: &Node) -> LinkEstimate {
        let link = &node.link;
        // An unanswered request shows that the round trip is now at least this long.
        let unanswered_for = node.contact.announcement_age(now);
        if self.has_other_clients(now) {
            return with_wait(link.measured(now), unanswered_for);
        }
        let all_links = self.active().map(|(_, other)| &other.link);
        // A wait that is no longer than a recent round trip is noise too.
        let unusual_wait = if unanswered_for > link.longest_round_trip { unanswered_for } else { Duration::ZERO };
        with_wait(link.without_noise(now, all_links), unusual_wait)
    }

    fn has_other_clients(&self, now: MonotonicTime) -> bool {
        self.other_clients_seen_at.is_some_and(|time| now.since(time) < OTHER_CLIENTS_TTL)
    }

    /// What the coordinator needs to know to place this client's jobs.
    pub fn hint(&self, now: MonotonicTime, node: &Node) -> Option<NodeHint> {
        let is_known_inactive = node.reported_at.is_some() && !node.report.is_active;
        let is_down = node.contact.is_silent() || is_known_inactive;
        let (open_jobs, open_work) = own_backlog(now, node);
        Some(NodeHint {
            node: node.id?,
            link: self.link_estimate(now, node),
            open_jobs,
            open_work,
            jobs_ended: node.report.jobs_ended,
            // The smallest job size to keep away from the node. Zero covers all jobs.
            avoided_from: if is_down { Some(JobWork(0)) } else { node.min_failing_work(now) },
        })
    }

    /// Returns the nodes that accept jobs and respond.
    pub fn active(&self) -> impl Iterator<Item = (NodeIndex, &Node)> + Clone {
        self.listed_from(self.comparison_start).filter(|(_, node)| node.report.is_active && !node.contact.is_silent())
    }

    /// Whether the reports suffice to place a job: every active node has sent one, and at least one is recent.
    pub fn has_enough_reports(&self, now: MonotonicTime) -> bool {
        let mut has_recent_report = false;
        for (_, node) in self.active() {
            let Some(reported_at) = node.reported_at else { return false };
            if reported_at >= now - REPORT_TTL {
                has_recent_report = true;
            }
        }
        has_recent_report
    }

    /// Returns the node among `allowed` that gets a new job.
    pub fn best(&self, now: MonotonicTime, job: JobSize, allowed: &[NodeIndex]) -> Option<(NodeIndex, Prediction)> {
        let choice = self.model().choose(&self.candidates(now, job, allowed), job)?;
        Some((choice.node, choice.prediction))
    }

    /// Returns the node among `allowed` that would complete a late job first. Unlike [`best`](Self::best), it never
    /// prefers a node merely to take its first measurements, or to spare other jobs.
    pub fn earliest(&self, now: MonotonicTime, job: JobSize, allowed: &[NodeIndex]) -> Option<(NodeIndex, Prediction)> {
        let mut candidates = self.candidates(now, job, allowed);
        for (_, candidate) in &mut candidates {
            candidate.own_jobs = 0;
        }
        let choice = self.model().earliest(&candidates, job)?;
        Some((choice.node, choice.prediction))
    }

    /// Returns the active nodes among `allowed`. Nodes that have recently failed such jobs are the last resort.
    fn candidates(&self, now: MonotonicTime, job: JobSize, allowed: &[NodeIndex]) -> Vec<(NodeIndex, Candidate)> {
        // `Health` is ordered from best to worst, and `Late` comes just before `Failing`.
        let not_failing = self.candidates_no_worse_than(Health::Late, now, job, allowed);
        if !not_failing.is_empty() {
            return not_failing;
        }
        self.candidates_no_worse_than(Health::Failing, now, job, allowed)
    }

    fn candidates_no_worse_than(
        &self,
        worst_health: Health,
        now: MonotonicTime,
        job: JobSize,
        allowed: &[NodeIndex],
    ) -> Vec<(NodeIndex, Candidate)> {
        let mut candidates = Vec::new();
        for (index, _) in self.active() {
            if allowed.contains(&index) && self.health_for(now, index, job.work) <= worst_health {
                candidates.push((index, self.candidate_with_tiebreak(now, index)));
            }
        }
        candidates
    }

    /// Describes a node so that it wins a tie if this client has just freed one of its workers. That worker is known to
    /// be free, whereas other nodes may only look idle between the jobs of other clients.
    fn candidate_with_tiebreak(&self, now: MonotonicTime, index: NodeIndex) -> Candidate {
        let mut candidate = self.describe_for_model(now, &self[index]);
        let has_freed_worker = self.node_with_freed_worker == Some(index) && candidate.backlog.jobs < candidate.workers;
        if has_freed_worker && self.has_other_clients(now) {
            // The model gives a tie to the least recently used node.
            candidate.last_used_at = MonotonicTime::default();
        }
        candidate
    }

    /// Returns a job's position in the node's queue, and the seconds until a worker has finished it. Both are zero if
    /// the job already has a worker.
    pub fn queue_position(&self, now: MonotonicTime, index: NodeIndex, attempt_id: u64, job: JobSize) -> (u32, f64) {
        let node = &self[index];
        let other_clients = node.report.others;

        // Count what is ahead of the job: first the jobs of other clients, then this client's earlier jobs.
        let mean_work_of_others = other_clients.work.0 / u64::from(other_clients.jobs.max(1));
        let mut jobs_ahead = node.report.jobs_ahead;
        let mut work_ahead = mean_work_of_others.saturating_mul(jobs_ahead.into());
        for (_, work) in node.open_jobs.range(..attempt_id) {
            jobs_ahead = jobs_ahead.saturating_add(1);
            work_ahead = work_ahead.saturating_add(work.0);
        }

        // Predict the job as if the node had no other load than that.
        let mut candidate = self.describe_for_model(now, node);
        candidate.backlog.jobs = jobs_ahead;
        candidate.backlog.work = JobWork(work_ahead);
        candidate.extra_load = NodeLoad::default();
        // `attempt.rs` judges the job's transfers by their own progress. The link's estimate is for new jobs: it covers
        // the whole backlog, however little is left of its transfers.
        candidate.link = LinkEstimate::default();

        let jobs_including_this = jobs_ahead.saturating_add(1);
        let position = jobs_including_this.saturating_sub(candidate.workers);
        let completion = if position == 0 { 0.0 } else { self.model().predict(&candidate, job).completion };
        (position, completion)
    }

    /// Returns the least recently used node that is due for a trial.
    pub fn due_trial(&self, now: MonotonicTime, job: JobSize, has_room_for_upload: bool) -> Option<NodeIndex> {
        let last_slowdown_at = self.all.iter().map(|node| node.link.slowed_at).max()?;
        // Load that all nodes have, e.g. because they run on one busy computer, counts against none of them.
        let common_load = self.active().map(|(_, node)| node.report.extra_load.hundredths()).min()?;
        self.active()
            .filter(|(_, node)| is_idle(node, common_load))
            .filter(|(index, _)| self.is_trial_due(now, *index, job, last_slowdown_at, has_room_for_upload))
            .min_by_key(|(_, node)| node.last_job_at)
            .map(|(index, _)| index)
    }

    /// Whether an idle node should get a trial. `last_slowdown_at` is when any link last became much slower.
    fn is_trial_due(
        &self,
        now: MonotonicTime,
        index: NodeIndex,
        job: JobSize,
        last_slowdown_at: MonotonicTime,
        has_room_for_upload: bool,
    ) -> bool {
        let node = &self[index];
        let unused_for = now.since(node.last_job_at);
        // If another link has slowed down since this one was measured, this one may have changed too.
        let measured_at = node.last_job_at.max(node.link.slowed_at);
        let is_measurement_suspect = measured_at < last_slowdown_at && !self.is_congested(now);
        if unused_for < MIN_TRIAL_INTERVAL && !is_measurement_suspect {
            return false;
        }
        let is_known_healthy = node.reported_at.is_some() && self.health_for(now, index, job.work) == Health::Live;
        if !is_known_healthy {
            return false;
        }

        // Only a node that seems slower than the best one needs a trial. `alone` is the job's time without queueing.
        let model = self.model();
        let predict = |node: &Node| model.predict(&self.describe_for_model(now, node), job);
        let prediction = predict(node);
        let seconds_by_node = self.active().map(|(_, other)| predict(other).alone);
        let best_seconds = seconds_by_node.fold(f64::MAX, f64::min);
        if !prediction.is_slower_than(best_seconds) {
            return false;
        }

        // Expired measurements are renewed even on a full link, where the trial delays other jobs.
        let measurement_ttl = seconds(model.expiry().max(EXPIRY_IN_JOB_TIMES * best_seconds));
        if unused_for >= measurement_ttl {
            return true;
        }

        // Routine trials start at least two job times apart, so they take at most half of the node's time.
        let routine_interval = seconds(2.0 * prediction.alone);
        let is_routine_due = self.jobs_since_trial >= JOBS_PER_ROUTINE_TRIAL && unused_for >= routine_interval;
        has_room_for_upload && (is_routine_due || is_measurement_suspect)
    }

    fn model(&self) -> CompletionModel {
        let times: Vec<_> = self.active().filter_map(|(_, node)| node.report.others.service_time).collect();
        CompletionModel::new(times.iter().copied())
    }
}

/// Returns the number and the size of this client's jobs that a node has, or that wait for their turn to upload to it.
fn own_backlog(now: MonotonicTime, node: &Node) -> (u32, JobWork) {
    let mut jobs = node.open_jobs.len() as u32;
    let mut work = node.open_work;
    for waiting in node.link.turns.waiting(now) {
        jobs += 1;
        work = work.saturating_add(waiting.0);
    }
    (jobs, JobWork(work))
}

/// Whether a node has no jobs of this client, and little load beyond the `common_load` of all nodes (in hundredths).
fn is_idle(node: &Node, common_load: u32) -> bool {
    let excess_load = node.report.extra_load.hundredths() - common_load;
    node.open_jobs.is_empty() && excess_load < FULL_LOAD
}

/// Converts predicted seconds to a duration. A faulty node can make a prediction arbitrarily long, so the result
/// saturates at `u32::MAX` microseconds, about 72 minutes.
pub(super) fn seconds(time: f64) -> Duration {
    let micros = (time * 1e6) as u32;
    Duration::from_micros(u64::from(micros))
}
