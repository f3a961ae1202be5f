//! A sweep runs the load test several times and compares the results. Some options accept a list of values, e.g.
//! `--clients 1,10`; such an option is an [`axis`]. Every combination of the values runs `--repeat` times.
//!
//! [`plan`] orders the runs. Each is an ordinary run in a [`child`] process, with its own run directory. [`results`]
//! aggregates their reports, and `text`, `html`, `charts` and `data` render the result. [`comparison`] compares two
//! recorded results. Only this module, [`child`] and [`comparison`] perform I/O.

pub(crate) mod axis;
mod charts;
pub(crate) mod child;
pub(crate) mod comparison;
mod conditions;
mod contest;
mod data;
mod figures;
mod findings;
mod html;
mod measurements;
pub(crate) mod plan;
mod results;
mod run_notes;
mod setup;
mod text;

#[cfg(test)]
mod agreement_tests;
#[cfg(test)]
mod figure_tests;

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use image_cloud_base::cli::{format_multiline_error, format_warning};
use image_cloud_base::output::print_result;
use image_cloud_base::terminal::one_line;
use image_cloud_base::time::{now, unix_millis};
use image_cloud_base::{diagnostic, exit_code};

use self::measurements::RunMeasurements;
use self::plan::{PlannedRun, SweepPlan};
use self::results::{RunOutcome, SweepResults};
pub use self::setup::Sweep;
use crate::console::interrupt;
use crate::console::progress::ProgressDisplay;
use crate::format::{format_count, format_estimate, wrap_text};
use crate::load::host_info::{HostMachineSpecs, host_info};
use crate::reader;
use crate::record::run_record::read_json;
use crate::record::{earlier_run, run_directory};
use crate::run::setup::SetupError;

const SUMMARY_FILE: &str = "sweep.json";
/// Typical time to start and stop a run's cluster, for the first estimate of the remaining time.
const RUN_OVERHEAD: Duration = Duration::from_secs(2);
const LINE_WIDTH: usize = 80;

/// Runs the sweep and returns its exit code. The reports are rewritten after every run, so that they survive a crash.
pub async fn run(sweep: &Sweep, signals: &interrupt::ShutdownSignalWatcher) -> Result<u8> {
    let plan = &sweep.plan;
    let arguments = &sweep.arguments;
    let host = host_info();
    let (directory, mut results) = prepare(sweep)?;
    let mut run_times = Vec::new();
    let expected_run_time = arguments.duration.map(|duration| duration.saturating_add(RUN_OVERHEAD));
    let estimated_total_time = plan.remaining_time(&run_times, expected_run_time);
    print_result(&render_header(sweep, estimated_total_time, &directory));

    let progress = ProgressDisplay::new(plan.runs.len() as u64, arguments.progress_bar());
    let mut interrupted_by = None;
    for planned in &plan.runs {
        announce_run(plan, planned, plan.remaining_time(&run_times, expected_run_time), &progress);
        let started = now();
        let run_path = directory.join(&planned.directory);
        let (child_code, signal) = run_child(sweep, planned, &results.id, &run_path, &progress, signals).await?;
        run_times.push(now().since(started));

        let measurements = read_measurements(&run_path, &progress);
        // A run without a report has failed, even if it exited with 0.
        let exit_code = if measurements.is_none() && child_code == 0 { exit_code::FAILURE } else { child_code };
        let outcome = RunOutcome { planned: planned.clone(), exit_code, measurements, was_stopped: signal.is_some() };
        print_outcome(sweep, &outcome, &run_path, &progress);
        let has_error = ended_with_error(sweep, &outcome);
        results.outcomes.push(outcome);
        write_reports(&directory, &results, &host)?;

        if signal.is_some() {
            interrupted_by = signal;
            break;
        }
        if has_error && must_stop_after_error(sweep, &results) {
            break;
        }
    }
    progress.end();

    if results.finished_runs() > 0 {
        print_summary(&results, &directory);
        if arguments.out.is_none() {
            run_directory::update_latest_link(&results.id);
        }
    }
    match interrupted_by {
        Some(signal) => Ok(signal.exit_code()),
        None => Ok(results.exit_code()),
    }
}

