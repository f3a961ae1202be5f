//! Delays a node's fsyncs. Each node is controlled independently.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::time::Duration;

use crate::TestCluster;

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
    // The node memory-maps this file, so it must never be truncated.
    let file = File::options().write(true).open(control_file(cluster, node)).unwrap();
    file.write_all_at(&(delay.as_millis() as u32).to_ne_bytes(), 0).unwrap();
}
