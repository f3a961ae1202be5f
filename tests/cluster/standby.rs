//! Standby tests: `client shutdown` puts a node in standby, from which it can rejoin.

use image_cloud_protocol::event::{NodeEvent, NodeEventKind};
use image_cloud_protocol::status::{ElectedCoordinator, NodeState};
use testkit::{RELAXED_TIMINGS, TestCluster, wait_for};

/// Two concurrent shutdown commands for different nodes must not break the quorum.
#[tokio::test(flavor = "multi_thread")]
async fn concurrent_shutdowns_preserve_quorum() {
    let cluster = TestCluster::start(3, RELAXED_TIMINGS).await;
    cluster.wait_until_stable().await;
    let results = tokio::join!(cluster.run_client("shutdown 1"), cluster.run_client("shutdown 2"));
    assert!(results.0.0 == 1 || results.1.0 == 1, "{results:?}");
    wait_for("at least two nodes are active", async || {
        let mut active_count = 0;
        for node in 1..=3 {
            let status = cluster.status(node).await;
            active_count += u16::from(status.is_some_and(|status| !status.stands_by && status.coordinator.is_some()));
        }
        (active_count >= 2).then_some(())
    })
    .await;
    cluster.run_client_ok("set color blue").await;
}

/// The shutdown quorum check excludes nodes on the other side of a partition.
#[tokio::test(flavor = "multi_thread")]
async fn partitioned_node_does_not_count_toward_quorum() {
    let mut cluster = TestCluster::start(3, RELAXED_TIMINGS).await;
    cluster.wait_until_stable().await;
    cluster.run_client_ok("partition 1,2/3").await;
    let (code, _, stderr) = cluster.run_client("shutdown 1").await;
    assert!(
        code == 1 && stderr.contains("leaves 1 node active, but elections and writes require 2"),
        "{code}: {stderr}"
    );
    cluster.run_client_ok("heal").await;
    // A client given only addresses identifies the unreachable node by querying the others.
    cluster.stop(3).await;
    let addresses: Vec<String> = (1..=3).map(|node| cluster.http_address(node).to_string()).collect();
    let restart_args = format!("restart 3 --nodes {}", addresses.join(","));
    let (code, _, stderr) = cluster.run_client(&restart_args).await;
    assert!(code == 4 && stderr.contains("node 3 is not running"), "{code}: {stderr}");
}

/// A process in standby can be stopped normally. The node's next process rejoins immediately.
#[tokio::test(flavor = "multi_thread")]
async fn standby_does_not_persist_across_restart() {
    // With node 2 as the coordinator, its successor's ID differs from the term.
    let mut cluster = TestCluster::start(3, &format!("{RELAXED_TIMINGS}prefer = [2]\n")).await;
    let (code, _, stderr) = cluster.run_client("shutdown 2").await;
    assert!(code == 0 && stderr.contains("`client restart 2`"), "{stderr}");
    wait_for("the message names an elected coordinator", async || {
        let events = [cluster.events(1).await, cluster.events(3).await];
        events.iter().flatten().any(|event| names_election(&stderr, event)).then_some(())
    })
    .await;
    assert_heal_succeeds_without_node_2(&cluster).await;
    cluster.stop(2).await;
    cluster.spawn(2);
    wait_for("node 2 is Active", async || {
        cluster.status(2).await.filter(|status| status.state == NodeState::Active && !status.stands_by)
    })
    .await;
}

fn names_election(message: &str, event: &NodeEvent) -> bool {
    let NodeEventKind::Elected(election) = &event.what else { return false };
    let ElectedCoordinator { node, term } = election.coordinator;
    message.contains(&format!("node 2 is on standby; node {node} is the coordinator in term {term}\n"))
}

async fn assert_heal_succeeds_without_node_2(cluster: &TestCluster) {
    for (loaded, expected) in [(&[3][..], "node 3"), (&[1, 3], "nodes 1, 3")] {
        for node in loaded {
            let stderr = cluster.run_client(&format!("load {node} --add 0.25 --for 10m")).await.2;
            assert!(stderr.contains(&format!("added load 0.25 to node {node} for 10m")), "{stderr}");
        }
        let (code, _, stderr) = cluster.run_client("heal").await;
        assert!(
            code == 0 && stderr.contains(&format!("nodes 1, 2, 3, and the added load on {expected}\n")),
            "{stderr}"
        );
        for &node in loaded {
            assert_eq!(cluster.wait_for_status(node).await.added_load, None);
        }
    }
}
