//! Pure composition of a node's state machines.
//!
//! Each state machine makes one kind of decision. This module delivers their inputs in order and routes the effects of
//! each to the others. `actor/mod.rs` executes the resulting effects on real nodes, and `crates/sim/src/` on simulated
//! ones.

mod peers;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use image_cloud_base::id::{Load, MemberId, NodeId};
use image_cloud_base::protocol::address::Address;
use image_cloud_base::protocol::election::{ElectionMessage, Heartbeat};
use image_cloud_base::protocol::status::NodeState;
use image_cloud_base::time::MonotonicTime;
use image_cloud_core::election::{self, Election, RaftView};
use image_cloud_core::failure_detector::{self, FailureDetector};
use image_cloud_core::failure_injection::{self, FailureInjector};
use image_cloud_core::membership::Membership;
use image_cloud_core::placement::{self, PlacementTable};
use image_cloud_core::recovery::{self, Recovery};

pub use peers::Peers;

/// The state machines of one node.
pub struct NodeCore {
    pub election: Election,
    pub liveness: FailureDetector,
    pub placement: PlacementTable,
    pub recovery: Recovery,
    pub failures: FailureInjector,
    pub peers: Peers,
    /// The most recently reported Raft state.
    pub raft: RaftView,
    last_append: Option<MonotonicTime>,
}

/// Settings for all state machines.
pub struct CoreSettings {
    pub election: election::Settings,
    pub liveness: failure_detector::Settings,
    pub recovery: recovery::Settings,
    pub failures: failure_injection::Settings,
    /// The configured nodes and their HTTP addresses.
    pub configured: BTreeMap<NodeId, Address>,
}

/// An input for one of the state machines.
#[derive(Clone, Debug, PartialEq)]
pub enum CoreInput {
    Election(election::Input),
    Liveness(failure_detector::Input),
    Recovery(recovery::Input),
    Failure(failure_injection::Input),
}

/// A side effect for the caller to execute. It has already been propagated to the other state machines.
#[derive(Clone, Debug, PartialEq)]
pub enum CoreEffect {
    Election(election::Effect),
    Liveness(failure_detector::Effect),
    Recovery(recovery::Effect),
    Failure(failure_injection::Effect),
}

