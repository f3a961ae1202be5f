//! Predicts when each node would complete a job. The coordinator and the clients place jobs with this one estimate.
//!
//! A node is a pipeline of upload, workers and download. Once the pipeline is full, its slowest stage sets the pace:
//!
//! ```text
//! alone      = round trip + upload + service + download
//! completion = max(alone, (open jobs + 1) × max(upload, download, service / workers))
//! ```
//!
//! A new job also delays the client's jobs that share its link, once that link is the slowest stage. The node with the
//! least *added time*, which is the completion plus that delay, gets the job. With a transfer of 20 ms, an `alone` time of
//! 45 ms and two open jobs, a third takes 60 ms and delays each of the others by 15 ms, so it adds 90 ms.
//!
//! All times are in seconds. The terms are:
//!
//! - *Service time*: how long a worker needs for a job.
//! - *Open jobs*, or the *backlog*: jobs that are queued or running. They count in proportion to their sizes.
//! - *Work*: a job's size for the workers, as opposed to its size in bytes on the network.
//! - The *mean job*: a job of the mean size that the nodes have measured.
//! - *Cost*: a job's service time as a multiple of the mean job's.
//!
//! A node that seems slower gets no jobs, so a wrong measurement would not be corrected. One node is therefore preferred
//! only if the difference is too large to be noise. Otherwise the nodes take turns: the least recently used one is next.

mod explanation;

use std::ops::Range;

use image_cloud_protocol::id::NodeLoad;
use image_cloud_protocol::job::ImageJobKind;
use image_cloud_protocol::load::{JobWork, ServiceTime, WorkReport};
use image_cloud_protocol::placement::LinkEstimate;
use image_cloud_protocol::time::MonotonicTime;

pub use self::explanation::ExplainedChoice;
use crate::load_formula;

/// The time that a job is assumed to take until a node has measured one.
const DEFAULT_JOB_TIME: f64 = 0.01;

/// The fraction of a job's time by which measurements of equally fast nodes may differ.
const RELATIVE_NOISE: f64 = 0.1;

/// The time by which scheduling delays may change a measurement, whatever the job's size.
const SCHEDULING_NOISE: f64 = 0.002;

/// A slow node's measurements expire after the time that the fastest node needs for this many mean jobs, but no sooner
/// than [`MIN_EXPIRY`].
const EXPIRY_JOB_TIMES: f64 = 10.0;
const MIN_EXPIRY: f64 = 5.0;

/// A node is *warming up* until it has worked for this long. Its first jobs fill caches, and take up to a hundred times
/// as long as later ones. With this value, three nodes that take turns are measured within 3 s, including transfers.
const WARM_UP_TIME: f64 = 0.8;

/// The warm-up also ends after this many jobs, because a node's mean service time covers no more than these.
const WARM_UP_JOBS: u64 = 64;

/// The minimum number of jobs in a warm-up, however slow they are. Among three jobs, one outlier is a minority.
const MIN_WARM_UP_JOBS: u64 = 3;

/// A node with more open jobs than this is treated as busy rather than as warming up.
const MAX_WARM_UP_BACKLOG: u64 = 3;

/// Differences in [`Candidate::extra_load`] below this value, in hundredths of a job per worker, are noise. A node's
/// load rises by this much if it is starved of CPU for another 5% of the time, which is half of `RELATIVE_NOISE`.
pub const LOAD_NOISE: u32 = 25;

/// The size of a job, for the workers and for the network.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct JobSize {
    pub work: JobWork,
    pub bytes: u64,
}

impl JobSize {
    pub fn new(operation: ImageJobKind, bytes: u64) -> JobSize {
        JobSize { work: JobWork::new(operation, bytes), bytes }
    }
}

/// A node that could run a job.
#[derive(Clone, Copy, Debug, Default)]
pub struct Candidate {
    pub workers: u32,
    /// The node's open jobs, and its speed. A node of unknown speed counts as the fastest.
    pub backlog: WorkReport,
    /// Load that is not caused by jobs. It counts as that many jobs of mean size per worker.
    pub extra_load: NodeLoad,
    pub link: LinkEstimate,
    /// How many of the open jobs belong to the client whose job is placed.
    pub own_jobs: u32,
    pub last_used_at: MonotonicTime,
    /// The number of jobs that have ended since the node started. Its speed is based on them.
    pub jobs_ended: u64,
}

