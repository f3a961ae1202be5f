//! Load-based Bully election: nominates a coordinator, which Raft then confirms.
//!
//! When the coordinator fails, a node asks all nodes for their loads and nominates the least-loaded one. The nominee
//! then runs an ordinary Raft campaign. A node is coordinator only if it is the Raft leader in the latest known term.
//!
//! [`Election`] is one node's state machine. It does no I/O: [`Election::step`] takes an input and returns effects.
//!
//! # Terms
//!
//! - A *leadership* is a Raft term together with its leader. A *vacancy* is a leadership that appears to be lost.
//! - A *round* is one attempt to fill a vacancy. The node that starts it is the *initiator* (`caller` in messages).
//! - A *verdict* is the result of one node's probe of the coordinator, e.g. `Alive` or `Gone`.
//! - A *standing* is one node's response in a round: its load, last log position, state and verdict.
//! - The *lease* is the time (1.2 s) after their last contact with a leader during which voters reject candidates.
//! - An *incarnation* identifies a node's data directory. A node whose disk is wiped gets a new incarnation.
//! - *Active*, *Recovering*, *Failed* (a simulated failure) and *Stopping* are the states in `node_lifecycle.rs`.
//! - A node *suspects* a peer that its failure detector considers to have failed, and *trusts* any other peer.
//! - A *pre-vote* asks the voters whether they would grant their votes, without starting a new term.
//! - *E0* to *E9* are the rules that follow the walkthrough.
//!
//! # Election walkthrough
//!
//! The steps below replace a failed coordinator. `crates/core/src/failure_detector/` detects the failure, and
//! `crates/core/src/election/` does the rest.
//!
//! ```text
//! node 3 (coordinator, term 4) ✗
//! node 1                                        node 2
//!   │ 1 connection closed, connect refused         │ 1 likewise
//!   │ 2 LoadQuery{round, vacancy (4, node 3)} ────▶│ 3 probes node 3 itself
//!   │ ◀── LoadResponse{load, log, verdict Gone} ── │
//!   │ 4 ranks: electable, load, id → node 2        │
//!   │ 5 Election{standings, agreed death} ────────▶│ 6 checks the evidence, Ok
//!   │                                              │ 7 campaigns ⇄ votes (Raft, term 5)
//!   │ ◀──────────────── 8 Coordinator{term 5} ──── │ 9 prints and records the result
//! ```
//!
//! 1. A node suspects the coordinator in either of two cases:
//!    - The connection closes, and reconnecting is refused. The node probes up to four times, 2 ms apart, because a
//!      killed process closes its port slightly after its connections.
//!    - Two consecutive ticks see 150 ms without a heartbeat, or 1.2 s without a Raft append.
//! 2. That node starts a round (`round.rs`). The round identifies its vacancy by term *and* node, so late messages
//!    about an older leadership are ignored.
//! 3. Every node probes the coordinator independently and freezes its own load for this vacancy (`round_response.rs`).
//! 4. The initiator ranks the responses (E1, `candidate_ranking.rs`).
//! 5. The initiator nominates the top-ranked node.
//! 6. The nominee validates the evidence against its own probe verdict and responds with `Ok` (`campaign.rs`).
//! 7. The nominee campaigns (E3). If a majority found the coordinator gone (an *agreed death*), the nominee can win
//!    immediately, and otherwise once the lease expires. It always needs a quorum of votes and an up-to-date log.
//! 8. The nominee announces itself only after it has become the Raft leader (E2, `confirm_coordinator.rs`).
//! 9. The new coordinator prints the result and records it in the log (E7). If a less loaded node had a lagging log,
//!    the coordinator first tries to transfer leadership to that node (E1, `leadership_transfer.rs`).
//!
//! A live coordinator transfers leadership to a much better node, or immediately if it must step down (E4,
//! `transfer_policy.rs`). It mutes itself when a quorum stops responding (E8, `check_quorum.rs`).
//!
//! # Rules
//!
//! Comments and tests refer to these rules by number. The scripts in `tests/elections/` show each of them.
//!
//! - **E0, bootstrap.** Nodes with empty logs query each other until every configured node has reported an empty log.
//!   The top-ranked node then initializes the cluster with exactly those members.
//!   - A node with a log never initializes. Concurrent initialization with the same members is harmless.
//!   - With `--bootstrap`, a majority is sufficient, and the node with that flag initializes.
//!   - With `--join`, an empty node sends no queries.
//!   - An empty node whose incarnation is not in the membership is excluded from elections until `members add` or
//!     `replace` makes it a voter. A wiped voter could otherwise vote twice under its old ID.
//!   - A voter with stale data is also excluded, once its leader has rejected it
//!     (`crates/core/src/membership/connection_policy.rs`).
//! - **E1, vacancy.** The initiator nominates the node that ranks first.
//!   - The rank order is: electable, Active before Recovering, `election.prefer` if set, lowest load (to two decimal
//!     places), lowest ID.
//!   - A node is *electable* if its log is at least as up to date as the logs of a majority of all voters. Voters
//!     reject a candidate with an older log.
//!   - A node freezes its load on the first query for a vacancy, and reports that load for one round timeout.
//!     Otherwise two initiators could rank different loads, nominate different nodes and split the vote.
//!   - If the least-loaded node has a lagging log, the winner waits for that node to catch up and transfers leadership
//!     to it. That transfer is the last step of the same election.
//! - **E2, Raft confirmation.** A node announces `Coordinator` only if it is the Raft leader in the latest known term.
//!   - Messages from earlier terms are ignored.
//!   - A nominee that Raft rejected retries after a jittered backoff.
//!   - A node expects appends from its coordinator, even if its own Raft has not seen the coordinator's term.
//! - **E3, campaign types.** The verdicts in the round determine how the nominee campaigns.
//!   - *Agreed death* means that a majority of voters, including the nominee, reported this very leadership as gone in
//!     this round. Each verdict comes from the voter's own probe, or from the coordinator itself, which reports the
//!     loss of its leadership after a restart.
//!   - After an agreed death, the nominee campaigns on the *transfer path*: voters grant their votes immediately, as
//!     they do in a leadership transfer.
//!   - Otherwise the nominee uses Raft's pre-vote, which voters grant only after the lease expires.
//!   - If the nominee is suspected or has not won within a second, the next-ranked node is nominated. With pre-vote,
//!     that second starts when the lease has expired.
//!   - Every Raft call times out after 100 ms.
//!   - A nominee retries its pre-vote after each backoff, except while its vote requests are outstanding
//!     (`raft/handle/campaign.rs`). By default, that delays the retry of a split vote by 600 ms.
//! - **E4, leadership transfer.** Leadership moves immediately if the coordinator must step down, and eventually to a
//!   node that has been consistently better. See the table below.
//! - **E5, eligibility.** A node's state and network links limit its part in elections.
//!   - A Failed node does not participate.
//!   - A Recovering node votes and appends, but receives no jobs. It is nominated only after the electable Active
//!     nodes that responded have failed to win.
//!   - A Stopping node votes, appends and responds, but is never nominated.
//!   - A node that does not reach a majority in both directions is nominated last (`peers.rs`).
//!   - When a node gets a new incarnation, its peers discard what they knew about the old one.
//! - **E6, dead-man switch.** After three seconds without a confirmed leader, Raft's native elections are enabled. They
//!   stay enabled until they have produced a leader, and a quorum has then responded to a Bully round. Strategy
//!   `raft` keeps the switch on permanently.
//! - **E7, election history.** The leader records in the log the node that initiated the election or transfer, the
//!   cause, every node's load, the votes and the time. If the winner transfers leadership (E1) or fails before it has
//!   written that record, the next leader records the result that the winner announced
//!   (`NodeCore::election_to_record`). The last 64 elections are retained.
//! - **E8, check-quorum.** A coordinator without a quorum mutes itself, because its messages might still arrive and
//!   prevent a new election. It then sends one heartbeat per second, retries its appends every 5 s, and still responds
//!   to handshakes, probes and vote requests. There are three triggers (`check_quorum.rs`):
//!   1. No quorum has sent heartbeats for 300 ms, or for three round trips if that is longer.
//!   2. No quorum has acknowledged the coordinator's heartbeats for the same length of time.
//!   3. Raft's lease expired 800 ms ago, not counting waits for slow disks (E9), and a peer reaches a majority
//!      without this node.
//! - **E9, slow disks.** If every reachable quorum includes a disk that needs 100 ms or more per sync, the election's
//!   timeouts pause while that disk syncs, for at most 5 s per sync. `slow_disks.rs` has every threshold for disks.
//!
//! # Conditions for E4
//!
//! | The coordinator | transfers leadership | to the best ready node that |
//! |---|---|---|
//! | is stopping, or being removed | immediately | |
//! | waits for its own disk | after `disk_stall_ms` | has a disk that is twice as fast |
//! | waits for a disk in each of its quorums | after `disk_stall_ms` | reaches a quorum without slow disks |
//! | cannot commit for another reason | after four times `disk_stall_ms` | |
//! | is not the best node | after the hold time and the cooldown | is preferred, or much less loaded |
//!
//! `transfer_policy.rs` makes this decision. It also explains what follows a failed transfer, and what stops leadership
//! from moving back and forth. `cluster_view.rs` collects its input, and `leadership_transfer.rs` acts on its output.

