//! The node protocol transport. This module manages outbound connections, and `listener.rs` handles inbound ones. A
//! node has one TLS connection per peer and [`PeerTrafficClass`]. Connections needed by elections or by a new leader
//! are opened eagerly (`dial_schedule.rs`), and the rest on first use.
//!
//! A node that starts over without its data is a new *incarnation* of the same node ID. A *member* is one incarnation
//! of a node. Connections lead to members, except before the first membership, when only node IDs are known.
//!
//! The [`FailureGate`] is closed while this node simulates a failure, and a link is *cut* during a simulated partition.
//! In the protocol's names, `Pieces` are the chunks of blobs.

pub mod dial;
pub use image_cloud_base::dns;
pub(crate) mod failure_gate;
pub mod faults;
pub(crate) mod framing;
pub mod lan_addresses;
pub mod log_position;
mod peer_pauses;
mod rate_limited_log;
pub(crate) mod tls;
mod tls_error;

mod connector;
mod dial_schedule;
mod handshake_state;
mod heartbeat;
mod heartbeat_throttle;
pub mod listener;
mod locator;
mod peer_addresses;
mod routes;
mod rpc;
#[cfg(test)]
mod tests;
mod watchdog;

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;

pub use self::dial::{DialError, probe};
pub use self::failure_gate::FailureGate;
pub use self::faults::NetworkFaults;
pub use self::handshake_state::OwnMembershipStatus;
pub use self::heartbeat_throttle::HeartbeatThrottle;
pub use self::routes::{PeerIncarnationKey, PeerRoutes};
pub use self::rpc::RpcError;
pub use self::tls::NodeTlsConfig;

use image_cloud_base::task::spawn;
use image_cloud_base::time;
use image_cloud_core::failure_detector::PortProbeOutcome;
use image_cloud_core::heartbeat_filter::{HeartbeatPlan, HeartbeatRate};
use image_cloud_core::membership::Membership;
use image_cloud_core::network_faults::MessageFaultVerdict;
use image_cloud_protocol::address::HostAndPort;
use image_cloud_protocol::blobs::{BlobRequest, BlobResponse};
use image_cloud_protocol::cluster_version::ClusterVersion;
use image_cloud_protocol::election::{ElectionMessage, Heartbeat};
use image_cloud_protocol::heartbeat_acks::HeartbeatAcks;
use image_cloud_protocol::id::{Incarnation, MemberId, NodeId};
use image_cloud_protocol::load::LoadReport;
use image_cloud_protocol::membership::{HandshakeNodeStatus, MemberAddresses};
use image_cloud_protocol::peer_frame::{
    HandshakeRejection, HeartbeatFrame, OpaqueBytes, PeerTrafficClass, PeerWireFrame, RaftConnectionKind,
};
use image_cloud_protocol::state_sync::{StateSync, StateSyncResponse};
use image_cloud_protocol::status::StaleData;

use self::connector::{PeerConnector, PeerDialContext, PeerEndpoint};
use self::dial::{DialTarget, DialTimeouts};
use self::dial_schedule::DialLimits;
use self::handshake_state::PeerRegistry;
use self::log_position::LogPositionSource;
use self::peer_addresses::PeerAddresses;
use self::rpc::{OutgoingFrame, SEND_QUEUE_CAPACITY};
use self::watchdog::probe_host;

/// Write timeout for a one-way message.
const SEND_TIMEOUT: Duration = Duration::from_millis(100);

/// The connection on which a follower forwards its clients' requests to the leader.
const FORWARDED_REQUESTS: PeerTrafficClass = PeerTrafficClass::Raft(RaftConnectionKind::Write);

/// Time within which a peer's host must respond. It exceeds the leader's default lease, because a cluster cannot
/// work with round trips longer than that anyway.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_millis(1_500);

/// Time within which a connection must be authenticated.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = DialTimeouts::patient(CONNECT_TIMEOUT).total;

