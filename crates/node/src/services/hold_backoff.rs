//! During a leader change, a node *holds* a request: it retries the request itself instead of rejecting it. This module
//! times those retries, both on a real node and in the simulator.

use std::time::Duration;

use image_cloud_protocol::time::MonotonicTime;

/// How long a request is held and retried during a leader change. This exceeds a leadership transfer and most
/// elections. A held request completes as soon as there is a leader, sooner than a rejected client would retry.
const HOLD_TIMEOUT: Duration = Duration::from_millis(200);

/// Initial backoff for a held request. A change of the node's view of the cluster also triggers a retry. The timer is
/// still needed, because the view does not show when a new leader accepts writes or the old one is reachable again.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(1);

/// Cap of the exponential backoff.
const MAX_RETRY_DELAY: Duration = Duration::from_millis(20);

#[derive(Debug)]
pub struct HoldBackoff {
    deadline: MonotonicTime,
    delay: Duration,
}

impl HoldBackoff {
    /// Starts to hold a request whose first attempt has just failed.
    pub fn new(now: MonotonicTime) -> HoldBackoff {
        HoldBackoff { deadline: now + HOLD_TIMEOUT, delay: MIN_RETRY_DELAY }
    }

    /// Advances the backoff. Returns the longest wait before the next attempt, or `None` to give up.
    pub fn next_delay(&mut self, now: MonotonicTime) -> Option<Duration> {
        let remaining = self.deadline.since(now);
        if remaining.is_zero() {
            return None;
        }
        let delay = self.delay.min(remaining);
        self.delay = MAX_RETRY_DELAY.min(2 * self.delay);
        Some(delay)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_doubles_up_to_its_cap_and_ends_at_the_deadline() {
        let mut backoff = HoldBackoff::new(MonotonicTime::from_millis(1_000));
        let times = [1_000, 1_001, 1_003, 1_007, 1_015, 1_031, 1_195].map(MonotonicTime::from_millis);
        let delays = times.map(|now| backoff.next_delay(now).unwrap().as_millis());
        assert_eq!(delays, [1, 2, 4, 8, 16, 20, 5]);
        assert_eq!(backoff.next_delay(MonotonicTime::from_millis(1_200)), None);
    }
}
