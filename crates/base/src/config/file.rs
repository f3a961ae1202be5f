//! Reads `config/cluster.toml`. Every key has a default, and an unknown key is an error.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::{fs, io};

use image_cloud_protocol::address::HostAndPort;
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::membership;
use image_cloud_protocol::membership::MemberAddresses;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::bounded_file::{MAX_TEXT_FILE_BYTES, read_bounded};
use super::bucket_url::BucketUrl;
use super::http::HttpConfig;
use super::secrets::{self, NodeSecrets, SecretsError};
use super::sections::{
    ElectionConfig, FailureConfig, JobsConfig, LimitsConfig, LogConfig, RecoveryConfig, ShareLinkConfig,
};
use super::setting_origins::{DEFAULT_ORIGIN, SettingOrigins};
use super::tilde::expand_tilde;
use super::{decode_text_file, legacy_defaults, toml_errors};
use crate::terminal::one_line;

/// The default configuration path.
pub(crate) const DEFAULT_CONFIG: &str = "config/cluster.toml";

/// The fallback configuration path. A *bundle* is the directory of secrets that `cloud-node init` creates for one node.
/// A machine that has only a bundle has no `config` directory, so the file is next to the bundle.
const BUNDLE_CONFIG: &str = "cluster.toml";

/// An error in loading or validating the configuration.
#[derive(Debug, Error)]
pub enum ConfigError {
    #[error("cannot read configuration file {path}: {source}; hint: pass an existing TOML file with --config")]
    Unreadable { path: PathBuf, source: std::io::Error },
    #[error("{path}: {reason}")]
    Invalid {
        path: PathBuf,
        /// The line number and a description of the problem.
        reason: String,
    },
    #[error("invalid configuration: {0}")]
    Contradiction(String),
    /// An environment variable such as `NODE_ID` has an invalid value.
    #[error("{0}")]
    Variable(String),
    #[error(
        "node {node} is not in the configuration (configured nodes: {known}); hint: add it to the configuration, or \
         choose another node"
    )]
    UnknownNode { node: NodeId, known: String },
}

/// The complete cluster configuration. Every key has a default.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ClusterConfig {
    /// Directory for node data and secrets.
    pub data: PathBuf,
    /// This node's secrets bundle from `cloud-node init`. If unset, the nodes generate their own secrets in `data`.
    pub secrets: Option<PathBuf>,
    /// Parent of the blob directory (`kept/`), which holds the stored images, or `s3://BUCKET/PREFIX`. Defaults to
    /// `data`.
    #[serde(rename = "kept")]
    pub blob_root: Option<PathBuf>,
    pub nodes: Vec<ConfiguredNode>,
    pub http: HttpConfig,
    pub election: ElectionConfig,
    /// Log compaction settings.
    pub log: LogConfig,
    pub jobs: JobsConfig,
    pub failures: FailureConfig,
    pub recovery: RecoveryConfig,
    pub limits: LimitsConfig,
    pub links: ShareLinkConfig,
    /// The nodes' log level, unless overridden by `RUST_LOG` or `LOG_LEVEL`. Reloaded on SIGHUP.
    pub log_level: Option<LogLevel>,
    /// The file, flag or environment variable that set each setting.
    #[serde(skip)]
    pub origins: SettingOrigins,
}

impl Default for ClusterConfig {
    fn default() -> Self {
        ClusterConfig {
            data: PathBuf::from("data"),
            secrets: None,
            blob_root: None,
            nodes: (1..=3).map(ConfiguredNode::localhost).collect(),
            http: HttpConfig::default(),
            election: ElectionConfig::default(),
            log: LogConfig::default(),
            jobs: JobsConfig::default(),
            failures: FailureConfig::default(),
            recovery: RecoveryConfig::default(),
            limits: LimitsConfig::default(),
            links: ShareLinkConfig::default(),
            log_level: None,
            origins: SettingOrigins::default(),
        }
    }
}

/// Log verbosity.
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
    /// The node's ID, e.g. 1 in `cloud-node 1`.
    pub id: NodeId,
    /// Listen address for clients.
    pub http: HostAndPort,
    /// Listen address for peers. Defaults to the HTTP port + 1000.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub peer: Option<HostAndPort>,
}

