//! The node protocol transport. This module manages outbound connections, and `listener.rs` handles inbound ones. A
//! node has one TLS connection per peer and [`Purpose`]. Connections needed by elections or by a new leader are opened
//! eagerly, and the rest on first use.

pub mod dial;
pub mod dns;
pub mod failure_gate;
pub mod faults;
pub mod framing;
pub mod lan_addresses;
pub mod log_position;
mod rate_limited_log;
pub mod tls;
mod tls_error;

mod connector;
mod heartbeat;
pub mod listener;
mod peer_registry;
mod rpc;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard};
use tokio::sync::{mpsc, oneshot, watch};

pub use self::dial::{DialError, probe};
pub use self::failure_gate::Gate;
pub use self::faults::Faults;
pub use self::peer_registry::OwnStatus;
pub use self::rpc::CallError;
pub use self::tls::NodeTls;

use image_cloud_base::id::{Incarnation, MemberId, NodeId};
use image_cloud_base::protocol::address::Address;
use image_cloud_base::protocol::blobs::{KeptRequest, KeptResponse};
use image_cloud_base::protocol::cluster_version::Level;
use image_cloud_base::protocol::election::{ElectionMessage, Heartbeat};
use image_cloud_base::protocol::frame::{Lane, NodeFrame, Opaque, Purpose};
use image_cloud_base::protocol::membership::{Introduction, Place};
use image_cloud_base::protocol::state_sync::{StateSync, StateSyncResponse};
use image_cloud_base::protocol::status::OldCopy;
use image_cloud_base::time::{self, Moment};
use image_cloud_core::failure_detector::ProbeOutcome;
use image_cloud_core::membership::Membership;
use image_cloud_core::network_faults::Verdict;

use self::connector::{Caller, Link, Peer, Places};
use self::dial::Target;
use self::log_position::Logs;
use self::peer_registry::Acquaintances;
use self::rpc::{Outgoing, QUEUE_LIMIT};

/// Heartbeat interval while the node is muted (see [`Links::set_silent`]). Heartbeats must not stop entirely, or two
/// nodes that muted themselves after losing contact would never reconnect. One second is enough for the other nodes to
/// elect a leader.
const SILENT_HEARTBEAT_PAUSE: Duration = Duration::from_secs(1);

/// Write timeout for a one-way message.
const SEND_TIMEOUT: Duration = Duration::from_millis(100);

/// Connect timeout. It covers three round trips: TCP, TLS and the protocol handshake.
pub const CONNECT_TIMEOUT: Duration = Duration::from_millis(1_500);

/// Configuration for [`Links`].
#[derive(Clone, Debug)]
pub struct LinkSettings {
    pub me: MemberId,
    /// The configured node protocol address of every other node. Used until the first membership exists, and then as a
    /// fallback when a member is unreachable at its registered address.
    pub peers: BTreeMap<NodeId, Address>,
    /// Connect timeout, including the TLS and protocol handshakes (default: 1.5 s).
    pub connect_timeout: Duration,
    /// This node's certificate, private key and trusted CA.
    pub tls: NodeTls,
    /// Source of this node's log position and the positions that other members have acknowledged.
    pub logs: Arc<dyn Logs>,
}

/// A node's outbound connections. Clones share them, and they close when the last clone is dropped.
#[derive(Clone, Debug)]
pub struct Links {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    gate: Gate,
    faults: Faults,
    caller: Caller,
    configured: BTreeMap<NodeId, Address>,
    heartbeat: watch::Sender<Option<Heartbeat>>,
    /// While muted, the time of muting or of the last heartbeat, whichever is later.
    silent_since: Mutex<Option<Moment>>,
    peers: RwLock<Peers>,
    next_id: AtomicU64,
}

/// Connections by member. While a node is being replaced, both of its incarnations are present.
#[derive(Debug, Default)]
struct Peers {
    /// Keys have no incarnation until the first membership exists.
    connected: BTreeMap<Key, PeerConnections>,
    /// The incarnation that receives messages addressed only by node ID.
    named: BTreeMap<NodeId, Key>,
}

type Key = (NodeId, Option<Incarnation>);

/// The connections to one peer, which close on drop.
#[derive(Debug)]
struct PeerConnections {
    peer: Peer,
    queues: BTreeMap<Purpose, mpsc::Sender<Outgoing>>,
    /// The heartbeat task must be aborted, because its channel is shared by all peers. The other tasks exit when their
    /// queue closes.
    beat: tokio::task::AbortHandle,
}

