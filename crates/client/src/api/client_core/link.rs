//! Measures the network link to one node from the client's own requests.
//!
//! Small requests measure the round trip. Uploads and downloads measure the bandwidth, which is stored as its inverse,
//! in microseconds per megabyte.

use std::time::Duration;

use image_cloud_protocol::placement::LinkEstimate;
use image_cloud_protocol::time::MonotonicTime;

use super::samples::{Sample, Samples, seconds_per_unit};
use super::turns::Turns;

/// A request on a new connection needs three round trips: TCP, TLS and HTTP.
pub(super) const HANDSHAKE_ROUND_TRIPS: u32 = 3;

/// A connection that has not moved for this long has stalled: TCP has retransmitted after 0.2, 0.6, 1.4 and 3 s.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(3);

/// A link counts as lossy for this long after a lost packet. At 2% loss, one of the 50 probes in this time is affected.
const LOSS_TTL: Duration = Duration::from_secs(10);

/// For this long, a sudden change of the rate is trusted without more samples. Samples are averaged over the same time.
const CHANGE_WINDOW: Duration = Duration::from_secs(1);

/// The smallest extra delay that indicates a queue. A shorter delay is common on an idle Wi-Fi network.
const MIN_QUEUE_DELAY: Duration = Duration::from_millis(25);

/// The smallest extra delay that a retransmission causes.
const MIN_RETRANSMISSION_DELAY: Duration = MIN_QUEUE_DELAY.saturating_mul(4);

/// The size of a TLS record. Progress is visible only in whole records, so a smaller transfer says little about the
/// bandwidth.
pub const RECORD_BYTES: u64 = 16 << 10;

/// A sample that differs from the estimate by this factor shows that the link has changed, since a lost packet explains
/// only a factor of two. The earlier samples are then discarded, because they would outweigh the new one.
const CHANGE_FACTOR: f64 = 4.0;

/// Converts seconds per byte to microseconds per megabyte.
const TO_MICROS_PER_MB: f64 = 1e12;

#[derive(Debug, Default)]
pub(super) struct Link {
    round_trips: Samples,
    /// The round trip without any queue: the shortest one so far. It starts afresh once all samples have expired.
    base_round_trip: Duration,
    /// The shortest and the longest of the recent round trips.
    pub shortest_round_trip: Duration,
    pub longest_round_trip: Duration,
    pub last_round_trip: Duration,
    /// The shorter of the last two round trips. A single slow one may only mean that the node was paused.
    pub current_round_trip: Duration,
    last_packet_loss_at: Option<MonotonicTime>,
    /// The times of one-way transfers.
    transfer_times: Samples,
    micros_per_mb: u32,
    /// When an unfinished transfer was last measured, which is more precise than a job's total time.
    progress_measured_at: MonotonicTime,
    /// When the link last became much slower.
    pub slowed_at: MonotonicTime,
    /// The `micros_per_mb` of the client's fastest link, which is assumed until this link is known to be slower.
    pub assumed_micros_per_mb: u32,
    pub turns: Turns,
    /// All bytes that the node has received from this client.
    pub uploaded: u64,
    /// All bytes that this client has received from the node.
    pub downloaded: u64,
}

impl Link {
    pub fn record_round_trip(&mut self, now: MonotonicTime, time: Duration) {
        let is_known = self.round_trips.is_known(now);
        self.base_round_trip = if is_known { self.base_round_trip.min(time) } else { time };

        if self.was_last_response_retransmitted(time) {
            self.last_packet_loss_at = Some(now);
        }

        self.current_round_trip = self.last_round_trip.min(time);
        self.last_round_trip = time;
        self.round_trips.push(Sample { at: now, time, units: 1 });
        let recent_times = || self.round_trips.recent().map(|sample| sample.time);
        self.shortest_round_trip = recent_times().fold(time, Duration::min);
        self.longest_round_trip = recent_times().fold(time, Duration::max);
    }