/// Configuration for [`PeerPool`].
#[derive(Clone, Debug)]
pub struct TransportConfig {
    pub me: MemberId,
    /// The configured node protocol address of every other node. Used until the first membership exists, and then as a
    /// fallback when a member is unreachable at its registered address.
    pub peers: BTreeMap<NodeId, HostAndPort>,
    /// Timeout for a TCP connection (default: 1.5 s). With the TLS and protocol handshakes, it may take four times as
    /// long.
    pub connect_timeout: Duration,
    /// This node's certificate, private key and trusted CA.
    pub tls: NodeTlsConfig,
    /// Source of this node's log position and the positions that other members have acknowledged.
    pub logs: Arc<dyn LogPositionSource>,
}

/// A node's outbound connections. Clones share them, and they close when the last clone is dropped.
#[derive(Clone, Debug)]
pub struct PeerPool {
    shared: Arc<PeerPoolState>,
}

#[derive(Debug)]
struct PeerPoolState {
    gate: FailureGate,
    faults: NetworkFaults,
    dialer: PeerDialContext,
    configured_addresses: BTreeMap<NodeId, HostAndPort>,
    throttle: Mutex<HeartbeatThrottle>,
    peers: RwLock<PeerConnectionTable>,
    next_request_id: AtomicU64,
}

/// The connections to each peer in `routes`.
#[derive(Debug, Default)]
struct PeerConnectionTable {
    connections: BTreeMap<PeerIncarnationKey, PeerConnections>,
    routes: PeerRoutes,
}

/// The connections to one peer, which close on drop.
#[derive(Debug)]
struct PeerConnections {
    peer: PeerEndpoint,
    /// The latest heartbeat frame for this peer.
    heartbeat: watch::Sender<Option<Bytes>>,
    queues: BTreeMap<PeerTrafficClass, mpsc::Sender<OutgoingFrame>>,
    /// The heartbeat, watchdog and locator tasks. The other tasks exit when their queue closes.
    _tasks: JoinSet<()>,
}

impl PeerPool {
    /// Opens the connections to the configured nodes. Spawns tasks on the current tokio runtime.
    pub fn open(config: &TransportConfig, gate: FailureGate, faults: NetworkFaults) -> PeerPool {
        let dialer = PeerDialContext {
            local_id: config.me,
            connect_timeout: config.connect_timeout,
            tls: config.tls.clone(),
            raft_log: config.logs.clone(),
            registry: PeerRegistry::new(config.me),
            search_hosts: Arc::default(),
            limits: Arc::new(DialLimits::new(config.peers.len())),
        };
        let shared = PeerPoolState {
            gate,
            faults,
            dialer,
            configured_addresses: config.peers.clone(),
            throttle: Mutex::default(),
            peers: RwLock::default(),
            next_request_id: AtomicU64::new(1),
        };

        let routes = PeerRoutes::configured(config.peers.keys().copied());
        let mut connections = BTreeMap::new();
        for (&node, address) in &config.peers {
            let any_incarnation = None;
            let entry = shared.connect(node, any_incarnation, address);
            connections.insert((node, any_incarnation), entry);
        }
        *shared.peers.write() = PeerConnectionTable { routes, connections };
        PeerPool { shared: Arc::new(shared) }
    }

