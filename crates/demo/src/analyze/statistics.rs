//! Pure aggregation of request records into statistics.

use std::collections::BTreeMap;
use std::time::Duration;

use image_cloud_client::JobPlacementSource;
pub use image_cloud_client::latency::{LatencyDistribution, LatencySummary};
use image_cloud_protocol::id::NodeId;
use serde::{Deserialize, Serialize};

use crate::load::request_record::{LoadRequestOutcome, LoadRequestRecord};
use crate::record::metrics::LoadTestMetrics;

/// The image index of a record whose image is not known.
const UNKNOWN_IMAGE: usize = usize::MAX;

/// Counts of job placement decisions, by decision maker.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct PlacementCounts {
    pub total: u64,
    /// Placements made by the coordinator.
    pub by_coordinator: u64,
    /// Placements made by clients. A client chooses the node itself if asking the coordinator is not worth the wait, or
    /// if the coordinator responds too late.
    pub by_clients: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct TimelineBucket {
    /// Start of this one-second bucket, in seconds since the load started.
    pub(crate) t: u64,
    /// Number of successful requests.
    pub(crate) completed: u64,
    pub(crate) failed: u64,
    /// Successful requests per node.
    pub(crate) by_node: BTreeMap<NodeId, u64>,
    /// Median latency of the successful requests in this bucket, in milliseconds.
    pub(crate) p50: Option<f64>,
    /// p95 latency, in milliseconds.
    pub(crate) p95: Option<f64>,
    /// p99 latency, in milliseconds.
    pub(crate) p99: Option<f64>,
    /// Maximum latency, in milliseconds.
    pub(crate) max: Option<f64>,
}

/// Statistics aggregated from a run's request records.
#[derive(Clone, Debug, Default)]
pub(crate) struct RequestStatistics {
    /// Number of recorded requests.
    pub requests: u64,
    /// Number of correct responses.
    pub successful: u64,
    /// Number of responses that failed verification.
    pub wrong: u64,
    /// Number of requests that were never sent.
    pub not_sent: u64,
    /// Time from the first request's scheduled send to the last result.
    pub duration: Duration,
    /// Latency of successful requests, measured from the scheduled send time.
    pub all: LatencyDistribution,
    /// Service time of successful requests, measured from the actual send time. Equals `all` in a closed loop.
    pub service: LatencyDistribution,
    /// Time to failure for failed requests.
    pub failed: LatencyDistribution,
    /// Latency of successful requests, per operation.
    pub by_operation: BTreeMap<&'static str, LatencyDistribution>,
    /// Latency of successful requests, per node.
    pub by_node: BTreeMap<NodeId, LatencyDistribution>,
    /// Number of failed requests by reason.
    pub failures: BTreeMap<String, u64>,
    /// Human-readable descriptions of the first few failures.
    pub failure_examples: Vec<String>,
    pub decisions: PlacementCounts,
    /// Total attempts across all requests.
    pub attempts: u64,
    /// Number of failed attempts by reason.
    pub retries: BTreeMap<String, u64>,
    /// Image bytes sent in successful requests.
    pub bytes_in: u64,
    /// Bytes received in correct responses.
    pub bytes_out: u64,
    /// Successful request count and response bytes, per image.
    pub by_image: BTreeMap<usize, (u64, u64)>,
    /// Per-second timeline.
    pub seconds: Vec<TimelineBucket>,
}

impl RequestStatistics {
    const MAX_FAILURE_EXAMPLES: usize = 5;

    fn add(&mut self, record: &LoadRequestRecord) {
        self.requests += 1;
        self.add_attempts(record);
        self.add_outcome(record);
    }

    fn add_attempts(&mut self, record: &LoadRequestRecord) {
        for attempt in &record.attempts {
            self.attempts += 1;
            // Only image jobs are placed on a node. Other requests always go to the coordinator.
            if attempt.node.is_some() && record.kind.is_job() {
                self.decisions.total += 1;
                match attempt.placed_by {
                    JobPlacementSource::Coordinator => self.decisions.by_coordinator += 1,
                    JobPlacementSource::Client => self.decisions.by_clients += 1,
                }
            }
            if let Some(reason) = &attempt.failure {
                *self.retries.entry(reason.clone()).or_default() += 1;
            }
        }
    }

