//! `requests.csv`: one row per request, written during the run. The file also replaces an in-memory list of requests:
//! whatever the report needs beyond running totals is computed by reading it back.
//!
//! | Column | Contents |
//! |---|---|
//! | `request`, `client` | Numbers, starting at 1 |
//! | `operation` | `seal`, `label`, `view` or `refusal` |
//! | `outcome` | `success`, `failed`, `wrong` or `not_sent` |
//! | `node` | The node that responded |
//! | `start_s`, `end_s` | Seconds since the load started; in an open loop, the start is the scheduled send time |
//! | `latency_ms` | Time from start to end |
//! | `service_time_ms` | Time from the actual send to the end |
//! | `job_time_ms` | Time on the node, including its queue |
//! | `attempts` | Number of attempts |
//! | `placed_by` | Who chose the node of the last attempt: `coordinator` or `client` |
//! | `failed_nodes` | The nodes of the failed attempts, separated by spaces |
//! | `bytes_in`, `bytes_out` | Size of the image and of the response |
//! | `error` | The error code of a request that did not succeed |
//! | `image` | The image's file name |

use std::cell::Cell;
use std::fmt::{self, Display, Write as _};
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Seek, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use image_cloud_base::id::NodeId;

use crate::request_record::{LoadRequestKind, LoadRequestOutcome, LoadRequestRecord, RequestSample};

/// The file's name in the run directory.
pub const FILE_NAME: &str = "requests.csv";
/// The free-text columns are last, so that [`parse_row`] never has to interpret quotes.
const HEADER: &str = "request,client,operation,outcome,node,start_s,end_s,latency_ms,service_time_ms,job_time_ms,\
                      attempts,placed_by,failed_nodes,bytes_in,bytes_out,error,image\n";
/// Rows are written when this many bytes are buffered, or when they span [`FLUSH_INTERVAL`].
const FLUSH_BYTES: usize = 64 * 1024;
const FLUSH_INTERVAL: Duration = Duration::from_secs(1);

/// Quotes text for a CSV cell. Control characters are replaced, and text that a spreadsheet would evaluate as a formula
/// gets a leading apostrophe. That includes text after a semicolon, which separates cells in many locales.
pub fn text_cell(text: &str) -> String {
    let printable = text.replace(char::is_control, "\u{fffd}");
    let escape = |part: &str| {
        let is_formula =
            part.trim_start_matches(|ch: char| ch.is_whitespace() || ch == '"').starts_with(FORMULA_STARTS);
        format!("{}{}", if is_formula { "'" } else { "" }, part.replace('"', "\"\""))
    };
    format!("\"{}\"", printable.split(';').map(escape).collect::<Vec<_>>().join(";"))
}

const FORMULA_STARTS: [char; 8] = ['=', '+', '-', '@', '＝', '＋', '－', '＠'];

/// An open `requests.csv`. If a write fails, the remaining rows stay in memory so that the report is still complete.
#[derive(Debug)]
pub struct RequestCsv {
    path: PathBuf,
    file: File,
    /// The cell for each input image.
    image_cells: Vec<String>,
    /// Number of bytes in the file.
    written: u64,
    /// The rows that follow those in the file.
    unwritten: String,
    next_flush: Duration,
    write_error: Option<io::Error>,
    /// Whether reading the rows back failed.
    is_damaged: Cell<bool>,
}

