//! Decides which incarnations a node dials, and which one gets a message, on the real network and in the simulator.
//!
//! A node that starts over without its data is a new *incarnation* of the same node ID.

use std::collections::{BTreeMap, BTreeSet};

use image_cloud_base::id::{Incarnation, MemberId, NodeId};
use image_cloud_core::membership::Membership;

/// Identifies the connections to one peer. It has no incarnation until the first membership exists.
pub type PeerIncarnationKey = (NodeId, Option<Incarnation>);

#[derive(Debug, Default)]
pub struct PeerRoutes {
    /// The peers that this node dials. While a node is being replaced, both of its incarnations are present.
    dialed: BTreeSet<PeerIncarnationKey>,
    /// The incarnation that receives messages addressed only by node ID.
    current_incarnations: BTreeMap<NodeId, Incarnation>,
}

impl PeerRoutes {
    /// Returns the routes before the first membership, which lead to any incarnation of the configured peers.
    pub fn configured(peers: impl Iterator<Item = NodeId>) -> PeerRoutes {
        PeerRoutes { dialed: peers.map(|node| (node, None)).collect(), current_incarnations: BTreeMap::new() }
    }

    /// Returns the routes to the other members, or `None` if no membership is known.
    pub fn from_membership(me: MemberId, membership: &Membership) -> Option<PeerRoutes> {
        if membership.is_empty() {
            return None;
        }
        let others = membership.places.keys().filter(|member| **member != me);
        let current = membership.nodes().into_iter().filter_map(|node| membership.resolve_member(node));
        Some(PeerRoutes {
            dialed: others.map(|member| (member.node, Some(member.incarnation))).collect(),
            current_incarnations: current.map(|member| (member.node, member.incarnation)).collect(),
        })
    }

    /// Whether this node dials the peer. A message to any other peer cannot be sent.
    pub fn contains(&self, key: PeerIncarnationKey) -> bool {
        self.dialed.contains(&key)
    }

    /// Routes a message to the node's current incarnation.
    pub fn to_node(&self, node: NodeId) -> PeerIncarnationKey {
        (node, self.current_incarnations.get(&node).copied())
    }

    /// Routes a message to a specific incarnation. Before the first membership, incarnations are unknown, so this falls
    /// back to the key without one. Afterward, that key is not dialed, so a message to a non-member cannot be sent.
    pub fn to_member(&self, member: MemberId) -> PeerIncarnationKey {
        let key = (member.node, Some(member.incarnation));
        if self.contains(key) { key } else { (member.node, None) }
    }
}
