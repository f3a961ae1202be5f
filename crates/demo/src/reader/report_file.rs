//! Reads `report.json`, which is the main record of a run from before 0.4.0.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use image_cloud_base::protocol::event::{NodeEvent, NodeEventKind};
use image_cloud_base::protocol::status::{ElectedCoordinator, NodeState};
use serde::Deserialize;
use serde::de::Error;
use serde_json::Value;

use super::histogram_requests::HistogramRequests;
use crate::analyze::failure::NodeUnavailabilityKind;
use crate::analyze::in_memory::UnresponsivePeriod;
use crate::analyze::report::{LoadTestReport, ReportAdditions, RunReport};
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

/// Reads a report, given its run directory or the file itself.
pub(super) fn read(run: &Path) -> Result<RunReport, RecordedRunError> {
    let is_report = run.extension().is_some_and(|extension| extension == "json") && run.is_file();
    let path = if is_report { run.to_owned() } else { run.join(REPORT_FILE) };
    if matches!(path.try_exists(), Ok(false)) || run.is_file() != is_report {
        return Err(RecordedRunError::NotFound(run.to_owned()));
    }
    parse_report(read_json(&path)?).map_err(|error| RecordedRunError::damaged(&path, error))
}

pub(crate) fn parse_report(mut json: Value) -> Result<RunReport, serde_json::Error> {
    // Every release wrote these. Other fields have defaults.
    let required = ["/run/id", "/metrics/success_rate", "/metrics/requests_per_sec", "/totals/requests", "/timeline"];
    if let Some(missing) = required.into_iter().find(|field| json.pointer(field).is_none()) {
        return Err(Error::custom(format_args!("missing field `{}`", missing[1..].replace('/', "."))));
    }
    // A merge by 0.3.0 has null for each setting in which its runs differed.
    for settings in ["run", "host", "conditions"] {
        json.get_mut(settings)
            .and_then(Value::as_object_mut)
            .into_iter()
            .for_each(|fields| fields.retain(|_, value| !value.is_null()));
    }
    let (added, report) = (ReportAdditions::deserialize(&json)?, LoadTestReport::deserialize(json)?);
    let parts = report.merged_from.iter().map(|part| (part.started_unix_ms, part.duration_s));
    let mut spans = parts.chain([(report.run.started_unix_ms, report.totals.duration_s)]);
    let is_plausible = spans.all(|(start_ms, seconds)| {
        start_ms < MAX_START_UNIX_MS && (0.0..=MAX_DURATION.as_secs_f64()).contains(&seconds)
    }) && report.timeline.iter().all(|second| second.t <= MAX_DURATION.as_secs());
    if is_plausible { Ok(RunReport { base: report, added }) } else { Err(Error::custom("a time is out of range")) }
}

/// Reconstructs the record of a run from its report and its other files.
pub(super) fn to_record(directory: &Path, report: RunReport) -> Result<RunRecord, RecordedRunError> {
    let RunReport { base: report, added } = report;
    let (mut events, damage) = read_events(directory, None);
    let (silences, is_event_missing) = silences(&report, &events);
    let incomplete =
        || RecordedRunError::damaged(&directory.join(EVENTS_FILE), format!("it lacks a failure from {REPORT_FILE}"));
    let damage = damage.or_else(|| is_event_missing.then(incomplete));
    let mut warnings = Vec::from_iter(damage.iter().map(describe_damaged_events));
    warnings.extend(missing_manifest_warning(directory, &report));
    let requests = read_requests(directory, &report, &mut warnings)?;
    // The events of an attached cluster began with the load, after the first election.
    let is_election = |event: &&NodeEvent| matches!(event.what, NodeEventKind::Elected(_));
    let recorded: BTreeSet<_> = events.iter().filter(is_election).filter_map(confirmed_by).collect();
    for election in report.elections.iter().filter(|election| !recorded.contains(&election.result.coordinator)) {
        let (ElectedCoordinator { term, node }, what) =
            (election.result.coordinator, NodeEventKind::Elected(election.result.clone()));
        events.push(NodeEvent {
            seq: 0,
            at_unix_ms: millis(&report, election.at_s),
            node,
            term,
            state: NodeState::Active,
            what,
        });
    }
    let has_gaps = damage.is_some() || report.has_gaps_in_events;
    let LoadTestReport { tool, host, run, conditions, nodes, node_load, clocks, generator_limits, mut notes, .. } =
        report;
    notes.retain(|note| !generator_limits.iter().any(|limit| limit.message == *note));
    let manifest = RunManifest {
        planned: Some(report.totals.planned).filter(|_| conditions.duration_s.is_none()),
        target_in_flight: Some(run.clients).filter(|_| run.rate.is_none() && run.operation != "share"),
        images: report.pictures,
        node_settings: added.node_settings,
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
    };
    Ok(RunRecord { directory: directory.to_owned(), manifest, events, requests, warnings })
}