impl Candidate {
    /// Whether the node's times and backlog may still be due to slow first jobs.
    pub fn is_warming_up(&self) -> bool {
        let Some(time) = self.backlog.service_time else { return false };
        let mut open_jobs = u64::from(self.backlog.jobs);
        if time.is_lower_bound {
            // The time is only a lower bound while the node's first jobs are still running. So at least one job is
            // open, even if the backlog omits it because its client has given up.
            open_jobs = open_jobs.max(1);
        }
        let time_for = |jobs: u64| jobs as f64 * time.mean_micros as f64 / 1e6;
        let has_worked_briefly = self.jobs_ended < WARM_UP_JOBS && time_for(self.jobs_ended) < WARM_UP_TIME;
        let has_few_samples = self.jobs_ended < MIN_WARM_UP_JOBS || has_worked_briefly;
        let has_short_backlog = open_jobs <= MAX_WARM_UP_BACKLOG && time_for(open_jobs) < WARM_UP_TIME;
        has_few_samples && has_short_backlog
    }

    /// Makes optimistic assumptions about a node that is warming up, so that it gets jobs to measure. The node counts as
    /// the fastest. If it `has_turn` (it is the least recently used node), its job count is also taken as zero, so its
    /// workers seem free. `backlog.work` is unchanged, because those bytes still occupy the network link.
    fn with_warm_up_optimism(mut self, has_turn: bool) -> Candidate {
        if self.is_warming_up() {
            self.backlog.service_time = None;
            if has_turn {
                self.backlog.jobs = 0;
            }
        }
        self
    }

    /// Returns the total load, rounded down to hundredths of a job per worker.
    fn load(&self) -> u64 {
        // In floating point, 0.29 × 100 is slightly less than 29.
        const ROUNDING_ERROR: f64 = 1e-9;
        let job_load = load_formula::job_load(self.backlog.jobs, self.workers);
        let job_hundredths = (job_load * 100.0 + ROUNDING_ERROR) as u64;
        job_hundredths.saturating_add(self.extra_load.hundredths().into())
    }
}

/// The predicted times of one job on one node.
#[derive(Clone, Copy, Debug)]
pub struct Prediction {
    /// The time that the job would take if the node had no other jobs.
    pub alone: f64,
    /// The time until the job is complete, given the node's backlog.
    pub completion: f64,
    /// The time in the node's job queue, which excludes waiting for the link.
    pub worker_wait: f64,
    /// How much longer the client's other jobs on the link take in total.
    pub delay_to_others: f64,
}

impl Prediction {
    fn added_time(&self) -> f64 {
        self.completion + self.delay_to_others
    }

    /// Whether the job alone would take measurably longer than `time`.
    pub fn is_slower_than(&self, time: f64) -> bool {
        self.alone > time + noise_margin(time)
    }
}

/// Why a node gets a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum PlacementReason {
    OnlyCandidate,
    FinishesSooner,
    LessLoaded,
    /// No node is known to be better, so the nodes take turns.
    Turn,
    /// The node was slow, and gets one job to show whether it still is.
    Trial,
}

/// The node for a job.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Choice<K> {
    pub node: K,
    pub prediction: Prediction,
    pub reason: PlacementReason,
}

/// The cost of a job as a function of its size, averaged over all nodes so that their speeds are comparable.
#[derive(Clone, Copy, Debug)]
pub struct CompletionModel {
    mean_work: f64,
    /// The share of the mean job's cost that is proportional to its size.
    variable_share: f64,
    /// The fastest node's time for the mean job.
    best_time: f64,
}

impl CompletionModel {
    /// Builds the model from the service times of all Active nodes. Without measurements, all jobs cost the same.
    pub fn new(times: impl Iterator<Item = ServiceTime> + Clone) -> CompletionModel {
        let measured = times.clone().filter(|time| !time.is_lower_bound);
        let count = measured.clone().count().max(1) as f64;
        let work_sum: f64 = measured.clone().map(|time| time.mean_work.0 as f64).sum();
        let share_sum: f64 = measured.clone().map(|time| f64::from(time.variable_percent.min(100)) / 100.0).sum();
        let cost_model = CompletionModel {
            mean_work: (work_sum / count).max(1.0),
            variable_share: share_sum / count,
            // A placeholder: computing the real value needs the two fields above.
            best_time: DEFAULT_JOB_TIME,
        };

        // A node's time for the mean job is known only as a range. The best time is the high end of the fastest node's
        // range, so that another node counts as slow only if its entire range lies above that.
        let upper_estimate = |time| cost_model.mean_job_time_range(time).end;
        let best_time = match measured.map(upper_estimate).reduce(f64::min) {
            Some(fastest) => fastest,
            // There are only lower bounds, which show when each node started its first job and not how fast it is.
            // Taking the largest makes all nodes count as equally fast.
            None => times.map(upper_estimate).fold(DEFAULT_JOB_TIME, f64::max),
        };
        CompletionModel { best_time, ..cost_model }
    }

