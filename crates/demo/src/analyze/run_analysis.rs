//! Computes the report of a recorded run, in two passes over its requests.
//!
//! The first pass gathers the totals, and shows when nodes were down and when the load was at its full size. The second
//! pass measures what happened in those periods.
//!
//! An open loop sends requests on a schedule, at a target rate. In a closed loop, each client waits for a response
//! before it sends again. A run may start with a warm-up, whose requests are left out of the request statistics.

use std::time::Duration;

use image_cloud_base::cli::ShellSyntax;
use image_cloud_protocol::event::NodeEvent;

use super::backlog::BacklogMeter;
use super::balance::describe_simulated_loads;
use super::bottleneck::find_bottleneck;
use super::columns::narrow_columns;
use super::election_messages::count_messages;
use super::failure_impact::{Span, measure_impact};
use super::job_time::JobTimeSums;
use super::leadership::extract_elections;
use super::narrative;
use super::outages::find_failures;
use super::report::{
    AttemptStats, Bottleneck, Concurrency, LoadBalancingStats, LoadTestTotals, RunReport, ThresholdResult,
};
use super::silences::{QuietPeriod, SilenceNarrower};
use super::statistics::{RequestStatistics, StatisticsBuilder};
use super::threshold::MetricThreshold;
use super::throughput::{ThroughputMeter, limit_to_clients};
use super::timeline::{OfferedLoad, ends_after_warm_up, requests_in_order};
use super::utilization::Utilization;
use super::utilization_meter::UtilizationMeter;
use crate::cluster::node_settings::NodeSettings;
use crate::cluster::node_stats::NodeReportRow;
use crate::record::condition_list::ConditionList;
use crate::record::manifest::RunManifest;
use crate::record::metrics::LoadTestMetrics;
use crate::record::request_csv::{self, RequestSource};
use crate::record::run_directory::{
    HISTOGRAM_CHART_FILE, LOAD_CHART_FILE, PERCENTILE_CHART_FILE, REPORT_FILES, TAGGED_LOG_FILE,
};
use crate::record::run_record::{MANIFEST_FILE, MAX_DURATION, RunRecord, SCHEMA_VERSION};

/// A timed run gets a note if its last responses extend it beyond this multiple of its duration.
const NOTABLE_OVERRUN: f64 = 1.1;

/// Returns the report of a run directory.
pub(crate) fn report_of(record: &RunRecord) -> RunReport {
    let mut report = analyze(&record.manifest, &record.events, record.requests.as_ref());
    report.files =
        file_names(&report).into_iter().map(|name| record.directory.join(name).display().to_string()).collect();
    report.notes.extend(record.warnings.iter().cloned());
    let manifest = &record.manifest;
    // The story ends with the nodes' shares, which these loads explain.
    report.story.extend(describe_simulated_loads(&manifest.simulated_loads));
    let mut warnings = manifest.warnings.clone();
    // A manifest that was reconstructed from a report already has this warning.
    if let Some(warning) = no_random_failure_warning(manifest, &report)
        && !warnings.contains(&warning)
    {
        report.notes.push(warning.clone());
        warnings.push(warning);
    }
    RunReport {
        election_messages: count_messages(&report, &manifest.cluster.usage),
        command: repeat_command(manifest),
        options: manifest.command.clone(),
        node_settings: manifest.node_settings.clone(),
        narrow_columns: narrow_columns(&report, record.requests.as_ref()),
        effective_conditions: ConditionList::of(manifest),
        not_reproduced: manifest.not_reproduced.clone(),
        replicas: manifest.replicas.clone(),
        simulated_loads: manifest.simulated_loads.clone(),
        warnings,
        ..report
    }
}

/// Returns the files of a run, apart from the node logs.
fn file_names(report: &RunReport) -> Vec<&'static str> {
    let mut names = Vec::from(REPORT_FILES);
    names.extend([request_csv::FILE_NAME, MANIFEST_FILE, TAGGED_LOG_FILE]);
    if report.node_load.highest().is_some() {
        names.push(LOAD_CHART_FILE);
    }
    if report.metrics.latency_ms.is_some() {
        names.extend([HISTOGRAM_CHART_FILE, PERCENTILE_CHART_FILE]);
    }
    names
}