/// Performs one run in a child process. Returns its exit code, and the signal for which it was stopped, if any.
async fn run_child(
    sweep: &Sweep,
    planned: &PlannedRun,
    sweep_id: &str,
    run_path: &Path,
    progress: &ProgressDisplay,
    signals: &interrupt::ShutdownSignalWatcher,
) -> Result<(u8, Option<interrupt::ShutdownSignal>)> {
    let mut arguments = sweep.arguments_for(planned)?;
    arguments.sweep_id = Some(sweep_id.to_owned());
    let exit = tokio::select! {
        exit = child::run(&arguments, run_path, signals) => exit,
        // This branch prints notices while the child runs, and never completes.
        never = child::relay_wait_notices(run_path, progress) => match never {},
    };
    exit.with_context(|| format!("cannot start a run in {}", run_path.display()))
}

/// Creates the sweep's directory and its empty results. Fails if the sweep would overwrite unrelated files.
fn prepare(sweep: &Sweep) -> Result<(PathBuf, SweepResults)> {
    let started_unix_ms = unix_millis();
    let id = run_directory::run_id(started_unix_ms, std::process::id());
    let out = sweep.arguments.out.as_deref();
    if let Some(out) = out {
        check_output_directory(out)?;
    }
    let directory = run_directory::create(out, &id)?;
    check_run_directories(&sweep.plan, &directory)?;
    let results = SweepResults {
        id,
        started_unix_ms,
        command: sweep.command.clone(),
        notes: sweep.notes.clone(),
        plan: sweep.plan.clone(),
        outcomes: Vec::new(),
    };
    Ok((directory, results))
}

/// Fails if the sweep's own files would overwrite a single run or the user's files. An earlier sweep may be replaced,
/// because [`check_not_overwritten`] has already refused one that has results.
fn check_output_directory(out: &Path) -> Result<(), SetupError> {
    if out.join("report.json").exists() {
        let message = format!("{} already contains a single run; hint: choose another --out DIR", out.display());
        return Err(SetupError::Usage(message));
    }
    let has_earlier_sweep = read_json(&out.join(SUMMARY_FILE)).is_ok();
    if !has_earlier_sweep {
        let charts = figures::CHART_NAMES.map(|name| format!("{name}.svg"));
        let names = [SUMMARY_FILE, "runs.csv", "report.html"].into_iter().chain(charts.iter().map(String::as_str));
        earlier_run::check_unused(out, names).map_err(SetupError::Usage)?;
    }
    Ok(())
}

fn check_run_directories(plan: &SweepPlan, directory: &Path) -> Result<(), SetupError> {
    for planned in &plan.runs {
        let run_path = directory.join(&planned.directory);
        let has_earlier_run = earlier_run::check_replaceable(&run_path).map_err(SetupError::Usage)?;
        if has_earlier_run {
            diagnostic!("note: this sweep replaces the run in {}", run_path.display());
            continue;
        }
        // The child's log will overwrite any file of the same name. After an earlier sweep, such a file is the log of a
        // run that could not start. Otherwise, the file belongs to the user and must not be lost.
        let has_earlier_sweep = directory.join(SUMMARY_FILE).exists();
        if !has_earlier_sweep {
            earlier_run::check_unused(&run_path, [child::LOG_FILE].into_iter()).map_err(SetupError::Usage)?;
        }
    }
    Ok(())
}

/// Reads the report of a run and prints any warnings. Returns `None` if the run did not write a report.
fn read_measurements(run_path: &Path, progress: &ProgressDisplay) -> Option<RunMeasurements> {
    let (report, warnings) = reader::read_report(run_path).ok()?;
    // `read_report` succeeds even without a report file, by computing the report from the run's raw records. Such a run
    // failed before writing its report, so its results are not used.
    if !run_path.join("report.json").exists() {
        return None;
    }
    for warning in &warnings {
        progress.println(&format_warning(warning));
    }
    Some(report.into())
}

fn uses_several_machines(sweep: &Sweep) -> bool {
    sweep.arguments.machines.is_some_and(|machines| machines > 1)
}

