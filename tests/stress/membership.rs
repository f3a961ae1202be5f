//! Long sequences of membership changes, under load and with data loss.

use image_cloud_base::protocol::election::Cause;
use image_cloud_base::protocol::event::EventKind;
use image_cloud_base::protocol::membership::{Members, route};
use image_cloud_base::protocol::status::NodeState;
use testkit::membership::{
    Load, copy, follower, has_stopped_as_removed, has_stopped_as_removed_again, make, members, shown, voters, waits,
};
use testkit::{PATIENT, TestCluster, wait_for};

/// Grows from three nodes to four and then five under load. No request stalls, no data is lost, and all replicas
/// converge.
#[tokio::test(flavor = "multi_thread")]
async fn nodes_are_added_to_a_running_cluster_without_a_failed_call() {
    let _shared = testkit::MACHINE.read().await;
    let mut cluster = TestCluster::start(3, PATIENT).await;
    let load = Load::start(&cluster, &[1, 2, 3], 1);
    for (id, warning) in [(4, Some("4 voters survive the loss of 1")), (5, None)] {
        cluster.join(id, id);
        waits(&cluster, id).await;
        let stderr = make(&cluster, &cluster.change("add", id)).await;
        assert!(stderr.contains(&format!("node {id} is added")), "{stderr}");
        assert_eq!(stderr.contains("warning: "), warning.is_some(), "{stderr}");
        assert!(stderr.contains(warning.unwrap_or_default()), "{stderr}");
    }
    cluster.settled().await;
    load.end().await;
    assert_eq!(voters(&cluster).await.iter().map(|(node, _)| *node).collect::<Vec<_>>(), [1, 2, 3, 4, 5]);
    cluster.replicas_are_equal(&[1, 2, 3, 4, 5]).await;
    // The new nodes are voters: with two of the original three killed, the quorum depends on them.
    let leader = cluster.settled().await;
    cluster.kill(1);
    cluster.kill(2);
    let next = if leader.node.0 < 3 { cluster.settled_after(leader.term.0).await } else { cluster.settled().await };
    assert!([3, 4, 5].contains(&next.node.0));
    let at_the_new = format!("set after all --nodes {},{}", cluster.http_address(4), cluster.http_address(5));
    cluster.done(&at_the_new).await;
}

/// Two of three disks are lost. The surviving node cannot admit new members and reports how to recover.
#[tokio::test(flavor = "multi_thread")]
async fn a_majority_that_has_lost_its_data_is_named() {
    let _shared = testkit::MACHINE.read().await;
    let mut cluster = TestCluster::start(3, PATIENT).await;
    for id in [1, 2] {
        cluster.kill(id);
        cluster.wipe(id);
    }
    cluster.spawn(1);
    cluster.spawn(2);
    let words = "a majority of the members has lost its data (node 1, 2)";
    wait_for("the status says it", async || shown(&cluster).await.contains(words).then_some(())).await;
    wait_for("the log says it", async || cluster.log(3).contains(words).then_some(())).await;
    let (code, _, stderr) = cluster.client(&cluster.change("replace", 1)).await;
    assert!(code == 1 && stderr.contains(words), "{code}: {stderr}");

    // The loss is also reported if all nodes start together after the disks were wiped.
    (1..=3).for_each(|id| cluster.kill(id));
    [1, 2].into_iter().for_each(|id| cluster.wipe(id));
    (1..=3).for_each(|id| cluster.spawn(id));
    wait_for("the status says it again", async || shown(&cluster).await.contains(words).then_some(())).await;
}

/// A dead node is replaced by a process at a new address. Then a wiped node, which was started without `--join` and
/// therefore excluded, is replaced in place.
#[tokio::test(flavor = "multi_thread")]
async fn a_dead_node_is_replaced_elsewhere_and_a_wiped_one_in_its_place() {
    let _shared = testkit::MACHINE.read().await;
    let mut cluster = TestCluster::start(3, PATIENT).await;
    let load = Load::start(&cluster, &[1, 2, 3], 3);
    let dead = follower(&cluster).await;
    cluster.kill(dead);
    cluster.join(20 + dead, dead);
    waits(&cluster, 20 + dead).await;
    make(&cluster, &cluster.change("replace", 20 + dead)).await;
    cluster.settled().await;

    let leader = cluster.settled().await.node.0;
    let wiped = [1, 2, 3].into_iter().find(|id| ![dead, leader].contains(id)).unwrap();
    cluster.kill(wiped);
    cluster.wipe(wiped);
    cluster.spawn(wiped);
    wait_for("it says what is needed", async || {
        cluster.log(wiped).contains(&format!("members replace {wiped}")).then_some(())
    })
    .await;
    make(&cluster, &cluster.change("replace", wiped)).await;
    cluster.settled().await;
    load.end().await;
    let running = cluster.running();
    assert_eq!(running.len(), 3);
    cluster.replicas_are_equal(&running).await;
}