    /// The size to assume for a job of unknown size.
    pub fn mean_work(&self) -> JobWork {
        JobWork(self.mean_work as u64)
    }

    /// Whether a node with this service time is measurably slower than the fastest one.
    pub fn is_slow(&self, time: Option<ServiceTime>) -> bool {
        self.mean_job_time(time) > self.best_time + noise_margin(self.best_time)
    }

    /// The age at which the measurements of a slow node expire, in seconds. A node that has become fast again must
    /// regain its share of jobs within 10 s or 20 job times, whichever is longer. The measurements expire after half of
    /// that period, which leaves the other half for new ones.
    pub fn expiry(&self) -> f64 {
        (EXPIRY_JOB_TIMES * self.best_time).max(MIN_EXPIRY)
    }

    /// Predicts the times of `job` on `node`. The upload and the download are assumed to take equally long.
    pub fn predict(&self, node: &Candidate, job: JobSize) -> Prediction {
        let mean_job_time = self.mean_job_time(node.backlog.service_time);
        let work = job.work.0.max(1) as f64;
        let service = mean_job_time * self.single_job_cost(work);
        let transfer = node.link.transfer_time(job.bytes);
        let alone = node.link.round_trip() + 2.0 * transfer + service;

        let worker_wait = mean_job_time * self.queue_cost(node);
        let through_workers = worker_wait + service;
        // The link must carry the backlog, counted in jobs of this job's size, and then this job.
        let transfers_ahead = node.backlog.work.0 as f64 / work;
        let time_with = |transfers: f64| alone.max(through_workers).max(transfer * transfers);
        let completion = time_with(transfers_ahead + 1.0);
        let delay_to_others = f64::from(node.own_jobs) * (completion - time_with(transfers_ahead));
        Prediction { alone, completion, worker_wait, delay_to_others }
    }

    /// Returns the node for a new job: the one where it adds the least time, unless a node that is warming up has its turn.
    pub fn choose<K: Copy + Eq>(&self, nodes: &[(K, Candidate)], job: JobSize) -> Option<Choice<K>> {
        let (next_in_turn, _) = nodes.iter().min_by_key(|(_, node)| node.last_used_at)?;
        let optimistic = nodes.iter().map(|(key, node)| {
            let has_turn = key == next_in_turn;
            node.with_warm_up_optimism(has_turn)
        });
        let (index, optimistic_reason) = self.select_best(optimistic, job)?;
        let (key, node) = &nodes[index];
        // If the node won only because of the optimistic assumptions, do not report it as faster or less loaded.
        let won_by_optimism = node.is_warming_up() && self.earliest(nodes, job)?.node != *key;
        let reason = if won_by_optimism { PlacementReason::Turn } else { optimistic_reason };
        Some(Choice { node: *key, prediction: self.predict(node, job), reason })
    }

    /// Returns the node where the job would add the least time, according to the measurements so far.
    pub fn earliest<K: Copy>(&self, nodes: &[(K, Candidate)], job: JobSize) -> Option<Choice<K>> {
        let (index, reason) = self.select_best(nodes.iter().map(|(_, node)| *node), job)?;
        let (key, node) = &nodes[index];
        Some(Choice { node: *key, prediction: self.predict(node, job), reason })
    }

    /// Returns the index of the best node and the rule that selected it. Three rules narrow down the nodes until one is
    /// left: least added time, least load, and least recent use (that node is likely to be free first).
    fn select_best(&self, nodes: impl Iterator<Item = Candidate>, job: JobSize) -> Option<(usize, PlacementReason)> {
        let mut nodes: Vec<_> = nodes.enumerate().collect();
        if let [(index, _)] = nodes[..] {
            return Some((index, PlacementReason::OnlyCandidate));
        }

        // Treat extra loads that are within noise of the lowest as equal.
        let least_extra_load = nodes.iter().map(|(_, node)| node.extra_load).min()?;
        for (_, node) in &mut nodes {
            if node.extra_load.hundredths() - least_extra_load.hundredths() < LOAD_NOISE {
                node.extra_load = least_extra_load;
            }
        }

        // Keep the nodes whose added time is within noise of the least.
        let predictions = nodes.iter().map(|(_, node)| self.predict(node, job));
        let times_with_noise = predictions.map(|times| times.added_time() + noise_margin(times.alone));
        let most_acceptable = times_with_noise.reduce(f64::min)?;
        nodes.retain(|(_, node)| self.predict(node, job).added_time() <= most_acceptable);
        if let [(index, _)] = nodes[..] {
            return Some((index, PlacementReason::FinishesSooner));
        }

        let least_load = nodes.iter().map(|(_, node)| node.load()).min()?;
        nodes.retain(|(_, node)| node.load() == least_load);
        if let [(index, _)] = nodes[..] {
            return Some((index, PlacementReason::LessLoaded));
        }

        let (index, _) = nodes.into_iter().min_by_key(|(_, node)| node.last_used_at)?;
        Some((index, PlacementReason::Turn))
    }

