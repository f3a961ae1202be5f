//! Loses the large packets that a node sends to the others. Each node has its own switch.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use crate::TestCluster;

/// The file that switches the loss of a node's large packets.
pub fn file(cluster: &TestCluster, node: u16) -> PathBuf {
    let file = cluster.directory().join(format!("large-lost-{node}"));
    if !file.exists() {
        fs::write(&file, [0]).unwrap();
    }
    file
}

/// Switches the loss of a node's large packets on or off.
pub fn lose_large(cluster: &TestCluster, node: u16, is_so: bool) {
    // The node has mapped this file into memory, so it must never be truncated.
    let file = File::options().write(true).open(file(cluster, node)).unwrap();
    file.write_all_at(&[u8::from(is_so)], 0).unwrap();
}
