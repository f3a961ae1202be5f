//! Predicts when each node would complete a job, with the model that the coordinator uses too
//! ([`image_cloud_base::completion_time`]). A client knows its own open jobs and its links exactly. Each node's reports
//! add its speed and the jobs of other clients.

#[cfg(test)]
mod tests;

use std::time::Duration;

use image_cloud_base::completion_time::{Candidate, CompletionModel, JobSize, Prediction};
use image_cloud_base::id::NodeLoad;
use image_cloud_base::protocol::load::{JobWork, WorkReport};
use image_cloud_base::protocol::placement::{LinkEstimate, NodeHint};
use image_cloud_base::time::MonotonicTime;

use super::budget::CALLS_PER_ATTEMPT;
use super::contact::Health;
use super::nodes::{Node, NodeIndex, NodeTable};

/// A report describes the present for this long, because nodes average their speed over the same time.
const REPORT_TTL: Duration = Duration::from_secs(1);

/// Other clients count as present for this long after a report of their jobs, which spans the pauses between them.
const OTHER_CLIENTS_TTL: Duration = Duration::from_secs(10);

/// A node needs no trial while its last job still shows in its reports.
const MIN_TRIAL_INTERVAL: Duration = REPORT_TTL;

impl NodeTable {
    fn candidate(&self, now: MonotonicTime, node: &Node) -> Candidate {
        let others = node.report.others;
        let jobs = others.jobs.saturating_add(node.open_jobs.len() as u32);
        Candidate {
            workers: node.report.workers,
            backlog: WorkReport { jobs, work: JobWork(others.work.0.saturating_add(node.open_work)), ..others },
            extra_load: node.report.extra_load,
            link: self.link_estimate(now, node),
            last_used_at: node.last_job_at,
            jobs_ended: node.report.jobs_ended,
        }
    }

    /// Beside other clients, a link's variation is not noise: it shows their traffic sooner than the nodes report it.
    fn link_estimate(&self, now: MonotonicTime, node: &Node) -> LinkEstimate {
        let link = &node.link;
        let wait = node.contact.announcement_age(now);
        if self.has_other_clients(now) {
            return link.with_delays(now, link.measured(now), wait);
        }
        let all_links = self.active().map(|(_, other)| &other.link);
        let unusual_wait = if wait > link.longest_round_trip { wait } else { Duration::ZERO };
        link.with_delays(now, link.proven(now, all_links), unusual_wait)
    }

    fn has_other_clients(&self, now: MonotonicTime) -> bool {
        self.shared_at.is_some_and(|time| now.since(time) < OTHER_CLIENTS_TTL)
    }

    /// What the coordinator needs to know to place this client's jobs.
    pub fn hint(&self, now: MonotonicTime, node: &Node) -> Option<NodeHint> {
        let is_down = node.contact.is_silent() || (node.reported_at.is_some() && !node.report.is_active);
        Some(NodeHint {
            node: node.id?,
            link: self.candidate(now, node).link,
            open_jobs: node.open_jobs.len() as u32,
            open_work: JobWork(node.open_work),
            jobs_ended: node.report.jobs_ended,
            avoided_from: if is_down { Some(JobWork(0)) } else { node.failing_from(now) },
        })
    }

    pub fn active(&self) -> impl Iterator<Item = (NodeIndex, &Node)> + Clone {
        self.listed_from(self.first).filter(|(_, node)| node.report.is_active && !node.contact.is_silent())
    }

    /// Whether the reports suffice to place a job.
    pub fn is_current(&self, now: MonotonicTime) -> bool {
        let mut times = self.active().map(|(_, node)| node.reported_at);
        times.clone().all(|time| time.is_some()) && times.any(|time| time >= Some(now - REPORT_TTL))
    }

    /// Returns the node among `allowed` that gets a new job.
    pub fn best(&self, now: MonotonicTime, job: JobSize, allowed: &[NodeIndex]) -> Option<(NodeIndex, Prediction)> {
        let choice = self.model().choose(&self.candidates(now, job, allowed), job)?;
        Some((choice.node, choice.prediction))
    }

    /// The same for a job that is already late, and so gives no node its turn.
    pub fn earliest(&self, now: MonotonicTime, job: JobSize, allowed: &[NodeIndex]) -> Option<(NodeIndex, Prediction)> {
        let choice = self.model().earliest(&self.candidates(now, job, allowed), job)?;
        Some((choice.node, choice.prediction))
    }