impl ConfiguredNode {
    /// Returns a local node at its default address: 127.0.0.1:8001 for node 1, and so on.
    pub fn localhost(id: u16) -> ConfiguredNode {
        let http = SocketAddr::from((Ipv4Addr::LOCALHOST, 8000 + id)).into();
        ConfiguredNode { id: NodeId(id), http, peer: None }
    }

    /// Returns the node's HTTP and peer addresses.
    pub fn addresses(&self) -> MemberAddresses {
        MemberAddresses::new(self.http.clone(), self.peer_address())
    }

    /// Returns the listen address for peers. If the default port would exceed 65535, returns the HTTP address, which
    /// [`ClusterConfig::validate`] rejects.
    pub fn peer_address(&self) -> HostAndPort {
        if let Some(peer) = &self.peer {
            return peer.clone();
        }
        match MemberAddresses::from_http(&self.http) {
            Some(addresses) => addresses.peer,
            None => self.http.clone(),
        }
    }
}

impl ClusterConfig {
    /// Loads the configuration from `explicit_path`. Without a path, tries [`DEFAULT_CONFIG`], then `cluster.toml` in
    /// the working directory, and finally uses the defaults.
    ///
    /// # Errors
    /// Fails if the given file is missing, a key is unknown, or the values are inconsistent.
    pub fn load(explicit_path: Option<&Path>) -> Result<ClusterConfig, ConfigError> {
        let Some(path) = resolve_config_path(explicit_path) else { return Ok(ClusterConfig::default()) };
        let mut config = parse_config_file(path)?;
        config.data = expand_tilde(config.data);
        config.secrets = config.secrets.map(expand_tilde);
        config.blob_root = config.blob_root.map(expand_tilde);
        config.jobs.cover = config.jobs.cover.map(expand_tilde);
        config.validate()?;
        Ok(config)
    }

    /// Like [`load`](Self::load), for a node with a secrets bundle. If no path is given and [`DEFAULT_CONFIG`] does not
    /// exist, reads `cluster.toml` next to the bundle.
    ///
    /// # Errors
    /// See [`load`](Self::load).
    pub fn load_for(bundle: &Path, explicit_path: Option<&Path>) -> Result<ClusterConfig, ConfigError> {
        let bundle_config = bundle.with_file_name(BUNDLE_CONFIG);
        let use_bundle_config =
            explicit_path.is_none() && !Path::new(DEFAULT_CONFIG).exists() && bundle_config.exists();
        Self::load(if use_bundle_config { Some(&bundle_config) } else { explicit_path })
    }

    /// Looks up a node by ID.
    ///
    /// # Errors
    /// Returns [`ConfigError::UnknownNode`] if the node is not configured.
    pub fn node(&self, id: NodeId) -> Result<&ConfiguredNode, ConfigError> {
        self.nodes.iter().find(|node| node.id == id).ok_or_else(|| ConfigError::UnknownNode {
            node: id,
            known: self.nodes.iter().map(|node| node.id.to_string()).collect::<Vec<_>>().join(", "),
        })
    }

    /// Returns a warning if the cluster tolerates fewer failures than its size suggests.
    pub fn size_warning(&self) -> Option<String> {
        membership::cluster_size_warning(self.nodes.len())
    }

    /// Returns a node's client URL: `http://HOST:PORT`, or `https://HOST:PORT` with TLS.
    pub fn url(&self, node: &ConfiguredNode) -> String {
        self.http.url(&node.http)
    }

    /// The bucket in which this machine's nodes store blobs, if `kept` is a URL.
    ///
    /// # Errors
    /// Fails if the URL is invalid.
    pub fn blob_bucket(&self) -> Result<Option<BucketUrl>, ConfigError> {
        let Some(location) = self.blob_root.as_deref().and_then(Path::to_str) else { return Ok(None) };
        // A single letter, as in `C://photos`, is a Windows drive and not a scheme.
        let has_scheme = location.find("://").is_some_and(|scheme_length| scheme_length > 1);
        // A mistyped `s3:/bucket` counts as a URL too, so that it is rejected instead of being used as a directory.
        let is_url = has_scheme || location.starts_with("s3:");
        if !is_url {
            return Ok(None);
        }
        let url = location.parse().map_err(|reason| ConfigError::Contradiction(format!("kept: {reason}")))?;
        Ok(Some(url))
    }

