//! The state that all calls of a client share: connections, what was learned about each node, and where the leader is.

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

/// A client of one cluster. Clones share connections, announcers and what was learned about the nodes.
#[derive(Clone)]
pub struct Cluster {
    pub(crate) shared: Arc<Shared>,
    /// The inbox of each node's announcer. The announcers end when the last clone is dropped.
    pub(crate) announcers: Arc<[mpsc::Sender<Waiting>]>,
}

/// What all clones of a [`Cluster`] share.
pub(crate) struct Shared {
    pub settings: Arc<ClientSettings>,
    pub connections: reqwest::Client,
    pub nodes: Vec<Arc<KnownNode>>,
    pub uploads: Semaphore,
    /// How long recent attempts of image jobs took.
    pub attempts: Mutex<MovingPercentile>,
    pub generator: Mutex<StdRng>,
    /// The addresses of nodes that have moved or are not configured, as other nodes named them.
    pub moved: Mutex<BTreeMap<NodeId, String>>,
    /// The URL at which the leader answered last.
    pub leader: Mutex<Option<String>>,
    /// Whether the caller has been told that a request has to wait.
    has_reported_wait: AtomicBool,
}

impl Cluster {
    /// Starts one announcer per node on the present tokio runtime. Nothing is sent yet.
    ///
    /// # Errors
    /// There is no node, an address is invalid, a node has TLS but no certificate authority is known, or there is no tokio runtime.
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
    /// Tells the caller why a request has to wait for the cluster, but only once per client.
    pub fn tell_once(&self, why: &AttemptError) {
        if !self.has_reported_wait.swap(true, Ordering::Relaxed) {
            (self.settings.on_wait)(&why.to_string());
        }
    }

    /// A random number in [0, 1).
    pub fn random(&self) -> f64 {
        self.generator.lock().random()
    }
}
