//! `cloud-node reset`: deletes the data of one node or all nodes, after safety checks.

use std::ffi::OsString;

use image_cloud_base::config::ClusterConfig;
use image_cloud_base::id::NodeId;
use image_cloud_base::units::format::{self, size};

use super::data_dir::{DataDir, DataDirError};
use super::error::NodeError;

/// Deletes the local log, snapshots and incarnation of node `id`, but not its secrets. Returns a message for the
/// operator.
///
/// # Errors
/// Returns [`NodeError::NotConfirmed`] unless `confirmed` is set, or [`NodeError::DataDirectory`] if the directory is
/// in use or does not belong to that node.
pub fn reset(config: &ClusterConfig, id: NodeId, confirmed: bool) -> Result<String, NodeError> {
    // The node may not be in the configuration, because it may have been added to a running cluster and even removed
    // since.
    let configured = config.node(id).map(|node| node.http.clone());
    let path = config.node_directory(id);
    let Some(directory) = DataDir::open_existing(&path, id)? else {
        return match configured {
            Ok(_) => Ok(format!("{} does not exist: there is nothing to delete\n", path.display())),
            Err(_) => Err(NodeError::NothingToReset { id, path }),
        };
    };
    let address = configured.map_or_else(|_| "ADDRESS".to_owned(), |address| address.to_string());
    let member = directory.member();
    let bytes = directory.size_bytes()?;
    if !confirmed {
        return Err(NodeError::NotConfirmed { id, path, bytes });
    }
    directory.delete()?;
    Ok(format!(
        "deleted {} ({}, incarnation {})\n\
         To its cluster this node is a stranger now. While the others run, start it and take it in again: \
         client members replace {id} {address}\n\
         If it was removed from the cluster, start it with --join, and use: client members add {id} {address}\n\
         For a new cluster: reset all nodes before you start any.\n",
        path.display(),
        size(bytes),
        member.incarnation
    ))
}

