//! Pure conversion between a request's record and its row in `requests.csv`. docs/reports.md describes the columns.
//!
//! Rows from earlier releases end sooner, so the columns after `image` are optional when parsing. Requests and clients
//! are numbered from 1 in the file, and from 0 in a record.

use std::collections::HashMap;
use std::fmt::{self, Display, Write};
use std::time::Duration;

use image_cloud_client::{JobPlacementSource, JobTimes};
use image_cloud_protocol::id::NodeId;

use crate::load::request_record::{LoadRequestKind, LoadRequestOutcome, LoadRequestRecord, RequestAttemptRecord};

/// Release 0.3.0 wrote the columns up to `image`.
pub(super) const HEADER: &str = "request,client,operation,outcome,node,start_s,end_s,latency_ms,service_time_ms,\
    job_time_ms,attempts,placed_by,failed_nodes,bytes_in,bytes_out,error,image,attempt_log,error_detail,\
    placement_ms,transfer_ms,queue_ms,work_ms,warm_up\n";
const COLUMN_COUNT: usize = 24;
/// Times have microsecond precision, whether they are written in seconds or in milliseconds.
const SECOND_DECIMALS: usize = 6;
const MILLISECOND_DECIMALS: usize = 3;
/// The image index of a record whose row names none of the run's images.
const UNKNOWN_IMAGE: usize = usize::MAX;
/// A spreadsheet evaluates a cell that starts with one of these characters.
const FORMULA_STARTS: [char; 8] = ['=', '+', '-', '@', '＝', '＋', '－', '＠'];
/// Bounds the memory that a damaged row can claim.
const MAX_ATTEMPTS: usize = 100_000;

/// Writes and parses the rows of one run, whose records refer to images by index.
#[derive(Debug)]
pub(super) struct RowFormat {
    /// The quoted name of each image.
    image_cells: Vec<String>,
    /// The index of each name in `image_cells`.
    image_indices: HashMap<String, usize>,
}

