//! One node's part in the Raft group: how it campaigns, hands over the lead, proposes commands and answers the other members. Runs on any
//! async runtime.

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

/// The longest time that an election waits for this node's own Raft. One call that hangs must not hold up the next round.
pub const ELECTION_WAIT: Duration = Duration::from_millis(100);

/// How long another member, near or far, may take to say where its log ends. A hand-over needs this answer, and must still finish within
/// its own limit of 800 ms.
pub const ANSWER_WAIT: Duration = Duration::from_millis(600);

/// How long a caller waits at most for a write or a read, at whichever node it asks: for the leader, for a majority, and for the next
/// leader together. After that the outcome of a write counts as unknown.
pub const ANSWER_LIMIT: Duration = Duration::from_secs(5);

/// The outcome of a write that was not answered within that time.
pub fn no_answer_in_time() -> ProposeError {
    ProposeError::Unknown(format!("no answer within {} s", ANSWER_LIMIT.as_secs()))
}

/// How long a majority may take to confirm that this node still leads, before a read fails.
const READ_WAIT: Duration = Duration::from_secs(1);

/// How long [`Group::loses_entries_to`] reports a link that lost entries.
const LOSS_REPORTED_FOR: Duration = Duration::from_secs(30);

/// The largest snapshot that this node accepts from a leader, in bytes.
const SNAPSHOT_LIMIT_BYTES: u64 = codec::SNAPSHOT_LIMIT_BYTES as u64;

/// A node's part in the group. Clones share it.
pub struct Group<R: AsyncRuntime> {
    raft: Raft<Types<R>, Machine>,
    me: MemberId,
    machine: Machine,
    transport: Arc<dyn RaftTransport>,
    ballot: Arc<Ballot>,
    is_silent: Arc<AtomicBool>,
    round_trip_micros: Arc<AtomicU64>,
    ways: LinkHealths,
    /// How long a leader counts as present after it was last heard, or after a majority last acknowledged it.
    leader_known: Duration,
    incoming: Arc<Mutex<Option<Incoming>>>,
    /// The leader whose append or snapshot this node accepted last.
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

/// The leader whose append or snapshot was accepted, and when. The time is kept on two clocks: Raft's own, which a simulation controls, and
/// the node's.
struct Heard<R: AsyncRuntime> {
    leader: MemberId,
    at: InstantOf<Types<R>>,
    moment: Moment,
}

/// A snapshot of which some chunks have arrived.
struct Incoming {
    vote: Vote,
    meta: SnapshotMeta,
    bytes: Vec<u8>,
}

impl<R: AsyncRuntime> Group<R> {
    /// Starts Raft over the given storage. `snapshots` says when the library itself makes one: in a node `raft/compaction.rs` decides.
    ///
    /// # Errors
    /// [`RaftError::Settings`], [`RaftError::Stopped`].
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

    /// The Raft library's own handle, for views and tests.
    pub fn raft(&self) -> &Raft<Types<R>, Machine> {
        &self.raft
    }

    pub fn me(&self) -> MemberId {
        self.me
    }

    /// The state machine, with the state as applied so far.
    pub fn machine(&self) -> &Machine {
        &self.machine
    }

    pub(crate) fn transport(&self) -> &dyn RaftTransport {
        self.transport.as_ref()
    }

    /// As leader: stops sending appends, heartbeats included, or starts again. Otherwise a leader that hears no majority would keep the
    /// followers that still hear it from electing another leader. Votes and questions are still answered.
    pub fn set_silent(&self, is_silent: bool) {
        self.is_silent.store(is_silent, Ordering::Relaxed);
    }

    /// As leader: how long the last answer to a heartbeat took.
    pub fn round_trip(&self) -> Duration {
        Duration::from_micros(self.round_trip_micros.load(Ordering::Relaxed))
    }

    /// Whether entries that this node sent to `member` as leader got lost in the last 30 seconds, while heartbeats arrived. It may have
    /// lost the lead since.
    pub fn loses_entries_to(&self, member: MemberId) -> bool {
        let ways = self.ways.lock();
        let lost = ways.get(&member).and_then(|way| way.lost_entries);
        lost.is_some_and(|at| time::now().since(at) < LOSS_REPORTED_FOR)
    }

    /// Returns the latest term that this node knows, and where its log ends.
    ///
    /// # Errors
    /// If Raft has ended.
    pub async fn log_end(&self) -> Result<(Term, LogPosition), Fatal<Types<R>>> {
        let end = |state: &openraft::RaftState<Types<R>>| {
            (Term(state.vote_ref().leader_id().term), position(state.log_ids.last().copied()))
        };
        self.raft.with_raft_state(end).await
    }

