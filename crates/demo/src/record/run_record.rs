//! Writes and reads the three files from which a report is computed: `run.json`, `requests.csv` and `events.jsonl`.
//!
//! `run.json` is written last, and holds the checksums of all three. Damage to the manifest or the requests makes a run
//! unreadable. Damage to the events only causes a warning.

use std::fs::File;
use std::io::{self, BufReader, BufWriter, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::anyhow;
use image_cloud_base::exit_code;
use image_cloud_base::fs::{Staging, replace_file_with};
use image_cloud_protocol::event::NodeEvent;
use image_cloud_protocol::units::format::pluralize;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::checksum::{self, LineChecksum};
use super::manifest::RunManifest;
use super::request_csv::{self, RequestCsv, RequestSource};

pub(crate) const MANIFEST_FILE: &str = "run.json";
pub(crate) const EVENTS_FILE: &str = "events.jsonl";
/// Schema version of `run.json` and `report.json`. Increment it when a field is removed or changes meaning.
pub(crate) const SCHEMA_VERSION: u32 = 1;
/// The longest run that can be read, which bounds the memory of its timeline.
pub(crate) const MAX_DURATION: Duration = Duration::from_secs(31 * 86_400);
const CHECKSUM_MISMATCH: &str = "it is incomplete or was modified";

/// A recorded run.
pub(crate) struct RunRecord {
    pub directory: PathBuf,
    pub manifest: RunManifest,
    /// The nodes' events, with their times converted to the load generator's clock.
    pub events: Vec<NodeEvent>,
    pub requests: Box<dyn RequestSource>,
    /// What is missing or inexact, naming the file concerned.
    pub warnings: Vec<String>,
}

impl RunRecord {
    /// Completes the directory of a run whose requests are in `csv`. Returns the record even if writing fails.
    pub fn write(
        directory: &Path,
        manifest: RunManifest,
        events: Vec<NodeEvent>,
        mut csv: RequestCsv,
    ) -> (RunRecord, anyhow::Result<()>) {
        csv.flush();
        let mut write_result = write_events_and_manifest(directory, &manifest, &events, &csv);
        let mut warnings = Vec::new();
        if let Some(problem) = csv.problem() {
            // Missing requests take precedence over an error from writing the other files.
            write_result = Err(anyhow!(
                "{problem}; hint: free disk space or choose another directory with --out DIR, then repeat the run"
            ));
            warnings.push(problem);
        }
        let record = RunRecord { directory: directory.to_owned(), manifest, events, requests: Box::new(csv), warnings };
        (record, write_result)
    }

    /// Reads and checks a run's directory.
    pub fn read(directory: &Path) -> Result<RunRecord, RecordedRunError> {
        let manifest_path = directory.join(MANIFEST_FILE);
        let damaged_manifest = |error| RecordedRunError::damaged(&manifest_path, error);
        let file = ManifestFile::deserialize(read_json(&manifest_path)?).map_err(damaged_manifest)?;
        let actual_checksum =
            compute_manifest_checksum(&file.manifest, [&file.requests_checksum, &file.events_checksum]);
        if actual_checksum != file.manifest_checksum {
            return Err(RecordedRunError::damaged(&manifest_path, CHECKSUM_MISMATCH));
        }
        let mut manifest = RunManifest::deserialize(file.manifest).map_err(damaged_manifest)?;

        let csv_path = directory.join(request_csv::FILE_NAME);
        let csv = RequestCsv::open(directory, &manifest.images, MAX_DURATION)
            .map_err(|error| RecordedRunError::from_io(&csv_path, error))?;
        if csv.checksum() != file.requests_checksum {
            return Err(RecordedRunError::damaged(&csv_path, CHECKSUM_MISMATCH));
        }

        let (events, events_error) = read_events(directory, Some(&file.events_checksum));
        let mut warnings = Vec::new();
        if let Some(error) = &events_error {
            manifest.cluster.has_gaps = true;
            warnings.push(describe_damaged_events(error));
        }
        Ok(RunRecord { directory: directory.to_owned(), manifest, events, requests: Box::new(csv), warnings })
    }
}

/// An error from loading a recorded run.
#[derive(Debug, thiserror::Error)]
pub enum RecordedRunError {
    #[error(
        "no recorded run found in {}; hint: specify a directory that contains report.json (`demo` creates one in \
         runs/, but tours and lessons do not)",
        .0.display()
    )]
    NotFound(PathBuf),
    #[error("cannot read {}: {source}", .path.display())]
    File { path: PathBuf, source: std::io::Error },
    #[error("{} is corrupt: {why}; hint: copy it again, or run `demo` to record a new run", .path.display())]
    Damaged { path: PathBuf, why: String },
    #[error("{} has schema version {found}, expected {SCHEMA_VERSION}; hint: open it with the release that recorded it", .path.display())]
    OtherFormat { path: PathBuf, found: String },
}

