//! High-latency tests with default settings: packets between nodes are delayed by up to 100 ms.

use std::path::Path;
use std::time::Duration;

use futures::future::join_all;
use image_cloud_base::id::RequestId;
use image_cloud_base::protocol::kv::{Batch, BatchOperation};
use image_cloud_base::time::now;
use image_cloud_client::Cluster;
use testkit::namespaces::{Machines, NODES};
use testkit::{wait_for, write};

/// One-way delays between continents and within a country. The shorter one keeps tests with large values fast.
const FAR: Duration = Duration::from_millis(100);
const NEAR: Duration = Duration::from_millis(20);

/// Maximum failover time, as a multiple of write latency. A write takes one round trip plus processing time, so this is
/// 2 s, or more on a loaded machine.
const MISSED_WRITES: f64 = 10.0;

/// Retries a write until it succeeds, and returns the elapsed seconds.
async fn timed_write(users: &Cluster, number: u128, value: String) -> f64 {
    let (key, value) = (format!("k{number}"), Some(value));
    let operations = vec![BatchOperation::Put { key, value, value_base64: None, expires_in_ms: None }];
    let begun = now();
    write(users, RequestId(number.to_be_bytes()), &Batch { operations }).await.unwrap();
    now().since(begun).as_secs_f64()
}

fn median(mut samples: Vec<f64>) -> f64 {
    samples.sort_by(f64::total_cmp);
    samples[samples.len() / 2]
}

fn start(delay: Duration) -> Machines {
    Machines::start(delay, Path::new(env!("CARGO_BIN_EXE_cloud-node")), "")
}

/// The cluster starts and accepts writes, reconnects a partitioned node, and replaces a killed leader within ten times
/// the write latency.
#[test]
fn a_cluster_far_apart_begins_heals_and_replaces_its_leader() {
    testkit::namespaces::test_alone(
        module_path!(),
        "a_cluster_far_apart_begins_heals_and_replaces_its_leader",
        async || {
            let mut machines = start(FAR);
            let first = machines.settled().await;
            let users = machines.users(&NODES);
            let mut numbers = 1_u128..;
            let mut one = async || timed_write(&users, numbers.next().unwrap(), "small".to_owned()).await;

            let follower = first.node.0 % 3 + 1;
            machines.pull(&[follower]);
            wait_for("the others miss the follower, and it misses them", async || {
                let said = machines.client(&[follower], &["set", "color", "lost"]).stderr;
                String::from_utf8_lossy(&said).contains("no quorum").then_some(())
            })
            .await;
            one().await;
            machines.pull(&[]);
            assert_eq!(machines.settled().await, first, "a node that comes back causes no election");
            machines.replicas_are_equal().await;

            let (mut writes, mut gaps) = (Vec::new(), Vec::new());
            for _ in 0..3 {
                let leader = machines.settled().await.node.0;
                for _ in 0..5 {
                    writes.push(one().await);
                }
                machines.kill(leader);
                gaps.push(one().await);
                machines.spawn(leader);
            }
            println!("seconds of a write: {writes:.3?}; of the first one after the leader was killed: {gaps:.3?}");
            let (write, gap) = (median(writes), median(gaps));
            assert!(
                gap <= MISSED_WRITES * write,
                "a killed leader was missed for {gap:.2} s, where a write takes {write:.2} s"
            );
        },
    );
}

/// A follower catches up on a backlog of any size without a leader change.
#[test]
fn a_follower_that_missed_large_values_is_back_without_an_election() {
    testkit::namespaces::test_alone(
        module_path!(),
        "a_follower_that_missed_large_values_is_back_without_an_election",
        async || {
            let mut machines = start(NEAR);
            let first = machines.settled().await;
            let users = machines.users(&NODES);
            let follower = first.node.0 % 3 + 1;
            machines.kill(follower);
            let begun = now();
            for group in 0..10 {
                let large = |number: u128| timed_write(&users, 4 * group + number, "v".repeat(1 << 20));
                join_all((0..4).map(large)).await;
            }
            let written = now();
            machines.spawn(follower);
            assert_eq!(machines.settled().await, first);
            machines.replicas_are_equal().await;
            println!("40 MiB written in {:.1?}, caught up in {:.1?}", written.since(begun), now().since(written));
            assert_eq!(machines.settled().await, first);
        },
    );
}

/// The leader's heartbeats arrive but its entries do not, so it appears healthy although no write can commit.
#[test]
fn a_leader_whose_large_packets_are_lost_is_replaced() {
    testkit::namespaces::test_alone(module_path!(), "a_leader_whose_large_packets_are_lost_is_replaced", async || {
        let mut machines = start(NEAR);
        let first = machines.settled().await;
        let users = machines.users(&NODES);
        timed_write(&users, 1, "small".to_owned()).await;
        machines.lose_large_packets(&[first.node.0]);
        timed_write(&users, 2, "small".to_owned()).await;
        let took = timed_write(&users, 3, "v".repeat(5000)).await;
        println!("a value of 5,000 bytes was written after {took:.2} s");
        machines.lose_large_packets(&[]);
        let next = machines.settled().await;
        assert!(next.node != first.node && next.term > first.term, "{first:?} {next:?}");
        machines.replicas_are_equal().await;
    });
}
