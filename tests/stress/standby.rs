//! Successive shutdowns of the leader in a five-node cluster.

use std::net::TcpStream;

use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::status::NodeState;
use testkit::{RELAXED_TIMINGS, TestCluster, wait_for};

/// The classroom workflow, run twice: store a value, shut down the leader, observe a new leader and read the value
/// back. Then the former leaders are restarted.
#[tokio::test(flavor = "multi_thread")]
async fn successive_leaders_shut_down_and_rejoin_with_all_data() {
    let _shared = testkit::HOST_LOCK.read().await;
    let cluster = TestCluster::start(5, RELAXED_TIMINGS).await;
    let mut standby_nodes = Vec::new();
    for round in 0..2 {
        let target = (1..=5).find(|node| !standby_nodes.contains(node)).unwrap();
        let (code, _, stderr) = cluster.run_client(&format!("STORE color{round} blue --node {target}")).await;
        assert_eq!(code, 0, "{stderr}");
        assert!(stderr.contains(&format!("node {target} responded (coordinator")), "{stderr}");

        let (code, stdout, stderr) = cluster.run_client("SHUTDOWN coordinator -o json").await;
        assert_eq!(code, 0, "{stderr}");
        let result: serde_json::Value = serde_json::from_str(&stdout).unwrap();
        let old_leader = result["node"].as_u64().unwrap() as u16;
        assert_ne!(result["coordinator"]["node"], old_leader, "another node should be coordinator: {stdout}");
        standby_nodes.push(old_leader);
        assert_eq!(cluster.run_client(&format!("RETRIEVE color{round}")).await.1, "blue\n");
    }
    // The process keeps running and reports its state, but its peer port is closed.
    let first = standby_nodes[0];
    let get = async |path: &str| testkit::http::get(cluster.url(first) + path).await.unwrap().status().as_u16();
    assert_eq!((get("/livez").await, get("/readyz").await, get("/api/v1/kv/color0").await), (200, 503, 503));
    let status = cluster.wait_for_status(first).await;
    assert!(status.stands_by && status.node == NodeId(first), "{status:?}");
    assert!(TcpStream::connect(cluster.peer_address(first)).is_err());
    let (_, table, _) = cluster.run_client("status").await;
    assert_eq!(table.matches("standby").count(), 2, "{table}");
    // `heal` does not need to reach nodes in standby.
    cluster.run_client_ok("heal").await;

    // Another node in standby would break the quorum.
    let (code, _, stderr) = cluster.run_client("shutdown coordinator").await;
    assert!(code == 1 && stderr.contains("writes require 3") && stderr.contains("--yes"), "{code}: {stderr}");
    let (code, _, stderr) = cluster.run_client("shutdown 9").await;
    assert!(code == 3 && stderr.contains("1, 2, 3, 4, 5"), "{code}: {stderr}");

    for node in standby_nodes {
        let (code, _, stderr) = cluster.run_client(&format!("RESTART {node}")).await;
        assert!(code == 0 && stderr.contains("has caught up"), "{code}: {stderr}");
        assert_eq!(cluster.wait_for_status(node).await.state, NodeState::Active);
    }
    let (_, _, stderr) = cluster.run_client(&format!("restart {first}")).await;
    assert!(stderr.contains("is already Active"), "{stderr}");
    cluster.assert_replicas_converge(&[1, 2, 3, 4, 5]).await;
    // The leader logs its activity once per second.
    let has_leader_stats = |node| {
        let log = cluster.log(node);
        log.lines().any(|line| line.contains(": leader, ") && line.contains(", forwarded "))
    };
    wait_for("the leader logs its forwarded entry count", async || (1..=5).any(has_leader_stats).then_some(())).await;
}