impl RowFormat {
    pub fn new<'a>(image_names: impl Iterator<Item = &'a str>) -> RowFormat {
        let image_cells: Vec<String> = image_names.map(text_cell).collect();
        let image_indices = image_cells.iter().enumerate().map(|(index, cell)| (cell.clone(), index)).collect();
        RowFormat { image_cells, image_indices }
    }

    /// Appends a record's row, with the columns in the order of [`HEADER`].
    pub fn write(&self, out: &mut String, record: &LoadRequestRecord) -> fmt::Result {
        let OutcomeCells { outcome, node, job_time, bytes_out, detail } = OutcomeCells::new(&record.outcome);
        write!(out, "{},{},{},{outcome},{},", record.index + 1, record.client + 1, record.kind.name(), OrEmpty(node))?;
        write!(out, "{},{},", seconds(record.intended), seconds(record.finished))?;
        write!(out, "{},{},{},", millis(record.latency()), millis(record.service_time()), OrEmpty(job_time))?;

        // `placed_by` says who chose the node of a job's last attempt: the coordinator or the client.
        let placed_by = match record.attempts.last() {
            Some(attempt) if attempt.node.is_some() && record.kind.is_job() => attempt.placed_by.as_str(),
            _ => "",
        };
        write!(out, "{},{placed_by},", record.attempts.len())?;
        for (position, failed_node) in record.failed_nodes().enumerate() {
            let separator = if position == 0 { "" } else { " " };
            write!(out, "{separator}{failed_node}")?;
        }

        // Only a job uses the image that was planned for the request. A view of a shared image does not.
        let image = if record.kind.is_job() { self.image_cells.get(record.image_index) } else { None };
        let error = record.failure().map(text_cell);
        write!(out, ",{},{},{},{},", record.bytes_in, OrEmpty(bytes_out), OrEmpty(error), OrEmpty(image))?;
        write_attempt_log(out, &record.attempts)?;
        write!(out, ",{}", OrEmpty(detail))?;

        match record.times {
            Some(JobTimes { placement, transfer, queue, work, .. }) => {
                write!(out, ",{},{},{},{}", millis(placement), millis(transfer), millis(queue), millis(work))?;
            }
            // The four cells stay empty.
            None => out.push_str(",,,,"),
        }
        writeln!(out, ",{}", u8::from(record.is_warm_up))
    }

    /// Parses a row. Returns `None` if a required cell is missing or invalid.
    pub fn parse(&self, row: &str) -> Option<LoadRequestRecord> {
        // Name the cells in the order of `HEADER`. A cell is `None` if the row ends before it.
        let [request, client, operation, outcome, node, start, end, _latency, rest @ ..] = split_cells(row);
        let [service_time, job_time, attempt_count, placed_by, failed_nodes, rest @ ..] = rest;
        let [bytes_in, bytes_out, error, image, attempt_log, detail, rest @ ..] = rest;
        let [placement, transfer, queue, work, warm_up] = rest;

        // The node's cell is empty if no node responded.
        let responder = parse_node(node?);
        let detail = detail.unwrap_or_default();
        let outcome = match outcome? {
            "success" => LoadRequestOutcome::Responded {
                node: responder?,
                job_time: parse_decimal(job_time?, MILLISECOND_DECIMALS)?,
                bytes_out: parse_number::<u32>(bytes_out?)?.into(),
            },
            "wrong" => LoadRequestOutcome::Wrong { node: responder?, why: unquote(detail) },
            "failed" => LoadRequestOutcome::Failed { reason: unquote(error?), detail: unquote(detail) },
            "not_sent" => LoadRequestOutcome::NotSent,
            _ => return None,
        };
        let attempts = match attempt_log {
            Some(log) => log.split_ascii_whitespace().map(parse_attempt).collect::<Option<_>>()?,
            None => infer_attempts(parse_number(attempt_count?)?, placed_by?, failed_nodes?, responder)?,
        };
        let times = match placement {
            None | Some("") => None,
            Some(placement) => Some(parse_times(placement, transfer?, queue?, work?)?),
        };

        let intended = parse_decimal(start?, SECOND_DECIMALS)?;
        let finished = parse_decimal(end?, SECOND_DECIMALS)?;
        let service_time = parse_decimal(service_time?, MILLISECOND_DECIMALS)?;
        if intended > finished {
            return None;
        }
        Some(LoadRequestRecord {
            index: parse_number::<u64>(request?)?.checked_sub(1)?,
            client: parse_number::<u32>(client?)?.checked_sub(1)?,
            kind: LoadRequestKind::from_name(operation?)?,
            image_index: self.image_indices.get(image?).copied().unwrap_or(UNKNOWN_IMAGE),
            intended,
            sent: finished.checked_sub(service_time)?,
            finished,
            bytes_in: parse_number::<u32>(bytes_in?)?.into(),
            attempts,
            outcome,
            times,
            is_warm_up: warm_up == Some("1"),
        })
    }
}

/// The cells that depend on a request's outcome. `None` is an empty cell.
#[derive(Default)]
struct OutcomeCells {
    outcome: &'static str,
    node: Option<NodeId>,
    job_time: Option<Decimal>,
    bytes_out: Option<u64>,
    detail: Option<String>,
}

impl OutcomeCells {
    fn new(outcome: &LoadRequestOutcome) -> Self {
        match outcome {
            LoadRequestOutcome::Responded { node, job_time, bytes_out } => Self {
                outcome: "success",
                node: Some(*node),
                job_time: Some(millis(*job_time)),
                bytes_out: Some(*bytes_out),
                detail: None,
            },
            LoadRequestOutcome::Wrong { node, why } => {
                Self { outcome: "wrong", node: Some(*node), detail: Some(text_cell(why)), ..Self::default() }
            }
            LoadRequestOutcome::Failed { detail, .. } => {
                Self { outcome: "failed", detail: Some(text_cell(detail)), ..Self::default() }
            }
            LoadRequestOutcome::NotSent => Self { outcome: "not_sent", ..Self::default() },
        }
    }
}

