//! Network fault tests with real processes: partitions, delays and message loss injected through `client`.
//!
//! Tests that assert long-term stability run in the simulator (`tests/model/stability.rs`).

use image_cloud_base::protocol::event::{Event, EventKind};
use image_cloud_base::protocol::job::route;
use image_cloud_base::protocol::kv;
use image_cloud_base::protocol::status::Leadership;
use testkit::{PATIENT, TestCluster, picture, wait_for};

/// Returns the coordinator and the two other nodes.
fn sides(cluster: &TestCluster, coordinator: Leadership) -> (u16, [u16; 2]) {
    let others: Vec<u16> = cluster.running().into_iter().filter(|id| *id != coordinator.node.0).collect();
    (coordinator.node.0, others.try_into().unwrap())
}

/// Waits until both nodes report the same coordinator in a later term than `before`, and returns it.
async fn replaced(cluster: &TestCluster, before: Leadership, nodes: [u16; 2]) -> Leadership {
    wait_for("the majority confirms another coordinator", async || {
        let a = cluster.status(nodes[0]).await?.coordinator?;
        let b = cluster.status(nodes[1]).await?.coordinator?;
        (a == b && a.is_later_than(Some(before))).then_some(a)
    })
    .await
}

/// Heals all network links and verifies convergence: all nodes agree on one coordinator in the latest term, all logs
/// have the same length, and no term had two winners.
async fn heals(cluster: &TestCluster) -> Leadership {
    cluster.done("heal").await;
    let coordinator = wait_for("all agree and have caught up", async || {
        let mut views = Vec::new();
        for id in cluster.running() {
            let status = cluster.status(id).await?;
            assert!(status.faults.is_empty(), "{:?}", status.faults);
            views.push((status.coordinator?, status.last_log, status.commit, status.applied));
        }
        let first = views[0];
        (views.iter().all(|view| *view == first) && first.2 == first.3).then_some(first.0)
    })
    .await;
    cluster.won_terms(&cluster.running()).await;
    coordinator
}

