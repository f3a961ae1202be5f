//! Helpers for tests of `cloud-node up`, `down` and `restart`.

use std::net::TcpStream;
use std::process::{Command, Output};

use crate::TestCluster;

/// Runs `cloud-node` for this cluster. Returns its exit code and its output.
pub fn cloud_node(cluster: &TestCluster, arguments: &str) -> (i32, String) {
    told(arguments, command(cluster, arguments).output().unwrap())
}

/// Like [`cloud_node`], while the test goes on.
pub async fn meanwhile(cluster: &TestCluster, arguments: &str) -> (i32, String) {
    told(arguments, tokio::process::Command::from(command(cluster, arguments)).output().await.unwrap())
}

pub fn command(cluster: &TestCluster, arguments: &str) -> Command {
    let mut command = Command::new(crate::paths::binary("cloud-node"));
    command.args(arguments.split(' ')).arg("--config").arg(cluster.directory().join("cluster.toml"));
    command
}

pub fn told(arguments: &str, Output { status, stdout, stderr }: Output) -> (i32, String) {
    let text = String::from_utf8([stdout, stderr].concat()).unwrap();
    println!("cloud-node {arguments}: {status}\n{text}");
    (status.code().unwrap(), text)
}

/// Returns the process id of a node that the runner has started.
pub fn pid(cluster: &TestCluster, node: u16) -> Option<i32> {
    let (_, text) = cloud_node(cluster, "ready");
    let line = text.lines().find(|line| line.starts_with(&format!("node {node}  ready (pid ")))?;
    line.split("(pid ").nth(1)?.trim_end_matches(')').parse().ok()
}

/// Stops the runner when it is dropped, so also when the test fails.
pub struct Down<'a>(pub &'a TestCluster);

impl Drop for Down<'_> {
    fn drop(&mut self) {
        cloud_node(self.0, "down");
    }
}

pub fn listens(cluster: &TestCluster, node: u16) -> bool {
    TcpStream::connect(cluster.http_address(node)).is_ok()
}
