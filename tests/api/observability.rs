//! Operability tests: an operator can see what is wrong, when it started, who did what, and how to fix it.

mod response_values;

use std::fs;

use image_cloud_protocol::event::NodeEventKind;
use image_cloud_protocol::status::ResourceWarningKind;
use testkit::program::{Program, quote};
use testkit::signals::Signal;
use testkit::{SharingFixture, TestCluster, wait_for};

/// Sends a GET request with the given bearer token and returns the HTTP status.
async fn get_status(cluster: &TestCluster, path: &str, token: &str) -> u16 {
    let request = testkit::http::client().get(cluster.url(1) + path).bearer_auth(token);
    request.send().await.unwrap().status().as_u16()
}

/// With `tls = "never"` (for a local reverse proxy), every request needs a token, even on loopback.
#[tokio::test(flavor = "multi_thread")]
async fn read_only_token_is_limited_to_monitoring() {
    let mut cluster = TestCluster::configure(1, "[http]\ntls = \"never\"\n");
    cluster.spawn(1);
    wait_for("the node is ready", async || {
        let response = testkit::http::get(cluster.url(1) + "/readyz?for=store").await.ok()?;
        response.status().is_success().then_some(())
    })
    .await;
    let read_only_token = cluster.run_client("invite --read-only").await.1;
    assert_eq!(get_status(&cluster, "/metrics", read_only_token.trim()).await, 200);
    assert_eq!(get_status(&cluster, "/api/v1/events", read_only_token.trim()).await, 200);
    assert_eq!(get_status(&cluster, "/api/v1/cluster/members", read_only_token.trim()).await, 200);
    assert_eq!(cluster.run_client("invite --read-only --for 1h").await.0, 2, "the token cannot expire");
    assert_eq!(get_status(&cluster, "/api/v1/kv/a", read_only_token.trim()).await, 403);
    assert_eq!(get_status(&cluster, "/api/v1/cluster/backup", read_only_token.trim()).await, 403);
    let events = cluster.run_client("events -o json").await.1;
    assert_eq!(events.matches("token_refused").count(), 1, "only the first rejection should be logged: {events}");

    let old_token = cluster.admin_token();
    Program::new("cloud-node key new-token --secrets data/cluster", cluster.directory()).run().expect_success();
    wait_for("the old tokens are rejected", async || {
        let statuses = [get_status(&cluster, "/metrics", read_only_token.trim()).await];
        (statuses == [403] && get_status(&cluster, "/metrics", old_token.secret()).await == 403).then_some(())
    })
    .await;
    cluster.run_client_ok("status").await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(windows, ignore = "needs SIGSTOP")]
async fn events_include_timestamp_and_actor() {
    let fixture = SharingFixture::start_with_nodes(3, &["bob"], "").await;
    let leader = fixture.cluster.wait_until_stable().await.node.0;
    let follower = (1..=3).find(|id| *id != leader).unwrap();
    fixture.cluster.run_client_ok("expel bob").await;
    fixture.cluster.signal(follower, Signal::STOP);
    wait_for("the coordinator reports the node as unreachable", async || {
        let events = fixture.cluster.events(leader).await;
        let is_unreachable_event =
            |kind: &NodeEventKind| matches!(kind, NodeEventKind::PeerSilent { peer, .. } if peer.0 == follower);
        events.iter().any(|event| is_unreachable_event(&event.what)).then_some(())
    })
    .await;
    fixture.cluster.signal(follower, Signal::CONT);
    wait_for("the coordinator reports the node as reachable again", async || {
        let events = fixture.cluster.events(leader).await;
        events.iter().any(|event| matches!(event.what, NodeEventKind::PeerBack { .. })).then_some(())
    })
    .await;
    let events = fixture.cluster.run_client("events").await.1;
    let expel_event = events.lines().find(|line| line.contains("banned by admin (127.0.0.1)"));
    assert!(expel_event.is_some_and(|line| line.starts_with("20")), "{events}");
}

