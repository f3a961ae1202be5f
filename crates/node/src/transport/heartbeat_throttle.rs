//! Limits the heartbeats of a muted node, on the real network and in the simulator.
//!
//! A leader without a quorum *mutes* itself: it sends so few heartbeats that the other nodes elect a new leader.

use std::time::Duration;

use image_cloud_base::time::MonotonicTime;

/// Heartbeat interval while the node is muted. Heartbeats must not stop entirely, or two nodes that muted themselves
/// after losing contact would never reconnect. One second is enough for the other nodes to elect a leader.
const MUTED_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub struct HeartbeatThrottle {
    /// While muted, the time of muting or of the last heartbeat, whichever is later.
    silent_since: Option<MonotonicTime>,
}

impl HeartbeatThrottle {
    pub fn set_muted(&mut self, now: MonotonicTime, is_muted: bool) {
        self.silent_since = is_muted.then_some(now);
    }

    /// Returns whether a heartbeat may be sent now, and if so, counts it as sent.
    pub fn admit(&mut self, now: MonotonicTime) -> bool {
        let Some(since) = self.silent_since else { return true };
        if now.since(since) < MUTED_HEARTBEAT_INTERVAL {
            return false;
        }
        self.silent_since = Some(now);
        true
    }
}
