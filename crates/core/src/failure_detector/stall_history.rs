//! Learns how long a peer's link stalls, e.g. during Wi-Fi scans, so that a recurring stall is not taken for a failure.
//!
//! A stall delays heartbeats that were sent on time. A gap that the sender's timestamps also show has another cause,
//! such as a restart, a paused process or a simulated failure, and does not raise the timeout.
//!
//! A peer can also announce that it sends *sparse* heartbeats, at a longer interval (`heartbeat_filter.rs`). That
//! extends the timeout for the next heartbeat, and does not count as a stall.

use std::time::Duration;

use image_cloud_protocol::time::MonotonicTime;

/// Upper bound of the learned timeout. A longer gap is an outage, and is ignored.
const MAX_TIMEOUT: Duration = Duration::from_secs(1);

/// The learned timeout is this multiple of the gap between two heartbeats, because the links at both ends can stall one
/// after the other.
const SAFETY_FACTOR: u32 = 2;

/// How long a raised timeout takes to return to the base timeout. Wi-Fi scans recur within a few minutes.
const DECAY_WINDOW: Duration = Duration::from_mins(10);

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct StallHistory {
    last_heartbeat: Option<HeartbeatTimes>,
    last_raise: Option<TimeoutRaise>,
    /// The interval that the last heartbeat announced. Zero at the full rate.
    sparse_interval: Duration,
    /// What that interval adds to the timeout.
    sparse_allowance: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct HeartbeatTimes {
    arrived_at: MonotonicTime,
    /// By the sender's clock.
    sent_unix_ms: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct TimeoutRaise {
    raised_at: MonotonicTime,
    /// The time that was added to the base timeout.
    excess: Duration,
}

impl StallHistory {
    /// Returns the heartbeat timeout, which is at least the configured `base_timeout`.
    pub fn timeout(&self, now: MonotonicTime, base_timeout: Duration) -> Duration {
        self.sparse_allowance + self.full_rate_timeout(now, base_timeout)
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

    fn full_rate_timeout(&self, now: MonotonicTime, base_timeout: Duration) -> Duration {
        let Some(TimeoutRaise { raised_at, excess }) = self.last_raise else { return base_timeout };
        // The excess decays linearly to zero.
        let time_left = DECAY_WINDOW.saturating_sub(now.since(raised_at));
        let fraction_left = time_left.div_duration_f64(DECAY_WINDOW);
        base_timeout + excess.mul_f64(fraction_left)
    }

    /// Records a heartbeat, and raises the timeout if a stall has delayed it.
    pub fn record_heartbeat(&mut self, now: MonotonicTime, sent_unix_ms: u64, base_timeout: Duration) {
        // An announced interval applies to only one heartbeat, which is this one.
        let announced_interval = self.sparse_interval;
        self.sparse_interval = Duration::ZERO;
        self.sparse_allowance = Duration::ZERO;
        let previous = self.last_heartbeat.replace(HeartbeatTimes { arrived_at: now, sent_unix_ms });
        let Some(previous) = previous else { return };

        // Compare the gap between the arrivals with the gap between the send times. The link has stalled if the sender
        // accounts for less than half of the arrival gap. Neither gap includes the announced interval.
        let arrival_gap = now.since(previous.arrived_at).saturating_sub(announced_interval);
        let ms_between_sends = sent_unix_ms.abs_diff(previous.sent_unix_ms);
        let send_gap = Duration::from_millis(ms_between_sends).saturating_sub(announced_interval);
        let arrived_late = arrival_gap > base_timeout;
        let was_sent_on_time = send_gap < arrival_gap / 2;
        let is_outage = arrival_gap > MAX_TIMEOUT;
        let is_stall = arrived_late && was_sent_on_time && !is_outage;

        let needed_timeout = (arrival_gap * SAFETY_FACTOR).min(MAX_TIMEOUT);
        if is_stall && needed_timeout > self.timeout(now, base_timeout) {
            let excess = needed_timeout.saturating_sub(base_timeout);
            self.last_raise = Some(TimeoutRaise { raised_at: now, excess });
        }
    }

    /// Ignores the current gap, because this node has not been reading heartbeats.
    pub fn ignore_gap(&mut self) {
        self.last_heartbeat = None;
    }
}
