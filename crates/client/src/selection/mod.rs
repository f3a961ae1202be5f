//! Selects the cluster for `client` and `demo --attach`. The first of these applies:
//!
//! 1. The cluster that the options name: by its ID, its addresses, its configuration file or its CA.
//! 2. The nodes in this directory's configuration, if they are on other computers.
//! 3. The cluster that was most recently started in this directory, or joined with a join code.
//! 4. The cluster that was joined with an invitation. Among invitations that share addresses, the latest join wins.
//! 5. The configured nodes on this computer, unless another user runs them.
//!
//! Starting or joining a cluster leaves a *record* of its addresses and CA on this computer. A start or join code also
//! leaves the admin token, so this computer *administers* that cluster. An invitation does not.
//!
//! The selection depends on these records, not on which cluster responds. Otherwise, a write would go to another
//! cluster whenever the intended one is down. The exceptions are an address that is in no record, whose certificate
//! identifies the cluster, and an ID that is in no record, which this directory's nodes can confirm as theirs. A
//! command trusts exactly one cluster.

mod local_cluster;
mod local_error;
mod other_user;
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
use image_cloud_base::verbose;
use image_cloud_protocol::id::ClusterId;
use image_cloud_protocol::membership::MAX_MEMBERS;
use rustls::pki_types::CertificateDer;

pub use self::local_cluster::{SelectedCluster, has_formed_cluster};
pub use self::local_error::LocalClusterError;
pub use self::other_user::{OWN_CLUSTER_ADVICE, OtherUser};
use crate::api::{credentials_directory, detect_scheme, is_reachable};
use crate::keystore::{KeyStore, query_identity, require_single_cluster};
use crate::{ClientCredentials, NodeAddress};

/// The `selected_at` of a cluster whose remote nodes are in the configuration. It sorts as newer than any record.
const ALWAYS_NEWEST: u64 = u64::MAX;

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
    Local(#[from] LocalClusterError),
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
    #[error("no known cluster has the ID {prefix}; hint: {}", unknown_id_hint(.choices))]
    UnknownId { prefix: String, choices: Vec<String> },
    #[error(
        "no known cluster has the ID {prefix}, and this directory's cluster did not report its ID; hint: start its \
         nodes, or {}",
        unknown_id_hint(.choices)
    )]
    UnconfirmedId { prefix: String, choices: Vec<String> },
    #[error(
        "cannot identify the CA of cluster {0} because the cluster is unreachable; hint: start its nodes, or pass its \
         CA certificate with --ca"
    )]
    UnknownCa(String),
    #[error("{} is not the CA of cluster {id}; hint: omit --ca and unset CLOUD_CA, or omit --cluster", .ca.display())]
    ForeignCa { id: String, ca: PathBuf },
    #[error("{0} addresses exceed the limit of {MAX_ADDRESSES}; hint: pass only one cluster's addresses with --nodes")]
    TooManyAddresses(usize),
    #[error("{0}; hint: {OWN_CLUSTER_ADVICE}; hint: to use that user's cluster, pass --nodes {address}", address = .0.address)]
    OtherUser(OtherUser),
}

fn unknown_id_hint(choices: &[String]) -> String {
    if choices.is_empty() {
        "run `client join`, or omit --cluster".to_owned()
    } else {
        format!("select one with {}", choices.join(" or "))
    }
}

/// A cluster that this computer has a record of.
#[derive(Clone, Debug, Default)]
struct KnownCluster {
    nodes: Vec<NodeAddress>,
    authorities: Vec<CertificateDer<'static>>,
    /// The directory with its admin token. `None` after an invitation.
    secrets: Option<PathBuf>,
    /// The record in the key store. `None` for the cluster of this directory.
    joined: Option<ClusterConnectionDetails>,
    /// When it was last started here or joined with a join code, in Unix milliseconds, or [`ALWAYS_NEWEST`].
    selected_at: Option<u64>,
    /// When it was last joined with an invitation.
    invited_at: Option<u64>,
    /// The cluster ID, if a record in the key store has it or a node has reported it.
    id: Option<ClusterId>,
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
    /// The other clusters that the user may have meant.
    others: Vec<KnownCluster>,
}