    fn add_outcome(&mut self, record: &LoadRequestRecord) {
        if let Some(reason) = record.failure() {
            *self.failures.entry(reason.to_owned()).or_default() += 1;
            self.failed.record(record.latency());
            if self.failure_examples.len() < Self::MAX_FAILURE_EXAMPLES
                && let Some(example) = describe_failure(record)
            {
                self.failure_examples.push(example);
            }
        }
        match &record.outcome {
            LoadRequestOutcome::Responded { node, bytes_out: response_bytes, .. } => {
                self.successful += 1;
                self.all.record(record.latency());
                self.service.record(record.service_time());
                self.by_operation.entry(record.kind.name()).or_default().record(record.latency());
                self.by_node.entry(*node).or_default().record(record.latency());
                self.bytes_in += record.bytes_in;
                self.bytes_out += response_bytes;
                if record.kind.is_job() {
                    let (responses, bytes) = self.by_image.entry(record.image_index).or_default();
                    *responses += 1;
                    *bytes += response_bytes;
                }
            }
            LoadRequestOutcome::Wrong { .. } => self.wrong += 1,
            LoadRequestOutcome::NotSent => self.not_sent += 1,
            LoadRequestOutcome::Failed { .. } => {
                if timed_out_before_sending(record) {
                    self.not_sent += 1;
                }
            }
        }
    }

    /// Returns the report's `metrics` block.
    pub fn metrics(&self) -> LoadTestMetrics {
        let seconds = self.duration.as_secs_f64();
        LoadTestMetrics {
            success_rate: if self.requests == 0 { 0.0 } else { self.successful as f64 / self.requests as f64 },
            requests_per_sec: if seconds > 0.0 { self.successful as f64 / seconds } else { 0.0 },
            latency_ms: self.all.summary(),
        }
    }

    /// Returns Jain's fairness index of responses per node: 1 if all n nodes served equally many, 1/n if one node
    /// served them all. The formula is `(Σ count)² / (n × Σ count²)`.
    pub fn balance(&self, nodes: usize) -> Option<f64> {
        let counts: Vec<f64> = self.by_node.values().map(|latencies| latencies.count() as f64).collect();
        let sum_of_squares: f64 = counts.iter().map(|count| count * count).sum();
        let sum: f64 = counts.iter().sum();
        (sum_of_squares > 0.0 && nodes > 0).then(|| sum * sum / (nodes as f64 * sum_of_squares))
    }
}

/// Whether a failed request timed out in the client, before its first attempt.
fn timed_out_before_sending(record: &LoadRequestRecord) -> bool {
    // If a run stored only a latency histogram, its records are reconstructed without an image or any attempts.
    let are_attempts_recorded = record.image_index != UNKNOWN_IMAGE;
    are_attempts_recorded && record.attempts.is_empty()
}

fn describe_failure(record: &LoadRequestRecord) -> Option<String> {
    let number = record.index + 1;
    match &record.outcome {
        LoadRequestOutcome::Wrong { node, why } => {
            Some(format!("request {number}: node {node} returned an incorrect response: {why}"))
        }
        LoadRequestOutcome::Failed { reason, detail } => Some(format!("request {number}: {reason}: {detail}")),
        LoadRequestOutcome::Responded { .. } | LoadRequestOutcome::NotSent => None,
    }
}

/// Builds [`RequestStatistics`] from a stream of records. It keeps the latencies of only the current second.
#[derive(Debug, Default)]
pub(crate) struct StatisticsBuilder {
    statistics: RequestStatistics,
    first_scheduled_send: Option<Duration>,
    end: Duration,
    /// Latencies of the successful requests in the last timeline bucket.
    last_bucket_latencies: Option<LatencyDistribution>,
}

