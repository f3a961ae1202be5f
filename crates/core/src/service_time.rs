//! Measures a node's speed, for job placement and deadlines.
//!
//! A job takes a fixed time plus a time proportional to its size. Neither the time per job nor the time per byte can
//! therefore compare two nodes that happened to receive different jobs. The estimate is a line through the recent jobs
//! (an exponentially weighted linear regression), which is valid for any mix of sizes.
//!
//! A job's size is called its *work*. The *variable share* is the fraction of an average job's time that is
//! proportional to its size.

use std::collections::BTreeMap;
use std::time::Duration;

use image_cloud_protocol::load::{JobWork, ServiceTime};
use image_cloud_protocol::time::MonotonicTime;

/// The moving averages span at least this many jobs. See [`JobTimeRegression::window_jobs`].
const MIN_WINDOW_JOBS: u32 = 8;

/// The moving averages span at most this many jobs.
const MAX_WINDOW_JOBS: u32 = 64;

/// A job that takes less than this fraction of its predicted time is much faster than predicted.
const MUCH_FASTER_RATIO: f64 = 0.5;

/// [`ServiceTimeEstimator::min_time`] treats a job as at most this multiple of the mean size.
const MAX_EXTRAPOLATION: f64 = 2.0;

/// The mean time is raised to at least this many seconds before dividing by it, to avoid a division by zero.
const MIN_MEAN_TIME_SECS: f64 = 1e-6;

/// The share of a job's time that is assumed to depend on its size, until the node has run jobs of different sizes.
const DEFAULT_VARIABLE_SHARE: f64 = 0.5;

/// The weight of [`DEFAULT_VARIABLE_SHARE`] in [`JobTimeRegression::variable_share`].
const DEFAULT_SHARE_WEIGHT: f64 = 0.01;

/// The estimate expires once the node has been idle for this long, which is about the time that the averages span.
const MAX_IDLE_INTERVAL: Duration = Duration::from_secs(1);

/// Measures the jobs that one node's workers run.
#[derive(Clone, Debug, Default)]
pub struct ServiceTimeEstimator {
    /// The running jobs, by ID.
    running: BTreeMap<u64, RunningJob>,
    completed: JobTimeRegression,
    last_completed_at: MonotonicTime,
}

impl ServiceTimeEstimator {
    /// Records that a worker started a job, which must end with [`ServiceTimeEstimator::finish`].
    pub fn start(&mut self, now: MonotonicTime, id: u64, work: JobWork) {
        let idle_time = if self.running.is_empty() { now.since(self.last_completed_at) } else { Duration::ZERO };
        self.running.insert(id, RunningJob { work, started_at: now, idle_time });
    }

    /// Ends a job and adds its time to the estimate. For a failed or canceled job, set `is_representative` to false.
    /// Its time says nothing about the node's speed, and is ignored.
    pub fn finish(&mut self, now: MonotonicTime, id: u64, is_representative: bool) {
        let Some(job) = self.running.remove(&id) else { return };
        if !is_representative {
            return;
        }
        let time = now.since(job.started_at);

        let predicted_secs = self.completed.predict(job.work);
        let has_prediction = predicted_secs > 0.0;
        if has_prediction {
            let ratio_to_prediction = time.as_secs_f64() / predicted_secs;
            if self.shows_recovery(ratio_to_prediction, job.idle_time) {
                self.completed.rescale(ratio_to_prediction);
            }
        }

        self.completed.add(job.work, time);
        self.last_completed_at = now;
    }

    /// Whether a job shows that a slow node has become fast again. A slow node receives few jobs, so a single fast job
    /// after an idle period must be enough.
    fn shows_recovery(&self, ratio_to_prediction: f64, idle_time: Duration) -> bool {
        let has_estimate_expired = idle_time >= MAX_IDLE_INTERVAL;
        if has_estimate_expired {
            return ratio_to_prediction < 1.0;
        }
        // After a shorter idle period, the job must be much faster than predicted.
        let was_idle_for_half_a_job = idle_time.as_secs_f64() >= self.completed.mean_time / 2.0;
        was_idle_for_half_a_job && ratio_to_prediction < MUCH_FASTER_RATIO
    }

    /// Returns a low estimate of a job's time, for deciding whether the job would miss its deadline. The size of an
    /// unusually large job is capped, because the line is unreliable there. Returns zero until a job has completed.
    pub fn min_time(&self, work: JobWork) -> Duration {
        let max_work = (MAX_EXTRAPOLATION * self.completed.mean_work) as u64;
        let capped_work = JobWork(work.0.min(max_work));
        Duration::from_secs_f64(self.completed.predict(capped_work))
    }