    /// Whether the last recorded round trip was a slow one between two prompt ones. That indicates a lost packet,
    /// because a queue would have delayed its neighbors too.
    fn was_last_response_retransmitted(&self, new_round_trip: Duration) -> bool {
        let prompt_limit = self.base_round_trip + MIN_QUEUE_DELAY;
        let was_last_slow = self.last_round_trip >= new_round_trip + MIN_RETRANSMISSION_DELAY;
        if !was_last_slow {
            return false;
        }
        // The last round trip was slow, so a prompt one among the last two can only be the one before it.
        let shorter_of_last_two = self.current_round_trip;
        let was_prompt_before = shorter_of_last_two < prompt_limit;
        let is_prompt_again = new_round_trip < prompt_limit;
        was_prompt_before && is_prompt_again
    }

    pub fn has_loss(&self, now: MonotonicTime) -> bool {
        self.last_packet_loss_at.is_some_and(|time| now.since(time) < LOSS_TTL)
    }

    /// Whether packets queue in the network, so that even the fastest recent round trip was delayed.
    pub fn has_queue(&self) -> bool {
        let fastest_recent = self.shortest_round_trip.min(self.current_round_trip);
        fastest_recent >= self.base_round_trip + MIN_QUEUE_DELAY
    }

    /// Measures the link by a finished job, which spent `at_node` in the node's queue and on its worker. `concurrency`
    /// is the number of jobs that shared the link.
    pub fn record_job(
        &mut self,
        now: MonotonicTime,
        sent_at: MonotonicTime,
        at_node: Duration,
        bytes: u64,
        concurrency: f64,
    ) {
        if bytes < RECORD_BYTES {
            return;
        }
        let total = now.since(sent_at);
        let upload_and_download = total.saturating_sub(at_node + self.shortest_round_trip);
        let one_way = upload_and_download / 2;

        // If `record_progress` has measured the link during this job, that sample is more precise, so skip this one.
        // But if the whole job was much faster than that sample predicts, the sample only caught a pause.
        let has_measured_progress = self.progress_measured_at > sent_at;
        if has_measured_progress && !self.is_much_faster(now, one_way, bytes) {
            return;
        }

        // Concurrent jobs slow each other down, so one job alone would need at most its share of the total time.
        let share_of_total = total.div_f64(concurrency.max(1.0));
        self.add_transfer_sample(now, one_way.min(share_of_total), bytes);
    }

    /// Records that the link has carried `bytes` in `time`, and was busy throughout.
    pub fn record_progress(&mut self, now: MonotonicTime, bytes: u64, time: Duration) {
        // Up to one TLS record may have arrived without being visible yet.
        let bytes = bytes.max(RECORD_BYTES);
        if self.transfer_times.is_known(now) && self.slowdown(now, time, bytes) > CHANGE_FACTOR {
            self.transfer_times = Samples::default();
            self.slowed_at = now;
        }
        self.add_transfer_sample(now, time, bytes);
        self.progress_measured_at = now;
    }

    fn is_much_faster(&self, now: MonotonicTime, time: Duration, bytes: u64) -> bool {
        self.slowdown(now, time, bytes) < 1.0 / CHANGE_FACTOR
    }

    /// The ratio of a transfer's actual time to its predicted time.
    fn slowdown(&self, now: MonotonicTime, time: Duration, bytes: u64) -> f64 {
        time.as_secs_f64() / self.measured(now).transfer_time(bytes)
    }

    fn add_transfer_sample(&mut self, now: MonotonicTime, time: Duration, bytes: u64) {
        // If this sample is much faster than what `record_progress` has just measured, that measurement caught a pause
        // and not the link's rate. Discard the earlier samples.
        let has_recent_progress = now < self.progress_measured_at + CHANGE_WINDOW;
        if has_recent_progress && self.is_much_faster(now, time, bytes) {
            self.transfer_times = Samples::default();
        }
        self.transfer_times.push(Sample { at: now, time, units: bytes });
        self.micros_per_mb = (seconds_per_unit(self.transfer_times.recent()) * TO_MICROS_PER_MB) as u32;
    }