fn no_random_failure_warning(manifest: &RunManifest, report: &RunReport) -> Option<String> {
    let has_own_nodes = report.run.attached.is_empty() && manifest.merged_from.is_empty();
    let expects_failures = report.run.failures == "random" && has_own_nodes && report.has_node_logs();
    if !expects_failures || !report.failures.is_empty() || report.has_gaps_in_events {
        return None;
    }
    let setting = |key: &str| manifest.node_settings.get(key)?.as_f64();
    let defaults = NodeSettings::default().failures;
    let every_s = setting("failures.every_s").unwrap_or(defaults.every_s);
    let percent = 100.0 * setting("failures.probability").unwrap_or(defaults.probability);
    Some(format!(
        "--failures random failed no node, because each has a {percent:.0}% chance only every {every_s} s; hint: use a \
         longer --duration, or --failures scenario"
    ))
}

/// Returns the command that repeats the run, or the merge that produced it.
fn repeat_command(manifest: &RunManifest) -> Option<String> {
    if let Some(command) = &manifest.command {
        return Some(command.to_string());
    }
    if manifest.merged_from.is_empty() {
        return None;
    }
    let paths: String =
        manifest.merged_from.iter().map(|run| format!(" {}", ShellSyntax::NATIVE.quote(&run.path))).collect();
    Some(format!("demo merge{paths}"))
}

pub(crate) fn analyze(manifest: &RunManifest, events: &[NodeEvent], requests: &dyn RequestSource) -> RunReport {
    let first_pass = FirstPass::run(manifest, requests);
    let (mut failures, connection_losses) =
        find_failures(manifest, events, &first_pass.quiet_periods, first_pass.observed_until_ms);

    // In the second pass, both meters see the records as `measure_impact` reads them, which saves a third pass.
    let full_load_period = first_pass.load.full_load_period(manifest, first_pass.end_s);
    let mut utilization_meter = UtilizationMeter::new(manifest, full_load_period);
    let mut backlog_meter = BacklogMeter::new(full_load_period);
    let is_open_loop = manifest.run.rate.is_some();
    let records = requests_in_order(requests, manifest.conditions.warm_up()).inspect(|record| {
        // Utilization also uses requests that ended in the warm-up, because they show how fast a transfer can be.
        utilization_meter.add(record);
        if is_open_loop && ends_after_warm_up(record) && record.successful_node().is_some() {
            backlog_meter.add(record);
        }
    });
    let mut periods =
        measure_impact(&mut failures, records.filter(ends_after_warm_up), first_pass.end_s, &manifest.writes);

    let metrics = first_pass.metrics();
    for period in &mut periods {
        if period.seconds >= first_pass.end_s {
            // A period that covers the whole load has the headline's duration, which can extend past the last response.
            period.seconds = first_pass.statistics.duration.as_secs_f64();
            period.responses_per_sec = metrics.requests_per_sec;
        } else if let Some(clients) = manifest.target_in_flight {
            period.responses_per_sec = limit_to_clients(period.responses_per_sec, clients, &first_pass.statistics);
        }
    }
    let thresholds: Vec<MetricThreshold> = manifest.thresholds.iter().filter_map(|text| text.parse().ok()).collect();
    let mut report = RunReport {
        elections: extract_elections(events, manifest.run.started_unix_ms),
        failures,
        connection_losses,
        periods,
        longest_gap_ms: first_pass.longest_gap_ms,
        ..summarize_requests(manifest, &first_pass.statistics, metrics, &thresholds)
    };
    // `summarize_requests` can only derive the retries from totals, but the first pass counted them per request.
    report.attempts.retries = first_pass.load.retries;

    if !first_pass.statistics.duration.is_zero() {
        let utilization = utilization_meter.finish(&report);
        report.concurrency = Some(concurrency(manifest, &first_pass, utilization, &backlog_meter));
        fill_in_bottleneck(&mut report);
    }
    report.notes.extend(notes(manifest, first_pass.end_s));
    report.story = narrative::summarize(&report);
    report
}

