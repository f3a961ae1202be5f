//! A node's sequentially numbered events. Clients read them, for example to build the demo report.

use std::fmt;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::election::{ElectionCause, ElectionResult};
use crate::id::{NodeId, Term};
use crate::network_faults;
use crate::network_faults::NetworkLinkFault;
use crate::status::{ElectedCoordinator, NodeState};
use crate::units::format::pluralize;

/// An event recorded by a node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(as = Event)]
pub struct NodeEvent {
    /// Per-node sequence number, starting at 1, without gaps.
    pub seq: u64,
    /// Wall-clock time, in Unix milliseconds.
    pub at_unix_ms: u64,
    /// The node that recorded the event.
    pub node: NodeId,
    /// The node's term at the time of the event.
    pub term: Term,
    /// The node's state at the time of the event.
    pub state: NodeState,
    /// The event type and details.
    #[serde(flatten)]
    pub what: NodeEventKind,
}

/// The type and details of an event.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(tag = "kind", rename_all = "snake_case")]
#[schema(as = EventKind)]
pub enum NodeEventKind {
    /// The node changed state.
    StateChanged {
        /// The previous state.
        from: NodeState,
        /// The new state.
        to: NodeState,
        /// Human-readable reason.
        why: String,
    },
    /// The node suspects that the coordinator has failed.
    Suspected {
        /// The suspected coordinator.
        coordinator: ElectedCoordinator,
        /// Human-readable reason.
        why: String,
    },
    /// This node won an election and Raft confirmed it.
    Elected(ElectionResult),
    /// The node discovered a confirmed coordinator.
    CoordinatorKnown {
        /// The coordinator.
        coordinator: ElectedCoordinator,
    },
    /// This node transferred leadership to another node.
    #[serde(rename = "handed_over")]
    Transferred {
        /// This node's leadership before the transfer.
        coordinator: ElectedCoordinator,
        /// The transfer target.
        to: NodeId,
        /// The reason for the transfer.
        cause: ElectionCause,
        /// Time from the transfer request until Raft confirmed the target, in microseconds.
        took_micros: u64,
    },
    /// Raft did not confirm this node's nomination.
    CampaignRefused {
        /// The node's term when it started the campaign.
        campaign_term: Term,
        /// Human-readable reason.
        why: String,
    },
    /// A leadership transfer failed because the target was not ready. This node remains the coordinator.
    #[serde(rename = "hand_over_refused")]
    TransferRefused {
        /// This node's leadership.
        coordinator: ElectedCoordinator,
        /// The transfer target.
        to: NodeId,
        /// Human-readable reason.
        why: String,
    },
    /// The node has caught up with the cluster.
    Recovered {
        /// The node that responded to the `StateSync`, or this node if it was confirmed as coordinator. Null if it
        /// resumed without a state sync.
        from: Option<NodeId>,
        /// Number of log entries that the node had missed.
        entries: u64,
        /// Time from the end of the failure (or from startup) until the node became Active, in milliseconds.
        took_ms: u64,
    },
    /// An operator set this node's link faults. An empty list means that all links are healed.
    LinkFaults {
        /// The faults now in effect.
        faults: Vec<NetworkLinkFault>,
    },
    /// The coordinator has received no recent heartbeat from a peer.
    PeerSilent {
        /// The unreachable peer.
        peer: NodeId,
        /// Time since the last heartbeat, in milliseconds.
        for_ms: u64,
    },
    /// The coordinator can reach a peer again.
    PeerBack {
        /// The peer.
        peer: NodeId,
    },
    /// The coordinator observed a membership change.
    MembersChanged {
        /// The voting members.
        voters: Vec<NodeId>,
        /// The non-voting members, which only replicate the log.
        learners: Vec<NodeId>,
    },
    /// An operation that requires the admin token was performed.
    Administered {
        /// Human-readable description of the operation.
        what: String,
        /// The client's address.
        from: String,
    },
    /// A request had an invalid admin token. Only the first of several attempts within a few seconds is recorded.
    TokenRefused {
        /// The client's address.
        from: String,
    },
    /// A condition that needs an operator's attention.
    Alarm {
        /// Human-readable description.
        text: String,
    },
}

