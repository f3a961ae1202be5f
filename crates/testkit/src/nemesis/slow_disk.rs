//! Delays a node's fsyncs. Each node is controlled independently.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use crate::TestCluster;
use crate::files::overwrite_in_place;

/// Returns the file that holds a node's fsync delay, creating it if necessary.
pub fn control_file(cluster: &TestCluster, node: u16) -> PathBuf {
    let path = cluster.directory().join(format!("sync-delay-{node}"));
    if !path.exists() {
        fs::write(&path, 0_u32.to_ne_bytes()).unwrap();
    }
    path
}

/// Delays every later fsync of a node that [`start_cluster`](super::start_cluster) started.
pub fn set_sync_delay(cluster: &TestCluster, node: u16, delay: Duration) {
    overwrite_in_place(&control_file(cluster, node), &(delay.as_millis() as u32).to_ne_bytes());
}
