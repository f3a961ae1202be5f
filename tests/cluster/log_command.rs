//! Tests of `client log` and `cloud-node log`, which print the entries of the replicated log.

use serde_json::Value;
use testkit::kv::{connect, put, request_id};
use testkit::program::{Program, quote};
use testkit::signals::Signal;
use testkit::{RELAXED_TIMINGS, TestCluster, test_png, wait_for, write_with_retries};

/// Returns the rows of `client log -o json` whose description contains `needle`.
async fn matching_rows(cluster: &TestCluster, needle: &str) -> Vec<Value> {
    let (code, stdout, stderr) = cluster.run_client("log -o json --last 100").await;
    assert_eq!(code, 0, "{stderr}");
    let table: Value = serde_json::from_str(&stdout).unwrap();
    let rows = table["entries"].as_array().unwrap().iter();
    rows.filter(|row| row["does"].as_str().unwrap().contains(needle)).cloned().collect()
}

fn dump_log_from_disk(cluster: &TestCluster, id: u16) -> String {
    let directory = cluster.directory().join(format!("data/node-{id}"));
    Program::new("cloud-node log", cluster.home()).arg(directory).run().expect_success()
}

/// Partitions the leader, and makes it append an entry. Returns the leader and the entry's description.
///
/// The leader accepts writes only until its lease expires. On a busy machine, the client can take longer than that to
/// start, so this tries again with another value.
async fn append_to_partitioned_leader(cluster: &TestCluster) -> (u16, String) {
    let mut attempt = 0;
    wait_for("a partitioned leader appends an entry", async || {
        attempt += 1;
        let leader = cluster.wait_until_stable().await.node.0;
        let followers: Vec<String> = (1..=3).filter(|id| *id != leader).map(|id| id.to_string()).collect();
        cluster.run_client_ok(&format!("partition {leader}/{}", followers.join(","))).await;
        let (code, _, _) = cluster.run_client(&format!("set color lost{attempt} --node {leader} --timeout 1s")).await;
        let entry = format!("set color = lost{attempt}");
        if !dump_log_from_disk(cluster, leader).contains(&entry) {
            cluster.run_client_ok("heal").await;
            return None;
        }
        assert_ne!(code, 0, "the write should fail without a quorum");
        Some((leader, entry))
    })
    .await
}

/// A partitioned leader holds an uncommitted entry. The log shows it on that node until the partition heals.
#[tokio::test(flavor = "multi_thread")]
async fn uncommitted_entry_is_listed_until_partition_heals() {
    let cluster = TestCluster::start(3, RELAXED_TIMINGS).await;
    let (leader, entry) = append_to_partitioned_leader(&cluster).await;
    let follower = leader % 3 + 1;
    write_with_retries(&connect(&cluster, &[follower]), request_id(1), &put("color", "green")).await.unwrap();

    // The table omits a node that responds too late.
    let uncommitted = wait_for("the entry is listed for all nodes", async || {
        let rows = matching_rows(&cluster, &entry).await;
        (rows.first()?["nodes"].as_object()?.len() == 3).then_some(rows)
    })
    .await;
    assert_eq!(uncommitted.len(), 1, "{uncommitted:?}");
    assert_eq!(uncommitted[0]["nodes"][leader.to_string()], "written");
    assert_eq!(uncommitted[0]["nodes"][follower.to_string()], "missing");

    cluster.run_client_ok("heal").await;
    wait_for("the uncommitted entry is truncated", async || {
        matching_rows(&cluster, &entry).await.is_empty().then_some(())
    })
    .await;
    wait_for("the majority's entry is committed on all nodes", async || {
        let green_rows = matching_rows(&cluster, "set color = green").await;
        let states = green_rows.first()?["nodes"].as_object()?;
        (states.len() == 3 && states.values().all(|state| state == "committed")).then_some(())
    })
    .await;
}

/// The log output does not reveal user or image names. Reading a running node's files does not modify them.
#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(windows, ignore = "needs SIGSTOP")]
async fn log_output_is_redacted_and_leaves_files_unchanged() {
    let cluster = TestCluster::single("").await;
    let directory = cluster.directory();
    let (image, sealed) = (directory.join("holiday.png"), directory.join("locked.png"));
    std::fs::write(&image, test_png(1)).unwrap();
    let keys = directory.join("keys");
    for command in [
        format!("register alice --keys {}", quote(&keys)),
        format!("register bob --keys {}", quote(&keys)),
        format!("encrypt {} --user alice --to bob=3 -o {} --keys {}", quote(&image), quote(&sealed), quote(&keys)),
        format!("view {} --user bob -o {} --keys {}", quote(&sealed), quote(directory.join("seen.png")), quote(&keys)),
    ] {
        cluster.run_client_ok(&command).await;
    }
    cluster.signal(1, Signal::STOP);
    let log_dir = directory.join("data/node-1/raft/log");
    let read_segments = || {
        let mut paths: Vec<_> = std::fs::read_dir(&log_dir).unwrap().map(|file| file.unwrap().path()).collect();
        paths.sort();
        paths.into_iter().map(|path| std::fs::read(path).unwrap()).collect::<Vec<_>>()
    };
    let before = read_segments();
    let disk_dump = dump_log_from_disk(&cluster, 1);
    assert!(before == read_segments(), "reading modified the log files");
    cluster.signal(1, Signal::CONT);
    assert!(
        disk_dump.contains("request to register a user") && disk_dump.contains("request to view an image"),
        "{disk_dump}"
    );
    let (_, client_output, _) = cluster.run_client("log --all --last 1000").await;
    for secret in ["alice", "bob", "holiday"] {
        assert!(
            !disk_dump.contains(secret) && !client_output.contains(secret),
            "{secret} leaked into the log output:\n{disk_dump}\n{client_output}"
        );
    }
}
