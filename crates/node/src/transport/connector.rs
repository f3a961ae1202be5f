//! Outbound connection management for one peer: reconnect backoff and logging of state changes.
//!
//! An *incarnation* is a node with one particular data directory. A node has *stale data* if its log lacks entries that
//! it once acknowledged, e.g. because it runs on an old copy of that directory.
//!
//! In the protocol's names, `Unwelcome` is a rejected handshake.

use std::net::IpAddr;
use std::sync::{Arc, Once, OnceLock};
use std::time::Duration;

use image_cloud_base::config::max_supported_version;
use image_cloud_base::time;
use image_cloud_protocol::address::HostAndPort;
use image_cloud_protocol::cluster_version::ClusterVersion;
use image_cloud_protocol::id::{Incarnation, LogPosition, MemberId, NodeId, Term};
use image_cloud_protocol::membership::HandshakeNodeStatus;
use image_cloud_protocol::peer_frame::{HandshakeRejection, PeerTrafficClass, VersionMismatchError};
use image_cloud_protocol::status::StaleData;
use image_cloud_protocol::time::MonotonicTime;
use parking_lot::Mutex;
use tokio::sync::OwnedSemaphorePermit;

use crate::transport::dial::{DialError, DialTarget, DialTimeouts, OutboundPeerConnection, dial_within};
use crate::transport::dial_schedule::{DialLimits, PeerAvailability};
use crate::transport::failure_gate::FailureGate;
use crate::transport::faults::{FaultInjector, NetworkFaults};
use crate::transport::framing::PeerProtocolError;
use crate::transport::handshake_state::PeerRegistry;
use crate::transport::log_position::LogPositionSource;
use crate::transport::peer_addresses::PeerAddresses;
use crate::transport::tls::NodeTlsConfig;
use crate::transport::tls_error::PeerTlsFailure;
use crate::transport::watchdog::PeerWatchdog;

/// Minimum time between a successful attempt and the next. If two processes run as the same node, each one's connection
/// evicts the other's, and they would otherwise reconnect in a tight loop.
const RECONNECT_DELAY: Duration = Duration::from_millis(200);

/// The delay after a first rejection. It is short because a peer rejects a new member only until the peer has received
/// the log entry that adds the member.
const MIN_REJECTION_DELAY: Duration = Duration::from_millis(20);

/// The delay doubles with each further rejection, at most this many times.
const MAX_REJECTION_DOUBLINGS: u32 = 8;

/// Opens and reopens the connection to one peer for one purpose.
#[derive(Debug)]
pub(crate) struct PeerConnector {
    pub peer_id: NodeId,
    pub purpose: PeerTrafficClass,
    pub faults: NetworkFaults,
    pub availability: Arc<PeerAvailability>,
    dialer: PeerDialContext,
    addresses: Arc<PeerAddresses>,
    /// The peer's incarnation, set once it appears in a membership.
    incarnation: Arc<OnceLock<Incarnation>>,
    dial_error: Arc<Mutex<Option<String>>>,
    watchdog: Arc<PeerWatchdog>,
    /// The address and time of the last successful attempt.
    connected_to: HostAndPort,
    connected_at: MonotonicTime,
    /// Number of consecutive rejections and handshake errors. They may affect only this connection, so they do not
    /// delay the other connections to the peer.
    rejections: u32,
    next_attempt: MonotonicTime,
    /// The last logged error, used to suppress repeats.
    last_logged_error: Option<String>,
}

/// Configuration and state shared by all of this node's outbound connections.
#[derive(Clone, Debug)]
pub(crate) struct PeerDialContext {
    pub local_id: MemberId,
    pub connect_timeout: Duration,
    pub tls: NodeTlsConfig,
    /// Provides the log positions and the cluster version for the handshake.
    pub raft_log: Arc<dyn LogPositionSource>,
    pub registry: PeerRegistry,
    /// Hosts at which to look for unreachable peers.
    pub search_hosts: Arc<Mutex<Vec<IpAddr>>>,
    pub limits: Arc<DialLimits>,
}

impl PeerDialContext {
    /// Connects within `timeouts`, or twice that if it must redial with a newer cluster version.
    ///
    /// If this node is the leader, it rejects a peer with stale data, because Raft would send that peer the wrong
    /// entries.
    pub async fn connect(
        &self,
        target: DialTarget,
        purpose: PeerTrafficClass,
        timeouts: DialTimeouts,
    ) -> Result<OutboundPeerConnection, DialError> {
        let acked_positions = self.raft_log.confirmed().await;
        let own_stale_data = self.registry.membership_status().borrow().stale_data();
        let address = target.address.clone();
        let dial =
            |target| dial_within(&self.tls, self.local_id, target, purpose, timeouts, self.log_end(own_stale_data));

        let connection = match dial(target.clone()).await {
            Ok(connection) => connection,
            Err(error) => {
                let Some(version) = version_for_redial(&error) else { return Err(error) };
                dial(DialTarget { version, ..target }).await?
            }
        };

        let HandshakeNodeStatus { member, last_log, .. } = connection.introduction;
        // The check excuses a short log if the peer is in a later term, because a newer leader may have truncated it.
        // The handshake response has no term, so such a peer is rejected too. That is harmless: this node is then no
        // longer the leader, and stops checking once it finds out.
        let unknown_term = Term::default();
        match acked_positions.check_stale_data(member, unknown_term, last_log) {
            Some(rejection) => Err(DialError::Unwelcome { address, rejection }),
            None => Ok(connection),
        }
    }