impl RequestCsv {
    /// Creates or truncates the file in `directory`.
    ///
    /// # Errors
    /// Fails if the file cannot be opened.
    pub fn create<'a>(directory: &Path, image_names: impl Iterator<Item = &'a str>) -> io::Result<RequestCsv> {
        let path = directory.join(FILE_NAME);
        let file = File::options().read(true).write(true).create(true).truncate(true).open(&path)?;
        Ok(RequestCsv {
            path,
            file,
            image_cells: image_names.map(text_cell).collect(),
            written: 0,
            unwritten: HEADER.to_owned(),
            next_flush: Duration::ZERO,
            write_error: None,
            is_damaged: Cell::new(false),
        })
    }

    pub fn append(&mut self, record: &LoadRequestRecord) {
        // A view is not a request for the planned image.
        let image = self.image_cells.get(record.picture).filter(|_| record.kind.is_job());
        // Writing to a string cannot fail.
        let _ = write_row(&mut self.unwritten, record, image.map_or("", String::as_str));
        if self.unwritten.len() >= FLUSH_BYTES || record.finished >= self.next_flush {
            self.next_flush = record.finished + FLUSH_INTERVAL;
            self.flush();
        }
    }

    /// Writes the buffered rows, unless an earlier write failed.
    pub fn flush(&mut self) {
        if self.write_error.is_some() {
            return;
        }
        match self.file.write_all(self.unwritten.as_bytes()) {
            Ok(()) => {
                self.written += self.unwritten.len() as u64;
                self.unwritten.clear();
            }
            Err(error) => {
                log::warn!("cannot write {}: {error}; the run continues", self.path.display());
                // Remove any partial row. The write error is reported either way.
                let _ = self.file.set_len(self.written);
                self.write_error = Some(error);
            }
        }
    }

    /// Reads all rows back, in the order in which they were appended. Call this only after the last append.
    pub fn samples(&self) -> impl Iterator<Item = RequestSample> {
        let is_intact = self.file.metadata().is_ok_and(|metadata| metadata.len() >= self.written);
        if !is_intact || (self.written > 0 && (&self.file).rewind().is_err()) {
            self.is_damaged.set(true);
        }
        let rows = BufReader::new((&self.file).take(self.written).chain(self.unwritten.as_bytes())).lines().skip(1);
        rows.map_while(|row| {
            let sample = row.ok().as_deref().and_then(parse_row);
            self.is_damaged.set(self.is_damaged.get() || sample.is_none());
            sample
        })
    }

    /// Describes why the file is incomplete or could not be read back, if so.
    pub fn problem(&self) -> Option<String> {
        let path = self.path.display();
        match &self.write_error {
            _ if self.is_damaged.get() => Some(format!(
                "{path} is unreadable or was modified during the run, so run.hlog and the impact of failures are \
                 incomplete"
            )),
            Some(error) => Some(format!("{path} is incomplete: {error}")),
            None => None,
        }
    }
}

/// Formats a duration with microsecond precision, in seconds (6 decimals) or milliseconds (3 decimals).
struct Decimal(Duration, usize);

impl Display for Decimal {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (micros, decimals) = (self.0.as_micros() as u64, self.1);
        let unit = 10_u64.pow(decimals as u32);
        write!(formatter, "{}.{:0decimals$}", micros / unit, micros % unit)
    }
}

/// Formats a value, or an empty cell.
struct Optional<T>(Option<T>);

impl<T: Display> Display for Optional<T> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.as_ref().map_or(Ok(()), |value| value.fmt(formatter))
    }
}

fn write_row(out: &mut String, record: &LoadRequestRecord, image_cell: &str) -> fmt::Result {
    let (seconds, millis) = (|time| Decimal(time, 6), |time| Decimal(time, 3));
    let (outcome, node, job_time, bytes_out) = match record.outcome {
        LoadRequestOutcome::Answered { node, job_time, bytes_out } => {
            ("success", Some(node), Some(job_time), Some(bytes_out))
        }
        LoadRequestOutcome::Wrong { node, .. } => ("wrong", Some(node), None, None),
        LoadRequestOutcome::Failed { .. } => ("failed", None, None, None),
        LoadRequestOutcome::NotSent => ("not_sent", None, None, None),
    };
    write!(out, "{},{},{},{outcome},{},", record.index + 1, record.client + 1, record.kind.name(), Optional(node))?;
    write!(out, "{},{},", seconds(record.intended), seconds(record.finished))?;
    write!(out, "{},{},{},", millis(record.latency()), millis(record.service_time()), Optional(job_time.map(millis)))?;
    let placement = record.attempts.last().filter(|attempt| attempt.node.is_some() && record.kind.is_job());
    write!(out, "{},{},", record.attempts.len(), placement.map_or("", |attempt| attempt.placed_by.as_str()))?;
    for (position, node) in record.failed_nodes().enumerate() {
        write!(out, "{}{node}", if position == 0 { "" } else { " " })?;
    }
    let error = Optional(record.failure().map(text_cell));
    writeln!(out, ",{},{},{error},{image_cell}", record.bytes_in, Optional(bytes_out))
}

