//! The pure core of a node: its state machines, and the routing between them.
//!
//! Each state machine makes one kind of decision. It takes *inputs* and returns *effects*, and performs no I/O. An
//! effect of one machine is often an input of another, e.g. the failure detector's suspicion goes to the election.
//! This module delivers those inputs in order. Real and simulated nodes call one method per event, and `executor.rs`
//! executes the returned effects.
//!
//! A *tick* is a run of the node's timer. The *coordinator* is the elected node, once Raft confirms it as the leader.
//! In names, *liveness* is the failure detector, and *failure* is the injector of simulated failures.
//!
//! A node that is replaced keeps its [`NodeId`], but becomes a new *incarnation* with a different [`MemberId`].

mod announcements;
mod election_history;
mod events;
mod peers;
mod routing;
#[cfg(test)]
pub(super) mod tests;
mod tick_schedule;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use image_cloud_base::id::{MemberId, NodeId, NodeLoad, Term};
use image_cloud_base::protocol::address::HostAndPort;
use image_cloud_base::protocol::election::{CandidateStatus, ElectionMessage, ElectionResult, Heartbeat};
use image_cloud_base::protocol::load::{CandidateLoadParts, LoadParts, LoadReport};
use image_cloud_base::protocol::state_sync::StateSyncResponse;
use image_cloud_base::protocol::status::{ElectedCoordinator, NodeState};
use image_cloud_base::time::MonotonicTime;
use image_cloud_core::election::{self, Election, ElectionInput, RaftView};
use image_cloud_core::failure_detector::{self, FailureDetector, FailureDetectorInput};
use image_cloud_core::failure_injection::{self, FailureInjector, FailureInjectorInput};
use image_cloud_core::job_placement::{self, JobPlacementInput, NodeLoadTable};
use image_cloud_core::membership::Membership;
use image_cloud_core::node_lifecycle::{self, NodeRecovery, NodeRecoveryInput};

use election_history::UnrecordedElections;
pub use events::RaftTimings;
pub use peers::KnownPeers;
pub use routing::{NodeCoreEffect, NodeCoreInput};

/// The state machines of one node.
pub struct NodeCore {
    /// Decides which node is the coordinator.
    pub election: Election,
    /// Decides which peers are suspected of failure.
    pub(crate) liveness: FailureDetector,
    /// Decides which node runs a job.
    pub(crate) placement: NodeLoadTable,
    /// Decides this node's state, e.g. when it has caught up and becomes Active.
    pub recovery: NodeRecovery,
    /// Decides when this node simulates a failure.
    pub(crate) failures: FailureInjector,
    pub peers: KnownPeers,
    /// The most recently reported Raft state.
    pub raft: RaftView,
    member: MemberId,
    /// When Raft last accepted an append from the leader, as of the last tick.
    last_append: Option<MonotonicTime>,
    /// The latest parts of each node's load, including this node's.
    load_parts: BTreeMap<NodeId, LoadParts>,
    /// The election results that the replicated election history may still lack.
    unrecorded_elections: UnrecordedElections,
    /// The peers that the state machines know, and the incarnation that each ID stands for. Empty before bootstrap.
    /// The incarnation is `None` for a coordinator that is not in the local membership.
    watched_peers: BTreeMap<NodeId, Option<MemberId>>,
    /// The latest confirmed coordinator, even if it is suspected.
    last_coordinator: Option<ElectedCoordinator>,
    schedule: tick_schedule::TickSchedule,
    /// The state that the last tick reported to the election.
    state_at_last_tick: NodeState,
    load_at_last_tick: NodeLoad,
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

/// The node's local measurements at one tick.
pub(crate) struct NodeTickMeasurements {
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
        // The failure injector must not draw the same random numbers as the election.
        let failure_seed = seed.wrapping_add(1);
        NodeCore {
            schedule: tick_schedule::TickSchedule::new(settings.liveness.tick),
            member: settings.election.me,
            state_at_last_tick: NodeState::Recovering,
            load_at_last_tick: NodeLoad::default(),
            peers: KnownPeers::new(settings.election.me.node, settings.configured),
            election: Election::new(settings.election, seed),
            liveness: FailureDetector::new(settings.liveness),
            placement: NodeLoadTable::new(job_placement::JobPlacementSettings::default()),
            recovery: NodeRecovery::new(settings.recovery, now),
            failures: FailureInjector::new(settings.failures, failure_seed, now),
            raft: RaftView::default(),
            last_append: None,
            load_parts: BTreeMap::new(),
            unrecorded_elections: UnrecordedElections::default(),
            watched_peers: BTreeMap::new(),
            last_coordinator: None,
        }
    }

