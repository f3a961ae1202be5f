//! Computes `report.json` again from `requests.csv` and `run.json`.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::run::{HISTOGRAM_ERROR, Row, Rows, Run, items, number, percentiles};

pub fn check(run: &Run) {
    let record: Value = serde_json::from_str(&run.file("run.json")).unwrap();
    let manifest = &record["manifest"];
    let successes = run.successes();
    let failed = run.measured().filter(|row| !row.is_success());
    for (key, actual) in run.report.as_object().unwrap() {
        let expected = match key.as_str() {
            "metrics" => json!({
                "success_rate": successes.count() as f64 / run.measured().count() as f64,
                "requests_per_sec": throughput(run),
                "latency_ms": successes.latencies(),
            }),
            "totals" => totals(run),
            "load_balancing" => load_balancing(run),
            "attempts" => attempts(run),
            "by_operation" => summaries_by(&successes, "operation"),
            "by_node" => summaries_by(&successes, "node"),
            "service_time" => {
                let times = successes.0.iter().map(|row| row.number("service_time_ms"));
                json!({"count": successes.count(), "latency_ms": percentiles(times.collect())})
            }
            "failed_requests" => summary(&failed),
            "errors" => failed.count_by("error"),
            "pictures" => items(&manifest["images"]).iter().map(|input| image(run, input)).collect(),
            "nodes" => items(&manifest["cluster"]["nodes"]).iter().map(|observed| node(run, observed)).collect(),
            "timeline" => (0..=run.end().as_secs()).map(|second| bucket(run, second)).collect(),
            "failures" => items(actual).iter().map(|failure| failure_impact(run, failure)).collect(),
            "periods" => periods(run),
            "longest_gap_ms" => json!(longest_gap_ms(run, 0.0, run.end().as_secs_f64())),
            "concurrency" => concurrency(run),
            "schema_version" => record[key].clone(),
            "tool" | "host" | "run" | "conditions" | "verification" | "rights" | "demo_process"
            | "generator_limits" | "merged_from" | "node_settings" | "not_reproduced" | "warnings" | "replicas" => {
                manifest[key].clone()
            }
            "node_load" | "clocks" => manifest["cluster"][key].clone(),
            "has_gaps_in_events" => manifest["cluster"]["has_gaps"].clone(),
            "thresholds" => items(&manifest[key]).iter().map(|text| json!({"expression": text})).collect(),
            // These are compared with the other files.
            "elections" | "files" | "story" | "notes" | "command" | "error_examples" => continue,
            // These count no requests.
            "connection_losses" | "election_messages" | "effective_conditions" => continue,
            _ => panic!("the key {key} has no check"),
        };
        assert_includes(actual, &expected, key);
    }
}

/// Compares integers exactly, and other numbers as precisely as a histogram. Objects in `actual` may have more keys.
pub fn assert_includes(actual: &Value, expected: &Value, path: &str) {
    match expected {
        Value::Object(fields) if !fields.is_empty() => {
            for (key, field) in fields {
                assert_includes(&actual[key], field, &format!("{path}.{key}"));
            }
        }
        Value::Array(elements) => {
            assert_eq!(items(actual).len(), elements.len(), "{path}: {actual} instead of {expected}");
            for (index, element) in elements.iter().enumerate() {
                assert_includes(&actual[index], element, &format!("{path}[{index}]"));
            }
        }
        _ if expected.is_f64() => {
            let error = (actual.as_f64().expect(path) - number(expected)).abs();
            assert!(error <= number(expected).abs() * HISTOGRAM_ERROR, "{path}: {actual} instead of {expected}");
        }
        _ => assert_eq!(actual, expected, "{path}"),
    }
}

/// A run lasts from its first request to its last result, and an open loop at least as long as its schedule.
fn duration_s(run: &Run) -> f64 {
    let start_s = run.after_warm_up().0.into_iter().map(Row::due_s).reduce(f64::min).unwrap();
    let elapsed_s = run.end().as_secs_f64() - start_s;
    match run.report["run"]["rate"].as_f64() {
        Some(rate) => elapsed_s.max(run.measured().count() as f64 / rate),
        None => elapsed_s,
    }
}

