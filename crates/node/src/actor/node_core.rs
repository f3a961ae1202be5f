//! Pure composition of a node's state machines.
//!
//! Each state machine makes one kind of decision. This module delivers their inputs in order and routes the effects of
//! each to the others. Real and simulated nodes call one method per event, and `executor.rs` executes the effects.

mod election_history;
mod events;
mod peers;
#[cfg(test)]
mod tests;
mod tick_schedule;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use image_cloud_base::id::{MemberId, NodeId, NodeLoad, Term};
use image_cloud_base::protocol::address::HostAndPort;
use image_cloud_base::protocol::election::{CandidateStatus, ElectionMessage, ElectionResult, Heartbeat};
use image_cloud_base::protocol::load::{CandidateLoadParts, LoadParts, LoadReport};
use image_cloud_base::protocol::state_sync::StateSyncResponse;
use image_cloud_base::protocol::status::{ElectedCoordinator, NodeState};
use image_cloud_base::time::MonotonicTime;
use image_cloud_core::election::{self, Election, RaftView};
use image_cloud_core::failure_detector::{self, FailureDetector};
use image_cloud_core::failure_injection::{self, FailureInjector};
use image_cloud_core::job_placement::{self, NodeLoadTable};
use image_cloud_core::membership::Membership;
use image_cloud_core::node_lifecycle::{self, NodeRecovery};

use election_history::UnrecordedElections;
pub use events::{HeartbeatDetails, RaftTimings};
pub use peers::KnownPeers;

/// The state machines of one node.
pub struct NodeCore {
    pub election: Election,
    pub liveness: FailureDetector,
    pub placement: NodeLoadTable,
    pub recovery: NodeRecovery,
    pub failures: FailureInjector,
    pub peers: KnownPeers,
    /// The most recently reported Raft state.
    pub raft: RaftView,
    member: MemberId,
    last_append: Option<MonotonicTime>,
    /// The latest parts of each node's load, including this node's.
    load_parts: BTreeMap<NodeId, LoadParts>,
    unrecorded: UnrecordedElections,
    /// The peers that the state machines know, and the incarnation that each ID stands for. Empty before bootstrap.
    watched: BTreeMap<NodeId, Option<MemberId>>,
    /// The latest confirmed coordinator, even if it is suspected.
    last_coordinator: Option<ElectedCoordinator>,
    schedule: tick_schedule::TickSchedule,
    /// The state that the last tick reported to the election.
    ticked_state: NodeState,
}

/// Settings for all state machines.
pub struct NodeCoreSettings {
    pub election: election::ElectionSettings,
    pub liveness: failure_detector::FailureDetectorSettings,
    pub recovery: node_lifecycle::NodeRecoverySettings,
    pub failures: failure_injection::FailureInjectorSettings,
    /// The configured nodes and their HTTP addresses.
    pub configured: BTreeMap<NodeId, HostAndPort>,
}

/// An input for one of the state machines.
#[derive(Clone, Debug, PartialEq)]
pub enum NodeCoreInput {
    Election(election::ElectionInput),
    Liveness(failure_detector::FailureDetectorInput),
    Recovery(node_lifecycle::NodeRecoveryInput),
    Failure(failure_injection::FailureInjectorInput),
}

/// A side effect for the caller to execute. It has already been propagated to the other state machines.
#[derive(Clone, Debug, PartialEq)]
pub enum NodeCoreEffect {
    Election(election::ElectionEffect),
    Liveness(failure_detector::FailureDetectorEffect),
    Recovery(node_lifecycle::NodeRecoveryEffect),
    Failure(failure_injection::FailureInjectorEffect),
}

/// The node's local measurements at one tick.
pub struct NodeTickMeasurements {
    /// Smoothed load, used for coordinator elections.
    pub load: NodeLoad,
    /// Instantaneous load, used for job placement.
    pub pressure: NodeLoad,
    pub workers: u32,
    /// Jobs accepted since startup.
    pub jobs_accepted: u64,
    /// When Raft last accepted an append from the leader.
    pub last_append: Option<MonotonicTime>,
    /// Duration of the fsync in progress.
    pub disk_waits: Duration,
    /// Time that an entry has been waiting for a quorum.
    pub unconfirmed: Duration,
    /// The most recent round-trip time to a peer.
    pub round_trip: Duration,
}

