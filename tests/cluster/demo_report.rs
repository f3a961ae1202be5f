//! End-to-end tests of the demo: the report matches its schema, exit codes are as documented, and no node process or
//! temporary directory is left behind, however the demo exits.

mod options;
mod run_files;
mod tour;

use std::fs;
use std::path::Path;

use serde_json::Value;
use testkit::demo::{DemoSandbox, combined_output, report_schema, wait_for};
use testkit::files::with_forward_slashes;
use testkit::json_schema::find_violation;
use testkit::program::Program;
use testkit::signals::Signal;

use self::run_files::assert_files_agree;

#[test]
fn run_succeeds_writes_valid_report_and_cleans_up() {
    let sandbox = DemoSandbox::new();
    let args = ["--clients", "8", "--requests", "30", "--op", "mix", "--threshold", "success_rate>=1"];
    // With the delay, the run lasts long enough for a failure on any computer.
    let output = sandbox.demo_command(&args).words("--delay 50ms --workers 4 --warm-up 500ms").output();
    assert_eq!(output.status.code(), Some(0), "{}", combined_output(&output));
    assert!(combined_output(&output).contains("[COORDINATOR]"), "each election should be printed as it happens");
    assert!(combined_output(&output).contains("live page: http"));
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(text.starts_with("seed 7 "), "the seed should be printed first: {text}");
    for line in ["All 240 requests succeeded", "by the coordinator", "Loads, in rank order"] {
        assert!(text.contains(line), "{line:?} not found in\n{text}");
    }

    let report = sandbox.report();
    assert_eq!(find_violation(&report_schema(), &report), None);

    assert_eq!(report["metrics"]["success_rate"], 1.0);
    assert_eq!(report["verification"]["checked"], 240);
    assert_eq!(report["by_operation"]["seal"]["count"], 120);
    assert_eq!(report["pictures"][1]["name"], "2.png");
    // On a loaded machine, leadership may move between the demo's last poll and its command.
    let (failure, elections) = (&report["failures"][0], &report["elections"]);
    let has_moved = elections[1]["at_s"].as_f64() < failure["from_s"].as_f64().map(|from_s| from_s + 0.05);
    assert_eq!(failure["loss"], "failed", "{}", report["failures"]);
    assert!(failure["was_coordinator"] == true || has_moved, "{failure}\n{elections}");
    assert_eq!(report["replicas"]["result"], "equal", "{}", report["replicas"]);
    assert_eq!(report["clocks"][0]["offset_ms"], 0);
    // On a loaded machine, a node becomes Active after two seconds, and its sync may outlast the run.
    let active_s = failure["active_again_s"].as_f64().expect("the run should wait for the last recovery");
    let is_sync_slow = active_s - failure["until_s"].as_f64().unwrap() > 1.9;
    assert!(failure["recovery"].is_object() || is_sync_slow, "{failure}");
    assert!(report["elections"].as_array().unwrap().len() >= 2, "{}", report["elections"]);
    assert_eq!(report["story"][0], "All 240 requests succeeded.");
    let failure_period = &report["periods"][1];
    assert_eq!(failure_period["failed"], report["failures"][0]["node"]);
    // On a loaded machine, a write may finish after the failure ends and be counted in the next period.
    let periods = report["periods"].as_array().unwrap();
    assert!(periods.iter().any(|period| period["writes"]["done"].as_u64() > Some(0)), "{periods:?}");
    for pointer in [
        "/demo_process/cpu_ms",
        "/demo_process/memory_max_bytes",
        "/verification/work_s",
        "/nodes/0/usage/cpu_ms",
        "/nodes/0/usage/memory_max_bytes",
    ] {
        assert!(report.pointer(pointer).unwrap().as_f64() > Some(0.0), "{pointer} should be measured");
    }
    assert_processors_measured(&sandbox);
    assert!(count_warm_up_requests(&sandbox) > 0);
    assert_files_agree(&sandbox, &output);
    sandbox.assert_cleaned_up();
}

/// The samples of the load generator's CPU time cover a part of the period that its total covers.
fn assert_processors_measured(sandbox: &DemoSandbox) {
    let record: Value = serde_json::from_slice(&fs::read(sandbox.output_dir().join("run.json")).unwrap()).unwrap();
    let processors = &record["manifest"]["processors"];
    assert_eq!(processors["local_nodes"], serde_json::json!([1, 2, 3]));
    let sampled_ms = processors["generator"].as_array().unwrap().last().unwrap()[1].as_u64().unwrap();
    let total_ms = record["manifest"]["demo_process"]["cpu_ms"].as_u64().unwrap();
    // The two meters do not start and stop at the same instant.
    assert!((1..=total_ms + 200).contains(&sampled_ms), "{sampled_ms} of {total_ms} ms");
}

