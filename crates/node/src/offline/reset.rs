//! `cloud-node reset`: deletes the data of one node or all nodes, after safety checks.
//!
//! An *incarnation* identifies one data directory of a node. A directory is renamed before it is deleted, so an
//! interrupted reset can leave it behind under that temporary name, as *trash*.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use image_cloud_base::config::data_lock::DataLock;
use image_cloud_base::config::{ClusterConfig, JoinedNode};
use image_cloud_base::terminal::one_line;
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::units::format;
use image_cloud_protocol::units::format::format_size;

use super::error::NodeError;
use super::start_over::{StoppedCluster, find_links, measure_blobs};
use crate::data_dir::{DataDir, DataDirError, TRASH_EXTENSION, delete_directory};

/// Deletes the local log, snapshots and incarnation of node `id`, but not its secrets. Returns a message for the
/// operator.
///
/// # Errors
/// Returns [`NodeError::NotConfirmed`] unless `confirmed` is set, or [`NodeError::DataDirectory`] if the directory is
/// in use or does not belong to that node.
pub fn reset(config: &ClusterConfig, id: NodeId, confirmed: bool) -> Result<String, NodeError> {
    // The node may not be in the configuration, because it may have been added to a running cluster and even removed
    // since.
    let configured_address = config.node(id).map(|node| node.http.clone());
    let path = config.node_directory(id);
    let _lock = DataLock::shared(&config.data)?;
    let trash = path.with_extension(TRASH_EXTENSION);
    // Look for symbolic links now, before they are deleted.
    let link_notes = describe_links(&path) + &describe_links(&trash);

    let Some(directory) = DataDir::open_existing(&path, id)? else {
        // An interrupted start or reset may have left files behind.
        let has_leftovers = path.symlink_metadata().is_ok() || trash.symlink_metadata().is_ok();
        if !has_leftovers {
            return match configured_address {
                Ok(_) => Ok(format!("{} does not exist; nothing to delete\n", one_line(path.display()))),
                Err(_) => Err(NodeError::NothingToReset { id, path }),
            };
        }
        if !confirmed {
            return Err(NodeError::NotConfirmed { id, path, bytes: 0 });
        }
        delete_directory(&path)?;
        return Ok(format!("deleted {}\n{link_notes}", one_line(path.display())));
    };

    let member = directory.member();
    let bytes = directory.size_bytes()?;
    if !confirmed {
        return Err(NodeError::NotConfirmed { id, path, bytes });
    }
    directory.delete()?;

    let address = match configured_address {
        Ok(address) => address.to_string(),
        // A placeholder for the operator to fill in.
        Err(_) => "ADDRESS".to_owned(),
    };
    let next_steps = describe_how_to_rejoin(config, id, &address);
    Ok(format!(
        "deleted {} ({}, incarnation {})\n{link_notes}The cluster no longer recognizes this node. {next_steps}\n",
        one_line(path.display()),
        format_size(bytes),
        member.incarnation
    ))
}

fn describe_how_to_rejoin(config: &ClusterConfig, id: NodeId, address: &str) -> String {
    if JoinedNode::exists(config) {
        format!("To rejoin, run: cloud-node join --replace {id}\nIf it was removed, omit --replace.")
    } else {
        format!(
            "To rejoin, start it while the other nodes are running, then run: client members replace {id} {address}\n\
             If it was removed from the cluster, start it with --join and run: client members add {id} {address}\n\
             To create a new cluster, reset all nodes before starting any of them. This deletes all users, \
             permissions and stored values."
        )
    }
}

