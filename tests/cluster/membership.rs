//! Membership tests with real processes under load: adding, removing and replacing nodes in a running cluster.

use std::time::Duration;

use image_cloud_base::protocol::job::route as job_route;
use image_cloud_base::protocol::membership::route;
use image_cloud_base::protocol::status::NodeState;
use image_cloud_base::time;
use testkit::membership::{copy, follower, has_stopped_as_removed, make, voters, waits};
use testkit::{PATIENT, TestCluster, picture, wait_for};

/// Grows from one voter to three and back. Each step reports the cluster's fault tolerance. The last voter cannot be
/// removed.
#[tokio::test(flavor = "multi_thread")]
async fn one_node_becomes_three_and_one_again() {
    let mut cluster = TestCluster::start(1, PATIENT).await;
    wait_for("the single node says what it survives", async || {
        cluster.log(1).contains("one voter survives no loss").then_some(())
    })
    .await;
    for id in [2, 3] {
        cluster.join(id, id);
        waits(&cluster, id).await;
        make(&cluster, &cluster.change("add", id)).await;
    }
    cluster.settled().await;
    for id in [2, 3] {
        make(&cluster, &format!("members remove {id}")).await;
        has_stopped_as_removed(&mut cluster, id).await;
    }
    let (code, _, stderr) = cluster.client("members remove 1").await;
    assert_eq!(code, 1);
    assert!(stderr.contains("node 1 is the last voter"), "{stderr}");
    cluster.done("set still here").await;
}

/// A node awaiting admission receives no data, accepts no jobs and contacts no peers, however long it waits.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_waits_learns_nothing_and_takes_nothing() {
    let mut cluster = TestCluster::start(3, PATIENT).await;
    cluster.done("set secret word").await;
    cluster.join(4, 4);
    waits(&cluster, 4).await;
    // Wait longer than the delay after which a node would accept jobs without a coordinator.
    let waited = time::now();
    wait_for("a while has passed", async || {
        let status = cluster.status(4).await?;
        assert_eq!((status.state, status.last_log.length), (NodeState::Recovering, 0));
        assert!(status.peers.is_empty() && status.cluster_id.is_none(), "{status:?}");
        (time::now().since(waited) > Duration::from_millis(2_500)).then_some(())
    })
    .await;
    let refused = cluster.post(4, job_route::SEAL, picture(1)).await.unwrap();
    assert_eq!(refused.status().as_u16(), 503);
    let read = reqwest::get(cluster.url(4) + "/api/v1/kv/secret?stale=true").await.unwrap();
    assert_eq!(read.status().as_u16(), 404);
    assert!(!cluster.log(1).contains("node 4"), "it called nobody: {}", cluster.log(1));
    assert_eq!(cluster.status_of(1).await.peers.len(), 2);
}

/// Invalid changes are rejected with a reason and have no effect. Every change request requires the admin token.
#[tokio::test(flavor = "multi_thread")]
async fn every_change_that_cannot_be_is_refused_by_name() {
    let mut cluster = TestCluster::start(3, PATIENT).await;
    cluster.join(4, 4);
    waits(&cluster, 4).await;
    let before = voters(&cluster).await;
    let refused = async |cluster: &TestCluster, arguments: &str, code: i32, words: &str| {
        let (found, _, stderr) = cluster.client(arguments).await;
        assert_eq!(found, code, "{arguments}: {stderr}");
        assert!(stderr.contains(words), "{arguments}: {stderr}");
    };
    let (four, free) = (cluster.http_address(4), "127.0.0.1:9");
    refused(&cluster, &format!("members replace 7 {four}"), 3, "there is no node 7").await;
    refused(&cluster, "members remove 7", 3, "there is no node 7").await;
    refused(&cluster, &cluster.change("replace", 1), 1, "node 1 is a member already").await;
    refused(&cluster, &format!("members add 2 {four}"), 1, "node 2 is a member already").await;
    refused(&cluster, &format!("members add 4 {}", cluster.http_address(3)), 1, "overlaps with node 3").await;
    let at_three = format!("members add 4 {four} --peer {}", cluster.peer_address(3));
    refused(&cluster, &at_three, 1, "overlaps with node 3").await;
    refused(&cluster, &format!("members add 4 {free} --peer {free}"), 2, "at the same time").await;
    refused(&cluster, &format!("members add 4 {free}"), 1, "no node 4 of this cluster answers there").await;
    refused(&cluster, "members add 4 0.0.0.0:8004", 2, "no address at which others can reach").await;
    // The process at this address is node 4, so it cannot be added as node 5.
    let as_five = format!("members add 5 {four} --peer {}", cluster.peer_address(4));
    refused(&cluster, &as_five, 1, "node 4").await;
    let nobody = format!("members add 4 {four} --admin-token-file {}/none", cluster.directory().display());
    refused(&cluster, &nobody, 3, "none").await;
    let post = reqwest::Client::new().post(cluster.url(1) + route::MEMBERS).header("content-type", "application/json");
    let unasked = post.body("{\"change\":\"remove\",\"node\":2}").send().await.unwrap();
    assert_eq!(unasked.status().as_u16(), 401);

    // With one of three nodes down, removing a live node or adding a fourth that is not running would lose the quorum.
    // Removing the dead node is allowed.
    cluster.kill(4);
    let dead = follower(&cluster).await;
    cluster.kill(dead);
    let leader = cluster.settled().await.node.0;
    let other = [1, 2, 3].into_iter().find(|id| ![dead, leader].contains(id)).unwrap();
    let words =
        format!("would lose the quorum: of the 2 voters that there would be 1 answer now, 2 must; start node {dead}");
    wait_for("the dead one is missed", async || {
        let (code, _, stderr) = cluster.client(&format!("members remove {other}")).await;
        assert_eq!(code, 1, "{stderr}");
        stderr.contains(&words).then_some(())
    })
    .await;
    assert_eq!(voters(&cluster).await, before, "nothing was changed");
    make(&cluster, &format!("members remove {dead}")).await;
}