    /// The cost of a number of `jobs` with a total size of `work`. The mean job costs 1.
    fn cost(&self, jobs: f64, work: f64) -> f64 {
        (1.0 - self.variable_share) * jobs + self.variable_share * work / self.mean_work
    }

    fn single_job_cost(&self, work: f64) -> f64 {
        self.cost(1.0, work)
    }

    /// Returns bounds on a node's time for the mean job. The jobs that the node has measured may be smaller or larger
    /// than the mean job, so one bound is the time as measured, and the other is that time scaled to the mean size.
    fn mean_job_time_range(&self, time: ServiceTime) -> Range<f64> {
        let measured = time.mean_micros.max(1) as f64 / 1e6;
        let scaled = measured / self.single_job_cost(time.mean_work.0.max(1) as f64);
        measured.min(scaled)..measured.max(scaled)
    }

    /// Returns a node's time for the mean job, which is never less than the fastest node's.
    ///
    /// A node that seems slow receives only the smallest jobs, so its time must be scaled up to the mean size. An error
    /// in that scaling could make the node seem slow forever, so this takes the low end of the node's range.
    fn mean_job_time(&self, time: Option<ServiceTime>) -> f64 {
        match time {
            Some(time) => self.mean_job_time_range(time).start.max(self.best_time),
            None => self.best_time,
        }
    }

    /// The time that a new job would wait for a worker, in mean jobs.
    fn queue_cost(&self, node: &Candidate) -> f64 {
        let workers = f64::from(node.workers.max(1));
        let open_jobs = f64::from(node.backlog.jobs);
        let extra_jobs = f64::from(node.extra_load) * workers;
        let total_cost = self.cost(open_jobs, node.backlog.work.0 as f64) + extra_jobs;
        let total_jobs = open_jobs + extra_jobs;
        // A worker becomes free when all but `workers - 1` jobs are complete.
        let jobs_ahead = (total_jobs - (workers - 1.0)).max(0.0);
        // Each of the jobs ahead is assumed to have an equal share of the total cost.
        let cost_ahead = total_cost * jobs_ahead / total_jobs.max(1.0);
        cost_ahead / workers
    }
}

/// Returns the largest difference from `time` that noise can explain.
fn noise_margin(time: f64) -> f64 {
    RELATIVE_NOISE * time + SCHEDULING_NOISE
}

#[cfg(test)]
mod tests {
    use super::*;

    const JOB: JobSize = JobSize { work: JobWork(1_000_000), bytes: 1_000_000 };

    fn node(job_ms: u64, jobs: u32, transfer_ms: u32) -> Candidate {
        let service_time =
            ServiceTime { mean_micros: job_ms * 1000, mean_work: JOB.work, variable_percent: 0, is_lower_bound: false };
        Candidate {
            workers: 2,
            backlog: WorkReport { jobs, work: JobWork(u64::from(jobs) * JOB.work.0), service_time: Some(service_time) },
            link: LinkEstimate { round_trip_micros: 10_000, micros_per_mb: transfer_ms * 1000 },
            jobs_ended: 1000,
            ..Candidate::default()
        }
    }

    fn model(nodes: &[Candidate]) -> CompletionModel {
        CompletionModel::new(nodes.iter().filter_map(|node| node.backlog.service_time))
    }

    fn choice(nodes: &[Candidate]) -> Choice<usize> {
        let numbered: Vec<_> = nodes.iter().copied().enumerate().collect();
        model(nodes).choose(&numbered, JOB).unwrap()
    }

    #[test]
    fn slowest_stage_sets_the_pace() {
        let completion_ms = |node: Candidate| (model(&[node]).predict(&node, JOB).completion * 1000.0).round();
        assert_eq!(completion_ms(node(100, 1, 20)), 150.0, "a worker is free");
        assert_eq!(completion_ms(node(100, 9, 20)), 500.0, "the workers are the bottleneck");
        assert_eq!(completion_ms(node(100, 9, 80)), 800.0, "the link is the bottleneck");
    }

