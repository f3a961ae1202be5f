//! Measures what clients saw during each failure and in normal operation, in one pass over the requests.
//!
//! A response counts in the period in which it arrived. A request's latency counts in every failure that it overlaps,
//! or in normal operation if it overlaps none.

use std::collections::BTreeMap;
use std::time::Duration;

use image_cloud_base::id::NodeId;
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
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ProbeWriteStats {
    /// Number of acknowledged writes.
    pub done: u64,
    /// Number of failed writes.
    pub failed: u64,
    /// Maximum write latency in milliseconds, which approximates the longest write outage.
    pub max_ms: f64,
}

/// Fills in the impact of each failure. Returns normal operation first, then each failure that overlaps the load.
///
/// The failures are in order of time, and the records in order of completion, which ends at `end_s`.
pub(super) fn measure_impact(
    failures: &mut [NodeFailureReport],
    records: impl Iterator<Item = LoadRequestRecord>,
    end_s: f64,
    writes: &[WriteProbeGroup],
) -> Vec<FailurePeriodMetrics> {
    let mut periods = Periods::new(failures, end_s);
    for record in records {
        let (sent_s, finished_s) = (record.sent.as_secs_f64(), record.finished.as_secs_f64());
        let is_successful = record.successful_node().is_some();
        if is_successful {
            periods.count_response(finished_s);
        }
        if record.is_warm_up {
            continue;
        }
        if is_successful {
            periods.for_each((record.intended.as_secs_f64(), finished_s), |meter| {
                meter.latencies.record(record.latency());
            });
        }
        for (_, spans) in
            periods.outages.iter_mut().filter(|(node, _)| record.failed_nodes().any(|failed| failed == **node))
        {
            for span in overlapping(spans, (sent_s, finished_s)) {
                let failure = &mut failures[span.period - 1];
                if failure.until_s.is_none_or(|until_s| sent_s <= until_s) {
                    let wait_ms = is_successful.then(|| (finished_s - sent_s.max(failure.from_s)) * 1000.0);
                    failure.touched += 1;
                    failure.touched_and_failed += u64::from(!is_successful);
                    failure.longest_wait_ms = failure.longest_wait_ms.into_iter().chain(wait_ms).reduce(f64::max);
                }
            }
        }
    }
    for group in writes {
        let WriteProbeSample { sent, finished, .. } = group.slowest;
        let (sent_s, finished_s) = (sent.as_secs_f64(), finished.as_secs_f64());
        // Count each write once, in a period in which it started.
        let mut uncounted = Some(group);
        periods.for_each((sent_s, sent_s), |meter| {
            let (done, failed) = uncounted.take().map_or((0, 0), |group| (group.done, group.failed));
            meter.writes = (meter.writes.0 + done, meter.writes.1 + failed);
        });
        periods.for_each((sent_s, finished_s), |meter| {
            meter.longest_write = meter.longest_write.max(Some(finished.saturating_sub(sent)));
        });
    }
    let mut metrics = periods.finish();
    for (failure, period) in failures.iter_mut().zip(&mut metrics[1..]) {
        (period.failed, failure.cluster_window_ms) = (Some(failure.node), period.longest_silence_ms);
    }
    metrics.retain(|period| period.failed.is_none() || period.seconds > 0.0);
    metrics
}

/// Start and end, in seconds since the load started.
type TimeRange = (f64, f64);

/// A stretch of time that belongs to one period.
pub(super) struct Span {
    range: TimeRange,
    /// 0 for normal operation, or 1 plus the index of the failure.
    period: usize,
    last_response_s: f64,
    longest_gap_s: f64,
}

impl Span {
    pub fn new(range: TimeRange, period: usize) -> Span {
        Span { range, period, last_response_s: range.0, longest_gap_s: 0.0 }
    }

    pub fn ending_at(self, end_s: f64) -> Span {
        Span { range: (self.range.0, end_s), ..self }
    }

    pub fn record_response(&mut self, at_s: f64) {
        if (self.last_response_s..=self.range.1).contains(&at_s) {
            self.longest_gap_s = self.longest_gap_s.max(at_s - self.last_response_s);
            self.last_response_s = at_s;
        }
    }

    /// Returns the longest gap between responses, or `None` if the span is empty.
    pub fn longest_gap_ms(&self) -> Option<f64> {
        (self.range.0 < self.range.1).then(|| self.longest_gap_s.max(self.range.1 - self.last_response_s) * 1000.0)
    }
}

