//! The openraft network adapter. Converts openraft's RPCs to the wire format and sends them over a [`RaftTransport`].
//!
//! Appends, heartbeats, votes and snapshots each use their own kind of connection, called a *lane*. Heartbeats use the
//! `Lease` lane, because their acknowledgments renew the leader's lease. A leader that has lost its quorum can be
//! *muted*: it then sends no appends, heartbeats or snapshots, so that the others can elect a new leader.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::{BoxStream, FuturesUnordered};
use futures::{Stream, StreamExt};
use image_cloud_base::time;
use image_cloud_protocol::codec;
use image_cloud_protocol::codec::CodecError;
use image_cloud_protocol::id::{MemberId, Term};
use image_cloud_protocol::membership::MemberAddresses;
use image_cloud_protocol::peer_frame::{OpaqueBytes, RaftConnectionKind, max_transfer_time};
use image_cloud_protocol::time::MonotonicTime;
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::{Backoff, RPCOption, RPCTypes, stream_append_sequential};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderError, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::type_config::TypeConfigExt;
use openraft::{AsyncRuntime, Instant as _, OptionalSend, RaftNetworkFactory, RaftNetworkV2};
use parking_lot::Mutex;
use thiserror::Error;

use crate::raft::messages::{
    AppendRange, AppendRequest, RaftRequestEnvelope, RaftRpcRequest, RaftRpcResponse, SnapshotChunk,
};
use crate::raft::types::{Snapshot, TypeConfig, Vote};
use crate::raft::vote_tracker::VoteTracker;

/// Size of a snapshot chunk. Each chunk is sent after the previous one is acknowledged.
pub(super) const SNAPSHOT_CHUNK_BYTES: usize = 8 << 20;

/// Maximum number of entries per append. A new leader finds each follower's match index by binary search, and each
/// probe carries up to this many entries. Its first commit waits for those probes, so they should be small. A log of
/// 6,000 entries takes eight probes, compared with five at 300 entries per append. A much lower limit would need many
/// more probes and slow down catch-up.
pub(crate) const MAX_APPEND_ENTRIES: u64 = 32;

/// Timeout for an append or a snapshot chunk, on top of its transfer time and the round trip. It is generous so that a
/// slow disk is not mistaken for a dead peer, whose connection closes immediately anyway.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// How many heartbeat intervals to wait for a heartbeat's response. By default this is three times the leader lease,
/// so that even a round trip longer than the lease can be measured. The wait does not delay later heartbeats, because
/// a copy is sent in every interval.
const MAX_HEARTBEAT_INTERVALS: u32 = 9;

/// Timeout for a vote, which the voter must sync first. It exceeds the election timeout, or a cluster with slow disks
/// could never elect a leader.
const VOTE_TIMEOUT: Duration = Duration::from_secs(10);

/// Assumed minimum rate of snapshot installation. The last chunk is acknowledged only after the whole snapshot is
/// decoded and on disk, so its timeout includes the installation time.
const MIN_INSTALL_BYTES_PER_SEC: usize = 4 << 20;

/// Delay before retrying an unreachable peer.
const UNREACHABLE_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Maximum backoff between snapshot attempts. It is long because openraft reads the snapshot from disk for every
/// attempt.
const MAX_SNAPSHOT_RETRY_DELAY: Duration = Duration::from_secs(2);

/// How long a *commit notification*, an append without entries, waits for an append with entries that can replace it.
///
/// Without this delay, a leader with a single writer would send every commit in a separate message just before the next
/// entry. Clients are unaffected: followers only apply the entry slightly later. On slow links the delay grows to a
/// quarter of the round trip, because the next entry would otherwise queue behind the separate message.
const COMMIT_NOTIFY_DELAY: Duration = Duration::from_millis(5);

/// The `timeout` argument of `to_rpc_error` for an error that cannot be a timeout.
const UNUSED_TIMEOUT: Duration = Duration::ZERO;