/// A node restarts from a stale copy of its data, such as a backup, and so has lost entries that it acknowledged. It
/// detects this and does not participate, even after another restart with no leader. The commands suggested by the
/// status restore it.
#[tokio::test(flavor = "multi_thread")]
async fn an_older_copy_of_a_members_data_keeps_out_until_it_is_replaced() {
    let _shared = testkit::MACHINE.read().await;
    let mut cluster = TestCluster::start(3, PATIENT).await;
    let id = follower(&cluster).await;
    let (data, backup) = (cluster.directory().join(format!("data/node-{id}")), cluster.directory().join("backup"));
    cluster.stop(id).await;
    copy(&data, &backup);
    cluster.spawn(id);
    cluster.settled().await;
    cluster.done("set after backup").await;
    cluster.replicas_are_equal(&[1, 2, 3]).await;
    cluster.stop(id).await;
    std::fs::remove_dir_all(&data).unwrap();
    copy(&backup, &data);
    cluster.spawn(id);
    let replace = format!("client members replace {id} {}", cluster.http_address(id));
    wait_for("the status says what to do", async || shown(&cluster).await.contains(&replace).then_some(())).await;

    // Now only the marker in the data directory identifies the data as stale. Without this node there is no quorum.
    cluster.kill(id);
    let leader = cluster.settled().await.node.0;
    cluster.kill(leader);
    cluster.spawn(id);
    let other = cluster.running().into_iter().find(|other| *other != id).unwrap();
    wait_for("a while without a leader", async || {
        let status = cluster.status(other).await?;
        assert_eq!(
            cluster.status(id).await.map_or(NodeState::Recovering, |status| status.state),
            NodeState::Recovering
        );
        status.without_quorum_ms.filter(|quiet| *quiet > 8_000)
    })
    .await;
    assert!(cluster.status_of(id).await.old_copy.is_some());
    cluster.spawn(leader);
    wait_for("two of three lead again", async || cluster.status(other).await?.coordinator).await;

    cluster.stop(id).await;
    std::fs::remove_dir_all(&data).unwrap();
    cluster.spawn(id);
    make(&cluster, &cluster.change("replace", id)).await;
    cluster.settled().await;
    assert!(!shown(&cluster).await.contains("members replace"));
    cluster.replicas_are_equal(&[1, 2, 3]).await;
    assert_eq!(cluster.client("get after").await.1.trim(), "backup");
}

/// Running node 2 is replaced by a process with an empty data directory and a new address. No request fails, and the
/// old node detects its replacement and exits. The change survives a full restart with the old configuration.
#[tokio::test(flavor = "multi_thread")]
async fn a_running_node_is_replaced_and_everything_comes_back_with_the_old_configuration() {
    let _shared = testkit::MACHINE.read().await;
    let mut cluster = TestCluster::start(3, PATIENT).await;
    let load = Load::start(&cluster, &[1, 2, 3], 2);
    cluster.join(12, 2);
    waits(&cluster, 12).await;
    make(&cluster, &cluster.change("replace", 12)).await;
    has_stopped_as_removed(&mut cluster, 2).await;
    cluster.settled().await;
    load.end().await;
    let elsewhere = cluster.http_address(12).to_string();
    assert_eq!(voters(&cluster).await[1], (2, elsewhere.clone()));
    cluster.replicas_are_equal(&[1, 3, 12]).await;
    let (_, stdout, _) = cluster.client("status").await;
    assert!(stdout.contains(&elsewhere), "clients find it: {stdout}");

    // The old incarnation detects its removal on every start.
    cluster.spawn(2);
    has_stopped_as_removed_again(&mut cluster, 2).await;
    for id in [1, 3, 12] {
        cluster.kill(id);
    }
    cluster.spawn(1);
    cluster.spawn(3);
    cluster.spawn_elsewhere(12, &[]);
    cluster.settled().await;
    cluster.done("set after restart").await;
    cluster.replicas_are_equal(&[1, 3, 12]).await;
    assert_eq!(voters(&cluster).await[1], (2, elsewhere));
}

