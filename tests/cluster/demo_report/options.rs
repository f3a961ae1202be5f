//! Options change what the clients and the nodes do. These tests read measurements, because the recorded conditions
//! only repeat the command line.

use std::fs;
use std::path::Path;

use image_cloud_base::config::{ClusterConfig, ElectionStrategyName};
use serde_json::Value;
use testkit::TestCluster;
use testkit::demo::{DemoSandbox, combined_output, wait_for};
use testkit::program::Program;

/// Returns when the run's requests were due, in milliseconds and in ascending order.
fn schedule_ms(run: &Path) -> Vec<u64> {
    let csv = fs::read_to_string(run.join("requests.csv")).unwrap();
    let mut rows = csv.lines();
    let column = rows.next().unwrap().split(',').position(|name| name == "start_s").unwrap();
    let mut schedule = Vec::new();
    for row in rows {
        let start_s: f64 = row.split(',').nth(column).unwrap().parse().unwrap();
        schedule.push((start_s * 1000.0).round() as u64);
    }
    schedule.sort_unstable();
    schedule
}

#[test]
fn poisson_requests_follow_the_seed_and_fail_at_the_timeout() {
    let sandbox = DemoSandbox::new();
    let command = sandbox.demo_command(&[]).words("--nodes 1 --failures none --no-page --latency 2s --timeout 200ms");
    let output = command.words("-c 1 -n 2 -r 20 --arrivals poisson").output();
    let text = combined_output(&output);
    assert_eq!(output.status.code(), Some(1), "{text}");
    assert!(!text.contains("live page: "), "{text}");
    // Seed 7 draws gaps of 0.057 and 0.189 times the mean, which is 50 ms.
    assert_eq!(schedule_ms(&sandbox.output_dir()), [3, 12]);
    let report = sandbox.report();
    assert_eq!(report["totals"]["failed"], 2, "{text}");
    assert!(report["failed_requests"]["latency_ms"]["min"].as_f64() > Some(100.0), "{text}");
}

#[test]
fn node_fails_for_the_requested_time() {
    let sandbox = DemoSandbox::new();
    sandbox.demo_command(&[]).words("--nodes 1 -c 1 -n 8 --delay 300 --fail-for 400ms").run().expect_success();
    let report = sandbox.report();
    let failures = report["failures"].as_array().unwrap();
    assert!(failures.iter().any(|failure| failure["why"] == "simulated failure for 0.4 s"), "{failures:?}");
}

#[test]
fn coordinator_follows_the_election_rule_and_is_kept_down() {
    let sandbox = DemoSandbox::new();
    let options = "-c 1 -n 2 --down 1 --election highest-id --simulated-load 100,200,300";
    sandbox.demo_command(&[]).words(options).run().expect_success();
    let report = sandbox.report();
    let failures = report["failures"].as_array().unwrap();
    let injected: Vec<&Value> = failures.iter().filter(|failure| failure["loss"] == "failed").collect();
    let [failure] = injected[..] else { panic!("expected one failure: {failures:?}") };
    // The default rule would elect node 1. This one elects node 3, or node 2 if a busy computer stalls node 3.
    assert_ne!(failure["node"], 1, "{failure}");
    assert!(failure["from_s"].as_f64().unwrap() < 0.0, "{failure}");
    for node in report["nodes"].as_array().unwrap() {
        if node["node"] == failure["node"] {
            assert_eq!(node["answers"], 0, "{node}");
        } else {
            let hundreds = node["load_max"].as_f64().unwrap() as u64 / 100;
            assert_eq!(node["node"], hundreds, "{node}");
        }
    }
}

