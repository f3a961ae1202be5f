//! `demo compare` and `client dashboard RUN` read what a real run or sweep has written.

use std::fs;

use serde_json::{Value, json};
use testkit::demo::DemoSandbox;
use testkit::local_pages::PageServerProcess;
use testkit::program::Program;

#[tokio::test(flavor = "multi_thread")]
async fn repeats_are_compared_and_charted_and_other_sweeps_are_explained() {
    let sandbox = DemoSandbox::new();
    let options = "--nodes 1 --clients 1 --requests 2 --repeat 2 --simulated-load 70";
    sandbox.demo_command(&[]).words(options).run().expect_success();
    let compare = |line: &str| Program::new("demo compare", &sandbox.directory).words(line).run();
    let path = |name: &str| sandbox.directory.path().join(name);

    // The options reach the sweep's child process, and from there its node.
    let second: Value = serde_json::from_slice(&fs::read(path("out/run-2/report.json")).unwrap()).unwrap();
    assert_eq!(second["run"]["seed"], 8);
    assert_eq!(second["totals"]["successful"], 2);
    assert!(second["nodes"][0]["load_max"].as_f64() >= Some(70.0), "{}", second["nodes"]);
    // A node's seed is 1,000,003 times the run's seed, plus the node's ID.
    let log = fs::read_to_string(path("out/run-2/node-1.log")).unwrap();
    assert!(log.contains("seed 8000025"), "{log}");
    assert_replays(&sandbox, "out/run-2", &second).await;

    let text = compare("out out/sweep.json --out page").expect_success();
    let page = fs::read_to_string(path("page/report.html")).unwrap();
    for expected in ["out (B)", "node 1 share", "2 of 2", "medians of 2 repeats"] {
        assert!(text.contains(expected) && page.contains(expected), "{expected} is missing in\n{text}\n{page}");
    }

    // Only an earlier comparison's own files are replaced.
    fs::write(path("page/failover.svg"), "mine").unwrap();
    compare("out/run-1 out/run-2 --out page").expect_success();
    assert!(fs::read_to_string(path("page/shares.svg")).unwrap().contains("run-2"));
    assert_eq!(fs::read_to_string(path("page/failover.svg")).unwrap(), "mine");
    compare("out out --out out").expect_failure(2, "would be overwritten");

    compare("out/run-1 out").expect_failure(3, "record both with --repeat 3");
    compare("out missing").expect_failure(3, "no recorded run found in missing");

    let summary: Value = serde_json::from_slice(&fs::read(path("out/sweep.json")).unwrap()).unwrap();
    let compare_changed = |pointer: &str, value: Value| {
        let mut changed = summary.clone();
        *changed.pointer_mut(pointer).unwrap() = value;
        fs::write(path("out/sweep.json"), changed.to_string()).unwrap();
        compare("out out")
    };
    let text = compare_changed("/runs/1/requests", Value::Null).expect_success();
    assert!(text.contains("only 1 of 2 repeats finished") && text.contains("few samples"), "{text}");
    let text = compare_changed("/runs/1/status", json!("threshold missed")).expect_success();
    assert!(text.contains("threshold missed in 1 repeat."), "{text}");
    compare_changed("/combinations", json!([{}, {}])).expect_failure(3, "pass two sweeps");
    compare_changed("/runs", json!([])).expect_failure(3, "no finished run");
    compare_changed("/runs/0/directory", json!("../page")).expect_failure(6, "is corrupt");
}

async fn assert_replays(sandbox: &DemoSandbox, run: &str, report: &Value) {
    let server = PageServerProcess::start(Program::new("client dashboard --port 0", &sandbox.directory).arg(run)).await;
    let (address, code) = server.address.split_once('#').unwrap();
    let request = testkit::http::client().get(format!("{address}api/state")).header("x-code", code);
    let body = request.send().await.unwrap().text().await.unwrap();
    let state: Value = serde_json::from_str(&body).unwrap();
    assert_eq!(state["run"], report["run"]["id"]);
    assert_eq!(state["story"][0], "All 2 requests succeeded.");
    assert_eq!(state["totals"]["requests_per_sec"], report["metrics"]["requests_per_sec"]);
    let frames = state["frames"].as_array().unwrap();
    assert!(frames.iter().any(|frame| frame["nodes"][0]["word"] == "coordinator"), "{body}");
    assert!(frames.iter().any(|frame| frame["figures"]["per_s"].as_f64() > Some(0.0)), "{body}");
}

#[test]
fn run_without_an_output_directory_becomes_the_latest() {
    let sandbox = DemoSandbox::new();
    let demo = |line: &str| Program::new("demo", &sandbox.directory).words(line).run();
    demo("--nodes 1 --workers 1 --clients 1 --requests 1 --failures none --images pictures").expect_success();
    let runs = sandbox.directory.path().join("runs");
    let report: Value = serde_json::from_slice(&fs::read(runs.join("latest/report.json")).unwrap()).unwrap();
    let id = report["run"]["id"].as_str().unwrap();
    assert!(runs.join(id).join("report.html").is_file());
    demo("merge runs/latest runs/latest").expect_failure(2, id);
    demo("merge runs/latest missing").expect_failure(3, "no recorded run found in missing");
}
