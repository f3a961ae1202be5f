//! Makes room for a new cluster in the data directory, without deleting the old one.

use std::io;
use std::path::PathBuf;

use image_cloud_base::config::{ClusterConfig, JoinedNode};
use image_cloud_base::fs::create_directory;
use image_cloud_base::platform::fs::{rename, sync_directory};

use super::NodeError;
use super::reset::measure_blobs;
use crate::data_dir::{DataDir, DataDirError};

/// The directory that collects the files. A later attempt completes an interrupted one.
const STAGING_DIRECTORY: &str = "old.partial";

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
            || !self.config.secrets_directory().exists()
            || !matches!(self.config.blob_bucket(), Ok(None))
            || measure_blobs(&self.config.blob_directory()).0 > 0
    }

    /// Moves the cluster to a new subdirectory, which is a complete data directory, and returns its path.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn move_aside(self) -> Result<PathBuf, NodeError> {
        let (data, staging) = (&self.config.data, self.config.data.join(STAGING_DIRECTORY));
        // The images come first, because they may be a mount point. The secrets mark the directory as occupied.
        let mut paths = ["kept", "run", "link-address", "Caddyfile"].map(|name| data.join(name)).to_vec();
        // This releases the locks, without which Windows renames nothing.
        paths.extend(self.nodes.into_iter().map(|node| node.path().to_owned()).chain([data.join("cluster")]));
        let move_all = || -> io::Result<PathBuf> {
            create_directory(&staging)?;
            for path in paths.iter().filter(|path| path.exists()) {
                rename(path, &staging.join(path.file_name().unwrap_or_default()))?;
            }
            sync_directory(&staging)?;
            let target = (1..u32::MAX).map(|number| data.join(format!("old-{number}"))).find(|path| !path.exists());
            let target = target.ok_or(io::ErrorKind::AlreadyExists)?;
            rename(&staging, &target).and_then(|()| sync_directory(data)).map(|()| target)
        };
        Ok(move_all().map_err(|error| DataDirError::Io {
            what: "move the old cluster to",
            path: staging.clone(),
            error,
        })?)
    }
}
