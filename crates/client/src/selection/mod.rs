//! Selects the cluster for `client` and `demo --attach`. The first of these applies:
//!
//! 1. The cluster that the options name: by its ID, its addresses, its configuration file or its CA.
//! 2. The nodes in this directory's configuration, if they are on other computers.
//! 3. The cluster that was most recently started in this directory, or joined with a join code.
//! 4. The cluster that was joined with an invitation. Among invitations that share addresses, the latest join wins.
//! 5. The configured nodes on this computer.
//!
//! Only records decide. If a response did, a write would go to another cluster whenever the intended one is down.
//! The exception is an address that is in no record: its certificate identifies the cluster. A command trusts exactly
//! one cluster.

mod recency;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::path::{Path, PathBuf};

use image_cloud_base::config::secrets::{
    ADMIN_TOKEN_FILE, AdminToken, CA_CERT_FILE, ClusterConnectionDetails, SecretsError, cluster_name_from_ca,
    read_certificates,
};
use image_cloud_base::config::{ClusterConfig, JoinedNode, expand_tilde};
use image_cloud_base::id::ClusterId;
use image_cloud_base::protocol::membership::MAX_MEMBERS;
use image_cloud_base::verbose;
use rustls::pki_types::CertificateDer;

use crate::api::{credentials_directory, find_scheme, is_reachable};
use crate::keystore::{KeyStore, query_identity, require_single_cluster};
use crate::node_runner::{NodeRunnerError, SelectedCluster};
use crate::{ClientCredentials, NodeAddress};

/// The timestamp of configured remote nodes, which outrank all records.
const CONFIGURED: u64 = u64::MAX;

/// The number of digits with which messages show a cluster ID.
const SHORT_ID_LEN: usize = 12;

/// The limit of `--nodes`, whose addresses are probed in turn. It allows two for each member of the largest cluster.
const MAX_ADDRESSES: usize = 2 * MAX_MEMBERS;

/// What the user has specified.
#[derive(Clone, Debug, Default)]
pub struct ClusterOptions {
    /// A prefix of the cluster's ID.
    pub cluster: Option<String>,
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
    #[error(
        "this machine has joined {} clusters; hint: select one with {}, or pass its addresses with --nodes",
        .0.len(), .0.join(" or ")
    )]
    SeveralInvitations(Vec<String>),
    #[error("the addresses belong to different clusters; hint: select one with {}", .0.join(" or "))]
    SeveralOwners(Vec<String>),
    #[error("the cluster ID {prefix} is ambiguous; hint: select one with {}", .choices.join(" or "))]
    AmbiguousId { prefix: String, choices: Vec<String> },
    #[error("no known cluster has the ID {prefix}; hint: {}", match .choices.is_empty() {
        true => "run `client join`, or omit --cluster".to_owned(),
        false => format!("select one with {}", .choices.join(" or ")),
    })]
    UnknownId { prefix: String, choices: Vec<String> },
    #[error(
        "cannot identify the CA of cluster {0} because the cluster is unreachable; hint: start its nodes, or pass its \
         CA certificate with --ca"
    )]
    UnknownCa(String),
    #[error("{} is not the CA of cluster {id}; hint: omit --ca and unset CLOUD_CA, or omit --cluster", .ca.display())]
    ForeignCa { id: String, ca: PathBuf },
    #[error("{0} addresses exceed the limit of {MAX_ADDRESSES}; hint: pass only one cluster's addresses with --nodes")]
    TooManyAddresses(usize),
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
    /// When it was last joined with an invitation.
    invited_at: Option<u64>,
    /// The ID of its ledger, if a record has it.
    ledger: Option<ClusterId>,
}

impl KnownCluster {
    /// Returns the IDs that select it. A cluster that was only started here is known by the name in its CA.
    fn ids(&self) -> impl Iterator<Item = String> {
        self.ledger.map(|id| id.to_string()).into_iter().chain(self.ca_name())
    }

    fn ca_name(&self) -> Option<String> {
        if let [ca] = &self.authorities[..] { cluster_name_from_ca(ca) } else { None }
    }

