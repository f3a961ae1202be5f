//! Operability tests: an operator can see what is wrong, when it started, who did what, and how to fix it.

use std::fs;

use image_cloud_base::protocol::event::EventKind;
use image_cloud_base::protocol::status::WarningAbout;
use rustix::process::Signal;
use testkit::{Story, TestCluster, wait_for};

/// Sends a GET request with the given bearer token and returns the HTTP status.
async fn status_of_call(cluster: &TestCluster, path: &str, token: &str) -> u16 {
    let request = reqwest::Client::new().get(cluster.url(1) + path).bearer_auth(token);
    request.send().await.unwrap().status().as_u16()
}

/// With `tls = "never"` (for a local reverse proxy), every request needs a token, even on loopback.
#[tokio::test(flavor = "multi_thread")]
async fn a_token_for_looking_can_do_nothing_else() {
    let mut cluster = TestCluster::configure(1, "[http]\ntls = \"never\"\n");
    cluster.spawn(1);
    wait_for("the node is ready", async || {
        let answer = reqwest::get(cluster.url(1) + "/readyz?for=store").await.ok()?;
        answer.status().is_success().then_some(())
    })
    .await;
    let look = cluster.client("invite --read-only").await.1;
    assert_eq!(status_of_call(&cluster, "/metrics", look.trim()).await, 200);
    assert_eq!(status_of_call(&cluster, "/api/v1/events", look.trim()).await, 200);
    assert_eq!(status_of_call(&cluster, "/api/v1/kv/a", look.trim()).await, 403);
    assert_eq!(status_of_call(&cluster, "/api/v1/cluster/backup", look.trim()).await, 403);
    let events = cluster.client("events -o json").await.1;
    assert_eq!(events.matches("token_refused").count(), 1, "of many only the first is told: {events}");

    let old = cluster.admin_token();
    let program = std::process::Command::new(env!("CARGO_BIN_EXE_cloud-node"))
        .args(["key", "new-token", "--secrets"])
        .arg(cluster.directory().join("data/cluster"))
        .output()
        .unwrap();
    assert!(program.status.success(), "{program:?}");
    wait_for("the old tokens count no more", async || {
        let calls = [status_of_call(&cluster, "/metrics", look.trim()).await];
        (calls == [403] && status_of_call(&cluster, "/metrics", old.secret()).await == 403).then_some(())
    })
    .await;
    cluster.done("status").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_happened_is_told_with_its_date_and_by_whom() {
    let story = Story::on_nodes(3, &["bob"], "").await;
    let leader = story.cluster.settled().await.node.0;
    let other = (1..=3).find(|id| *id != leader).unwrap();
    story.cluster.done("expel bob").await;
    story.cluster.signal(other, Signal::STOP);
    wait_for("the coordinator tells that a node is silent", async || {
        let events = story.cluster.events(leader).await;
        let is_it = |kind: &EventKind| matches!(kind, EventKind::PeerSilent { peer, .. } if peer.0 == other);
        events.iter().any(|event| is_it(&event.what)).then_some(())
    })
    .await;
    story.cluster.signal(other, Signal::CONT);
    wait_for("and that it is back", async || {
        let events = story.cluster.events(leader).await;
        events.iter().any(|event| matches!(event.what, EventKind::PeerBack { .. })).then_some(())
    })
    .await;
    let events = story.cluster.client("events").await.1;
    let expelled = events.lines().find(|line| line.contains("was expelled, by the admin token, from 127.0.0.1"));
    assert!(expelled.is_some_and(|line| line.starts_with("20")), "{events}");
}

/// A node warns as its ledger fills up, and images can still be viewed once it is full.
#[tokio::test(flavor = "multi_thread")]
async fn a_full_ledger_warns_and_still_opens_pictures() {
    let story = Story::begin_with(&["alice", "bob"], "[limits]\nledger_mib = 1\n").await;
    story.done("encrypt @photo.png --owner alice --to bob=5 -o @locked.png").await;
    let value = "x".repeat(90_000);
    let http = reqwest::Client::new();
    for number in 0..40 {
        let url = format!("{}/api/v1/kv/large/{number}", story.cluster.url(1));
        if !http.put(url).body(value.clone()).send().await.unwrap().status().is_success() {
            break;
        }
    }
    wait_for("a node warns of its ledger", async || {
        let warnings = story.cluster.status(1).await?.warnings;
        warnings.iter().any(|warning| warning.about == WarningAbout::Ledger).then_some(())
    })
    .await;
    let status = story.cluster.client("status").await.1;
    assert!(status.contains(" since 20") && status.contains("% of its 1.0 MiB: delete keys"), "{status}");
    story.done("view @locked.png --user bob -o @seen.png").await;
}

/// After a key reset, a user who lost their keys regains all rights, and anyone who shares with them is warned about
/// the new keys.
#[tokio::test(flavor = "multi_thread")]
async fn lost_keys_are_replaced_by_whoever_administers() {
    let story = Story::begin(&["alice", "bob"]).await;
    story.done("encrypt @photo.png --owner alice --to bob=5 -o @locked.png").await;
    fs::rename(story.path("keys"), story.path("lost")).unwrap();
    assert_ne!(story.client("register alice").await.0, 0, "nobody takes over a name");
    story.cluster.done("keys reset alice").await;
    story.done("register alice").await;
    story.done("revoke @locked.png bob --user alice").await;
    assert_ne!(story.client("register bob").await.0, 0, "the others keep their names");
    story.done("register carol").await;
    let said = story.done("encrypt @photo.png --owner carol --to alice=1 -o @hers.png").await;
    assert!(said.contains("alice has new keys since 20"), "{said}");
    // The old keys are rejected.
    let (code, _, said) = story
        .cluster
        .client(&format!(
            "rights {} --user alice --keys {}",
            story.path("locked.png").display(),
            story.path("lost").display()
        ))
        .await;
    assert_eq!(code, 5, "{said}");
}
