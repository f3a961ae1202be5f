//! Measures the overhead of an open dashboard: `cargo bench --bench dashboard -- --help`.
//!
//! The benchmark sends the same requests as a browser, twice per second. Rendering in the browser is not measured.

#![expect(clippy::unwrap_used, reason = "a benchmark should abort on any error")]

mod support;

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use testkit::TestCluster;
use tokio::time::sleep;

use support::{arg_or, cpu_seconds, describe_machine, format_verdict, memory_mib, print_help_if_requested, quantile};

const HELP: &str = "Measure the overhead of an open dashboard on the nodes and the demo.\n\ncargo bench --bench dashboard [-- \
     OPTIONS]\n  --pairs N       pairs of demo runs, with and without an open dashboard (default: 7)\n  --minutes \
     N     how long to keep the dashboard open on an idle cluster (default: 1)";

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const NODE_CPU_TARGET: f64 = 0.005;
const DEMO_SLOWDOWN_TARGET: f64 = 1.05;

#[tokio::main]
async fn main() {
    if print_help_if_requested(HELP) {
        return;
    }
    testkit::require_linux("this benchmark");
    let (pairs, minutes) = (arg_or("--pairs", 7), arg_or("--minutes", 1));
    println!("{}", describe_machine());
    bench_idle_cluster(Duration::from_secs(60 * minutes)).await;
    if pairs > 0 {
        bench_demo_overhead(pairs).await;
    }
}

/// Measures the cost of an open dashboard on an idle three-node cluster.
async fn bench_idle_cluster(duration: Duration) {
    let cluster = TestCluster::start(3, testkit::config::ONE_WORKER_PER_CORE).await;
    let dashboard = cluster.client_command("dashboard --port 0").spawn();
    let address = dashboard.stdout_line("http://").await;
    let cpu_per_node = || cluster.pids().into_iter().map(cpu_seconds).sum::<f64>() / 3.0;
    let before = cpu_per_node();
    sleep(duration).await;
    let baseline = cpu_per_node() - before;

    let pid = dashboard.id();
    let (poller, before) = (tokio::spawn(poll_page(address)), cpu_per_node());
    // By the midpoint, the dashboard's history buffer is full, so its memory should stop growing.
    sleep(duration / 2).await;
    let midpoint_memory = memory_mib(pid);
    sleep(duration / 2).await;
    poller.abort();
    let cost = (cpu_per_node() - before - baseline) / duration.as_secs_f64();
    let verdict = format_verdict("≤ 0.5%", || cost <= NODE_CPU_TARGET);
    println!("CPU per node: {:.2}% of a core, {verdict}", cost * 100.0);
    let seconds = duration.as_secs();
    println!(
        "dashboard memory: {midpoint_memory:.1} MiB after {} s, {:.1} MiB after {seconds} s",
        seconds / 2,
        memory_mib(pid)
    );
}

/// Polls the dashboard as a browser would, until aborted.
async fn poll_page(address: String) {
    let (page, code) = address.trim().split_once('#').unwrap();
    let browser = reqwest::Client::builder().no_proxy().build().unwrap();
    let mut after = 0;
    loop {
        let result = browser.get(format!("{page}api/state?after={after}")).header("x-code", code).send().await;
        if let Ok(response) = result {
            let state: serde_json::Value = serde_json::from_slice(&response.bytes().await.unwrap()).unwrap();
            let last = state["frames"].as_array().unwrap().last();
            after = last.map_or(after, |frame| frame["number"].as_u64().unwrap());
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Compares the demo's load duration with and without an open dashboard.
async fn bench_demo_overhead(pairs: usize) {
    let directory = tempfile::tempdir().unwrap();
    let mut ratios = Vec::new();
    for pair in 0..pairs {
        let run = async |is_open| run_demo(directory.path().join(format!("{pair}-{is_open}")).as_path(), is_open).await;
        // Alternate the order so that neither variant always runs first.
        let (open, closed) = match pair % 2 {
            0 => (run(true).await, run(false).await),
            _ => {
                let closed = run(false).await;
                (run(true).await, closed)
            }
        };
        println!("pair {}: {open:.2} s with the dashboard open, {closed:.2} s without", pair + 1);
        ratios.push(open / closed);
    }
    let median = quantile(&ratios, 0.5);
    println!(
        "demo duration with the dashboard open: {median:.3}x, {}",
        format_verdict("≤ 1.05", || median <= DEMO_SLOWDOWN_TARGET)
    );
}

/// Runs the demo and returns the duration of its load in seconds.
async fn run_demo(out: &Path, is_open: bool) -> f64 {
    let mut command = Command::new(env!("CARGO_BIN_EXE_demo"));
    command.args(["--failures", "none", "--exit", "--no-progress", "--seed", "42", "--out"]).arg(out);
    let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let stderr = BufReader::new(child.stderr.take().unwrap());
    let mut poller = None;
    for line in stderr.lines() {
        let line = line.unwrap();
        if let Some(address) = line.split_whitespace().find(|word| word.starts_with("http://") && is_open) {
            poller = Some(tokio::spawn(poll_page(address.to_owned())));
        }
    }
    assert!(child.wait_with_output().unwrap().status.success());
    assert_eq!(poller.is_some(), is_open, "the demo did not print a dashboard address");
    if let Some(poller) = poller {
        poller.abort();
    }
    let report: serde_json::Value = serde_json::from_slice(&std::fs::read(out.join("report.json")).unwrap()).unwrap();
    report["totals"]["duration_s"].as_f64().unwrap()
}