    /// Returns the service time less its uncertainty, or `None` until a job has started. Overdue jobs count with the time
    /// that they have taken so far, so that a node whose workers hang becomes slow without completing a job.
    pub fn report(&self, now: MonotonicTime) -> Option<ServiceTime> {
        // The adjustments are made on a copy, so that they do not affect later reports.
        let mut estimate = self.completed;
        estimate.mean_time -= estimate.uncertainty;
        for job in self.running.values() {
            let time = now.since(job.started_at);
            let is_overdue = time.as_secs_f64() > self.completed.predict(job.work);
            if is_overdue {
                estimate.add(job.work, time);
            }
        }
        if estimate.samples == 0 {
            return None;
        }
        Some(ServiceTime {
            mean_micros: (estimate.mean_time * 1e6).round() as u64,
            mean_work: JobWork(estimate.mean_work.round() as u64),
            // Only the means are adjusted. The share comes from the completed jobs, whose final times are known.
            variable_percent: (self.completed.variable_share() * 100.0).round() as u8,
            // Without a completed job, the means cover only running jobs, which will take longer still.
            is_lower_bound: self.completed.samples == 0,
        })
    }
}

/// Moving averages of the sizes and times of jobs. Times are in seconds.
#[derive(Clone, Copy, Debug, Default)]
struct JobTimeRegression {
    /// The number of jobs that the averages span. It grows with each job until it reaches the window size.
    samples: u32,
    mean_work: f64,
    mean_time: f64,
    work_variance: f64,
    covariance: f64,
    /// The part of `mean_time` that may be due to chance: its standard error, counting only the jobs that took longer
    /// than predicted. Subtracting it cancels the effect of a single slow job, but hides little of a lasting slowdown.
    uncertainty: f64,
}

impl JobTimeRegression {
    /// Returns how many jobs the averages should span: about one second's worth. Short jobs, whose times are noisy,
    /// are therefore averaged over more samples.
    fn window_jobs(&self) -> u32 {
        if self.mean_time == 0.0 {
            return MAX_WINDOW_JOBS;
        }
        let jobs_per_second = (1.0 / self.mean_time) as u32;
        jobs_per_second.clamp(MIN_WINDOW_JOBS, MAX_WINDOW_JOBS)
    }

    fn add(&mut self, work: JobWork, time: Duration) {
        self.samples = (self.samples + 1).min(self.window_jobs());
        let weight = 1.0 / f64::from(self.samples);

        let has_earlier_jobs = self.samples > 1;
        if has_earlier_jobs {
            let excess_time = (time.as_secs_f64() - self.predict(work)).max(0.0);
            // Independent errors combine as the root of the sum of their squares.
            self.uncertainty = f64::hypot((1.0 - weight) * self.uncertainty, weight * excess_time);
        }

        // These are the standard updates of an exponentially weighted mean, variance and covariance.
        let work_deviation = work.0 as f64 - self.mean_work;
        let time_deviation = time.as_secs_f64() - self.mean_time;
        self.mean_work += weight * work_deviation;
        self.mean_time += weight * time_deviation;
        self.work_variance = (1.0 - weight) * (self.work_variance + weight * work_deviation * work_deviation);
        self.covariance = (1.0 - weight) * (self.covariance + weight * work_deviation * time_deviation);
    }

    /// Returns the variable share, as a weighted average of the measured share and the default:
    ///
    /// ```text
    /// measured share  = relative_covariance / relative_variance
    /// measured weight = relative_variance = (standard deviation of the sizes / mean size)²
    ///
    ///         measured weight × measured share + default weight × default share
    /// share = -----------------------------------------------------------------
    ///                        measured weight + default weight
    /// ```
    ///
    /// The more the job sizes vary, the more the measured share counts. If they vary by 10%, its weight is 0.1² = 0.01,
    /// the same as the default's.
    fn variable_share(&self) -> f64 {
        let mean_work = self.mean_work.max(1.0);
        let relative_covariance = self.covariance / (mean_work * self.mean_time.max(MIN_MEAN_TIME_SECS));
        let relative_variance = self.work_variance / (mean_work * mean_work);
        // Measured weight × measured share simplifies to `relative_covariance`.
        let weighted_sum = relative_covariance + DEFAULT_SHARE_WEIGHT * DEFAULT_VARIABLE_SHARE;
        let total_weight = relative_variance + DEFAULT_SHARE_WEIGHT;
        (weighted_sum / total_weight).clamp(0.0, 1.0)
    }

