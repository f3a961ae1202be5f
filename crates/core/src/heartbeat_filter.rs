//! Decides which peers get the heartbeat that is due, because heartbeats are most of an idle node's work.
//!
//! - The coordinator sends every heartbeat, so that its link can stall for as long as possible without causing an
//!   election.
//! - A follower omits every second heartbeat while the contents stay the same. That does not delay the detection of a
//!   failure, because the timeout runs from the last heartbeat.
//! - From cluster version 12, two followers of the same coordinator exchange only *sparse* heartbeats, about four per
//!   second. Followers do not depend on each other until one of them loses the coordinator. A change that the next
//!   election will need (`SparseNews`) is still sent immediately.

use std::collections::BTreeSet;
use std::time::Duration;

use image_cloud_base::id::{MemberId, NodeId};
use image_cloud_base::protocol::election::Heartbeat;
use image_cloud_base::protocol::heartbeat_acks::HeartbeatAcks;
use image_cloud_base::protocol::status::NodeState;

/// A follower omits repeated heartbeats only if the timeout after which peers suspect it spans this many intervals.
const MIN_HEARTBEATS_PER_TIMEOUT: u32 = 7;

/// The longest interval between sparse heartbeats. It stays below 300 ms, after which released clients consider two
/// nodes to have lost contact.
const MAX_SPARSE_INTERVAL: Duration = Duration::from_millis(250);

/// An fsync that has been pending this long is reported immediately. Elections start to allow for a disk at twice this
/// time (`election/slow_disks.rs`).
const NOTABLE_SYNC_MS: u32 = 50;

#[derive(Debug)]
pub struct HeartbeatFilter {
    interval: Duration,
    may_omit: bool,
    /// The previous heartbeat without its timestamp and sequence number, or `None` if it was omitted.
    previous: Option<Heartbeat>,
    /// The news in the last sparse heartbeat.
    last_sparse_news: Option<SparseNews>,
    heartbeats_since_sparse: u32,
}

/// A change to any of these is sent to the other followers immediately.
#[derive(Debug, PartialEq, Eq)]
struct SparseNews {
    recipients: BTreeSet<NodeId>,
    state: NodeState,
    notable_sync_ms: Option<u32>,
    /// Each acknowledged peer, and whether it is reachable.
    reachable: Vec<(MemberId, bool)>,
}

/// The recipients of one heartbeat.
#[derive(Clone, Debug)]
pub struct HeartbeatPlan {
    /// Whether the peers at the full rate get this heartbeat.
    is_full_rate_due: bool,
    sparse_peers: BTreeSet<NodeId>,
    /// Whether `sparse_peers` get this heartbeat.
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
        !self.is_full_rate_due && !self.is_sparse_due
    }

    /// Returns `None` if `peer` does not get this heartbeat.
    pub fn rate(&self, peer: NodeId) -> Option<HeartbeatRate> {
        if self.sparse_peers.contains(&peer) {
            self.is_sparse_due.then_some(HeartbeatRate::Sparse)
        } else {
            self.is_full_rate_due.then_some(HeartbeatRate::Full)
        }
    }
}

impl HeartbeatFilter {
    pub fn new(interval: Duration, suspicion: Duration) -> HeartbeatFilter {
        let may_omit = suspicion >= MIN_HEARTBEATS_PER_TIMEOUT * interval;
        HeartbeatFilter { interval, may_omit, previous: None, last_sparse_news: None, heartbeats_since_sparse: 0 }
    }

    /// Plans the heartbeat that is due. `followers` are the peers that follow this node's coordinator, and understand
    /// sparse heartbeats.
    pub fn plan(&mut self, heartbeat: &Heartbeat, acks: &HeartbeatAcks, followers: BTreeSet<NodeId>) -> HeartbeatPlan {
        let coordinator = heartbeat.coordinator.map(|coordinator| coordinator.node);
        let is_follower = coordinator.is_some_and(|coordinator| coordinator != heartbeat.member.node);

        let is_full_rate_due = self.advance_full_rate(heartbeat, is_follower);

        // The other followers get one in every `period` heartbeats. The coordinator stays at the full rate.
        let period = MAX_SPARSE_INTERVAL.div_duration_f64(self.interval) as u32;
        let mut sparse_peers = if is_follower && period > 1 { followers } else { BTreeSet::new() };
        if let Some(coordinator) = coordinator {
            sparse_peers.remove(&coordinator);
        }

        let is_sync_notable = heartbeat.disk_waits_ms >= NOTABLE_SYNC_MS;
        let news = SparseNews {
            recipients: sparse_peers.clone(),
            state: heartbeat.state,
            notable_sync_ms: is_sync_notable.then_some(heartbeat.disk_waits_ms),
            reachable: acks.peers.iter().map(|ack| (ack.member, ack.is_reachable)).collect(),
        };
        let starts_period = self.advance_sparse_period(news, period);
        let is_sparse_due = starts_period && !sparse_peers.is_empty();
        HeartbeatPlan { is_full_rate_due, sparse_peers, is_sparse_due, sparse_interval: period * self.interval }
    }

    /// Records a heartbeat, and returns whether the peers at the full rate get it.
    fn advance_full_rate(&mut self, heartbeat: &Heartbeat, is_follower: bool) -> bool {
        let contents = Heartbeat { unix_ms: 0, sequence: 0, ..heartbeat.clone() };
        let is_repeat = self.previous.as_ref() == Some(&contents);
        if self.may_omit && is_follower && is_repeat {
            // The next heartbeat will not count as a repeat, so two in a row are never omitted.
            self.previous = None;
            return false;
        }
        self.previous = Some(contents);
        true
    }

    /// Counts a heartbeat, and returns whether it starts a new sparse period. A period ends after `period` heartbeats,
    /// or earlier if the news has changed.
    fn advance_sparse_period(&mut self, news: SparseNews, period: u32) -> bool {
        let has_news = self.last_sparse_news.as_ref() != Some(&news);
        self.last_sparse_news = Some(news);
        self.heartbeats_since_sparse += 1;
        let starts_period = has_news || self.heartbeats_since_sparse >= period;
        if starts_period {
            self.heartbeats_since_sparse = 0;
        }
        starts_period
    }
}
