//! The record of a node that was set up with `cloud-node create` or `join`. It replaces the configured node list.
//!
//! It is stored with the secrets, so that both appear and disappear together.

use std::path::PathBuf;

use image_cloud_protocol::id::NodeId;
use serde::{Deserialize, Serialize};

use super::file::{ClusterConfig, ConfigError, ConfiguredNode};
use super::secrets::{SecretDirectory, SecretsError, read_secret};

const FILE: &str = "joined.toml";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinedNode {
    pub stage: JoinStage,
    /// Whether `--address` restricts the node to its preferred address.
    ///
    /// `None` in records from before release 0.5.0. Such a node uses one address at a time, and switches to another
    /// when the computer's address changes.
    pub has_one_address: Option<bool>,
    /// This node's ID and preferred address. The node uses that address whenever it is assigned to the computer.
    pub preferred: ConfiguredNode,
    /// The last known addresses of the members and of this node, for commands on this computer.
    pub nodes: Vec<ConfiguredNode>,
}

/// What remains to be done before the node is a voter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum JoinStage {
    /// The node must form a new cluster. Only this stage allows that, so that a node that later loses its data does not
    /// form a second cluster.
    Create,
    /// The node must be added as a new member.
    Add,
    /// The node must replace the member that has the same ID.
    Replace,
    /// The node has been a voter.
    Done,
}

impl JoinedNode {
    fn path(config: &ClusterConfig) -> PathBuf {
        config.secrets_directory().join(FILE)
    }

    /// Whether the data directory holds a node that was set up with `cloud-node create` or `join`.
    pub fn exists(config: &ClusterConfig) -> bool {
        JoinedNode::path(config).exists()
    }

    /// Loads the record, if there is one.
    ///
    /// # Errors
    /// Fails if the file is unreadable or damaged.
    pub fn load(config: &ClusterConfig) -> Result<Option<JoinedNode>, ConfigError> {
        if !JoinedNode::exists(config) {
            return Ok(None);
        }
        let path = JoinedNode::path(config);
        let invalid = |reason: String| ConfigError::Invalid { path: path.clone(), reason };
        let text = read_secret(&path).map_err(|error| invalid(error.to_string()))?;
        toml::from_str(&text).map(Some).map_err(|error| {
            invalid(format!(
                "{}; hint: restore the file, or move {} away and run `cloud-node join --replace N` (this needs a \
                 majority without this node, so keep the old directory until it succeeds)",
                error.message().escape_debug(),
                config.data.display()
            ))
        })
    }

    /// Saves the record in a secrets directory.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn save(&self, directory: &SecretDirectory) -> Result<(), SecretsError> {
        let text = toml::to_string(self).expect("the record is serializable");
        directory.write(FILE, &format!("# Maintained by cloud-node.\n{text}"))
    }

    pub fn id(&self) -> NodeId {
        self.preferred.id
    }

    /// Returns this node at its last known address.
    pub fn current(&self) -> &ConfiguredNode {
        self.nodes.iter().find(|node| node.id == self.id()).unwrap_or(&self.preferred)
    }

    /// Replaces the configured nodes with the recorded node, if there is one, and returns the record.
    ///
    /// # Errors
    /// See [`load`](Self::load).
    pub fn apply(config: &mut ClusterConfig) -> Result<Option<JoinedNode>, ConfigError> {
        let Some(joined) = JoinedNode::load(config)? else { return Ok(None) };
        config.nodes = vec![joined.current().clone()];
        config.origins.record("nodes", JoinedNode::path(config).display().to_string());
        Ok(Some(joined))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_replaces_the_configured_nodes_with_the_last_known_address() {
        let data = tempfile::tempdir().unwrap();
        let mut config = ClusterConfig { data: data.path().to_owned(), ..ClusterConfig::default() };
        let moved = ConfiguredNode { id: NodeId(2), ..ConfiguredNode::localhost(7) };
        let record = JoinedNode {
            stage: JoinStage::Done,
            has_one_address: None,
            preferred: ConfiguredNode::localhost(2),
            nodes: vec![ConfiguredNode::localhost(1), moved.clone(), ConfiguredNode::localhost(3)],
        };
        record.save(&SecretDirectory::create(&config.secrets_directory()).unwrap()).unwrap();
        assert_eq!(JoinedNode::apply(&mut config).unwrap(), Some(record));
        assert_eq!(config.nodes, [moved]);
    }

    #[test]
    fn hint_for_a_damaged_record_names_the_data_directory() {
        let data = tempfile::tempdir().unwrap();
        let config = ClusterConfig { data: data.path().to_owned(), ..ClusterConfig::default() };
        SecretDirectory::create(&config.secrets_directory()).unwrap().write(FILE, "damaged").unwrap();
        let error = JoinedNode::load(&config).unwrap_err().to_string();
        assert!(error.contains(FILE) && error.contains(&format!("move {} away", data.path().display())), "{error}");
    }
}
