//! Sweeps and merged runs, with real processes.

use std::fs;
use std::path::Path;
use std::process::Output;

use serde_json::Value;
use testkit::demo::{DemoSandbox, combined_output, wait_for};
use testkit::program::{Process, Program};
use testkit::signals::Signal;

fn read_json(path: &Path) -> Value {
    serde_json::from_str(&fs::read_to_string(path).unwrap()).unwrap()
}

fn demo(sandbox: &DemoSandbox, arguments: &str) -> Output {
    Program::new("demo", &sandbox.directory).words(arguments).output()
}

fn assert_exit(output: &Output, code: i32, expected: &str) {
    let text = combined_output(output);
    assert!(output.status.code() == Some(code) && text.contains(expected), "{}\n{text}", output.status);
}

/// Starts a sweep whose first run is short, and waits until the second, which would take over half an hour, has a node.
fn start_long_second_run(sandbox: &DemoSandbox) -> Process {
    let arguments = ["--nodes", "1", "--clients", "2", "--requests", "100", "--rate", "200,0.1,5"];
    let sweep = sandbox.demo_command(&arguments).spawn();
    wait_for("the second run starts", || sandbox.output_dir().join("run-2-rate-0.1/node-1.log").exists());
    sweep
}

#[test]
fn interrupted_sweep_reports_its_finished_runs() {
    let _shared = testkit::HOST_LOCK.blocking_read();
    let sandbox = DemoSandbox::new();
    let sweep = start_long_second_run(&sandbox);
    sweep.signal(Signal::INT);
    assert_exit(&sweep.wait(), 130, "1 of 3 runs finished.");
    assert_eq!(sandbox.count_node_processes(), 0);

    let out = sandbox.output_dir();
    let (summary, first) = (read_json(&out.join("sweep.json")), read_json(&out.join("run-1-rate-200/report.json")));
    assert_eq!(summary["combinations"][0]["p95_ms"]["median"], first["metrics"]["latency_ms"]["p95"]);
    assert_eq!((&summary["runs"][1]["status"], &first["run"]["failures"]), (&"interrupted".into(), &"none".into()));
    assert_eq!(fs::read_to_string(out.join("runs.csv")).unwrap().lines().count(), 3);
    assert!(fs::read_to_string(out.join("report.html")).unwrap().contains("run-1-rate-200/report.html"));
    assert_exit(&demo(&sandbox, "compare out out"), 3, "e.g. out/run-1-rate-200");
    for arguments in ["--out out", "--clients 1,2 --out out"] {
        assert_exit(&demo(&sandbox, arguments), 2, "already contains a sweep");
    }
    sandbox.assert_cleaned_up();
}

#[test]
fn killed_sweep_leaves_its_report_and_no_processes() {
    let _shared = testkit::HOST_LOCK.blocking_read();
    let sandbox = DemoSandbox::new();
    let mut sweep = start_long_second_run(&sandbox);
    sweep.kill();
    sandbox.assert_cleaned_up();
    assert_eq!(read_json(&sandbox.output_dir().join("sweep.json"))["finished_runs"], 1);
}

