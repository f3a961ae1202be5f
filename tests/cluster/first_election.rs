//! A new cluster reaches the newest version that its members support, whichever node stops during its first election,
//! and logs no write before it has a version. Only debug builds can emulate a later release and inject panics.
#![cfg(debug_assertions)]

use std::fs;
use std::time::Duration;

use image_cloud_base::test_effort::is_thorough;
use image_cloud_base::time::now;
use image_cloud_node::data_dir::DataDir;
use image_cloud_protocol::cluster_version::ClusterVersion;
use image_cloud_protocol::job::route;
use image_cloud_protocol::join::RELEASE;
use image_cloud_protocol::log_tail::LogTail;
use image_cloud_protocol::problem_details::{ProblemCode, ProblemDetails};
use serde_json::{Value, json};
use testkit::program::quote;
use testkit::{RELAXED_TIMINGS, TestCluster, WAIT_TIMEOUT, wait_for};

const NODES: [u16; 3] = [1, 2, 3];
/// The cluster version of an emulated later release.
const NEXT: ClusterVersion = ClusterVersion(ClusterVersion::NEWEST.0 + 1);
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

/// Waits until node 1's log has an entry that contains `text`, and describes its entries. This asks the node, because
/// the test cannot open the directory of a later release.
async fn wait_for_entry(cluster: &TestCluster, text: impl AsyncFn() -> Option<String>) -> Vec<String> {
    wait_for("node 1 logs the entry", async || {
        let text = text().await?;
        let response = testkit::http::get(format!("{}{}?last=100", cluster.url(1), route::LOG)).await.ok()?;
        let tail: LogTail = serde_json::from_slice(&response.bytes().await.ok()?).ok()?;
        let entries: Vec<String> = tail.entries.into_iter().map(|entry| entry.does).collect();
        entries.iter().any(|entry| entry.contains(&text)).then_some(entries)
    })
    .await
}

/// Waits until node 1's log records the election of the current coordinator, and returns that log.
async fn wait_for_election_record(cluster: &TestCluster) -> Vec<String> {
    let record = async || Some(format!("was elected in term {}:", cluster.status(1).await?.coordinator?.term));
    wait_for_entry(cluster, record).await
}