/// A closed loop counts a response to the warm-up by the work that was left, and never exceeds what its clients can do.
fn throughput(run: &Run) -> f64 {
    if !run.report["run"]["rate"].is_null() {
        return run.responses().count() as f64 / duration_s(run);
    }
    let share =
        |row: &Row| if row.is_measured() { 1.0 } else { (1000.0 * row.end_s() / row.number("work_ms")).min(1.0) };
    let responses: f64 = run.responses().0.into_iter().map(share).sum();
    limit_to_clients(run, responses / duration_s(run))
}

fn limit_to_clients(run: &Run, rate: f64) -> f64 {
    let settings = &run.report["run"];
    if !settings["rate"].is_null() {
        return rate;
    }
    rate.min(1000.0 * number(&settings["clients"]) / number(&run.successes().latencies()["min"]))
}

fn totals(run: &Run) -> Value {
    let measured = run.measured();
    let successes = run.successes();
    json!({
        "duration_s": duration_s(run),
        "requests": measured.count(),
        "planned": measured.count(),
        "successful": successes.count(),
        "failed": measured.count() - successes.count(),
        "wrong": measured.with("outcome", "wrong").count(),
        "not_sent": measured.with("attempts", "0").count(),
        "bytes_in": successes.sum("bytes_in") as u64,
        "bytes_out": successes.sum("bytes_out") as u64,
    })
}

fn load_balancing(run: &Run) -> Value {
    let attempts = run.measured().0.into_iter().flat_map(Row::attempts);
    let placed: Vec<_> = attempts.filter(|attempt| !attempt.node.is_empty()).collect();
    let count = |source: &str| placed.iter().filter(|attempt| attempt.placed_by == source).count();
    let successes = run.successes();
    let squares: usize = successes.group_by("node").values().map(|rows| rows.count().pow(2)).sum();
    json!({
        "total": placed.len(),
        "by_coordinator": count("coordinator"),
        "by_clients": count("client"),
        "jain_index": successes.count().pow(2) as f64 / (number(&run.report["run"]["nodes"]) * squares as f64),
    })
}

fn attempts(run: &Run) -> Value {
    let sent = run.measured().filter(|row| row.number("attempts") > 0.0);
    let total = sent.sum("attempts") as usize;
    let mut results: BTreeMap<&str, u64> = BTreeMap::new();
    for attempt in sent.0.iter().flat_map(|row| row.attempts()) {
        *results.entry(attempt.result).or_default() += 1;
    }
    results.remove("ok");
    json!({"total": total, "retries": total - sent.count(), "failed_by_reason": results})
}

fn summary(rows: &Rows<'_>) -> Value {
    json!({"count": rows.count(), "latency_ms": rows.latencies()})
}

fn summaries_by(rows: &Rows<'_>, column: &str) -> Value {
    rows.group_by(column).into_iter().map(|(name, group)| (name, summary(&group))).collect()
}

fn image(run: &Run, input: &Value) -> Value {
    let rows = run.successes().with("image", input["name"].as_str().unwrap());
    let total_bytes = rows.sum("bytes_out") as usize;
    let mut image = input.clone();
    image["answers"] = json!(rows.count());
    image["mean_answer_bytes"] = json!(total_bytes.checked_div(rows.count()));
    image
}

fn node(run: &Run, observed: &Value) -> Value {
    let mut node = observed.clone();
    node["answers"] = json!(run.successes().with("node", &observed["node"].to_string()).count());
    node
}

