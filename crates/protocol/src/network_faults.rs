//! Simulated network faults between nodes, as injected by an operator and reported by a node.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use thiserror::Error;
use utoipa::ToSchema;

use crate::id::NodeId;

/// A simulated fault on the network link between the target node and one peer.
///
/// `POST /api/v1/faults` takes a list of faults that replaces the previous list; an empty list heals all links. Delay
/// and loss apply to *outbound* messages only. To affect both directions, set the fault on both nodes.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = LinkFault)]
pub struct NetworkLinkFault {
    /// The peer at the other end of the link.
    pub peer: NodeId,
    /// Drop all messages from the peer.
    #[serde(default)]
    pub cut_in: bool,
    /// Drop all messages to the peer.
    #[serde(default)]
    pub cut_out: bool,
    /// Delay added to each message to the peer, in milliseconds. At most [`NetworkLinkFault::MAX_DELAY_MS`].
    #[serde(default)]
    pub delay_ms: u64,
    /// Maximum random deviation from the delay in either direction, in milliseconds. At most `delay_ms`.
    #[serde(default)]
    pub jitter_ms: u64,
    /// Probability of dropping a message to the peer, from 0 to 1.
    #[serde(default)]
    pub loss: f64,
}

/// An invalid link fault.
#[derive(Clone, Debug, PartialEq, Error)]
pub enum InvalidLinkFaultError {
    #[error("node {peer}: delay_ms is {have}, which exceeds the maximum of {}", NetworkLinkFault::MAX_DELAY_MS)]
    TooLong {
        peer: NodeId,
        /// The requested delay, in milliseconds.
        have: u64,
    },
    /// The jitter would allow a negative delay.
    #[error("node {peer}: jitter_ms is {jitter_ms}, which exceeds delay_ms ({delay_ms})")]
    JitterOverDelay { peer: NodeId, jitter_ms: u64, delay_ms: u64 },
    #[error("node {peer}: loss is {loss}, but must be a probability from 0 to 1")]
    NoProbability { peer: NodeId, loss: f64 },
    #[error("node {peer} is listed twice; hint: use one entry per peer")]
    Twice { peer: NodeId },
    #[error("node {peer} is not a peer of this node (peers: {known})")]
    UnknownPeer { peer: NodeId, known: String },
}

impl NetworkLinkFault {
    /// Maximum delay, in milliseconds. 10 s exceeds every timeout between nodes.
    pub const MAX_DELAY_MS: u64 = 10_000;

    /// Returns a fault-free link to `peer`.
    pub const fn none(peer: NodeId) -> Self {
        NetworkLinkFault { peer, cut_in: false, cut_out: false, delay_ms: 0, jitter_ms: 0, loss: 0.0 }
    }

    /// Returns whether the link has no fault.
    pub fn is_none(&self) -> bool {
        *self == NetworkLinkFault::none(self.peer)
    }

    /// Returns whether the link is cut in at least one direction.
    pub const fn is_cut(&self) -> bool {
        self.cut_in || self.cut_out
    }

    /// Checks that all values are in range.
    ///
    /// # Errors
    /// Returns a [`InvalidLinkFaultError`] that names the field and its value.
    pub fn check(&self) -> Result<(), InvalidLinkFaultError> {
        let NetworkLinkFault { peer, delay_ms, jitter_ms, loss, .. } = *self;
        if delay_ms > Self::MAX_DELAY_MS {
            return Err(InvalidLinkFaultError::TooLong { peer, have: delay_ms });
        }
        if jitter_ms > delay_ms {
            return Err(InvalidLinkFaultError::JitterOverDelay { peer, jitter_ms, delay_ms });
        }
        if !(0.0..=1.0).contains(&loss) {
            return Err(InvalidLinkFaultError::NoProbability { peer, loss });
        }
        Ok(())
    }

    /// Returns the minimum and maximum message delay.
    pub fn delays(&self) -> (Duration, Duration) {
        let min_delay_ms = self.delay_ms.saturating_sub(self.jitter_ms);
        let max_delay_ms = self.delay_ms.saturating_add(self.jitter_ms);
        (Duration::from_millis(min_delay_ms), Duration::from_millis(max_delay_ms))
    }
}