/// The node's local measurements at one tick.
pub struct TickSample {
    /// Smoothed load, used for coordinator elections.
    pub load: Load,
    /// Instantaneous load, used for job placement.
    pub pressure: Load,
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
    pub fn new(now: MonotonicTime, seed: u64, settings: CoreSettings) -> NodeCore {
        NodeCore {
            peers: Peers::new(settings.election.me.node, settings.configured),
            election: Election::new(settings.election, seed),
            liveness: FailureDetector::new(settings.liveness),
            placement: PlacementTable::new(placement::Settings::default()),
            recovery: Recovery::new(settings.recovery, now),
            failures: FailureInjector::new(settings.failures, seed.wrapping_add(1), now),
            raft: RaftView::default(),
            last_append: None,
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

    /// Delivers an input to its state machine and propagates the results to the others. Returns all effects in order.
    pub fn step(&mut self, now: MonotonicTime, input: impl Into<CoreInput>) -> Vec<CoreEffect> {
        let mut effects = Vec::new();
        self.dispatch(now, input, &mut effects);
        effects
    }

    /// Advances timers and feeds in the latest measurements.
    pub fn tick(&mut self, now: MonotonicTime, sample: TickSample) -> Vec<CoreEffect> {
        let TickSample { load, pressure, workers, jobs_accepted, last_append, disk_waits, unconfirmed, round_trip } =
            sample;
        let mut effects = self.step(now, failure_injection::Input::Tick);
        let (node, state) = (self.peers.me(), self.recovery.state());
        self.placement.step(now, placement::Input::Report { node, state, load: pressure, workers, jobs_accepted });
        if !self.has_failed() {
            if std::mem::replace(&mut self.last_append, last_append) != last_append {
                self.dispatch(now, failure_detector::Input::Appended, &mut effects);
            }
            self.dispatch(now, failure_detector::Input::Tick, &mut effects);
        }
        let state = self.recovery.state_for_elections();
        for input in [
            election::Input::Own { load, state },
            election::Input::Disk { waits: disk_waits },
            election::Input::Entries { unconfirmed },
            election::Input::RoundTrip(round_trip),
            election::Input::Tick,
        ] {
            self.dispatch(now, input, &mut effects);
        }
        self.dispatch(now, recovery::Input::ActivePeers(self.peers.active(now)), &mut effects);
        self.dispatch(now, recovery::Input::Outsider(self.election.is_excluded()), &mut effects);
        self.dispatch(now, recovery::Input::Tick, &mut effects);
        effects
    }

    /// Handles a change of the Raft state.
    pub fn on_raft_change(&mut self, now: MonotonicTime, view: RaftView) -> Vec<CoreEffect> {
        self.raft = view.clone();
        let leader = view.leader.filter(|leader| *leader != self.peers.me());
        let applied = recovery::Input::Applied { applied: view.applied, own_term: self.has_applied_own_term() };
        let mut effects = self.step(now, failure_detector::Input::Follows { leader });
        self.dispatch(now, election::Input::Raft(view), &mut effects);
        self.dispatch(now, applied, &mut effects);
        effects
    }

    /// Handles a peer's heartbeat. Must not be called during a simulated failure.
    pub fn on_heartbeat(&mut self, now: MonotonicTime, heartbeat: Heartbeat) -> Vec<CoreEffect> {
        let MemberId { node, .. } = heartbeat.member;
        self.peers.record_heartbeat(heartbeat.clone(), now);
        // During a replacement, a node has two incarnations. Ignore the one that its node ID does not refer to.
        if !self.peers.is_current_incarnation(heartbeat.member) {
            return Vec::new();
        }
        let report = placement::Input::Report {
            node,
            state: heartbeat.state,
            load: heartbeat.pressure,
            workers: heartbeat.workers,
            jobs_accepted: heartbeat.jobs_accepted,
        };
        self.placement.step(now, report);
        let mut effects = self.step(now, failure_detector::Input::Heard { node });
        self.dispatch(now, election::Input::Heartbeat(heartbeat), &mut effects);
        effects
    }

    /// Handles the loss of the connection that carried `member`'s heartbeats.
    pub fn on_disconnect(&mut self, now: MonotonicTime, member: MemberId) -> Vec<CoreEffect> {
        if self.has_failed() || !self.peers.is_current_incarnation(member) {
            return Vec::new();
        }
        self.step(now, failure_detector::Input::Closed { node: member.node })
    }

    /// Handles an election message from a peer.
    pub fn receive(&mut self, now: MonotonicTime, from: MemberId, message: ElectionMessage) -> Vec<CoreEffect> {
        if self.has_failed() {
            return Vec::new();
        }
        self.step(now, election::Input::Received { from, message })
    }

    /// Handles a membership change.
    pub fn on_membership_change(&mut self, now: MonotonicTime, membership: Membership) -> Vec<CoreEffect> {
        let nodes = membership.nodes();
        self.peers.set_membership(membership);
        if nodes.is_empty() {
            return Vec::new();
        }
        let node_id = self.peers.me();
        let peer_ids = nodes.iter().copied().filter(|node| *node != node_id).collect();
        self.placement.step(now, placement::Input::Nodes(nodes.into_iter().chain([node_id]).collect()));
        self.step(now, failure_detector::Input::Peers(peer_ids))
    }

    fn dispatch(&mut self, now: MonotonicTime, input: impl Into<CoreInput>, effects: &mut Vec<CoreEffect>) {
        let mut inputs = VecDeque::from([input.into()]);
        while let Some(input) = inputs.pop_front() {
            let produced: Vec<CoreEffect> = match input {
                CoreInput::Election(input) => {
                    self.election.step(now, input).into_iter().map(CoreEffect::Election).collect()
                }
                CoreInput::Liveness(input) => {
                    self.liveness.step(now, input).into_iter().map(CoreEffect::Liveness).collect()
                }
                CoreInput::Recovery(input) => {
                    self.recovery.step(now, input).into_iter().map(CoreEffect::Recovery).collect()
                }
                CoreInput::Failure(input) => {
                    self.failures.step(now, input).into_iter().map(CoreEffect::Failure).collect()
                }
            };
            for effect in produced {
                self.propagate(now, &effect, &mut inputs);
                effects.push(effect);
            }
        }
    }

    /// Enqueues the inputs that `effect` implies for the other state machines.
    fn propagate(&mut self, now: MonotonicTime, effect: &CoreEffect, inputs: &mut VecDeque<CoreInput>) {
        let mut enqueue = |input: CoreInput| inputs.push_back(input);
        match effect {
            CoreEffect::Election(election::Effect::AskFinding { round, node }) => {
                enqueue(failure_detector::Input::Asked { round: *round, node: *node }.into());
            }
            CoreEffect::Election(election::Effect::CoordinatorConfirmed(coordinator)) => {
                enqueue(recovery::Input::Coordinator(Some(*coordinator)).into());
            }
            CoreEffect::Election(election::Effect::CoordinatorLost) => {
                enqueue(recovery::Input::Coordinator(None).into())
            }
            CoreEffect::Liveness(failure_detector::Effect::Found { round, node, finding }) => {
                enqueue(election::Input::Found { round: *round, node: *node, finding: *finding }.into());
            }
            CoreEffect::Liveness(failure_detector::Effect::Suspected { node, cause }) => {
                self.placement.step(now, placement::Input::Lost(*node));
                enqueue(election::Input::Suspected { node: *node, cause: *cause }.into());
            }
            CoreEffect::Liveness(failure_detector::Effect::Trusted { node }) => {
                enqueue(election::Input::Trusted { node: *node }.into());
            }
            CoreEffect::Recovery(recovery::Effect::Adopt(response)) => {
                self.placement.step(now, placement::Input::Adopt(response.placements.clone()));
                if let Some(coordinator) = response.coordinator {
                    enqueue(election::Input::Learned(coordinator).into());
                }
            }
            CoreEffect::Failure(failure_injection::Effect::Fail { duration }) => {
                let reason = format!("simulated failure for {:.1} s", duration.as_secs_f64());
                enqueue(recovery::Input::Failed { why: reason }.into());
            }
            CoreEffect::Failure(failure_injection::Effect::Recover) => {
                enqueue(failure_detector::Input::Resumed.into());
                enqueue(recovery::Input::FailureOver.into());
            }
            CoreEffect::Election(_) | CoreEffect::Liveness(_) | CoreEffect::Recovery(_) => {}
        }
    }
}

impl From<election::Input> for CoreInput {
    fn from(input: election::Input) -> CoreInput {
        CoreInput::Election(input)
    }
}

impl From<failure_detector::Input> for CoreInput {
    fn from(input: failure_detector::Input) -> CoreInput {
        CoreInput::Liveness(input)
    }
}

impl From<recovery::Input> for CoreInput {
    fn from(input: recovery::Input) -> CoreInput {
        CoreInput::Recovery(input)
    }
}

impl From<failure_injection::Input> for CoreInput {
    fn from(input: failure_injection::Input) -> CoreInput {
        CoreInput::Failure(input)
    }
}