impl Drop for PeerConnections {
    fn drop(&mut self) {
        self.beat.abort();
    }
}

impl Shared {
    fn connect(&self, node: NodeId, incarnation: Option<Incarnation>, address: &Address) -> PeerConnections {
        let peer = Peer {
            node,
            places: Arc::new(Places::new(address.clone(), self.configured.get(&node))),
            incarnation: Arc::new(incarnation.map_or_else(OnceLock::new, OnceLock::from)),
        };
        let link = |purpose| Link::new(&self.caller, &peer, purpose, self.faults.clone());
        let beat = heartbeat::run(link(Purpose::Heartbeat), self.gate.clone(), self.heartbeat.subscribe());
        let beat = tokio::spawn(beat).abort_handle();
        let mut queues = BTreeMap::new();
        for purpose in
            Lane::ALL.map(Purpose::Raft).into_iter().chain([Purpose::Control, Purpose::Kept, Purpose::Pieces])
        {
            let (sender, receiver) = mpsc::channel(QUEUE_LIMIT);
            tokio::spawn(rpc::run(link(purpose), self.gate.clone(), receiver));
            queues.insert(purpose, sender);
        }
        PeerConnections { peer, queues, beat }
    }

    fn peers(&self) -> RwLockReadGuard<'_, Peers> {
        self.peers.read()
    }
}

impl Links {
    /// Opens the connections to the configured nodes. Spawns tasks on the current tokio runtime.
    pub fn open(settings: &LinkSettings, gate: Gate, faults: Faults) -> Links {
        let LinkSettings { me, connect_timeout, .. } = *settings;
        let (tls, logs) = (settings.tls.clone(), settings.logs.clone());
        let caller = Caller { me, connect_timeout, tls, logs, acquaintances: Acquaintances::new(me) };
        let (heartbeat, next_id) = (watch::Sender::new(None), AtomicU64::new(1));
        let (silent_since, peers) = (Mutex::default(), RwLock::default());
        let configured = settings.peers.clone();
        let shared = Shared { gate, faults, caller, configured, heartbeat, silent_since, peers, next_id };
        let keys = settings.peers.keys().map(|node| (*node, (*node, None)));
        let connected =
            settings.peers.iter().map(|(node, address)| ((*node, None), shared.connect(*node, None, address)));
        let peers = Peers { named: keys.collect(), connected: connected.collect() };
        *shared.peers.write() = peers;
        Links { shared: Arc::new(shared) }
    }

    /// Applies a membership, whose members and addresses take precedence over the configured ones. Members with an
    /// unchanged address keep their connections. Spawns tasks on the current tokio runtime.
    pub fn follow(&self, membership: &Membership) {
        if membership.is_empty() {
            return;
        }
        let shared = &self.shared;
        let me = shared.caller.me;
        let mut peers = shared.peers.write();
        let mut before = std::mem::take(&mut peers.connected);
        for (member, place) in membership.places.iter().filter(|(member, _)| **member != me) {
            let key = (member.node, Some(member.incarnation));
            let is_unmoved = |connected: &PeerConnections| *connected.peer.places.known() == place.peer;
            let connected = match before.remove(&key).filter(is_unmoved) {
                Some(connected) => connected,
                None => {
                    // Connections opened before the first membership have no incarnation. Reuse them if they lead to
                    // this member.
                    let is_same_member =
                        shared.caller.acquaintances.met(member.node).is_none_or(|(met, _)| met == *member);
                    let unnamed =
                        before.remove(&(member.node, None)).filter(|known| is_same_member && is_unmoved(known));
                    let adopted = unnamed.filter(|known| known.peer.incarnation.set(member.incarnation).is_ok());
                    adopted.unwrap_or_else(|| shared.connect(member.node, key.1, &place.peer))
                }
            };
            peers.connected.insert(key, connected);
        }
        let name = |node: NodeId| membership.member_named(node).map(|member| (node, (node, Some(member.incarnation))));
        peers.named = membership.nodes().into_iter().filter_map(name).collect();
        shared.faults.know(membership.nodes().into_iter().filter(|node| *node != me.node));
    }

    /// Performs only a handshake with the node at `address` and returns its identity.
    ///
    /// # Errors
    /// Fails if the node is unreachable, is not `to`, or does not support `version`.
    pub async fn introduce(
        &self,
        to: NodeId,
        address: Address,
        level: Level,
        limit: Duration,
    ) -> Result<Introduction, DialError> {
        let target = Target { node: to, incarnation: None, address, level };
        let connection = self.shared.caller.greet(target, Purpose::Admission, limit).await?;
        Ok(connection.introduction)
    }

