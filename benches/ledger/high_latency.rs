//! Benchmarks the ledger over high-latency links. Measures write latency relative to the round-trip time, how many
//! writes share a round trip, and a follower's catch-up time relative to a plain TCP copy of the same data over the
//! same link.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::future::join_all;
use image_cloud_base::protocol::kv::{Batch, BatchOperation};
use image_cloud_base::time::now;
use image_cloud_client::Cluster;
use testkit::namespaces::{self, Machines, NODES, address, on};
use testkit::users::fresh_id;
use testkit::wait_for;

use crate::load::VALUE_BYTES;
use crate::support::{argument, machine, quantile, verdict};

/// One-way link latency.
const DELAY: Duration = Duration::from_millis(50);
const CLIENTS: usize = 64;

/// Count and size of the values written while the follower is down.
const LARGE_VALUES: usize = 100;
const LARGE_BYTES: usize = 1 << 20;

/// Retains a long log so that the follower catches up from log entries instead of a snapshot.
const LONG_LOG: &str = "[log]\nsnapshot_mib = 1000\n";

/// Results for one build in one round.
struct Figures {
    /// Median write latency with one client, in round trips.
    write: f64,
    /// Write throughput of 64 clients relative to one client.
    gain: f64,
    /// Follower catch-up time relative to a plain TCP copy.
    catch_up: f64,
    elections: f64,
}

/// A report row: label, metric accessor, target text and target predicate.
type Line = (&'static str, fn(&Figures) -> f64, &'static str, fn(f64) -> bool);

const LINES: [Line; 4] = [
    ("a write of one client, in round trips", |of| of.write, "<= 1.3", |figure| figure <= 1.3),
    ("writes/s of 64 clients over those of one", |of| of.gain, ">= 40", |figure| figure >= 40.0),
    ("catching up on 100 MiB, over a plain TCP copy", |of| of.catch_up, "<= 3", |figure| figure <= 3.0),
    ("elections meanwhile", |of| of.elections, "0", |figure| figure == 0.0),
];

/// Runs the benchmark, or skips it if network namespaces are unavailable.
pub fn run() {
    for (option, work) in [("--receive", receive as fn(&str)), ("--send", send)] {
        let address: String = argument(option, String::new());
        if !address.is_empty() {
            return work(&address);
        }
    }
    if !namespaces::is_inside() {
        match namespaces::again(std::env::args_os().skip(1)) {
            Ok(mut again) => assert!(again.status().unwrap().success()),
            Err(why) => println!("no late links, since this user may have no network namespaces: {why}"),
        }
        return;
    }
    let rounds = argument("--rounds", 3);
    let time = Duration::from_secs_f64(argument("--seconds", 3.0));
    let mut programs: Vec<PathBuf> = vec![argument("--program", env!("CARGO_BIN_EXE_cloud-node").into())];
    let against: String = argument("--against", "nothing".to_owned());
    if !["nothing", "peers", "etcd"].contains(&against.as_str()) {
        programs.push(against.into());
    }
    println!("{}; 3 nodes, {} ms each way, medians of {rounds} rounds", machine(), DELAY.as_millis());
    let mut figures: Vec<Vec<Figures>> = programs.iter().map(|_| Vec::new()).collect();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    for _ in 0..rounds {
        for (program, figures) in programs.iter().zip(&mut figures) {
            figures.push(runtime.block_on(round(program, time)));
        }
    }
    for (program, figures) in programs.iter().zip(&figures) {
        println!("{}", program.display());
        for (words, figure, target, is_met) in LINES {
            let rounds: Vec<f64> = figures.iter().map(figure).collect();
            let [least, median, greatest] = [0.0, 0.5, 1.0].map(|share| quantile(&rounds, share));
            println!("  {words:<46} {median:>7.2} [{least:.2}-{greatest:.2}]  {}", verdict(target, || is_met(median)));
        }
    }
}

