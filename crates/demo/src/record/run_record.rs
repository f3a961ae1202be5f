//! Writes and reads the three files from which a report is computed: `run.json`, `requests.csv` and `events.jsonl`.

use std::fs::File;
use std::io::{self, BufReader, BufWriter, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::anyhow;
use image_cloud_base::fs::{Staging, replace_file_with};
use image_cloud_base::protocol::event::NodeEvent;
use image_cloud_base::units::format::pluralize;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::checksum::{self, LineChecksum};
use super::manifest::RunManifest;
use super::request_csv::{self, RequestCsv, RequestSource};

pub(crate) const MANIFEST_FILE: &str = "run.json";
pub(crate) const EVENTS_FILE: &str = "events.jsonl";
/// Schema version of `run.json` and `report.json`. Increment it when a field is removed or changes meaning.
pub const SCHEMA_VERSION: u32 = 1;
/// The longest run that can be read, which bounds the memory of its timeline.
pub(crate) const MAX_DURATION: Duration = Duration::from_secs(31 * 86_400);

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
            RecordedRunError::NotFound(_) => 3,
            RecordedRunError::File { .. } => 1,
            RecordedRunError::Damaged { .. } | RecordedRunError::OtherFormat { .. } => 6,
        }
    }
}

/// The contents of `run.json`.
#[derive(Serialize, Deserialize)]
struct ManifestFile {
    schema_version: u32,
    /// Also covers the other checksums, so that damage to them is not blamed on their files.
    manifest_checksum: String,
    requests_checksum: String,
    events_checksum: String,
    manifest: Value,
}

/// A recorded run.
pub(crate) struct RunRecord {
    pub directory: PathBuf,
    pub manifest: RunManifest,
    /// The nodes' events, on the run's clock.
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
        let result = write_events(directory, &events).and_then(|events_checksum| {
            let manifest = serde_json::to_value(&manifest)?;
            let requests_checksum = csv.checksum();
            let manifest_checksum = checksum_of(&manifest, [&requests_checksum, &events_checksum]);
            let file = ManifestFile {
                schema_version: SCHEMA_VERSION,
                manifest_checksum,
                requests_checksum,
                events_checksum,
                manifest,
            };
            write_file(&directory.join(MANIFEST_FILE), |out| writeln!(out, "{}", serde_json::to_string(&file)?))
        });
        let warnings = Vec::from_iter(csv.problem());
        let problem = warnings.first().map(|problem| {
            anyhow!("{problem}; hint: free disk space or choose another directory with --out DIR, then repeat the run")
        });
        let record = RunRecord { directory: directory.to_owned(), manifest, events, requests: Box::new(csv), warnings };
        (record, problem.map_or(result, Err))
    }

    /// Reads and checks a run's directory.
    pub fn read(directory: &Path) -> Result<RunRecord, RecordedRunError> {
        const MODIFIED: &str = "it is incomplete or was modified";
        let path = directory.join(MANIFEST_FILE);
        let corrupt = |error| RecordedRunError::damaged(&path, error);
        let file = ManifestFile::deserialize(read_json(&path)?).map_err(corrupt)?;
        if checksum_of(&file.manifest, [&file.requests_checksum, &file.events_checksum]) != file.manifest_checksum {
            return Err(RecordedRunError::damaged(&path, MODIFIED));
        }
        let mut manifest = RunManifest::deserialize(file.manifest).map_err(corrupt)?;
        let path = directory.join(request_csv::FILE_NAME);
        let csv = RequestCsv::open(directory, &manifest.images, MAX_DURATION);
        let csv = csv.map_err(|error| RecordedRunError::from_io(&path, error))?;
        if csv.checksum() != file.requests_checksum {
            return Err(RecordedRunError::damaged(&path, MODIFIED));
        }
        let (events, damage) = read_events(directory, Some(&file.events_checksum));
        manifest.cluster.has_gaps |= damage.is_some();
        let warnings = damage.iter().map(describe_damaged_events).collect();
        Ok(RunRecord { directory: directory.to_owned(), manifest, events, requests: Box::new(csv), warnings })
    }
}