/// Writes one `node/placed_by/milliseconds/result` entry per attempt, separated by spaces.
fn write_attempt_log(out: &mut String, attempts: &[RequestAttemptRecord]) -> fmt::Result {
    for (position, RequestAttemptRecord { node, placed_by, took, failure }) in attempts.iter().enumerate() {
        // The error code comes from a node, so replace any character that could end the entry or the cell.
        let is_unsafe = |ch: char| !ch.is_ascii_alphanumeric() && ch != '_';
        let error_code = failure.as_ref().map(|code| code.replace(is_unsafe, "_"));
        let result = error_code.as_deref().unwrap_or("ok");
        let separator = if position == 0 { "" } else { " " };
        write!(out, "{separator}{}/{}/{}/{result}", OrEmpty(*node), placed_by.as_str(), millis(*took))?;
    }
    Ok(())
}

fn parse_times(placement: &str, transfer: &str, queue: &str, work: &str) -> Option<JobTimes> {
    let mut times = JobTimes::default();
    times.placement = parse_decimal(placement, MILLISECOND_DECIMALS)?;
    times.transfer = parse_decimal(transfer, MILLISECOND_DECIMALS)?;
    times.queue = parse_decimal(queue, MILLISECOND_DECIMALS)?;
    times.work = parse_decimal(work, MILLISECOND_DECIMALS)?;
    Some(times)
}

fn parse_node(text: &str) -> Option<NodeId> {
    parse_number(text).map(NodeId)
}

fn parse_placement_source(text: &str) -> JobPlacementSource {
    if text == JobPlacementSource::Coordinator.as_str() {
        JobPlacementSource::Coordinator
    } else {
        JobPlacementSource::Client
    }
}

/// Parses one entry that [`write_attempt_log`] wrote.
fn parse_attempt(entry: &str) -> Option<RequestAttemptRecord> {
    let mut parts = entry.split('/');
    let node = parse_node(parts.next()?);
    let placed_by = parse_placement_source(parts.next()?);
    let took = parse_decimal(parts.next()?, MILLISECOND_DECIMALS)?;
    let failure = match parts.next()? {
        "ok" => None,
        error_code => Some(error_code.to_owned()),
    };
    Some(RequestAttemptRecord { node, placed_by, took, failure })
}

/// Infers the attempts of a row without an attempt log. If a node responded, the last attempt went to that node. All
/// other attempts failed, on the nodes that `failed_nodes` lists.
fn infer_attempts(
    count: usize,
    placed_by: &str,
    failed_nodes: &str,
    responder: Option<NodeId>,
) -> Option<Vec<RequestAttemptRecord>> {
    if count > MAX_ATTEMPTS {
        return None;
    }
    let placed_by = parse_placement_source(placed_by);
    let took = Duration::ZERO;
    let mut failed_nodes = failed_nodes.split_ascii_whitespace();
    let mut attempts = Vec::with_capacity(count);
    for number in 1..=count {
        if number == count && responder.is_some() {
            attempts.push(RequestAttemptRecord { node: responder, placed_by, took, failure: None });
        } else {
            let node = failed_nodes.next().and_then(parse_node);
            attempts.push(RequestAttemptRecord { node, placed_by, took, failure: Some("unknown".to_owned()) });
        }
    }
    Some(attempts)
}

/// Quotes text for a CSV cell. Control characters are replaced, and text that a spreadsheet would evaluate as a formula
/// gets a leading apostrophe. That includes text after a semicolon, which separates cells in many locales.
fn text_cell(text: &str) -> String {
    let printable = text.replace(char::is_control, "\u{fffd}");
    let parts: Vec<String> = printable.split(';').map(escape_text).collect();
    format!("\"{}\"", parts.join(";"))
}

