//! Measures what clients saw during each failure and in normal operation, in one pass over the requests.
//!
//! The run is divided into periods: one for each failure, and one for all the remaining time, called normal operation.
//! A response counts in the period in which it arrived. A request's latency counts in every failure that it overlaps,
//! or in normal operation if it overlaps none.
//!
//! A span is an unbroken stretch of time. A failure's period is one span, which covers the node's time down and its
//! recovery. Normal operation has the spans between the failures. Failures of different nodes may overlap.
//!
//! Probe writes are key-value writes that the demo sends one at a time, to measure how long writes are unavailable.

use std::collections::BTreeMap;
use std::time::Duration;

use image_cloud_protocol::id::NodeId;
use serde::{Deserialize, Serialize};

use super::failure::NodeFailureReport;
use super::statistics::LatencyDistribution;
use crate::load::request_record::LoadRequestRecord;
use crate::load::write_probe::{WriteProbeGroup, WriteProbeSample};

/// Metrics for normal operation, or for one failure up to the node becoming Active again.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct FailurePeriodMetrics {
    /// The failed node. `None` for normal operation.
    pub(crate) failed: Option<NodeId>,
    /// Duration in seconds, truncated at the end of the load. `totals.duration_s` if it covers the whole load.
    pub(crate) seconds: f64,
    /// Number of successful responses.
    #[serde(rename = "answers")]
    pub(crate) responses: u64,
    #[serde(rename = "answers_per_sec")]
    pub(crate) responses_per_sec: f64,
    /// Median latency of successful requests.
    pub(crate) p50_ms: Option<f64>,
    /// Maximum latency of successful requests.
    pub(crate) max_ms: Option<f64>,
    /// Longest gap between responses.
    pub(crate) longest_silence_ms: Option<f64>,
    /// Key-value write statistics. `None` if there were no writes.
    pub(crate) writes: Option<ProbeWriteStats>,
}

/// Statistics of the sequential probe writes to the key-value store.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct ProbeWriteStats {
    /// Number of acknowledged writes.
    pub done: u64,
    /// Number of failed writes.
    pub failed: u64,
    /// Maximum write latency in milliseconds, which approximates the longest write outage.
    pub max_ms: f64,
}

/// Fills in the impact of each failure. Returns normal operation first, then each failure that overlaps the load.
///
/// The failures are in order of time, and the records in order of completion. The last record completes at `end_s`.
pub(super) fn measure_impact(
    failures: &mut [NodeFailureReport],
    records: impl Iterator<Item = LoadRequestRecord>,
    end_s: f64,
    writes: &[WriteProbeGroup],
) -> Vec<FailurePeriodMetrics> {
    let mut periods = Periods::new(failures, end_s);
    for record in records {
        let finished_s = record.finished.as_secs_f64();
        let is_successful = record.successful_node().is_some();
        if is_successful {
            periods.count_response(finished_s);
        }
        // A warm-up request counts toward the throughput and the gaps, but not toward latencies or affected requests.
        if record.is_warm_up {
            continue;
        }
        if is_successful {
            // Latency counts from when the request was due, even if it was sent later.
            let due_s = record.intended.as_secs_f64();
            periods.update_overlapping_meters(due_s, finished_s, |meter| meter.latencies.record(record.latency()));
        }
        periods.count_affected_request(&record, failures);
    }
    for group in writes {
        periods.count_writes(group);
    }

    let mut all_metrics = vec![periods.normal_meter.summarize(&periods.normal_spans)];
    let mut metrics_by_failure_index = periods.summarize_failures();
    for (index, failure) in failures.iter_mut().enumerate() {
        let Some(metrics) = metrics_by_failure_index.remove(&index) else {
            // The failure lies entirely outside the load, so nothing was measured.
            failure.cluster_window_ms = None;
            continue;
        };
        let longest_gap_ms = metrics.longest_silence_ms;
        failure.cluster_window_ms = longest_gap_ms;
        all_metrics.push(FailurePeriodMetrics { failed: Some(failure.node), ..metrics });
    }
    all_metrics
}

