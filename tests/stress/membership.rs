//! Long sequences of membership changes, under load and with data loss.

use image_cloud_protocol::election::ElectionCause;
use image_cloud_protocol::event::NodeEventKind;
use image_cloud_protocol::membership::{MemberList, route};
use image_cloud_protocol::status::NodeState;
use testkit::membership::{
    BackgroundLoad, assert_exited_as_removed, assert_removed_exit_code, change_membership, fetch_members, follower,
    restart_from_stale_copy, status_output, voters, wait_until_responsive,
};
use testkit::{RELAXED_TIMINGS, TestCluster, wait_for};

/// Grows from three nodes to four and then five under load. No request stalls, no data is lost, and all replicas
/// converge.
#[tokio::test(flavor = "multi_thread")]
async fn adding_nodes_under_load_fails_no_requests() {
    let _shared = testkit::HOST_LOCK.read().await;
    let mut cluster = TestCluster::start(3, RELAXED_TIMINGS).await;
    let load = BackgroundLoad::start(&cluster, &[1, 2, 3], 1);
    for (id, warning) in [(4, Some("4 voters have a failure tolerance of 1")), (5, None)] {
        cluster.join(id, id);
        wait_until_responsive(&cluster, id).await;
        let stderr = change_membership(&cluster, &cluster.membership_command("add", id)).await;
        assert!(stderr.contains(&format!("node {id} added")), "{stderr}");
        assert_eq!(stderr.contains("warning: "), warning.is_some(), "{stderr}");
        assert!(stderr.contains(warning.unwrap_or_default()), "{stderr}");
    }
    cluster.wait_until_stable().await;
    load.finish().await;
    assert_eq!(voters(&cluster).await.iter().map(|(node, _)| *node).collect::<Vec<_>>(), [1, 2, 3, 4, 5]);
    cluster.assert_replicas_converge(&[1, 2, 3, 4, 5]).await;
    // The new nodes are voters: with two of the original three killed, the quorum depends on them.
    let leader = cluster.wait_until_stable().await;
    cluster.kill(1);
    cluster.kill(2);
    let next = if leader.node.0 < 3 {
        cluster.wait_until_stable_after(leader.term.0).await
    } else {
        cluster.wait_until_stable().await
    };
    assert!([3, 4, 5].contains(&next.node.0));
    let set_via_new_nodes = format!("set after all --nodes {},{}", cluster.http_address(4), cluster.http_address(5));
    cluster.run_client_ok(&set_via_new_nodes).await;
}

/// Two of three disks are lost. The surviving node cannot admit new members and reports how to recover.
#[tokio::test(flavor = "multi_thread")]
async fn data_loss_on_majority_is_reported() {
    let _shared = testkit::HOST_LOCK.read().await;
    let mut cluster = TestCluster::start(3, RELAXED_TIMINGS).await;
    for id in [1, 2] {
        cluster.kill(id);
        cluster.wipe(id);
    }
    cluster.spawn(1);
    cluster.spawn(2);
    let expected = "a majority of the members has lost its data (node 1, 2)";
    wait_for("the status reports the data loss", async || {
        status_output(&cluster).await.contains(expected).then_some(())
    })
    .await;
    wait_for("the log reports the data loss", async || cluster.log(3).contains(expected).then_some(())).await;
    let (code, _, stderr) = cluster.run_client(&cluster.membership_command("replace", 1)).await;
    assert!(code == 1 && stderr.contains(expected), "{code}: {stderr}");

    // The loss is also reported if all nodes start together after the disks were wiped.
    (1..=3).for_each(|id| cluster.kill(id));
    [1, 2].into_iter().for_each(|id| cluster.wipe(id));
    (1..=3).for_each(|id| cluster.spawn(id));
    wait_for("the status reports the data loss again", async || {
        status_output(&cluster).await.contains(expected).then_some(())
    })
    .await;
}

/// A dead node is replaced by a process at a new address. Then a wiped node, which was started without `--join` and
/// therefore excluded, is replaced in place.
#[tokio::test(flavor = "multi_thread")]
async fn dead_and_wiped_nodes_can_be_replaced() {
    let _shared = testkit::HOST_LOCK.read().await;
    let mut cluster = TestCluster::start(3, RELAXED_TIMINGS).await;
    let load = BackgroundLoad::start(&cluster, &[1, 2, 3], 3);
    let dead = follower(&cluster).await;
    cluster.kill(dead);
    cluster.join(20 + dead, dead);
    wait_until_responsive(&cluster, 20 + dead).await;
    change_membership(&cluster, &cluster.membership_command("replace", 20 + dead)).await;
    cluster.wait_until_stable().await;

    let leader = cluster.wait_until_stable().await.node.0;
    let wiped = [1, 2, 3].into_iter().find(|id| ![dead, leader].contains(id)).unwrap();
    cluster.kill(wiped);
    cluster.wipe(wiped);
    cluster.spawn(wiped);
    wait_for("the wiped node logs the replacement command", async || {
        cluster.log(wiped).contains(&format!("members replace {wiped}")).then_some(())
    })
    .await;
    change_membership(&cluster, &cluster.membership_command("replace", wiped)).await;
    cluster.wait_until_stable().await;
    load.finish().await;
    let running = cluster.running();
    assert_eq!(running.len(), 3);
    cluster.assert_replicas_converge(&running).await;
}

