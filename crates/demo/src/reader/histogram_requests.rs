//! Estimates the requests of a run without `requests.csv` from its interval log, which has each second's latencies by
//! node and by operation.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;
use std::{fs, iter};

use base64::prelude::{BASE64_STANDARD, Engine};
use hdrhistogram::Histogram;
use hdrhistogram::serialization::Deserializer;
use hdrhistogram::serialization::interval_log::{IntervalLogIterator, LogEntry};
use image_cloud_base::id::NodeId;

use crate::analyze::report::LoadTestReport;
use crate::load::request_record::{LoadRequestKind, LoadRequestOutcome, LoadRequestRecord};
use crate::record::request_csv::RequestSource;
use crate::record::run_record::RecordedRunError;

/// Bounds the memory and time that a damaged report can claim.
const MAX_REQUESTS_PER_SECOND: u64 = 1_000_000;
const MAX_REQUESTS: u64 = 100_000_000;

/// Latencies in microseconds with their counts, each under a label.
type Latencies<T> = Vec<(u64, u64, T)>;

#[derive(Default)]
struct Second {
    by_node: Latencies<NodeId>,
    by_kind: Latencies<LoadRequestKind>,
    failed: u64,
}

pub(super) struct HistogramRequests {
    seconds: BTreeMap<u64, Second>,
    errors: BTreeMap<String, u64>,
    duration: Duration,
    /// The mean size of a request and of a response.
    mean_bytes: (u64, u64),
}

impl HistogramRequests {
    pub fn read(path: &Path, report: &LoadTestReport) -> Result<HistogramRequests, RecordedRunError> {
        let log = fs::read(path).map_err(|error| RecordedRunError::from_io(path, error))?;
        let mut seconds: BTreeMap<u64, Second> = report
            .timeline
            .iter()
            .map(|second| (second.t, Second { failed: second.failed, ..Second::default() }))
            .collect();
        for entry in IntervalLogIterator::new(&log) {
            let is_valid = entry.ok().and_then(|entry| add_entry(&mut seconds, entry)).is_some();
            if !is_valid {
                return Err(RecordedRunError::damaged(path, "a line is not a histogram of this run"));
            }
        }
        let (successful, failed) = (
            sum(seconds.values().map(|second| count(&second.by_node))),
            sum(seconds.values().map(|second| second.failed)),
        );
        let is_consistent = |second: &Second| {
            count(&second.by_node) == count(&second.by_kind)
                && sum([count(&second.by_node), second.failed]) <= MAX_REQUESTS_PER_SECOND
        };
        let totals = &report.totals;
        if (successful, sum([successful, failed])) != (totals.successful, totals.requests.min(MAX_REQUESTS))
            || !seconds.values().all(is_consistent)
        {
            let why = format!(
                "it has {successful} latencies, but report.json counts {} successful requests",
                totals.successful
            );
            return Err(RecordedRunError::damaged(path, why));
        }
        Ok(HistogramRequests {
            seconds,
            errors: report.errors.clone(),
            mean_bytes: [totals.bytes_in, totals.bytes_out]
                .map(|bytes| (bytes / successful.max(1)).min(u32::MAX.into()))
                .into(),
            duration: Duration::from_secs_f64(totals.duration_s),
        })
    }
}

fn sum(counts: impl IntoIterator<Item = u64>) -> u64 {
    counts.into_iter().fold(0, u64::saturating_add)
}

fn count<T>(latencies: &Latencies<T>) -> u64 {
    sum(latencies.iter().map(|(_, count, _)| *count))
}

fn add_entry(seconds: &mut BTreeMap<u64, Second>, entry: LogEntry<'_>) -> Option<()> {
    let LogEntry::Interval(line) = entry else { return Some(()) };
    let encoded = BASE64_STANDARD.decode(line.encoded_histogram()).ok()?;
    let histogram: Histogram<u64> = Deserializer::new().deserialize(&mut &encoded[..]).ok()?;
    let (second, Some(tag)) = (seconds.get_mut(&line.start_timestamp().as_secs())?, line.tag()) else {
        return Some(());
    };
    for step in histogram.iter_recorded() {
        let (micros, count) = (histogram.median_equivalent(step.value_iterated_to()), step.count_at_value());
        match tag.strip_prefix("node") {
            Some(node) => second.by_node.push((micros, count, NodeId(node.parse().ok()?))),
            None => second.by_kind.push((micros, count, LoadRequestKind::from_name(&tag)?)),
        }
    }
    Some(())
}

/// Lists each latency with its label, from the lowest to the highest.
fn expand<T: Copy>(latencies: &Latencies<T>) -> Vec<(u64, T)> {
    let mut all: Vec<_> =
        latencies.iter().flat_map(|&(micros, count, label)| iter::repeat_n((micros, label), count as usize)).collect();
    all.sort_by_key(|(micros, _)| *micros);
    all
}

impl RequestSource for HistogramRequests {
    fn rows(&self) -> Box<dyn Iterator<Item = LoadRequestRecord> + '_> {
        let mut reasons =
            self.errors.iter().flat_map(|(reason, count)| iter::repeat_n(reason.as_str(), *count as usize));
        let requests = self.seconds.iter().flat_map(|(t, second)| {
            // Both lists have the same latencies in the same order.
            let successful = expand(&second.by_node).into_iter().zip(expand(&second.by_kind));
            let successful =
                successful.map(|((micros, node), (_, kind))| (Duration::from_micros(micros), Some(node), kind));
            let failed = iter::repeat_n((Duration::ZERO, None, LoadRequestKind::Seal), second.failed as usize);
            let (start, total) = (Duration::from_secs(*t), (count(&second.by_node) + second.failed) as u32);
            let length = self.duration.saturating_sub(start).min(Duration::from_micros(999_999));
            failed.chain(successful).zip(1..).map(move |(request, number)| (request, start + length * number / total))
        });
        Box::new(requests.zip(0..).map(move |(((latency, node, kind), finished), index)| {
            let outcome = match node {
                Some(node) => {
                    LoadRequestOutcome::Answered { node, job_time: Duration::ZERO, bytes_out: self.mean_bytes.1 }
                }
                None => match reasons.next().unwrap_or("unknown") {
                    "not_sent" => LoadRequestOutcome::NotSent,
                    "wrong_answer" => LoadRequestOutcome::Wrong { node: NodeId::default(), why: "unknown".to_owned() },
                    reason => LoadRequestOutcome::Failed { reason: reason.to_owned(), detail: "unknown".to_owned() },
                },
            };
            // The first request marks the start of the run.
            let finished = if index == 0 && finished.as_secs() == 0 { latency } else { finished };
            let finished = Duration::from_micros(finished.max(latency.min(self.duration)).as_micros() as u64);
            let sent = finished.saturating_sub(latency);
            let (picture, attempts) = (usize::MAX, Vec::new());
            LoadRequestRecord {
                times: None,
                is_warm_up: false,
                index,
                client: 0,
                kind,
                picture,
                intended: sent,
                sent,
                finished,
                bytes_in: self.mean_bytes.0,
                attempts,
                outcome,
            }
        }))
    }
}
