//! Whether a node that has ended is started again: **pure**.

use std::time::Duration;

/// After this many failed starts in a row, a node is not started again. A start has failed if the node ends before it is ready.
const MOST_FAILED_STARTS: u32 = 5;

/// The pause after the first failed start. It doubles with each further one.
const PAUSE: Duration = Duration::from_millis(100);

/// Counts the failed starts of one node.
#[derive(Clone, Copy, Debug, Default)]
pub struct Restarts {
    failed: u32,
}

/// What to do after a node has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next {
    /// Start the node again after this pause.
    Start(Duration),
    /// The node has ended for good: it was told to stop, cannot work with its configuration, or was removed from the cluster.
    Ended,
    /// The node has failed to start too often.
    Hopeless,
}

impl Restarts {
    /// Records that the node takes requests, so its start has not failed.
    pub fn is_ready(&mut self) {
        self.failed = 0;
    }

    /// Records that the node has ended, with this exit code or, if there is none, by a signal. Returns what to do.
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
