//! The inbound side of the node protocol. A caller must prove within a deadline which node it is. If it does not, the connection is closed,
//! with one line in the log.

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

/// Requests of one connection that may be worked on at the same time; further ones wait in the socket.
const REQUESTS_LIMIT: usize = 16;

/// How long an answer may take to be written before the connection is given up.
const WRITE_TIMEOUT: Duration = Duration::from_secs(1);

/// Pause after the system refused a connection, for example because it has no file descriptor left.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// Receives what the peers send. No method may block.
pub trait Inbound: Send + Sync + 'static {
    fn heartbeat(&self, heartbeat: Heartbeat);

    /// The newest heartbeat connection of `member` has ended.
    fn closed(&self, member: MemberId);

    fn election(&self, from: MemberId, message: ElectionMessage);

    /// Answers a recovering node that asks what it has missed.
    fn state_sync(&self, request: StateSync) -> impl Future<Output = StateSyncResponse> + Send;

    /// Carries out a change of the members, which another node has forwarded to this one as the leader. Request and answer are JSON.
    fn change(&self, request: Vec<u8>) -> impl Future<Output = Vec<u8>> + Send;

    /// Answers a request for the Raft adapter. `from` is the member whose connection it came on.
    fn raft(&self, from: MemberId, request: Vec<u8>) -> impl Future<Output = Vec<u8>> + Send;

    /// Answers a question about a file that the cluster keeps.
    fn kept(&self, from: MemberId, request: KeptRequest) -> impl Future<Output = KeptResponse> + Send;
}

#[derive(Clone, Debug)]
pub struct ListenerSettings {
    pub me: MemberId,
    /// The addresses of this node, which it tells its callers.
    pub place: Place,
    /// All configured nodes, this one included. They are let in until there is a membership. Empty for a node that is to join a cluster and
    /// knows nobody: it lets in any node of that cluster.
    pub nodes: Vec<NodeId>,
    pub membership: watch::Receiver<Membership>,
    /// What other nodes say about this node. If it has an older copy of its data, it lets nobody in.
    pub own_status: watch::Receiver<OwnStatus>,
    /// Where this node's log ends, and how much of the log the callers had confirmed.
    pub logs: Arc<dyn Logs>,
    /// Connections at the same time (256); further ones wait in the system's queue.
    pub connections: usize,
    /// How long a caller may take to say who it is, TLS included (1 s).
    pub greeting_timeout: Duration,
    /// This node's certificate and key, and the authority that it trusts.
    pub tls: NodeTls,
}

type Reader = FrameReader<ReadHalf<PeerStream>>;
type Writer = WriteHalf<PeerStream>;

/// Why a connection was closed.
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
    /// Each peer has one connection for each purpose, and a newer one ends the older. A peer notices a lost connection before this node
    /// does, so the newer one is in use. And one caller must not take up all connections.
    seats: Mutex<BTreeMap<(MemberId, Purpose), Seat>>,
    /// Warnings about callers that have proven which node they are. Strangers have their own, so that they cannot crowd these out.
    warnings: Warnings,
    strangers: Warnings,
}

/// Stands for the latest connection of a peer and purpose. Dropping the seat ends that connection.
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
    // The tasks end with this set, that is, when the returned future is dropped.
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
            // A node that simulates a failure accepts the connection and never answers, not even later.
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
            // Over a cut link the caller finds silence, not even the end of its connection.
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
        // Over a link that is really cut, this node would not notice the end of a connection either.
        let is_deaf = self.gate.is_shut() || self.faults.is_cut(hello.member.node);
        if hello.purpose == Purpose::Heartbeat && is_latest && !is_deaf {
            self.inbound.closed(hello.member);
        }
    }

    /// Gives the seat back. Returns false if a later connection has it: then the end of this one says nothing about the peer.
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

    /// Makes the TLS handshake. Returns `None` if the caller leaves without a word, as a probe does, or is refused. A refusal is logged.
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

    /// Reads preamble and hello, and answers with preamble and welcome. Returns `None` if the caller leaves without a word, or speaks an
    /// older level than the cluster's. Such a caller is told the cluster's level, and calls again if it knows that one.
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

    /// Resolves when the caller is no longer let in, because it was removed or because this node has an older copy of its data. A removed
    /// caller learns of its removal from the refusal of its next attempt.
    async fn shut_out(&self, hello: &Hello) {
        let (mut membership, mut own_status) = (self.settings.membership.clone(), self.settings.own_status.clone());
        let removed = membership.wait_for(|membership| is_shut_out(membership, hello));
        let old_copy = own_status.wait_for(|status| status.old_copy().is_some());
        // A channel whose sender is gone shuts nobody out: at a node with an older copy of its data, Raft ends.
        let is_out = tokio::select! { Ok(_) = removed => true, Ok(_) = old_copy => true, else => false };
        if !is_out {
            std::future::pending::<()>().await;
        }
    }

    /// Handles frames until the peer ends the connection.
    async fn frames(&self, hello: &Hello, mut reader: Reader, mut writer: Writer) -> Result<(), Closed> {
        let peer = hello.member.node;
        let mut outlet = Outlet::new(self.faults.clone(), peer);
        let mut answers = FuturesUnordered::new();
        // Set when a simulated fault has swallowed a request or its answer. When the fault is over, this node ends the connection, so that
        // the peer asks again.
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

    /// Handles a one-way message. Returns a request, which needs an answer.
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

/// Whether the peer waits for an answer to this frame.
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
