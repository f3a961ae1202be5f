//! Compares each table cell of `report.html` with `report.json`, and finds it again in `report.txt`.

use std::collections::BTreeSet;

use serde_json::Value;

use super::run::{items, number};
use super::shown::{assert_shows, between, numbers_at, one_line, without_tags};

/// The text report may wrap a cell that takes more than half of its 80 columns.
const MAX_UNWRAPPED_WIDTH: usize = 40;

#[derive(Debug)]
struct Cell {
    /// The header of the first column.
    table: String,
    column: String,
    /// The first cell of the row.
    row: String,
    row_index: usize,
    text: String,
}

pub fn check_html(report: &Value, html: &str) {
    let cells = read_cells(html);
    for cell in &cells {
        if let Some(expected) = expected_numbers(report, cell) {
            assert_shows(&cell.text, &expected, &format!("{cell:?}"));
        }
    }

    let rows_of = |column: &'static str| cells.iter().filter(move |cell| cell.column == column);
    for (column, key) in [
        ("Jobs", "nodes"),
        ("Pixels", "pictures"),
        ("Term", "elections"),
        ("Event", "failures"),
        ("Value", "thresholds"),
    ] {
        assert_eq!(rows_of(column).count(), items(&report[key]).len(), "{key}");
    }
    for column in ["Share", "Busy", "Max latency"] {
        assert!(rows_of(column).next().is_some(), "no table has the column {column}");
    }
    let groups: BTreeSet<&str> = rows_of("Count").map(|cell| cell.row.as_str()).collect();
    assert_eq!(groups.contains("labeling"), report["run"]["operation"] == "mix");
    assert_eq!(groups.contains("service"), report["run"]["model"] == "open");
    assert_eq!(groups.contains("failed"), report["totals"]["failed"] != 0);
    for node in report["by_node"].as_object().unwrap().keys() {
        assert!(groups.contains(format!("node {node}").as_str()), "{groups:?}");
    }
}

pub fn check_text(html: &str, text: &str) {
    let lines: Vec<String> = text.lines().map(|line| one_line(line).replace(':', "") + " ").collect();
    for cell in read_cells(html) {
        if (1..=MAX_UNWRAPPED_WIDTH).contains(&cell.text.len()) {
            let words = format!(" {} ", cell.text.replace(':', ""));
            let mut rows = lines.iter().filter_map(|line| line.strip_prefix(&cell.row));
            assert!(rows.any(|row| row.contains(&words)), "{cell:?} is missing in\n{text}");
        }
    }
}

fn read_cells(html: &str) -> Vec<Cell> {
    let mut cells = Vec::new();
    for table in between(&html.replace("</th>", "</td>"), "<table>", "</table>") {
        let split = |row: &str| -> Vec<String> { row.split_terminator("</td>").map(without_tags).collect() };
        let mut rows = between(table, "<tr>", "</tr>").into_iter().map(split);
        let header = rows.next().unwrap();
        for (row_index, row) in rows.enumerate() {
            assert_eq!(row.len(), header.len(), "{row:?}");
            for (column, text) in header.iter().cloned().zip(row.iter().cloned()).skip(1) {
                cells.push(Cell { table: header[0].clone(), column, row: row[0].clone(), row_index, text });
            }
        }
    }
    cells
}

/// Returns `None` for a cell whose contents are not numbers of the report.
fn expected_numbers(report: &Value, cell: &Cell) -> Option<Vec<f64>> {
    let field = |list: &str, paths: &str| numbers_at(&report[list][cell.row_index], paths);
    let count_of_reason = |counts: &Value| vec![counts[&cell.row].as_f64().unwrap_or(0.0)];
    let stages = &report["concurrency"]["job_time"];
    let stage_ms = || number(&stages[format!("{}_ms", cell.row.to_lowercase())]);
    let conditions = &report["conditions"]["nodes"][cell.row_index];
    Some(match (cell.table.as_str(), cell.column.as_str()) {
        ("Requests", _) => latency(report, cell),
        ("Period", _) => period(report, cell),
        ("Time", _) => return event(report, cell),
        ("Resource", _) => return utilization(&report["concurrency"]["utilization"], cell),
        ("Result", "Value") => field("thresholds", "value"),
        ("Stage", "Mean (ms)") => vec![stage_ms()],
        ("Stage", "Share") => vec![stage_ms() / stages.as_object().unwrap().values().map(number).sum::<f64>()],
        ("Reason", "Failed attempts") => count_of_reason(&report["attempts"]["failed_by_reason"]),
        ("Reason", "Failed requests") => count_of_reason(&report["errors"]),
        ("Image", "Pixels") => field("pictures", "width height"),
        ("Image", "Size") => field("pictures", "bytes"),
        ("Image", "Responses") => field("pictures", "answers"),
        ("Image", "Mean output") => field("pictures", "mean_answer_bytes"),
        ("Node", "Workers") => numbers_at(conditions, "workers"),
        ("Node", "Delay") => numbers_at(conditions, "delay_ms"),
        ("Node", "Served") => vec![field("nodes", "answers")[0] / number(&report["totals"]["successful"])],
        ("Node", "Responses") => field("nodes", "answers"),
        // No status of the node arrived during the load.
        ("Node", _) if field("nodes", "usage/memory_max_bytes") == [0.0] => return None,
        ("Node", "Jobs") => field("nodes", "jobs_done"),
        ("Node", "Rejected") => field("nodes", "jobs_refused"),
        ("Node", "Assigned") => field("nodes", "placements"),
        ("Node", "Mean load") => field("nodes", "load_mean"),
        ("Node", "Max load") => field("nodes", "load_max"),
        ("Node", "Cores") => field("nodes", "usage/cpu_cores"),
        ("Node", "Memory") => field("nodes", "usage/memory_max_bytes"),
        ("Node", "Final state" | "Capacity" | "Address") | ("Image", "Format") | ("Result", "Threshold") => {
            return None;
        }
        _ => panic!("{cell:?} has no check"),
    })
}

