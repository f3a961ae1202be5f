//! Queries each node in a task of its own, so that a slow node does not delay the observation of the others.
//!
//! A *poll* starts one such task per address. The task sends two *queries*: one for the node's status, and then one for
//! its new events.
//!
//! A query is *overdue* if it has no response after a few round trips. Its first attempt stays open, because the link
//! may only have become slower. Meanwhile, retries with a short timeout detect the moment when a failed node returns.
//! A query that fails or becomes overdue is a *miss*.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use image_cloud_base::task::spawn;
use image_cloud_base::time::{now, unix_millis};
use image_cloud_client::api::NodeRequestError;
use image_cloud_client::api::node_poll::{ClockedStatus, fetch_new_events, fetch_status};
use image_cloud_client::{ClientError, ClientSettings, Cluster};
use image_cloud_protocol::event::NodeEvent;
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::problem_details::ProblemCode;
use image_cloud_protocol::time::MonotonicTime;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::clock_offset::Exchange;
use super::history::ClusterHistory;

/// A query is overdue after this many round trips, which leaves time for a TLS handshake.
const OVERDUE_ROUND_TRIPS: u32 = 4;
/// No query is overdue sooner, because a healthy node on a busy machine may pause for almost this long.
const MIN_OVERDUE_DELAY: Duration = Duration::from_millis(300);
/// A query and its retries are abandoned after this long.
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

    /// Starts a task for every address that does not have one, and waits until each task is done or overdue. It does
    /// not wait for addresses that missed their last query.
    pub async fn poll(self: &Arc<Self>) {
        self.state.lock().last_poll_started_ms = self.now_ms();
        let mut receivers = Vec::new();
        for (address, target) in &mut self.state.lock().targets {
            if target.has_task {
                continue;
            }
            target.has_task = true;

            let (sender, receiver) = oneshot::channel();
            if !target.missed_last_query {
                receivers.push(receiver);
            }
            let poller = self.clone();
            let address = address.clone();
            spawn(async move {
                let mut waiting_poll = WaitingPoll { sender: Some(sender) };
                poller.poll_address(&address, &mut waiting_poll).await;
                if let Some(target) = poller.state.lock().targets.get_mut(&address) {
                    target.has_task = false;
                }
                waiting_poll.release();
            });
        }
        futures::future::join_all(receivers).await;
    }

    /// Fetches and records a node's status, and then its new events.
    async fn poll_address(&self, address: &str, waiting_poll: &mut WaitingPoll) {
        let status_query = || fetch_status(&self.cluster, address);
        let Some((response, exchange)) = self.send_with_retries(address, waiting_poll, status_query).await else {
            return;
        };
        let node = response.status.node;
        let last_event = {
            let mut state = self.state.lock();
            // If the node has meanwhile responded at another address, `update_targets` has removed this one.
            if !state.targets.contains_key(address) {
                return;
            }
            state.update_targets(address, &response);
            state.history.record_status(address, response, exchange);
            state.history.last_event(node)
        };

        let events_query = || fetch_new_events(&self.cluster, address, last_event.as_ref());
        let Some((mut events, exchange)) = self.send_with_retries(address, waiting_poll, events_query).await else {
            return;
        };
        let mut state = self.state.lock();
        if !state.targets.contains_key(address) {
            return;
        }
        state.history.record_events(node, &mut events, exchange);
        state.new_events.append(&mut events);
    }

    /// Sends a query. Once it is overdue, this records a miss, releases `waiting_poll` and retries in parallel.
    /// Returns the first response with its send and arrival times, or `None` after an error or [`QUERY_TIMEOUT`].
    async fn send_with_retries<T, F: Future<Output = Result<T, NodeRequestError>>>(
        &self,
        address: &str,
        waiting_poll: &mut WaitingPoll,
        send_query: impl Fn() -> F,
    ) -> Option<(T, Exchange)> {
        let started_ms = self.now_ms();
        let overdue_delay = self.state.lock().targets.get(address)?.overdue_delay();

        let attempt = || {
            let sent_at = now();
            let pending_response = send_query();
            async move {
                let result = pending_response.await;
                FinishedAttempt { sent_at, result }
            }
        };
        let retry_once_overdue = async {
            sleep(overdue_delay).await;
            self.state.lock().record_miss(address, started_ms, Miss::Overdue);
            waiting_poll.release();
            loop {
                if let Ok(finished) = timeout(overdue_delay, attempt()).await {
                    break finished;
                }
            }
        };
        let FinishedAttempt { sent_at, result } = tokio::select! {
            biased;
            first_attempt = timeout(QUERY_TIMEOUT, attempt()) => match first_attempt {
                Ok(finished) => finished,
                // The miss was already recorded when the query became overdue.
                Err(_timed_out) => return None,
            },
            finished = retry_once_overdue => finished,
        };
        let response = match result {
            Ok(response) => response,
            Err(error) => {
                self.state.lock().record_miss(address, started_ms, Miss::Failed(&error));
                return None;
            }
        };

        let mut state = self.state.lock();
        let target = state.targets.get_mut(address)?;
        // A failed node may hold a response back until it recovers. That wait says little about the link, so cap it.
        let round_trip = now().since(sent_at).min(overdue_delay * 2);
        target.record_round_trip(round_trip);
        target.missed_last_query = false;
        Some((response, Exchange { sent_ms: self.run_time_ms(sent_at), received_ms: self.now_ms() }))
    }
}

