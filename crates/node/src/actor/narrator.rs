//! Tells a terminal about elections and peers, and what the node is waiting for.

use std::time::Duration;

use image_cloud_base::id::{NodeId, Term};
use image_cloud_base::protocol::address::HostAndPort;
use image_cloud_base::protocol::election::{ElectionCause, ElectionResult};
use image_cloud_base::protocol::membership::majority;
use image_cloud_base::protocol::narration;
use image_cloud_base::protocol::status::NodeState;
use image_cloud_base::time::MonotonicTime;
use image_cloud_core::election::ElectionEffect;
use image_cloud_core::failure_detector::FailureDetectorEffect;
use image_cloud_core::node_lifecycle::NodeRecoveryEffect;

use super::node_core::{NodeCore, NodeCoreEffect};

/// How long a situation must last to be shown. By then, a new coordinator's result has usually arrived.
const SETTLE_DELAY: Duration = Duration::from_millis(300);

/// Each method returns the text to show, if any.
#[derive(Default)]
pub struct Narrator {
    /// The latest term whose election has been shown.
    shown_term: Term,
    /// What the node is waiting for or whom it follows, and when to show that.
    situation: (String, Option<MonotonicTime>),
}

impl Narrator {
    pub fn election(&mut self, result: &ElectionResult) -> Option<String> {
        let term = Some(result.coordinator.term).filter(|term| *term > self.shown_term)?;
        self.shown_term = term;
        Some(narration::election(result, &format!(" in term {term}")))
    }

    pub fn effect(&mut self, core: &NodeCore, effect: &NodeCoreEffect) -> Option<String> {
        match effect {
            NodeCoreEffect::Election(ElectionEffect::Decided(result)) => self.election(result),
            NodeCoreEffect::Liveness(FailureDetectorEffect::Suspected { node, cause }) => {
                core.liveness.last_heard(*node)?;
                let role = if core.raft.leader == Some(*node) { "; it was the coordinator" } else { "" };
                let what = if *cause == ElectionCause::ConnectionRefused { "has exited" } else { "stopped responding" };
                Some(format!("node {node} {what}{role}"))
            }
            NodeCoreEffect::Recovery(NodeRecoveryEffect::StateChanged { to: NodeState::Active, .. })
                if core.recovery.state_for_elections() != NodeState::Active =>
            {
                Some(format!("node {} accepts jobs, but has not synced its state yet", core.peers.me()))
            }
            _ => None,
        }
    }

    pub fn tick(&mut self, now: MonotonicTime, core: &NodeCore) -> Option<String> {
        let situation = match core.election.coordinator() {
            Some(elected) if elected.term <= self.shown_term => String::new(),
            // After a restart, the log names a coordinator that may be gone.
            Some(elected) if core.liveness.last_heard(elected.node).is_some() => {
                format!("node {} is the coordinator in term {}", elected.node, elected.term)
            }
            _ => describe_wait(now, core).unwrap_or_default(),
        };
        if situation != self.situation.0 {
            self.situation = (situation, Some(now + SETTLE_DELAY));
        }
        self.situation.1.take_if(|due| now >= *due).map(|_| self.situation.0.clone()).filter(|text| !text.is_empty())
    }
}

/// Names the nodes without which there can be no election.
pub fn describe_wait(now: MonotonicTime, core: &NodeCore) -> Option<String> {
    if core.has_failed() || core.election.is_excluded() {
        return None;
    }
    let peers = core.peers.statuses(now, |_| None);
    let missing = peers.iter().filter(|peer| peer.last_seen_ms.is_none() || core.election.suspects(peer.node));
    let missing: Vec<NodeId> = missing.map(|peer| peer.node).collect();
    let (nodes, names) = (peers.len() + 1, missing.iter().map(|node| format!("node {node}")).collect::<Vec<_>>());
    match core.raft.voters.is_empty() {
        true => missing.first().map(|first| {
            let is_local = peers.iter().all(|peer| {
                peer.address
                    .as_ref()
                    .is_some_and(|address| address.parse().is_ok_and(|address: HostAndPort| address.is_loopback()))
            });
            let place = if is_local { " in this directory" } else { "" };
            format!("waiting for {} to start (run `cloud-node {first}`{place})", names.join(" and "))
        }),
        false => (nodes - missing.len() < majority(nodes)).then(|| {
            format!("waiting for {}: an election needs {} of {nodes} nodes", names.join(" or "), majority(nodes))
        }),
    }
}
