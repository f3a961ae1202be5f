//! Injects wall clock skew into individual nodes.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use crate::nemesis::packets;
use crate::{TestCluster, interposer};

pub struct Clocks {
    directory: PathBuf,
}

impl Clocks {
    /// Creates a controller for the clocks of nodes started with [`Clocks::spawn`].
    pub fn of(cluster: &TestCluster) -> Clocks {
        let directory = cluster.directory().join("clocks");
        fs::create_dir_all(&directory).unwrap();
        Clocks { directory }
    }

    /// Starts a node with an adjustable clock. The offset persists across restarts.
    pub fn spawn(&self, cluster: &mut TestCluster, node: u16) {
        let clock = self.of_node(node);
        if !clock.exists() {
            self.set(node, 0);
        }
        let libraries = format!("{}:{}", interposer::clock().display(), interposer::packets().display());
        let packets = packets::file(cluster, node);
        cluster.spawn_in(node, &[("LD_PRELOAD", libraries.into()), ("CLOCK_AHEAD", clock), ("LARGE_LOST", packets)]);
    }

    /// Sets a node's clock offset in seconds. Positive values run ahead of real time, negative values behind.
    pub fn set(&self, node: u16, ahead_s: i64) {
        // The node memory-maps this file, so it must never be truncated.
        let file = File::options().create(true).truncate(false).write(true).open(self.of_node(node)).unwrap();
        file.write_all_at(&ahead_s.to_ne_bytes(), 0).unwrap();
    }

    fn of_node(&self, node: u16) -> PathBuf {
        self.directory.join(format!("{node}"))
    }
}
