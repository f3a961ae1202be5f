//! Network fault tests with real processes: partitions, delays and message loss injected through `client`.
//!
//! Tests that assert long-term stability run in the simulator (`tests/model/leader_stability.rs`).

use image_cloud_protocol::event::{NodeEvent, NodeEventKind};
use image_cloud_protocol::job::route;
use image_cloud_protocol::kv;
use image_cloud_protocol::status::ElectedCoordinator;
use testkit::{RELAXED_TIMINGS, TestCluster, test_png, wait_for};

/// Returns the coordinator and the two other nodes.
fn split_roles(cluster: &TestCluster, coordinator: ElectedCoordinator) -> (u16, [u16; 2]) {
    let others: Vec<u16> = cluster.running().into_iter().filter(|id| *id != coordinator.node.0).collect();
    (coordinator.node.0, others.try_into().unwrap())
}

/// Waits until both nodes report the same coordinator in a later term than `previous`, and returns it.
async fn wait_for_new_coordinator(
    cluster: &TestCluster,
    previous: ElectedCoordinator,
    nodes: [u16; 2],
) -> ElectedCoordinator {
    wait_for("the majority confirms a new coordinator", async || {
        let a = cluster.status(nodes[0]).await?.coordinator?;
        let b = cluster.status(nodes[1]).await?.coordinator?;
        (a == b && a.is_later_than(Some(previous))).then_some(a)
    })
    .await
}

