//! Selects the cluster for `client` and `demo --attach`. The first of these applies:
//!
//! 1. The cluster that the options name: by its addresses, its configuration file or its CA.
//! 2. The nodes in this directory's configuration, if they are on other computers.
//! 3. The cluster that was most recently started in this directory, or joined with a join code.
//! 4. The cluster that was joined with an invitation.
//! 5. The configured nodes on this computer.
//!
//! Only records decide. If a response did, a write would go to another cluster whenever the intended one is down.

mod recency;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::path::{Path, PathBuf};

use image_cloud_base::config::secrets::{
    ADMIN_TOKEN_FILE, AdminToken, CA_CERT_FILE, ClusterConnectionDetails, SecretsError, read_certificates,
};
use image_cloud_base::config::{ClusterConfig, JoinedNode, expand_tilde};
use image_cloud_base::id::ClusterId;
use image_cloud_base::verbose;
use rustls::pki_types::CertificateDer;

use crate::api::{credentials_directory, find_scheme, is_reachable};
use crate::keystore::{KeyStore, require_single_cluster};
use crate::node_runner::{NodeRunnerError, SelectedCluster};
use crate::{ClientCredentials, NodeAddress};

/// The timestamp of configured remote nodes, which outrank all records.
const CONFIGURED: u64 = u64::MAX;

/// What the user has specified.
#[derive(Clone, Debug, Default)]
pub struct ClusterOptions {
    pub nodes: Vec<String>,
    pub config: Option<PathBuf>,
    pub data: Option<PathBuf>,
    pub ca: Option<PathBuf>,
    pub admin_token_file: Option<PathBuf>,
    /// The key directory, which also records the joined clusters.
    pub keys: Option<PathBuf>,
}

#[derive(Debug, thiserror::Error)]
pub enum SelectionError {
    #[error(transparent)]
    Local(#[from] NodeRunnerError),
    #[error(transparent)]
    Secrets(#[from] SecretsError),
    /// Each entry is an address with the names of its users.
    #[error(
        "this machine has joined {} clusters; hint: select one with --nodes {}, or set CLOUD_NODES for the whole session",
        .0.len(), .0.join(" or --nodes ")
    )]
    SeveralInvitations(Vec<String>),
}

/// A cluster that this computer has a record of.
#[derive(Clone, Debug, Default)]
struct KnownCluster {
    nodes: Vec<NodeAddress>,
    authorities: Vec<CertificateDer<'static>>,
    /// The directory with its admin token. `None` after an invitation.
    secrets: Option<PathBuf>,
    /// `None` for the cluster of this directory.
    joined: Option<ClusterConnectionDetails>,
    selected_at: Option<u64>,
}

impl KnownCluster {
    fn description(&self) -> &'static str {
        match (&self.joined, &self.secrets) {
            (None, _) => "the cluster started here",
            (Some(_), Some(_)) => "the joined cluster",
            (Some(_), None) => "the cluster that invited you",
        }
    }

    fn address(&self) -> &str {
        self.nodes.first().map_or("", |node| &node.url)
    }

    fn has_any_ca(&self, authorities: &[CertificateDer<'_>]) -> bool {
        self.authorities.iter().any(|ca| authorities.contains(ca))
    }

    fn has_token(&self, token: &AdminToken) -> bool {
        let stored = self.secrets.as_ref().and_then(|secrets| AdminToken::read(&secrets.join(ADMIN_TOKEN_FILE)).ok());
        stored.is_some_and(|stored| stored.matches(token.secret()) || stored.to_read_only().matches(token.secret()))
    }

    fn has_any_node(&self, nodes: &[NodeAddress]) -> bool {
        self.nodes.iter().any(|own| nodes.iter().any(|node| node.url == own.url))
    }

    /// Asks `nodes` for the members' addresses. Returns whether they belong to this cluster, if it was joined.
    fn refresh(&mut self, store: Option<&KeyStore>, nodes: &[NodeAddress]) -> bool {
        let urls: Vec<String> = nodes.iter().map(|node| node.url.clone()).collect();
        let current = store.zip(self.joined.as_ref()).and_then(|(store, joined)| store.refresh(joined, &urls));
        current.map(|urls| self.nodes = to_addresses(&urls)).is_some()
    }
}

