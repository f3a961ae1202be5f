//! Tests the options of the commands that observe a cluster: `status`, `events`, `log`, `hash` and `dashboard`.

use std::net::TcpListener;
use std::time::Duration;

use image_cloud_base::time::now;
use serde_json::{Value, json};
use testkit::local_pages::PageServerProcess;
use testkit::wait_for;

use super::cli::{client_command, run_against};
use super::fake_node::FakeNode;

/// The interval exceeds the default. A slow computer only lengthens the measured time.
#[tokio::test(flavor = "multi_thread")]
async fn watched_status_refreshes_after_the_interval() {
    let directory = tempfile::tempdir().unwrap();
    let node = FakeNode::start(1);
    let started = now();
    let status = client_command(directory.path(), &[&node], &[]).words("status --watch --every 2s -o json").spawn();
    wait_for("the status is printed twice", async || (status.stdout().lines().count() >= 2).then_some(())).await;
    assert!(now().since(started) >= Duration::from_secs(2));
}

#[test]
fn events_come_only_from_the_chosen_node() {
    let nodes = [1, 2].map(FakeNode::start);
    let stdout = run_against(&nodes.each_ref(), "events --node 2 -o json").expect_success();
    assert_eq!(stdout.lines().count(), 3, "{stdout}");
    for line in stdout.lines() {
        assert_eq!(serde_json::from_str::<Value>(line).unwrap()["node"], 2);
    }
}

#[test]
fn log_asks_only_the_chosen_node_for_twenty_entries() {
    let nodes = [1, 2].map(FakeNode::start);
    // Only the request matters, because a fake node has no log.
    run_against(&nodes.each_ref(), "log --node 2");
    let was_asked = |node: &FakeNode| node.received().other_urls.iter().any(|url| url.ends_with("?last=20&all=false"));
    assert_eq!(nodes.each_ref().map(was_asked), [false, true]);
}

#[test]
fn hash_stops_polling_a_lagging_node_at_the_timeout() {
    let nodes = [1, 2].map(FakeNode::start);
    nodes[1].configure(|script| script.applied = 7);
    let stdout = run_against(&nodes.each_ref(), "hash --timeout 300ms -o json").stdout;
    assert!(stdout.starts_with(r#"{"equal":null,"#), "{stdout}");
    // Polls are at least 50 ms apart.
    assert!(nodes[1].received().hash_calls <= 8);
}

async fn fetch_buttons(dashboard: &PageServerProcess) -> Value {
    let (address, code) = dashboard.address.split_once('#').unwrap();
    let request = testkit::http::client().get(format!("{address}api/state")).header("x-code", code);
    let body = request.send().await.unwrap().text().await.unwrap();
    serde_json::from_str::<Value>(&body).unwrap()["buttons"].take()
}

#[tokio::test(flavor = "multi_thread")]
async fn dashboard_uses_the_port_and_has_buttons_only_with_control() {
    let directory = tempfile::tempdir().unwrap();
    let node = FakeNode::start(1);
    let dashboard = |flags: &str| client_command(directory.path(), &[&node], &["dashboard"]).words(flags);
    // Another process may take the port first.
    let read_only = wait_for("the dashboard listens on the requested port", async || {
        let port = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
        let server = PageServerProcess::start(dashboard(&format!("--port {port}"))).await;
        server.address.contains(&format!(":{port}/")).then_some(server)
    })
    .await;
    assert_eq!(fetch_buttons(&read_only).await, json!([]));
    let with_control = PageServerProcess::start(dashboard("--port 0 --control")).await;
    assert!(!fetch_buttons(&with_control).await.as_array().unwrap().is_empty());
    dashboard("no-run --port 0").run().expect_failure(3, "no-run");
}