/// Heals all network links and verifies convergence: all nodes agree on one coordinator in the latest term, all logs
/// have the same length, and no term had two winners.
async fn heal_and_verify(cluster: &TestCluster) -> ElectedCoordinator {
    cluster.run_client_ok("heal").await;
    let coordinator = wait_for("all nodes have converged", async || {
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
    cluster.winners_by_term(&cluster.running()).await;
    coordinator
}

/// Waits until `receiver` gets two heartbeats from `sender` at a shorter interval than a muted node's one second.
async fn wait_until_unmuted(cluster: &TestCluster, sender: u16, receiver: u16) {
    let mut previous_ms = None;
    wait_for("heartbeats arrive at the full rate", async || {
        let status = cluster.status(receiver).await?;
        let peer = status.peers.iter().find(|peer| peer.node.0 == sender)?;
        let arrival_ms = status.uptime_ms.checked_sub(peer.last_seen_ms?)?;
        let earlier_ms = previous_ms.replace(arrival_ms);
        let interval_ms = arrival_ms.abs_diff(earlier_ms?);
        // Rounding makes two readings of one arrival differ slightly.
        (10..600).contains(&interval_ms).then_some(())
    })
    .await;
}

/// E2: the majority confirms a new coordinator, while the isolated one commits nothing but
/// still seals images. After healing, all nodes agree on one coordinator.
#[tokio::test(flavor = "multi_thread")]
async fn minority_coordinator_is_replaced_and_rejoins_as_follower() {
    let cluster = TestCluster::start(3, RELAXED_TIMINGS).await;
    let first = cluster.wait_until_stable().await;
    let (old_coordinator, majority) = split_roles(&cluster, first);
    let [a, b] = majority;
    cluster.run_client_ok(&format!("partition {old_coordinator}/{a},{b}")).await;
    let second = wait_for_new_coordinator(&cluster, first, majority).await;
    assert_ne!(second.node, first.node);

    // The isolated node may still report itself as coordinator of its old term. It never reports a later term and
    // commits nothing.
    let before = cluster.wait_for_status(old_coordinator).await;
    let write_response = cluster
        .post_json(old_coordinator, kv::route::KV, r#"{"operations":[{"op":"add","key":"visits","by":1}]}"#)
        .await;
    assert!(write_response.status().is_server_error(), "{}", write_response.status());
    let status = cluster.wait_for_status(old_coordinator).await;
    assert!(status.coordinator.is_none_or(|coordinator| coordinator == first), "{:?}", status.coordinator);
    assert_eq!(status.commit, before.commit, "the minority must not commit");
    let response = cluster.post(old_coordinator, route::SEAL, test_png(1)).await.unwrap();
    assert!(response.status().is_success(), "sealing should not need a quorum: {}", response.status());
    let probe_status =
        async |route| testkit::http::get(cluster.url(old_coordinator) + route).await.unwrap().status().as_u16();
    wait_for("the isolated node is not ready for writes", async || {
        (probe_status(route::READYZ_FOR_STORE).await == 503).then_some(())
    })
    .await;
    assert_eq!(probe_status(route::READYZ).await, 200);
    let (_, table, _) = cluster.run_client("status").await;
    assert!(table.contains(&format!("coordinator: node {} since term {}", second.node, second.term)), "{table}");
    assert!(table.contains(&format!("node {a}: link to node {old_coordinator}: cut in both directions")), "{table}");
    wait_for("the isolated node mutes itself", async || {
        cluster.log(old_coordinator).contains("pausing heartbeats").then_some(())
    })
    .await;

    assert_eq!(heal_and_verify(&cluster).await, second, "the rejoining node must not depose the coordinator");
    // Invariant 42: with the default timings, a node that stays muted is suspected after each heartbeat.
    wait_until_unmuted(&cluster, old_coordinator, second.node.0).await;
    wait_for("the rejoined node is ready for writes", async || {
        (probe_status(route::READYZ_FOR_STORE).await == 200).then_some(())
    })
    .await;
}

/// A coordinator whose outbound messages are dropped is replaced. It still receives messages, so it follows the new
/// coordinator immediately. A follower whose inbound messages are dropped still sends heartbeats, but is not a transfer
/// target (invariant 40).
#[tokio::test(flavor = "multi_thread")]
async fn node_behind_one_way_partition_neither_keeps_nor_gets_leadership() {
    let cluster = TestCluster::start(3, &format!("{RELAXED_TIMINGS}hand_over_hold_s = 600\n")).await;
    let first = cluster.wait_until_stable().await;
    let (old_coordinator, [a, b]) = split_roles(&cluster, first);
    cluster.run_client_ok(&format!("partition --one-way {old_coordinator}/{a},{b}")).await;
    let second = cluster.wait_until_stable_after(first.term.0).await;
    assert_ne!(second.node, first.node);
    assert_eq!(heal_and_verify(&cluster).await, second);

    let (coordinator, [target, other]) = split_roles(&cluster, second);
    cluster.run_client_ok(&format!("load {coordinator} --add 1000 --for 10m")).await;
    cluster.run_client_ok(&format!("load {other} --add 1000 --for 10m")).await;
    wait_for("a transfer to the idle node is planned", async || {
        cluster.status(coordinator).await?.planned_transfer.filter(|transfer| transfer.to.0 == target)
    })
    .await;
    cluster.run_client_ok(&format!("partition --one-way {coordinator},{other}/{target}")).await;
    wait_for("the transfer is canceled", async || {
        cluster.status(coordinator).await?.planned_transfer.is_none().then_some(())
    })
    .await;
}

/// Elections retransmit lost messages, so a killed coordinator is replaced even with 10% loss on every network link.
#[tokio::test(flavor = "multi_thread")]
async fn failover_succeeds_with_ten_percent_message_loss() {
    let mut cluster = TestCluster::start(3, RELAXED_TIMINGS).await;
    let first = cluster.wait_until_stable().await;
    let (old_coordinator, others) = split_roles(&cluster, first);
    cluster.run_client_ok("slow 1/2/3 --delay 5ms --jitter 5ms --loss 10%").await;
    let has_two_faults =
        |event: &NodeEvent| matches!(&event.what, NodeEventKind::LinkFaults { faults } if faults.len() == 2);
    assert!(cluster.events(old_coordinator).await.iter().any(has_two_faults));
    cluster.kill(old_coordinator);
    wait_for_new_coordinator(&cluster, first, others).await;
    cluster.spawn(old_coordinator);
    wait_for("the restarted node responds", async || (cluster.run_client("heal").await.0 == 0).then_some(())).await;
    heal_and_verify(&cluster).await;
}

/// Two of three nodes each consider themselves leader, but stop sending because neither can reach a quorum. They
/// converge once the network link between them heals.
#[tokio::test(flavor = "multi_thread")]
async fn two_isolated_coordinators_converge_after_healing() {
    let mut cluster = TestCluster::start(3, RELAXED_TIMINGS).await;
    let first = cluster.wait_until_stable().await;
    let (old_coordinator, majority) = split_roles(&cluster, first);
    cluster.run_client_ok(&format!("partition {old_coordinator}/{},{}", majority[0], majority[1])).await;
    let second = wait_for_new_coordinator(&cluster, first, majority).await;
    let follower = majority.into_iter().find(|id| *id != second.node.0).unwrap();
    cluster.kill(follower);
    let (code, _, _) = cluster.run_client("set while apart --timeout 4s").await;
    assert_ne!(code, 0, "the write should fail without a quorum");
    let (code, _, stderr) = cluster.run_client("heal").await;
    assert!(code == 4 && stderr.contains(&format!("node {follower}:")), "{code} {stderr}");
    wait_for("writes succeed again", async || (cluster.run_client("set after healing").await.0 == 0).then_some(()))
        .await;
}

/// Each invalid command has a specific error and exit code. If a node is unreachable, the partition is reported as
/// partial.
#[tokio::test(flavor = "multi_thread")]
async fn invalid_and_partial_partitions_are_reported() {
    let mut cluster = TestCluster::start(3, RELAXED_TIMINGS).await;
    cluster.wait_until_stable().await;
    for (arguments, expected_code, expected_message) in [
        ("partition 1,2/9", 3, "unknown node 9"),
        ("partition 1/2", 2, "node 3 is not in any group"),
        ("partition 1,2,3", 2, "has only one group"),
        ("partition 1,2/2,3", 2, "node 2 is listed twice"),
        ("partition --one-way 1/2/3", 2, "--one-way requires exactly two groups"),
        ("slow 1/9 --loss 5%", 3, "unknown node 9"),
        ("slow 1/2 --delay 5ms --jitter 6ms", 2, "--jitter (6ms) must not exceed"),
        ("slow 1/2 --delay 11s", 2, "--delay must be at most 10s, got 11s"),
    ] {
        let (code, _, stderr) = cluster.run_client(arguments).await;
        assert!(code == expected_code && stderr.contains(expected_message), "{arguments}: {code} {stderr}");
        for id in 1..=3 {
            assert!(cluster.wait_for_status(id).await.faults.is_empty(), "{arguments} changed node {id}");
        }
    }
    for (faults, expected_message) in [
        ("[{\"peer\":9,\"cut_in\":true}]", "node 9 is not a peer of this node (peers: 2, 3)"),
        ("[{\"peer\":2,\"loss\":2}]", "loss is 2"),
        ("[{\"peer\":2,\"cut\":true}]", "unknown field `cut`"),
    ] {
        let response = cluster.post_json(1, route::FAULTS, faults).await;
        let (status, text) = (response.status().as_u16(), response.text().await.unwrap());
        assert!(status == 400 && text.contains(expected_message), "{faults}: {status} {text}");
    }
    cluster.kill(3);
    let (code, _, stderr) = cluster.run_client("partition 1,2/3").await;
    assert!(code == 4 && stderr.contains("only partially applied") && stderr.contains("node 3:"), "{code} {stderr}");
    assert_eq!(cluster.wait_for_status(1).await.faults.len(), 1, "the reachable nodes should apply the partition");
    let (code, _, stderr) = cluster.run_client("heal").await;
    assert!(code == 4 && stderr.contains("node 3:"), "{code} {stderr}");
    assert!(cluster.wait_for_status(1).await.faults.is_empty());
}