    /// Applies a membership, whose members and addresses take precedence over the configured ones. Members with an
    /// unchanged address keep their connections. Spawns tasks on the current tokio runtime.
    pub fn update_membership(&self, membership: &Membership) {
        let shared = &self.shared;
        let local_id = shared.dialer.local_id;
        let Some(routes) = PeerRoutes::from_membership(local_id, membership) else { return };
        let mut peers = shared.peers.write();
        // The connections that remain in `previous` close when this function returns.
        let mut previous = std::mem::take(&mut peers.connections);
        for (member, addresses) in &membership.addresses {
            let key = (member.node, Some(member.incarnation));
            // The routes contain every member except this node.
            if !routes.contains(key) {
                continue;
            }
            let entry = shared.reuse_or_connect(&mut previous, *member, &addresses.peer);
            if entry.peer.addresses.current() != addresses.peer {
                entry.peer.availability.reset_backoff();
            }
            entry.peer.addresses.register(&addresses.peer);
            peers.connections.insert(key, entry);
        }
        shared.dialer.limits.set_peer_count(peers.connections.len());
        peers.routes = routes;
        shared.faults.set_peers(membership.nodes().into_iter().filter(|node| *node != local_id.node));
    }

    /// Performs only a handshake with the node at `address` and returns its identity.
    ///
    /// # Errors
    /// Fails if the node is unreachable, is not `to`, or does not support `version`.
    pub(crate) async fn identify(
        &self,
        to: NodeId,
        address: HostAndPort,
        version: ClusterVersion,
        timeout: Duration,
    ) -> Result<HandshakeNodeStatus, DialError> {
        let target = DialTarget { node: to, incarnation: None, address, version };
        let connection =
            self.shared.dialer.connect(target, PeerTrafficClass::Admission, DialTimeouts::within(timeout)).await?;
        Ok(connection.introduction)
    }

    /// Returns the incarnation and addresses from the last successful handshake with `node`.
    pub(crate) fn peer_identity(&self, node: NodeId) -> Option<(MemberId, MemberAddresses)> {
        self.shared.dialer.registry.identity(node)
    }

    /// Returns the error from the last connection attempt to the current incarnation of `node`, or `None` if it
    /// succeeded.
    pub(crate) fn last_dial_error(&self, node: NodeId) -> Option<String> {
        let peers = self.shared.read_peers();
        let entry = peers.get(MessageDestination::Node(node))?;
        entry.peer.dial_error.lock().clone()
    }

    /// Subscribes to the set of members that have lost their data: they were replaced by another incarnation or are
    /// running on stale data.
    pub(crate) fn lost_members(&self) -> watch::Receiver<BTreeSet<MemberId>> {
        self.shared.dialer.registry.lost_members()
    }

    /// Subscribes to this node's membership status, which changes when a peer reports that it is not a member or has
    /// stale data.
    pub fn membership_status(&self) -> watch::Receiver<OwnMembershipStatus> {
        self.shared.dialer.registry.membership_status()
    }

    /// Marks this node's data as stale, as detected by a previous run.
    pub(crate) fn mark_stale(&self, stale_data: StaleData) {
        self.shared.dialer.registry.report_status(OwnMembershipStatus::StaleData(stale_data));
    }

    /// Records a heartbeat from `member`, which shows that its host is reachable.
    pub(crate) fn record_heartbeat(&self, member: MemberId) {
        let peers = self.shared.read_peers();
        if let Some(entry) = peers.get(MessageDestination::Member(member)) {
            entry.peer.watchdog.record_heartbeat();
        }
    }

    /// Records that `member` has connected from `source`. The member is evidently running, so its backoff ends. If it
    /// has moved, `locator.rs` looks for it at `source`.
    pub(crate) fn record_source(&self, member: MemberId, source: IpAddr) {
        let peers = self.shared.read_peers();
        if let Some(entry) = peers.get(MessageDestination::Member(member)) {
            entry.peer.availability.reset_backoff();
        }
        // The locator searches only for known members, so it needs the source only if the incarnation matches exactly.
        if let Some(entry) = peers.get_exact(member) {
            entry.peer.addresses.record_source(source);
        }
    }

    /// Sets further hosts at which to look for unreachable members.
    pub(crate) fn set_search_hosts(&self, hosts: Vec<IpAddr>) {
        *self.shared.dialer.search_hosts.lock() = hosts;
    }

