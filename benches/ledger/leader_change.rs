//! Measures the impact of a leader change on writers. The leader either receives SIGTERM and transfers leadership, or
//! is killed with SIGKILL. The writers use the client library, which sends each write to the current leader and retries
//! it under the same ID.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use image_cloud_base::time::now;
use image_cloud_client::{ClientSettings, Cluster};
use image_cloud_protocol::id::RequestId;
use image_cloud_protocol::kv::{KvAtomicBatch, KvBatchOperation};
use image_cloud_protocol::time::MonotonicTime;
use testkit::TestCluster;
use testkit::signals::Signal;
use tokio::task::LocalSet;

use crate::load_generator::VALUE_BYTES;
use crate::support::{arg_or, describe_machine, format_verdict, quantile};

const NODES: u16 = 3;
/// Interval between the probe's writes.
const PROBE_INTERVAL: Duration = Duration::from_millis(5);
/// Number of closed-loop writers.
const WRITERS: usize = 16;
/// How long the clients write before and after the leader change.
const OBSERVATION_WINDOW: Duration = Duration::from_millis(300);

/// The cause of a leader change.
#[derive(Clone, Copy)]
pub enum LeaderChangeCause {
    Transfer,
    Kill,
}

/// Client-side statistics for one trial.
#[derive(Default)]
pub struct LeaderChangeTrialStats {
    acknowledged: RefCell<Vec<MonotonicTime>>,
    max_latency_ms: Cell<f64>,
    failed: Cell<usize>,
    sequence: Cell<u128>,
    should_stop: Cell<bool>,
}

/// For each kind of leader change, prints the longest gap between acknowledged writes and the maximum latency of
/// closed-loop writers.
pub fn run() {
    let trials = arg_or("--trials", 20);
    println!("{}; {NODES} nodes, {VALUE_BYTES}-byte values, {trials} trials each", describe_machine());
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    LocalSet::new().block_on(&runtime, async {
        let mut cluster = TestCluster::start(NODES, "").await;
        for (change, name, target_ms) in
            [(LeaderChangeCause::Transfer, "leadership transfer", 10.0), (LeaderChangeCause::Kill, "kill -9", 60.0)]
        {
            let (mut gaps, mut max_latencies, mut failed) = (Vec::new(), Vec::new(), 0);
            for writers in [1, WRITERS] {
                for _ in 0..trials {
                    let stats = run_trial(&mut cluster, change, writers).await;
                    failed += stats.failed.get();
                    if writers == 1 {
                        gaps.push(max_gap_ms(&stats));
                    } else {
                        max_latencies.push(stats.max_latency_ms.get());
                    }
                }
            }
            let summarize = |samples: &[f64]| {
                format!(
                    "median {:.1}, p90 {:.1}, max {:.1} ms",
                    quantile(samples, 0.5),
                    quantile(samples, 0.9),
                    quantile(samples, 1.0)
                )
            };
            println!(
                "{name}, one write every {} ms, longest gap between acknowledgments: {}",
                PROBE_INTERVAL.as_millis(),
                summarize(&gaps)
            );
            println!(
                "  {}",
                format_verdict(&format!("median <= {target_ms} ms"), || quantile(&gaps, 0.5) <= target_ms)
            );
            println!("{name}, {WRITERS} closed-loop writers, max latency: {}", summarize(&max_latencies));
            if matches!(change, LeaderChangeCause::Transfer) {
                println!("  {}", format_verdict("median <= 25 ms", || quantile(&max_latencies, 0.5) <= 25.0));
            }
            println!("  {failed} calls failed, {}", format_verdict("0", || failed == 0));
        }
    });
}

/// Triggers one leader change while clients are writing.
pub async fn run_trial(
    cluster: &mut TestCluster,
    change: LeaderChangeCause,
    writers: usize,
) -> Rc<LeaderChangeTrialStats> {
    let before = cluster.wait_until_stable().await;
    let leader = before.node.0;
    let addresses = (1..=NODES).map(|node| cluster.url(node).parse().unwrap()).collect();
    let client = Cluster::new(ClientSettings::new(addresses, before.term.0)).unwrap();
    let stats = Rc::new(LeaderChangeTrialStats {
        sequence: Cell::new(u128::from(before.term.0) << 64),
        ..LeaderChangeTrialStats::default()
    });
    let tasks: Vec<_> = (0..writers)
        .map(|_| tokio::task::spawn_local(run_writer(client.clone(), stats.clone(), writers == 1)))
        .collect();
    tokio::time::sleep(OBSERVATION_WINDOW).await;
    match change {
        LeaderChangeCause::Transfer => {
            cluster.signal(leader, Signal::TERM);
            cluster.wait_for_exit(leader).await;
        }
        LeaderChangeCause::Kill => cluster.kill(leader),
    }
    tokio::time::sleep(OBSERVATION_WINDOW).await;
    stats.should_stop.set(true);
    for task in tasks {
        task.await.unwrap();
    }
    cluster.spawn(leader);
    cluster.wait_until_stable_after(before.term.0).await;
    stats
}

/// Writes until told to stop. The probe is open-loop and starts a write every [`PROBE_INTERVAL`]. Other writers are
/// closed-loop.
async fn run_writer(client: Cluster, stats: Rc<LeaderChangeTrialStats>, is_probe: bool) {
    let mut next = now();
    let mut in_flight = Vec::new();
    while !stats.should_stop.get() {
        if is_probe {
            in_flight.push(tokio::task::spawn_local(timed_write(client.clone(), stats.clone())));
            next = next + PROBE_INTERVAL;
            tokio::time::sleep(next.since(now())).await;
        } else {
            timed_write(client.clone(), stats.clone()).await;
        }
    }
    for task in in_flight {
        task.await.unwrap();
    }
}

async fn timed_write(client: Cluster, stats: Rc<LeaderChangeTrialStats>) {
    let sequence = stats.sequence.get() + 1;
    stats.sequence.set(sequence);
    let (key, value) = (format!("k{}", sequence % 1000), Some("v".repeat(VALUE_BYTES)));
    let put = KvBatchOperation::Put { key, value, value_base64: None, expires_in_ms: None };
    let start = now();
    match client.write(RequestId(sequence.to_be_bytes()), &KvAtomicBatch { operations: vec![put] }).await {
        Ok(_) => stats.acknowledged.borrow_mut().push(now()),
        Err(error) => {
            eprintln!("write failed: {error}");
            stats.failed.set(stats.failed.get() + 1);
        }
    }
    stats.max_latency_ms.set(stats.max_latency_ms.get().max(now().since(start).as_secs_f64() * 1000.0));
}

/// Returns the longest gap between consecutive acknowledgments, in milliseconds.
pub fn max_gap_ms(stats: &LeaderChangeTrialStats) -> f64 {
    let acknowledged = stats.acknowledged.borrow();
    let gaps = acknowledged.windows(2).map(|pair| pair[1].since(pair[0]).as_secs_f64() * 1000.0);
    gaps.fold(0.0, f64::max)
}