/// Formats the event as a single line, for logs and terminals.
impl fmt::Display for NodeEventKind {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            NodeEventKind::StateChanged { from, to, why } => write!(formatter, "{from} → {to}: {why}"),
            NodeEventKind::Suspected { coordinator, why } => {
                write!(
                    formatter,
                    "suspected failure of coordinator node {} (term {}): {why}",
                    coordinator.node, coordinator.term
                )
            }
            NodeEventKind::Elected(result) => {
                write!(formatter, "won the election for term {}", result.coordinator.term)
            }
            NodeEventKind::CoordinatorKnown { coordinator } => {
                write!(formatter, "node {} is coordinator for term {}", coordinator.node, coordinator.term)
            }
            NodeEventKind::Transferred { to, cause, took_micros, .. } => {
                let milliseconds = *took_micros as f64 / 1000.0;
                write!(formatter, "transferred leadership to node {to} in {milliseconds:.1} ms ({cause})")
            }
            NodeEventKind::CampaignRefused { campaign_term, why } => {
                write!(formatter, "campaign started in term {campaign_term} failed: {why}")
            }
            NodeEventKind::TransferRefused { coordinator, to, why } => {
                write!(formatter, "leadership transfer to node {to} failed in term {}: {why}", coordinator.term)
            }
            NodeEventKind::Recovered { from, entries, took_ms } => {
                let missed = pluralize(*entries, "entry", "entries");
                match from {
                    Some(peer) => write!(formatter, "recovered from node {peer}: {missed} in {took_ms} ms"),
                    None => write!(formatter, "resumed without state sync: {missed} in {took_ms} ms"),
                }
            }
            NodeEventKind::LinkFaults { faults } => formatter.write_str(&network_faults::format_faults(faults)),
            NodeEventKind::PeerSilent { peer, for_ms } => {
                write!(formatter, "node {peer} is unreachable: no heartbeat for {:.0} s", *for_ms as f64 / 1000.0)
            }
            NodeEventKind::PeerBack { peer } => write!(formatter, "node {peer} is reachable again"),
            NodeEventKind::MembersChanged { voters, learners } => {
                write!(formatter, "membership changed: voters {}", format_nodes(voters))?;
                if !learners.is_empty() {
                    write!(formatter, "; learners {}", format_nodes(learners))?;
                }
                Ok(())
            }
            NodeEventKind::Administered { what, from } => write!(formatter, "{what} by admin ({from})"),
            NodeEventKind::TokenRefused { from } => write!(formatter, "rejected an invalid admin token from {from}"),
            NodeEventKind::Alarm { text } => write!(formatter, "ALARM: {text}"),
        }
    }
}

fn format_nodes(nodes: &[NodeId]) -> String {
    nodes.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_transfer_message_differs_from_lost_election() {
        let reason = "its log is behind".to_owned();
        let lost_election = NodeEventKind::CampaignRefused { campaign_term: Term(4), why: reason.clone() };
        assert_eq!(lost_election.to_string(), "campaign started in term 4 failed: its log is behind");
        let coordinator = ElectedCoordinator { term: Term(4), node: NodeId(1) };
        let failed_transfer = NodeEventKind::TransferRefused { coordinator, to: NodeId(3), why: reason };
        assert_eq!(failed_transfer.to_string(), "leadership transfer to node 3 failed in term 4: its log is behind");
    }

    #[test]
    fn events_show_their_nodes_terms_and_times() {
        let coordinator = ElectedCoordinator { term: Term(4), node: NodeId(1) };
        let peer = NodeId(3);
        let cause = ElectionCause::Preferred;
        for (event, expected) in [
            (NodeEventKind::Suspected { coordinator, why: String::new() }, "node 1 (term 4)"),
            (NodeEventKind::CoordinatorKnown { coordinator }, "node 1 is coordinator for term 4"),
            (NodeEventKind::Transferred { coordinator, to: peer, cause, took_micros: 12_700 }, "to node 3 in 12.7 ms"),
            (NodeEventKind::Recovered { from: Some(peer), entries: 7, took_ms: 90 }, "node 3: 7 entries in 90 ms"),
            (NodeEventKind::Recovered { from: None, entries: 7, took_ms: 90 }, "sync: 7 entries in 90 ms"),
            (NodeEventKind::PeerSilent { peer, for_ms: 5200 }, "node 3 is unreachable: no heartbeat for 5 s"),
            (
                NodeEventKind::MembersChanged { voters: vec![NodeId(1), NodeId(2)], learners: vec![peer] },
                "voters 1, 2; learners 3",
            ),
        ] {
            assert!(event.to_string().contains(expected), "{event}");
        }
    }
}