#[test]
fn merged_run_adds_up_and_can_be_compared() {
    let _shared = testkit::HOST_LOCK.blocking_read();
    let sandbox = DemoSandbox::new();
    let root = sandbox.directory.path();
    for (name, clients) in [("a", "2"), ("b", "3")] {
        let arguments = ["--nodes", "1", "--clients", clients, "--requests", "10", "--failures", "none"];
        assert_exit(&sandbox.demo_command(&arguments).output(), 0, "");
        fs::rename(sandbox.output_dir(), root.join(name)).unwrap();
    }
    assert_exit(&demo(&sandbox, "merge a b"), 2, "clock skew");
    assert_exit(&demo(&sandbox, "merge a a/report.json"), 2, "the same run");
    assert!(!root.join("runs").exists());

    // Without its manifest, a run is read like one from an earlier release.
    fs::remove_file(root.join("b/run.json")).unwrap();
    let mut second = read_json(&root.join("b/report.json"));
    second["run"]["started_unix_ms"] = read_json(&root.join("a/report.json"))["run"]["started_unix_ms"].clone();
    fs::write(root.join("b/report.json"), second.to_string()).unwrap();
    assert_exit(&demo(&sandbox, "merge a b --out both"), 0, "Merged 2 runs with 5 clients. All 50 requests succeeded");
    let merged = read_json(&root.join("both/report.json"));
    assert_eq!(testkit::json_schema::find_violation(&testkit::demo::report_schema(), &merged), None);
    assert_eq!(merged["by_node"]["1"]["count"], 50);
    assert_exit(&demo(&sandbox, "compare a both"), 0, "clients 2 vs. 5");
    assert_exit(&demo(&sandbox, "merge both b"), 2, "a part of both");
    assert_exit(&demo(&sandbox, "merge a b --out both"), 2, "already exists");
    fs::write(root.join("a/requests.csv"), "").unwrap();
    assert_exit(&demo(&sandbox, "merge a b"), 6, "requests.csv is corrupt");
}

#[test]
fn warm_up_is_extra_and_nodes_stay_down_without_a_quorum() {
    let sandbox = DemoSandbox::new();
    let output = demo(&sandbox, "--images pictures -c 2 -n 10 --warm-up 1s --ramp 1s --down 2 --exit --out out");
    assert_exit(&output, 0, "failures: 2 nodes down");
    let report = sandbox.report();
    assert!(report["totals"]["successful"] == 20 && report["verification"]["checked"] == 20, "{report}");
    assert_eq!(report["by_node"].as_object().unwrap().len(), 1);
    assert!(
        report["failures"].as_array().unwrap().iter().filter(|failure| failure["active_again_s"].is_f64()).count() >= 2
    );
    let csv = fs::read_to_string(sandbox.output_dir().join("requests.csv")).unwrap();
    let count = |mark| csv.lines().filter(|row| row.ends_with(mark)).count();
    assert!(count(",0") == 20 && count(",1") > 0, "{csv}");
}

#[test]
fn timeout_fails_slow_requests() {
    let sandbox = DemoSandbox::new();
    let output = demo(&sandbox, "--images pictures --nodes 1 -c 2 -n 1 --delay 5000 --timeout 200ms --down 0 --exit");
    assert_exit(&output, 1, "0 of 2 requests succeeded");
}

/// Runs each command of the manual briefly and once.
#[test]
fn documented_experiments_show_their_figures() {
    // Seven nodes would starve the clusters of other tests.
    let _exclusive = testkit::HOST_LOCK.blocking_write();
    let manual = include_str!("../../docs/experiments.md");
    let commands: Vec<_> =
        manual.lines().filter_map(|line| line.strip_prefix("demo ")?.split(" --duration").next()).collect();
    let expected = [
        ("failover", "election_messages"),
        ("utilization", "node_3_busy_percent"),
        ("p95", "offered_requests_per_sec"),
        ("throughput", "linear_requests_per_sec"),
        ("failover", "failover_ms"),
        ("sync-time", "sync_ms"),
    ];
    assert_eq!(commands.len(), expected.len());
    for (command, (chart, figure)) in commands.into_iter().zip(expected) {
        let sandbox = DemoSandbox::new();
        let length = if chart == "failover" { "4s --fail-for 2s" } else { "2s" };
        assert_exit(
            &demo(&sandbox, &format!("{command} --duration {length} --images pictures --out out")),
            0,
            "noise is unknown",
        );
        let (summary, out) = (read_json(&sandbox.output_dir().join("sweep.json")), sandbox.output_dir());
        assert!(
            summary["combinations"].as_array().unwrap().iter().any(|row| row[figure]["median"].is_number()),
            "{summary:#}"
        );
        assert!(fs::read_to_string(out.join("runs.csv")).unwrap().contains(figure));
        assert!(fs::read_to_string(out.join(format!("{chart}.svg"))).unwrap().contains("<title>"));
    }
}
