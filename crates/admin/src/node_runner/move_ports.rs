//! `cloud-node ports`: moves a stopped cluster's loopback addresses to a free block of ports.
//!
//! Only configuration files change. At their next start, the nodes find each other at the configured addresses, and the
//! coordinator records those in the membership.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};

use image_cloud_base::config::data_lock::DataLock;
use image_cloud_base::config::node_ports::{HttpPorts, config_path, contents_with_ports};
use image_cloud_base::config::{ClusterConfig, ConfigError, ConfiguredNode, JoinedNode};
use image_cloud_base::fs::{Staging, replace_file_with, sync_parent_of_user_output};
use image_cloud_base::platform::fs::copy_permissions;
use image_cloud_client::selection::{LocalClusterError, SelectedCluster};
use image_cloud_protocol::id::NodeId;

use super::discard_unused_config;
use super::free_ports::find_free_block;

#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum MovePortsError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    Runner(#[from] LocalClusterError),
    #[error(
        "cannot move the ports while a node or another command is using {}; hint: stop the nodes with `cloud-node \
         down`, or with Ctrl-C in their terminals, then run `cloud-node ports` again",
        .0.display()
    )]
    Running(PathBuf),
    #[error(
        "the node in {} belongs to a cluster on several computers; hint: repeat `cloud-node create` or `cloud-node \
         join` with --port",
        .0.display()
    )]
    Joined(PathBuf),
    #[error("{} lists no node on loopback; hint: edit its addresses, and copy it to every computer", .0.display())]
    NoLoopbackNode(PathBuf),
    #[error("cannot find a free block of ports; hint: stop unused clusters, or edit the addresses in {}", .0.display())]
    NoFreeBlock(PathBuf),
    #[error(
        "cannot write {}: {source}; hint: make the file and its directory writable, or set CLOUD_CONFIG to your own \
         copy",
        .path.display()
    )]
    Write { path: PathBuf, source: io::Error },
}

impl MovePortsError {
    /// Whether the error was caused by the user's input rather than the environment.
    pub const fn is_usage_error(&self) -> bool {
        match self {
            Self::Runner(error) => error.is_usage_error(),
            Self::Config(_) | Self::Joined(_) | Self::NoLoopbackNode(_) => true,
            Self::Running(_) | Self::NoFreeBlock(_) | Self::Write { .. } => false,
        }
    }
}

#[derive(Debug)]
#[non_exhaustive]
pub struct MovedCluster {
    /// The cluster, at its new addresses.
    pub selected: SelectedCluster,
    pub written_files: Vec<PathBuf>,
}

/// Moves the loopback nodes in the configuration, and in the file that `cloud-node up -n` generated from it. A node gets
/// the same ports in both, because `cloud-node N` reads only the first.
///
/// # Errors
/// Fails if a node is running, if there is nothing to move, or if a file is invalid or not writable.
pub fn move_ports(explicit_path: Option<&Path>, data: Option<&Path>) -> Result<MovedCluster, MovePortsError> {
    let selected = SelectedCluster::load_file(explicit_path, data)?;
    if JoinedNode::exists(&selected.config) {
        return Err(MovePortsError::Joined(selected.config.data));
    }
    let _lock = DataLock::exclusive(&selected.config.data).map_err(|error| MovePortsError::Running(error.path))?;
    discard_unused_config(&selected)?;

    let main_file = config_path(explicit_path);
    let generated_file = selected.generated_config();
    let mut files = vec![main_file];
    let mut nodes = selected.config.nodes;
    if generated_file.exists() {
        files.push(&generated_file);
        nodes.extend(ClusterConfig::load(Some(&generated_file))?.nodes);
    }
    let ports = choose_ports(nodes, main_file)?;

    // The file with the user's latest edit must stay the newer one, because `up` may compare their times.
    files.sort_by_key(|file| fs::metadata(file).and_then(|metadata| metadata.modified()).ok());
    // Check both files before changing either.
    let mut updates = Vec::new();
    for file in files {
        let target = writable_target(file).map_err(|source| write_error(file, source))?;
        updates.push((target, contents_with_ports(file, &ports)?));
    }
    let mut written_files = Vec::new();
    for (target, contents) in updates {
        write(&target, &contents).map_err(|source| write_error(&target, source))?;
        written_files.push(target);
    }
    Ok(MovedCluster { selected: SelectedCluster::load(explicit_path, data)?, written_files })
}

/// Gives the loopback nodes consecutive free ports, in the order of their IDs.
fn choose_ports(mut nodes: Vec<ConfiguredNode>, file: &Path) -> Result<HttpPorts, MovePortsError> {
    nodes.retain(|node| node.http.is_loopback());
    if nodes.is_empty() {
        return Err(MovePortsError::NoLoopbackNode(file.to_owned()));
    }
    let first_port =
        find_free_block(&nodes, rand::random()).ok_or_else(|| MovePortsError::NoFreeBlock(file.to_owned()))?;
    let ids: BTreeSet<NodeId> = nodes.iter().map(|node| node.id).collect();
    Ok(ids.into_iter().zip(first_port..).collect())
}

/// Follows a symbolic link, and checks the file's permissions, which replacing the file would ignore.
fn writable_target(path: &Path) -> io::Result<PathBuf> {
    let target = if path.is_symlink() { fs::canonicalize(path)? } else { path.to_owned() };
    if target.exists() {
        if !target.is_file() {
            return Err(io::Error::new(ErrorKind::InvalidInput, "not a regular file"));
        }
        File::options().write(true).open(&target)?;
    }
    Ok(target)
}

fn write(path: &Path, contents: &[u8]) -> io::Result<()> {
    if let Some(directory) = path.parent() {
        fs::create_dir_all(directory)?;
    }
    replace_file_with(path, Staging::Exclusive, |file| {
        copy_permissions(path, file, &Staging::Exclusive.path(path))?;
        file.write_all(contents)
    })?;
    sync_parent_of_user_output(path)
}

fn write_error(path: &Path, source: io::Error) -> MovePortsError {
    MovePortsError::Write { path: path.to_owned(), source }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_with_the_latest_edit_is_written_last() {
        let root = tempfile::tempdir().unwrap();
        let (own, data) = (root.path().join("own.toml"), root.path().join("data"));
        fs::write(&own, "").unwrap();
        let generated = crate::node_runner::select_with_size(Some(&own), Some(&data), 5).unwrap().file.unwrap();
        File::options().write(true).open(&generated).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
        fs::create_dir_all(data.join("node-1/raft")).unwrap();
        fs::write(&own, "jobs.workers = 7").unwrap();
        assert_eq!(move_ports(Some(&own), Some(&data)).unwrap().written_files, [generated, own]);
    }

    #[test]
    fn loopback_nodes_get_consecutive_ports_in_the_order_of_their_ids() {
        let file = Path::new("cluster.toml");
        let remote = ConfiguredNode { id: NodeId(3), http: "node.invalid:8003".parse().unwrap(), peer: None };
        assert!(matches!(choose_ports(vec![remote.clone()], file), Err(MovePortsError::NoLoopbackNode(_))));

        // Node 2 is in both configuration files.
        let mut nodes = Vec::from([7, 2, 4, 2].map(ConfiguredNode::localhost));
        nodes.push(remote);
        let ports = choose_ports(nodes, file).unwrap();
        let first = ports[&NodeId(2)];
        assert_eq!(ports, HttpPorts::from([(NodeId(2), first), (NodeId(4), first + 1), (NodeId(7), first + 2)]));
    }
}