    /// Predicts the time of a job of size `work`, in seconds. Returns zero before the first measurement.
    ///
    /// With a variable share of 0.25, a job of 3 times the mean size takes 0.75 + 0.25 × 3 = 1.5 times the mean time.
    fn predict(&self, work: JobWork) -> f64 {
        let variable_share = self.variable_share();
        let fixed_part = 1.0 - variable_share;
        let variable_part = variable_share * work.0 as f64 / self.mean_work.max(1.0);
        self.mean_time * (fixed_part + variable_part)
    }

    /// Multiplies all predicted times by `factor`, and shortens the window so that the next jobs have more weight.
    fn rescale(&mut self, factor: f64) {
        self.mean_time *= factor;
        self.covariance *= factor;
        self.uncertainty = 0.0;
        self.samples = self.samples.min(MIN_WINDOW_JOBS);
    }
}

#[derive(Clone, Copy, Debug)]
struct RunningJob {
    work: JobWork,
    started_at: MonotonicTime,
    /// How long the node had been idle when the job started.
    idle_time: Duration,
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: u64 = 1;

    #[derive(Default)]
    struct Worker {
        estimator: ServiceTimeEstimator,
        now: MonotonicTime,
    }

    impl Worker {
        fn start(&mut self, work: u64) {
            self.estimator.start(self.now, ID, JobWork(work));
        }

        fn wait(&mut self, milliseconds: u64) {
            self.now = self.now + Duration::from_millis(milliseconds);
        }

        fn run(&mut self, work: u64, milliseconds: u64) {
            self.start(work);
            self.wait(milliseconds);
            self.estimator.finish(self.now, ID, true);
        }

        fn service_time(&self) -> ServiceTime {
            self.estimator.report(self.now).unwrap()
        }
    }

    #[test]
    fn fixed_cost_is_separated_from_cost_per_byte() {
        let variable_percent = |time: fn(u64) -> u64| {
            let mut worker = Worker::default();
            [100, 900, 300, 700].into_iter().for_each(|work| worker.run(work, time(work)));
            worker.service_time().variable_percent
        };
        assert!(variable_percent(|_| 50) <= 2);
        assert!(variable_percent(|work| work) >= 98);
        assert!((24..=27).contains(&variable_percent(|work| 1500 + work)));
    }

    #[test]
    fn one_slow_job_changes_nothing_but_several_do() {
        for slow_ms in [100, 500, 5000] {
            let mut worker = Worker::default();
            for job in 0..100 {
                worker.run(100, if job == 30 { slow_ms } else { 50 });
                assert_eq!(worker.service_time().mean_micros, 50_000);
            }
            for _ in 0..1 + 1000_u64.div_ceil(slow_ms) {
                worker.run(100, slow_ms);
            }
            assert!(worker.service_time().mean_micros > 60_000, "{slow_ms} ms");
        }
    }

    #[test]
    fn overdue_job_raises_the_estimate() {
        let mut worker = Worker::default();
        worker.start(100);
        worker.wait(30);
        assert!(worker.service_time().is_lower_bound);
        worker.wait(20);
        worker.estimator.finish(worker.now, ID, true);
        worker.start(100);
        worker.wait(10);
        assert_eq!((worker.service_time().mean_micros, worker.service_time().is_lower_bound), (50_000, false));
        worker.wait(940);
        assert_eq!(worker.service_time().mean_micros, 500_000);
    }

    #[test]
    fn failed_and_canceled_jobs_are_not_measured() {
        let mut worker = Worker::default();
        worker.start(100);
        worker.wait(30);
        worker.estimator.finish(worker.now, ID, false);
        assert_eq!(worker.estimator.report(worker.now), None);
    }

    #[test]
    fn time_of_an_unusually_large_job_is_not_extrapolated() {
        let mut worker = Worker::default();
        assert_eq!(worker.estimator.min_time(JobWork(100)), Duration::ZERO);
        worker.run(100, 200);
        assert_eq!(worker.estimator.min_time(JobWork(1 << 30)).as_millis(), 300);
    }

    #[test]
    fn one_fast_job_replaces_only_a_stale_estimate() {
        let mut worker = Worker::default();
        (0..10).for_each(|_| worker.run(100, 500));
        worker.run(100, 50);
        assert!(worker.service_time().mean_micros > 400_000);
        worker.wait(1000);
        worker.run(100, 50);
        assert_eq!(worker.service_time().mean_micros, 50_000);
    }
}