/// The periods of a run, with their measurements. Times are seconds since the load started.
struct Periods {
    /// The spans in which all nodes were Active, in order of time.
    normal_spans: Vec<Span>,
    normal_meter: PeriodMeter,
    /// The periods of each node's failures, in order of time.
    failure_periods: BTreeMap<NodeId, Vec<FailurePeriod>>,
}

/// The part of one failure that overlaps the load.
struct FailurePeriod {
    /// The failure's position in the list of all failures.
    failure_index: usize,
    span: Span,
    meter: PeriodMeter,
}

impl Periods {
    fn new(failures: &[NodeFailureReport], end_s: f64) -> Periods {
        let mut normal_spans = Vec::new();
        let mut failure_periods = BTreeMap::<NodeId, Vec<FailurePeriod>>::new();
        // Normal operation fills the time from the end of all earlier failures to the start of the next one.
        let mut all_active_since_s = 0.0;
        for (failure_index, failure) in failures.iter().enumerate() {
            // Clip the failure to the load, which runs from 0 to `end_s`.
            let failed_s = failure.from_s.max(0.0);
            let active_again_s = failure.active_again_s.unwrap_or(end_s).min(end_s);
            let overlaps_load = failed_s < active_again_s;
            if !overlaps_load {
                continue;
            }
            if failed_s > all_active_since_s {
                normal_spans.push(Span::new(all_active_since_s, failed_s));
            }
            let span = Span::new(failed_s, active_again_s);
            let period = FailurePeriod { failure_index, span, meter: PeriodMeter::new() };
            failure_periods.entry(failure.node).or_default().push(period);
            all_active_since_s = active_again_s.max(all_active_since_s);
        }
        if end_s > all_active_since_s {
            normal_spans.push(Span::new(all_active_since_s, end_s));
        }
        Periods { normal_spans, normal_meter: PeriodMeter::new(), failure_periods }
    }

    fn count_response(&mut self, at_s: f64) {
        for node_periods in self.failure_periods.values_mut() {
            for period in periods_containing(node_periods, at_s) {
                period.span.record_response(at_s);
                period.meter.responses += 1;
            }
        }
        for span in spans_containing(&mut self.normal_spans, at_s) {
            span.record_response(at_s);
            self.normal_meter.responses += 1;
        }
    }

    /// Counts a request in each failure that affected it: one of its attempts failed on the node, which was down.
    fn count_affected_request(&mut self, record: &LoadRequestRecord, failures: &mut [NodeFailureReport]) {
        let sent_s = record.sent.as_secs_f64();
        let finished_s = record.finished.as_secs_f64();
        for (node, node_periods) in &mut self.failure_periods {
            let has_failed_on_node = record.failed_nodes().any(|failed| failed == *node);
            if !has_failed_on_node {
                continue;
            }
            for period in periods_overlapping(node_periods, sent_s, finished_s) {
                add_to_failure(&mut failures[period.failure_index], record);
            }
        }
    }

    /// Counts a group of consecutive probe writes. Only the times of its slowest write were recorded, so the group
    /// counts in the period in which that write was sent.
    fn count_writes(&mut self, group: &WriteProbeGroup) {
        let WriteProbeSample { sent, finished, .. } = group.slowest;
        let sent_s = sent.as_secs_f64();

        let meter = self.meter_at(sent_s);
        meter.acknowledged_writes += group.done;
        meter.failed_writes += group.failed;

        let latency = finished.saturating_sub(sent);
        self.update_overlapping_meters(sent_s, finished.as_secs_f64(), |meter| {
            let longest_so_far = meter.longest_write.unwrap_or_default();
            meter.longest_write = Some(longest_so_far.max(latency));
        });
    }

