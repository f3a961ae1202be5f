//! Failover tests with real processes on loopback: crashes, pauses, simulated failures and restarts.

use std::time::Duration;

use image_cloud_base::config::secrets::read_cluster_key;
use image_cloud_base::protocol::event::EventKind;
use image_cloud_base::protocol::job::route;
use image_cloud_base::protocol::kv::route as kv;
use image_cloud_base::protocol::status::NodeState;
use image_cloud_image::{ClusterKey, Limits};
use rustix::process::Signal;
use testkit::{PATIENT, TestCluster, picture, wait_for};

/// Seals an image on the given node and asserts that the cluster key unseals it to the original bytes.
async fn seals(cluster: &TestCluster, id: u16) {
    let original = picture(id as u8);
    let response = cluster.post(id, &format!("{}?name=p.png", route::SEAL), original.clone()).await.unwrap();
    let status = response.status();
    let body = response.bytes().await.unwrap();
    assert!(status.is_success(), "{status}: {}", String::from_utf8_lossy(&body));
    let key = read_cluster_key(&cluster.directory().join("data/cluster/cluster.key")).unwrap();
    let opened = image_cloud_image::unseal(&body, &ClusterKey::new(key.0), &Limits::default()).unwrap();
    assert!(opened.original == original && opened.name == "p.png");
}

/// E2: after `kill -9` of the coordinator, a new one is confirmed in a later term and the killed node rejoins.
#[tokio::test(flavor = "multi_thread")]
async fn a_killed_coordinator_is_replaced_and_comes_back() {
    let mut cluster = TestCluster::start(3, PATIENT).await;
    let first = cluster.settled().await;
    for id in 1..=3 {
        seals(&cluster, id).await;
    }
    cluster.kill(first.node.0);
    let second = cluster.settled_after(first.term.0).await;
    assert_ne!(first.node, second.node);
    for id in cluster.running() {
        seals(&cluster, id).await;
    }
    cluster.spawn(first.node.0);
    let third = cluster.settled().await;
    assert_eq!(third, second, "a node that comes back deposes nobody");
    let follower = (1..=3).find(|id| ![first.node.0, second.node.0].contains(id)).unwrap();
    cluster.stop(follower).await;
    cluster.spawn(follower);
    assert_eq!(cluster.settled().await, second, "neither does a restarted follower");
    for id in 1..=3 {
        assert_eq!(cluster.status_of(id).await.term, second.term, "node {id}");
    }
    cluster.won_terms(&[1, 2, 3]).await;
    for id in 1..=3 {
        cluster.stop(id).await;
    }
}

