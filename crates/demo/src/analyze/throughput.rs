//! A run's throughput: its successful responses, divided by its duration.
//!
//! After a warm-up, some responses are *late*: their requests were sent during the warm-up. They must count, because the
//! cluster is still busy with them. But in a closed loop, where each client waits for a response before it sends again,
//! all clients can move in step. With three clients and jobs of 1 s, three late responses may arrive in the first
//! millisecond, and 15 more in 5 s. That is not 3.6 req/s. Two rules therefore apply to a closed loop:
//!
//! 1. A late response counts only with the share of its work that was done after the warm-up.
//! 2. The result is at most the number of clients divided by the shortest latency. This covers the time that a late
//!    response spent outside a worker, such as on a distant link.
//!
//! An open loop sends on a schedule, so its late responses only make up for those that arrive after the schedule's end.

use super::statistics::RequestStatistics;
use crate::load::request_record::LoadRequestRecord;

#[derive(Default)]
pub(super) struct ThroughputMeter {
    late_responses: u64,
    /// The late responses, each counted with its share of work after the warm-up.
    late_work: f64,
}

impl ThroughputMeter {
    /// Adds a request that ended after the warm-up, with times that count from the end of the warm-up.
    pub fn add(&mut self, record: &LoadRequestRecord) {
        if record.is_warm_up && record.successful_node().is_some() {
            self.late_responses += 1;
            self.late_work += record.work_share_in(record.finished);
        }
    }

    /// `measured` covers the requests after the warm-up. `closed_loop_clients` is `None` for an open loop.
    pub fn requests_per_sec(&self, measured: &RequestStatistics, closed_loop_clients: Option<u32>) -> f64 {
        if measured.duration.is_zero() {
            return 0.0;
        }
        let rate_with = |late: f64| (measured.successful as f64 + late) / measured.duration.as_secs_f64();
        let Some(clients) = closed_loop_clients else { return rate_with(self.late_responses as f64) };

        let rate = rate_with(self.late_work);
        if self.late_responses == 0 { rate } else { limit_to_clients(rate, clients, measured) }
    }
}

/// Applies rule 2. The period of a failure needs it too, because its first responses belong to earlier requests.
pub(super) fn limit_to_clients(rate: f64, clients: u32, measured: &RequestStatistics) -> f64 {
    match measured.all.summary() {
        Some(latency_ms) => rate.min(f64::from(clients) * 1000.0 / latency_ms.min),
        None => rate,
    }
}

#[cfg(test)]
mod tests;
