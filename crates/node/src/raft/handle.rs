//! This node's Raft instance: campaigns, leadership transfer, proposals and RPC handling. Generic over the async
//! runtime.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error as _;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures::channel::mpsc;
use futures::future::BoxFuture;
use image_cloud_base::id::{LogPosition, MemberId, Term};
use image_cloud_base::protocol::codec;
use image_cloud_base::protocol::election::CampaignKind;
use image_cloud_base::protocol::ledger::LedgerWriteCommand;
use image_cloud_base::protocol::membership::{MAX_CATCH_UP_LAG, MemberAddresses};
use image_cloud_base::protocol::peer_frame::RaftConnectionKind;
use image_cloud_base::protocol::status::ElectedCoordinator;
use image_cloud_base::time::{self, MonotonicTime};
use image_cloud_core::membership::connection_policy::{PeerMembership, RaftRequestKind, admit};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{
    ClientWriteError, Fatal, ForwardReason, ForwardToLeader, InitializeError, LinearizableReadError,
    RaftError as ApiError,
};
use openraft::raft::linearizable_read::LinearizerOption;
use openraft::raft::{ReadPolicy, TransferLeaderError, TransferLeaderRequest};
use openraft::storage::RaftLogStorage;
use openraft::type_config::TypeConfigExt;
use openraft::type_config::alias::InstantOf;
use openraft::{AsyncRuntime, Config, Instant, Raft, ServerState, SnapshotPolicy};
use parking_lot::{Mutex, MutexGuard};

use crate::panic_injection::panic_if_requested;
use crate::raft::error::{ElectionCampaignError, LeadershipTransferError, ProposeError, RaftError};
use crate::raft::forward_response::{AppliedWrite, ForwardError};
use crate::raft::late_votes::count_late_votes;
use crate::raft::messages::{
    AppendResponse, LeaderTransferRejection, LeaderTransferRequest, RaftRequestEnvelope, RaftRpcRequest,
    RaftRpcResponse, SnapshotChunk,
};
use crate::raft::network::{self, MAX_APPEND_ENTRIES, RaftClientFactory, RaftTransport, ReplicationHealth};
use crate::raft::partial_snapshot::SnapshotReceiver;
use crate::raft::read_index::ReadIndexBatcher;
use crate::raft::stall_timer::StallTimer;
use crate::raft::state_machine::StateMachine;
use crate::raft::types::{RaftCommand, Snapshot, TypeConfig, Vote, log_position};
use crate::raft::vote_tracker::VoteTracker;
use crate::raft::{AppliedCommand, RaftConfig};

/// Timeout for election-related calls to the local Raft instance, so that one stuck call cannot block the next round.
pub const LOCAL_RAFT_TIMEOUT: Duration = Duration::from_millis(100);

/// Timeout for a peer, at any distance, to report its last log position. A leadership transfer needs this response and
/// must still finish within its own 800 ms limit.
pub const PEER_RPC_TIMEOUT: Duration = Duration::from_millis(600);

/// End-to-end timeout for a write or read on any node, including waits for the leader, a quorum and a leader change.
/// After it, a write's outcome is unknown.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the error for a write that exceeded `REQUEST_TIMEOUT`.
pub fn request_timeout_error() -> ProposeError {
    ProposeError::Unknown(format!("no response within {} s", REQUEST_TIMEOUT.as_secs()))
}

/// Timeout for a quorum to confirm leadership during a read.
const READ_INDEX_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum time that a slow disk adds to the timeouts of reads and queued writes.
const MAX_SLOW_DISK_DELAY: Duration = Duration::from_secs(3);

/// How long [`RaftGroup::loses_entries_to`] keeps reporting a link that lost entries.
const ENTRY_LOSS_TTL: Duration = Duration::from_secs(30);

/// A handle to this node's Raft instance. Clones share the same state.
pub struct RaftGroup<R: AsyncRuntime> {
    raft: Raft<TypeConfig<R>, StateMachine>,
    me: MemberId,
    machine: StateMachine,
    transport: Arc<dyn RaftTransport>,
    votes: Arc<VoteTracker>,
    is_silent: Arc<AtomicBool>,
    round_trip_micros: Arc<AtomicU64>,
    replication_health: ReplicationHealth,
    /// How long a leader is considered live after its last message or its last quorum acknowledgment.
    leader_contact_ttl: Duration,
    partial_snapshot: Arc<Mutex<SnapshotReceiver>>,
    /// The leader that sent the most recently accepted append or snapshot.
    last_contact: Arc<Mutex<Option<LastLeaderContact<R>>>>,
    read_index_batcher: ReadIndexBatcher,
    /// Why this node last asked Raft to start an election. Used only for logging.
    candidacy_reason: Arc<Mutex<Option<&'static str>>>,
    sync_timer: Arc<StallTimer>,
}