mod campaign;
mod candidate_ranking;
mod check_quorum;
mod cluster_view;
mod confirm_coordinator;
mod dead_man_switch;
mod eligibility;
mod inputs_and_effects;
mod jitter;
mod leadership;
mod leadership_transfer;
mod peers;
mod round;
mod round_response;
mod settings;
mod slow_disks;
#[cfg(test)]
mod tests;
mod transfer_policy;

use std::collections::BTreeMap;
use std::time::Duration;

use image_cloud_protocol::election::{CandidateStatus, ElectionMessage, ElectionRoundId, Heartbeat};
use image_cloud_protocol::id::{MemberId, NodeId, NodeLoad, Term};
use image_cloud_protocol::status::{ElectedCoordinator, NodeState};
use image_cloud_protocol::time::MonotonicTime;

pub use inputs_and_effects::{ElectionEffect, ElectionInput, RaftElectionToggle, RaftView};
pub use settings::{BootstrapMode, ElectionRule, ElectionSettings, ElectionStrategy};

use campaign::{CampaignHistory, CandidateRole};
use dead_man_switch::DeadManSwitch;
use eligibility::ElectionEligibility;
use jitter::JitterRng;
use leadership::LeaderState;
use leadership_transfer::{LeaderTransferNotice, TransferState};
use peers::{PeerElectionStatus, PeerSuspicion};
use round::{ElectionRound, ElectionRoundStage, RoundScheduler};
use round_response::ElectionRoundResponse;
use slow_disks::SyncHistory;
use transfer_policy::TransferPolicy;

