//! This node's Raft instance: campaigns, leadership transfer, proposals and RPC handling. Generic over the async
//! runtime.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error as _;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use image_cloud_base::id::{LogPosition, MemberId, Term};
use image_cloud_base::protocol::codec;
use image_cloud_base::protocol::election::Campaign;
use image_cloud_base::protocol::frame::Lane;
use image_cloud_base::protocol::ledger::Write;
use image_cloud_base::protocol::membership::{NEARLY_CAUGHT_UP, Place};
use image_cloud_base::protocol::status::Leadership;
use image_cloud_base::time::{self, Moment};
use image_cloud_core::membership::connection_policy::{CallerStatus, Kind, admit};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{
    ClientWriteError, Fatal, ForwardReason, ForwardToLeader, InitializeError, LinearizableReadError,
    RaftError as ApiError,
};
use openraft::raft::{ReadPolicy, TransferLeaderError, TransferLeaderRequest};
use openraft::storage::RaftLogStorage;
use openraft::type_config::TypeConfigExt;
use openraft::type_config::alias::InstantOf;
use openraft::{AsyncRuntime, Config, Instant, Raft, ServerState, SnapshotPolicy};
use parking_lot::{Mutex, MutexGuard};

use crate::raft::error::{CampaignError, HandOverError, ProposeError, RaftError};
use crate::raft::forward_response::{NotWritten, Written};
use crate::raft::messages::{Appended, Chunk, Envelope, NotTransferred, Request, Response, Transfer};
use crate::raft::network::{self, LinkHealths, MESSAGE_ENTRIES, Network, RaftTransport};
use crate::raft::read_index::LeadChecks;
use crate::raft::state_machine::Machine;
use crate::raft::types::{Command, Snapshot, SnapshotMeta, Types, Vote, position};
use crate::raft::vote_tracker::Ballot;
use crate::raft::{Applied, RaftSettings};

/// Timeout for election-related calls to the local Raft instance, so that one stuck call cannot block the next round.
pub const ELECTION_WAIT: Duration = Duration::from_millis(100);

/// Timeout for a peer, at any distance, to report its last log position. A leadership transfer needs this response and
/// must still finish within its own 800 ms limit.
pub const ANSWER_WAIT: Duration = Duration::from_millis(600);

/// End-to-end timeout for a write or read on any node, including waits for the leader, a quorum and a leader change.
/// After it, a write's outcome is unknown.
pub const ANSWER_LIMIT: Duration = Duration::from_secs(5);

/// Returns the error for a write that exceeded `ANSWER_LIMIT`.
pub fn no_answer_in_time() -> ProposeError {
    ProposeError::Unknown(format!("no answer within {} s", ANSWER_LIMIT.as_secs()))
}

/// Timeout for a quorum to confirm leadership during a read.
const READ_WAIT: Duration = Duration::from_secs(1);

/// How long [`Group::loses_entries_to`] keeps reporting a link that lost entries.
const LOSS_REPORTED_FOR: Duration = Duration::from_secs(30);

/// Maximum size of a snapshot accepted from a leader.
const SNAPSHOT_LIMIT_BYTES: u64 = codec::SNAPSHOT_LIMIT_BYTES as u64;

/// A handle to this node's Raft instance. Clones share the same state.
pub struct Group<R: AsyncRuntime> {
    raft: Raft<Types<R>, Machine>,
    me: MemberId,
    machine: Machine,
    transport: Arc<dyn RaftTransport>,
    ballot: Arc<Ballot>,
    is_silent: Arc<AtomicBool>,
    round_trip_micros: Arc<AtomicU64>,
    ways: LinkHealths,
    /// How long a leader is considered live after its last message or its last quorum acknowledgment.
    leader_known: Duration,
    incoming: Arc<Mutex<Option<Incoming>>>,
    /// The leader that sent the most recently accepted append or snapshot.
    heard: Arc<Mutex<Option<Heard<R>>>>,
    lead_checks: LeadChecks,
}