fn to_addresses(urls: &[String]) -> Vec<NodeAddress> {
    urls.iter().map(|url| NodeAddress { node: None, url: url.clone() }).collect()
}

/// The selected cluster.
#[derive(Debug)]
pub struct Selection {
    pub nodes: Vec<NodeAddress>,
    pub credentials: ClientCredentials,
    /// The directory that may hold its secrets.
    pub secrets: Option<PathBuf>,
    /// Says which cluster this is, if there was a choice.
    pub note: Option<String>,
    others: Vec<KnownCluster>,
}

impl Selection {
    /// Returns the hints to append to an error if the cluster is down. They select each other cluster with `flag`.
    pub fn hints(&self, flag: &str) -> String {
        let hint = |other: &KnownCluster| {
            let urls: Vec<&str> = other.nodes.iter().map(|node| node.url.as_str()).collect();
            format!("; hint: to use {}, pass {flag} {}", other.description(), urls.join(","))
        };
        self.others.iter().map(hint).collect()
    }
}

impl ClusterOptions {
    /// Returns the options that the environment sets. An empty variable counts as unset.
    pub fn from_env() -> ClusterOptions {
        let path = |name| std::env::var_os(name).filter(|path| !path.is_empty()).map(|path| expand_tilde(path.into()));
        ClusterOptions {
            nodes: std::env::var("CLOUD_NODES").unwrap_or_default().split(',').map(str::to_owned).collect(),
            config: path("CLOUD_CONFIG"),
            data: path("CLOUD_DATA"),
            ca: path("CLOUD_CA"),
            admin_token_file: path("CLOUD_ADMIN_TOKEN_FILE"),
            keys: path("CLOUD_KEYS").or_else(KeyStore::default_directory),
        }
    }

    /// Loads the configuration and the node records of this directory.
    ///
    /// # Errors
    /// Fails if they are invalid.
    pub fn load_local(&self) -> Result<SelectedCluster, NodeRunnerError> {
        SelectedCluster::load(self.config.as_deref(), self.data.as_deref())
    }

    /// Applies the [rule](self). May block for seconds, to learn the current addresses of a joined cluster.
    ///
    /// # Errors
    /// Fails if an option or a record is invalid, or if only invitations to several clusters apply.
    pub fn select(&self) -> Result<Selection, SelectionError> {
        let given = self.nodes.iter().filter(|text| !text.trim().is_empty()).map(|text| text.parse());
        let given: Vec<NodeAddress> = given.collect::<Result<_, _>>().map_err(NodeRunnerError::Client)?;
        let selected = match self.load_local() {
            // Addresses need no configuration.
            Err(_) if !given.is_empty() => SelectedCluster { config: ClusterConfig::default(), file: None },
            selected => selected?,
        };
        let (config, secrets) = (&selected.config, credentials_directory(&selected.config));
        let local = KnownCluster {
            nodes: selected.addresses().or_else(|error| if given.is_empty() { Err(error) } else { Ok(Vec::new()) })?,
            authorities: read_certificates(&secrets.join(CA_CERT_FILE)).unwrap_or_default(),
            selected_at: secrets.exists().then(|| recency::selected_at(&secrets)),
            secrets: Some(secrets),
            joined: None,
        };
        let is_remote = !JoinedNode::exists(config) && config.nodes.iter().any(|node| !node.http.is_loopback());
        let (mut cluster, others) = match () {
            () if !given.is_empty() => (self.find_owner(local, &given)?, Vec::new()),
            () if self.config.is_some() => (local, Vec::new()),
            () if is_remote => self.choose(KnownCluster { selected_at: Some(CONFIGURED), ..local })?,
            () => self.choose(local)?,
        };
        let mut credentials = self.credentials(config, &cluster)?;
        if !given.is_empty() {
            credentials.cluster = None;
            if !credentials.authorities.is_empty() && !self.nodes.iter().any(|text| text.contains("://")) {
                find_scheme(&mut cluster.nodes);
            }
        }
        let description =
            if is_remote && cluster.joined.is_none() { "the configured cluster" } else { cluster.description() };
        let note = (!others.is_empty()).then(|| format!("using {description}, at {}", cluster.address()));
        Ok(Selection { nodes: cluster.nodes, credentials, secrets: cluster.secrets, note, others })
    }

