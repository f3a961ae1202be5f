//! The short messages that a node shows in a terminal instead of its detailed log: elections, failed peers, and the
//! node's *situation*, i.e. which coordinator it follows or which nodes it is waiting for.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::time::Duration;

use image_cloud_core::election::ElectionEffect;
use image_cloud_core::failure_detector::FailureDetectorEffect;
use image_cloud_core::node_lifecycle::NodeLifecycleEffect;
use image_cloud_protocol::address::HostAndPort;
use image_cloud_protocol::election::{ElectionCause, ElectionResult};
use image_cloud_protocol::id::{NodeId, Term};
use image_cloud_protocol::membership::majority;
use image_cloud_protocol::narration;
use image_cloud_protocol::status::{NodeState, PeerStatus};
use image_cloud_protocol::time::MonotonicTime;

use super::node_core::{NodeCore, NodeCoreEffect};

/// How long a situation must last to be shown. By then, a new coordinator's result has usually arrived.
const SETTLE_DELAY: Duration = Duration::from_millis(300);

/// Remembers what has been shown, to avoid repeating it. Each `on_` method returns the text to show, if any.
#[derive(Default)]
pub struct Narrator {
    /// The latest term whose election has been shown.
    shown_term: Term,
    /// The current situation. `None` if there is nothing to show.
    situation: Option<String>,
    /// When to show the situation. `None` once it has been shown.
    show_at: Option<MonotonicTime>,
    /// The sender, receiver and name of the messages recorded in the current situation.
    messages: BTreeSet<(NodeId, NodeId, &'static str)>,
}

impl Narrator {
    /// Describes an election, once per term.
    pub fn on_election(&mut self, result: &ElectionResult) -> Option<String> {
        let term = result.coordinator.term;
        if term <= self.shown_term {
            return None;
        }
        self.shown_term = term;
        Some(narration::election(result, &format!(" in term {term}")))
    }

    pub fn on_effect(&mut self, core: &NodeCore, effect: &NodeCoreEffect) -> Option<String> {
        match effect {
            NodeCoreEffect::Election(ElectionEffect::Decided(result)) => self.on_election(result),
            NodeCoreEffect::Detector(FailureDetectorEffect::Suspected { node, cause }) => {
                let has_ever_responded = core.detector.last_heard(*node).is_some();
                if !has_ever_responded {
                    return None;
                }
                let role = if core.raft.leader == Some(*node) { "; it was the coordinator" } else { "" };
                let symptom =
                    if *cause == ElectionCause::ConnectionRefused { "has exited" } else { "stopped responding" };
                Some(format!("node {node} {symptom}{role}"))
            }
            NodeCoreEffect::Lifecycle(NodeLifecycleEffect::StateChanged { to: NodeState::Active, .. }) => {
                // An Active node accepts jobs, but elections count it as Active only once it has synced its state.
                let has_synced = core.lifecycle.state_for_elections() == NodeState::Active;
                if has_synced {
                    return None;
                }
                Some(format!("node {} accepts jobs, but has not synced its state yet", core.peers.me()))
            }
            _ => None,
        }
    }

    /// Describes the situation once, after it has lasted for [`SETTLE_DELAY`].
    pub fn on_tick(&mut self, now: MonotonicTime, core: &NodeCore) -> Option<String> {
        let situation = self.describe_situation(now, core);
        if situation != self.situation {
            self.situation = situation;
            self.messages.clear();
            self.show_at = Some(now + SETTLE_DELAY);
        }

        let show_at = self.show_at?;
        if now < show_at {
            return None;
        }
        self.show_at = None;
        self.situation.clone()
    }

    /// Records a message, and returns whether it is the first of its kind in the current situation.
    pub fn record_message(&mut self, from: NodeId, to: NodeId, name: &'static str) -> bool {
        self.messages.insert((from, to, name))
    }

    fn describe_situation(&self, now: MonotonicTime, core: &NodeCore) -> Option<String> {
        if let Some(elected) = core.election.coordinator() {
            if elected.term <= self.shown_term {
                // The text about the election has already named this coordinator.
                return None;
            }
            // After a restart, the log names a coordinator that may be gone, so wait for its first heartbeat.
            if core.detector.last_heard(elected.node).is_some() {
                return Some(format!("node {} is the coordinator in term {}", elected.node, elected.term));
            }
        }
        describe_wait(now, core)
    }
}

/// Describes the missing nodes that prevent an election, if any.
pub fn describe_wait(now: MonotonicTime, core: &NodeCore) -> Option<String> {
    if core.has_failed() || core.election.is_excluded() {
        return None;
    }
    let ignore_link_problems = |_| None;
    let peers = core.peers.statuses(now, ignore_link_problems);
    let is_missing = |peer: &&PeerStatus| peer.last_seen_ms.is_none() || core.election.suspects(peer.node);
    let missing: Vec<NodeId> = peers.iter().filter(is_missing).map(|peer| peer.node).collect();
    let names: Vec<String> = missing.iter().map(|node| format!("node {node}")).collect();

    // The first election needs all nodes.
    let is_bootstrapping = core.raft.voters.is_empty();
    if is_bootstrapping {
        let first = missing.first()?;
        let place = if peers.iter().all(is_on_this_machine) { " in this directory" } else { "" };
        return Some(format!("waiting for {} to start (run `cloud-node {first}`{place})", names.join(" and ")));
    }

    // Later elections need a majority of all nodes: the peers and this node.
    let cluster_size = peers.len() + 1;
    let reachable = cluster_size - missing.len();
    if reachable >= majority(cluster_size) {
        return None;
    }
    Some(format!(
        "waiting for {}: an election needs {} of {cluster_size} nodes",
        names.join(" or "),
        majority(cluster_size)
    ))
}

fn is_on_this_machine(peer: &PeerStatus) -> bool {
    let Some(address) = &peer.address else { return false };
    address.parse::<HostAndPort>().is_ok_and(|address| address.is_loopback())
}