fn count_warm_up_requests(sandbox: &DemoSandbox) -> usize {
    let csv = fs::read_to_string(sandbox.output_dir().join("requests.csv")).unwrap();
    csv.lines().filter(|row| row.ends_with(",1")).count()
}

#[test]
fn timed_run_applies_and_reports_its_conditions() {
    let sandbox = DemoSandbox::new();
    let args = "--duration 1s --rate 20 --delay 0,0,200ms --workers 1,2,8 --placement round-robin --failures none";
    let output = sandbox.demo_command(&["--warm-up", "500ms"]).words(args).output();
    assert_eq!(output.status.code(), Some(0), "{}", combined_output(&output));
    let report = sandbox.report();
    assert_eq!(find_violation(&report_schema(), &report), None);
    assert_eq!([&report["totals"]["successful"], &report["totals"]["planned"]], [20, 20]);
    assert_eq!(count_warm_up_requests(&sandbox), 10);
    assert_eq!(report["conditions"]["nodes"][2], serde_json::json!({"node": 3, "workers": 8, "delay_ms": 200}));
    assert_eq!(report["conditions"]["placement"], "round-robin");
    assert_eq!(report["load_balancing"]["by_coordinator"], 0);
    assert!(report["by_node"]["3"]["latency_ms"]["min"].as_f64() >= Some(200.0), "{}", report["by_node"]);
    assert!(report["node_load"]["by_node"]["3"].is_array(), "{}", report["node_load"]);
    assert_files_agree(&sandbox, &output);
    sandbox.assert_cleaned_up();
}

fn compare(before: &Path, after: &Path) -> (Option<i32>, String) {
    let output = Program::new("demo compare", before.parent().unwrap()).args([before, after]).output();
    (output.status.code(), combined_output(&output))
}

#[test]
fn compare_reports_differences_and_rejects_invalid_runs() {
    let temp_dir = tempfile::tempdir().unwrap();
    let write_report = |name: &str, clients: u32, throughput: f64| {
        let latency = serde_json::json!({"p50": 20.0, "p99": 90.0});
        let sample = serde_json::json!({"completed": throughput as u64, "p50": 20.0, "p99": 90.0});
        let report = serde_json::json!({
            "schema_version": 1, "tool": {"profile": "release build"}, "host": {"cores": 2}, "run": {"id": name, "clients": clients},
            "metrics": {"success_rate": 1.0, "requests_per_sec": throughput, "latency_ms": latency}, "totals": {"requests": 1000},
            "by_operation": {"seal": {"latency_ms": latency}}, "timeline": vec![sample; 20]
        });
        let directory = temp_dir.path().join(name);
        fs::create_dir(&directory).unwrap();
        fs::write(directory.join("report.json"), report.to_string()).unwrap();
        directory
    };
    let (before, after) = (write_report("before", 50, 100.0), write_report("after", 40, 120.0));
    let (code, text) = compare(&before, &after);
    let expected = ["+20.0%", "beyond noise", "+0.0%", "Settings differ: clients 50 vs. 40"];
    assert!(code == Some(0) && expected.iter().all(|substring| text.contains(substring)), "{code:?} {text}");

    assert_eq!(compare(&before.join("report.json"), &after.join("report.json")), (code, text));

    let (code, text) = compare(&before, &temp_dir.path().join("nowhere"));
    assert!(
        code == Some(3) && text.contains("no recorded run found in") && text.contains("nowhere\nhint: "),
        "{code:?} {text}"
    );
    let file = after.join("report.json");
    let report = fs::read_to_string(&file).unwrap();
    for (contents, reason) in [
        (report[..report.len() / 2].to_owned(), "is corrupt"),
        (report.replace("\"schema_version\":1", "\"schema_version\":9"), "has schema version 9"),
    ] {
        fs::write(&file, contents).unwrap();
        let (code, text) = compare(&before, &after);
        assert!(
            code == Some(6) && text.contains(reason) && with_forward_slashes(&text).contains("after/report.json"),
            "{code:?} {text}"
        );
    }
}

