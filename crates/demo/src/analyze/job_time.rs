//! Sums where the successful jobs spent their time.
//!
//! A job's service time runs from sending the request to receiving the response. Its stages are placement (choosing a
//! node), transfer, waiting in the node's queue, and work.

use std::time::Duration;

use super::report::JobTimeParts;
use crate::load::request_record::{LoadRequestOutcome, LoadRequestRecord};

#[derive(Default)]
pub(super) struct JobTimeSums {
    /// The total service time of the jobs that succeeded at the first attempt.
    service_time: Duration,
    /// The part of `service_time` that was spent on a node.
    on_node: Duration,

    /// The number of successful jobs whose stages were timed. The following fields sum those stages.
    timed_jobs: u64,
    placement_s: f64,
    transfer_s: f64,
    queue_s: f64,
    work_s: f64,
}

impl JobTimeSums {
    pub fn add(&mut self, record: &LoadRequestRecord) {
        let service_time = record.service_time();
        if let Some(times) = record.times
            && record.failure().is_none()
        {
            self.timed_jobs += 1;
            self.placement_s += times.placement.as_secs_f64();
            self.transfer_s += times.transfer.as_secs_f64();
            self.queue_s += times.queue.as_secs_f64();
            self.work_s += times.work.as_secs_f64();
        }

        // `job_time` is the time that the node reported. It is zero if the node reported none.
        if let LoadRequestOutcome::Responded { job_time, .. } = record.outcome
            && record.attempts.len() == 1
            && !job_time.is_zero()
        {
            // Nodes before 0.4.0 do not time the stages. For them, use `job_time`, although it includes the upload.
            let on_node = record.times.map_or(job_time, |times| times.queue + times.work);
            self.service_time += service_time;
            self.on_node += on_node.min(service_time);
        }
    }

    pub fn on_node_fraction(&self) -> Option<f64> {
        if self.service_time.is_zero() {
            return None;
        }
        Some(self.on_node.div_duration_f64(self.service_time))
    }

    pub fn means(&self) -> Option<JobTimeParts> {
        if self.timed_jobs == 0 {
            return None;
        }
        let mean_ms = |sum_s: f64| sum_s * 1000.0 / self.timed_jobs as f64;
        Some(JobTimeParts {
            placement_ms: mean_ms(self.placement_s),
            transfer_ms: mean_ms(self.transfer_s),
            queue_ms: mean_ms(self.queue_s),
            work_ms: mean_ms(self.work_s),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_fixtures::{build_report, success_record};

    #[test]
    fn upload_does_not_count_as_time_on_the_node() {
        let mut times = image_cloud_client::JobTimes::default();
        (times.transfer, times.work) = (Duration::from_millis(6), Duration::from_millis(2));
        let record = LoadRequestRecord { times: Some(times), ..success_record(0, 1, 0, 8) };
        let run = build_report(&[], &[], &[record], None).concurrency.unwrap();
        assert_eq!((run.on_node_fraction, run.job_time.unwrap().transfer_ms), (Some(0.25), 6.0));
    }
}
