//! High-latency tests with default settings: packets between nodes are delayed by up to 100 ms.

use std::path::Path;
use std::time::Duration;

use futures::future::join_all;
use image_cloud_base::time::now;
use image_cloud_client::Cluster;
use image_cloud_protocol::id::RequestId;
use image_cloud_protocol::kv::{KvAtomicBatch, KvBatchOperation};
use testkit::namespaces::{NODES, NetworkNamespaceCluster};
use testkit::{wait_for, write_with_retries};

/// One-way delays between continents and within a country. The shorter one keeps tests with large values fast.
const INTERCONTINENTAL_DELAY: Duration = Duration::from_millis(100);
const DOMESTIC_DELAY: Duration = Duration::from_millis(20);

/// Maximum failover time, as a multiple of write latency. A write takes one round trip plus processing time, so this is
/// 2 s, or more on a loaded machine.
const MAX_FAILOVER_RATIO: f64 = 10.0;

/// Retries a write until it succeeds, and returns the elapsed seconds.
async fn timed_write(client: &Cluster, index: u128, value: String) -> f64 {
    let (key, value) = (format!("k{index}"), Some(value));
    let operations = vec![KvBatchOperation::Put { key, value, value_base64: None, expires_in_ms: None }];
    let started_at = now();
    write_with_retries(client, RequestId(index.to_be_bytes()), &KvAtomicBatch { operations }).await.unwrap();
    now().since(started_at).as_secs_f64()
}

fn median(mut samples: Vec<f64>) -> f64 {
    samples.sort_by(f64::total_cmp);
    samples[samples.len() / 2]
}

fn start_machines(delay: Duration) -> NetworkNamespaceCluster {
    NetworkNamespaceCluster::start(delay, Path::new(env!("CARGO_BIN_EXE_cloud-node")), "")
}

/// The cluster starts and accepts writes, reconnects a partitioned node, and replaces a killed leader within ten times
/// the write latency.
#[test]
fn high_latency_cluster_starts_heals_and_fails_over() {
    testkit::namespaces::run_test_exclusive(
        module_path!(),
        "high_latency_cluster_starts_heals_and_fails_over",
        async || {
            let mut machines = start_machines(INTERCONTINENTAL_DELAY);
            let first = machines.wait_until_stable().await;
            let client = machines.library_client(&NODES);
            let mut indexes = 1_u128..;
            let mut write_once = async || timed_write(&client, indexes.next().unwrap(), "small".to_owned()).await;

            let follower = first.node.0 % 3 + 1;
            machines.disconnect(&[follower]);
            wait_for("the partitioned follower reports no quorum", async || {
                let stderr = machines.run_client(&[follower], &["set", "color", "lost"]).stderr;
                String::from_utf8_lossy(&stderr).contains("no quorum").then_some(())
            })
            .await;
            write_once().await;
            machines.disconnect(&[]);
            assert_eq!(machines.wait_until_stable().await, first, "a rejoining node must not trigger an election");
            machines.wait_for_equal_replicas().await;

            let (mut write_latencies, mut failover_latencies) = (Vec::new(), Vec::new());
            for _ in 0..3 {
                let leader = machines.wait_until_stable().await.node.0;
                for _ in 0..5 {
                    write_latencies.push(write_once().await);
                }
                machines.kill(leader);
                failover_latencies.push(write_once().await);
                machines.spawn(leader);
            }
            println!(
                "write latency (s): {write_latencies:.3?}; first write after a leader kill (s): \
                 {failover_latencies:.3?}"
            );
            let (median_write, median_failover) = (median(write_latencies), median(failover_latencies));
            assert!(
                median_failover <= MAX_FAILOVER_RATIO * median_write,
                "failover took {median_failover:.2} s, with a write latency of {median_write:.2} s"
            );
        },
    );
}

/// A follower catches up on a backlog of any size without a leader change.
#[test]
fn follower_catches_up_on_large_values_without_election() {
    testkit::namespaces::run_test_exclusive(
        module_path!(),
        "follower_catches_up_on_large_values_without_election",
        async || {
            let mut machines = start_machines(DOMESTIC_DELAY);
            let first = machines.wait_until_stable().await;
            let client = machines.library_client(&NODES);
            let follower = first.node.0 % 3 + 1;
            machines.kill(follower);
            let started_at = now();
            for batch in 0..10 {
                let write_large = |index: u128| timed_write(&client, 4 * batch + index, "v".repeat(1 << 20));
                join_all((0..4).map(write_large)).await;
            }
            let written_at = now();
            machines.spawn(follower);
            assert_eq!(machines.wait_until_stable().await, first);
            machines.wait_for_equal_replicas().await;
            println!(
                "40 MiB written in {:.1?}, caught up in {:.1?}",
                written_at.since(started_at),
                now().since(written_at)
            );
            assert_eq!(machines.wait_until_stable().await, first);
        },
    );
}

/// The leader's heartbeats arrive but its entries do not, so it appears healthy although no write can commit.
#[test]
fn leader_losing_large_packets_is_replaced() {
    testkit::namespaces::run_test_exclusive(module_path!(), "leader_losing_large_packets_is_replaced", async || {
        let mut machines = start_machines(DOMESTIC_DELAY);
        let first = machines.wait_until_stable().await;
        let client = machines.library_client(&NODES);
        timed_write(&client, 1, "small".to_owned()).await;
        machines.drop_large_packets(&[first.node.0]);
        timed_write(&client, 2, "small".to_owned()).await;
        let elapsed = timed_write(&client, 3, "v".repeat(5000)).await;
        println!("writing a 5,000-byte value took {elapsed:.2} s");
        machines.drop_large_packets(&[]);
        let next = machines.wait_until_stable().await;
        assert!(next.node != first.node && next.term > first.term, "{first:?} {next:?}");
        machines.wait_for_equal_replicas().await;
    });
}
