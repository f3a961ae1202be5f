//! The entrance of a [`NodeCore`]: turns each event into the inputs of the state machines, in the order that they need.

use std::time::Duration;

use image_cloud_core::election::{ElectionInput, RaftView};
use image_cloud_core::failure_detector::FailureDetectorInput;
use image_cloud_core::failure_injection::FailureInjectorInput;
use image_cloud_core::job_placement::{JobPlacementInput, NodeLoadReport};
use image_cloud_core::membership::Membership;
use image_cloud_core::node_lifecycle::NodeLifecycleInput;
use image_cloud_protocol::election::ElectionMessage;
use image_cloud_protocol::id::{MemberId, NodeLoad};
use image_cloud_protocol::peer_frame::PeerHeartbeat;
use image_cloud_protocol::time::MonotonicTime;

use super::{NodeCore, NodeCoreEffect, NodeCoreInput};
use crate::jobs::LoadSample;

/// Everything that can happen to a node.
#[derive(Debug)]
pub enum NodeCoreEvent {
    /// The timer that [`NodeCore::schedule_tick`] has requested.
    Tick(TickSample),
    /// Raft's state has changed.
    Raft {
        view: RaftView,
        /// Number of log entries that leaders have replaced since this process started.
        overwritten: u64,
    },
    /// The membership has changed.
    Membership(Membership),
    Heartbeat(PeerHeartbeat),
    /// The connection that carried a member's heartbeats has closed.
    Disconnected(MemberId),
    /// An election message from a peer.
    Message {
        from: MemberId,
        message: ElectionMessage,
    },
    /// A graceful shutdown begins.
    Stop {
        reason: String,
        load: NodeLoad,
    },
    /// A command, or the result of a background task, that concerns only one state machine.
    Input(NodeCoreInput),
}

impl<T: Into<NodeCoreInput>> From<T> for NodeCoreEvent {
    fn from(input: T) -> NodeCoreEvent {
        NodeCoreEvent::Input(input.into())
    }
}

/// The node's measurements at one tick.
#[derive(Debug, Default)]
pub struct TickSample {
    /// Number of image workers.
    pub workers: u32,
    pub jobs: LoadSample,
    pub raft: RaftTimings,
}

/// Raft's measurements at one tick.
#[derive(Clone, Copy, Debug, Default)]
pub struct RaftTimings {
    /// When Raft last accepted an append from the leader.
    pub(crate) last_append: Option<MonotonicTime>,
    /// Duration of the fsync in progress.
    pub(crate) disk_wait: Duration,
    /// Time that an entry has been waiting for a quorum.
    pub(crate) quorum_wait: Duration,
    /// On a leader, the age of the latest message that a quorum has acknowledged.
    pub(crate) quorum_ack_age: Option<Duration>,
    /// The most recent round-trip time to a peer.
    pub(crate) round_trip: Duration,
}

impl NodeCore {
    /// Processes one event at `now`, and returns the effects to execute, in order.
    pub fn step(&mut self, now: MonotonicTime, event: impl Into<NodeCoreEvent>) -> Vec<NodeCoreEffect> {
        let mut effects = Vec::new();
        self.handle(now, event.into(), &mut effects);
        effects
    }

    fn handle(&mut self, now: MonotonicTime, event: NodeCoreEvent, effects: &mut Vec<NodeCoreEffect>) {
        match event {
            // During a simulated failure, the node hears nothing from its peers.
            NodeCoreEvent::Heartbeat(_) | NodeCoreEvent::Disconnected(_) | NodeCoreEvent::Message { .. }
                if self.has_failed() => {}
            NodeCoreEvent::Tick(sample) => self.on_tick(now, &sample, effects),
            NodeCoreEvent::Raft { view, overwritten } => self.on_raft_change(now, view, overwritten, effects),
            NodeCoreEvent::Membership(membership) => {
                self.peers.set_membership(membership);
                self.watch_peers(now);
            }
            NodeCoreEvent::Heartbeat(received) => self.on_heartbeat(now, received, effects),
            NodeCoreEvent::Disconnected(member) => {
                if self.peers.is_current_incarnation(member) {
                    self.dispatch(now, FailureDetectorInput::Closed { node: member.node }, effects);
                }
            }
            NodeCoreEvent::Message { from, message } => self.on_message(now, from, message, effects),
            NodeCoreEvent::Stop { reason, load } => {
                self.dispatch(now, NodeLifecycleInput::Stop { why: reason }, effects);
                // The election learns of it before the next tick, so that a coordinator transfers leadership at once.
                self.dispatch(
                    now,
                    ElectionInput::LocalStatus { load, state: self.lifecycle.state_for_elections() },
                    effects,
                );
            }
            NodeCoreEvent::Input(input) => self.dispatch(now, input, effects),
        }
    }