    /// Returns the cluster to use without addresses, and the alternatives.
    fn choose(&self, local: KnownCluster) -> Result<(KnownCluster, Vec<KnownCluster>), SelectionError> {
        let (store, mut known) = match self.known_clusters(&local) {
            // Configured nodes outrank whatever the damaged records say.
            Err(_) if local.selected_at == Some(CONFIGURED) => return Ok((local, Vec::new())),
            known => known?,
        };
        let beside_token = self.admin_token_file.as_ref().map(|token| token.with_file_name(CA_CERT_FILE));
        if let Some(authorities) = self.ca.clone().or(beside_token).and_then(|path| read_certificates(&path).ok()) {
            known.retain(|cluster| cluster.has_any_ca(&authorities) || cluster.selected_at == Some(CONFIGURED));
        }
        if let Some(token) =
            self.admin_token_file.as_deref().filter(|path| path.is_file()).and_then(|path| AdminToken::read(path).ok())
        {
            known.sort_by_key(|cluster| (cluster.selected_at != Some(CONFIGURED), !cluster.has_token(&token)));
        }
        if known.is_empty() {
            return Ok((local, known));
        }
        if known[0].secrets.is_some() {
            let mut cluster = known.remove(0);
            cluster.refresh(store.as_ref(), &cluster.nodes.clone());
            // A cluster whose addresses a later one has taken over is no alternative.
            let mut taken = cluster.nodes.clone();
            known.retain(|other| {
                let is_distinct = other.nodes.iter().any(|node| taken.iter().all(|used| used.url != node.url));
                taken.extend(other.nodes.clone());
                is_distinct
            });
            return Ok((cluster, known));
        }
        require_single_cluster(known.iter().filter_map(|cluster| cluster.joined.clone()).collect()).map_err(|all| {
            let users = |cluster| store.as_ref().and_then(|store| store.names(cluster).ok()).unwrap_or_default();
            let choices =
                all.iter().map(|joined| format!("{} (users: {})", joined.nodes[0], users(joined.cluster).join(", ")));
            SelectionError::SeveralInvitations(choices.collect())
        })?;
        Ok((merge(&known), Vec::new()))
    }

    /// Returns the cluster at `given`, with its other nodes if those are down. Clusters move and reuse addresses, so
    /// the certificate at an address outranks the records.
    fn find_owner(&self, local: KnownCluster, given: &[NodeAddress]) -> Result<KnownCluster, SelectionError> {
        let at_given = |cluster| KnownCluster { nodes: given.to_vec(), ..cluster };
        if !given.iter().any(|node| node.url.starts_with("https:")) {
            return Ok(at_given(local));
        }
        let (store, mut known) = self.known_clusters(&local)?;
        for cluster in known.iter_mut().filter(|_| self.ca.is_none() && self.admin_token_file.is_none()) {
            let is_contested = local.has_any_node(given) && cluster.has_any_node(given);
            if (cluster.secrets.is_some() || is_contested) && cluster.refresh(store.as_ref(), given) {
                return Ok(at_given(cluster.clone()));
            }
        }
        let is_up = || given.iter().any(|node| is_reachable(&node.url));
        let owners: Vec<KnownCluster> = known.iter().filter(|cluster| cluster.has_any_node(given)).cloned().collect();
        let owner = match &owners[..] {
            [] if local.authorities.is_empty() && !known.is_empty() => return Ok(at_given(merge(&known))),
            owners if owners.is_empty() || local.has_any_node(given) => return Ok(at_given(local)),
            [owner] => owner.clone(),
            owners => merge(owners),
        };
        Ok(if is_up() { at_given(owner) } else { owner })
    }