impl StatisticsBuilder {
    /// Adds a record. Records should arrive in order of completion: a late one is missing from the percentiles of its
    /// second, but counts everywhere else. A request of the warm-up counts only as a response in its second.
    pub fn add(&mut self, record: &LoadRequestRecord) {
        if !record.is_warm_up {
            self.statistics.add(record);
        }
        let scheduled_send = record.intended;
        let earliest_so_far = self.first_scheduled_send.unwrap_or(scheduled_send);
        self.first_scheduled_send = Some(earliest_so_far.min(scheduled_send));
        self.end = self.end.max(record.finished);
        self.add_to_timeline(record);
    }

    /// Returns when the last request completed, relative to the start of the load.
    pub fn end(&self) -> Duration {
        self.end
    }

    pub fn finish(mut self) -> RequestStatistics {
        self.finish_last_bucket();
        self.statistics.duration = self.end.saturating_sub(self.first_scheduled_send.unwrap_or_default());
        self.statistics
    }

    fn add_to_timeline(&mut self, record: &LoadRequestRecord) {
        let second = record.finished.as_secs();
        let bucket_count = self.statistics.seconds.len() as u64;
        if second >= bucket_count {
            self.finish_last_bucket();
            let new_buckets = (bucket_count..=second).map(|t| TimelineBucket { t, ..TimelineBucket::default() });
            self.statistics.seconds.extend(new_buckets);
        }
        let bucket = &mut self.statistics.seconds[second as usize];
        let Some(node) = record.successful_node() else {
            if !record.is_warm_up {
                bucket.failed += 1;
            }
            return;
        };
        bucket.completed += 1;
        *bucket.by_node.entry(node).or_default() += 1;
        let last_second = self.statistics.seconds.len() as u64 - 1;
        let is_in_last_bucket = second == last_second;
        if is_in_last_bucket && !record.is_warm_up {
            self.last_bucket_latencies.get_or_insert_with(LatencyDistribution::compact).record(record.latency());
        }
    }

