//! Tests the options of the commands that change a cluster: `members`, `upgrade`, `load`, `shutdown` and `restart`.

use std::time::Duration;

use image_cloud_base::time::now;
use image_cloud_protocol::cluster_version::ClusterVersion;
use image_cloud_protocol::id::Incarnation;
use serde_json::{Value, json};
use testkit::{TestCluster, wait_for};

use super::cli::run_against;
use super::fake_node::FakeNode;

fn parse_json(text: &str) -> Value {
    serde_json::from_str(text).expect(text)
}

/// Starts node 3 as the coordinator of nodes 2 and 3. It accepts every change, but never copies its missing image.
fn start_stalled_coordinator() -> FakeNode {
    let members = [2, 3].map(
        |node| json!({"node": node, "incarnation": Incarnation(7), "role": "voter", "address": "", "peer_address": ""}),
    );
    let list = json!({
        "node": 3, "leads": true, "commit": 10, "entries": 10, "is_changing": false, "members": members, "warnings": [],
    });
    let responses = [
        ("GET /api/v1/kept/status", json!({"is_current": true, "referenced": 1, "missing": 1})),
        ("POST /api/v1/cluster/members", json!({"done": "changed", "members": list})),
        ("GET /api/v1/cluster/members", list),
    ];
    let node = FakeNode::start(3);
    node.configure(|script| script.coordinator = Some((4, 3)));
    node.configure(|script| script.other_responses.extend(responses));
    node
}

/// The default wait exceeds the time limit of `run_against`. A slow computer only lengthens the measured time.
#[test]
fn membership_change_fails_once_copying_has_stalled_for_the_wait() {
    let node = start_stalled_coordinator();
    let address = node.url.trim_start_matches("http://");
    for (change, expected) in [
        ("remove 2".to_owned(), "may hold the only copy"),
        (format!("replace 2 {address}"), "may hold the only copy"),
        // Node 4 has no copies to pass on, so the command reaches the wait for the new node's copies.
        (format!("replace 4 {address}"), "does not have all images"),
    ] {
        let started = now();
        let (code, _, stderr) = run_against(&[&node], &format!("members {change} --wait 600ms")).into_parts();
        assert!(code != 0 && stderr.contains(expected), "{change}: {stderr}");
        assert!(now().since(started) >= Duration::from_millis(600), "{change}");
    }
    assert!(node.received().other_bodies.iter().all(|change| change["node"] == 4));
}

#[test]
fn additions_and_forced_changes_are_sent_without_waiting_for_copies() {
    let node = start_stalled_coordinator();
    let address = node.url.trim_start_matches("http://");
    let send = |change: &str| {
        let stdout = run_against(&[&node], &format!("members {change} -o json")).expect_success();
        assert_eq!(parse_json(&stdout)["commit"], 10);
        node.received().other_bodies.pop().unwrap()
    };
    assert_eq!(send("remove 2 --force"), json!({"change": "remove", "node": 2}));
    let replacement = json!({"change": "replace", "node": 2, "address": address, "wait_ms": 60_000});
    assert_eq!(send(&format!("replace 2 {address} --force")), replacement);
    let addition = json!({"change": "add", "node": 4, "address": address, "wait_ms": 300_000});
    assert_eq!(send(&format!("add 4 {address} --wait 5m")), addition);
}

#[test]
fn pending_upgrade_is_reported_as_json() {
    // Every fake node lists node 3 as its peer, so only with this ID are all members reachable.
    let node = FakeNode::start(3);
    node.configure(|script| script.coordinator = Some((4, 3)));
    node.configure(|script| script.newest_version = ClusterVersion(ClusterVersion::NEWEST.0 + 1));
    let progress = run_against(&[&node], "upgrade -o json").expect_success();
    assert_eq!(parse_json(&progress)["is_finished"], false);
}

#[test]
fn upgrade_is_not_finished_while_a_node_is_down() {
    // Every fake node lists node 3 as its peer.
    let node = FakeNode::start(1);
    node.configure(|script| script.coordinator = Some((4, 1)));
    let outcome = run_against(&[&node], "upgrade finish --yes -o json");
    assert_eq!(parse_json(&outcome.stdout)["is_finished"], false);
    assert!(outcome.code == Some(1) && outcome.stderr.contains("node 3 is unavailable"), "{}", outcome.stderr);
}

/// The steps share one node.
#[tokio::test(flavor = "multi_thread")]
async fn options_take_effect_on_a_node() {
    let cluster = TestCluster::single("").await;
    check_cluster_is_selected_by_id(&cluster);
    check_election_is_selected_by_term(&cluster).await;
    check_load_is_followed_and_cleared(&cluster).await;
    check_standby_results(&cluster);
    check_latest_election_is_the_default(&cluster).await;
}

fn run_json(cluster: &TestCluster, line: &str) -> Value {
    parse_json(&cluster.client_command(line).words("-o json").run().expect_success())
}

fn check_cluster_is_selected_by_id(cluster: &TestCluster) {
    let stderr = cluster.client_command("leader --cluster ffffffffffff").run().stderr;
    let (_, suggested_id) = stderr.split_once("select one with --cluster ").expect(&stderr);
    assert_eq!(run_json(cluster, &format!("leader --cluster {}", &suggested_id[..6]))["node"], 1);
}

async fn check_election_is_selected_by_term(cluster: &TestCluster) {
    let latest = wait_for("the election is recorded", async || {
        let (code, stdout, _) = cluster.run_client("explain-election -o json").await;
        (code == 0).then_some(stdout)
    })
    .await;
    assert_eq!(parse_json(&latest)["coordinator"]["node"], 1);
    cluster.client_command("explain-election 99").run().expect_failure(3, "for term 99");
}

async fn check_load_is_followed_and_cleared(cluster: &TestCluster) {
    let events = cluster.client_command("events --follow").spawn();
    // Once a line is printed, the first poll is over.
    let first_event = events.stdout_line("").await;
    let added = run_json(cluster, "load 1 --add 2.5 --for 10m");
    assert_eq!(added, json!({"node": 1, "load": 2.5, "duration_ms": 600_000}));
    events.stdout_line("load 2.50 added for 10m").await;
    assert_eq!(events.stdout().matches(first_event.as_str()).count(), 1, "events must not repeat");

    let stderr = cluster.run_client("load 1 --clear").await.2;
    assert!(stderr.contains("cleared the added load on node 1"), "{stderr}");
    assert_eq!(cluster.wait_for_status(1).await.added_load, None);
}

fn check_standby_results(cluster: &TestCluster) {
    assert_eq!(run_json(cluster, "shutdown 1 --yes"), json!({"node": 1, "stands_by": true, "coordinator": null}));
    assert_eq!(run_json(cluster, "restart 1"), json!({"node": 1, "stood_by": true}));
    let stderr = cluster.client_command("restart 1").run().stderr;
    assert!(stderr.contains("node 1 is already Active"), "{stderr}");
}

/// The restart has caused a second election.
async fn check_latest_election_is_the_default(cluster: &TestCluster) {
    let explanation = wait_for("the latest election is explained", async || {
        let term = cluster.status(1).await?.coordinator?.term;
        let stdout = cluster.run_client("explain-election").await.1;
        stdout.starts_with(&format!("Election result, term {term}\n")).then_some(stdout)
    })
    .await;
    assert!(explanation.contains("Coordinator: node 1,"), "{explanation}");
}
