//! The cluster client and the state shared by its requests: the connection pool, per-node state and the leader hint.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use image_cloud_base::id::NodeId;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::{Semaphore, mpsc};

use super::announcer::{Announcer, Index, WAITING_LIMIT, Waiting};
use super::error::{AttemptError, ClientError};
use super::http;
use super::latency::MovingPercentile;
use super::node_state::KnownNode;
use super::settings::{ClientSettings, NodeAddress};

/// A client for one cluster. Clones share the connection pool, announcers and per-node state.
#[derive(Clone)]
pub struct Cluster {
    pub(crate) shared: Arc<Shared>,
    /// The queue of each node's announcer. The announcers exit when the last clone is dropped.
    pub(crate) announcers: Arc<[mpsc::Sender<Waiting>]>,
}

/// State shared by all clones of a [`Cluster`].
pub(crate) struct Shared {
    pub settings: Arc<ClientSettings>,
    pub connections: reqwest::Client,
    pub nodes: Vec<Arc<KnownNode>>,
    pub uploads: Semaphore,
    /// Latencies of recent image job attempts.
    pub attempts: Mutex<MovingPercentile>,
    pub generator: Mutex<StdRng>,
    /// URLs reported by peers for nodes that have moved or are not configured.
    pub moved: Mutex<BTreeMap<NodeId, String>>,
    /// The URL of the last known leader.
    pub leader: Mutex<Option<String>>,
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
        let connections = http::connections(&settings)?;
        let mut nodes = Vec::new();
        for node in &settings.nodes {
            let checked: NodeAddress = node.url.parse()?;
            if checked.url.starts_with("https:") && settings.credentials.authorities.is_empty() {
                return Err(ClientError::NoAuthority { address: checked.url });
            }
            nodes.push(Arc::new(KnownNode::new(checked.url, node.node)));
        }
        let settings = Arc::new(settings);
        let start = |(index, node): (Index, &Arc<KnownNode>)| {
            let (sender, inbox) = mpsc::channel(WAITING_LIMIT);
            let (connections, settings) = (connections.clone(), settings.clone());
            runtime.spawn(Announcer { index, node: node.clone(), connections, settings, inbox }.run());
            sender
        };
        let announcers = nodes.iter().enumerate().map(start).collect();
        let shared = Shared {
            uploads: Semaphore::new(settings.upload_limit.max(1)),
            attempts: Mutex::default(),
            generator: Mutex::new(StdRng::seed_from_u64(settings.seed)),
            moved: Mutex::default(),
            leader: Mutex::default(),
            has_reported_wait: AtomicBool::new(false),
            settings,
            connections,
            nodes,
        };
        Ok(Cluster { shared: Arc::new(shared), announcers })
    }
}

impl Shared {
    /// Reports why a request is waiting for the cluster, at most once per client.
    pub fn tell_once(&self, why: &AttemptError) {
        if !self.has_reported_wait.swap(true, Ordering::Relaxed) {
            (self.settings.on_wait)(&why.to_string());
        }
    }

    /// Returns a random number in `[0, 1)`.
    pub fn random(&self) -> f64 {
        self.generator.lock().random()
    }
}