    #[test]
    fn job_avoids_a_link_where_it_would_delay_others_by_more_than_it_gains() {
        let with_own_jobs = |node: Candidate| Candidate { own_jobs: node.backlog.jobs, ..node };
        let (fast, slow) = (node(1, 3, 20), node(1, 0, 45));
        assert_eq!(choice(&[fast, slow]).node, 0, "the jobs are those of other clients");
        assert_eq!(choice(&[with_own_jobs(fast), slow]).node, 1);
        assert_eq!(choice(&[with_own_jobs(node(100, 9, 20))]).prediction.delay_to_others, 0.0, "the workers limit");
    }

    #[test]
    fn small_real_differences_decide_but_noise_does_not() {
        let choose = |nodes: [Candidate; 2]| choice(&nodes).node;
        let just_used = |node| Candidate { last_used_at: MonotonicTime(1), ..node };
        assert_eq!(choose([node(65, 0, 0), just_used(node(50, 0, 0))]), 1);
        assert_eq!(choose([node(52, 0, 0), just_used(node(50, 0, 0))]), 0);
        assert_eq!(choose([node(50, 0, 100), node(50, 3, 1)]), 1);
    }

    #[test]
    fn reason_is_the_rule_that_decided() {
        let idle = Candidate { last_used_at: MonotonicTime(1), ..node(50, 0, 0) };
        let loaded = |load: f64| Candidate { extra_load: load.into(), ..node(50, 0, 0) };
        let cold = Candidate { jobs_ended: 2, ..node(500, 0, 0) };
        let cold_and_busy = Candidate { jobs_ended: 2, ..node(50, 3, 0) };
        let cases = [
            (vec![idle], 0, PlacementReason::OnlyCandidate),
            (vec![idle, node(500, 0, 0)], 0, PlacementReason::FinishesSooner),
            (vec![idle, node(50, 4, 0)], 0, PlacementReason::FinishesSooner),
            (vec![idle, node(50, 1, 0)], 0, PlacementReason::LessLoaded),
            (vec![idle, loaded(0.25)], 0, PlacementReason::LessLoaded),
            (vec![idle, loaded(0.24)], 1, PlacementReason::Turn),
            (vec![cold_and_busy], 0, PlacementReason::OnlyCandidate),
            (vec![cold_and_busy, node(50, 1, 0)], 0, PlacementReason::Turn),
            (vec![node(50, 1, 0), cold_and_busy], 0, PlacementReason::FinishesSooner),
            (vec![cold_and_busy, loaded(9.0)], 0, PlacementReason::FinishesSooner),
            (vec![idle, Candidate { jobs_ended: 2, ..node(50, 4, 0) }], 0, PlacementReason::FinishesSooner),
            (vec![idle, Candidate { jobs_ended: 1, ..node(5000, 1, 0) }], 0, PlacementReason::FinishesSooner),
            (vec![idle, cold], 1, PlacementReason::Turn),
            (vec![idle, node(500, 0, 0), node(52, 0, 0)], 2, PlacementReason::Turn),
        ];
        for (nodes, winner, reason) in cases {
            let choice = choice(&nodes);
            assert_eq!((choice.node, choice.reason), (winner, reason), "{nodes:?}");
        }
    }

    #[test]
    fn extreme_inputs_still_yield_a_node() {
        let mut extreme = node(u64::MAX / 1000, u32::MAX, u32::MAX / 1000);
        (extreme.workers, extreme.extra_load) = (0, NodeLoad::from_hundredths(u32::MAX));
        for bytes in [0, u64::MAX] {
            let job = JobSize::new(ImageJobKind::Label, bytes);
            let choice = model(&[extreme]).choose(&[((), extreme)], job).unwrap();
            assert!(choice.prediction.completion.is_finite());
        }
    }

    #[test]
    fn load_for_ties_is_rounded_down_exactly() {
        for workers in 1..=128 {
            for jobs in 0..300 {
                let backlog = WorkReport { jobs, ..WorkReport::default() };
                let node = Candidate { workers, backlog, ..Candidate::default() };
                assert_eq!(node.load(), u64::from(jobs * 100 / workers), "{jobs} jobs, {workers} workers");
            }
        }
    }

    #[test]
    fn measurements_expire_after_ten_of_the_fastest_jobs_but_at_least_five_seconds() {
        assert_eq!(model(&[node(3000, 0, 0), node(2000, 0, 0)]).expiry(), 20.0);
        assert_eq!(model(&[node(3000, 0, 0), node(100, 0, 0)]).expiry(), 5.0);
    }
}