/// A node warns as its ledger fills up, and rejects growth once it is full. Views, deletes and taking away still work.
#[tokio::test(flavor = "multi_thread")]
async fn full_ledger_warns_and_still_allows_views() {
    let fixture = SharingFixture::start_with_config(&["alice", "bob"], "[limits]\nledger_mib = 1\n").await;
    fixture.run_ok("encrypt @photo.png --owner alice --to bob=5 -o @locked.png").await;
    let value = "x".repeat(90_000);
    let http = testkit::http::client();
    let put = async |number: u32| {
        let url = format!("{}/api/v1/kv/large/{number}", fixture.cluster.url(1));
        http.put(url).body(value.clone()).send().await.unwrap().status().as_u16()
    };
    // Eleven values fit into 1 MiB.
    for number in 0..11 {
        put(number).await;
    }
    assert_eq!(put(11).await, 507);
    wait_for("the node reports a ledger size warning", async || {
        let warnings = fixture.cluster.status(1).await?.warnings;
        warnings.iter().any(|warning| warning.about == ResourceWarningKind::Ledger).then_some(())
    })
    .await;
    let status = fixture.cluster.run_client("status").await.1;
    assert!(status.contains(" since 20") && status.contains("% of its 1.0 MiB limit: delete unused keys"), "{status}");
    fixture.run_ok("view @locked.png --user bob -o @seen.png").await;
    // Not even a small value fits now.
    let fill = async |number: u32| {
        let url = format!("{}/api/v1/kv/small/{number}", fixture.cluster.url(1));
        http.put(url).body("x".repeat(50_000 >> (number / 2))).send().await.unwrap().status().as_u16()
    };
    for number in 0..34 {
        fill(number).await;
    }
    fixture.run_expecting(1, "grant @locked.png bob --views 1 --user alice").await;
    for command in ["quota @locked.png bob --views 1", "expire @locked.png --in 0s", "quota @locked.png bob --views 0"]
    {
        fixture.run_ok(&format!("{command} --user alice")).await;
    }
    fixture.cluster.run_client_ok("delete large/1").await;
    fixture.cluster.run_client_ok("delete large/0").await;
    assert_eq!(put(11).await, 200);
}

/// After a key reset, a user who lost their keys regains all rights, and anyone who shares with them is warned about
/// the new keys.
#[tokio::test(flavor = "multi_thread")]
async fn admin_can_reset_lost_keys() {
    let fixture = SharingFixture::start(&["alice", "bob"]).await;
    fixture.run_ok("encrypt @photo.png --owner alice --to bob=5 -o @locked.png").await;
    fs::rename(fixture.path("keys"), fixture.path("lost")).unwrap();
    assert_ne!(fixture.run_client("register alice").await.0, 0, "a registered name must not be taken over");
    fixture.cluster.run_client_ok("keys reset alice").await;
    let with_lost_keys = format!("inbox --user alice --keys {}", quote(fixture.path("lost")));
    let (code, _, stderr) = fixture.cluster.run_client(&with_lost_keys).await;
    assert!(code == 5 && stderr.contains("revoked by a key reset"), "{stderr}");
    let (_, stdout, stderr) =
        fixture.cluster.run_client(&(with_lost_keys.replacen("inbox", "whoami", 1) + " --json")).await;
    assert!(
        stdout.contains("\"key_is_current\":false") && stderr.contains("revoked by a key reset"),
        "{stdout}{stderr}"
    );
    fixture.run_ok("register alice").await;
    fixture.run_ok("revoke @locked.png bob --user alice").await;
    assert_ne!(fixture.run_client("register bob").await.0, 0, "the reset must not affect other users");
    fixture.run_ok("register carol").await;
    let stderr = fixture.run_ok("encrypt @photo.png --owner carol --to alice=1 -o @hers.png").await;
    assert!(stderr.contains("alice's keys were reset on 20"), "{stderr}");
    // The old keys are rejected.
    let (code, _, stderr) = fixture
        .cluster
        .run_client(&format!(
            "rights {} --user alice --keys {}",
            quote(fixture.path("locked.png")),
            quote(fixture.path("lost"))
        ))
        .await;
    assert_eq!(code, 5, "{stderr}");
}