/// Returns the spans that overlap a time range, from a sorted list of disjoint ones.
fn overlapping(spans: &mut [Span], (from, until): TimeRange) -> impl Iterator<Item = &mut Span> {
    let first = spans.partition_point(|span| span.range.1 < from);
    spans[first..].iter_mut().take_while(move |span| span.range.0 <= until)
}

struct PeriodMeter {
    responses: u64,
    latencies: LatencyDistribution,
    /// Numbers of acknowledged and failed writes.
    writes: (u64, u64),
    longest_write: Option<Duration>,
}

struct Periods {
    normal: Vec<Span>,
    outages: BTreeMap<NodeId, Vec<Span>>,
    meters: Vec<PeriodMeter>,
}

impl Periods {
    fn new(failures: &[NodeFailureReport], end_s: f64) -> Periods {
        let (mut normal, mut outages, mut covered) = (Vec::new(), BTreeMap::<NodeId, Vec<Span>>::new(), 0.0);
        for (failure, period) in failures.iter().zip(1..) {
            let (from, until) = (failure.from_s.max(0.0), failure.active_again_s.unwrap_or(end_s).min(end_s));
            if from < until {
                normal.extend((from > covered).then(|| Span::new((covered, from), 0)));
                outages.entry(failure.node).or_default().push(Span::new((from, until), period));
                covered = until.max(covered);
            }
        }
        normal.extend((end_s > covered).then(|| Span::new((covered, end_s), 0)));
        let meter = |_| PeriodMeter {
            responses: 0,
            latencies: LatencyDistribution::compact(),
            writes: (0, 0),
            longest_write: None,
        };
        Periods { normal, outages, meters: (0..=failures.len()).map(meter).collect() }
    }

    fn count_response(&mut self, at_s: f64) {
        for span in
            self.outages.values_mut().chain([&mut self.normal]).flat_map(|spans| overlapping(spans, (at_s, at_s)))
        {
            span.record_response(at_s);
            self.meters[span.period].responses += 1;
        }
    }

    /// Visits each failure that overlaps the time range, or normal operation if none does.
    fn for_each(&mut self, range: TimeRange, mut visit: impl FnMut(&mut PeriodMeter)) {
        let spans = self.outages.values_mut().flat_map(|spans| overlapping(spans, range));
        if spans.map(|span| visit(&mut self.meters[span.period])).count() == 0 {
            visit(&mut self.meters[0]);
        }
    }

    fn finish(self) -> Vec<FailurePeriodMetrics> {
        let summarize = |meter: &PeriodMeter| {
            let (latency, (done, failed)) = (meter.latencies.summary(), meter.writes);
            FailurePeriodMetrics {
                answers: meter.responses,
                p50_ms: latency.as_ref().map(|latency| latency.p50),
                max_ms: latency.as_ref().map(|latency| latency.max),
                writes: meter.longest_write.map(|longest| ProbeWriteStats {
                    done,
                    failed,
                    max_ms: longest.as_secs_f64() * 1000.0,
                }),
                ..FailurePeriodMetrics::default()
            }
        };
        let mut metrics: Vec<FailurePeriodMetrics> = self.meters.iter().map(summarize).collect();
        for span in self.outages.values().flatten().chain(&self.normal) {
            let period = &mut metrics[span.period];
            period.seconds += span.range.1 - span.range.0;
            period.answers_per_sec = period.answers as f64 / period.seconds;
            period.longest_silence_ms =
                period.longest_silence_ms.into_iter().chain(span.longest_gap_ms()).reduce(f64::max);
        }
        metrics
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::analyze::in_memory::{compute_periods, extract_failures};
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
        let failures = extract_failures(&test_fixtures::events(), &[], &records, START_UNIX_MS);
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
        let failures = extract_failures(&test_fixtures::events(), &[], &records, START_UNIX_MS);
        let [normal, failure] = compute_periods(&failures, &records, &[]).try_into().unwrap();
        assert_eq!((normal.max_ms, failure.max_ms), (Some(40.0), Some(6900.0)));
        assert_eq!(
            (normal.answers, failure.answers),
            (2, 0),
            "the response should count in normal operation, when it arrived"
        );
    }
}
