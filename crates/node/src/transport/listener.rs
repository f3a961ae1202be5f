//! The server side of the node protocol. A peer must authenticate before a deadline, or its connection is closed with a
//! single log line.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::future::Future;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use image_cloud_base::config::newest_level;
use image_cloud_base::id::{MemberId, NodeId};
use image_cloud_base::protocol::blobs::{KeptRequest, KeptResponse};
use image_cloud_base::protocol::codec::LIMIT_BYTES;
use image_cloud_base::protocol::election::{ElectionMessage, Heartbeat};
use image_cloud_base::protocol::frame::{
    self, HELLO_LIMIT_BYTES, Hello, NodeFrame, Opaque, OtherLevel, Purpose, Refusal, Welcome,
};
use image_cloud_base::protocol::membership::{Introduction, Place};
use image_cloud_base::protocol::state_sync::{StateSync, StateSyncResponse};
use image_cloud_base::time::{self, Moment};
use image_cloud_core::membership::Membership;
use image_cloud_core::membership::connection_policy::{Confirmed, Here, is_shut_out};
use parking_lot::{Mutex, MutexGuard};
use thiserror::Error;
use tokio::io::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, oneshot, watch};

use crate::transport::faults::{Faults, Outlet};
use crate::transport::framing::{FrameReader, WireError, encode_frame, write_within};
use crate::transport::log_position::Logs;
use crate::transport::rate_limited_log::Warnings;
use crate::transport::tls::{Accepted, NodeTls, PeerStream};
use crate::transport::{Gate, OwnStatus};

/// Maximum number of requests handled concurrently per connection. Further requests stay in the socket buffer.
const REQUESTS_LIMIT: usize = 16;

/// The connection is closed if writing a response takes longer than this.
const WRITE_TIMEOUT: Duration = Duration::from_secs(1);

/// Delay after a failed `accept`, e.g. when file descriptors are exhausted.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// Handles messages from peers. Methods must not block.
pub trait Inbound: Send + Sync + 'static {
    fn heartbeat(&self, heartbeat: Heartbeat);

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
    fn kept(&self, from: MemberId, request: KeptRequest) -> impl Future<Output = KeptResponse> + Send;
}

#[derive(Clone, Debug)]
pub struct ListenerSettings {
    pub me: MemberId,
    /// This node's addresses, advertised in the handshake.
    pub place: Place,
    /// All configured nodes, including this one. They are admitted until the first membership exists. Empty on a
    /// joining node that has no configured peers, which admits any node of the cluster.
    pub nodes: Vec<NodeId>,
    pub membership: watch::Receiver<Membership>,
    /// This node's status as reported by its peers. A node with stale data rejects all connections.
    pub own_status: watch::Receiver<OwnStatus>,
    /// Source of this node's log position and the positions that peers have acknowledged.
    pub logs: Arc<dyn Logs>,
    /// Maximum number of concurrent connections (default: 256). Further connections wait in the accept backlog.
    pub connections: usize,
    /// Handshake timeout, including TLS (default: 1 s).
    pub greeting_timeout: Duration,
    /// This node's certificate, private key and trusted CA.
    pub tls: NodeTls,
}

type Reader = FrameReader<ReadHalf<PeerStream>>;
type Writer = WriteHalf<PeerStream>;