/// E2 and the table of planes: the majority confirms a new coordinator, while the isolated one commits nothing but
/// still seals images. After healing, all nodes agree on one coordinator.
#[tokio::test(flavor = "multi_thread")]
async fn a_coordinator_in_the_minority_is_replaced_and_follows_after_healing() {
    let cluster = TestCluster::start(3, PATIENT).await;
    let first = cluster.settled().await;
    let (old, majority) = sides(&cluster, first);
    let [a, b] = majority;
    cluster.done(&format!("partition {old}/{a},{b}")).await;
    let second = replaced(&cluster, first, majority).await;
    assert_ne!(second.node, first.node);

    // The isolated node may still report itself as coordinator of its old term. It never reports a later term and
    // commits nothing.
    let before = cluster.status_of(old).await;
    let write = cluster.post_json(old, kv::route::KV, r#"{"operations":[{"op":"add","key":"visits","by":1}]}"#).await;
    assert!(write.status().is_server_error(), "{}", write.status());
    let status = cluster.status_of(old).await;
    assert!(status.coordinator.is_none_or(|coordinator| coordinator == first), "{:?}", status.coordinator);
    assert_eq!(status.commit, before.commit, "a minority committed");
    let response = cluster.post(old, route::SEAL, picture(1)).await.unwrap();
    assert!(response.status().is_success(), "sealing needs no majority: {}", response.status());
    let ready = async |route| reqwest::get(cluster.url(old) + route).await.unwrap().status().as_u16();
    wait_for("it refuses writes", async || (ready(route::READYZ_FOR_STORE).await == 503).then_some(())).await;
    assert_eq!(ready(route::READYZ).await, 200);
    let (_, table, _) = cluster.client("status").await;
    assert!(table.contains(&format!("coordinator: node {} since term {}", second.node, second.term)), "{table}");
    assert!(table.contains(&format!("node {a}: link to node {old}: cut both ways")), "{table}");

    assert_eq!(heals(&cluster).await, second, "the returning node deposes nobody");
    wait_for("it takes everything again", async || (ready(route::READYZ_FOR_STORE).await == 200).then_some(())).await;
}

/// A coordinator whose outbound messages are dropped is replaced. It still receives messages, so it follows the new
/// coordinator immediately.
#[tokio::test(flavor = "multi_thread")]
async fn a_coordinator_that_is_not_heard_is_replaced_and_follows() {
    let cluster = TestCluster::start(3, PATIENT).await;
    let first = cluster.settled().await;
    let (old, [a, b]) = sides(&cluster, first);
    cluster.done(&format!("partition --one-way {old}/{a},{b}")).await;
    let second = cluster.settled_after(first.term.0).await;
    assert_ne!(second.node, first.node);
    assert_eq!(heals(&cluster).await, second);
}

/// Elections retransmit lost messages, so a killed coordinator is replaced even with 10% loss on every network link.
#[tokio::test(flavor = "multi_thread")]
async fn with_a_tenth_of_all_messages_lost_a_killed_coordinator_is_replaced() {
    let mut cluster = TestCluster::start(3, PATIENT).await;
    let first = cluster.settled().await;
    let (old, others) = sides(&cluster, first);
    cluster.done("slow 1/2/3 --delay 5ms --jitter 5ms --loss 10%").await;
    let both_links = |event: &Event| matches!(&event.what, EventKind::LinkFaults { faults } if faults.len() == 2);
    assert!(cluster.events(old).await.iter().any(both_links));
    cluster.kill(old);
    replaced(&cluster, first, others).await;
    cluster.spawn(old);
    let (code, _, stderr) = cluster.client("heal").await;
    // The restarted node may not be reachable yet, but it has no faults to clear.
    assert!(code == 0 || code == 4, "{stderr}");
    heals(&cluster).await;
}

/// Two of three nodes each consider themselves leader, but stop sending because neither can reach a quorum. They
/// converge once the network link between them heals.
#[tokio::test(flavor = "multi_thread")]
async fn two_silent_coordinators_find_one_another_after_healing() {
    let mut cluster = TestCluster::start(3, PATIENT).await;
    let first = cluster.settled().await;
    let (old, majority) = sides(&cluster, first);
    cluster.done(&format!("partition {old}/{},{}", majority[0], majority[1])).await;
    let second = replaced(&cluster, first, majority).await;
    let follower = majority.into_iter().find(|id| *id != second.node.0).unwrap();
    cluster.kill(follower);
    let (code, _, _) = cluster.client("set while apart --timeout 4s").await;
    assert_ne!(code, 0, "nobody has a majority");
    let (code, _, stderr) = cluster.client("heal").await;
    assert!(code == 4 && stderr.contains(&format!("node {follower}:")), "{code} {stderr}");
    wait_for("writes are done again", async || (cluster.client("set after healing").await.0 == 0).then_some(())).await;
}

/// Each invalid command has a specific error and exit code. If a node is unreachable, the partition is reported as
/// partial.
#[tokio::test(flavor = "multi_thread")]
async fn wrong_and_partial_partitions_say_so() {
    let mut cluster = TestCluster::start(3, PATIENT).await;
    cluster.settled().await;
    for (arguments, expected, part) in [
        ("partition 1,2/9", 3, "no node 9 is known"),
        ("partition 1/2", 2, "node 3 is in no group"),
        ("partition 1,2,3", 2, "is one group"),
        ("partition 1,2/2,3", 2, "node 2 is named twice"),
        ("partition --one-way 1/2/3", 2, "--one-way is from one group to another"),
        ("slow 1/9 --loss 5%", 3, "no node 9 is known"),
        ("slow 1/2 --delay 5ms --jitter 6ms", 2, "--jitter is 6ms"),
        ("slow 1/2 --delay 11s", 2, "--delay is 11s"),
    ] {
        let (code, _, stderr) = cluster.client(arguments).await;
        assert!(code == expected && stderr.contains(part), "{arguments}: {code} {stderr}");
        for id in 1..=3 {
            assert!(cluster.status_of(id).await.faults.is_empty(), "{arguments} changed node {id}");
        }
    }
    for (faults, part) in [
        ("[{\"peer\":9,\"cut_in\":true}]", "no link to a node 9: its peers are 2, 3"),
        ("[{\"peer\":2,\"loss\":2}]", "loss is 2"),
        ("[{\"peer\":2,\"cut\":true}]", "unknown field `cut`"),
    ] {
        let refused = cluster.post_json(1, route::FAULTS, faults).await;
        let (status, text) = (refused.status().as_u16(), refused.text().await.unwrap());
        assert!(status == 400 && text.contains(part), "{faults}: {status} {text}");
    }
    cluster.kill(3);
    let (code, _, stderr) = cluster.client("partition 1,2/3").await;
    assert!(code == 4 && stderr.contains("is partial") && stderr.contains("node 3:"), "{code} {stderr}");
    assert_eq!(cluster.status_of(1).await.faults.len(), 1, "the others were told");
    let (code, _, stderr) = cluster.client("heal").await;
    assert!(code == 4 && stderr.contains("node 3:"), "{code} {stderr}");
    assert!(cluster.status_of(1).await.faults.is_empty());
}