/// A node restarts from a stale copy of its data, such as a backup, and so has lost entries that it acknowledged. It
/// detects this and does not participate, even after another restart with no leader. The commands suggested by the
/// status restore it.
#[tokio::test(flavor = "multi_thread")]
async fn node_with_stale_data_is_fenced_until_replaced() {
    let _shared = testkit::HOST_LOCK.read().await;
    let mut cluster = TestCluster::start(3, RELAXED_TIMINGS).await;
    let id = follower(&cluster).await;
    let data = restart_from_stale_copy(&mut cluster, id).await;
    let replace_hint = format!("client members replace {id} {}", cluster.http_address(id));
    wait_for("the status suggests the replacement command", async || {
        status_output(&cluster).await.contains(&replace_hint).then_some(())
    })
    .await;

    // Now only the marker in the data directory identifies the data as stale. Without this node there is no quorum.
    cluster.kill(id);
    let leader = cluster.wait_until_stable().await.node.0;
    cluster.kill(leader);
    cluster.spawn(id);
    let live_node = cluster.running().into_iter().find(|live_node| *live_node != id).unwrap();
    wait_for("there has been no quorum for 8 s", async || {
        let status = cluster.status(live_node).await?;
        assert_eq!(
            cluster.status(id).await.map_or(NodeState::Recovering, |status| status.state),
            NodeState::Recovering
        );
        status.without_quorum_ms.filter(|elapsed_ms| *elapsed_ms > 8_000)
    })
    .await;
    assert!(cluster.wait_for_status(id).await.old_copy.is_some());
    cluster.spawn(leader);
    wait_for("the other two nodes elect a coordinator", async || cluster.status(live_node).await?.coordinator).await;

    cluster.stop(id).await;
    std::fs::remove_dir_all(&data).unwrap();
    cluster.spawn(id);
    change_membership(&cluster, &cluster.membership_command("replace", id)).await;
    cluster.wait_until_stable().await;
    assert!(!status_output(&cluster).await.contains("members replace"));
    cluster.assert_replicas_converge(&[1, 2, 3]).await;
    assert_eq!(cluster.run_client("get after").await.1.trim(), "backup");
}

/// Running node 2 is replaced by a process with an empty data directory and a new address. No request fails, and the
/// old node detects its replacement and exits. The change survives a full restart with the old configuration.
#[tokio::test(flavor = "multi_thread")]
async fn replacement_survives_restart_with_old_config() {
    let _shared = testkit::HOST_LOCK.read().await;
    let mut cluster = TestCluster::start(3, RELAXED_TIMINGS).await;
    let load = BackgroundLoad::start(&cluster, &[1, 2, 3], 2);
    cluster.join(12, 2);
    wait_until_responsive(&cluster, 12).await;
    change_membership(&cluster, &cluster.membership_command("replace", 12)).await;
    assert_exited_as_removed(&mut cluster, 2).await;
    cluster.wait_until_stable().await;
    load.finish().await;
    let new_address = cluster.http_address(12).to_string();
    assert_eq!(voters(&cluster).await[1], (2, new_address.clone()));
    cluster.assert_replicas_converge(&[1, 3, 12]).await;
    let (_, stdout, _) = cluster.run_client("status").await;
    assert!(stdout.contains(&new_address), "clients should discover the new address: {stdout}");

    // The old incarnation detects its removal on every start.
    cluster.spawn(2);
    assert_removed_exit_code(&mut cluster, 2).await;
    for id in [1, 3, 12] {
        cluster.kill(id);
    }
    cluster.spawn(1);
    cluster.spawn(3);
    cluster.spawn_unconfigured(12, &[]);
    cluster.wait_until_stable().await;
    cluster.run_client_ok("set after restart").await;
    cluster.assert_replicas_converge(&[1, 3, 12]).await;
    assert_eq!(voters(&cluster).await[1], (2, new_address));
}