    pub fn measured_micros_per_mb(&self, now: MonotonicTime) -> Option<u32> {
        self.transfer_times.is_known(now).then_some(self.micros_per_mb)
    }

    /// The latest measurements, however noisy. They predict how long a transfer on this link takes.
    pub fn measured(&self, now: MonotonicTime) -> LinkEstimate {
        LinkEstimate {
            round_trip_micros: micros(self.shortest_round_trip),
            micros_per_mb: self.measured_micros_per_mb(now).unwrap_or(self.assumed_micros_per_mb),
        }
    }

    /// Returns an estimate without noise, for comparing links. This link counts as equal to the best of `all` links,
    /// unless the samples prove it worse than one of them. In that case, its [`measured`](Self::measured) value is
    /// used.
    pub fn without_noise<'a>(&self, now: MonotonicTime, all: impl Iterator<Item = &'a Link>) -> LinkEstimate {
        let mut has_longer_round_trip = false;
        let has_just_slowed = now < self.slowed_at + CHANGE_WINDOW;
        let mut has_lower_bandwidth = has_just_slowed;
        let mut best_round_trip = self.shortest_round_trip;
        for other in all {
            if self.round_trips.is_slower_than(now, &other.round_trips) {
                has_longer_round_trip = true;
            }
            if self.transfer_times.is_slower_than(now, &other.transfer_times) {
                has_lower_bandwidth = true;
            }
            if other.round_trips.is_known(now) {
                best_round_trip = best_round_trip.min(other.shortest_round_trip);
            }
        }
        let measured = self.measured(now);
        LinkEstimate {
            round_trip_micros: if has_longer_round_trip { measured.round_trip_micros } else { micros(best_round_trip) },
            micros_per_mb: if has_lower_bandwidth { measured.micros_per_mb } else { self.assumed_micros_per_mb },
        }
    }
}

/// Raises the estimate's round trip to the time for which a request has been unanswered.
pub(super) fn with_wait(estimate: LinkEstimate, unanswered_for: Duration) -> LinkEstimate {
    LinkEstimate { round_trip_micros: estimate.round_trip_micros.max(micros(unanswered_for)), ..estimate }
}

fn micros(time: Duration) -> u32 {
    u32::try_from(time.as_micros()).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each round trip is its end and its duration, in milliseconds.
    fn link_with(round_trips: &[(u64, u64)]) -> Link {
        let mut link = Link::default();
        for &(at, time) in round_trips {
            link.record_round_trip(MonotonicTime::from_millis(at), Duration::from_millis(time));
        }
        link
    }

    #[test]
    fn one_slow_round_trip_is_a_loss_and_several_are_a_queue() {
        let at = MonotonicTime::from_millis;
        let lossy = link_with(&[(0, 10), (500, 200), (1000, 12)]);
        assert_eq!((lossy.shortest_round_trip.as_millis(), lossy.longest_round_trip.as_millis()), (10, 200));
        assert!(lossy.has_loss(at(10_999)) && !lossy.has_loss(at(11_000)) && !lossy.has_queue());

        assert!(link_with(&[(0, 10), (2000, 35), (2500, 210)]).has_queue());
        assert!(!link_with(&[(0, 10), (2000, 34), (2500, 210)]).has_queue());
        assert!(!link_with(&[(0, 10), (2000, 200), (2500, 210), (3000, 12)]).has_loss(at(3000)));
    }

    #[test]
    fn job_measures_one_direction_up_to_its_share_of_the_total_time() {
        let end = MonotonicTime::from_millis(5000);
        for (concurrency, expected) in [(1.0, 750_000), (4.0, 500_000)] {
            let mut link = link_with(&[(0, 250)]);
            link.record_job(end, MonotonicTime::from_millis(1000), Duration::from_millis(750), 2_000_000, concurrency);
            let measured = link.measured(end);
            assert_eq!(measured.round_trip_micros, 250_000);
            assert!(measured.micros_per_mb.abs_diff(expected) <= 1, "{measured:?}");
        }
    }
}
