//! Limits the heartbeats of a muted node, on the real network and in the simulator.
//!
//! A leader without a quorum *mutes* itself: it sends so few heartbeats that the other nodes elect a new leader.

use std::time::Duration;

use image_cloud_protocol::time::MonotonicTime;

/// Heartbeat interval while the node is muted. Heartbeats must not stop entirely, or two nodes that muted themselves
/// after losing contact would never reconnect. One second is enough for the other nodes to elect a leader.
const MUTED_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub struct HeartbeatThrottle {
    state: MuteState,
}

#[derive(Debug, Default)]
enum MuteState {
    #[default]
    Unmuted,
    Muted {
        /// The time of muting or of the last heartbeat, whichever is later.
        silent_since: MonotonicTime,
    },
}

impl HeartbeatThrottle {
    pub fn set_muted(&mut self, now: MonotonicTime, is_muted: bool) {
        self.state = if is_muted { MuteState::Muted { silent_since: now } } else { MuteState::Unmuted };
    }

    /// Returns whether a heartbeat may be sent now, and if so, counts it as sent.
    pub fn admit(&mut self, now: MonotonicTime) -> bool {
        let MuteState::Muted { silent_since } = self.state else { return true };
        if now.since(silent_since) < MUTED_HEARTBEAT_INTERVAL {
            return false;
        }
        self.state = MuteState::Muted { silent_since: now };
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_rate_returns_after_muting() {
        let mut throttle = HeartbeatThrottle::default();
        throttle.set_muted(MonotonicTime(0), true);
        for (millis, is_sent) in [(999, false), (1_000, true), (1_999, false), (2_000, true)] {
            assert_eq!(throttle.admit(MonotonicTime::from_millis(millis)), is_sent, "{millis} ms");
        }
        throttle.set_muted(MonotonicTime::from_millis(2_000), false);
        for millis in 2_001..2_004 {
            assert!(throttle.admit(MonotonicTime::from_millis(millis)));
        }
    }
}