/// The results of the first pass over the requests.
struct FirstPass {
    statistics: RequestStatistics,
    requests_per_sec: f64,
    job_times: JobTimeSums,
    load: OfferedLoad,
    /// The periods in which a node responded neither to status polls nor to requests.
    quiet_periods: Vec<QuietPeriod>,
    /// The longest time without a successful response.
    longest_gap_ms: Option<f64>,
    /// When the last request completed, in seconds since the load started.
    end_s: f64,
    /// When both the load and the observation of the cluster had ended, on the run's clock.
    observed_until_ms: u64,
}

impl FirstPass {
    fn run(manifest: &RunManifest, requests: &dyn RequestSource) -> FirstPass {
        let start_ms = manifest.run.started_unix_ms;
        let mut builder = StatisticsBuilder::default();
        let mut throughput = ThroughputMeter::default();
        let mut job_times = JobTimeSums::default();
        let mut load = OfferedLoad::default();
        let mut narrower = SilenceNarrower::new(&manifest.cluster.silences, start_ms);
        let mut whole_run = Span::new(0.0, f64::INFINITY);
        for record in requests_in_order(requests, manifest.conditions.warm_up()).filter(ends_after_warm_up) {
            if record.successful_node().is_some() {
                whole_run.record_response(record.finished.as_secs_f64());
            }
            builder.add(&record);
            throughput.add(&record);
            load.add(&record);
            if !record.is_warm_up {
                job_times.add(&record);
            }
            narrower.add(&record);
        }

        let end = builder.end();
        let mut statistics = builder.finish();
        // An open loop lasts at least as long as its schedule, even if its last request completes sooner.
        if let Some(schedule_s) = manifest.conditions.schedule_s(&manifest.run, statistics.requests)
            && let Ok(schedule) = Duration::try_from_secs_f64(schedule_s)
        {
            let capped_schedule = schedule.min(MAX_DURATION);
            statistics.duration = statistics.duration.max(capped_schedule);
        }

        let end_s = end.as_secs_f64();
        let load_end_ms = start_ms.saturating_add(end.as_millis() as u64);
        let observed_until_ms = manifest.cluster.until_ms.max(load_end_ms);
        FirstPass {
            requests_per_sec: throughput.requests_per_sec(&statistics, manifest.target_in_flight),
            statistics,
            job_times,
            load,
            quiet_periods: narrower.finish(observed_until_ms),
            longest_gap_ms: whole_run.ending_at(end_s).longest_gap_ms(),
            end_s,
            observed_until_ms,
        }
    }

    /// Returns the headline metrics. Only the throughput includes warm-up requests that completed after the warm-up.
    fn metrics(&self) -> LoadTestMetrics {
        LoadTestMetrics { requests_per_sec: self.requests_per_sec, ..self.statistics.metrics() }
    }
}

/// Returns the measurements from which `fill_in_bottleneck` later derives the bottleneck.
fn concurrency(
    manifest: &RunManifest,
    first_pass: &FirstPass,
    utilization: Utilization,
    backlog_meter: &BacklogMeter,
) -> Concurrency {
    let is_ramped_closed_loop = manifest.conditions.ramp_s.is_some() && manifest.target_in_flight.is_some();
    let has_poisson_arrivals = manifest.conditions.arrivals == "poisson";
    Concurrency {
        mean_in_flight: first_pass.load.total_service_time.as_secs_f64() / first_pass.statistics.duration.as_secs_f64(),
        target_in_flight: manifest.target_in_flight,
        // Most requests of the "share" workload are views, which do not report their time on the node.
        on_node_fraction: if manifest.run.is_sharing() { None } else { first_pass.job_times.on_node_fraction() },
        job_time: first_pass.job_times.means(),
        peak_clients: is_ramped_closed_loop.then(|| first_pass.load.peak_clients()),
        limited_by: Bottleneck::Unknown,
        explanation: String::new(),
        utilization,
        backlog: backlog_meter.finish(has_poisson_arrivals),
    }
}

