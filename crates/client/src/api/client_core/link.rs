//! Measures the network link to one node from the client's own requests.

use std::collections::VecDeque;
use std::time::Duration;

use image_cloud_base::protocol::placement::LinkEstimate;
use image_cloud_base::time::MonotonicTime;

/// A request on a new connection needs three round trips: TCP, TLS and HTTP.
pub(super) const HANDSHAKE_ROUND_TRIPS: u32 = 3;

/// A connection that has not moved for this long has stalled: TCP has retransmitted after 0.2, 0.6, 1.4 and 3 s.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(3);

/// How long evidence against a node or the link counts: half of the 10 s within which a node gets its share again.
pub(super) const MEMORY: Duration = Duration::from_secs(5);

/// Measurements of at most this age describe the present. Nodes average their speed over the same time.
pub(super) const RECENT: Duration = Duration::from_secs(1);

/// A shorter delay is common on an idle Wi-Fi network. A retransmission takes at least four times as long.
const MIN_QUEUE_DELAY: Duration = Duration::from_millis(25);

/// Progress is visible in whole TLS records. The time of a smaller transfer says little about the bandwidth.
pub const RECORD_BYTES: u64 = 16 << 10;

/// Averaging this many samples leaves an eighth of their noise, which is about the precision of placement.
pub(super) const MAX_SAMPLES: usize = 64;

/// A link that has not been measured for this long is unknown again. The nodes' default limit for one upload is as long.
const MAX_AGE: Duration = Duration::from_secs(60);

/// A lost packet halves TCP's rate. A sample that differs from the estimate by twice that shows a change of the link,
/// and replaces the earlier samples, which would outweigh it.
const CHANGE_FACTOR: f64 = 4.0;

/// The [`RECENT`] samples as of the latest one, so one trial proves that a link has recovered.
#[derive(Debug, Default)]
struct Samples<T>(VecDeque<(MonotonicTime, T)>);

impl<T: Copy> Samples<T> {
    /// Adds a sample, and returns all.
    fn push(&mut self, now: MonotonicTime, sample: T) -> impl Iterator<Item = T> {
        while self.0.len() >= MAX_SAMPLES || self.0.front().is_some_and(|(time, _)| now.since(*time) > RECENT) {
            self.0.pop_front();
        }
        self.0.push_back((now, sample));
        self.0.iter().map(|(_, sample)| *sample)
    }
}

#[derive(Debug, Default)]
pub(super) struct Link {
    round_trips: Samples<Duration>,
    /// The distance to the node: the shortest round trip since the link was last unknown.
    base_round_trip: Duration,
    pub shortest_round_trip: Duration,
    pub longest_round_trip: Duration,
    pub last_round_trip: Duration,
    /// The shorter of the last two, because a request that waited out a pause says nothing about the link.
    pub current_round_trip: Duration,
    lost_at: Option<MonotonicTime>,
    /// Seconds in one direction, and bytes.
    transfers: Samples<(f64, f64)>,
    micros_per_mb: u32,
    measured_at: Option<MonotonicTime>,
    /// When an unfinished transfer was last measured, which is more precise than a job's total time.
    progress_at: MonotonicTime,
    /// When the link last became much slower.
    pub slowed_at: MonotonicTime,
    /// Replaces `micros_per_mb` while the bandwidth is unknown.
    pub assumed_micros_per_mb: u32,
    /// The bytes with which another job would share the link, if it is congested.
    pub queue: u64,
    /// All bytes that have arrived, up and down.
    pub carried: [u64; 2],
}

