//! Routes between a node's state machines. An effect of one machine is often an input of another, e.g. the failure
//! detector's suspicion goes to the election.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use image_cloud_core::election::{ElectionEffect, ElectionInput};
use image_cloud_core::failure_detector::{FailureDetectorEffect, FailureDetectorInput};
use image_cloud_core::failure_injection::{FailureInjectorEffect, FailureInjectorInput};
use image_cloud_core::job_placement::JobPlacementInput;
use image_cloud_core::node_lifecycle::{NodeLifecycleEffect, NodeLifecycleInput};
use image_cloud_protocol::election::{ElectionMessage, ElectionResult};
use image_cloud_protocol::id::{MemberId, NodeId};
use image_cloud_protocol::time::MonotonicTime;

use super::NodeCore;

/// An input for one of the state machines.
#[derive(Clone, Debug, PartialEq)]
pub enum NodeCoreInput {
    Election(ElectionInput),
    Detector(FailureDetectorInput),
    Lifecycle(NodeLifecycleInput),
    Injector(FailureInjectorInput),
}

/// A side effect for the caller to execute. It has already been propagated to the other state machines.
#[derive(Clone, Debug, PartialEq)]
pub enum NodeCoreEffect {
    Election(ElectionEffect),
    Detector(FailureDetectorEffect),
    Lifecycle(NodeLifecycleEffect),
    Injector(FailureInjectorEffect),
}

impl NodeCore {
    /// Delivers `input`, and then each input that results from it, until none is left. Appends to `effects`.
    pub(super) fn dispatch(
        &mut self,
        now: MonotonicTime,
        input: impl Into<NodeCoreInput>,
        effects: &mut Vec<NodeCoreEffect>,
    ) {
        let mut inputs = VecDeque::from([input.into()]);
        while let Some(input) = inputs.pop_front() {
            for effect in self.deliver(now, input) {
                self.propagate(now, &effect, &mut inputs);
                let mut announcement = None;
                if let NodeCoreEffect::Election(ElectionEffect::Decided(result)) = &effect {
                    // This node has won an election, whose result must reach the election history.
                    self.unrecorded_elections.on_decided(now, result.clone());
                    announcement = Self::announcement_for_successor(result);
                }
                effects.push(effect);
                if let Some(announcement) = announcement {
                    effects.push(announcement);
                }
            }
        }
    }

    /// Delivers one input to its state machine, and returns that machine's effects.
    fn deliver(&mut self, now: MonotonicTime, input: NodeCoreInput) -> Vec<NodeCoreEffect> {
        match input {
            NodeCoreInput::Election(input) => {
                self.election.step(now, input).into_iter().map(NodeCoreEffect::Election).collect()
            }
            NodeCoreInput::Detector(input) => {
                self.detector.step(now, input).into_iter().map(NodeCoreEffect::Detector).collect()
            }
            NodeCoreInput::Lifecycle(input) => {
                self.lifecycle.step(now, input).into_iter().map(NodeCoreEffect::Lifecycle).collect()
            }
            NodeCoreInput::Injector(input) => {
                self.injector.step(now, input).into_iter().map(NodeCoreEffect::Injector).collect()
            }
        }
    }

    /// Returns a message that repeats `result` to the successor, if the election ended in a leadership transfer. The
    /// successor must record the result, and may have missed the first announcement.
    fn announcement_for_successor(result: &ElectionResult) -> Option<NodeCoreEffect> {
        let to = result.transferred_to?;
        let message = ElectionMessage::Coordinator { leadership: result.coordinator, result: result.clone() };
        Some(NodeCoreEffect::Election(ElectionEffect::Send { to, message }))
    }

    /// Passes `effect` on to the other state machines. Inputs that can cause further effects are added to `inputs`, and
    /// all other updates are applied directly.
    pub(super) fn propagate(
        &mut self,
        now: MonotonicTime,
        effect: &NodeCoreEffect,
        inputs: &mut VecDeque<NodeCoreInput>,
    ) {
        match effect {
            NodeCoreEffect::Election(ElectionEffect::RequestVerdict { round, node }) => {
                inputs.push_back(FailureDetectorInput::VerdictRequested { round: *round, node: *node }.into());
            }
            NodeCoreEffect::Election(ElectionEffect::CoordinatorConfirmed(coordinator)) => {
                self.last_coordinator = Some(*coordinator);
                self.watch_peers(now);
                inputs.push_back(self.followed_leader_input());
                inputs.push_back(NodeLifecycleInput::Coordinator(Some(*coordinator)).into());
            }
            NodeCoreEffect::Election(ElectionEffect::CoordinatorLost) => {
                // Followers of the same coordinator send each other fewer heartbeats. They return to the full rate when
                // they see the loss in this node's next heartbeat, so expect that rate only after a round trip.
                let round_trip = self.election.quorum_round_trip().unwrap_or_default();
                self.detector.step(now, FailureDetectorInput::FullRate { from: now + round_trip });
                inputs.push_back(NodeLifecycleInput::Coordinator(None).into());
            }
            NodeCoreEffect::Detector(FailureDetectorEffect::Verdict { round, node, verdict }) => {
                inputs.push_back(ElectionInput::Verdict { round: *round, node: *node, verdict: *verdict }.into());
            }
            NodeCoreEffect::Detector(FailureDetectorEffect::Suspected { node, cause }) => {
                self.placement.step(now, JobPlacementInput::Lost(*node));
                inputs.push_back(ElectionInput::Suspected { node: *node, cause: *cause }.into());
            }
            NodeCoreEffect::Detector(FailureDetectorEffect::Trusted { node }) => {
                inputs.push_back(ElectionInput::Trusted { node: *node }.into());
            }
            // A recovering node takes the placement table and the coordinator from a peer's `StateSync` response.
            NodeCoreEffect::Lifecycle(NodeLifecycleEffect::Adopt(response)) => {
                self.placement.step(now, JobPlacementInput::Adopt(response.placements.clone()));
                if let Some(coordinator) = response.coordinator {
                    inputs.push_back(ElectionInput::Learned(coordinator).into());
                }
            }
            // The coordinator may fail before the next tick. This node must then not rank below the other Active ones.
            NodeCoreEffect::Lifecycle(NodeLifecycleEffect::Recovered { .. }) => {
                let state = self.lifecycle.state_for_elections();
                inputs.push_back(ElectionInput::LocalStatus { load: self.load_at_last_tick, state }.into());
            }
            NodeCoreEffect::Injector(FailureInjectorEffect::Fail { duration }) => {
                let reason = format!("simulated failure for {:.1} s", duration.as_secs_f64());
                inputs.push_back(NodeLifecycleInput::Failed { why: reason }.into());
            }
            NodeCoreEffect::Injector(FailureInjectorEffect::Recover) => {
                inputs.push_back(FailureDetectorInput::Resumed.into());
                inputs.push_back(NodeLifecycleInput::FailureOver.into());
            }
            NodeCoreEffect::Election(_) | NodeCoreEffect::Detector(_) | NodeCoreEffect::Lifecycle(_) => {}
        }
    }