impl<R: AsyncRuntime> Clone for RaftGroup<R> {
    fn clone(&self) -> Self {
        RaftGroup {
            raft: self.raft.clone(),
            me: self.me,
            machine: self.machine.clone(),
            transport: self.transport.clone(),
            votes: self.votes.clone(),
            is_silent: self.is_silent.clone(),
            round_trip_micros: self.round_trip_micros.clone(),
            replication_health: self.replication_health.clone(),
            leader_contact_ttl: self.leader_contact_ttl,
            partial_snapshot: self.partial_snapshot.clone(),
            last_contact: self.last_contact.clone(),
            read_index_batcher: self.read_index_batcher.clone(),
            candidacy_reason: self.candidacy_reason.clone(),
            sync_timer: self.sync_timer.clone(),
        }
    }
}

/// The sender and time of the last accepted append or snapshot. The time is recorded on two clocks: Raft's, which a
/// simulation can control, and the node's.
struct LastLeaderContact<R: AsyncRuntime> {
    leader: MemberId,
    raft_time: InstantOf<TypeConfig<R>>,
    node_time: MonotonicTime,
}

impl<R: AsyncRuntime> RaftGroup<R> {
    /// Starts Raft on the given storage. `snapshot_policy` is openraft's own snapshot policy; on a real node,
    /// `raft/compaction.rs` triggers snapshots instead.
    ///
    /// # Errors
    /// Returns [`RaftError::Settings`] for invalid timings, and [`RaftError::Stopped`] if openraft fails to start.
    pub async fn start<L: RaftLogStorage<TypeConfig<R>>>(
        settings: &RaftConfig,
        snapshot_policy: SnapshotPolicy,
        transport: Arc<dyn RaftTransport>,
        log_store: L,
        machine: StateMachine,
    ) -> Result<RaftGroup<R>, RaftError> {
        let me = settings.member;
        let votes = Arc::new(VoteTracker::default());
        let (is_silent, round_trip_micros) = (Arc::<AtomicBool>::default(), Arc::<AtomicU64>::default());
        let replication_health = ReplicationHealth::default();
        let (late_vote_sender, late_votes) = mpsc::channel(0);
        let network = RaftClientFactory {
            local_id: me,
            transport: transport.clone(),
            ballot: votes.clone(),
            late_votes: late_vote_sender,
            is_muted: is_silent.clone(),
            round_trip_micros: round_trip_micros.clone(),
            replication_health: replication_health.clone(),
        };
        let config = Arc::new(build_config(settings, snapshot_policy)?);
        let raft = Raft::new(me, config, network, log_store, machine.clone())
            .await
            .map_err(|error| RaftError::Stopped { node: me, error: error.to_string() })?;
        drop(R::spawn(count_late_votes(raft.clone(), votes.clone(), late_votes)));
        Ok(RaftGroup {
            raft,
            me,
            machine,
            transport,
            votes,
            is_silent,
            round_trip_micros,
            replication_health,
            leader_contact_ttl: settings.election_max,
            partial_snapshot: Arc::default(),
            last_contact: Arc::default(),
            read_index_batcher: ReadIndexBatcher::default(),
            candidacy_reason: Arc::default(),
            sync_timer: Arc::default(),
        })
    }

    /// Sets the timer of the log's fsyncs, so that timeouts allow for a slow disk.
    pub(crate) fn with_sync_timer(self, sync_timer: Arc<StallTimer>) -> Self {
        RaftGroup { sync_timer, ..self }
    }

    /// Returns how much later a quorum may respond if its disks are as slow as the local one. A follower responds after
    /// the fsync in progress and the next one.
    pub(crate) fn slow_disk_delay(&self) -> Duration {
        MAX_SLOW_DISK_DELAY.min(2 * self.sync_timer.latency(time::now()))
    }

    /// Returns the underlying openraft handle, for views and tests.
    pub fn raft(&self) -> &Raft<TypeConfig<R>, StateMachine> {
        &self.raft
    }

    pub fn me(&self) -> MemberId {
        self.me
    }

    /// Returns the state machine.
    pub fn machine(&self) -> &StateMachine {
        &self.machine
    }

    pub(crate) fn transport(&self) -> &dyn RaftTransport {
        self.transport.as_ref()
    }

    /// Pauses or resumes the leader's appends, including heartbeats. Otherwise, a leader without a quorum would prevent
    /// the followers that it can still reach from electing a new one. Votes and queries are still served.
    pub fn set_silent(&self, is_silent: bool) {
        self.is_silent.store(is_silent, Ordering::Relaxed);
    }

