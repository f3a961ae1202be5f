//! Reads `report.json`, which is the main record of a run from before 0.4.0.
//!
//! A report is normally computed from a [`RunRecord`]. This module also goes the other way, and reconstructs the record
//! from the report.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use image_cloud_protocol::event::{NodeEvent, NodeEventKind};
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::status::{ElectedCoordinator, NodeState};
use serde::Deserialize;
use serde::de::Error;
use serde_json::Value;

use super::histogram_requests::HistogramRequests;
use crate::analyze::failure::{NodeFailureReport, NodeUnavailabilityKind};
use crate::analyze::report::RunReport;
use crate::analyze::statistics::LatencyDistribution;
use crate::cluster::history::{ClusterObservations, Silence, confirmed_by};
use crate::record::manifest::RunManifest;
use crate::record::request_csv::{self, RequestCsv, RequestSource};
use crate::record::run_directory::TAGGED_LOG_FILE;
use crate::record::run_record::{
    EVENTS_FILE, MANIFEST_FILE, MAX_DURATION, RecordedRunError, RunRecord, describe_damaged_events, read_events,
    read_json,
};

pub(super) const REPORT_FILE: &str = "report.json";
/// The year 10000, which keeps arithmetic on times from overflowing.
const MAX_START_UNIX_MS: u64 = 253_402_300_800_000;
/// Limits how far a time in a damaged report can be from the start of the run.
const MAX_OFFSET_S: f64 = 1e9;
/// Allows for rounding when a recomputed mean latency is compared with the reported one.
const MEAN_TOLERANCE_MS: f64 = 1e-6;

/// Reads a report, given its run directory or the file itself.
pub(super) fn read(run: &Path) -> Result<RunReport, RecordedRunError> {
    let is_report = run.extension().is_some_and(|extension| extension == "json") && run.is_file();
    let path = if is_report { run.to_owned() } else { run.join(REPORT_FILE) };
    let is_missing = matches!(path.try_exists(), Ok(false));
    let is_other_file = run.is_file() && !is_report;
    if is_missing || is_other_file {
        return Err(RecordedRunError::NotFound(run.to_owned()));
    }
    parse_report(read_json(&path)?).map_err(|error| RecordedRunError::damaged(&path, error))
}

pub(crate) fn parse_report(mut json: Value) -> Result<RunReport, serde_json::Error> {
    // Every release wrote these. Other fields have defaults.
    let required = ["/run/id", "/metrics/success_rate", "/metrics/requests_per_sec", "/totals/requests", "/timeline"];
    if let Some(missing) = required.into_iter().find(|field| json.pointer(field).is_none()) {
        let field = missing.trim_start_matches('/').replace('/', ".");
        return Err(Error::custom(format_args!("missing field `{field}`")));
    }
    // A merge by 0.3.0 has null for each setting in which its runs differed. Such settings get their defaults.
    for settings in ["run", "host", "conditions"] {
        if let Some(Value::Object(fields)) = json.get_mut(settings) {
            fields.retain(|_, value| !value.is_null());
        }
    }

    let report = RunReport::deserialize(json)?;
    if !has_plausible_times(&report) {
        return Err(Error::custom("a time is out of range"));
    }
    Ok(report.with_derived_conditions())
}

fn has_plausible_times(report: &RunReport) -> bool {
    is_plausible_span(report.run.started_unix_ms, report.totals.duration_s)
        && report.merged_from.iter().all(|part| is_plausible_span(part.started_unix_ms, part.duration_s))
        && report.timeline.iter().all(|second| second.t <= MAX_DURATION.as_secs())
}

fn is_plausible_span(start_unix_ms: u64, duration_s: f64) -> bool {
    start_unix_ms < MAX_START_UNIX_MS && (0.0..=MAX_DURATION.as_secs_f64()).contains(&duration_s)
}

