//! What this node knows about its peers, and which of them can lead (rule E5 in `mod.rs`).
//!
//! A heartbeat proves only one direction of a link, so each heartbeat also acknowledges those that its sender receives.
//! A peer is *reachable* if its heartbeats arrive, it acknowledges this node's heartbeats promptly, and its disk is not
//! hung. Each node advertises the peers that it reaches, so the other nodes know whether it would have a quorum.
//!
//! An acknowledgment carries an *echo*: the send time of the acknowledged heartbeat, plus the time since that heartbeat
//! arrived. The original sender subtracts the echo from its own clock to get the round trip.
//!
//! A node of release 0.7 or 0.8 sends no acknowledgments until it has applied its cluster's version entry. It is then
//! assumed to have a quorum.
//!
//! A peer's *report* is what its heartbeats say. A [`MemberId`] names one *incarnation* of a node, i.e. the node with
//! one particular data directory. The *lease* is the time for which a Raft heartbeat keeps followers from voting.

use std::time::Duration;

use image_cloud_protocol::election::{ElectionCause, Heartbeat};
use image_cloud_protocol::heartbeat_acks::{HeartbeatAcks, PeerAck};
use image_cloud_protocol::id::{LogPosition, MemberId, NodeId, NodeLoad};
use image_cloud_protocol::membership::majority;
use image_cloud_protocol::status::NodeState;
use image_cloud_protocol::time::MonotonicTime;

use super::Election;
use super::slow_disks::{SlowEntry, SyncHistory};

/// By default, Raft sends this many heartbeats per lease. Round trips within one interval keep the lease valid at all
/// times. With longer ones, a leader still works, but its writes wait for the lease.
pub(super) const RAFT_HEARTBEATS_PER_LEASE: u32 = 3;

/// Why and since when a peer is suspected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct PeerSuspicion {
    pub cause: ElectionCause,
    pub since: MonotonicTime,
}

/// What a voter's heartbeats say.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct PeerElectionStatus {
    pub member: MemberId,
    pub load: NodeLoad,
    pub state: NodeState,
    pub last_log: LogPosition,
    pub disk: SyncHistory,
    /// The last log entry that the peer was slow to sync.
    pub slow_entry: SlowEntry,
    /// `None` if the peer sends no acknowledgments.
    links: Option<PeerLinks>,
}

/// What a voter's acknowledgments say.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct PeerLinks {
    /// When the acknowledgments started to arrive. `None` if none has arrived since the peer was last suspected.
    acks_arriving_since: Option<MonotonicTime>,
    /// When the latest acknowledgment was sent, by the peer's clock.
    sent_at: MonotonicTime,
    /// When the latest acknowledgment arrived, by the local clock.
    received_at: MonotonicTime,
    outbound: OutboundLink,
    /// The members that the peer reports as reachable.
    reaches: Vec<MemberId>,
}

/// Whether this node's heartbeats arrive at a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum OutboundLink {
    Down,
    Up { round_trip: Duration },
}

impl OutboundLink {
    /// Returns the state of a link on which the peer has acknowledged this node's heartbeats with `ack`.
    fn from_ack(now: MonotonicTime, ack: &PeerAck) -> OutboundLink {
        // Without an echo, the round trip cannot be measured, and counts as zero.
        let round_trip = ack.echo.map_or(Duration::ZERO, |echo| now.since(echo));
        OutboundLink::Up { round_trip }
    }

    fn round_trip(self) -> Option<Duration> {
        match self {
            OutboundLink::Down => None,
            OutboundLink::Up { round_trip } => Some(round_trip),
        }
    }
}

impl Election {
    /// Whether this node suspects that `node` has failed.
    pub fn suspects(&self, node: NodeId) -> bool {
        self.suspected.contains_key(&node)
    }

    pub(super) fn forget_peer(&mut self, node: NodeId) {
        self.suspected.remove(&node);
        self.peer_reports.remove(&node);
        self.responses.remove(&node);
        self.clear_verdicts(node);
    }