impl RecordedRunError {
    pub(crate) fn damaged(path: &Path, why: impl ToString) -> RecordedRunError {
        RecordedRunError::Damaged { path: path.to_owned(), why: why.to_string().replace(char::is_control, " ") }
    }

    /// Describes a failure to read a file that the run should have.
    pub(crate) fn from_io(path: &Path, source: io::Error) -> RecordedRunError {
        match source.kind() {
            ErrorKind::NotFound => Self::damaged(path, "the file is missing"),
            ErrorKind::InvalidData => Self::damaged(path, source),
            _ => RecordedRunError::File { path: path.to_owned(), source },
        }
    }

    pub(crate) fn exit_code(&self) -> u8 {
        match self {
            RecordedRunError::NotFound(_) => exit_code::NOT_FOUND,
            RecordedRunError::File { .. } => exit_code::FAILURE,
            RecordedRunError::Damaged { .. } | RecordedRunError::OtherFormat { .. } => exit_code::CORRUPT,
        }
    }
}

/// The contents of `run.json`.
#[derive(Serialize, Deserialize)]
struct ManifestFile {
    schema_version: u32,
    /// Covers the manifest and the two checksums below, so that a damaged checksum is blamed on `run.json` and
    /// not on the file that it describes.
    manifest_checksum: String,
    requests_checksum: String,
    events_checksum: String,
    manifest: Value,
}

fn write_events_and_manifest(
    directory: &Path,
    manifest: &RunManifest,
    events: &[NodeEvent],
    csv: &RequestCsv,
) -> anyhow::Result<()> {
    let events_checksum = write_events(directory, events)?;
    let manifest = serde_json::to_value(manifest)?;
    let requests_checksum = csv.checksum();
    let manifest_checksum = compute_manifest_checksum(&manifest, [&requests_checksum, &events_checksum]);
    let file = ManifestFile {
        schema_version: SCHEMA_VERSION,
        manifest_checksum,
        requests_checksum,
        events_checksum,
        manifest,
    };
    write_file(&directory.join(MANIFEST_FILE), |out| writeln!(out, "{}", serde_json::to_string(&file)?))
}

/// Computes [`ManifestFile::manifest_checksum`]. It does not depend on how the JSON is formatted.
fn compute_manifest_checksum(manifest: &Value, file_checksums: [&str; 2]) -> String {
    let mut checksum = LineChecksum::default();
    for file_checksum in file_checksums {
        checksum.add(file_checksum.as_bytes());
    }
    add_json(&mut checksum, manifest);
    checksum.finish()
}

fn add_json(checksum: &mut LineChecksum, value: &Value) {
    match value {
        Value::Array(items) => {
            for item in items {
                add_json(checksum, item);
            }
        }
        Value::Object(fields) => {
            for (name, field) in fields {
                checksum.add(name.as_bytes());
                add_json(checksum, field);
            }
        }
        Value::Number(number) if number.is_f64() => {
            // Parsing can change the last digits of a fraction, so only the precision of an `f32` counts.
            let rounded = number.as_f64().unwrap_or(0.0) as f32;
            checksum.add(&rounded.to_le_bytes());
        }
        other => checksum.add(other.to_string().as_bytes()),
    }
}

