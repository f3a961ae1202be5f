//! Client settings: node addresses, credentials, timeouts and limits.

use std::net::Ipv6Addr;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use image_cloud_base::config::secrets::{
    ADMIN_TOKEN_FILE, AdminToken, CA_CERT_FILE, NodeSecrets, SecretsError, cluster_name_from_ca, read_certificates,
};
use image_cloud_base::config::{ClusterConfig, ConfiguredNode, JoinedNode};
use image_cloud_image::ImageSizeLimits;
use image_cloud_protocol::id::NodeId;
use reqwest::{RequestBuilder, Url};
use rustls::pki_types::CertificateDer;

use super::error::ClientError;
use super::loopback::is_loopback;

/// A node's address and, if known, its ID.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeAddress {
    /// The node's ID. If `None`, the client takes it from the node's first response.
    pub node: Option<NodeId>,
    /// `http://HOST:PORT` or `https://HOST:PORT`, without a path.
    pub url: String,
}

/// The port used when an address does not specify one.
const DEFAULT_PORT: u16 = 8001;

impl FromStr for NodeAddress {
    type Err = ClientError;

    /// Parses `http://HOST:PORT`, `https://HOST:PORT`, `HOST:PORT`, `HOST` (port 8001) or `PORT` (on this
    /// machine). The scheme defaults to `http` for loopback addresses and `https` otherwise.
    fn from_str(text: &str) -> Result<Self, ClientError> {
        let text = text.trim();
        let invalid = |reason: String| ClientError::BadAddress { address: text.to_owned(), reason };
        let has_scheme = text.contains("://");
        let full_url = if has_scheme { text.to_owned() } else { format!("http://{}", with_host_and_port(text)) };
        let mut url = Url::parse(&full_url).map_err(|error| invalid(error.to_string()))?;
        if !["http", "https"].contains(&url.scheme()) {
            return Err(invalid(format!("the scheme must be http or https, not {}", url.scheme())));
        }
        let ends_after_port = url.path() == "/" && url.query().is_none() && url.fragment().is_none();
        let has_credentials = !url.username().is_empty() || url.password().is_some();
        if has_credentials || !ends_after_port {
            return Err(invalid("expected only a host and port".into()));
        }
        // `http` was only assumed above in order to parse the host. A remote host defaults to `https`.
        if !has_scheme && !is_loopback(&url) {
            url = Url::parse(&full_url.replacen("http", "https", 1)).map_err(|error| invalid(error.to_string()))?;
        }
        Ok(NodeAddress { node: None, url: node_url(&url) })
    }
}

/// Returns the [`NodeAddress::url`] of the node that serves `url`. Unlike `Url`, it spells out ports 80 and 443.
pub(super) fn node_url(url: &Url) -> String {
    let host = url.host_str().unwrap_or_default();
    let port = url.port_or_known_default().unwrap_or(DEFAULT_PORT);
    format!("{}://{host}:{port}", url.scheme())
}

impl NodeAddress {
    /// Returns the addresses of all nodes in a configuration.
    pub fn from_config(config: &ClusterConfig) -> Vec<NodeAddress> {
        let address = |node: &ConfiguredNode| NodeAddress { node: Some(node.id), url: config.url(node) };
        config.nodes.iter().map(address).collect()
    }

    /// Returns the member addresses that a node on this computer has saved in `joined`.
    pub(crate) fn from_joined_node(config: &ClusterConfig, joined: &JoinedNode) -> Vec<NodeAddress> {
        // Another node may have one of these addresses by now, so omit the saved IDs. The client learns the current
        // IDs from the responses.
        let mut urls: Vec<String> = joined.nodes.iter().map(|node| config.url(node)).collect();
        urls.sort();
        urls.dedup();
        urls.into_iter().map(|url| NodeAddress { node: None, url }).collect()
    }

    /// Returns whether the node has a loopback address.
    pub(super) fn is_local(&self) -> bool {
        Url::parse(&self.url).is_ok_and(|url| is_loopback(&url))
    }
}

/// Fills in the default host or port of an address without a scheme.
fn with_host_and_port(text: &str) -> String {
    let is_port = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    if is_port {
        return format!("127.0.0.1:{text}");
    }
    if text.parse::<Ipv6Addr>().is_ok() {
        return format!("[{text}]:{DEFAULT_PORT}");
    }
    // A colon introduces a port, unless it is inside the brackets of an IPv6 address.
    let after_ipv6_host = text.rsplit(']').next().unwrap_or(text);
    if after_ipv6_host.contains(':') { text.to_owned() } else { format!("{text}:{DEFAULT_PORT}") }
}