    /// Returns the meter of the period that contains `at_s`. If several nodes were down, the lowest node ID is used.
    fn meter_at(&mut self, at_s: f64) -> &mut PeriodMeter {
        for node_periods in self.failure_periods.values_mut() {
            if let Some(period) = periods_containing(node_periods, at_s).next() {
                return &mut period.meter;
            }
        }
        &mut self.normal_meter
    }

    /// Updates the meter of each failure that overlaps the time range, or that of normal operation if none does.
    fn update_overlapping_meters(&mut self, from_s: f64, until_s: f64, mut update: impl FnMut(&mut PeriodMeter)) {
        let mut overlaps_failure = false;
        for node_periods in self.failure_periods.values_mut() {
            for period in periods_overlapping(node_periods, from_s, until_s) {
                update(&mut period.meter);
                overlaps_failure = true;
            }
        }
        if !overlaps_failure {
            update(&mut self.normal_meter);
        }
    }

    /// Returns the metrics of each failure's period, keyed by the failure's index.
    fn summarize_failures(self) -> BTreeMap<usize, FailurePeriodMetrics> {
        let mut metrics = BTreeMap::new();
        for FailurePeriod { failure_index, span, meter } in self.failure_periods.into_values().flatten() {
            metrics.insert(failure_index, meter.summarize(&[span]));
        }
        metrics
    }
}

/// Adds a request to a failure's count of affected ("touched") requests, if it was sent before the recovery started.
fn add_to_failure(failure: &mut NodeFailureReport, record: &LoadRequestRecord) {
    let sent_s = record.sent.as_secs_f64();
    let recovery_start_s = failure.until_s;
    let was_sent_before_recovery = recovery_start_s.is_none_or(|start_s| sent_s <= start_s);
    if !was_sent_before_recovery {
        return;
    }

    failure.touched += 1;
    if record.successful_node().is_some() {
        let waiting_since_s = sent_s.max(failure.from_s);
        let wait_ms = (record.finished.as_secs_f64() - waiting_since_s) * 1000.0;
        update_maximum(&mut failure.longest_wait_ms, wait_ms);
    } else {
        failure.touched_and_failed += 1;
    }
}

/// Accumulates the responses, latencies and probe writes of one period.
struct PeriodMeter {
    responses: u64,
    latencies: LatencyDistribution,
    acknowledged_writes: u64,
    failed_writes: u64,
    longest_write: Option<Duration>,
}

impl PeriodMeter {
    fn new() -> PeriodMeter {
        PeriodMeter {
            responses: 0,
            latencies: LatencyDistribution::compact(),
            acknowledged_writes: 0,
            failed_writes: 0,
            longest_write: None,
        }
    }

    /// Returns the metrics of the period, which consists of `spans`.
    fn summarize(&self, spans: &[Span]) -> FailurePeriodMetrics {
        let mut seconds = 0.0;
        for span in spans {
            seconds += span.until_s - span.from_s;
        }
        let latency = self.latencies.summary();
        FailurePeriodMetrics {
            seconds,
            responses: self.responses,
            responses_per_sec: if spans.is_empty() { 0.0 } else { self.responses as f64 / seconds },
            p50_ms: latency.as_ref().map(|latency| latency.p50),
            max_ms: latency.as_ref().map(|latency| latency.max),
            longest_silence_ms: spans.iter().filter_map(Span::longest_gap_ms).reduce(f64::max),
            writes: self.longest_write.map(|longest| ProbeWriteStats {
                done: self.acknowledged_writes,
                failed: self.failed_writes,
                max_ms: longest.as_secs_f64() * 1000.0,
            }),
            ..FailurePeriodMetrics::default()
        }
    }
}

/// An unbroken stretch of time, in which the longest gap between responses is measured.
pub(super) struct Span {
    from_s: f64,
    until_s: f64,
    /// Initially the start of the span, so that the wait for the first response counts as a gap.
    last_response_s: f64,
    longest_gap_s: f64,
}

