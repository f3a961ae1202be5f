//! Queries each node in a task of its own, so that a slow node does not delay the observation of the others.
//!
//! A query is overdue after a few round trips. It then stays open, because the link may only have become slower, while
//! short queries beside it detect the moment when a failed node returns.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::event::NodeEvent;
use image_cloud_base::task::spawn;
use image_cloud_base::time::{MonotonicTime, now, unix_millis};
use image_cloud_client::api::NodeRequestError;
use image_cloud_client::api::node_poll::{ClockedStatus, fetch_new_events, fetch_status};
use image_cloud_client::{ClientError, ClientSettings, Cluster};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::clock_offset::Exchange;
use super::history::ClusterHistory;

/// A query is overdue after this many round trips, which leaves time for a TLS handshake.
const SOFT_TIMEOUT_ROUND_TRIPS: u32 = 4;
/// A healthy node on a busy machine may pause for almost this long.
const MIN_SOFT_TIMEOUT: Duration = Duration::from_millis(300);
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);
/// Bounds the number of addresses that nodes can advertise.
const MAX_ADDRESSES: usize = 128;

/// An address at which a node may respond.
#[derive(Default)]
struct Target {
    node: Option<NodeId>,
    /// The smoothed round-trip time.
    round_trip: Duration,
    is_busy: bool,
    has_missed: bool,
}

impl Target {
    fn soft_timeout(&self) -> Duration {
        (self.round_trip * SOFT_TIMEOUT_ROUND_TRIPS).clamp(MIN_SOFT_TIMEOUT, QUERY_TIMEOUT / 2)
    }
}

#[derive(Default)]
pub(super) struct PollState {
    pub history: ClusterHistory,
    /// The events that have not been displayed yet.
    pub new_events: Vec<NodeEvent>,
    /// When the last poll started.
    pub polled_ms: u64,
    targets: BTreeMap<String, Target>,
}

impl PollState {
    /// Makes `address` the responding node's only address, and adds the addresses of its unreachable peers.
    fn follow_membership(&mut self, address: &str, response: &ClockedStatus) {
        let node = Some(response.status.node);
        self.targets.retain(|other, target| other == address || target.node != node);
        self.targets.entry(address.to_owned()).or_default().node = node;
        // All nodes of a cluster use the same scheme.
        let scheme = address.split("://").next().unwrap_or("http");
        for peer in response.status.peers.iter().filter(|peer| !self.history.is_reachable(peer.node)) {
            let is_being_tried = |target: &Target| target.node == Some(peer.node) && !target.has_missed;
            if let Some(address) = &peer.address
                && self.targets.len() < MAX_ADDRESSES
                && !self.targets.values().any(is_being_tried)
            {
                self.targets.entry(format!("{scheme}://{address}")).or_default().node = Some(peer.node);
            }
        }
    }
}

pub(super) struct NodePoller {
    pub cluster: Cluster,
    pub state: Mutex<PollState>,
    /// The same moment on the monotonic and the wall clock.
    origin: (MonotonicTime, u64),
}

impl NodePoller {
    pub fn new(settings: ClientSettings) -> Result<Arc<NodePoller>, ClientError> {
        let target = |node| Target { node, ..Target::default() };
        let targets = settings.nodes.iter().map(|address| (address.url.clone(), target(address.node))).collect();
        let cluster = Cluster::new(ClientSettings { query_timeout: QUERY_TIMEOUT, ..settings })?;
        let state = Mutex::new(PollState { targets, ..PollState::default() });
        Ok(Arc::new(NodePoller { cluster, state, origin: (now(), unix_millis()) }))
    }

    /// Converts a time to the run's clock.
    pub fn run_time_ms(&self, at: MonotonicTime) -> u64 {
        self.origin.1 + at.since(self.origin.0).as_millis() as u64
    }

    pub fn now_ms(&self) -> u64 {
        self.run_time_ms(now())
    }

    /// Queries every address that has no open query. Waits for the nodes that responded last time, until they are
    /// overdue.
    pub async fn poll(self: &Arc<Self>) {
        self.state.lock().polled_ms = self.now_ms();
        let mut awaited = Vec::new();
        for (address, target) in self.state.lock().targets.iter_mut().filter(|(_, target)| !target.is_busy) {
            target.is_busy = true;
            let (sender, receiver) = oneshot::channel();
            awaited.extend((!target.has_missed).then_some(receiver));
            let (poller, address) = (self.clone(), address.clone());
            spawn(async move {
                let mut waiter = Some(sender);
                poller.query_node(&address, &mut waiter).await;
                poller.state.lock().targets.entry(address).and_modify(|target| target.is_busy = false);
            });
        }
        futures::future::join_all(awaited).await;
    }

    async fn query_node(&self, address: &str, waiter: &mut Option<oneshot::Sender<()>>) -> Option<()> {
        let (response, exchange) = self.query(address, waiter, || fetch_status(&self.cluster, address)).await?;
        let node = response.status.node;
        let last_event = {
            let mut state = self.state.lock();
            // The node may have responded at another address in the meantime.
            state.targets.get(address)?;
            state.follow_membership(address, &response);
            state.history.status_received(address, response, exchange);
            state.history.last_event(node)
        };
        let fetch = || fetch_new_events(&self.cluster, address, last_event.as_ref());
        let (mut events, exchange) = self.query(address, waiter, fetch).await?;
        let mut state = self.state.lock();
        state.targets.get(address)?;
        state.history.events_received(node, &mut events, exchange);
        state.new_events.append(&mut events);
        Some(())
    }

    /// Sends a request until it succeeds or fails. Drops `waiter` when it is overdue.
    async fn query<T, F: Future<Output = Result<T, NodeRequestError>>>(
        &self,
        address: &str,
        waiter: &mut Option<oneshot::Sender<()>>,
        request: impl Fn() -> F,
    ) -> Option<(T, Exchange)> {
        let started_ms = self.now_ms();
        let soft_timeout = self.state.lock().targets.get(address)?.soft_timeout();
        let miss = |was_refused: bool| {
            let PollState { history, targets, .. } = &mut *self.state.lock();
            let Some(target) = targets.get_mut(address) else { return };
            target.has_missed = true;
            if let Some(node) = target.node {
                history.query_missed(node, address, started_ms, was_refused);
            }
        };
        let send = || {
            let (sent, response) = (now(), request());
            async move { response.await.map(|response| (response, sent)) }
        };
        let retry = async {
            sleep(soft_timeout).await;
            miss(false);
            *waiter = None;
            loop {
                if let Ok(result) = timeout(soft_timeout, send()).await {
                    return result;
                }
            }
        };
        let result = tokio::select! {
            biased;
            result = timeout(QUERY_TIMEOUT, send()) => result.ok()?,
            result = retry => result,
        };
        let (response, sent) = result.inspect_err(|error| miss(error.is_connection_refused())).ok()?;
        let mut state = self.state.lock();
        let target = state.targets.get_mut(address)?;
        // A response that a failed node held back says little about the link.
        target.round_trip = (target.round_trip * 3 + now().since(sent).min(soft_timeout * 2)) / 4;
        target.has_missed = false;
        Some((response, Exchange { sent_ms: self.run_time_ms(sent), received_ms: self.now_ms() }))
    }
}