/// Reads a JSON file and checks its schema version.
pub(crate) fn read_json(path: &Path) -> Result<Value, RecordedRunError> {
    let file = File::open(path).map_err(|error| RecordedRunError::from_io(path, error))?;
    let json: Value = match serde_json::from_reader(BufReader::new(file)) {
        Ok(json) => json,
        Err(error) if error.is_io() => return Err(RecordedRunError::from_io(path, error.into())),
        Err(error) => return Err(RecordedRunError::damaged(path, error)),
    };
    let version = &json["schema_version"];
    if *version != SCHEMA_VERSION {
        return Err(RecordedRunError::OtherFormat { path: path.to_owned(), found: version.to_string() });
    }
    Ok(json)
}

/// Returns the valid events of a run, and the reason if others may be missing.
pub(crate) fn read_events(
    directory: &Path,
    expected_checksum: Option<&str>,
) -> (Vec<NodeEvent>, Option<RecordedRunError>) {
    let mut events = Vec::new();
    let result = read_events_into(&mut events, &directory.join(EVENTS_FILE), expected_checksum);
    (events, result.err())
}

/// Appends every valid event that can be read, even if the file turns out to be damaged.
fn read_events_into(
    events: &mut Vec<NodeEvent>,
    path: &Path,
    expected_checksum: Option<&str>,
) -> Result<(), RecordedRunError> {
    let file = File::open(path).map_err(|error| RecordedRunError::from_io(path, error))?;
    let mut checksum = LineChecksum::default();
    let mut invalid_lines = 0;
    let mut first_invalid_line = None;
    for (line, number) in checksum::lines(BufReader::new(file)).zip(1_u64..) {
        let line = line.map_err(|error| RecordedRunError::from_io(path, error))?;
        checksum.add(line.as_bytes());
        match serde_json::from_str(&line) {
            Ok(event) => events.push(event),
            Err(_) if line.is_empty() => {}
            Err(_) => {
                invalid_lines += 1;
                first_invalid_line.get_or_insert(number);
            }
        }
    }

    if let Some(first) = first_invalid_line {
        let lines = pluralize(invalid_lines, "invalid line", "invalid lines");
        return Err(RecordedRunError::damaged(path, format!("{lines}, starting at line {first}")));
    }
    if let Some(expected) = expected_checksum
        && expected != checksum.finish()
    {
        return Err(RecordedRunError::damaged(path, CHECKSUM_MISMATCH));
    }
    Ok(())
}

pub(crate) fn describe_damaged_events(error: &RecordedRunError) -> String {
    format!("{}; failures and elections may be missing", without_hint(error))
}

pub(crate) fn without_hint(error: &RecordedRunError) -> String {
    error.to_string().split("; hint: ").next().unwrap_or_default().to_owned()
}

/// Writes the events and returns their checksum.
pub(crate) fn write_events(directory: &Path, events: &[NodeEvent]) -> anyhow::Result<String> {
    let mut checksum = LineChecksum::default();
    write_file(&directory.join(EVENTS_FILE), |out| {
        for event in events {
            let line = serde_json::to_string(event)?;
            checksum.add(line.as_bytes());
            writeln!(out, "{line}")?;
        }
        Ok(())
    })?;
    Ok(checksum.finish())
}

/// Writes one file of a run under a temporary name and then renames it, so that readers never see a partial file.
pub(crate) fn write_file(
    path: &Path,
    write: impl FnOnce(&mut BufWriter<&mut File>) -> io::Result<()>,
) -> anyhow::Result<()> {
    let result = replace_file_with(path, Staging::Exclusive, |file| {
        let mut out = BufWriter::new(file);
        write(&mut out)?;
        out.flush()
    });
    result.map_err(|error| {
        anyhow!(
            "cannot write {}: {error}; hint: save the output above; it is the only record of this run",
            path.display()
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_fixtures::manifest;

    #[test]
    fn lost_requests_fail_the_write_and_become_a_warning() {
        let directory = tempfile::tempdir().unwrap();
        let mut csv = RequestCsv::create(directory.path(), &[]).unwrap();
        csv.flush();
        std::fs::write(directory.path().join(request_csv::FILE_NAME), "").unwrap();
        let (record, result) = RunRecord::write(directory.path(), manifest(), Vec::new(), csv);
        assert!(record.warnings[0].contains("requests.csv is unreadable"), "{:?}", record.warnings);
        assert!(result.unwrap_err().to_string().starts_with(&record.warnings[0]));
    }
}
