//! A new cluster reaches the newest version that its members support, whichever node stops during its first election.
//! Only debug builds can emulate older releases and inject panics.
#![cfg(debug_assertions)]

use std::fs;
use std::time::Duration;

use image_cloud_base::protocol::cluster_version::ClusterVersion;
use image_cloud_base::protocol::join::RELEASE;
use image_cloud_base::test_effort::is_thorough;
use image_cloud_base::time::now;
use image_cloud_node::data_dir::DataDir;
use serde_json::{Value, json};
use testkit::{RELAXED_TIMINGS, TestCluster, WAIT_TIMEOUT, wait_for};

const NODES: [u16; 3] = [1, 2, 3];
/// The voters, the leader's empty entry, the version and the election record.
const FIRST_ENTRIES: usize = 4;

fn spawn_release(cluster: &mut TestCluster, id: u16, version: ClusterVersion) {
    let environment = [("CLOUD_NEWEST", version.0.to_string().into()), ("CLOUD_PANIC_DIR", cluster.directory())];
    cluster.spawn_with_env(id, &environment);
}

/// Describes the entries in a node's log on disk.
fn log_entries(cluster: &TestCluster, id: u16) -> Vec<String> {
    let directory = cluster.directory().join(format!("data/node-{id}"));
    let Ok(tail) = DataDir::last_entries(&directory, 100, false) else { return Vec::new() };
    tail.entries.into_iter().map(|entry| entry.does).collect()
}

/// Waits until node 1's log records the election of the current coordinator, and returns that log.
async fn wait_for_election_record(cluster: &TestCluster) -> Vec<String> {
    wait_for("the election is recorded", async || {
        let record = format!("was elected in term {}:", cluster.status(1).await?.coordinator?.term);
        let entries = log_entries(cluster, 1);
        entries.iter().any(|entry| entry.contains(&record)).then_some(entries)
    })
    .await
}

async fn assert_starts_at(cluster: &TestCluster, version: ClusterVersion) {
    for id in NODES {
        let has_version = async || cluster.status(id).await.filter(|status| status.level == version);
        wait_for(&format!("node {id} has version {version}"), has_version).await;
    }
    // A successor may inherit any prefix of the log, so no prefix may have a record without the version.
    let entries = wait_for_election_record(cluster).await;
    let mut before_records = entries.iter().take_while(|entry| !entry.contains("was elected"));
    assert!(before_records.any(|entry| entry.contains("cluster version")), "{entries:#?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn successor_sets_the_newest_version_that_the_stopped_leader_supports() {
    let mut cluster = TestCluster::configure(3, RELAXED_TIMINGS);
    fs::write(cluster.directory().join("first-version"), "").unwrap();
    for id in NODES {
        spawn_release(&mut cluster, id, ClusterVersion::NEWEST);
    }
    let has_panicked = |id: &u16| cluster.log(*id).contains("injected panic");
    let first_leader = wait_for("the first leader stops", async || NODES.into_iter().find(has_panicked)).await;
    cluster.wait_for_exit(first_leader).await;
    let reports_wait = |id: &u16| cluster.log(*id).contains("must reach every member");
    wait_for("a successor waits for it", async || NODES.into_iter().find(reports_wait)).await;

    let older = ClusterVersion(ClusterVersion::NEWEST.0 - 2);
    spawn_release(&mut cluster, first_leader, older);
    assert_starts_at(&cluster, older).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn version_is_set_whichever_node_is_killed_after_whichever_entry() {
    if !is_thorough() {
        return check_kill(1, 3).await;
    }
    for victim in NODES {
        for entries in 1..=FIRST_ENTRIES {
            check_kill(victim, entries).await;
        }
    }
}

/// Kills a node as soon as its log has this many entries, and restarts it.
async fn check_kill(victim: u16, entries: usize) {
    println!("killing node {victim} after entry {entries}");
    let mut cluster = TestCluster::configure(3, RELAXED_TIMINGS);
    for id in NODES {
        cluster.spawn(id);
    }
    // `wait_for` polls too slowly to fall between two entries.
    let deadline = now() + WAIT_TIMEOUT;
    while log_entries(&cluster, victim).len() < entries {
        assert!(now() < deadline, "the cluster did not form");
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    cluster.kill(victim);
    cluster.spawn(victim);
    assert_starts_at(&cluster, ClusterVersion::NEWEST).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn empty_cluster_of_an_older_release_keeps_its_version_until_the_upgrade_is_finished() {
    for older in [ClusterVersion::OLDEST, ClusterVersion(ClusterVersion::NEWEST.0 - 1)] {
        let mut cluster = TestCluster::configure(1, RELAXED_TIMINGS);
        spawn_release(&mut cluster, 1, older);
        wait_for_election_record(&cluster).await;
        let (_, advice, _) = cluster.run_client("upgrade").await;
        assert!(advice.contains(&format!("install {RELEASE} on one machine")), "{advice}");
        cluster.kill(1);

        cluster.spawn(1);
        wait_for_election_record(&cluster).await;
        cluster.run_client_ok("set color blue").await;
        let (_, _, refusal) = cluster.run_client("upgrade finish").await;
        assert!(refusal.contains("pass --yes"), "{refusal}");
        assert_eq!(cluster.wait_for_status(1).await.level, older);
        finish_upgrade(&cluster).await;
    }
}

/// Finishes the upgrade, and checks that no command then suggests a further step.
async fn finish_upgrade(cluster: &TestCluster) {
    let (_, stdout, stderr) = cluster.run_client("upgrade finish --yes --output json").await;
    let result: Value = serde_json::from_str(&stdout).expect(&stderr);
    assert_eq!(result, json!({ "level": ClusterVersion::NEWEST, "is_finished": true }));
    let has_newest = async || cluster.status(1).await.filter(|status| status.level == ClusterVersion::NEWEST);
    wait_for("the node reports the new version", has_newest).await;

    let (_, progress, _) = cluster.run_client("upgrade").await;
    assert_eq!(progress.trim_end(), format!("all nodes run release {RELEASE}; no upgrade is in progress"));
    let (_, stdout, stderr) = cluster.run_client("status").await;
    let status = stdout + &stderr;
    assert!(status.contains("coordinator"), "{status}");
    assert!(!status.contains("upgrade") && !status.contains("version"), "{status}");
}
