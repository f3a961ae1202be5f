//! Chooses the cluster that a command works on: the one in the configuration, or one that `cloud-node up -n` made on this machine.

use std::fs;
use std::path::{Path, PathBuf};

use image_cloud_base::config::ClusterConfig;
use image_cloud_base::fs::create_directory;

use super::RunnerError;

/// The runner's own directory, inside the directory of the nodes' data.
const RUN: &str = "run";

/// The configuration file that [`Chosen::with_nodes`] writes into the runner's directory.
const OWN_CONFIG: &str = "cluster.toml";

#[derive(Clone, Debug)]
pub struct Chosen {
    pub config: ClusterConfig,
    /// The file of the configuration, if there is one.
    pub file: Option<PathBuf>,
}

impl Chosen {
    /// Loads the configuration file `named`. Without `named`, loads the cluster that [`with_nodes`](Self::with_nodes) made here if it has
    /// data, else the usual configuration.
    ///
    /// # Errors
    /// The configuration cannot be used.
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

    /// Chooses a cluster of `count` nodes on this machine: a new one, or the first `count` nodes of the cluster that has data already. All
    /// settings that do not concern single nodes stay as configured.
    ///
    /// # Errors
    /// The cluster that has data has fewer nodes, or files cannot be read or written.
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

    /// Where the runner keeps its log and its socket.
    pub fn directory(&self) -> PathBuf {
        self.config.data.join(RUN)
    }

    /// How many nodes have data here.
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

    /// A named configuration is used as it is, whatever cluster was made here.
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
