//! Resolves the target cluster. In order of precedence: `--nodes`, CLOUD_NODES, the cluster started here by
//! `cloud-node up`, `create` or `join`, the configuration file, 127.0.0.1:8001 to 8003 if a node is running there, and the cluster this
//! machine has joined.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use image_cloud_base::config::secrets::{ADMIN_TOKEN_FILE, ClusterConnectionDetails};
use image_cloud_base::config::{ClusterConfig, expand_tilde};
use image_cloud_base::units::parse::parse_duration;
use image_cloud_client::api::{find_scheme, is_node_at, is_reachable};
use image_cloud_client::keystore::{KeyStore, require_single_cluster};
use image_cloud_client::node_runner::SelectedCluster;
use image_cloud_client::{ClientCredentials, ClientSettings, Cluster, NodeAddress};
use image_cloud_image::ImageSizeLimits;

use crate::support::exit_codes::{CliExitCode, CommandError};
use crate::support::keystore::KeyStorePathArguments;
use crate::support::report::{warn, warn_waiting};

/// The default timeout of status queries, commands to one node, and the key-value store.
pub const QUERY_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Debug, Default, clap::Args)]
pub struct ClusterConnectionArguments {
    /// Comma-separated node addresses, e.g. 10.0.0.1:8001,10.0.0.2:8001; the port defaults to 8001
    #[arg(
        long,
        global = true,
        env = "CLOUD_NODES",
        value_delimiter = ',',
        value_name = "URL",
        help_heading = "Cluster"
    )]
    pub nodes: Vec<String>,
    /// Configuration file listing the nodes [default: config/cluster.toml or ./cluster.toml, or the cluster created
    /// here by `cloud-node up`, then 127.0.0.1:8001 to 8003, then the cluster you joined]
    #[arg(long, global = true, env = "CLOUD_CONFIG", value_name = "FILE", help_heading = "Cluster")]
    pub config: Option<PathBuf>,
    /// CA certificate for nodes that use TLS [default: ca.pem next to the admin token]
    #[arg(long, global = true, env = "CLOUD_CA", value_name = "FILE", help_heading = "Cluster")]
    pub ca: Option<PathBuf>,
    /// Admin token file [default: admin.token in the configured secrets directory, e.g. data/cluster]
    #[arg(long, global = true, env = "CLOUD_ADMIN_TOKEN_FILE", value_name = "FILE", help_heading = "Cluster")]
    pub admin_token_file: Option<PathBuf>,
    /// Time limit for each request, including retries [default: 10s for queries and the key-value store, otherwise
    /// 30s; a file transfer ends only after 30s without progress]
    #[arg(long, global = true, alias = "deadline", value_name = "TIME", value_parser = parse_duration, help_heading = "Cluster")]
    pub timeout: Option<Duration>,
    /// Key directory passed to the command. Joined clusters are recorded next to the keys.
    #[arg(skip)]
    pub keys: Option<PathBuf>,
    /// The `--user` passed to the command, which the commands in its hints also need.
    #[arg(skip)]
    pub user: Option<String>,
}

impl ClusterConnectionArguments {
    /// Creates the client without sending a request. `default_timeout` applies unless `--timeout` is set.
    pub fn open(&self, default_timeout: Option<Duration>) -> Result<Cluster, CommandError> {
        let mut settings = self.settings()?;
        if let Some(node) = settings.nodes.iter().find(|node| settings.credentials.withholds_token(node)) {
            warn(format!(
                "not sending the admin token to {} because the connection is not encrypted; hint: use an https \
                 address, or the loopback address on the node's machine",
                node.url
            ));
        }
        settings.request_deadline = self.timeout.or(default_timeout).unwrap_or(settings.request_deadline);
        settings.on_wait = warn_waiting;
        let cluster = Cluster::new(settings)?;
        Ok(if self.timeout.is_none() { cluster.with_stall_timeout() } else { cluster })
    }

    /// Returns the node addresses and credentials.
    pub fn settings(&self) -> Result<ClientSettings, CommandError> {
        let mut credentials = self.credentials()?;
        let mut nodes;
        if self.has_explicit_nodes() {
            // An empty variable counts as unset.
            let addresses = self.nodes.iter().filter(|text| !text.trim().is_empty());
            nodes = addresses.map(|text| text.parse()).collect::<Result<_, _>>()?;
            credentials.cluster = None;
            self.merge_joined_cluster(&mut nodes, &mut credentials)?;
        } else {
            let selected = SelectedCluster::load(self.config.as_deref(), None)?;
            match &self.find_joined_cluster(&selected)?[..] {
                [] => nodes = selected.addresses()?,
                joined => {
                    self.trust(joined, &mut credentials);
                    nodes = match self.administer(joined, &[], &mut credentials)? {
                        Some(urls) => urls.into_iter().map(|url| NodeAddress { node: None, url }).collect(),
                        None => unique_nodes(joined),
                    };
                }
            }
        }
        // The configuration specifies which addresses use TLS. Addresses from `--nodes` may lack a scheme, which must
        // then be probed.
        let may_lack_scheme = !self.nodes.is_empty() && !self.nodes.iter().any(|text| text.contains("://"));
        if may_lack_scheme && !credentials.authorities.is_empty() {
            find_scheme(&mut nodes);
        }
        let answer_limit = self.limits().max_file_bytes();
        Ok(self.with_timeout(ClientSettings {
            credentials,
            answer_limit,
            ..ClientSettings::new(nodes, rand::random())
        }))
    }

