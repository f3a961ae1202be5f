//! Predicts when each node would complete a job:
//!
//! ```text
//! completion time = slowdown × (time in the queue + time for the job)
//! ```
//!
//! Times are multiples of the fastest node's time for a job of mean size.

use std::ops::Range;
use std::time::Duration;

use image_cloud_base::id::NodeLoad;
use image_cloud_base::protocol::load::{JobWork, ServiceTime, WorkReport};

use super::NodeLoadEntry;

/// A node counts as slow only if it takes more than this many times as long as the fastest one. Smaller differences are
/// mostly noise, and acting on them would leave equal nodes unevenly loaded.
const MIN_SLOWDOWN: f64 = 2.0;

/// A node counts as slow only if it also takes this much longer per job. Reports are up to a heartbeat interval old, so
/// a fast node can seem to have this much backlog when it is already idle.
const MIN_EXTRA_TIME: Duration = Duration::from_millis(20);

/// The cost of a job as a function of its size, averaged over all nodes so that their speeds are comparable.
#[derive(Clone, Copy, Debug)]
pub(super) struct JobCostModel {
    mean_work: f64,
    /// The share of the mean job's cost that is proportional to its size.
    variable_share: f64,
    /// The fastest node's time for the mean job, in seconds. Infinite until a node has completed a job.
    best_time: f64,
}

impl JobCostModel {
    /// Builds the model from the reports of all Active nodes. Without measurements, all jobs cost the same.
    pub fn new(reports: impl Iterator<Item = WorkReport> + Clone) -> JobCostModel {
        let measured = reports.filter_map(|report| report.service_time).filter(|time| !time.is_lower_bound);
        let count = measured.clone().count().max(1) as f64;
        let mean = |value: fn(ServiceTime) -> f64| measured.clone().map(value).sum::<f64>() / count;
        let model = JobCostModel {
            mean_work: mean(|time| time.mean_work.0 as f64).max(1.0),
            variable_share: mean(|time| f64::from(time.variable_percent.min(100)) / 100.0),
            best_time: f64::INFINITY,
        };
        let best_time = measured.map(|time| model.mean_job_time(time).end).fold(f64::INFINITY, f64::min);
        JobCostModel { best_time, ..model }
    }

    /// The size to assume for a job of unknown size.
    pub fn mean_work(&self) -> JobWork {
        JobWork(self.mean_work as u64)
    }

    /// The cost of a number of `jobs` with a total size of `work`. The mean job costs 1.
    fn cost(&self, jobs: f64, work: f64) -> f64 {
        (1.0 - self.variable_share) * jobs + self.variable_share * work / self.mean_work
    }

    /// Bounds on a node's time for the mean job, in seconds: its measured time, with and without scaling for size.
    ///
    /// A node is slow only if it is slow either way. Slow nodes receive the smallest jobs, so an error in the scaling
    /// could otherwise keep an equal node slow forever.
    fn mean_job_time(&self, time: ServiceTime) -> Range<f64> {
        let measured = time.mean_micros.max(1) as f64 / 1e6;
        let scaled = measured / self.cost(1.0, time.mean_work.0.max(1) as f64);
        measured.min(scaled)..measured.max(scaled)
    }

    /// How many times as long as the fastest node a slow node takes, or `None` if it is not known to be slow.
    pub fn slowdown(&self, node: &NodeLoadEntry) -> Option<f64> {
        let time = self.mean_job_time(node.work?.service_time?).start;
        let is_slow = time > self.best_time * MIN_SLOWDOWN && time > self.best_time + MIN_EXTRA_TIME.as_secs_f64();
        is_slow.then(|| time / self.best_time)
    }

    /// The time that a new job would wait for a worker, if the node were as fast as the fastest one.
    pub fn queue_time(&self, node: &NodeLoadEntry) -> f64 {
        let (report, workers) = (node.work.unwrap_or_default(), f64::from(node.workers.max(1)));
        // Load that is not caused by jobs counts as that many jobs of mean size per worker.
        let job_load = NodeLoad::from(f64::from(report.jobs) / workers);
        let other_jobs = f64::from(node.load.hundredths().saturating_sub(job_load.hundredths())) / 100.0 * workers;
        let real_jobs = f64::from(report.jobs) + node.pending.len() as f64;
        let backlog = self.cost(real_jobs, report.work.0 as f64 + node.pending.work() as f64) + other_jobs;
        let jobs = real_jobs + other_jobs;
        // A worker becomes free when all but `workers - 1` jobs are complete.
        let jobs_ahead = (jobs - (workers - 1.0)).max(0.0);
        backlog * jobs_ahead / jobs.max(1.0) / workers
    }

    /// The time until the node would complete a job of size `work`, if it were as fast as the fastest one.
    pub fn completion_time(&self, node: &NodeLoadEntry, work: JobWork) -> f64 {
        self.queue_time(node) + self.cost(1.0, work.0 as f64)
    }
}