/// Minimum interval between alarms, and between reports of the nodes that bootstrap is waiting for.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// One node's election state machine.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Election {
    settings: ElectionSettings,
    jitter: JitterRng,
    load: NodeLoad,
    state: NodeState,
    raft: RaftView,
    /// The latest leadership known to have been confirmed, even if it is now vacant.
    latest_leadership: Option<ElectedCoordinator>,
    /// The coordinator last published by `CoordinatorConfirmed`, or `None` after `CoordinatorLost`.
    published_coordinator: Option<ElectedCoordinator>,
    suspected: BTreeMap<NodeId, PeerSuspicion>,
    /// What each peer's heartbeats have reported.
    peer_reports: BTreeMap<NodeId, PeerElectionStatus>,
    eligibility: ElectionEligibility,
    scheduler: RoundScheduler,
    /// The round that this node has initiated, while it is in progress.
    round: Option<ElectionRound>,
    /// This node's response to the latest round of each initiator, including itself.
    responses: BTreeMap<NodeId, ElectionRoundResponse>,
    candidate: CandidateRole,
    /// This node's campaigns for the most recent vacancy. Further campaigns for that vacancy must wait for the backoff.
    campaign_history: Option<CampaignHistory>,
    /// The last term in which this node announced itself.
    announced_term: Term,
    /// Present only while this node is the Raft leader.
    leader_state: Option<LeaderState>,
    transfer: TransferState,
    policy: TransferPolicy,
    /// The latest notice of a leadership transfer to this node.
    transfer_notice: Option<LeaderTransferNotice>,
    /// The recent sync times of this node's disk.
    disk: SyncHistory,
    /// While the election timeouts are paused for a slow disk (E9), the time of the last `step`. Otherwise `None`.
    last_paused_step: Option<MonotonicTime>,
    /// Until this time, the node steps down whenever it is leader, because it is being removed from the membership.
    step_down_until: MonotonicTime,
    /// The latest round-trip time to a peer.
    round_trip: Duration,
    dead_man_switch: DeadManSwitch,
    last_alarm_at: Option<MonotonicTime>,
}

