//! State that the node actor shares with other threads: its view of the cluster, its events and its failure state.
//!
//! The *coordinator* is the elected leader. A node is *Failed* while it simulates a failure. In a *state sync*, a
//! recovering node fetches what it has missed from its peers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use image_cloud_base::time;
use image_cloud_protocol::election::{ElectionDetails, ElectionResult};
use image_cloud_protocol::event::NodeEventKind;
use image_cloud_protocol::heartbeat_acks::HeartbeatAcks;
use image_cloud_protocol::id::{MemberId, NodeId, Term};
use image_cloud_protocol::load::CandidateLoadParts;
use image_cloud_protocol::membership::MemberAddresses;
use image_cloud_protocol::reported_settings::ReportedSettings;
use image_cloud_protocol::status::{ElectedCoordinator, NodeHealthWarning, NodeResources, NodeState};
use image_cloud_protocol::time::MonotonicTime;
use parking_lot::Mutex;
use tokio::sync::{SetOnce, watch};

use super::event_log::EventLog;
use super::reachability::Reachability;
use super::worker_limit::WorkerLimit;
use crate::console;

/// The node's state and its current coordinator. The actor publishes every change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeLeadershipView {
    /// The state reported to clients.
    pub(crate) state: NodeState,
    pub(crate) term: Term,
    /// The confirmed coordinator, if one is known.
    pub(crate) coordinator: Option<ElectedCoordinator>,
}

/// State that the node actor shares with other threads.
#[derive(Debug)]
pub(crate) struct SharedNodeState {
    /// This node's ID and incarnation.
    pub member: MemberId,
    /// The node's HTTP address.
    pub address: SocketAddr,
    /// The addresses that this node advertises. For an initial member, they are recorded in the membership.
    pub addresses: MemberAddresses,
    pub events: EventLog,
    pub(crate) settings: ReportedSettings,
    pub(crate) worker_limit: Arc<WorkerLimit>,
    leadership: watch::Sender<NodeLeadershipView>,
    simulated_failures: AtomicU64,
    /// Number of images viewed through share links on this node.
    share_link_views: AtomicU64,
    /// Time at which the coordinator was lost (see `encode_leaderless_since`), or `HAS_COORDINATOR`.
    leaderless_since: AtomicU64,
    /// Arrival time of each peer's last heartbeat.
    last_heartbeats: Mutex<BTreeMap<MemberId, MonotonicTime>>,
    /// The acknowledgments for this node's next heartbeat.
    pub(crate) heartbeat_acks: Mutex<HeartbeatAcks>,
    /// The peers that report the same coordinator as this node, as of the actor's last tick.
    pub(crate) agreeing_peers: Mutex<BTreeSet<NodeId>>,
    /// The time in which a majority acknowledges this node's heartbeats, as of the actor's last tick.
    pub(crate) quorum_round_trip: Mutex<Option<Duration>>,
    pub(crate) reachability: Reachability,
    /// Whether the state sync is incomplete. The node may accept jobs nevertheless.
    pub(crate) is_syncing: AtomicBool,
    /// Set once this node knows that the log has reached [`ClusterVersion::OLDEST`]. It accepts no write before that.
    ///
    /// [`ClusterVersion::OLDEST`]: image_cloud_protocol::cluster_version::ClusterVersion::OLDEST
    pub(crate) write_gate: SetOnce<()>,
    auth_failure_logged_at: Mutex<Option<MonotonicTime>>,
    /// The breakdown of each candidate's load, for the latest elections that this node won.
    load_parts: Mutex<BTreeMap<ElectedCoordinator, Vec<CandidateLoadParts>>>,
    /// The latest resource measurements and the health warnings derived from them.
    pub signs: Mutex<(NodeResources, Vec<NodeHealthWarning>)>,
    /// Number of readiness probes and the time of the last one, used to detect a load balancer.
    pub asked_ready: Mutex<(u64, MonotonicTime)>,
}

/// Number of elections whose load parts are retained. It matches the length of the replicated election history.
const MAX_ELECTIONS: usize = 64;

const AUTH_FAILURE_LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The value of `leaderless_since` while a coordinator is known.
const HAS_COORDINATOR: u64 = 0;

