//! Pure comparison of client-visible metrics in normal operation and during each failure.

use std::time::Duration;

use image_cloud_base::id::NodeId;
use serde::Serialize;

use crate::outages::{NodeFailureReport, ResponseGapMeter};
use crate::request_record::{LoadRequestRecord, RequestSample};
use crate::statistics::LatencyDistribution;
use crate::write_probe::{WriteProbeGroup, WriteProbeSample};

/// Metrics for normal operation, or for one failure up to the node becoming Active again.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct FailurePeriodMetrics {
    /// The failed node. `None` for normal operation.
    pub failed: Option<NodeId>,
    /// Duration in seconds, truncated at the end of the load.
    pub seconds: f64,
    pub answers: u64,
    pub answers_per_sec: f64,
    /// Median latency of successful requests.
    pub p50_ms: Option<f64>,
    /// Maximum latency of successful requests.
    pub max_ms: Option<f64>,
    /// Longest gap between responses.
    pub longest_silence_ms: Option<f64>,
    /// Key-value write statistics. `None` if there were no writes.
    pub writes: Option<ProbeWriteStats>,
}

/// Statistics of the sequential probe writes to the key-value store.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct ProbeWriteStats {
    /// Number of acknowledged writes.
    pub done: u64,
    /// Number of failed writes.
    pub failed: u64,
    /// Maximum write latency in milliseconds, which approximates the longest write outage.
    pub max_ms: f64,
}

/// Start and end, in seconds since the load started.
type TimeRangeSecs = (f64, f64);

/// Returns normal operation first, then each failure that overlaps the load.
pub fn compute_periods(
    failures: &[NodeFailureReport],
    records: &[LoadRequestRecord],
    writes: &[WriteProbeSample],
) -> Vec<FailurePeriodMetrics> {
    let end = records.iter().map(|record| record.finished).max().unwrap_or_default();
    let writes: Vec<WriteProbeGroup> = writes.iter().copied().map(WriteProbeGroup::from).collect();
    measure_periods(failures, RequestSample::in_completion_order(records), end, &writes)
}

/// Like [`compute_periods`], in one pass over a stream of requests in order of completion. `end` is when the last one
/// completed.
///
/// A response counts in the period in which it arrived. A request's latency counts in every failure it overlaps, or in
/// normal operation if it overlaps none.
pub fn measure_periods(
    failures: &[NodeFailureReport],
    samples: impl IntoIterator<Item = RequestSample>,
    end: Duration,
    writes: &[WriteProbeGroup],
) -> Vec<FailurePeriodMetrics> {
    let end_s = end.as_secs_f64();
    let outages: Vec<(NodeId, TimeRangeSecs)> = failures
        .iter()
        .map(|failure| (failure.node, (failure.from_s.max(0.0), failure.active_again_s.unwrap_or(end_s).min(end_s))))
        .filter(|(_, (from, until))| from < until)
        .collect();
    let mut normal = Vec::new();
    let mut covered = 0.0;
    for (_, (from, until)) in &outages {
        if *from > covered {
            normal.push((covered, *from));
        }
        covered = until.max(covered);
    }
    if end_s > covered {
        normal.push((covered, end_s));
    }
    let mut periods = vec![PeriodMeter::new(None, normal)];
    periods.extend(outages.iter().map(|(node, span)| PeriodMeter::new(Some(*node), vec![*span])));
    for sample in samples.into_iter().filter(|sample| sample.successful_node.is_some()) {
        let finished_s = sample.finished.as_secs_f64();
        periods.iter_mut().for_each(|period| period.count_response(finished_s));
        let span = (finished_s - sample.latency.as_secs_f64(), finished_s);
        for_each_overlapped(&mut periods, span, |period| period.latencies.record(sample.latency));
    }
    for group in writes {
        let WriteProbeSample { sent, finished, .. } = group.slowest;
        // Count each write once, in the period in which it started.
        for period in periods.iter_mut().filter(|period| period.contains(sent.as_secs_f64())) {
            period.writes_done += group.done;
            period.writes_failed += group.failed;
        }
        for_each_overlapped(&mut periods, (sent.as_secs_f64(), finished.as_secs_f64()), |period| {
            period.longest_write = period.longest_write.max(Some(finished.saturating_sub(sent)));
        });
    }
    periods.iter().map(|period| period.metrics(end_s)).collect()
}