    fn finish_last_bucket(&mut self) {
        let summary = self.last_bucket_latencies.take().and_then(|latencies| latencies.summary());
        if let Some(summary) = summary
            && let Some(bucket) = self.statistics.seconds.last_mut()
        {
            bucket.p50 = Some(summary.p50);
            bucket.p95 = Some(summary.p95);
            bucket.p99 = Some(summary.p99);
            bucket.max = Some(summary.max);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_fixtures;

    fn percentiles_of(count: u64) -> [u64; 6] {
        let mut distribution = LatencyDistribution::default();
        // Record in descending order, because the order must not matter.
        (1..=count).rev().for_each(|micros| distribution.record(Duration::from_micros(micros)));
        [50_000, 90_000, 95_000, 99_000, 99_900, 100_000]
            .map(|quantile| distribution.percentile_micros(quantile).unwrap())
    }

    #[test]
    fn percentiles_use_nearest_rank() {
        // The n-th sample is n µs, so a percentile is its own rank: p50, p90, p95, p99, p99.9, max.
        assert_eq!(percentiles_of(1), [1, 1, 1, 1, 1, 1]);
        assert_eq!(percentiles_of(2), [1, 2, 2, 2, 2, 2]);
        assert_eq!(percentiles_of(20), [10, 18, 19, 20, 20, 20]);
        assert_eq!(percentiles_of(100), [50, 90, 95, 99, 100, 100]);
    }

    #[test]
    fn latency_is_none_without_samples() {
        assert_eq!(LatencyDistribution::default().summary(), None);
        let metrics = test_fixtures::statistics(&[]).metrics();
        assert_eq!(metrics, LoadTestMetrics { success_rate: 0.0, requests_per_sec: 0.0, latency_ms: None });
    }

    #[test]
    fn percentiles_have_three_significant_digits_and_max_is_exact() {
        let mut distribution = LatencyDistribution::default();
        for millis in [100u64, 200, 7_654_321] {
            distribution.record(Duration::from_millis(millis));
        }
        let summary = distribution.summary().unwrap();
        assert!((summary.p50 - 200.0).abs() <= 0.2, "{}", summary.p50);
        assert_eq!((summary.min, summary.max), (100.0, 7_654_321.0));
    }

    #[test]
    fn only_correct_responses_count_toward_success_rate_and_throughput() {
        let records = [
            test_fixtures::success_record(0, 1, 0, 500),
            test_fixtures::success_record(1, 2, 0, 1000),
            test_fixtures::failed_record(2, "timeout", 0, 2000),
            test_fixtures::corrupt_record(3, 1, 0, 700),
        ];
        let statistics = test_fixtures::statistics(&records);
        let metrics = statistics.metrics();
        assert_eq!((metrics.success_rate, metrics.requests_per_sec), (0.5, 1.0));
        assert_eq!(metrics.latency_ms.unwrap().max, 1000.0);
        assert_eq!(statistics.failures, [("timeout".to_owned(), 1), ("wrong_answer".to_owned(), 1)].into());
        assert_eq!(statistics.failed.count(), 2);
        assert!(statistics.failure_examples[0].contains("request 4: node 1 returned an incorrect response"));
    }

    #[test]
    fn open_loop_latency_is_measured_from_scheduled_send_time() {
        let mut record = test_fixtures::success_record(0, 1, 900, 1000);
        record.intended = Duration::from_millis(100);
        let statistics = test_fixtures::statistics(&[record]);
        assert_eq!(statistics.all.summary().unwrap().max, 900.0);
        assert_eq!(statistics.service.summary().unwrap().max, 100.0);
    }

    #[test]
    fn attempts_are_counted_as_placements_and_retries() {
        let mut record = test_fixtures::success_record(0, 2, 0, 300);
        record.attempts.insert(0, test_fixtures::attempt(Some(1), JobPlacementSource::Client, Some("timeout")));
        record.attempts.insert(0, test_fixtures::attempt(None, JobPlacementSource::Client, Some("no_node")));
        let statistics = test_fixtures::statistics(&[record]);
        assert_eq!(statistics.decisions, PlacementCounts { total: 2, by_coordinator: 1, by_clients: 1 });
        assert_eq!(statistics.attempts, 3);
        assert_eq!(statistics.retries, [("no_node".to_owned(), 1), ("timeout".to_owned(), 1)].into());
    }

    #[test]
    fn timeline_includes_seconds_without_responses() {
        let records = [test_fixtures::success_record(0, 1, 0, 500), test_fixtures::success_record(1, 2, 2000, 2400)];
        let seconds = test_fixtures::statistics(&records).seconds;
        assert_eq!(
            seconds.iter().map(|second| (second.t, second.completed)).collect::<Vec<_>>(),
            [(0, 1), (1, 0), (2, 1)]
        );
        assert_eq!((seconds[1].p99, seconds[2].p99), (None, Some(400.0)));
    }

    #[test]
    fn late_record_counts_in_its_own_second() {
        let mut builder = StatisticsBuilder::default();
        for (index, finished_ms) in [(0, 100), (1, 1200), (2, 900), (3, 1300)] {
            builder.add(&test_fixtures::success_record(index, 1, 0, finished_ms));
        }
        let statistics = builder.finish();
        let seconds: Vec<_> = statistics.seconds.iter().map(|second| (second.completed, second.p95)).collect();
        assert_eq!(seconds, [(2, Some(100.0)), (2, Some(1300.0))]);
        assert_eq!((statistics.all.count(), statistics.duration.as_millis()), (4, 1300));
    }

    #[test]
    fn balance_ranges_from_one_over_n_to_one() {
        let records = [
            test_fixtures::success_record(0, 1, 0, 1),
            test_fixtures::success_record(1, 2, 0, 1),
            test_fixtures::success_record(2, 3, 0, 1),
        ];
        assert_eq!(test_fixtures::statistics(&records).balance(3), Some(1.0));
        assert_eq!(test_fixtures::statistics(&records[..1]).balance(3), Some(1.0 / 3.0));
    }

    #[test]
    fn unsent_requests_do_not_hide_retries() {
        let mut records = crate::test_fixtures::varied_records();
        records[1].attempts.clear();
        let report = crate::test_fixtures::build_report(&[], &[], &records, None);
        assert_eq!((report.totals.not_sent, report.attempts.retries), (2, 2));
    }
}