/// Removes a follower and then the leader, which first transfers leadership and records the cause. No request fails,
/// and both nodes detect their removal and exit.
#[tokio::test(flavor = "multi_thread")]
async fn a_follower_and_the_leader_are_removed() {
    let _shared = testkit::MACHINE.read().await;
    let mut cluster = TestCluster::start(5, PATIENT).await;
    let load = Load::start(&cluster, &[1, 2, 3, 4, 5], 4);
    let first = cluster.settled().await;
    let leaves = follower(&cluster).await;
    make(&cluster, &format!("members remove {leaves}")).await;
    has_stopped_as_removed(&mut cluster, leaves).await;

    // Any node accepts the request over plain HTTP, and forwards it to the leader and then to its successor.
    let asked = follower(&cluster).await;
    let removal = format!("{{\"change\":\"remove\",\"node\":{}}}", first.node);
    wait_for("the leader is removed", async || {
        let answer = cluster.post_json(asked, route::MEMBERS, &removal).await;
        let is_done = answer.status().is_success();
        println!("{}", answer.text().await.unwrap_or_default());
        is_done.then_some(())
    })
    .await;
    has_stopped_as_removed(&mut cluster, first.node.0).await;
    let second = cluster.settled_after(first.term.0).await;
    load.end().await;
    let running = cluster.running();
    assert_eq!(voters(&cluster).await.into_iter().map(|(node, _)| node).collect::<Vec<_>>(), running);
    cluster.replicas_are_equal(&running).await;
    let causes: Vec<Cause> = cluster
        .events(second.node.0)
        .await
        .into_iter()
        .filter_map(|event| match event.what {
            EventKind::Elected(result) => Some(result.cause),
            _ => None,
        })
        .collect();
    assert_eq!(causes.last(), Some(&Cause::MembershipChange), "{causes:?}");
}

/// Host names work wherever IP addresses do. Addresses are compared as written, so a different spelling of the same
/// node's address counts as a move.
#[tokio::test(flavor = "multi_thread")]
async fn members_are_found_by_name() {
    let _shared = testkit::MACHINE.read().await;
    let mut cluster = TestCluster::configure(3, "");
    let file = cluster.directory().join("cluster.toml");
    let named = std::fs::read_to_string(&file).unwrap().replace("127.0.0.1", "localhost");
    std::fs::write(&file, named).unwrap();
    (1..=3).for_each(|id| cluster.spawn(id));
    let first = cluster.settled().await;
    cluster.done("set color blue").await;

    cluster.join(4, 4);
    waits(&cluster, 4).await;
    let by_name = |change: &str| cluster.change(change, 4).replace("127.0.0.1", "localhost");
    cluster.done(&by_name("add")).await;
    let places = |members: Members| members.members.into_iter().map(|member| member.address).collect::<Vec<_>>();
    let ports = [1, 2, 3, 4].map(|id| cluster.http_address(id).port());
    assert_eq!(places(members(&cluster).await), ports.map(|port| format!("localhost:{port}")));
    let (code, _, stderr) = cluster.client(&by_name("add").replace(" 4 ", " 5 ")).await;
    assert!(code == 1 && stderr.contains("overlaps with node 4"), "{stderr}");
    cluster.done(&cluster.change("replace", 4)).await;
    assert_eq!(places(members(&cluster).await)[3], cluster.http_address(4).to_string());

    cluster.kill(first.node.0);
    cluster.settled_after(first.term.0).await;
    cluster.done("set color red").await;
    cluster.replicas_are_equal(&cluster.running()).await;
}

/// A member that was offline while all others were replaced discovers the new members, although none of them is in its
/// log.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_was_away_learns_who_the_others_are() {
    let _shared = testkit::MACHINE.read().await;
    let mut cluster = TestCluster::start(3, PATIENT).await;
    let away = follower(&cluster).await;
    cluster.kill(away);
    let others: Vec<u16> = cluster.running();
    for id in &others {
        cluster.join(10 + id, *id);
        waits(&cluster, 10 + id).await;
        make(&cluster, &cluster.change("replace", 10 + id)).await;
        has_stopped_as_removed(&mut cluster, *id).await;
    }
    cluster.spawn(away);
    cluster.settled().await;
    cluster.replicas_are_equal(&cluster.running()).await;
}

/// To replace the leader, it first transfers leadership, and its successor applies the change.
#[tokio::test(flavor = "multi_thread")]
async fn the_leader_is_replaced() {
    let _shared = testkit::MACHINE.read().await;
    let mut cluster = TestCluster::start(3, PATIENT).await;
    let load = Load::start(&cluster, &[1, 2, 3], 5);
    let leader = cluster.settled().await.node.0;
    cluster.join(10 + leader, leader);
    waits(&cluster, 10 + leader).await;
    make(&cluster, &cluster.change("replace", 10 + leader)).await;
    has_stopped_as_removed(&mut cluster, leader).await;
    cluster.settled().await;
    load.end().await;
    cluster.replicas_are_equal(&cluster.running()).await;
}
