//! The node protocol: outbound connections here, inbound ones in `listener.rs`. A node keeps one TLS connection to each peer for each
//! [`Purpose`]. Those that an election or a new leader needs are opened in advance, the others with their first message.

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

/// How often a silent node (see [`Links::set_silent`]) still sends a heartbeat. If two nodes fell silent because neither heard the other,
/// one of them must speak first. Within a second the other nodes have elected a leader.
const SILENT_HEARTBEAT_PAUSE: Duration = Duration::from_secs(1);

/// How long a one-way message may take to be written.
const SEND_TIMEOUT: Duration = Duration::from_millis(100);

/// How long opening a connection may take: three round trips, for TCP, TLS and greeting.
pub const CONNECT_TIMEOUT: Duration = Duration::from_millis(1_500);

/// The settings of [`Links`].
#[derive(Clone, Debug)]
pub struct LinkSettings {
    pub me: MemberId,
    /// The configured node-protocol address of every other node. It is used until there is a membership, and later when a member no longer
    /// answers at its known address.
    pub peers: BTreeMap<NodeId, Address>,
    /// How long opening a connection, TLS and greeting included, may take (1.5 s).
    pub connect_timeout: Duration,
    /// This node's certificate and key, and the authority that it trusts.
    pub tls: NodeTls,
    /// Where this node's log ends, and how much of the log the other members had confirmed.
    pub logs: Arc<dyn Logs>,
}

/// All outbound connections of a node. Clones share them; they close when the last clone is dropped.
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
    /// Set while this node is silent: when it fell silent, or when it last sent a heartbeat since then.
    silent_since: Mutex<Option<Moment>>,
    peers: RwLock<Peers>,
    next_id: AtomicU64,
}

/// The connections, by member. While a node is being replaced, both of its incarnations have connections.
#[derive(Debug, Default)]
struct Peers {
    /// The key has no incarnation while there is no membership.
    connected: BTreeMap<Key, PeerConnections>,
    /// Which incarnation gets the messages that name only a node.
    named: BTreeMap<NodeId, Key>,
}

type Key = (NodeId, Option<Incarnation>);

/// The connections to one peer. Dropping this value ends them.
#[derive(Debug)]
struct PeerConnections {
    peer: Peer,
    queues: BTreeMap<Purpose, mpsc::Sender<Outgoing>>,
    /// The heartbeat task listens to a channel that all peers share, so it must be aborted. The other tasks end with their queue.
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

    /// Adopts a membership: from now on its members and their addresses count, not the configured ones. A member whose address has not
    /// changed keeps its connections. Spawns tasks on the current tokio runtime.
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
                    // Connections from before the first membership name no incarnation. Keep them if they lead to this very member.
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

    /// Asks the node at `address` to introduce itself, and tells it nothing but who asks. Fails if another node than `to` answers, or if
    /// the program there does not know `level`.
    ///
    /// # Errors
    /// [`DialError`].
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

    /// The incarnation that last answered as `node`, and the addresses that it gave.
    pub fn met(&self, node: NodeId) -> Option<(MemberId, Place)> {
        self.shared.caller.acquaintances.met(node)
    }

    /// Why the last attempt to reach `node` failed; `None` if it succeeded.
    pub fn problem(&self, node: NodeId) -> Option<String> {
        self.shared.caller.acquaintances.problem(node)
    }

    /// The members whose data is lost: another incarnation of the node answers in their place, or the same one with an older copy of its
    /// data.
    pub fn lost(&self) -> watch::Receiver<BTreeSet<MemberId>> {
        self.shared.caller.acquaintances.lost()
    }

    /// What other nodes say about this node's membership. Changes when one of them says that this node is no member, or that it has an
    /// older copy of its data.
    pub fn own_status(&self) -> watch::Receiver<OwnStatus> {
        self.shared.caller.acquaintances.own_status()
    }

    /// Records what an earlier run of this node has learned: its data is an older copy.
    pub fn has_old_copy(&self, old_copy: OldCopy) {
        self.shared.caller.acquaintances.told(OwnStatus::OldCopy(old_copy));
    }

    /// Sends a heartbeat to every peer, but only about one a second while this node is silent. A slow peer gets only the latest heartbeat.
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

    /// Switches between silence, with about one heartbeat a second, and normal heartbeats. A leader that hears no majority falls silent, so
    /// that the others can elect a new one. Other messages are not affected.
    pub fn set_silent(&self, is_silent: bool) {
        *self.silent_since() = is_silent.then(time::now);
    }

    fn silent_since(&self) -> MutexGuard<'_, Option<Moment>> {
        self.shared.silent_since.lock()
    }

    /// Sends an election message. Does not wait, and does not learn whether the message arrives.
    ///
    /// # Errors
    /// [`CallError::Busy`], [`CallError::UnknownNode`], [`CallError::TooLong`].
    pub fn election(&self, to: NodeId, message: ElectionMessage) -> Result<(), CallError> {
        if self.shared.gate.is_shut() {
            return Ok(());
        }
        let frame = framing::encode_frame(&NodeFrame::Election(message))?;
        self.queue(To::Node(to), Purpose::Control, Outgoing { frame, waiter: None, limit: SEND_TIMEOUT })
    }

    /// Asks a peer what this node missed.
    ///
    /// # Errors
    /// [`CallError`].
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

    /// Forwards a change of the members to the leader. Request and answer are JSON.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn change(&self, to: NodeId, request: Vec<u8>, limit: Duration) -> Result<Vec<u8>, CallError> {
        let frame = |id| NodeFrame::Change { id, request: Opaque(request) };
        match self.call(To::Node(to), Purpose::Control, frame, limit).await? {
            NodeFrame::ChangeResponse { response, .. } => Ok(response.0),
            _ => Err(CallError::WrongAnswer),
        }
    }

    /// Sends a request of the Raft adapter, and returns the peer's answer.
    ///
    /// # Errors
    /// [`CallError`].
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

    /// Asks a peer about a file that the cluster keeps.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn kept(&self, to: MemberId, request: KeptRequest, limit: Duration) -> Result<KeptResponse, CallError> {
        let purpose = if matches!(request, KeptRequest::Take(_)) { Purpose::Kept } else { Purpose::Pieces };
        let frame = |id| NodeFrame::Kept { id, request };
        match self.call(To::Member(to), purpose, frame, limit).await? {
            NodeFrame::KeptResponse { response, .. } => Ok(response),
            _ => Err(CallError::WrongAnswer),
        }
    }

    /// The addresses that `member` gives for itself, if this node last reached it at exactly that node-protocol address.
    pub fn found(&self, member: MemberId) -> Option<Place> {
        let (met, place) = self.shared.caller.acquaintances.met(member.node)?;
        let peers = self.shared.peers();
        let connected = peers.connected.get(&(member.node, Some(member.incarnation)))?;
        (met == member && *connected.peer.places.last() == place.peer).then_some(place)
    }

    /// Checks whether anything listens at a peer's port, without sending anything. Over a cut link the outcome is always silence.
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
                // Wait as if the peer were silent. A quick error would reveal what is at the other end of a cut link, and a node that
                // simulates a failure must not learn it either. An answer that came before the cut counts as lost, too.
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

/// The addressee of a message.
#[derive(Clone, Copy, Debug)]
enum To {
    /// The incarnation that stands for this node at the moment.
    Node(NodeId),
    /// This incarnation of a node and no other.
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
    /// The key of the connections for a message. Before there is a membership, that key has no incarnation.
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
