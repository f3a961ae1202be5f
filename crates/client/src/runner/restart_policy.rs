//! Pure restart policy for exited nodes, with exponential backoff.

use std::time::Duration;

/// The number of consecutive failed starts after which a node is not restarted. A start fails if the node exits before
/// becoming ready.
const MOST_FAILED_STARTS: u32 = 5;

/// The delay after the first failed start. It doubles with each further failure.
const PAUSE: Duration = Duration::from_millis(100);

/// Tracks one node's consecutive failed starts.
#[derive(Clone, Copy, Debug, Default)]
pub struct Restarts {
    failed: u32,
}

/// The action to take after a node exits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next {
    /// Restart the node after this delay.
    Start(Duration),
    /// The exit is final: the node was stopped, has an invalid configuration, or was removed from the cluster.
    Ended,
    /// The node has failed to start too many times.
    Hopeless,
}

impl Restarts {
    /// Resets the failure count once the node is serving requests.
    pub fn is_ready(&mut self) {
        self.failed = 0;
    }

    /// Records an exit and decides whether to restart. `code` is `None` if the node was killed by a signal.
    pub fn ended(&mut self, code: Option<i32>) -> Next {
        // `cloud-node --help` lists these exit codes.
        if matches!(code, Some(0 | 2 | 5)) {
            return Next::Ended;
        }
        self.failed += 1;
        match self.failed {
            MOST_FAILED_STARTS.. => Next::Hopeless,
            failed => Next::Start(PAUSE * (1 << (failed - 1))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_given_up_after_five_failed_starts_in_a_row() {
        let mut node = Restarts::default();
        let pauses = [100, 200, 400, 800].map(|pause| Next::Start(Duration::from_millis(pause)));
        assert_eq!([None, Some(1), None, Some(1)].map(|code| node.ended(code)), pauses);
        assert_eq!(node.ended(Some(1)), Next::Hopeless);

        let mut node = Restarts::default();
        for _ in 0..100 {
            assert_eq!(node.ended(None), pauses[0]);
            node.is_ready();
        }
    }

    #[test]
    fn a_node_that_ended_for_good_is_not_started_again() {
        assert_eq!([0, 2, 5].map(|code| Restarts::default().ended(Some(code))), [Next::Ended; 3]);
    }
}