    /// Returns the Active nodes among `allowed`. Failing ones are the last resort.
    fn candidates(&self, now: MonotonicTime, job: JobSize, allowed: &[NodeIndex]) -> Vec<(NodeIndex, Candidate)> {
        // Other nodes may only look idle between the jobs of other clients. A worker that this client has just freed
        // is certain, so it wins a tie.
        let certain = if self.has_other_clients(now) { self.freed } else { None };
        let candidate = |(index, node): (NodeIndex, &Node)| {
            let mut candidate = self.candidate(now, node);
            if certain == Some(index) && candidate.backlog.jobs < candidate.workers {
                candidate.last_used_at = MonotonicTime::default();
            }
            (index, candidate)
        };
        for worst in [Health::Late, Health::Failing] {
            let is_usable = |index| allowed.contains(&index) && self.health_for(now, index, job.work) <= worst;
            let usable: Vec<_> = self.active().filter(|(index, _)| is_usable(*index)).map(candidate).collect();
            if !usable.is_empty() {
                return usable;
            }
        }
        Vec::new()
    }

    /// Returns the place in the node's queue of the job with this attempt ID, and the seconds until it is complete. Both
    /// are zero if it has a worker.
    pub fn queue_place(&self, now: MonotonicTime, index: NodeIndex, id: u64, job: JobSize) -> (u32, f64) {
        let node = &self[index];
        let others = node.report.others;
        let mut jobs = node.report.jobs_ahead;
        let mut work = (others.work.0 / u64::from(others.jobs.max(1))).saturating_mul(jobs.into());
        for (_, earlier) in node.open_jobs.range(..id) {
            jobs = jobs.saturating_add(1);
            work = work.saturating_add(earlier.0);
        }
        let mut ahead = self.candidate(now, node);
        ahead.backlog.jobs = jobs;
        ahead.backlog.work = JobWork(work);
        ahead.extra_load = NodeLoad::default();
        // The upload is over, and moving the job is no cure for one slow measurement.
        ahead.link.micros_per_mb = ahead.link.micros_per_mb.min(node.link.assumed_micros_per_mb);
        let place = jobs.saturating_add(1).saturating_sub(ahead.workers);
        (place, if place == 0 { 0.0 } else { self.model().predict(&ahead, job).completion })
    }

    /// Returns a node that should get a copy of a job. A node that seems slow gets no jobs, and so cannot show otherwise.
    /// Unlike the job itself, a copy keeps nobody waiting if the link `has_room`. Otherwise it waits for the expiry.
    pub fn due_trial(&self, now: MonotonicTime, job: JobSize, has_room: bool) -> Option<NodeIndex> {
        // If one link has slowed down, the others may have changed too.
        let slowed_at = self.all.iter().map(|node| node.link.slowed_at).max()?;
        // On a busy computer, every node is short of CPU time.
        let shared_load = self.active().map(|(_, node)| node.report.extra_load.hundredths()).min()?;
        let is_due = |(index, node): &(NodeIndex, &Node)| {
            let unused = now.since(node.last_job_at);
            let is_outdated = node.last_job_at.max(node.link.slowed_at) < slowed_at && !self.is_congested(now);
            let is_idle = node.open_jobs.is_empty() && node.report.extra_load.hundredths() - shared_load < 100;
            let is_usable = || node.reported_at.is_some() && self.health_for(now, *index, job.work) == Health::Live;
            if !is_idle || (unused < MIN_TRIAL_INTERVAL && !is_outdated) || !is_usable() {
                return false;
            }
            let model = self.model();
            let predict = |node: &Node| model.predict(&self.candidate(now, node), job);
            let own = predict(node);
            let best = self.active().map(|(_, node)| predict(node).alone).fold(f64::MAX, f64::min);
            // Routine trials take half of the budget, and half of the node's time.
            let is_routine = self.jobs_since_trial >= 2 * CALLS_PER_ATTEMPT && unused >= seconds(2.0 * own.alone);
            let has_expired = unused >= seconds(model.expiry().max(10.0 * best));
            own.is_slower_than(best) && (has_expired || (has_room && (is_routine || is_outdated)))
        };
        self.active().filter(is_due).min_by_key(|(_, node)| node.last_job_at).map(|(index, _)| index)
    }

    fn model(&self) -> CompletionModel {
        let times: Vec<_> = self.active().filter_map(|(_, node)| node.report.others.service_time).collect();
        CompletionModel::new(times.iter().copied())
    }
}

/// Converts a predicted time, which a faulty node can make arbitrarily long.
pub(super) fn seconds(time: f64) -> Duration {
    Duration::from_micros((time * 1e6) as u32 as u64)
}
