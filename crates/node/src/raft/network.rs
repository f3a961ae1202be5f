//! The openraft network adapter. Converts openraft's RPCs to the wire format and sends them over a [`RaftTransport`].

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt};
use image_cloud_base::id::{MemberId, Term};
use image_cloud_base::protocol::codec::{self, CodecError};
use image_cloud_base::protocol::frame::{Lane, Opaque, time_on_the_way};
use image_cloud_base::protocol::membership::Place;
use image_cloud_base::time::{self, Moment};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::{Backoff, RPCOption, RPCTypes, stream_append_sequential};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, StreamAppendResult, TransferLeaderError,
    TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::type_config::TypeConfigExt;
use openraft::{AsyncRuntime, Instant as _, OptionalSend, RaftNetworkFactory, RaftNetworkV2};
use parking_lot::Mutex;
use thiserror::Error;

use crate::raft::messages::{Append, Chunk, Envelope, Request, Response};
use crate::raft::types::{Snapshot, Types, Vote};
use crate::raft::vote_tracker::Ballot;

/// Size of a snapshot chunk. Each chunk is sent after the previous one is acknowledged.
const CHUNK_BYTES: usize = 8 << 20;

/// Maximum number of entries per append. A new leader finds each follower's match index by binary search, and each
/// probe carries up to this many entries. Its first commit waits for those probes, so they should be small. A log of
/// 6,000 entries takes eight probes, compared with five at 300 entries per append. A much lower limit would need many
/// more probes and slow down catch-up.
pub(crate) const MESSAGE_ENTRIES: u64 = 32;

/// Timeout for an append or a snapshot chunk, on top of its transfer time. It is generous so that a slow disk is not
/// mistaken for a dead peer, whose connection closes immediately anyway.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

/// Assumed minimum rate of snapshot installation. The last chunk is acknowledged only after the whole snapshot is
/// decoded and on disk, so its timeout includes the installation time.
const SLOWEST_INSTALLATION: usize = 4 << 20;

/// Delay before retrying an unreachable peer.
const UNREACHABLE_PAUSE: Duration = Duration::from_millis(50);

/// Maximum backoff between snapshot attempts. It is long because openraft reads the snapshot from disk for every
/// attempt.
const SNAPSHOT_PAUSE: Duration = Duration::from_secs(2);

/// How long a commit notification waits to piggyback on an append with entries. Without this delay, a leader with a
/// single writer would send every commit in a separate message just before the next entry. Clients are unaffected:
/// followers only apply the entry slightly later. On high-latency links the delay grows to a quarter of the response
/// time, because the next entry would otherwise queue behind the separate message.
const COMMIT_PAUSE: Duration = Duration::from_millis(5);

/// Transport for requests to other members. Nodes implement it with network connections, and the simulator with a
/// queue.
pub trait RaftTransport: Send + Sync + 'static {
    /// Sends a request on the connection for `lane` and waits up to `timeout` for the response.
    fn call(
        &self,
        to: MemberId,
        lane: Lane,
        request: Vec<u8>,
        limit: Duration,
    ) -> BoxFuture<'static, Result<Vec<u8>, TransportError>>;
}

/// A request that received no response.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum TransportError {
    /// There is no connection to the node.
    #[error("unreachable: {0}")]
    Unreachable(String),
    /// The node did not respond in time.
    #[error("no answer in time")]
    Timeout,
}

/// Factory for openraft's per-peer clients.
pub(crate) struct Network {
    pub me: MemberId,
    pub transport: Arc<dyn RaftTransport>,
    pub ballot: Arc<Ballot>,
    /// While set, this node sends no appends. See `Group::set_silent`.
    pub is_silent: Arc<AtomicBool>,
    /// Round-trip time of the latest heartbeat.
    pub round_trip_micros: Arc<AtomicU64>,
    pub ways: LinkHealths,
}

/// Health of the leader's replication link to each member.
pub(crate) type LinkHealths = Arc<Mutex<BTreeMap<MemberId, Way>>>;

/// Distinguishes a link that drops appends from a member that is down. On such a link, heartbeats still arrive because
/// they are small.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Way {
    /// Time of the member's last response to a Raft heartbeat.
    heartbeat: Moment,
    /// Time of the last append with entries that failed even though a heartbeat succeeded in the meantime. Cleared by a
    /// successful append.
    pub lost_entries: Option<Moment>,
}