impl NodeCore {
    pub fn new(now: MonotonicTime, seed: u64, settings: NodeCoreSettings) -> NodeCore {
        NodeCore {
            schedule: tick_schedule::TickSchedule::new(settings.liveness.tick),
            member: settings.election.me,
            ticked_state: NodeState::Recovering,
            peers: KnownPeers::new(settings.election.me.node, settings.configured),
            election: Election::new(settings.election, seed),
            liveness: FailureDetector::new(settings.liveness),
            placement: NodeLoadTable::new(job_placement::JobPlacementSettings::default()),
            recovery: NodeRecovery::new(settings.recovery, now),
            failures: FailureInjector::new(settings.failures, seed.wrapping_add(1), now),
            raft: RaftView::default(),
            last_append: None,
            load_parts: BTreeMap::new(),
            unrecorded: UnrecordedElections::default(),
            watched: BTreeMap::new(),
            last_coordinator: None,
        }
    }

    pub fn has_failed(&self) -> bool {
        self.recovery.state() == NodeState::Failed
    }

    /// Whether this node is the leader and has applied an entry from its own term.
    pub fn has_applied_own_term(&self) -> bool {
        let RaftView { term, leader, last_log, applied, .. } = &self.raft;
        *leader == Some(self.peers.me()) && last_log.term == *term && *applied >= last_log.length
    }

    /// Returns the response to a recovering peer's `StateSync` request.
    pub fn sync_state(&self) -> StateSyncResponse {
        StateSyncResponse {
            node: self.peers.me(),
            active: self.recovery.state_for_elections() == NodeState::Active,
            coordinator: self.election.coordinator(),
            placements: self.placement.entries(),
            commit: self.raft.commit,
        }
    }

    /// Returns the election that this node must now propose for the history (E7). Call it after every input.
    /// `last_recorded` returns the latest term in the applied history.
    pub fn election_to_record(
        &mut self,
        now: MonotonicTime,
        last_recorded: impl FnOnce() -> Option<Term>,
    ) -> Option<ElectionResult> {
        if self.has_failed() || self.raft.leader != Some(self.peers.me()) {
            return None;
        }
        self.unrecorded.next(now, &self.raft, last_recorded)
    }

    /// Delivers an input to its state machine and propagates the results to the others. Returns all effects in order.
    pub fn step(&mut self, now: MonotonicTime, input: impl Into<NodeCoreInput>) -> Vec<NodeCoreEffect> {
        let mut effects = Vec::new();
        self.dispatch(now, input, &mut effects);
        effects
    }

    /// Lets a settled node tick only when it sends a heartbeat, at `phase` after each multiple of `interval`.
    pub fn with_heartbeat_timer(mut self, interval: Duration, phase: Duration) -> NodeCore {
        self.schedule.follow_heartbeats(interval, phase);
        self
    }

    /// Returns the time of the next tick, if the caller must set its timer or bring it forward. Call it after every input.
    pub fn schedule_tick(&mut self, now: MonotonicTime) -> Option<MonotonicTime> {
        let is_in_transition =
            self.ticked_state != self.recovery.state_for_elections() || self.election.is_changing_coordinator(now);
        let suspicion = self.liveness.deadline(now).filter(|_| !self.has_failed());
        let deadlines =
            [is_in_transition.then_some(now), suspicion, self.failures.deadline(), self.recovery.deadline(now)];
        self.schedule.update(now, deadlines.into_iter().flatten().min()).inspect(|due| self.liveness.expect_tick(*due))
    }

    /// Returns the last result of [`schedule_tick`](Self::schedule_tick), until that tick has run.
    pub fn tick_due(&self) -> Option<MonotonicTime> {
        self.schedule.due
    }

