//! What a client has learned about one node. All its requests share this.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::time::Duration;

use image_cloud_base::id::NodeId;
use image_cloud_base::time::Moment;
use parking_lot::Mutex;

use super::error::AttemptError;

/// How long a placed job may take to show up in the node's load.
const LOAD_DELAY: Duration = Duration::from_millis(50);
/// How long placements are remembered: longer than any announcement may hang.
const PLACED_SPAN: Duration = Duration::from_secs(2);
/// The most placements that are remembered per node.
const PLACED_LIMIT: usize = 4096;

/// How a node answers announcements.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Health {
    /// Within the announce timeout.
    Answers = 0,
    /// The present announcement takes longer than the announce timeout.
    Late = 1,
    /// The last announcement hung or its connection failed.
    Silent = 2,
}

pub(crate) struct KnownNode {
    pub url: String,
    id: AtomicU64,
    health: AtomicU8,
    /// Why the node did not answer the last query; none if it did.
    pub failure: Mutex<Option<AttemptError>>,
    /// When this client recently placed jobs on the node, oldest first.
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

    /// The node's id, configured or learned from its answers.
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

    /// Records that this client placed a job on the node at `moment`.
    pub fn place(&self, moment: Moment) {
        let mut placed = self.placed.lock();
        while placed.len() >= PLACED_LIMIT || placed.front().is_some_and(|&first| moment.since(first) > PLACED_SPAN) {
            placed.pop_front();
        }
        placed.push_back(moment);
    }

    /// The node was asked for its load at `asked`. Counts this client's jobs that the answer may leave out: those placed since then, and
    /// those that were still on their way to the node.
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
