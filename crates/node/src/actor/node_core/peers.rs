//! The other nodes of the cluster, with the last heartbeat of each.
//!
//! A node that is being replaced has two incarnations at once. Both send heartbeats, but the node id stands for only one of them
//! (`Membership::member_named`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use image_cloud_base::id::{MemberId, NodeId};
use image_cloud_base::protocol::address::Address;
use image_cloud_base::protocol::election::Heartbeat;
use image_cloud_base::protocol::status::{NodeState, PeerStatus};
use image_cloud_base::time::Moment;
use image_cloud_core::membership::Membership;

/// A heartbeat older than this says nothing about the present.
const FRESH: Duration = Duration::from_millis(500);

/// The other nodes as this one knows them.
pub struct Peers {
    me: NodeId,
    /// The configured nodes and their HTTP addresses. They count as the cluster until there is a membership.
    configured: BTreeMap<NodeId, Address>,
    membership: Membership,
    /// The last heartbeat of each member, and when it arrived.
    heard: BTreeMap<MemberId, (Heartbeat, Moment)>,
}

impl Peers {
    pub fn new(me: NodeId, configured: BTreeMap<NodeId, Address>) -> Peers {
        Peers { me, configured, membership: Membership::default(), heard: BTreeMap::new() }
    }

    /// This node.
    pub fn me(&self) -> NodeId {
        self.me
    }

    pub fn membership(&self) -> &Membership {
        &self.membership
    }

    /// Adopts a changed membership, and drops the heartbeats of incarnations that are not in it.
    pub fn follow(&mut self, membership: Membership) {
        if !membership.is_empty() {
            self.heard.retain(|member, _| membership.places.contains_key(member));
        }
        self.membership = membership;
    }

    pub fn hear(&mut self, heartbeat: Heartbeat, at: Moment) {
        self.heard.insert(heartbeat.member, (heartbeat, at));
    }

    /// Whether the node id of `member` stands for this incarnation of the node.
    pub fn is_current_incarnation(&self, member: MemberId) -> bool {
        self.membership.is_empty() || self.membership.member_named(member.node) == Some(member)
    }

    /// The heartbeats that are fresh.
    fn present(&self, now: Moment) -> impl Iterator<Item = &Heartbeat> {
        self.heard.values().filter(move |(_, at)| now.since(*at) < FRESH).map(|(heartbeat, _)| heartbeat)
    }

    pub fn is_anybody_there(&self, now: Moment) -> bool {
        self.present(now).next().is_some()
    }

    /// The nodes that take jobs.
    pub fn active(&self, now: Moment) -> BTreeSet<NodeId> {
        let active = self.present(now).filter(|heartbeat| heartbeat.state == NodeState::Active);
        active.map(|heartbeat| heartbeat.member.node).collect()
    }

    /// How long ago each member was heard.
    pub fn silences(&self, now: Moment) -> BTreeMap<MemberId, Duration> {
        self.heard.iter().map(|(member, (_, at))| (*member, now.since(*at))).collect()
    }

    /// The status of each other node. `problem` describes what is wrong with the link to it.
    pub fn statuses(&self, now: Moment, problem: impl Fn(NodeId) -> Option<String>) -> Vec<PeerStatus> {
        let others = self.addresses().into_iter().filter(|(node, _)| *node != self.me);
        let status = |(node, address): (NodeId, Address)| {
            let heard = self.last_heartbeat(node);
            PeerStatus {
                node,
                address: Some(address.to_string()),
                state: heard.map_or(NodeState::Recovering, |(heartbeat, _)| heartbeat.state),
                load: heard.map_or_else(Default::default, |(heartbeat, _)| heartbeat.load),
                last_seen_ms: heard.map(|(_, at)| now.since(*at).as_millis() as u64),
                problem: problem(node),
            }
        };
        others.map(status).collect()
    }

    /// The HTTP address of each node.
    fn addresses(&self) -> BTreeMap<NodeId, Address> {
        if self.membership.is_empty() {
            return self.configured.clone();
        }
        let known = |node| self.membership.place_of(node).map(|place| (node, place.http.clone()));
        self.membership.nodes().into_iter().filter_map(known).collect()
    }

    /// The last heartbeat of the incarnation that a node id stands for.
    fn last_heartbeat(&self, node: NodeId) -> Option<&(Heartbeat, Moment)> {
        let named = self.membership.member_named(node);
        let is_named = |member: &MemberId| named.map_or(member.node == node, |named| named == *member);
        self.heard.iter().find(|(member, _)| is_named(member)).map(|(_, heard)| heard)
    }
}