    /// Returns the term and the last log position to report in the handshake.
    async fn log_end(&self, stale_data: Option<StaleData>) -> (Term, LogPosition) {
        match stale_data {
            // A node with stale data keeps connecting so that it can detect its removal. Its Raft instance has stopped,
            // so it reports no term, and the position at which its log ended (`has`).
            Some(stale_data) => (Term::default(), stale_data.has),
            None => self.raft_log.end().await,
        }
    }
}

/// The remote end of a connection.
#[derive(Clone, Debug)]
pub(crate) struct PeerEndpoint {
    pub node: NodeId,
    pub addresses: Arc<PeerAddresses>,
    pub incarnation: Arc<OnceLock<Incarnation>>,
    /// The error of the last attempt to open the heartbeat connection. Each incarnation has its own, so that a
    /// replacement does not inherit its predecessor's error.
    pub dial_error: Arc<Mutex<Option<String>>>,
    pub watchdog: Arc<PeerWatchdog>,
    pub availability: Arc<PeerAvailability>,
}

impl PeerConnector {
    pub fn new(
        dialer: &PeerDialContext,
        peer: &PeerEndpoint,
        purpose: PeerTrafficClass,
        faults: NetworkFaults,
    ) -> Self {
        let PeerEndpoint { node, addresses, incarnation, dial_error, watchdog, availability } = peer.clone();
        PeerConnector {
            peer_id: node,
            purpose,
            faults,
            availability,
            dialer: dialer.clone(),
            connected_to: addresses.current(),
            addresses,
            incarnation,
            dial_error,
            watchdog,
            connected_at: MonotonicTime(0),
            rejections: 0,
            next_attempt: MonotonicTime(0),
            last_logged_error: None,
        }
    }

    /// Creates a fault injector for a connection to this peer.
    pub fn fault_injector(&self) -> FaultInjector {
        FaultInjector::new(self.faults.clone(), self.peer_id)
    }

    /// Whether an attempt is allowed now.
    pub fn may_connect(&self) -> bool {
        self.next_attempt <= time::now() && !self.availability.is_backing_off()
    }

    /// Waits until a connection that is opened ahead of use may be dialed (see `dial_schedule.rs`). The returned permit
    /// limits the number of concurrent handshakes, so hold it during the attempt.
    pub async fn wait_for_turn(&self, gate: &FailureGate) -> Option<OwnedSemaphorePermit> {
        // All other connections wait until the heartbeat connection is open.
        let needs_heartbeat_connection = self.purpose != PeerTrafficClass::Heartbeat;
        tokio::time::sleep(self.next_attempt.since(time::now())).await;
        self.availability.wait_until_dialable(needs_heartbeat_connection).await;
        gate.wait_until_open().await;

        // The heartbeat connection takes no permit. It is dialed even while the peer is down, and would then hold a
        // permit that connections to other peers need.
        if self.purpose == PeerTrafficClass::Heartbeat {
            return None;
        }
        self.dialer.limits.acquire().await
    }

    /// Resolves once the peer's host has become unreachable, or the peer has moved, since the last successful
    /// [`connect`](Self::connect).
    pub async fn wait_until_unreachable(&self) {
        tokio::select! {
            () = self.watchdog.wait_until_unreachable(self.connected_at) => {}
            () = self.addresses.wait_until_moved_from(&self.connected_to) => {}
        }
    }

    /// Makes a single connection attempt.
    pub async fn connect(&mut self) -> Result<OutboundPeerConnection, DialError> {
        let started_at = time::now();
        // Start over if the peer moves to another address during the attempt.
        let (address, dialed) = loop {
            let address = self.addresses.current();
            tokio::select! {
                dialed = self.dial(address.clone()) => break (address, dialed),
                () = self.addresses.wait_until_moved_from(&address) => {}
            }
        };
        let result = dialed.and_then(|connection| self.check_incarnation(connection, &address));

        self.dialer.registry.record_handshake(self.peer_id, &result);
        if self.purpose == PeerTrafficClass::Heartbeat {
            *self.dial_error.lock() = result.as_ref().err().map(ToString::to_string);
        }
        match &result {
            Ok(connection) => self.record_success(connection.introduction.member, address),
            Err(error) => {
                self.back_off(error, started_at);
                self.log_failure(error);
            }
        }
        result
    }

