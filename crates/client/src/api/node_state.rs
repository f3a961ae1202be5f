//! Per-node state shared by all of a client's requests.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::time::Duration;

use image_cloud_base::id::NodeId;
use image_cloud_base::time::Moment;
use parking_lot::Mutex;

use super::error::AttemptError;

/// Maximum time for a placed job to appear in the node's reported load.
const LOAD_DELAY: Duration = Duration::from_millis(50);
/// How long placements are retained. Longer than any announcement can hang.
const PLACED_SPAN: Duration = Duration::from_secs(2);
/// Maximum number of placements retained per node.
const PLACED_LIMIT: usize = 4096;

/// A node's responsiveness to announcements.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Health {
    /// The node responds within the announce timeout.
    Answers = 0,
    /// The current announcement has exceeded the announce timeout.
    Late = 1,
    /// The last announcement hung or its connection failed.
    Silent = 2,
}

pub(crate) struct KnownNode {
    pub url: String,
    id: AtomicU64,
    health: AtomicU8,
    /// The error from the last query, or `None` if it succeeded.
    pub failure: Mutex<Option<AttemptError>>,
    /// Times of this client's recent job placements on the node, oldest first.
    placed: Mutex<VecDeque<Moment>>,
}

impl KnownNode {
    pub fn new(url: String, id: Option<NodeId>) -> Self {
        let id = AtomicU64::new(id.map_or(0, |id| u64::from(id.0)));
        KnownNode {
            url,
            id,
            health: AtomicU8::new(Health::Answers as u8),
            failure: Mutex::default(),
            placed: Mutex::default(),
        }
    }

    /// Returns the node's ID, either configured or taken from its responses.
    pub fn id(&self) -> Option<NodeId> {
        match self.id.load(Ordering::Relaxed) {
            0 => None,
            id => Some(NodeId(id as u16)),
        }
    }

    pub fn learn_id(&self, id: NodeId) {
        self.id.store(u64::from(id.0), Ordering::Relaxed);
    }

    pub fn health(&self) -> Health {
        match self.health.load(Ordering::Relaxed) {
            0 => Health::Answers,
            1 => Health::Late,
            _ => Health::Silent,
        }
    }

    pub fn set_health(&self, health: Health) {
        self.health.store(health as u8, Ordering::Relaxed);
    }

    /// Records that this client placed a job on the node.
    pub fn place(&self, moment: Moment) {
        let mut placed = self.placed.lock();
        while placed.len() >= PLACED_LIMIT || placed.front().is_some_and(|&first| moment.since(first) > PLACED_SPAN) {
            placed.pop_front();
        }
        placed.push_back(moment);
    }

    /// Counts this client's jobs that may be missing from a load report requested at `queried_at`: those placed since
    /// then and those that were still in transit.
    pub fn uncovered(&self, asked: Moment) -> u64 {
        let placed = self.placed.lock();
        let since = asked - LOAD_DELAY;
        placed.iter().rev().take_while(|&&moment| moment >= since).count() as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jobs_count_until_the_reported_load_includes_them() {
        let node = KnownNode::new("http://127.0.0.1:1".into(), None);
        for milliseconds in [1000, 1090, 1100, 1200] {
            node.place(Moment::from_millis(milliseconds));
        }
        assert_eq!(node.uncovered(Moment::from_millis(1000)), 4);
        assert_eq!(node.uncovered(Moment::from_millis(1130)), 3, "placed 40 ms before: on its way");
        assert_eq!(node.uncovered(Moment::from_millis(1300)), 0);
    }

    #[test]
    fn old_placements_are_forgotten() {
        let node = KnownNode::new("http://127.0.0.1:1".into(), None);
        (0..100_000).for_each(|_| node.place(Moment::from_millis(5)));
        assert_eq!(node.uncovered(Moment::default()), PLACED_LIMIT as u64);
        node.place(Moment::from_millis(60_000));
        assert_eq!(node.uncovered(Moment::default()), 1);
    }
}
