//! The cluster client and the state shared by its requests: the connection pool, per-node state and the leader hint.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use image_cloud_base::id::NodeId;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::{Semaphore, mpsc};

use super::error::{ClientError, NodeRequestError};
use super::http;
use super::job_announcer::{ANNOUNCE_QUEUE_CAPACITY, JobAnnouncer, NodeIndex, PendingJobAnnouncement};
use super::latency_percentile::MovingPercentile;
use super::node_state::TrackedNodeState;
use super::placement_policy::PlacementPolicy;
use super::settings::{ClientSettings, NodeAddress};

/// A client for one cluster. Clones share the connection pool, announcers and per-node state.
#[derive(Clone)]
pub struct Cluster {
    pub(crate) shared: Arc<ClusterClientState>,
    /// The queue of each node's announcer. The announcers exit when the last clone is dropped.
    pub(crate) announcers: Arc<[mpsc::Sender<PendingJobAnnouncement>]>,
    pub(crate) placement: PlacementPolicy,
}

/// State shared by all clones of a [`Cluster`].
pub(crate) struct ClusterClientState {
    pub settings: Arc<ClientSettings>,
    pub http: reqwest::Client,
    pub nodes: Vec<Arc<TrackedNodeState>>,
    pub upload_permits: Semaphore,
    /// Latencies of recent image job attempts.
    pub attempt_latencies: Mutex<MovingPercentile>,
    /// The number of round-robin placements so far.
    pub round_robin_turn: AtomicUsize,
    pub rng: Mutex<StdRng>,
    /// URLs reported by peers for nodes that have moved or are not configured.
    pub discovered_urls: Mutex<BTreeMap<NodeId, String>>,
    /// The URL of the last known leader.
    pub leader_url: Mutex<Option<String>>,
    /// Whether `on_wait` has been called.
    has_reported_wait: AtomicBool,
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
        let spawn_announcer = |(index, node): (NodeIndex, &Arc<TrackedNodeState>)| {
            let (sender, queue) = mpsc::channel(ANNOUNCE_QUEUE_CAPACITY);
            let (http, settings) = (http.clone(), settings.clone());
            runtime.spawn(JobAnnouncer { index, node: node.clone(), http, settings, queue }.run());
            sender
        };
        let announcers = nodes.iter().enumerate().map(spawn_announcer).collect();
        let shared = ClusterClientState {
            upload_permits: Semaphore::new(settings.upload_limit.clamp(1, Semaphore::MAX_PERMITS)),
            // Separate processes start at different nodes.
            round_robin_turn: AtomicUsize::new((settings.seed % nodes.len() as u64) as usize),
            attempt_latencies: Mutex::default(),
            rng: Mutex::new(StdRng::seed_from_u64(settings.seed)),
            discovered_urls: Mutex::default(),
            leader_url: Mutex::default(),
            has_reported_wait: AtomicBool::new(false),
            settings,
            http,
            nodes,
        };
        Ok(Cluster { shared: Arc::new(shared), announcers, placement: PlacementPolicy::default() })
    }

    /// Returns this client with another placement policy for its image jobs. Existing clones are not affected.
    #[must_use]
    pub fn with_placement(self, placement: PlacementPolicy) -> Cluster {
        Cluster { placement, ..self }
    }
}

impl ClusterClientState {
    /// Reports why a request is waiting for the cluster, at most once per client.
    pub fn report_wait_once(&self, reason: &NodeRequestError) {
        if !self.has_reported_wait.swap(true, Ordering::Relaxed) {
            (self.settings.on_wait)(&reason.to_string());
        }
    }

    /// Returns a random number in `[0, 1)`.
    pub fn random(&self) -> f64 {
        self.rng.lock().random()
    }
}
