//! Decides which peers get the heartbeat that is due, because heartbeats are most of an idle node's work.
//!
//! - The coordinator sends every heartbeat. Followers start an election when its heartbeats stop for too long, so
//!   omitting one would leave less of that timeout for network delays.
//! - A follower omits every second heartbeat while the contents stay the same. That does not delay the detection of a
//!   failure, because the timeout runs from the last heartbeat. This still counts as the *full rate*.
//! - Two followers of the same coordinator exchange only *sparse* heartbeats, about four per
//!   second. Followers do not depend on each other until one of them loses the coordinator. A change that the next
//!   election will need (`ElectionFacts`) is still sent immediately.

use std::collections::BTreeSet;
use std::time::Duration;

use image_cloud_protocol::election::Heartbeat;
use image_cloud_protocol::heartbeat_acks::HeartbeatAcks;
use image_cloud_protocol::id::{MemberId, NodeId};
use image_cloud_protocol::status::NodeState;

/// A follower omits repeated heartbeats only if the timeout after which peers suspect it spans this many intervals.
const MIN_HEARTBEATS_PER_TIMEOUT: u32 = 7;

/// The longest interval between sparse heartbeats. It stays below 300 ms, because released clients take a longer gap
/// to mean that two nodes have lost contact.
const MAX_SPARSE_INTERVAL: Duration = Duration::from_millis(250);

/// An fsync that has been pending this long is reported immediately. At twice this time, it can start to extend the
/// election timeouts (`election/slow_disks.rs`).
const MIN_LONG_FSYNC_MS: u32 = 50;

#[derive(Debug)]
pub struct HeartbeatFilter {
    interval: Duration,
    may_omit_repeats: bool,
    /// The previous heartbeat, without its timestamp and sequence number.
    previous: Option<Heartbeat>,
    was_previous_omitted: bool,
    /// The facts in the last sparse heartbeat.
    last_sent_facts: Option<ElectionFacts>,
    heartbeats_since_sparse: u32,
}

/// What the other followers need to know for the next election. Any change is sent to them immediately.
#[derive(Debug, PartialEq, Eq)]
struct ElectionFacts {
    recipients: BTreeSet<NodeId>,
    state: NodeState,
    long_fsync_ms: Option<u32>,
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
    pub fn new(interval: Duration, suspicion_timeout: Duration) -> HeartbeatFilter {
        let may_omit_repeats = suspicion_timeout >= MIN_HEARTBEATS_PER_TIMEOUT * interval;
        HeartbeatFilter {
            interval,
            may_omit_repeats,
            previous: None,
            was_previous_omitted: false,
            last_sent_facts: None,
            heartbeats_since_sparse: 0,
        }
    }

    /// Plans the heartbeat that is due. `followers` are the peers that follow this node's coordinator.
    pub fn plan(&mut self, heartbeat: &Heartbeat, acks: &HeartbeatAcks, followers: BTreeSet<NodeId>) -> HeartbeatPlan {
        let coordinator = heartbeat.coordinator.map(|coordinator| coordinator.node);
        let is_follower = coordinator.is_some_and(|coordinator| coordinator != heartbeat.member.node);

        let is_full_rate_due = self.advance_full_rate(heartbeat, is_follower);

        // The other followers get one heartbeat per sparse period. The coordinator stays at the full rate.
        let heartbeats_per_period = MAX_SPARSE_INTERVAL.div_duration_f64(self.interval) as u32;
        let mut sparse_peers = if is_follower && heartbeats_per_period > 1 { followers } else { BTreeSet::new() };
        if let Some(coordinator) = coordinator {
            sparse_peers.remove(&coordinator);
        }

        let is_fsync_long = heartbeat.disk_waits_ms >= MIN_LONG_FSYNC_MS;
        let facts = ElectionFacts {
            recipients: sparse_peers.clone(),
            state: heartbeat.state,
            long_fsync_ms: is_fsync_long.then_some(heartbeat.disk_waits_ms),
            reachable: acks.peers.iter().map(|ack| (ack.member, ack.is_reachable)).collect(),
        };
        let starts_period = self.advance_sparse_period(facts, heartbeats_per_period);
        let is_sparse_due = starts_period && !sparse_peers.is_empty();
        HeartbeatPlan {
            is_full_rate_due,
            sparse_peers,
            is_sparse_due,
            sparse_interval: heartbeats_per_period * self.interval,
        }
    }

