//! The cluster client and the state shared by its requests: the connection pool, per-node state and the leader hint.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use image_cloud_base::id::NodeId;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, mpsc};

use super::cluster_view::{ClusterView, NodeIndex};
use super::error::ClientError;
use super::http;
use super::job_announcer::{ANNOUNCE_QUEUE_CAPACITY, JobAnnouncer, PendingJobAnnouncement};
use super::node_state::TrackedNodeState;
use super::placement_policy::PlacementPolicy;
use super::request_signer::new_request_id;
use super::retry::{LinkStatus, LivenessMonitor, NodeUrl, RetryDriver};
use super::settings::{ClientSettings, NodeAddress};

/// A client for one cluster. Clones share the connection pool, announcers and per-node state.
#[derive(Clone)]
pub struct Cluster {
    pub(crate) shared: Arc<ClusterClientState>,
    /// The queue of each node's announcer. The announcers exit when the last clone is dropped.
    pub(crate) announcers: Arc<[mpsc::Sender<PendingJobAnnouncement>]>,
    pub(crate) placement: PlacementPolicy,
    pub(crate) has_stall_timeout: bool,
}

/// State shared by all clones of a [`Cluster`].
pub(crate) struct ClusterClientState {
    pub settings: Arc<ClientSettings>,
    pub http: reqwest::Client,
    pub nodes: Vec<Arc<TrackedNodeState>>,
    /// The URLs of `nodes`.
    pub urls: Vec<NodeUrl>,
    /// Identifies this client to the nodes' job queues.
    pub client_id: String,
    pub view: Arc<Mutex<ClusterView>>,
    pub retry: RetryDriver,
    pub upload_permits: Semaphore,
    /// The number of round-robin placements so far.
    pub round_robin_turn: AtomicUsize,
    /// URLs reported by peers for nodes that have moved or are not configured.
    pub discovered_urls: Mutex<BTreeMap<NodeId, String>>,
    /// The URL of the last known leader.
    pub leader_url: Mutex<Option<NodeUrl>>,
}

impl Cluster {
    /// Creates a client and spawns one announcer per node on the current tokio runtime. Does not connect yet.
    ///
    /// # Errors
    /// Fails if there are no nodes, an address is invalid, a node uses TLS but no CA is configured, or there is no
    /// tokio runtime.
    pub fn new(settings: ClientSettings) -> Result<Cluster, ClientError> {
        if settings.nodes.is_empty() {
            return Err(ClientError::NoNodes);
        }
        let runtime = tokio::runtime::Handle::try_current().map_err(|_| ClientError::NoRuntime)?;
        let http = http::build_http_client(&settings)?;
        let mut nodes = Vec::new();
        for node in &settings.nodes {
            let address: NodeAddress = node.url.parse()?;
            if address.url.starts_with("https:") && settings.credentials.authorities.is_empty() {
                return Err(ClientError::NoAuthority { address: address.url });
            }
            nodes.push(Arc::new(TrackedNodeState::new(address.url, node.node)));
        }
        let settings = Arc::new(settings);
        let urls: Vec<NodeUrl> = nodes.iter().map(|node| node.url.as_str().into()).collect();
        // Separate processes start at different nodes.
        let first_node = (settings.seed % nodes.len() as u64) as usize;
        let view = Arc::new(Mutex::new(ClusterView::new(nodes.len(), first_node)));
        let monitor = LivenessMonitor::new(&urls, &settings, view.clone(), http.clone(), runtime.clone());
        let client_id = new_request_id().to_string();
        let spawn_announcer = |(index, node): (NodeIndex, &Arc<TrackedNodeState>)| {
            let (sender, queue) = mpsc::channel(ANNOUNCE_QUEUE_CAPACITY);
            let (http, settings, monitor) = (http.clone(), settings.clone(), monitor.clone());
            let (node, view, client_id) = (node.clone(), view.clone(), client_id.clone());
            runtime.spawn(JobAnnouncer { index, node, http, settings, monitor, view, client_id, queue }.run());
            sender
        };
        let announcers = nodes.iter().enumerate().map(spawn_announcer).collect();
        let shared = ClusterClientState {
            upload_permits: Semaphore::new(settings.upload_limit.clamp(1, Semaphore::MAX_PERMITS)),
            round_robin_turn: AtomicUsize::new(first_node),
            retry: RetryDriver::new(&settings, monitor),
            discovered_urls: Mutex::default(),
            leader_url: Mutex::default(),
            client_id,
            view,
            urls,
            settings,
            http,
            nodes,
        };
        Ok(Cluster {
            shared: Arc::new(shared),
            announcers,
            placement: PlacementPolicy::default(),
            has_stall_timeout: false,
        })
    }

    /// Returns this client with another placement policy for its image jobs. Existing clones are not affected.
    #[must_use]
    pub fn with_placement(self, placement: PlacementPolicy) -> Cluster {
        Cluster { placement, ..self }
    }

    /// Returns this client with `request_deadline` as a stall timeout for image jobs and uploads: they continue for as
    /// long as bytes move. Existing clones are not affected.
    #[must_use]
    pub fn with_stall_timeout(self) -> Cluster {
        Cluster { has_stall_timeout: true, ..self }
    }

    /// Returns the progress and the rates of the transfers of this client and its clones.
    pub fn link_status(&self) -> LinkStatus {
        self.shared.retry.monitor.link_status(self.has_stall_timeout)
    }

    /// Returns how many image jobs a batch should keep open: two per known worker, but from 4 to 16, to bound memory.
    pub fn batch_size(&self) -> usize {
        // Without upload reports, the window cannot protect a slow link from small images.
        let workers = if self.shared.retry.monitor.has_older_node() { 0 } else { self.shared.view.lock().workers() };
        workers.clamp(2, 8) * 2
    }
}

impl ClusterClientState {
    /// Returns the index of the configured node at `url`.
    pub fn index_of(&self, url: &str) -> Option<NodeIndex> {
        self.urls.iter().position(|known| **known == *url)
    }

    /// Returns the nodes' URLs, starting at a random one.
    pub fn urls_from_random_start(&self) -> Vec<NodeUrl> {
        let mut urls = self.urls.clone();
        urls.rotate_left(rand::random_range(..self.urls.len()));
        urls
    }
}
