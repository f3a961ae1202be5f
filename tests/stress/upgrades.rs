//! Rolling upgrade tests: nodes are upgraded one at a time while clients write, and each can be rolled back until the
//! upgrade is finalized.
//!
//! By default, the current binary emulates the previous release. `.ci/mixed` runs the same tests against the real one,
//! from the directory in `OLD_PROGRAMS`.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use image_cloud_base::time::now;
use image_cloud_client::api::new_request_id;
use image_cloud_client::{ClientSettings, Cluster, NodeAddress};
use image_cloud_protocol::cluster_version::ClusterVersion;
use image_cloud_protocol::kv::{KvAtomicBatch, KvBatchOperation};
use image_cloud_protocol::time::MonotonicTime;
use testkit::program::{Program, quote};
use testkit::{RELAXED_TIMINGS, TestCluster, env_or, wait_for};

/// A log short enough that a restarted node needs a snapshot, possibly from a node of another release.
const SHORT_LOG: &str = "[log]\nsnapshot_entries = 50\nkeep_entries = 5\n";

const CURRENT: ClusterVersion = ClusterVersion(14);

/// An earlier release.
struct OldRelease {
    version: ClusterVersion,
    binary: PathBuf,
}

impl OldRelease {
    fn previous() -> OldRelease {
        let binary = match std::env::var_os("OLD_PROGRAMS") {
            Some(directory) => PathBuf::from(directory).join("cloud-node"),
            None if !cfg!(debug_assertions) => {
                panic!("a release build cannot emulate another release; hint: use a debug build, or set OLD_PROGRAMS")
            }
            None => env!("CARGO_BIN_EXE_cloud-node").into(),
        };
        OldRelease { version: ClusterVersion(13), binary }
    }

    /// Starts a node running this release.
    fn spawn(&self, cluster: &mut TestCluster, id: u16) {
        let new_binary = std::mem::replace(&mut cluster.binary, self.binary.clone());
        cluster.spawn_with_env(id, &[("CLOUD_NEWEST", self.version.0.to_string().into())]);
        cluster.binary = new_binary;
    }

    async fn start_cluster(&self) -> TestCluster {
        let mut cluster = TestCluster::configure(3, &[RELAXED_TIMINGS, SHORT_LOG].concat());
        (1..=3).for_each(|id| self.spawn(&mut cluster, id));
        cluster.wait_until_stable().await;
        cluster
    }
}

/// Restarts a node using `spawn` and waits until it has rejoined.
async fn restart_with(cluster: &mut TestCluster, id: u16, spawn: impl FnOnce(&mut TestCluster, u16)) {
    cluster.stop(id).await;
    spawn(cluster, id);
    cluster.wait_until_stable().await;
}

/// Background writers that increment a counter and record each acknowledgment until stopped.
struct BackgroundCounterWriters {
    stop: Arc<AtomicBool>,
    tasks: Vec<tokio::task::JoinHandle<Vec<MonotonicTime>>>,
}

impl BackgroundCounterWriters {
    fn start(cluster: &TestCluster, writers: u64) -> BackgroundCounterWriters {
        let nodes = (1..=3).map(|id| NodeAddress { node: None, url: cluster.url(id) }).collect();
        let (client, stop) = (Cluster::new(ClientSettings::new(nodes, 1)).unwrap(), Arc::new(AtomicBool::new(false)));
        let spawn_writer = |_| {
            let (client, stop) = (client.clone(), stop.clone());
            tokio::spawn(async move {
                let add = KvBatchOperation::Add { key: "sum".to_owned(), by: 1, floor: None };
                let batch = KvAtomicBatch { operations: vec![add] };
                let mut ack_times = Vec::new();
                while !stop.load(Ordering::Relaxed) {
                    client.write(new_request_id(), &batch).await.expect("no write should fail during the upgrade");
                    ack_times.push(now());
                }
                ack_times
            })
        };
        let tasks = (0..writers).map(spawn_writer).collect();
        BackgroundCounterWriters { stop, tasks }
    }