/// Returns a warning if the run had a manifest, which is gone.
pub(super) fn missing_manifest_warning(directory: &Path, report: &LoadTestReport) -> Option<String> {
    let path = directory.join(MANIFEST_FILE);
    let is_missing =
        report.files.iter().any(|file| file.ends_with(MANIFEST_FILE)) && directory.is_dir() && !path.exists();
    is_missing.then(|| format!("{} is missing; using {REPORT_FILE} instead", path.display()))
}

fn millis(report: &LoadTestReport, at_s: f64) -> u64 {
    report.run.started_unix_ms.saturating_add_signed((at_s.clamp(-1e9, 1e9) * 1000.0).round() as i64)
}

/// Returns the report's lost connections and the failures that have no event, and whether one of them should have.
fn silences(report: &LoadTestReport, events: &[NodeEvent]) -> (Vec<Silence>, bool) {
    let silence = |node, from_s, until_s: Option<f64>| {
        Silence::from(UnresponsivePeriod {
            node,
            from_unix_ms: millis(report, from_s),
            until_unix_ms: until_s.map(|at_s| millis(report, at_s)),
        })
    };
    let times: BTreeSet<_> = events.iter().map(|event| (event.node, event.at_unix_ms)).collect();
    let unreported =
        || report.failures.iter().filter(|failure| !times.contains(&(failure.node, millis(report, failure.from_s))));
    let losses = report.connection_losses.iter().map(|loss| Silence {
        is_down: false,
        had_heartbeats: loss.was_running,
        ..silence(loss.node, loss.from_s, loss.until_s)
    });
    let silences = unreported().map(|failure| silence(failure.node, failure.from_s, failure.until_s)).chain(losses);
    (
        silences.collect(),
        unreported().any(|failure| failure.loss != NodeUnavailabilityKind::Silent && failure.from_s >= 0.0),
    )
}

fn read_requests(
    directory: &Path,
    report: &LoadTestReport,
    warnings: &mut Vec<String>,
) -> Result<Box<dyn RequestSource>, RecordedRunError> {
    let path = directory.join(request_csv::FILE_NAME);
    if !path.exists() {
        warnings.push(format!(
            "{} is missing, so its rows were estimated from histograms: latencies and nodes are accurate, but times and \
             gaps only to a second, and attempts and placements are not counted",
            path.display()
        ));
        // Before 0.5.0, run.hlog had the tags.
        let log =
            if report.files.iter().any(|file| file.ends_with(TAGGED_LOG_FILE)) { TAGGED_LOG_FILE } else { "run.hlog" };
        return Ok(Box::new(HistogramRequests::read(&directory.join(log), report)?));
    }
    let max_end = Duration::from_secs(report.timeline.len() as u64) + report.conditions.warm_up();
    let csv = RequestCsv::open(directory, &report.pictures, max_end);
    let csv = csv.map_err(|error| RecordedRunError::from_io(&path, error))?;
    let (mut requests, mut latencies) = (0, LatencyDistribution::default());
    for record in csv.records() {
        requests += 1;
        record.successful_node().inspect(|_| latencies.record(record.latency()));
    }
    let [mean, reported_mean] =
        [&latencies.summary(), &report.metrics.latency_ms].map(|ms| ms.as_ref().map_or(0.0, |ms| ms.mean));
    if (requests, latencies.count()) != (report.totals.requests, report.totals.successful)
        || (mean - reported_mean).abs() > 1e-6
    {
        return Err(RecordedRunError::damaged(&path, format!("its requests differ from those in {REPORT_FILE}")));
    }
    Ok(Box::new(csv))
}
