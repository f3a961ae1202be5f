//! The server side of the node protocol. A peer must authenticate before a deadline, or its connection is closed with a
//! single log line.
//!
//! A connection has three phases. TLS identifies the peer's node. The peer then sends a *preamble* with the cluster
//! version and a *hello* with its identity and the connection's purpose, which this node accepts or rejects. After
//! that, `frames.rs` passes each frame to the [`PeerMessageHandler`].
//!
//! The [`FailureGate`] is closed while this node simulates a failure, and a link is *cut* during a simulated partition.
//! In both cases, the peer must see only silence.
//!
//! A node has *stale data* if its log lacks entries that it once acknowledged. A node is *paused* while its process or
//! computer is suspended. An `Arrival` marks a moment, so that one can later ask whether there was a pause since.

mod frames;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::future::Future;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use image_cloud_base::config::max_supported_version;
use image_cloud_base::time;
use image_cloud_core::membership::Membership;
use image_cloud_core::membership::connection_policy::{AckedLogPositions, AdmissionContext, should_disconnect};
use image_cloud_protocol::blobs::{BlobRequest, BlobResponse};
use image_cloud_protocol::cluster_version::ClusterVersion;
use image_cloud_protocol::election::ElectionMessage;
use image_cloud_protocol::id::{MemberId, NodeId};
use image_cloud_protocol::membership::{HandshakeNodeStatus, MemberAddresses};
use image_cloud_protocol::peer_frame;
use image_cloud_protocol::peer_frame::{
    HandshakeRejection, MAX_HANDSHAKE_BYTES, PeerHandshakeRequest, PeerHandshakeResponse, PeerHeartbeat,
    PeerTrafficClass, VersionMismatchError,
};
use image_cloud_protocol::state_sync::{StateSync, StateSyncResponse};
use image_cloud_protocol::time::MonotonicTime;
use parking_lot::Mutex;
use thiserror::Error;
use tokio::io::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, oneshot, watch};

use crate::console::detail;
use crate::supervisor::isolate_future;
use crate::transport::faults::NetworkFaults;
use crate::transport::framing::{FrameReader, PeerProtocolError, encode_frame, write_with_timeout};
use crate::transport::log_position::LogPositionSource;
use crate::transport::peer_addresses::is_own_network_address;
use crate::transport::peer_pauses::PeerPauses;
use crate::transport::rate_limited_log::WarningLimiter;
use crate::transport::tls::{AuthenticatedStream, NodeTlsConfig, PeerTlsStream, TlsHandshakeError};
use crate::transport::{FailureGate, OwnMembershipStatus};

/// The connection is closed if writing a response takes longer than this.
const WRITE_TIMEOUT: Duration = Duration::from_secs(1);

/// Delay after a failed `accept`, e.g. when file descriptors are exhausted.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Handles messages from peers. Methods must not block.
pub trait PeerMessageHandler: Send + Sync + 'static {
    fn heartbeat(&self, received: PeerHeartbeat);

    /// Called when `member` has opened a connection from `source`.
    fn connected(&self, _member: MemberId, _source: IpAddr) {}

    /// Called when the current heartbeat connection from `member` closes.
    fn closed(&self, member: MemberId);

    fn election(&self, from: MemberId, message: ElectionMessage);

    /// Handles a state sync request from a recovering node.
    fn state_sync(&self, request: StateSync) -> impl Future<Output = StateSyncResponse> + Send;

    /// Handles a membership change forwarded to this node as the leader. The request and response are JSON.
    fn change(&self, request: Vec<u8>) -> impl Future<Output = Vec<u8>> + Send;

    /// Handles a Raft request. `from` is the authenticated sender.
    fn raft(&self, from: MemberId, request: Vec<u8>) -> impl Future<Output = Vec<u8>> + Send;

    /// Handles a blob request.
    fn blob_request(&self, from: MemberId, request: BlobRequest) -> impl Future<Output = BlobResponse> + Send;
}

