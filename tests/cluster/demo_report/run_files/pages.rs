//! Compares `report.html`, `report.txt` and stdout with `report.json`.

use serde_json::Value;

use super::run::{Run, items, number};
use super::shown::{assert_shows, between, numbers_at, one_line, without_tags};
use super::{chart, tables};

const PLACEMENTS: &str = "load_balancing/by_coordinator load_balancing/by_clients";

pub fn check_html(run: &Run, html: &str) {
    let report = &run.report;
    let embedded: Value = serde_json::from_str(between(html, "id=\"report\">", "</script>")[0]).unwrap();
    assert_eq!(&embedded, report);

    let (results, conditions) = html.split_once("<h2>Conditions</h2>").unwrap();
    for fact in between(results, "<dt>", "</dd>") {
        let (label, value) = fact.split_once("</dt>").unwrap();
        check_fact(report, label, &without_tags(value));
    }
    assert!(results.contains("<dt>Throughput") && results.contains("<dt>Attempts"));
    assert_shows(between(html, "including retries:", "clients")[0], &numbers_at(report, PLACEMENTS), "decisions");
    tables::check_html(report, html);
    chart::check(run, between(html, "<h2>Timeline</h2>", "</figure>")[0]);
    check_distribution(report, between(html, "<h2>Latency distribution", "</section>")[0]);

    let (conditions, _) = conditions.split_once("<script").unwrap();
    let prose = without_tags(&[results, conditions].concat());
    check_prose(report, &prose);
    for sentence in items(&report["story"]) {
        let sentence = one_line(sentence.as_str().unwrap());
        let has_tile = sentence.starts_with("Throughput") && report["run"]["rate"].is_null();
        assert!(has_tile || prose.contains(&sentence), "report.html lacks {sentence:?}");
    }
}

pub fn check_text(run: &Run, text: &str, stdout: &str) {
    let report = &run.report;
    let lines: Vec<&str> = text.lines().collect();
    let values = lines[1].split("  ").filter(|value| !value.is_empty());
    let labels = lines[0].split("  ").filter(|label| !label.is_empty());
    for (label, value) in labels.zip(values) {
        check_fact(report, label.trim(), value);
    }
    for line in between(text, "\nRESULTS\n", "\n\n")[0].lines() {
        let (label, value) = line.trim().split_once("  ").unwrap();
        check_fact(report, label, value);
    }
    check_fact(report, "Duration", between(text, "\nDuration", "(")[0]);
    let decisions = numbers_at(report, &format!("load_balancing/total {PLACEMENTS}"));
    assert_shows(between(text, "\nBalancing", "clients")[0], &decisions, "decisions");
    let prose = one_line(text);
    if report["totals"]["failed"] != 0 {
        let outcome = numbers_at(report, "totals/successful totals/requests totals/failed");
        assert_shows(between(text, "\nRequests", "failed")[0], &outcome, "outcome");
    }
    check_prose(report, &prose);
    tables::check_text(&run.file("report.html"), text);

    // The conditions are printed before the load, so they come first on stdout.
    let (summary, rest) = text.split_once("\nCONDITIONS\n").unwrap();
    let (conditions, details) = rest.split_once("\n\n").unwrap();
    assert_eq!(one_line(stdout), one_line(&[conditions, summary, details].join("\n")));
}

fn check_fact(report: &Value, label: &str, shown: &str) {
    let at = |path: &str| numbers_at(report, path);
    let reasons = &report["attempts"]["failed_by_reason"];
    let cancelled = reasons["cancelled"].as_f64().unwrap_or(0.0);
    let expected = match label {
        "Throughput" => at("metrics/requests_per_sec"),
        // The rate is rounded down to a hundredth of a percent.
        "Success rate" => vec![(at("totals/successful")[0] * 1e4 / at("totals/requests")[0]).floor() / 1e4],
        "Mean latency" => at("metrics/latency_ms/mean"),
        "P50 latency" => at("metrics/latency_ms/p50"),
        "P95 latency" => at("metrics/latency_ms/p95"),
        "P99 latency" => at("metrics/latency_ms/p99"),
        "Duration" => at("totals/duration_s"),
        "Total requests" => at("totals/requests"),
        "Successful requests" => at("totals/successful"),
        "Failed requests" => at("totals/failed"),
        "Load-balancing decisions" => at("load_balancing/total"),
        "Mean requests in flight" => at("concurrency/mean_in_flight"),
        "Attempts" => at("attempts/total"),
        "Retries" => at("attempts/retries"),
        "Failed attempts" => vec![reasons.as_object().unwrap().values().map(number).sum::<f64>() - cancelled],
        "Cancelled attempts" => vec![cancelled],
        "Not sent" => at("totals/not_sent"),
        "Verified" => at("verification/checked"),
        "Incorrect" => at("totals/wrong"),
        "Uploaded" => at("totals/bytes_in"),
        "Downloaded" => at("totals/bytes_out"),
        _ => panic!("{label:?} has no check"),
    };
    assert_shows(shown, &expected, label);
}

/// Checks the sentences that both reports have.
fn check_prose(report: &Value, prose: &str) {
    let mut quotes = vec![&report["run"]["id"], &report["command"], &report["story"][0]];
    quotes.extend(items(&report["notes"]));
    quotes.extend(items(&report["error_examples"]));
    for quote in quotes {
        let quote = one_line(quote.as_str().unwrap()).replace("; hint: ", "; ");
        assert!(prose.contains(&quote), "{quote:?} is missing in {prose}");
    }
    let replicas = &report["replicas"];
    let line = between(prose, "Replicas", ".")[0];
    assert!(line.contains(&replicas["result"].as_str().unwrap().replace('_', " ")), "{line}");
    if let Some(index) = replicas["log_index"].as_u64() {
        assert!(line.replace(',', "").contains(&format!("at log index {index}")), "{line}");
    }
    for (start, end, paths) in [
        ("Verification took", "in total", "verification/work_s verification/workers verification/clients_waited_s"),
        ("Measured under full load", "Workers", "concurrency/utilization/from_s concurrency/utilization/until_s"),
        ("retries. The load generator used", ". ", "demo_process/cpu_cores demo_process/memory_max_bytes"),
    ] {
        assert_shows(between(prose, start, end)[0], &numbers_at(report, paths), start);
    }
}

fn check_distribution(report: &Value, section: &str) {
    let bars = between(section, "class=\"bar\"><title>", " request");
    let total: u64 = bars.iter().map(|count| count.parse::<u64>().unwrap()).sum();
    assert_eq!(report["totals"]["successful"], total);
    for name in ["p50", "p95", "p99"] {
        let tooltip = between(section, &format!("<title>{name}:"), "<")[0];
        assert_shows(tooltip, &numbers_at(&report["metrics"]["latency_ms"], name), name);
    }
}