    /// Returns each known cluster once, most recent first, and invitations last.
    fn known_clusters(&self, local: &KnownCluster) -> Result<(Option<KeyStore>, Vec<KnownCluster>), SecretsError> {
        let mut known = Vec::from_iter(local.selected_at.map(|_| local.clone()));
        let Some(store) = self.key_store()? else { return Ok((None, known)) };
        for joined in store.clusters()? {
            let (authorities, mut secrets) = (joined.authorities(), store.admin_directory(joined.cluster));
            let selected_at = secrets.as_deref().map(recency::selected_at);
            let mut nodes = to_addresses(&joined.nodes);
            if local.has_any_ca(&authorities) {
                if selected_at <= local.selected_at {
                    continue;
                }
                // Either record may have the current addresses and token, but only a server's directory has the cluster key.
                if local
                    .secrets
                    .as_deref()
                    .zip(secrets.as_deref())
                    .is_some_and(|(own, joined)| has_current_token(own, joined))
                {
                    secrets.clone_from(&local.secrets);
                }
                known.retain(|cluster| cluster.joined.is_some());
                nodes.extend(
                    local
                        .nodes
                        .iter()
                        .filter(|node| node.url.starts_with("https:") && !joined.nodes.contains(&node.url))
                        .cloned(),
                );
            }
            known.push(KnownCluster { nodes, authorities, secrets, joined: Some(joined), selected_at });
        }
        known.sort_by_key(|cluster| Reverse(cluster.selected_at));
        Ok((Some(store), known))
    }

    /// Loads the credentials for `cluster`. The token of another cluster is sent only if the user has specified it.
    fn credentials(&self, config: &ClusterConfig, cluster: &KnownCluster) -> Result<ClientCredentials, SecretsError> {
        let (token, ca) = (self.admin_token_file.as_deref(), self.ca.as_deref());
        if cluster.joined.is_none() {
            return ClientCredentials::load(config, token, ca);
        }
        let stored = cluster.secrets.as_ref().filter(|_| ca.is_none()).map(|secrets| secrets.join(ADMIN_TOKEN_FILE));
        Ok(ClientCredentials {
            authorities: ca.map_or_else(|| Ok(cluster.authorities.clone()), read_certificates)?,
            token: token.or(stored.as_deref()).map(AdminToken::read).transpose()?,
            cluster: None,
        })
    }

    fn key_store(&self) -> Result<Option<KeyStore>, SecretsError> {
        self.keys.as_deref().filter(|directory| directory.exists()).map(KeyStore::open).transpose()
    }
}

/// Whether the token in `directory` is the same as that in `other`, or was stored later.
fn has_current_token(directory: &Path, other: &Path) -> bool {
    let [own, other] = [directory, other].map(|directory| directory.join(ADMIN_TOKEN_FILE));
    let stored_at = |path: &Path| path.metadata().and_then(|file| file.modified()).ok();
    std::fs::read(&own).ok() == std::fs::read(&other).ok() || stored_at(&own) > stored_at(&other)
}

/// Combines records that may describe one server, e.g. before and after it was reinstalled. The result has no token.
fn merge(clusters: &[KnownCluster]) -> KnownCluster {
    let mut nodes: Vec<NodeAddress> = clusters.iter().flat_map(|cluster| cluster.nodes.clone()).collect();
    nodes.sort_by(|a, b| a.url.cmp(&b.url));
    nodes.dedup();
    let authorities = clusters.iter().flat_map(|cluster| cluster.authorities.clone()).collect();
    KnownCluster {
        nodes,
        authorities,
        joined: clusters.iter().find_map(|cluster| cluster.joined.clone()),
        ..KnownCluster::default()
    }
}

/// Records that the user is starting nodes with `config`. A failure must not keep them from starting.
pub fn record_start(config: &ClusterConfig) {
    let store = ClusterOptions::from_env().key_store().ok().flatten();
    if let Err(error) = recency::record_start(config, store.as_ref()) {
        verbose!("cannot record the start of this cluster: {error}");
    }
}

pub(crate) fn record_join(store: &KeyStore, cluster: ClusterId) -> Result<(), SecretsError> {
    let local = ClusterOptions::from_env().load_local().map(|local| local.config).unwrap_or_default();
    recency::record_join(store, cluster, &local)
}
