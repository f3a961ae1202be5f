//! Measures the overhead of an open dashboard: `cargo bench --bench page -- --help`.
//!
//! The benchmark sends the same requests as a browser, twice per second. Rendering in the browser is not measured.

#![expect(clippy::unwrap_used, reason = "a benchmark that cannot go on should stop")]

mod support;

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use testkit::TestCluster;
use tokio::time::sleep;

use support::{argument, cpu_seconds, helped, machine, memory_mib, quantile, verdict};

const HELP: &str = "\
What an open live page costs the nodes and the demo.

cargo bench --bench page [-- OPTIONS]
  --pairs N       runs of the demo with and without an open page (7)
  --minutes N     how long the page of an idle cluster is open (1)";

const EVERY: Duration = Duration::from_millis(500);
const NODE_TARGET: f64 = 0.005;
const DEMO_TARGET: f64 = 1.05;

#[tokio::main]
async fn main() {
    if helped(HELP) {
        return;
    }
    let (pairs, minutes) = (argument("--pairs", 7), argument("--minutes", 1));
    println!("{}", machine());
    idle(Duration::from_secs(60 * minutes)).await;
    if pairs > 0 {
        beside_the_demo(pairs).await;
    }
}

/// Measures the cost of an open dashboard on an idle three-node cluster.
async fn idle(time: Duration) {
    let cluster = TestCluster::start(3, "").await;
    let mut command = cluster.client_command("dashboard --port 0");
    let mut dashboard = command.stdout(Stdio::piped()).stderr(Stdio::null()).kill_on_drop(true).spawn().unwrap();
    let mut lines = tokio::io::BufReader::new(dashboard.stdout.take().unwrap());
    let mut address = String::new();
    tokio::io::AsyncBufReadExt::read_line(&mut lines, &mut address).await.unwrap();
    let spent = || cluster.pids().into_iter().map(cpu_seconds).sum::<f64>() / 3.0;
    let before = spent();
    sleep(time).await;
    let alone = spent() - before;

    let process = dashboard.id().unwrap();
    let (asking, before) = (tokio::spawn(ask(address)), spent());
    // By the midpoint, the dashboard's history buffer is full, so its memory should stop growing.
    sleep(time / 2).await;
    let at_first = memory_mib(process);
    sleep(time / 2).await;
    asking.abort();
    let cost = (spent() - before - alone) / time.as_secs_f64();
    let verdict = verdict("≤ 0.5 %", || cost <= NODE_TARGET);
    println!("each node: {:.2} % of a core, {verdict}", cost * 100.0);
    let seconds = time.as_secs();
    println!(
        "its program: {at_first:.1} MiB after {} s, {:.1} MiB after {seconds} s",
        seconds / 2,
        memory_mib(process)
    );
}

/// Polls the dashboard as a browser would, until aborted.
async fn ask(address: String) {
    let (page, code) = address.trim().split_once('#').unwrap();
    let browser = reqwest::Client::builder().no_proxy().build().unwrap();
    let mut after = 0;
    loop {
        let asked = browser.get(format!("{page}api/state?after={after}")).header("x-code", code).send().await;
        if let Ok(answer) = asked {
            let state: serde_json::Value = serde_json::from_slice(&answer.bytes().await.unwrap()).unwrap();
            let last = state["frames"].as_array().unwrap().last();
            after = last.map_or(after, |frame| frame["number"].as_u64().unwrap());
        }
        sleep(EVERY).await;
    }
}

/// Compares the demo's load duration with and without an open dashboard.
async fn beside_the_demo(pairs: usize) {
    let directory = tempfile::tempdir().unwrap();
    let mut ratios = Vec::new();
    for pair in 0..pairs {
        let run = async |is_open| demo(directory.path().join(format!("{pair}-{is_open}")).as_path(), is_open).await;
        // Alternate the order so that neither variant always runs first.
        let (open, closed) = match pair % 2 {
            0 => (run(true).await, run(false).await),
            _ => {
                let closed = run(false).await;
                (run(true).await, closed)
            }
        };
        println!("pair {}: {open:.2} s with an open page, {closed:.2} s without", pair + 1);
        ratios.push(open / closed);
    }
    let median = quantile(&ratios, 0.5);
    println!("the demo beside an open page: {median:.3} of its time, {}", verdict("≤ 1.05", || median <= DEMO_TARGET));
}

/// Runs the demo and returns the duration of its load in seconds.
async fn demo(out: &Path, is_open: bool) -> f64 {
    let mut command = Command::new(env!("CARGO_BIN_EXE_demo"));
    command.args(["--failures", "none", "--exit", "--no-progress", "--seed", "42", "--out"]).arg(out);
    let mut demo = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let stderr = BufReader::new(demo.stderr.take().unwrap());
    let mut asking = None;
    for line in stderr.lines() {
        let line = line.unwrap();
        if let Some(address) = line.split_whitespace().find(|word| word.starts_with("http://") && is_open) {
            asking = Some(tokio::spawn(ask(address.to_owned())));
        }
    }
    assert!(demo.wait_with_output().unwrap().status.success());
    assert_eq!(asking.is_some(), is_open, "the demo has told no address");
    if let Some(asking) = asking {
        asking.abort();
    }
    let report: serde_json::Value = serde_json::from_slice(&std::fs::read(out.join("report.json")).unwrap()).unwrap();
    report["totals"]["duration_s"].as_f64().unwrap()
}
