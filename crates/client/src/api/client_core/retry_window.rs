//! Decides how long a write may be sent again.
//!
//! The ledger (the replicated state) detects a duplicate write by its request ID, but is only guaranteed to remember
//! that ID for a minute. So once an attempt may have been applied, further attempts must follow soon. Attempts that
//! certainly had no effect set no limit.
//!
//! A call's deadline does not ensure this: it can be longer, and its clock stops while a laptop sleeps. The retry
//! window uses a clock that keeps counting.

use std::time::Duration;

use image_cloud_protocol::time::ClockReading;

/// How long a write may be sent again: half of the minute for which the ledger remembers its ID. The other half lets
/// the last attempt reach the ledger, despite network delays, the nodes' request timeout of 5 s, and pauses of under
/// 5 s at a follower and at the leader.
pub(crate) const RETRY_WINDOW: Duration = Duration::from_secs(30);

/// The attempts of one write that may have been applied, including the open ones.
#[derive(Debug, Default)]
pub struct RetryWindow {
    /// The attempts and their start times, oldest first.
    uncertain: Vec<(WriteAttempt, ClockReading)>,
    /// The number of attempts so far, from which each attempt gets its ID.
    attempts: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriteAttempt(u64);

impl RetryWindow {
    pub fn start_attempt(&mut self, now: ClockReading) -> WriteAttempt {
        self.attempts += 1;
        let attempt = WriteAttempt(self.attempts);
        self.uncertain.push((attempt, now));
        attempt
    }

    /// Records that the attempt was certainly not applied.
    pub(crate) fn rule_out(&mut self, attempt: WriteAttempt) {
        self.uncertain.retain(|(other, _)| *other != attempt);
    }

    /// Whether the attempt may be sent now. Ask again after each wait, e.g. for a connection.
    pub fn may_send(&self, now: ClockReading, attempt: WriteAttempt) -> bool {
        // An attempt cannot duplicate itself, so only the other attempts set a limit.
        let oldest_other = self.uncertain.iter().find(|(other, _)| *other != attempt);
        oldest_other.is_none_or(|(_, started_at)| now.since(*started_at) < RETRY_WINDOW)
    }

    /// Whether a new attempt would be safe now.
    pub fn is_open(&self, now: ClockReading) -> bool {
        self.uncertain.first().is_none_or(|(_, started_at)| now.since(*started_at) < RETRY_WINDOW)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> ClockReading {
        ClockReading::new(Duration::from_secs(seconds), 0)
    }

    #[test]
    fn window_starts_with_the_oldest_attempt_that_may_have_been_applied() {
        let mut window = RetryWindow::default();
        let rejected = window.start_attempt(at(0));
        window.rule_out(rejected);
        let first = window.start_attempt(at(100));
        assert!(window.may_send(at(9_000), first), "a single copy cannot be applied twice");

        let hedge = window.start_attempt(at(110));
        assert!(window.may_send(at(129), hedge));
        assert!(!window.may_send(at(130), hedge));
        assert!(!window.may_send(at(140), first), "the first attempt may still be connecting");
        assert!(window.is_open(at(129)));
        assert!(!window.is_open(at(130)));
    }
}