    /// Returns the round-trip time of the last heartbeat that this node sent as leader.
    pub fn round_trip(&self) -> Duration {
        Duration::from_micros(self.round_trip_micros.load(Ordering::Relaxed))
    }

    /// Whether entries that this node sent to `member` were lost in the last 30 seconds although heartbeats arrived.
    /// This node may no longer be the leader.
    pub fn loses_entries_to(&self, member: MemberId) -> bool {
        let replication_health = self.replication_health.lock();
        let last_loss = replication_health.get(&member).and_then(|health| health.last_append_loss);
        last_loss.is_some_and(|lost_at| time::now().since(lost_at) < ENTRY_LOSS_TTL)
    }

    /// Returns this node's current term and last log position.
    ///
    /// # Errors
    /// Fails if Raft has stopped.
    pub async fn log_end(&self) -> Result<(Term, LogPosition), Fatal<TypeConfig<R>>> {
        let read_position = |state: &openraft::RaftState<TypeConfig<R>>| {
            (Term(state.vote_ref().leader_id().term), log_position(state.log_ids.last().copied()))
        };
        self.raft.with_raft_state(read_position).await
    }

    pub(crate) fn votes(&self) -> &VoteTracker {
        &self.votes
    }

    /// Returns the reason for the candidacy that has just started. Raft's own timer starts any that was not requested.
    pub(crate) fn take_candidacy_reason(&self) -> &'static str {
        self.candidacy_reason.lock().take().unwrap_or("election timeout")
    }

    fn set_candidacy_reason(&self, reason: &'static str) {
        *self.candidacy_reason.lock() = Some(reason);
    }

    /// Returns the time at which this node last received an append, heartbeat or snapshot from a leader.
    pub fn last_append(&self) -> Option<MonotonicTime> {
        self.last_contact().as_ref().map(|contact| contact.node_time)
    }

    /// Bootstraps a cluster by writing the first log entry with these members and their addresses. Several nodes can
    /// safely do so with the same members.
    pub async fn initialize(&self, members: BTreeMap<MemberId, MemberAddresses>) -> Result<(), ElectionCampaignError> {
        if members.is_empty() {
            return Err(ElectionCampaignError::NoMembers);
        }
        self.set_candidacy_reason("cluster bootstrap");
        match with_timeout::<R, _>(self.raft.initialize(members)).await? {
            Ok(()) => Ok(()),
            Err(ApiError::APIError(InitializeError::NotAllowed(error))) => {
                Err(ElectionCampaignError::AlreadyInitialised { term: Term(error.vote.leader_id().term) })
            }
            Err(ApiError::APIError(InitializeError::NotInMembers(_))) => {
                Err(ElectionCampaignError::NotAMember { me: self.me })
            }
            Err(ApiError::Fatal(fatal)) => Err(self.to_raft_error(&fatal).into()),
        }
    }

    /// Starts a campaign for leadership. `Ok` means only that it has started; the result appears in the views.
    ///
    /// [`CampaignKind::AgreedDeath`] requires `vacancy`, the leadership that a quorum confirmed as failed. The node
    /// then campaigns as if that leader had transferred leadership to it, so voters need not wait for the leader lease
    /// to expire. They still vote at most once per term and compare logs.
    pub async fn campaign(
        &self,
        campaign: CampaignKind,
        vacancy: Option<ElectedCoordinator>,
    ) -> Result<(), ElectionCampaignError> {
        match campaign {
            CampaignKind::Initialise => Err(ElectionCampaignError::NoMembers),
            CampaignKind::PreVote => self.campaign_with_pre_vote().await,
            CampaignKind::AgreedDeath => {
                self.campaign_for_vacancy(vacancy.ok_or(ElectionCampaignError::NoVacancy)?).await
            }
        }
    }

    async fn campaign_for_vacancy(&self, vacancy: ElectedCoordinator) -> Result<(), ElectionCampaignError> {
        let state = self.raft.with_raft_state(|state| *state.vote_ref());
        let vote = with_timeout::<R, _>(state).await?.map_err(|fatal| self.to_raft_error(&fatal))?;
        let latest = Term(vote.leader_id().term);
        let other_leader = vote.is_committed() && vote.leader_id().voted_for.node != vacancy.node;
        if latest != vacancy.term || other_leader {
            return Err(ElectionCampaignError::Moved { vacancy, latest });
        }
        // openraft rechecks the vote when it handles the request, so a concurrent new term aborts this campaign. The
        // request has no log position: the node can campaign only with the log that it has, which the voters compare.
        // With a position, openraft would wait for an append from the old leader, which never arrives if that leader
        // failed right after its first heartbeat.
        let request = TransferLeaderRequest::new(vote, self.me, None);
        self.set_candidacy_reason("quorum confirmed coordinator failure");
        match with_timeout::<R, _>(self.raft.handle_transfer_leader(request)).await? {
            Ok(Ok(())) => Ok(()),
            // This node was the leader before a restart. openraft has stepped down, but the persisted vote still marks
            // the node as leader, and in that state openraft rejects every transfer. A regular campaign works if all
            // nodes restarted, because no voter is then bound by a lease.
            Ok(Err(TransferLeaderError::VoteChanged { expected, actual }))
                if expected.leader_id() == actual.leader_id() =>
            {
                self.campaign_with_pre_vote().await
            }
            Ok(Err(error)) => Err(ElectionCampaignError::Refused(error.to_string())),
            Err(fatal) => Err(self.to_raft_error(&fatal).into()),
        }
    }

    /// Campaigns with a pre-vote, so that a node that cannot win does not depose a healthy leader with a higher term.
    ///
    /// Does nothing while this node's vote requests are outstanding. Voters grant a pre-vote immediately but must fsync
    /// a vote, so on a slow disk each repeated pre-vote would start a new term and discard the votes for the previous
    /// one.
    async fn campaign_with_pre_vote(&self) -> Result<(), ElectionCampaignError> {
        // openraft gives a vote request three quarters of the shortest election timeout.
        let vote_timeout = Duration::from_millis(self.raft.config().election_timeout_min) * 3 / 4;
        let awaits_votes = self.raft.with_raft_state(move |state| {
            state.server_state == ServerState::Candidate
                && state.vote_last_modified().is_some_and(|voted_at| voted_at.elapsed() < vote_timeout)
        });
        if with_timeout::<R, _>(awaits_votes).await?.map_err(|fatal| self.to_raft_error(&fatal))? {
            return Ok(());
        }
        self.set_candidacy_reason("no active leader, and a quorum granted the pre-vote");
        with_timeout::<R, _>(self.raft.trigger().elect(true)).await?.map_err(|fatal| self.to_raft_error(&fatal).into())
    }

    /// Transfers leadership to a voter that is reachable and caught up, apart from in-flight entries. The result
    /// appears in the views.
    ///
    /// If the target fails during the transfer, this node remains the leader but rejects writes until another node
    /// campaigns.
    ///
    /// # Errors
    /// On error, no transfer was started.
    pub async fn transfer_leadership(&self, to: MemberId) -> Result<(), LeadershipTransferError> {
        let state = self.raft.with_raft_state(|state| {
            let voters = state.membership_state.effective().voter_ids().collect::<BTreeSet<_>>();
            (state.server_state, Term(state.vote_ref().leader_id().term), state.log_ids.last().copied(), voters)
        });
        let (role, term, last_log, voters) = with_timeout::<R, _>(state)
            .await
            .map_err(|RaftTimeout| LeadershipTransferError::Hung(LOCAL_RAFT_TIMEOUT))?
            .map_err(|fatal| self.to_raft_error(&fatal))?;
        if role != ServerState::Leader {
            return Err(LeadershipTransferError::NotLeader);
        }
        if to == self.me || !voters.contains(&to) {
            return Err(LeadershipTransferError::NotAVoter { to });
        }
        // Probe the target first: if it is down, openraft would wait forever and reject all writes meanwhile.
        let not_ready = |reason: String| LeadershipTransferError::NotReady { to, why: reason };
        let (target_term, target_log) = self.query_position(to).await.map_err(not_ready)?;
        let local_log = log_position(last_log);
        // The target waits for the missing entries before it campaigns, for at most the minimum election timeout.
        let is_caught_up = target_log.length + MAX_CATCH_UP_LAG >= local_log.length;
        if target_term != term || !is_caught_up {
            let target_position = format!("its log ends at {target_log} in term {target_term}");
            return Err(not_ready(format!("{target_position}, but the leader's ends at {local_log} in term {term}")));
        }
        match with_timeout::<R, _>(self.raft.trigger().transfer_leader(to)).await {
            Ok(result) => result.map_err(|fatal| self.to_raft_error(&fatal).into()),
            // The transfer may or may not have started. The result appears in the views.
            Err(RaftTimeout) => Ok(()),
        }
    }

    /// Asks voter `to` to campaign immediately with its current log. Used when this leader cannot replicate entries.
    /// The other voters need not wait for the leader lease to expire. Uncommitted entries are lost.
    ///
    /// # Errors
    /// On error, no transfer was started.
    pub async fn force_transfer_leadership(&self, to: MemberId) -> Result<(), LeadershipTransferError> {
        let state = self.raft.with_raft_state(|state| (state.server_state, *state.vote_ref()));
        let state = with_timeout::<R, _>(state)
            .await
            .map_err(|RaftTimeout| LeadershipTransferError::Hung(LOCAL_RAFT_TIMEOUT))?;
        let (role, vote) = state.map_err(|fatal| self.to_raft_error(&fatal))?;
        if role != ServerState::Leader {
            return Err(LeadershipTransferError::NotLeader);
        }
        let not_ready = |reason: String| LeadershipTransferError::NotReady { to, why: reason };
        let transfer = RaftRpcRequest::Transfer(LeaderTransferRequest { from: vote, to, last_log: None });
        match network::call(self.transport.as_ref(), self.me, to, RaftConnectionKind::Vote, transfer, PEER_RPC_TIMEOUT)
            .await
        {
            Ok(RaftRpcResponse::Transfer(Ok(()))) => Ok(()),
            Ok(_) => Err(not_ready("it follows a different leader".to_owned())),
            Err(error) => Err(not_ready(error.to_string())),
        }
    }

    /// Returns the reachable subset of `members`, including this node. Probes each one, because a node that just failed
    /// still has a recent heartbeat.
    pub async fn reachable_members(&self, members: &BTreeSet<MemberId>) -> BTreeSet<MemberId> {
        let probe = |member: MemberId| async move {
            let is_reachable = member == self.me || self.query_position(member).await.is_ok();
            is_reachable.then_some(member)
        };
        futures::future::join_all(members.iter().copied().map(probe)).await.into_iter().flatten().collect()
    }

    async fn query_position(&self, to: MemberId) -> Result<(Term, LogPosition), String> {
        let (transport, request) = (self.transport.as_ref(), RaftRpcRequest::Position);
        match network::call(transport, self.me, to, RaftConnectionKind::Vote, request, PEER_RPC_TIMEOUT).await {
            Ok(RaftRpcResponse::Position { term, last_log }) => Ok((term, last_log)),
            Ok(_) => Err("unexpected response type".to_owned()),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Enables or disables Raft's native elections (randomized timeouts with pre-vote).
    pub fn set_native_elections(&self, enabled: bool) {
        if enabled {
            // Discard the reason of a request that did not lead to a candidacy.
            *self.candidacy_reason.lock() = None;
        }
        self.raft.runtime_config().elect(enabled);
    }

    /// Checks that this node is the leader according to Raft's latest metrics.
    ///
    /// # Errors
    /// Returns [`ProposeError::NotLeader`], with the leader if it is known.
    pub fn ensure_leader(&self) -> Result<(), ProposeError> {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        match metrics.state {
            ServerState::Leader => Ok(()),
            // After a restart, the metrics may still report this node as the leader although it has stepped down.
            _ => Err(ProposeError::NotLeader { leader: metrics.current_leader.filter(|&leader| leader != self.me) }),
        }
    }

    /// Returns the leader hint from an openraft error. Returns `None` during a leadership transfer, because the hint is
    /// then a successor that is not the leader yet.
    pub(crate) fn leader_hint(&self, error: &ForwardToLeader<TypeConfig<R>>) -> Option<MemberId> {
        let is_known = error.reason == ForwardReason::NotLeader;
        error.leader_id.filter(|&leader| is_known && leader != self.me)
    }

    /// Appends a command on the leader and waits until it is committed and applied.
    pub async fn propose(&self, command: RaftCommand) -> Result<AppliedCommand, ProposeError> {
        let write = async {
            let result = self.raft.client_write(command.clone()).await;
            let is_lease_expired = matches!(
                &result,
                Err(ApiError::APIError(ClientWriteError::ForwardToLeader(forward)))
                    if forward.reason == ForwardReason::LeaseExpired
            );
            if is_lease_expired && self.renew_lease().await { self.raft.client_write(command).await } else { result }
        };
        match TypeConfig::<R>::timeout(REQUEST_TIMEOUT, write).await {
            Ok(Ok(response)) => {
                Ok(AppliedCommand { position: log_position(Some(response.log_id)), outcome: response.data })
            }
            Ok(Err(ApiError::APIError(ClientWriteError::ForwardToLeader(forward)))) => {
                Err(ProposeError::NotLeader { leader: self.leader_hint(&forward) })
            }
            Ok(Err(ApiError::APIError(error))) => Err(ProposeError::Unknown(error.to_string())),
            Ok(Err(ApiError::Fatal(fatal))) => Err(self.to_raft_error(&fatal).into()),
            Err(_) => Err(request_timeout_error()),
        }
    }

    /// Sends a heartbeat and returns whether a quorum acknowledged it promptly.
    ///
    /// openraft rejects writes unless a quorum has acknowledged a message sent within the lease. Followers acknowledge
    /// nothing during an fsync, so on slow disks one write outlasts the lease.
    async fn renew_lease(&self) -> bool {
        let option = read_index_within(LOCAL_RAFT_TIMEOUT + self.round_trip());
        self.raft.get_read_linearizer(option).await.is_ok()
    }

    /// Linearizable read barrier: waits until a quorum has confirmed this node's leadership and all previously
    /// committed entries are applied.
    ///
    /// Uses ReadIndex rather than a lease, because a leader whose failure a quorum has confirmed is replaced before its
    /// lease expires.
    ///
    /// # Errors
    /// Returns [`ProposeError::NotLeader`], [`ProposeError::NoQuorum`] or [`ProposeError::Stopped`].
    pub async fn read_barrier(&self) -> Result<(), ProposeError> {
        let group = self.clone();
        self.read_index_batcher.join_round::<R, _>(move || async move { group.confirm_leadership().await }).await
    }

    async fn confirm_leadership(&self) -> Result<(), ProposeError> {
        let timeout = READ_INDEX_TIMEOUT + self.slow_disk_delay();
        match TypeConfig::<R>::timeout(timeout, self.raft.ensure_linearizable(read_index_within(timeout))).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(ApiError::APIError(LinearizableReadError::ForwardToLeader(forward)))) => {
                Err(ProposeError::NotLeader { leader: self.leader_hint(&forward) })
            }
            Ok(Err(ApiError::APIError(LinearizableReadError::QuorumNotEnough(_)))) | Err(_) => {
                Err(ProposeError::NoQuorum)
            }
            Ok(Err(ApiError::Fatal(fatal))) => Err(self.to_raft_error(&fatal).into()),
        }
    }

    /// Waits until this node has applied the first `entries` log entries.
    ///
    /// # Errors
    /// Returns [`ProposeError::Overloaded`] if this node lags too far behind.
    pub async fn wait_until_applied(&self, entries: u64) -> Result<(), ProposeError> {
        let last = entries.checked_sub(1);
        let timeout = READ_INDEX_TIMEOUT + self.slow_disk_delay();
        let applied = self.raft.wait(Some(timeout)).applied_index_at_least(last, "read barrier").await;
        applied.map(drop).map_err(|_| ProposeError::Overloaded)
    }

    /// Handles an RPC that `caller` sent with [`RaftTransport::call`]. The response is empty only if it cannot be
    /// encoded.
    ///
    /// `handle_write` executes writes that were forwarded to the leader.
    pub async fn receive(
        &self,
        caller: MemberId,
        request: Vec<u8>,
        handle_write: impl FnOnce(LedgerWriteCommand) -> BoxFuture<'static, Result<AppliedWrite, ForwardError>>,
    ) -> Vec<u8> {
        let response = match codec::decode::<RaftRequestEnvelope>(&request) {
            Ok(RaftRequestEnvelope { to, from, .. }) if to != self.me => {
                verbose!("node {}: request from node {from} is addressed to another incarnation, {to}", self.me);
                RaftRpcResponse::Refused(format!("this is node {}, not {to}", self.me))
            }
            Ok(envelope) => {
                match admit(caller, envelope.from, request_kind(&envelope.request), self.caller_status(caller)) {
                    Ok(()) => {
                        let result = match envelope {
                            RaftRequestEnvelope { request: RaftRpcRequest::Write(write), .. } => {
                                panic_if_requested("forwarded-write");
                                Ok(RaftRpcResponse::Written(handle_write(*write).await))
                            }
                            envelope => self.handle_request(envelope).await,
                        };
                        result.unwrap_or_else(|fatal| RaftRpcResponse::Refused(self.to_raft_error(&fatal).to_string()))
                    }
                    Err(reason) => {
                        log::warn!("node {}: rejected a Raft request: {reason}", self.me);
                        RaftRpcResponse::Refused(reason.to_string())
                    }
                }
            }
            Err(error) => RaftRpcResponse::Refused(error.to_string()),
        };
        codec::encode(&response).unwrap_or_default()
    }

    /// Returns whether `caller` is a member, removed or unknown. Runs on every request, so the common case only
    /// compares a few IDs and copies nothing.
    fn caller_status(&self, caller: MemberId) -> PeerMembership {
        let is_member = {
            let server = self.raft.server_metrics();
            let server = server.borrow_watched();
            let mut known =
                server.membership_config.nodes().chain(server.committed_membership_config.nodes()).peekable();
            known.peek().is_none() || known.any(|(member, _)| member.node == caller.node)
        };
        if is_member {
            return PeerMembership::Member;
        }
        let (mut incarnation_removed, mut node_removed) = (false, false);
        for removed in self.machine.applied().state.removed() {
            incarnation_removed |= removed == caller;
            node_removed |= removed.node == caller.node;
        }
        let is_removed = incarnation_removed || (node_removed && self.has_leader_other_than(caller));
        if is_removed { PeerMembership::Removed } else { PeerMembership::Unknown }
    }

    /// Whether this node is a leader with a quorum, or follows a leader other than `caller`. If not, `caller` may have
    /// been re-added while this node was offline, and may be its only source of that update.
    fn has_leader_other_than(&self, caller: MemberId) -> bool {
        let is_leader = self.raft.server_metrics().borrow_watched().state == ServerState::Leader;
        if is_leader {
            let is_sole_voter = self.raft.server_metrics().borrow_watched().membership_config.voter_ids().count() == 1;
            let acknowledged = self.raft.data_metrics().borrow_watched().last_quorum_acked;
            return is_sole_voter || acknowledged.is_some_and(|acked_at| acked_at.elapsed() < self.leader_contact_ttl);
        }
        self.last_contact()
            .as_ref()
            .is_some_and(|contact| contact.leader != caller && contact.raft_time.elapsed() < self.leader_contact_ttl)
    }

    async fn handle_request(&self, envelope: RaftRequestEnvelope) -> Result<RaftRpcResponse, Fatal<TypeConfig<R>>> {
        let from = envelope.from;
        Ok(match envelope.request {
            RaftRpcRequest::Append(request) => {
                // The response waits for the local disk, which must not make the leader appear unresponsive.
                let is_from_leader = self.raft.server_metrics().borrow_watched().vote == request.vote;
                if is_from_leader {
                    self.record_leader_contact(from);
                }
                let appended =
                    AppendResponse::from(self.raft.append_entries(request.into()).await.map_err(into_fatal)?);
                if !matches!(appended, AppendResponse::HigherVote(_)) {
                    self.record_leader_contact(from);
                }
                RaftRpcResponse::Append(appended)
            }
            RaftRpcRequest::Vote(request) => {
                RaftRpcResponse::Vote(self.raft.vote(request.into()).await.map_err(into_fatal)?.into())
            }
            RaftRpcRequest::PreVote(request) => {
                RaftRpcResponse::Vote(self.raft.pre_vote(request.into()).await.map_err(into_fatal)?.into())
            }
            RaftRpcRequest::Transfer(request) => {
                let request = self.skip_wait_if_caught_up(request.into()).await?;
                if *request.to_node_id() == self.me {
                    self.set_candidacy_reason("leadership transfer");
                }
                let transferred = self.raft.handle_transfer_leader(request).await?;
                RaftRpcResponse::Transfer(transferred.map_err(LeaderTransferRejection::from))
            }
            RaftRpcRequest::Chunk(chunk) => match self.append_chunk(chunk) {
                Ok(Some((vote, snapshot))) => {
                    let response = self.raft.install_full_snapshot(vote, snapshot).await?;
                    self.record_leader_contact(from);
                    RaftRpcResponse::Installed { vote: response.vote }
                }
                Ok(None) => RaftRpcResponse::Chunk,
                Err(reason) => RaftRpcResponse::Refused(reason),
            },
            RaftRpcRequest::Write(_) => RaftRpcResponse::Refused("a write is not a Raft RPC".to_owned()),
            RaftRpcRequest::Position => {
                let (term, last_log) = self.log_end().await?;
                RaftRpcResponse::Position { term, last_log }
            }
            RaftRpcRequest::ReadIndex => {
                let applied = self.read_barrier().await.map(|()| log_position(self.machine.applied().last).length);
                RaftRpcResponse::ReadIndex(applied.map_err(ForwardError::from))
            }
        })
    }

    /// Removes the log position from a transfer request if the local log already contains it.
    ///
    /// openraft would wait for that position to be appended during the current run, even if it was persisted earlier. A
    /// freshly restarted node would then wait a full election timeout, which defeats the transfer. The position needs
    /// no separate fsync, because the campaign's vote is synced after it in the same log.
    async fn skip_wait_if_caught_up(
        &self,
        request: TransferLeaderRequest<TypeConfig<R>>,
    ) -> Result<TransferLeaderRequest<TypeConfig<R>>, Fatal<TypeConfig<R>>> {
        let (vote, expected) = (*request.from_leader(), request.last_log_id().copied());
        let check_log = move |state: &openraft::RaftState<TypeConfig<R>>| {
            *state.vote_ref() == vote && state.log_ids.last().copied() >= expected
        };
        let has_entry = *request.to_node_id() == self.me && self.raft.with_raft_state(check_log).await?;
        Ok(if has_entry { TransferLeaderRequest::new(vote, self.me, None) } else { request })
    }

    fn record_leader_contact(&self, leader: MemberId) {
        *self.last_contact() =
            Some(LastLeaderContact { leader, raft_time: TypeConfig::<R>::now(), node_time: time::now() });
    }

    fn last_contact(&self) -> MutexGuard<'_, Option<LastLeaderContact<R>>> {
        self.last_contact.lock()
    }

    fn append_chunk(&self, chunk: SnapshotChunk) -> Result<Option<(Vote, Snapshot)>, String> {
        self.partial_snapshot.lock().append(time::now(), chunk)
    }

    /// Frees a partly received snapshot if the leader has stopped sending it.
    pub(super) fn expire_partial_snapshot(&self) {
        self.partial_snapshot.lock().expire(time::now());
    }

    /// Stops Raft. The log closes shortly afterward, when its last handle is dropped.
    pub async fn shutdown(&self) {
        if self.raft.shutdown().await.is_err() {
            verbose!("node {}: the Raft task panicked", self.me);
        }
        *self.partial_snapshot.lock() = SnapshotReceiver::default();
    }

    pub(crate) fn to_raft_error(&self, fatal: &Fatal<TypeConfig<R>>) -> RaftError {
        let node = self.me;
        let Fatal::StorageError(fault) = fatal else {
            return RaftError::Stopped { node, error: fatal.to_string() };
        };
        let error = fault.source().map_or_else(|| fault.to_string(), ToString::to_string);
        // openraft prefixes the OS error message with its type name.
        let error = error.strip_prefix("std::io::error::Error: ").unwrap_or(&error).to_owned();
        RaftError::Disk { node, error }
    }
}