/// Deletes all of the cluster's local data: the node directories, locally generated secrets and the state of
/// `cloud-node up`.
///
/// # Errors
/// Returns [`NodeError::NotConfirmedAll`] unless `confirmed` is set, or [`NodeError::DataDirectory`] if a node is
/// running. Nothing is deleted in either case.
pub fn reset_all(config: &ClusterConfig, confirmed: bool) -> Result<String, NodeError> {
    let data = &config.data;
    if !data.exists() {
        return Ok(format!(
            "{} does not exist; nothing to delete\n{}",
            one_line(data.display()),
            describe_blobs_left(config)
        ));
    }
    let StoppedCluster { nodes, lock: _lock, .. } = StoppedCluster::open(config)?;
    let bytes = nodes.iter().map(DataDir::size_bytes).sum::<Result<u64, _>>()?;
    if !confirmed {
        return Err(NodeError::NotConfirmedAll { data: data.clone(), nodes: nodes.len(), bytes });
    }

    let ResetPlan { to_delete, preserved, link_notes } = plan_reset(data)?;
    let node_count = format::pluralize(nodes.len() as u64, "node", "nodes");
    for node in nodes {
        node.delete()?;
    }
    for path in &to_delete {
        delete_directory(path)?;
    }

    let link_caveat = if link_notes.is_empty() { "" } else { ", except behind symbolic links" };
    let mut notes = link_notes;
    if !preserved.is_empty() {
        let preserved = format::format_list(preserved);
        notes += &format!("Data that was set aside, and keys that no bundle has, were not deleted: {preserved}\n");
    }
    if let Some(bundle) = config.secrets.as_ref().filter(|bundle| bundle.exists()) {
        notes += &format!("The secrets bundle was not deleted: {}\n", one_line(bundle.display()));
    }
    Ok(format!(
        "deleted the data for {node_count} ({}) and the cluster secrets{link_caveat}; the next start will create a new cluster\n\
         {notes}{}",
        format_size(bytes),
        describe_blobs_left(config)
    ))
}

/// What [`reset_all`] does with the entries of the data directory.
#[derive(Default)]
struct ResetPlan {
    to_delete: Vec<PathBuf>,
    /// The paths of data that earlier commands moved aside, in alphabetical order.
    preserved: Vec<String>,
    /// One line for each symbolic link in the directories to delete.
    link_notes: String,
}

fn plan_reset(data: &Path) -> Result<ResetPlan, DataDirError> {
    let entries =
        fs::read_dir(data).map_err(|error| DataDirError::Io { what: "read", path: data.to_owned(), error })?;
    let names: BTreeSet<String> = entries.flatten().filter_map(|entry| entry.file_name().into_string().ok()).collect();

    let mut plan = ResetPlan::default();
    // Go through the names backwards, so that the secrets in `cluster` are deleted after `run` and `node-N`.
    for entry_name in names.iter().rev() {
        // `delete_directory` takes the original name, and also deletes the trash of an interrupted attempt.
        let original_name = entry_name.strip_suffix(&format!(".{TRASH_EXTENSION}")).unwrap_or(entry_name);
        let is_node = original_name.strip_prefix("node-").is_some_and(|id| id.parse::<NodeId>().is_ok());
        let is_secrets = original_name == "cluster" || original_name == "cluster.new";
        let is_state_of_up_command = original_name == "run";
        if is_node || is_secrets || is_state_of_up_command {
            plan.link_notes += &describe_links(&data.join(entry_name));
            plan.to_delete.push(data.join(original_name));
        } else if ["node-", "old-", "keys-"].iter().any(|prefix| original_name.starts_with(prefix)) {
            // `rescue` leaves `node-N.old-INCARNATION`, and `create` and `join` leave `old-N`. Beside read-only secrets,
            // `keys-N-CLUSTER` may have the only copy of a key.
            plan.preserved.insert(0, one_line(data.join(entry_name).display()));
        }
    }
    Ok(plan)
}

/// Names the target of each symbolic link at or below `path`, because deleting a link leaves its target.
fn describe_links(path: &Path) -> String {
    let mut text = String::new();
    for link in find_links(path) {
        let target = fs::canonicalize(&link).or_else(|_| link.read_link()).unwrap_or_default();
        text += &format!(
            "{} was a symbolic link, and its target was not deleted: {}\n",
            one_line(link.display()),
            one_line(target.display())
        );
    }
    text
}

