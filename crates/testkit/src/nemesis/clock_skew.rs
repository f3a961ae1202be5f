//! Injects wall clock skew into individual nodes.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use crate::nemesis::packet_loss;
use crate::{TestCluster, ld_preload};

pub struct ClockSkewInjector {
    directory: PathBuf,
}

impl ClockSkewInjector {
    /// Creates a controller for the clocks of nodes started with [`ClockSkewInjector::spawn`].
    pub fn new(cluster: &TestCluster) -> ClockSkewInjector {
        let directory = cluster.directory().join("clocks");
        fs::create_dir_all(&directory).unwrap();
        ClockSkewInjector { directory }
    }

    /// Starts a node with an adjustable clock. The offset persists across restarts.
    pub fn spawn(&self, cluster: &mut TestCluster, node: u16) {
        let clock_file = self.offset_file(node);
        if !clock_file.exists() {
            self.set_offset(node, 0);
        }
        let libraries =
            format!("{}:{}", ld_preload::clock_skew_library().display(), ld_preload::packet_loss_library().display());
        let packet_loss_file = packet_loss::control_file(cluster, node);
        cluster.spawn_with_env(
            node,
            &[("LD_PRELOAD", libraries.into()), ("CLOCK_AHEAD", clock_file), ("LARGE_LOST", packet_loss_file)],
        );
    }

    /// Sets a node's clock offset in seconds. Positive values run ahead of real time, negative values behind.
    pub fn set_offset(&self, node: u16, offset_secs: i64) {
        // The node memory-maps this file, so it must never be truncated.
        let file = File::options().create(true).truncate(false).write(true).open(self.offset_file(node)).unwrap();
        file.write_all_at(&offset_secs.to_ne_bytes(), 0).unwrap();
    }

    fn offset_file(&self, node: u16) -> PathBuf {
        self.directory.join(format!("{node}"))
    }
}
