//! Decides which incarnations a node dials, and which one gets a message, on the real network and in the simulator.
//!
//! A node that starts over without its data is a new *incarnation* of the same node ID.

use std::collections::{BTreeMap, BTreeSet};

use image_cloud_core::membership::Membership;
use image_cloud_protocol::id::{Incarnation, MemberId, NodeId};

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
        let others = membership.addresses.keys().filter(|member| **member != me);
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

#[cfg(test)]
mod tests {
    use image_cloud_protocol::membership::MemberAddresses;

    use super::*;

    #[test]
    fn both_incarnations_are_dialed_during_a_replacement_but_the_voter_gets_the_nodes_messages() {
        let [me, voter, stranger] = [1, 2, 3].map(MemberId::from);
        let learner = MemberId { incarnation: Incarnation(9), ..voter };
        let addresses = [me, voter, learner].map(|member| (member, MemberAddresses::default())).into();
        let voters = BTreeSet::from([me, voter]);
        let membership = Membership { addresses, next_voters: voters.clone(), voters, ..Membership::default() };
        let routes = PeerRoutes::from_membership(me, &membership).unwrap();
        assert_eq!(routes.to_node(NodeId(2)), (NodeId(2), Some(voter.incarnation)));
        assert_eq!(routes.to_member(learner), (NodeId(2), Some(learner.incarnation)));
        let dialed = [me, voter, learner, stranger].map(|member| routes.contains(routes.to_member(member)));
        assert_eq!(dialed, [false, true, true, false]);
    }
}
