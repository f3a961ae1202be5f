//! The cluster client and the state shared by its requests: the connection pool, per-node state and the leader hint.

use std::collections::BTreeMap;
use std::sync::Arc;

use image_cloud_base::time::now;
use image_cloud_protocol::id::NodeId;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::client_core::{LinkStatus, NodeUrl};
use super::driver::Driver;
use super::error::{ClientError, NodeRequestError};
use super::placement_policy::PlacementPolicy;
use super::settings::{ClientSettings, NodeAddress};

/// A client for one cluster. Clones share the connection pool and per-node state.
#[derive(Clone)]
pub struct Cluster {
    pub(crate) shared: Arc<ClusterClientState>,
    pub(crate) placement: PlacementPolicy,
    /// See [`Cluster::with_stall_timeout`].
    pub(crate) has_stall_timeout: bool,
}

/// State shared by all clones of a [`Cluster`].
pub(crate) struct ClusterClientState {
    pub settings: Arc<ClientSettings>,
    /// Sends the requests. Its `core` holds the per-node state, and decides when and where each request goes.
    pub driver: Arc<Driver>,
    pub upload_permits: Semaphore,
    /// The error of each address whose last query failed.
    pub query_errors: Mutex<BTreeMap<String, NodeRequestError>>,
    /// URLs reported by peers for nodes that have moved or are not configured.
    pub discovered_urls: Mutex<BTreeMap<NodeId, String>>,
    /// The URL of the last known leader.
    pub leader_url: Mutex<Option<NodeUrl>>,
}

impl Cluster {
    /// Creates a client whose background tasks run on the current tokio runtime. Does not connect yet.
    ///
    /// # Errors
    /// Fails if there are no nodes, an address is invalid, a node uses TLS but no CA is configured, or there is no
    /// tokio runtime.
    pub fn new(settings: ClientSettings) -> Result<Cluster, ClientError> {
        if settings.nodes.is_empty() {
            return Err(ClientError::NoNodes);
        }
        let runtime = tokio::runtime::Handle::try_current().map_err(|_| ClientError::NoRuntime)?;
        let nodes = settings.nodes.iter().map(|node| canonical_address(&settings, node)).collect::<Result<_, _>>()?;
        let settings = Arc::new(ClientSettings { nodes, ..settings });
        let shared = ClusterClientState {
            upload_permits: Semaphore::new(settings.upload_limit.clamp(1, Semaphore::MAX_PERMITS)),
            driver: Driver::start(settings.clone(), runtime)?,
            query_errors: Mutex::default(),
            discovered_urls: Mutex::default(),
            leader_url: Mutex::default(),
            settings,
        };
        Ok(Cluster { shared: Arc::new(shared), placement: PlacementPolicy::default(), has_stall_timeout: false })
    }

    /// Adds a node to which this client and its clones may send jobs, in addition to the nodes in the settings.
    /// If the address has the ID of a known node, it replaces that node's address.
    ///
    /// # Errors
    /// Fails if the address is invalid, or if it uses TLS but no CA is configured.
    pub fn add_node(&self, address: &NodeAddress) -> Result<(), ClientError> {
        let address = canonical_address(&self.shared.settings, address)?;
        self.shared.driver.core().add_node(&address);
        Ok(())
    }

    /// Returns this client with another placement policy for its image jobs. Existing clones are not affected.
    #[must_use]
    pub fn with_placement(self, placement: PlacementPolicy) -> Cluster {
        Cluster { placement, ..self }
    }

    /// Returns this client with a stall timeout for image jobs and uploads: `request_deadline` counts from the last
    /// progress instead of from the start. Existing clones are not affected.
    #[must_use]
    pub fn with_stall_timeout(self) -> Cluster {
        Cluster { has_stall_timeout: true, ..self }
    }

    /// Returns the progress and the rates of the transfers of this client and its clones.
    pub fn link_status(&self) -> LinkStatus {
        self.shared.driver.core().link_status(now())
    }

    #[doc(hidden)]
    pub fn settings(&self) -> &ClientSettings {
        &self.shared.settings
    }

    /// Returns how many image jobs a program can usefully keep open: two per known worker, but from 4 to 16, to bound
    /// memory.
    pub fn batch_size(&self) -> usize {
        const JOBS_PER_WORKER: usize = 2;
        const MIN_BATCH_SIZE: usize = 4;
        const MAX_BATCH_SIZE: usize = 16;

        let workers = self.shared.driver.core().workers();
        workers.saturating_mul(JOBS_PER_WORKER).clamp(MIN_BATCH_SIZE, MAX_BATCH_SIZE)
    }
}

impl ClusterClientState {
    /// Returns the client's nodes, with the IDs that it has learned.
    pub fn nodes(&self) -> Vec<NodeAddress> {
        self.driver.core().addresses()
    }

    /// Records the ID of one of the client's nodes.
    pub fn set_id(&self, url: &str, id: NodeId) {
        self.driver.core().set_id(url, id);
    }

    pub fn index_of(&self, url: &str) -> Option<usize> {
        self.nodes().iter().position(|node| node.url == url)
    }

    pub fn random_url(&self) -> Option<NodeUrl> {
        let nodes = self.nodes();
        let index = rand::random_range(..nodes.len());
        nodes.get(index).map(|node| node.url.as_str().into())
    }

    /// Lists the addresses for an error message.
    pub fn address_list(&self) -> String {
        self.nodes().into_iter().map(|node| node.url).collect::<Vec<_>>().join(", ")
    }
}

/// Returns the address in its canonical form. Fails if it is invalid, or uses TLS although no CA is configured.
fn canonical_address(settings: &ClientSettings, address: &NodeAddress) -> Result<NodeAddress, ClientError> {
    let NodeAddress { url, .. } = address.url.parse()?;
    if url.starts_with("https:") && settings.credentials.authorities.is_empty() {
        return Err(ClientError::NoAuthority { address: url });
    }
    Ok(NodeAddress { node: address.node, url })
}