impl SharedNodeState {
    pub fn new(member: MemberId, address: SocketAddr, advertised: MemberAddresses) -> Self {
        let view = NodeLeadershipView { state: NodeState::Recovering, term: Term(0), coordinator: None };
        let events = EventLog::new(member.node);
        let leaderless_since = AtomicU64::new(encode_leaderless_since(time::now()));
        SharedNodeState {
            member,
            address,
            addresses: advertised,
            events,
            settings: ReportedSettings::default(),
            worker_limit: Arc::default(),
            leadership: watch::Sender::new(view),
            simulated_failures: AtomicU64::new(0),
            share_link_views: AtomicU64::new(0),
            leaderless_since,
            last_heartbeats: Mutex::default(),
            heartbeat_acks: Mutex::default(),
            agreeing_peers: Mutex::default(),
            quorum_round_trip: Mutex::default(),
            reachability: Reachability::default(),
            is_syncing: AtomicBool::new(false),
            write_gate: SetOnce::new(),
            auth_failure_logged_at: Mutex::default(),
            load_parts: Mutex::default(),
            signs: Mutex::default(),
            asked_ready: Mutex::default(),
        }
    }

    pub fn node(&self) -> NodeId {
        self.member.node
    }

    pub fn view(&self) -> NodeLeadershipView {
        *self.leadership.borrow()
    }

    /// Returns the state that applies to requests that need the ledger. A node can be Active for jobs before its state
    /// sync is complete, but for these requests it is then still Recovering.
    pub(crate) fn ledger_state(&self) -> NodeState {
        match self.view().state {
            NodeState::Active if self.is_syncing.load(Ordering::Relaxed) => NodeState::Recovering,
            state => state,
        }
    }

    /// Subscribes to view changes.
    pub fn views(&self) -> watch::Receiver<NodeLeadershipView> {
        self.leadership.subscribe()
    }

    pub fn publish(&self, view: NodeLeadershipView) {
        self.leadership.send_if_modified(|old| {
            let is_new_failure = view.state == NodeState::Failed && old.state != NodeState::Failed;
            if is_new_failure {
                self.simulated_failures.fetch_add(1, Ordering::Release);
            }
            if view.coordinator.is_some() {
                self.leaderless_since.store(HAS_COORDINATOR, Ordering::Release);
            } else if old.coordinator.is_some() {
                self.leaderless_since.store(encode_leaderless_since(time::now()), Ordering::Release);
            }
            let changed = *old != view;
            *old = view;
            changed
        });
    }

    /// Returns the time at which the coordinator was lost, or `None` while one is known.
    pub fn leaderless_since(&self) -> Option<MonotonicTime> {
        decode_leaderless_since(self.leaderless_since.load(Ordering::Acquire))
    }

    /// Records a heartbeat from `member`.
    pub fn record_heartbeat(&self, member: MemberId, received_at: MonotonicTime) {
        self.last_heartbeats.lock().insert(member, received_at);
    }

    /// Returns this node and the members that sent a heartbeat in the last `window`.
    pub fn reachable_members(&self, window: Duration) -> BTreeSet<MemberId> {
        let now = time::now();
        let last_heartbeats = self.last_heartbeats.lock();
        let reachable = last_heartbeats
            .iter()
            .filter(|(_, received_at)| now.since(**received_at) < window)
            .map(|(member, _)| *member);
        reachable.chain([self.member]).collect()
    }

    /// Records the breakdown of each candidate's load in an election.
    pub fn record_load_parts(&self, winner: ElectedCoordinator, parts: Vec<CandidateLoadParts>) {
        let mut elections = self.load_parts.lock();
        elections.insert(winner, parts);
        if elections.len() > MAX_ELECTIONS {
            // The keys sort by term, so this removes the oldest election.
            elections.pop_first();
        }
    }

    /// Adds the recorded load parts, if any, to an election result.
    pub fn election_details(&self, result: ElectionResult) -> ElectionDetails {
        let load_parts = self.load_parts.lock().get(&result.coordinator).cloned().unwrap_or_default();
        ElectionDetails { result, load_parts }
    }

