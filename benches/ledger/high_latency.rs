//! Benchmarks the ledger over high-latency links. Measures write latency relative to the round-trip time, how many
//! writes share a round trip, and a follower's catch-up time relative to a plain TCP copy of the same data over the
//! same link.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::future::join_all;
use image_cloud_base::time::now;
use image_cloud_client::Cluster;
use image_cloud_protocol::kv::{KvAtomicBatch, KvBatchOperation};
use testkit::namespaces::{self, NODES, NetworkNamespaceCluster, address, command_on};
use testkit::users::unique_request_id;
use testkit::wait_for;

use crate::load_generator::VALUE_BYTES;
use crate::support::{arg_or, describe_machine, format_verdict, quantile, run_closed_loop};

/// One-way link latency.
const LINK_DELAY: Duration = Duration::from_millis(50);
const CLIENTS: usize = 64;

/// Count and size of the values written while the follower is down.
const LARGE_VALUES: usize = 100;
const LARGE_BYTES: usize = 1 << 20;

/// Retains a long log so that the follower catches up from log entries instead of a snapshot.
const LONG_LOG_CONFIG: &str = "[log]\nsnapshot_mib = 1000\n";

/// Results for one build in one round.
struct HighLatencyBenchResult {
    /// Median write latency with one client, in round trips.
    write_rtts: f64,
    /// Write throughput of 64 clients relative to one client.
    speedup: f64,
    /// Follower catch-up time relative to a plain TCP copy.
    catch_up_ratio: f64,
    elections: f64,
}

/// A report row: label, metric accessor, target text and target predicate.
type HighLatencyReportRow = (&'static str, fn(&HighLatencyBenchResult) -> f64, &'static str, fn(f64) -> bool);

const REPORT_ROWS: [HighLatencyReportRow; 4] = [
    ("write latency, 1 client (round trips)", |result| result.write_rtts, "<= 1.3", |value| value <= 1.3),
    ("write throughput, 64 clients vs 1", |result| result.speedup, ">= 40", |value| value >= 40.0),
    ("100 MiB catch-up time vs plain TCP copy", |result| result.catch_up_ratio, "<= 3", |value| value <= 3.0),
    ("elections during the run", |result| result.elections, "0", |value| value == 0.0),
];

/// Runs the benchmark, or skips it if network namespaces are unavailable.
pub fn run() {
    for (option, handler) in [("--receive", receive as fn(&str)), ("--send", send)] {
        let address: String = arg_or(option, String::new());
        if !address.is_empty() {
            return handler(&address);
        }
    }
    if !namespaces::is_in_namespace() {
        match namespaces::reexec_in_namespace(std::env::args_os().skip(1)) {
            Ok(mut command) => assert!(command.status().unwrap().success()),
            Err(error) => println!("skipping the high-latency benchmark: cannot create network namespaces: {error}"),
        }
        return;
    }
    let rounds = arg_or("--rounds", 3);
    let duration = Duration::from_secs_f64(arg_or("--seconds", 3.0));
    let mut binaries: Vec<PathBuf> = vec![arg_or("--program", env!("CARGO_BIN_EXE_cloud-node").into())];
    let against: String = arg_or("--against", "nothing".to_owned());
    if !["nothing", "peers", "etcd"].contains(&against.as_str()) {
        binaries.push(against.into());
    }
    println!(
        "{}; 3 nodes, {} ms one-way latency, median of {rounds} rounds",
        describe_machine(),
        LINK_DELAY.as_millis()
    );
    let mut results: Vec<Vec<HighLatencyBenchResult>> = binaries.iter().map(|_| Vec::new()).collect();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    for _ in 0..rounds {
        for (binary, results) in binaries.iter().zip(&mut results) {
            results.push(runtime.block_on(run_round(binary, duration)));
        }
    }
    for (binary, results) in binaries.iter().zip(&results) {
        println!("{}", binary.display());
        for (label, metric, target, is_met) in REPORT_ROWS {
            let rounds: Vec<f64> = results.iter().map(metric).collect();
            let [min, median, max] = [0.0, 0.5, 1.0].map(|fraction| quantile(&rounds, fraction));
            println!("  {label:<46} {median:>7.2} [{min:.2}-{max:.2}]  {}", format_verdict(target, || is_met(median)));
        }
    }
}