#[derive(Clone, Debug)]
pub struct PeerListenerConfig {
    pub me: MemberId,
    /// This node's addresses, advertised in the handshake.
    pub addresses: MemberAddresses,
    /// All configured nodes, including this one. They are admitted until the first membership exists. Empty on a
    /// joining node that has no configured peers, which admits any node of the cluster.
    pub nodes: Vec<NodeId>,
    pub membership: watch::Receiver<Membership>,
    /// This node's status as reported by its peers. A node with stale data rejects all connections.
    pub own_status: watch::Receiver<OwnMembershipStatus>,
    /// Source of this node's log position and the positions that peers have acknowledged.
    pub logs: Arc<dyn LogPositionSource>,
    /// Maximum number of concurrent connections (default: 256). Further connections wait in the accept backlog.
    pub connections: usize,
    /// Handshake timeout, including TLS (default: 6 s).
    pub greeting_timeout: Duration,
    /// This node's certificate, private key and trusted CA.
    pub tls: NodeTlsConfig,
}

type PeerFrameReader = FrameReader<ReadHalf<PeerTlsStream>>;
type PeerWriteHalf = WriteHalf<PeerTlsStream>;

/// The reason an inbound connection was closed.
#[derive(Debug, Error)]
enum ConnectionCloseReason {
    #[error(transparent)]
    Wire(#[from] PeerProtocolError),
    #[error("peer did not complete the handshake within {} ms", .0.as_millis())]
    HandshakeTimeout(Duration),
    #[error("local Raft instance did not respond within {} ms", .0.as_millis())]
    RaftStalled(Duration),
    #[error("{0}")]
    Rejected(HandshakeRejection),
    #[error("unexpected {frame_type} on a {purpose} connection")]
    UnexpectedFrame { frame_type: &'static str, purpose: PeerTrafficClass },
    #[error("the link to node {0} is cut")]
    LinkCut(NodeId),
    #[error("peer is no longer a member")]
    Evicted,
    #[error("heartbeat claims to be from {claimed}, but the connection is authenticated as {authenticated}")]
    IdentityMismatch { claimed: MemberId, authenticated: MemberId },
}

enum HandshakeOutcome {
    Accepted(PeerHandshakeRequest),
    CloseWithoutWarning,
}

struct PeerListener<I> {
    config: PeerListenerConfig,
    gate: FailureGate,
    faults: NetworkFaults,
    handler: Arc<I>,
    /// One slot per peer and purpose, so that a single peer cannot use up all connections. A new connection replaces
    /// the old one: the peer detects a lost connection first, so the newer one is the one in use.
    slots: Mutex<BTreeMap<(MemberId, PeerTrafficClass), ConnectionSlot>>,
    peer_pauses: PeerPauses,
    /// Warnings about authenticated peers. Unauthenticated ones are rate-limited separately so that they cannot crowd
    /// these out.
    peer_warnings: WarningLimiter,
    unauthenticated_warnings: WarningLimiter,
}

/// The current connection for a peer and purpose.
struct ConnectionSlot {
    connection_id: u64,
    /// Nothing is ever sent. Replacing the slot drops this sender, which wakes the connection's task and ends it.
    _close_on_drop: oneshot::Sender<()>,
}

/// Accepts connections until the returned future is dropped. Spawns tasks on the tokio runtime that polls it.
pub async fn serve<I: PeerMessageHandler>(
    socket: TcpListener,
    config: PeerListenerConfig,
    gate: FailureGate,
    faults: NetworkFaults,
    handler: Arc<I>,
) {
    let permits = Arc::new(Semaphore::new(config.connections));
    let listener = Arc::new(PeerListener {
        config,
        gate,
        faults,
        handler,
        slots: Mutex::default(),
        peer_pauses: PeerPauses::default(),
        peer_warnings: WarningLimiter::default(),
        unauthenticated_warnings: WarningLimiter::default(),
    });
    // Dropping the future drops this set, which aborts the tasks.
    let mut tasks = tokio::task::JoinSet::new();
    for connection_id in 0.. {
        let Ok(permit) = permits.clone().acquire_owned().await else { return };
        // Remove the finished tasks from the set.
        while tasks.try_join_next().is_some() {}
        match socket.accept().await {
            Ok((stream, remote_addr)) => {
                let listener = listener.clone();
                tasks.spawn(async move {
                    // Peers forward the requests of clients, so a panic closes only this connection.
                    isolate_future(listener.handle_connection(stream, remote_addr, connection_id)).await;
                    drop(permit);
                });
            }
            Err(error) => {
                log::warn!("node {}: cannot accept a node connection: {error}", listener.config.me.node);
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

impl<I: PeerMessageHandler> PeerListener<I> {
    async fn handle_connection(&self, stream: TcpStream, remote_addr: SocketAddr, connection_id: u64) {
        if stream.set_nodelay(true).is_err() {
            return;
        }
        if self.gate.is_closed() {
            // During a simulated failure, accept the connection but never respond.
            discard_until(FrameReader::new(stream).discard(), self.gate.wait_until_open()).await;
            return;
        }

        let start = time::now();
        // The peer has stale data if its log ends before the position that it has acknowledged. It reads the end of its
        // log after the TLS handshake, so read the acknowledged positions before that. Otherwise, an entry that is
        // acknowledged between the two reads would look lost.
        let acked_positions = self.config.logs.confirmed().await;
        let Some(AuthenticatedStream { stream, node }) = self.authenticate(stream, remote_addr).await else { return };
        // The peer sends requests only after the handshake, so none on this connection can be older than this moment.
        let opened_at = self.peer_pauses.observe(node).fresh_arrival();
        let (reader, mut writer) = tokio::io::split(stream);
        let mut reader = FrameReader::new(reader);
        let hello = match self.handshake(node, &acked_positions, start, &mut reader, &mut writer).await {
            Ok(HandshakeOutcome::Accepted(hello)) => hello,
            Ok(HandshakeOutcome::CloseWithoutWarning) => return,
            // Over a cut link, the peer must not see anything, not even the connection closing.
            Err(reason) if self.gate.is_closed() || matches!(reason, ConnectionCloseReason::LinkCut(_)) => {
                discard_until(reader.discard(), self.faults.wait_until_healed(&self.gate, node)).await;
                return;
            }
            Err(reason) if self.is_caused_by_replay(&reason) || reason.is_disconnect() => return,
            Err(reason) => {
                let local_id = self.config.me.node;
                let warning_kind = reason.to_string();
                self.peer_warnings.warn_closed(local_id, remote_addr, warning_kind, "a connection", &reason);
                return;
            }
        };

        self.handler.connected(hello.member, remote_addr.ip().to_canonical());
        let key = (hello.member, hello.purpose);
        let (close_on_drop, slot_replaced) = oneshot::channel();
        self.slots.lock().insert(key, ConnectionSlot { connection_id, _close_on_drop: close_on_drop });
        let result = tokio::select! {
            result = self.serve_frames(&hello, opened_at, reader, writer) => result,
            _ = slot_replaced => Ok(()),
            () = self.wait_for_eviction(&hello) => Err(ConnectionCloseReason::Evicted),
        };
        self.log_disconnect(&hello, remote_addr, result);

        self.finish_connection(&hello, connection_id);
    }

    /// Releases the slot of a closed connection. Notifies the handler if the peer now has no heartbeat connection.
    fn finish_connection(&self, hello: &PeerHandshakeRequest, connection_id: u64) {
        let is_latest = self.release_slot((hello.member, hello.purpose), connection_id);
        // In a real partition, this node would not see the connection close either.
        let is_isolated = self.gate.is_closed() || self.faults.is_cut(hello.member.node);
        if hello.purpose == PeerTrafficClass::Heartbeat && is_latest && !is_isolated {
            self.handler.closed(hello.member);
        }
    }

    /// Logs the end of an established connection. Anything but an ordinary disconnect is a warning.
    fn log_disconnect(
        &self,
        hello: &PeerHandshakeRequest,
        remote_addr: SocketAddr,
        result: Result<(), ConnectionCloseReason>,
    ) {
        let local_id = self.config.me.node;
        match result.err().filter(|reason| !reason.is_disconnect()) {
            None => {
                detail!(Debug, "node {local_id}: the {} connection of node {} ended", hello.purpose, hello.member);
            }
            Some(reason) if self.is_caused_by_replay(&reason) => {
                detail!(Debug, "node {local_id}: closed a connection of node {} while catching up", hello.member);
            }
            Some(reason) => {
                let description = format!("the {} connection of node {}", hello.purpose, hello.member);
                let warning_kind = format!("{description}: {reason}");
                self.peer_warnings.warn_closed(local_id, remote_addr, warning_kind, &description, &reason);
            }
        }
    }

    /// Whether the peer is only missing from an old membership. A joining node replays the memberships from before its
    /// own admission, which lack the later members. Those reconnect once it has caught up.
    fn is_caused_by_replay(&self, reason: &ConnectionCloseReason) -> bool {
        let is_about_membership = matches!(
            reason,
            ConnectionCloseReason::Evicted | ConnectionCloseReason::Rejected(HandshakeRejection::NotAMember { .. })
        );
        is_about_membership && !self.config.membership.borrow().addresses.contains_key(&self.config.me)
    }

    /// Releases the slot. Returns `false` if a newer connection holds it, in which case this disconnect does not
    /// indicate a peer failure.
    fn release_slot(&self, key: (MemberId, PeerTrafficClass), connection_id: u64) -> bool {
        let mut slots = self.slots.lock();
        let is_latest = slots.get(&key).is_some_and(|slot| slot.connection_id == connection_id);
        if is_latest {
            slots.remove(&key);
        }
        is_latest
    }

    /// Performs the TLS handshake. Returns `None` if the peer is rejected, which is logged, or disconnects,
    /// as probes and stopping nodes do.
    async fn authenticate(&self, stream: TcpStream, remote_addr: SocketAddr) -> Option<AuthenticatedStream> {
        let timeout = self.config.greeting_timeout;
        let Ok(tls_result) = tokio::time::timeout(timeout, self.config.tls.accept(stream)).await else {
            let reason = ConnectionCloseReason::HandshakeTimeout(timeout);
            let warning_kind = "mute".to_owned();
            self.warn_unauthenticated(remote_addr, warning_kind, &reason);
            return None;
        };
        match tls_result {
            Ok(accepted) => accepted,
            Err(rejected) => {
                let is_disconnect = matches!(rejected.why, TlsHandshakeError::Io(_));
                if !is_disconnect && !may_be_local_search(remote_addr.ip(), &rejected.why) {
                    self.warn_unauthenticated(remote_addr, rejected.why.kind(), &rejected.why);
                }
                rejected.close_gracefully(WRITE_TIMEOUT).await;
                None
            }
        }
    }

    /// Logs a failed TLS handshake. `kind` is not logged, but identifies repeats of the same warning.
    fn warn_unauthenticated(&self, remote_addr: SocketAddr, kind: String, reason: &dyn Display) {
        self.unauthenticated_warnings.warn_closed(self.config.me.node, remote_addr, kind, "a connection", reason);
    }

    /// Reads the hello, and responds by accepting or rejecting the peer.
    async fn handshake(
        &self,
        certified_id: NodeId,
        acked_positions: &AckedLogPositions,
        start: MonotonicTime,
        reader: &mut PeerFrameReader,
        writer: &mut PeerWriteHalf,
    ) -> Result<HandshakeOutcome, ConnectionCloseReason> {
        let timeout = self.config.greeting_timeout;
        let cluster_version = self.config.logs.cluster_version();
        let remaining = timeout.saturating_sub(time::now().since(start));
        let Ok(received) = tokio::time::timeout(remaining, read_hello(reader, writer, cluster_version)).await else {
            return Err(ConnectionCloseReason::HandshakeTimeout(timeout));
        };
        let Some((version, hello)) = received? else { return Ok(HandshakeOutcome::CloseWithoutWarning) };

        if self.faults.is_cut(hello.member.node) {
            return Err(ConnectionCloseReason::LinkCut(hello.member.node));
        }
        let rejection = self.reason_to_reject(&hello, certified_id, acked_positions);
        let verdict = match &rejection {
            None => {
                let Ok((_, last_log)) = tokio::time::timeout(timeout, self.config.logs.end()).await else {
                    return Err(ConnectionCloseReason::RaftStalled(timeout));
                };
                let status =
                    HandshakeNodeStatus { member: self.config.me, addresses: self.config.addresses.clone(), last_log };
                PeerHandshakeResponse::Accepted(status)
            }
            Some(rejection) => PeerHandshakeResponse::Refused(rejection.clone()),
        };
        let mut response = peer_frame::preamble(version).to_vec();
        response.extend(encode_frame(&verdict).map_err(PeerProtocolError::from)?);
        write_with_timeout(writer, &response, WRITE_TIMEOUT).await.map_err(PeerProtocolError::from)?;

        match rejection {
            None => Ok(HandshakeOutcome::Accepted(hello)),
            // A node that has moved dials its own addresses to check them, so reaching itself is no error.
            Some(HandshakeRejection::SameNode { .. }) if hello.purpose == PeerTrafficClass::Admission => {
                Ok(HandshakeOutcome::CloseWithoutWarning)
            }
            Some(rejection) => Err(ConnectionCloseReason::Rejected(rejection)),
        }
    }

    fn reason_to_reject(
        &self,
        hello: &PeerHandshakeRequest,
        certified_id: NodeId,
        acked_positions: &AckedLogPositions,
    ) -> Option<HandshakeRejection> {
        let PeerListenerConfig { me, nodes, membership, own_status, .. } = &self.config;
        let stale_data = own_status.borrow().stale_data();
        AdmissionContext { me: *me, nodes, membership: &membership.borrow(), confirmed: acked_positions, stale_data }
            .check_handshake(hello, certified_id)
    }

    /// Resolves when the peer must be disconnected, either because it was removed or because this node's data is stale.
    /// A removed peer is notified when its next handshake is rejected.
    async fn wait_for_eviction(&self, hello: &PeerHandshakeRequest) {
        let mut membership = self.config.membership.clone();
        let mut own_status = self.config.own_status.clone();
        let removed = membership.wait_for(|membership| should_disconnect(membership, hello));
        let stale_data = own_status.wait_for(|status| status.stale_data().is_some());
        // A wait fails if its channel closes. That is no reason to evict the peer, so the `Ok` patterns ignore it and
        // the other wait continues. This matters when stale data is detected, because Raft then stops and closes the
        // membership channel.
        let is_evicted = tokio::select! {
            Ok(_) = removed => true,
            Ok(_) = stale_data => true,
            else => false,
        };
        if !is_evicted {
            // Both channels have closed, so no eviction can follow.
            std::future::pending::<()>().await;
        }
    }
}

impl ConnectionCloseReason {
    /// Whether the peer only closed the connection, as a node does at any point when it stops.
    fn is_disconnect(&self) -> bool {
        matches!(self, ConnectionCloseReason::Wire(PeerProtocolError::Io(_) | PeerProtocolError::Truncated))
    }
}

/// Whether a failed TLS handshake may come from a node that is looking for a peer on this computer. Such a node may
/// reach the wrong node or itself. That needs no warning, because the dialing side logs any real fault.
fn may_be_local_search(source: IpAddr, error: &TlsHandshakeError) -> bool {
    is_own_network_address(source) || (source.is_loopback() && error.is_unknown_to_peer())
}

/// Reads the peer's cluster version and hello. Returns `None` if the peer disconnects or uses an older version.
async fn read_hello(
    reader: &mut PeerFrameReader,
    writer: &mut PeerWriteHalf,
    cluster_version: ClusterVersion,
) -> Result<Option<(ClusterVersion, PeerHandshakeRequest)>, PeerProtocolError> {
    let Some(version) = reader.preamble().await? else { return Ok(None) };
    if (cluster_version..=max_supported_version()).contains(&version) {
        let Some(hello) = reader.message(MAX_HANDSHAKE_BYTES).await? else { return Ok(None) };
        return Ok(Some((version, hello)));
    }

    // Send the current version. A peer that has used an older one redials if it supports the current one.
    write_with_timeout(writer, &peer_frame::preamble(cluster_version), WRITE_TIMEOUT).await?;
    if version < cluster_version {
        return Ok(None);
    }
    Err(VersionMismatchError::TooOldHere { cluster: version }.into())
}

/// Discards a connection's input until a simulated fault ends. The caller then closes the connection, so that the peer
/// can redial without waiting for its handshake timeout.
async fn discard_until(discard: impl Future<Output = ()>, fault_ended: impl Future<Output = ()>) {
    tokio::select! {
        () = discard => {}
        () = fault_ended => {}
    }
}