impl<R: AsyncRuntime> Clone for Group<R> {
    fn clone(&self) -> Self {
        Group {
            raft: self.raft.clone(),
            me: self.me,
            machine: self.machine.clone(),
            transport: self.transport.clone(),
            ballot: self.ballot.clone(),
            is_silent: self.is_silent.clone(),
            round_trip_micros: self.round_trip_micros.clone(),
            ways: self.ways.clone(),
            leader_known: self.leader_known,
            incoming: self.incoming.clone(),
            heard: self.heard.clone(),
            lead_checks: self.lead_checks.clone(),
        }
    }
}

/// The sender and time of the last accepted append or snapshot. The time is recorded on two clocks: Raft's, which a
/// simulation can control, and the node's.
struct Heard<R: AsyncRuntime> {
    leader: MemberId,
    at: InstantOf<Types<R>>,
    moment: Moment,
}

/// A snapshot that is still being received.
struct Incoming {
    vote: Vote,
    meta: SnapshotMeta,
    bytes: Vec<u8>,
}

impl<R: AsyncRuntime> Group<R> {
    /// Starts Raft on the given storage. `snapshots` is openraft's own snapshot policy; on a real node,
    /// `raft/compaction.rs` triggers snapshots instead.
    ///
    /// # Errors
    /// Returns [`RaftError::Settings`] for invalid timings, and [`RaftError::Stopped`] if openraft fails to start.
    pub async fn start<L: RaftLogStorage<Types<R>>>(
        settings: &RaftSettings,
        snapshots: SnapshotPolicy,
        transport: Arc<dyn RaftTransport>,
        log_store: L,
        machine: Machine,
    ) -> Result<Group<R>, RaftError> {
        let me = settings.member;
        let ballot = Arc::new(Ballot::default());
        let (is_silent, round_trip_micros) = (Arc::<AtomicBool>::default(), Arc::<AtomicU64>::default());
        let ways = LinkHealths::default();
        let network = Network {
            me,
            transport: transport.clone(),
            ballot: ballot.clone(),
            is_silent: is_silent.clone(),
            round_trip_micros: round_trip_micros.clone(),
            ways: ways.clone(),
        };
        let config = Arc::new(configuration(settings, snapshots)?);
        let raft = Raft::new(me, config, network, log_store, machine.clone())
            .await
            .map_err(|error| RaftError::Stopped { node: me, error: error.to_string() })?;
        Ok(Group {
            raft,
            me,
            machine,
            transport,
            ballot,
            is_silent,
            round_trip_micros,
            ways,
            leader_known: settings.election_max,
            incoming: Arc::default(),
            heard: Arc::default(),
            lead_checks: LeadChecks::default(),
        })
    }

    /// Returns the underlying openraft handle, for views and tests.
    pub fn raft(&self) -> &Raft<Types<R>, Machine> {
        &self.raft
    }

    pub fn me(&self) -> MemberId {
        self.me
    }

    /// Returns the state machine.
    pub fn machine(&self) -> &Machine {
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
        let ways = self.ways.lock();
        let lost = ways.get(&member).and_then(|way| way.lost_entries);
        lost.is_some_and(|at| time::now().since(at) < LOSS_REPORTED_FOR)
    }

    /// Returns this node's current term and last log position.
    ///
    /// # Errors
    /// Fails if Raft has stopped.
    pub async fn log_end(&self) -> Result<(Term, LogPosition), Fatal<Types<R>>> {
        let end = |state: &openraft::RaftState<Types<R>>| {
            (Term(state.vote_ref().leader_id().term), position(state.log_ids.last().copied()))
        };
        self.raft.with_raft_state(end).await
    }

    pub(crate) fn ballot(&self) -> &Ballot {
        &self.ballot
    }

    /// Returns the time at which this node last accepted an append, heartbeat or snapshot from a leader.
    pub fn last_append(&self) -> Option<Moment> {
        self.heard().as_ref().map(|heard| heard.moment)
    }

    /// Bootstraps a cluster by writing the first log entry with these members and their addresses. Several nodes can
    /// safely do so with the same members.
    pub async fn initialise(&self, members: BTreeMap<MemberId, Place>) -> Result<(), CampaignError> {
        if members.is_empty() {
            return Err(CampaignError::NoMembers);
        }
        match within::<R, _>(self.raft.initialize(members)).await? {
            Ok(()) => Ok(()),
            Err(ApiError::APIError(InitializeError::NotAllowed(error))) => {
                Err(CampaignError::AlreadyInitialised { term: Term(error.vote.leader_id().term) })
            }
            Err(ApiError::APIError(InitializeError::NotInMembers(_))) => Err(CampaignError::NotAMember { me: self.me }),
            Err(ApiError::Fatal(fatal)) => Err(self.stopped(&fatal).into()),
        }
    }