fn parse_row(row: &str) -> Option<RequestSample> {
    let mut cells = row.split(',');
    let [_, _, operation, outcome, node, _, end, latency, service_time, _, _, _, failed_nodes] =
        std::array::from_fn(|_| cells.next().unwrap_or_default());
    // Both time formats have microsecond precision, so their digits are a number of microseconds.
    let time = |cell: &str| {
        let mut digits = cell.chars().filter(|ch| *ch != '.');
        let micros = digits.try_fold(0_u64, |sum, ch| sum.checked_mul(10)?.checked_add(ch.to_digit(10)?.into()));
        micros.filter(|_| cell.contains('.')).map(Duration::from_micros)
    };
    let node_id = |cell: &str| cell.parse().ok().map(NodeId);
    let kinds = [LoadRequestKind::Seal, LoadRequestKind::Label, LoadRequestKind::View, LoadRequestKind::Refusal];
    Some(RequestSample {
        kind: kinds.into_iter().find(|kind| kind.name() == operation)?,
        finished: time(end)?,
        latency: time(latency)?,
        service_time: time(service_time)?,
        successful_node: if outcome == "success" { Some(node_id(node)?) } else { None },
        failed_nodes: failed_nodes.split_whitespace().map(node_id).collect::<Option<_>>()?,
    })
}

#[cfg(test)]
mod tests {
    use image_cloud_client::JobPlacementSource;

    use super::*;
    use crate::test_fixtures::{attempt, corrupt_record, failed_record, success_record};

    fn records() -> Vec<LoadRequestRecord> {
        let mut retried = success_record(0, 2, 1000, 1250);
        retried.intended = Duration::from_micros(999_999);
        let failures = [3, 1].map(|node| attempt(Some(node), JobPlacementSource::Client, Some("timeout")));
        retried.attempts.splice(..0, failures);
        let not_sent = LoadRequestRecord {
            attempts: vec![],
            outcome: LoadRequestOutcome::NotSent,
            ..success_record(3, 1, 9, 9000)
        };
        vec![retried, failed_record(1, "busy", 0, 2000), corrupt_record(2, 1, 5, 4000), not_sent]
    }

    fn write(directory: &Path) -> RequestCsv {
        let mut csv = RequestCsv::create(directory, ["a.png", "=b,\n\"c\".png"].into_iter()).unwrap();
        records().iter().for_each(|record| csv.append(record));
        csv.flush();
        csv
    }

    #[test]
    fn rows_match_the_header_and_can_be_read_back() {
        let directory = tempfile::tempdir().unwrap();
        let csv = write(directory.path());
        let rows = "\
1,1,seal,success,2,0.999999,1.250000,250.001,250.000,5.000,3,coordinator,3 1,100000,110000,,\"a.png\"
2,2,seal,failed,,0.000000,2.000000,2000.000,2000.000,,1,client,1,100000,,\"busy\",\"'=b,\u{fffd}\"\"c\"\".png\"
3,3,seal,wrong,1,0.005000,4.000000,3995.000,3995.000,,1,coordinator,,100000,,\"wrong_answer\",\"a.png\"
4,4,seal,not_sent,,0.009000,9.000000,8991.000,8991.000,,0,,,100000,,\"not_sent\",\"'=b,\u{fffd}\"\"c\"\".png\"
";
        assert_eq!(std::fs::read_to_string(&csv.path).unwrap(), format!("{HEADER}{rows}"));
        for _ in 0..2 {
            assert_eq!(csv.samples().collect::<Vec<_>>(), RequestSample::in_completion_order(&records()));
        }
        assert_eq!(csv.problem(), None);
    }

    #[test]
    fn text_never_starts_a_formula() {
        for text in ["=1+1", "+1", "-1", "@A1", " =1", "＝1"] {
            assert_eq!(text_cell(text), format!("\"'{text}\""));
        }
        assert_eq!(text_cell("\t=1\r"), "\"\u{fffd}=1\u{fffd}\"");
        assert_eq!(text_cell("a;=1;b-c"), "\"a;'=1;b-c\"");
    }

    #[test]
    fn rows_survive_a_write_error_which_is_reported() {
        let directory = tempfile::tempdir().unwrap();
        let (records, mut csv) = (records(), RequestCsv::create(directory.path(), std::iter::empty()).unwrap());
        csv.append(&records[0]);
        // A read-only handle rejects writes, as a full disk does.
        csv.file = File::open(&csv.path).unwrap();
        records[1..].iter().for_each(|record| csv.append(record));
        assert_eq!(std::fs::read_to_string(&csv.path).unwrap().lines().count(), 2);
        assert_eq!(csv.samples().collect::<Vec<_>>(), RequestSample::in_completion_order(&records));
        assert!(csv.problem().unwrap().contains("requests.csv is incomplete: "));
    }

    #[test]
    fn truncation_by_another_process_is_reported() {
        let directory = tempfile::tempdir().unwrap();
        let csv = write(directory.path());
        std::fs::write(&csv.path, HEADER).unwrap();
        assert_eq!(csv.samples().count(), 0);
        assert!(csv.problem().unwrap().contains("was modified during the run"));
    }
}
