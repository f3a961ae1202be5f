//! Pure conversion between a request's record and its row in `requests.csv`. docs/demo.md describes the columns.

use std::borrow::Cow;
use std::collections::HashMap;
use std::fmt::{self, Display, Write};
use std::time::Duration;

use image_cloud_base::id::NodeId;
use image_cloud_client::{JobPlacementSource, JobTimes};

use crate::load::request_record::{LoadRequestKind, LoadRequestOutcome, LoadRequestRecord, RequestAttemptRecord};

/// Release 0.3.0 wrote the columns up to `image`.
pub(super) const HEADER: &str = "request,client,operation,outcome,node,start_s,end_s,latency_ms,service_time_ms,\
    job_time_ms,attempts,placed_by,failed_nodes,bytes_in,bytes_out,error,image,attempt_log,error_detail,\
    placement_ms,transfer_ms,queue_ms,work_ms,warm_up\n";
const FORMULA_STARTS: [char; 8] = ['=', '+', '-', '@', '＝', '＋', '－', '＠'];
/// Bounds the memory that a damaged row can claim.
const MAX_ATTEMPTS: usize = 100_000;

/// Quotes text for a CSV cell. Control characters are replaced, and text that a spreadsheet would evaluate as a formula
/// gets a leading apostrophe. That includes text after a semicolon, which separates cells in many locales.
fn text_cell(text: &str) -> String {
    let printable = text.replace(char::is_control, "\u{fffd}");
    let escape = |part: &str| {
        let is_formula =
            part.trim_start_matches(|ch: char| ch.is_whitespace() || ch == '"').starts_with(FORMULA_STARTS);
        format!("{}{}", if is_formula { "'" } else { "" }, part.replace('"', "\"\""))
    };
    format!("\"{}\"", printable.split(';').map(escape).collect::<Vec<_>>().join(";"))
}

fn unquote(cell: &str) -> String {
    cell.strip_prefix('"').and_then(|cell| cell.strip_suffix('"')).unwrap_or(cell).replace("\"\"", "\"")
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

fn parse_decimal(cell: &str, decimals: usize) -> Option<Duration> {
    let [whole @ .., b'.'] = &cell.as_bytes()[..cell.len().checked_sub(decimals)?] else { return None };
    let micros = parse_digits(parse_digits(0, whole)?, &cell.as_bytes()[whole.len() + 1..]);
    micros.map(Duration::from_micros)
}

/// Appends digits to a number. This and [`split_cells`] work on bytes, which makes reading a row three times as fast.
fn parse_digits(mut number: u64, mut digits: &[u8]) -> Option<u64> {
    while let [digit @ b'0'..=b'9', rest @ ..] = digits {
        (number, digits) = (number.checked_mul(10)?.checked_add(u64::from(digit - b'0'))?, rest);
        if digits.is_empty() {
            return Some(number);
        }
    }
    None
}

fn parse_number<T: TryFrom<u64>>(cell: &str) -> Option<T> {
    parse_digits(0, cell.as_bytes())?.try_into().ok()
}

/// Returns a row's cells with their quotes. Those that it lacks are `None`.
fn split_cells(row: &str) -> [Option<&str>; 24] {
    let (bytes, mut cells, mut start) = (row.as_bytes(), [None; 24], 0);
    for cell in &mut cells {
        let (mut end, mut is_quoted) = (start, false);
        while end < bytes.len() && (is_quoted || bytes[end] != b',') {
            is_quoted ^= bytes[end] == b'"';
            end += 1;
        }
        (*cell, start) = (row.get(start..end), end + 1);
    }
    cells
}

/// Formats a value, or an empty cell.
struct Optional<T>(Option<T>);

impl<T: Display> Display for Optional<T> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.as_ref().map_or(Ok(()), |value| value.fmt(formatter))
    }
}

/// Writes and parses the rows of one run, whose records refer to images by index.
#[derive(Debug)]
pub(super) struct RowFormat {
    image_cells: Vec<String>,
    image_indices: HashMap<String, usize>,
}