/// A node with an existing log is not admitted, even if it is a former member. It can join after its data directory is
/// wiped.
#[tokio::test(flavor = "multi_thread")]
async fn a_removed_life_never_comes_back() {
    let mut cluster = TestCluster::start(3, PATIENT).await;
    cluster.join(4, 4);
    waits(&cluster, 4).await;
    make(&cluster, &cluster.change("add", 4)).await;
    make(&cluster, "members remove 4").await;
    has_stopped_as_removed(&mut cluster, 4).await;
    cluster.spawn_elsewhere(4, &["--join"]);
    assert_eq!(cluster.ended(4).await.code(), Some(5), "it knows the others by its log, and is told");
    std::fs::remove_dir_all(cluster.directory().join("elsewhere-4/node-4")).unwrap();
    cluster.spawn_elsewhere(4, &["--join"]);
    waits(&cluster, 4).await;
    make(&cluster, &cluster.change("add", 4)).await;
    cluster.settled().await;
    cluster.replicas_are_equal(&[1, 2, 3, 4]).await;
}

/// A running node with stale data is replaced by a new node at another address. It detects the replacement and exits.
#[tokio::test(flavor = "multi_thread")]
async fn an_older_copy_that_runs_is_replaced_by_a_node_elsewhere() {
    let mut cluster = TestCluster::start(3, PATIENT).await;
    let id = follower(&cluster).await;
    let (data, backup) = (cluster.directory().join(format!("data/node-{id}")), cluster.directory().join("backup"));
    cluster.stop(id).await;
    copy(&data, &backup);
    cluster.spawn(id);
    cluster.settled().await;
    cluster.done("set after backup").await;
    cluster.replicas_are_equal(&[1, 2, 3]).await;
    cluster.kill(id);
    std::fs::remove_dir_all(&data).unwrap();
    copy(&backup, &data);
    cluster.spawn(id);
    wait_for("it is told", async || cluster.status(id).await?.old_copy).await;
    cluster.join(10 + id, id);
    waits(&cluster, 10 + id).await;
    make(&cluster, &cluster.change("replace", 10 + id)).await;
    has_stopped_as_removed(&mut cluster, id).await;
    cluster.settled().await;
    cluster.replicas_are_equal(&cluster.running()).await;
}

/// Of two concurrent changes, one succeeds. The other either runs after it or is rejected with a hint to retry.
#[tokio::test(flavor = "multi_thread")]
async fn one_change_at_a_time() {
    let mut cluster = TestCluster::start(3, PATIENT).await;
    for id in [4, 5] {
        cluster.join(id, id);
        waits(&cluster, id).await;
    }
    let changes = [cluster.change("add", 4), cluster.change("add", 5)];
    let (one, other) = tokio::join!(cluster.client(&changes[0]), cluster.client(&changes[1]));
    for (code, _, stderr) in [&one, &other] {
        assert!(*code == 0 || stderr.contains("another change of the members is not finished yet"), "{stderr}");
    }
    assert!([one.0, other.0].contains(&0));
    for (id, (code, ..)) in [4, 5].into_iter().zip([one, other]) {
        if code != 0 {
            make(&cluster, &cluster.change("add", id)).await;
        }
    }
    assert_eq!(voters(&cluster).await.len(), 5);
    cluster.settled().await;
}