    /// Stops the writers and returns the number of acknowledged writes.
    async fn finish(self) -> usize {
        self.stop.store(true, Ordering::Relaxed);
        let mut ack_times = Vec::new();
        for task in self.tasks {
            ack_times.extend(task.await.unwrap());
        }
        ack_times.sort_unstable();
        let longest_gap = ack_times.windows(2).map(|pair| pair[1].since(pair[0])).max().unwrap_or_default();
        println!("{} writes, longest gap between responses: {} ms", ack_times.len(), longest_gap.as_millis());
        ack_times.len()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rolling_upgrade_supports_rollback_until_finalized() {
    let old = OldRelease::previous();
    let _shared = testkit::HOST_LOCK.read().await;
    let mut cluster = old.start_cluster().await;
    let writers = BackgroundCounterWriters::start(&cluster, env_or("WRITERS", 4));
    let first = cluster.wait_until_stable().await.node.0;
    let [second, third] = *(1..=3).filter(|id| *id != first).collect::<Vec<u16>>() else {
        panic!("expected two followers")
    };

    restart_with(&mut cluster, first, TestCluster::spawn).await;
    let (code, _, stderr) = cluster.run_client("upgrade finish --yes").await;
    assert!(code == 1 && stderr.contains("cannot finish the upgrade: node"), "{code}: {stderr}");
    restart_with(&mut cluster, second, TestCluster::spawn).await;
    restart_with(&mut cluster, second, |cluster, id| old.spawn(cluster, id)).await;
    restart_with(&mut cluster, second, TestCluster::spawn).await;
    restart_with(&mut cluster, third, TestCluster::spawn).await;
    assert_eq!(
        cluster.wait_for_status(first).await.level,
        old.version,
        "the upgrade must not be finalized automatically"
    );
    let (_, stdout, _) = cluster.run_client("status").await;
    assert!(stdout.contains("`client upgrade finish`"), "{stdout}");

    // All nodes have run the new release, and one of them has led. The whole cluster can still go back.
    for id in 1..=3 {
        restart_with(&mut cluster, id, |cluster, id| old.spawn(cluster, id)).await;
    }
    for id in 1..=3 {
        restart_with(&mut cluster, id, TestCluster::spawn).await;
    }

    cluster.run_client_ok(&format!("backup {}", quote(cluster.directory().join("before.icb")))).await;
    let (code, _, stderr) = cluster.run_client("upgrade finish --yes").await;
    assert_eq!(code, 0, "{stderr}");
    let summary = format!("the upgrade is finished; all nodes run release {}", env!("CARGO_PKG_VERSION"));
    assert!(stderr.contains(&summary), "{stderr}");
    for id in 1..=3 {
        wait_for("the cluster version is raised", async || (cluster.status(id).await?.level == CURRENT).then_some(()))
            .await;
    }
    let acknowledged = writers.finish().await;
    assert_eq!(cluster.run_client("get sum").await.1.trim(), acknowledged.to_string());
    cluster.run_client_ok("upgrade finish --yes").await;

    // The old binary exits with a version error instead of reporting the data as corrupt. These checks
    // must hold for the wording of both releases.
    cluster.stop(third).await;
    old.spawn(&mut cluster, third);
    assert_eq!(cluster.wait_for_exit(third).await.code(), Some(1));
    let log = cluster.log(third);
    assert!(log.contains("the release that wrote it"), "{log}");
    assert!(!log.contains("damaged") && !log.contains("corrupt"), "{log}");
    cluster.spawn(third);
    cluster.wait_until_stable().await;
    cluster.assert_replicas_converge(&[1, 2, 3]).await;

    // After finalization, the only way to roll back is to restore the backup.
    (1..=3).for_each(|id| cluster.kill(id));
    std::fs::rename(cluster.directory().join("data"), cluster.directory().join("new")).unwrap();
    let restore = Program::at(&old.binary, cluster.directory()).env("CLOUD_NEWEST", old.version.0.to_string());
    restore.words("restore before.icb 1 --secrets new/cluster --config cluster.toml").run().expect_success();
    old.spawn(&mut cluster, 1);
    cluster.wait_until_stable().await;
    cluster.run_client_ok("get sum").await;

    // The new release restores that backup at its version too, so the old binary can take over.
    cluster.kill(1);
    cluster.wipe(1);
    let restore = Program::at(&cluster.binary, cluster.directory());
    restore.words("restore before.icb 1 --secrets new/cluster --config cluster.toml").run().expect_success();
    cluster.spawn(1);
    cluster.wait_until_stable().await;
    cluster.run_client_ok("set color blue").await;
    restart_with(&mut cluster, 1, |cluster, id| old.spawn(cluster, id)).await;
    assert_eq!(cluster.run_client("get color").await.1.trim(), "blue");
}

/// A new cluster starts at the newest cluster version automatically, unless a node runs an older release.
#[tokio::test(flavor = "multi_thread")]
async fn new_cluster_starts_at_highest_common_version() {
    let _shared = testkit::HOST_LOCK.read().await;
    let mut cluster = TestCluster::configure(1, "");
    cluster.spawn(1);
    wait_for("the cluster version is raised", async || (cluster.status(1).await?.level == CURRENT).then_some(())).await;
    let (_, stdout, _) = cluster.run_client("upgrade").await;
    assert!(stdout.contains("no upgrade is in progress"), "{stdout}");

    let mut cluster = TestCluster::configure(3, &[RELAXED_TIMINGS, SHORT_LOG].concat());
    OldRelease::previous().spawn(&mut cluster, 1);
    for id in 2..=3 {
        cluster.spawn(id);
    }
    cluster.wait_until_stable().await;
    cluster.run_client_ok("set color blue").await;
    let has_history = async || cluster.status(2).await?.cause;
    wait_for("the first election is recorded", has_history).await;
    assert_eq!(cluster.wait_for_status(2).await.level, OldRelease::previous().version);

    restart_with(&mut cluster, 1, TestCluster::spawn).await;
    cluster.run_client_ok("upgrade finish --yes").await;
    cluster.assert_replicas_converge(&[1, 2, 3]).await;
}