/// Classifies a request and identifies its claimed sender. Every openraft request carries the vote of its leader or
/// candidate.
fn request_kind(request: &RaftRpcRequest) -> RaftRequestKind {
    let sender = |vote: &Vote| vote.leader_id().voted_for;
    match request {
        RaftRpcRequest::Append(request) => RaftRequestKind::By(sender(&request.vote)),
        RaftRpcRequest::Vote(request) | RaftRpcRequest::PreVote(request) => RaftRequestKind::By(sender(&request.vote)),
        RaftRpcRequest::Chunk(chunk) => RaftRequestKind::By(sender(&chunk.vote)),
        RaftRpcRequest::Transfer(request) => RaftRequestKind::Transfer(sender(&request.from)),
        RaftRpcRequest::Position | RaftRpcRequest::ReadIndex => RaftRequestKind::Question,
        RaftRpcRequest::Write(_) => RaftRequestKind::Write,
    }
}

fn read_index_within(timeout: Duration) -> LinearizerOption {
    LinearizerOption::from(ReadPolicy::ReadIndex).with_wait_timeout(timeout)
}

fn into_fatal<R: AsyncRuntime>(error: ApiError<TypeConfig<R>>) -> Fatal<TypeConfig<R>> {
    match error {
        ApiError::Fatal(fatal) => fatal,
        ApiError::APIError(never) => match never {},
    }
}

