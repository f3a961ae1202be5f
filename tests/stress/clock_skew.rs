//! Clock skew test: one node's wall clock temporarily jumps a month ahead. No user loses rights or access, and the
//! leader reports the skew. The clock is faked by the interposer (`crates/testkit/src/ld_preload/`).

use std::fs;
use std::time::Duration;

use image_cloud_base::time::unix_millis;
use image_cloud_protocol::event::NodeEventKind;
use image_cloud_protocol::problem_details::ProblemCode;
use image_cloud_protocol::sharing_api::{UserList, route};
use testkit::files::overwrite_in_place;
use testkit::users::{TestUser, unique_request_id};
use testkit::{SharingFixture, TestCluster, test_png, wait_for};

const DAY_S: u64 = 24 * 3600;
const MONTH_S: u64 = 30 * DAY_S;

/// Starts a node whose clock offset can be changed with [`set_clock_offset`].
fn spawn(cluster: &mut TestCluster, node: u16) {
    let offset_file = cluster.directory().join(format!("clock-{node}"));
    fs::write(&offset_file, 0_u64.to_ne_bytes()).unwrap();
    let command = cluster.node_command(node).preload(&[testkit::ld_preload::clock_skew_library()]);
    cluster.spawn_with_command(node, command.env("CLOCK_AHEAD", offset_file));
}

fn set_clock_offset(cluster: &TestCluster, node: u16, offset_s: u64) {
    overwrite_in_place(&cluster.directory().join(format!("clock-{node}")), &offset_s.to_ne_bytes());
}

/// Waits until the leader reports exactly these clock warnings, and returns the leader.
async fn wait_for_skew_warnings(cluster: &TestCluster, expected: &[&str]) -> u16 {
    wait_for(&format!("the leader reports {expected:?}"), async || {
        let leader = cluster.wait_until_stable().await.node.0;
        let warnings = cluster.status(leader).await?.wrong_clocks;
        (warnings.iter().map(ToString::to_string).collect::<Vec<_>>() == expected).then_some(leader)
    })
    .await
}

/// Asserts on every node that Alice can grant rights for a week, that Bob can use them, and that a request timestamped
/// a month ahead is rejected.
async fn assert_rights_unaffected(cluster: &TestCluster, alice: &TestUser, bob: &TestUser, existing_sealed: &[u8]) {
    let (original, now) = (test_png(1), unix_millis());
    let rights_query = format!("&to=bob%3D1&expires={}", now + 7 * DAY_S * 1000);
    assert_eq!(bob.view(cluster, existing_sealed).await.unwrap(), original);
    for url in cluster.urls() {
        let sealed = alice.seal(&url, &original, &rights_query).await.unwrap();
        assert_eq!(bob.view(cluster, &sealed).await.unwrap(), original);
        let future_request =
            bob.sign_request_at("GET", route::IMAGES, Vec::new(), unique_request_id(), now + MONTH_S * 1000);
        assert_eq!(bob.send_for_bytes(&url, &future_request).await.unwrap_err().code, ProblemCode::SignatureRefused);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn skewed_clock_is_reported_and_does_not_affect_rights() {
    let _shared = testkit::HOST_LOCK.read().await;
    let mut cluster = TestCluster::configure(3, "");
    (1..=3).for_each(|node| spawn(&mut cluster, node));
    let skewed = cluster.wait_until_stable().await.node.0;
    let alice = TestUser::register(&cluster, "alice", 1).await;
    let bob = TestUser::register(&cluster, "bob", 2).await;
    let rights_query = format!("&to=bob%3D10&expires={}", unix_millis() + 7 * DAY_S * 1000);
    let sealed = alice.seal(&cluster.url(skewed), &test_png(1), &rights_query).await.unwrap();

    set_clock_offset(&cluster, skewed, MONTH_S);
    let warning = format!("node {skewed}'s clock is 30 days ahead");
    let leader = wait_for_skew_warnings(&cluster, &[&warning]).await;
    let is_skew_alarm = |event: &NodeEventKind| matches!(event, NodeEventKind::Alarm { text } if *text == warning);
    assert!(cluster.events(leader).await.iter().any(|event| is_skew_alarm(&event.what)));
    assert!(cluster.log(leader).contains(&warning));
    assert!(cluster.run_client("status").await.1.contains(&warning));
    assert_rights_unaffected(&cluster, &alice, &bob, &sealed).await;

    // Repeat with another leader, while the skewed node still serves requests.
    cluster.inject_failure(skewed, Duration::from_secs(1)).await;
    wait_for("another node is leader", async || (cluster.wait_until_stable().await.node.0 != skewed).then_some(()))
        .await;
    wait_for_skew_warnings(&cluster, &[&warning]).await;
    assert_rights_unaffected(&cluster, &alice, &bob, &sealed).await;

    set_clock_offset(&cluster, skewed, 0);
    wait_for_skew_warnings(&cluster, &[]).await;
    assert_rights_unaffected(&cluster, &alice, &bob, &sealed).await;
    cluster.assert_replicas_converge(&[1, 2, 3]).await;
}

/// No request is sent while the clock is ahead, so the node expires the offer on its own.
#[tokio::test(flavor = "multi_thread")]
async fn idle_cluster_expires_offers_and_recovers_from_a_clock_jump() {
    let _shared = testkit::HOST_LOCK.read().await;
    let mut cluster = TestCluster::configure(1, "");
    spawn(&mut cluster, 1);
    let fixture = SharingFixture::with_cluster(cluster, &["alice", "bob"]).await;
    let cluster = &fixture.cluster;
    fixture.run_ok("share @photo.png --to bob=1 --user alice").await;
    // The commit index in a node's status lags, so take it from a linearizable read.
    let read_commit = async || {
        let response = testkit::http::get(cluster.url(1) + route::USERS).await.unwrap();
        serde_json::from_slice::<UserList>(&response.bytes().await.unwrap()).unwrap().commit
    };
    let commit = read_commit().await;
    set_clock_offset(cluster, 1, 40 * DAY_S);
    wait_for("the expiry is logged", async || (read_commit().await > commit).then_some(())).await;
    set_clock_offset(cluster, 1, 0);
    assert!(fixture.run_ok("inbox --user bob").await.contains("No pending requests or offers"));

    fs::write(fixture.path("new.png"), test_png(2)).unwrap();
    fixture.run_ok("share @new.png --to bob=1 --link Grandma --expires 5d --user alice").await;
    fixture.run_ok("view @locked_new.png --user bob -o @seen.png").await;
    assert!(!cluster.run_client("status").await.1.contains("moved back"));
}
