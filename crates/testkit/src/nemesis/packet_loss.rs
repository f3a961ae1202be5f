//! Drops a node's large outgoing packets. Each node is controlled independently.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use crate::TestCluster;

/// Returns the file that toggles packet loss for a node, creating it if necessary.
pub fn control_file(cluster: &TestCluster, node: u16) -> PathBuf {
    let path = cluster.directory().join(format!("large-lost-{node}"));
    if !path.exists() {
        fs::write(&path, [0]).unwrap();
    }
    path
}

/// Enables or disables dropping of a node's large packets.
pub fn set_drop_large(cluster: &TestCluster, node: u16, is_enabled: bool) {
    // The node memory-maps this file, so it must never be truncated.
    let file = File::options().write(true).open(control_file(cluster, node)).unwrap();
    file.write_all_at(&[u8::from(is_enabled)], 0).unwrap();
}