    /// Whether `member` responds to a handshake at `address`. It may be this node itself, or a copy of it.
    pub(crate) async fn responds_at(&self, member: MemberId, address: &HostAndPort) -> bool {
        self.responds_within(member, address, DialTimeouts::within(self.shared.dialer.connect_timeout)).await
    }

    /// Like [`PeerPool::responds_at`], but with the longer timeouts of a regular connection. Use it only in the
    /// background, because it waits for the whole timeout if a node has opened its port but is not serving it yet.
    pub(crate) async fn eventually_responds_at(&self, member: MemberId, address: &HostAndPort) -> bool {
        self.responds_within(member, address, DialTimeouts::patient(self.shared.dialer.connect_timeout)).await
    }

    async fn responds_within(&self, member: MemberId, address: &HostAndPort, timeouts: DialTimeouts) -> bool {
        let version = self.shared.dialer.raft_log.cluster_version();
        let target = DialTarget { node: member.node, incarnation: None, address: address.clone(), version };
        match self.shared.dialer.connect(target, PeerTrafficClass::Admission, timeouts).await {
            Ok(connection) => connection.introduction.member == member,
            // The responder has this node's own ID, so it is this node or a copy of it.
            Err(DialError::Unwelcome { rejection: HandshakeRejection::SameNode { node }, .. }) => node == member.node,
            Err(_) => false,
        }
    }

    /// Sends a heartbeat to the peers in `plan`, limited to about one per second while muted. A slow peer receives only
    /// the latest one.
    pub fn heartbeat(&self, heartbeat: Heartbeat, report: LoadReport, acks: HeartbeatAcks, plan: &HeartbeatPlan) {
        let may_send = self.shared.throttle.lock().admit(time::now());
        if !may_send {
            return;
        }
        // A sparse heartbeat is for a peer that gets heartbeats less often, and tells that peer the interval.
        // Each of the two frames is encoded at most once, and only if a peer needs it.
        let full =
            LazyCell::new(|| encode_heartbeat(HeartbeatFrame::Heartbeat(heartbeat.clone(), report, acks.clone())));
        let sparse = LazyCell::new(|| {
            encode_heartbeat(HeartbeatFrame::SparseHeartbeat(
                heartbeat.clone(),
                report,
                acks.clone(),
                plan.sparse_interval,
            ))
        });
        for entry in self.shared.read_peers().connections.values() {
            let frame = match plan.rate(entry.peer.node) {
                Some(HeartbeatRate::Full) => full.clone(),
                Some(HeartbeatRate::Sparse) => sparse.clone(),
                None => None,
            };
            if frame.is_some() {
                entry.heartbeat.send_replace(frame);
            }
        }
    }

    /// Mutes or unmutes heartbeats. A muted node sends about one per second. A leader without a quorum mutes itself so
    /// that the other nodes can elect a new one. Other messages are unaffected.
    pub(crate) fn set_muted(&self, is_muted: bool) {
        self.shared.throttle.lock().set_muted(time::now(), is_muted);
    }

    /// Queues an election message without waiting for delivery.
    ///
    /// # Errors
    /// Returns [`RpcError::Busy`], [`RpcError::UnknownNode`] or [`RpcError::TooLong`] if the message cannot be
    /// queued.
    pub fn election(&self, to: NodeId, message: ElectionMessage) -> Result<(), RpcError> {
        if self.shared.gate.is_closed() {
            return Ok(());
        }
        let frame = framing::encode_frame(&PeerWireFrame::Election(message))?;
        self.enqueue(
            MessageDestination::Node(to),
            PeerTrafficClass::Control,
            OutgoingFrame { frame, waiter: None, timeout: SEND_TIMEOUT, client_request_arrival: None },
        )
    }

