//! A process supervisor for local nodes: starts, monitors, restarts and stops them.
//!
//! | Item | Purpose |
//! |---|---|
//! | [`NodeProcesses`], [`CombinedNodeLog`], [`find_free_addresses`] | Child processes, their combined log, and free ports; also used by the demo, tests and benchmarks |
//! | `restart_policy` | Pure restart policy |
//! | [`SelectedCluster`] | Selects the cluster for a command |
//! | [`SettingsMerge`] | Carries the user's edits over to the configuration of `cloud-node up -n` |
//! | [`NodeRunner`] | Supervises the nodes of `cloud-node up` |
//! | [`move_ports()`] | Moves the configured nodes to free ports |
//! | [`LinkAddress`], [`update_caddyfile`] | The public address of share links, and the proxy configuration for it |
//! | [`control_socket`] | The control socket used by `cloud-node down` and other commands |
//!
//! Each node's stdin is a pipe from the runner. If the runner is killed, the pipe closes and the nodes shut down
//! cleanly.

mod address_holder;
mod builds;
mod caddyfile;
mod cluster_size;
mod combined_log;
pub mod control_socket;
mod free_ports;
mod link_address;
mod merge_settings;
mod move_ports;
mod node_data;
mod processes;
mod restart_policy;
mod select_cluster;
mod supervisor;

use std::io;
use std::path::{Path, PathBuf};

pub use self::combined_log::{CombinedNodeLog, RotatingLogFile};
pub use address_holder::is_listening;
pub use builds::BuildComparison;
pub use caddyfile::{CaddyfileUpdate, caddyfile_path, update_caddyfile};
pub use cluster_size::{discard_unused_config, select_with_size};
pub use free_ports::{find_free_addresses, find_free_addresses_with_offset};
pub use link_address::LinkAddress;
pub use merge_settings::SettingsMerge;
pub use move_ports::{MovePortsError, MovedCluster, move_ports};
pub(crate) use node_data::has_formed_cluster;
pub use processes::{NodeProcesses, StdinHandles};
pub use select_cluster::SelectedCluster;
pub use supervisor::{NodeRunner, NodeRunnerConfig, ProgressSender};

use image_cloud_base::config::ConfigError;
use image_cloud_base::config::secrets::SecretsError;
use image_cloud_base::platform;
use image_cloud_protocol::units::format::format_list;

use crate::ClientError;

/// An error from setting up or operating the runner.
#[derive(Debug, thiserror::Error)]
pub enum NodeRunnerError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    Secrets(#[from] SecretsError),
    #[error(transparent)]
    Client(#[from] ClientError),
    #[error("cannot access {}: {source}{}", .path.display(), ownership_hint(.path, .source))]
    File { path: PathBuf, source: std::io::Error },
    #[error(
        "{} belongs to a cluster with {known} nodes; hint: add nodes to it (see docs/membership.md), or delete it with \
         `cloud-node reset all` and the same --config and --data, which loses its users and values and \
         makes its encrypted images unreadable",
        .data.display()
    )]
    FewerNodes { data: PathBuf, known: usize },
    #[error(
        "cannot apply the edits of {} to the nodes from `cloud-node up -n`, which read {}; hint: make {} the same in \
         both files",
        .own.display(), .generated.display(), format_list(.keys)
    )]
    SettingsConflict { own: PathBuf, generated: PathBuf, keys: Vec<String> },
    #[error("system error: {0}")]
    System(#[from] std::io::Error),
}

/// Returns a hint that names the path's owner if access was denied. This typically happens after running the nodes with
/// `sudo`.
fn ownership_hint(path: &Path, source: &io::Error) -> String {
    if source.kind() != io::ErrorKind::PermissionDenied {
        return String::new();
    }
    match path.ancestors().find_map(platform::fs::ownership_hint) {
        Some(hint) => format!("; hint: {hint}"),
        None => String::new(),
    }
}

impl NodeRunnerError {
    /// Whether the error was caused by the user's input rather than the environment.
    pub const fn is_usage_error(&self) -> bool {
        matches!(self, Self::Config(_) | Self::FewerNodes { .. } | Self::SettingsConflict { .. })
    }
}