    /// Checks the peer's incarnation again, because the expected one may have been set during the handshake.
    fn check_incarnation(
        &self,
        connection: OutboundPeerConnection,
        address: &HostAndPort,
    ) -> Result<OutboundPeerConnection, DialError> {
        let actual = connection.introduction.member;
        if let Some(&incarnation) = self.incarnation.get()
            && incarnation != actual.incarnation
        {
            let expected = MemberId { node: actual.node, incarnation };
            let rejection = HandshakeRejection::AnotherIncarnation { asked: expected, here: actual };
            return Err(DialError::Unwelcome { address: address.clone(), rejection });
        }
        Ok(connection)
    }

    fn record_success(&mut self, peer: MemberId, address: HostAndPort) {
        self.rejections = 0;
        self.connected_to = address;
        self.connected_at = time::now();
        self.next_attempt = time::now() + RECONNECT_DELAY;
        self.availability.reset_backoff();
        // Log a success only if it ends a logged failure.
        if self.last_logged_error.is_some() {
            self.last_logged_error = None;
            verbose!("node {}: connected to node {peer} for {}", self.dialer.local_id.node, self.purpose);
        }
    }

    /// Delays the next attempt. If the peer is down, all connections to it wait. After any other error, only this
    /// connection waits.
    fn back_off(&mut self, error: &DialError, started_at: MonotonicTime) {
        let is_peer_down = matches!(error, DialError::Refused { .. } | DialError::Silent { .. });
        if is_peer_down {
            self.availability.record_failure(started_at, self.dialer.limits.backoff());
        } else {
            let doublings = self.rejections.min(MAX_REJECTION_DOUBLINGS);
            let delay = MIN_REJECTION_DELAY * 2_u32.pow(doublings);
            let max_delay = self.dialer.limits.backoff();
            self.next_attempt = time::now() + delay.min(max_delay);
            self.rejections = self.rejections.saturating_add(1);
        }
    }

    async fn dial(&self, address: HostAndPort) -> Result<OutboundPeerConnection, DialError> {
        let timeout = self.dialer.connect_timeout;
        if self.faults.is_cut(self.peer_id) {
            // During a simulated partition, report a timeout without waiting for all of it.
            tokio::time::sleep(timeout.min(RECONNECT_DELAY)).await;
            return Err(DialError::Silent { address, limit: timeout });
        }
        let target = DialTarget {
            node: self.peer_id,
            incarnation: self.incarnation.get().copied(),
            address,
            version: self.dialer.raft_log.cluster_version(),
        };
        self.dialer.connect(target, self.purpose, DialTimeouts::patient(timeout)).await
    }

    fn log_failure(&mut self, error: &DialError) {
        let message = error.to_string();
        if self.last_logged_error.as_ref() == Some(&message) {
            return;
        }
        if is_other_local_cluster(error) {
            self.warn_once_about_other_cluster();
            return;
        }
        // The heartbeat connection is representative of all connections to the peer, so the others log only at debug
        // level.
        let is_heartbeat = self.purpose == PeerTrafficClass::Heartbeat;
        let level = if is_heartbeat && error.is_misconfiguration() {
            log::Level::Warn
        } else if crate::console::is_concise() {
            // The concise console omits ordinary connection failures.
            return;
        } else if is_heartbeat {
            log::Level::Info
        } else {
            log::Level::Debug
        };
        log::log!(
            level,
            "node {}: cannot open {} connection to node {}: {message}",
            self.dialer.local_id.node,
            self.purpose,
            self.peer_id
        );
        self.last_logged_error = Some(message);
    }

    fn warn_once_about_other_cluster(&self) {
        static WARNING: Once = Once::new();
        WARNING.call_once(|| {
            log::warn!(
                "node {}: node {} on this computer belongs to another cluster, probably because it was started \
                 in a different directory; hint: start all nodes in the same directory, with the same --data \
                 and --secrets; hint: if another user runs that node, stop yours and run `cloud-node ports`",
                self.dialer.local_id.node,
                self.peer_id
            );
        });
    }
}

/// Whether the attempt reached a node on this computer that belongs to another cluster.
fn is_other_local_cluster(error: &DialError) -> bool {
    let DialError::Wire { address, error: PeerProtocolError::Tls(failure) } = error else { return false };
    matches!(failure, PeerTlsFailure::OtherCluster { .. }) && address.is_loopback()
}

/// Returns the peer's cluster version if the attempt failed because that version is newer, and this binary supports it.
/// That happens while the change of version has not reached this node's log yet.
fn version_for_redial(error: &DialError) -> Option<ClusterVersion> {
    let DialError::Wire { error: PeerProtocolError::OtherVersion(mismatch), .. } = error else { return None };
    match *mismatch {
        VersionMismatchError::TooOldHere { cluster } if cluster <= max_supported_version() => Some(cluster),
        _ => None,
    }
}
