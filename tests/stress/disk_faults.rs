//! Disk fault tests: a running node's disk fills up, fails or becomes read-only. The node exits with code 1 and a
//! one-line error while the others continue, and it restarts with all acknowledged writes. Faults are injected by the
//! interposer (`crates/testkit/src/interposer/`).

use std::fs;

use image_cloud_base::id::RequestId;
use image_cloud_base::protocol::kv::{Batch, BatchOperation};
use image_cloud_client::{ClientSettings, Cluster, Consistency};
use rustix::io::Errno;
use testkit::{TestCluster, wait_for};

/// Writes sequential keys through the current leader.
struct Writer {
    users: Cluster,
    acknowledged: Vec<String>,
}

impl Writer {
    fn new(cluster: &TestCluster) -> Writer {
        let addresses = (1..=3).map(|node| cluster.url(node).parse().unwrap()).collect();
        Writer { users: Cluster::new(ClientSettings::new(addresses, 7)).unwrap(), acknowledged: Vec::new() }
    }

    /// Writes until `more` additional keys are acknowledged.
    async fn write(&mut self, more: usize) {
        let end = self.acknowledged.len() + more;
        wait_for("so many writes are acknowledged", async || {
            let key = format!("key-{}", self.acknowledged.len());
            let (value, value_base64, expires_in_ms) = (Some("v".repeat(5000)), None, None);
            let put = BatchOperation::Put { key: key.clone(), value, value_base64, expires_in_ms };
            let id = RequestId((self.acknowledged.len() as u128).to_be_bytes());
            if self.users.write(id, &Batch { operations: vec![put] }).await.is_ok() {
                self.acknowledged.push(key);
            }
            (self.acknowledged.len() >= end).then_some(())
        })
        .await;
    }

    async fn everything_is_there(&self) {
        for key in &self.acknowledged {
            let found =
                wait_for("an answer", async || self.users.get_key(key, Consistency::Linearizable).await.ok()).await;
            assert!(found.is_some(), "{key} was acknowledged");
        }
    }
}

/// Fails the leader's disk with `error`, and asserts that the leader exits with each of `words` in its last log line.
async fn survive(error: Errno, words: &[&str]) {
    let mut cluster = TestCluster::configure(3, testkit::PATIENT);
    let fault = cluster.directory().join("fault");
    for id in 1..=3 {
        let watched = cluster.directory().canonicalize().unwrap().join(format!("data/node-{id}/raft"));
        let faults = cluster.directory().join(format!("fault-{id}"));
        cluster.spawn_in(
            id,
            &[("LD_PRELOAD", testkit::interposer::library()), ("WATCHED_ROOT", watched), ("FAULT_FROM", faults)],
        );
    }
    let first = cluster.settled().await;
    let leader = first.node.0;
    let mut writer = Writer::new(&cluster);
    writer.write(20).await;

    fs::write(&fault, error.raw_os_error().to_string()).unwrap();
    fs::rename(&fault, cluster.directory().join(format!("fault-{leader}"))).unwrap();
    writer.write(20).await;
    assert_eq!(cluster.ended(leader).await.code(), Some(1));
    let log = cluster.log(leader);
    let last = log.lines().last().unwrap();
    for word in words.iter().chain(&["cloud-node: ", "its disk has failed", &format!("node {leader}")]) {
        assert!(last.contains(word), "{word:?} is missing in the last line of:\n{log}");
    }
    assert!(!log.contains("panicked"), "{log}");
    assert!(!log.contains("LogId"), "that is for whoever wrote the program:\n{log}");
    assert!(cluster.settled_after(first.term.0).await.node.0 != leader);

    // Clear the fault, as if space had been freed or the files copied to a new disk.
    let _ = fs::remove_file(cluster.directory().join(format!("fault-{leader}")));
    cluster.spawn(leader);
    cluster.settled().await;
    if error == Errno::NOSPC {
        assert!(
            cluster.log(leader).contains("cutting off"),
            "a part of a record was written:\n{}",
            cluster.log(leader)
        );
    }
    writer.write(5).await;
    writer.everything_is_there().await;
    cluster.replicas_are_equal(&[1, 2, 3]).await;
}

/// Invariant 10: a single failed fsync is fatal. A retry would succeed without ever writing the data that the first
/// attempt lost.
#[tokio::test(flavor = "multi_thread")]
async fn one_failed_sync_ends_the_node_and_is_not_tried_again() {
    let _shared = testkit::MACHINE.read().await;
    survive(Errno::IO, &["os error 5"]).await;
}

/// A full disk tears the last write and stops the node, which can restart once space is available.
#[tokio::test(flavor = "multi_thread")]
async fn a_full_disk_ends_the_node_until_there_is_space() {
    let _shared = testkit::MACHINE.read().await;
    survive(Errno::NOSPC, &["No space left on device"]).await;
}

/// A disk remounted read-only, as ext4 does after an error, also stops the node.
#[tokio::test(flavor = "multi_thread")]
async fn a_disk_that_became_read_only_ends_the_node() {
    let _shared = testkit::MACHINE.read().await;
    survive(Errno::ROFS, &["Read-only file system"]).await;
}