impl RowFormat {
    pub fn new<'a>(image_names: impl Iterator<Item = &'a str>) -> RowFormat {
        let image_cells: Vec<String> = image_names.map(text_cell).collect();
        RowFormat { image_indices: image_cells.iter().cloned().zip(0..).collect(), image_cells }
    }

    pub fn write(&self, out: &mut String, record: &LoadRequestRecord) -> fmt::Result {
        let (seconds, millis) = (|time| Decimal(time, 6), |time| Decimal(time, 3));
        let (outcome, node, job_time, bytes_out, detail) = match &record.outcome {
            LoadRequestOutcome::Answered { node, job_time, bytes_out } => {
                ("success", Some(node), Some(millis(*job_time)), Some(bytes_out), None)
            }
            LoadRequestOutcome::Wrong { node, why } => ("wrong", Some(node), None, None, Some(text_cell(why))),
            LoadRequestOutcome::Failed { detail, .. } => ("failed", None, None, None, Some(text_cell(detail))),
            LoadRequestOutcome::NotSent => ("not_sent", None, None, None, None),
        };
        write!(out, "{},{},{},{outcome},{},", record.index + 1, record.client + 1, record.kind.name(), Optional(node))?;
        write!(out, "{},{},", seconds(record.intended), seconds(record.finished))?;
        write!(out, "{},{},{},", millis(record.latency()), millis(record.service_time()), Optional(job_time))?;
        let placement = record.attempts.last().filter(|attempt| attempt.node.is_some() && record.kind.is_job());
        write!(out, "{},{},", record.attempts.len(), placement.map_or("", |attempt| attempt.placed_by.as_str()))?;
        for (position, node) in record.failed_nodes().enumerate() {
            write!(out, "{}{node}", if position == 0 { "" } else { " " })?;
        }
        // A view is not a request for the planned image.
        let image = Optional(self.image_cells.get(record.picture).filter(|_| record.kind.is_job()));
        let error = Optional(record.failure().map(text_cell));
        write!(out, ",{},{},{error},{image},", record.bytes_in, Optional(bytes_out))?;
        for (position, RequestAttemptRecord { node, placed_by, took, failure }) in record.attempts.iter().enumerate() {
            // A node chooses the error code, so keep it from ending the entry or the cell.
            let is_unsafe = |ch: char| !ch.is_ascii_alphanumeric() && ch != '_';
            let result = failure.as_ref().map_or(Cow::Borrowed("ok"), |code| code.replace(is_unsafe, "_").into());
            let separator = if position == 0 { "" } else { " " };
            write!(out, "{separator}{}/{}/{}/{result}", Optional(*node), placed_by.as_str(), millis(*took))?;
        }
        write!(out, ",{}", Optional(detail))?;
        match record.times {
            Some(JobTimes { placement, transfer, queue, work, .. }) => {
                write!(out, ",{},{},{},{}", millis(placement), millis(transfer), millis(queue), millis(work))?;
            }
            None => out.push_str(",,,,"),
        }
        writeln!(out, ",{}", u8::from(record.is_warm_up))
    }

    pub fn parse(&self, row: &str) -> Option<LoadRequestRecord> {
        let [request, client, operation, outcome, node, start, end, _, rest @ ..] = split_cells(row);
        let [service_time, job_time, attempts, placed_by, failed_nodes, rest @ ..] = rest;
        let [bytes_in, bytes_out, error, image, attempt_log, detail, times @ .., warm_up] = rest;
        let (node, detail) = (parse_node(node?), || detail.map(unquote).unwrap_or_default());
        let outcome = match outcome? {
            "success" => LoadRequestOutcome::Answered {
                node: node?,
                job_time: parse_decimal(job_time?, 3)?,
                bytes_out: parse_number::<u32>(bytes_out?)?.into(),
            },
            "wrong" => LoadRequestOutcome::Wrong { node: node?, why: detail() },
            "failed" => LoadRequestOutcome::Failed { reason: unquote(error?), detail: detail() },
            "not_sent" => LoadRequestOutcome::NotSent,
            _ => return None,
        };
        let finished = parse_decimal(end?, 6)?;
        Some(LoadRequestRecord {
            index: parse_number::<u64>(request?)?.checked_sub(1)?,
            client: parse_number::<u32>(client?)?.checked_sub(1)?,
            kind: LoadRequestKind::from_name(operation?)?,
            picture: self.image_indices.get(image?).copied().unwrap_or(usize::MAX),
            intended: parse_decimal(start?, 6).filter(|start| *start <= finished)?,
            sent: finished.checked_sub(parse_decimal(service_time?, 3)?)?,
            finished,
            bytes_in: parse_number::<u32>(bytes_in?)?.into(),
            attempts: match attempt_log {
                Some(log) => log.split_ascii_whitespace().map(parse_attempt).collect::<Option<_>>()?,
                None => infer_attempts(parse_number(attempts?)?, placed_by?, failed_nodes?, node)?,
            },
            outcome,
            times: if times[0].is_none_or(str::is_empty) { None } else { Some(parse_times(times)?) },
            is_warm_up: warm_up == Some("1"),
        })
    }
}