/// Describes the blob directory, which a reset keeps because a backup may need it and other clusters may share it.
fn describe_blobs_left(config: &ClusterConfig) -> String {
    let directory = config.blob_directory();
    let usage = measure_blobs(&directory);
    if usage.count == 0 {
        return String::new();
    }
    format!(
        "Stored images were not deleted: {} ({}, {}). Delete that directory unless a backup or another cluster \
         needs it.\n",
        one_line(directory.display()),
        format::pluralize(usage.count, "file", "files"),
        format_size(usage.bytes)
    )
}

#[cfg(test)]
mod tests {
    use image_cloud_base::platform::fs::link_directory;

    use super::*;

    /// Ignores the lock file that Windows needs.
    fn count_entries(data: &Path) -> usize {
        fs::read_dir(data).unwrap().filter(|entry| entry.as_ref().unwrap().file_name() != "data.lock").count()
    }

    #[test]
    #[cfg_attr(windows, ignore = "needs junctions, which Wine lacks")]
    fn reset_all_names_what_remains_behind_links() {
        for link in ["node-1", "node-1/raft", "cluster"] {
            let root = tempfile::tempdir().unwrap();
            let (config, disk) = (test_config(&root.path().join("data")), root.path().join("other-disk"));
            DataDir::open(&config.node_directory(NodeId(1)), NodeId(1)).unwrap();
            fs::create_dir_all(config.data.join(link).join("raft")).unwrap();
            fs::rename(config.data.join(link), &disk).unwrap();
            link_directory(&disk, &config.data.join(link)).unwrap();
            let output = reset_all(&config, true).unwrap();
            assert!(output.contains("other-disk") && disk.join("raft").exists(), "{link}: {output}");
            assert_eq!(count_entries(&config.data), 0);
        }
    }

    fn test_config(root: &std::path::Path) -> ClusterConfig {
        ClusterConfig { data: root.to_owned(), ..ClusterConfig::default() }
    }

    #[test]
    fn reset_requires_confirmation() {
        let root = tempfile::tempdir().unwrap();
        let config = test_config(root.path());
        let path = config.node_directory(NodeId(1));
        let first = DataDir::open(&path, NodeId(1)).unwrap().member();
        fs::create_dir(path.join("raft")).unwrap();
        fs::write(path.join("raft/log"), [0; 1000]).unwrap();
        fs::write(path.join("raft.begun"), "").unwrap();

        let error = reset(&config, NodeId(1), false).unwrap_err();
        assert!(error.is_usage());
        let text = error.to_string();
        assert!(text.contains(path.to_str().unwrap()) && text.contains("--yes"), "{text}");
        assert_eq!(DataDir::open(&path, NodeId(1)).unwrap().member(), first, "nothing should be deleted");

        let output = reset(&config, NodeId(1), true).unwrap();
        assert!(output.lines().any(|line| line.ends_with(": client members replace 1 127.0.0.1:8001")), "{output}");
        assert_eq!(count_entries(root.path()), 0);
        assert!(reset(&config, NodeId(1), true).unwrap().contains("nothing to delete"));
        assert_ne!(DataDir::open(&path, NodeId(1)).unwrap().member(), first, "the node should get a new incarnation");
    }

    /// A directory that is in use, belongs to another node, is corrupt or contains unexpected files is left untouched.
    #[test]
    fn reset_rejects_unsafe_directories() {
        let root = tempfile::tempdir().unwrap();
        let config = test_config(root.path());
        let path = config.node_directory(NodeId(1));
        let assert_rejected = |expected: &str| {
            let entry_count = fs::read_dir(&path).unwrap().count();
            let error = reset(&config, NodeId(1), true).unwrap_err().to_string();
            assert!(error.contains(expected) && error.contains(path.to_str().unwrap()), "{error}");
            assert_eq!(fs::read_dir(&path).unwrap().count(), entry_count, "{expected}");
        };

        fs::create_dir(&path).unwrap();
        fs::write(path.join("thesis.txt"), "years of work").unwrap();
        assert_rejected("not the data directory of a node");
        fs::remove_file(path.join("thesis.txt")).unwrap();

        let running = DataDir::open(&path, NodeId(1)).unwrap();
        assert_rejected("in use");
        drop(running);
        fs::write(path.join("thesis.txt"), "years of work").unwrap();
        assert_rejected("thesis.txt");
        fs::remove_file(path.join("thesis.txt")).unwrap();

        let identity = fs::read_to_string(path.join("node.toml")).unwrap();
        fs::write(path.join("node.toml"), identity.replace("node = 1", "node = 2")).unwrap();
        assert_rejected("belongs to node 2");
        fs::write(path.join("node.toml"), "nonsense").unwrap();
        assert_rejected("damaged");

        let error = reset(&config, NodeId(9), true).unwrap_err();
        assert!(error.is_usage() && error.to_string().contains("node-9"), "{error}");
    }

