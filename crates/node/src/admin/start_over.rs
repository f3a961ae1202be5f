//! Makes room for a new cluster in the data directory, without deleting the old one.

use std::io;
use std::path::{Path, PathBuf};

use image_cloud_base::config::data_lock::DataLock;
use image_cloud_base::config::{ClusterConfig, JoinedNode};
use image_cloud_base::fs::create_directory;
use image_cloud_base::id::MemberId;
use image_cloud_base::platform::fs::{rename, sync_directory};
use image_cloud_base::protocol::blobs::FileHash;

use super::NodeError;
use crate::data_dir::DataDir;

/// The contents of the data directory, which no node or other command can use while this value exists.
pub struct StoppedCluster<'a> {
    config: &'a ClusterConfig,
    pub(super) nodes: Vec<DataDir>,
    pub(super) lock: DataLock,
}

impl<'a> StoppedCluster<'a> {
    /// # Errors
    /// Fails if the data directory is in use, or a node's directory is damaged.
    pub fn open(config: &'a ClusterConfig) -> Result<Self, NodeError> {
        let lock = DataLock::exclusive(&config.data);
        // The error for a running node is the better one, because it names the process.
        let mut nodes = Vec::new();
        for (id, path) in config.node_directories().map_err(NodeError::system)? {
            nodes.extend(DataDir::open_existing(&path, id)?);
        }
        Ok(StoppedCluster { config, nodes, lock: lock? })
    }

    pub fn is_empty(&self) -> bool {
        !self.config.secrets_directory().exists() && self.config.node_directories().is_ok_and(|nodes| nodes.is_empty())
    }

    /// Returns the members whose data is here.
    pub fn members(&self) -> Vec<MemberId> {
        self.nodes.iter().map(DataDir::member).collect()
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
    pub fn move_aside(&mut self) -> Result<PathBuf, NodeError> {
        let data = &self.config.data;
        // The images come first, because they may be a mount point. The secrets mark the directory as occupied.
        let mut paths = ["kept", "run", "link-address", "Caddyfile"].map(|name| data.join(name)).to_vec();
        // This releases the nodes' own locks, without which Windows renames nothing.
        self.nodes.clear();
        paths.extend(
            self.config.node_directories().map_err(NodeError::system)?.into_values().chain([data.join("cluster")]),
        );
        let is_fragile = |link: &PathBuf| !link.exists() || link.read_link().is_ok_and(|target| target.is_relative());
        if let Some(link) = paths.iter().flat_map(|path| find_links(path)).find(is_fragile) {
            return Err(NodeError::System(format!(
                "cannot move {}, a symbolic link whose target is relative or missing; hint: make it absolute and connect \
                 its disk, or run this command in another directory",
                link.display()
            )));
        }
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

/// Returns the symbolic links at or below `path`, without following them.
pub(super) fn find_links(path: &Path) -> Vec<PathBuf> {
    if path.is_symlink() {
        return vec![path.to_owned()];
    }
    std::fs::read_dir(path).into_iter().flatten().flatten().flat_map(|entry| find_links(&entry.path())).collect()
}

/// Returns the number and total size of the blobs in a directory and its subdirectories.
pub(super) fn measure_blobs(directory: &Path) -> (u64, u64) {
    let measure = |entry: std::fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => measure_blobs(&entry.path()),
        Ok(metadata) if entry.file_name().to_string_lossy().parse::<FileHash>().is_ok() => (1, metadata.len()),
        _ => (0, 0),
    };
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    entries.map(measure).fold((0, 0), |total, entry| (total.0 + entry.0, total.1 + entry.1))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use image_cloud_base::id::NodeId;

    use super::*;
    use crate::admin::reset::{reset, reset_all};

    fn create_cluster(data: &Path) -> ClusterConfig {
        let config = ClusterConfig { data: data.to_owned(), ..ClusterConfig::default() };
        DataDir::open(&config.node_directory(NodeId(1)), NodeId(1)).unwrap();
        for name in ["kept", "run", "cluster"] {
            fs::create_dir(data.join(name)).unwrap();
        }
        config
    }

    /// No node is running, so only the lock on the whole directory keeps the commands apart.
    #[test]
    fn cluster_is_not_replaced_or_deleted_beside_another_command() {
        let root = tempfile::tempdir().unwrap();
        let config = create_cluster(root.path());
        let other_command = DataLock::shared(&config.data).unwrap();
        assert!(StoppedCluster::open(&config).is_err());
        assert!(reset_all(&config, true).unwrap_err().to_string().contains("in use"));
        drop(other_command);

        let _other_command = DataLock::exclusive(&config.data).unwrap();
        assert!(reset(&config, NodeId(1), true).unwrap_err().to_string().contains("in use"));
        assert!(config.node_directory(NodeId(1)).exists() && config.secrets_directory().exists());
    }

    #[test]
    fn repeat_of_an_interrupted_move_keeps_the_old_cluster_together() {
        let names = ["kept", "run", "node-1", "cluster"];
        for moved in 0..names.len() {
            let root = tempfile::tempdir().unwrap();
            let config = create_cluster(root.path());
            fs::create_dir_all(config.data.join("old-1/cluster")).unwrap();
            let target = config.data.join("old-2");
            fs::create_dir(&target).unwrap();
            for name in &names[..moved] {
                rename(&config.data.join(name), &target.join(name)).unwrap();
            }
            let mut cluster = StoppedCluster::open(&config).unwrap();
            assert_eq!(cluster.move_aside().unwrap(), target, "after {moved} moves");
            assert!(cluster.is_empty() && names.iter().all(|name| target.join(name).exists()), "after {moved} moves");
        }
    }
}
