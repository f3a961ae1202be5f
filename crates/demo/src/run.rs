//! A single run and its phases: setup, load, report, and random failures until Ctrl-C.

use anyhow::{Context, Result, anyhow, bail};
use image_cloud_base::protocol::event::NodeEvent;
use image_cloud_client::web::dashboard::with_report_path;

use crate::input_images::InputImage;
use crate::load_phase::{LoadTestResult, RecordedLoad, run_load_into};
use crate::options::{DemoArguments, DemoRunOptions};
use crate::report::{
    InputImageStats, LoadTestReport, LoadTestSettings, ReportInputs, RunDetails, headline, summary, text,
};
use crate::request_csv::{self, RequestCsv};
use crate::request_recorder::StreamingSink;
use crate::setup::{PreparedLoadTest, prepare};
use crate::share_workload::reconcile::ViewReconciliationTotals;
use crate::statistics::{RequestStatistics, StatisticsBuilder};
use crate::threshold::ThresholdMetric;
use crate::{failure_impact, idle_after_report, interrupt, outages, run_directory, terminal};

const EXIT_THRESHOLD_MISSED: u8 = 99;
/// A timed run gets a note if its last responses extend it beyond this multiple of its duration.
const MAX_UNNOTED_OVERRUN: f64 = 1.1;

/// Performs the run and returns its exit code. The child of a sweep stops when its stdin closes.
pub(crate) async fn run(options: DemoRunOptions, is_child: bool) -> Result<u8> {
    let signals = if is_child { interrupt::listen_with_parent() } else { interrupt::listen() };
    let signals = signals.context("cannot install the Ctrl-C handler")?;
    let mut prepared = match signals.run_until_interrupted(prepare(options)).await {
        Ok(prepared) => prepared?,
        Err(signal) => return Ok(signal.exit_code()),
    };
    let image_names = prepared.pictures.iter().map(|image| image.name.as_str());
    let csv = RequestCsv::create(&prepared.directory, image_names).map_err(|error| {
        let path = prepared.directory.join(request_csv::FILE_NAME);
        anyhow!("cannot create {}: {error}; hint: choose another directory with --out DIR", path.display())
    })?;
    let sink = StreamingSink { statistics: StatisticsBuilder::default(), csv };
    let load = run_load_into(&mut prepared, &signals, sink).await?;
    let (interrupted_by, all_recovered) = (load.result.cut_short_by, load.result.all_back);
    let LoadTestResults { report, statistics, csv, events } = evaluate(&prepared, load);
    prepared.progress.end();
    let story = [vec!["The run has finished.".to_owned()], report.story.clone()].concat();
    prepared.answers.set_final_totals(headline::run_totals(&report.metrics));
    prepared.answers.finish(with_report_path(story, &prepared.directory));
    // Show a short summary on a terminal and the full report when output is redirected.
    let summary =
        summary::render_summary(&report, all_recovered || interrupted_by.is_some(), terminal::detect_color_mode());
    terminal::print(&if terminal::is_terminal() { summary.clone() } else { text::render_body(&report) });
    // Print before writing the files, so that the user still gets the results if the disk is full.
    run_directory::write_report_files(&prepared.directory, &report, &statistics, csv.samples(), &events)?;
    if prepared.options.arguments.out.is_none() {
        run_directory::update_latest_link(&report.run.id);
    }
    if let Some(problem) = csv.problem() {
        bail!("{problem}; hint: free disk space or choose another directory with --out DIR, then repeat the run");
    }
    if let Some(signal) = interrupted_by {
        return Ok(signal.exit_code());
    }
    let arguments = &prepared.options.arguments;
    if arguments.keep_running || (terminal::is_terminal() && !arguments.exit) {
        let keep_alive = idle_after_report::keep_running(&prepared, report.run.started_unix_ms);
        if signals.run_until_interrupted(keep_alive).await.is_err() {
            terminal::print(&format!("\nstopping\n{summary}"));
        }
    }
    Ok(exit_code(arguments, &report, all_recovered))
}