    #[test]
    fn reset_all_requires_stopped_nodes() {
        let root = tempfile::tempdir().unwrap();
        let data = root.path().join("data");
        let config = test_config(&data);
        assert!(reset_all(&config, true).unwrap().contains("nothing to delete"));
        for id in [1, 4] {
            DataDir::open(&config.node_directory(NodeId(id)), NodeId(id)).unwrap();
        }
        fs::create_dir(data.join("cluster")).unwrap();
        fs::write(data.join("notes.txt"), "mine").unwrap();
        let running = DataDir::open(&config.node_directory(NodeId(4)), NodeId(4)).unwrap();
        assert!(reset_all(&config, true).unwrap_err().to_string().contains("in use"));
        drop(running);
        let error = reset_all(&config, false).unwrap_err();
        assert!(
            error.is_usage() && error.to_string().contains("encrypted images could no longer be opened"),
            "{error}"
        );
        assert_eq!(count_entries(&data), 4, "nothing should be deleted");
        assert!(reset_all(&config, true).unwrap().contains("2 nodes"));
        assert_eq!(count_entries(&data), 1, "unrelated files should be left alone");
    }

    #[test]
    fn reset_all_names_the_stored_images_that_it_leaves() {
        let root = tempfile::tempdir().unwrap();
        let config = test_config(root.path());
        assert!(!reset_all(&config, true).unwrap().contains("Stored images"));
        let blobs = config.blob_directory();
        fs::create_dir_all(blobs.join("quarantine")).unwrap();
        for name in ["ab".repeat(32), format!("quarantine/{}", "cd".repeat(32)), "cluster.id".to_owned()] {
            fs::write(blobs.join(name), [0; 10]).unwrap();
        }
        let output = reset_all(&config, true).unwrap();
        assert!(output.contains(&format!("not deleted: {} (2 files, 20 B)", blobs.display())), "{output}");
    }

    /// A node added at runtime has no address in the configuration, and a reset does not need one.
    #[test]
    fn unconfigured_node_can_be_reset() {
        let root = tempfile::tempdir().unwrap();
        let config = test_config(root.path());
        DataDir::open(&config.node_directory(NodeId(4)), NodeId(4)).unwrap();
        let output = reset(&config, NodeId(4), true).unwrap();
        assert!(output.contains("client members add 4 ADDRESS"), "{output}");
        assert!(!config.node_directory(NodeId(4)).exists());
    }

    /// An interrupted reset leaves no directory that a node could start from, and the next reset deletes the remains.
    #[test]
    fn reset_cleans_up_after_interrupted_reset() {
        let root = tempfile::tempdir().unwrap();
        let config = test_config(root.path());
        let path = config.node_directory(NodeId(1));
        DataDir::open(&path, NodeId(1)).unwrap();
        let leftover = root.path().join("node-1.deleted");
        fs::create_dir_all(leftover.join("raft/log")).unwrap();
        reset(&config, NodeId(1), true).unwrap();
        assert!(!leftover.exists() && !path.exists());
        assert!(matches!(DataDir::open_existing(&path, NodeId(1)), Ok(None) | Err(DataDirError::Io { .. })));
    }
}