#[test]
#[cfg_attr(windows, ignore = "needs SIGINT")]
fn killed_or_interrupted_tour_cleans_up() {
    for (signal, code) in [(Signal::INT, Some(130)), (Signal::KILL, None)] {
        let sandbox = DemoSandbox::new();
        let tour = sandbox.tour_command().spawn();
        wait_for("nodes start", || sandbox.count_node_processes() > 0);
        assert!(sandbox.output_dir().join("node-1.log").exists());
        tour.signal(signal);
        let output = tour.wait();
        assert_eq!(output.status.code(), code, "{}", combined_output(&output));
        sandbox.assert_cleaned_up();
    }
}

#[test]
fn schema_validator_detects_violations() {
    let schema = serde_json::json!({"$ref": "#/$defs/metrics", "$defs": report_schema()["$defs"]});
    let valid = serde_json::json!({"success_rate": 1, "requests_per_sec": 2.5, "latency_ms": null});
    assert_eq!(find_violation(&schema, &valid), None);
    for (key, value) in [("success_rate", Value::from(1.5)), ("latency_ms", Value::from(3)), ("more", Value::from(1))] {
        let mut invalid = valid.clone();
        invalid[key] = value;
        assert!(find_violation(&schema, &invalid).is_some(), "{key}");
    }
    assert!(find_violation(&schema, &serde_json::json!({"success_rate": 1})).is_some());
}

#[test]
fn emulated_links_count_as_transfer_time() {
    let sandbox = DemoSandbox::new();
    let args = "--clients 2 --requests 3 --failures none --latency 60 --bandwidth 500,500,100".split(' ');
    let output = sandbox.demo_command(&args.collect::<Vec<_>>()).output();
    let text = combined_output(&output);
    assert!(output.status.success() && text.contains("TIME PER REQUEST"), "{text}");
    let report = sandbox.report();
    assert_eq!(find_violation(&report_schema(), &report), None);
    let part = |name: &str| report["concurrency"]["job_time"][format!("{name}_ms")].as_f64().unwrap();
    let total: f64 = ["placement", "transfer", "queue", "work"].map(part).iter().sum();
    let mean = report["service_time"]["latency_ms"]["mean"].as_f64().unwrap();
    assert!(part("transfer") >= 60.0 && total <= mean + 0.01, "{text}");
    assert_eq!(report["conditions"]["latency_ms"][0], 60);
    assert_files_agree(&sandbox, &output);
    sandbox.assert_cleaned_up();
}

#[test]
fn failed_threshold_exits_99_and_writes_report() {
    let sandbox = DemoSandbox::new();
    // An empty file has nothing to lose, so the run may overwrite it.
    fs::create_dir_all(sandbox.output_dir()).unwrap();
    fs::write(sandbox.output_dir().join("report.json"), "").unwrap();
    let args = "--nodes 1 --clients 2 --requests 3 --failures none --verify 2 --threshold max<0.001ms".split(' ');
    let output = sandbox.demo_command(&args.collect::<Vec<_>>()).output();
    assert_eq!(output.status.code(), Some(99), "{}", combined_output(&output));
    let report = sandbox.report();
    assert_eq!((&report["thresholds"][0]["ok"], &report["verification"]["checked"]), (&false.into(), &2.into()));
    sandbox.assert_cleaned_up();
}

#[test]
#[cfg_attr(windows, ignore = "needs SIGINT")]
fn sigint_during_load_exits_130_with_partial_report() {
    let sandbox = DemoSandbox::new();
    let demo = sandbox.demo_command(&["--failures", "none", "--requests", "100000", "--op", "label"]).spawn();
    wait_for("nodes start", || sandbox.count_node_processes() == 3);
    let log = sandbox.output_dir().join("node-1.log");
    wait_for("the load starts", || {
        let text = fs::read_to_string(&log).unwrap_or_default();
        text.contains("Active")
    });
    demo.signal(Signal::INT);
    let output = demo.wait();
    // If SIGINT arrives between the first election and the first request, no report is written.
    assert_eq!(output.status.code(), Some(130), "{}", combined_output(&output));
    if sandbox.output_dir().join("report.json").exists() {
        assert_eq!(sandbox.report()["run"]["partial"], true);
    }
    sandbox.assert_cleaned_up();
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "elsewhere, a process without a terminal does not handle SIGHUP")]
fn hangup_saves_a_report_with_the_open_requests() {
    let sandbox = DemoSandbox::new();
    let args = "--nodes 2 --rate 20 --duration 60s --delay 0,20s --placement round-robin --failures none --op label";
    let demo = sandbox.demo_command(&args.split(' ').collect::<Vec<_>>()).spawn();
    let csv = sandbox.output_dir().join("requests.csv");
    wait_for("the first row is written", || fs::metadata(&csv).is_ok_and(|metadata| metadata.len() > 0));
    // Under `nohup`, the demo inherits the wish to ignore SIGHUP.
    let is_ignored = image_cloud_base::platform::process::ignores_hangup();
    demo.signal(if is_ignored { Signal::TERM } else { Signal::HUP });
    let output = demo.wait();
    assert_eq!(output.status.code(), Some(143), "{}", combined_output(&output));
    let report = sandbox.report();
    assert_eq!(find_violation(&report_schema(), &report), None);
    assert!(report["errors"]["interrupted"].as_u64() > Some(0) && report["run"]["partial"] == true, "{report}");
    assert_files_agree(&sandbox, &output);
    sandbox.assert_cleaned_up();
}

