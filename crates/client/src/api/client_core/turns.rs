//! The schedule of one uplink. `pacing.rs` explains why uploads take turns.

use std::collections::VecDeque;
use std::time::Duration;

use image_cloud_protocol::load::JobWork;
use image_cloud_protocol::time::MonotonicTime;

/// A turn ends by itself, so a job that is canceled needs to release nothing.
#[derive(Debug, Default)]
pub(super) struct Turns {
    /// When each turn starts, and the size of its job.
    reserved: VecDeque<(MonotonicTime, JobWork)>,
    last_ends_at: MonotonicTime,
}

impl Turns {
    /// Returns when the new turn starts. `is_idle` says that the link has no open job, so the latest upload has ended.
    pub fn reserve(&mut self, now: MonotonicTime, length: Duration, work: JobWork, is_idle: bool) -> MonotonicTime {
        self.reserved.retain(|(starts_at, _)| *starts_at > now);
        let is_free = is_idle && self.reserved.is_empty();
        let starts_at = if is_free { now } else { self.last_ends_at.max(now) };
        self.last_ends_at = starts_at + length;
        self.reserved.push_back((starts_at, work));
        starts_at
    }

    /// Returns the sizes of the jobs that wait for their turn.
    pub fn waiting(&self, now: MonotonicTime) -> impl Iterator<Item = JobWork> {
        self.reserved.iter().filter(move |(starts_at, _)| *starts_at > now).map(|(_, work)| *work)
    }
}
