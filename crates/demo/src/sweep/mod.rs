//! Sweeps: a list in an option that is an [`axis`], or `--repeat`, runs every combination.
//!
//! [`plan`] orders the runs. Each is an ordinary run in a [`child`] process, with its own run directory. [`results`]
//! aggregates their reports, and `text`, `html`, `charts` and `data` render the result. Only this module and [`child`]
//! perform I/O.

pub mod axis;
mod charts;
pub mod child;
mod contest;
mod data;
mod figures;
mod findings;
mod html;
mod measurements;
pub mod plan;
mod results;
mod setup;
mod text;

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use image_cloud_base::cli::{format_error, format_warning};
use image_cloud_base::diagnostic;
use image_cloud_base::output::print_result;
use image_cloud_base::time::{now, unix_millis};

use self::results::{RunOutcome, SweepResults};
pub use self::setup::Sweep;
use crate::console::interrupt;
use crate::console::progress::{ProgressBarVisibility, ProgressDisplay};
use crate::format::{format_count, format_estimate, wrap_text};
use crate::load::host_info::HostMachineSpecs;
use crate::load::host_info::host_info;
use crate::reader;
use crate::record::run_record::read_json;
use crate::record::{earlier_run, run_directory};
use crate::run::setup::SetupError;

const SUMMARY_FILE: &str = "sweep.json";
/// Typical time to start and stop a run's cluster, for the first estimate of the remaining time.
const RUN_OVERHEAD: Duration = Duration::from_secs(2);

/// Runs the sweep and returns its exit code. The reports are rewritten after every run, so that they survive a crash.
pub async fn run(sweep: &Sweep, signals: &interrupt::ShutdownSignalWatcher) -> Result<u8> {
    let (plan, arguments, host) = (&sweep.plan, &sweep.spec.arguments, host_info());
    let has_team = arguments.conditions.team.machines > Some(1);
    let bar = if arguments.no_progress { ProgressBarVisibility::Hidden } else { ProgressBarVisibility::Shown };
    let started_unix_ms = unix_millis();
    let id = run_directory::run_id(started_unix_ms, std::process::id());
    if let Some(out) = arguments.out.as_ref().filter(|out| out.join("report.json").exists()) {
        let message = format!("{} already contains a single run; hint: choose another --out DIR", out.display());
        return Err(SetupError::Usage(message).into());
    }
    if let Some(out) = arguments.out.as_ref().filter(|out| read_json(&out.join(SUMMARY_FILE)).is_err()) {
        let charts = figures::CHART_NAMES.map(|name| format!("{name}.svg"));
        let names = [SUMMARY_FILE, "runs.csv", "report.html"].into_iter().chain(charts.iter().map(String::as_str));
        earlier_run::check_unused(out, names).map_err(SetupError::Usage)?;
    }
    let directory = run_directory::create(arguments.out.as_deref(), &id)?;
    for run in plan.runs.iter().map(|planned| directory.join(&planned.directory)) {
        if earlier_run::check(&run).map_err(SetupError::Usage)? {
            diagnostic!("note: this sweep replaces the run in {}", run.display());
        } else if !directory.join(SUMMARY_FILE).exists() {
            // A run that could not start has left only its log.
            earlier_run::check_unused(&run, [child::LOG_FILE].into_iter()).map_err(SetupError::Usage)?;
        }
    }
    let (command, notes) = (sweep.command.clone(), sweep.notes.clone());
    let mut results = SweepResults { id, started_unix_ms, command, notes, plan: plan.clone(), outcomes: Vec::new() };
    let (total, mut took) = (plan.runs.len(), Vec::new());
    let expected = arguments.conditions.duration.map(|duration| duration.saturating_add(RUN_OVERHEAD));
    print_result(&render_header(sweep, plan.remaining_time(&took, expected), &directory));

    let progress = ProgressDisplay::new(total as u64, bar);
    let mut interrupted_by = None;
    for planned in &plan.runs {
        let left = plan.remaining_time(&took, expected).map(|time| format!(" ({} left)", format_estimate(time)));
        let (position, name) = (format!("[{}/{total}]", planned.number), plan.describe(planned));
        progress.println(&format!("{position} {name}{}", left.unwrap_or_default()));
        progress.show(took.len() as u64, "press Ctrl-C to stop and keep the finished runs".to_owned());

        let (started, run_directory) = (now(), directory.join(&planned.directory));
        let mut spec = sweep.spec_for(planned)?;
        spec.arguments.conditions.team.sweep_id = Some(results.id.clone());
        let exit = tokio::select! {
            exit = child::run(&spec, &run_directory, signals) => exit,
            never = child::relay_waits(&run_directory, &progress) => match never {},
        };
        let (code, signal) = exit.with_context(|| format!("cannot start a run in {}", run_directory.display()))?;
        took.push(now().since(started));
        let measurements =
            reader::read_report(&run_directory).ok().filter(|_| run_directory.join("report.json").exists());
        let measurements = measurements.map(|(report, warnings)| {
            warnings.iter().for_each(|warning| progress.println(&format_warning(warning)));
            report.into()
        });
        let exit_code = if measurements.is_some() { code } else { code.max(1) };
        let outcome = RunOutcome { planned: planned.clone(), exit_code, measurements, was_stopped: signal.is_some() };
        progress.println(&format!("{:1$} {2}", "", position.len(), text::describe_outcome(&outcome)));
        let has_lost_machine = has_team && outcome.finished().is_none();
        let has_error = (outcome.measurements.is_none() || has_lost_machine) && signal.is_none();
        if has_error {
            let error =
                child::last_error(&run_directory).unwrap_or_else(|| "the run did not write a report".to_owned());
            let log = run_directory.join(child::LOG_FILE);
            progress.println(&format_error(format!("{error}; hint: see {}", log.display())));
        }
        results.outcomes.push(outcome);
        write_reports(&directory, &results, &host)?;
        interrupted_by = signal;
        // If even the first run cannot start, the cause is almost always common to all. Assistants leave after an error.
        if signal.is_some() || (has_error && (results.finished_runs() == 0 || has_team)) {
            break;
        }
    }
    progress.end();

    if results.finished_runs() > 0 {
        let (report, csv) = (directory.join("report.html"), directory.join("runs.csv"));
        let summary = text::render_summary(&results);
        print_result(&format!("{summary}\nHTML report: {}\nCSV: {}\n", report.display(), csv.display()));
        if arguments.out.is_none() {
            run_directory::update_latest_link(&results.id);
        }
    }
    Ok(interrupted_by.map_or(results.exit_code(), interrupt::ShutdownSignal::exit_code))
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
    let notes: String = sweep.notes.iter().map(|note| wrap_text("", note, 80) + "\n").collect();
    format!("{size}\nDirectory: {}\n{notes}\n", directory.display())
}

