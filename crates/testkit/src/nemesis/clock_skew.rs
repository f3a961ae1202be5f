//! Injects wall clock skew into individual nodes.

use std::fs;
use std::path::PathBuf;

use crate::files::overwrite_in_place;
use crate::nemesis::{packet_loss, slow_disk};
use crate::program::Program;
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

    /// Starts a node with an adjustable clock, packet loss and disk latency. All three persist across restarts. They
    /// need `LD_PRELOAD`, so they take effect only on Linux.
    pub fn spawn(&self, cluster: &mut TestCluster, node: u16) {
        cluster.spawn_with_command(node, self.node_command(cluster, node));
    }

    /// Returns the command that [`ClockSkewInjector::spawn`] runs.
    pub fn node_command(&self, cluster: &TestCluster, node: u16) -> Program {
        if !cfg!(target_os = "linux") {
            return cluster.node_command(node);
        }
        let clock_file = self.offset_file(node);
        if !clock_file.exists() {
            self.set_offset(node, 0);
        }
        let libraries =
            [ld_preload::clock_skew_library(), ld_preload::packet_loss_library(), ld_preload::slow_sync_library()];
        let environment = [
            ("CLOCK_AHEAD", clock_file),
            ("LARGE_LOST", packet_loss::control_file(cluster, node)),
            ("SYNC_DELAY", slow_disk::control_file(cluster, node)),
        ];
        cluster.node_command(node).preload(&libraries).envs(environment)
    }

    /// Sets a node's clock offset in seconds. Positive values run ahead of real time, negative values behind.
    pub fn set_offset(&self, node: u16, offset_secs: i64) {
        overwrite_in_place(&self.offset_file(node), &offset_secs.to_ne_bytes());
    }

    fn offset_file(&self, node: u16) -> PathBuf {
        self.directory.join(format!("{node}"))
    }
}