impl Network {
    fn client(&self, to: MemberId, append_lane: Lane, answered_in_micros: Arc<AtomicU64>) -> Client {
        Client {
            me: self.me,
            to,
            append_lane,
            transport: self.transport.clone(),
            ballot: self.ballot.clone(),
            is_silent: self.is_silent.clone(),
            ways: self.ways.clone(),
            answered_in_micros,
            is_away: false,
        }
    }
}

impl<R: AsyncRuntime> RaftNetworkFactory<Types<R>> for Network {
    type Network = Client;

    async fn new_client(&mut self, to: MemberId, _: &Place) -> Client {
        self.client(to, Lane::Append, Arc::default())
    }

    async fn new_heartbeat_client(&mut self, to: MemberId, _: &Place) -> Client {
        self.client(to, Lane::Lease, self.round_trip_micros.clone())
    }

    async fn new_snapshot_client(&mut self, to: MemberId, _: &Place) -> Client {
        self.client(to, Lane::Snapshot, Arc::default())
    }
}

/// The RPC client for one peer.
pub(crate) struct Client {
    me: MemberId,
    to: MemberId,
    append_lane: Lane,
    transport: Arc<dyn RaftTransport>,
    ballot: Arc<Ballot>,
    is_silent: Arc<AtomicBool>,
    ways: LinkHealths,
    /// Response time of the last append.
    answered_in_micros: Arc<AtomicU64>,
    /// Whether the last append failed because there was no connection.
    is_away: bool,
}