/// Client settings. Start from [`ClientSettings::new`] and override fields as needed.
#[derive(Clone, Debug)]
pub struct ClientSettings {
    /// All nodes of the cluster.
    pub nodes: Vec<NodeAddress>,
    /// Overall deadline for a request, including retries and any wait for capacity on the client's network link.
    pub request_deadline: Duration,
    /// How long an image job runs at a responsive node before the client may also send it to a second node. The first
    /// attempt is not aborted.
    ///
    /// The client normally does so only if it predicts a much earlier result at the second node. If the job has made no
    /// progress for `max(attempt_timeout, request_deadline / 2)`, any other node qualifies.
    pub attempt_timeout: Duration,
    /// The soft limit for an *announcement*: the request that describes a job to the nodes, and asks the coordinator
    /// where to run it. After this time, the request stays open, but the client probes its node to see if it is alive.
    /// A client that has no measurements yet then chooses among the nodes that have responded.
    pub announce_timeout: Duration,
    /// The hard limit for an announcement. After this time, the request is aborted if its node also ignores probes.
    pub announce_hang: Duration,
    /// Interval at which a node is probed while a request waits for it, or while it is unresponsive.
    pub probe_interval: Duration,
    /// The initial size of the backoff window, which doubles with each backoff. Before a retry, the client waits for a
    /// random time within this window, in addition to any delay that the node has requested.
    pub back_off_base: Duration,
    /// The size at which the backoff window stops doubling.
    pub back_off_cap: Duration,
    /// Maximum number of concurrent image jobs. Further jobs wait. Jobs also wait while the network link is saturated.
    pub upload_limit: usize,
    /// Maximum size of a result image, in bytes.
    pub answer_limit: u64,
    /// Timeout for status queries, event queries and commands. They fail sooner if the node is silent for about two
    /// seconds while other nodes respond.
    pub query_timeout: Duration,
    /// Random seed for backoff jitter and for breaking ties between nodes.
    pub seed: u64,
    pub credentials: ClientCredentials,
    /// Called with the reason when a request has to wait for the cluster: once per client, and once per interruption
    /// for a [`Watch`](super::KvWatchStream).
    pub on_wait: fn(&str),
}

/// The credentials that a client presents and the CAs that it trusts.
#[derive(Clone, Debug, Default)]
pub struct ClientCredentials {
    /// The CAs trusted to sign node certificates.
    pub authorities: Vec<CertificateDer<'static>>,
    /// The admin token. It is attached to requests without a user's signature, but only over TLS or loopback.
    pub token: Option<AdminToken>,
    /// The expected cluster name, taken from the CA certificate. Nodes of other clusters reject the requests. `None`
    /// accepts any cluster.
    pub cluster: Option<String>,
}

impl ClientCredentials {
    /// Loads credentials from files. Explicit paths must exist, while files in the configured secrets directory are
    /// optional. For a cluster on other machines, see [`credentials_directory`].
    ///
    /// # Errors
    /// Fails if a file is unreadable or invalid.
    pub fn load(config: &ClusterConfig, token: Option<&Path>, ca: Option<&Path>) -> Result<Self, SecretsError> {
        let directory = credentials_directory(config);
        let token_path = match token {
            Some(path) => Some(path.to_owned()),
            None => existing_path(directory.join(ADMIN_TOKEN_FILE)),
        };
        let ca_path = match ca {
            Some(path) => Some(path.to_owned()),
            None => default_ca_path(token_path.as_deref(), &directory),
        };

        let mut credentials = ClientCredentials::default();
        if let Some(path) = ca_path {
            credentials.authorities = read_certificates(&path)?;
            credentials.cluster = credentials.authorities.first().and_then(cluster_name_from_ca);
        }
        if let Some(path) = token_path {
            credentials.token = Some(AdminToken::read(&path)?);
        }
        Ok(credentials)
    }

    /// Adds the admin token to an unsigned request, if the connection is secure.
    pub(crate) fn apply(&self, url: &str, request: RequestBuilder) -> RequestBuilder {
        match self.token_for(url) {
            Some(token) => request.bearer_auth(token.secret()),
            None => request,
        }
    }

    /// Returns whether the client has a token but does not send it to `node` because the connection is unencrypted.
    pub fn withholds_token(&self, node: &NodeAddress) -> bool {
        self.token.is_some() && self.token_for(&node.url).is_none()
    }

    /// Returns the token to send to `url`, or `None` if it would cross the network unencrypted.
    fn token_for(&self, url: &str) -> Option<&AdminToken> {
        let token = self.token.as_ref()?;
        let url = Url::parse(url).ok()?;
        let is_secure = is_loopback(&url) || url.scheme() == "https";
        is_secure.then_some(token)
    }
}

/// Looks for the CA certificate next to the admin token, and then in `directory`.
fn default_ca_path(token_path: Option<&Path>, directory: &Path) -> Option<PathBuf> {
    if let Some(token_path) = token_path
        && let Some(ca_path) = existing_path(token_path.with_file_name(CA_CERT_FILE))
    {
        return Some(ca_path);
    }
    existing_path(directory.join(CA_CERT_FILE))
}

fn existing_path(path: PathBuf) -> Option<PathBuf> {
    path.exists().then_some(path)
}