    /// Whether this node is in a simulated failure.
    pub fn has_failed(&self) -> bool {
        self.recovery.state() == NodeState::Failed
    }

    /// Whether this node is the leader and has applied an entry from its own term.
    pub(crate) fn has_applied_own_term(&self) -> bool {
        let is_leader = self.raft.leader == Some(self.peers.me());
        let log_ends_in_own_term = self.raft.last_log.term == self.raft.term;
        let is_log_applied = self.raft.applied >= self.raft.last_log.length;
        is_leader && log_ends_in_own_term && is_log_applied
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

    /// Returns the election that this node must now propose for the history. Call it after every input.
    /// `last_recorded` returns the latest term in the applied history.
    pub fn election_to_record(
        &mut self,
        now: MonotonicTime,
        last_recorded: impl FnOnce() -> Option<Term>,
    ) -> Option<ElectionResult> {
        if self.has_failed() || self.raft.leader != Some(self.peers.me()) {
            return None;
        }
        self.unrecorded_elections.next_proposal(now, &self.raft, last_recorded)
    }

    /// Delivers an input to its state machine and propagates the results to the others. Returns all effects in order.
    pub fn step(&mut self, now: MonotonicTime, input: impl Into<NodeCoreInput>) -> Vec<NodeCoreEffect> {
        let mut effects = Vec::new();
        self.dispatch(now, input, &mut effects);
        effects
    }

    /// Aligns the regular ticks with the heartbeats, which are sent at `phase` after each multiple of `interval`.
    pub fn with_heartbeat_timer(mut self, interval: Duration, phase: Duration) -> NodeCore {
        self.schedule.follow_heartbeats(interval, phase);
        self
    }

    /// Returns the time of the next tick, if the caller must set its timer or bring it forward. Call it after every input.
    pub fn schedule_tick(&mut self, now: MonotonicTime) -> Option<MonotonicTime> {
        let deadline = self.earliest_deadline(now);
        let due = self.schedule.update(now, deadline)?;
        self.liveness.expect_tick(due);
        Some(due)
    }

    /// Returns the earliest time at which a state machine needs a tick.
    fn earliest_deadline(&self, now: MonotonicTime) -> Option<MonotonicTime> {
        // The election needs a tick immediately to learn this node's new state, or to advance a change of coordinator.
        let has_state_changed = self.state_at_last_tick != self.recovery.state_for_elections();
        let is_in_transition = has_state_changed || self.election.is_changing_coordinator(now);
        let election_deadline = if is_in_transition { Some(now) } else { None };
        let liveness_deadline = if self.has_failed() { None } else { self.liveness.deadline(now) };

        let deadlines = [election_deadline, liveness_deadline, self.failures.deadline(), self.recovery.deadline(now)];
        deadlines.into_iter().flatten().min()
    }

    /// Returns the last result of [`schedule_tick`](Self::schedule_tick), until that tick has run.
    pub fn tick_due(&self) -> Option<MonotonicTime> {
        self.schedule.due
    }

    /// Advances timers and feeds in the latest measurements. This is the main step of [`on_tick`](Self::on_tick).
    pub(crate) fn tick(&mut self, now: MonotonicTime, sample: NodeTickMeasurements) -> Vec<NodeCoreEffect> {
        self.schedule.record_tick(now);
        let mut effects = self.step(now, FailureInjectorInput::Tick);

        let own_report = JobPlacementInput::Report {
            node: self.peers.me(),
            state: self.recovery.state(),
            load: sample.pressure,
            workers: sample.workers,
            jobs_accepted: sample.jobs_accepted,
        };
        self.placement.step(now, own_report);

        if !self.has_failed() {
            let has_new_append = self.last_append != sample.last_append;
            if has_new_append {
                self.last_append = sample.last_append;
                self.dispatch(now, FailureDetectorInput::Appended, &mut effects);
            }
            self.dispatch(now, FailureDetectorInput::Tick, &mut effects);
        }

        let state = self.recovery.state_for_elections();
        self.state_at_last_tick = state;
        self.load_at_last_tick = sample.load;
        self.dispatch(now, ElectionInput::Own { load: sample.load, state }, &mut effects);
        self.dispatch(now, ElectionInput::Disk { waits: sample.disk_waits }, &mut effects);
        self.dispatch(now, ElectionInput::Entries { unconfirmed: sample.unconfirmed }, &mut effects);
        self.dispatch(now, ElectionInput::RoundTrip(sample.round_trip), &mut effects);
        self.dispatch(now, ElectionInput::Tick, &mut effects);

        self.dispatch(now, NodeRecoveryInput::ActivePeers(self.peers.active(now)), &mut effects);
        self.dispatch(now, NodeRecoveryInput::Outsider(self.election.is_excluded()), &mut effects);
        self.dispatch(now, NodeRecoveryInput::Tick, &mut effects);
        effects
    }

    /// Handles a change of the Raft state.
    pub(crate) fn on_raft_change(&mut self, now: MonotonicTime, view: RaftView) -> Vec<NodeCoreEffect> {
        self.raft = view.clone();
        let apply_progress =
            NodeRecoveryInput::Applied { applied: view.applied, own_term: self.has_applied_own_term() };
        // The election must learn the new term first. A new leader can make the failure detector trust the old
        // coordinator again, and an election that is still in the old term would then restore that coordinator.
        let mut effects = self.step(now, ElectionInput::Raft(view));
        self.dispatch(now, self.followed_leader_input(), &mut effects);
        self.dispatch(now, apply_progress, &mut effects);
        effects
    }

    /// Handles a peer's heartbeat. Must not be called during a simulated failure.
    pub(crate) fn on_heartbeat(&mut self, now: MonotonicTime, heartbeat: Heartbeat) -> Vec<NodeCoreEffect> {
        let node = heartbeat.member.node;
        self.peers.record_heartbeat(heartbeat.clone(), now);
        // During a replacement, a node has two incarnations. Only the current one reaches the state machines.
        if !self.peers.is_current_incarnation(heartbeat.member) {
            return Vec::new();
        }

        let report = JobPlacementInput::Report {
            node,
            state: heartbeat.state,
            load: heartbeat.pressure,
            workers: heartbeat.workers,
            jobs_accepted: heartbeat.jobs_accepted,
        };
        self.placement.step(now, report);

        self.liveness.measure_link(now, node, heartbeat.unix_ms);
        let mut effects = self.step(now, FailureDetectorInput::Heard { node });
        self.dispatch(now, ElectionInput::Heartbeat(heartbeat), &mut effects);
        effects
    }

    /// Returns the peers that report the same coordinator as this node.
    pub fn agreeing_peers(&self) -> BTreeSet<NodeId> {
        self.election.coordinator().map(|coordinator| self.peers.followers_of(coordinator)).unwrap_or_default()
    }

    /// Handles the load report that supplements a peer's heartbeat or this node's tick. Call it after that event.
    pub(crate) fn on_load_report(&mut self, now: MonotonicTime, member: MemberId, report: LoadReport) {
        if !self.has_failed() && self.peers.is_current_incarnation(member) {
            self.load_parts.insert(member.node, report.parts);
            self.placement.step(now, JobPlacementInput::Work(member.node, report.work));
        }
    }

    /// Breaks down each candidate's load in an election that has just ended. Omits candidates without a load report.
    pub(crate) fn candidate_load_parts(&self, result: &ElectionResult) -> Vec<CandidateLoadParts> {
        let mut candidates = Vec::new();
        for CandidateStatus { member, load, .. } in &result.standings {
            if let Some(parts) = self.load_parts.get(&member.node) {
                candidates.push(CandidateLoadParts { node: member.node, parts: parts.with_total(*load) });
            }
        }
        candidates
    }

    /// Handles the loss of the connection that carried `member`'s heartbeats.
    pub fn on_disconnect(&mut self, now: MonotonicTime, member: MemberId) -> Vec<NodeCoreEffect> {
        if self.has_failed() || !self.peers.is_current_incarnation(member) {
            return Vec::new();
        }
        self.step(now, FailureDetectorInput::Closed { node: member.node })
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
            // If this node leads later, it may have to record this election in place of the winner.
            self.unrecorded_elections.remember(result.clone());
        }
        self.step(now, ElectionInput::Received { from, message })
    }

    /// Handles a membership change. This causes no effects, so the result is always empty.
    pub fn on_membership_change(&mut self, now: MonotonicTime, membership: Membership) -> Vec<NodeCoreEffect> {
        self.peers.set_membership(membership);
        self.watch_peers(now);
        Vec::new()
    }
}
