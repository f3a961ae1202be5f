//! Decides which peers get the heartbeat that is due, because heartbeats are most of an idle node's work.
//!
//! - The coordinator omits none, so that its link can stall for as long as possible without causing an election.
//! - A follower omits every second one while it has no news. A failure is detected no later for it, since the timeout
//!   runs from the last heartbeat.
//! - Two followers of the same coordinator exchange *sparse* heartbeats, from cluster version 12. Nothing waits for
//!   them, until either one loses the coordinator. What the next election will need is still sent immediately.

use std::collections::BTreeSet;
use std::time::Duration;

use image_cloud_base::id::{MemberId, NodeId};
use image_cloud_base::protocol::election::Heartbeat;
use image_cloud_base::protocol::heartbeat_acks::HeartbeatAcks;
use image_cloud_base::protocol::status::NodeState;

/// Nothing is omitted unless the suspicion timeout has room for this many heartbeats.
const MIN_HEARTBEATS_PER_TIMEOUT: u32 = 7;

/// The longest interval between sparse heartbeats. Released clients take 300 ms without a heartbeat for lost contact.
const MAX_SPARSE_INTERVAL: Duration = Duration::from_millis(250);

/// A sync that has taken this long is reported in every heartbeat. It is half of what elections regard as slow (E9).
const NOTABLE_SYNC_MS: u32 = 50;

#[derive(Debug)]
pub struct HeartbeatFilter {
    interval: Duration,
    may_omit: bool,
    /// The news in the previous heartbeat, if that was sent.
    previous: Option<Heartbeat>,
    /// The news in the last sparse heartbeat, and the number of heartbeats since.
    last_sparse: Option<(SparseNews, u32)>,
}

/// A change to any of these is sent to the other followers immediately.
#[derive(Debug, PartialEq, Eq)]
struct SparseNews {
    recipients: BTreeSet<NodeId>,
    state: NodeState,
    notable_sync_ms: Option<u32>,
    reachable: Vec<(MemberId, bool)>,
}

/// The recipients of one heartbeat.
#[derive(Clone, Debug)]
pub struct HeartbeatPlan {
    is_due: bool,
    sparse_peers: BTreeSet<NodeId>,
    is_sparse_due: bool,
    /// The time within which the next sparse heartbeat follows.
    pub sparse_interval: Duration,
}

/// The rate of the heartbeats on one link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HeartbeatRate {
    Full,
    Sparse,
}

impl HeartbeatPlan {
    /// Whether no peer gets this heartbeat.
    pub fn is_empty(&self) -> bool {
        !self.is_due && !self.is_sparse_due
    }

    /// Returns `None` if `peer` does not get this heartbeat.
    pub fn rate(&self, peer: NodeId) -> Option<HeartbeatRate> {
        match self.sparse_peers.contains(&peer) {
            true => self.is_sparse_due.then_some(HeartbeatRate::Sparse),
            false => self.is_due.then_some(HeartbeatRate::Full),
        }
    }
}

impl HeartbeatFilter {
    pub fn new(interval: Duration, suspicion: Duration) -> HeartbeatFilter {
        let may_omit = suspicion >= MIN_HEARTBEATS_PER_TIMEOUT * interval;
        HeartbeatFilter { interval, may_omit, previous: None, last_sparse: None }
    }

    /// Plans the heartbeat that is due. `followers` are the peers that follow this node's coordinator, and understand
    /// sparse heartbeats.
    pub fn plan(&mut self, heartbeat: &Heartbeat, acks: &HeartbeatAcks, followers: BTreeSet<NodeId>) -> HeartbeatPlan {
        let coordinator = heartbeat.coordinator.map(|coordinator| coordinator.node);
        let is_follower = coordinator.is_some_and(|coordinator| coordinator != heartbeat.member.node);
        let news = Some(Heartbeat { unix_ms: 0, sequence: 0, ..heartbeat.clone() });
        let is_due = !self.may_omit || !is_follower || self.previous != news;
        self.previous = news.filter(|_| is_due);

        let period = MAX_SPARSE_INTERVAL.div_duration_f64(self.interval) as u32;
        let mut sparse_peers = followers;
        sparse_peers.retain(|peer| is_follower && period > 1 && Some(*peer) != coordinator);
        let news = SparseNews {
            recipients: sparse_peers.clone(),
            state: heartbeat.state,
            notable_sync_ms: Some(heartbeat.disk_waits_ms).filter(|millis| *millis >= NOTABLE_SYNC_MS),
            reachable: acks.peers.iter().map(|ack| (ack.member, ack.is_reachable)).collect(),
        };
        let age =
            self.last_sparse.take().filter(|(last, _)| *last == news).map_or(0, |(_, age)| (age + 1) % period.max(1));
        self.last_sparse = Some((news, age));
        let is_sparse_due = age == 0 && !sparse_peers.is_empty();
        HeartbeatPlan { is_due, sparse_peers, is_sparse_due, sparse_interval: period * self.interval }
    }
}
