//! Computes the report of a recorded run, in two passes over its requests.

use std::time::Duration;

use image_cloud_base::cli::ShellSyntax;
use image_cloud_base::protocol::event::NodeEvent;

use super::backlog::BacklogMeter;
use super::bottleneck::find_bottleneck;
use super::election_messages::count_messages;
use super::failure_impact::{Span, measure_impact};
use super::job_time::JobTimeSums;
use super::leadership::extract_elections;
use super::narrative;
use super::outages::find_failures;
use super::report::{
    AttemptStats, Bottleneck, Concurrency, LoadBalancingStats, LoadTestReport, LoadTestTotals, ReportAdditions,
    RunReport, ThresholdResult,
};
use super::silences::SilenceNarrower;
use super::statistics::{RequestStatistics, StatisticsBuilder};
use super::threshold::MetricThreshold;
use super::timeline::{OfferedLoad, ends_in_run, timeline};
use super::utilization_meter::UtilizationMeter;
use crate::cluster::node_stats::NodeReportRow;
use crate::record::manifest::RunManifest;
use crate::record::metrics::LoadTestMetrics;
use crate::record::request_csv::{self, RequestSource};
use crate::record::run_directory::{REPORT_FILES, TAGGED_LOG_FILE};
use crate::record::run_record::{MANIFEST_FILE, MAX_DURATION, RunRecord, SCHEMA_VERSION};

/// A timed run gets a note if its last responses extend it beyond this multiple of its duration.
const MAX_UNNOTED_OVERRUN: f64 = 1.1;

/// Returns the report of a run directory.
pub(crate) fn report_of(record: &RunRecord) -> RunReport {
    let mut report = analyze(&record.manifest, &record.events, record.requests.as_ref());
    let files = REPORT_FILES.into_iter().chain([request_csv::FILE_NAME, MANIFEST_FILE, TAGGED_LOG_FILE]);
    report.files = files.map(|name| record.directory.join(name).display().to_string()).collect();
    report.notes.extend(record.warnings.iter().cloned());
    let election_messages = count_messages(&report, &record.manifest.cluster.usage);
    let RunManifest { command: options, node_settings, merged_from, .. } = &record.manifest;
    let paths = merged_from.iter().map(|run| format!(" {}", ShellSyntax::NATIVE.quote(&run.path)));
    let merge = paths.reduce(|list, path| list + &path).map(|paths| format!("demo merge{paths}"));
    let (command, options) = (options.as_ref().map(ToString::to_string).or(merge), options.clone());
    RunReport {
        base: report,
        added: ReportAdditions { command, options, node_settings: node_settings.clone(), election_messages },
    }
}

pub(crate) fn analyze(manifest: &RunManifest, events: &[NodeEvent], requests: &dyn RequestSource) -> LoadTestReport {
    let start_ms = manifest.run.started_unix_ms;
    let (mut builder, mut job_times, mut load) =
        (StatisticsBuilder::default(), JobTimeSums::default(), OfferedLoad::default());
    let timeline = || timeline(requests, manifest.conditions.warm_up());
    let mut narrower = SilenceNarrower::new(&manifest.cluster.silences, start_ms);
    let mut whole_run = Span::new((0.0, f64::INFINITY), 0);
    for record in timeline().filter(ends_in_run) {
        record.successful_node().inspect(|_| whole_run.record_response(record.finished.as_secs_f64()));
        builder.add(&record);
        load.add(&record);
        if !record.is_warm_up {
            job_times.add(&record);
        }
        narrower.add(&record);
    }
    let (end, mut statistics) = (builder.end(), builder.finish());
    // Each request of an open loop stands for one interval of the schedule, however soon the last one completes.
    let schedule_s = manifest.conditions.schedule_s(&manifest.run, statistics.requests);
    let schedule = schedule_s.and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
    statistics.duration = statistics.duration.max(schedule.unwrap_or_default().min(MAX_DURATION));

    let end_ms = manifest.cluster.until_ms.max(start_ms.saturating_add(end.as_millis() as u64));
    let (mut failures, connection_losses) = find_failures(manifest, events, &narrower.finish(end_ms), end_ms);
    let full_load = load.full_load(manifest, end.as_secs_f64());
    let (mut meter, mut backlog) = (UtilizationMeter::new(manifest, full_load), BacklogMeter::new(full_load));
    let records = timeline().inspect(|record| meter.add(record)).filter(ends_in_run).inspect(|record| {
        if manifest.run.rate.is_some() && record.successful_node().is_some() {
            backlog.add(record);
        }
    });
    let periods = measure_impact(&mut failures, records, end.as_secs_f64(), &manifest.writes);
    let duration_s = Some(statistics.duration.as_secs_f64()).filter(|seconds| *seconds > 0.0);
    let requests_per_sec = duration_s.map_or(0.0, |seconds| load.responses as f64 / seconds);
    let metrics = LoadTestMetrics { requests_per_sec, ..statistics.metrics() };
    let thresholds: Vec<MetricThreshold> = manifest.thresholds.iter().filter_map(|text| text.parse().ok()).collect();
    let mut report = LoadTestReport {
        elections: extract_elections(events, start_ms),
        failures,
        connection_losses,
        periods,
        longest_gap_ms: whole_run.ending_at(end.as_secs_f64()).longest_gap_ms(),
        ..summarize_requests(manifest, &statistics, metrics, &thresholds)
    };
    report.attempts.retries = load.retries;
    report.concurrency = duration_s.map(|seconds| Concurrency {
        mean_in_flight: load.in_flight.as_secs_f64() / seconds,
        target_in_flight: manifest.target_in_flight,
        // Views do not report their time on the node, and most requests of that workload are views.
        on_node_fraction: job_times.on_node_fraction().filter(|_| manifest.run.operation != "share"),
        job_time: job_times.means(),
        peak_clients: manifest.conditions.ramp_s.and(manifest.target_in_flight).map(|_| load.peak_clients()),
        limited_by: Bottleneck::Unknown,
        explanation: String::new(),
        utilization: meter.finish(&report),
        backlog: backlog.finish(manifest.conditions.arrivals == "poisson"),
    });
    if let Some((verdict, run)) =
        report.utilization().map(|usage| find_bottleneck(&report, usage)).zip(report.concurrency.as_mut())
    {
        (run.limited_by, run.explanation) = verdict;
    }
    report.notes.extend(notes(manifest, end.as_secs_f64()));
    report.story = narrative::summarize(&report);
    report
}

