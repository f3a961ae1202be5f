//! Successive shutdowns of the leader in a five-node cluster.

use std::net::TcpStream;

use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::status::NodeState;
use testkit::{PATIENT, TestCluster, wait_for};

/// The classroom workflow, run twice: store a value, shut down the leader, observe a new leader and read the value
/// back. Then the former leaders are restarted.
#[tokio::test(flavor = "multi_thread")]
async fn leaders_are_shut_down_one_after_the_other_and_come_back_with_everything() {
    let _shared = testkit::MACHINE.read().await;
    let cluster = TestCluster::start(5, PATIENT).await;
    let mut standing_by = Vec::new();
    for round in 0..2 {
        let asked = (1..=5).find(|node| !standing_by.contains(node)).unwrap();
        let (code, _, stderr) = cluster.client(&format!("STORE color{round} blue --node {asked}")).await;
        assert_eq!(code, 0, "{stderr}");
        assert!(stderr.contains(&format!("node {asked} answered; ")) && stderr.contains("lead"), "{stderr}");

        let (code, stdout, stderr) = cluster.client("SHUTDOWN coordinator -o json").await;
        assert_eq!(code, 0, "{stderr}");
        let answer: serde_json::Value = serde_json::from_str(&stdout).unwrap();
        let gone = answer["node"].as_u64().unwrap() as u16;
        assert_ne!(answer["coordinator"]["node"], gone, "another one leads: {stdout}");
        standing_by.push(gone);
        assert_eq!(cluster.client(&format!("RETRIEVE color{round}")).await.1, "blue\n");
    }
    // The process keeps running and reports its state, but its peer port is closed.
    let first = standing_by[0];
    let get = async |path: &str| reqwest::get(cluster.url(first) + path).await.unwrap().status().as_u16();
    assert_eq!((get("/livez").await, get("/readyz").await, get("/api/v1/kv/color0").await), (200, 503, 503));
    let status = cluster.status_of(first).await;
    assert!(status.stands_by && status.node == NodeId(first), "{status:?}");
    assert!(TcpStream::connect(cluster.peer_address(first)).is_err());
    let (_, table, _) = cluster.client("status").await;
    assert_eq!(table.matches("stands by").count(), 2, "{table}");
    // `heal` does not need to reach nodes in standby.
    cluster.done("heal").await;

    // Another node in standby would break the quorum.
    let (code, _, stderr) = cluster.client("shutdown coordinator").await;
    assert!(code == 1 && stderr.contains("it takes 3") && stderr.contains("--yes"), "{code}: {stderr}");
    let (code, _, stderr) = cluster.client("shutdown 9").await;
    assert!(code == 3 && stderr.contains("1, 2, 3, 4, 5"), "{code}: {stderr}");

    for node in standing_by {
        let (code, _, stderr) = cluster.client(&format!("RESTART {node}")).await;
        assert!(code == 0 && stderr.contains("has caught up"), "{code}: {stderr}");
        assert_eq!(cluster.status_of(node).await.state, NodeState::Active);
    }
    let (_, _, stderr) = cluster.client(&format!("restart {first}")).await;
    assert!(stderr.contains("was not shut down"), "{stderr}");
    cluster.replicas_are_equal(&[1, 2, 3, 4, 5]).await;
    // The leader logs its activity once per second.
    let tells = |node| {
        let log = cluster.log(node);
        log.lines().any(|line| line.contains(": leader, ") && line.contains(", forwarded "))
    };
    wait_for("the leader's log tells how many entries it has forwarded", async || (1..=5).any(tells).then_some(()))
        .await;
}
