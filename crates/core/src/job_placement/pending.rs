//! The jobs that were assigned to a node but are not yet reflected in its reports.

use std::collections::VecDeque;

use image_cloud_base::protocol::load::JobWork;
use image_cloud_base::time::MonotonicTime;

/// Pending placements, oldest first.
#[derive(Clone, Debug, Default)]
pub(super) struct PendingPlacements {
    placements: VecDeque<(MonotonicTime, JobWork)>,
    work: u64,
}

impl PendingPlacements {
    pub fn len(&self) -> usize {
        self.placements.len()
    }

    /// The total size of the jobs.
    pub fn work(&self) -> u64 {
        self.work
    }

    pub fn push(&mut self, now: MonotonicTime, work: JobWork) {
        self.placements.push_back((now, work));
        self.work = self.work.saturating_add(work.0);
    }

    /// Removes the `count` oldest placements, or all if there are fewer.
    pub fn remove_oldest(&mut self, count: usize) {
        for (_, work) in self.placements.drain(..count.min(self.placements.len())) {
            self.work = self.work.saturating_sub(work.0);
        }
    }

    pub fn remove_older_than(&mut self, time: MonotonicTime) {
        self.remove_oldest(self.placements.partition_point(|(placed_at, _)| *placed_at < time));
    }
}
