//! Standby tests: `client shutdown` puts a node in standby, from which it can rejoin.

use image_cloud_base::protocol::status::NodeState;
use testkit::{PATIENT, TestCluster, wait_for};

/// Two concurrent shutdown commands for different nodes must not break the quorum.
#[tokio::test(flavor = "multi_thread")]
async fn a_majority_outlives_two_commands_at_the_same_moment() {
    let cluster = TestCluster::start(3, PATIENT).await;
    cluster.settled().await;
    let both = tokio::join!(cluster.client("shutdown 1"), cluster.client("shutdown 2"));
    assert!(both.0.0 == 1 || both.1.0 == 1, "{both:?}");
    wait_for("two nodes take part", async || {
        let mut taking_part = 0;
        for node in 1..=3 {
            let status = cluster.status(node).await;
            taking_part += u16::from(status.is_some_and(|status| !status.stands_by && status.coordinator.is_some()));
        }
        (taking_part >= 2).then_some(())
    })
    .await;
    cluster.done("set color blue").await;
}

/// The shutdown quorum check excludes nodes on the other side of a partition.
#[tokio::test(flavor = "multi_thread")]
async fn who_is_cut_off_does_not_count_towards_the_majority() {
    let mut cluster = TestCluster::start(3, PATIENT).await;
    cluster.settled().await;
    cluster.done("partition 1,2/3").await;
    let (code, _, stderr) = cluster.client("shutdown 1").await;
    assert!(code == 1 && stderr.contains("1 node would take part, and it takes 2"), "{code}: {stderr}");
    cluster.done("heal").await;
    // A client given only addresses identifies the unreachable node by querying the others.
    cluster.stop(3).await;
    let addresses: Vec<String> = (1..=3).map(|node| cluster.http_address(node).to_string()).collect();
    let restart = format!("restart 3 --nodes {}", addresses.join(","));
    let (code, _, stderr) = cluster.client(&restart).await;
    assert!(code == 4 && stderr.contains("node 3 does not run"), "{code}: {stderr}");
}

/// A process in standby can be stopped normally. The node's next process rejoins immediately.
#[tokio::test(flavor = "multi_thread")]
async fn a_new_process_takes_part_by_itself() {
    let mut cluster = TestCluster::start(3, PATIENT).await;
    cluster.done("shutdown 2").await;
    cluster.stop(2).await;
    cluster.spawn(2);
    wait_for("node 2 is Active", async || {
        cluster.status(2).await.filter(|status| status.state == NodeState::Active && !status.stands_by)
    })
    .await;
}