    /// Starts a campaign for leadership. `Ok` means only that it has started; the result appears in the views.
    ///
    /// [`Campaign::AgreedDeath`] requires `vacancy`, the leadership that a quorum confirmed as failed. The node then
    /// campaigns as if that leader had transferred leadership to it, so voters need not wait for the leader lease to
    /// expire. They still vote at most once per term and compare logs.
    pub async fn campaign(&self, campaign: Campaign, vacancy: Option<Leadership>) -> Result<(), CampaignError> {
        match campaign {
            Campaign::Initialise => Err(CampaignError::NoMembers),
            Campaign::PreVote => self.ask_for_votes().await,
            Campaign::AgreedDeath => self.take_over(vacancy.ok_or(CampaignError::NoVacancy)?).await,
        }
    }

    async fn take_over(&self, vacancy: Leadership) -> Result<(), CampaignError> {
        let state = self.raft.with_raft_state(|state| *state.vote_ref());
        let vote = within::<R, _>(state).await?.map_err(|fatal| self.stopped(&fatal))?;
        let latest = Term(vote.leader_id().term);
        let other_leader = vote.is_committed() && vote.leader_id().voted_for.node != vacancy.node;
        if latest != vacancy.term || other_leader {
            return Err(CampaignError::Moved { vacancy, latest });
        }
        // openraft rechecks the vote when it handles the request, so a concurrent new term aborts this campaign. The
        // request has no log position: the node can campaign only with the log that it has, which the voters compare.
        // With a position, openraft would wait for an append from the old leader, which never arrives if that leader
        // failed right after its first heartbeat.
        let request = TransferLeaderRequest::new(vote, self.me, None);
        match within::<R, _>(self.raft.handle_transfer_leader(request)).await? {
            Ok(Ok(())) => Ok(()),
            // This node was the leader before a restart. openraft has stepped down, but the persisted vote still marks
            // the node as leader, and in that state openraft rejects every transfer. A regular campaign works if all
            // nodes restarted, because no voter is then bound by a lease.
            Ok(Err(TransferLeaderError::VoteChanged { expected, actual }))
                if expected.leader_id() == actual.leader_id() =>
            {
                self.ask_for_votes().await
            }
            Ok(Err(refused)) => Err(CampaignError::Refused(refused.to_string())),
            Err(fatal) => Err(self.stopped(&fatal).into()),
        }
    }

    /// Campaigns with a pre-vote, so that a node that cannot win does not depose a healthy leader with a higher term.
    ///
    /// Does nothing while this node's vote requests are outstanding. Voters grant a pre-vote immediately but must fsync
    /// a vote, so on a slow disk each repeated pre-vote would start a new term and discard the votes for the previous
    /// one.
    async fn ask_for_votes(&self) -> Result<(), CampaignError> {
        // openraft gives a vote request three quarters of the shortest election timeout.
        let vote_timeout = Duration::from_millis(self.raft.config().election_timeout_min) * 3 / 4;
        let awaits_votes = self.raft.with_raft_state(move |state| {
            state.server_state == ServerState::Candidate
                && state.vote_last_modified().is_some_and(|voted| voted.elapsed() < vote_timeout)
        });
        if within::<R, _>(awaits_votes).await?.map_err(|fatal| self.stopped(&fatal))? {
            return Ok(());
        }
        within::<R, _>(self.raft.trigger().elect(true)).await?.map_err(|fatal| self.stopped(&fatal).into())
    }

