//! Queries each node in a task of its own, so that a slow node does not delay the observation of the others.
//!
//! A query is overdue after a few round trips, which is its soft timeout. An overdue query stays open, because the link
//! may only have become slower. Meanwhile, retries with a short timeout detect the moment when a failed node returns.
//! A query that fails or becomes overdue is a miss.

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

pub(super) struct NodePoller {
    pub cluster: Cluster,
    pub state: Mutex<PollState>,
    /// When the poller was created. The run's clock starts at `created_unix_ms` and then follows the monotonic clock.
    created_at: MonotonicTime,
    created_unix_ms: u64,
}

impl NodePoller {
    pub fn new(settings: ClientSettings) -> Result<Arc<NodePoller>, ClientError> {
        let mut targets = BTreeMap::new();
        for address in &settings.nodes {
            targets.insert(address.url.clone(), Target { node: address.node, ..Target::default() });
        }
        let cluster = Cluster::new(ClientSettings { query_timeout: QUERY_TIMEOUT, ..settings })?;
        let state = Mutex::new(PollState { targets, ..PollState::default() });
        Ok(Arc::new(NodePoller { cluster, state, created_at: now(), created_unix_ms: unix_millis() }))
    }

    /// Converts a time to the run's clock.
    pub fn run_time_ms(&self, at: MonotonicTime) -> u64 {
        self.created_unix_ms + at.since(self.created_at).as_millis() as u64
    }

    pub fn now_ms(&self) -> u64 {
        self.run_time_ms(now())
    }

    /// Queries every address that has no open query. Waits for the nodes that responded last time, until they are
    /// overdue.
    pub async fn poll(self: &Arc<Self>) {
        self.state.lock().polled_ms = self.now_ms();
        let mut awaited = Vec::new();
        for (address, target) in &mut self.state.lock().targets {
            if target.is_busy {
                continue;
            }
            target.is_busy = true;

            // Nothing is sent on this channel. The task drops the sender when it is done or overdue, which ends the
            // wait.
            let (sender, receiver) = oneshot::channel();
            if !target.missed_last_query {
                awaited.push(receiver);
            }
            let poller = self.clone();
            let address = address.clone();
            spawn(async move {
                let mut poll_blocker = Some(sender);
                poller.query_node(&address, &mut poll_blocker).await;
                if let Some(target) = poller.state.lock().targets.get_mut(&address) {
                    target.is_busy = false;
                }
            });
        }
        futures::future::join_all(awaited).await;
    }

    /// Fetches and records a node's status, and then its new events.
    async fn query_node(&self, address: &str, poll_blocker: &mut Option<oneshot::Sender<()>>) {
        let request_status = || fetch_status(&self.cluster, address);
        let Some((response, exchange)) = self.send_with_retries(address, poll_blocker, request_status).await else {
            return;
        };
        let node = response.status.node;
        let last_event = {
            let mut state = self.state.lock();
            // The address has been removed if the node has responded at another one in the meantime.
            if !state.targets.contains_key(address) {
                return;
            }
            state.update_targets(address, &response);
            state.history.status_received(address, response, exchange);
            state.history.last_event(node)
        };

        let request_events = || fetch_new_events(&self.cluster, address, last_event.as_ref());
        let Some((mut events, exchange)) = self.send_with_retries(address, poll_blocker, request_events).await else {
            return;
        };
        let mut state = self.state.lock();
        if !state.targets.contains_key(address) {
            return;
        }
        state.history.events_received(node, &mut events, exchange);
        state.new_events.append(&mut events);
    }

