//! Reads `config/cluster.toml`. Every key has a default, and an unknown key is an error.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::{fs, io};

use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::http::HttpRules;
use super::origins::{DEFAULT, Origins};
use super::secrets::{self, NodeSecrets, SecretsError};
use super::sections::{
    ElectionNumbers, FailureNumbers, JobNumbers, LimitNumbers, LinkNumbers, LogNumbers, RecoveryNumbers,
};
use super::tilde::from_home;
use super::{legacy_defaults, text_encoding, toml_errors};
use crate::id::NodeId;
use crate::protocol::address::Address;
use crate::protocol::membership::{self, Place};

/// Where the configuration is looked for when no file is named.
pub const DEFAULT_CONFIG: &str = "config/cluster.toml";

/// Where the configuration is looked for next. On a machine that has only a bundle of `cloud-node init`, it lies beside the bundle, and
/// there is no directory `config`.
const CONFIG_BESIDE_BUNDLES: &str = "cluster.toml";

/// Why a configuration cannot be used.
#[derive(Debug, Error)]
pub enum ConfigError {
    #[error("cannot read the configuration {path}: {source}; name an existing file with --config")]
    Unreadable { path: PathBuf, source: std::io::Error },
    #[error("{path}: {reason}")]
    Invalid {
        path: PathBuf,
        /// The line, and what is wrong there.
        reason: String,
    },
    #[error("the configuration cannot work: {0}")]
    Contradiction(String),
    /// An environment variable such as `NODE_ID` is wrong.
    #[error("{0}")]
    Variable(String),
    #[error("node {node} is not in the configuration, which lists {known}: add it there, or name another node")]
    UnknownNode { node: NodeId, known: String },
}

/// The whole configuration of a cluster; every key has a default.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ClusterConfig {
    /// Directory of the nodes' data and of the secrets.
    pub data: PathBuf,
    /// The bundle of secrets of this machine's node, from `cloud-node init`; without it the nodes make their own in `data`.
    pub secrets: Option<PathBuf>,
    /// Where the directory `kept` lies, with the pictures that the cluster keeps; by default in `data`.
    pub kept: Option<PathBuf>,
    pub nodes: Vec<ConfiguredNode>,
    pub http: HttpRules,
    pub election: ElectionNumbers,
    /// When the ledger's log is replaced by a snapshot.
    pub log: LogNumbers,
    pub jobs: JobNumbers,
    pub failures: FailureNumbers,
    pub recovery: RecoveryNumbers,
    pub limits: LimitNumbers,
    pub links: LinkNumbers,
    /// How much the nodes log, unless `RUST_LOG` or `LOG_LEVEL` says so. It is read anew after SIGHUP.
    pub log_level: Option<LogLevel>,
    /// The file, flag or variable that has set each setting.
    #[serde(skip)]
    pub origins: Origins,
}

impl Default for ClusterConfig {
    fn default() -> Self {
        ClusterConfig {
            data: PathBuf::from("data"),
            secrets: None,
            kept: None,
            nodes: (1..=3).map(ConfiguredNode::here).collect(),
            http: HttpRules::default(),
            election: ElectionNumbers::default(),
            log: LogNumbers::default(),
            jobs: JobNumbers::default(),
            failures: FailureNumbers::default(),
            recovery: RecoveryNumbers::default(),
            limits: LimitNumbers::default(),
            links: LinkNumbers::default(),
            log_level: None,
            origins: Origins::default(),
        }
    }
}

/// How much a node logs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogLevel {
    Error,
    Warn,
    Info,
    Debug,
}

impl From<LogLevel> for log::LevelFilter {
    fn from(level: LogLevel) -> Self {
        match level {
            LogLevel::Error => log::LevelFilter::Error,
            LogLevel::Warn => log::LevelFilter::Warn,
            LogLevel::Info => log::LevelFilter::Info,
            LogLevel::Debug => log::LevelFilter::Debug,
        }
    }
}

/// One node and its addresses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ConfiguredNode {
    /// The node's id, as in `cloud-node 1`.
    pub id: NodeId,
    /// Where the node listens for people and programs.
    pub http: Address,
    /// Where the node listens for other nodes; by default the HTTP port + 1000.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub peer: Option<Address>,
}

impl ConfiguredNode {
    /// A node on this machine at its default address: 127.0.0.1:8001 for node 1, and so on.
    pub fn here(id: u16) -> ConfiguredNode {
        let http = SocketAddr::from((Ipv4Addr::LOCALHOST, 8000 + id)).into();
        ConfiguredNode { id: NodeId(id), http, peer: None }
    }

    /// Both addresses of the node.
    pub fn place(&self) -> Place {
        Place::new(self.http.clone(), self.peer_address())
    }

    /// Where the node listens for other nodes. If the default port would be over 65535, this is the HTTP address, and
    /// [`ClusterConfig::validate`] refuses it.
    pub fn peer_address(&self) -> Address {
        let beside = || Place::beside(&self.http).map_or_else(|| self.http.clone(), |place| place.peer);
        self.peer.clone().unwrap_or_else(beside)
    }
}

/// The file to read: the named one, else the first of the two usual places where there is one.
fn file_to_read(named: Option<&Path>) -> Option<&Path> {
    named.or_else(|| [DEFAULT_CONFIG, CONFIG_BESIDE_BUNDLES].map(Path::new).into_iter().find(|path| path.exists()))
}