/// Returns a checksum that does not depend on whitespace, or on the last digits of fractions, which parsing can change.
fn checksum_of(value: &Value, file_checksums: [&str; 2]) -> String {
    fn add(checksum: &mut LineChecksum, value: &Value) {
        match value {
            Value::Array(items) => items.iter().for_each(|item| add(checksum, item)),
            Value::Object(fields) => fields.iter().for_each(|(name, field)| {
                checksum.add(name.as_bytes());
                add(checksum, field);
            }),
            Value::Number(number) if number.is_f64() => {
                checksum.add(&number.as_f64().map_or(0.0, |exact| exact as f32).to_le_bytes());
            }
            other => checksum.add(other.to_string().as_bytes()),
        }
    }
    let mut checksum = LineChecksum::default();
    file_checksums.iter().for_each(|text| checksum.add(text.as_bytes()));
    add(&mut checksum, value);
    checksum.finish()
}

/// Reads a JSON file and checks its schema version.
pub(crate) fn read_json(path: &Path) -> Result<Value, RecordedRunError> {
    let file = File::open(path).map_err(|error| RecordedRunError::from_io(path, error))?;
    let json: Value = serde_json::from_reader(BufReader::new(file)).map_err(|error| match error.is_io() {
        true => RecordedRunError::from_io(path, error.into()),
        false => RecordedRunError::damaged(path, error),
    })?;
    match &json["schema_version"] {
        version if *version == SCHEMA_VERSION => Ok(json),
        version => Err(RecordedRunError::OtherFormat { path: path.to_owned(), found: version.to_string() }),
    }
}

/// Returns the valid events of a run, and the reason if others may be missing.
pub(crate) fn read_events(directory: &Path, expected: Option<&str>) -> (Vec<NodeEvent>, Option<RecordedRunError>) {
    let path = directory.join(EVENTS_FILE);
    let (mut events, mut checksum, mut corrupt) = (Vec::new(), LineChecksum::default(), (0, 0));
    let result = File::open(&path).and_then(|file| {
        for (line, number) in checksum::lines(BufReader::new(file)).zip(1_u64..) {
            let line = line?;
            checksum.add(line.as_bytes());
            match serde_json::from_str(&line) {
                Ok(event) => events.push(event),
                Err(_) if line.is_empty() => {}
                Err(_) => corrupt = (corrupt.0 + 1, if corrupt.0 == 0 { number } else { corrupt.1 }),
            }
        }
        Ok(())
    });
    let damage = match (result, corrupt) {
        (Err(error), _) => Some(RecordedRunError::from_io(&path, error)),
        (_, (count @ 1.., first)) => {
            let lines = pluralize(count, "invalid line", "invalid lines");
            Some(RecordedRunError::damaged(&path, format!("{lines}, starting at line {first}")))
        }
        _ => expected
            .filter(|expected| *expected != checksum.finish())
            .map(|_| RecordedRunError::damaged(&path, "it is incomplete or was modified")),
    };
    (events, damage)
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
        events.iter().try_for_each(|event| {
            let line = serde_json::to_string(event)?;
            checksum.add(line.as_bytes());
            writeln!(out, "{line}")
        })
    })?;
    Ok(checksum.finish())
}

/// Writes one file of a run under a temporary name, so that nobody reads a part of it.
pub(crate) fn write_file(
    path: &Path,
    write: impl FnOnce(&mut BufWriter<&mut File>) -> io::Result<()>,
) -> anyhow::Result<()> {
    let result = replace_file_with(path, Staging::Exclusive, |file| {
        let mut out = BufWriter::new(file);
        write(&mut out).and_then(|()| out.flush())
    });
    result.map_err(|error| {
        anyhow!(
            "cannot write {}: {error}; hint: save the output above; it is the only record of this run",
            path.display()
        )
    })
}