/// Returns whether a run aborted, although the sweep did not stop it.
/// Failed requests and missed thresholds are results, not errors.
fn ended_with_error(sweep: &Sweep, outcome: &RunOutcome) -> bool {
    if outcome.was_stopped {
        return false;
    }
    // A run that loses one of its machines writes a partial report, and so does not count as finished.
    let has_lost_machine = uses_several_machines(sweep) && outcome.finished().is_none();
    outcome.measurements.is_none() || has_lost_machine
}

/// If no run has finished yet, the cause of an error is almost always common to all runs. A sweep from several machines
/// cannot continue either, because the other machines exit after an error.
fn must_stop_after_error(sweep: &Sweep, results: &SweepResults) -> bool {
    results.finished_runs() == 0 || uses_several_machines(sweep)
}

/// Formats a run's position in the sweep, e.g. `[3/12]`.
fn format_position(plan: &SweepPlan, run: &PlannedRun) -> String {
    format!("[{}/{}]", run.number, plan.runs.len())
}

fn announce_run(plan: &SweepPlan, run: &PlannedRun, remaining_time: Option<Duration>, progress: &ProgressDisplay) {
    let time_left = remaining_time.map(|time| format!(" ({} left)", format_estimate(time))).unwrap_or_default();
    progress.println(&format!("{} {}{time_left}", format_position(plan, run), plan.describe(run)));
    let runs_done = run.number - 1;
    progress.show(runs_done as u64, "press Ctrl-C to stop and keep the finished runs".to_owned());
}

fn print_outcome(sweep: &Sweep, outcome: &RunOutcome, run_path: &Path, progress: &ProgressDisplay) {
    let indent = " ".repeat(format_position(&sweep.plan, &outcome.planned).len());
    progress.println(&format!("{indent} {}", text::describe_outcome(outcome)));
    if ended_with_error(sweep, outcome) {
        let error = child::last_error(run_path).unwrap_or_else(|| "the run did not write a report".to_owned());
        let log = run_path.join(child::LOG_FILE);
        progress.println(&format_multiline_error(format!("{error}; hint: see {}", one_line(log.display()))));
    }
}

fn print_summary(results: &SweepResults, directory: &Path) {
    let summary = text::render_conditions(results) + &text::render_summary(results);
    let report = directory.join("report.html");
    let csv = directory.join("runs.csv");
    print_result(&format!("{summary}\nHTML report: {}\nCSV: {}\n", report.display(), csv.display()));
}

fn render_header(sweep: &Sweep, estimate: Option<Duration>, directory: &Path) -> String {
    let plan = &sweep.plan;
    let size = format!(
        "Sweep: {} ({} × {}), seed {}{}",
        format_count(plan.runs.len() as u64, "run"),
        format_count(plan.combinations.len() as u64, "combination"),
        format_count(plan.repeats.into(), "repeat"),
        plan.seed,
        estimate.map(|time| format!(", {}", format_estimate(time))).unwrap_or_default()
    );
    let notes: String = sweep.notes.iter().map(|note| wrap_text("", note, LINE_WIDTH) + "\n").collect();
    format!("{size}\nDirectory: {}\n{notes}\n", directory.display())
}

fn write_reports(directory: &Path, results: &SweepResults, host: &HostMachineSpecs) -> Result<()> {
    let mut files = vec![
        (SUMMARY_FILE.to_owned(), data::render_json(results, host)),
        ("runs.csv".to_owned(), data::render_csv(results)),
        ("report.html".to_owned(), html::render_html(results, host)),
    ];
    files.extend(charts::render_files(results));
    for (name, content) in files {
        let path = directory.join(name);
        if let Err(error) = fs::write(&path, content) {
            bail!(
                "cannot write {}: {error}; hint: each finished run has a report in its own directory",
                path.display()
            );
        }
    }
    Ok(())
}

/// Refuses an output directory that holds a sweep's results, which a run or another sweep would overwrite.
pub fn check_not_overwritten(out: &Path) -> Result<(), SetupError> {
    let json = fs::read(out.join(SUMMARY_FILE)).unwrap_or_default();
    let summary: serde_json::Value = serde_json::from_slice(&json).unwrap_or_default();
    if summary["finished_runs"].as_u64().is_some_and(|finished| finished > 0) {
        let message = format!("{} already contains a sweep; hint: choose another --out DIR", out.display());
        return Err(SetupError::Usage(message));
    }
    Ok(())
}