#[test]
fn killed_demo_cleans_up() {
    let sandbox = DemoSandbox::new();
    let demo = sandbox.demo_command(&["--failures", "none", "--duration", "10m"]).spawn();
    wait_for("nodes start", || sandbox.count_node_processes() == 3);
    demo.signal(Signal::KILL);
    assert!(!demo.wait().status.success());
    sandbox.assert_cleaned_up();
}

#[tokio::test(flavor = "multi_thread")]
async fn hint_to_attach_works_after_options_that_need_own_nodes() {
    let cluster = testkit::TestCluster::single("").await;
    let sandbox = DemoSandbox::new();
    let run = |options: &str| {
        let command = sandbox.demo_command(&["--clients", "1", "--requests", "1", "--failures", "none"]);
        let output = command.words(options).env("CLOUD_CONFIG", cluster.directory().join("cluster.toml")).output();
        assert!(output.status.success(), "{}", combined_output(&output));
        combined_output(&output)
    };
    let output = run("--nodes 1 --delay 1");
    assert!(output.contains("1 node is already running here"), "{output}");
    let (_, hint) = output.split_once("running cluster, run `demo ").expect(&output);
    let output = run(hint.split_once('`').unwrap().0);
    assert!(!output.contains("start  node 1 elected"), "events from before the run should not be printed: {output}");
    assert_eq!(sandbox.report()["run"]["attached"][0], cluster.url(1));
    assert!(!output.contains("load at the start") && sandbox.report().get("simulated_loads").is_none(), "{output}");

    cluster.client_command("load 1 --add 0.83 --for 1h").run().expect_success();
    let output = run("--attach");
    assert!(output.contains("added load at the start: node 1 +0.83."), "{output}");
    assert_eq!(sandbox.report()["simulated_loads"]["1"], 0.83);

    let config = cluster.directory().join("cluster.toml");
    let attach = |options: &str| sandbox.demo_command(&["--attach"]).words(options).env("CLOUD_CONFIG", &config).run();
    attach("-c 1 -n 1 --cluster ffffffff").expect_failure(2, "ffffffff");
    attach("-c 2 -n 4 --op share").expect_success();
    assert!(sandbox.report()["rights"]["granted"].as_u64() > Some(0));
}

