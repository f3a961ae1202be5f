//! `demo merge RUN…`: combines runs that several client machines sent to one cluster at the same time. `source` reads
//! the runs, `combine` adds them up, and `render` formats the result.

mod combine;
mod render;
mod source;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Result, anyhow};
use image_cloud_base::cli::{format_error, format_warning};
use image_cloud_base::time::unix_millis;

use self::combine::{MergeError, MergedRun};
use self::source::SourceRun;
use crate::report::hdr_histogram::format_hgrm;
use crate::setup::SetupError;
use crate::{compare_runs, run_directory, terminal};

/// Combine concurrent runs from several client machines
#[derive(Clone, Debug, clap::Parser)]
#[command(
    name = "merge",
    after_help = "\
Examples:
  demo merge laptop/ desktop/ --out runs/both

Latency histograms and request counts are added. The runs must overlap in time, so the machines' clocks must agree."
)]
pub struct MergeArguments {
    /// Directories of two or more runs
    #[arg(value_name = "RUN", required = true, num_args = 2..)]
    pub runs: Vec<PathBuf>,
    /// New directory for the merged run [default: runs/TIME-ID]
    #[arg(long, value_name = "DIR")]
    pub out: Option<PathBuf>,
}

/// Merges the runs, writes the new run directory and prints a summary.
pub fn run(arguments: &MergeArguments) -> ExitCode {
    let Err(error) = merge(arguments) else { return ExitCode::SUCCESS };
    eprintln!("{}", format_error(&error));
    ExitCode::from(match error.downcast_ref() {
        Some(MergeError::Corrupt(_)) => 6,
        Some(MergeError::SameRun { .. } | MergeError::NoOverlap { .. }) => 2,
        None => error
            .downcast_ref()
            .map(compare_runs::exit_code)
            .or(error.downcast_ref().map(SetupError::exit_code))
            .unwrap_or(1),
    })
}

fn merge(arguments: &MergeArguments) -> Result<()> {
    let is_in_use =
        |out: &&PathBuf| out.is_file() || fs::read_dir(out).is_ok_and(|mut entries| entries.next().is_some());
    if let Some(out) = arguments.out.as_ref().filter(is_in_use) {
        let message = format!("{} already exists; hint: choose a new directory with --out DIR", out.display());
        return Err(SetupError::Usage(message).into());
    }
    let runs = arguments.runs.iter().map(|path| SourceRun::read(path)).collect::<Result<Vec<_>, _>>()?;
    let id = run_directory::run_id(unix_millis(), std::process::id());
    let merged = combine::merge(&runs, &id)?;
    merged.warnings.iter().for_each(|warning| eprintln!("{}", format_warning(warning)));
    let directory = run_directory::create(arguments.out.as_deref(), &id)?;
    write_files(&directory, &merged)?;
    if arguments.out.is_none() {
        run_directory::update_latest_link(&id);
    }
    let report = directory.join("report.html");
    terminal::print(&format!("{}\nHTML report: {}\n", render::render_summary(&merged), report.display()));
    Ok(())
}

fn write_files(directory: &Path, merged: &MergedRun) -> Result<()> {
    // `report.json` comes last, so that an incomplete directory is not taken for a run.
    let files: [(&str, Vec<u8>); 5] = [
        ("run.hlog", merged.hlog.clone()),
        ("latency.hgrm", format_hgrm(&merged.latencies).into()),
        ("events.jsonl", merged.events.iter().map(|event| format!("{event}\n")).collect::<String>().into()),
        ("report.html", render::render_html(merged).into()),
        ("report.json", render::render_json(merged).into()),
    ];
    files.into_iter().try_for_each(|(name, content)| {
        let path = directory.join(name);
        fs::write(&path, content).map_err(|error| {
            anyhow!("cannot write {}: {error}; hint: choose another directory with --out DIR", path.display())
        })
    })
}