    /// Applies `--timeout` or its defaults.
    pub fn with_timeout(&self, settings: ClientSettings) -> ClientSettings {
        ClientSettings {
            request_deadline: self.timeout.unwrap_or(settings.request_deadline),
            query_timeout: self.timeout.unwrap_or(QUERY_TIMEOUT),
            ..settings
        }
    }

    /// Returns the cluster this machine has joined, unless a local cluster is configured, has data here or is running
    /// at the default addresses. Returns multiple clusters only if they share an address.
    fn find_joined_cluster(
        &self,
        SelectedCluster { config, file }: &SelectedCluster,
    ) -> Result<Vec<ClusterConnectionDetails>, CommandError> {
        let has_remote_nodes = config.nodes.iter().any(|node| !node.http.is_loopback());
        if file.is_some() || has_remote_nodes || config.secrets_directory().exists() {
            return Ok(Vec::new());
        }
        let joined = self.joined_clusters();
        let is_running_locally = || config.nodes.iter().any(|node| is_node_at(&node.http.to_string()));
        if matches!(&joined, Ok(joined) if joined.is_empty()) || is_running_locally() {
            return Ok(Vec::new());
        }
        require_single_cluster(joined?).map_err(|candidates| {
            let users = |cluster| self.key_store().ok()??.names(cluster).ok();
            let format_choice = |joined: &ClusterConnectionDetails| {
                let users = users(joined.cluster).unwrap_or_default().join(", ");
                format!("--nodes {} (users: {users})", joined.nodes[0])
            };
            let choices = candidates.iter().map(format_choice).collect::<Vec<_>>().join(" or ");
            let text = format!(
                "this machine has joined {} clusters; hint: select one with {choices}, or set CLOUD_NODES for the \
                 whole session",
                candidates.len()
            );
            CommandError::new(CliExitCode::Usage, text)
        })
    }

    /// Merges in the recorded details of the joined cluster that owns these addresses: its CA and, if the given nodes
    /// are unreachable, its other nodes. An unknown address may belong to a joined cluster that has moved.
    fn merge_joined_cluster(
        &self,
        nodes: &mut Vec<NodeAddress>,
        credentials: &mut ClientCredentials,
    ) -> Result<(), CommandError> {
        if !nodes.iter().any(|node| node.url.starts_with("https:")) {
            return Ok(());
        }
        let joined = self.joined_clusters()?;
        let urls: Vec<String> = nodes.iter().map(|node| node.url.clone()).collect();
        if let Some(members) = self.administer(&joined, &urls, credentials)? {
            if !urls.iter().any(|url| is_reachable(url)) {
                *nodes = members.into_iter().map(|url| NodeAddress { node: None, url }).collect();
            }
            return Ok(());
        }
        let matches_address =
            |cluster: &&ClusterConnectionDetails| nodes.iter().any(|node| cluster.nodes.contains(&node.url));
        let matching: Vec<ClusterConnectionDetails> = joined.iter().filter(matches_address).cloned().collect();
        if matching.is_empty() {
            if credentials.authorities.is_empty() {
                credentials.authorities = joined.iter().flat_map(ClusterConnectionDetails::authorities).collect();
            }
            return Ok(());
        }
        self.trust(&matching, credentials);
        if !nodes.iter().any(|node| is_reachable(&node.url)) {
            *nodes = unique_nodes(&matching);
        }
        Ok(())
    }

    /// Uses the stored admin token of the one of `clusters` that is at `urls`, or at its recorded addresses, unless
    /// credentials are specified. Returns that cluster's current addresses.
    fn administer(
        &self,
        clusters: &[ClusterConnectionDetails],
        urls: &[String],
        credentials: &mut ClientCredentials,
    ) -> Result<Option<Vec<String>>, CommandError> {
        let store = self.key_store()?.filter(|_| self.ca.is_none() && self.admin_token_file.is_none());
        let Some(cluster) = store.and_then(|store| store.find_administered(clusters, urls)) else { return Ok(None) };
        let token = cluster.directory.join(ADMIN_TOKEN_FILE);
        *credentials = ClientCredentials::load(&ClusterConfig::default(), Some(&token), None)?;
        Ok(Some(cluster.nodes))
    }

