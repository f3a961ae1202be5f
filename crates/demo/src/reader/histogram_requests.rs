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
use hdrhistogram::serialization::interval_log::{IntervalLogHistogram, IntervalLogIterator, LogEntry};
use image_cloud_protocol::id::NodeId;

use crate::analyze::report::RunReport;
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
    failures_by_reason: BTreeMap<String, u64>,
    run_duration: Duration,
    mean_request_bytes: u64,
    mean_response_bytes: u64,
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
    pub fn read(path: &Path, report: &RunReport) -> Result<HistogramRequests, RecordedRunError> {
        let log = fs::read(path).map_err(|error| RecordedRunError::from_io(path, error))?;
        // The report's timeline gives each second's failed requests, and the log adds the successful ones.
        let mut seconds: BTreeMap<u64, Second> =
            report.timeline.iter().map(|row| (row.t, Second { failed: row.failed, ..Second::default() })).collect();
        let invalid_line = || RecordedRunError::damaged(path, "a line is not a histogram of this run");
        for entry in IntervalLogIterator::new(&log) {
            let entry = entry.map_err(|_| invalid_line())?;
            // The other kinds of entry are headers.
            if let LogEntry::Interval(line) = entry {
                add_line(&mut seconds, &line).map_err(|InvalidLine| invalid_line())?;
            }
        }

        let successful = saturating_sum(seconds.values().map(|second| request_count(&second.by_node)));
        let failed = saturating_sum(seconds.values().map(|second| second.failed));
        let requests = successful.saturating_add(failed);
        let totals = &report.totals;
        // The expected count is capped, so a log with more than `MAX_REQUESTS` never matches and is rejected.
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
            failures_by_reason: report.errors.clone(),
            mean_request_bytes: mean_bytes(totals.bytes_in),
            mean_response_bytes: mean_bytes(totals.bytes_out),
            run_duration: Duration::from_secs_f64(totals.duration_s),
        })
    }

    /// Builds the record of a request from its estimated finish time. The client, image and attempts are unknown.
    fn to_record(
        &self,
        index: u64,
        request: EstimatedRequest,
        estimated_finish: Duration,
        outcome: LoadRequestOutcome,
    ) -> LoadRequestRecord {
        let finished = truncate_to_micros(self.adjust_finish(index, request.latency, estimated_finish));
        let sent = finished.saturating_sub(request.latency);
        LoadRequestRecord {
            times: None,
            is_warm_up: false,
            index,
            client: 0,
            kind: request.kind,
            image_index: UNKNOWN_IMAGE,
            intended: sent,
            sent,
            finished,
            bytes_in: self.mean_request_bytes,
            attempts: Vec::new(),
            outcome,
        }
    }

    /// Makes an estimated finish time consistent with the run's start, which is when the first request was sent.
    fn adjust_finish(&self, index: u64, latency: Duration, estimated_finish: Duration) -> Duration {
        let finish_if_sent_at_start = latency;
        // The first request is moved to the start only if it finished in second 0. Otherwise, the move could take it
        // out of the second in which the log lists it.
        let starts_run = index == 0 && estimated_finish.as_secs() == 0;
        if starts_run {
            return finish_if_sent_at_start;
        }
        // A request that finished sooner than its latency would have been sent before the start. Its finish is
        // therefore postponed, at most until the end of the run.
        let earliest_finish = finish_if_sent_at_start.min(self.run_duration);
        estimated_finish.max(earliest_finish)
    }
}

impl RequestSource for HistogramRequests {
    fn rows(&self) -> Box<dyn Iterator<Item = LoadRequestRecord> + '_> {
        // The report counts the reasons only for the whole run, so each failed request takes the next unused one.
        let mut reasons =
            self.failures_by_reason.iter().flat_map(|(reason, count)| iter::repeat_n(reason.as_str(), *count as usize));
        let requests =
            self.seconds.iter().flat_map(|(start_s, second)| second.timed_requests(*start_s, self.run_duration));
        Box::new(requests.zip(0..).map(move |(timed_request, index)| {
            let (request, finished) = timed_request;
            let outcome = match request.node {
                Some(node) => LoadRequestOutcome::Responded {
                    node,
                    job_time: Duration::ZERO,
                    bytes_out: self.mean_response_bytes,
                },
                None => failed_outcome(reasons.next().unwrap_or("unknown")),
            };
            self.to_record(index, request, finished, outcome)
        }))
    }
}

impl Second {
    fn is_plausible(&self) -> bool {
        let successful = request_count(&self.by_node);
        successful == request_count(&self.by_kind) && successful.saturating_add(self.failed) <= MAX_REQUESTS_PER_SECOND
    }

    /// Returns each request with its finish time. The times are evenly spaced over this second, or until the run ends.
    fn timed_requests(
        &self,
        start_s: u64,
        run_duration: Duration,
    ) -> impl Iterator<Item = (EstimatedRequest, Duration)> {
        let start = Duration::from_secs(start_s);
        let length = run_duration.saturating_sub(start).min(END_OF_SECOND);
        let total = (request_count(&self.by_node) + self.failed) as u32;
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

/// A line of the log cannot be decoded, or does not belong to this run.
struct InvalidLine;

/// Adds the latencies in one line of the log to their second.
fn add_line(seconds: &mut BTreeMap<u64, Second>, line: &IntervalLogHistogram<'_>) -> Result<(), InvalidLine> {
    let encoded = BASE64_STANDARD.decode(line.encoded_histogram()).map_err(|_| InvalidLine)?;
    let histogram: Histogram<u64> = Deserializer::new().deserialize(&mut &encoded[..]).map_err(|_| InvalidLine)?;
    let second = seconds.get_mut(&line.start_timestamp().as_secs()).ok_or(InvalidLine)?;
    // A histogram without a tag only repeats the latencies of the tagged ones.
    let Some(tag) = line.tag() else { return Ok(()) };

    for step in histogram.iter_recorded() {
        let micros = histogram.median_equivalent(step.value_iterated_to());
        let count = step.count_at_value();
        if let Some(number) = tag.strip_prefix("node") {
            let node = NodeId(number.parse().map_err(|_| InvalidLine)?);
            second.by_node.push(Bucket { micros, count, label: node });
        } else {
            let kind = LoadRequestKind::from_name(&tag).ok_or(InvalidLine)?;
            second.by_kind.push(Bucket { micros, count, label: kind });
        }
    }
    Ok(())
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

fn request_count<T>(buckets: &[Bucket<T>]) -> u64 {
    saturating_sum(buckets.iter().map(|bucket| bucket.count))
}

fn saturating_sum(counts: impl Iterator<Item = u64>) -> u64 {
    counts.fold(0, u64::saturating_add)
}

fn truncate_to_micros(time: Duration) -> Duration {
    Duration::from_micros(time.as_micros() as u64)
}