/// This node's current election phase.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ElectionPhase {
    /// No round, candidacy or leadership transfer is in progress.
    Idle,
    /// This node started a round and is collecting responses.
    Calling,
    /// This node's round has a nominee, which Raft has not confirmed yet.
    Nominated,
    /// This node is the nominee and is running a Raft campaign.
    Campaigning,
    /// This node is the nominee and is backing off after Raft rejected its campaign.
    RaftSaidNo,
    /// This node is transferring leadership to another node.
    Transferring,
}

/// The nomination in a round that this node initiated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CoordinatorNomination<'a> {
    pub round: ElectionRoundId,
    pub nominee: NodeId,
    /// The frozen standings of the round, in rank order.
    pub standings: &'a [CandidateStatus],
}

impl Election {
    /// Creates the initial state. Each process start needs a different `seed`, which determines the backoff jitter and
    /// the first round number.
    pub fn new(settings: ElectionSettings, seed: u64) -> Self {
        Election {
            jitter: JitterRng::new(seed),
            load: NodeLoad::default(),
            state: NodeState::Recovering,
            raft: RaftView::default(),
            latest_leadership: None,
            published_coordinator: None,
            suspected: BTreeMap::new(),
            peer_reports: BTreeMap::new(),
            eligibility: ElectionEligibility::initial(settings.first_start),
            scheduler: RoundScheduler::from_seed(seed, &settings),
            round: None,
            responses: BTreeMap::new(),
            candidate: CandidateRole::NotNominated,
            campaign_history: None,
            announced_term: Term(0),
            leader_state: None,
            transfer: TransferState::Idle,
            policy: TransferPolicy::default(),
            transfer_notice: None,
            disk: SyncHistory::default(),
            last_paused_step: None,
            step_down_until: MonotonicTime::default(),
            round_trip: Duration::ZERO,
            dead_man_switch: DeadManSwitch::default(),
            last_alarm_at: None,
            settings,
        }
    }

    /// Processes one input at `now` and returns the effects to execute, in order.
    pub fn step(&mut self, now: MonotonicTime, input: ElectionInput) -> Vec<ElectionEffect> {
        let mut effects = Vec::new();
        let is_record_only = input.is_record_only();
        self.handle(now, input, &mut effects);
        if is_record_only {
            return effects;
        }

        // The input may have changed the state or the time, so each part of the election checks whether it can advance.
        self.update_disk_pause(now);
        self.check_quorum(now, &mut effects);
        if self.is_participating() {
            self.announce_if_leader(now, &mut effects);
            self.publish_coordinator(now, &mut effects);
            self.advance_transfer(now, &mut effects);
            self.advance_candidacy(now, &mut effects);
            self.advance_round(now, &mut effects);
            self.maybe_transfer_leadership(now, &mut effects);
            self.start_round_if_vacant(now, &mut effects);
        } else {
            // A Failed or excluded node starts nothing, but still reports when it loses its coordinator.
            self.publish_coordinator(now, &mut effects);
        }
        self.update_dead_man_switch(now, &mut effects);
        self.assert_invariants();
        effects
    }

    /// States what holds after every step.
    fn assert_invariants(&self) {
        let is_raft_leader = self.raft.leader == Some(self.local_id());
        debug_assert_eq!(self.leader_state.is_some(), is_raft_leader, "only the Raft leader has a leader's state");
        debug_assert_eq!(self.is_leader_in(self.raft.term), is_raft_leader, "that state belongs to the current term");
        debug_assert!(!self.peer_reports.contains_key(&self.local_id()), "a node is not its own peer");
        if self.transfer == TransferState::Stuck {
            debug_assert!(is_raft_leader, "a stuck transfer ends with its term");
        }
        if self.state == NodeState::Failed {
            debug_assert!(!self.is_busy(), "a Failed node does not participate (E5)");
        }
    }