    fn short_id(&self) -> String {
        self.ids().next().map_or_else(|| "local".to_owned(), |id| id.chars().take(SHORT_ID_LEN).collect())
    }

    /// Returns the option that selects it, and what a user may recognize it by.
    fn choice(&self, store: Option<&KeyStore>) -> String {
        let users = store.zip(self.ledger).and_then(|(store, id)| store.names(id).ok()).unwrap_or_default();
        let users = if users.is_empty() { String::new() } else { format!(", users: {}", users.join(", ")) };
        format!("--cluster {} ({}{users})", self.short_id(), self.address())
    }

    /// Whether one of `nodes` proves that it belongs to this cluster. The request carries no credentials.
    fn responds_at(&self, nodes: &[NodeAddress]) -> bool {
        query_identity(self.authorities.clone(), &to_urls(nodes)).is_some_and(|(_, identity)| {
            self.joined.as_ref().is_none_or(|joined| joined.cluster == identity.cluster_id)
        })
    }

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
        let urls = to_urls(nodes);
        let current = store.zip(self.joined.as_ref()).and_then(|(store, joined)| store.refresh(joined, &urls));
        current.map(|urls| self.nodes = to_addresses(&urls)).is_some()
    }
}

fn to_urls(nodes: &[NodeAddress]) -> Vec<String> {
    nodes.iter().map(|node| node.url.clone()).collect()
}

fn choices(clusters: &[KnownCluster], store: Option<&KeyStore>) -> Vec<String> {
    clusters.iter().map(|cluster| cluster.choice(store)).collect()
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
    /// Returns the hints to append to an error if the cluster is down. They select each other cluster.
    pub fn hints(&self) -> String {
        let hint = |other: &KnownCluster| {
            format!(
                "; hint: to use {} at {}, pass --cluster {}",
                other.description(),
                other.address(),
                other.short_id()
            )
        };
        self.others.iter().map(hint).collect()
    }
}