    /// Requests the state that this node missed from a peer.
    pub async fn state_sync(
        &self,
        to: NodeId,
        request: StateSync,
        timeout: Duration,
    ) -> Result<StateSyncResponse, RpcError> {
        let build_frame = |id| PeerWireFrame::StateSync { id, request };
        match self.call(MessageDestination::Node(to), PeerTrafficClass::Control, build_frame, timeout).await? {
            PeerWireFrame::StateSyncResponse { response, .. } => Ok(response),
            _ => Err(RpcError::UnexpectedResponse),
        }
    }

    /// Forwards a membership change to the leader. The request and response are JSON.
    pub(crate) async fn forward_membership_change(
        &self,
        to: NodeId,
        request: Vec<u8>,
        timeout: Duration,
    ) -> Result<Vec<u8>, RpcError> {
        let build_frame = |id| PeerWireFrame::Change { id, request: OpaqueBytes(request) };
        match self.call(MessageDestination::Node(to), PeerTrafficClass::Control, build_frame, timeout).await? {
            PeerWireFrame::ChangeResponse { response, .. } => Ok(response.0),
            _ => Err(RpcError::UnexpectedResponse),
        }
    }

    /// Sends an encoded Raft request and returns the response.
    pub async fn raft(
        &self,
        to: MemberId,
        kind: RaftConnectionKind,
        request: Vec<u8>,
        timeout: Duration,
    ) -> Result<Vec<u8>, RpcError> {
        let build_frame = |id| PeerWireFrame::Raft { id, request: OpaqueBytes(request) };
        match self.call(MessageDestination::Member(to), PeerTrafficClass::Raft(kind), build_frame, timeout).await? {
            PeerWireFrame::RaftResponse { response, .. } => Ok(response.0),
            _ => Err(RpcError::UnexpectedResponse),
        }
    }

    /// Sends a blob request to a peer.
    pub(crate) async fn blob_request(
        &self,
        to: MemberId,
        request: BlobRequest,
        timeout: Duration,
    ) -> Result<BlobResponse, RpcError> {
        // A replication request (`Take`) waits for blob chunks, so the chunks travel on a separate connection.
        let purpose =
            if matches!(request, BlobRequest::Take(_)) { PeerTrafficClass::Blob } else { PeerTrafficClass::Pieces };
        let build_frame = |id| PeerWireFrame::Blob { id, request };
        match self.call(MessageDestination::Member(to), purpose, build_frame, timeout).await? {
            PeerWireFrame::BlobResponse { response, .. } => Ok(response),
            _ => Err(RpcError::UnexpectedResponse),
        }
    }

    /// Returns the addresses that `member` advertises, provided it was last reached at the advertised node protocol
    /// address.
    pub(crate) fn verified_addresses(&self, member: MemberId) -> Option<MemberAddresses> {
        let (last_seen, addresses) = self.shared.dialer.registry.identity(member.node)?;
        let peers = self.shared.read_peers();
        let entry = peers.get_exact(member)?;
        let is_verified = last_seen == member && entry.peer.addresses.current() == addresses.peer;
        is_verified.then_some(addresses)
    }

    /// Checks whether a peer's port accepts connections, without sending any data. Always times out over a cut link.
    pub(crate) async fn probe(&self, to: NodeId, timeout: Duration) -> PortProbeOutcome {
        let address = {
            let peers = self.shared.read_peers();
            peers.get(MessageDestination::Node(to)).map(|entry| entry.peer.addresses.current())
        };
        let Some(address) = address else { return PortProbeOutcome::NoResponse };

        let delay = self.injected_probe_delay(to, timeout);
        tokio::time::sleep(delay).await;
        let remaining = timeout - delay;
        if remaining.is_zero() {
            return PortProbeOutcome::NoResponse;
        }
        probe(&address, remaining).await
    }

    /// Returns how long fault injection delays a probe. A lost probe takes the whole `timeout`.
    fn injected_probe_delay(&self, to: NodeId, timeout: Duration) -> Duration {
        let now = time::now();
        let verdict = self.shared.faults.verdict(now, to);
        if self.shared.faults.is_cut(to) {
            return timeout;
        }
        match verdict {
            MessageFaultVerdict::Drop => timeout,
            MessageFaultVerdict::Late { due } => due.since(now).min(timeout),
            MessageFaultVerdict::Pass => Duration::ZERO,
        }
    }