    /// Returns the incarnation and addresses from the last successful handshake with `node`.
    pub fn met(&self, node: NodeId) -> Option<(MemberId, Place)> {
        self.shared.caller.acquaintances.met(node)
    }

    /// Returns the error from the last connection attempt to `node`, or `None` if it succeeded.
    pub fn problem(&self, node: NodeId) -> Option<String> {
        self.shared.caller.acquaintances.problem(node)
    }

    /// Subscribes to the set of members that have lost their data: they were replaced by another incarnation or are
    /// running on stale data.
    pub fn lost(&self) -> watch::Receiver<BTreeSet<MemberId>> {
        self.shared.caller.acquaintances.lost()
    }

    /// Subscribes to this node's membership status, which changes when a peer reports that it is not a member or has
    /// stale data.
    pub fn own_status(&self) -> watch::Receiver<OwnStatus> {
        self.shared.caller.acquaintances.own_status()
    }

    /// Marks this node's data as stale, as detected by a previous run.
    pub fn has_old_copy(&self, old_copy: OldCopy) {
        self.shared.caller.acquaintances.told(OwnStatus::OldCopy(old_copy));
    }

    /// Broadcasts a heartbeat, limited to about one per second while muted. A slow peer receives only the latest one.
    pub fn heartbeat(&self, heartbeat: Heartbeat) {
        if let Some(since) = &mut *self.silent_since() {
            let now = time::now();
            if now.since(*since) < SILENT_HEARTBEAT_PAUSE {
                return;
            }
            *since = now;
        }
        self.shared.heartbeat.send_replace(Some(heartbeat));
    }

    /// Mutes or unmutes heartbeats. A muted node sends about one per second. A leader without a quorum mutes itself so
    /// that the other nodes can elect a new one. Other messages are unaffected.
    pub fn set_silent(&self, is_silent: bool) {
        *self.silent_since() = is_silent.then(time::now);
    }