/// Deletes all of the cluster's local data: the node directories, locally generated secrets and the runner's state.
///
/// # Errors
/// Returns [`NodeError::NotConfirmedAll`] unless `confirmed` is set, or [`NodeError::DataDirectory`] if a node is
/// running. Nothing is deleted in either case.
pub fn reset_all(config: &ClusterConfig, confirmed: bool) -> Result<String, NodeError> {
    let data = &config.data;
    let cannot = |what: &'static str| {
        let path = data.clone();
        move |error| DataDirError::Io { what, path, error }
    };
    if !data.exists() {
        return Ok(format!("{} does not exist: there is nothing to delete\n", data.display()));
    }
    let mut nodes = Vec::new();
    for (id, path) in config.node_directories().map_err(cannot("read"))? {
        nodes.extend(DataDir::open_existing(&path, id)?);
    }
    let bytes = nodes.iter().map(DataDir::size_bytes).sum::<Result<u64, _>>()?;
    if !confirmed {
        return Err(NodeError::NotConfirmedAll { data: data.clone(), nodes: nodes.len(), bytes });
    }
    let count = nodes.len() as u64;
    nodes.into_iter().try_for_each(DataDir::delete)?;
    // Secrets stored elsewhere, such as in a bundle, were not generated on this machine and are left alone.
    for made_here in ["cluster", "run"] {
        match std::fs::remove_dir_all(data.join(made_here)) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(cannot("delete")(error).into()),
            _ => {}
        }
    }
    let is_kept = |name: &OsString| name.to_string_lossy().starts_with("node-");
    let left = std::fs::read_dir(data).map_err(cannot("read"))?.flatten().map(|entry| entry.file_name());
    let left: Vec<String> = left.filter(is_kept).map(|name| data.join(name).display().to_string()).collect();
    let left = match left.is_empty() {
        true => String::new(),
        false => format!("What `cloud-node rescue` has kept is still there: {}\n", format::listed(left)),
    };
    Ok(format!(
        "deleted the data of {}, {}, and the cluster's secrets: the next start makes a new cluster\n{left}",
        format::count(count, "node", "nodes"),
        size(bytes)
    ))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn config(root: &std::path::Path) -> ClusterConfig {
        ClusterConfig { data: root.to_owned(), ..ClusterConfig::default() }
    }

    #[test]
    fn a_directory_is_deleted_only_after_a_confirmation() {
        let root = tempfile::tempdir().unwrap();
        let config = config(root.path());
        let path = config.node_directory(NodeId(1));
        let first = DataDir::open(&path, NodeId(1)).unwrap().member();
        fs::create_dir(path.join("raft")).unwrap();
        fs::write(path.join("raft/log"), [0; 1000]).unwrap();
        fs::write(path.join("raft.begun"), "").unwrap();

        let refused = reset(&config, NodeId(1), false).unwrap_err();
        assert!(refused.is_usage());
        let text = refused.to_string();
        assert!(text.contains(path.to_str().unwrap()) && text.contains("--yes"), "{text}");
        assert_eq!(DataDir::open(&path, NodeId(1)).unwrap().member(), first, "nothing is gone");

        let done = reset(&config, NodeId(1), true).unwrap();
        assert!(done.lines().any(|line| line.ends_with(": client members replace 1 127.0.0.1:8001")), "{done}");
        assert_eq!(fs::read_dir(root.path()).unwrap().count(), 0);
        assert!(reset(&config, NodeId(1), true).unwrap().contains("nothing to delete"));
        assert_ne!(DataDir::open(&path, NodeId(1)).unwrap().member(), first, "another incarnation");
    }

    /// A directory that is in use, belongs to another node, is corrupt or contains unexpected files is left untouched.
    #[test]
    fn a_directory_that_is_not_this_nodes_own_is_not_deleted() {
        let root = tempfile::tempdir().unwrap();
        let config = config(root.path());
        let path = config.node_directory(NodeId(1));
        let refused = |expected: &str| {
            let before = fs::read_dir(&path).unwrap().count();
            let error = reset(&config, NodeId(1), true).unwrap_err().to_string();
            assert!(error.contains(expected) && error.contains(path.to_str().unwrap()), "{error}");
            assert_eq!(fs::read_dir(&path).unwrap().count(), before, "{expected}");
        };

        fs::create_dir(&path).unwrap();
        fs::write(path.join("thesis.txt"), "years of work").unwrap();
        refused("not the data directory of a node");
        fs::remove_file(path.join("thesis.txt")).unwrap();

        let running = DataDir::open(&path, NodeId(1)).unwrap();
        refused("in use");
        drop(running);
        fs::write(path.join("thesis.txt"), "years of work").unwrap();
        refused("thesis.txt");
        fs::remove_file(path.join("thesis.txt")).unwrap();

        let identity = fs::read_to_string(path.join("node.toml")).unwrap();
        fs::write(path.join("node.toml"), identity.replace("node = 1", "node = 2")).unwrap();
        refused("belongs to node 2");
        fs::write(path.join("node.toml"), "nonsense").unwrap();
        refused("damaged");

        let error = reset(&config, NodeId(9), true).unwrap_err();
        assert!(error.is_usage() && error.to_string().contains("node-9"), "{error}");
    }

    #[test]
    fn all_data_is_deleted_only_while_no_node_runs() {
        let root = tempfile::tempdir().unwrap();
        let data = root.path().join("data");
        let config = config(&data);
        assert!(reset_all(&config, true).unwrap().contains("nothing to delete"));
        for id in [1, 4] {
            DataDir::open(&config.node_directory(NodeId(id)), NodeId(id)).unwrap();
        }
        fs::create_dir(data.join("cluster")).unwrap();
        fs::write(data.join("notes.txt"), "mine").unwrap();
        let running = DataDir::open(&config.node_directory(NodeId(4)), NodeId(4)).unwrap();
        assert!(reset_all(&config, true).unwrap_err().to_string().contains("in use"));
        drop(running);
        let refused = reset_all(&config, false).unwrap_err();
        assert!(refused.is_usage() && refused.to_string().contains("no locked picture opens"), "{refused}");
        assert_eq!(fs::read_dir(&data).unwrap().count(), 4, "nothing is gone");
        assert!(reset_all(&config, true).unwrap().contains("2 nodes"));
        assert_eq!(fs::read_dir(&data).unwrap().count(), 1, "what is not the cluster's stays");
    }

    /// A node added at runtime has no address in the configuration, and a reset does not need one.
    #[test]
    fn a_node_that_was_added_later_is_reset_without_its_address() {
        let root = tempfile::tempdir().unwrap();
        let config = config(root.path());
        DataDir::open(&config.node_directory(NodeId(4)), NodeId(4)).unwrap();
        let done = reset(&config, NodeId(4), true).unwrap();
        assert!(done.contains("client members add 4 ADDRESS"), "{done}");
        assert!(!config.node_directory(NodeId(4)).exists());
    }

    /// An interrupted reset leaves no directory that a node could start from, and the next reset deletes the remains.
    #[test]
    fn an_interrupted_reset_is_finished_by_the_next() {
        let root = tempfile::tempdir().unwrap();
        let config = config(root.path());
        let path = config.node_directory(NodeId(1));
        DataDir::open(&path, NodeId(1)).unwrap();
        let left = root.path().join("node-1.deleted");
        fs::create_dir_all(left.join("raft/log")).unwrap();
        reset(&config, NodeId(1), true).unwrap();
        assert!(!left.exists() && !path.exists());
        assert!(matches!(DataDir::open_existing(&path, NodeId(1)), Ok(None) | Err(DataDirError::Io { .. })));
    }
}
