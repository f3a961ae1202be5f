//! Benchmarks the ledger against etcd and NATS JetStream in one run: `cargo bench --bench ledger -- --help`. Five
//! further benchmarks run separately: high-latency links, leader changes, store growth, restart time and the write
//! history.
//!
//! Each system runs as three processes with separate data directories. Every write is synced on a majority before it is
//! acknowledged.
//!
//! This process is the single-threaded client. It uses each system's public API over keep-alive connections to the
//! leader: HTTP/1.1 for our nodes, gRPC over HTTP/2 for etcd, and the NATS protocol for JetStream. Sixteen clients
//! share each connection, which is optimal for etcd and JetStream, and queued requests are batched. The client shares
//! CPU cores with the servers, so it is kept minimal, and the table reports its share of CPU time.
//!
//! In each round, every system is started fresh, runs all scenarios and is stopped, so no two systems run concurrently.
//! The order rotates between rounds. Each result is the median across rounds, and each ratio is the median of the
//! per-round ratios.

#![expect(clippy::unwrap_used, reason = "a benchmark should abort on any error")]

mod clusters;
mod etcd_client;
mod high_latency;
mod http_client;
mod kv_client;
mod leader_change;
mod load_generator;
mod nats_client;
mod restart;
mod results_table;
mod store_growth;
mod write_history;

#[path = "../support/mod.rs"]
mod support;

use std::path::PathBuf;
use std::time::Duration;

use tokio::time::timeout;

use clusters::{BenchmarkedCluster, BenchmarkedSystem};
use kv_client::CLIENTS_PER_CONNECTION;
use load_generator::{KvBenchMeasurement, KvBenchOperation, KvLoadGenerator, VALUE_BYTES};
use results_table::BenchResultTable;
use support::{arg_or, describe_machine, has_arg, print_help_if_requested};

const HELP: &str = "Benchmark the ledger against etcd and NATS JetStream: durable writes, counters, reads, views of one image, \
     throughput with a node down,\nCPU time and memory.\n\ncargo bench --bench ledger [-- OPTIONS]\ncargo bench \
     --bench ledger -- leaders      measure only the write stall on leadership transfer and kill -9; --trials N \
     (default: 20)\ncargo bench --bench ledger -- late         measure only writes and catch-up time over links with \
     50 ms latency\ncargo bench --bench ledger -- growth       measure only the cost of a larger store; --keys N \
     (default: 1000000)\ncargo bench --bench ledger -- restart      measure only the startup time from a snapshot \
     plus 100,000 entries\ncargo bench --bench ledger -- history      measure only the cost of remembering 100,000 \
     writes\n  --rounds N      number of rounds, each with fresh clusters (default: 3)\n  --seconds \
     S     measurement time per row (default: 3)\n  --rows LIST     any of put-1, put-16, put-256, large-64, sum-64, \
     hot-16, hot-64, read-256, old-64, mixed-64, view-64, alone-put-64,\n                  alone-read-64, put-64, \
     read-64, dead-put-64, dead-read-64 (default: all, in this order)\n  --against WHAT  `peers` (etcd and \
     JetStream), `etcd`, `jetstream`, `nothing`, or the path of another cloud-node build \
     that\n                  supports /api/v1/bulk (default: peers)\n  --program PATH  cloud-node binary to measure \
     (default: this checkout's build)\n\nRequires etcd 3.5 and nats-server 2.12 or later in PATH (Debian: \
     `etcd-server` and `nats-server`). TMPDIR must be on a real disk.";

/// Scenarios as (name, operation, clients). In `alone…` scenarios, each client has its own connection. A follower is
/// killed before the first `dead…` scenario. The matching all-nodes scenarios run immediately before those, because a
/// cluster slows down as it fills.
const SCENARIOS: [(&str, KvBenchOperation, usize); 17] = [
    ("put-1", KvBenchOperation::Put(VALUE_BYTES), 1),
    ("put-16", KvBenchOperation::Put(VALUE_BYTES), 16),
    ("put-256", KvBenchOperation::Put(VALUE_BYTES), 256),
    ("large-64", KvBenchOperation::Put(10 << 10), 64),
    ("sum-64", KvBenchOperation::Add, 64),
    ("hot-16", KvBenchOperation::Decrement, 16),
    ("hot-64", KvBenchOperation::Decrement, 64),
    ("read-256", KvBenchOperation::Read, 256),
    ("old-64", KvBenchOperation::StaleRead, 64),
    ("mixed-64", KvBenchOperation::Mixed, 64),
    ("view-64", KvBenchOperation::View, 64),
    ("alone-put-64", KvBenchOperation::Put(VALUE_BYTES), 64),
    ("alone-read-64", KvBenchOperation::Read, 64),
    ("put-64", KvBenchOperation::Put(VALUE_BYTES), 64),
    ("read-64", KvBenchOperation::Read, 64),
    ("dead-put-64", KvBenchOperation::Put(VALUE_BYTES), 64),
    ("dead-read-64", KvBenchOperation::Read, 64),
];

