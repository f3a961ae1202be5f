//! Benchmarks the ledger against etcd and NATS JetStream in one run: `cargo bench --bench ledger -- --help`. Four
//! further benchmarks run separately: high-latency links, leader changes, store growth and restart time.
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

#![expect(clippy::unwrap_used, reason = "a benchmark that cannot go on should stop")]

mod growth;
mod grpc;
mod high_latency;
mod http1;
mod leader_change;
mod load;
mod nats;
mod restart;
mod servers;
mod session;
mod table;

#[path = "../support/mod.rs"]
mod support;

use std::path::PathBuf;
use std::time::Duration;

use tokio::time::timeout;

use load::{Figures, Load, Operation, VALUE_BYTES};
use servers::{Servers, System};
use session::CLIENTS_A_CONNECTION;
use support::{argument, helped, machine};
use table::Table;

const HELP: &str = "\
The ledger beside etcd and NATS JetStream: durable writes, counters, reads, views of one image, the same with a dead node, processor time,
memory.

cargo bench --bench ledger [-- OPTIONS]
cargo bench --bench ledger -- leaders      what writers notice of a hand-over and of kill -9; with --trials N (20); nothing else
cargo bench --bench ledger -- late         writes over links that are 50 ms long, and how long a node catches up over them; nothing else
cargo bench --bench ledger -- growth       what a larger store costs; with --keys N (1000000); nothing else
cargo bench --bench ledger -- restart      how long a node takes that starts on a snapshot and 100,000 entries; nothing else
  --rounds N      rounds, each with new clusters of every system (3)
  --seconds S     measured time of each row (3)
  --rows LIST     of put-1, put-16, put-256, large-64, sum-64, hot-16, hot-64, read-256, old-64, mixed-64, view-64, alone-put-64,
                  alone-read-64, put-64, read-64, dead-put-64, dead-read-64 (all, in this order)
  --against WHAT  `peers` (etcd and JetStream), `etcd`, `jetstream`, `nothing`, or the path of another build of cloud-node that
                  has /api/v1/bulk, to compare two builds of ours (peers)
  --program PATH  our build (the one of this checkout)

etcd 3.5 and nats-server 2.12 or newer must be in PATH; Debian has them as `etcd-server` and `nats-server`. TMPDIR must be on a real disk.";

/// Scenarios as (name, operation, clients). In `alone…` scenarios, each client has its own connection. A follower is
/// killed before the first `dead…` scenario. The matching all-nodes scenarios run immediately before those, because a
/// cluster slows down as it fills.
const ROWS: [(&str, Operation, usize); 17] = [
    ("put-1", Operation::Put(VALUE_BYTES), 1),
    ("put-16", Operation::Put(VALUE_BYTES), 16),
    ("put-256", Operation::Put(VALUE_BYTES), 256),
    ("large-64", Operation::Put(10 << 10), 64),
    ("sum-64", Operation::Add, 64),
    ("hot-16", Operation::Decrement, 16),
    ("hot-64", Operation::Decrement, 64),
    ("read-256", Operation::Read, 256),
    ("old-64", Operation::OldRead, 64),
    ("mixed-64", Operation::Mixed, 64),
    ("view-64", Operation::View, 64),
    ("alone-put-64", Operation::Put(VALUE_BYTES), 64),
    ("alone-read-64", Operation::Read, 64),
    ("put-64", Operation::Put(VALUE_BYTES), 64),
    ("read-64", Operation::Read, 64),
    ("dead-put-64", Operation::Put(VALUE_BYTES), 64),
    ("dead-read-64", Operation::Read, 64),
];

/// Time allowed per scenario beyond its measurement time, for preloading the keys and warming up.
const ROW_LIMIT: Duration = Duration::from_secs(60);

/// How long each scenario runs before measurement starts.
const WARM_UP: Duration = Duration::from_millis(700);

fn main() {
    if helped(HELP) {
        return;
    }
    if std::env::args().any(|word| word == "restart") {
        return restart::run();
    }
    if std::env::args().any(|word| word == "late") {
        return high_latency::run();
    }
    if std::env::args().any(|word| word == "leaders") {
        return leader_change::run();
    }
    let program: PathBuf = argument("--program", env!("CARGO_BIN_EXE_cloud-node").into());
    if std::env::args().any(|word| word == "growth") {
        return growth::run(&System::Ours { name: "ours", program });
    }
    let seconds = Duration::from_secs_f64(argument("--seconds", 3.0));
    let rows: String = argument("--rows", ROWS.map(|row| row.0).join(","));
    let rows: Vec<_> = ROWS.into_iter().filter(|row| rows.split(',').any(|name| name == row.0)).collect();
    let systems = systems(program);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    println!("{}; 3 nodes each, values of {} bytes, {} s a row", machine(), VALUE_BYTES, seconds.as_secs_f64());
    for system in &systems {
        println!("{}: {}", system.name(), system.describe());
    }

    let mut table = Table::new(&systems);
    for round in 0..argument("--rounds", 3) {
        for turn in 0..systems.len() {
            let number = (round + turn) % systems.len();
            runtime.block_on(async {
                let mut servers = Servers::start(&systems[number]).await;
                let mut all_run = true;
                for &(name, operation, clients) in &rows {
                    if operation == Operation::Read && matches!(servers, Servers::JetStream(_)) {
                        // JetStream does not support linearizable reads.
                        continue;
                    }
                    servers.follow().await;
                    if name.starts_with("dead") && std::mem::take(&mut all_run) {
                        servers.kill_follower();
                    }
                    let what = format!("round {}, {}, {name}", round + 1, systems[number].name());
                    let load = async {
                        let on_one = if name.starts_with("alone") { 1 } else { CLIENTS_A_CONNECTION };
                        row(&servers, Load::connect(&servers, operation, clients, on_one).await, seconds).await
                    };
                    match timeout(ROW_LIMIT + seconds, load).await {
                        Ok(figures) => {
                            eprintln!("{what}: {figures}");
                            table.add(round, number, name, figures);
                        }
                        Err(_) => {
                            println!("{what}: hangs, and is left out with what would follow it in this round");
                            break;
                        }
                    }
                }
            });
        }
    }
    println!("{table}");
    table.print_dead();
    table.print_view(load::bare_view_cpu());
}

fn systems(program: PathBuf) -> Vec<System> {
    let ours = System::Ours { name: "ours", program };
    let against: String = argument("--against", "peers".to_owned());
    let peers = match against.as_str() {
        "nothing" => vec![],
        "etcd" => vec![System::Etcd],
        "jetstream" => vec![System::JetStream],
        "peers" => vec![System::Etcd, System::JetStream],
        path => return vec![ours, System::Ours { name: servers::OTHER_BUILD, program: path.into() }],
    };
    let (here, absent): (Vec<_>, Vec<_>) = peers.into_iter().partition(|peer| peer.version().is_some());
    for peer in absent {
        println!("{} is not in PATH, and is left out (see --help)", peer.name());
    }
    [ours].into_iter().chain(here).collect()
}

/// Measures one scenario on one system, after a warm-up.
async fn row(servers: &Servers, mut load: Load, time: Duration) -> Figures {
    load.run(WARM_UP).await;
    let (cpu, own) = (servers.cpu_seconds(), servers::own_cpu_seconds());
    let mut figures = load.run(time).await;
    figures.server_cpu = servers.cpu_seconds() - cpu;
    figures.client_cpu = servers::own_cpu_seconds() - own;
    figures.memory_mib = servers.memory_mib();
    if load.operation == Operation::Decrement {
        load.check_floor(servers).await;
    }
    figures
}