async fn assert_starts_at(cluster: &TestCluster, version: ClusterVersion) {
    let entries = wait_for_election_record(cluster).await;
    for id in NODES {
        let has_version = async || cluster.status(id).await.filter(|status| status.level == version);
        wait_for(&format!("node {id} has version {version}"), has_version).await;
    }
    // A successor may inherit any prefix of the log, so no prefix may have a record without the version.
    let mut before_records = entries.iter().take_while(|entry| !entry.contains("was elected"));
    assert!(before_records.any(|entry| *entry == format!("cluster version set to {version}")), "{entries:#?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn successor_sets_the_newest_version_that_the_stopped_leader_supports() {
    tokio::join!(check_successor(ClusterVersion::NEWEST), check_successor(NEXT));
}

/// Returns the node that has stopped.
async fn wait_for_injected_panic(cluster: &mut TestCluster) -> u16 {
    let has_panicked = |id: &u16| cluster.log(*id).contains("injected panic");
    let first_leader = wait_for("the first leader stops", async || NODES.into_iter().find(has_panicked)).await;
    cluster.wait_for_exit(first_leader).await;
    first_leader
}

/// The first leader stops before it sets a version, and returns with a release that supports `version`.
async fn check_successor(version: ClusterVersion) {
    let mut cluster = TestCluster::configure(3, RELAXED_TIMINGS);
    fs::write(cluster.directory().join("first-version"), "").unwrap();
    for id in NODES {
        spawn_release(&mut cluster, id, NEXT);
    }
    let first_leader = wait_for_injected_panic(&mut cluster).await;
    let reports_wait = |id: &u16| cluster.log(*id).contains("must reach every member");
    wait_for("a successor waits for it", async || NODES.into_iter().find(reports_wait)).await;
    cluster.run_client_ok("set color blue").await;

    spawn_release(&mut cluster, first_leader, version);
    assert_starts_at(&cluster, version).await;
}

/// While a new cluster waits for a member, it has the oldest version and no election history.
#[tokio::test(flavor = "multi_thread")]
async fn recovered_cluster_keeps_its_version_without_an_election_history() {
    let mut cluster = TestCluster::configure(3, RELAXED_TIMINGS);
    fs::write(cluster.directory().join("first-version"), "").unwrap();
    for id in NODES {
        spawn_release(&mut cluster, id, ClusterVersion::NEWEST);
    }
    let first_leader = wait_for_injected_panic(&mut cluster).await;
    cluster.run_client_ok("set color blue").await;
    let backup = quote(cluster.directory().join("waiting.icb"));
    cluster.run_client_ok(&format!("backup {backup}")).await;
    let survivor = cluster.wait_until_stable().await.node.0;
    for id in NODES {
        if id != first_leader {
            cluster.kill(id);
        }
        if id != survivor {
            cluster.wipe(id);
        }
    }

    let rescue = format!("cloud-node rescue {survivor} --yes");
    let restore = format!("cloud-node restore {backup} {survivor}");
    for recovery in [rescue, restore] {
        cluster.command(&recovery).run().expect_success();
        cluster.spawn(survivor);
        let is_recorded = async || {
            let entries = log_entries(&cluster, survivor);
            entries.iter().any(|entry| entry.contains("was elected")).then_some(())
        };
        wait_for("the election is recorded", is_recorded).await;
        assert_eq!(cluster.wait_for_status(survivor).await.level, ClusterVersion::OLDEST, "{recovery}");
        cluster.kill(survivor);
        cluster.wipe(survivor);
    }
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

/// Returns the problem, unless the node commits the write. Returns `None` if the node does not respond.
async fn try_write(cluster: &TestCluster, id: u16) -> Option<Result<(), ProblemDetails>> {
    let request = testkit::http::client().put(format!("{}/api/v1/kv/early", cluster.url(id))).body("write");
    let response = request.send().await.ok()?;
    if response.status().is_success() {
        return Some(Ok(()));
    }
    Some(Err(serde_json::from_slice(&response.bytes().await.ok()?).unwrap()))
}

#[tokio::test(flavor = "multi_thread")]
async fn no_write_is_logged_before_the_version() {
    let mut cluster = TestCluster::configure(3, RELAXED_TIMINGS);
    for id in NODES {
        cluster.spawn(id);
    }
    // `wait_for` polls too slowly to have a write waiting when the first leader is elected.
    let deadline = now() + WAIT_TIMEOUT;
    let write_early = async |id| {
        while try_write(&cluster, id).await != Some(Ok(())) {
            assert!(now() < deadline, "node {id} accepted no write");
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    futures::future::join_all(NODES.map(write_early)).await;

    let entries = wait_for_entry(&cluster, async || Some("early".to_owned())).await;
    let position = |text: &str| entries.iter().position(|entry| entry.contains(text)).expect(text);
    let version_entry = format!("cluster version set to {}", ClusterVersion::NEWEST);
    assert!(position(&version_entry) < position("early"), "{entries:#?}");
}

/// A leader of release 0.7 or 0.8 leaves old data at its version.
#[tokio::test(flavor = "multi_thread")]
async fn node_rejects_writes_until_its_leader_raises_the_version() {
    let mut cluster = TestCluster::configure(1, RELAXED_TIMINGS);
    fs::write(cluster.directory().join("keep-version"), "").unwrap();
    spawn_release(&mut cluster, 1, ClusterVersion::NEWEST);
    wait_for_election_record(&cluster).await;

    let problem = try_write(&cluster, 1).await.unwrap().unwrap_err();
    assert_eq!(problem.code, ProblemCode::NoClusterId);
    assert!(problem.retry_after_ms.is_some() && problem.detail.contains("`client upgrade`"), "{problem:?}");
    let bulk =
        json!({"requests": [{"write": {"id": "1".repeat(32), "operations": [{"op": "add", "key": "n", "by": 1}]}}]});
    let response = cluster.post_json(1, "/api/v1/bulk", &bulk.to_string()).await.text().await.unwrap();
    assert!(response.contains("no_cluster_id"), "{response}");
    let readiness = async || testkit::http::get(cluster.url(1) + route::READYZ_FOR_STORE).await.unwrap().status();
    assert_eq!(readiness().await, 503);
    let (_, stdout, stderr) = cluster.run_client("status").await;
    assert!((stdout + &stderr).contains("reject writes"));

    cluster.run_client_ok("upgrade finish --yes").await;
    assert_eq!(try_write(&cluster, 1).await, Some(Ok(())));
    assert_eq!(readiness().await, 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn empty_cluster_keeps_its_version_under_a_later_release_until_the_upgrade_is_finished() {
    let mut cluster = TestCluster::configure(1, RELAXED_TIMINGS);
    cluster.spawn(1);
    wait_for_election_record(&cluster).await;
    cluster.kill(1);

    spawn_release(&mut cluster, 1, NEXT);
    wait_for_election_record(&cluster).await;
    cluster.run_client_ok("set color blue").await;
    let (_, _, rejection) = cluster.run_client("upgrade finish").await;
    assert!(rejection.contains("pass --yes"), "{rejection}");
    assert_eq!(cluster.wait_for_status(1).await.level, ClusterVersion::NEWEST);

    let (_, stdout, stderr) = cluster.run_client("upgrade finish --yes --output json").await;
    let result: Value = serde_json::from_str(&stdout).expect(&stderr);
    assert_eq!(result, json!({ "level": NEXT, "is_finished": true }));
    let has_next = async || cluster.status(1).await.filter(|status| status.level == NEXT);
    wait_for("the node reports the new version", has_next).await;

    // No command suggests a further step.
    let (_, progress, _) = cluster.run_client("upgrade").await;
    assert_eq!(progress.trim_end(), format!("all nodes run release {RELEASE}; no upgrade is in progress"));
    let (_, stdout, stderr) = cluster.run_client("status").await;
    let status = stdout + &stderr;
    assert!(status.contains("coordinator"), "{status}");
    assert!(!status.contains("upgrade") && !status.contains("version"), "{status}");
}