impl Link {
    pub fn record_round_trip(&mut self, now: MonotonicTime, time: Duration) {
        let is_known = self.round_trips.0.back().is_some_and(|(last, _)| now.since(*last) <= MAX_AGE);
        self.base_round_trip = if is_known { self.base_round_trip.min(time) } else { time };
        // One slow response between two prompt ones has waited for a retransmission, and not in a queue.
        let is_prompt = |time: Duration| time < self.base_round_trip + MIN_QUEUE_DELAY;
        if is_prompt(self.current_round_trip) && is_prompt(time) && self.last_round_trip >= time + 4 * MIN_QUEUE_DELAY {
            self.lost_at = Some(now);
        }
        self.current_round_trip = std::mem::replace(&mut self.last_round_trip, time).min(time);
        (self.shortest_round_trip, self.longest_round_trip) =
            self.round_trips.push(now, time).fold((time, time), |(min, max), time| (min.min(time), max.max(time)));
    }

    pub fn has_loss(&self, now: MonotonicTime) -> bool {
        self.lost_at.is_some_and(|time| now.since(time) < 2 * MEMORY)
    }

    /// Whether a queue has delayed all recent round trips.
    pub fn has_queue(&self) -> bool {
        self.shortest_round_trip.min(self.current_round_trip) >= self.base_round_trip + MIN_QUEUE_DELAY
    }

    /// Records a job that spent `at_node` in the node's queue and on its worker. Concurrent jobs share the link, so each
    /// takes longer than it would alone, but the link is at least as fast as they complete.
    pub fn record_job(
        &mut self,
        now: MonotonicTime,
        sent_at: MonotonicTime,
        at_node: Duration,
        bytes: u64,
        concurrency: f64,
    ) {
        let one_way = now.since(sent_at).saturating_sub(at_node + self.shortest_round_trip) / 2;
        // A much faster job shows that the last progress was held up by a pause, and not by the link.
        let is_better = self.progress_at <= sent_at || self.slowdown(now, one_way, bytes) < 1.0 / CHANGE_FACTOR;
        if is_better && bytes >= RECORD_BYTES {
            self.record(now, one_way.min(now.since(sent_at).div_f64(concurrency.max(1.0))), bytes);
        }
    }

    /// Records that the link has carried `bytes` in `time`, and was busy throughout.
    pub fn record_progress(&mut self, now: MonotonicTime, bytes: u64, time: Duration) {
        let bytes = bytes.max(RECORD_BYTES);
        if self.measured_at.is_some() && self.slowdown(now, time, bytes) > CHANGE_FACTOR {
            (self.transfers, self.slowed_at) = (Samples::default(), now);
        }
        self.record(now, time, bytes);
        self.progress_at = now;
    }

    fn slowdown(&self, now: MonotonicTime, time: Duration, bytes: u64) -> f64 {
        time.as_secs_f64() / self.estimate(now, Duration::ZERO).transfer_time(bytes)
    }

    fn record(&mut self, now: MonotonicTime, time: Duration, bytes: u64) {
        if now < self.progress_at + RECENT && self.slowdown(now, time, bytes) < 1.0 / CHANGE_FACTOR {
            self.transfers = Samples::default();
        }
        let samples = self.transfers.push(now, (time.as_secs_f64(), bytes as f64));
        let (seconds, bytes) = samples.fold((0.0, 0.0), |sum, sample| (sum.0 + sample.0, sum.1 + sample.1));
        (self.micros_per_mb, self.measured_at) = ((seconds / bytes * 1e12) as u32, Some(now));
    }

    pub fn measured_micros_per_mb(&self, now: MonotonicTime) -> Option<u32> {
        (now.since(self.measured_at?) <= MAX_AGE).then_some(self.micros_per_mb)
    }

    /// The link's queue and the `wait` for an unanswered request count as distance.
    pub fn estimate(&self, now: MonotonicTime, wait: Duration) -> LinkEstimate {
        let micros_per_mb = self.measured_micros_per_mb(now).unwrap_or(self.assumed_micros_per_mb);
        let queue = f64::from(micros_per_mb) * self.queue as f64 / 1e6;
        let round_trip = self.shortest_round_trip.max(wait).as_micros() as f64;
        LinkEstimate { round_trip_micros: round_trip.max(queue) as u32, micros_per_mb }
    }
}