impl Span {
    pub fn new(from_s: f64, until_s: f64) -> Span {
        Span { from_s, until_s, last_response_s: from_s, longest_gap_s: 0.0 }
    }

    pub fn ending_at(self, until_s: f64) -> Span {
        Span { until_s, ..self }
    }

    /// Updates the longest gap. Ignores a response that is outside the span or earlier than the last one recorded.
    pub fn record_response(&mut self, at_s: f64) {
        if (self.last_response_s..=self.until_s).contains(&at_s) {
            self.longest_gap_s = self.longest_gap_s.max(at_s - self.last_response_s);
            self.last_response_s = at_s;
        }
    }

    /// Returns the longest gap between responses, or `None` if the span is empty.
    pub fn longest_gap_ms(&self) -> Option<f64> {
        let final_gap_s = self.until_s - self.last_response_s;
        if self.from_s < self.until_s { Some(self.longest_gap_s.max(final_gap_s) * 1000.0) } else { None }
    }
}

/// Returns the periods that overlap a time range, from a sorted list of disjoint ones.
fn periods_overlapping(
    periods: &mut [FailurePeriod],
    from_s: f64,
    until_s: f64,
) -> impl Iterator<Item = &mut FailurePeriod> {
    let first = periods.partition_point(|period| period.span.until_s < from_s);
    periods[first..].iter_mut().take_while(move |period| period.span.from_s <= until_s)
}

fn periods_containing(periods: &mut [FailurePeriod], at_s: f64) -> impl Iterator<Item = &mut FailurePeriod> {
    periods_overlapping(periods, at_s, at_s)
}

/// Returns the spans that contain a point in time, from a sorted list of disjoint ones.
fn spans_containing(spans: &mut [Span], at_s: f64) -> impl Iterator<Item = &mut Span> {
    let first = spans.partition_point(|span| span.until_s < at_s);
    spans[first..].iter_mut().take_while(move |span| span.from_s <= at_s)
}