async fn run_round(binary: &Path, duration: Duration) -> HighLatencyBenchResult {
    let mut cluster = NetworkNamespaceCluster::start(LINK_DELAY, binary, LONG_LOG_CONFIG);
    let before = cluster.wait_until_stable().await;
    // The client connects only to the leader, over a link with no added latency.
    let db = cluster.library_client(&[before.node.0]);
    let single = measure_writes(&db, 1, duration).await;
    let concurrent = measure_writes(&db, CLIENTS, duration).await;

    let follower = before.node.0 % 3 + 1;
    cluster.kill(follower);
    for group in 0..LARGE_VALUES / 4 {
        join_all((0..4).map(|number| put(&db, format!("large{group}-{number}"), LARGE_BYTES))).await;
    }
    let copy_secs = time_tcp_copy(before.node.0, follower);
    let start = now();
    cluster.spawn(follower);
    let all_nodes = cluster.library_client(&NODES);
    // Hashing the full state is slow, so wait for equal applied indexes before comparing hashes.
    wait_for("the follower has caught up", async || {
        let applied: Option<Vec<u64>> =
            all_nodes.status().await.iter().map(|report| Some(report.result.as_ref().ok()?.applied)).collect();
        applied?.windows(2).all(|pair| pair[0] == pair[1]).then_some(())
    })
    .await;
    cluster.wait_for_equal_replicas().await;
    let catch_up_secs = now().since(start).as_secs_f64();
    let elections = cluster.wait_until_stable().await.term.0 - before.term.0;
    eprintln!(
        "1 client: {:.1} ms, {:.0}/s; {CLIENTS} clients: {:.0}/s; catch-up {catch_up_secs:.2} s, plain copy \
         {copy_secs:.2} s",
        quantile(&single, 0.5) * 1000.0,
        throughput(1, &single),
        throughput(CLIENTS, &concurrent),
    );
    HighLatencyBenchResult {
        write_rtts: quantile(&single, 0.5) / (2.0 * LINK_DELAY.as_secs_f64()),
        speedup: throughput(CLIENTS, &concurrent) / throughput(1, &single),
        catch_up_ratio: catch_up_secs / copy_secs,
        elections: elections as f64,
    }
}

/// Runs `clients` closed-loop writers for the given duration and returns each write's latency in seconds.
async fn measure_writes(db: &Cluster, clients: usize, duration: Duration) -> Vec<f64> {
    let write = async |client: &mut usize| put(db, format!("small{client}"), VALUE_BYTES).await;
    run_closed_loop(0..clients, duration, write).await.iter().map(|call| call.latency().as_secs_f64()).collect()
}

/// Computes the writes per second of `clients` closed-loop clients from their latencies in seconds.
fn throughput(clients: usize, latencies: &[f64]) -> f64 {
    clients as f64 * latencies.len() as f64 / latencies.iter().sum::<f64>()
}

async fn put(db: &Cluster, key: String, bytes: usize) {
    let value = Some("v".repeat(bytes));
    let put = KvBatchOperation::Put { key, value, value_base64: None, expires_in_ms: None };
    db.write(unique_request_id(), &KvAtomicBatch { operations: vec![put] }).await.unwrap();
}

/// Returns the seconds needed to copy the large values between two machines over plain TCP.
fn time_tcp_copy(from: u16, to: u16) -> f64 {
    let executable = std::env::current_exe().unwrap();
    let address = format!("{}:9000", address(to));
    let home = tempfile::tempdir().unwrap();
    let receiver = command_on(to, &executable, &home).args(["late", "--receive", &address]).spawn();
    let output = command_on(from, &executable, &home).args(["late", "--send", &address]).output();
    assert!(receiver.wait().status.success() && output.status.success());
    String::from_utf8(output.stdout).unwrap().trim().parse().unwrap()
}

fn receive(address: &str) {
    let (mut stream, _) = TcpListener::bind(address).unwrap().accept().unwrap();
    let received = std::io::copy(&mut stream, &mut std::io::sink()).unwrap();
    assert_eq!(received, (LARGE_VALUES * LARGE_BYTES) as u64);
}

/// Sends the large values and prints the seconds until the receiver has read them all.
fn send(address: &str) {
    let (start, mut stream) = loop {
        let start = now();
        // The receiver may not be listening yet.
        match TcpStream::connect(address) {
            Ok(stream) => break (start, stream),
            Err(_) => std::thread::sleep(Duration::from_millis(10)),
        }
    };
    let value = vec![b'v'; LARGE_BYTES];
    for _ in 0..LARGE_VALUES {
        stream.write_all(&value).unwrap();
    }
    stream.shutdown(Shutdown::Write).unwrap();
    assert_eq!(stream.read(&mut [0]).unwrap(), 0);
    println!("{}", now().since(start).as_secs_f64());
}