fn write_reports(directory: &Path, results: &SweepResults, host: &HostMachineSpecs) -> Result<()> {
    let files = [
        (SUMMARY_FILE, data::render_json(results, host)),
        ("runs.csv", data::render_csv(results)),
        ("report.html", html::render_html(results, host)),
    ];
    let files = files.map(|(name, content)| (name.to_owned(), content));
    files.into_iter().chain(charts::render_files(results)).try_for_each(|(name, content)| {
        let path = directory.join(name);
        fs::write(&path, content).map_err(|error| {
            anyhow!(
                "cannot write {}: {error}; hint: each finished run has a report in its own directory",
                path.display()
            )
        })
    })
}

/// Refuses an output directory that holds a sweep's results, which a run or another sweep would overwrite.
pub fn check_not_overwritten(out: &Path) -> Result<(), SetupError> {
    let summary = fs::read(out.join(SUMMARY_FILE)).unwrap_or_default();
    let summary: serde_json::Value = serde_json::from_slice(&summary).unwrap_or_default();
    if summary["finished_runs"].as_u64().is_some_and(|finished| finished > 0) {
        let message = format!("{} already contains a sweep; hint: choose another --out DIR", out.display());
        return Err(SetupError::Usage(message));
    }
    Ok(())
}

/// Returns an error message if `path`, which should name a single run, names a sweep.
pub fn reject_as_run(path: &Path) -> Option<String> {
    let directory = if path.ends_with(SUMMARY_FILE) { path.parent()? } else { path };
    let summary = fs::read(directory.join(SUMMARY_FILE)).ok().filter(|_| !directory.join("report.json").exists())?;
    let summary: serde_json::Value = serde_json::from_slice(&summary).unwrap_or_default();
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
    use super::*;

    #[test]
    fn only_a_sweep_with_finished_runs_is_protected() {
        let out = tempfile::tempdir().unwrap();
        assert!(check_not_overwritten(out.path()).is_ok());
        fs::write(out.path().join(SUMMARY_FILE), r#"{"finished_runs": 0}"#).unwrap();
        assert!(check_not_overwritten(out.path()).is_ok());
        fs::write(out.path().join(SUMMARY_FILE), r#"{"finished_runs": 1}"#).unwrap();
        assert!(check_not_overwritten(out.path()).unwrap_err().to_string().contains("already contains a sweep"));
    }
}
