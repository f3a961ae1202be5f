//! Makes room for a new cluster in the data directory, without deleting the old one, which moves to a subdirectory
//! named `old-N`.

use std::io;
use std::path::{Path, PathBuf};

use image_cloud_base::config::data_lock::DataLock;
use image_cloud_base::config::{ClusterConfig, JoinedNode};
use image_cloud_base::fs::create_directory;
use image_cloud_base::platform::fs::{rename, sync_directory};
use image_cloud_protocol::blobs::FileHash;
use image_cloud_protocol::id::MemberId;

use super::NodeError;
use crate::data_dir::DataDir;

/// The contents of the data directory, which no node or other command can use while this value exists.
pub struct StoppedCluster<'a> {
    config: &'a ClusterConfig,
    pub(super) nodes: Vec<DataDir>,
    pub(super) lock: DataLock,
}

impl<'a> StoppedCluster<'a> {
    /// Locks the data directory, and the directory of each node in it.
    ///
    /// # Errors
    /// Fails if the data directory is in use, or a node's directory is damaged.
    pub fn open(config: &'a ClusterConfig) -> Result<Self, NodeError> {
        // A failure to lock is reported last. If a node is running, the error from the node's own directory is more
        // useful, because it names the process.
        let lock_result = DataLock::exclusive(&config.data);
        let mut nodes = Vec::new();
        for (id, path) in config.node_directories().map_err(NodeError::system)? {
            if let Some(directory) = DataDir::open_existing(&path, id)? {
                nodes.push(directory);
            }
        }
        let lock = lock_result?;
        Ok(StoppedCluster { config, nodes, lock })
    }

    pub fn is_empty(&self) -> bool {
        !self.config.secrets_directory().exists() && self.config.node_directories().is_ok_and(|nodes| nodes.is_empty())
    }

    /// Returns the members whose data is here.
    pub fn members(&self) -> Vec<MemberId> {
        self.nodes.iter().map(DataDir::member).collect()
    }

    /// Whether other computers may depend on this cluster, because it has members there or stores shared images. Also
    /// true if the data directory alone cannot rule that out.
    pub fn may_be_needed(&self) -> bool {
        let config = self.config;
        // A cluster from `cloud-node create` or `join` may have members on other computers.
        if JoinedNode::exists(config) {
            return true;
        }
        let has_public_share_links = config.data.join("link-address").exists();
        let has_custom_blob_directory = config.blob_directory() != config.data.join("kept");
        if has_public_share_links || has_custom_blob_directory || !config.secrets_directory().exists() {
            return true;
        }
        match config.blob_bucket() {
            Ok(None) => measure_blobs(&config.blob_directory()).count > 0,
            // Images may be stored in a bucket, which is not inspected here.
            Ok(Some(_)) | Err(_) => true,
        }
    }

    /// Moves the cluster to a new subdirectory, which is a complete data directory, and returns its path.
    ///
    /// # Errors
    /// Fails on an I/O error, after moving the files back.
    pub fn move_aside(&mut self) -> Result<PathBuf, NodeError> {
        let data = &self.config.data;
        // Windows cannot rename a directory that contains an open lock file.
        self.unlock_node_directories();
        let node_directories = self.config.node_directories().map_err(NodeError::system)?;

        // The image directory `kept` may be a mount point, which cannot be renamed. It moves first, so that this failure
        // occurs before anything else has moved. The secrets in `cluster` move last, and mark the target as complete.
        let mut paths = ["kept", "run", "link-address", "Caddyfile"].map(|name| data.join(name)).to_vec();
        paths.extend(node_directories.into_values());
        paths.push(data.join("cluster"));
        let unmovable_link = paths.iter().flat_map(|path| find_links(path)).find(|link| is_dangling_or_relative(link));
        if let Some(link) = unmovable_link {
            return Err(NodeError::System(format!(
                "cannot move {}, a symbolic link whose target is relative or missing; hint: make it absolute and connect \
                 its disk, or run this command in another directory",
                link.display()
            )));
        }
        paths.retain(|path| path.exists());

        let target = choose_target(data, &paths);
        if let Err(error) = move_all(&paths, data, &target) {
            move_back(&paths, &target);
            return Err(NodeError::System(format!(
                "cannot move the previous cluster to {}: {error}; hint: run this command in another directory",
                target.display()
            )));
        }
        Ok(target)
    }

