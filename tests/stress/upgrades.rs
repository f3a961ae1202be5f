//! Rolling upgrade tests: nodes are upgraded one at a time while clients write, and each can be rolled back until the
//! upgrade is finalized.
//!
//! By default, the current binary emulates the previous release. `.ci/mixed` runs the same tests against the real one,
//! from the directory in `OLD_PROGRAMS`.

use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use image_cloud_base::config::newest_level;
use image_cloud_base::protocol::cluster_version::Level;
use image_cloud_base::protocol::kv::{Batch, BatchOperation};
use image_cloud_base::time::{Moment, now};
use image_cloud_client::api::fresh_id;
use image_cloud_client::{ClientSettings, Cluster, NodeAddress};
use testkit::{PATIENT, TestCluster, from_environment, wait_for};

/// A log short enough that a restarted node needs a snapshot, possibly from a node of another release.
const SHORT_LOG: &str = "[log]\nsnapshot_entries = 50\nkeep_entries = 5\n";

/// The cluster version of the previous release.
const PREVIOUS: Level = Level(8);

/// Starts a node running the previous release.
fn spawn_old(cluster: &mut TestCluster, id: u16) {
    let old = old_program();
    let new = std::mem::replace(&mut cluster.program, old);
    cluster.spawn_in(id, &[("CLOUD_NEWEST", PREVIOUS.0.to_string().into())]);
    cluster.program = new;
}

fn old_program() -> PathBuf {
    let real = std::env::var_os("OLD_PROGRAMS").map(|directory| PathBuf::from(directory).join("cloud-node"));
    assert!(real.is_some() || cfg!(debug_assertions), "an optimised program plays no older release: name OLD_PROGRAMS");
    real.unwrap_or_else(|| env!("CARGO_BIN_EXE_cloud-node").into())
}

async fn old_cluster() -> TestCluster {
    let mut cluster = TestCluster::configure(3, &[PATIENT, SHORT_LOG].concat());
    (1..=3).for_each(|id| spawn_old(&mut cluster, id));
    cluster.settled().await;
    cluster
}

/// Restarts a node using `spawn` and waits until it has rejoined.
async fn replace_program(cluster: &mut TestCluster, id: u16, spawn: fn(&mut TestCluster, u16)) {
    cluster.stop(id).await;
    spawn(cluster, id);
    cluster.settled().await;
}

/// Background writers that increment a counter and record each acknowledgment until stopped.
struct Writers {
    stop: Arc<AtomicBool>,
    tasks: Vec<tokio::task::JoinHandle<Vec<Moment>>>,
}

impl Writers {
    fn start(cluster: &TestCluster, writers: u64) -> Writers {
        let nodes = (1..=3).map(|id| NodeAddress { node: None, url: cluster.url(id) }).collect();
        let (users, stop) = (Cluster::new(ClientSettings::new(nodes, 1)).unwrap(), Arc::new(AtomicBool::new(false)));
        let write = |_| {
            let (users, stop) = (users.clone(), stop.clone());
            tokio::spawn(async move {
                let add = BatchOperation::Add { key: "sum".to_owned(), by: 1, floor: None };
                let batch = Batch { operations: vec![add] };
                let mut answered = Vec::new();
                while !stop.load(Ordering::Relaxed) {
                    users.write(fresh_id(), &batch).await.expect("no write fails");
                    answered.push(now());
                }
                answered
            })
        };
        let tasks = (0..writers).map(write).collect();
        Writers { stop, tasks }
    }

