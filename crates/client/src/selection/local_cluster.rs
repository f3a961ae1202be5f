//! Selects the cluster for a command: the configured one, or one that `cloud-node up -n`, `create` or `join` set up here.

use std::path::{Path, PathBuf};

use image_cloud_base::config::{ClusterConfig, JoinedNode};

use super::LocalClusterError;
use crate::NodeAddress;

/// The runner's subdirectory of the data directory.
const RUN_DIRECTORY: &str = "run";

#[derive(Clone, Debug)]
pub struct SelectedCluster {
    pub config: ClusterConfig,
    /// The configuration file, if any.
    pub file: Option<PathBuf>,
}

impl SelectedCluster {
    /// Loads the configuration at `config_path`. If it is `None`, prefers a cluster from `cloud-node up -n` that has
    /// run, and falls back to the default configuration.
    pub fn load(config_path: Option<&Path>, data: Option<&Path>) -> Result<SelectedCluster, LocalClusterError> {
        let selected = Self::load_file(config_path, data)?;
        let generated_file = selected.generated_config();
        if config_path.is_none() && generated_file.exists() && selected.has_run()? {
            Self::load_file(Some(&generated_file), data)
        } else {
            Ok(selected)
        }
    }

    /// Loads `file`, or the default configuration. `data` overrides the configured data directory.
    pub fn load_file(file: Option<&Path>, data: Option<&Path>) -> Result<SelectedCluster, LocalClusterError> {
        let mut config = ClusterConfig::load(file)?;
        if let Some(data) = data {
            config.data = data.to_owned();
        }
        // If `create` or `join` set up the data directory, its one node replaces the configured nodes.
        JoinedNode::apply(&mut config)?;
        Ok(SelectedCluster { config, file: file.map(Path::to_owned) })
    }

    /// Returns the addresses of all known nodes. A node that has joined a cluster also knows those on other computers.
    ///
    /// # Errors
    /// Fails if that node's record is damaged.
    pub fn addresses(&self) -> Result<Vec<NodeAddress>, LocalClusterError> {
        Ok(match JoinedNode::load(&self.config)? {
            Some(joined) => NodeAddress::from_joined_node(&self.config, &joined),
            None => NodeAddress::from_config(&self.config),
        })
    }

    /// The directory for the runner's log and socket.
    pub fn directory(&self) -> PathBuf {
        self.config.data.join(RUN_DIRECTORY)
    }

    /// The path at which `cloud-node up -n` writes its configuration.
    pub fn generated_config(&self) -> PathBuf {
        self.directory().join("cluster.toml")
    }

    /// Whether any node may have a Raft log. A node's directory alone can be the remains of a failed start.
    pub fn has_run(&self) -> Result<bool, LocalClusterError> {
        let io_error = |source| LocalClusterError::File { path: self.config.data.clone(), source };
        let directories = self.config.node_directories().map_err(io_error)?;
        Ok(directories.values().any(|directory| directory.join("raft").try_exists().unwrap_or(true)))
    }
}

/// Whether any node has voted. Other files can be the remains of a node that waited in vain for its peers.
pub fn has_formed_cluster(config: &ClusterConfig) -> bool {
    // Data that cannot be read may hold a cluster.
    let Ok(directories) = config.node_directories() else { return true };
    directories.values().any(|directory| directory.join("raft.begun").try_exists().unwrap_or(true))
}