impl ClusterOptions {
    /// Returns the options that the environment sets. An empty variable counts as unset.
    pub fn from_env() -> ClusterOptions {
        let path = |name| std::env::var_os(name).filter(|path| !path.is_empty()).map(|path| expand_tilde(path.into()));
        ClusterOptions {
            cluster: None,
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
    /// Fails if an option or a record is invalid, or if the options and records do not identify one cluster.
    pub fn select(&self) -> Result<Selection, SelectionError> {
        let given = self.nodes.iter().filter(|text| !text.trim().is_empty()).map(|text| text.parse());
        let given: Vec<NodeAddress> = given.collect::<Result<_, _>>().map_err(NodeRunnerError::Client)?;
        if given.len() > MAX_ADDRESSES {
            return Err(SelectionError::TooManyAddresses(given.len()));
        }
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
            ..KnownCluster::default()
        };
        let is_remote = !JoinedNode::exists(config) && config.nodes.iter().any(|node| !node.http.is_loopback());
        let (mut cluster, others) = match () {
            () if self.cluster.is_some() => (self.find_by_id(&local, &given)?, Vec::new()),
            () if !given.is_empty() => self.find_owner(local, &given)?,
            () if self.config.is_some() => (local, Vec::new()),
            () if is_remote => self.choose(KnownCluster { selected_at: Some(CONFIGURED), ..local })?,
            () => self.choose(local)?,
        };
        self.remove_foreign_cas(&mut cluster)?;
        let mut credentials = self.credentials(config, &cluster)?;
        if !given.is_empty() {
            credentials.cluster = None;
            if !credentials.authorities.is_empty() && !self.nodes.iter().any(|text| text.contains("://")) {
                find_scheme(&mut cluster.nodes);
            }
        }
        if self.cluster.is_some() {
            // Plaintext nodes present no certificate, but they check the name.
            credentials.cluster = cluster.ca_name();
        }
        let description =
            if is_remote && cluster.joined.is_none() { "the configured cluster" } else { cluster.description() };
        let note = (!others.is_empty())
            .then(|| format!("using {description}, at {} (ID {})", cluster.address(), cluster.short_id()));
        Ok(Selection { nodes: cluster.nodes, credentials, secrets: cluster.secrets, note, others })
    }

    /// Returns the cluster to use without addresses, and the alternatives.
    fn choose(&self, local: KnownCluster) -> Result<(KnownCluster, Vec<KnownCluster>), SelectionError> {
        let (store, mut known) = match self.known_clusters(&local) {
            // Configured nodes outrank whatever the damaged records say.
            Err(_) if local.selected_at == Some(CONFIGURED) => return Ok((local, Vec::new())),
            known => known?,
        };
        self.retain_specified_ca(&mut known);
        if let Some(token) = self.specified_token() {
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
                is_distinct || (other.secrets.is_none() && other.invited_at > cluster.selected_at)
            });
            return Ok((cluster, known));
        }
        require_single_cluster(known.iter().filter_map(|cluster| cluster.joined.clone()).collect())
            .map_err(|_| SelectionError::SeveralInvitations(choices(&known, store.as_ref())))?;
        Ok((known.remove(0), known))
    }

    /// Returns the cluster that `--cluster` names, at `given` unless that is empty.
    fn find_by_id(&self, local: &KnownCluster, given: &[NodeAddress]) -> Result<KnownCluster, SelectionError> {
        let prefix = self.cluster.as_deref().unwrap_or_default().to_ascii_lowercase();
        let (store, known) = self.known_clusters(local)?;
        let (mut matches, others): (Vec<_>, Vec<_>) = known.into_iter().partition(|cluster| {
            !prefix.is_empty() && cluster.ids().chain([cluster.short_id()]).any(|id| id.starts_with(&prefix))
        });
        let mut cluster = match matches.len() {
            0 => return Err(SelectionError::UnknownId { prefix, choices: choices(&others, store.as_ref()) }),
            1 => matches.remove(0),
            _ => return Err(SelectionError::AmbiguousId { prefix, choices: choices(&matches, store.as_ref()) }),
        };
        if let Some(ca) = &self.ca
            && !cluster.authorities.is_empty()
            && !cluster.has_any_ca(&read_certificates(ca)?)
        {
            return Err(SelectionError::ForeignCa { id: cluster.short_id(), ca: ca.clone() });
        }
        let nodes = if given.is_empty() { cluster.nodes.clone() } else { given.to_vec() };
        if cluster.secrets.is_some() {
            cluster.refresh(store.as_ref(), &nodes);
        }
        Ok(if given.is_empty() { cluster } else { KnownCluster { nodes, ..cluster } })
    }

    /// Returns the cluster at `given`, with its other nodes if those are down, and the earlier owners of the addresses.
    /// An address belongs to the latest record that has it, or else to the cluster whose certificate it presents.
    fn find_owner(
        &self,
        local: KnownCluster,
        given: &[NodeAddress],
    ) -> Result<(KnownCluster, Vec<KnownCluster>), SelectionError> {
        let at_given = |cluster| KnownCluster { nodes: given.to_vec(), ..cluster };
        if !given.iter().any(|node| node.url.starts_with("https:")) {
            return Ok((at_given(local), Vec::new()));
        }
        let (store, mut known) = self.known_clusters(&local)?;
        self.retain_specified_ca(&mut known);
        let token = self.specified_token();
        known.sort_by_cached_key(|cluster| {
            let has_token = token.as_ref().is_some_and(|token| cluster.has_token(token));
            Reverse((has_token, cluster.selected_at.or(cluster.invited_at)))
        });
        let (mut owners, mut unrecorded) = (Vec::new(), given.to_vec());
        for (index, cluster) in known.iter().enumerate() {
            if cluster.has_any_node(&unrecorded) {
                unrecorded.retain(|node| cluster.nodes.iter().all(|own| own.url != node.url));
                owners.push(index);
            }
        }
        if known.len() > 1 && !unrecorded.is_empty() {
            let is_new_owner = |index: &usize| !owners.contains(index) && known[*index].responds_at(&unrecorded);
            let responding: Vec<usize> = (0..known.len()).filter(is_new_owner).collect();
            owners.extend(responding);
        }
        let first = owners.first().copied().unwrap_or(0);
        if owners.iter().any(|&index| known[index].authorities != known[first].authorities) {
            let choices = owners.iter().map(|&index| known[index].choice(store.as_ref()));
            return Err(SelectionError::SeveralOwners(choices.collect()));
        }
        if known.is_empty() {
            return Ok((at_given(local), known));
        }
        let mut owner = known.remove(first);
        known.retain(|other| other.has_any_node(given));
        let is_administered = owner.secrets.is_some() && self.ca.is_none() && self.admin_token_file.is_none();
        let keeps_given = is_administered && owner.refresh(store.as_ref(), given)
            || !owner.has_any_node(given)
            || local.has_any_node(given)
            || given.iter().any(|node| is_reachable(&node.url));
        Ok((if keeps_given { at_given(owner) } else { owner }, known))
    }

    /// Drops the clusters that the specified CA certificate rules out.
    fn retain_specified_ca(&self, known: &mut Vec<KnownCluster>) {
        let beside_token = self.admin_token_file.as_ref().map(|token| token.with_file_name(CA_CERT_FILE));
        if let Some(authorities) = self.ca.clone().or(beside_token).and_then(|path| read_certificates(&path).ok()) {
            known.retain(|cluster| cluster.has_any_ca(&authorities) || cluster.selected_at == Some(CONFIGURED));
        }
    }

    fn specified_token(&self) -> Option<AdminToken> {
        self.admin_token_file.as_deref().filter(|path| path.is_file()).and_then(|path| AdminToken::read(path).ok())
    }

    /// Repairs a record in which an earlier release has also stored the CAs of other clusters. The right CA is the one
    /// under which a node reports the recorded cluster ID.
    fn remove_foreign_cas(&self, cluster: &mut KnownCluster) -> Result<(), SelectionError> {
        let needs_check = cluster.authorities.len() > 1 && self.ca.is_none();
        let Some(joined) = cluster.joined.clone().filter(|_| needs_check) else { return Ok(()) };
        let Some(store) = self.key_store()? else { return Ok(()) };
        let is_foreign = |other: &ClusterConnectionDetails| {
            other.cluster != joined.cluster && cluster.has_any_ca(&other.authorities())
        };
        if !store.clusters()?.iter().any(is_foreign) {
            return Ok(());
        }
        let with_ca = |ca: &CertificateDer<'static>| KnownCluster { authorities: vec![ca.clone()], ..cluster.clone() };
        let own = cluster.authorities.iter().map(with_ca).find(|candidate| candidate.responds_at(&cluster.nodes));
        *cluster = own.ok_or_else(|| SelectionError::UnknownCa(cluster.short_id()))?;
        if let Err(error) =
            store.save_cluster(&ClusterConnectionDetails::new(joined.cluster, joined.nodes, &cluster.authorities))
        {
            log::warn!("cannot save the cluster's CA certificate: {error}");
        }
        Ok(())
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
                    for own in known.iter_mut().filter(|cluster| cluster.joined.is_none()) {
                        own.ledger = Some(joined.cluster);
                    }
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
            let (invited_at, ledger) = (Some(store.invited_at(joined.cluster)), Some(joined.cluster));
            known.push(KnownCluster {
                nodes,
                authorities,
                secrets,
                joined: Some(joined),
                selected_at,
                invited_at,
                ledger,
            });
        }
        known.sort_by_key(|cluster| (Reverse((cluster.selected_at, cluster.invited_at)), cluster.short_id()));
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

/// Records that the user is starting nodes with `config`. A failure must not keep them from starting.
pub fn record_start(config: &ClusterConfig) {
    let store = ClusterOptions::from_env().key_store().ok().flatten();
    if let Err(error) = recency::record_start(config, store.as_ref()) {
        verbose!("cannot record the start of this cluster: {error}");
    }
}

/// Records that the user has joined `cluster` with an invitation.
///
/// # Errors
/// Fails if the key directory is not writable.
pub fn record_invitation(store: &KeyStore, cluster: ClusterId) -> Result<(), SecretsError> {
    store.record_invitation(cluster)
}

pub(crate) fn record_join(store: &KeyStore, cluster: ClusterId) -> Result<(), SecretsError> {
    let local = ClusterOptions::from_env().load_local().map(|local| local.config).unwrap_or_default();
    recency::record_join(store, cluster, &local)
}