    pub(crate) fn ballot(&self) -> &Ballot {
        &self.ballot
    }

    /// When this node last accepted an append, a heartbeat or a snapshot from a leader.
    pub fn last_append(&self) -> Option<Moment> {
        self.heard().as_ref().map(|heard| heard.moment)
    }

    /// Starts a new cluster: writes the first log entry, with these members and their places. Two nodes that both do so with the same
    /// members do no harm.
    ///
    /// # Errors
    /// [`CampaignError`].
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

    /// Asks the voters to make this node leader. `Ok` only says that the campaign has begun; a success shows in the views.
    ///
    /// [`Campaign::AgreedDeath`] needs `vacancy`, the leadership that a majority found gone. This node then campaigns as if that leader had
    /// handed over to it: the voters need not wait for the leader's lease to run out. They still vote once per term and still compare the
    /// logs.
    ///
    /// # Errors
    /// [`CampaignError`].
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
        // The library compares the vote again when it handles the request, so a term that begins meanwhile stops this campaign. The request
        // names no log position: this node can only stand with the log that it has, and the voters compare it. If it named one, the library
        // would wait for an append of the old leader, which never comes if that leader died after its first heartbeat.
        let request = TransferLeaderRequest::new(vote, self.me, None);
        match within::<R, _>(self.raft.handle_transfer_leader(request)).await? {
            Ok(Ok(())) => Ok(()),
            // This node led, and was restarted. The library considers its lead over, but the vote in its log still says that it leads; in
            // this state the library refuses every hand-over. An ordinary campaign works if all nodes were restarted, because then no voter
            // is bound by a lease.
            Ok(Err(TransferLeaderError::VoteChanged { expected, actual }))
                if expected.leader_id() == actual.leader_id() =>
            {
                self.ask_for_votes().await
            }
            Ok(Err(refused)) => Err(CampaignError::Refused(refused.to_string())),
            Err(fatal) => Err(self.stopped(&fatal).into()),
        }
    }

    /// Campaigns with a pre-vote. Without it a node that cannot win would depose a healthy leader by its higher term.
    ///
    /// Does nothing while this node's own vote requests may still be answered. Voters grant a pre-vote immediately but must sync a vote, so on a
    /// slow disk each repeated pre-vote would start a new term and discard the votes for the previous one.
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