fn bucket(run: &Run, second: u64) -> Value {
    let is_inside = |row: &Row| row.end().as_secs() == second;
    let responses = run.responses().filter(is_inside);
    let failed = run.measured().filter(|row| is_inside(row) && !row.is_success());
    let ms = run.successes().filter(is_inside).latencies();
    json!({
        "t": second, "completed": responses.count(), "failed": failed.count(), "by_node": responses.count_by("node"),
        "p50": ms["p50"], "p95": ms["p95"], "p99": ms["p99"], "max": ms["max"],
    })
}

fn concurrency(run: &Run) -> Value {
    let in_flight_s: f64 = run.after_warm_up().0.iter().map(|row| row.end_s() - row.sent_s()).sum();
    let timed = run.successes().filter(|row| !row.cells["work_ms"].is_empty());
    let means = ["placement_ms", "transfer_ms", "queue_ms", "work_ms"].map(|stage| (stage, timed.mean(stage)));
    let settings = &run.report["run"];
    json!({
        "mean_in_flight": in_flight_s / duration_s(run),
        "target_in_flight": settings["rate"].is_null().then_some(&settings["clients"]),
        "job_time": BTreeMap::from(means),
    })
}

fn longest_gap_ms(run: &Run, from_s: f64, until_s: f64) -> f64 {
    let mut times = vec![from_s, until_s];
    times.extend(run.responses().0.into_iter().map(Row::end_s).filter(|at_s| (from_s..=until_s).contains(at_s)));
    times.sort_by(f64::total_cmp);
    times.windows(2).map(|pair| (pair[1] - pair[0]) * 1000.0).fold(0.0, f64::max)
}

/// Returns the part of the load from a failure until the node was Active again, in seconds.
fn outage(run: &Run, failure: &Value) -> Option<(f64, f64)> {
    let end_s = run.end().as_secs_f64();
    let from_s = number(&failure["from_s"]).max(0.0);
    let until_s = failure["active_again_s"].as_f64().unwrap_or(end_s).min(end_s);
    (from_s < until_s).then_some((from_s, until_s))
}

fn failure_impact(run: &Run, failure: &Value) -> Value {
    let Some((from_s, until_s)) = outage(run, failure) else { return json!({"touched": 0}) };
    let down_until_s = failure["until_s"].as_f64().unwrap_or(until_s);
    let node = failure["node"].to_string();
    let in_flight = run.measured().filter(|row| row.sent_s() <= down_until_s && row.end_s() >= from_s);
    let affected = in_flight.filter(|row| row.cells["failed_nodes"].contains(&node));
    let retried = affected.filter(Row::is_success);
    let waits_ms = retried.0.iter().map(|row| (row.end_s() - row.sent_s().max(from_s)) * 1000.0);
    json!({
        "touched": affected.count(),
        "touched_and_failed": affected.count() - retried.count(),
        "longest_wait_ms": waits_ms.reduce(f64::max),
        "cluster_window_ms": longest_gap_ms(run, from_s, until_s),
    })
}

/// A response counts in the period in which it arrives, and a latency in each outage that its request overlaps.
fn periods(run: &Run) -> Value {
    let mut periods = Vec::new();
    let mut undisturbed = run.successes();
    for failure in items(&run.report["failures"]) {
        let Some((from_s, until_s)) = outage(run, failure) else { continue };
        let overlaps = |row: &Row| row.due_s() <= until_s && row.end_s() >= from_s;
        undisturbed = undisturbed.filter(|row| !overlaps(row));
        let ms = run.successes().filter(overlaps).latencies();
        let responses = run.responses().filter(|row| (from_s..=until_s).contains(&row.end_s())).count();
        let seconds = until_s - from_s;
        periods.push(json!({
            "failed": failure["node"], "seconds": seconds, "p50_ms": ms["p50"], "max_ms": ms["max"],
            "answers": responses, "answers_per_sec": limit_to_clients(run, responses as f64 / seconds),
            "longest_silence_ms": longest_gap_ms(run, from_s, until_s),
        }));
    }
    let ms = undisturbed.latencies();
    periods.insert(0, json!({"failed": null, "p50_ms": ms["p50"], "max_ms": ms["max"]}));
    json!(periods)
}