/// A call to the local Raft instance exceeded [`LOCAL_RAFT_TIMEOUT`].
struct RaftTimeout;

impl From<RaftTimeout> for ElectionCampaignError {
    fn from(RaftTimeout: RaftTimeout) -> Self {
        ElectionCampaignError::Hung(LOCAL_RAFT_TIMEOUT)
    }
}

async fn with_timeout<R: AsyncRuntime, F: Future + Send>(future: F) -> Result<F::Output, RaftTimeout> {
    R::timeout(LOCAL_RAFT_TIMEOUT, future).await.map_err(|_| RaftTimeout)
}

/// Converts the settings to an openraft configuration.
///
/// An openraft voter waits for the leader lease and then for a random timeout. Each gets half of our election timeout,
/// so that a new leader is elected within the maximum timeout. A heartbeat times out after one heartbeat interval.
fn build_config(settings: &RaftConfig, snapshot_policy: SnapshotPolicy) -> Result<Config, RaftError> {
    let millis = |duration: Duration| duration.as_millis() as u64;
    // Tests use very short timings, which the lower bounds keep consistent.
    let min_timeout = (settings.election_min / 2).max(Duration::from_millis(3));
    Config {
        cluster_name: format!("node {}", settings.member.node),
        heartbeat_interval: millis(settings.heartbeat.min(min_timeout / 2)),
        election_timeout_min: millis(min_timeout),
        election_timeout_max: millis(settings.lease()).max(millis(min_timeout) + 1),
        enable_elect: settings.native_elections,
        enable_pre_vote: Some(true),
        // A restarted leader must campaign like any other node. It may have lost unsynced entries that it sent in the
        // same term and that a quorum has since committed.
        enable_leader_restore: Some(false),
        max_payload_entries: MAX_APPEND_ENTRIES,
        snapshot_policy,
        max_in_snapshot_log_to_keep: settings.keep_after_snapshot,
        // Minimize the per-entry timing buffer, which only a disabled openraft feature uses.
        log_stage_capacity: Some(1),
        ..Config::default()
    }
    .validate()
    .map_err(|error| RaftError::Settings { node: settings.member, error: error.to_string() })
}
