//! `demo merge RUN…`: combines runs that several client machines sent to one cluster at the same time.

pub(crate) mod combine;
mod images;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result};
use image_cloud_base::cli::{print_error, print_warning};
use image_cloud_base::exit_code;
use image_cloud_base::output::print_result;
use image_cloud_base::time::unix_millis;

use self::combine::{MergeError, MergedRun};
use crate::analyze::run_analysis::report_of;
use crate::console::terminal;
use crate::format::printable;
use crate::reader::read_run;
use crate::record::output_lock::OutputLock;
use crate::record::run_directory;
use crate::record::run_record::RecordedRunError;
use crate::render::files::write_report_files;
use crate::render::summary::render_run_summary;
use crate::run::setup::SetupError;

/// Combine concurrent runs from several client machines
#[derive(Clone, Debug, clap::Parser)]
#[command(
    name = "merge",
    after_help = "\
Examples:
  demo merge laptop/ desktop/ --out runs/both

The result is an ordinary run with all their requests. The runs must overlap in time."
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
    match merge(arguments) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            print_error(printable(&error.to_string()));
            ExitCode::from(exit_code(&error))
        }
    }
}

fn exit_code(error: &anyhow::Error) -> u8 {
    if let Some(error) = error.downcast_ref::<RecordedRunError>() {
        error.exit_code()
    } else if let Some(error) = error.downcast_ref::<SetupError>() {
        error.exit_code()
    } else if error.is::<MergeError>() {
        exit_code::USAGE
    } else {
        exit_code::FAILURE
    }
}

fn merge(arguments: &MergeArguments) -> Result<()> {
    let _lock = match &arguments.out {
        Some(out) => Some(lock_empty_directory(out)?),
        None => None,
    };
    let runs = arguments.runs.iter().map(|path| read_run(path)).collect::<Result<Vec<_>, _>>()?;
    let (first, others) = runs.split_first().context("no runs to merge")?;
    let id = run_directory::run_id(unix_millis(), std::process::id());
    let merged = MergedRun::new(first, others, &id)?;
    for warning in &merged.warnings {
        print_warning(printable(warning));
    }

    let directory = run_directory::create(arguments.out.as_deref(), &id)?;
    let (record, write_result) = merged.write(&directory)?;
    write_result?;
    let report = report_of(&record);
    write_report_files(&directory, &report, record.requests.records())?;
    if arguments.out.is_none() {
        // A run in the default location becomes `runs/latest`.
        run_directory::update_latest_link(&id);
    }

    // The nodes of an interrupted run are not expected to have recovered.
    let skips_recovery_warning =
        report.run.partial || report.failures.iter().all(|failure| failure.active_again_s.is_some());
    print_result(&render_run_summary(&report, skips_recovery_warning, terminal::detect_color_mode()));
    Ok(())
}

/// Locks `out` and then checks that it is empty. In this order, no other command can fill it after the check.
fn lock_empty_directory(out: &Path) -> Result<OutputLock> {
    let lock = OutputLock::acquire(out).map_err(SetupError::Usage)?;
    if lock.has_contents() {
        let message = format!("{} already exists; hint: choose a new directory with --out DIR", out.display());
        return Err(SetupError::Usage(message).into());
    }
    Ok(lock)
}
