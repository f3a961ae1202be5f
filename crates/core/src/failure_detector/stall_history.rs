//! Learns how long a peer's link stalls, e.g. during Wi-Fi scans, so that a recurring stall is not taken for a failure.
//!
//! A stall delays heartbeats that were sent on time. A gap that the sender's timestamps also show has another cause,
//! such as a restart, a paused process or a simulated failure, and does not raise the timeout.
//!
//! A peer can also announce that it sends *sparse* heartbeats, at a longer interval (`heartbeat_filter.rs`). That
//! extends the timeout for the next heartbeat, and does not count as a stall.

use std::time::Duration;

use image_cloud_base::time::MonotonicTime;

/// Upper bound of the learned timeout. A longer gap is an outage, and is ignored.
const MAX_TIMEOUT: Duration = Duration::from_secs(1);

/// The learned timeout is this multiple of the gap between two heartbeats, because the links at both ends can stall one
/// after the other.
const SAFETY_FACTOR: u32 = 2;

/// How long a raised timeout takes to return to the configured one. Wi-Fi scans recur within a few minutes.
const DECAY_WINDOW: Duration = Duration::from_mins(10);

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct StallHistory {
    /// The last heartbeat's arrival time, and its timestamp in Unix milliseconds.
    last_heartbeat: Option<(MonotonicTime, u64)>,
    /// When the timeout was last raised, and by how much.
    raised: Option<(MonotonicTime, Duration)>,
    /// The interval that the last heartbeat announced. Zero at the full rate.
    sparse_interval: Duration,
    /// What that interval adds to the timeout.
    sparse_allowance: Duration,
}

impl StallHistory {
    /// Returns the heartbeat timeout, which is at least `configured`.
    pub fn timeout(&self, now: MonotonicTime, configured: Duration) -> Duration {
        self.sparse_allowance + self.full_rate_timeout(now, configured)
    }

    /// Extends the timeout for the next heartbeat, which the peer has announced to send within `interval`.
    pub fn expect_sparse(&mut self, interval: Duration) {
        self.sparse_interval = interval.min(MAX_TIMEOUT);
        // Allow two intervals, because TCP resends a lost heartbeat only after its timeout of 200 ms, or once the next
        // heartbeat has arrived.
        self.sparse_allowance = 2 * self.sparse_interval;
    }

    /// Expects the peer to return to the full rate within `delay` of its last heartbeat.
    pub fn expect_full_rate(&mut self, delay: Duration) {
        self.sparse_allowance = self.sparse_allowance.min(delay);
    }

    fn full_rate_timeout(&self, now: MonotonicTime, configured: Duration) -> Duration {
        let Some((raised_at, excess)) = self.raised else { return configured };
        // The excess decays linearly to zero.
        let time_left = DECAY_WINDOW.saturating_sub(now.since(raised_at));
        let fraction_left = time_left.div_duration_f64(DECAY_WINDOW);
        configured + excess.mul_f64(fraction_left)
    }

    /// Records a heartbeat, and raises the timeout if a stall has delayed it.
    pub fn record_heartbeat(&mut self, now: MonotonicTime, sent_unix_ms: u64, configured: Duration) {
        // An announced interval applies to only one heartbeat, which is this one.
        let announced = self.sparse_interval;
        self.sparse_interval = Duration::ZERO;
        self.sparse_allowance = Duration::ZERO;
        let previous = self.last_heartbeat.replace((now, sent_unix_ms));
        let Some((last_arrival, last_sent_unix_ms)) = previous else { return };

        // Compare the gap between the arrivals with the gap between the send times. The link has stalled if the sender
        // accounts for less than half of the gap.
        let gap = now.since(last_arrival).saturating_sub(announced);
        let sender_gap = Duration::from_millis(sent_unix_ms.abs_diff(last_sent_unix_ms)).saturating_sub(announced);
        let arrived_late = gap > configured;
        let was_sent_on_time = sender_gap < gap / 2;
        let is_outage = gap > MAX_TIMEOUT;
        let is_stall = arrived_late && was_sent_on_time && !is_outage;

        let timeout = (gap * SAFETY_FACTOR).min(MAX_TIMEOUT);
        if is_stall && timeout > self.timeout(now, configured) {
            self.raised = Some((now, timeout.saturating_sub(configured)));
        }
    }

    /// Ignores the current gap, because this node has not been reading heartbeats.
    pub fn ignore_gap(&mut self) {
        self.last_heartbeat = None;
    }
}
