//! Pure restart policy for exited nodes, with exponential backoff.

use std::time::Duration;

use image_cloud_base::exit_code;

/// The number of consecutive failed starts after which a node is not restarted. A start fails if the node exits before
/// becoming ready.
const MAX_FAILED_STARTS: u32 = 5;

/// The delay after the first failed start. It doubles with each further failure.
const INITIAL_RESTART_DELAY: Duration = Duration::from_millis(100);

/// Tracks one node's consecutive failed starts.
#[derive(Clone, Copy, Debug, Default)]
pub struct RestartPolicy {
    failed_starts: u32,
}

/// The action to take after a node exits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestartDecision {
    /// Restart the node after this delay.
    RestartAfter(Duration),
    /// The exit is final: the node was stopped, has an invalid configuration, or was removed from the cluster.
    StayDown,
    /// The node has failed to start too many times.
    GiveUp,
}

impl RestartPolicy {
    /// Resets the failure count once the node is serving requests.
    pub fn on_ready(&mut self) {
        self.failed_starts = 0;
    }

    /// Records an exit and decides whether to restart. `code` is `None` if the node was killed by a signal.
    pub fn on_exit(&mut self, code: Option<i32>) -> RestartDecision {
        // `cloud-node --help` lists these exit codes.
        let code = code.and_then(|code| u8::try_from(code).ok());
        if matches!(code, Some(exit_code::SUCCESS | exit_code::USAGE | exit_code::NODE_REMOVED)) {
            return RestartDecision::StayDown;
        }
        self.failed_starts += 1;
        if self.failed_starts >= MAX_FAILED_STARTS {
            return RestartDecision::GiveUp;
        }
        let backoff_factor = 2_u32.pow(self.failed_starts - 1);
        RestartDecision::RestartAfter(INITIAL_RESTART_DELAY * backoff_factor)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gives_up_after_five_consecutive_failed_starts() {
        let mut policy = RestartPolicy::default();
        let backoffs =
            [100, 200, 400, 800].map(|delay_ms| RestartDecision::RestartAfter(Duration::from_millis(delay_ms)));
        assert_eq!([None, Some(1), None, Some(1)].map(|code| policy.on_exit(code)), backoffs);
        assert_eq!(policy.on_exit(Some(1)), RestartDecision::GiveUp);

        let mut policy = RestartPolicy::default();
        for _ in 0..100 {
            assert_eq!(policy.on_exit(None), backoffs[0]);
            policy.on_ready();
        }
    }

    #[test]
    fn terminal_exit_codes_are_not_restarted() {
        assert_eq!([0, 2, 5].map(|code| RestartPolicy::default().on_exit(Some(code))), [RestartDecision::StayDown; 3]);
    }
}