    /// Transfers leadership to a voter that is reachable and caught up, apart from in-flight entries. The result
    /// appears in the views.
    ///
    /// If the target fails during the transfer, this node remains the leader but rejects writes until another node
    /// campaigns.
    ///
    /// # Errors
    /// On error, no transfer was started.
    pub async fn hand_over(&self, to: MemberId) -> Result<(), HandOverError> {
        let state = self.raft.with_raft_state(|state| {
            let voters = state.membership_state.effective().voter_ids().collect::<BTreeSet<_>>();
            (state.server_state, Term(state.vote_ref().leader_id().term), state.log_ids.last().copied(), voters)
        });
        let (role, term, last_log, voters) = within::<R, _>(state)
            .await
            .map_err(|Hung| HandOverError::Hung(ELECTION_WAIT))?
            .map_err(|fatal| self.stopped(&fatal))?;
        if role != ServerState::Leader {
            return Err(HandOverError::NotLeader);
        }
        if to == self.me || !voters.contains(&to) {
            return Err(HandOverError::NotAVoter { to });
        }
        // Probe the target first: if it is down, openraft would wait forever and reject all writes meanwhile.
        let not_ready = |why: String| HandOverError::NotReady { to, why };
        let (their_term, their_log) = self.position_of(to).await.map_err(not_ready)?;
        let own_log = position(last_log);
        // The target waits for the missing entries before it campaigns, for at most the minimum election timeout.
        let is_close = their_log.length + NEARLY_CAUGHT_UP >= own_log.length;
        if their_term != term || !is_close {
            let have = format!("its log ends at {their_log} in term {their_term}");
            return Err(not_ready(format!("{have}, this one at {own_log} in term {term}")));
        }
        match within::<R, _>(self.raft.trigger().transfer_leader(to)).await {
            Ok(asked) => asked.map_err(|fatal| self.stopped(&fatal).into()),
            // The transfer may or may not have started. The result appears in the views.
            Err(Hung) => Ok(()),
        }
    }

    /// Asks voter `to` to campaign immediately with its current log. Used when this leader cannot replicate entries.
    /// The other voters need not wait for the leader lease to expire. Uncommitted entries are lost.
    ///
    /// # Errors
    /// On error, no transfer was started.
    pub async fn hand_over_without_entries(&self, to: MemberId) -> Result<(), HandOverError> {
        let state = self.raft.with_raft_state(|state| (state.server_state, *state.vote_ref()));
        let state = within::<R, _>(state).await.map_err(|Hung| HandOverError::Hung(ELECTION_WAIT))?;
        let (role, vote) = state.map_err(|fatal| self.stopped(&fatal))?;
        if role != ServerState::Leader {
            return Err(HandOverError::NotLeader);
        }
        let not_ready = |why: String| HandOverError::NotReady { to, why };
        let transfer = Request::Transfer(Transfer { from: vote, to, last_log: None });
        match network::call(self.transport.as_ref(), self.me, to, Lane::Vote, transfer, ANSWER_WAIT).await {
            Ok(Response::Transfer(Ok(()))) => Ok(()),
            Ok(_) => Err(not_ready("it knows of another leader".to_owned())),
            Err(error) => Err(not_ready(error.to_string())),
        }
    }

    /// Returns the reachable subset of `members`, including this node. Probes each one, because a node that just failed
    /// still has a recent heartbeat.
    pub async fn answering(&self, members: &BTreeSet<MemberId>) -> BTreeSet<MemberId> {
        let ask = |member: MemberId| async move {
            let answers = member == self.me || self.position_of(member).await.is_ok();
            answers.then_some(member)
        };
        futures::future::join_all(members.iter().copied().map(ask)).await.into_iter().flatten().collect()
    }

