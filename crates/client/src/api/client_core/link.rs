//! Measures the network link to one node from the client's own requests.

use std::time::Duration;

use image_cloud_base::protocol::placement::LinkEstimate;
use image_cloud_base::time::MonotonicTime;

use super::samples::{Sample, Samples, seconds_per_unit};

/// A request on a new connection needs three round trips: TCP, TLS and HTTP.
pub(super) const HANDSHAKE_ROUND_TRIPS: u32 = 3;

/// A connection that has not moved for this long has stalled: TCP has retransmitted after 0.2, 0.6, 1.4 and 3 s.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(3);

/// A link counts as lossy for this long after a lost packet. At 2% loss, one of the 50 probes in this time is affected.
const LOSS_TTL: Duration = Duration::from_secs(10);

/// A sudden change of the rate needs no further proof for this long, which is the time over which samples are averaged.
const CHANGE_WINDOW: Duration = Duration::from_secs(1);

/// A shorter delay is common on an idle Wi-Fi network. A retransmission takes at least four times as long.
const MIN_QUEUE_DELAY: Duration = Duration::from_millis(25);

/// Progress is visible in whole TLS records. The time of a smaller transfer says little about the bandwidth.
pub const RECORD_BYTES: u64 = 16 << 10;

/// A lost packet halves TCP's rate. A sample that differs from the estimate by twice that shows a change of the link,
/// and replaces the earlier samples, which would outweigh it.
const CHANGE_FACTOR: f64 = 4.0;

#[derive(Debug, Default)]
pub(super) struct Link {
    round_trips: Samples,
    /// The distance to the node: the shortest round trip since the link was last unknown.
    base_round_trip: Duration,
    pub shortest_round_trip: Duration,
    pub longest_round_trip: Duration,
    pub last_round_trip: Duration,
    /// The shorter of the last two, because a request that waited out a pause says nothing about the link.
    pub current_round_trip: Duration,
    lost_at: Option<MonotonicTime>,
    /// In one direction.
    transfers: Samples,
    micros_per_mb: u32,
    /// When an unfinished transfer was last measured, which is more precise than a job's total time.
    progress_at: MonotonicTime,
    /// When the link last became much slower.
    pub slowed_at: MonotonicTime,
    /// That of the fastest link. It replaces `micros_per_mb` until this link is known to be slower.
    pub assumed_micros_per_mb: u32,
    /// The bytes with which another job would share the link, if it is congested.
    pub queue: u64,
    /// All bytes that have arrived, up and down.
    pub carried: [u64; 2],
}

impl Link {
    pub fn record_round_trip(&mut self, now: MonotonicTime, time: Duration) {
        let is_known = self.round_trips.is_known(now);
        self.base_round_trip = if is_known { self.base_round_trip.min(time) } else { time };
        // One slow response between two prompt ones has waited for a retransmission, and not in a queue.
        let is_prompt = |time: Duration| time < self.base_round_trip + MIN_QUEUE_DELAY;
        if is_prompt(self.current_round_trip) && is_prompt(time) && self.last_round_trip >= time + 4 * MIN_QUEUE_DELAY {
            self.lost_at = Some(now);
        }
        self.current_round_trip = self.last_round_trip.min(time);
        self.last_round_trip = time;
        self.round_trips.push(Sample { at: now, time, units: 1 });
        let recent_times = || self.round_trips.recent().map(|sample| sample.time);
        self.shortest_round_trip = recent_times().fold(time, Duration::min);
        self.longest_round_trip = recent_times().fold(time, Duration::max);
    }

    pub fn has_loss(&self, now: MonotonicTime) -> bool {
        self.lost_at.is_some_and(|time| now.since(time) < LOSS_TTL)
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
        if self.transfers.is_known(now) && self.slowdown(now, time, bytes) > CHANGE_FACTOR {
            self.transfers = Samples::default();
            self.slowed_at = now;
        }
        self.record(now, time, bytes);
        self.progress_at = now;
    }

    fn slowdown(&self, now: MonotonicTime, time: Duration, bytes: u64) -> f64 {
        time.as_secs_f64() / self.measured(now).transfer_time(bytes)
    }

    fn record(&mut self, now: MonotonicTime, time: Duration, bytes: u64) {
        if now < self.progress_at + CHANGE_WINDOW && self.slowdown(now, time, bytes) < 1.0 / CHANGE_FACTOR {
            self.transfers = Samples::default();
        }
        self.transfers.push(Sample { at: now, time, units: bytes });
        self.micros_per_mb = (seconds_per_unit(self.transfers.recent()) * 1e12) as u32;
    }

    pub fn measured_micros_per_mb(&self, now: MonotonicTime) -> Option<u32> {
        self.transfers.is_known(now).then_some(self.micros_per_mb)
    }

    /// The latest measurements, however noisy. They predict how long a transfer on this link takes.
    pub fn measured(&self, now: MonotonicTime) -> LinkEstimate {
        LinkEstimate {
            round_trip_micros: micros(self.shortest_round_trip),
            micros_per_mb: self.measured_micros_per_mb(now).unwrap_or(self.assumed_micros_per_mb),
        }
    }

    /// The estimate for comparing links: that of the best of `all`, until this link is proven worse than one of them.
    /// Only then does its own [`measured`](Self::measured) value count.
    pub fn proven<'a>(&self, now: MonotonicTime, all: impl Iterator<Item = &'a Link>) -> LinkEstimate {
        let mut is_farther = false;
        let mut is_slower = now < self.slowed_at + CHANGE_WINDOW;
        let mut nearest = self.shortest_round_trip;
        for other in all {
            is_farther |= self.round_trips.is_slower_than(now, &other.round_trips);
            is_slower |= self.transfers.is_slower_than(now, &other.transfers);
            if other.round_trips.is_known(now) {
                nearest = nearest.min(other.shortest_round_trip);
            }
        }
        let measured = self.measured(now);
        LinkEstimate {
            round_trip_micros: if is_farther { measured.round_trip_micros } else { micros(nearest) },
            micros_per_mb: if is_slower { measured.micros_per_mb } else { self.assumed_micros_per_mb },
        }
    }

    /// Counts the link's queue and the `wait` for an unanswered request as distance.
    pub fn with_delays(&self, now: MonotonicTime, estimate: LinkEstimate, wait: Duration) -> LinkEstimate {
        let queue_micros = (self.measured(now).transfer_time(self.queue) * 1e6) as u32;
        let round_trip_micros = estimate.round_trip_micros.max(queue_micros).max(micros(wait));
        LinkEstimate { round_trip_micros, ..estimate }
    }
}

fn micros(time: Duration) -> u32 {
    u32::try_from(time.as_micros()).unwrap_or(u32::MAX)
}
