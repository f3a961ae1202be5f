//! Disk fault tests: a running node's disk fills up, fails or becomes read-only. The node exits with code 1 and a
//! clear error while the others continue, and it restarts with all acknowledged writes. Faults are injected by the
//! interposer (`crates/testkit/src/ld_preload/`). A disk that is only slow stops nothing.

use std::fs;
use std::process::Command;
use std::time::Duration;

use image_cloud_client::{ClientSettings, Cluster, ReadConsistency};
use image_cloud_protocol::id::RequestId;
use image_cloud_protocol::kv::{KvAtomicBatch, KvBatchOperation};
use rustix::io::Errno;
use testkit::{TestCluster, namespaces, nemesis, wait_for};

/// Writes sequential keys through the current leader.
struct SequentialKvWriter {
    client: Cluster,
    acknowledged: Vec<String>,
}

impl SequentialKvWriter {
    fn new(cluster: &TestCluster) -> SequentialKvWriter {
        let addresses = (1..=3).map(|node| cluster.url(node).parse().unwrap()).collect();
        SequentialKvWriter {
            client: Cluster::new(ClientSettings::new(addresses, 7)).unwrap(),
            acknowledged: Vec::new(),
        }
    }

    /// Writes until `count` additional keys are acknowledged.
    async fn write(&mut self, count: usize) {
        let target = self.acknowledged.len() + count;
        wait_for("enough writes are acknowledged", async || {
            let key = format!("key-{}", self.acknowledged.len());
            let (value, value_base64, expires_in_ms) = (Some("v".repeat(5000)), None, None);
            let put = KvBatchOperation::Put { key: key.clone(), value, value_base64, expires_in_ms };
            let id = RequestId((self.acknowledged.len() as u128).to_be_bytes());
            if self.client.write(id, &KvAtomicBatch { operations: vec![put] }).await.is_ok() {
                self.acknowledged.push(key);
            }
            (self.acknowledged.len() >= target).then_some(())
        })
        .await;
    }

    async fn assert_all_present(&self) {
        for key in &self.acknowledged {
            let item = wait_for("the read succeeds", async || {
                self.client.get_key(key, ReadConsistency::Linearizable).await.ok()
            })
            .await;
            assert!(item.is_some(), "acknowledged key {key} is missing");
        }
    }
}

/// Fails the leader's disk with `error`, and asserts that the leader exits with each of `expected` in its final error.
async fn run_disk_fault(error: Errno, expected: &[&str]) {
    let mut cluster = TestCluster::configure(3, testkit::RELAXED_TIMINGS);
    let staged_fault_file = cluster.directory().join("fault");
    for id in 1..=3 {
        let watched_dir = cluster.directory().canonicalize().unwrap().join(format!("data/node-{id}/raft"));
        let fault_file = cluster.directory().join(format!("fault-{id}"));
        let node = cluster.node_command(id).preload(&[testkit::ld_preload::file_io_library()]);
        cluster.spawn_with_command(id, node.env("WATCHED_ROOT", watched_dir).env("FAULT_FROM", fault_file));
    }
    let first = cluster.wait_until_stable().await;
    let leader = first.node.0;
    let mut writer = SequentialKvWriter::new(&cluster);
    writer.write(20).await;

    fs::write(&staged_fault_file, error.raw_os_error().to_string()).unwrap();
    fs::rename(&staged_fault_file, cluster.directory().join(format!("fault-{leader}"))).unwrap();
    writer.write(20).await;
    assert_eq!(cluster.wait_for_exit(leader).await.code(), Some(1));
    let log = cluster.log(leader);
    let [.., error_line, hint_line] = log.lines().collect::<Vec<_>>()[..] else { panic!("{log}") };
    assert!(error_line.starts_with(&format!("error: node {leader}.")), "{log}");
    assert!(hint_line.starts_with("hint: free up space or repair the disk"), "{log}");
    for substring in expected.iter().chain(&["disk failure"]) {
        assert!(error_line.contains(substring), "{substring:?} not found in the final error of:\n{log}");
    }
    assert!(!log.contains("panicked"), "{log}");
    assert!(!log.contains("LogId"), "the log should not expose Raft internals:\n{log}");
    assert!(cluster.wait_until_stable_after(first.term.0).await.node.0 != leader);

    // Clear the fault, as if space had been freed or the files copied to a new disk.
    let _ = fs::remove_file(cluster.directory().join(format!("fault-{leader}")));
    cluster.spawn(leader);
    cluster.wait_until_stable().await;
    if error == Errno::NOSPC {
        assert!(
            cluster.log(leader).contains("truncating a torn write"),
            "the torn record should be truncated:\n{}",
            cluster.log(leader)
        );
    }
    writer.write(5).await;
    writer.assert_all_present().await;
    cluster.assert_replicas_converge(&[1, 2, 3]).await;
}