    /// Sends a request, and retries in parallel once it is overdue. At that point, it drops the sender in
    /// `poll_blocker`, so that [`Self::poll`] stops waiting. Returns the first response, or `None` after an error or
    /// [`QUERY_TIMEOUT`].
    async fn send_with_retries<T, F: Future<Output = Result<T, NodeRequestError>>>(
        &self,
        address: &str,
        poll_blocker: &mut Option<oneshot::Sender<()>>,
        request: impl Fn() -> F,
    ) -> Option<(T, Exchange)> {
        let started_ms = self.now_ms();
        let soft_timeout = self.state.lock().targets.get(address)?.soft_timeout();

        // Each attempt yields its response together with the time at which it was sent.
        let attempt = || {
            let sent = now();
            let response = request();
            async move { response.await.map(|response| (response, sent)) }
        };
        // When the first attempt is overdue, this retries until an attempt returns a response or an error in time.
        let retry_once_overdue = async {
            sleep(soft_timeout).await;
            let no_error = None;
            self.state.lock().record_miss(address, started_ms, no_error);
            // Drop the sender, so that `poll` stops waiting for this node.
            *poll_blocker = None;
            loop {
                if let Ok(result) = timeout(soft_timeout, attempt()).await {
                    return result;
                }
            }
        };
        let result = tokio::select! {
            biased;
            // On a timeout, `?` returns `None` from the function. `retry_once_overdue` has already recorded the miss.
            result = timeout(QUERY_TIMEOUT, attempt()) => result.ok()?,
            result = retry_once_overdue => result,
        };
        let (response, sent) = match result {
            Ok(answered) => answered,
            Err(error) => {
                self.state.lock().record_miss(address, started_ms, Some(&error));
                return None;
            }
        };

        let mut state = self.state.lock();
        let target = state.targets.get_mut(address)?;
        // Cap the sample, because a response that a failed node held back says little about the link.
        let round_trip = now().since(sent).min(soft_timeout * 2);
        target.record_round_trip(round_trip);
        target.missed_last_query = false;
        Some((response, Exchange { sent_ms: self.run_time_ms(sent), received_ms: self.now_ms() }))
    }
}

/// The state that the polling tasks share with the observer.
#[derive(Default)]
pub(super) struct PollState {
    pub history: ClusterHistory,
    /// The events that have not been displayed yet.
    pub new_events: Vec<NodeEvent>,
    /// When the last poll started.
    pub polled_ms: u64,
    /// The targets, by address.
    targets: BTreeMap<String, Target>,
}

impl PollState {
    /// Makes `address` the responding node's only address, and adds the addresses of its unreachable peers.
    fn update_targets(&mut self, address: &str, response: &ClockedStatus) {
        let node = Some(response.status.node);
        self.targets.retain(|other_address, target| {
            let is_superseded = target.node == node && other_address != address;
            !is_superseded
        });
        self.targets.entry(address.to_owned()).or_default().node = node;

        // All nodes of a cluster use the same scheme.
        let scheme = address.split("://").next().unwrap_or("http");
        for peer in &response.status.peers {
            if self.history.is_reachable(peer.node) || self.has_promising_address(peer.node) {
                continue;
            }
            if let Some(peer_address) = &peer.address
                && self.targets.len() < MAX_ADDRESSES
            {
                let target = self.targets.entry(format!("{scheme}://{peer_address}")).or_default();
                target.node = Some(peer.node);
            }
        }
    }

    /// Returns whether the node has an address that is untried, or that responded last time.
    fn has_promising_address(&self, node: NodeId) -> bool {
        self.targets.values().any(|target| target.node == Some(node) && !target.missed_last_query)
    }

    /// Records that a query has failed with `error`, or is overdue if there is no error.
    fn record_miss(&mut self, address: &str, sent_ms: u64, error: Option<&NodeRequestError>) {
        let Some(target) = self.targets.get_mut(address) else { return };
        target.missed_last_query = true;
        if let Some(node) = target.node {
            let was_refused = error.is_some_and(NodeRequestError::is_connection_refused);
            self.history.query_missed(node, address, sent_ms, was_refused);
        }
    }
}

/// An address at which a node may respond.
#[derive(Default)]
struct Target {
    node: Option<NodeId>,
    /// The smoothed round-trip time.
    round_trip: Duration,
    /// Whether a task is querying this address.
    is_busy: bool,
    /// Whether there was a miss since the last response.
    missed_last_query: bool,
}

impl Target {
    fn soft_timeout(&self) -> Duration {
        (self.round_trip * SOFT_TIMEOUT_ROUND_TRIPS).clamp(MIN_SOFT_TIMEOUT, QUERY_TIMEOUT / 2)
    }

    /// Moves the smoothed round-trip time a quarter of the way toward `sample`.
    fn record_round_trip(&mut self, sample: Duration) {
        self.round_trip = (self.round_trip * 3 + sample) / 4;
    }
}
