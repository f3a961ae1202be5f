//! Pure comparison of client-visible metrics in normal operation and during each failure.

use image_cloud_base::id::NodeId;
use serde::Serialize;

use crate::outages::{AnswerTimes, Failure};
use crate::record::Record;
use crate::write_probe::Write;

/// Metrics for normal operation, or for one failure up to the node becoming Active again.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Period {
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
    pub writes: Option<Writes>,
}

/// Statistics of the sequential probe writes to the key-value store.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Writes {
    /// Number of acknowledged writes.
    pub done: u64,
    /// Number of failed writes.
    pub failed: u64,
    /// Maximum write latency in milliseconds, which approximates the longest write outage.
    pub max_ms: f64,
}

/// Start and end, in seconds since the load started.
type Span = (f64, f64);

/// Returns normal operation first, then each failure that overlaps the load.
pub fn periods(failures: &[Failure], records: &[Record], writes: &[Write]) -> Vec<Period> {
    let load = AnswerTimes::of(records);
    let away: Vec<(NodeId, Span)> = failures
        .iter()
        .map(|failure| {
            (failure.node, (failure.from_s.max(0.0), failure.active_again_s.unwrap_or(load.end).min(load.end)))
        })
        .filter(|(_, (from, until))| from < until)
        .collect();
    let mut normal = Vec::new();
    let mut covered = 0.0;
    for (_, (from, until)) in &away {
        if *from > covered {
            normal.push((covered, *from));
        }
        covered = until.max(covered);
    }
    if load.end > covered {
        normal.push((covered, load.end));
    }
    let overlaps_failure = |began: f64, finished: f64| away.iter().any(|(_, span)| overlaps(*span, began, finished));
    let mut periods =
        vec![period(None, &normal, &load, records, writes, |began, finished| !overlaps_failure(began, finished))];
    periods.extend(away.iter().map(|(node, span)| {
        let is_of_period = |began, finished| overlaps(*span, began, finished);
        period(Some(*node), &[*span], &load, records, writes, is_of_period)
    }));
    periods
}

fn overlaps((from, until): Span, began: f64, finished: f64) -> bool {
    began <= until && finished >= from
}

/// Computes the metrics for one period. `is_of_period` tests whether a time span overlaps it. A response counts in the
/// period in which it arrived. A request's latency counts in every failure it overlaps, or in normal operation if it
/// overlaps none.
fn period(
    failed: Option<NodeId>,
    spans: &[Span],
    load: &AnswerTimes,
    records: &[Record],
    writes: &[Write],
    is_of_period: impl Fn(f64, f64) -> bool,
) -> Period {
    let right_answers = || records.iter().filter(|record| record.answered_by().is_some());
    let is_within = |at: f64| spans.iter().any(|(from, until)| (*from..=*until).contains(&at));
    let answers = right_answers().filter(|record| is_within(record.finished.as_secs_f64())).count() as u64;
    let seconds: f64 = spans.iter().map(|(from, until)| until - from).sum();
    let waited_in_period = |record: &&Record| {
        let finished = record.finished.as_secs_f64();
        is_of_period(finished - record.latency().as_secs_f64(), finished)
    };
    let mut latencies: Vec<f64> =
        right_answers().filter(waited_in_period).map(|record| record.latency().as_secs_f64() * 1000.0).collect();
    latencies.sort_by(f64::total_cmp);
    let silences = spans.iter().filter_map(|(from, until)| load.longest_gap_ms(*from, *until));
    let touches = |write: &&Write| is_of_period(write.sent.as_secs_f64(), write.finished.as_secs_f64());
    let longest_write = writes.iter().filter(touches).map(|write| write.finished.saturating_sub(write.sent)).max();
    // Count each write once, in the period in which it started.
    let written: Vec<&Write> = writes.iter().filter(|write| is_within(write.sent.as_secs_f64())).collect();
    let done = written.iter().filter(|write| write.is_done).count() as u64;
    Period {
        failed,
        seconds,
        answers,
        answers_per_sec: if seconds > 0.0 { answers as f64 / seconds } else { 0.0 },
        p50_ms: latencies.get(latencies.len().div_ceil(2).saturating_sub(1)).copied(),
        max_ms: latencies.last().copied(),
        longest_silence_ms: silences.reduce(f64::max),
        writes: longest_write.map(|longest| Writes {
            done,
            failed: written.len() as u64 - done,
            max_ms: longest.as_secs_f64() * 1000.0,
        }),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::fixture::{self, START_UNIX_MS};
    use crate::outages;

    #[test]
    fn normal_operation_is_the_time_without_failures() {
        // Ten responses per second until 6 s, with a gap from 2.0 s (node 1 fails) to 2.5 s. Node 1 is Active again at
        // 4.14 s.
        let moments = (1..=60).map(|turn| turn * 100).filter(|at| !(2001..2500).contains(at));
        let records: Vec<Record> = moments.map(|at| fixture::answered(at, 2, at - 40, at)).collect();
        let write = |sent, finished, is_done| Write {
            sent: Duration::from_millis(sent),
            finished: Duration::from_millis(finished),
            is_done,
        };
        let writes = [write(1000, 1010, true), write(2050, 2300, true), write(5000, 5005, false)];
        let failures = outages::failures(&fixture::events(), &[], &records, START_UNIX_MS);
        let [normal, failure] = periods(&failures, &records, &writes).try_into().unwrap();
        assert_eq!((normal.failed, failure.failed), (None, Some(NodeId(1))));
        assert!((normal.seconds - 3.86).abs() < 1e-6 && (failure.seconds - 2.14).abs() < 1e-6);
        assert_eq!((normal.p50_ms, failure.max_ms), (Some(40.0), Some(40.0)));
        assert!(failure.longest_silence_ms.is_some_and(|silence| (silence - 500.0).abs() < 1.0), "{failure:?}");
        assert!(normal.longest_silence_ms.is_some_and(|silence| silence < 101.0), "{normal:?}");
        assert_eq!(failure.writes, Some(Writes { done: 1, failed: 0, max_ms: 250.0 }));
        assert_eq!(normal.writes, Some(Writes { done: 1, failed: 1, max_ms: 10.0 }));
    }

    #[test]
    fn a_run_without_failures_and_answers_has_one_empty_period() {
        let found = periods(&[], &[], &[]);
        assert_eq!((found.len(), found[0].answers, found[0].p50_ms, found[0].writes.clone()), (1, 0, None, None));
    }

    #[test]
    fn a_latency_counts_in_each_failure_that_it_overlaps() {
        // The second request is sent while node 1 is down (2.0 s to 4.14 s) and completes long after.
        let records = [fixture::answered(0, 2, 100, 140), fixture::answered(1, 2, 3000, 9900)];
        let failures = outages::failures(&fixture::events(), &[], &records, START_UNIX_MS);
        let [normal, failure] = periods(&failures, &records, &[]).try_into().unwrap();
        assert_eq!((normal.max_ms, failure.max_ms), (Some(40.0), Some(6900.0)));
        assert_eq!((normal.answers, failure.answers), (2, 0), "the answer itself came when all nodes were there");
    }
}