/// The report and the raw data for the other output files.
struct LoadTestResults {
    report: LoadTestReport,
    statistics: RequestStatistics,
    csv: RequestCsv,
    events: Vec<NodeEvent>,
}

fn evaluate(prepared: &PreparedLoadTest, load: RecordedLoad<StreamingSink>) -> LoadTestResults {
    let PreparedLoadTest { options, run, conditions, host, directory, pictures, observer, own, .. } = prepared;
    let RecordedLoad { result, sink: StreamingSink { statistics, mut csv }, writes, generator_limits } = load;
    let LoadTestResult { verification, start_unix_ms, demo_process, mut notes, cut_short_by, rights, .. } = result;
    csv.flush();
    let (end, statistics) = (statistics.end(), statistics.finish());
    let mut events = observer.events();
    // A failed node reports its failure only after it recovers, so the impact is measured in a second pass.
    let failures = outages::measure_failures(&events, &observer.silences(), csv.samples(), start_unix_ms);
    let periods = failure_impact::measure_periods(&failures, csv.samples(), end, &writes);
    notes.extend(conditions.duration_s.and_then(|duration_s| overrun_note(duration_s, end.as_secs_f64())));
    notes.extend(generator_limits.iter().map(|limit| limit.message.clone()));
    notes.extend(csv.problem());
    let files = run_directory::REPORT_FILES.into_iter().chain([request_csv::FILE_NAME]);
    let inputs = ReportInputs {
        host: host.clone(),
        run: LoadTestSettings { started_unix_ms: start_unix_ms, partial: cut_short_by.is_some(), ..run.clone() },
        planned: if conditions.duration_s.is_some() { statistics.requests } else { options.arguments.total() },
        pictures: pictures.iter().map(image_row).collect(),
        verification,
        thresholds: options.arguments.threshold.clone(),
        elections: outages::extract_elections(&events, start_unix_ms),
        periods,
        failures,
        nodes: observer.rows(),
        demo_process,
        rights,
        notes,
        files: files.map(|name| directory.join(name).display().to_string()).collect(),
    };
    let details = RunDetails { conditions: conditions.clone(), node_load: observer.node_load(), generator_limits };
    let report = LoadTestReport::with_details(&statistics, inputs, details);
    // Drop an attached cluster's earlier events. For a local cluster, keep the first election, which precedes the load.
    if own.is_none() {
        events.retain(|event| event.at_unix_ms >= start_unix_ms);
    }
    LoadTestResults { report, statistics, csv, events }
}

/// Explains why a timed run took noticeably longer than its duration, if it did.
fn overrun_note(duration_s: f64, end_s: f64) -> Option<String> {
    (end_s > duration_s * MAX_UNNOTED_OVERRUN).then(|| {
        format!(
            "the last requests completed {:.1} s after sending stopped; throughput includes that time, so use a longer \
             --duration to measure the steady state",
            end_s - duration_s
        )
    })
}

fn image_row(image: &InputImage) -> InputImageStats {
    InputImageStats {
        name: image.name.clone(),
        format: image.format,
        width: image.size.0,
        height: image.size.1,
        bytes: image.bytes.len() as u64,
        answers: 0,
        mean_answer_bytes: None,
    }
}

fn exit_code(arguments: &DemoArguments, report: &LoadTestReport, all_recovered: bool) -> u8 {
    if !report.meets_thresholds() {
        return EXIT_THRESHOLD_MISSED;
    }
    // A success rate threshold overrides the default of zero failures. Incorrect responses are never tolerated.
    let tolerates_failures =
        arguments.threshold.iter().any(|threshold| threshold.metric == ThresholdMetric::SuccessRate);
    let is_complete = report.totals.failed == 0 || tolerates_failures;
    let rights_are_consistent = report.rights.as_ref().is_none_or(ViewReconciliationTotals::is_valid);
    u8::from(!(rights_are_consistent && is_complete && report.totals.wrong == 0 && all_recovered))
}