#[test]
fn demo_attaches_to_running_cluster() {
    let (first_sandbox, second_sandbox) = (DemoSandbox::new(), DemoSandbox::new());
    let args = ["--clients", "2", "--requests", "2", "--failures", "none", "--keep-running"];
    let first_demo = first_sandbox.demo_command(&args).spawn();
    wait_for("the first report is written", || first_sandbox.output_dir().join("report.json").exists());
    let report = first_sandbox.report();
    let addresses: Vec<&str> =
        report["nodes"].as_array().unwrap().iter().map(|node| node["address"].as_str().unwrap()).collect();

    let attach = addresses.join(",");
    let args = ["--attach", &attach, "--clients", "3", "--requests", "5", "--op", "label"];
    let output = second_sandbox.demo_command(&args).output();
    assert_eq!(output.status.code(), Some(0), "{}", combined_output(&output));
    let second_report = second_sandbox.report();
    assert_eq!(second_report["totals"]["successful"], 15);
    assert_eq!(second_report["by_operation"]["label"]["count"], 15);
    assert!(combined_output(&output).contains("Replicas   not compared; run `client hash`"));
    for name in ["delay", "election", "queue limit", "node build", "worker limit"] {
        let condition = |report: &Value| {
            report["effective_conditions"].as_array().unwrap().iter().find(|entry| entry["name"] == name).cloned()
        };
        assert_eq!(condition(&second_report).unwrap(), condition(&report).unwrap());
    }
    assert_eq!(
        second_report["run"]["failures"], "none",
        "failures must not be injected into an attached cluster by default"
    );
    let repeats: u64 =
        second_report["nodes"].as_array().unwrap().iter().map(|node| node["repeats_answered"].as_u64().unwrap()).sum();
    let retries = second_report["attempts"]["retries"].as_u64().unwrap();
    assert!(
        repeats <= retries,
        "runs with the same seed must not reuse request IDs: {repeats} cache hits, {retries} retries"
    );

    // Reports are meant to be shared, so they must not contain cluster secrets.
    let secrets = first_sandbox.secrets();
    for out in [first_sandbox.output_dir(), second_sandbox.output_dir()] {
        for file in fs::read_dir(out).unwrap() {
            let path = file.unwrap().path();
            // The lock file is empty, and Windows lets nobody read it while the demo runs.
            if fs::metadata(&path).unwrap().len() == 0 {
                continue;
            }
            let bytes = fs::read(&path).unwrap();
            let text = String::from_utf8_lossy(&bytes);
            let has_secret = secrets.iter().any(|secret| text.contains(secret));
            assert!(!has_secret, "secret leaked into {}", path.display());
        }
    }

    // The rest needs sh and SIGINT.
    if cfg!(windows) {
        drop(first_demo);
        return first_sandbox.assert_cleaned_up();
    }
    let printed_client = testkit::wait::eventually("the demo prints a client command", || {
        first_demo.stdout().lines().find_map(|line| line.strip_suffix(" status").map(str::to_owned))
    });
    for command in ["status", "hash", "1 1", "fail 1 --for 100ms"] {
        let shell = Program::at("sh", &second_sandbox.directory);
        shell.arg("-c").arg(format!("{printed_client} {command}")).run().expect_success();
    }
    first_demo.signal(Signal::INT);
    let output = first_demo.wait();
    assert_eq!(
        output.status.code(),
        Some(0),
        "Ctrl-C after the report should exit successfully: {}",
        combined_output(&output)
    );
    let stdout = String::from_utf8(output.stdout).unwrap();
    assert!(stdout.contains("The nodes are still running. "), "--failures none should hold: {stdout}");
    let (_, after_interrupt) = stdout.split_once("\nstopping\n").unwrap();
    assert!(after_interrupt.contains("report.html"), "Ctrl-C should repeat the summary: {after_interrupt}");
    first_sandbox.assert_cleaned_up();
}

#[test]
fn invalid_arguments_are_usage_errors() {
    let cases: [(&[&str], i32, &str); 6] = [
        (&["--delay", "50,500"], 2, "--delay has 2 values"),
        (&["--threshold", "p95<250"], 2, "\"250\" is not a duration"),
        (&["--attach", "127.0.0.1:9", "--cluster-key", "no/such.key"], 2, "--cluster-key"),
        (&["--images", "no/such/directory"], 2, "--images no/such/directory"),
        (&["--rate", "0"], 2, "--rate 0"),
        (&["--keep-running", "--exit"], 2, "--exit"),
    ];
    for (arguments, code, reason) in cases {
        let sandbox = DemoSandbox::new();
        let output = sandbox.demo_command(arguments).output();
        assert_eq!(output.status.code(), Some(code), "{arguments:?}: {}", combined_output(&output));
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(error.contains(reason) && !error.contains("panicked"), "{arguments:?}: {error}");
        sandbox.assert_cleaned_up();
    }
}

#[test]
fn schema_requires_stable_metrics() {
    let schema: Value = serde_json::from_str(include_str!("../../docs/report.schema.json")).unwrap();
    let required_fields = |pointer: &str| {
        let mut names: Vec<String> = serde_json::from_value(schema.pointer(pointer).unwrap().clone()).unwrap();
        names.sort();
        names.join(" ")
    };
    assert_eq!(required_fields("/$defs/metrics/required"), "latency_ms requests_per_sec success_rate");
    assert_eq!(required_fields("/$defs/latency_ms/required"), "max mean min p50 p90 p95 p99 p999");
}
