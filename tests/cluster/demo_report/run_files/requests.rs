//! Checks each cell of `requests.csv` against the rest of its row and the run's settings.

use super::run::{Row, Run, items, number};

const STAGES: [&str; 4] = ["placement_ms", "transfer_ms", "queue_ms", "work_ms"];
/// Each time is cut to whole microseconds, and a comparison involves at most five.
const ROUNDING_MS: f64 = 0.005;

pub fn check(run: &Run) {
    for row in &run.rows {
        for column in row.cells.keys() {
            assert!(is_consistent(run, row, column), "{column} in {row:?}");
        }
    }
    let measured = run.measured();
    assert_eq!(measured.group_by("request").len(), measured.count(), "a request has two rows");

    let settings = &run.report["run"];
    if settings["model"] == "closed" {
        let clients = measured.group_by("client");
        assert_eq!(settings["clients"], clients.len());
        for rows in clients.values() {
            assert_eq!(settings["requests_each"], rows.count());
        }
        for rows in run.after_warm_up().group_by("client").values() {
            for pair in rows.0.windows(2) {
                assert!(pair[0].end_s() <= pair[1].due_s(), "a client waits for each response: {pair:?}");
            }
        }
    }
}

fn is_consistent(run: &Run, row: &Row, column: &str) -> bool {
    let settings = &run.report["run"];
    let cell = row.cells[column].as_str();
    let value = || row.number(column);
    let attempts = row.attempts();
    let winner = attempts.iter().find(|attempt| attempt.result == "ok");
    let max_part_ms = row.number("service_time_ms") + ROUNDING_MS;
    let image = items(&run.report["pictures"]).iter().find(|image| image["name"] == row.cells["image"]);
    match column {
        "request" => value() >= 1.0,
        "client" => value() - 1.0 == (row.number("request") - 1.0) % number(&settings["clients"]),
        "operation" => settings["operation"] == cell || settings["operation"] == "mix",
        "outcome" => row.is_success() == winner.is_some(),
        "node" => cell == winner.map_or("", |attempt| attempt.node),
        "start_s" => match settings["rate"].as_f64() {
            Some(rate) => (value() - (row.number("request") - 1.0) / rate).abs() * 1000.0 < ROUNDING_MS,
            None => row.cells["latency_ms"] == row.cells["service_time_ms"],
        },
        "end_s" => value() >= row.number("start_s"),
        "latency_ms" => (value() - row.latency_micros() as f64 / 1000.0).abs() < ROUNDING_MS,
        "service_time_ms" => value() <= row.number("latency_ms"),
        "attempts" => value() == attempts.len() as f64,
        "attempt_log" => attempts.iter().all(|attempt| attempt.took_ms <= max_part_ms),
        "placed_by" => {
            let last = attempts.last().filter(|attempt| !attempt.node.is_empty());
            cell == last.map_or("", |attempt| attempt.placed_by)
        }
        "failed_nodes" => {
            let failed = attempts.iter().filter(|attempt| !["ok", "cancelled"].contains(&attempt.result));
            let nodes = failed.map(|attempt| attempt.node).filter(|node| !node.is_empty());
            nodes.eq(cell.split_whitespace())
        }
        "image" => image.is_some(),
        "bytes_in" => image.is_some_and(|image| image["bytes"] == value()),
        "error" => cell.is_empty() == row.is_success(),
        "error_detail" => cell.is_empty() != (row.cells["outcome"] == "failed"),
        "warm_up" => row.is_measured() || !run.report["conditions"]["warm_up_s"].is_null(),
        _ if !row.is_success() => cell.is_empty(),
        "bytes_out" => value() > 0.0 && value() != row.number("bytes_in"),
        // A retry may be served from the node's cache, without any work.
        _ if attempts.len() > 1 => true,
        "job_time_ms" | "work_ms" => {
            let node = &run.report["conditions"]["nodes"][row.number("node") as usize - 1];
            (number(&node["delay_ms"])..=max_part_ms).contains(&value())
        }
        "placement_ms" | "transfer_ms" | "queue_ms" => {
            STAGES.iter().map(|stage| row.number(stage)).sum::<f64>() <= max_part_ms
        }
        _ => panic!("the column {column} has no check"),
    }
}