fn latency(report: &Value, cell: &Cell) -> Vec<f64> {
    let is_count = cell.column == "Count";
    let group = match cell.row.as_str() {
        "successful" if is_count => return numbers_at(report, "totals/successful"),
        "successful" => &report["metrics"],
        "labeling" => &report["by_operation"]["label"],
        "encryption" => &report["by_operation"]["seal"],
        "service" => &report["service_time"],
        "failed" => &report["failed_requests"],
        node => &report["by_node"][node.trim_start_matches("node ")],
    };
    let source = if is_count { group } else { &group["latency_ms"] };
    numbers_at(source, &cell.column.to_lowercase().replace('.', ""))
}

fn period(report: &Value, cell: &Cell) -> Vec<f64> {
    let mut periods = items(&report["periods"]).iter().filter(|period| period["seconds"] != 0.0);
    let period = periods.nth(cell.row_index).unwrap();
    assert_shows(&cell.row, &numbers_at(period, "failed"), "the period's node");
    match cell.column.as_str() {
        "Throughput (req/s)" => numbers_at(period, "answers_per_sec"),
        "P50 latency" => numbers_at(period, "p50_ms"),
        "Max latency" => numbers_at(period, "max_ms"),
        "Longest response gap" => numbers_at(period, "longest_silence_ms"),
        "Key-value writes" => match numbers_at(period, "writes/done writes/failed")[..] {
            [done, failed] if failed > 0.0 => vec![done, done + failed],
            _ => numbers_at(period, "writes/done"),
        },
        _ => panic!("{cell:?} has no check"),
    }
}

/// Covers the tables of elections, failures and connection losses.
fn event(report: &Value, cell: &Cell) -> Option<Vec<f64>> {
    let election = &report["elections"][cell.row_index];
    let failure = &report["failures"][cell.row_index];
    let is_vague = ["unknown", "over", "before load", "rest of run"].iter().any(|words| cell.text.starts_with(words));
    Some(match cell.column.as_str() {
        "Term" => numbers_at(election, "coordinator/term"),
        "Winner" => numbers_at(election, "coordinator/node handed_over_to"),
        "Started by" => numbers_at(election, "caller"),
        "Duration" => vec![number(&election["took_micros"]) / 1000.0],
        "Loads, in rank order" => {
            items(&election["standings"]).iter().flat_map(|node| numbers_at(node, "member/node load")).collect()
        }
        "Down for" | "Failover" | "Active again" if is_vague => return None,
        "Event" => numbers_at(failure, "node"),
        "Down for" => vec![(number(&failure["until_s"]) - number(&failure["from_s"])) * 1000.0],
        "Failover" => numbers_at(failure, "failover/took_ms"),
        "Requests affected" => numbers_at(failure, "touched"),
        "Requests failed" => numbers_at(failure, "touched_and_failed"),
        "Longest retry" => numbers_at(failure, "longest_wait_ms"),
        "Longest response gap" => numbers_at(failure, "cluster_window_ms"),
        "Active again" => numbers_at(failure, "active_again_s"),
        "State sync" if failure["recovery"]["from"] == failure["node"] => {
            numbers_at(&failure["recovery"], "entries took_ms")
        }
        "State sync" => numbers_at(&failure["recovery"], "entries from took_ms"),
        "Role" => {
            assert_eq!(failure["role"], cell.text);
            return None;
        }
        "No contact with" => numbers_at(&report["connection_losses"][cell.row_index], "node"),
        "Cause" | "Reason" | "Votes" | "For" | "Node's state" => return None,
        "Messages" | "Load queries" | "Nomination" | "Raft votes" | "Announcement" => return None,
        _ => panic!("{cell:?} has no check"),
    })
}

fn utilization(usage: &Value, cell: &Cell) -> Option<Vec<f64>> {
    if ["", "down"].contains(&cell.text.as_str()) {
        return None;
    }
    if let Some(user) = cell.row.strip_prefix("– ") {
        return Some(numbers_at(&usage["processors"], &user.replace(' ', "_")));
    }
    let (resource, id) = cell.row.split_once(" node ")?;
    let id: u16 = id.parse().unwrap();
    let node = items(&usage["nodes"]).iter().find(|node| node["node"] == id).unwrap();
    let paths = match (resource, cell.column.as_str()) {
        ("Workers of", "Busy") => "workers_busy",
        ("Workers of", "Waiting") => "queued",
        ("Link to", "Busy") => "link_busy",
        ("Link to", "Waiting") => "waiting_for_link",
        ("Link to", "Traffic") => "upload_bytes_per_s download_bytes_per_s",
        _ => panic!("{cell:?} has no check"),
    };
    Some(numbers_at(node, paths))
}