    /// As leader: hands over the lead to a voter that answers now and has the log, except for entries still on their way. Whether it worked
    /// shows in the views. If the target dies at this very moment, this node stays a leader that refuses writes until another node
    /// campaigns.
    ///
    /// # Errors
    /// [`HandOverError`]: nothing was begun.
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
        // Ask first: for a target that is down, the library would wait for ever and refuse every write meanwhile.
        let not_ready = |why: String| HandOverError::NotReady { to, why };
        let (their_term, their_log) = self.position_of(to).await.map_err(not_ready)?;
        let own_log = position(last_log);
        // The target waits for the missing entries before it campaigns, at most for the shortest election timeout.
        let is_close = their_log.length + NEARLY_CAUGHT_UP >= own_log.length;
        if their_term != term || !is_close {
            let have = format!("its log ends at {their_log} in term {their_term}");
            return Err(not_ready(format!("{have}, this one at {own_log} in term {term}")));
        }
        match within::<R, _>(self.raft.trigger().transfer_leader(to)).await {
            Ok(asked) => asked.map_err(|fatal| self.stopped(&fatal).into()),
            // The hand-over may have begun or not. The views will tell.
            Err(Hung) => Ok(()),
        }
    }

    /// As leader whose entries do not arrive: asks the voter `to` to campaign at once, with the log that it has. The other voters need not
    /// wait for this leader's lease to run out. Entries that no majority has confirmed are lost.
    ///
    /// # Errors
    /// [`HandOverError`]: nothing was begun.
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

    /// Returns those of `members` that answer now, including this node. Asks each of them, because a node that died a moment ago still
    /// looks alive by its last heartbeat.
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

    /// Turns Raft's native elections (randomised timeouts, with pre-vote) on or off.
    pub fn set_native_elections(&self, enabled: bool) {
        self.raft.runtime_config().elect(enabled);
    }

    /// Fails unless this node leads, according to Raft's latest metrics.
    ///
    /// # Errors
    /// [`ProposeError::NotLeader`], with the leader if Raft knows one.
    pub fn must_lead(&self) -> Result<(), ProposeError> {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        match metrics.state {
            ServerState::Leader => Ok(()),
            // After a restart, Raft's metrics may still name this node as leader, although it no longer leads.
            _ => Err(ProposeError::NotLeader { leader: metrics.current_leader.filter(|&leader| leader != self.me) }),
        }
    }

    /// Returns the leader that a refusal of the library names. A leader that is handing over names its successor, which does not lead yet:
    /// then returns `None`.
    pub(crate) fn leader_of(&self, refusal: &ForwardToLeader<Types<R>>) -> Option<MemberId> {
        let leads = refusal.reason == ForwardReason::NotLeader;
        refusal.leader_id.filter(|&leader| leads && leader != self.me)
    }

    /// As leader: appends a command and waits until it is committed and applied.
    ///
    /// # Errors
    /// [`ProposeError`].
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

    /// Waits until this node has applied everything that was committed before this call, and a majority has confirmed that it leads. A read
    /// of its state afterwards is linearizable. This asks a majority each time instead of trusting a lease: a leader that a majority found
    /// gone is replaced before its lease is over.
    ///
    /// # Errors
    /// [`ProposeError::NotLeader`], [`ProposeError::NoQuorum`], [`ProposeError::Stopped`].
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

    /// Waits until this node has applied the first `entries` entries of the log.
    ///
    /// # Errors
    /// [`ProposeError::Overloaded`] if this node lags too far behind.
    pub async fn wait_until_applied(&self, entries: u64) -> Result<(), ProposeError> {
        let last = entries.checked_sub(1);
        let applied = self.raft.wait(Some(READ_WAIT)).applied_index_at_least(last, "a read").await;
        applied.map(drop).map_err(|_| ProposeError::Overloaded)
    }

    /// Answers a request that another member sent with [`RaftTransport::call`], on a connection of `caller`. Returns no bytes only if the
    /// answer cannot be encoded.
    ///
    /// `writes` carries out the writes that other members forward to the leader.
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

    /// Returns whether `caller` is a member, was removed, or is unknown. Called for every request, so the usual case compares a few names
    /// and copies nothing.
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

    /// Whether this node leads with a majority behind it, or follows a leader other than `caller`. If it does neither, `caller` may have
    /// been taken in again while this node was away, and may be the only one that can tell this node so.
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

    /// Removes the log position from a transfer request if this node's log already holds it. The library would wait until an append since
    /// this node's start brings that position, even if the log has it from before. So a node that has just restarted would take over only
    /// after an election timeout, that is, not at all. The position needs no sync of its own either: the campaign's vote is synced behind
    /// it in the same log.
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

    /// Appends a chunk to those received before. Returns the snapshot once it is complete.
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

    /// Stops Raft. The log is closed shortly after, when its last user is gone.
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
        // The library puts the error's type in front of the system's message.
        let error = error.strip_prefix("std::io::error::Error: ").unwrap_or(&error).to_owned();
        RaftError::Disk { node, error }
    }
}

/// Returns what kind of request this is, and in whose name it is made. The library puts the vote of the leader or candidate into each of
/// its requests.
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

/// A wait on Raft that took longer than [`ELECTION_WAIT`].
struct Hung;

impl From<Hung> for CampaignError {
    fn from(Hung: Hung) -> Self {
        CampaignError::Hung(ELECTION_WAIT)
    }
}

async fn within<R: AsyncRuntime, F: Future + Send>(future: F) -> Result<F::Output, Hung> {
    R::timeout(ELECTION_WAIT, future).await.map_err(|_| Hung)
}

/// Translates our settings into the library's. A voter of the library waits for the last leader's lease and then for a random time. Each
/// gets half of our election timeout, so that a new leader is there within the longest timeout. A heartbeat must be answered within one
/// heartbeat interval.
fn configuration(settings: &RaftSettings, snapshots: SnapshotPolicy) -> Result<Config, RaftError> {
    let millis = |duration: Duration| duration.as_millis() as u64;
    // Tests use very short timings: the lower bounds keep them consistent.
    let shortest = (settings.election_min / 2).max(Duration::from_millis(3));
    Config {
        cluster_name: format!("node {}", settings.member.node),
        heartbeat_interval: millis(settings.heartbeat.min(shortest / 2)),
        election_timeout_min: millis(shortest),
        election_timeout_max: millis(settings.lease()).max(millis(shortest) + 1),
        enable_elect: settings.native_elections,
        enable_pre_vote: Some(true),
        // A restarted leader must campaign like every other node. It may have lost entries that it sent in this very term without having
        // synced them, and that a majority has committed since.
        enable_leader_restore: Some(false),
        max_payload_entries: MESSAGE_ENTRIES,
        snapshot_policy: snapshots,
        max_in_snapshot_log_to_keep: settings.keep_after_snapshot,
        // The smallest buffer for the timings of single entries: they are recorded only with a feature of the library that is off here.
        log_stage_capacity: Some(1),
        ..Config::default()
    }
    .validate()
    .map_err(|error| RaftError::Settings { node: settings.member, error: error.to_string() })
}
