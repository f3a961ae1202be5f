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
use image_cloud_base::time::Moment;
use image_cloud_core::election::{self, Election, RaftView};
use image_cloud_core::failure_detector::{self, Liveness};
use image_cloud_core::failure_injection::{self, Failures};
use image_cloud_core::membership::Membership;
use image_cloud_core::placement::{self, Placement};
use image_cloud_core::recovery::{self, Recovery};

pub use peers::Peers;

/// The state machines of one node.
pub struct Cores {
    pub election: Election,
    pub liveness: Liveness,
    pub placement: Placement,
    pub recovery: Recovery,
    pub failures: Failures,
    pub peers: Peers,
    /// The most recently reported Raft state.
    pub raft: RaftView,
    last_append: Option<Moment>,
}

/// Settings for all state machines.
pub struct Settings {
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
pub enum Effect {
    Election(election::Effect),
    Liveness(failure_detector::Effect),
    Recovery(recovery::Effect),
    Failure(failure_injection::Effect),
}

/// The node's local measurements at one tick.
pub struct Measured {
    /// Smoothed load, used for coordinator elections.
    pub load: Load,
    /// Instantaneous load, used for job placement.
    pub pressure: Load,
    pub workers: u32,
    /// Jobs accepted since startup.
    pub jobs_accepted: u64,
    /// When Raft last accepted an append from the leader.
    pub last_append: Option<Moment>,
    /// Duration of the fsync in progress.
    pub disk_waits: Duration,
    /// Time that an entry has been waiting for a quorum.
    pub unconfirmed: Duration,
    /// The most recent round-trip time to a peer.
    pub round_trip: Duration,
}

impl Cores {
    pub fn new(now: Moment, seed: u64, settings: Settings) -> Cores {
        Cores {
            peers: Peers::new(settings.election.me.node, settings.configured),
            election: Election::new(settings.election, seed),
            liveness: Liveness::new(settings.liveness),
            placement: Placement::new(placement::Settings::default()),
            recovery: Recovery::new(settings.recovery, now),
            failures: Failures::new(settings.failures, seed.wrapping_add(1), now),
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
    pub fn step(&mut self, now: Moment, input: impl Into<CoreInput>) -> Vec<Effect> {
        let mut effects = Vec::new();
        self.take(now, input, &mut effects);
        effects
    }

    /// Advances timers and feeds in the latest measurements.
    pub fn tick(&mut self, now: Moment, measured: Measured) -> Vec<Effect> {
        let Measured { load, pressure, workers, jobs_accepted, last_append, disk_waits, unconfirmed, round_trip } =
            measured;
        let mut effects = self.step(now, failure_injection::Input::Tick);
        let (node, state) = (self.peers.me(), self.recovery.state());
        self.placement.step(now, placement::Input::Report { node, state, load: pressure, workers, jobs_accepted });
        if !self.has_failed() {
            if std::mem::replace(&mut self.last_append, last_append) != last_append {
                self.take(now, failure_detector::Input::Appended, &mut effects);
            }
            self.take(now, failure_detector::Input::Tick, &mut effects);
        }
        let state = self.recovery.state_for_elections();
        for input in [
            election::Input::Own { load, state },
            election::Input::Disk { waits: disk_waits },
            election::Input::Entries { unconfirmed },
            election::Input::RoundTrip(round_trip),
            election::Input::Tick,
        ] {
            self.take(now, input, &mut effects);
        }
        self.take(now, recovery::Input::ActivePeers(self.peers.active(now)), &mut effects);
        self.take(now, recovery::Input::Outsider(self.election.is_outsider()), &mut effects);
        self.take(now, recovery::Input::Tick, &mut effects);
        effects
    }

    /// Handles a change of the Raft state.
    pub fn see_raft(&mut self, now: Moment, view: RaftView) -> Vec<Effect> {
        self.raft = view.clone();
        let leader = view.leader.filter(|leader| *leader != self.peers.me());
        let applied = recovery::Input::Applied { applied: view.applied, own_term: self.has_applied_own_term() };
        let mut effects = self.step(now, failure_detector::Input::Follows { leader });
        self.take(now, election::Input::Raft(view), &mut effects);
        self.take(now, applied, &mut effects);
        effects
    }

    /// Handles a peer's heartbeat. Must not be called during a simulated failure.
    pub fn hear(&mut self, now: Moment, heartbeat: Heartbeat) -> Vec<Effect> {
        let MemberId { node, .. } = heartbeat.member;
        self.peers.hear(heartbeat.clone(), now);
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
        self.take(now, election::Input::Heartbeat(heartbeat), &mut effects);
        effects
    }

    /// Handles the loss of the connection that carried `member`'s heartbeats.
    pub fn lose_connection(&mut self, now: Moment, member: MemberId) -> Vec<Effect> {
        if self.has_failed() || !self.peers.is_current_incarnation(member) {
            return Vec::new();
        }
        self.step(now, failure_detector::Input::Closed { node: member.node })
    }

    /// Handles an election message from a peer.
    pub fn receive(&mut self, now: Moment, from: MemberId, message: ElectionMessage) -> Vec<Effect> {
        if self.has_failed() {
            return Vec::new();
        }
        self.step(now, election::Input::Received { from, message })
    }

    /// Handles a membership change.
    pub fn follow(&mut self, now: Moment, membership: Membership) -> Vec<Effect> {
        let nodes = membership.nodes();
        self.peers.follow(membership);
        if nodes.is_empty() {
            return Vec::new();
        }
        let me = self.peers.me();
        let others = nodes.iter().copied().filter(|node| *node != me).collect();
        self.placement.step(now, placement::Input::Nodes(nodes.into_iter().chain([me]).collect()));
        self.step(now, failure_detector::Input::Peers(others))
    }

    fn take(&mut self, now: Moment, input: impl Into<CoreInput>, effects: &mut Vec<Effect>) {
        let mut inputs = VecDeque::from([input.into()]);
        while let Some(input) = inputs.pop_front() {
            let caused: Vec<Effect> = match input {
                CoreInput::Election(input) => {
                    self.election.step(now, input).into_iter().map(Effect::Election).collect()
                }
                CoreInput::Liveness(input) => {
                    self.liveness.step(now, input).into_iter().map(Effect::Liveness).collect()
                }
                CoreInput::Recovery(input) => {
                    self.recovery.step(now, input).into_iter().map(Effect::Recovery).collect()
                }
                CoreInput::Failure(input) => self.failures.step(now, input).into_iter().map(Effect::Failure).collect(),
            };
            for effect in caused {
                self.tell_others(now, &effect, &mut inputs);
                effects.push(effect);
            }
        }
    }

    /// Enqueues the inputs that `effect` implies for the other state machines.
    fn tell_others(&mut self, now: Moment, effect: &Effect, inputs: &mut VecDeque<CoreInput>) {
        let mut tell = |input: CoreInput| inputs.push_back(input);
        match effect {
            Effect::Election(election::Effect::AskFinding { round, node }) => {
                tell(failure_detector::Input::Asked { round: *round, node: *node }.into());
            }
            Effect::Election(election::Effect::CoordinatorConfirmed(coordinator)) => {
                tell(recovery::Input::Coordinator(Some(*coordinator)).into());
            }
            Effect::Election(election::Effect::CoordinatorLost) => tell(recovery::Input::Coordinator(None).into()),
            Effect::Liveness(failure_detector::Effect::Found { round, node, finding }) => {
                tell(election::Input::Found { round: *round, node: *node, finding: *finding }.into());
            }
            Effect::Liveness(failure_detector::Effect::Suspected { node, cause }) => {
                self.placement.step(now, placement::Input::Lost(*node));
                tell(election::Input::Suspected { node: *node, cause: *cause }.into());
            }
            Effect::Liveness(failure_detector::Effect::Trusted { node }) => {
                tell(election::Input::Trusted { node: *node }.into());
            }
            Effect::Recovery(recovery::Effect::Adopt(answer)) => {
                self.placement.step(now, placement::Input::Adopt(answer.placements.clone()));
                if let Some(coordinator) = answer.coordinator {
                    tell(election::Input::Learned(coordinator).into());
                }
            }
            Effect::Failure(failure_injection::Effect::Fail { duration }) => {
                let why = format!("simulated failure for {:.1} s", duration.as_secs_f64());
                tell(recovery::Input::Failed { why }.into());
            }
            Effect::Failure(failure_injection::Effect::Recover) => {
                tell(failure_detector::Input::Resumed.into());
                tell(recovery::Input::FailureOver.into());
            }
            Effect::Election(_) | Effect::Liveness(_) | Effect::Recovery(_) => {}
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
