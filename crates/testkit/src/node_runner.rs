//! Helpers for tests of `cloud-node up`, `down` and `restart`.

use std::net::TcpStream;
use std::process::Output;

use crate::TestCluster;

/// Runs `cloud-node` for this cluster and returns its exit code and combined output.
pub fn cloud_node(cluster: &TestCluster, arguments: &str) -> (i32, String) {
    log_output(arguments, cluster.command(&format!("cloud-node {arguments}")).output())
}

/// Async version of [`cloud_node`], so the test can do other work concurrently.
pub async fn cloud_node_async(cluster: &TestCluster, arguments: &str) -> (i32, String) {
    log_output(arguments, cluster.command(&format!("cloud-node {arguments}")).output_async().await)
}

/// Waits until `cloud-node ready` succeeds, which includes every node having all blobs. Returns its output.
pub async fn wait_until_ready(cluster: &TestCluster) -> String {
    let (code, output) = cloud_node_async(cluster, "ready --wait 2m").await;
    assert_eq!(code, 0, "{output}");
    output
}

pub fn log_output(arguments: &str, Output { status, stdout, stderr }: Output) -> (i32, String) {
    let text = String::from_utf8([stdout, stderr].concat()).unwrap();
    println!("cloud-node {arguments}: {status}\n{text}");
    (status.code().unwrap(), text)
}

/// Returns the PID of a node started by the runner.
pub fn pid(cluster: &TestCluster, node: u16) -> Option<u32> {
    let (_, text) = cloud_node(cluster, "ready");
    let line = text.lines().find(|line| line.starts_with(&format!("node {node}  ready (pid ")))?;
    line.split("(pid ").nth(1)?.trim_end_matches(')').parse().ok()
}

/// Runs `cloud-node down` on drop, including when the test fails.
pub struct ClusterShutdownGuard<'a>(pub &'a TestCluster);

impl Drop for ClusterShutdownGuard<'_> {
    fn drop(&mut self) {
        cloud_node(self.0, "down");
    }
}

pub fn is_listening(cluster: &TestCluster, node: u16) -> bool {
    // With WSL's mirrored networking, a connection to a closed port can hang. The kernel accepts one to an open port
    // within microseconds, however busy the node is.
    TcpStream::connect_timeout(&cluster.http_address(node), std::time::Duration::from_secs(1)).is_ok()
}