/// Transport for requests to other members. Nodes implement it with network connections, and the simulator with a
/// queue.
pub trait RaftTransport: Send + Sync + 'static {
    /// Sends a request on the connection for `lane` and waits up to `timeout` for the response.
    fn call(
        &self,
        to: MemberId,
        lane: RaftConnectionKind,
        request: Vec<u8>,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Vec<u8>, TransportError>>;
}

/// A request that received no response.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum TransportError {
    /// There is no connection to the node.
    #[error("unreachable: {0}")]
    Unreachable(String),
    /// The node did not respond in time.
    #[error("request timed out")]
    Timeout,
}

/// Factory for openraft's per-peer clients.
pub(crate) struct RaftClientFactory {
    pub local_id: MemberId,
    pub transport: Arc<dyn RaftTransport>,
    /// Records the votes that this node receives and counts the election messages that it sends.
    pub vote_tracker: Arc<VoteTracker>,
    /// While set, this node sends no appends. See `RaftGroup::set_muted`.
    pub is_muted: Arc<AtomicBool>,
    /// Round-trip time of the latest heartbeat.
    pub round_trip_micros: Arc<AtomicU64>,
    pub replication_health: ReplicationHealth,
}

/// Health of the leader's replication link to each member.
pub(crate) type ReplicationHealth = Arc<Mutex<BTreeMap<MemberId, ReplicationLinkHealth>>>;

/// Distinguishes a link that drops appends from a member that is down. On such a link, heartbeats still arrive because
/// they are small.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ReplicationLinkHealth {
    /// Time of the member's last response to a Raft heartbeat.
    last_heartbeat_ack: MonotonicTime,
    /// Time of the last append with entries that failed even though a heartbeat succeeded in the meantime. Cleared by a
    /// successful append.
    pub last_append_loss: Option<MonotonicTime>,
    /// Round-trip time of the last heartbeat. Zero if it failed.
    pub round_trip: Duration,
}

impl RaftClientFactory {
    fn client(&self, to: MemberId, append_lane: RaftConnectionKind) -> RaftPeerClient {
        // Each client stores its latest round-trip time. Heartbeat clients store it in the value that the rest of the
        // node reads. Every other client gets a value of its own.
        let round_trip_micros = match append_lane {
            RaftConnectionKind::Lease => self.round_trip_micros.clone(),
            _ => Arc::default(),
        };
        RaftPeerClient {
            local_id: self.local_id,
            target: to,
            append_lane,
            transport: self.transport.clone(),
            vote_tracker: self.vote_tracker.clone(),
            is_muted: self.is_muted.clone(),
            replication_health: self.replication_health.clone(),
            round_trip_micros,
            is_unreachable: false,
        }
    }
}

impl<R: AsyncRuntime> RaftNetworkFactory<TypeConfig<R>> for RaftClientFactory {
    type Network = RaftPeerClient;

    async fn new_client(&mut self, to: MemberId, _: &MemberAddresses) -> RaftPeerClient {
        self.client(to, RaftConnectionKind::Append)
    }

    async fn new_heartbeat_client(&mut self, to: MemberId, _: &MemberAddresses) -> RaftPeerClient {
        self.client(to, RaftConnectionKind::Lease)
    }

    async fn new_snapshot_client(&mut self, to: MemberId, _: &MemberAddresses) -> RaftPeerClient {
        self.client(to, RaftConnectionKind::Snapshot)
    }
}

/// The RPC client for one peer.
pub(crate) struct RaftPeerClient {
    local_id: MemberId,
    target: MemberId,
    /// The lane for this client's appends, which also identifies its job: replication, heartbeats or snapshots.
    append_lane: RaftConnectionKind,
    transport: Arc<dyn RaftTransport>,
    vote_tracker: Arc<VoteTracker>,
    is_muted: Arc<AtomicBool>,
    replication_health: ReplicationHealth,
    /// Round-trip time of the last append.
    round_trip_micros: Arc<AtomicU64>,
    /// Whether the last append failed because there was no connection.
    is_unreachable: bool,
}

