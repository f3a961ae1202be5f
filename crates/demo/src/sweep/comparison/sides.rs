//! Reads the two sides of a comparison. A sweep's `sweep.json` only lists its runs; all values come from their reports.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use image_cloud_base::exit_code;
use serde::Deserialize;
use serde::de::IgnoredAny;
use thiserror::Error;

use super::quote;
use crate::compare_runs::side::Side;
use crate::compare_runs::{names, read_and_warn};
use crate::format::{format_count, printable};
use crate::record::run_record::{RecordedRunError, read_json};
use crate::sweep::{SUMMARY_FILE, directory_of};

#[derive(Debug, Error)]
pub enum SideError {
    #[error(transparent)]
    Unreadable(#[from] RecordedRunError),
    #[error("{} has no finished run; hint: run that sweep again", .0.display())]
    NoFinishedRun(PathBuf),
    #[error(
        "{} is a sweep of several combinations; hint: pass two sweeps that were recorded with --repeat and no list of \
         values, or two single runs, e.g. {example}; hint: open {} to compare its own combinations",
        .directory.display(),
        .directory.join("report.html").display()
    )]
    SeveralCombinations { directory: PathBuf, example: String },
    #[error(
        "cannot compare the repeats in {} with a single run; hint: record both with --repeat 3, or pass one of the \
         repeats, e.g. {example}",
        .directory.display()
    )]
    OnlyOneRepeated { directory: PathBuf, example: String },
}

impl SideError {
    pub fn exit_code(&self) -> u8 {
        match self {
            SideError::Unreadable(error) => error.exit_code(),
            _ => exit_code::NOT_FOUND,
        }
    }
}

pub fn read([before, after]: [&Path; 2]) -> Result<[Side; 2], SideError> {
    let [before_name, after_name] = names::of([before, after]);
    match [Repeats::open(before)?, Repeats::open(after)?] {
        [None, None] => {
            Ok([Side::single(before_name, read_and_warn(before)?), Side::single(after_name, read_and_warn(after)?)])
        }
        [Some(before), Some(after)] => Ok([before.read(before_name)?, after.read(after_name)?]),
        [Some(repeats), None] => Err(repeats.mismatch_with(after)),
        [None, Some(repeats)] => Err(repeats.mismatch_with(before)),
    }
}

/// The part of `sweep.json` that a comparison needs.
#[derive(Deserialize)]
struct SweepFile {
    combinations: Vec<IgnoredAny>,
    planned_runs: usize,
    runs: Vec<ListedRun>,
}

#[derive(Deserialize)]
struct ListedRun {
    directory: String,
    status: String,
    /// `None` unless the run finished.
    requests: Option<u64>,
}

/// A sweep with one combination.
struct Repeats {
    directory: PathBuf,
    planned_runs: usize,
    finished: Vec<ListedRun>,
    /// The path of a finished run, for hints.
    example: String,
}

impl Repeats {
    /// Returns `None` if `path` does not name a sweep.
    fn open(path: &Path) -> Result<Option<Repeats>, SideError> {
        let Some(directory) = directory_of(path).map(Path::to_owned) else { return Ok(None) };
        let summary_path = directory.join(SUMMARY_FILE);
        let json = read_json(&summary_path)?;
        let file = SweepFile::deserialize(json).map_err(|error| RecordedRunError::damaged(&summary_path, error))?;
        if !file.runs.iter().all(|run| is_plain_name(&run.directory)) {
            return Err(RecordedRunError::damaged(&summary_path, "a run has an invalid directory name").into());
        }

        let finished: Vec<ListedRun> = file.runs.into_iter().filter(|run| run.requests.is_some()).collect();
        let Some(first) = finished.first() else { return Err(SideError::NoFinishedRun(directory)) };
        let example = quote(&directory.join(&first.directory));
        if file.combinations.len() > 1 {
            return Err(SideError::SeveralCombinations { directory, example });
        }
        Ok(Some(Repeats { directory, planned_runs: file.planned_runs, finished, example }))
    }

    fn read(&self, name: String) -> Result<Side, RecordedRunError> {
        let mut runs = Vec::new();
        let mut counts_by_status: BTreeMap<&str, u64> = BTreeMap::new();
        for run in &self.finished {
            runs.push(read_and_warn(&self.directory.join(&run.directory))?);
            if run.status != "ok" {
                *counts_by_status.entry(&run.status).or_default() += 1;
            }
        }
        let mut problems = Vec::new();
        if runs.len() < self.planned_runs {
            problems.push(format!("only {} of {} repeats finished", runs.len(), self.planned_runs));
        }
        for (status, count) in counts_by_status {
            problems.push(format!("{status} in {}", format_count(count, "repeat")));
        }
        Ok(Side::repeated(name, runs, problems))
    }

    /// Returns the error for a comparison with `other`, which is not a sweep, and may just be mistyped.
    fn mismatch_with(self, other: &Path) -> SideError {
        match read_and_warn(other) {
            Ok(_) => SideError::OnlyOneRepeated { directory: self.directory, example: self.example },
            Err(error) => error.into(),
        }
    }
}

fn is_plain_name(name: &str) -> bool {
    Path::new(name).file_name() == Some(OsStr::new(name)) && printable(name) == name
}
