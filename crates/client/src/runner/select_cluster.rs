//! Selects the cluster for a command: the configured one, or a local one created by `cloud-node up -n`.

use std::fs;
use std::path::{Path, PathBuf};

use image_cloud_base::config::ClusterConfig;
use image_cloud_base::fs::create_directory;

use super::RunnerError;

/// The runner's subdirectory of the data directory.
const RUN: &str = "run";

/// The configuration file that [`Chosen::with_nodes`] generates in the runner's directory.
const OWN_CONFIG: &str = "cluster.toml";

#[derive(Clone, Debug)]
pub struct Chosen {
    pub config: ClusterConfig,
    /// The configuration file, if any.
    pub file: Option<PathBuf>,
}

impl Chosen {
    /// Loads the configuration at `named`. If it is `None`, prefers a cluster created by
    /// [`with_nodes`](Self::with_nodes) that has data, and falls back to the default configuration.
    pub fn load(named: Option<&Path>, data: Option<&Path>) -> Result<Chosen, RunnerError> {
        let of = |file: Option<&Path>| -> Result<Chosen, RunnerError> {
            let mut config = ClusterConfig::load(file)?;
            config.data = data.map_or(config.data, Path::to_owned);
            Ok(Chosen { config, file: file.map(Path::to_owned) })
        };
        let chosen = of(named)?;
        let made = chosen.directory().join(OWN_CONFIG);
        if named.is_none() && made.exists() && chosen.nodes_with_data()? > 0 { of(Some(&made)) } else { Ok(chosen) }
    }

    /// Selects a local cluster of `count` nodes: either a new one, or the first `count` nodes of the existing one.
    /// Cluster-wide settings are preserved.
    ///
    /// # Errors
    /// Fails on an I/O error, or if the existing cluster has fewer than `count` nodes.
    pub fn with_nodes(named: Option<&Path>, data: Option<&Path>, count: u16) -> Result<Chosen, RunnerError> {
        let mut chosen = Chosen::load(named, data)?;
        let known = chosen.config.nodes.len();
        let has_data = chosen.nodes_with_data()? > 0;
        if has_data && usize::from(count) > known {
            return Err(RunnerError::FewerNodes { data: chosen.config.data, known });
        }
        if !has_data && usize::from(count) != known {
            let text = ClusterConfig::text_with_nodes(named, count)?;
            let file = chosen.directory().join(OWN_CONFIG);
            let write = || create_directory(&chosen.directory()).and_then(|()| fs::write(&file, text));
            write().map_err(|source| RunnerError::File { path: file.clone(), source })?;
            chosen = Chosen { config: ClusterConfig::load(Some(&file))?, file: Some(file) };
            chosen.config.data = data.map_or(chosen.config.data, Path::to_owned);
        }
        chosen.config.nodes.truncate(usize::from(count));
        Ok(chosen)
    }

    /// The directory for the runner's log and socket.
    pub fn directory(&self) -> PathBuf {
        self.config.data.join(RUN)
    }

    /// Counts the nodes that have a data directory.
    fn nodes_with_data(&self) -> Result<usize, RunnerError> {
        let unreadable = |source| RunnerError::File { path: self.config.data.clone(), source };
        Ok(self.config.node_directories().map_err(unreadable)?.len())
    }
}

#[cfg(test)]
mod tests {
    use image_cloud_base::id::NodeId;

    use super::*;

    #[test]
    fn a_cluster_of_five_stays_one_of_five_until_its_data_is_gone() {
        let root = tempfile::tempdir().unwrap();
        let data = root.path().join("data");
        let nodes = |chosen: Result<Chosen, RunnerError>| chosen.unwrap().config.nodes.len();
        let load = || Chosen::load(None, Some(&data));
        let with = |count| Chosen::with_nodes(None, Some(&data), count);
        assert_eq!(nodes(load()), 3, "as configured");
        assert_eq!((nodes(with(5)), nodes(load())), (5, 3), "the new cluster has no data yet");
        fs::create_dir(data.join("node-1")).unwrap();
        assert_eq!((nodes(load()), nodes(with(5)), nodes(with(3))), (5, 5, 3));
        let chosen = load().unwrap();
        assert_eq!(chosen.config.node(NodeId(5)).unwrap().http.to_string(), "127.0.0.1:8005");
        assert!(with(6).unwrap_err().to_string().contains("5 nodes"));
    }

    #[test]
    fn a_named_configuration_is_not_mixed_with_another() {
        let root = tempfile::tempdir().unwrap();
        let (data, named) = (root.path().join("data"), root.path().join("second.toml"));
        fs::write(&named, "[[nodes]]\nid = 7\nhttp = \"127.0.0.1:9999\"\n").unwrap();
        Chosen::with_nodes(None, Some(&data), 5).unwrap();
        fs::create_dir(data.join("node-1")).unwrap();
        assert_eq!(Chosen::load(Some(&named), Some(&data)).unwrap().config.nodes[0].id, NodeId(7));
    }
}