    /// Trusts the CAs of these clusters, unless `--ca` is set.
    fn trust(&self, clusters: &[ClusterConnectionDetails], credentials: &mut ClientCredentials) {
        let ca_certs: Vec<_> = clusters.iter().flat_map(ClusterConnectionDetails::authorities).collect();
        if self.ca.is_some() || credentials.authorities.iter().any(|ca| ca_certs.contains(ca)) {
            return;
        }
        // The local credentials belong to a different cluster, whose token must not be sent to this one.
        *credentials = ClientCredentials {
            authorities: ca_certs,
            token: credentials.token.take().filter(|_| self.admin_token_file.is_some()),
            cluster: None,
        };
    }

    /// Returns the clusters this machine has joined.
    fn joined_clusters(&self) -> Result<Vec<ClusterConnectionDetails>, CommandError> {
        self.key_store()?.map_or(Ok(Vec::new()), |keys| Ok(keys.clusters()?))
    }

    /// Opens the local key store, which also records joined clusters. Returns `None` if it does not exist yet or there
    /// is no home directory.
    fn key_store(&self) -> Result<Option<KeyStore>, CommandError> {
        let from_env =
            || std::env::var_os("CLOUD_KEYS").filter(|path| !path.is_empty()).map(|path| expand_tilde(path.into()));
        let keys = KeyStorePathArguments { keys: self.keys.clone().or_else(from_env) };
        match keys.directory() {
            Ok(directory) if directory.exists() => Ok(Some(KeyStore::open(&directory)?)),
            _ => Ok(None),
        }
    }

    fn has_explicit_nodes(&self) -> bool {
        self.nodes.iter().any(|text| !text.trim().is_empty())
    }

    /// Returns the configured image limits, or the defaults if the configuration is missing or invalid.
    pub fn limits(&self) -> ImageSizeLimits {
        let limits = ClusterConfig::load(self.config.as_deref()).unwrap_or_default().limits;
        ImageSizeLimits::from_config(limits.original_mib, limits.sealed_mib, limits.megapixels, limits.side)
    }

    /// Loads the credentials. An invalid configuration is ignored because `--nodes` does not need one.
    pub fn credentials(&self) -> Result<ClientCredentials, CommandError> {
        let config = ClusterConfig::load(self.config.as_deref()).unwrap_or_default();
        Ok(ClientCredentials::load(&config, self.admin_token_file.as_deref(), self.ca.as_deref())?)
    }
}

/// Returns the nodes of these clusters without duplicates.
fn unique_nodes(clusters: &[ClusterConnectionDetails]) -> Vec<NodeAddress> {
    let urls: BTreeSet<&String> = clusters.iter().flat_map(|cluster| &cluster.nodes).collect();
    urls.into_iter().map(|url| NodeAddress { node: None, url: url.clone() }).collect()
}

#[cfg(test)]
mod tests {
    use image_cloud_base::id::NodeId;

    use super::*;

    #[test]
    fn nodes_flag_overrides_config_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("cluster.toml");
        std::fs::write(&path, "[[nodes]]\nid = 7\nhttp = \"127.0.0.1:9999\"\n").unwrap();
        let resolve_nodes = |nodes: &[&str]| {
            let nodes = nodes.iter().map(|&text| text.to_owned()).collect();
            let target = ClusterConnectionArguments {
                nodes,
                config: Some(path.clone()),
                ..ClusterConnectionArguments::default()
            };
            target.settings().map(|settings| settings.nodes)
        };
        let from_file = resolve_nodes(&[]).unwrap();
        assert_eq!((from_file[0].node, from_file[0].url.as_str()), (Some(NodeId(7)), "http://127.0.0.1:9999"));
        let explicit = resolve_nodes(&["127.0.0.1:1", "", "http://127.0.0.1:2"]).unwrap();
        let urls: Vec<_> = explicit.iter().map(|node| node.url.as_str()).collect();
        assert_eq!(urls, ["http://127.0.0.1:1", "http://127.0.0.1:2"]);
        assert_eq!(resolve_nodes(&["nonsense::"]).unwrap_err().exit, CliExitCode::Usage);
    }

    /// The client must be able to send, read and unseal any image that the configured nodes can seal.
    #[test]
    fn limits_come_from_config() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("cluster.toml");
        let limits = |text: &str| {
            std::fs::write(&path, text).unwrap();
            let config = Some(path.clone());
            ClusterConnectionArguments { config, ..ClusterConnectionArguments::default() }.limits()
        };
        assert_eq!(limits(""), ImageSizeLimits::default());
        let raised = limits("[limits]\nsealed_mib = 500\noriginal_mib = 200\nmegapixels = 300\nside = 40000\n");
        assert_eq!((raised.sealed_bytes, raised.original_bytes), (500 << 20, 200 << 20));
        assert_eq!((raised.pixels, raised.side), (300_000_000, 40_000));
    }

    #[test]
    fn missing_config_file_is_not_found_error() {
        let missing =
            ClusterConnectionArguments { config: Some("no/such.toml".into()), ..ClusterConnectionArguments::default() };
        assert_eq!(missing.settings().unwrap_err().exit, CliExitCode::NotFound);
    }
}