/// Removes a follower and then the leader, which first transfers leadership and records the cause. No request fails,
/// and both nodes detect their removal and exit.
#[tokio::test(flavor = "multi_thread")]
async fn follower_and_leader_can_be_removed() {
    let _shared = testkit::HOST_LOCK.read().await;
    let mut cluster = TestCluster::start(5, RELAXED_TIMINGS).await;
    let load = BackgroundLoad::start(&cluster, &[1, 2, 3, 4, 5], 4);
    let first = cluster.wait_until_stable().await;
    let removed_follower = follower(&cluster).await;
    change_membership(&cluster, &format!("members remove {removed_follower}")).await;
    assert_exited_as_removed(&mut cluster, removed_follower).await;

    // Any node accepts the request over plain HTTP, and forwards it to the leader and then to its successor.
    let contact_node = follower(&cluster).await;
    let removal = format!("{{\"change\":\"remove\",\"node\":{}}}", first.node);
    wait_for("the leader is removed", async || {
        let response = cluster.post_json(contact_node, route::MEMBERS, &removal).await;
        let is_success = response.status().is_success();
        println!("{}", response.text().await.unwrap_or_default());
        is_success.then_some(())
    })
    .await;
    assert_exited_as_removed(&mut cluster, first.node.0).await;
    let second = cluster.wait_until_stable_after(first.term.0).await;
    load.finish().await;
    let running = cluster.running();
    assert_eq!(voters(&cluster).await.into_iter().map(|(node, _)| node).collect::<Vec<_>>(), running);
    cluster.assert_replicas_converge(&running).await;
    let causes: Vec<ElectionCause> = cluster
        .events(second.node.0)
        .await
        .into_iter()
        .filter_map(|event| match event.what {
            NodeEventKind::Elected(result) => Some(result.cause),
            _ => None,
        })
        .collect();
    assert_eq!(causes.last(), Some(&ElectionCause::MembershipChange), "{causes:?}");
}

/// Host names work wherever IP addresses do. Addresses are compared as written, so a different spelling of the same
/// node's address counts as a move.
#[tokio::test(flavor = "multi_thread")]
async fn members_can_use_host_names() {
    let _shared = testkit::HOST_LOCK.read().await;
    let mut cluster = TestCluster::configure(3, "");
    let config_path = cluster.directory().join("cluster.toml");
    let config = std::fs::read_to_string(&config_path).unwrap().replace("127.0.0.1", "localhost");
    std::fs::write(&config_path, config).unwrap();
    (1..=3).for_each(|id| cluster.spawn(id));
    let first = cluster.wait_until_stable().await;
    cluster.run_client_ok("set color blue").await;

    cluster.join(4, 4);
    wait_until_responsive(&cluster, 4).await;
    let change_by_host_name = |change: &str| cluster.membership_command(change, 4).replace("127.0.0.1", "localhost");
    cluster.run_client_ok(&change_by_host_name("add")).await;
    let addresses = |members: MemberList| members.members.into_iter().map(|member| member.address).collect::<Vec<_>>();
    let ports = [1, 2, 3, 4].map(|id| cluster.http_address(id).port());
    assert_eq!(addresses(fetch_members(&cluster).await), ports.map(|port| format!("localhost:{port}")));
    let (code, _, stderr) = cluster.run_client(&change_by_host_name("add").replace(" 4 ", " 5 ")).await;
    assert!(code == 1 && stderr.contains("conflicts with node 4"), "{stderr}");
    cluster.run_client_ok(&cluster.membership_command("replace", 4)).await;
    assert_eq!(addresses(fetch_members(&cluster).await)[3], cluster.http_address(4).to_string());

    cluster.kill(first.node.0);
    cluster.wait_until_stable_after(first.term.0).await;
    cluster.run_client_ok("set color red").await;
    cluster.assert_replicas_converge(&cluster.running()).await;
}

/// A member that was offline while all others were replaced discovers the new members, although none of them is in its
/// log.
#[tokio::test(flavor = "multi_thread")]
async fn offline_member_discovers_replaced_peers() {
    let _shared = testkit::HOST_LOCK.read().await;
    let mut cluster = TestCluster::start(3, RELAXED_TIMINGS).await;
    let offline = follower(&cluster).await;
    cluster.kill(offline);
    let peers: Vec<u16> = cluster.running();
    for id in &peers {
        cluster.join(10 + id, *id);
        wait_until_responsive(&cluster, 10 + id).await;
        change_membership(&cluster, &cluster.membership_command("replace", 10 + id)).await;
        assert_exited_as_removed(&mut cluster, *id).await;
    }
    cluster.spawn(offline);
    cluster.wait_until_stable().await;
    cluster.assert_replicas_converge(&cluster.running()).await;
}

/// To replace the leader, it first transfers leadership, and its successor applies the change.
#[tokio::test(flavor = "multi_thread")]
async fn leader_can_be_replaced() {
    let _shared = testkit::HOST_LOCK.read().await;
    let mut cluster = TestCluster::start(3, RELAXED_TIMINGS).await;
    let load = BackgroundLoad::start(&cluster, &[1, 2, 3], 5);
    let leader = cluster.wait_until_stable().await.node.0;
    cluster.join(10 + leader, leader);
    wait_until_responsive(&cluster, 10 + leader).await;
    change_membership(&cluster, &cluster.membership_command("replace", 10 + leader)).await;
    assert_exited_as_removed(&mut cluster, leader).await;
    cluster.wait_until_stable().await;
    load.finish().await;
    cluster.assert_replicas_converge(&cluster.running()).await;
}
