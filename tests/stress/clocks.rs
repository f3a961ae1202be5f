//! Clock skew test: one node's wall clock temporarily jumps a month ahead. No user loses rights or access, and the
//! leader reports the skew. The clock is faked by the interposer (`crates/testkit/src/interposer/`).

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::time::Duration;

use image_cloud_base::protocol::event::EventKind;
use image_cloud_base::protocol::problem::ProblemCode;
use image_cloud_base::protocol::sharing::route;
use image_cloud_base::time::unix_millis;
use testkit::users::{Person, fresh_id};
use testkit::{TestCluster, picture, wait_for};

const DAY_S: u64 = 24 * 3600;
const MONTH_S: u64 = 30 * DAY_S;

/// Starts a node whose clock offset can be changed with [`set_clock`].
fn spawn(cluster: &mut TestCluster, node: u16) {
    let ahead = cluster.directory().join(format!("clock-{node}"));
    fs::write(&ahead, 0_u64.to_ne_bytes()).unwrap();
    cluster.spawn_in(node, &[("LD_PRELOAD", testkit::interposer::clock()), ("CLOCK_AHEAD", ahead)]);
}

fn set_clock(cluster: &TestCluster, node: u16, ahead_s: u64) {
    let file = File::options().write(true).open(cluster.directory().join(format!("clock-{node}"))).unwrap();
    file.write_all_at(&ahead_s.to_ne_bytes(), 0).unwrap();
}

/// Waits until the leader reports exactly these clock warnings, and returns the leader.
async fn leader_says(cluster: &TestCluster, words: &[&str]) -> u16 {
    wait_for(&format!("the leader says {words:?}"), async || {
        let leader = cluster.settled().await.node.0;
        let said = cluster.status(leader).await?.wrong_clocks;
        (said.iter().map(ToString::to_string).collect::<Vec<_>>() == words).then_some(leader)
    })
    .await
}

/// Asserts on every node that Alice can grant rights for a week, that Bob can use them, and that a request timestamped
/// a month ahead is rejected.
async fn all_is_well(cluster: &TestCluster, alice: &Person, bob: &Person, sealed_before: &[u8]) {
    let (original, now) = (picture(1), unix_millis());
    let rights = format!("&to=bob%3D1&expires={}", now + 7 * DAY_S * 1000);
    assert_eq!(bob.view(cluster, sealed_before).await.unwrap(), original);
    for url in cluster.urls() {
        let sealed = alice.seal(&url, &original, &rights).await.unwrap();
        assert_eq!(bob.view(cluster, &sealed).await.unwrap(), original);
        let early = bob.ask_at("GET", route::IMAGES, Vec::new(), fresh_id(), now + MONTH_S * 1000);
        assert_eq!(bob.send_for_bytes(&url, &early).await.unwrap_err().code, ProblemCode::SignatureRefused);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn one_wrong_clock_changes_no_right_and_is_named() {
    let _shared = testkit::MACHINE.read().await;
    let mut cluster = TestCluster::configure(3, "");
    (1..=3).for_each(|node| spawn(&mut cluster, node));
    let wrong = cluster.settled().await.node.0;
    let alice = Person::register(&cluster, "alice", 1).await;
    let bob = Person::register(&cluster, "bob", 2).await;
    let rights = format!("&to=bob%3D10&expires={}", unix_millis() + 7 * DAY_S * 1000);
    let sealed = alice.seal(&cluster.url(wrong), &picture(1), &rights).await.unwrap();

    set_clock(&cluster, wrong, MONTH_S);
    let words = format!("the clock of node {wrong} is 30 days ahead");
    let leader = leader_says(&cluster, &[&words]).await;
    let is_named = |event: &EventKind| matches!(event, EventKind::Alarm { text } if *text == words);
    assert!(cluster.events(leader).await.iter().any(|event| is_named(&event.what)));
    assert!(cluster.log(leader).contains(&words));
    assert!(cluster.client("status").await.1.contains(&words));
    all_is_well(&cluster, &alice, &bob, &sealed).await;

    // Repeat with another leader, while the skewed node still serves requests.
    cluster.fail(wrong, Duration::from_secs(1)).await;
    wait_for("another node leads", async || (cluster.settled().await.node.0 != wrong).then_some(())).await;
    leader_says(&cluster, &[&words]).await;
    all_is_well(&cluster, &alice, &bob, &sealed).await;

    set_clock(&cluster, wrong, 0);
    leader_says(&cluster, &[]).await;
    all_is_well(&cluster, &alice, &bob, &sealed).await;
    cluster.replicas_are_equal(&[1, 2, 3]).await;
}