    fn handle(&mut self, now: MonotonicTime, input: ElectionInput, effects: &mut Vec<ElectionEffect>) {
        // A Failed or excluded node ignores these inputs.
        let needs_participation = matches!(
            input,
            ElectionInput::Heartbeat(_)
                | ElectionInput::Learned(_)
                | ElectionInput::Verdict { .. }
                | ElectionInput::Received { .. }
        );
        if needs_participation && !self.is_participating() {
            return;
        }

        match input {
            ElectionInput::Tick => {}
            ElectionInput::Raft(view) => self.handle_raft_update(now, view, effects),
            ElectionInput::LocalStatus { load, state } => self.handle_local_update(now, load, state, effects),
            ElectionInput::Suspected { node, cause } => self.suspect(now, node, cause),
            ElectionInput::Trusted { node } => {
                self.suspected.remove(&node);
                self.reset_quick_retries();
                self.clear_verdicts(node);
            }
            ElectionInput::Heartbeat(heartbeat) => self.handle_heartbeat(now, heartbeat, effects),
            ElectionInput::Acks { from, acks } => self.record_acks(now, from, acks.as_ref()),
            ElectionInput::QuorumAckAge(age) => self.record_quorum_ack_age(age),
            ElectionInput::PeerLeft(node) => self.forget_peer(node),
            ElectionInput::Learned(leadership) => self.observe_leadership(leadership),
            ElectionInput::Verdict { round, node, verdict } => {
                self.handle_probe_verdict(now, round, node, verdict, effects);
            }
            ElectionInput::Received { from, message } => self.handle_message(now, from, message, effects),
            ElectionInput::DiskWait { duration } => self.disk.record(now, duration),
            ElectionInput::QuorumWait { duration } => {
                if let Some(leader_state) = &mut self.leader_state {
                    leader_state.quorum_wait = duration;
                }
            }
            ElectionInput::RoundTrip(round_trip) => self.round_trip = round_trip,
            ElectionInput::NotAMember => self.exclude_non_member(effects),
            ElectionInput::StaleData { why: reason } => self.exclude_stale_data(reason, effects),
            ElectionInput::GiveUpLead { until } => self.step_down_until = until,
            ElectionInput::TransferRefused { term, why: reason } => {
                self.handle_transfer_rejected(now, term, reason, effects);
            }
            ElectionInput::CampaignRefused { term, why: reason } => {
                self.handle_campaign_rejected(now, term, reason, effects);
            }
        }
    }

    fn handle_local_update(
        &mut self,
        now: MonotonicTime,
        load: NodeLoad,
        state: NodeState,
        effects: &mut Vec<ElectionEffect>,
    ) {
        self.load = load;
        let has_failure_ended = self.state == NodeState::Failed && state != NodeState::Failed;
        if has_failure_ended {
            // The node has ignored all messages, so give it time to learn of a coordinator before it starts an
            // election.
            self.back_off(now);
            self.dead_man_switch.reset_timer();
        }
        self.state = state;
        if state == NodeState::Failed {
            // A Failed node abandons everything that is in progress (E5).
            self.round = None;
            self.candidate = CandidateRole::NotNominated;
            self.abandon_transfer(now, effects);
            self.responses.clear();
        }
    }

    fn handle_heartbeat(&mut self, now: MonotonicTime, heartbeat: Heartbeat, effects: &mut Vec<ElectionEffect>) {
        let Heartbeat { member, coordinator, .. } = heartbeat;
        if member.node != self.local_id() && self.accepts_messages_from(member) {
            self.record_report(now, &heartbeat);
            if let Some(leadership) = coordinator {
                self.observe_leadership(leadership);
            }
            self.query_late_node(now, member.node, effects);
        }
    }

    fn handle_message(
        &mut self,
        now: MonotonicTime,
        from: MemberId,
        message: ElectionMessage,
        effects: &mut Vec<ElectionEffect>,
    ) {
        if !self.accepts_messages_from(from) {
            return;
        }
        match message {
            ElectionMessage::LoadQuery { round, vacancy, .. } => {
                self.handle_load_query(now, from, round, vacancy, effects);
            }
            ElectionMessage::LoadResponse { round, standing, latest, voters } => {
                self.handle_load_response(from, round, standing, latest, voters, effects);
            }
            ElectionMessage::Election { .. } => self.handle_nomination(now, from, message, effects),
            ElectionMessage::Ok { round } => self.handle_nomination_ack(from, round),
            ElectionMessage::Coordinator { leadership, .. } => self.handle_announcement(from, leadership),
            ElectionMessage::Transferring { leadership, cause } => {
                self.handle_transfer_notice(now, from, leadership, cause);
            }
        }
    }

    /// Sends a message. Messages to this node are handled inline, so that an initiator that nominates itself follows
    /// the same code path.
    fn send(&mut self, now: MonotonicTime, to: NodeId, message: ElectionMessage, effects: &mut Vec<ElectionEffect>) {
        if to == self.local_id() {
            self.handle_message(now, self.settings.me, message, effects);
        } else {
            effects.push(ElectionEffect::Send { to, message });
        }
    }