    pub(super) fn record_acks(&mut self, now: MonotonicTime, from: MemberId, acks: Option<&HeartbeatAcks>) {
        let Some(report) = self.peer_reports.get_mut(&from.node) else { return };
        if report.member != from {
            return;
        }
        let Some(acks) = acks else {
            report.links = None;
            return;
        };
        let acks_arriving_since = report.links.as_ref().and_then(|links| links.acks_arriving_since).unwrap_or(now);
        let ack_of_this_node = acks.peers.iter().find(|ack| ack.member == self.settings.me);
        let outbound = ack_of_this_node.map_or(OutboundLink::Down, |ack| OutboundLink::from_ack(now, ack));
        report.links = Some(PeerLinks {
            acks_arriving_since: Some(acks_arriving_since),
            sent_at: acks.sent_at,
            received_at: now,
            outbound,
            reaches: acks.peers.iter().filter(|ack| ack.is_reachable).map(|ack| ack.member).collect(),
        });
    }

    /// Returns the acknowledgments for a heartbeat that is sent at `now`.
    pub fn heartbeat_acks(&self, now: MonotonicTime) -> HeartbeatAcks {
        let senders = self.peer_reports.values().filter(|report| self.receives_heartbeats_from(report.member.node));
        HeartbeatAcks::new(now, senders.map(|report| self.ack_for(now, report)).collect())
    }

    fn receives_heartbeats_from(&self, node: NodeId) -> bool {
        if !self.suspects(node) {
            return true;
        }
        // A leader that is suspected because its appends are missing may still be sending heartbeats. `suspect` clears
        // `acks_arriving_since`, so it is set only if a heartbeat arrived after the suspicion began.
        self.links(node).is_some_and(|links| links.acks_arriving_since.is_some())
    }

    fn ack_for(&self, now: MonotonicTime, report: &PeerElectionStatus) -> PeerAck {
        let echo = report.links.as_ref().map(|links| links.sent_at + now.since(links.received_at));
        let max_round_trip = self.settings.lease / RAFT_HEARTBEATS_PER_LEASE;
        let is_prompt = match &report.links {
            Some(links) => links.outbound.round_trip().is_some_and(|round_trip| round_trip < max_round_trip),
            // A peer that sends no acknowledgments cannot be measured, and is assumed to be prompt.
            None => true,
        };
        let is_reachable = is_prompt && !report.disk.is_hung();
        PeerAck::new(report.member, echo, is_reachable)
    }

    /// Returns the time in which a majority acknowledges this node's heartbeats, if one does.
    pub fn quorum_round_trip(&self) -> Option<Duration> {
        let own_round_trip = Duration::ZERO;
        let mut round_trips: Vec<Duration> = self
            .trusted_peers()
            .filter_map(|report| report.links.as_ref()?.outbound.round_trip())
            .chain([own_round_trip])
            .collect();
        round_trips.sort_unstable();
        let slowest_in_majority = majority(self.nodes().len()) - 1;
        round_trips.get(slowest_in_majority).copied()
    }

    pub(super) fn record_report(&mut self, now: MonotonicTime, heartbeat: &Heartbeat) {
        let Heartbeat { member, load, state, last_log, disk_waits_ms, .. } = *heartbeat;
        let previous = self.peer_reports.remove(&member.node);
        let mut report = match previous {
            Some(previous) if previous.member == member => PeerElectionStatus { load, state, last_log, ..previous },
            // This is the first heartbeat of this incarnation.
            _ => PeerElectionStatus {
                member,
                load,
                state,
                last_log,
                disk: SyncHistory::default(),
                slow_entry: SlowEntry::None,
                links: None,
            },
        };
        report.disk.record(now, Duration::from_millis(disk_waits_ms.into()));
        report.slow_entry.record(now, &report.disk, last_log, &self.settings);
        self.peer_reports.insert(member.node, report);
    }

    pub(super) fn suspect(&mut self, now: MonotonicTime, node: NodeId, cause: ElectionCause) {
        self.suspected.entry(node).or_insert(PeerSuspicion { cause, since: now });
        if let Some(links) = self.peer_reports.get_mut(&node).and_then(|report| report.links.as_mut()) {
            links.acks_arriving_since = None;
        }
    }

    /// Returns the voters that have sent a heartbeat since this process started, and are not suspected.
    pub(super) fn trusted_peers(&self) -> impl Iterator<Item = &PeerElectionStatus> {
        self.peer_reports.values().filter(|report| !self.suspects(report.member.node))
    }