/// Time allowed per scenario beyond its measurement time, for preloading the keys and warming up.
const SCENARIO_TIMEOUT: Duration = Duration::from_secs(60);

/// How long each scenario runs before measurement starts.
const WARM_UP_DURATION: Duration = Duration::from_millis(700);

fn main() {
    if print_help_if_requested(HELP) {
        return;
    }
    testkit::require_linux("this benchmark");
    if has_arg("restart") {
        return restart::run();
    }
    if has_arg("history") {
        return write_history::run();
    }
    if has_arg("late") {
        return high_latency::run();
    }
    if has_arg("leaders") {
        return leader_change::run();
    }
    let binary: PathBuf = arg_or("--program", env!("CARGO_BIN_EXE_cloud-node").into());
    if has_arg("growth") {
        return store_growth::run(&BenchmarkedSystem::Ours { name: "ours", binary });
    }
    let duration = Duration::from_secs_f64(arg_or("--seconds", 3.0));
    let scenarios: String = arg_or("--rows", SCENARIOS.map(|scenario| scenario.0).join(","));
    let scenarios: Vec<_> =
        SCENARIOS.into_iter().filter(|scenario| scenarios.split(',').any(|name| name == scenario.0)).collect();
    let systems = select_systems(binary);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    println!("{}; 3 nodes each, {}-byte values, {} s per row", describe_machine(), VALUE_BYTES, duration.as_secs_f64());
    for system in &systems {
        println!("{}: {}", system.name(), system.describe());
    }

    let mut table = BenchResultTable::new(&systems);
    for round in 0..arg_or("--rounds", 3) {
        for offset in 0..systems.len() {
            let system_index = (round + offset) % systems.len();
            runtime.block_on(async {
                let mut servers = BenchmarkedCluster::start(&systems[system_index]).await;
                let mut all_running = true;
                for &(name, operation, clients) in &scenarios {
                    if operation == KvBenchOperation::Read && matches!(servers, BenchmarkedCluster::JetStream(_)) {
                        // JetStream does not support linearizable reads.
                        continue;
                    }
                    servers.refresh_leader().await;
                    if name.starts_with("dead") && std::mem::take(&mut all_running) {
                        servers.kill_follower();
                    }
                    let label = format!("round {}, {}, {name}", round + 1, systems[system_index].name());
                    let load = async {
                        let clients_per_connection = if name.starts_with("alone") { 1 } else { CLIENTS_PER_CONNECTION };
                        run_scenario(
                            &servers,
                            KvLoadGenerator::connect(&servers, operation, clients, clients_per_connection).await,
                            duration,
                        )
                        .await
                    };
                    match timeout(SCENARIO_TIMEOUT + duration, load).await {
                        Ok(measurement) => {
                            eprintln!("{label}: {measurement}");
                            table.add(round, system_index, name, measurement);
                        }
                        Err(_) => {
                            println!("{label}: timed out; skipping this system's remaining rows in this round");
                            break;
                        }
                    }
                }
            });
        }
    }
    println!("{table}");
    table.print_degraded_throughput();
    table.print_view_overhead(load_generator::view_crypto_cpu());
}

fn select_systems(binary: PathBuf) -> Vec<BenchmarkedSystem> {
    let ours = BenchmarkedSystem::Ours { name: "ours", binary };
    let against: String = arg_or("--against", "peers".to_owned());
    let competitors = match against.as_str() {
        "nothing" => vec![],
        "etcd" => vec![BenchmarkedSystem::Etcd],
        "jetstream" => vec![BenchmarkedSystem::JetStream],
        "peers" => vec![BenchmarkedSystem::Etcd, BenchmarkedSystem::JetStream],
        path => return vec![ours, BenchmarkedSystem::Ours { name: clusters::OTHER_BUILD, binary: path.into() }],
    };
    let (installed, missing): (Vec<_>, Vec<_>) =
        competitors.into_iter().partition(|competitor| competitor.version().is_some());
    for competitor in missing {
        println!("skipping {}: not found in PATH (see --help)", competitor.name());
    }
    [ours].into_iter().chain(installed).collect()
}

/// Measures one scenario on one system, after a warm-up.
async fn run_scenario(
    servers: &BenchmarkedCluster,
    mut load: KvLoadGenerator,
    duration: Duration,
) -> KvBenchMeasurement {
    load.run(WARM_UP_DURATION).await;
    let (server_cpu_before, client_cpu_before) = (servers.cpu_seconds(), clusters::client_cpu_seconds());
    let mut measurement = load.run(duration).await;
    measurement.server_cpu = servers.cpu_seconds() - server_cpu_before;
    measurement.client_cpu = clusters::client_cpu_seconds() - client_cpu_before;
    measurement.memory_mib = servers.memory_mib();
    if load.operation == KvBenchOperation::Decrement {
        load.check_floor(servers).await;
    }
    measurement
}