    pub(crate) fn faults(&self) -> &NetworkFaults {
        &self.shared.faults
    }

    /// Sends a request and waits for its response. `build_frame` receives the ID that the request must carry.
    async fn call(
        &self,
        to: MessageDestination,
        purpose: PeerTrafficClass,
        build_frame: impl FnOnce(u64) -> PeerWireFrame,
        timeout: Duration,
    ) -> Result<PeerWireFrame, RpcError> {
        let attempt = async {
            let result = self.send_and_wait(to, purpose, build_frame, timeout).await;
            if self.shared.gate.is_closed() || self.shared.faults.is_cut(to.node()) {
                // Behave as if the peer were unresponsive. A fast error would leak information across a cut link or to
                // a node that is simulating a failure. A response that arrived before the cut is discarded too.
                self.shared.faults.wait_until_healed(&self.shared.gate, to.node()).await;
                return Err(RpcError::Unreachable("the link was cut".to_owned()));
            }
            result
        };
        tokio::time::timeout(timeout, attempt).await.unwrap_or(Err(RpcError::Timeout(timeout)))
    }

    async fn send_and_wait(
        &self,
        to: MessageDestination,
        purpose: PeerTrafficClass,
        build_frame: impl FnOnce(u64) -> PeerWireFrame,
        timeout: Duration,
    ) -> Result<PeerWireFrame, RpcError> {
        let id = self.shared.next_request_id.fetch_add(1, Ordering::Relaxed);
        let (sender, receiver) = oneshot::channel();
        let request = build_frame(id);
        let is_forwarded = is_forwarded_request(purpose, &request);
        let frame = framing::encode_frame(&request)?;
        // The request may be large, and the response may take long.
        drop(request);
        // When forwarding a client's request, note when it arrived here. `rpc.rs` discards the request if this process
        // is suspended between then and sending it.
        let client_request_arrival = is_forwarded.then(crate::pause::request_arrival);
        self.enqueue(
            to,
            purpose,
            OutgoingFrame { frame, waiter: Some((id, sender)), timeout, client_request_arrival },
        )?;
        match receiver.await {
            Ok(result) => result.map_err(RpcError::Unreachable),
            Err(_) => Err(RpcError::Unreachable("the message was dropped".to_owned())),
        }
    }

    fn enqueue(
        &self,
        to: MessageDestination,
        purpose: PeerTrafficClass,
        outgoing: OutgoingFrame,
    ) -> Result<(), RpcError> {
        let peers = self.shared.read_peers();
        let entry = peers.get(to).ok_or(RpcError::UnknownNode)?;
        let queue = entry.queues.get(&purpose).ok_or(RpcError::UnknownNode)?;
        queue.try_send(outgoing).map_err(|_| RpcError::Busy)
    }
}

/// Whether a follower sends this frame for a client. It must not be executed after a pause of either node.
fn is_forwarded_request(purpose: PeerTrafficClass, frame: &PeerWireFrame) -> bool {
    purpose == FORWARDED_REQUESTS || matches!(frame, PeerWireFrame::Change { .. })
}