    /// Advances timers and feeds in the latest measurements.
    pub fn tick(&mut self, now: MonotonicTime, sample: NodeTickMeasurements) -> Vec<NodeCoreEffect> {
        let NodeTickMeasurements {
            load,
            pressure,
            workers,
            jobs_accepted,
            last_append,
            disk_waits,
            unconfirmed,
            round_trip,
        } = sample;
        self.schedule.record_tick(now);
        let mut effects = self.step(now, failure_injection::FailureInjectorInput::Tick);
        let (node, state) = (self.peers.me(), self.recovery.state());
        self.placement.step(
            now,
            job_placement::JobPlacementInput::Report { node, state, load: pressure, workers, jobs_accepted },
        );
        if !self.has_failed() {
            if std::mem::replace(&mut self.last_append, last_append) != last_append {
                self.dispatch(now, failure_detector::FailureDetectorInput::Appended, &mut effects);
            }
            self.dispatch(now, failure_detector::FailureDetectorInput::Tick, &mut effects);
        }
        let state = self.recovery.state_for_elections();
        self.ticked_state = state;
        for input in [
            election::ElectionInput::Own { load, state },
            election::ElectionInput::Disk { waits: disk_waits },
            election::ElectionInput::Entries { unconfirmed },
            election::ElectionInput::RoundTrip(round_trip),
            election::ElectionInput::Tick,
        ] {
            self.dispatch(now, input, &mut effects);
        }
        self.dispatch(now, node_lifecycle::NodeRecoveryInput::ActivePeers(self.peers.active(now)), &mut effects);
        self.dispatch(now, node_lifecycle::NodeRecoveryInput::Outsider(self.election.is_excluded()), &mut effects);
        self.dispatch(now, node_lifecycle::NodeRecoveryInput::Tick, &mut effects);
        effects
    }

    /// Handles a change of the Raft state.
    pub fn on_raft_change(&mut self, now: MonotonicTime, view: RaftView) -> Vec<NodeCoreEffect> {
        self.raft = view.clone();
        let applied =
            node_lifecycle::NodeRecoveryInput::Applied { applied: view.applied, own_term: self.has_applied_own_term() };
        // The election comes first, or the end of a suspicion would restore the previous term's coordinator.
        let mut effects = self.step(now, election::ElectionInput::Raft(view));
        self.dispatch(now, self.expected_appends(), &mut effects);
        self.dispatch(now, applied, &mut effects);
        effects
    }

    /// Names the node that must send appends. A coordinator that only peers have reported may no longer lead, although
    /// its heartbeats arrive.
    fn expected_appends(&self) -> NodeCoreInput {
        let reported = self
            .last_coordinator
            .filter(|known| known.term >= self.raft.term && self.raft.voters.contains(&self.member));
        let leader = reported.map(|known| known.node).or(self.raft.leader).filter(|leader| *leader != self.peers.me());
        failure_detector::FailureDetectorInput::Follows { leader }.into()
    }

    /// Handles a peer's heartbeat. Must not be called during a simulated failure.
    pub fn on_heartbeat(&mut self, now: MonotonicTime, heartbeat: Heartbeat) -> Vec<NodeCoreEffect> {
        let MemberId { node, .. } = heartbeat.member;
        self.peers.record_heartbeat(heartbeat.clone(), now);
        // During a replacement, a node has two incarnations. Ignore the one that its node ID does not refer to.
        if !self.peers.is_current_incarnation(heartbeat.member) {
            return Vec::new();
        }
        let report = job_placement::JobPlacementInput::Report {
            node,
            state: heartbeat.state,
            load: heartbeat.pressure,
            workers: heartbeat.workers,
            jobs_accepted: heartbeat.jobs_accepted,
        };
        self.placement.step(now, report);
        self.liveness.measure_link(now, node, heartbeat.unix_ms);
        let mut effects = self.step(now, failure_detector::FailureDetectorInput::Heard { node });
        self.dispatch(now, election::ElectionInput::Heartbeat(heartbeat), &mut effects);
        effects
    }

    /// Returns the peers that report the same coordinator as this node.
    pub fn agreeing_peers(&self) -> BTreeSet<NodeId> {
        self.election.coordinator().map(|coordinator| self.peers.followers_of(coordinator)).unwrap_or_default()
    }

    /// Handles the load report that supplements a peer's heartbeat or this node's tick. Must be called after them.
    pub fn on_load_report(&mut self, now: MonotonicTime, member: MemberId, report: LoadReport) {
        if !self.has_failed() && self.peers.is_current_incarnation(member) {
            self.load_parts.insert(member.node, report.parts);
            self.placement.step(now, job_placement::JobPlacementInput::Work(member.node, report.work));
        }
    }

