//! Errors of the nodes that are configured on this computer.

use std::io;
use std::path::{Path, PathBuf};

use image_cloud_base::config::ConfigError;
use image_cloud_base::config::secrets::SecretsError;
use image_cloud_base::platform;
use image_cloud_protocol::units::format::format_list;

use crate::ClientError;

/// Why the local nodes cannot be selected, set up or run.
#[derive(Debug, thiserror::Error)]
pub enum LocalClusterError {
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

impl LocalClusterError {
    /// Whether the error was caused by the user's input rather than the environment.
    pub const fn is_usage_error(&self) -> bool {
        matches!(self, Self::Config(_) | Self::FewerNodes { .. } | Self::SettingsConflict { .. })
    }
}
