//! Checks that the files of a run agree, without using the demo's own analysis or formatting.
//!
//! ```text
//! requests.csv ──▶ report.json ──▶ report.html ──▶ report.txt ──▶ stdout
//!       └────────▶ latency.hgrm, run.hlog, tagged.hlog, *.svg
//! ```
//!
//! Each file is compared with the one before it. The checks go through what the demo wrote, so a new file, CSV column,
//! report key or table column fails until it has a check.

mod chart;
mod histograms;
mod json;
mod pages;
mod requests;
mod run;
mod shown;
mod tables;

use std::fs;
use std::process::Output;

use image_cloud_demo::replay::RecordedRun;
use serde_json::{Value, json};
use testkit::demo::DemoSandbox;

use self::run::{Run, items, number};

/// Checks a run of image jobs on the demo's own nodes.
pub fn assert_files_agree(sandbox: &DemoSandbox, output: &Output) {
    let run = Run::read(sandbox);
    let mut file_count = 0;
    for entry in fs::read_dir(&run.directory).unwrap() {
        let name = entry.unwrap().file_name().into_string().unwrap();
        let text = run.file(&name);
        match name.as_str() {
            "requests.csv" => requests::check(&run),
            "report.json" => json::check(&run),
            "report.html" => pages::check_html(&run, &text),
            "report.txt" => pages::check_text(&run, &text, &String::from_utf8_lossy(&output.stdout)),
            "run.svg" => chart::check(&run, &text),
            "load.svg" => chart::check_load(&run, &text),
            "latency-histogram.svg" => chart::check_histogram(&run, &text),
            "latency-percentiles.svg" => chart::check_percentiles(&run, &text),
            "latency.hgrm" => histograms::check_distribution(&run, &text),
            "run.hlog" => histograms::check_untagged_log(&run, &text),
            "tagged.hlog" => histograms::check_tagged_log(&run, &text),
            "events.jsonl" => check_events(&run, &text),
            "run.json" => check_replay(&run),
            _ => check_node_log(&name, &text),
        }
        file_count += 1;
    }
    let listed = items(&run.report["files"]);
    for path in listed {
        assert!(fs::exists(path.as_str().unwrap()).unwrap(), "{path}");
    }
    assert_eq!(file_count, listed.len() + items(&run.report["nodes"]).len(), "each node has a log");
}

fn check_node_log(name: &str, log: &str) {
    let Some(rest) = name.strip_prefix("node-") else { panic!("{name} has no check") };
    let node = rest.trim_end_matches(".log");
    assert!(log.contains(&format!("node {node}: listening on")), "{name}: {log}");
}

fn check_events(run: &Run, text: &str) {
    let events: Vec<Value> = text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert!(events.is_sorted_by_key(|event| number(&event["at_unix_ms"])), "{text}");
    for election in items(&run.report["elections"]) {
        let mut wins = events.iter().filter(|event| event["kind"] == "elected");
        let win = wins.find(|event| event["coordinator"] == election["coordinator"]).expect(text);
        assert_eq!(win["standings"], election["standings"]);
    }

    let start_ms = number(&run.report["run"]["started_unix_ms"]);
    let simulated = items(&run.report["failures"]).iter().filter(|failure| failure["loss"] == "failed");
    assert_eq!(simulated.clone().count(), events.iter().filter(|event| event["to"] == "failed").count(), "{text}");
    for failure in simulated {
        for (key, state) in [("from_s", "failed"), ("until_s", "recovering"), ("active_again_s", "active")] {
            let at_ms = start_ms + (number(&failure[key]) * 1000.0).round();
            let mut changes = events.iter().filter(|event| event["node"] == failure["node"] && event["to"] == state);
            assert!(changes.any(|event| event["at_unix_ms"] == at_ms), "{key} of {failure}\n{text}");
        }
    }
}

/// A replay computes the report again from the files. It would add a wrong checksum to its story as a warning.
fn check_replay(run: &Run) {
    let RecordedRun { id, mut story, totals, recent: _ } = RecordedRun::read(&run.directory).unwrap();
    assert_eq!(run.report["run"]["id"], id);
    assert!(story.pop().unwrap().contains("report.html"));
    assert_eq!(run.report["story"], json!(story));
    json::assert_includes(&run.report["metrics"], &json!(totals), "the replay's totals");
}