    /// Returns the parts of the loads in an election that has just ended, for the candidates that report them.
    pub fn candidate_load_parts(&self, result: &ElectionResult) -> Vec<CandidateLoadParts> {
        let parts_of = |CandidateStatus { member, load, .. }: &CandidateStatus| {
            Some(CandidateLoadParts { node: member.node, parts: self.load_parts.get(&member.node)?.with_total(*load) })
        };
        result.standings.iter().filter_map(parts_of).collect()
    }

    /// Handles the loss of the connection that carried `member`'s heartbeats.
    pub fn on_disconnect(&mut self, now: MonotonicTime, member: MemberId) -> Vec<NodeCoreEffect> {
        if self.has_failed() || !self.peers.is_current_incarnation(member) {
            return Vec::new();
        }
        self.step(now, failure_detector::FailureDetectorInput::Closed { node: member.node })
    }

    /// Handles an election message from a peer.
    pub fn receive(&mut self, now: MonotonicTime, from: MemberId, message: ElectionMessage) -> Vec<NodeCoreEffect> {
        if self.has_failed() {
            return Vec::new();
        }
        if let ElectionMessage::Coordinator { result, .. } = &message
            && result.coordinator.node == from.node
            && self.raft.voters.contains(&from)
        {
            self.unrecorded.remember(result.clone());
        }
        self.step(now, election::ElectionInput::Received { from, message })
    }

    /// Handles a membership change.
    pub fn on_membership_change(&mut self, now: MonotonicTime, membership: Membership) -> Vec<NodeCoreEffect> {
        self.peers.set_membership(membership);
        self.watch_peers(now);
        Vec::new()
    }

    /// Makes the state machines watch the members and the coordinator, and forget each incarnation that has left. The
    /// coordinator is not a member here if it has been removed, or if this node's log lags. Its failure must still be
    /// detected.
    fn watch_peers(&mut self, now: MonotonicTime) {
        let (me, membership) = (self.peers.me(), self.peers.membership());
        let coordinator = self.last_coordinator.map(|known| known.node);
        if !membership.is_empty() {
            let peers = membership.nodes().into_iter().chain(coordinator).filter(|node| *node != me);
            let watched: BTreeMap<_, _> = peers.map(|node| (node, membership.resolve_member(node))).collect();
            let previous = std::mem::replace(&mut self.watched, watched.clone());
            let (mut remaining, all): (BTreeSet<_>, BTreeSet<_>) =
                (watched.keys().copied().collect(), watched.keys().copied().collect());
            for (node, _) in previous.into_iter().filter(|(node, member)| watched.get(node) != Some(member)) {
                remaining.remove(&node);
                self.election.forget_peer(node);
                self.load_parts.remove(&node);
            }
            for peers in [remaining, all] {
                let nodes = peers.iter().copied().chain([me]).collect();
                self.placement.step(now, job_placement::JobPlacementInput::Nodes(nodes));
                self.liveness.step(now, failure_detector::FailureDetectorInput::Peers(peers));
            }
        }
        if let Some(coordinator) = coordinator {
            self.liveness.expect_heartbeats(now, coordinator);
        }
    }

    fn dispatch(&mut self, now: MonotonicTime, input: impl Into<NodeCoreInput>, effects: &mut Vec<NodeCoreEffect>) {
        let mut inputs = VecDeque::from([input.into()]);
        while let Some(input) = inputs.pop_front() {
            let produced: Vec<NodeCoreEffect> = match input {
                NodeCoreInput::Election(input) => {
                    self.election.step(now, input).into_iter().map(NodeCoreEffect::Election).collect()
                }
                NodeCoreInput::Liveness(input) => {
                    self.liveness.step(now, input).into_iter().map(NodeCoreEffect::Liveness).collect()
                }
                NodeCoreInput::Recovery(input) => {
                    self.recovery.step(now, input).into_iter().map(NodeCoreEffect::Recovery).collect()
                }
                NodeCoreInput::Failure(input) => {
                    self.failures.step(now, input).into_iter().map(NodeCoreEffect::Failure).collect()
                }
            };
            for effect in produced {
                self.propagate(now, &effect, &mut inputs);
                let follow_up = self.track_election(now, &effect);
                effects.push(effect);
                effects.extend(follow_up);
            }
        }
    }

