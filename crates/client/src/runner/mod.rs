//! Runs nodes as processes of this machine: starts, watches, restarts and stops them.
//!
//! | item | what it is |
//! |---|---|
//! | [`Processes`], [`Log`], [`free_place`] | processes, their lines in one log, free ports: for the demo, tests and benchmarks too |
//! | `restarts` | **pure**: whether and when a node that has ended is started again |
//! | [`Chosen`] | the cluster that a command works on |
//! | [`Runner`] | watches the nodes of `cloud-node up` |
//! | [`control`] | how `cloud-node down` and others ask the runner of a directory |
//!
//! Every node has a pipe from the runner as its standard input. If the runner is killed, the pipe closes, and the nodes stop cleanly.

pub mod control_socket;
mod log;
mod ports;
mod processes;
mod restart_policy;
mod select_cluster;
mod supervisor;

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

pub use self::log::{BoundedFile, Log};
pub use ports::free_place;
pub use processes::{Inputs, Processes};
pub use select_cluster::Chosen;
pub use supervisor::{Plan, Runner, Say, listens};

use image_cloud_base::config::ConfigError;
use image_cloud_base::config::secrets::SecretsError;

use crate::ClientError;

/// Why the runner cannot work with these nodes.
#[derive(Debug, thiserror::Error)]
pub enum RunnerError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    Secrets(#[from] SecretsError),
    #[error(transparent)]
    Client(#[from] ClientError),
    #[error("cannot use {}: {source}{}", .path.display(), owner(.path, .source))]
    File { path: PathBuf, source: std::io::Error },
    #[error(
        "{} is of a cluster with {known} nodes: add nodes to it (docs/cluster.md), or delete it with `cloud-node reset all`, after which no \
         locked picture opens any more",
        .data.display()
    )]
    FewerNodes { data: PathBuf, known: usize },
    #[error("the system refuses: {0}")]
    System(#[from] std::io::Error),
}

/// If a path cannot be used because it belongs to another account, says to which one. This happens after somebody ran the nodes with
/// `sudo`.
fn owner(path: &Path, source: &io::Error) -> String {
    if source.kind() != io::ErrorKind::PermissionDenied {
        return String::new();
    }
    let owner = path.ancestors().find_map(|path| Some((path, std::fs::metadata(path).ok()?.uid())));
    owner.map_or_else(String::new, |(path, user)| {
        let path = path.display();
        format!("; {path} belongs to user {user}: run this as that user, or take the directory over with `sudo chown -R $USER {path}`")
    })
}

impl RunnerError {
    /// Whether the cause is what the user asked for, rather than the state of the machine.
    pub const fn is_usage(&self) -> bool {
        matches!(self, RunnerError::Config(_) | RunnerError::FewerNodes { .. })
    }
}