/// E3: a coordinator paused with SIGSTOP is replaced, and follows the new one when it resumes.
#[tokio::test(flavor = "multi_thread")]
async fn a_paused_coordinator_is_replaced_and_follows_when_it_goes_on() {
    let mut cluster = TestCluster::start(3, PATIENT).await;
    let first = cluster.settled().await;
    cluster.signal(first.node.0, Signal::STOP);
    let others: Vec<u16> = cluster.running().into_iter().filter(|id| *id != first.node.0).collect();
    // The follower forwards the write to the paused coordinator, then retries with the new one, which commits it.
    let written = cluster.post_json(others[0], kv::KV, r#"{"operations":[{"op":"add","key":"visits","by":1}]}"#).await;
    assert_eq!(written.status().as_u16(), 200, "{}", written.text().await.unwrap());
    let second = wait_for("both others confirm another coordinator", async || {
        let a = cluster.status(others[0]).await?.coordinator?;
        let b = cluster.status(others[1]).await?.coordinator?;
        (a == b && a.term > first.term).then_some(a)
    })
    .await;
    cluster.signal(first.node.0, Signal::CONT);
    assert_eq!(cluster.settled_after(first.term.0).await, second);
    let visits = reqwest::get(format!("{}{}/visits", cluster.url(first.node.0), kv::KV)).await.unwrap();
    assert_eq!(visits.text().await.unwrap(), "1", "done once");
    cluster.won_terms(&[1, 2, 3]).await;
    cluster.stop(first.node.0).await;
}

/// E1, E7: with real jobs running, the least loaded node is elected. The logged result lists each node's load and marks
/// the winner.
#[tokio::test(flavor = "multi_thread")]
async fn the_lowest_load_wins_and_the_printed_list_shows_it() {
    let mut cluster =
        TestCluster::start(3, &format!("{PATIENT}[jobs]\nworkers = 1\nsimulated_delay_ms = 60000\n")).await;
    let first = cluster.settled().await;
    let others: Vec<u16> = cluster.running().into_iter().filter(|id| *id != first.node.0).collect();
    let (busy, idle) = (others[0], others[1]);
    // Load the node with the lower ID, so that an ID tie-break cannot be mistaken for a load-based decision.
    let work: Vec<_> = (0..4)
        .map(|seed| {
            let (url, image) = (cluster.url(busy) + route::SEAL, picture(seed));
            tokio::spawn(async move { reqwest::Client::new().post(url).body(image).send().await })
        })
        .collect();
    wait_for("the busy node's load is above 2", async || {
        (f64::from(cluster.status(busy).await?.load) > 2.0).then_some(())
    })
    .await;
    cluster.kill(first.node.0);
    let second = cluster.settled_after(first.term.0).await;
    assert_eq!(second.node.0, idle);
    let log = cluster.log(idle);
    let printed = log.split(&format!("Election result, term {}", second.term)).nth(1).expect("the result is printed");
    let lines: Vec<&str> = printed.lines().filter(|line| line.trim_start().starts_with("node ")).collect();
    assert!(lines[0].contains(&format!("node {idle}")) && lines[0].contains("[COORDINATOR]"), "{lines:?}");
    assert!(lines[1].contains(&format!("node {busy}")) && !lines[1].contains("[COORDINATOR]"), "{lines:?}");
    for task in work {
        task.abort();
    }
}

/// A failed coordinator stops responding and is replaced. It recovers through `StateSync` and becomes Active again.
#[tokio::test(flavor = "multi_thread")]
async fn a_failed_node_is_silent_and_recovers_by_state_sync() {
    let cluster = TestCluster::start(3, PATIENT).await;
    let first = cluster.settled().await;
    let failed = first.node.0;
    // Long enough for the other nodes to elect a new coordinator.
    cluster.fail(failed, Duration::from_secs(8)).await;
    assert!(cluster.status(failed).await.is_none(), "a Failed node answered");
    let other = cluster.running().into_iter().find(|id| *id != failed).unwrap();
    let second = wait_for("the others confirm a new coordinator", async || {
        let coordinator = cluster.status(other).await?.coordinator?;
        (coordinator.term > first.term).then_some(coordinator)
    })
    .await;
    seals(&cluster, other).await;
    assert_eq!(cluster.settled_after(first.term.0).await, second, "the returning node deposes nobody");
    let transitions: Vec<(NodeState, NodeState)> = cluster
        .events(failed)
        .await
        .into_iter()
        .filter_map(|event| match event.what {
            EventKind::StateChanged { from, to, .. } => Some((from, to)),
            _ => None,
        })
        .collect();
    use NodeState::{Active, Failed, Recovering};
    assert_eq!(transitions[1..], [(Active, Failed), (Failed, Recovering), (Recovering, Active)]);
    let synced_by = cluster.events(failed).await.into_iter().rev().find_map(|event| match event.what {
        EventKind::Recovered { from, entries, .. } => Some((from, entries)),
        _ => None,
    });
    let (from, entries) = synced_by.unwrap();
    assert!(from.is_some_and(|from| from.0 != failed) && entries > 0, "{synced_by:?}");
}

/// A node stays Recovering and rejects jobs until it receives a `StateSync` response.
#[tokio::test(flavor = "multi_thread")]
async fn while_state_sync_is_held_back_the_node_stays_recovering_without_jobs() {
    let cluster = TestCluster::start(3, "[recovery]\njobs_only_after_ms = 600000\n").await;
    let coordinator = cluster.settled().await.node.0;
    let failed = cluster.running().into_iter().find(|id| *id != coordinator).unwrap();
    let others: Vec<u16> = cluster.running().into_iter().filter(|id| *id != failed).collect();
    cluster.fail(failed, Duration::from_secs(2)).await;
    // Paused processes accept the request but never respond.
    for id in &others {
        cluster.signal(*id, Signal::STOP);
    }
    wait_for("the failure is over", async || {
        (cluster.status(failed).await?.state == NodeState::Recovering).then_some(())
    })
    .await;
    let end = image_cloud_base::time::now() + Duration::from_secs(1);
    while image_cloud_base::time::now() < end {
        let response = cluster.post(failed, route::SEAL, picture(1)).await.unwrap();
        assert_eq!(response.status().as_u16(), 503);
        let status = cluster.status_of(failed).await;
        assert_eq!((status.state, status.jobs_done), (NodeState::Recovering, 0));
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    for id in &others {
        cluster.signal(*id, Signal::CONT);
    }
    cluster.settled().await;
    seals(&cluster, failed).await;
}

/// Jobs do not depend on the ledger: without a quorum, no coordinator is confirmed but sealing continues.
#[tokio::test(flavor = "multi_thread")]
async fn without_a_majority_sealing_goes_on_and_no_coordinator_is_confirmed() {
    let mut cluster = TestCluster::start(3, "").await;
    let first = cluster.settled().await;
    let survivor = cluster.running().into_iter().find(|id| *id != first.node.0).unwrap();
    // Kill both simultaneously, or the second could vote for the survivor before it dies.
    let lost: Vec<u16> = cluster.running().into_iter().filter(|id| *id != survivor).collect();
    lost.iter().for_each(|id| cluster.signal(*id, Signal::KILL));
    lost.iter().for_each(|id| cluster.kill(*id));
    wait_for("the survivor knows no coordinator", async || {
        cluster.status(survivor).await?.coordinator.is_none().then_some(())
    })
    .await;
    seals(&cluster, survivor).await;
    assert_eq!(cluster.status_of(survivor).await.coordinator, None);
    cluster.spawn(first.node.0);
    cluster.settled_after(first.term.0).await;
}

/// E5: two of three nodes fail and recover simultaneously without deadlocking.
#[tokio::test(flavor = "multi_thread")]
async fn two_of_three_failed_and_recovering_together_find_a_coordinator() {
    let cluster = TestCluster::start(3, "").await;
    let first = cluster.settled().await;
    let other = cluster.running().into_iter().find(|id| *id != first.node.0).unwrap();
    cluster.fail(first.node.0, Duration::from_secs(1)).await;
    cluster.fail(other, Duration::from_secs(1)).await;
    // The former coordinator may resume in its old term, because no election could succeed in the meantime.
    assert!(cluster.settled().await.term >= first.term);
    cluster.won_terms(&[1, 2, 3]).await;
}

/// After all three nodes are killed and restarted together, they recover their logs and confirm a coordinator in a
/// later term.
#[tokio::test(flavor = "multi_thread")]
async fn all_three_restarted_at_once_find_a_coordinator() {
    let mut cluster = TestCluster::start(3, "").await;
    let first = cluster.settled().await;
    let cluster_id = cluster.status_of(1).await.cluster_id;
    for id in 1..=3 {
        cluster.kill(id);
    }
    for id in 1..=3 {
        cluster.spawn(id);
    }
    cluster.settled_after(first.term.0).await;
    assert!(cluster_id.is_some());
    assert_eq!(cluster.status_of(2).await.cluster_id, cluster_id, "the cluster keeps its name");
}

/// A single-node cluster recovers from a failure even though it has no peer to sync from.
#[tokio::test(flavor = "multi_thread")]
async fn a_single_node_comes_back_from_a_failure() {
    let cluster = TestCluster::start(1, "").await;
    let first = cluster.settled().await;
    cluster.fail(1, Duration::from_millis(500)).await;
    assert_eq!(cluster.settled().await, first);
    seals(&cluster, 1).await;
}

/// E0: a wiped node could vote twice under its old ID, so it does not participate and logs how to replace it.
#[tokio::test(flavor = "multi_thread")]
async fn a_wiped_node_keeps_out_and_says_what_is_needed() {
    let mut cluster = TestCluster::start(3, PATIENT).await;
    let coordinator = cluster.settled().await;
    let wiped = cluster.running().into_iter().find(|id| *id != coordinator.node.0).unwrap();
    cluster.stop(wiped).await;
    std::fs::remove_dir_all(cluster.directory().join(format!("data/node-{wiped}"))).unwrap();
    cluster.spawn(wiped);
    let needed = format!("members replace {wiped}");
    wait_for("the wiped node says what is needed", async || cluster.log(wiped).contains(&needed).then_some(())).await;
    let status = cluster.status_of(wiped).await;
    assert_eq!((status.state, status.last_log.length), (NodeState::Recovering, 0));
    assert_eq!(cluster.status_of(coordinator.node.0).await.coordinator, Some(coordinator));
}

/// The `raft` strategy starts elections on Raft's own timeouts and otherwise shares its code with the default strategy.
#[tokio::test(flavor = "multi_thread")]
async fn with_strategy_raft_a_killed_coordinator_is_replaced_too() {
    let mut cluster = TestCluster::start(3, "[election]\nstrategy = \"raft\"\n").await;
    let first = cluster.settled().await;
    cluster.kill(first.node.0);
    let second = cluster.settled_after(first.term.0).await;
    assert_ne!(first.node, second.node);
}
