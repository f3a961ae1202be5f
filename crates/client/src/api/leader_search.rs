//! Pure leader discovery: chooses the next node to try and the timeout for that attempt.
//!
//! A node that reports no quorum or does not respond is *excluded* for this request. Other nodes are tried first.

use std::time::Duration;

use super::error::NodeRequestError;

/// Per-attempt timeouts.
#[derive(Clone, Copy, Debug)]
pub struct AttemptTimeouts {
    /// The initial timeout. It is short, because a node that is briefly unresponsive usually stays that way.
    pub initial: Duration,
    /// The timeout after a redirect to an unresponsive node, or after all nodes have failed to respond.
    pub extended: Duration,
}

/// The outcome when every node has been excluded.
#[derive(Clone, Debug)]
pub enum LeaderSearchFailure {
    /// The node at this index returned a specific error, which is more informative than a timeout.
    Rejected(usize, NodeRequestError),
    /// No node responded.
    NoResponse,
}

/// The leader discovery state for one request.
#[derive(Debug)]
pub struct LeaderSearch {
    timeouts: AttemptTimeouts,
    use_extended_timeout: bool,
    /// For each node, the error that excluded it, if any.
    exclusions: Vec<Option<NodeRequestError>>,
    next_index: usize,
}

impl LeaderSearch {
    pub fn new(node_count: usize, timeouts: AttemptTimeouts) -> Self {
        LeaderSearch { timeouts, use_extended_timeout: false, exclusions: vec![None; node_count], next_index: 0 }
    }

    /// Returns the timeout for the next attempt.
    pub fn attempt_timeout(&self) -> Duration {
        if self.use_extended_timeout { self.timeouts.extended } else { self.timeouts.initial }
    }

    /// Returns the index of the next node to try while the leader is unknown.
    pub fn next_node(&mut self) -> usize {
        let node_count = self.exclusions.len();
        let candidate = |offset: usize| (self.next_index + offset) % node_count;
        let index =
            (0..node_count).map(candidate).find(|index| self.exclusions[*index].is_none()).unwrap_or(candidate(0));
        self.next_index = index + 1;
        index
    }

    /// Handles a redirect to `leader`. If that node has already rejected the request, the redirect is stale and its
    /// error is returned. If it was unresponsive, switches to the extended timeout.
    pub fn on_redirect(&mut self, leader: usize) -> Option<NodeRequestError> {
        let previous_error = self.exclusions[leader].clone()?;
        self.use_extended_timeout |= previous_error.problem_code().is_none();
        previous_error.problem_code().is_some().then_some(previous_error)
    }

    /// Records the result of an attempt. An error excludes the node.
    pub fn record_result(&mut self, node: usize, error: Option<NodeRequestError>) {
        self.exclusions[node] = error;
    }

    /// Returns the failure once all nodes are excluded. If none returned a specific error and some merely exceeded the
    /// initial timeout, starts another round with the extended timeout instead.
    pub fn check_exhausted(&mut self) -> Option<LeaderSearchFailure> {
        if self.exclusions.iter().any(Option::is_none) {
            return None;
        }
        let errors = || self.exclusions.iter().flatten();
        if let Some((node, rejection)) = errors().enumerate().find(|(_, error)| error.is_diagnostic()) {
            return Some(LeaderSearchFailure::Rejected(node, rejection.clone()));
        }
        if self.use_extended_timeout || !errors().any(|error| matches!(error, NodeRequestError::Timeout(_))) {
            return Some(LeaderSearchFailure::NoResponse);
        }
        self.use_extended_timeout = true;
        self.exclusions.fill(None);
        None
    }
}

#[cfg(test)]
mod tests {
    use image_cloud_base::protocol::problem_details::{ProblemCode, ProblemDetails};

    use super::*;

    const INITIAL_TIMEOUT: Duration = Duration::from_millis(500);
    const EXTENDED_TIMEOUT: Duration = Duration::from_secs(2);

    fn three_node_search() -> LeaderSearch {
        LeaderSearch::new(3, AttemptTimeouts { initial: INITIAL_TIMEOUT, extended: EXTENDED_TIMEOUT })
    }

    fn timeout_error() -> Option<NodeRequestError> {
        Some(NodeRequestError::Timeout(INITIAL_TIMEOUT))
    }

    fn no_quorum_error() -> Option<NodeRequestError> {
        Some(NodeRequestError::Refused(Box::new(ProblemDetails::new(ProblemCode::NoQuorum, "no quorum"))))
    }

    #[test]
    fn unresponsive_nodes_are_tried_last() {
        let mut search = three_node_search();
        assert_eq!(search.next_node(), 0);
        // Node 0 redirected to node 1, which timed out.
        search.record_result(1, timeout_error());
        assert_eq!([search.next_node(), search.next_node()], [2, 0]);
        search.record_result(0, timeout_error());
        assert_eq!([search.next_node(), search.next_node()], [2, 2], "only node 2 is still eligible");
    }

    #[test]
    fn redirect_to_unresponsive_node_extends_timeout() {
        let mut search = three_node_search();
        assert!(search.on_redirect(1).is_none());
        assert_eq!(search.attempt_timeout(), INITIAL_TIMEOUT);
        search.record_result(1, timeout_error());
        assert!(search.on_redirect(1).is_none());
        assert_eq!(search.attempt_timeout(), EXTENDED_TIMEOUT);
    }

    #[test]
    fn rejection_takes_precedence_over_redirect() {
        let mut search = three_node_search();
        search.record_result(1, no_quorum_error());
        assert_eq!(search.on_redirect(1).and_then(|error| error.problem_code()), Some(ProblemCode::NoQuorum));
        assert_eq!(search.attempt_timeout(), INITIAL_TIMEOUT);
    }

    /// A slow network may need more than the initial timeout.
    #[test]
    fn search_fails_only_after_extended_timeout_round() {
        let mut search = three_node_search();
        (0..3).for_each(|node| search.record_result(node, timeout_error()));
        assert!(search.check_exhausted().is_none());
        assert_eq!(search.attempt_timeout(), EXTENDED_TIMEOUT);
        (0..3).for_each(|node| search.record_result(node, timeout_error()));
        assert!(matches!(search.check_exhausted(), Some(LeaderSearchFailure::NoResponse)));
    }

    #[test]
    fn no_quorum_is_returned_once_all_nodes_are_excluded() {
        let mut search = three_node_search();
        search.record_result(0, timeout_error());
        search.record_result(2, no_quorum_error());
        assert!(search.check_exhausted().is_none(), "node 1 is still eligible");
        search.record_result(1, timeout_error());
        assert!(matches!(search.check_exhausted(), Some(LeaderSearchFailure::Rejected(2, _))));
    }

    #[test]
    fn connection_errors_fail_without_second_round() {
        let mut search = three_node_search();
        (0..3).for_each(|node| search.record_result(node, Some(NodeRequestError::Connection("refused".to_owned()))));
        assert!(matches!(search.check_exhausted(), Some(LeaderSearchFailure::NoResponse)));
    }
}