/// Whether the peer responded to an append or a heartbeat.
#[derive(Clone, Copy)]
enum Delivery {
    Responded { round_trip: Duration },
    Failed,
}

/// A failed RPC to another member. `RaftPeerClient::to_rpc_error` converts it to openraft's error type.
#[derive(Debug, Error)]
pub(crate) enum RaftRpcError {
    #[error(transparent)]
    Transport(#[from] TransportError),
    #[error(transparent)]
    Codec(#[from] CodecError),
    #[error("node {to} rejected the request: {reason}")]
    Rejected { to: MemberId, reason: String },
    #[error("unexpected response from node {to}")]
    UnexpectedResponse { to: MemberId },
    #[error("leader lost its quorum and paused replication to allow a new election")]
    Muted,
}

impl RaftRpcError {
    fn is_unreachable(&self) -> bool {
        matches!(self, RaftRpcError::Transport(TransportError::Unreachable(_)))
    }
}

/// Sends a request and decodes the response.
pub(crate) async fn call(
    transport: &dyn RaftTransport,
    from: MemberId,
    to: MemberId,
    lane: RaftConnectionKind,
    request: RaftRpcRequest,
    timeout: Duration,
) -> Result<RaftRpcResponse, RaftRpcError> {
    let bytes = codec::encode(&RaftRequestEnvelope { from, to, request })?;
    send(transport, to, lane, bytes, timeout).await
}

/// Sends an encoded envelope and decodes the response.
async fn send(
    transport: &dyn RaftTransport,
    to: MemberId,
    lane: RaftConnectionKind,
    envelope: Vec<u8>,
    timeout: Duration,
) -> Result<RaftRpcResponse, RaftRpcError> {
    let response_bytes = transport.call(to, lane, envelope, timeout).await?;
    match codec::decode(&response_bytes)? {
        RaftRpcResponse::Refused(reason) => Err(RaftRpcError::Rejected { to, reason }),
        response => Ok(response),
    }
}

impl RaftPeerClient {
    async fn call(
        &self,
        lane: RaftConnectionKind,
        request: RaftRpcRequest,
        timeout: Duration,
    ) -> Result<RaftRpcResponse, RaftRpcError> {
        call(self.transport.as_ref(), self.local_id, self.target, lane, request, timeout).await
    }

    /// Sends a heartbeat once per `interval`, and returns the first response with its round-trip time.
    ///
    /// openraft has only one heartbeat in flight, so a slow link would otherwise lower their rate. Every copy is sent
    /// after the original, so its response confirms the leadership just as well.
    async fn send_heartbeat<R: AsyncRuntime>(
        &self,
        envelope: Vec<u8>,
        interval: Duration,
    ) -> Result<(RaftRpcResponse, Duration), RaftRpcError> {
        let mut copies = FuturesUnordered::new();
        for _ in 0..MAX_HEARTBEAT_INTERVALS {
            if self.is_muted.load(Ordering::Relaxed) {
                return Err(RaftRpcError::Muted);
            }
            copies.push(self.send_timed::<R>(envelope.clone(), MAX_HEARTBEAT_INTERVALS * interval));
            // Wait one interval for any of the copies that have been sent so far.
            if let Ok(Some(result)) = R::timeout(interval, copies.next()).await {
                return result;
            }
        }
        Err(TransportError::Timeout.into())
    }

    /// Sends an encoded append, and returns the response with its round-trip time.
    async fn send_timed<R: AsyncRuntime>(
        &self,
        envelope: Vec<u8>,
        timeout: Duration,
    ) -> Result<(RaftRpcResponse, Duration), RaftRpcError> {
        let start = TypeConfig::<R>::now();
        let response = send(self.transport.as_ref(), self.target, self.append_lane, envelope, timeout).await?;
        Ok((response, start.elapsed()))
    }

    /// Sends a snapshot chunk by chunk, and waits until the peer has installed it.
    async fn send_snapshot<R: AsyncRuntime>(
        &self,
        vote: Vote,
        snapshot: &Snapshot,
    ) -> Result<SnapshotResponse<TypeConfig<R>>, StreamingError<TypeConfig<R>>> {
        let data = &snapshot.snapshot;
        let mut offset = 0;
        loop {
            let end = data.len().min(offset + SNAPSHOT_CHUNK_BYTES);
            let chunk = SnapshotChunk {
                vote,
                meta: snapshot.meta.clone(),
                offset: offset as u64,
                total: data.len() as u64,
                bytes: OpaqueBytes(data[offset..end].to_vec()),
            };
            let is_last = end == data.len();
            let install_time = if is_last { max_install_time(data.len()) } else { Duration::ZERO };
            let timeout = self.response_timeout(end - offset) + install_time;
            match self.call(RaftConnectionKind::Snapshot, RaftRpcRequest::Chunk(chunk), timeout).await {
                Ok(RaftRpcResponse::Installed { vote }) => return Ok(SnapshotResponse::new(vote)),
                Ok(RaftRpcResponse::Chunk) if !is_last => offset = end,
                Ok(_) => {
                    let error = self.unexpected_response();
                    return Err(self.to_rpc_error(error, RPCTypes::InstallSnapshot, timeout).into());
                }
                Err(error) => return Err(self.to_rpc_error(error, RPCTypes::InstallSnapshot, timeout).into()),
            }
        }
    }

    /// Returns the timeout for a request of this size.
    fn response_timeout(&self, bytes: usize) -> Duration {
        let round_trip = self.replication_health.lock().get(&self.target).map(|health| health.round_trip);
        RESPONSE_TIMEOUT + round_trip.unwrap_or_default() + max_transfer_time(bytes)
    }

    /// Fails if this leader is muted or the peer is still unreachable. Without this check, openraft would read the
    /// entries that the peer lacks from the log, only for the append to fail.
    async fn check_can_append(&self) -> Result<(), RaftRpcError> {
        if self.is_muted.load(Ordering::Relaxed) {
            return Err(RaftRpcError::Muted);
        }
        if !self.is_unreachable {
            return Ok(());
        }
        // Probe the connection with a small request.
        let payload_bytes = 0;
        match self.call(self.append_lane, RaftRpcRequest::Position, self.response_timeout(payload_bytes)).await {
            Err(error) if error.is_unreachable() => Err(error),
            _ => Ok(()),
        }
    }

    /// Updates the link's health after an append or a heartbeat. Any request without entries counts as a heartbeat,
    /// but only the `Lease` lane measures the round trip.
    fn record_append_result(&self, sent_at: MonotonicTime, has_entries: bool, delivery: Delivery) {
        let mut health_by_member = self.replication_health.lock();
        let health = health_by_member.entry(self.target).or_default();
        if self.append_lane == RaftConnectionKind::Lease {
            health.round_trip = match delivery {
                Delivery::Responded { round_trip } => round_trip,
                Delivery::Failed => Duration::ZERO,
            };
        }
        let has_succeeded = matches!(delivery, Delivery::Responded { .. });
        let is_heartbeat = !has_entries;
        if is_heartbeat {
            if has_succeeded {
                health.last_heartbeat_ack = time::now();
            }
            return;
        }

        if has_succeeded {
            health.last_append_loss = None;
        } else if health.last_heartbeat_ack > sent_at {
            // The member acknowledged a heartbeat in the meantime, so it is running and the link lost the append.
            health.last_append_loss = Some(time::now());
        }
    }

    fn unexpected_response(&self) -> RaftRpcError {
        RaftRpcError::UnexpectedResponse { to: self.target }
    }

    /// Converts an error to openraft's type. `action` and `timeout` are used only to describe a timeout.
    fn to_rpc_error<R: AsyncRuntime>(
        &self,
        error: RaftRpcError,
        action: RPCTypes,
        timeout: Duration,
    ) -> RPCError<TypeConfig<R>> {
        match error {
            RaftRpcError::Transport(TransportError::Timeout) => {
                RPCError::Timeout(Timeout { action, id: self.local_id, target: self.target, timeout })
            }
            RaftRpcError::Transport(error) => RPCError::Unreachable(Unreachable::new(&error)),
            // Rejections include requests addressed to another incarnation of the node. Reporting `Unreachable` makes
            // openraft back off before retrying.
            error @ (RaftRpcError::Rejected { .. } | RaftRpcError::Muted) => {
                RPCError::Unreachable(Unreachable::from_string(error))
            }
            error => RPCError::Network(NetworkError::from_string(error)),
        }
    }
}

/// The follower's response to an append, or why there was none.
type AppendOutcome<R> = Result<AppendResult<TypeConfig<R>>, RPCError<TypeConfig<R>>>;

/// Coalesces the requests without entries, which only notify the follower of a commit. Each is held briefly. A
/// request that arrives in that time carries the same or a later commit index and replaces it.
fn coalesce_commit_notifications<R, S>(
    requests: S,
    round_trip_micros: Arc<AtomicU64>,
) -> BoxStream<'static, AppendEntriesRequest<TypeConfig<R>>>
where
    R: AsyncRuntime,
    S: Stream<Item = AppendEntriesRequest<TypeConfig<R>>> + OptionalSend + Unpin + 'static,
{
    // The state between two items is the input stream, or `None` once it has ended.
    let coalesced = futures::stream::unfold(Some(requests), move |remaining: Option<S>| {
        let round_trip_micros = round_trip_micros.clone();
        async move {
            let mut requests = remaining?;
            let mut request = requests.next().await?;
            let deadline = TypeConfig::<R>::now() + commit_notify_delay(&round_trip_micros);
            while request.entries.is_empty() {
                match TypeConfig::<R>::timeout_at(deadline, requests.next()).await {
                    Ok(Some(newer)) => request = newer,
                    // The input has ended, so the held request is the last item.
                    Ok(None) => return Some((request, None)),
                    Err(_timeout) => break,
                }
            }
            Some((request, Some(requests)))
        }
    });
    coalesced.boxed()
}

/// Returns how long to hold a commit notification. See [`COMMIT_NOTIFY_DELAY`].
fn commit_notify_delay(round_trip_micros: &AtomicU64) -> Duration {
    let quarter_round_trip = Duration::from_micros(round_trip_micros.load(Ordering::Relaxed) / 4);
    COMMIT_NOTIFY_DELAY.max(quarter_round_trip)
}

/// Returns how long a follower may take to install a snapshot of this size.
fn max_install_time(snapshot_bytes: usize) -> Duration {
    let millis = snapshot_bytes * 1000 / MIN_INSTALL_BYTES_PER_SEC;
    Duration::from_millis(millis as u64)
}

impl<R: AsyncRuntime> RaftNetworkV2<TypeConfig<R>> for RaftPeerClient {
    type SnapshotData = Vec<u8>;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig<R>>,
        option: RPCOption,
    ) -> AppendOutcome<R> {
        let action = RPCTypes::AppendEntries;
        let has_entries = !request.entries.is_empty();
        if self.is_muted.load(Ordering::Relaxed) {
            return Err(self.to_rpc_error(RaftRpcError::Muted, action, UNUSED_TIMEOUT));
        }
        let request = AppendRequest::from(request);
        let range = AppendRange::of(&request);
        let envelope =
            RaftRequestEnvelope { from: self.local_id, to: self.target, request: RaftRpcRequest::Append(request) };
        let bytes =
            codec::encode(&envelope).map_err(|error| self.to_rpc_error(error.into(), action, UNUSED_TIMEOUT))?;

        let timeout = self.response_timeout(bytes.len());
        let sent_at = time::now();
        let response = match self.append_lane {
            // openraft passes the heartbeat interval as the timeout.
            RaftConnectionKind::Lease => self.send_heartbeat::<R>(bytes, option.hard_ttl()).await,
            _ => self.send_timed::<R>(bytes, timeout).await,
        };
        self.is_unreachable = response.as_ref().is_err_and(RaftRpcError::is_unreachable);
        let delivery = match &response {
            Ok((_, round_trip)) => Delivery::Responded { round_trip: *round_trip },
            Err(_) => Delivery::Failed,
        };
        self.record_append_result(sent_at, has_entries, delivery);

        match response {
            Ok((RaftRpcResponse::Append(append_response), round_trip)) => {
                self.round_trip_micros.store(round_trip.as_micros() as u64, Ordering::Relaxed);
                range
                    .to_result(append_response)
                    .ok_or_else(|| self.to_rpc_error(self.unexpected_response(), action, timeout))
            }
            Ok(_) => Err(self.to_rpc_error(self.unexpected_response(), action, timeout)),
            Err(error) => Err(self.to_rpc_error(error, action, timeout)),
        }
    }

    fn stream_append<'s, S>(
        &'s mut self,
        requests: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, AppendOutcome<R>>, RPCError<TypeConfig<R>>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig<R>>> + OptionalSend + Unpin + 'static,
    {
        let round_trip_micros = self.round_trip_micros.clone();
        Box::pin(async move {
            if let Err(error) = self.check_can_append().await {
                return Err(self.to_rpc_error(error, RPCTypes::AppendEntries, UNUSED_TIMEOUT));
            }
            let coalesced = coalesce_commit_notifications::<R, S>(requests, round_trip_micros);
            stream_append_sequential(self, coalesced, option).await
        })
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig<R>>,
        _: RPCOption,
    ) -> Result<VoteResponse<TypeConfig<R>>, RPCError<TypeConfig<R>>> {
        let vote = request.vote;
        self.vote_tracker.count_sent("vote_request");
        match self.call(RaftConnectionKind::Vote, RaftRpcRequest::Vote(request.into()), VOTE_TIMEOUT).await {
            Ok(RaftRpcResponse::Vote(response)) => {
                if response.is_granted && response.vote == vote {
                    self.vote_tracker.record_vote(Term(vote.leader_id().term), self.target);
                }
                Ok(response.into())
            }
            Ok(_) => Err(self.to_rpc_error(self.unexpected_response(), RPCTypes::Vote, VOTE_TIMEOUT)),
            Err(error) => Err(self.to_rpc_error(error, RPCTypes::Vote, VOTE_TIMEOUT)),
        }
    }

    // This method must be overridden, because openraft's default implementation grants every pre-vote.
    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig<R>>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig<R>>, RPCError<TypeConfig<R>>> {
        let timeout = option.soft_ttl();
        self.vote_tracker.count_sent("vote_request");
        match self.call(RaftConnectionKind::Vote, RaftRpcRequest::PreVote(request.into()), timeout).await {
            Ok(RaftRpcResponse::Vote(response)) => Ok(response.into()),
            Ok(_) => Err(self.to_rpc_error(self.unexpected_response(), RPCTypes::Vote, timeout)),
            Err(error) => Err(self.to_rpc_error(error, RPCTypes::Vote, timeout)),
        }
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig<R>>, StreamingError<TypeConfig<R>>> {
        if self.is_muted.load(Ordering::Relaxed) {
            return Err(self.to_rpc_error(RaftRpcError::Muted, RPCTypes::InstallSnapshot, UNUSED_TIMEOUT).into());
        }
        let transfer = std::pin::pin!(self.send_snapshot::<R>(vote, &snapshot));
        let cancel = std::pin::pin!(cancel);
        match futures::future::select(transfer, cancel).await {
            futures::future::Either::Left((result, _)) => result,
            futures::future::Either::Right((closed, _)) => Err(StreamingError::Closed(closed)),
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig<R>>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig<R>>, RPCError<TypeConfig<R>>> {
        let timeout = option.soft_ttl();
        self.vote_tracker.count_sent("transfer");
        match self.call(RaftConnectionKind::Vote, RaftRpcRequest::Transfer(request.into()), timeout).await {
            Ok(RaftRpcResponse::Transfer(response)) => Ok(response.map_err(TransferLeaderError::from)),
            Ok(_) => Err(self.to_rpc_error(self.unexpected_response(), RPCTypes::TransferLeader, timeout)),
            Err(error) => Err(self.to_rpc_error(error, RPCTypes::TransferLeader, timeout)),
        }
    }

    fn backoff(&self) -> Option<Backoff> {
        if self.append_lane != RaftConnectionKind::Snapshot {
            return Some(Backoff::new(std::iter::repeat(UNREACHABLE_RETRY_DELAY)));
        }
        let double = |delay: &Duration| Some((*delay * 2).min(MAX_SNAPSHOT_RETRY_DELAY));
        let delays = std::iter::successors(Some(UNREACHABLE_RETRY_DELAY), double);
        Some(Backoff::new(delays))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::tests::NoPeers;
    use crate::raft::types::Tokio;

    fn factory() -> RaftClientFactory {
        RaftClientFactory {
            local_id: MemberId::from(1),
            transport: Arc::new(NoPeers),
            vote_tracker: Arc::default(),
            is_muted: Arc::default(),
            round_trip_micros: Arc::default(),
            replication_health: Arc::default(),
        }
    }

    #[test]
    fn failed_append_is_a_loss_only_if_a_later_heartbeat_arrived_and_until_an_append_succeeds() {
        let client = factory().client(MemberId::from(2), RaftConnectionKind::Append);
        client.replication_health.lock().entry(client.target).or_default().last_heartbeat_ack = MonotonicTime(5);
        let responded = Delivery::Responded { round_trip: Duration::ZERO };
        for (sent_at, delivery, is_loss) in
            [(6, Delivery::Failed, false), (4, Delivery::Failed, true), (3, responded, false)]
        {
            client.record_append_result(MonotonicTime(sent_at), true, delivery);
            let health = client.replication_health.lock()[&client.target];
            assert_eq!(health.last_append_loss.is_some(), is_loss, "sent at {sent_at}");
        }
    }

    #[test]
    fn only_snapshot_retries_back_off() {
        let delays_ms = |lane| -> Vec<u128> {
            let client = factory().client(MemberId::from(2), lane);
            let backoff = RaftNetworkV2::<TypeConfig<Tokio>>::backoff(&client).unwrap();
            backoff.take(8).map(|delay| delay.as_millis()).collect()
        };
        assert_eq!(delays_ms(RaftConnectionKind::Append), [50; 8]);
        assert_eq!(delays_ms(RaftConnectionKind::Snapshot), [50, 100, 200, 400, 800, 1600, 2000, 2000]);
    }

    #[test]
    fn waits_grow_with_the_snapshot_size_and_the_round_trip() {
        assert_eq!(max_install_time(10 << 20), Duration::from_millis(2_500));
        assert_eq!(commit_notify_delay(&AtomicU64::new(1_000)), Duration::from_millis(5));
        assert_eq!(commit_notify_delay(&AtomicU64::new(120_000)), Duration::from_millis(30));
    }

    #[test]
    fn unexpected_response_names_the_peer() {
        let peer = MemberId::from(2);
        let error = factory().client(peer, RaftConnectionKind::Append).unexpected_response();
        assert_eq!(error.to_string(), format!("unexpected response from node {peer}"));
    }
}