    /// Records a heartbeat, and returns whether the peers at the full rate get it.
    fn advance_full_rate(&mut self, heartbeat: &Heartbeat, is_follower: bool) -> bool {
        let contents = Heartbeat { unix_ms: 0, sequence: 0, ..heartbeat.clone() };
        let is_repeat = self.previous.as_ref() == Some(&contents);
        let should_omit = self.may_omit_repeats && is_follower && is_repeat && !self.was_previous_omitted;
        self.previous = Some(contents);
        self.was_previous_omitted = should_omit;
        !should_omit
    }

    /// Counts a heartbeat, and returns whether it starts a new sparse period. Changed facts end a period early.
    fn advance_sparse_period(&mut self, facts: ElectionFacts, heartbeats_per_period: u32) -> bool {
        let have_facts_changed = self.last_sent_facts.as_ref() != Some(&facts);
        self.last_sent_facts = Some(facts);
        self.heartbeats_since_sparse += 1;
        let starts_period = have_facts_changed || self.heartbeats_since_sparse >= heartbeats_per_period;
        if starts_period {
            self.heartbeats_since_sparse = 0;
        }
        starts_period
    }
}

#[cfg(test)]
mod tests {
    use image_cloud_protocol::id::{LogPosition, NodeLoad, Term};
    use image_cloud_protocol::status::ElectedCoordinator;
    use image_cloud_protocol::time::MonotonicTime;

    use super::*;

    /// Returns which of ten heartbeats, 50 ms apart, `peer` gets from `sender`. Node 1 is the coordinator.
    /// The sender reports `fsync_ms` from heartbeat 3 on.
    fn delivered(sender: u64, peer: u16, timeout_ms: u64, fsync_ms: u32) -> Vec<u64> {
        let mut filter = HeartbeatFilter::new(Duration::from_millis(50), Duration::from_millis(timeout_ms));
        let acks = HeartbeatAcks::new(MonotonicTime(0), Vec::new());
        let mut sequences = Vec::new();
        for sequence in 0..10 {
            let heartbeat = Heartbeat {
                member: MemberId::from(sender),
                sequence,
                state: NodeState::Active,
                load: NodeLoad::default(),
                pressure: NodeLoad::default(),
                workers: 1,
                jobs_accepted: 0,
                unix_ms: 50 * sequence,
                disk_waits_ms: if sequence < 3 { 0 } else { fsync_ms },
                last_log: LogPosition::default(),
                coordinator: Some(ElectedCoordinator { term: Term(4), node: NodeId(1) }),
            };
            let plan = filter.plan(&heartbeat, &acks, [NodeId(1), NodeId(3)].into());
            assert_eq!(plan.sparse_interval, Duration::from_millis(250));
            if plan.rate(NodeId(peer)).is_some() {
                sequences.push(sequence);
            }
        }
        sequences
    }

    #[test]
    fn only_a_follower_with_a_long_timeout_omits_repeats() {
        assert_eq!(delivered(1, 3, 350, 0).len(), 10);
        assert_eq!(delivered(2, 1, 349, 0).len(), 10);
        assert_eq!(delivered(2, 1, 350, 0), [0, 2, 4, 6, 8]);
        assert_eq!(delivered(2, 1, 350, 1), [0, 2, 3, 5, 7, 9]);
    }

    #[test]
    fn long_fsync_ends_the_sparse_period_between_followers() {
        assert_eq!(delivered(2, 3, 350, 49), [0, 5]);
        assert_eq!(delivered(2, 3, 350, 50), [0, 3, 8]);
    }
}