fn fill_in_bottleneck(report: &mut RunReport) {
    let Some(utilization) = report.utilization() else { return };
    let (bottleneck, explanation) = find_bottleneck(report, utilization);
    if let Some(concurrency) = &mut report.concurrency {
        concurrency.limited_by = bottleneck;
        concurrency.explanation = explanation;
    }
}

/// Returns the parts of the report that do not depend on the cluster's history.
pub(super) fn summarize_requests(
    manifest: &RunManifest,
    statistics: &RequestStatistics,
    metrics: LoadTestMetrics,
    thresholds: &[MetricThreshold],
) -> RunReport {
    let RunManifest { tool, host, run, conditions, mut images, cluster, demo_process, verification, .. } =
        manifest.clone();
    for (index, row) in images.iter_mut().enumerate() {
        let (responses, bytes) = statistics.by_image.get(&index).copied().unwrap_or_default();
        row.responses = responses;
        row.mean_response_bytes = bytes.checked_div(responses);
    }
    let nodes = with_response_counts(cluster.nodes, statistics);

    let first_attempts = statistics.requests - statistics.not_sent;
    let by_operation = statistics.by_operation.iter();
    RunReport {
        schema_version: SCHEMA_VERSION,
        totals: request_totals(manifest, statistics),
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
            retries: statistics.attempts.saturating_sub(first_attempts),
            failed_by_reason: statistics.retries.clone(),
        },
        images,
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
        ..RunReport::default()
    }
}

fn request_totals(manifest: &RunManifest, statistics: &RequestStatistics) -> LoadTestTotals {
    LoadTestTotals {
        duration_s: statistics.duration.as_secs_f64(),
        requests: statistics.requests,
        planned: manifest.planned.unwrap_or(statistics.requests),
        successful: statistics.successful,
        failed: statistics.requests - statistics.successful,
        wrong: statistics.wrong,
        not_sent: statistics.not_sent,
        bytes_in: statistics.bytes_in,
        bytes_out: statistics.bytes_out,
    }
}

/// Fills in each node's number of responses. Adds a row for any node that served requests but was never observed.
fn with_response_counts(mut rows: Vec<NodeReportRow>, statistics: &RequestStatistics) -> Vec<NodeReportRow> {
    for &node in statistics.by_node.keys() {
        if !rows.iter().any(|row| row.node == node) {
            rows.push(NodeReportRow { node, ..NodeReportRow::default() });
        }
    }
    for row in &mut rows {
        row.responses = statistics.by_node.get(&row.node).map_or(0, |latencies| latencies.count());
    }
    rows
}

fn notes(manifest: &RunManifest, end_s: f64) -> Vec<String> {
    let mut notes = Vec::new();
    if let Some(duration_s) = manifest.conditions.duration_s
        && end_s > duration_s * NOTABLE_OVERRUN
        && manifest.merged_from.is_empty()
    {
        notes.push(format!(
            "the last requests completed {:.1} s after sending stopped; throughput includes that time, so use a longer \
             --duration to measure the steady state",
            end_s - duration_s
        ));
    }
    notes.extend(manifest.generator_limits.iter().map(|limit| limit.message.clone()));
    notes
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_fixtures::{assert_phrases, events, manifest, sample_records};

    #[test]
    fn notes_give_the_overrun_and_the_chance_of_a_random_failure() {
        let mut manifest = manifest();
        manifest.conditions.duration_s = Some(4.0);
        manifest.run.failures = "random".to_owned();
        manifest.node_settings.insert("failures.every_s".to_owned(), 7.into());
        manifest.node_settings.insert("failures.probability".to_owned(), 0.15.into());
        let requests = Box::new(sample_records());
        let mut record =
            RunRecord { directory: "run".into(), manifest, events: events(), requests, warnings: Vec::new() };
        assert!(report_of(&record).warnings.is_empty());
        record.events.clear();
        let report = report_of(&record);
        assert_phrases(&report.warnings.concat(), &["a 15% chance only every 7 s"]);
        assert_phrases(&report.notes.concat(), &["completed 1.9 s after"]);
    }
}