    /// Advances the timers of all state machines, and passes the measurements to them.
    fn on_tick(&mut self, now: MonotonicTime, sample: &TickSample, effects: &mut Vec<NodeCoreEffect>) {
        let TickSample { workers, jobs, raft } = sample;
        self.schedule.record_tick(now);
        self.dispatch(now, ElectionInput::QuorumAckAge(raft.quorum_ack_age), effects);
        self.dispatch(now, FailureInjectorInput::Tick, effects);

        let reports_jobs = !self.has_failed() && self.peers.is_current_incarnation(self.member);
        let own_report = NodeLoadReport {
            state: self.lifecycle.state(),
            load: jobs.pressure,
            workers: *workers,
            jobs_accepted: jobs.counters.accepted,
            work: reports_jobs.then_some(jobs.report.work),
        };
        self.placement.step(now, JobPlacementInput::Report(self.member.node, own_report));
        if reports_jobs {
            self.load_parts.insert(self.member.node, jobs.report.parts);
        }

        if !self.has_failed() {
            let has_new_append = self.last_append != raft.last_append;
            if has_new_append {
                self.last_append = raft.last_append;
                self.dispatch(now, FailureDetectorInput::Appended, effects);
            }
            self.dispatch(now, FailureDetectorInput::Tick, effects);
        }

        let state = self.lifecycle.state_for_elections();
        self.state_at_last_tick = state;
        self.load_at_last_tick = jobs.load;
        self.dispatch(now, ElectionInput::LocalStatus { load: jobs.load, state }, effects);
        self.dispatch(now, ElectionInput::DiskWait { duration: raft.disk_wait }, effects);
        self.dispatch(now, ElectionInput::QuorumWait { duration: raft.quorum_wait }, effects);
        self.dispatch(now, ElectionInput::RoundTrip(raft.round_trip), effects);
        self.dispatch(now, ElectionInput::Tick, effects);

        self.dispatch(now, NodeLifecycleInput::ActivePeers(self.peers.active(now)), effects);
        self.dispatch(now, NodeLifecycleInput::Excluded(self.election.is_excluded()), effects);
        self.dispatch(now, NodeLifecycleInput::Tick, effects);
    }

    fn on_raft_change(
        &mut self,
        now: MonotonicTime,
        view: RaftView,
        overwritten: u64,
        effects: &mut Vec<NodeCoreEffect>,
    ) {
        self.raft = view.clone();
        self.dispatch(now, NodeLifecycleInput::Log { length: view.last_log.length, overwritten }, effects);
        // The election must learn the new term first. A new leader can make the failure detector trust the old
        // coordinator again, and an election that is still in the old term would then restore that coordinator.
        self.dispatch(now, ElectionInput::Raft(view), effects);
        self.dispatch(now, self.followed_leader_input(), effects);
        let own_term = self.has_applied_own_term();
        self.dispatch(now, NodeLifecycleInput::Applied { applied: self.raft.applied, own_term }, effects);
    }

    fn on_heartbeat(&mut self, now: MonotonicTime, received: PeerHeartbeat, effects: &mut Vec<NodeCoreEffect>) {
        let PeerHeartbeat { heartbeat, report, acks, sparse_interval } = received;
        let member = heartbeat.member;
        let node = member.node;
        self.peers.record_heartbeat(heartbeat.clone(), now);

        // During a replacement, a node has two incarnations. Only the current one reaches the state machines.
        if self.peers.is_current_incarnation(member) {
            let load_report = NodeLoadReport {
                state: heartbeat.state,
                load: heartbeat.pressure,
                workers: heartbeat.workers,
                jobs_accepted: heartbeat.jobs_accepted,
                work: report.map(|report| report.work),
            };
            self.placement.step(now, JobPlacementInput::Report(node, load_report));
            self.dispatch(now, FailureDetectorInput::Heard { node, sent_unix_ms: heartbeat.unix_ms }, effects);
            self.dispatch(now, ElectionInput::Heartbeat(heartbeat), effects);
            if let Some(report) = report {
                self.load_parts.insert(node, report.parts);
            }
            if let Some(interval) = sparse_interval {
                self.dispatch(now, FailureDetectorInput::SparseRate { node, interval }, effects);
            }
        }
        // The election checks the incarnation itself.
        self.dispatch(now, ElectionInput::Acks { from: member, acks }, effects);
    }

    fn on_message(
        &mut self,
        now: MonotonicTime,
        from: MemberId,
        message: ElectionMessage,
        effects: &mut Vec<NodeCoreEffect>,
    ) {
        if let ElectionMessage::Coordinator { result, .. } = &message
            && result.coordinator.node == from.node
            && self.raft.voters.contains(&from)
        {
            // If this node leads later, it may have to record this election in place of the winner.
            self.unrecorded_elections.remember(result.clone());
        }
        self.dispatch(now, ElectionInput::Received { from, message }, effects);
    }
}