    /// Drops each `DataDir`, which closes its lock file. The data directory as a whole stays locked.
    fn unlock_node_directories(&mut self) {
        self.nodes.clear();
    }
}

fn is_dangling_or_relative(link: &Path) -> bool {
    !link.exists() || link.read_link().is_ok_and(|target| target.is_relative())
}

/// Returns the first `old-N` directory that can take `paths`. This may be the incomplete target of an interrupted move,
/// so that the old cluster's files stay together.
fn choose_target(data: &Path, paths: &[PathBuf]) -> PathBuf {
    let mut candidates = (1..u32::MAX).map(|number| data.join(format!("old-{number}")));
    candidates.find(|target| can_take(target, paths)).unwrap_or_default()
}

fn can_take(target: &Path, paths: &[PathBuf]) -> bool {
    let is_complete = target.join("cluster").exists();
    !is_complete && paths.iter().all(|path| !moved_path(path, target).exists())
}

/// Durably moves `paths` from the directory `source` into the directory `target`.
fn move_all(paths: &[PathBuf], source: &Path, target: &Path) -> io::Result<()> {
    create_directory(target)?;
    for path in paths {
        rename(path, &moved_path(path, target))?;
    }
    sync_directory(target)?;
    sync_directory(source)
}

/// Undoes a failed [`move_all`] as far as possible.
fn move_back(paths: &[PathBuf], target: &Path) {
    for path in paths {
        if !path.exists() {
            let _ = rename(&moved_path(path, target), path);
        }
    }
}

/// Returns where `path` is after moving into the directory `target`.
fn moved_path(path: &Path, target: &Path) -> PathBuf {
    target.join(path.file_name().unwrap_or_default())
}

/// Returns the symbolic links at or below `path`, without following them.
pub(super) fn find_links(path: &Path) -> Vec<PathBuf> {
    if path.is_symlink() {
        return vec![path.to_owned()];
    }
    let Ok(entries) = std::fs::read_dir(path) else { return Vec::new() };
    entries.flatten().flat_map(|entry| find_links(&entry.path())).collect()
}

/// The number and total size of blobs, which are stored image files named after their hash.
#[derive(Default)]
pub(super) struct BlobUsage {
    pub count: u64,
    pub bytes: u64,
}

/// Measures the blobs in a directory and its subdirectories, skipping unreadable entries.
pub(super) fn measure_blobs(directory: &Path) -> BlobUsage {
    let mut usage = BlobUsage::default();
    let Ok(entries) = std::fs::read_dir(directory) else { return usage };
    for entry in entries.flatten() {
        let Ok(metadata) = entry.metadata() else { continue };
        if metadata.is_dir() {
            let nested = measure_blobs(&entry.path());
            usage.count += nested.count;
            usage.bytes += nested.bytes;
        } else if entry.file_name().to_string_lossy().parse::<FileHash>().is_ok() {
            usage.count += 1;
            usage.bytes += metadata.len();
        }
    }
    usage
}

#[cfg(test)]
mod tests {
    use std::fs;

    use image_cloud_protocol::id::NodeId;

    use super::*;
    use crate::offline::reset::{reset, reset_all};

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

    #[test]
    fn failed_move_is_undone() {
        let root = tempfile::tempdir().unwrap();
        let config = create_cluster(root.path());
        let paths = ["kept", "run", "missing", "cluster"].map(|name| config.data.join(name));
        let target = config.data.join("old-1");
        move_all(&paths, &config.data, &target).unwrap_err();
        move_back(&paths, &target);
        assert_eq!(paths.map(|path| path.exists()), [true, true, false, true]);
    }
}