/// Returns the parts of the report that do not depend on the cluster's history.
pub(super) fn summarize_requests(
    manifest: &RunManifest,
    statistics: &RequestStatistics,
    metrics: LoadTestMetrics,
    thresholds: &[MetricThreshold],
) -> LoadTestReport {
    let RunManifest { tool, host, run, conditions, mut images, cluster, demo_process, verification, .. } =
        manifest.clone();
    for (index, row) in images.iter_mut().enumerate() {
        let (responses, bytes) = statistics.by_picture.get(&index).copied().unwrap_or_default();
        (row.answers, row.mean_answer_bytes) = (responses, bytes.checked_div(responses));
    }
    let mut nodes = cluster.nodes;
    let unobserved =
        statistics.by_node.keys().filter(|node| !manifest.cluster.nodes.iter().any(|row| row.node == **node));
    nodes.extend(unobserved.map(|node| NodeReportRow { node: *node, ..NodeReportRow::default() }));
    for row in &mut nodes {
        row.answers = statistics.by_node.get(&row.node).map_or(0, |latencies| latencies.count());
    }
    let by_operation = statistics.by_operation.iter();
    LoadTestReport {
        schema_version: SCHEMA_VERSION,
        totals: LoadTestTotals {
            duration_s: statistics.duration.as_secs_f64(),
            requests: statistics.requests,
            planned: manifest.planned.unwrap_or(statistics.requests),
            successful: statistics.successful,
            failed: statistics.requests - statistics.successful,
            wrong: statistics.wrong,
            not_sent: statistics.not_sent,
            bytes_in: statistics.bytes_in,
            bytes_out: statistics.bytes_out,
        },
        load_balancing: LoadBalancingStats {
            decisions: statistics.decisions.clone(),
            jain_index: statistics.balance(nodes.len()),
        },
        by_operation: by_operation.map(|(name, latencies)| ((*name).to_owned(), latencies.into())).collect(),
        by_node: statistics.by_node.iter().map(|(node, latencies)| (*node, latencies.into())).collect(),
        service_time: (&statistics.service).into(),
        failed_requests: (&statistics.failed).into(),
        errors: statistics.failures.clone(),
        error_examples: statistics.failure_examples.clone(),
        attempts: AttemptStats {
            total: statistics.attempts,
            retries: statistics.attempts.saturating_sub(statistics.requests - statistics.not_sent),
            failed_by_reason: statistics.retries.clone(),
        },
        pictures: images,
        rights: manifest.rights.clone(),
        thresholds: ThresholdResult::evaluate_all(thresholds, &metrics),
        timeline: statistics.seconds.clone(),
        node_load: cluster.node_load,
        has_gaps_in_events: cluster.has_gaps,
        clocks: cluster.clocks,
        generator_limits: manifest.generator_limits.clone(),
        merged_from: manifest.merged_from.clone(),
        notes: manifest.notes.clone(),
        latencies: statistics.all.clone(),
        tool,
        host,
        run,
        conditions,
        metrics,
        nodes,
        demo_process,
        verification,
        ..LoadTestReport::default()
    }
}

fn notes(manifest: &RunManifest, end_s: f64) -> Vec<String> {
    let overrun = manifest.conditions.duration_s.filter(|duration_s| end_s > duration_s * MAX_UNNOTED_OVERRUN);
    let overrun = overrun.filter(|_| manifest.merged_from.is_empty()).map(|duration_s| {
        format!(
            "the last requests completed {:.1} s after sending stopped; throughput includes that time, so use a longer \
             --duration to measure the steady state",
            end_s - duration_s
        )
    });
    overrun.into_iter().chain(manifest.generator_limits.iter().map(|limit| limit.message.clone())).collect()
}
