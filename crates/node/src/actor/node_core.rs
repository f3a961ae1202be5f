//! The pure core of a node: its state machines, and the routing between them.
//!
//! Each state machine makes one kind of decision. It takes *inputs* and returns *effects*, and performs no I/O.
//!
//! ```text
//! event ──▶ step (events.rs) ──▶ inputs ──▶ state machines ──▶ effects ──▶ ../executor.rs
//!                                  ▲                              │
//!                                  └───────── routing.rs ─────────┘
//! ```
//!
//! Real and simulated nodes pass every [`NodeCoreEvent`] to [`NodeCore::step`]. After executing its effects, they ask for
//! the [election to record](NodeCore::election_to_record) and for the [next tick](NodeCore::schedule_tick). A client's
//! announcement needs a response instead of effects, so it goes to [`NodeCore::place_jobs`].
//!
//! A *tick* is a run of the node's timer. The *coordinator* is the elected node, once Raft confirms it as the leader.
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

use image_cloud_core::election::{self, Election, RaftView};
use image_cloud_core::failure_detector::{self, FailureDetector, FailureDetectorInput};
use image_cloud_core::failure_injection::{self, FailureInjector};
use image_cloud_core::job_placement::{self, NodeLoadTable};
use image_cloud_core::node_lifecycle::{self, NodeLifecycle};
use image_cloud_protocol::address::HostAndPort;
use image_cloud_protocol::election::{CandidateStatus, ElectionResult};
use image_cloud_protocol::id::{MemberId, NodeId, NodeLoad, Term};
use image_cloud_protocol::load::{CandidateLoadParts, LoadParts};
use image_cloud_protocol::state_sync::StateSyncResponse;
use image_cloud_protocol::status::{ElectedCoordinator, NodeState};
use image_cloud_protocol::time::MonotonicTime;

use election_history::UnrecordedElections;
pub use events::{NodeCoreEvent, RaftTimings, TickSample};
pub use peers::KnownPeers;
pub use routing::{NodeCoreEffect, NodeCoreInput};

/// The state machines of one node.
pub struct NodeCore {
    /// Decides which node is the coordinator.
    pub election: Election,
    /// Decides which peers are suspected of failure.
    pub(crate) detector: FailureDetector,
    /// Decides which node runs a job.
    pub(crate) placement: NodeLoadTable,
    /// Decides this node's state, e.g. when it has caught up and becomes Active.
    pub lifecycle: NodeLifecycle,
    /// Decides when this node simulates a failure.
    pub(crate) injector: FailureInjector,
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
    pub detector: failure_detector::FailureDetectorSettings,
    pub recovery: node_lifecycle::NodeLifecycleSettings,
    pub failures: failure_injection::FailureInjectorSettings,
    /// The configured nodes and their HTTP addresses.
    pub configured: BTreeMap<NodeId, HostAndPort>,
}

impl NodeCore {
    pub fn new(now: MonotonicTime, seed: u64, settings: NodeCoreSettings) -> NodeCore {
        // The failure injector must not draw the same random numbers as the election.
        let failure_seed = seed.wrapping_add(1);
        NodeCore {
            schedule: tick_schedule::TickSchedule::new(settings.detector.tick),
            member: settings.election.me,
            state_at_last_tick: NodeState::Recovering,
            load_at_last_tick: NodeLoad::default(),
            peers: KnownPeers::new(settings.election.me.node, settings.configured),
            election: Election::new(settings.election, seed),
            detector: FailureDetector::new(settings.detector),
            placement: NodeLoadTable::new(job_placement::JobPlacementSettings::default()),
            lifecycle: NodeLifecycle::new(settings.recovery, now),
            injector: FailureInjector::new(settings.failures, failure_seed, now),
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
        self.lifecycle.state() == NodeState::Failed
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
            active: self.lifecycle.state_for_elections() == NodeState::Active,
            coordinator: self.election.coordinator(),
            placements: self.placement.entries(),
            commit: self.raft.commit,
        }
    }

    /// Returns the election that this node must now propose for the history.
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

    /// Aligns the regular ticks with the heartbeats, which are sent at `phase` after each multiple of `interval`.
    pub fn with_heartbeat_timer(mut self, interval: Duration, phase: Duration) -> NodeCore {
        self.schedule.follow_heartbeats(interval, phase);
        self
    }

    /// Returns the time of the next tick, if the caller must set its timer or bring it forward.
    pub fn schedule_tick(&mut self, now: MonotonicTime) -> Option<MonotonicTime> {
        let deadline = self.earliest_deadline(now);
        let due = self.schedule.update(now, deadline)?;
        self.detector.step(now, FailureDetectorInput::Sleeping { until: due });
        Some(due)
    }

    /// Returns the earliest time at which a state machine needs a tick.
    fn earliest_deadline(&self, now: MonotonicTime) -> Option<MonotonicTime> {
        // The election needs a tick immediately to learn this node's new state, or to advance a change of coordinator.
        let has_state_changed = self.state_at_last_tick != self.lifecycle.state_for_elections();
        let is_in_transition = has_state_changed || self.election.is_changing_coordinator(now);
        let election_deadline = if is_in_transition { Some(now) } else { None };
        let liveness_deadline = if self.has_failed() { None } else { self.detector.deadline(now) };

        let deadlines = [election_deadline, liveness_deadline, self.injector.deadline(), self.lifecycle.deadline(now)];
        deadlines.into_iter().flatten().min()
    }

    /// Returns the last result of [`schedule_tick`](Self::schedule_tick), until that tick has run.
    pub fn tick_due(&self) -> Option<MonotonicTime> {
        self.schedule.due
    }

    /// Returns the peers that report the same coordinator as this node.
    pub fn agreeing_peers(&self) -> BTreeSet<NodeId> {
        self.election.coordinator().map(|coordinator| self.peers.followers_of(coordinator)).unwrap_or_default()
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
}