/// A task's handle to the call of [`NodePoller::poll`] that may be waiting for it.
struct WaitingPoll {
    sender: Option<oneshot::Sender<()>>,
}

impl WaitingPoll {
    /// Lets the poll stop waiting for this task. Further calls do nothing.
    fn release(&mut self) {
        if let Some(sender) = self.sender.take() {
            // Sending fails if the poll is not waiting, which is harmless.
            let _ = sender.send(());
        }
    }
}

struct FinishedAttempt<T> {
    sent_at: MonotonicTime,
    result: Result<T, NodeRequestError>,
}

#[derive(Clone, Copy)]
enum Miss<'a> {
    Overdue,
    Failed(&'a NodeRequestError),
}

/// The state that the polling tasks share with the observer.
#[derive(Default)]
pub(super) struct PollState {
    pub history: ClusterHistory,
    /// The events that have not been displayed yet.
    pub new_events: Vec<NodeEvent>,
    pub last_poll_started_ms: u64,
    /// The targets, by address.
    targets: BTreeMap<String, Target>,
}

impl PollState {
    /// Makes `address` the responding node's only address, and adds the addresses of its unreachable peers.
    fn update_targets(&mut self, address: &str, response: &ClockedStatus) {
        let node = response.status.node;
        self.targets.retain(|other_address, target| {
            let is_superseded = target.node == Some(node) && other_address != address;
            !is_superseded
        });
        self.targets.entry(address.to_owned()).or_default().node = Some(node);

        // All nodes of a cluster use the same scheme.
        let scheme = address.split("://").next().unwrap_or("http");
        for peer in &response.status.peers {
            if self.history.is_reachable(peer.node) || self.has_address_without_miss(peer.node) {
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

    fn has_address_without_miss(&self, node: NodeId) -> bool {
        self.targets.values().any(|target| target.node == Some(node) && !target.missed_last_query)
    }

    fn record_miss(&mut self, address: &str, sent_ms: u64, miss: Miss<'_>) {
        let Some(target) = self.targets.get_mut(address) else { return };
        target.missed_last_query = true;
        if let Some(node) = target.node {
            let was_refused = match miss {
                Miss::Overdue => false,
                // Another cluster can only have the port if this cluster's node is not running.
                Miss::Failed(NodeRequestError::Refused(problem)) => problem.code == ProblemCode::WrongCluster,
                Miss::Failed(error) => error.is_connection_refused(),
            };
            self.history.record_miss(node, address, sent_ms, was_refused);
        }
    }
}

/// An address at which a node may respond.
#[derive(Default)]
struct Target {
    node: Option<NodeId>,
    /// The smoothed round-trip time.
    round_trip: Duration,
    has_task: bool,
    /// Whether there was a miss since the last response.
    missed_last_query: bool,
}

impl Target {
    fn overdue_delay(&self) -> Duration {
        (self.round_trip * OVERDUE_ROUND_TRIPS).clamp(MIN_OVERDUE_DELAY, QUERY_TIMEOUT / 2)
    }

    /// Moves the smoothed round-trip time a quarter of the way toward `sample`.
    fn record_round_trip(&mut self, sample: Duration) {
        self.round_trip = (self.round_trip * 3 + sample) / 4;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn query_is_overdue_after_four_smoothed_round_trips_within_limits() {
        let mut target = Target::default();
        for (round_trip_ms, overdue_ms) in [(80, 300), (740, 800), (400, 1000), (9000, 5000)] {
            target.record_round_trip(Duration::from_millis(round_trip_ms));
            assert_eq!(target.overdue_delay(), Duration::from_millis(overdue_ms));
        }
    }
}
