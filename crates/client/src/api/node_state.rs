//! Per-node state shared by all of a client's requests.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::time::Duration;

use image_cloud_base::id::NodeId;
use image_cloud_base::time::MonotonicTime;
use parking_lot::Mutex;

use super::error::NodeRequestError;

/// Maximum time for a placed job to appear in the node's reported load.
const LOAD_REPORT_DELAY: Duration = Duration::from_millis(50);
/// How long placements are retained. Longer than any announcement can hang.
const PLACEMENT_WINDOW: Duration = Duration::from_secs(2);
/// Maximum number of placements retained per node.
const MAX_TRACKED_PLACEMENTS: usize = 4096;

/// A node's responsiveness to announcements.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum NodeResponsiveness {
    /// The node responds within the announce timeout.
    Responsive = 0,
    /// The current announcement has exceeded the announce timeout.
    Slow = 1,
    /// The last announcement hung or its connection failed.
    Unresponsive = 2,
}

pub(crate) struct TrackedNodeState {
    pub url: String,
    id: AtomicU64,
    health: AtomicU8,
    /// The error from the last query, or `None` if it succeeded.
    pub last_error: Mutex<Option<NodeRequestError>>,
    /// Times of this client's recent job placements on the node, oldest first.
    placements: Mutex<VecDeque<MonotonicTime>>,
}

impl TrackedNodeState {
    pub fn new(url: String, id: Option<NodeId>) -> Self {
        let id = AtomicU64::new(id.map_or(0, |id| u64::from(id.0)));
        TrackedNodeState {
            url,
            id,
            health: AtomicU8::new(NodeResponsiveness::Responsive as u8),
            last_error: Mutex::default(),
            placements: Mutex::default(),
        }
    }

    /// Returns the node's ID, either configured or taken from its responses.
    pub fn id(&self) -> Option<NodeId> {
        match self.id.load(Ordering::Relaxed) {
            0 => None,
            id => Some(NodeId(id as u16)),
        }
    }

    pub fn set_id(&self, id: NodeId) {
        self.id.store(u64::from(id.0), Ordering::Relaxed);
    }

    pub fn health(&self) -> NodeResponsiveness {
        match self.health.load(Ordering::Relaxed) {
            0 => NodeResponsiveness::Responsive,
            1 => NodeResponsiveness::Slow,
            _ => NodeResponsiveness::Unresponsive,
        }
    }

    pub fn set_health(&self, health: NodeResponsiveness) {
        self.health.store(health as u8, Ordering::Relaxed);
    }

    /// Records that this client placed a job on the node.
    pub fn record_placement(&self, placed_at: MonotonicTime) {
        let mut placements = self.placements.lock();
        while placements.len() >= MAX_TRACKED_PLACEMENTS
            || placements.front().is_some_and(|&oldest| placed_at.since(oldest) > PLACEMENT_WINDOW)
        {
            placements.pop_front();
        }
        placements.push_back(placed_at);
    }

    /// Counts this client's jobs that may be missing from a load report requested at `queried_at`: those placed since
    /// then and those that were still in transit.
    pub fn unreported_jobs(&self, queried_at: MonotonicTime) -> u64 {
        let placements = self.placements.lock();
        let cutoff = queried_at - LOAD_REPORT_DELAY;
        placements.iter().rev().take_while(|&&placed_at| placed_at >= cutoff).count() as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jobs_are_counted_until_reported_in_load() {
        let node = TrackedNodeState::new("http://127.0.0.1:1".into(), None);
        for milliseconds in [1000, 1090, 1100, 1200] {
            node.record_placement(MonotonicTime::from_millis(milliseconds));
        }
        assert_eq!(node.unreported_jobs(MonotonicTime::from_millis(1000)), 4);
        assert_eq!(
            node.unreported_jobs(MonotonicTime::from_millis(1130)),
            3,
            "a job placed 40 ms earlier may still be in transit"
        );
        assert_eq!(node.unreported_jobs(MonotonicTime::from_millis(1300)), 0);
    }

    #[test]
    fn old_placements_are_evicted() {
        let node = TrackedNodeState::new("http://127.0.0.1:1".into(), None);
        (0..100_000).for_each(|_| node.record_placement(MonotonicTime::from_millis(5)));
        assert_eq!(node.unreported_jobs(MonotonicTime::default()), MAX_TRACKED_PLACEMENTS as u64);
        node.record_placement(MonotonicTime::from_millis(60_000));
        assert_eq!(node.unreported_jobs(MonotonicTime::default()), 1);
    }
}