    pub(crate) fn reported_settings(&self) -> ReportedSettings {
        let mut settings = self.settings.clone();
        settings.worker_limit = self.worker_limit.get();
        settings
    }

    /// Returns the number of simulated failures so far.
    pub fn failures(&self) -> u64 {
        self.simulated_failures.load(Ordering::Acquire)
    }

    pub(crate) fn record_link_view(&self) {
        self.share_link_views.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of share link views that this node has served.
    pub(crate) fn link_views(&self) -> u64 {
        self.share_link_views.load(Ordering::Relaxed)
    }

    /// If the node is Failed, returns a future that resolves when the failure ends.
    pub fn until_failure_ends(&self) -> Option<BoxFuture<'static, ()>> {
        if self.view().state != NodeState::Failed {
            return None;
        }
        let mut views = self.leadership.subscribe();
        let failure_ended = async move {
            // An error means that the node is stopping, which also ends the wait.
            let _ = views.wait_for(|view| view.state != NodeState::Failed).await;
        };
        Some(failure_ended.boxed())
    }

    /// Resolves once the node is stopping.
    pub fn until_stopping(&self) -> BoxFuture<'static, ()> {
        let mut views = self.leadership.subscribe();
        async move {
            let _ = views.wait_for(|view| view.state == NodeState::Stopping).await;
        }
        .boxed()
    }

    /// Records an invalid admin token, at most once every ten seconds, so that a brute-force attempt cannot flood the
    /// event log.
    pub fn record_auth_failure(&self, client_ip: String) {
        let now = time::now();
        let mut logged_at = self.auth_failure_logged_at.lock();
        let is_due = logged_at.is_none_or(|previous| now.since(previous) >= AUTH_FAILURE_LOG_INTERVAL);
        if is_due {
            *logged_at = Some(now);
            self.record(log::Level::Warn, NodeEventKind::TokenRefused { from: client_ip });
        }
    }

    /// Records an event with the current term and state, and also writes it to the log.
    pub fn record(&self, level: log::Level, event: NodeEventKind) {
        let view = self.view();
        if console::is_concise() {
            console::show_event(self.node(), level, &event);
        } else {
            log::log!(level, "node {} term {} {}: {event}", self.node(), view.term, view.state);
        }
        self.events.push(view.term, view.state, event);
    }
}

/// Encodes a time as its microseconds plus one, so that no time is mistaken for `HAS_COORDINATOR`.
fn encode_leaderless_since(time: MonotonicTime) -> u64 {
    time.0 + 1
}

fn decode_leaderless_since(encoded: u64) -> Option<MonotonicTime> {
    if encoded == HAS_COORDINATOR { None } else { Some(MonotonicTime(encoded - 1)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shared_state() -> SharedNodeState {
        let address = SocketAddr::from(([127, 0, 0, 1], 8001));
        SharedNodeState::new(MemberId::from(1), address, MemberAddresses::new(address, address))
    }

    #[test]
    fn each_simulated_failure_counts_once() {
        let shared = shared_state();
        let mut counts = Vec::new();
        for state in [NodeState::Active, NodeState::Failed, NodeState::Failed, NodeState::Recovering, NodeState::Failed]
        {
            shared.publish(NodeLeadershipView { state, ..shared.view() });
            counts.push(shared.failures());
        }
        assert_eq!(counts, [0, 1, 1, 1, 2]);
    }

    #[test]
    fn new_term_without_a_coordinator_does_not_restart_the_leaderless_time() {
        let shared = shared_state();
        let lost_at = MonotonicTime::from_millis(123_456);
        shared.leaderless_since.store(encode_leaderless_since(lost_at), Ordering::Release);
        shared.publish(NodeLeadershipView { term: Term(2), ..shared.view() });
        assert_eq!(shared.leaderless_since(), Some(lost_at));
    }

    #[test]
    fn load_parts_of_the_latest_elections_are_retained() {
        let shared = shared_state();
        for term in 1..=66 {
            shared.record_load_parts(ElectedCoordinator { term: Term(term), node: NodeId(1) }, Vec::new());
        }
        let terms: Vec<u64> = shared.load_parts.lock().keys().map(|winner| winner.term.0).collect();
        assert_eq!(terms, (3..=66).collect::<Vec<u64>>());
    }
}