    /// Whether the peer reports that it reaches a majority.
    pub(super) fn reaches_majority(&self, node: NodeId) -> bool {
        let is_link_assumed = |_| false;
        self.reaches_majority_assuming(node, is_link_assumed)
    }

    /// Whether the peer's links were reported within the last heartbeat timeout. This node reads no heartbeats
    /// during a process pause or a simulated failure, so right afterward even a healthy peer's report is out of date.
    pub(super) fn is_report_current(&self, now: MonotonicTime, node: NodeId) -> bool {
        self.links(node).is_none_or(|links| now.since(links.received_at) < self.settings.heartbeat_timeout)
    }

    /// Whether heartbeats pass between this node and the peer in both directions, as far as is known.
    pub(super) fn is_linked(&self, peer: &PeerElectionStatus) -> bool {
        let does_outbound_work = peer.links.as_ref().is_none_or(|links| links.outbound != OutboundLink::Down);
        let does_inbound_work = !self.suspects(peer.member.node);
        does_outbound_work && does_inbound_work
    }

    fn links(&self, node: NodeId) -> Option<&PeerLinks> {
        self.peer_reports.get(&node)?.links.as_ref()
    }

    /// An optimistic version of `reaches_majority`, for a peer that has just responded to this node's election query.
    ///
    /// The peer's report can be a few heartbeats old, so it may lack new links. The peer is therefore assumed to reach
    /// this node, and any node that has only just appeared. If the peer itself has just appeared, all its links are
    /// assumed to work.
    pub(super) fn may_reach_majority(&self, now: MonotonicTime, node: NodeId) -> bool {
        if self.has_just_appeared(now, node) {
            return true;
        }
        let is_link_assumed = |other| other == self.local_id() || self.has_just_appeared(now, other);
        self.reaches_majority_assuming(node, is_link_assumed)
    }

    /// Whether the node's acknowledgments started to arrive, or resumed, within the last heartbeat timeout.
    fn has_just_appeared(&self, now: MonotonicTime, node: NodeId) -> bool {
        let appeared_at = self.links(node).and_then(|links| links.acks_arriving_since);
        appeared_at.is_some_and(|appeared_at| now.since(appeared_at) < self.settings.heartbeat_timeout)
    }

    /// Whether the peer reaches a majority, counting itself, the nodes that it reports, and any assumed ones.
    fn reaches_majority_assuming(&self, node: NodeId, is_link_assumed: impl Fn(NodeId) -> bool) -> bool {
        // A peer that sends no acknowledgments is assumed to have a quorum.
        let Some(links) = self.links(node) else { return true };
        let nodes = self.nodes();
        // A reported link to a suspected coordinator does not count: the peer may not have noticed the failure yet.
        let failed_coordinator =
            self.latest_leadership.map(|latest| latest.node).filter(|coordinator| self.suspects(*coordinator));
        let mut reached = 0;
        for &other in &nodes {
            let is_reported = links.reaches.iter().any(|member| member.node == other);
            let has_link = is_reported && Some(other) != failed_coordinator;
            if other == node || is_link_assumed(other) || has_link {
                reached += 1;
            }
        }
        reached >= majority(nodes.len())
    }

    /// Whether a peer can sync a vote, and is known to reach a majority even without this node.
    pub(super) fn has_possible_successor(&self) -> bool {
        let any_node = |_| true;
        self.trusted_peers()
            .any(|report| !report.disk.is_hung() && self.has_majority_without_this_node(report, any_node))
    }

    /// Whether the peer is known to reach a majority of nodes that satisfy `condition`, without this node. Unlike
    /// `reaches_majority`, this needs evidence, so it is false for a peer that sends no acknowledgments.
    pub(super) fn has_majority_without_this_node(
        &self,
        report: &PeerElectionStatus,
        condition: impl Fn(NodeId) -> bool,
    ) -> bool {
        let Some(links) = &report.links else { return false };
        let others = links.reaches.iter().filter(|member| **member != self.settings.me && condition(member.node));
        let count_with_peer = others.count() + 1;
        count_with_peer >= majority(self.nodes().len())
    }
}