fn update_maximum(maximum: &mut Option<f64>, value: f64) {
    *maximum = Some(maximum.unwrap_or(value).max(value));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_fixtures::{self, in_completion_order};

    /// Returns normal operation first, then each failure that overlaps the load.
    fn compute_periods(
        failures: &[NodeFailureReport],
        records: &[LoadRequestRecord],
        writes: &[WriteProbeSample],
    ) -> Vec<FailurePeriodMetrics> {
        let writes: Vec<WriteProbeGroup> = writes.iter().copied().map(WriteProbeGroup::from).collect();
        let end_s = records.iter().map(|record| record.finished.as_secs_f64()).fold(0.0, f64::max);
        measure_impact(&mut failures.to_vec(), in_completion_order(records).into_iter(), end_s, &writes)
    }

    #[test]
    fn normal_period_excludes_failures() {
        // Ten responses per second until 6 s, with a gap from 2.0 s (node 1 fails) to 2.5 s. Node 1 is Active again at
        // 4.14 s.
        let timestamps = (1..=60).map(|index| index * 100).filter(|at| !(2001..2500).contains(at));
        let records: Vec<LoadRequestRecord> =
            timestamps.map(|at| test_fixtures::success_record(at, 2, at - 40, at)).collect();
        let write = |sent, finished, is_done| WriteProbeSample {
            sent: Duration::from_millis(sent),
            finished: Duration::from_millis(finished),
            is_done,
        };
        let writes = [write(1000, 1010, true), write(2050, 2300, true), write(5000, 5005, false)];
        let failures = test_fixtures::failures(&test_fixtures::events(), &[], &records);
        let [normal, failure] = compute_periods(&failures, &records, &writes).try_into().unwrap();
        assert_eq!((normal.failed, failure.failed), (None, Some(NodeId(1))));
        assert!((normal.seconds - 3.86).abs() < 1e-6 && (failure.seconds - 2.14).abs() < 1e-6);
        assert_eq!((normal.p50_ms, failure.max_ms), (Some(40.0), Some(40.0)));
        assert!(failure.longest_silence_ms.is_some_and(|gap| (gap - 500.0).abs() < 1.0), "{failure:?}");
        assert!(normal.longest_silence_ms.is_some_and(|gap| gap < 101.0), "{normal:?}");
        assert_eq!(failure.writes, Some(ProbeWriteStats { done: 1, failed: 0, max_ms: 250.0 }));
        assert_eq!(normal.writes, Some(ProbeWriteStats { done: 1, failed: 1, max_ms: 10.0 }));
    }

    #[test]
    fn longest_gap_counts_only_the_time_within_the_span() {
        let longest_gap_ms = |responses_s: &[f64], until_s| {
            let mut span = Span::new(2.0, until_s);
            for &at_s in responses_s {
                span.record_response(at_s);
            }
            span.longest_gap_ms().map(f64::round)
        };
        assert_eq!(longest_gap_ms(&[1.0, 9.0], 4.0), Some(2000.0));
        assert_eq!(longest_gap_ms(&[1.0, 2.5, 3.0, 9.0], 4.0), Some(1000.0));
        assert_eq!(longest_gap_ms(&[1.0], 1.0), None);
        // Requests kept failing for 30 s after the last successful response.
        assert_eq!(longest_gap_ms(&[1.0, 2.1], 32.1), Some(30_000.0));
    }

    #[test]
    fn empty_run_has_one_empty_period() {
        let actual = compute_periods(&[], &[], &[]);
        assert_eq!((actual.len(), actual[0].responses, actual[0].p50_ms, actual[0].writes.clone()), (1, 0, None, None));
    }

    #[test]
    fn latency_counts_in_each_overlapping_failure() {
        // The second request is sent while node 1 is down (2.0 s to 4.14 s) and completes long after.
        let records = [test_fixtures::success_record(0, 2, 100, 140), test_fixtures::success_record(1, 2, 3000, 9900)];
        let failures = test_fixtures::failures(&test_fixtures::events(), &[], &records);
        let [normal, failure] = compute_periods(&failures, &records, &[]).try_into().unwrap();
        assert_eq!((normal.max_ms, failure.max_ms), (Some(40.0), Some(6900.0)));
        assert_eq!(
            (normal.responses, failure.responses),
            (2, 0),
            "the response should count in normal operation, when it arrived"
        );
    }

    #[test]
    fn nested_failures_keep_their_own_requests_and_writes() {
        let mut failures = [(2, 1.0, 8.0), (1, 2.0, 4.0)].map(|(node, from_s, active_s)| NodeFailureReport {
            node: NodeId(node),
            from_s,
            active_again_s: Some(active_s),
            ..NodeFailureReport::default()
        });
        // Both requests first fail on node 1.
        let records = [(500, 3000), (3250, 3500)].map(|(sent_ms, finished_ms)| LoadRequestRecord {
            attempts: test_fixtures::failed_record(0, "timeout", 0, 0).attempts,
            ..test_fixtures::success_record(0, 3, sent_ms, finished_ms)
        });
        let writes = [(5000, 5500, 10, 2), (6000, 6250, 20, 3)].map(|(sent_ms, finished_ms, done, failed)| {
            let [sent, finished] = [sent_ms, finished_ms].map(Duration::from_millis);
            WriteProbeGroup { done, failed, slowest: WriteProbeSample { sent, finished, is_done: true } }
        });
        let periods = measure_impact(&mut failures, records.into_iter(), 10.0, &writes);
        assert_eq!(Vec::from_iter(periods.iter().map(|period| period.seconds)), [3.0, 7.0, 2.0]);
        assert_eq!(periods[1].writes, Some(ProbeWriteStats { done: 30, failed: 5, max_ms: 500.0 }));
        assert_eq!(failures.map(|failure| (failure.touched, failure.longest_wait_ms)), [(0, None), (2, Some(1000.0))]);
    }
}