/// Returns the directory with the secrets of the configured cluster. The directory may not exist.
///
/// For a cluster on other machines, falls back to a secrets bundle that was copied to the working directory.
pub fn credentials_directory(config: &ClusterConfig) -> PathBuf {
    let configured_directory = config.secrets_directory();
    let is_local_cluster = config.nodes.iter().all(|node| node.http.is_loopback());
    let is_set_explicitly = config.secrets.is_some();
    if is_local_cluster || is_set_explicitly || configured_directory.exists() {
        return configured_directory;
    }
    let node_bundles = config.nodes.iter().map(|node| PathBuf::from(format!("node-{}", node.id)));
    let mut candidates = node_bundles.chain([PathBuf::from("secrets/operator"), PathBuf::from(".")]);
    candidates.find(|directory| directory.join(CA_CERT_FILE).exists()).unwrap_or(configured_directory)
}

impl ClientSettings {
    /// Creates default settings for the given nodes.
    pub fn new(nodes: Vec<NodeAddress>, seed: u64) -> Self {
        ClientSettings {
            nodes,
            request_deadline: Duration::from_secs(30),
            attempt_timeout: Duration::from_secs(1),
            announce_timeout: Duration::from_millis(100),
            announce_hang: Duration::from_millis(500),
            probe_interval: Duration::from_millis(200),
            back_off_base: Duration::from_millis(20),
            back_off_cap: Duration::from_millis(500),
            upload_limit: 256,
            answer_limit: ImageSizeLimits::default().max_file_bytes(),
            query_timeout: Duration::from_secs(1),
            seed,
            credentials: ClientCredentials::default(),
            on_wait: |_| {},
        }
    }

    /// Creates settings for a client that has access to the nodes' own secrets. The client knows every configured node
    /// and has admin access.
    pub fn from_node_secrets(config: &ClusterConfig, secrets: &NodeSecrets, seed: u64) -> Self {
        let credentials = ClientCredentials {
            authorities: vec![secrets.credentials.authority.clone()],
            token: Some(secrets.admin_token.clone()),
            cluster: Some(secrets.credentials.cluster.clone()),
        };
        ClientSettings { credentials, ..ClientSettings::new(NodeAddress::from_config(config), seed) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_parses_with_or_without_scheme() {
        for text in ["127.0.0.1:8001", "http://127.0.0.1:8001", "http://127.0.0.1:8001/", " 127.0.0.1:8001 "] {
            assert_eq!(text.parse::<NodeAddress>().unwrap().url, "http://127.0.0.1:8001", "{text}");
        }
        assert_eq!("https://10.0.0.1:8001/".parse::<NodeAddress>().unwrap().url, "https://10.0.0.1:8001");
        assert_eq!("http://10.0.0.1:8001".parse::<NodeAddress>().unwrap().url, "http://10.0.0.1:8001");
    }

    /// Other code compares the URL with configured ones, and connects to the part after the scheme.
    #[test]
    fn address_keeps_every_port() {
        for scheme in ["http", "https"] {
            for host in ["127.0.0.1", "[::1]", "cloud.example"] {
                for port in [1, 80, 443, 8001, 65_535] {
                    let url = format!("{scheme}://{host}:{port}");
                    assert_eq!(url.parse::<NodeAddress>().unwrap().url, url);
                }
            }
        }
    }

    #[test]
    fn missing_address_parts_use_defaults() {
        for (text, url) in [
            ("localhost:8002", "http://localhost:8002"),
            ("localhost", "http://localhost:8001"),
            ("8002", "http://127.0.0.1:8002"),
            ("127.0.0.1", "http://127.0.0.1:8001"),
            ("::1", "http://[::1]:8001"),
            ("[::1]", "http://[::1]:8001"),
            ("[::1]:8002", "http://[::1]:8002"),
            ("10.0.0.1:8002", "https://10.0.0.1:8002"),
            ("10.0.0.1", "https://10.0.0.1:8001"),
            ("fd00::1", "https://[fd00::1]:8001"),
            ("cloud.example", "https://cloud.example:8001"),
            ("cloud.example:80", "https://cloud.example:80"),
            ("https://cloud.example", "https://cloud.example:443"),
        ] {
            assert_eq!(text.parse::<NodeAddress>().unwrap().url, url, "{text}");
        }
    }

    #[test]
    fn token_is_sent_only_over_tls_or_loopback() {
        let token = Some(AdminToken::generate().unwrap());
        let credentials = ClientCredentials { token, ..ClientCredentials::default() };
        for (url, is_sent) in [
            ("http://127.0.0.1:8001", true),
            ("http://[::1]:8001", true),
            ("http://localhost:8001", true),
            ("https://10.0.0.1:8001", true),
            ("http://10.0.0.1:8001", false),
            ("http://localhost.evil.example:8001", false),
            ("http://127.0.0.1.evil.example:8001", false),
        ] {
            assert_eq!(credentials.token_for(url).is_some(), is_sent, "{url}");
        }
        assert!(ClientCredentials::default().token_for("https://10.0.0.1:8001").is_none());
    }

    #[test]
    fn invalid_address_is_quoted_in_error() {
        for text in ["", "ftp://127.0.0.1:8001", "127.0.0.1:8001/status", "127.0.0.1:99999", "99999", "http://a:1?x=1"]
        {
            let error = text.parse::<NodeAddress>().unwrap_err().to_string();
            assert!(error.contains(&format!("\"{text}\"")), "{error}");
        }
    }
}
