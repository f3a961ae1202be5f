//! A cluster with registered users, driven through the `client` binary.

use std::fs;
use std::path::PathBuf;

use crate::{PATIENT, TestCluster, picture};

/// A cluster plus a directory for the users' keys and images.
pub struct Story {
    pub cluster: TestCluster,
    directory: tempfile::TempDir,
    pub original: Vec<u8>,
}

impl Story {
    /// Starts one node and registers the users.
    pub async fn begin(people: &[&str]) -> Story {
        Story::begin_with(people, "").await
    }

    /// Like [`Story::begin`], with extra configuration appended.
    pub async fn begin_with(people: &[&str], more: &str) -> Story {
        Story::on_nodes(1, people, more).await
    }

    /// Like [`Story::begin_with`], for tests of replication, forwarding or faults.
    pub async fn on_nodes(nodes: u16, people: &[&str], more: &str) -> Story {
        Story::with_cluster(TestCluster::start(nodes, &format!("{PATIENT}{more}")).await, people).await
    }

    /// Registers the users in a cluster whose nodes are already spawned.
    pub async fn with_cluster(cluster: TestCluster, people: &[&str]) -> Story {
        cluster.settled().await;
        let directory = tempfile::tempdir().unwrap();
        let original = picture(7);
        fs::write(directory.path().join("photo.png"), &original).unwrap();
        let story = Story { cluster, directory, original };
        for name in people {
            story.done(&format!("register {name}")).await;
        }
        story
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    pub fn read(&self, name: &str) -> Vec<u8> {
        fs::read(self.path(name)).unwrap()
    }

    /// Replaces `@` in the arguments with the fixture's directory and appends the `--keys` option.
    pub fn words(&self, arguments: &str) -> String {
        let here = format!("{}/", self.directory.path().display());
        format!("{} --keys {}", arguments.replace('@', &here), self.path("keys").display())
    }

    /// Runs `client`.
    pub async fn client(&self, arguments: &str) -> (i32, String, String) {
        self.cluster.client(&self.words(arguments)).await
    }

    /// Runs `client`, asserts that it succeeds, and returns stdout followed by stderr.
    pub async fn done(&self, arguments: &str) -> String {
        let (code, stdout, stderr) = self.client(arguments).await;
        assert_eq!(code, 0, "client {arguments}: {stderr}");
        stdout + stderr.as_str()
    }

    /// Runs `client`, asserts that it exits with `code`, and returns stderr.
    pub async fn ends(&self, code: i32, arguments: &str) -> String {
        let (found, stdout, stderr) = self.client(arguments).await;
        assert_eq!(found, code, "client {arguments}: {stdout}{stderr}");
        stderr
    }
}