impl PeerPoolState {
    /// Starts the tasks that maintain the connections to one peer.
    fn connect(&self, node: NodeId, incarnation: Option<Incarnation>, address: &HostAndPort) -> PeerConnections {
        let expected_incarnation = match incarnation {
            Some(incarnation) => OnceLock::from(incarnation),
            None => OnceLock::new(),
        };
        let peer = PeerEndpoint {
            node,
            addresses: Arc::new(PeerAddresses::new(address.clone(), self.configured_addresses.get(&node))),
            incarnation: Arc::new(expected_incarnation),
            dial_error: Arc::default(),
            watchdog: Arc::default(),
            availability: Arc::default(),
        };
        let connector = |purpose| PeerConnector::new(&self.dialer, &peer, purpose, self.faults.clone());

        let mut tasks = JoinSet::new();
        let heartbeat = watch::Sender::new(None);
        tasks.spawn(heartbeat::run(connector(PeerTrafficClass::Heartbeat), self.gate.clone(), heartbeat.subscribe()));

        let watchdog = peer.watchdog.clone();
        let addresses = peer.addresses.clone();
        let timeout = self.dialer.connect_timeout;
        tasks.spawn(async move { watchdog.run(timeout, || probe_host(addresses.current(), timeout)).await });
        tasks.spawn(locator::run(self.dialer.clone(), peer.clone(), self.gate.clone(), self.faults.clone()));

        let raft_purposes = RaftConnectionKind::ALL.map(PeerTrafficClass::Raft);
        let other_purposes = [PeerTrafficClass::Control, PeerTrafficClass::Blob, PeerTrafficClass::Pieces];
        let mut queues = BTreeMap::new();
        for purpose in raft_purposes.into_iter().chain(other_purposes) {
            let (sender, receiver) = mpsc::channel(SEND_QUEUE_CAPACITY);
            spawn(rpc::run(connector(purpose), self.gate.clone(), receiver));
            queues.insert(purpose, sender);
        }
        PeerConnections { peer, heartbeat, queues, _tasks: tasks }
    }

    /// Returns the connections to `member`. Takes them out of `previous` if possible, and otherwise opens new ones.
    fn reuse_or_connect(
        &self,
        previous: &mut BTreeMap<PeerIncarnationKey, PeerConnections>,
        member: MemberId,
        address: &HostAndPort,
    ) -> PeerConnections {
        if let Some(entry) = previous.remove(&(member.node, Some(member.incarnation))) {
            return entry;
        }

        // Connections opened before the first membership have no incarnation. Reuse them if they lead to this member.
        let reached_other_incarnation =
            self.dialer.registry.identity(member.node).is_some_and(|(last_seen, _)| last_seen != member);
        if let Some(entry) = previous.remove(&(member.node, None)) {
            let leads_to_member = !reached_other_incarnation && entry.peer.addresses.current() == *address;
            if leads_to_member {
                let has_set_incarnation = entry.peer.incarnation.set(member.incarnation).is_ok();
                if has_set_incarnation {
                    return entry;
                }
            }
        }
        self.connect(member.node, Some(member.incarnation), address)
    }

    fn read_peers(&self) -> RwLockReadGuard<'_, PeerConnectionTable> {
        self.peers.read()
    }
}

fn encode_heartbeat(frame: HeartbeatFrame) -> Option<Bytes> {
    framing::encode_frame(&PeerWireFrame::HeartbeatWithAcks(frame)).ok().map(Bytes::from)
}

/// The destination of a message.
#[derive(Clone, Copy, Debug)]
enum MessageDestination {
    /// The node's current incarnation.
    Node(NodeId),
    /// A specific incarnation.
    Member(MemberId),
}

impl MessageDestination {
    fn node(self) -> NodeId {
        match self {
            MessageDestination::Node(node) => node,
            MessageDestination::Member(member) => member.node,
        }
    }
}

impl PeerConnectionTable {
    /// Returns the connections that carry messages to a destination.
    fn get(&self, to: MessageDestination) -> Option<&PeerConnections> {
        let key = match to {
            MessageDestination::Node(node) => self.routes.to_node(node),
            MessageDestination::Member(member) => self.routes.to_member(member),
        };
        self.connections.get(&key)
    }

    /// Returns the connections to exactly this incarnation. There are none before the first membership.
    fn get_exact(&self, member: MemberId) -> Option<&PeerConnections> {
        self.connections.get(&(member.node, Some(member.incarnation)))
    }
}