    fn silent_since(&self) -> MutexGuard<'_, Option<Moment>> {
        self.shared.silent_since.lock()
    }

    /// Queues an election message without waiting for delivery.
    ///
    /// # Errors
    /// Returns [`CallError::Busy`], [`CallError::UnknownNode`] or [`CallError::TooLong`] if the message cannot be
    /// queued.
    pub fn election(&self, to: NodeId, message: ElectionMessage) -> Result<(), CallError> {
        if self.shared.gate.is_shut() {
            return Ok(());
        }
        let frame = framing::encode_frame(&NodeFrame::Election(message))?;
        self.queue(To::Node(to), Purpose::Control, Outgoing { frame, waiter: None, limit: SEND_TIMEOUT })
    }

    /// Requests the state that this node missed from a peer.
    pub async fn state_sync(
        &self,
        to: NodeId,
        request: StateSync,
        limit: Duration,
    ) -> Result<StateSyncResponse, CallError> {
        match self.call(To::Node(to), Purpose::Control, |id| NodeFrame::StateSync { id, request }, limit).await? {
            NodeFrame::StateSyncResponse { response, .. } => Ok(response),
            _ => Err(CallError::WrongAnswer),
        }
    }

    /// Forwards a membership change to the leader. The request and response are JSON.
    pub async fn change(&self, to: NodeId, request: Vec<u8>, limit: Duration) -> Result<Vec<u8>, CallError> {
        let frame = |id| NodeFrame::Change { id, request: Opaque(request) };
        match self.call(To::Node(to), Purpose::Control, frame, limit).await? {
            NodeFrame::ChangeResponse { response, .. } => Ok(response.0),
            _ => Err(CallError::WrongAnswer),
        }
    }

    /// Sends an encoded Raft request and returns the response.
    pub async fn raft(
        &self,
        to: MemberId,
        lane: Lane,
        request: Vec<u8>,
        limit: Duration,
    ) -> Result<Vec<u8>, CallError> {
        let frame = |id| NodeFrame::Raft { id, request: Opaque(request) };
        match self.call(To::Member(to), Purpose::Raft(lane), frame, limit).await? {
            NodeFrame::RaftResponse { response, .. } => Ok(response.0),
            _ => Err(CallError::WrongAnswer),
        }
    }

    /// Sends a blob request to a peer.
    pub async fn kept(&self, to: MemberId, request: KeptRequest, limit: Duration) -> Result<KeptResponse, CallError> {
        let purpose = if matches!(request, KeptRequest::Take(_)) { Purpose::Kept } else { Purpose::Pieces };
        let frame = |id| NodeFrame::Kept { id, request };
        match self.call(To::Member(to), purpose, frame, limit).await? {
            NodeFrame::KeptResponse { response, .. } => Ok(response),
            _ => Err(CallError::WrongAnswer),
        }
    }

    /// Returns the addresses that `member` advertises, provided it was last reached at the advertised node protocol
    /// address.
    pub fn found(&self, member: MemberId) -> Option<Place> {
        let (met, place) = self.shared.caller.acquaintances.met(member.node)?;
        let peers = self.shared.peers();
        let connected = peers.connected.get(&(member.node, Some(member.incarnation)))?;
        (met == member && *connected.peer.places.last() == place.peer).then_some(place)
    }

    /// Checks whether a peer's port accepts connections, without sending any data. Always times out over a cut link.
    pub async fn probe(&self, to: NodeId, limit: Duration) -> ProbeOutcome {
        let address = {
            let peers = self.shared.peers();
            let key = peers.key(To::Node(to));
            peers.connected.get(&key).map(|connected| connected.peer.places.last().clone())
        };
        let Some(address) = address else { return ProbeOutcome::NoAnswer };
        let faults = &self.shared.faults;
        let now = time::now();
        let delay = match faults.verdict(now, to) {
            _ if faults.is_cut(to) => limit,
            Verdict::Drop => limit,
            Verdict::Late { due } => due.since(now).min(limit),
            Verdict::Pass => Duration::ZERO,
        };
        tokio::time::sleep(delay).await;
        match limit - delay {
            Duration::ZERO => ProbeOutcome::NoAnswer,
            left => probe(&address, left).await,
        }
    }

    pub fn faults(&self) -> &Faults {
        &self.shared.faults
    }

    async fn call(
        &self,
        to: To,
        purpose: Purpose,
        frame: impl FnOnce(u64) -> NodeFrame,
        limit: Duration,
    ) -> Result<NodeFrame, CallError> {
        let attempt = async {
            let result = self.attempt(to, purpose, frame, limit).await;
            if self.shared.gate.is_shut() || self.shared.faults.is_cut(to.node()) {
                // Behave as if the peer were unresponsive. A fast error would leak information across a cut link or to
                // a node that is simulating a failure. A response that arrived before the cut is discarded too.
                self.shared.faults.healed(&self.shared.gate, to.node()).await;
                return Err(CallError::Unreachable("the link was cut".to_owned()));
            }
            result
        };
        tokio::time::timeout(limit, attempt).await.unwrap_or(Err(CallError::Timeout(limit)))
    }

    async fn attempt(
        &self,
        to: To,
        purpose: Purpose,
        frame: impl FnOnce(u64) -> NodeFrame,
        limit: Duration,
    ) -> Result<NodeFrame, CallError> {
        let id = self.shared.next_id.fetch_add(1, Ordering::Relaxed);
        let (sender, receiver) = oneshot::channel();
        let frame = framing::encode_frame(&frame(id))?;
        self.queue(to, purpose, Outgoing { frame, waiter: Some((id, sender)), limit })?;
        match receiver.await {
            Ok(result) => result.map_err(CallError::Unreachable),
            Err(_) => Err(CallError::Unreachable("the message was dropped".to_owned())),
        }
    }

    fn queue(&self, to: To, purpose: Purpose, outgoing: Outgoing) -> Result<(), CallError> {
        let peers = self.shared.peers();
        let connected = peers.connected.get(&peers.key(to)).ok_or(CallError::UnknownNode)?;
        let queue = connected.queues.get(&purpose).ok_or(CallError::UnknownNode)?;
        queue.try_send(outgoing).map_err(|_| CallError::Busy)
    }
}

/// The destination of a message.
#[derive(Clone, Copy, Debug)]
enum To {
    /// The node's current incarnation.
    Node(NodeId),
    /// A specific incarnation.
    Member(MemberId),
}

impl To {
    fn node(self) -> NodeId {
        match self {
            To::Node(node) => node,
            To::Member(member) => member.node,
        }
    }
}

impl Peers {
    /// Returns the connection key for a destination. It has no incarnation until the first membership exists.
    fn key(&self, to: To) -> Key {
        match to {
            To::Node(node) => self.named.get(&node).copied().unwrap_or((node, None)),
            To::Member(member) => {
                let key = (member.node, Some(member.incarnation));
                if self.connected.contains_key(&key) { key } else { (member.node, None) }
            }
        }
    }
}
