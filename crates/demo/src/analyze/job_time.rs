//! Sums where the successful jobs spent their time.

use std::time::Duration;

use super::report::JobTimeParts;
use crate::load::request_record::{LoadRequestOutcome, LoadRequestRecord};

#[derive(Default)]
pub(super) struct JobTimeSums {
    /// The service time and the time on the node of the jobs that succeeded at the first attempt.
    jobs: (Duration, Duration),
    /// The number of successful jobs with known parts, and their placement, transfer, queue and work in seconds.
    parts: (u64, [f64; 4]),
}

impl JobTimeSums {
    pub fn add(&mut self, record: &LoadRequestRecord) {
        let service_time = record.service_time();
        if let Some(times) = record.times.filter(|_| record.failure().is_none()) {
            let parts = [times.placement, times.transfer, times.queue, times.work];
            self.parts =
                (self.parts.0 + 1, std::array::from_fn(|index| self.parts.1[index] + parts[index].as_secs_f64()));
        }
        if let LoadRequestOutcome::Answered { job_time, .. } = record.outcome
            && record.attempts.len() == 1
            && !job_time.is_zero()
        {
            // Nodes before 0.4.0 report only a time that includes the upload.
            let on_node = record.times.map_or(job_time, |times| times.queue + times.work);
            self.jobs = (self.jobs.0 + service_time, self.jobs.1 + on_node.min(service_time));
        }
    }

    pub fn on_node_fraction(&self) -> Option<f64> {
        (!self.jobs.0.is_zero()).then(|| self.jobs.1.div_duration_f64(self.jobs.0))
    }

    pub fn means(&self) -> Option<JobTimeParts> {
        (self.parts.0 > 0).then(|| {
            let [placement_ms, transfer_ms, queue_ms, work_ms] =
                self.parts.1.map(|sum| sum * 1000.0 / self.parts.0 as f64);
            JobTimeParts { placement_ms, transfer_ms, queue_ms, work_ms }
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
