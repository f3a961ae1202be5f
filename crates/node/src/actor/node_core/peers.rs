//! The peer table, with the latest heartbeat from each peer.
//!
//! While a node is being replaced, two members share its node ID: the old and the new *incarnation*. Both send
//! heartbeats, but the node ID refers to only one of them, the current incarnation (`Membership::resolve_member`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use image_cloud_core::membership::Membership;
use image_cloud_protocol::address::HostAndPort;
use image_cloud_protocol::election::Heartbeat;
use image_cloud_protocol::id::{MemberId, NodeId, NodeLoad};
use image_cloud_protocol::status::{ElectedCoordinator, NodeState, PeerStatus};
use image_cloud_protocol::time::MonotonicTime;

/// A heartbeat older than this is stale.
const HEARTBEAT_TTL: Duration = Duration::from_millis(500);

/// This node's view of its peers.
pub struct KnownPeers {
    me: NodeId,
    /// The configured nodes and their HTTP addresses. Used until a membership exists.
    configured: BTreeMap<NodeId, HostAndPort>,
    membership: Membership,
    /// The latest heartbeat from each member.
    heartbeats: BTreeMap<MemberId, ReceivedHeartbeat>,
}

struct ReceivedHeartbeat {
    heartbeat: Heartbeat,
    received_at: MonotonicTime,
}

impl KnownPeers {
    pub(crate) fn new(me: NodeId, configured: BTreeMap<NodeId, HostAndPort>) -> KnownPeers {
        KnownPeers { me, configured, membership: Membership::default(), heartbeats: BTreeMap::new() }
    }

    /// The local node's ID.
    pub(crate) fn me(&self) -> NodeId {
        self.me
    }

    pub fn membership(&self) -> &Membership {
        &self.membership
    }

    /// Applies a new membership and discards the heartbeats of incarnations that are not in it.
    pub(crate) fn set_membership(&mut self, membership: Membership) {
        if !membership.is_empty() {
            self.heartbeats.retain(|member, _| membership.addresses.contains_key(member));
        }
        self.membership = membership;
    }

    pub(crate) fn record_heartbeat(&mut self, heartbeat: Heartbeat, received_at: MonotonicTime) {
        self.heartbeats.insert(heartbeat.member, ReceivedHeartbeat { heartbeat, received_at });
    }

    /// Whether `member` is the incarnation that its node ID currently refers to. Until a membership exists, every
    /// incarnation counts as current.
    pub(crate) fn is_current_incarnation(&self, member: MemberId) -> bool {
        self.membership.is_empty() || self.membership.resolve_member(member.node) == Some(member)
    }

    fn fresh_heartbeats(&self, now: MonotonicTime) -> impl Iterator<Item = &Heartbeat> {
        self.heartbeats
            .values()
            .filter(move |latest| now.since(latest.received_at) < HEARTBEAT_TTL)
            .map(|latest| &latest.heartbeat)
    }

    pub(crate) fn has_reachable_peer(&self, now: MonotonicTime) -> bool {
        self.fresh_heartbeats(now).next().is_some()
    }

    /// Returns the peers that accept jobs.
    pub(crate) fn active(&self, now: MonotonicTime) -> BTreeSet<NodeId> {
        let active = self.fresh_heartbeats(now).filter(|heartbeat| heartbeat.state == NodeState::Active);
        active.map(|heartbeat| heartbeat.member.node).collect()
    }

    /// Returns the peers whose latest heartbeat named this coordinator.
    pub(super) fn followers_of(&self, coordinator: ElectedCoordinator) -> BTreeSet<NodeId> {
        let heartbeats = self.heartbeats.values().map(|latest| &latest.heartbeat);
        let following = heartbeats.filter(|heartbeat| heartbeat.coordinator == Some(coordinator));
        following.map(|heartbeat| heartbeat.member.node).collect()
    }

    /// Returns the time since each member's last heartbeat.
    pub(crate) fn heartbeat_ages(&self, now: MonotonicTime) -> BTreeMap<MemberId, Duration> {
        self.heartbeats.iter().map(|(member, latest)| (*member, now.since(latest.received_at))).collect()
    }

    /// Returns the status of each peer. `problem` describes any fault in the connection to a peer.
    pub(crate) fn statuses(&self, now: MonotonicTime, problem: impl Fn(NodeId) -> Option<String>) -> Vec<PeerStatus> {
        let mut statuses = Vec::new();
        for (node, address) in self.addresses() {
            if node == self.me {
                continue;
            }
            // A peer counts as Recovering until its first heartbeat arrives.
            let mut status = PeerStatus {
                node,
                address: Some(address.to_string()),
                state: NodeState::Recovering,
                load: NodeLoad::default(),
                last_seen_ms: None,
                problem: problem(node),
            };
            if let Some(ReceivedHeartbeat { heartbeat, received_at }) = self.last_heartbeat(node) {
                status.state = heartbeat.state;
                status.load = heartbeat.load;
                status.last_seen_ms = Some(now.since(*received_at).as_millis() as u64);
            }
            statuses.push(status);
        }
        statuses
    }

    /// Returns the HTTP address of each node.
    fn addresses(&self) -> BTreeMap<NodeId, HostAndPort> {
        if self.membership.is_empty() {
            return self.configured.clone();
        }
        let http_address = |node| self.membership.addresses_of(node).map(|addresses| (node, addresses.http.clone()));
        self.membership.nodes().into_iter().filter_map(http_address).collect()
    }

    /// Returns the latest heartbeat from the current incarnation of `node`, or from any if the node is not a member.
    fn last_heartbeat(&self, node: NodeId) -> Option<&ReceivedHeartbeat> {
        match self.membership.resolve_member(node) {
            Some(current) => self.heartbeats.get(&current),
            None => self.heartbeats.values().find(|latest| latest.heartbeat.member.node == node),
        }
    }
}
