//! Opens a recorded run of any release, for comparisons, merges, sweeps and replays.
//!
//! A run's record consists of its manifest (`run.json`), its requests and the nodes' events. If the manifest or the
//! requests are missing, as in runs of older releases, the record is reconstructed from `report.json`.

mod histogram_requests;
pub(crate) mod report_file;

use std::path::Path;

use self::report_file::REPORT_FILE;
use crate::analyze::report::RunReport;
use crate::analyze::run_analysis::report_of;
use crate::record::request_csv;
use crate::record::run_record::{MANIFEST_FILE, RecordedRunError, RunRecord, without_hint};

/// Opens a run, given its directory or its `report.json`.
pub(crate) fn read_run(path: &Path) -> Result<RunRecord, RecordedRunError> {
    let directory = if path.is_file() { path.parent().unwrap_or(path) } else { path };
    let is_complete = [MANIFEST_FILE, request_csv::FILE_NAME].iter().all(|name| directory.join(name).exists());
    // A report that is not named `report.json` may not belong to the manifest next to it.
    let names_whole_run = path == directory || path.ends_with(REPORT_FILE);
    if is_complete && names_whole_run {
        return RunRecord::read(directory);
    }
    report_file::to_record(directory, report_file::read(path)?)
}

/// Returns a run's report and any warnings. The report is computed from the run's records if they are intact, and is
/// otherwise read from `report.json`.
pub(crate) fn read_report(path: &Path) -> Result<(RunReport, Vec<String>), RecordedRunError> {
    if !path.join(MANIFEST_FILE).exists() {
        let report = report_file::read(path)?;
        let warnings = Vec::from_iter(report_file::missing_manifest_warning(path, &report));
        return Ok((report, warnings));
    }
    let record_error = match RunRecord::read(path) {
        Ok(record) => return Ok((report_of(&record), record.warnings)),
        Err(error) => error,
    };
    let Ok(report) = report_file::read(path) else { return Err(record_error) };
    let warning = format!("{}; using {REPORT_FILE} instead", without_hint(&record_error));
    Ok((report, vec![warning]))
}

#[cfg(test)]
mod tests;