/// Returns the directory of the sweep that `path` names, if it names one.
fn directory_of(path: &Path) -> Option<&Path> {
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let directory = if path.ends_with(SUMMARY_FILE) { parent } else { path };
    let has_single_run = directory.join("report.json").exists();
    let is_sweep = directory.join(SUMMARY_FILE).is_file() && !has_single_run;
    is_sweep.then_some(directory)
}

/// Returns an error message if `path`, which should name a single run, names a sweep.
pub fn not_a_run_error(path: &Path) -> Option<String> {
    let directory = directory_of(path)?;
    let json = fs::read(directory.join(SUMMARY_FILE)).ok()?;
    let summary: serde_json::Value = serde_json::from_slice(&json).unwrap_or_default();
    let example = summary["runs"][0]["directory"].as_str().unwrap_or("run-1").escape_debug().to_string();
    Some(format!(
        "{} is a sweep, not a single run; hint: specify one of its runs, e.g. {}; hint: open {} to compare all of them",
        path.display(),
        directory.join(example).display(),
        directory.join("report.html").display()
    ))
}

#[cfg(test)]
mod tests {
    use super::results::tests::sample_results;
    use super::*;
    use crate::test_fixtures::{assert_phrases, parse_arguments};

    fn sample_sweep() -> Sweep {
        let arguments = parse_arguments(&[]);
        Sweep { plan: sample_results().plan, arguments, command: String::new(), notes: Vec::new(), warnings: [].into() }
    }

    #[test]
    fn only_a_sweep_with_finished_runs_is_protected() {
        let out = tempfile::tempdir().unwrap();
        assert!(check_not_overwritten(out.path()).is_ok());
        fs::write(out.path().join(SUMMARY_FILE), r#"{"finished_runs": 0}"#).unwrap();
        assert!(check_not_overwritten(out.path()).is_ok());
        fs::write(out.path().join(SUMMARY_FILE), r#"{"finished_runs": 1}"#).unwrap();
        assert!(check_not_overwritten(out.path()).unwrap_err().to_string().contains("already contains a sweep"));
    }

    #[test]
    fn header_and_position_count_the_runs() {
        let mut sweep = sample_sweep();
        sweep.plan.seed = 77;
        let header = render_header(&sweep, Some(Duration::from_secs(45)), Path::new("out"));
        assert_phrases(&header, &["6 runs (2 combinations × 3 repeats), seed 77, about 45 s Directory: out"]);
        assert_eq!(format_position(&sweep.plan, &sweep.plan.runs[3]), "[4/6]");
    }

    #[test]
    fn error_ends_a_sweep_without_results_or_with_several_machines() {
        let mut sweep = sample_sweep();
        let results = sample_results();
        assert!(must_stop_after_error(&sweep, &SweepResults { outcomes: Vec::new(), ..sample_results() }));
        let stopped = &results.outcomes[5];
        let partial = RunOutcome { was_stopped: false, ..stopped.clone() };
        let crashed = RunOutcome { measurements: None, ..partial.clone() };
        let with_failed_requests = &results.outcomes[3];
        for (machines, are_several) in [(1, false), (2, true)] {
            sweep.arguments.machines = Some(machines);
            assert_eq!(must_stop_after_error(&sweep, &results), are_several);
            let errors = [with_failed_requests, stopped, &partial, &crashed].map(|run| ended_with_error(&sweep, run));
            assert_eq!(errors, [false, false, are_several, true]);
        }
    }

    #[test]
    fn sweep_in_place_of_a_run_suggests_its_first_run() {
        let out = tempfile::tempdir().unwrap();
        let summary = out.path().join(SUMMARY_FILE);
        fs::write(&summary, r#"{"runs": [{"directory": "first"}, {"directory": "second"}]}"#).unwrap();
        let error = not_a_run_error(&summary).unwrap();
        let [run, page] = ["first", "report.html"].map(|name| out.path().join(name));
        assert!(error.contains(&format!("e.g. {}; hint: open {} ", run.display(), page.display())), "{error}");
    }
}