fn escape_text(text: &str) -> String {
    let trimmed = text.trim_start_matches(|ch: char| ch.is_whitespace() || ch == '"');
    let prefix = if trimmed.starts_with(FORMULA_STARTS) { "'" } else { "" };
    format!("{prefix}{}", text.replace('"', "\"\""))
}

fn unquote(cell: &str) -> String {
    let inside_quotes = cell.strip_prefix('"').and_then(|rest| rest.strip_suffix('"'));
    inside_quotes.unwrap_or(cell).replace("\"\"", "\"")
}

/// Formats a duration as its microseconds, with a decimal point before the last `decimals` digits. Six decimals give
/// seconds, and three give milliseconds.
struct Decimal {
    time: Duration,
    decimals: usize,
}

impl Display for Decimal {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Decimal { time, decimals } = *self;
        let micros = time.as_micros() as u64;
        let micros_per_unit = 10_u64.pow(decimals as u32);
        write!(formatter, "{}.{:0decimals$}", micros / micros_per_unit, micros % micros_per_unit)
    }
}

fn seconds(time: Duration) -> Decimal {
    Decimal { time, decimals: SECOND_DECIMALS }
}

fn millis(time: Duration) -> Decimal {
    Decimal { time, decimals: MILLISECOND_DECIMALS }
}

/// Parses what [`Decimal`] writes. The cell must have exactly `decimals` digits after the point.
fn parse_decimal(cell: &str, decimals: usize) -> Option<Duration> {
    let bytes = cell.as_bytes();
    let point = bytes.len().checked_sub(decimals + 1)?;
    if bytes[point] != b'.' {
        return None;
    }
    // Without its decimal point, the cell is a number of microseconds.
    let whole = append_digits(0, &bytes[..point])?;
    let micros = append_digits(whole, &bytes[point + 1..])?;
    Some(Duration::from_micros(micros))
}

/// Appends decimal digits to a number, e.g. `34` to 12 gives 1234. Returns `None` if `digits` is empty, contains
/// anything else, or overflows the number.
///
/// This and [`split_cells`] work on bytes, which makes reading a row three times as fast.
fn append_digits(mut number: u64, digits: &[u8]) -> Option<u64> {
    if digits.is_empty() {
        return None;
    }
    let mut remaining = digits;
    while let [digit @ b'0'..=b'9', rest @ ..] = remaining {
        let value = u64::from(digit - b'0');
        number = number.checked_mul(10)?.checked_add(value)?;
        remaining = rest;
    }
    if remaining.is_empty() { Some(number) } else { None }
}

fn parse_number<T: TryFrom<u64>>(cell: &str) -> Option<T> {
    append_digits(0, cell.as_bytes())?.try_into().ok()
}

/// Returns a row's cells with their quotes. The cells beyond the end of the row are `None`.
fn split_cells(row: &str) -> [Option<&str>; COLUMN_COUNT] {
    let bytes = row.as_bytes();
    let mut cells = [None; COLUMN_COUNT];
    let mut start = 0;
    for cell in &mut cells {
        let end = find_cell_end(bytes, start);
        // After the last cell, `start` is beyond the row, so `get` returns `None`.
        *cell = row.get(start..end);
        start = end + 1;
    }
    cells
}

/// Returns the position of the first comma from `start` on that is outside quotes, or else the end of the row.
#[inline]
fn find_cell_end(row: &[u8], start: usize) -> usize {
    let mut position = start;
    let mut is_quoted = false;
    while position < row.len() {
        match row[position] {
            b',' if !is_quoted => break,
            b'"' => is_quoted = !is_quoted,
            _ => {}
        }
        position += 1;
    }
    position
}

/// Formats a value, or an empty cell.
struct OrEmpty<T>(Option<T>);

impl<T: Display> Display for OrEmpty<T> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Some(value) => value.fmt(formatter),
            None => Ok(()),
        }
    }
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
