//! Estimates the requests of a run without `requests.csv` from its interval log, which has each second's latencies by
//! node and by operation.
//!
//! The interval log is a file of HDR histograms. Each line covers one second, and its tag names a node or an operation.
//! The log does not say when in that second a request finished, so the requests are spread evenly over it.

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

// These limits bound the memory and time spent on a damaged report.
const MAX_REQUESTS_PER_SECOND: u64 = 1_000_000;
const MAX_REQUESTS: u64 = 100_000_000;

/// The latest time within a second, at the resolution of the records.
const END_OF_SECOND: Duration = Duration::from_micros(999_999);
/// An index that matches no input image.
const UNKNOWN_IMAGE: usize = usize::MAX;

/// A source of estimated request records.
pub(super) struct HistogramRequests {
    /// The key is the number of seconds since the start of the run.
    seconds: BTreeMap<u64, Second>,
    /// The number of failed requests for each reason.
    errors: BTreeMap<String, u64>,
    duration: Duration,
    mean_bytes_in: u64,
    mean_bytes_out: u64,
}

/// The requests that finished in one second. Each successful request is counted in both lists.
#[derive(Default)]
struct Second {
    by_node: Vec<Bucket<NodeId>>,
    by_kind: Vec<Bucket<LoadRequestKind>>,
    failed: u64,
}

/// The number of requests with the same latency and label. The label is a node or an operation.
struct Bucket<T> {
    micros: u64,
    count: u64,
    label: T,
}

#[derive(Clone, Copy)]
struct EstimatedRequest {
    latency: Duration,
    /// The node that responded. `None` if the request failed.
    node: Option<NodeId>,
    kind: LoadRequestKind,
}

impl HistogramRequests {
    /// Reads the interval log at `path`, and checks that it agrees with the report.
    pub fn read(path: &Path, report: &LoadTestReport) -> Result<HistogramRequests, RecordedRunError> {
        let log = fs::read(path).map_err(|error| RecordedRunError::from_io(path, error))?;
        // The report's timeline gives each second's failed requests, and the log adds the successful ones.
        let mut seconds: BTreeMap<u64, Second> =
            report.timeline.iter().map(|row| (row.t, Second { failed: row.failed, ..Second::default() })).collect();
        let invalid_line = || RecordedRunError::damaged(path, "a line is not a histogram of this run");
        for entry in IntervalLogIterator::new(&log) {
            let entry = entry.map_err(|_| invalid_line())?;
            add_entry(&mut seconds, entry).ok_or_else(invalid_line)?;
        }

        let successful = saturating_sum(seconds.values().map(|second| count(&second.by_node)));
        let failed = saturating_sum(seconds.values().map(|second| second.failed));
        let requests = successful.saturating_add(failed);
        let totals = &report.totals;
        // Capping the expected count makes a run with more than `MAX_REQUESTS` fail the comparison.
        let expected_requests = totals.requests.min(MAX_REQUESTS);
        let matches_report = successful == totals.successful && requests == expected_requests;
        if !matches_report || !seconds.values().all(Second::is_plausible) {
            let why = format!(
                "it has {successful} latencies, but report.json counts {} successful requests",
                totals.successful
            );
            return Err(RecordedRunError::damaged(path, why));
        }

        // A merge writes these records to `requests.csv`, where a size must fit in 32 bits.
        let mean_bytes = |total: u64| (total / successful.max(1)).min(u32::MAX.into());
        Ok(HistogramRequests {
            seconds,
            errors: report.errors.clone(),
            mean_bytes_in: mean_bytes(totals.bytes_in),
            mean_bytes_out: mean_bytes(totals.bytes_out),
            duration: Duration::from_secs_f64(totals.duration_s),
        })
    }

    /// Builds the record of a request from its estimated finish time. The client, image and attempts are unknown.
    fn to_record(
        &self,
        index: u64,
        request: EstimatedRequest,
        mut finished: Duration,
        outcome: LoadRequestOutcome,
    ) -> LoadRequestRecord {
        // A run starts when its first request is sent, so move that request's send time to zero. If it finished after
        // the first second, leave it in the second that the log gives for it.
        let is_in_first_second = finished.as_secs() == 0;
        if index == 0 && is_in_first_second {
            finished = request.latency;
        }
        // No request was sent before time zero, so none finishes earlier than its latency. That bound must not push
        // the finish beyond the end of the run.
        let earliest_finish = request.latency.min(self.duration);
        let finished = truncate_to_micros(finished.max(earliest_finish));
        let sent = finished.saturating_sub(request.latency);
        LoadRequestRecord {
            times: None,
            is_warm_up: false,
            index,
            client: 0,
            kind: request.kind,
            picture: UNKNOWN_IMAGE,
            intended: sent,
            sent,
            finished,
            bytes_in: self.mean_bytes_in,
            attempts: Vec::new(),
            outcome,
        }
    }
}