    /// Raises an operator alarm. Rate-limited to one per second; excess alarms are dropped.
    fn raise_alarm(&mut self, now: MonotonicTime, message: String, effects: &mut Vec<ElectionEffect>) {
        if self.last_alarm_at.is_none_or(|last| now.since(last) >= REPORT_INTERVAL) {
            self.last_alarm_at = Some(now);
            effects.push(ElectionEffect::Alarm(message));
        }
    }

    fn local_id(&self) -> NodeId {
        self.settings.me.node
    }

    fn peers(&self) -> Vec<NodeId> {
        self.nodes().into_iter().filter(|node| *node != self.local_id()).collect()
    }

    /// Returns the election participants: all configured nodes before bootstrap, and the voters afterward.
    fn nodes(&self) -> Vec<NodeId> {
        if self.is_uninitialized() {
            return self.settings.nodes.clone();
        }
        let mut nodes: Vec<NodeId> = self.raft.voters.iter().map(|voter| voter.node).collect();
        nodes.sort_unstable();
        nodes.dedup();
        nodes
    }

    /// Whether messages from `member` are accepted. If a node has two incarnations, only the voter is accepted.
    fn accepts_messages_from(&self, member: MemberId) -> bool {
        if self.is_uninitialized() {
            self.settings.nodes.contains(&member.node)
        } else {
            self.raft.voters.contains(&member)
        }
    }

    /// Whether `rule` applies. It always does, except in mutation tests.
    fn enforces(&self, rule: ElectionRule) -> bool {
        self.settings.enforces(rule)
    }

    /// Whether this node has a round, a candidacy or a transfer in progress.
    fn is_busy(&self) -> bool {
        self.phase() != ElectionPhase::Idle
    }

    fn is_participating(&self) -> bool {
        self.state != NodeState::Failed && !self.is_excluded()
    }

    /// Returns the confirmed coordinator, if it belongs to the latest known term and is not suspected.
    pub fn coordinator(&self) -> Option<ElectedCoordinator> {
        let latest = self.latest_leadership?;
        let is_in_latest_term = latest.term >= self.raft.term;
        let is_serving = if latest.node == self.local_id() {
            self.is_leader_in(latest.term) && !self.is_muted()
        } else {
            !self.suspects(latest.node)
        };
        if is_in_latest_term && is_serving { Some(latest) } else { None }
    }

    /// Whether a failover or a transfer is under way. Both have timeouts of a few milliseconds, so the caller must tick
    /// frequently until they end.
    pub fn is_changing_coordinator(&self, now: MonotonicTime) -> bool {
        if !self.is_participating() {
            return false;
        }
        if self.coordinator().is_some() {
            let has_lost_quorum = self.loss_stage().is_some();
            return self.is_busy() || has_lost_quorum;
        }
        // After seconds without a coordinator, the node is no longer in a failover. It is waiting for peers to return.
        let max_failover_time = self.settings.leaderless_timeout;
        let is_waiting_for_peers = self.dead_man_switch.is_leaderless_for(now, max_failover_time);
        !is_waiting_for_peers
    }

    /// Returns this node's current election phase.
    pub fn phase(&self) -> ElectionPhase {
        if let Some(candidacy) = self.candidate.running() {
            return candidacy.phase();
        }
        if self.transfer.in_progress().is_some() {
            return ElectionPhase::Transferring;
        }
        let Some(round) = &self.round else { return ElectionPhase::Idle };
        match round.stage {
            ElectionRoundStage::Querying => ElectionPhase::Calling,
            ElectionRoundStage::Nominated(_) => ElectionPhase::Nominated,
        }
    }

    /// Returns the round in which this node accepted a nomination, if any. Used only by the model checker.
    pub fn nominated_in(&self) -> Option<ElectionRoundId> {
        self.candidate.running().map(|candidacy| candidacy.round)
    }

    /// Returns the nomination in this node's own round, if it has one. Used only by the model checker.
    pub fn nomination(&self) -> Option<CoordinatorNomination<'_>> {
        let round = self.round.as_ref()?;
        let ElectionRoundStage::Nominated(stage) = &round.stage else { return None };
        Some(CoordinatorNomination { round: round.id, nominee: stage.nominee, standings: &stage.ranked })
    }
}
