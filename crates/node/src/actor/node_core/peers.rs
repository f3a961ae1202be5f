//! The peer table, with the latest heartbeat from each peer.
//!
//! During a replacement, a node has two incarnations. Both send heartbeats, but the node ID refers to only one of them
//! (`Membership::member_named`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use image_cloud_base::id::{MemberId, NodeId};
use image_cloud_base::protocol::address::Address;
use image_cloud_base::protocol::election::Heartbeat;
use image_cloud_base::protocol::status::{NodeState, PeerStatus};
use image_cloud_base::time::Moment;
use image_cloud_core::membership::Membership;

/// A heartbeat older than this is stale.
const FRESH: Duration = Duration::from_millis(500);

/// This node's view of its peers.
pub struct Peers {
    me: NodeId,
    /// The configured nodes and their HTTP addresses. Used until a membership exists.
    configured: BTreeMap<NodeId, Address>,
    membership: Membership,
    /// The latest heartbeat from each member, with its arrival time.
    heard: BTreeMap<MemberId, (Heartbeat, Moment)>,
}

impl Peers {
    pub fn new(me: NodeId, configured: BTreeMap<NodeId, Address>) -> Peers {
        Peers { me, configured, membership: Membership::default(), heard: BTreeMap::new() }
    }

    /// The local node's ID.
    pub fn me(&self) -> NodeId {
        self.me
    }

    pub fn membership(&self) -> &Membership {
        &self.membership
    }

    /// Applies a new membership and discards the heartbeats of incarnations that are not in it.
    pub fn follow(&mut self, membership: Membership) {
        if !membership.is_empty() {
            self.heard.retain(|member, _| membership.places.contains_key(member));
        }
        self.membership = membership;
    }

    pub fn hear(&mut self, heartbeat: Heartbeat, at: Moment) {
        self.heard.insert(heartbeat.member, (heartbeat, at));
    }

    /// Whether `member` is the incarnation that its node ID currently refers to.
    pub fn is_current_incarnation(&self, member: MemberId) -> bool {
        self.membership.is_empty() || self.membership.member_named(member.node) == Some(member)
    }

    fn present(&self, now: Moment) -> impl Iterator<Item = &Heartbeat> {
        self.heard.values().filter(move |(_, at)| now.since(*at) < FRESH).map(|(heartbeat, _)| heartbeat)
    }

    pub fn is_anybody_there(&self, now: Moment) -> bool {
        self.present(now).next().is_some()
    }

    /// Returns the peers that accept jobs.
    pub fn active(&self, now: Moment) -> BTreeSet<NodeId> {
        let active = self.present(now).filter(|heartbeat| heartbeat.state == NodeState::Active);
        active.map(|heartbeat| heartbeat.member.node).collect()
    }

    /// Returns the time since each member's last heartbeat.
    pub fn silences(&self, now: Moment) -> BTreeMap<MemberId, Duration> {
        self.heard.iter().map(|(member, (_, at))| (*member, now.since(*at))).collect()
    }

    /// Returns the status of each peer. `problem` describes any fault in the connection to a peer.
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

    /// Returns the HTTP address of each node.
    fn addresses(&self) -> BTreeMap<NodeId, Address> {
        if self.membership.is_empty() {
            return self.configured.clone();
        }
        let known = |node| self.membership.place_of(node).map(|place| (node, place.http.clone()));
        self.membership.nodes().into_iter().filter_map(known).collect()
    }

    /// Returns the latest heartbeat from the current incarnation of `node`.
    fn last_heartbeat(&self, node: NodeId) -> Option<&(Heartbeat, Moment)> {
        let named = self.membership.member_named(node);
        let is_named = |member: &MemberId| named.map_or(member.node == node, |named| named == *member);
        self.heard.iter().find(|(member, _)| is_named(member)).map(|(_, heard)| heard)
    }
}