/// The reason an inbound connection was closed.
#[derive(Debug, Error)]
enum Closed {
    #[error(transparent)]
    Wire(#[from] WireError),
    #[error("it did not say who it is within {} ms", .0.as_millis())]
    Mute(Duration),
    #[error("this node's own Raft has not answered within {} ms", .0.as_millis())]
    Stalled(Duration),
    #[error("{0}")]
    Refused(Refusal),
    #[error("it sent a {found} on its {purpose} connection")]
    Misplaced { found: &'static str, purpose: Purpose },
    #[error("the link to node {0} is cut")]
    Cut(NodeId),
    #[error("it is no member any more")]
    ShutOut,
    #[error("its heartbeat is in the name of {claimed}, its connection in the name of {greeted}")]
    Impostor { claimed: MemberId, greeted: MemberId },
}

struct Listener<I> {
    settings: ListenerSettings,
    gate: Gate,
    faults: Faults,
    inbound: Arc<I>,
    /// One slot per peer and purpose, so that a single peer cannot use up all connections. A new connection evicts the
    /// old one: the peer detects a lost connection first, so the newer one is the one in use.
    seats: Mutex<BTreeMap<(MemberId, Purpose), Seat>>,
    /// Warnings about authenticated peers. Unauthenticated ones are rate-limited separately so that they cannot crowd
    /// these out.
    warnings: Warnings,
    strangers: Warnings,
}

/// The current connection for a peer and purpose. Dropping the slot closes the connection.
struct Seat {
    number: u64,
    _held: oneshot::Sender<()>,
}

/// Accepts connections until the returned future is dropped. Spawns tasks on the tokio runtime that polls it.
pub async fn serve<I: Inbound>(
    socket: TcpListener,
    settings: ListenerSettings,
    gate: Gate,
    faults: Faults,
    inbound: Arc<I>,
) {
    let permits = Arc::new(Semaphore::new(settings.connections));
    let listener = Arc::new(Listener {
        settings,
        gate,
        faults,
        inbound,
        seats: Mutex::default(),
        warnings: Warnings::default(),
        strangers: Warnings::default(),
    });
    // Dropping the future drops this set, which aborts the tasks.
    let mut tasks = tokio::task::JoinSet::new();
    for number in 0.. {
        let Ok(permit) = permits.clone().acquire_owned().await else { return };
        while tasks.try_join_next().is_some() {}
        match socket.accept().await {
            Ok((stream, from)) => {
                let listener = listener.clone();
                tasks.spawn(async move {
                    listener.connection(stream, from, number).await;
                    drop(permit);
                });
            }
            Err(error) => {
                log::warn!("node {}: cannot accept a node connection: {error}", listener.settings.me.node);
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

impl<I: Inbound> Listener<I> {
    async fn connection(&self, stream: TcpStream, from: SocketAddr, number: u64) {
        let me = self.settings.me.node;
        if stream.set_nodelay(true).is_err() {
            return;
        }
        if self.gate.is_shut() {
            // During a simulated failure, accept the connection but never respond, even after recovery.
            return FrameReader::new(stream).discard().await;
        }
        let began = time::now();
        // Must be read before the TLS handshake: see `Confirmed::refusal`.
        let confirmed = self.settings.logs.confirmed().await;
        let Some(Accepted { stream, node }) = self.authenticate(stream, from).await else { return };
        let (reader, mut writer) = tokio::io::split(stream);
        let mut reader = FrameReader::new(reader);
        let hello = match self.greet(node, &confirmed, began, &mut reader, &mut writer).await {
            Ok(Some(hello)) => hello,
            Ok(None) => return,
            Err(_) if self.gate.is_shut() => return reader.discard().await,
            // Over a cut link, the peer must not see anything, not even the connection closing.
            Err(Closed::Cut(_)) => return reader.discard().await,
            Err(why) => {
                self.warnings.closed(me, from, why.to_string(), "a connection", &why);
                return;
            }
        };
        let key = (hello.member, hello.purpose);
        let (held, replaced) = oneshot::channel();
        self.seats().insert(key, Seat { number, _held: held });
        let ended = tokio::select! {
            ended = self.frames(&hello, reader, writer) => ended,
            _ = replaced => Ok(()),
            () = self.shut_out(&hello) => Err(Closed::ShutOut),
        };
        match ended {
            Ok(()) | Err(Closed::Wire(WireError::Io(_) | WireError::Truncated)) => {
                verbose!("node {me}: node {} ended its {} connection", hello.member, hello.purpose);
            }
            Err(why) => {
                let connection = format!("the {} connection of node {}", hello.purpose, hello.member);
                self.warnings.closed(me, from, format!("{connection}: {why}"), &connection, &why);
            }
        }
        let is_latest = self.leave(key, number);
        // In a real partition, this node would not see the connection close either.
        let is_deaf = self.gate.is_shut() || self.faults.is_cut(hello.member.node);
        if hello.purpose == Purpose::Heartbeat && is_latest && !is_deaf {
            self.inbound.closed(hello.member);
        }
    }

    /// Releases the slot. Returns `false` if a newer connection holds it, in which case this disconnect does not
    /// indicate a peer failure.
    fn leave(&self, key: (MemberId, Purpose), number: u64) -> bool {
        let mut seats = self.seats();
        let is_latest = seats.get(&key).is_some_and(|seat| seat.number == number);
        if is_latest {
            seats.remove(&key);
        }
        is_latest
    }

    fn seats(&self) -> MutexGuard<'_, BTreeMap<(MemberId, Purpose), Seat>> {
        self.seats.lock()
    }

    /// Performs the TLS handshake. Returns `None` if the peer is rejected, which is logged, or disconnects without
    /// sending data, as probes do.
    async fn authenticate(&self, stream: TcpStream, from: SocketAddr) -> Option<Accepted> {
        let (limit, me) = (self.settings.greeting_timeout, self.settings.me.node);
        match tokio::time::timeout(limit, self.settings.tls.accept(stream)).await {
            Ok(Ok(accepted)) => return accepted,
            Ok(Err(refused)) => {
                self.strangers.closed(me, from, refused.why.kind(), "a connection", &refused.why);
                refused.leave(WRITE_TIMEOUT).await;
            }
            Err(_) => self.strangers.closed(me, from, "mute".to_owned(), "a connection", &Closed::Mute(limit)),
        }
        None
    }

    /// Reads the preamble and hello, and responds with a preamble and welcome. Returns `None` if the peer disconnects
    /// without sending data or uses an older cluster version. In the latter case it is sent the current version and
    /// redials if it supports it.
    async fn greet(
        &self,
        certified: NodeId,
        confirmed: &Confirmed,
        began: Moment,
        reader: &mut Reader,
        writer: &mut Writer,
    ) -> Result<Option<Hello>, Closed> {
        let limit = self.settings.greeting_timeout;
        let cluster = self.settings.logs.level();
        let hello = async {
            let Some(level) = reader.preamble().await? else { return Ok(None) };
            if (cluster..=newest_level()).contains(&level) {
                return Ok(reader.message::<Hello>(HELLO_LIMIT_BYTES).await?.map(|hello| (level, hello)));
            }
            write_within(writer, &frame::preamble(cluster), WRITE_TIMEOUT).await?;
            if level < cluster { Ok(None) } else { Err(OtherLevel::TooOldHere { cluster: level }.into()) }
        };
        let left = limit.saturating_sub(time::now().since(began));
        let hello: Result<_, WireError> = tokio::time::timeout(left, hello).await.map_err(|_| Closed::Mute(limit))?;
        let Some((level, hello)) = hello? else { return Ok(None) };

        if self.faults.is_cut(hello.member.node) {
            return Err(Closed::Cut(hello.member.node));
        }
        let refusal = self.refusal(&hello, certified, confirmed);
        let last_log = async { self.settings.logs.end().await.1 };
        let welcome = match &refusal {
            None => Welcome::Accepted(Introduction {
                member: self.settings.me,
                place: self.settings.place.clone(),
                last_log: tokio::time::timeout(limit, last_log).await.map_err(|_| Closed::Stalled(limit))?,
            }),
            Some(refusal) => Welcome::Refused(refusal.clone()),
        };
        let mut answer = frame::preamble(level).to_vec();
        answer.extend(encode_frame(&welcome).map_err(WireError::from)?);
        write_within(writer, &answer, WRITE_TIMEOUT).await.map_err(WireError::from)?;
        match refusal {
            None => Ok(Some(hello)),
            Some(refusal) => Err(Closed::Refused(refusal)),
        }
    }

    fn refusal(&self, hello: &Hello, certified: NodeId, confirmed: &Confirmed) -> Option<Refusal> {
        let ListenerSettings { me, nodes, membership, own_status, .. } = &self.settings;
        let old_copy = own_status.borrow().old_copy();
        Here { me: *me, nodes, membership: &membership.borrow(), confirmed, old_copy }.refusal(hello, certified)
    }

    /// Resolves when the peer must be disconnected, either because it was removed or because this node's data is stale.
    /// A removed peer is notified when its next handshake is rejected.
    async fn shut_out(&self, hello: &Hello) {
        let (mut membership, mut own_status) = (self.settings.membership.clone(), self.settings.own_status.clone());
        let removed = membership.wait_for(|membership| is_shut_out(membership, hello));
        let old_copy = own_status.wait_for(|status| status.old_copy().is_some());
        // A closed channel must not evict the peer by itself, because Raft stops on a node with stale data.
        let is_out = tokio::select! { Ok(_) = removed => true, Ok(_) = old_copy => true, else => false };
        if !is_out {
            std::future::pending::<()>().await;
        }
    }

    /// Handles frames until the peer closes the connection.
    async fn frames(&self, hello: &Hello, mut reader: Reader, mut writer: Writer) -> Result<(), Closed> {
        let peer = hello.member.node;
        let mut outlet = Outlet::new(self.faults.clone(), peer);
        let mut answers = FuturesUnordered::new();
        // Set when fault injection drops a request or response. The connection is closed once the fault is healed, so
        // that the peer retries.
        let mut has_lost = false;
        loop {
            let frame = tokio::select! {
                frame = reader.message::<NodeFrame>(LIMIT_BYTES), if answers.len() < REQUESTS_LIMIT => {
                    let Some(frame) = frame? else { return Ok(()) };
                    if self.gate.is_shut() || self.faults.cut_in(peer) {
                        has_lost |= is_request(&frame);
                        continue;
                    }
                    if let Some(request) = self.take(hello, frame)? {
                        answers.push(self.answer(hello.member, request));
                    }
                    continue;
                }
                () = self.faults.healed(&self.gate, peer), if has_lost => return Ok(()),
                Some(answer) = answers.next() => {
                    has_lost |= self.gate.is_shut() || self.faults.cut_out(peer);
                    outlet.take(encode_frame(&answer).map_err(WireError::from)?)
                }
                delayed = outlet.due() => Some(delayed),
            };
            if let Some(frame) = frame.filter(|_| !self.gate.is_shut()) {
                write_within(&mut writer, &frame, WRITE_TIMEOUT).await.map_err(WireError::from)?;
            }
        }
    }

    /// Passes a one-way message to the handler, or returns the request if the frame needs a response.
    fn take(&self, hello: &Hello, frame: NodeFrame) -> Result<Option<Request>, Closed> {
        let purpose = hello.purpose;
        match (purpose, frame) {
            (Purpose::Heartbeat, NodeFrame::Heartbeat(heartbeat)) if heartbeat.member == hello.member => {
                self.inbound.heartbeat(heartbeat);
                Ok(None)
            }
            (Purpose::Heartbeat, NodeFrame::Heartbeat(heartbeat)) => {
                Err(Closed::Impostor { claimed: heartbeat.member, greeted: hello.member })
            }
            (Purpose::Control, NodeFrame::Election(message)) => {
                self.inbound.election(hello.member, message);
                Ok(None)
            }
            (Purpose::Control, NodeFrame::StateSync { id, request }) => Ok(Some(Request::StateSync { id, request })),
            (Purpose::Control, NodeFrame::Change { id, request }) => {
                Ok(Some(Request::Change { id, request: request.0 }))
            }
            (Purpose::Raft(_), NodeFrame::Raft { id, request }) => Ok(Some(Request::Raft { id, request: request.0 })),
            (Purpose::Kept | Purpose::Pieces, NodeFrame::Kept { id, request }) => {
                Ok(Some(Request::Kept { id, request }))
            }
            (_, frame) => Err(Closed::Misplaced { found: name(&frame), purpose }),
        }
    }

    async fn answer(&self, from: MemberId, request: Request) -> NodeFrame {
        match request {
            Request::StateSync { id, request } => {
                NodeFrame::StateSyncResponse { id, response: self.inbound.state_sync(request).await }
            }
            Request::Change { id, request } => {
                NodeFrame::ChangeResponse { id, response: Opaque(self.inbound.change(request).await) }
            }
            Request::Raft { id, request } => {
                NodeFrame::RaftResponse { id, response: Opaque(self.inbound.raft(from, request).await) }
            }
            Request::Kept { id, request } => {
                NodeFrame::KeptResponse { id, response: self.inbound.kept(from, request).await }
            }
        }
    }
}

enum Request {
    StateSync { id: u64, request: StateSync },
    Change { id: u64, request: Vec<u8> },
    Raft { id: u64, request: Vec<u8> },
    Kept { id: u64, request: KeptRequest },
}

/// Returns whether the frame expects a response.
fn is_request(frame: &NodeFrame) -> bool {
    matches!(
        frame,
        NodeFrame::Raft { .. } | NodeFrame::StateSync { .. } | NodeFrame::Change { .. } | NodeFrame::Kept { .. }
    )
}

fn name(frame: &NodeFrame) -> &'static str {
    match frame {
        NodeFrame::Heartbeat(_) => "heartbeat",
        NodeFrame::Election(_) => "election message",
        NodeFrame::StateSync { .. } => "state sync",
        NodeFrame::StateSyncResponse { .. } => "state sync response",
        NodeFrame::Raft { .. } => "raft request",
        NodeFrame::RaftResponse { .. } => "raft response",
        NodeFrame::Change { .. } => "change of the members",
        NodeFrame::ChangeResponse { .. } => "answer to a change of the members",
        NodeFrame::Kept { .. } => "question about a kept file",
        NodeFrame::KeptResponse { .. } => "answer about a kept file",
    }
}