fn parse_times(cells: [Option<&str>; 4]) -> Option<JobTimes> {
    let [placement, transfer, queue, work] = cells.map(|cell| parse_decimal(cell?, 3));
    let mut times = JobTimes::default();
    (times.placement, times.transfer, times.queue, times.work) = (placement?, transfer?, queue?, work?);
    Some(times)
}

fn parse_node(text: &str) -> Option<NodeId> {
    parse_number(text).map(NodeId)
}

fn parse_source(text: &str) -> JobPlacementSource {
    if text == JobPlacementSource::Coordinator.as_str() {
        JobPlacementSource::Coordinator
    } else {
        JobPlacementSource::Client
    }
}

fn parse_attempt(entry: &str) -> Option<RequestAttemptRecord> {
    let mut parts = entry.split('/');
    let [node, placed_by, took, result] = std::array::from_fn(|_| parts.next());
    Some(RequestAttemptRecord {
        node: parse_node(node?),
        placed_by: parse_source(placed_by?),
        took: parse_decimal(took?, 3)?,
        failure: Some(result?).filter(|result| *result != "ok").map(str::to_owned),
    })
}

/// Infers the attempts of a row without an attempt log.
fn infer_attempts(
    count: usize,
    placed_by: &str,
    failed: &str,
    last: Option<NodeId>,
) -> Option<Vec<RequestAttemptRecord>> {
    let mut failed_nodes = failed.split_ascii_whitespace().map(parse_node);
    let attempt = |number| {
        let responder = last.filter(|_| number == count);
        RequestAttemptRecord {
            node: responder.or_else(|| failed_nodes.next().flatten()),
            placed_by: parse_source(placed_by),
            took: Duration::ZERO,
            failure: responder.is_none().then(|| "unknown".to_owned()),
        }
    };
    (count <= MAX_ATTEMPTS).then(|| (1..=count).map(attempt).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_fixtures::varied_records;

    const ROWS: &str = "\
1,1,seal,success,2,0.999999,1.250000,250.001,250.000,5.000,3,coordinator,3 1,100000,110000,,\"a.png\",\
3/client/100.000/timeout 1/client/100.000/timeout 2/coordinator/100.000/ok,,,,,,0
2,2,seal,failed,,0.000000,2.000000,2000.000,2000.000,,1,client,1,100000,,\"busy\",\"'=b,\u{fffd}\"\"c\"\".png\",\
1/client/100.000/busy,\"no response within 30 s\",,,,,0
3,3,seal,wrong,1,0.005000,4.000000,3995.000,3995.000,,1,coordinator,,100000,,\"wrong_answer\",\"a.png\",\
1/coordinator/100.000/ok,\"the decrypted image differs at byte 17\",,,,,0
4,4,seal,not_sent,,0.009000,9.000000,8991.000,8991.000,,0,,,100000,,\"not_sent\",\"'=b,\u{fffd}\"\"c\"\".png\",,,,,,,0
";

    fn format() -> RowFormat {
        RowFormat::new(["a.png", "=b,\n\"c\".png"].into_iter())
    }

    #[test]
    fn records_survive_a_round_trip() {
        let mut rows = String::new();
        varied_records().iter().for_each(|record| format().write(&mut rows, record).unwrap());
        assert_eq!(rows, ROWS);
        assert_eq!(rows.lines().map(|row| format().parse(row).unwrap()).collect::<Vec<_>>(), varied_records());
    }

    #[test]
    fn times_survive_a_round_trip_and_must_be_complete() {
        let row = ROWS.lines().next().unwrap().replace(",,,,,,0", ",,200.000,45.000,1.500,3.500,1");
        let (record, mut written) = (format().parse(&row).unwrap(), String::new());
        format().write(&mut written, &record).unwrap();
        assert_eq!((written.trim_end(), record.times.unwrap().queue.as_micros()), (&*row, 1500));
        assert_eq!(format().parse(row.trim_end_matches("3.500,1")), None);
    }

    #[test]
    fn row_of_an_earlier_release_keeps_its_failed_nodes() {
        let record = format().parse(ROWS.split_once(",3/client").unwrap().0).unwrap();
        assert_eq!((record.attempts.len(), record.successful_node()), (3, Some(NodeId(2))));
        assert_eq!(record.failed_nodes().collect::<Vec<_>>(), [NodeId(3), NodeId(1)]);
    }

    #[test]
    fn text_never_starts_a_formula() {
        for text in ["=1+1", "+1", "-1", "@A1", " =1", "＝1"] {
            assert_eq!(text_cell(text), format!("\"'{text}\""));
        }
        assert_eq!(text_cell("\t=1\r"), "\"\u{fffd}=1\u{fffd}\"");
        assert_eq!(text_cell("a;=1;b-c"), "\"a;'=1;b-c\"");
    }
}
