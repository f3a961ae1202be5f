//! A cluster with registered users, driven through the `client` binary.

use std::fs;
use std::path::{MAIN_SEPARATOR, PathBuf};

use crate::program::quote;
use crate::{RELAXED_TIMINGS, TestCluster, test_png};

/// A cluster plus a directory for the users' keys and images.
pub struct SharingFixture {
    pub cluster: TestCluster,
    directory: tempfile::TempDir,
    pub original: Vec<u8>,
}

impl SharingFixture {
    /// Starts one node and registers the users.
    pub async fn start(users: &[&str]) -> SharingFixture {
        SharingFixture::start_with_config(users, "").await
    }

    /// Like [`SharingFixture::start`], with extra configuration appended.
    pub async fn start_with_config(users: &[&str], extra_config: &str) -> SharingFixture {
        SharingFixture::start_with_nodes(1, users, extra_config).await
    }

    /// Like [`SharingFixture::start_with_config`], for tests of replication, forwarding or faults.
    pub async fn start_with_nodes(nodes: u16, users: &[&str], extra_config: &str) -> SharingFixture {
        SharingFixture::with_cluster(
            TestCluster::start(nodes, &format!("{RELAXED_TIMINGS}{extra_config}")).await,
            users,
        )
        .await
    }

    /// Registers the users in a cluster whose nodes are already spawned.
    pub async fn with_cluster(cluster: TestCluster, users: &[&str]) -> SharingFixture {
        cluster.wait_until_stable().await;
        let directory = tempfile::tempdir().unwrap();
        let original = test_png(7);
        fs::write(directory.path().join("photo.png"), &original).unwrap();
        let fixture = SharingFixture { cluster, directory, original };
        for name in users {
            fixture.run_ok(&format!("register {name}")).await;
        }
        fixture
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    pub fn read(&self, name: &str) -> Vec<u8> {
        fs::read(self.path(name)).unwrap()
    }

    /// Replaces `@` in the arguments with the fixture's directory and appends the `--keys` option.
    pub fn expand_args(&self, arguments: &str) -> String {
        let prefix = format!("{}{MAIN_SEPARATOR}", self.directory.path().display());
        format!("{} --keys {}", arguments.replace('@', &quote(prefix)), quote(self.path("keys")))
    }

    /// Runs `client`.
    pub async fn run_client(&self, arguments: &str) -> (i32, String, String) {
        self.cluster.run_client(&self.expand_args(arguments)).await
    }

    /// Runs `client`, asserts that it succeeds, and returns stdout followed by stderr.
    pub async fn run_ok(&self, arguments: &str) -> String {
        let (code, stdout, stderr) = self.run_client(arguments).await;
        assert_eq!(code, 0, "client {arguments}: {stderr}");
        stdout + stderr.as_str()
    }

    /// Runs `client`, asserts that it exits with `code`, and returns stderr.
    pub async fn run_expecting(&self, code: i32, arguments: &str) -> String {
        let (actual, stdout, stderr) = self.run_client(arguments).await;
        assert_eq!(actual, code, "client {arguments}: {stdout}{stderr}");
        stderr
    }
}
