//! Makes room for a new cluster in the data directory, without deleting the old one.

use std::io;
use std::path::{Path, PathBuf};

use image_cloud_base::config::{ClusterConfig, JoinedNode};
use image_cloud_base::fs::create_directory;
use image_cloud_base::platform::fs::{rename, sync_directory};

use super::NodeError;
use super::reset::measure_blobs;
use crate::data_dir::DataDir;

/// A cluster in the data directory, whose nodes cannot start while this value exists.
pub struct StoppedCluster<'a> {
    config: &'a ClusterConfig,
    nodes: Vec<DataDir>,
}

impl<'a> StoppedCluster<'a> {
    /// Returns `None` if the data directory holds no cluster.
    ///
    /// # Errors
    /// Fails if one of its nodes is running.
    pub fn open(config: &'a ClusterConfig) -> Result<Option<Self>, NodeError> {
        let mut nodes = Vec::new();
        for (id, path) in config.node_directories().map_err(NodeError::system)? {
            nodes.extend(DataDir::open_existing(&path, id)?);
        }
        Ok((!nodes.is_empty() || config.secrets_directory().exists()).then_some(StoppedCluster { config, nodes }))
    }

    /// Whether other computers may depend on it, because it has members there or stores shared images.
    pub fn may_be_needed(&self) -> bool {
        JoinedNode::exists(self.config)
            || self.config.data.join("link-address").exists()
            || self.config.blob_directory() != self.config.data.join("kept")
            || !self.config.secrets_directory().exists()
            || !matches!(self.config.blob_bucket(), Ok(None))
            || measure_blobs(&self.config.blob_directory()).0 > 0
    }

    /// Moves the cluster to a new subdirectory, which is a complete data directory, and returns its path.
    ///
    /// # Errors
    /// Fails on an I/O error, after moving the files back.
    pub fn move_aside(self) -> Result<PathBuf, NodeError> {
        let data = &self.config.data;
        // The images come first, because they may be a mount point. The secrets mark the directory as occupied.
        let mut paths = ["kept", "run", "link-address", "Caddyfile"].map(|name| data.join(name)).to_vec();
        // This releases the locks, without which Windows renames nothing.
        paths.extend(self.nodes.into_iter().map(|node| node.path().to_owned()).chain([data.join("cluster")]));
        paths.retain(|path| path.exists());
        let inside = |directory: &Path, path: &Path| directory.join(path.file_name().unwrap_or_default());
        // This also completes the directory of an attempt that was killed.
        let is_free =
            |old: &PathBuf| !old.join("cluster").exists() && paths.iter().all(|path| !inside(old, path).exists());
        let target = (1..u32::MAX).map(|number| data.join(format!("old-{number}"))).find(is_free).unwrap_or_default();
        let move_all = || -> io::Result<()> {
            create_directory(&target)?;
            paths.iter().try_for_each(|path| rename(path, &inside(&target, path)))?;
            sync_directory(&target).and_then(|()| sync_directory(data))
        };
        let Err(error) = move_all() else { return Ok(target) };
        paths.iter().filter(|path| !path.exists()).for_each(|path| drop(rename(&inside(&target, path), path)));
        Err(NodeError::System(format!(
            "cannot move the previous cluster to {}: {error}; hint: run this command in another directory",
            target.display()
        )))
    }
}