impl fmt::Display for NetworkLinkFault {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut parts = Vec::new();
        if self.cut_out && self.cut_in {
            parts.push("cut in both directions".to_owned());
        } else if self.cut_out {
            parts.push("cut outbound".to_owned());
        } else if self.cut_in {
            parts.push("cut inbound".to_owned());
        }
        if self.delay_ms > 0 {
            let jitter = if self.jitter_ms > 0 { format!(" ± {}", self.jitter_ms) } else { String::new() };
            parts.push(format!("delay {}{jitter} ms", self.delay_ms));
        }
        if self.loss > 0.0 {
            let hundredths_of_percent = (self.loss * 10_000.0).round();
            parts.push(format!("loss {}%", hundredths_of_percent / 100.0));
        }
        if self.is_none() {
            parts.push("no fault".to_owned());
        }

        write!(formatter, "link to node {}:", self.peer)?;
        if !parts.is_empty() {
            write!(formatter, " {}", parts.join(", "))?;
        }
        Ok(())
    }
}

/// Formats a node's link faults as a single line.
pub fn format_faults(faults: &[NetworkLinkFault]) -> String {
    let descriptions: Vec<String> = faults.iter().map(NetworkLinkFault::to_string).collect();
    if descriptions.is_empty() { "no active link faults".to_owned() } else { descriptions.join("; ") }
}

/// Groups nodes into partitions (connected components). `unreachable` maps each node to the peers that it cannot reach.
pub fn find_partitions(unreachable: &BTreeMap<NodeId, BTreeSet<NodeId>>) -> Vec<BTreeSet<NodeId>> {
    let are_connected = |a: &NodeId, b: &NodeId| !unreachable[a].contains(b) && !unreachable[b].contains(a);
    let mut partitions: Vec<BTreeSet<NodeId>> = Vec::new();
    for node in unreachable.keys() {
        // All partitions that this node can reach are connected through it, so merge them.
        let mut merged = BTreeSet::from([*node]);
        let mut separate = Vec::new();
        for partition in partitions {
            if partition.iter().any(|other| are_connected(node, other)) {
                merged.extend(partition);
            } else {
                separate.push(partition);
            }
        }
        partitions = separate;
        partitions.push(merged);
    }
    partitions
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn faults_format_as_single_line() {
        let fault = NetworkLinkFault { cut_in: true, cut_out: true, ..NetworkLinkFault::none(NodeId(2)) };
        let slow = NetworkLinkFault { delay_ms: 50, jitter_ms: 10, loss: 0.125, ..NetworkLinkFault::none(NodeId(3)) };
        let expected = "link to node 2: cut in both directions; link to node 3: delay 50 ± 10 ms, loss 12.5%";
        assert_eq!(format_faults(&[fault, slow]), expected);
        assert_eq!(format_faults(&[]), "no active link faults");
        assert_eq!(NetworkLinkFault::none(NodeId(4)).to_string(), "link to node 4: no fault");
    }

    #[test]
    fn out_of_range_values_and_unknown_fields_are_rejected() {
        let peer = NodeId(2);
        let healthy = NetworkLinkFault::none(peer);
        let validate = |fault: NetworkLinkFault| fault.check().map_err(|error| error.to_string());
        assert_eq!(validate(NetworkLinkFault { delay_ms: 10_000, jitter_ms: 10_000, loss: 1.0, ..healthy }), Ok(()));
        let too_long = validate(NetworkLinkFault { delay_ms: 10_001, ..healthy }).unwrap_err();
        assert_eq!(too_long, "node 2: delay_ms is 10001, which exceeds the maximum of 10000");
        assert!(
            validate(NetworkLinkFault { delay_ms: 1, jitter_ms: 2, ..healthy }).unwrap_err().contains("jitter_ms is 2")
        );
        for loss in [-0.1, 1.1, f64::NAN, f64::INFINITY] {
            assert!(validate(NetworkLinkFault { loss, ..healthy }).unwrap_err().contains("probability"), "{loss}");
        }
        assert!(
            serde_json::from_str::<NetworkLinkFault>("{\"peer\":2,\"cut\":true}")
                .unwrap_err()
                .to_string()
                .contains("cut")
        );
        assert_eq!(serde_json::from_str::<NetworkLinkFault>("{\"peer\":2}").unwrap(), healthy);
    }
}