    async fn position_of(&self, to: MemberId) -> Result<(Term, LogPosition), String> {
        let (transport, question) = (self.transport.as_ref(), Request::Position);
        match network::call(transport, self.me, to, Lane::Vote, question, ANSWER_WAIT).await {
            Ok(Response::Position { term, last_log }) => Ok((term, last_log)),
            Ok(_) => Err("it answered with something else".to_owned()),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Enables or disables Raft's native elections (randomized timeouts with pre-vote).
    pub fn set_native_elections(&self, enabled: bool) {
        self.raft.runtime_config().elect(enabled);
    }

    /// Checks that this node is the leader according to Raft's latest metrics.
    ///
    /// # Errors
    /// Returns [`ProposeError::NotLeader`], with the leader if it is known.
    pub fn must_lead(&self) -> Result<(), ProposeError> {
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
    pub(crate) fn leader_of(&self, refusal: &ForwardToLeader<Types<R>>) -> Option<MemberId> {
        let leads = refusal.reason == ForwardReason::NotLeader;
        refusal.leader_id.filter(|&leader| leads && leader != self.me)
    }

    /// Appends a command on the leader and waits until it is committed and applied.
    pub async fn propose(&self, command: Command) -> Result<Applied, ProposeError> {
        let written = Types::<R>::timeout(ANSWER_LIMIT, self.raft.client_write(command)).await;
        match written {
            Ok(Ok(response)) => Ok(Applied { position: position(Some(response.log_id)), outcome: response.data }),
            Ok(Err(ApiError::APIError(ClientWriteError::ForwardToLeader(forward)))) => {
                Err(ProposeError::NotLeader { leader: self.leader_of(&forward) })
            }
            Ok(Err(ApiError::APIError(error))) => Err(ProposeError::Unknown(error.to_string())),
            Ok(Err(ApiError::Fatal(fatal))) => Err(self.stopped(&fatal).into()),
            Err(_) => Err(no_answer_in_time()),
        }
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
        self.lead_checks.share::<R, _>(move || async move { group.confirm_lead().await }).await
    }

    async fn confirm_lead(&self) -> Result<(), ProposeError> {
        match Types::<R>::timeout(READ_WAIT, self.raft.ensure_linearizable(ReadPolicy::ReadIndex)).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(ApiError::APIError(LinearizableReadError::ForwardToLeader(forward)))) => {
                Err(ProposeError::NotLeader { leader: self.leader_of(&forward) })
            }
            Ok(Err(ApiError::APIError(LinearizableReadError::QuorumNotEnough(_)))) | Err(_) => {
                Err(ProposeError::NoQuorum)
            }
            Ok(Err(ApiError::Fatal(fatal))) => Err(self.stopped(&fatal).into()),
        }
    }

    /// Waits until this node has applied the first `entries` log entries.
    ///
    /// # Errors
    /// Returns [`ProposeError::Overloaded`] if this node lags too far behind.
    pub async fn wait_until_applied(&self, entries: u64) -> Result<(), ProposeError> {
        let last = entries.checked_sub(1);
        let applied = self.raft.wait(Some(READ_WAIT)).applied_index_at_least(last, "a read").await;
        applied.map(drop).map_err(|_| ProposeError::Overloaded)
    }

    /// Handles an RPC that `caller` sent with [`RaftTransport::call`]. The response is empty only if it cannot be
    /// encoded.
    ///
    /// `writes` executes writes that were forwarded to the leader.
    pub async fn receive(
        &self,
        caller: MemberId,
        request: Vec<u8>,
        writes: impl FnOnce(Write) -> BoxFuture<'static, Result<Written, NotWritten>>,
    ) -> Vec<u8> {
        let response = match codec::decode::<Envelope>(&request) {
            Ok(Envelope { to, from, .. }) if to != self.me => {
                verbose!("node {}: node {from} means {to}, another incarnation of this disk", self.me);
                Response::Refused(format!("node {} lives here now, not {to}", self.me))
            }
            Ok(envelope) => match admit(caller, envelope.from, kind_of(&envelope.request), self.status_of(caller)) {
                Ok(()) => {
                    let answer = match envelope {
                        Envelope { request: Request::Write(write), .. } => Ok(Response::Written(writes(*write).await)),
                        envelope => self.answer(envelope).await,
                    };
                    answer.unwrap_or_else(|fatal| Response::Refused(self.stopped(&fatal).to_string()))
                }
                Err(why) => {
                    log::warn!("node {}: refused a request of Raft: {why}", self.me);
                    Response::Refused(why.to_string())
                }
            },
            Err(error) => Response::Refused(error.to_string()),
        };
        codec::encode(&response).unwrap_or_default()
    }

    /// Returns whether `caller` is a member, removed or unknown. Runs on every request, so the common case only
    /// compares a few IDs and copies nothing.
    fn status_of(&self, caller: MemberId) -> CallerStatus {
        let is_member = {
            let server = self.raft.server_metrics();
            let server = server.borrow_watched();
            let mut known =
                server.membership_config.nodes().chain(server.committed_membership_config.nodes()).peekable();
            known.peek().is_none() || known.any(|(member, _)| member.node == caller.node)
        };
        if is_member {
            return CallerStatus::Member;
        }
        let (mut this_life, mut any_life) = (false, false);
        for removed in self.machine.applied().state.removed() {
            this_life |= removed == caller;
            any_life |= removed.node == caller.node;
        }
        let is_removed = this_life || (any_life && self.knows_a_leader_other_than(caller));
        if is_removed { CallerStatus::Removed } else { CallerStatus::Unknown }
    }

    /// Whether this node is a leader with a quorum, or follows a leader other than `caller`. If not, `caller` may have
    /// been re-added while this node was offline, and may be its only source of that update.
    fn knows_a_leader_other_than(&self, caller: MemberId) -> bool {
        let is_leader = self.raft.server_metrics().borrow_watched().state == ServerState::Leader;
        if is_leader {
            let is_alone = self.raft.server_metrics().borrow_watched().membership_config.voter_ids().count() == 1;
            let acknowledged = self.raft.data_metrics().borrow_watched().last_quorum_acked;
            return is_alone || acknowledged.is_some_and(|at| at.elapsed() < self.leader_known);
        }
        self.heard().as_ref().is_some_and(|heard| heard.leader != caller && heard.at.elapsed() < self.leader_known)
    }

    async fn answer(&self, envelope: Envelope) -> Result<Response, Fatal<Types<R>>> {
        let from = envelope.from;
        Ok(match envelope.request {
            Request::Append(request) => {
                let appended = Appended::from(self.raft.append_entries(request.into()).await.map_err(fatal)?);
                if !matches!(appended, Appended::HigherVote(_)) {
                    self.note_append(from);
                }
                Response::Append(appended)
            }
            Request::Vote(request) => Response::Vote(self.raft.vote(request.into()).await.map_err(fatal)?.into()),
            Request::PreVote(request) => {
                Response::Vote(self.raft.pre_vote(request.into()).await.map_err(fatal)?.into())
            }
            Request::Transfer(request) => {
                let request = self.without_needless_wait(request.into()).await?;
                let transferred = self.raft.handle_transfer_leader(request).await?;
                Response::Transfer(transferred.map_err(NotTransferred::from))
            }
            Request::Chunk(chunk) => match self.assemble(chunk) {
                Ok(Some((vote, snapshot))) => {
                    let response = self.raft.install_full_snapshot(vote, snapshot).await?;
                    self.note_append(from);
                    Response::Installed { vote: response.vote }
                }
                Ok(None) => Response::Chunk,
                Err(why) => Response::Refused(why),
            },
            Request::Write(_) => Response::Refused("a write is none of Raft's own requests".to_owned()),
            Request::Position => {
                let (term, last_log) = self.log_end().await?;
                Response::Position { term, last_log }
            }
            Request::ReadIndex => {
                let applied = self.read_barrier().await.map(|()| position(self.machine.applied().last).length);
                Response::ReadIndex(applied.map_err(NotWritten::from))
            }
        })
    }

    /// Removes the log position from a transfer request if the local log already contains it.
    ///
    /// openraft would wait for that position to be appended during the current run, even if it was persisted earlier. A
    /// freshly restarted node would then wait a full election timeout, which defeats the transfer. The position needs
    /// no separate fsync, because the campaign's vote is synced after it in the same log.
    async fn without_needless_wait(
        &self,
        request: TransferLeaderRequest<Types<R>>,
    ) -> Result<TransferLeaderRequest<Types<R>>, Fatal<Types<R>>> {
        let (vote, expected) = (*request.from_leader(), request.last_log_id().copied());
        let has_it = move |state: &openraft::RaftState<Types<R>>| {
            *state.vote_ref() == vote && state.log_ids.last().copied() >= expected
        };
        let has_it = *request.to_node_id() == self.me && self.raft.with_raft_state(has_it).await?;
        Ok(if has_it { TransferLeaderRequest::new(vote, self.me, None) } else { request })
    }

    fn note_append(&self, leader: MemberId) {
        *self.heard() = Some(Heard { leader, at: Types::<R>::now(), moment: time::now() });
    }

    fn heard(&self) -> MutexGuard<'_, Option<Heard<R>>> {
        self.heard.lock()
    }