async fn round(program: &Path, time: Duration) -> Figures {
    let mut machines = Machines::start(DELAY, program, LONG_LOG);
    let before = machines.settled().await;
    // The client connects only to the leader, over a link with no added latency.
    let users = machines.users(&[before.node.0]);
    let one = writes(&users, 1, time).await;
    let many = writes(&users, CLIENTS, time).await;

    let follower = before.node.0 % 3 + 1;
    machines.kill(follower);
    for group in 0..LARGE_VALUES / 4 {
        join_all((0..4).map(|number| put(&users, format!("large{group}-{number}"), LARGE_BYTES))).await;
    }
    let copy = plain_copy(before.node.0, follower);
    let begun = now();
    machines.spawn(follower);
    let everybody = machines.users(&NODES);
    // Hashing the full state is slow, so wait for equal applied indexes before comparing hashes.
    wait_for("the follower has applied everything", async || {
        let applied: Option<Vec<u64>> =
            everybody.status().await.iter().map(|report| Some(report.result.as_ref().ok()?.applied)).collect();
        applied?.windows(2).all(|pair| pair[0] == pair[1]).then_some(())
    })
    .await;
    machines.replicas_are_equal().await;
    let caught_up = now().since(begun).as_secs_f64();
    let elections = machines.settled().await.term.0 - before.term.0;
    eprintln!(
        "one client: {:.1} ms and {:.0}/s; {CLIENTS} clients: {:.0}/s; caught up in {caught_up:.2} s, plain copy {copy:.2} s",
        quantile(&one, 0.5) * 1000.0,
        per_second(1, &one),
        per_second(CLIENTS, &many),
    );
    Figures {
        write: quantile(&one, 0.5) / (2.0 * DELAY.as_secs_f64()),
        gain: per_second(CLIENTS, &many) / per_second(1, &one),
        catch_up: caught_up / copy,
        elections: elections as f64,
    }
}

/// Runs `clients` closed-loop writers for the given duration and returns each write's latency in seconds.
async fn writes(users: &Cluster, clients: usize, time: Duration) -> Vec<f64> {
    let end = now() + time;
    let client = async |client: usize| {
        let mut took = Vec::new();
        while now() < end {
            let begun = now();
            put(users, format!("small{client}"), VALUE_BYTES).await;
            took.push(now().since(begun).as_secs_f64());
        }
        took
    };
    join_all((0..clients).map(client)).await.concat()
}

/// Computes the writes per second of `clients` closed-loop clients from their latencies in seconds.
fn per_second(clients: usize, took: &[f64]) -> f64 {
    clients as f64 * took.len() as f64 / took.iter().sum::<f64>()
}

async fn put(users: &Cluster, key: String, bytes: usize) {
    let value = Some("v".repeat(bytes));
    let put = BatchOperation::Put { key, value, value_base64: None, expires_in_ms: None };
    users.write(fresh_id(), &Batch { operations: vec![put] }).await.unwrap();
}

/// Returns the seconds needed to copy the large values between two machines over plain TCP.
fn plain_copy(from: u16, to: u16) -> f64 {
    let own = std::env::current_exe().unwrap();
    let address = format!("{}:9000", address(to));
    let mut receiver = on(to, &own).args(["late", "--receive", &address]).spawn().unwrap();
    let sent = on(from, &own).args(["late", "--send", &address]).output().unwrap();
    assert!(receiver.wait().unwrap().success() && sent.status.success());
    String::from_utf8(sent.stdout).unwrap().trim().parse().unwrap()
}

fn receive(address: &str) {
    let (mut stream, _) = TcpListener::bind(address).unwrap().accept().unwrap();
    let received = std::io::copy(&mut stream, &mut std::io::sink()).unwrap();
    assert_eq!(received, (LARGE_VALUES * LARGE_BYTES) as u64);
}

/// Sends the large values and prints the seconds until the receiver has read them all.
fn send(address: &str) {
    let (begun, mut stream) = loop {
        let begun = now();
        // The receiver may not be listening yet.
        match TcpStream::connect(address) {
            Ok(stream) => break (begun, stream),
            Err(_) => std::thread::sleep(Duration::from_millis(10)),
        }
    };
    let value = vec![b'v'; LARGE_BYTES];
    for _ in 0..LARGE_VALUES {
        stream.write_all(&value).unwrap();
    }
    stream.shutdown(Shutdown::Write).unwrap();
    assert_eq!(stream.read(&mut [0]).unwrap(), 0);
    println!("{}", now().since(begun).as_secs_f64());
}
