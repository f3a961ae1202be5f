//! What the files of the configured nodes say about them.

use std::fs::File;
use std::io::ErrorKind;

use image_cloud_base::config::ClusterConfig;
use image_cloud_protocol::id::{Incarnation, NodeId};

/// Whether the node has its identity file or its Raft log. A node that has lost only one of the two still counts as
/// having data, because it reports the damage itself when it starts.
pub(super) fn has_data(config: &ClusterConfig, node: NodeId) -> bool {
    let directory = config.node_directory(node);
    directory.join("node.toml").exists() || directory.join("raft").exists()
}

/// Whether the node's identity file is readable, and names `incarnation`.
pub(super) fn has_incarnation(config: &ClusterConfig, node: NodeId, incarnation: Incarnation) -> bool {
    let identity = std::fs::read_to_string(config.node_directory(node).join("node.toml"));
    identity.is_ok_and(|text| text.contains(&format!("incarnation = \"{incarnation}\"")))
}

/// Whether a process has locked the node's data. A lock that cannot be tested counts as held, so that live data is never
/// mistaken for a copy.
pub(super) fn is_data_locked(config: &ClusterConfig, node: NodeId) -> bool {
    match File::open(config.node_directory(node).join("lock")) {
        Ok(file) => file.try_lock_shared().is_err(),
        Err(error) => error.kind() != ErrorKind::NotFound,
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use image_cloud_client::selection::has_formed_cluster;

    use super::*;

    #[test]
    fn one_file_counts_as_data_and_one_vote_as_a_cluster() {
        let root = tempfile::tempdir().unwrap();
        let config = ClusterConfig { data: root.path().to_owned(), ..ClusterConfig::default() };
        for (node, file, expected) in [(1, "node.toml", true), (2, "raft", true), (3, "lock", false)] {
            let directory = config.node_directory(NodeId(node));
            fs::create_dir(&directory).unwrap();
            fs::write(directory.join(file), "").unwrap();
            assert_eq!(has_data(&config, NodeId(node)), expected, "{file}");
        }
        assert!(!has_formed_cluster(&config));
        fs::write(config.node_directory(NodeId(2)).join("raft.begun"), "").unwrap();
        assert!(has_formed_cluster(&config));
    }
}
