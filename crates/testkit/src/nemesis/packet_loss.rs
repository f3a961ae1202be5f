//! Drops a node's large outgoing packets. Each node is controlled independently.

use std::fs;
use std::path::PathBuf;

use crate::TestCluster;
use crate::files::overwrite_in_place;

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
    overwrite_in_place(&control_file(cluster, node), &[u8::from(is_enabled)]);
}