impl ClusterConfig {
    /// Reads the named file; without a name, [`DEFAULT_CONFIG`] where it exists, or `cluster.toml` in this directory, else the defaults.
    ///
    /// # Errors
    /// A named file that is missing, an unknown key, or values that contradict one another.
    pub fn load(named: Option<&Path>) -> Result<ClusterConfig, ConfigError> {
        let Some(path) = file_to_read(named) else { return Ok(ClusterConfig::default()) };
        let file = std::fs::read(path).map_err(|source| ConfigError::Unreadable { path: path.to_owned(), source })?;
        let invalid = |reason: String| ConfigError::Invalid { path: path.to_owned(), reason };
        let text = text_encoding::decode(&file).map_err(|error| invalid(error.to_string()))?;
        let file = toml::from_str(&text).map_err(|error| invalid(toml_errors::syntax_error_message(&text, &error)))?;
        let value_error_message = |error| invalid(toml_errors::value_error_message(&text, &error));
        // Parses the text first, and the table of chosen settings afterwards, because only an error in the text has a line number.
        toml::from_str::<ClusterConfig>(&text).map_err(value_error_message)?;
        let chosen = legacy_defaults::chosen(file);
        let origins = Origins::of_file(path, &chosen);
        let mut config: ClusterConfig = chosen.try_into().map_err(value_error_message)?;
        config.origins = origins;
        config.data = from_home(config.data);
        config.secrets = config.secrets.map(from_home);
        config.kept = config.kept.map(from_home);
        config.jobs.cover = config.jobs.cover.map(from_home);
        config.validate()?;
        Ok(config)
    }

    /// Returns the configuration file with its nodes replaced by `count` nodes on this machine, from port 8001 on.
    ///
    /// # Errors
    /// As [`load`](Self::load).
    pub fn text_with_nodes(named: Option<&Path>, count: u16) -> Result<String, ConfigError> {
        ClusterConfig::load(named)?;
        let mut table = match file_to_read(named) {
            None => toml::Table::new(),
            Some(path) => {
                let file = std::fs::read(path);
                let file = file.map_err(|source| ConfigError::Unreadable { path: path.to_owned(), source })?;
                let text = text_encoding::decode(&file).unwrap_or_default();
                toml::from_str(&text).unwrap_or_default()
            }
        };
        let nodes: Vec<ConfiguredNode> = (1..=count).map(ConfiguredNode::here).collect();
        let invalid = |error: toml::ser::Error| ConfigError::Contradiction(error.to_string());
        table.insert("nodes".to_owned(), toml::Value::try_from(nodes).map_err(invalid)?);
        toml::to_string(&table).map_err(invalid)
    }

    /// Like [`load`](Self::load), for a node with a bundle of secrets. Without a name and without [`DEFAULT_CONFIG`], it reads
    /// `cluster.toml` beside the bundle.
    ///
    /// # Errors
    /// As [`load`](Self::load).
    pub fn load_for(bundle: &Path, named: Option<&Path>) -> Result<ClusterConfig, ConfigError> {
        let beside = bundle.with_file_name(CONFIG_BESIDE_BUNDLES);
        let is_beside = named.is_none() && !Path::new(DEFAULT_CONFIG).exists() && beside.exists();
        Self::load(if is_beside { Some(&beside) } else { named })
    }

    /// The entry of one node.
    ///
    /// # Errors
    /// [`ConfigError::UnknownNode`].
    pub fn node(&self, id: NodeId) -> Result<&ConfiguredNode, ConfigError> {
        self.nodes.iter().find(|node| node.id == id).ok_or_else(|| ConfigError::UnknownNode {
            node: id,
            known: self.nodes.iter().map(|node| node.id.to_string()).collect::<Vec<_>>().join(", "),
        })
    }

    /// Warns if the cluster survives the loss of fewer nodes than people expect.
    pub fn warning_of_size(&self) -> Option<String> {
        membership::warning_of_size(self.nodes.len())
    }

    /// The address of a node for people and programs: `http://HOST:PORT`, or `https://HOST:PORT` if the node serves TLS.
    pub fn url(&self, node: &ConfiguredNode) -> String {
        self.http.url(&node.http)
    }

    /// Where the nodes of this machine keep pictures for their readers.
    pub fn kept_directory(&self) -> PathBuf {
        // A directory of their own, because the configured one may have other files, and other users.
        self.kept.as_ref().unwrap_or(&self.data).join("kept")
    }

    /// Where the secrets of this machine's nodes lie.
    pub fn secrets_directory(&self) -> PathBuf {
        self.secrets.clone().unwrap_or_else(|| self.data.join("cluster"))
    }

    /// The secrets of a node. They come from its bundle if the configuration names one, else from this machine's own secrets, which are
    /// made if they are missing.
    ///
    /// # Errors
    /// The secrets cannot be used.
    pub fn node_secrets(&self, node: NodeId) -> Result<NodeSecrets, SecretsError> {
        match &self.secrets {
            Some(bundle) => secrets::of_bundle(bundle, node),
            None => secrets::of_one_machine(&self.secrets_directory(), node),
        }
    }

    /// Whether something has set the list of nodes. Otherwise it is the default one, for a first cluster on this machine.
    pub fn names_nodes(&self) -> bool {
        self.origins.of("nodes") != DEFAULT
    }

    /// Where a node keeps its log and snapshots.
    pub fn node_directory(&self, id: NodeId) -> PathBuf {
        self.data.join(format!("node-{id}"))
    }

    /// The directories of all nodes that have data here, whether the configuration names them or not.
    ///
    /// # Errors
    /// They cannot be listed.
    pub fn node_directories(&self) -> io::Result<BTreeMap<NodeId, PathBuf>> {
        let entries = match fs::read_dir(&self.data) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(BTreeMap::new()),
            entries => entries?,
        };
        // `cloud-node rescue` keeps old directories here too. What follows `node-` in their names is not a node id, so they are skipped.
        let node = |path: PathBuf| Some((path.file_name()?.to_str()?.strip_prefix("node-")?.parse().ok()?, path));
        Ok(entries.flatten().filter_map(|entry| node(entry.path())).collect())
    }
}