/// Invariant 10: a single failed fsync is fatal. A retry would succeed without ever writing the data that the first
/// attempt lost.
#[tokio::test(flavor = "multi_thread")]
async fn failed_fsync_is_fatal_and_not_retried() {
    let _shared = testkit::HOST_LOCK.read().await;
    run_disk_fault(Errno::IO, &["os error 5"]).await;
}

/// A full disk tears the last write and stops the node, which can restart once space is available.
#[tokio::test(flavor = "multi_thread")]
async fn full_disk_stops_node_until_space_is_freed() {
    let _shared = testkit::HOST_LOCK.read().await;
    run_disk_fault(Errno::NOSPC, &["No space left on device"]).await;
}

/// A disk remounted read-only, as ext4 does after an error, also stops the node.
#[tokio::test(flavor = "multi_thread")]
async fn read_only_disk_stops_node() {
    let _shared = testkit::HOST_LOCK.read().await;
    run_disk_fault(Errno::ROFS, &["Read-only file system"]).await;
}

/// The leader stays while all disks are slow, and is replaced when it is killed. `client status` names the slow disks
/// until they recover.
#[tokio::test(flavor = "multi_thread")]
async fn cluster_keeps_working_if_all_disks_are_slow() {
    // The default timeouts apply, so other tests must not delay the heartbeats.
    let _exclusive = testkit::HOST_LOCK.write().await;
    let mut cluster = nemesis::start_cluster(3);
    cluster.wait_until_stable().await;
    let mut writer = SequentialKvWriter::new(&cluster);
    let set_sync_delay = |cluster: &TestCluster, millis| {
        (1..=3).for_each(|node| nemesis::set_sync_delay(cluster, node, Duration::from_millis(millis)));
    };
    let status_text = async |cluster: &TestCluster| {
        let (_, stdout, stderr) = cluster.run_client("status").await;
        stdout + stderr.as_str()
    };

    set_sync_delay(&cluster, 700);
    // An entry that only the leader syncs slowly can still cause one transfer.
    writer.write(1).await;
    let first = cluster.wait_until_stable().await;
    writer.write(6).await;
    wait_for("`client status` names all slow disks", async || {
        let names_all = |line: &str| line.contains("1, 2 and 3 have reported") && line.contains("disk is slow");
        status_text(&cluster).await.lines().any(names_all).then_some(())
    })
    .await;
    assert_eq!(cluster.wait_until_stable().await, first);

    cluster.kill(first.node.0);
    writer.write(2).await;
    let second = cluster.wait_until_stable_after(first.term.0).await;
    assert!(second.term.0 <= first.term.0 + 2, "{first:?} was followed by {second:?}");

    set_sync_delay(&cluster, 0);
    writer.write(2).await;
    wait_for("the warning clears", async || (!status_text(&cluster).await.contains("disk is slow")).then_some(()))
        .await;
    writer.assert_all_present().await;
}

/// The leader has a large disk, and both followers have small ones.
#[test]
fn full_follower_disks_reject_writes_but_allow_deletions() {
    namespaces::run_test(module_path!(), "full_follower_disks_reject_writes_but_allow_deletions", async || {
        assert!(Command::new("ip").args(["link", "set", "lo", "up"]).status().unwrap().success());
        let mut cluster = TestCluster::configure(3, &format!("{}prefer = [1]\n", testkit::RELAXED_TIMINGS));
        let disks = [2, 3].map(|node| cluster.directory().join(format!("data/node-{node}")));
        for disk in &disks {
            fs::create_dir_all(disk).unwrap();
            let mount =
                Command::new("mount").args(["-t", "tmpfs", "-o", "size=8m,mode=700", "none"]).arg(disk).status();
            assert!(mount.unwrap().success());
        }
        (1..=3).for_each(|node| cluster.spawn(node));
        wait_for("node 1 leads", async || (cluster.wait_until_stable().await.node.0 == 1).then_some(())).await;
        let value = "v".repeat(100_000);
        for key in 0.. {
            let (code, _, stderr) = cluster.run_client(&format!("set key-{key} {value}")).await;
            if code != 0 {
                assert!(key > 10 && stderr.contains("not enough disk space"), "write {key}: {stderr}");
                break;
            }
        }
        cluster.run_client_ok("delete key-0").await;
        cluster.assert_replicas_converge(&[1, 2, 3]).await;
        disks.iter().for_each(|disk| assert!(Command::new("umount").arg("-l").arg(disk).status().unwrap().success()));
    });
}