    /// Appends a chunk to the partial snapshot. Returns the snapshot once it is complete.
    fn assemble(&self, chunk: Chunk) -> Result<Option<(Vote, Snapshot)>, String> {
        let Chunk { vote, meta, offset, total, bytes } = chunk;
        if total > SNAPSHOT_LIMIT_BYTES {
            return Err(format!("a snapshot of {total} bytes is over the limit of {SNAPSHOT_LIMIT_BYTES}"));
        }
        let mut incoming = self.incoming.lock();
        if offset == 0 {
            *incoming = Some(Incoming { vote, meta: meta.clone(), bytes: Vec::new() });
        }
        let fits = |incoming: &&mut Incoming| {
            incoming.vote == vote && incoming.meta == meta && incoming.bytes.len() as u64 == offset
        };
        let Some(current) = incoming.as_mut().filter(fits) else {
            *incoming = None;
            return Err(format!("a chunk of a snapshot at {offset} does not follow the one before it"));
        };
        current.bytes.extend_from_slice(&bytes.0);
        if (current.bytes.len() as u64) < total {
            return Ok(None);
        }
        let whole = incoming.take().map(|whole| (whole.vote, Snapshot { meta: whole.meta, snapshot: whole.bytes }));
        Ok(whole)
    }

    /// Stops Raft. The log closes shortly afterward, when its last handle is dropped.
    pub async fn shutdown(&self) {
        if self.raft.shutdown().await.is_err() {
            verbose!("node {}: raft ended with a panic", self.me);
        }
    }

