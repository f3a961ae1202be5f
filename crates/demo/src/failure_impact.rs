//! Pure comparison of client-visible metrics in normal operation and during each failure.

use image_cloud_base::id::NodeId;
use serde::Serialize;

use crate::outages::{NodeFailureReport, ResponseTimestamps};
use crate::request_record::LoadRequestRecord;
use crate::write_probe::WriteProbeSample;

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
    let timeline = ResponseTimestamps::from_records(records);
    let outages: Vec<(NodeId, TimeRangeSecs)> = failures
        .iter()
        .map(|failure| {
            (failure.node, (failure.from_s.max(0.0), failure.active_again_s.unwrap_or(timeline.end).min(timeline.end)))
        })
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
    if timeline.end > covered {
        normal.push((covered, timeline.end));
    }
    let overlaps_failure = |start: f64, finished: f64| outages.iter().any(|(_, span)| overlaps(*span, start, finished));
    let mut periods = vec![summarize_period(None, &normal, &timeline, records, writes, |start, finished| {
        !overlaps_failure(start, finished)
    })];
    periods.extend(outages.iter().map(|(node, span)| {
        let overlaps_period = |start, finished| overlaps(*span, start, finished);
        summarize_period(Some(*node), &[*span], &timeline, records, writes, overlaps_period)
    }));
    periods
}

fn overlaps((from, until): TimeRangeSecs, start: f64, finished: f64) -> bool {
    start <= until && finished >= from
}

/// Computes the metrics for one period. `overlaps_period` tests whether a time span overlaps it. A response counts in
/// the period in which it arrived. A request's latency counts in every failure it overlaps, or in normal operation if
/// it overlaps none.
fn summarize_period(
    failed: Option<NodeId>,
    spans: &[TimeRangeSecs],
    timeline: &ResponseTimestamps,
    records: &[LoadRequestRecord],
    writes: &[WriteProbeSample],
    overlaps_period: impl Fn(f64, f64) -> bool,
) -> FailurePeriodMetrics {
    let successes = || records.iter().filter(|record| record.successful_node().is_some());
    let is_within = |at: f64| spans.iter().any(|(from, until)| (*from..=*until).contains(&at));
    let response_count = successes().filter(|record| is_within(record.finished.as_secs_f64())).count() as u64;
    let seconds: f64 = spans.iter().map(|(from, until)| until - from).sum();
    let was_pending = |record: &&LoadRequestRecord| {
        let finished = record.finished.as_secs_f64();
        overlaps_period(finished - record.latency().as_secs_f64(), finished)
    };
    let mut latencies: Vec<f64> =
        successes().filter(was_pending).map(|record| record.latency().as_secs_f64() * 1000.0).collect();
    latencies.sort_by(f64::total_cmp);
    let gaps = spans.iter().filter_map(|(from, until)| timeline.longest_gap_ms(*from, *until));
    let write_overlaps =
        |write: &&WriteProbeSample| overlaps_period(write.sent.as_secs_f64(), write.finished.as_secs_f64());
    let longest_write =
        writes.iter().filter(write_overlaps).map(|write| write.finished.saturating_sub(write.sent)).max();
    // Count each write once, in the period in which it started.
    let started_writes: Vec<&WriteProbeSample> =
        writes.iter().filter(|write| is_within(write.sent.as_secs_f64())).collect();
    let done = started_writes.iter().filter(|write| write.is_done).count() as u64;
    FailurePeriodMetrics {
        failed,
        seconds,
        answers: response_count,
        answers_per_sec: if seconds > 0.0 { response_count as f64 / seconds } else { 0.0 },
        p50_ms: latencies.get(latencies.len().div_ceil(2).saturating_sub(1)).copied(),
        max_ms: latencies.last().copied(),
        longest_silence_ms: gaps.reduce(f64::max),
        writes: longest_write.map(|longest| ProbeWriteStats {
            done,
            failed: started_writes.len() as u64 - done,
            max_ms: longest.as_secs_f64() * 1000.0,
        }),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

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