impl RequestSource for HistogramRequests {
    fn rows(&self) -> Box<dyn Iterator<Item = LoadRequestRecord> + '_> {
        // The report counts the reasons only for the whole run, so each failed request takes the next unused one.
        let mut reasons =
            self.errors.iter().flat_map(|(reason, count)| iter::repeat_n(reason.as_str(), *count as usize));
        let requests = self.seconds.iter().flat_map(|(start_s, second)| second.timed_requests(*start_s, self.duration));
        Box::new(requests.zip(0..).map(move |((request, finished), index)| {
            let outcome = match request.node {
                Some(node) => {
                    LoadRequestOutcome::Answered { node, job_time: Duration::ZERO, bytes_out: self.mean_bytes_out }
                }
                None => failed_outcome(reasons.next().unwrap_or("unknown")),
            };
            self.to_record(index, request, finished, outcome)
        }))
    }
}

impl Second {
    fn is_plausible(&self) -> bool {
        let successful = count(&self.by_node);
        successful == count(&self.by_kind) && successful.saturating_add(self.failed) <= MAX_REQUESTS_PER_SECOND
    }

    /// Returns each request with its finish time. The times are evenly spaced over this second, or until the run ends.
    fn timed_requests(
        &self,
        start_s: u64,
        run_duration: Duration,
    ) -> impl Iterator<Item = (EstimatedRequest, Duration)> {
        let start = Duration::from_secs(start_s);
        let length = run_duration.saturating_sub(start).min(END_OF_SECOND);
        let total = (count(&self.by_node) + self.failed) as u32;
        let finish_times = (1..=total).map(move |number| start + length * number / total);
        self.requests().zip(finish_times)
    }

    /// Returns the failed requests, and then the successful ones from the fastest to the slowest.
    fn requests(&self) -> impl Iterator<Item = EstimatedRequest> {
        // Both lists have the same latencies in the same order, so pairing them gives each latency a node and a kind.
        let pairs = iter::zip(expand(&self.by_node), expand(&self.by_kind));
        let successful = pairs.map(|((micros, node), (_, kind))| EstimatedRequest {
            latency: Duration::from_micros(micros),
            node: Some(node),
            kind,
        });
        // The log has only successful requests, so the latency and kind of a failed one are placeholders.
        let failure = EstimatedRequest { latency: Duration::ZERO, node: None, kind: LoadRequestKind::Seal };
        iter::repeat_n(failure, self.failed as usize).chain(successful)
    }
}

/// Adds the latencies in one line of the log to their second. Returns `None` if the line is invalid. Headers and
/// histograms without a tag are skipped.
fn add_entry(seconds: &mut BTreeMap<u64, Second>, entry: LogEntry<'_>) -> Option<()> {
    let LogEntry::Interval(line) = entry else { return Some(()) };
    let encoded = BASE64_STANDARD.decode(line.encoded_histogram()).ok()?;
    let histogram: Histogram<u64> = Deserializer::new().deserialize(&mut &encoded[..]).ok()?;
    let second = seconds.get_mut(&line.start_timestamp().as_secs())?;
    let Some(tag) = line.tag() else { return Some(()) };
    for step in histogram.iter_recorded() {
        let micros = histogram.median_equivalent(step.value_iterated_to());
        let count = step.count_at_value();
        match tag.strip_prefix("node") {
            Some(node) => second.by_node.push(Bucket { micros, count, label: NodeId(node.parse().ok()?) }),
            None => second.by_kind.push(Bucket { micros, count, label: LoadRequestKind::from_name(&tag)? }),
        }
    }
    Some(())
}

fn failed_outcome(reason: &str) -> LoadRequestOutcome {
    match reason {
        "not_sent" => LoadRequestOutcome::NotSent,
        "wrong_answer" => LoadRequestOutcome::Wrong { node: NodeId::default(), why: "unknown".to_owned() },
        _ => LoadRequestOutcome::Failed { reason: reason.to_owned(), detail: "unknown".to_owned() },
    }
}

/// Lists the latency and label of each request in the buckets, from the lowest latency to the highest.
fn expand<T: Copy>(buckets: &[Bucket<T>]) -> Vec<(u64, T)> {
    let mut requests = Vec::new();
    for bucket in buckets {
        requests.extend(iter::repeat_n((bucket.micros, bucket.label), bucket.count as usize));
    }
    requests.sort_by_key(|(micros, _)| *micros);
    requests
}

fn count<T>(buckets: &[Bucket<T>]) -> u64 {
    saturating_sum(buckets.iter().map(|bucket| bucket.count))
}

fn saturating_sum(counts: impl Iterator<Item = u64>) -> u64 {
    counts.fold(0, u64::saturating_add)
}

fn truncate_to_micros(time: Duration) -> Duration {
    Duration::from_micros(time.as_micros() as u64)
}
