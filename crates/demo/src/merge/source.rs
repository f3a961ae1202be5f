//! Reads the runs to merge: their reports, interval logs and events.

use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use base64::prelude::{BASE64_STANDARD, Engine};
use hdrhistogram::Histogram;
use hdrhistogram::serialization::Deserializer;
use hdrhistogram::serialization::interval_log::{IntervalLogIterator, LogEntry};
use image_cloud_base::id::NodeId;
use image_cloud_client::web::dashboard::replay::RecordedRunError;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::compare_runs::read_report_as;
use crate::statistics::{LatencySummary, LoadTestMetrics, TimelineBucket};

/// The part of `report.json` that can be merged. A merged report has the same fields.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct MergeableReport {
    pub host: Map<String, Value>,
    pub run: RunSettings,
    /// Empty in the reports of earlier releases.
    #[serde(default)]
    pub conditions: Map<String, Value>,
    pub metrics: LoadTestMetrics,
    pub totals: Totals,
    pub by_operation: BTreeMap<String, LatencySummary>,
    pub by_node: BTreeMap<NodeId, LatencySummary>,
    pub errors: BTreeMap<String, u64>,
    pub timeline: Vec<TimelineBucket>,
    /// The single runs in a merged report. Empty for a single run.
    #[serde(default)]
    pub merged_from: Vec<SingleRun>,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct RunSettings {
    pub id: String,
    pub started_unix_ms: u64,
    pub clients: u32,
    pub rate: Option<f64>,
    pub partial: bool,
    #[serde(flatten)]
    pub others: Map<String, Value>,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Totals {
    pub duration_s: f64,
    /// Request and byte counts, all of which add up.
    #[serde(flatten)]
    pub counts: BTreeMap<String, u64>,
}

impl Totals {
    pub fn count(&self, name: &str) -> u64 {
        self.counts.get(name).copied().unwrap_or(0)
    }
}

/// A run that was recorded by one `demo` process.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct SingleRun {
    pub id: String,
    /// The path from which it was first merged.
    pub path: String,
    pub started_unix_ms: u64,
    pub duration_s: f64,
    pub clients: u32,
    pub requests: u64,
    pub metrics: LoadTestMetrics,
}

/// One line of `run.hlog`. Histograms stay encoded, because a decoded one takes about 100 KiB.
#[derive(Clone, Debug)]
pub struct Interval {
    pub second: u64,
    /// An operation, `nodeN`, or empty for all requests.
    pub tag: String,
    encoded: Vec<u8>,
}

impl Interval {
    pub fn decode(&self) -> Result<Histogram<u64>, String> {
        Deserializer::new().deserialize(&mut &self.encoded[..]).map_err(|error| error.to_string())
    }
}

#[derive(Clone, Debug)]
pub struct SourceRun {
    pub path: String,
    pub report: MergeableReport,
    pub intervals: Vec<Interval>,
    /// The lines of `events.jsonl`.
    pub events: Vec<Value>,
    /// The number of lines of `events.jsonl` that are not valid JSON.
    pub corrupt_events: u64,
}

impl SourceRun {
    /// Reads a run from its directory or its `report.json`.
    pub fn read(path: &Path) -> Result<SourceRun, RecordedRunError> {
        let report: MergeableReport = read_report_as(path)?;
        let directory = if path.is_dir() { path } else { path.parent().unwrap_or(path) };
        let hlog_path = directory.join("run.hlog");
        let corrupt = |why: String| RecordedRunError::Damaged { path: hlog_path.clone(), why };
        let hlog = fs::read(&hlog_path).map_err(|source| match source.kind() {
            ErrorKind::NotFound => corrupt("the file is missing".to_owned()),
            _ => RecordedRunError::File { path: hlog_path.clone(), source },
        })?;
        let intervals = parse_hlog(&hlog, &report).map_err(corrupt)?;
        // Events serve only the replay, so a run without them can still be merged.
        let (events, corrupt_events) = parse_events(&fs::read(directory.join("events.jsonl")).unwrap_or_default());
        Ok(SourceRun { path: path.display().to_string(), report, intervals, events, corrupt_events })
    }

    /// Returns this run, or the runs from which it was merged.
    pub fn single_runs(&self) -> Vec<SingleRun> {
        let MergeableReport { run, totals, metrics, merged_from, .. } = &self.report;
        if !merged_from.is_empty() {
            return merged_from.clone();
        }
        vec![SingleRun {
            id: run.id.clone(),
            path: self.path.clone(),
            started_unix_ms: run.started_unix_ms,
            duration_s: totals.duration_s,
            clients: run.clients,
            requests: totals.count("requests"),
            metrics: metrics.clone(),
        }]
    }
}

/// Parses JSON lines. Returns the events and the number of corrupt lines.
pub fn parse_events(jsonl: &[u8]) -> (Vec<Value>, u64) {
    let lines = jsonl.split(|byte| *byte == b'\n').filter(|line| !line.trim_ascii().is_empty());
    let events: Vec<Value> = lines.clone().filter_map(|line| serde_json::from_slice(line).ok()).collect();
    let corrupt = lines.count() - events.len();
    (events, corrupt as u64)
}

/// Parses an interval log and checks that it is complete.
pub fn parse_hlog(hlog: &[u8], report: &MergeableReport) -> Result<Vec<Interval>, String> {
    let (mut intervals, mut samples) = (Vec::new(), 0u64);
    for entry in IntervalLogIterator::new(hlog) {
        let entry = entry.map_err(|_| "a line is not part of an HdrHistogram interval log".to_owned())?;
        let LogEntry::Interval(line) = entry else { continue };
        let interval = Interval {
            second: line.start_timestamp().as_secs(),
            tag: line.tag().map(|tag| tag.as_str().to_owned()).unwrap_or_default(),
            encoded: BASE64_STANDARD.decode(line.encoded_histogram()).map_err(|error| error.to_string())?,
        };
        let histogram = interval.decode()?;
        samples = samples.saturating_add(if interval.tag.is_empty() { histogram.len() } else { 0 });
        intervals.push(interval);
    }
    match report.totals.count("successful") {
        successful if successful == samples => Ok(intervals),
        successful => {
            Err(format!("it has {samples} latencies, but report.json counts {successful} successful requests"))
        }
    }
}