#[test]
fn nodes_and_links_receive_their_options() {
    let sandbox = DemoSandbox::new();
    let options = "--nodes 2 --workers 3,5 --election raft --failures random --bandwidth 0.5";
    let demo = sandbox.demo_command(&[]).words(options).words("-c 1 -n 1 --no-page --keep-running").spawn();
    wait_for("the report is written", || demo.stdout().contains("The nodes are still running"));

    let cluster = fs::read_dir(sandbox.directory.path().join("tmp")).unwrap().next().unwrap().unwrap().path();
    for (file, workers) in [("cluster-1.toml", 3), ("cluster-2.toml", 5)] {
        let config = ClusterConfig::load(Some(&cluster.join(file))).unwrap();
        assert_eq!(config.jobs.workers, workers);
        assert_eq!(config.election.strategy, ElectionStrategyName::Raft);
        assert_eq!([config.election.raft_election_min_ms, config.election.raft_election_max_ms], [150, 300]);
        assert!(config.failures.random);
    }
    // The response has more than 10 kB, which take 160 ms at this bandwidth.
    let times = &sandbox.report()["concurrency"]["job_time"];
    assert!(times["transfer_ms"].as_f64() > Some(150.0), "{times}");
    drop(demo);
    sandbox.assert_cleaned_up();
}

fn start_ms(run: &Path) -> u64 {
    let record: Value = serde_json::from_slice(&fs::read(run.join("run.json")).unwrap()).unwrap();
    record["manifest"]["run"]["started_unix_ms"].as_u64().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn machines_of_one_team_divide_the_schedule_and_their_runs_merge() {
    let cluster = TestCluster::single("").await;
    let config = cluster.directory().join("cluster.toml");
    let attached = |sandbox: &DemoSandbox, options: &str| {
        sandbox.base_command(&["--attach", "--images", "pictures"]).words(options).env("CLOUD_CONFIG", &config)
    };
    let assistant_sandbox = DemoSandbox::new();
    let assistant = attached(&assistant_sandbox, "--assist --team red").spawn();
    wait_for("the assistant is ready", || assistant.stderr().contains("waiting for the first machine"));

    let stranger_sandbox = DemoSandbox::new();
    let stranger = attached(&stranger_sandbox, "--machines 2 --team blue --wait 1s -c 2 -n 1").run();
    assert_eq!(stranger.code, Some(4), "{}", stranger.stderr);
    assert!(stranger.stderr.contains("only 1 of 2 machines arrived within 1 s"), "{}", stranger.stderr);

    let lead_sandbox = DemoSandbox::new();
    attached(&lead_sandbox, "--machines 2 --team red -c 2 -n 2 --rate 4 --ramp 2s").run().expect_success();
    let output = assistant.wait();
    assert!(output.status.success(), "{}", combined_output(&output));
    assert_eq!(lead_sandbox.report()["totals"]["successful"], 4);

    let entries = fs::read_dir(lead_sandbox.output_dir().join("machines")).unwrap();
    let mut parts: Vec<_> = entries.map(|entry| entry.unwrap().path()).collect();
    parts.sort();
    // During this ramp, request n is due after √n seconds. The machines take turns.
    assert_eq!(schedule_ms(&parts[0]), [0, 1414]);
    assert_eq!(schedule_ms(&parts[1]), [1000, 1732]);

    let merge = |out: &str| Program::new("demo merge --out", &lead_sandbox.directory).arg(out).args(&parts).run();
    merge("pictures").expect_failure(2, "pictures already exists");
    let merged = merge("both");
    if merged.stderr.contains("do not overlap") {
        // This is correct only if a busy computer delayed one machine by the length of the other's run.
        assert!(start_ms(&parts[0]).abs_diff(start_ms(&parts[1])) > 500, "{}", merged.stderr);
    } else {
        merged.expect_success();
        assert_eq!(schedule_ms(&lead_sandbox.directory.path().join("both")).len(), 4);
    }
}

#[test]
fn lesson_writes_to_the_output_directory() {
    let sandbox = DemoSandbox::new();
    sandbox.base_command(&["lesson", "inside"]).run().expect_success();
    assert!(sandbox.output_dir().join("inside.html").exists());
}