    /// Retains the result of an election that this node won. If the election ended in a transfer, returns a second
    /// announcement for the successor, which records the result and may have missed the first.
    fn track_election(&mut self, now: MonotonicTime, effect: &NodeCoreEffect) -> Option<NodeCoreEffect> {
        let NodeCoreEffect::Election(election::ElectionEffect::Decided(result)) = effect else { return None };
        self.unrecorded.on_decided(now, result.clone());
        let to = result.handed_over_to?;
        let message = ElectionMessage::Coordinator { leadership: result.coordinator, result: result.clone() };
        Some(NodeCoreEffect::Election(election::ElectionEffect::Send { to, message }))
    }

    /// Enqueues the inputs that `effect` implies for the other state machines.
    fn propagate(&mut self, now: MonotonicTime, effect: &NodeCoreEffect, inputs: &mut VecDeque<NodeCoreInput>) {
        let mut enqueue = |input: NodeCoreInput| inputs.push_back(input);
        match effect {
            NodeCoreEffect::Election(election::ElectionEffect::AskFinding { round, node }) => {
                enqueue(failure_detector::FailureDetectorInput::Asked { round: *round, node: *node }.into());
            }
            NodeCoreEffect::Election(election::ElectionEffect::CoordinatorConfirmed(coordinator)) => {
                self.last_coordinator = Some(*coordinator);
                self.watch_peers(now);
                enqueue(self.expected_appends());
                enqueue(node_lifecycle::NodeRecoveryInput::Coordinator(Some(*coordinator)).into());
            }
            NodeCoreEffect::Election(election::ElectionEffect::CoordinatorLost) => {
                // The other followers see that in this node's next heartbeat, if they have not lost it themselves.
                self.liveness.expect_full_rate(now + self.election.quorum_round_trip().unwrap_or_default());
                enqueue(node_lifecycle::NodeRecoveryInput::Coordinator(None).into());
            }
            NodeCoreEffect::Liveness(failure_detector::FailureDetectorEffect::Found { round, node, finding }) => {
                enqueue(election::ElectionInput::Found { round: *round, node: *node, finding: *finding }.into());
            }
            NodeCoreEffect::Liveness(failure_detector::FailureDetectorEffect::Suspected { node, cause }) => {
                self.placement.step(now, job_placement::JobPlacementInput::Lost(*node));
                enqueue(election::ElectionInput::Suspected { node: *node, cause: *cause }.into());
            }
            NodeCoreEffect::Liveness(failure_detector::FailureDetectorEffect::Trusted { node }) => {
                enqueue(election::ElectionInput::Trusted { node: *node }.into());
            }
            NodeCoreEffect::Recovery(node_lifecycle::NodeRecoveryEffect::Adopt(response)) => {
                self.placement.step(now, job_placement::JobPlacementInput::Adopt(response.placements.clone()));
                if let Some(coordinator) = response.coordinator {
                    enqueue(election::ElectionInput::Learned(coordinator).into());
                }
            }
            NodeCoreEffect::Failure(failure_injection::FailureInjectorEffect::Fail { duration }) => {
                let reason = format!("simulated failure for {:.1} s", duration.as_secs_f64());
                enqueue(node_lifecycle::NodeRecoveryInput::Failed { why: reason }.into());
            }
            NodeCoreEffect::Failure(failure_injection::FailureInjectorEffect::Recover) => {
                enqueue(failure_detector::FailureDetectorInput::Resumed.into());
                enqueue(node_lifecycle::NodeRecoveryInput::FailureOver.into());
            }
            NodeCoreEffect::Election(_) | NodeCoreEffect::Liveness(_) | NodeCoreEffect::Recovery(_) => {}
        }
    }
}

impl From<election::ElectionInput> for NodeCoreInput {
    fn from(input: election::ElectionInput) -> NodeCoreInput {
        NodeCoreInput::Election(input)
    }
}

impl From<failure_detector::FailureDetectorInput> for NodeCoreInput {
    fn from(input: failure_detector::FailureDetectorInput) -> NodeCoreInput {
        NodeCoreInput::Liveness(input)
    }
}

impl From<node_lifecycle::NodeRecoveryInput> for NodeCoreInput {
    fn from(input: node_lifecycle::NodeRecoveryInput) -> NodeCoreInput {
        NodeCoreInput::Recovery(input)
    }
}

impl From<failure_injection::FailureInjectorInput> for NodeCoreInput {
    fn from(input: failure_injection::FailureInjectorInput) -> NodeCoreInput {
        NodeCoreInput::Failure(input)
    }
}
