//! The jobs that were assigned to a node but are not yet reflected in its reports.
//!
//! A *placement* is one such assignment. Its size counts toward the node's backlog, and its time determines when it
//! expires. A report says how many jobs arrived, but not which, so the sizes and times are kept in separate queues.
//! An arrival removes:
//!
//! - The *oldest* size, because jobs arrive roughly in order.
//! - The *newest* time, so that a placement whose job never arrives keeps its old time and expires. If arrivals removed
//!   the oldest time, nothing would expire under a steady stream of jobs, and the node would look loaded indefinitely.

use std::collections::VecDeque;

use image_cloud_protocol::load::JobWork;
use image_cloud_protocol::time::MonotonicTime;

/// Pending placements. Both queues have the same length, and the oldest entry first.
#[derive(Clone, Debug, Default)]
pub(super) struct PendingPlacements {
    times: VecDeque<MonotonicTime>,
    sizes: VecDeque<JobWork>,
    total_size: u64,
}

impl PendingPlacements {
    pub fn len(&self) -> usize {
        self.times.len()
    }

    /// The total size of the jobs.
    pub fn work(&self) -> u64 {
        self.total_size
    }

    pub fn push(&mut self, now: MonotonicTime, size: JobWork) {
        self.times.push_back(now);
        self.sizes.push_back(size);
        self.total_size = self.total_size.saturating_add(size.0);
    }

    /// Removes one placement for each of the `count` jobs that have arrived.
    pub fn record_arrivals(&mut self, count: usize) {
        let still_pending = self.len().saturating_sub(count);
        self.times.truncate(still_pending);
        self.remove_surplus_sizes();
    }

    /// Removes the `count` oldest placements, or all if there are fewer.
    pub fn remove_oldest(&mut self, count: usize) {
        self.times.drain(..count.min(self.len()));
        self.remove_surplus_sizes();
    }

    pub fn remove_older_than(&mut self, time: MonotonicTime) {
        let expired = self.times.partition_point(|placed_at| *placed_at < time);
        self.remove_oldest(expired);
    }

    /// Removes the oldest sizes until both queues have the same length again.
    fn remove_surplus_sizes(&mut self) {
        let surplus = self.sizes.len() - self.times.len();
        for size in self.sizes.drain(..surplus) {
            self.total_size = self.total_size.saturating_sub(size.0);
        }
    }
}