    /// The directory in which this machine's nodes store blobs. If `kept` is a bucket URL, this is the default
    /// directory, and the nodes only read from it.
    pub fn blob_directory(&self) -> PathBuf {
        let is_local = matches!(self.blob_bucket(), Ok(None));
        let parent = match &self.blob_root {
            Some(directory) if is_local => directory,
            _ => &self.data,
        };
        // Use a dedicated subdirectory, because the configured directory may be shared with other files and users.
        parent.join("kept")
    }

    /// The directory that holds the secrets of this machine's nodes.
    pub fn secrets_directory(&self) -> PathBuf {
        self.secrets.clone().unwrap_or_else(|| self.data.join("cluster"))
    }

    /// Loads a node's secrets from the configured bundle, or else from this machine's local secrets, which are
    /// generated if missing.
    pub fn node_secrets(&self, node: NodeId) -> Result<NodeSecrets, SecretsError> {
        match &self.secrets {
            Some(bundle) => secrets::load_bundle(bundle, node),
            None => secrets::load_or_create(&self.secrets_directory(), node),
        }
    }

    /// Whether the node list was set explicitly, rather than being the default local cluster.
    pub fn has_explicit_nodes(&self) -> bool {
        self.origins.get("nodes") != DEFAULT_ORIGIN
    }

    /// The directory that holds a node's log and snapshots.
    pub fn node_directory(&self, id: NodeId) -> PathBuf {
        self.data.join(format!("node-{id}"))
    }

    /// Lists the directories of all nodes with local data, including nodes that are not in the configuration.
    pub fn node_directories(&self) -> io::Result<BTreeMap<NodeId, PathBuf>> {
        let entries = match fs::read_dir(&self.data) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(BTreeMap::new()),
            entries => entries?,
        };
        let mut directories = BTreeMap::new();
        for entry in entries.flatten() {
            let path = entry.path();
            if let Some(id) = node_id_of_directory(&path) {
                directories.insert(id, path);
            }
        }
        Ok(directories)
    }
}

/// Returns the explicit path if given, otherwise the first of the two default paths that exists.
pub(super) fn resolve_config_path(explicit_path: Option<&Path>) -> Option<&Path> {
    let default_paths = [Path::new(DEFAULT_CONFIG), Path::new(BUNDLE_CONFIG)];
    explicit_path.or_else(|| default_paths.into_iter().find(|path| path.exists()))
}

/// Reads and parses the file, and records it as the origin of its settings.
fn parse_config_file(path: &Path) -> Result<ClusterConfig, ConfigError> {
    let bytes = read_config_file(path)?;
    let invalid = |reason: String| ConfigError::Invalid { path: path.to_owned(), reason };
    let text = decode_text_file::decode(&bytes).map_err(|error| invalid(error.to_string()))?;
    let invalid_toml = |error| invalid(toml_errors::describe(&text, error));
    let original: toml::Table = toml::from_str(&text).map_err(invalid_toml)?;
    // Check the values against the text first, because errors from converting the table below lack line numbers.
    toml::from_str::<ClusterConfig>(&text).map_err(invalid_toml)?;

    // Replace timings that were copied from the first release's file with the current defaults.
    let migrated = legacy_defaults::migrate_legacy_timings(original.clone());
    let origins = SettingOrigins::from_file(path, &migrated);
    let mut config: ClusterConfig = migrated.try_into().map_err(invalid_toml)?;
    config.origins = origins;
    if let Some(warning) = legacy_defaults::replaced_timings_warning(&original, &config) {
        config.origins.warning = Some(format!("{}: {warning}", one_line(path.display())));
    }
    Ok(config)
}

pub(super) fn read_config_file(path: &Path) -> Result<Vec<u8>, ConfigError> {
    read_bounded(path, MAX_TEXT_FILE_BYTES).map_err(|source| ConfigError::Unreadable { path: path.to_owned(), source })
}

/// Parses a directory name of the form `node-ID`. The old directories that `cloud-node rescue` keeps do not match,
/// because their suffix after `node-` is not a node ID.
fn node_id_of_directory(path: &Path) -> Option<NodeId> {
    let name = path.file_name()?.to_str()?;
    name.strip_prefix("node-")?.parse().ok()
}