/// Reconstructs the record of a run from its report and its other files.
pub(super) fn to_record(directory: &Path, report: RunReport) -> Result<RunRecord, RecordedRunError> {
    // The checksum of the events is in the manifest, which is not available here.
    let expected_checksum = None;
    let (mut events, mut events_error) = read_events(directory, expected_checksum);
    // The analysis finds failures in the events and in the silences, which are periods in which a node did not respond.
    // A reported failure that has no event is therefore preserved as a silence.
    let unrecorded_failures = failures_without_event(&report, &events);
    let silences = collect_silences(&report, &unrecorded_failures);
    let lacks_expected_event = unrecorded_failures.into_iter().any(should_have_event);
    if events_error.is_none() && lacks_expected_event {
        let why = format!("it lacks a failure from {REPORT_FILE}");
        events_error = Some(RecordedRunError::damaged(&directory.join(EVENTS_FILE), why));
    }

    let mut warnings = Vec::new();
    if let Some(error) = &events_error {
        warnings.push(describe_damaged_events(error));
    }
    if let Some(warning) = missing_manifest_warning(directory, &report) {
        warnings.push(warning);
    }
    let requests = read_requests(directory, &report, &mut warnings)?;
    add_missing_elections(&report, &mut events);

    let has_gaps = events_error.is_some() || report.has_gaps_in_events;
    let manifest = to_manifest(report, silences, has_gaps);
    Ok(RunRecord { directory: directory.to_owned(), manifest, events, requests, warnings })
}

/// Reconstructs a run's manifest. `has_gaps` says whether some of the nodes' events are missing.
fn to_manifest(report: RunReport, silences: Vec<Silence>, has_gaps: bool) -> RunManifest {
    let RunReport { tool, host, run, conditions, nodes, node_load, clocks, generator_limits, mut notes, .. } = report;
    // A report repeats the load generator's limits in its notes, but a manifest does not.
    notes.retain(|note| !generator_limits.iter().any(|limit| limit.message == *note));
    let has_fixed_count = conditions.duration_s.is_none();
    // A closed-loop client keeps one request in flight, except with `--op share`.
    let has_one_request_per_client = run.rate.is_none() && !run.is_sharing();
    RunManifest {
        planned: has_fixed_count.then_some(report.totals.planned),
        target_in_flight: has_one_request_per_client.then_some(run.clients),
        images: report.images,
        node_settings: report.node_settings,
        inherited_conditions: report.effective_conditions,
        warnings: report.warnings,
        replicas: report.replicas,
        simulated_loads: report.simulated_loads,
        cluster: ClusterObservations { nodes, node_load, clocks, silences, has_gaps, ..ClusterObservations::default() },
        rights: report.rights,
        merged_from: report.merged_from,
        demo_process: report.demo_process,
        verification: report.verification,
        generator_limits,
        notes,
        tool,
        host,
        run,
        conditions,
        ..RunManifest::default()
    }
}

/// Returns a warning if the run had a manifest, which is gone.
pub(super) fn missing_manifest_warning(directory: &Path, report: &RunReport) -> Option<String> {
    let path = directory.join(MANIFEST_FILE);
    let is_missing = lists_file(report, MANIFEST_FILE) && directory.is_dir() && !path.exists();
    is_missing.then(|| format!("{} is missing; using {REPORT_FILE} instead", path.display()))
}

fn lists_file(report: &RunReport, name: &str) -> bool {
    report.files.iter().any(|file| file.ends_with(name))
}

/// Converts seconds since the start of the run to Unix milliseconds.
fn unix_ms(report: &RunReport, at_s: f64) -> u64 {
    let offset_ms = at_s.clamp(-MAX_OFFSET_S, MAX_OFFSET_S) * 1000.0;
    report.run.started_unix_ms.saturating_add_signed(offset_ms.round() as i64)
}

/// Adds an event for each election that only the report has. With `--attach`, events were recorded from the start of
/// the load, so they lack the cluster's first election.
fn add_missing_elections(report: &RunReport, events: &mut Vec<NodeEvent>) {
    let election_events = events.iter().filter(|event| matches!(event.what, NodeEventKind::Elected(_)));
    let recorded: BTreeSet<ElectedCoordinator> = election_events.filter_map(confirmed_by).collect();
    for election in &report.elections {
        let coordinator = election.result.coordinator;
        if recorded.contains(&coordinator) {
            continue;
        }
        events.push(NodeEvent {
            // The report does not have the event's sequence number.
            seq: 0,
            at_unix_ms: unix_ms(report, election.at_s),
            node: coordinator.node,
            term: coordinator.term,
            state: NodeState::Active,
            what: NodeEventKind::Elected(election.result.clone()),
        });
    }
}

