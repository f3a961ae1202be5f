//! Measures the network link to one node from the client's own announcements and jobs.

use std::collections::VecDeque;
use std::time::Duration;

use image_cloud_base::protocol::placement::LinkEstimate;
use image_cloud_base::time::MonotonicTime;

/// A new sample replaces all that are this much older, so one trial proves that a link has recovered.
const WINDOW: Duration = Duration::from_secs(1);
const MAX_SAMPLES: usize = 64;

/// A link that has not been measured for this long is unknown again.
const MAX_AGE: Duration = Duration::from_secs(60);

/// The time of a smaller transfer says more about scheduling delays than about bandwidth.
const MIN_TRANSFER_BYTES: u64 = 16 << 10;

/// A sample that differs from the estimate by this factor shows that a link has become slow, or is no longer slow. It
/// replaces the earlier samples, which would outweigh it.
const CHANGE_FACTOR: f64 = 4.0;

#[derive(Debug, Default)]
struct RecentSamples<T>(VecDeque<(MonotonicTime, T)>);

impl<T: Copy> RecentSamples<T> {
    fn push(&mut self, now: MonotonicTime, sample: T) {
        while self.0.len() >= MAX_SAMPLES || self.0.front().is_some_and(|(time, _)| now.since(*time) > WINDOW) {
            self.0.pop_front();
        }
        self.0.push_back((now, sample));
    }

    fn values(&self) -> impl Iterator<Item = T> {
        self.0.iter().map(|(_, sample)| *sample)
    }
}

#[derive(Debug, Default)]
pub(super) struct LinkMeter {
    round_trips: RecentSamples<Duration>,
    /// The time in one direction, and the size.
    transfers: RecentSamples<(Duration, u64)>,
    round_trip: Duration,
    micros_per_mb: u32,
    transferred_at: MonotonicTime,
    /// When an unfinished transfer was last measured, which is more precise than a job's total time.
    pub progress_at: MonotonicTime,
    /// Replaces `micros_per_mb` while the bandwidth is unknown.
    pub assumed_micros_per_mb: u32,
}

impl LinkMeter {
    /// The shortest recent round trip counts, because the others include queueing.
    pub fn record_round_trip(&mut self, now: MonotonicTime, time: Duration) {
        self.round_trips.push(now, time);
        self.round_trip = self.round_trips.values().fold(time, Duration::min);
    }

    /// The longest recent round trip, which includes the queues of a saturated link.
    pub fn longest_round_trip(&self) -> Duration {
        self.round_trips.values().max().unwrap_or_default()
    }

    /// Records a job that spent `in_transit` on its upload and download, while the node completed one job per `pace`.
    /// Concurrent jobs share the link, so each takes longer than it would alone, but the link is at least as fast as
    /// that pace.
    pub fn record_transfer(&mut self, now: MonotonicTime, bytes: u64, in_transit: Duration, pace: Duration) {
        if bytes < MIN_TRANSFER_BYTES {
            return;
        }
        self.record(now, (in_transit.saturating_sub(self.round_trip) / 2).min(pace), bytes);
    }

    /// Records that the link has carried `bytes` in `time`, and was busy throughout. Returns whether a measured link
    /// has become much slower.
    pub fn record_progress(&mut self, now: MonotonicTime, bytes: u64, time: Duration) -> bool {
        let bytes = bytes.max(MIN_TRANSFER_BYTES);
        let is_slower = !self.transfers.0.is_empty() && self.slowdown(now, time, bytes) > CHANGE_FACTOR;
        if is_slower {
            self.transfers.0.clear();
        }
        self.record(now, time, bytes);
        self.progress_at = now;
        is_slower
    }

    pub fn is_much_faster(&self, now: MonotonicTime, time: Duration, bytes: u64) -> bool {
        self.slowdown(now, time, bytes) < 1.0 / CHANGE_FACTOR
    }

    fn slowdown(&self, now: MonotonicTime, time: Duration, bytes: u64) -> f64 {
        time.as_secs_f64() / self.estimate(now, Duration::ZERO).transfer_time(bytes)
    }

    fn record(&mut self, now: MonotonicTime, time: Duration, bytes: u64) {
        if now < self.progress_at + WINDOW && self.is_much_faster(now, time, bytes) {
            self.transfers.0.clear();
        }
        self.transfers.push(now, (time, bytes));
        let (seconds, bytes) = self
            .transfers
            .values()
            .fold((0.0, 0.0), |(seconds, total), (time, bytes)| (seconds + time.as_secs_f64(), total + bytes as f64));
        (self.micros_per_mb, self.transferred_at) = ((seconds / bytes * 1e12) as u32, now);
    }

    pub fn measured_micros_per_mb(&self, now: MonotonicTime) -> Option<u32> {
        (!self.transfers.0.is_empty() && now.since(self.transferred_at) <= MAX_AGE).then_some(self.micros_per_mb)
    }

    /// A node that has been silent for longer than its round trip counts as that far away.
    pub fn estimate(&self, now: MonotonicTime, silence: Duration) -> LinkEstimate {
        LinkEstimate {
            round_trip_micros: self.round_trip.max(silence).as_micros().try_into().unwrap_or(u32::MAX),
            micros_per_mb: self.measured_micros_per_mb(now).unwrap_or(self.assumed_micros_per_mb),
        }
    }
}