impl Selection {
    /// Returns the hints to append to an error if the cluster is down. Each says how to select another cluster.
    pub fn hints(&self) -> String {
        let mut hints = String::new();
        for other in &self.others {
            hints += &format!(
                "; hint: to use {} at {}, pass --cluster {}",
                other.description(),
                other.address(),
                other.short_id()
            );
        }
        hints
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

    /// Whether the user has chosen the addresses, e.g. to use only one node or a proxy.
    pub fn has_explicit_addresses(&self) -> bool {
        self.config.is_some() || self.nodes.iter().any(|address| !address.trim().is_empty())
    }

    /// Loads the configuration and the node records of this directory.
    ///
    /// # Errors
    /// Fails if they are invalid.
    pub fn load_local(&self) -> Result<SelectedCluster, LocalClusterError> {
        SelectedCluster::load(self.config.as_deref(), self.data.as_deref())
    }

    /// Selects a cluster by the [module's rules](self). May block for seconds, to learn the current addresses of a
    /// joined cluster.
    ///
    /// # Errors
    /// Fails if an option or a record is invalid, if the options and records do not identify one cluster, or if
    /// the default addresses are another user's.
    pub fn select(&self) -> Result<Selection, SelectionError> {
        let specified_nodes = self.parse_specified_nodes()?;
        let local_setup = match self.load_local() {
            Ok(setup) => setup,
            Err(error) if specified_nodes.is_empty() => return Err(error.into()),
            // The user has specified the addresses, so the command can run without a valid configuration.
            Err(_) => SelectedCluster { config: ClusterConfig::default(), file: None },
        };
        let config = &local_setup.config;
        let local = local_cluster(&local_setup, &specified_nodes)?;

        let lists_remote_nodes =
            !JoinedNode::exists(config) && config.nodes.iter().any(|node| !node.http.is_loopback());
        let (mut cluster, others) = if self.cluster.is_some() {
            (self.find_by_id(&local, &specified_nodes)?, Vec::new())
        } else if !specified_nodes.is_empty() {
            self.find_by_addresses(local, &specified_nodes)?
        } else if self.config.is_some() {
            (local, Vec::new())
        } else if lists_remote_nodes {
            self.choose_default(local.marked_as_configured_remote())?
        } else {
            self.choose_default(local)?
        };
        if cluster.is_local()
            && let Some(other_user) = OtherUser::find(self, config)
        {
            return Err(SelectionError::OtherUser(other_user));
        }
        self.remove_foreign_cas(&mut cluster)?;

        let mut credentials = self.credentials(config, &cluster)?;
        if !specified_nodes.is_empty() {
            // The specified addresses may belong to another cluster than this directory's, so expect no cluster name.
            credentials.cluster = None;
            self.complete_schemes(&mut cluster.nodes, &credentials.authorities);
        }
        if self.cluster.is_some() {
            // A plaintext node has no certificate to prove that it belongs to the specified cluster. Send the cluster's
            // name with each request, so that the node can check it instead.
            credentials.cluster = cluster.ca_name();
        }

        let description =
            if lists_remote_nodes && cluster.is_local() { "the configured cluster" } else { cluster.description() };
        let note = if others.is_empty() {
            None
        } else {
            Some(format!("using {description}, at {} (ID {})", cluster.address(), cluster.short_id()))
        };
        Ok(Selection { nodes: cluster.nodes, credentials, secrets: cluster.secrets, note, others })
    }

    /// Finds out whether the specified nodes use HTTP or HTTPS, unless the user has said so.
    fn complete_schemes(&self, specified_nodes: &mut [NodeAddress], authorities: &[CertificateDer<'_>]) {
        let has_explicit_scheme = self.nodes.iter().any(|text| text.contains("://"));
        if !authorities.is_empty() && !has_explicit_scheme {
            detect_scheme(specified_nodes);
        }
    }

    /// Parses the addresses of `--nodes`, ignoring blank ones.
    fn parse_specified_nodes(&self) -> Result<Vec<NodeAddress>, SelectionError> {
        let mut specified_nodes = Vec::new();
        for text in self.nodes.iter().filter(|text| !text.trim().is_empty()) {
            specified_nodes.push(text.parse().map_err(LocalClusterError::Client)?);
        }
        if specified_nodes.len() > MAX_ADDRESSES {
            return Err(SelectionError::TooManyAddresses(specified_nodes.len()));
        }
        Ok(specified_nodes)
    }

    /// Returns the cluster to use if the user has specified neither an ID nor addresses, and the alternatives.
    fn choose_default(&self, local: KnownCluster) -> Result<(KnownCluster, Vec<KnownCluster>), SelectionError> {
        let (store, mut known) = match self.known_clusters(&local) {
            Ok(loaded) => loaded,
            // The records are unreadable, but configured remote nodes would outrank them anyway.
            Err(_) if local.has_configured_remote_nodes() => return Ok((local, Vec::new())),
            Err(error) => return Err(error.into()),
        };
        self.retain_specified_ca(&mut known);
        if let Some(token) = self.specified_token() {
            // The configured cluster stays first, followed by the clusters that the token belongs to.
            known.sort_by_key(|cluster| Reverse((cluster.has_configured_remote_nodes(), cluster.has_token(&token))));
        }
        if known.is_empty() {
            return Ok((local, Vec::new()));
        }
        if known[0].is_administered() {
            let mut cluster = known.remove(0);
            cluster.refresh_addresses(store.as_ref(), &cluster.nodes.clone());
            let alternatives = alternatives_to(&cluster, known);
            return Ok((cluster, alternatives));
        }

        // Administered clusters sort first, so all of these are invitations. The latest one wins, provided that the
        // others share addresses with it.
        let invitations = known.iter().filter_map(|cluster| cluster.joined.clone()).collect();
        if require_single_cluster(invitations).is_err() {
            return Err(SelectionError::SeveralInvitations(format_choices(&known, store.as_ref())));
        }
        let latest = known.remove(0);
        Ok((latest, known))
    }

    /// Returns the cluster that `--cluster` names. Any specified addresses replace the recorded ones.
    fn find_by_id(
        &self,
        local: &KnownCluster,
        specified_nodes: &[NodeAddress],
    ) -> Result<KnownCluster, SelectionError> {
        let prefix = self.cluster.as_deref().unwrap_or_default().to_ascii_lowercase();
        let (store, known) = self.known_clusters(local)?;
        let (mut matches, others): (Vec<_>, Vec<_>) =
            known.into_iter().partition(|cluster| cluster.has_id_prefix(&prefix));
        let mut cluster = match matches.len() {
            0 => self.confirm_local_id(local, specified_nodes, prefix, format_choices(&others, store.as_ref()))?,
            1 => matches.remove(0),
            _ => return Err(SelectionError::AmbiguousId { prefix, choices: format_choices(&matches, store.as_ref()) }),
        };
        if let Some(ca) = &self.ca
            && !cluster.authorities.is_empty()
            && !cluster.has_any_ca(&read_certificates(ca)?)
        {
            return Err(SelectionError::ForeignCa { id: cluster.short_id(), ca: ca.clone() });
        }
        let nodes = if specified_nodes.is_empty() { cluster.nodes.clone() } else { specified_nodes.to_vec() };
        if cluster.is_administered() {
            cluster.refresh_addresses(store.as_ref(), &nodes);
        }
        Ok(if specified_nodes.is_empty() { cluster } else { cluster.with_nodes(specified_nodes) })
    }

    /// Returns this directory's cluster if its nodes report an ID with `prefix`. Starting a cluster does not record
    /// its ID, because the nodes derive that only when the cluster forms. An error suggests the `choices`.
    fn confirm_local_id(
        &self,
        local: &KnownCluster,
        specified_nodes: &[NodeAddress],
        prefix: String,
        choices: Vec<String>,
    ) -> Result<KnownCluster, SelectionError> {
        let may_be_id = !prefix.is_empty() && prefix.bytes().all(|byte| byte.is_ascii_hexdigit());
        if !may_be_id {
            return Err(SelectionError::UnknownId { prefix, choices });
        }
        let mut cluster = local.clone();
        if let Some(ca) = &self.ca
            && cluster.authorities.is_empty()
        {
            cluster.authorities = read_certificates(ca)?;
        }
        if !specified_nodes.is_empty() {
            cluster.nodes = specified_nodes.to_vec();
            self.complete_schemes(&mut cluster.nodes, &cluster.authorities);
        }
        let response = query_identity(cluster.authorities.clone(), &to_urls(&cluster.nodes));
        cluster.id = response.map(|(_, identity)| identity.cluster_id);

        let is_started_or_configured = local.selected_at.is_some();
        match cluster.id {
            Some(id) if id.to_string().starts_with(&prefix) => Ok(cluster),
            None if is_started_or_configured => Err(SelectionError::UnconfirmedId { prefix, choices }),
            _ => Err(SelectionError::UnknownId { prefix, choices }),
        }
    }

    /// Returns the cluster that owns the specified addresses, and the other clusters whose records have one of them.
    fn find_by_addresses(
        &self,
        local: KnownCluster,
        specified_nodes: &[NodeAddress],
    ) -> Result<(KnownCluster, Vec<KnownCluster>), SelectionError> {
        let uses_tls = specified_nodes.iter().any(|node| node.url.starts_with("https:"));
        // The key store records only TLS clusters, so none of its clusters can own plaintext addresses.
        if !uses_tls {
            return Ok((local.with_nodes(specified_nodes), Vec::new()));
        }
        let (store, mut known) = self.known_clusters(&local)?;
        self.retain_specified_ca(&mut known);
        let token = self.specified_token();
        // The clusters that the token belongs to come first, then the most recent ones.
        known.sort_by_cached_key(|cluster| {
            let has_token = token.as_ref().is_some_and(|token| cluster.has_token(token));
            Reverse((has_token, cluster.selected_at.or(cluster.invited_at)))
        });
        if known.is_empty() {
            return Ok((local.with_nodes(specified_nodes), Vec::new()));
        }

        let owner_indices = find_address_owners(&known, specified_nodes);
        // If no cluster owns the addresses, assume that they belong to the first one in the order above.
        let chosen_index = owner_indices.first().copied().unwrap_or(0);
        let is_ambiguous =
            owner_indices.iter().any(|&index| known[index].authorities != known[chosen_index].authorities);
        if is_ambiguous {
            let choices = owner_indices.iter().map(|&index| known[index].format_choice(store.as_ref()));
            return Err(SelectionError::SeveralOwners(choices.collect()));
        }
        let mut owner = known.remove(chosen_index);
        let mut others = known;
        others.retain(|other| other.has_any_node(specified_nodes));

        let uses_stored_secrets = owner.is_administered() && self.ca.is_none() && self.admin_token_file.is_none();
        let mut has_responded = false;
        if uses_stored_secrets {
            has_responded = owner.refresh_addresses(store.as_ref(), specified_nodes);
        }

        // If the specified nodes of a joined cluster are all down, fall back to all of its recorded addresses.
        let are_joined_nodes = owner.has_any_node(specified_nodes) && !local.has_any_node(specified_nodes);
        let needs_fallback =
            are_joined_nodes && !has_responded && specified_nodes.iter().all(|node| !is_reachable(&node.url));
        let cluster = if needs_fallback { owner } else { owner.with_nodes(specified_nodes) };
        Ok((cluster, others))
    }

    /// Drops the clusters that the specified CA certificate rules out.
    fn retain_specified_ca(&self, known: &mut Vec<KnownCluster>) {
        let ca_beside_token = self.admin_token_file.as_ref().map(|token| token.with_file_name(CA_CERT_FILE));
        let Some(ca_path) = self.ca.clone().or(ca_beside_token) else { return };
        let Ok(authorities) = read_certificates(&ca_path) else { return };
        known.retain(|cluster| cluster.has_any_ca(&authorities) || cluster.has_configured_remote_nodes());
    }

    fn specified_token(&self) -> Option<AdminToken> {
        let path = self.admin_token_file.as_deref().filter(|path| path.is_file())?;
        AdminToken::read(path).ok()
    }

    /// Repairs a record in which an earlier release has also stored the CAs of other clusters. The right CA is the one
    /// under which a node reports the recorded cluster ID.
    fn remove_foreign_cas(&self, cluster: &mut KnownCluster) -> Result<(), SelectionError> {
        if cluster.authorities.len() <= 1 || self.ca.is_some() {
            return Ok(());
        }
        let Some(joined) = cluster.joined.clone() else { return Ok(()) };
        let Some(store) = self.key_store()? else { return Ok(()) };
        let records = store.clusters()?;
        let has_foreign_ca =
            records.iter().any(|other| other.cluster != joined.cluster && cluster.has_any_ca(&other.authorities()));
        if !has_foreign_ca {
            return Ok(());
        }

        let with_only_ca =
            |ca: &CertificateDer<'static>| KnownCluster { authorities: vec![ca.clone()], ..cluster.clone() };
        let verified =
            cluster.authorities.iter().map(with_only_ca).find(|candidate| candidate.responds_at(&cluster.nodes));
        *cluster = verified.ok_or_else(|| SelectionError::UnknownCa(cluster.short_id()))?;
        let repaired = ClusterConnectionDetails::new(joined.cluster, joined.nodes, &cluster.authorities);
        if let Err(error) = store.save_cluster(&repaired) {
            log::warn!("cannot save the cluster's CA certificate: {error}");
        }
        Ok(())
    }

    /// Returns the key store and each known cluster once, most recent first, and invitations last.
    fn known_clusters(&self, local: &KnownCluster) -> Result<(Option<KeyStore>, Vec<KnownCluster>), SecretsError> {
        let mut known = Vec::new();
        let is_started_or_configured = local.selected_at.is_some();
        if is_started_or_configured {
            known.push(local.clone());
        }
        let Some(store) = self.key_store()? else { return Ok((None, known)) };
        for record in store.clusters()? {
            let mut joined = joined_cluster(&store, record);
            let is_same_as_local = local.has_any_ca(&joined.authorities);
            if !is_same_as_local {
                known.push(joined);
            } else if is_later(joined.selected_at, local.selected_at) {
                // The join is more recent, so its record replaces the local one.
                joined.merge_local(local);
                known.retain(|cluster| !cluster.is_local());
                known.push(joined);
            } else if let Some(local_entry) = known.iter_mut().find(|cluster| cluster.is_local()) {
                // The local record stays, and only gains the cluster ID.
                local_entry.id = joined.id;
            }
        }
        // Invitations have no `selected_at`, which puts them last. The ID breaks ties.
        known.sort_by_key(|cluster| (Reverse((cluster.selected_at, cluster.invited_at)), cluster.short_id()));
        Ok((Some(store), known))
    }

    /// Loads the credentials for `cluster`. The token of another cluster is sent only if the user has specified it.
    fn credentials(&self, config: &ClusterConfig, cluster: &KnownCluster) -> Result<ClientCredentials, SecretsError> {
        if cluster.is_local() {
            return ClientCredentials::load(config, self.admin_token_file.as_deref(), self.ca.as_deref());
        }
        let authorities = match &self.ca {
            Some(path) => read_certificates(path)?,
            None => cluster.authorities.clone(),
        };
        // With `--ca`, the command may connect to another cluster, so the stored token is withheld.
        let token = if let Some(path) = &self.admin_token_file {
            Some(AdminToken::read(path)?)
        } else if self.ca.is_none()
            && let Some(secrets) = &cluster.secrets
        {
            Some(AdminToken::read(&secrets.join(ADMIN_TOKEN_FILE))?)
        } else {
            None
        };
        Ok(ClientCredentials { authorities, token, cluster: None })
    }

    fn key_store(&self) -> Result<Option<KeyStore>, SecretsError> {
        match &self.keys {
            Some(directory) if directory.exists() => Ok(Some(KeyStore::open(directory)?)),
            _ => Ok(None),
        }
    }
}

impl KnownCluster {
    /// Whether the record comes from this directory, and not from the key store.
    fn is_local(&self) -> bool {
        self.joined.is_none()
    }

    /// Makes the cluster outrank every record, as rule 2 requires.
    fn marked_as_configured_remote(self) -> KnownCluster {
        KnownCluster { selected_at: Some(ALWAYS_NEWEST), ..self }
    }

    /// Whether this directory's configuration lists its nodes on other computers (rule 2).
    fn has_configured_remote_nodes(&self) -> bool {
        self.selected_at == Some(ALWAYS_NEWEST)
    }

    fn is_administered(&self) -> bool {
        self.secrets.is_some()
    }

    fn with_nodes(self, nodes: &[NodeAddress]) -> KnownCluster {
        KnownCluster { nodes: nodes.to_vec(), ..self }
    }

    /// Returns the IDs that are known without asking a node: its cluster ID, and the name in its CA. A cluster
    /// that was only started here has just the latter.
    fn ids(&self) -> impl Iterator<Item = String> {
        self.id.map(|id| id.to_string()).into_iter().chain(self.ca_name())
    }

    fn ca_name(&self) -> Option<String> {
        let [only_ca] = &self.authorities[..] else { return None };
        cluster_name_from_ca(only_ca)
    }

    fn short_id(&self) -> String {
        match self.ids().next() {
            Some(id) => id.chars().take(SHORT_ID_LEN).collect(),
            None => "local".to_owned(),
        }
    }

    fn has_id_prefix(&self, prefix: &str) -> bool {
        if prefix.is_empty() {
            return false;
        }
        // A cluster without any ID has the short ID "local", so `--cluster local` selects it.
        self.ids().any(|id| id.starts_with(prefix)) || self.short_id().starts_with(prefix)
    }

    /// Formats the `--cluster` option that selects this cluster, followed by its address and its local users.
    fn format_choice(&self, store: Option<&KeyStore>) -> String {
        let mut users = String::new();
        if let Some(store) = store
            && let Some(id) = self.id
            && let Ok(names) = store.names(id)
            && !names.is_empty()
        {
            users = format!(", users: {}", names.join(", "));
        }
        format!("--cluster {} ({}{users})", self.short_id(), self.address())
    }

    /// Whether one of `nodes` proves that it belongs to this cluster. The request carries no credentials.
    fn responds_at(&self, nodes: &[NodeAddress]) -> bool {
        let Some((_, identity)) = query_identity(self.authorities.clone(), &to_urls(nodes)) else { return false };
        self.joined.as_ref().is_none_or(|joined| joined.cluster == identity.cluster_id)
    }

    fn description(&self) -> &'static str {
        if self.is_local() {
            "the cluster started here"
        } else if self.is_administered() {
            "the joined cluster"
        } else {
            "the cluster that invited you"
        }
    }

    fn address(&self) -> &str {
        self.nodes.first().map_or("", |node| &node.url)
    }

    fn has_any_ca(&self, authorities: &[CertificateDer<'_>]) -> bool {
        self.authorities.iter().any(|ca| authorities.contains(ca))
    }

    fn has_token(&self, token: &AdminToken) -> bool {
        let Some(secrets) = &self.secrets else { return false };
        let Ok(stored) = AdminToken::read(&secrets.join(ADMIN_TOKEN_FILE)) else { return false };
        stored.matches(token.secret()) || stored.to_read_only().matches(token.secret())
    }

    fn has_any_node(&self, nodes: &[NodeAddress]) -> bool {
        self.nodes.iter().any(|own| contains_url(nodes, &own.url))
    }

    /// Updates the addresses of a joined cluster by asking `nodes` for its members. Returns whether one of `nodes`
    /// responded as a member of this cluster.
    fn refresh_addresses(&mut self, store: Option<&KeyStore>, nodes: &[NodeAddress]) -> bool {
        let Some(store) = store else { return false };
        let Some(joined) = &self.joined else { return false };
        let Some(urls) = store.refresh_member_urls(joined, &to_urls(nodes)) else { return false };
        self.nodes = to_addresses(&urls);
        true
    }

    /// Adds what this directory knows about the same cluster. Either record may have the current addresses and token.
    fn merge_local(&mut self, local: &KnownCluster) {
        // Prefer the local secrets unless their token is outdated, because only they include the cluster key.
        if let Some(local_secrets) = &local.secrets
            && let Some(joined_secrets) = &self.secrets
            && has_current_token(local_secrets, joined_secrets)
        {
            self.secrets = Some(local_secrets.clone());
        }
        let recorded_urls = to_urls(&self.nodes);
        for node in &local.nodes {
            if node.url.starts_with("https:") && !recorded_urls.contains(&node.url) {
                self.nodes.push(node.clone());
            }
        }
    }
}

/// Describes the cluster of this directory. Damaged node records are ignored if the user has specified addresses.
fn local_cluster(
    local_setup: &SelectedCluster,
    specified_nodes: &[NodeAddress],
) -> Result<KnownCluster, LocalClusterError> {
    let secrets = credentials_directory(&local_setup.config);
    let nodes = match local_setup.addresses() {
        Ok(nodes) => nodes,
        Err(error) if specified_nodes.is_empty() => return Err(error),
        Err(_) => Vec::new(),
    };
    Ok(KnownCluster {
        nodes,
        authorities: read_certificates(&secrets.join(CA_CERT_FILE)).unwrap_or_default(),
        selected_at: secrets.exists().then(|| recency::selected_at(&secrets)),
        secrets: Some(secrets),
        ..KnownCluster::default()
    })
}

/// Describes a cluster from its record in the key store.
fn joined_cluster(store: &KeyStore, joined: ClusterConnectionDetails) -> KnownCluster {
    let secrets = store.admin_directory(joined.cluster);
    KnownCluster {
        nodes: to_addresses(&joined.nodes),
        authorities: joined.authorities(),
        selected_at: secrets.as_deref().map(recency::selected_at),
        secrets,
        invited_at: Some(store.invited_at(joined.cluster)),
        id: Some(joined.cluster),
        joined: Some(joined),
    }
}

/// Returns the clusters that are worth suggesting instead of `chosen`. `others` is in order of preference. A cluster is
/// omitted if preferred clusters have taken over all of its addresses, unless its invitation is newer than `chosen`.
fn alternatives_to(chosen: &KnownCluster, others: Vec<KnownCluster>) -> Vec<KnownCluster> {
    let mut claimed_nodes = chosen.nodes.clone();
    let mut alternatives = Vec::new();
    for other in others {
        let has_own_address = other.nodes.iter().any(|node| !contains_url(&claimed_nodes, &node.url));
        let is_newer_invitation = !other.is_administered() && is_later(other.invited_at, chosen.selected_at);
        claimed_nodes.extend_from_slice(&other.nodes);
        if has_own_address || is_newer_invitation {
            alternatives.push(other);
        }
    }
    alternatives
}

/// Returns the indices of the `known` clusters that own one of the specified addresses. An address belongs to the first
/// cluster whose record has it, or else to the cluster whose certificate it presents.
fn find_address_owners(known: &[KnownCluster], specified_nodes: &[NodeAddress]) -> Vec<usize> {
    let mut owner_indices = Vec::new();
    let mut unrecorded = specified_nodes.to_vec();
    for (index, cluster) in known.iter().enumerate() {
        if cluster.has_any_node(&unrecorded) {
            unrecorded.retain(|node| !contains_url(&cluster.nodes, &node.url));
            owner_indices.push(index);
        }
    }
    // Probing is only needed if there is more than one cluster to choose from.
    if known.len() > 1 && !unrecorded.is_empty() {
        for (index, cluster) in known.iter().enumerate() {
            if !owner_indices.contains(&index) && cluster.responds_at(&unrecorded) {
                owner_indices.push(index);
            }
        }
    }
    owner_indices
}

/// Compares two timestamps. A missing timestamp counts as the earliest.
fn is_later(timestamp: Option<u64>, other: Option<u64>) -> bool {
    timestamp > other
}

fn contains_url(nodes: &[NodeAddress], url: &str) -> bool {
    nodes.iter().any(|node| node.url == url)
}

fn to_urls(nodes: &[NodeAddress]) -> Vec<String> {
    nodes.iter().map(|node| node.url.clone()).collect()
}

fn format_choices(clusters: &[KnownCluster], store: Option<&KeyStore>) -> Vec<String> {
    clusters.iter().map(|cluster| cluster.format_choice(store)).collect()
}

/// Parses stored URLs, which may omit a default port. An invalid one is kept, so that using it reports the error.
fn to_addresses(urls: &[String]) -> Vec<NodeAddress> {
    urls.iter().map(|url| url.parse().unwrap_or_else(|_| NodeAddress { node: None, url: url.clone() })).collect()
}

/// Whether the token in `directory` is the same as that in `other`, or was stored later.
fn has_current_token(directory: &Path, other: &Path) -> bool {
    let own_file = directory.join(ADMIN_TOKEN_FILE);
    let other_file = other.join(ADMIN_TOKEN_FILE);
    if std::fs::read(&own_file).ok() == std::fs::read(&other_file).ok() {
        return true;
    }
    let stored_at = |path: &Path| path.metadata().and_then(|file| file.modified());
    let Ok(own_time) = stored_at(&own_file) else { return false };
    let Ok(other_time) = stored_at(&other_file) else { return true };
    own_time > other_time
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

pub fn record_join(store: &KeyStore, cluster: ClusterId) -> Result<(), SecretsError> {
    let local = ClusterOptions::from_env().load_local().map(|local| local.config).unwrap_or_default();
    recency::record_join(store, cluster, &local)
}
