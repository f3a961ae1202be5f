//! `cloud-node up -n`: a local cluster of a given size, with a generated configuration.

use std::fs;
use std::path::Path;

use image_cloud_base::config::ClusterConfig;
use image_cloud_base::fs::create_directory;
use image_cloud_client::selection::{LocalClusterError, SelectedCluster, has_formed_cluster};

use super::SettingsMerge;
use super::node_data::is_data_locked;

/// Selects a local cluster of `count` nodes: either a new one, or the first `count` nodes of the existing one.
/// Cluster-wide settings are preserved.
///
/// # Errors
/// Fails on an I/O error, or if the existing cluster has fewer than `count` nodes.
pub fn select_with_size(
    config_path: Option<&Path>,
    data: Option<&Path>,
    count: u16,
) -> Result<SelectedCluster, LocalClusterError> {
    let mut selected = SelectedCluster::load(config_path, data)?;
    let configured_count = selected.config.nodes.len();
    let requested_count = usize::from(count);

    let config = &selected.config;
    let is_running = config.nodes.iter().any(|node| is_data_locked(config, node.id));
    if has_formed_cluster(config) || is_running {
        // An existing cluster can start some of its nodes, but cannot grow this way.
        if requested_count > configured_count {
            return Err(LocalClusterError::FewerNodes { data: selected.config.data, known: configured_count });
        }
    } else if requested_count != configured_count {
        // A new cluster gets a configuration of the requested size.
        selected = generate(&selected, config_path, count)?;
        if let Some(data) = data {
            selected.config.data = data.to_owned();
        }
    }
    selected.config.nodes.truncate(requested_count);
    Ok(selected)
}

/// Writes a configuration of `count` nodes for `selected`, with the other settings of `template`, and loads it.
/// Unlike `load_file`, skips `JoinedNode::apply`, which would replace those nodes with the one joined node.
fn generate(
    selected: &SelectedCluster,
    template: Option<&Path>,
    count: u16,
) -> Result<SelectedCluster, LocalClusterError> {
    let text = ClusterConfig::text_with_nodes(template, count)?;
    let file = selected.generated_config();
    let file_error = |source| LocalClusterError::File { path: file.clone(), source };
    create_directory(&selected.directory()).map_err(file_error)?;
    fs::write(&file, text).map_err(file_error)?;
    SettingsMerge::load(template, &file)?.save_record()?;
    Ok(SelectedCluster { config: ClusterConfig::load(Some(&file))?, file: Some(file) })
}

/// Deletes the generated configuration if no node has run. It would otherwise override the configuration of the next
/// cluster in this data directory.
///
/// # Errors
/// Fails on an I/O error.
pub fn discard_unused_config(selected: &SelectedCluster) -> Result<(), LocalClusterError> {
    let path = selected.generated_config();
    if !path.exists() || selected.has_run()? {
        return Ok(());
    }
    fs::remove_file(&path).map_err(|source| LocalClusterError::File { path, source })
}

#[cfg(test)]
mod tests {
    use image_cloud_protocol::id::NodeId;

    use super::*;

    #[test]
    fn generated_cluster_size_persists_once_it_has_data() {
        let root = tempfile::tempdir().unwrap();
        let data = root.path().join("data");
        let node_count = |selected: Result<SelectedCluster, LocalClusterError>| selected.unwrap().config.nodes.len();
        let load = || SelectedCluster::load(None, Some(&data));
        let with_nodes = |count| select_with_size(None, Some(&data), count);
        assert_eq!(node_count(load()), 3, "the default configuration has three nodes");
        assert_eq!((node_count(with_nodes(5)), node_count(load())), (5, 3), "the new cluster has no data yet");
        fs::create_dir_all(data.join("node-1/raft")).unwrap();
        assert_eq!((node_count(with_nodes(7)), node_count(with_nodes(5))), (7, 5), "node 1 only waited for its peers");
        fs::write(data.join("node-1/raft.begun"), "").unwrap();
        assert_eq!((node_count(load()), node_count(with_nodes(5)), node_count(with_nodes(3))), (5, 5, 3));
        let selected = load().unwrap();
        assert_eq!(selected.config.node(NodeId(5)).unwrap().http.to_string(), "127.0.0.1:8005");
        assert!(with_nodes(6).unwrap_err().to_string().contains("5 nodes"));
    }

    #[test]
    fn explicit_config_overrides_generated_config() {
        let root = tempfile::tempdir().unwrap();
        let (data, config_path) = (root.path().join("data"), root.path().join("second.toml"));
        fs::write(&config_path, "[[nodes]]\nid = 7\nhttp = \"127.0.0.1:9999\"\n").unwrap();
        select_with_size(None, Some(&data), 5).unwrap();
        fs::create_dir_all(data.join("node-1/raft")).unwrap();
        assert_eq!(SelectedCluster::load(Some(&config_path), Some(&data)).unwrap().config.nodes[0].id, NodeId(7));
    }
}
