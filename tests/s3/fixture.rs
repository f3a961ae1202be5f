//! Three nodes and a store. Alice shares numbered images with Bob, in order: image N is offer N + 1.

use std::collections::BTreeSet;
use std::fs;
use std::ops::Range;

use testkit::node_runner::log_output;
use testkit::program::{Program, quote};
use testkit::s3::S3Store;
use testkit::{RELAXED_TIMINGS, SharingFixture, TestCluster, test_png, wait_for};

pub const NODES: [u16; 3] = [1, 2, 3];
pub const LOCATION: &str = "s3://photos/family";

/// Makes an hour pass in a second, so that the garbage collector has every chance to delete.
pub const FAST_COLLECTION: (&str, &str) = ("CLOUD_S3_SPEEDUP", "3600");

pub struct S3Fixture {
    pub sharing: SharingFixture,
    pub store: S3Store,
    /// The `kept` setting of the next node or command.
    pub location: &'static str,
    /// Overrides for the environment of the next node or command.
    pub environment: Vec<(&'static str, &'static str)>,
}

impl S3Fixture {
    /// Starts nodes that each have their own blob directory.
    pub async fn start_on_disks() -> S3Fixture {
        let mut cluster = TestCluster::configure_with_blob_disks(3, RELAXED_TIMINGS);
        let store = S3Store::start().await;
        NODES.into_iter().for_each(|id| cluster.spawn(id));
        S3Fixture::new(cluster, store).await
    }

    pub async fn start_on_bucket() -> S3Fixture {
        let mut cluster = TestCluster::configure(3, RELAXED_TIMINGS);
        let store = S3Store::start().await;
        for id in NODES {
            let node = store.cloud_node(&cluster, LOCATION, &id.to_string());
            cluster.spawn_with_command(id, node);
        }
        S3Fixture::new(cluster, store).await
    }

    async fn new(cluster: TestCluster, store: S3Store) -> S3Fixture {
        let sharing = SharingFixture::with_cluster(cluster, &["alice", "bob"]).await;
        S3Fixture { sharing, store, location: LOCATION, environment: Vec::new() }
    }

    pub fn command(&self, arguments: &str) -> Program {
        let command = self.store.cloud_node(&self.sharing.cluster, self.location, arguments);
        command.envs(self.environment.iter().copied())
    }

    /// Runs `cloud-node`, asserts that it exits with `code`, and returns its output.
    pub async fn cloud_node(&self, code: i32, arguments: &str) -> String {
        let (actual, output) = run(self.command(arguments)).await;
        assert_eq!(actual, code, "cloud-node {arguments}: {output}");
        output
    }

    pub fn spawn(&mut self, id: u16) {
        let node = self.command(&id.to_string());
        self.sharing.cluster.spawn_with_command(id, node);
    }

    pub fn kill_all(&mut self) {
        let cluster = &mut self.sharing.cluster;
        cluster.running().into_iter().for_each(|id| cluster.kill(id));
    }

    pub async fn restart_all(&mut self) {
        self.kill_all();
        NODES.into_iter().for_each(|id| self.spawn(id));
        self.sharing.cluster.wait_until_stable().await;
    }

    pub async fn wait_until_ready(&self) -> String {
        self.cloud_node(0, "ready --wait 1m").await
    }

    /// Writes images, and returns the `client` arguments that share them.
    pub fn share_command(&self, images: Range<u8>) -> String {
        images.clone().for_each(|seed| fs::write(self.sharing.path(&format!("{seed}.png")), test_png(seed)).unwrap());
        let files: Vec<String> = images.map(|seed| format!("@{seed}.png")).collect();
        format!("share {} --to bob=9 --user alice", files.join(" "))
    }

    pub async fn share(&self, images: Range<u8>) {
        self.sharing.run_ok(&self.share_command(images)).await;
    }

    /// Downloads these images again, and compares them with their originals.
    pub async fn assert_bob_opens(&self, images: Range<u8>) {
        let directory = tempfile::tempdir().unwrap();
        let root = quote(directory.path());
        let offers: Vec<String> = images.clone().map(|seed| (seed + 1).to_string()).collect();
        self.sharing.run_ok(&format!("fetch {} --user bob -o {root}/encrypted/", offers.join(" "))).await;
        self.sharing.run_ok(&format!("view {root}/encrypted/ --user bob -o {root}/opened/")).await;
        for seed in images {
            let opened = fs::read(directory.path().join(format!("opened/{seed}.png"))).unwrap();
            assert!(opened == test_png(seed), "image {seed}");
        }
    }

    /// Returns the keys of all objects except the garbage collector's state.
    pub async fn keys(&self) -> BTreeSet<String> {
        self.store.list().await.into_keys().filter(|key| !key.ends_with(".json")).collect()
    }

    /// Returns the keys of the blobs in [`LOCATION`], without the quarantined ones.
    pub async fn blob_keys(&self) -> BTreeSet<String> {
        let is_blob = |key: &String| key.strip_prefix("family/").is_some_and(|name| name.len() == 64);
        self.keys().await.into_iter().filter(is_blob).collect()
    }

    /// Waits until `client status` shows a warning that contains `text`.
    pub async fn wait_for_warning(&self, text: &str) {
        let description = format!("`client status` shows {text:?}");
        let status = wait_for(&description, async || {
            let (_, stdout, stderr) = self.sharing.cluster.run_client("status").await;
            Some(stdout + stderr.as_str()).filter(|status| status.contains(text))
        });
        println!("{}", status.await);
    }

    /// Kills the coordinator, and asserts that an election, a write, a read and a job succeed. Restarts the node.
    pub async fn assert_cluster_carries_on(&mut self) {
        let cluster = &mut self.sharing.cluster;
        let coordinator = cluster.wait_until_stable().await;
        cluster.kill(coordinator.node.0);
        let term = cluster.wait_until_stable_after(coordinator.term.0).await.term.0;
        cluster.run_client_ok(&format!("set term {term}")).await;
        assert_eq!(cluster.run_client("get term").await.1.trim(), term.to_string());
        self.sharing.run_ok(&format!("encrypt @photo.png --owner alice -o @job-{term}.png")).await;
        self.spawn(coordinator.node.0);
        self.sharing.cluster.wait_until_stable().await;
    }
}

/// Returns the exit code and output of a `cloud-node` command.
pub async fn run(command: Program) -> (i32, String) {
    let name = command.command_line()[1].display().to_string();
    log_output(&name, command.output_async().await)
}