    /// Returns the input that names the peer from which the failure detector must expect Raft appends.
    ///
    /// A voter prefers its last coordinator to Raft's leader, unless Raft is in a later term. The voter may know that
    /// coordinator only from the reports of peers. If the coordinator has since lost its leadership, it still sends
    /// heartbeats, so the detector can only notice the loss from the missing appends.
    pub(super) fn followed_leader_input(&self) -> NodeCoreInput {
        let is_voter = self.raft.voters.contains(&self.member);
        let leader = match self.last_coordinator {
            Some(coordinator) if is_voter && coordinator.term >= self.raft.term => Some(coordinator.node),
            _ => self.raft.leader,
        };
        let remote_leader = leader.filter(|leader| *leader != self.peers.me());
        FailureDetectorInput::Follows { leader: remote_leader }.into()
    }

    /// Makes the state machines watch the other members and the coordinator.
    ///
    /// The local membership lacks the coordinator if the coordinator has been removed, or if this node's log lags. The
    /// coordinator's failure must still be detected.
    pub(super) fn watch_peers(&mut self, now: MonotonicTime) {
        let membership = self.peers.membership();
        if !membership.is_empty() {
            let mut peers = membership.nodes();
            if let Some(coordinator) = self.last_coordinator {
                peers.insert(coordinator.node);
            }
            peers.remove(&self.peers.me());
            let watched = peers.into_iter().map(|node| (node, membership.resolve_member(node))).collect();
            self.replace_watched(now, watched);
        }
        // The detector must also notice a coordinator that fails before its first heartbeat arrives.
        if let Some(coordinator) = self.last_coordinator {
            self.detector.step(now, FailureDetectorInput::Coordinator(coordinator.node));
        }
    }

    /// Replaces the watched peers, and makes the state machines forget each incarnation that has left.
    fn replace_watched(&mut self, now: MonotonicTime, new_watched: BTreeMap<NodeId, Option<MemberId>>) {
        let all_peers: BTreeSet<NodeId> = new_watched.keys().copied().collect();
        let mut peers_except_replaced = all_peers.clone();
        for (node, old_incarnation) in &self.watched_peers {
            let is_removed_or_replaced = new_watched.get(node) != Some(old_incarnation);
            if is_removed_or_replaced {
                peers_except_replaced.remove(node);
                self.election.step(now, ElectionInput::PeerLeft(*node));
                self.load_parts.remove(node);
            }
        }
        self.watched_peers = new_watched;

        // Remove the replaced nodes and add them again, so that a new incarnation inherits no state from the old one.
        self.set_peers(now, peers_except_replaced);
        self.set_peers(now, all_peers);
    }

    /// Sets the peers of the placement table and the failure detector, which forget all other peers.
    fn set_peers(&mut self, now: MonotonicTime, peers: BTreeSet<NodeId>) {
        let nodes = peers.iter().copied().chain([self.peers.me()]).collect();
        self.placement.step(now, JobPlacementInput::Nodes(nodes));
        self.detector.step(now, FailureDetectorInput::Peers(peers));
    }
}

impl From<ElectionInput> for NodeCoreInput {
    fn from(input: ElectionInput) -> NodeCoreInput {
        NodeCoreInput::Election(input)
    }
}

impl From<FailureDetectorInput> for NodeCoreInput {
    fn from(input: FailureDetectorInput) -> NodeCoreInput {
        NodeCoreInput::Detector(input)
    }
}

impl From<NodeLifecycleInput> for NodeCoreInput {
    fn from(input: NodeLifecycleInput) -> NodeCoreInput {
        NodeCoreInput::Lifecycle(input)
    }
}

impl From<FailureInjectorInput> for NodeCoreInput {
    fn from(input: FailureInjectorInput) -> NodeCoreInput {
        NodeCoreInput::Injector(input)
    }
}