/// A failed RPC to another member. `Client::rpc_error` converts it to openraft's error type.
#[derive(Debug, Error)]
pub(crate) enum CallError {
    #[error(transparent)]
    Transport(#[from] TransportError),
    #[error(transparent)]
    Codec(#[from] CodecError),
    #[error("node {to} did not carry out the request: {why}")]
    Refused { to: MemberId, why: String },
    #[error("node {to} answered with something else")]
    WrongAnswer { to: MemberId },
    #[error("this leader hears no majority, and lets the others elect another one")]
    Silent,
}

impl CallError {
    fn is_unreachable(&self) -> bool {
        matches!(self, CallError::Transport(TransportError::Unreachable(_)))
    }
}

/// Sends a request and decodes the response.
pub(crate) async fn call(
    transport: &dyn RaftTransport,
    from: MemberId,
    to: MemberId,
    lane: Lane,
    request: Request,
    limit: Duration,
) -> Result<Response, CallError> {
    let bytes = codec::encode(&Envelope { from, to, request })?;
    send(transport, to, lane, bytes, limit).await
}

/// Sends an encoded envelope and decodes the response.
async fn send(
    transport: &dyn RaftTransport,
    to: MemberId,
    lane: Lane,
    envelope: Vec<u8>,
    limit: Duration,
) -> Result<Response, CallError> {
    let answer = transport.call(to, lane, envelope, limit).await?;
    match codec::decode(&answer)? {
        Response::Refused(why) => Err(CallError::Refused { to, why }),
        response => Ok(response),
    }
}

impl Client {
    async fn call(&self, lane: Lane, request: Request, limit: Duration) -> Result<Response, CallError> {
        call(self.transport.as_ref(), self.me, self.to, lane, request, limit).await
    }

    /// Fails if this leader is muted or the peer is still unreachable. Checking first avoids reading all the entries
    /// the peer has missed from the log.
    async fn may_append(&self) -> Result<(), CallError> {
        if self.is_silent.load(Ordering::Relaxed) {
            return Err(CallError::Silent);
        }
        if self.is_away
            && let Err(error) = self.call(self.append_lane, Request::Position, ANSWER_TIMEOUT).await
            && error.is_unreachable()
        {
            return Err(error);
        }
        Ok(())
    }

    fn note_answer(&self, begun: Moment, has_entries: bool, is_answered: bool) {
        let mut ways = self.ways.lock();
        let way = ways.entry(self.to).or_default();
        match (has_entries, is_answered) {
            (true, true) => way.lost_entries = None,
            (true, false) if way.heartbeat > begun => way.lost_entries = Some(time::now()),
            (false, true) => way.heartbeat = time::now(),
            (_, false) => {}
        }
    }

    fn wrong_answer(&self) -> CallError {
        CallError::WrongAnswer { to: self.to }
    }

    fn rpc_error<R: AsyncRuntime>(&self, error: CallError, action: RPCTypes, limit: Duration) -> RPCError<Types<R>> {
        match error {
            CallError::Transport(TransportError::Timeout) => {
                RPCError::Timeout(Timeout { action, id: self.me, target: self.to, timeout: limit })
            }
            CallError::Transport(error) => RPCError::Unreachable(Unreachable::new(&error)),
            // Rejections include requests addressed to another incarnation of the node. Reporting `Unreachable` makes
            // openraft back off before retrying.
            error @ (CallError::Refused { .. } | CallError::Silent) => {
                RPCError::Unreachable(Unreachable::from_string(error))
            }
            error => RPCError::Network(NetworkError::from_string(error)),
        }
    }
}

/// The result of one append in a stream.
type Appended<R> = Result<StreamAppendResult<Types<R>>, RPCError<Types<R>>>;

/// Coalesces the requests without entries, which only notify the follower of a commit. Each is held for `delay`. A
/// request that arrives in that time carries the same or a later commit index and replaces it.
fn with_few_commits<R, S>(
    requests: S,
    pause: impl Fn() -> Duration + Clone + Send + 'static,
) -> BoxStream<'static, AppendEntriesRequest<Types<R>>>
where
    R: AsyncRuntime,
    S: Stream<Item = AppendEntriesRequest<Types<R>>> + OptionalSend + Unpin + 'static,
{
    let next = move |requests: Option<S>| {
        let pause = pause.clone();
        async move {
            let mut requests = requests?;
            let mut request = requests.next().await?;
            let until = Types::<R>::now() + pause();
            while request.entries.is_empty() {
                match Types::<R>::timeout_at(until, requests.next()).await {
                    Ok(Some(later)) => request = later,
                    Ok(None) => return Some((request, None)),
                    Err(_) => break,
                }
            }
            Some((request, Some(requests)))
        }
    };
    futures::stream::unfold(Some(requests), next).boxed()
}

impl<R: AsyncRuntime> RaftNetworkV2<Types<R>> for Client {
    type SnapshotData = Vec<u8>;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types<R>>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<Types<R>>, RPCError<Types<R>>> {
        let action = RPCTypes::AppendEntries;
        let has_entries = !request.entries.is_empty();
        if self.is_silent.load(Ordering::Relaxed) {
            return Err(self.rpc_error(CallError::Silent, action, Duration::ZERO));
        }
        let envelope = Envelope { from: self.me, to: self.to, request: Request::Append(Append::from(request)) };
        let bytes = codec::encode(&envelope).map_err(|error| self.rpc_error(error.into(), action, Duration::ZERO))?;
        // Heartbeats use a short timeout, since the next one supersedes a lost one.
        let limit = if self.append_lane == Lane::Lease {
            option.hard_ttl()
        } else {
            ANSWER_TIMEOUT + time_on_the_way(bytes.len())
        };
        let (begun, sent) = (Types::<R>::now(), time::now());
        let response = send(self.transport.as_ref(), self.to, self.append_lane, bytes, limit).await;
        self.is_away = response.as_ref().is_err_and(CallError::is_unreachable);
        self.note_answer(sent, has_entries, response.is_ok());
        match response {
            Ok(Response::Append(appended)) => {
                self.answered_in_micros.store(begun.elapsed().as_micros() as u64, Ordering::Relaxed);
                Ok(appended.into())
            }
            Ok(_) => Err(self.rpc_error(self.wrong_answer(), action, limit)),
            Err(error) => Err(self.rpc_error(error, action, limit)),
        }
    }

    fn stream_append<'s, S>(
        &'s mut self,
        requests: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Appended<R>>, RPCError<Types<R>>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types<R>>> + OptionalSend + Unpin + 'static,
    {
        let answered_in = self.answered_in_micros.clone();
        let pause = move || COMMIT_PAUSE.max(Duration::from_micros(answered_in.load(Ordering::Relaxed) / 4));
        Box::pin(async move {
            if let Err(error) = self.may_append().await {
                // openraft backs off only when it takes a request from the stream. It takes none here, so without this
                // delay it would retry in a busy loop.
                Types::<R>::sleep(UNREACHABLE_PAUSE).await;
                return Err(self.rpc_error(error, RPCTypes::AppendEntries, ANSWER_TIMEOUT));
            }
            stream_append_sequential(self, with_few_commits::<R, S>(requests, pause), option).await
        })
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types<R>>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types<R>>, RPCError<Types<R>>> {
        let limit = option.soft_ttl();
        let vote = request.vote;
        match self.call(Lane::Vote, Request::Vote(request.into()), limit).await {
            Ok(Response::Vote(voted)) => {
                if voted.is_granted {
                    self.ballot.granted(Term(vote.leader_id().term), self.to.node);
                }
                Ok(voted.into())
            }
            Ok(_) => Err(self.rpc_error(self.wrong_answer(), RPCTypes::Vote, limit)),
            Err(error) => Err(self.rpc_error(error, RPCTypes::Vote, limit)),
        }
    }

    // openraft's default implementation grants every pre-vote.
    async fn pre_vote(
        &mut self,
        request: VoteRequest<Types<R>>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types<R>>, RPCError<Types<R>>> {
        let limit = option.soft_ttl();
        match self.call(Lane::Vote, Request::PreVote(request.into()), limit).await {
            Ok(Response::Vote(voted)) => Ok(voted.into()),
            Ok(_) => Err(self.rpc_error(self.wrong_answer(), RPCTypes::Vote, limit)),
            Err(error) => Err(self.rpc_error(error, RPCTypes::Vote, limit)),
        }
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Types<R>>, StreamingError<Types<R>>> {
        if self.is_silent.load(Ordering::Relaxed) {
            return Err(self.rpc_error(CallError::Silent, RPCTypes::InstallSnapshot, Duration::ZERO).into());
        }
        let send = async {
            let data = &snapshot.snapshot;
            let mut offset = 0;
            loop {
                let end = data.len().min(offset + CHUNK_BYTES);
                let chunk = Chunk {
                    vote,
                    meta: snapshot.meta.clone(),
                    offset: offset as u64,
                    total: data.len() as u64,
                    bytes: Opaque(data[offset..end].to_vec()),
                };
                let is_last = end == data.len();
                let installation = if is_last { data.len() * 1000 / SLOWEST_INSTALLATION } else { 0 };
                let limit = ANSWER_TIMEOUT + time_on_the_way(end - offset) + Duration::from_millis(installation as u64);
                match self.call(Lane::Snapshot, Request::Chunk(chunk), limit).await {
                    Ok(Response::Installed { vote }) => return Ok(SnapshotResponse::new(vote)),
                    Ok(Response::Chunk) if !is_last => offset = end,
                    Ok(_) => {
                        let error = self.wrong_answer();
                        return Err(self.rpc_error(error, RPCTypes::InstallSnapshot, limit).into());
                    }
                    Err(error) => return Err(self.rpc_error(error, RPCTypes::InstallSnapshot, limit).into()),
                }
            }
        };
        let send = std::pin::pin!(send);
        let cancel = std::pin::pin!(cancel);
        match futures::future::select(send, cancel).await {
            futures::future::Either::Left((result, _)) => result,
            futures::future::Either::Right((closed, _)) => Err(StreamingError::Closed(closed)),
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Types<R>>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Types<R>>, RPCError<Types<R>>> {
        let limit = option.soft_ttl();
        match self.call(Lane::Vote, Request::Transfer(request.into()), limit).await {
            Ok(Response::Transfer(response)) => Ok(response.map_err(TransferLeaderError::from)),
            Ok(_) => Err(self.rpc_error(self.wrong_answer(), RPCTypes::TransferLeader, limit)),
            Err(error) => Err(self.rpc_error(error, RPCTypes::TransferLeader, limit)),
        }
    }

    fn backoff(&self) -> Option<Backoff> {
        let longest = if self.append_lane == Lane::Snapshot { SNAPSHOT_PAUSE } else { UNREACHABLE_PAUSE };
        let pauses = std::iter::successors(Some(UNREACHABLE_PAUSE), move |pause| Some((*pause * 2).min(longest)));
        Some(Backoff::new(pauses))
    }
}