/// Calls `visit` for each failure that overlaps the time range, or for normal operation if none does.
fn for_each_overlapped(
    periods: &mut [PeriodMeter],
    (start, finished): TimeRangeSecs,
    mut visit: impl FnMut(&mut PeriodMeter),
) {
    let Some((normal, failures)) = periods.split_first_mut() else { return };
    let mut overlaps_failure = false;
    for failure in failures {
        if failure.spans.iter().any(|(from, until)| start <= *until && finished >= *from) {
            overlaps_failure = true;
            visit(failure);
        }
    }
    if !overlaps_failure {
        visit(normal);
    }
}

/// Accumulates the metrics of one period.
struct PeriodMeter {
    failed: Option<NodeId>,
    spans: Vec<TimeRangeSecs>,
    /// One meter per span.
    gaps: Vec<ResponseGapMeter>,
    responses: u64,
    latencies: LatencyDistribution,
    writes_done: u64,
    writes_failed: u64,
    longest_write: Option<Duration>,
}

impl PeriodMeter {
    fn new(failed: Option<NodeId>, spans: Vec<TimeRangeSecs>) -> PeriodMeter {
        PeriodMeter {
            failed,
            gaps: spans.iter().map(|(from, until)| ResponseGapMeter::new(*from, *until)).collect(),
            spans,
            responses: 0,
            latencies: LatencyDistribution::compact(),
            writes_done: 0,
            writes_failed: 0,
            longest_write: None,
        }
    }

    fn contains(&self, at_s: f64) -> bool {
        self.spans.iter().any(|(from, until)| (*from..=*until).contains(&at_s))
    }

    fn count_response(&mut self, at_s: f64) {
        if self.contains(at_s) {
            self.responses += 1;
            self.gaps.iter_mut().for_each(|gap| gap.record(at_s));
        }
    }

    fn metrics(&self, end_s: f64) -> FailurePeriodMetrics {
        let seconds: f64 = self.spans.iter().map(|(from, until)| until - from).sum();
        let latency = self.latencies.summary();
        FailurePeriodMetrics {
            failed: self.failed,
            seconds,
            answers: self.responses,
            answers_per_sec: if seconds > 0.0 { self.responses as f64 / seconds } else { 0.0 },
            p50_ms: latency.as_ref().map(|latency| latency.p50),
            max_ms: latency.as_ref().map(|latency| latency.max),
            longest_silence_ms: self.gaps.iter().filter_map(|gap| gap.longest_ms(end_s)).reduce(f64::max),
            writes: self.longest_write.map(|longest| ProbeWriteStats {
                done: self.writes_done,
                failed: self.writes_failed,
                max_ms: longest.as_secs_f64() * 1000.0,
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::outages;
    use crate::test_fixtures::{self, START_UNIX_MS};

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
        let failures = outages::extract_failures(&test_fixtures::events(), &[], &records, START_UNIX_MS);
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
    fn empty_run_has_one_empty_period() {
        let actual = compute_periods(&[], &[], &[]);
        assert_eq!((actual.len(), actual[0].answers, actual[0].p50_ms, actual[0].writes.clone()), (1, 0, None, None));
    }

    #[test]
    fn latency_counts_in_each_overlapping_failure() {
        // The second request is sent while node 1 is down (2.0 s to 4.14 s) and completes long after.
        let records = [test_fixtures::success_record(0, 2, 100, 140), test_fixtures::success_record(1, 2, 3000, 9900)];
        let failures = outages::extract_failures(&test_fixtures::events(), &[], &records, START_UNIX_MS);
        let [normal, failure] = compute_periods(&failures, &records, &[]).try_into().unwrap();
        assert_eq!((normal.max_ms, failure.max_ms), (Some(40.0), Some(6900.0)));
        assert_eq!(
            (normal.answers, failure.answers),
            (2, 0),
            "the response should count in normal operation, when it arrived"
        );
    }
}