/// Returns the report's failures for which the failed node has no event at the time when the failure started.
fn failures_without_event<'a>(report: &'a RunReport, events: &[NodeEvent]) -> Vec<&'a NodeFailureReport> {
    let event_times: BTreeSet<_> = events.iter().map(|event| (event.node, event.at_unix_ms)).collect();
    let has_event =
        |failure: &NodeFailureReport| event_times.contains(&(failure.node, unix_ms(report, failure.from_s)));
    report.failures.iter().filter(|failure| !has_event(failure)).collect()
}

/// A failure has an event unless the node simply stopped responding, or failed before the load started.
fn should_have_event(failure: &NodeFailureReport) -> bool {
    failure.loss != NodeUnavailabilityKind::Silent && failure.from_s >= 0.0
}

/// Converts `failures` and the report's lost connections to silences: periods in which a node did not respond.
fn collect_silences(report: &RunReport, failures: &[&NodeFailureReport]) -> Vec<Silence> {
    let mut silences = Vec::new();
    for failure in failures {
        silences.push(silence(report, failure.node, failure.from_s, failure.until_s));
    }
    for loss in &report.connection_losses {
        let lost_contact = silence(report, loss.node, loss.from_s, loss.until_s);
        // Unlike a failure, a lost connection does not show that the node was down.
        silences.push(Silence { is_down: false, had_heartbeats: loss.was_running, ..lost_contact });
    }
    silences
}

fn silence(report: &RunReport, node: NodeId, from_s: f64, until_s: Option<f64>) -> Silence {
    Silence::of_failure(node, unix_ms(report, from_s), until_s.map(|at_s| unix_ms(report, at_s)))
}

/// Opens `requests.csv`. If it is missing, estimates the requests from the histograms and adds a warning.
fn read_requests(
    directory: &Path,
    report: &RunReport,
    warnings: &mut Vec<String>,
) -> Result<Box<dyn RequestSource>, RecordedRunError> {
    let path = directory.join(request_csv::FILE_NAME);
    if !path.exists() {
        warnings.push(format!(
            "{} is missing, so its rows were estimated from histograms: latencies and nodes are accurate, but times and \
             gaps only to a second, and attempts and placements are not counted",
            path.display()
        ));
        // Before 0.5.0, the histograms by node and by operation were in run.hlog.
        let log_name = if lists_file(report, TAGGED_LOG_FILE) { TAGGED_LOG_FILE } else { "run.hlog" };
        return Ok(Box::new(HistogramRequests::read(&directory.join(log_name), report)?));
    }

    // The timeline has one entry per second of the measured load. The times of warm-up rows count from the start of the
    // warm-up, so they can be later by its length.
    let max_end = Duration::from_secs(report.timeline.len() as u64) + report.conditions.warm_up();
    let csv = RequestCsv::open(directory, &report.images, max_end);
    let csv = csv.map_err(|error| RecordedRunError::from_io(&path, error))?;
    if !matches_report(&csv, report) {
        return Err(RecordedRunError::damaged(&path, format!("its requests differ from those in {REPORT_FILE}")));
    }
    Ok(Box::new(csv))
}

/// Returns whether the rows add up to the report's request counts and mean latency.
fn matches_report(csv: &RequestCsv, report: &RunReport) -> bool {
    let mut requests = 0;
    let mut latencies = LatencyDistribution::default();
    for record in csv.records() {
        requests += 1;
        if record.successful_node().is_some() {
            latencies.record(record.latency());
        }
    }
    let mean = latencies.summary().map_or(0.0, |ms| ms.mean);
    let reported_mean = report.metrics.latency_ms.as_ref().map_or(0.0, |ms| ms.mean);
    if (mean - reported_mean).abs() > MEAN_TOLERANCE_MS {
        return false;
    }
    requests == report.totals.requests && latencies.count() == report.totals.successful
}
