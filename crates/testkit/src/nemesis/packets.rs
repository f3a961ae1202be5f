//! Drops a node's large outgoing packets. Each node is controlled independently.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use crate::TestCluster;

/// Returns the file that toggles packet loss for a node, creating it if necessary.
pub fn file(cluster: &TestCluster, node: u16) -> PathBuf {
    let file = cluster.directory().join(format!("large-lost-{node}"));
    if !file.exists() {
        fs::write(&file, [0]).unwrap();
    }
    file
}

/// Enables or disables dropping of a node's large packets.
pub fn lose_large(cluster: &TestCluster, node: u16, is_so: bool) {
    // The node memory-maps this file, so it must never be truncated.
    let file = File::options().write(true).open(file(cluster, node)).unwrap();
    file.write_all_at(&[u8::from(is_so)], 0).unwrap();
}