    /// Stops the writers and returns the number of acknowledged writes.
    async fn end(self) -> usize {
        self.stop.store(true, Ordering::Relaxed);
        let mut answered = Vec::new();
        for task in self.tasks {
            answered.extend(task.await.unwrap());
        }
        answered.sort_unstable();
        let longest = answered.windows(2).map(|pair| pair[1].since(pair[0])).max().unwrap_or_default();
        println!("{} writes, the longest time without one was {} ms", answered.len(), longest.as_millis());
        answered.len()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_get_a_new_release_one_by_one_and_can_go_back() {
    let _shared = testkit::MACHINE.read().await;
    let mut cluster = old_cluster().await;
    let writers = Writers::start(&cluster, from_environment("WRITERS", 4));
    let first = cluster.settled().await.node.0;
    let [second, third] = *(1..=3).filter(|id| *id != first).collect::<Vec<u16>>() else { panic!("three nodes") };

    replace_program(&mut cluster, first, TestCluster::spawn).await;
    let (code, _, stderr) = cluster.client("upgrade finish --yes").await;
    assert!(code == 1 && stderr.contains("not yet: node"), "{code}: {stderr}");
    replace_program(&mut cluster, second, TestCluster::spawn).await;
    replace_program(&mut cluster, second, spawn_old).await;
    replace_program(&mut cluster, second, TestCluster::spawn).await;
    replace_program(&mut cluster, third, TestCluster::spawn).await;
    assert_eq!(cluster.status_of(first).await.level, PREVIOUS, "nothing is final by itself");
    let (_, said, _) = cluster.client("status").await;
    assert!(said.contains("`client upgrade finish`"), "{said}");

    cluster.done(&format!("backup {}", cluster.directory().join("before.icb").display())).await;
    cluster.done("upgrade finish --yes").await;
    for id in 1..=3 {
        wait_for("the level rises", async || (cluster.status(id).await?.level == newest_level()).then_some(())).await;
    }
    let answered = writers.end().await;
    assert_eq!(cluster.client("get sum").await.1.trim(), answered.to_string());
    cluster.done("upgrade finish --yes").await;

    // The old binary exits with a version error instead of reporting the data as corrupt.
    cluster.stop(third).await;
    spawn_old(&mut cluster, third);
    assert_eq!(cluster.ended(third).await.code(), Some(1));
    let log = cluster.log(third);
    assert!(log.contains("the release that wrote it") && !log.contains("damaged"), "{log}");
    cluster.spawn(third);
    cluster.settled().await;
    cluster.replicas_are_equal(&[1, 2, 3]).await;

    // After finalization, the only way to roll back is to restore the backup.
    (1..=3).for_each(|id| cluster.kill(id));
    std::fs::rename(cluster.directory().join("data"), cluster.directory().join("new")).unwrap();
    let mut restore = Command::new(old_program());
    restore.args(["restore", "before.icb", "1", "--secrets", "new/cluster", "--config", "cluster.toml"]);
    let output = restore.current_dir(cluster.directory()).env("CLOUD_NEWEST", PREVIOUS.0.to_string()).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    spawn_old(&mut cluster, 1);
    cluster.settled().await;
    cluster.done("get sum").await;
}

/// A new cluster starts at the newest cluster version automatically, unless a node runs an older release. Even then, a
/// new node can be admitted.
#[tokio::test(flavor = "multi_thread")]
async fn a_new_cluster_begins_with_the_newest_level_that_all_know() {
    let _shared = testkit::MACHINE.read().await;
    let cluster = TestCluster::single("").await;
    wait_for("the level rises", async || (cluster.status(1).await?.level == newest_level()).then_some(())).await;
    let (_, said, _) = cluster.client("upgrade").await;
    assert!(said.contains("no upgrade is under way"), "{said}");

    let mut cluster = TestCluster::configure(3, &[PATIENT, SHORT_LOG].concat());
    spawn_old(&mut cluster, 1);
    (2..=3).for_each(|id| cluster.spawn(id));
    cluster.settled().await;
    cluster.kill(1);
    cluster.join(4, 1);
    cluster.status_of(4).await;
    cluster.done(&cluster.change("replace", 4)).await;
    cluster.settled().await;
    cluster.replicas_are_equal(&[2, 3, 4]).await;
    cluster.done("upgrade finish --yes").await;
}