    pub(crate) fn stopped(&self, fatal: &Fatal<Types<R>>) -> RaftError {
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
fn kind_of(request: &Request) -> Kind {
    let by = |vote: &Vote| vote.leader_id().voted_for;
    match request {
        Request::Append(request) => Kind::By(by(&request.vote)),
        Request::Vote(request) | Request::PreVote(request) => Kind::By(by(&request.vote)),
        Request::Chunk(chunk) => Kind::By(by(&chunk.vote)),
        Request::Transfer(request) => Kind::Transfer(by(&request.from)),
        Request::Position | Request::ReadIndex => Kind::Question,
        Request::Write(_) => Kind::Write,
    }
}

fn fatal<R: AsyncRuntime>(error: ApiError<Types<R>>) -> Fatal<Types<R>> {
    match error {
        ApiError::Fatal(fatal) => fatal,
        ApiError::APIError(never) => match never {},
    }
}

/// A call to the local Raft instance exceeded [`ELECTION_WAIT`].
struct Hung;

impl From<Hung> for CampaignError {
    fn from(Hung: Hung) -> Self {
        CampaignError::Hung(ELECTION_WAIT)
    }
}

async fn within<R: AsyncRuntime, F: Future + Send>(future: F) -> Result<F::Output, Hung> {
    R::timeout(ELECTION_WAIT, future).await.map_err(|_| Hung)
}

/// Converts the settings to an openraft configuration.
///
/// An openraft voter waits for the leader lease and then for a random timeout. Each gets half of our election timeout,
/// so that a new leader is elected within the maximum timeout. A heartbeat times out after one heartbeat interval.
fn configuration(settings: &RaftSettings, snapshots: SnapshotPolicy) -> Result<Config, RaftError> {
    let millis = |duration: Duration| duration.as_millis() as u64;
    // Tests use very short timings, which the lower bounds keep consistent.
    let shortest = (settings.election_min / 2).max(Duration::from_millis(3));
    Config {
        cluster_name: format!("node {}", settings.member.node),
        heartbeat_interval: millis(settings.heartbeat.min(shortest / 2)),
        election_timeout_min: millis(shortest),
        election_timeout_max: millis(settings.lease()).max(millis(shortest) + 1),
        enable_elect: settings.native_elections,
        enable_pre_vote: Some(true),
        // A restarted leader must campaign like any other node. It may have lost unsynced entries that it sent in the
        // same term and that a quorum has since committed.
        enable_leader_restore: Some(false),
        max_payload_entries: MESSAGE_ENTRIES,
        snapshot_policy: snapshots,
        max_in_snapshot_log_to_keep: settings.keep_after_snapshot,
        // Minimize the per-entry timing buffer, which only a disabled openraft feature uses.
        log_stage_capacity: Some(1),
        ..Config::default()
    }
    .validate()
    .map_err(|error| RaftError::Settings { node: settings.member, error: error.to_string() })
}
