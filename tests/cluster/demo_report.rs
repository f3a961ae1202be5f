//! End-to-end tests of the demo: the report matches its schema, exit codes are as documented, and no node process or
//! temporary directory is left behind, however the demo exits.

use std::fs;
use std::path::Path;
use std::process::{Child, Command, Output};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use testkit::demo::{Place, report_schema, told, wait_for};
use testkit::schema::fault;

/// A demo process that is killed on drop.
struct Running(Option<Child>);

impl Running {
    fn start(command: &mut Command) -> Running {
        Running(Some(command.spawn().unwrap()))
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(self.0.as_ref().unwrap()), signal).unwrap();
    }

    fn output(mut self) -> Output {
        self.0.take().unwrap().wait_with_output().unwrap()
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        if let Some(mut child) = self.0.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

#[test]
fn a_run_answers_everything_reports_in_the_form_of_the_schema_and_leaves_nothing_behind() {
    let place = Place::new();
    let more = ["--clients", "8", "--requests", "30", "--op", "mix", "--threshold", "success_rate>=1"];
    let output = place.demo(&more).output().unwrap();
    assert_eq!(output.status.code(), Some(0), "{}", told(&output));
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(text.starts_with("seed 7 "), "the seed is printed first: {text}");
    for line in ["Total requests                   240", "Successful requests              240", "[COORDINATOR]"] {
        assert!(text.contains(line), "{line:?} is missing in\n{text}");
    }
    assert!(fs::read_to_string(place.out().join("report.txt")).unwrap() == text, "report.txt is what was printed");

    let report = place.report();
    assert_eq!(fault(&report_schema(), &report), None);

    assert_eq!(report["metrics"]["success_rate"], 1.0);
    assert_eq!(report["verification"]["checked"], 240);
    assert_eq!(report["by_operation"]["seal"]["count"], 120);
    assert_eq!(report["failures"][0]["was_coordinator"], true);
    assert!(
        report["failures"][0]["recovery"].is_object(),
        "the run waits for the last recovery: {}",
        report["failures"]
    );
    assert!(report["elections"].as_array().unwrap().len() >= 2, "{}", report["elections"]);
    assert_eq!(report["story"][0], "All 240 requests were answered correctly.");
    let during = &report["periods"][1];
    assert_eq!(during["failed"], report["failures"][0]["node"]);
    // On a loaded machine, a write may finish after the failure ends and be counted in the next period.
    let periods = report["periods"].as_array().unwrap();
    assert!(periods.iter().any(|period| period["writes"]["done"].as_u64() > Some(0)), "{periods:?}");
    for name in ["report.html", "run.svg", "latency.hgrm", "run.hlog", "events.jsonl", "node-1.log"] {
        assert!(fs::metadata(place.out().join(name)).unwrap().len() > 0, "{name}");
    }
    place.assert_nothing_is_left();
}

fn compare(before: &Path, after: &Path) -> (Option<i32>, String) {
    let output = Command::new(env!("CARGO_BIN_EXE_demo")).arg("compare").args([before, after]).output().unwrap();
    (output.status.code(), told(&output))
}

#[test]
fn two_runs_are_compared_and_what_is_no_run_is_named() {
    let place = tempfile::tempdir().unwrap();
    let record = |name: &str, clients: u32, per_s: f64| {
        let latency = serde_json::json!({"p50": 20.0, "p99": 90.0});
        let second = serde_json::json!({"completed": per_s, "p50": 20.0, "p99": 90.0});
        let report = serde_json::json!({
            "schema_version": 1, "tool": {"profile": "release build"}, "host": {"cores": 2}, "run": {"id": name, "clients": clients},
            "metrics": {"success_rate": 1.0, "requests_per_sec": per_s, "latency_ms": latency}, "totals": {"requests": 1000},
            "by_operation": {"seal": {"latency_ms": latency}}, "timeline": vec![second; 20]
        });
        let directory = place.path().join(name);
        fs::create_dir(&directory).unwrap();
        fs::write(directory.join("report.json"), report.to_string()).unwrap();
        directory
    };
    let (before, after) = (record("before", 50, 100.0), record("after", 40, 120.0));
    let (code, text) = compare(&before, &after);
    let told = ["+20.0 %   beyond noise", "the same", "Not the same conditions: clients 50 and 40"];
    assert!(code == Some(0) && told.iter().all(|told| text.contains(told)), "{code:?} {text}");

    let (code, text) = compare(&before, &place.path().join("nowhere"));
    assert!(code == Some(3) && text.contains("nowhere has no recorded run"), "{code:?} {text}");
    let file = after.join("report.json");
    let report = fs::read_to_string(&file).unwrap();
    for (damaged, reason) in [
        (report[..report.len() / 2].to_owned(), "is damaged"),
        (report.replace("\"schema_version\":1", "\"schema_version\":9"), "has the format 9"),
    ] {
        fs::write(&file, damaged).unwrap();
        let (code, text) = compare(&before, &after);
        assert!(code == Some(6) && text.contains(reason) && text.contains("after/report.json"), "{code:?} {text}");
    }
}

#[test]
fn a_tour_that_is_killed_or_interrupted_leaves_no_node_no_key_and_no_directory() {
    for (signal, code) in [(Signal::INT, Some(130)), (Signal::KILL, None)] {
        let place = Place::new();
        let tour = Running::start(&mut place.tour());
        wait_for("nodes start", || place.nodes() > 0);
        tour.signal(signal);
        let output = tour.output();
        assert_eq!(output.status.code(), code, "{}", told(&output));
        place.assert_nothing_is_left();
    }
}

#[test]
fn a_fault_is_found() {
    let schema = serde_json::json!({"$ref": "#/$defs/metrics", "$defs": report_schema()["$defs"]});
    let right = serde_json::json!({"success_rate": 1, "requests_per_sec": 2.5, "latency_ms": null});
    assert_eq!(fault(&schema, &right), None);
    for (key, value) in [("success_rate", Value::from(1.5)), ("latency_ms", Value::from(3)), ("more", Value::from(1))] {
        let mut wrong = right.clone();
        wrong[key] = value;
        assert!(fault(&schema, &wrong).is_some(), "{key}");
    }
    assert!(fault(&schema, &serde_json::json!({"success_rate": 1})).is_some());
}

#[test]
fn a_missed_threshold_exits_with_99_and_keeps_the_report() {
    let place = Place::new();
    let more =
        ["--clients", "2", "--requests", "3", "--failures", "none", "--verify", "2", "--threshold", "max<0.001ms"];
    let output = place.demo(&more).output().unwrap();
    assert_eq!(output.status.code(), Some(99), "{}", told(&output));
    let report = place.report();
    assert_eq!((&report["thresholds"][0]["ok"], &report["verification"]["checked"]), (&false.into(), &2.into()));
    place.assert_nothing_is_left();
}

#[test]
fn ctrl_c_during_the_load_ends_with_130_and_a_partial_report() {
    let place = Place::new();
    let demo = Running::start(&mut place.demo(&["--failures", "none", "--requests", "100000", "--op", "label"]));
    wait_for("nodes start", || place.nodes() == 3);
    let log = place.out().join("node-1.log");
    wait_for("the load begins", || {
        let text = fs::read_to_string(&log).unwrap_or_default();
        text.contains("Active")
    });
    demo.signal(Signal::INT);
    let output = demo.output();
    // If SIGINT arrives between the first election and the first request, no report is written.
    assert_eq!(output.status.code(), Some(130), "{}", told(&output));
    if place.out().join("report.json").exists() {
        assert_eq!(place.report()["run"]["partial"], true);
    }
    place.assert_nothing_is_left();
}

#[test]
fn a_demo_that_is_killed_leaves_no_node_and_no_directory() {
    let place = Place::new();
    let demo = Running::start(&mut place.demo(&["--failures", "none"]));
    wait_for("nodes start", || place.nodes() == 3);
    demo.signal(Signal::KILL);
    assert!(!demo.output().status.success());
    place.assert_nothing_is_left();
}

#[test]
fn a_second_demo_attaches_to_the_cluster_that_the_first_one_keeps() {
    let (first_place, second_place) = (Place::new(), Place::new());
    let more = ["--clients", "2", "--requests", "2", "--failures", "none", "--keep-running"];
    let first = Running::start(&mut first_place.demo(&more));
    wait_for("the first report is written", || first_place.out().join("events.jsonl").exists());
    let report = first_place.report();
    let addresses: Vec<&str> =
        report["nodes"].as_array().unwrap().iter().map(|node| node["address"].as_str().unwrap()).collect();

    let attach = addresses.join(",");
    let more = ["--attach", &attach, "--clients", "3", "--requests", "5", "--op", "label"];
    let output = second_place.demo(&more).output().unwrap();
    assert_eq!(output.status.code(), Some(0), "{}", told(&output));
    let second = second_place.report();
    assert_eq!(second["totals"]["successful"], 15);
    assert_eq!(second["run"]["failures"], "none", "an attached cluster is never failed unasked");
    let repeats: u64 =
        second["nodes"].as_array().unwrap().iter().map(|node| node["repeats_answered"].as_u64().unwrap()).sum();
    let retries = second["attempts"]["retries"].as_u64().unwrap();
    assert!(repeats <= retries, "one seed in two runs must not meet the cache of request ids: {repeats} of {retries}");

    // Reports are meant to be shared, so they must not contain cluster secrets.
    let secrets = first_place.secrets();
    for out in [first_place.out(), second_place.out()] {
        for file in fs::read_dir(out).unwrap() {
            let path = file.unwrap().path();
            let bytes = fs::read(&path).unwrap();
            let found =
                secrets.iter().any(|secret| bytes.windows(secret.len()).any(|window| window == secret.as_bytes()));
            assert!(!found, "a secret is in {}", path.display());
        }
    }

    first.signal(Signal::INT);
    let output = first.output();
    assert_eq!(output.status.code(), Some(0), "Ctrl-C after the report is the normal end: {}", told(&output));
    first_place.assert_nothing_is_left();
}

#[test]
fn what_cannot_work_is_told_on_one_line_with_its_exit_code() {
    let table: [(&[&str], i32, &str); 5] = [
        (&["--threshold", "p95<250"], 2, "\"250\" is not a duration"),
        (&["--attach", "127.0.0.1:9", "--cluster-key", "no/such.key"], 2, "--cluster-key"),
        (&["--images", "no/such/directory"], 2, "--images no/such/directory"),
        (&["--rate", "0"], 2, "--rate 0"),
        (&["--keep-running", "--exit"], 2, "--exit"),
    ];
    for (arguments, code, reason) in table {
        let place = Place::new();
        let output = place.demo(arguments).output().unwrap();
        assert_eq!(output.status.code(), Some(code), "{arguments:?}: {}", told(&output));
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(error.contains(reason) && !error.contains("panicked"), "{arguments:?}: {error}");
        place.assert_nothing_is_left();
    }
}

/// The schema exists at its documented path and requires the stable metric fields.
#[test]
fn the_schema_promises_the_stable_block() {
    assert!(Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/report.schema.json").exists());
    let schema: Value = serde_json::from_str(include_str!("../../docs/report.schema.json")).unwrap();
    let required = |pointer: &str| {
        let mut names: Vec<String> = serde_json::from_value(schema.pointer(pointer).unwrap().clone()).unwrap();
        names.sort();
        names.join(" ")
    };
    assert_eq!(required("/$defs/metrics/required"), "latency_ms requests_per_sec success_rate");
    assert_eq!(required("/$defs/latency_ms/required"), "max mean min p50 p90 p95 p99 p999");
}
