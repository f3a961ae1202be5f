//! Pure leader discovery: chooses the next node to try and the timeout for that attempt.
//!
//! A node that reports no quorum or does not respond is *excluded* for this request. Other nodes are tried first.

use std::time::Duration;

use super::error::AttemptError;

/// Per-attempt timeouts.
#[derive(Clone, Copy, Debug)]
pub struct Patience {
    /// The initial timeout. It is short, because a node that is briefly unresponsive usually stays that way.
    pub first: Duration,
    /// The timeout after a redirect to an unresponsive node, or after all nodes have failed to respond.
    pub later: Duration,
}

/// The outcome when every node has been excluded.
#[derive(Clone, Debug)]
pub enum End {
    /// The node at this index returned a specific error, which is more informative than a timeout.
    Refused(usize, AttemptError),
    /// No node responded.
    Silence,
}

/// The leader discovery state for one request.
#[derive(Debug)]
pub struct Asking {
    patience: Patience,
    is_patient: bool,
    /// For each node, the error that excluded it, if any.
    ruled_out: Vec<Option<AttemptError>>,
    next: usize,
}

impl Asking {
    pub fn new(nodes: usize, patience: Patience) -> Self {
        Asking { patience, is_patient: false, ruled_out: vec![None; nodes], next: 0 }
    }

    /// Returns the timeout for the next attempt.
    pub fn attempt(&self) -> Duration {
        if self.is_patient { self.patience.later } else { self.patience.first }
    }

    /// Returns the index of the next node to try while the leader is unknown.
    pub fn turn(&mut self) -> usize {
        let nodes = self.ruled_out.len();
        let in_turn = |step: usize| (self.next + step) % nodes;
        let index = (0..nodes).map(in_turn).find(|index| self.ruled_out[*index].is_none()).unwrap_or(in_turn(0));
        self.next = index + 1;
        index
    }

    /// Handles a redirect to `leader`. If that node has already rejected the request, the redirect is stale and its
    /// error is returned. If it was unresponsive, switches to the extended timeout.
    pub fn follow(&mut self, leader: usize) -> Option<AttemptError> {
        let earlier = self.ruled_out[leader].clone()?;
        self.is_patient |= earlier.refusal().is_none();
        earlier.refusal().is_some().then_some(earlier)
    }

    /// Records the result of an attempt. An error excludes the node.
    pub fn heard(&mut self, node: usize, error: Option<AttemptError>) {
        self.ruled_out[node] = error;
    }

    /// Returns the failure once all nodes are excluded. If none returned a specific error and some merely exceeded the
    /// initial timeout, starts another round with the extended timeout instead.
    pub fn end(&mut self) -> Option<End> {
        if self.ruled_out.iter().any(Option::is_none) {
            return None;
        }
        let errors = || self.ruled_out.iter().flatten();
        if let Some((node, refused)) = errors().enumerate().find(|(_, error)| error.says_why()) {
            return Some(End::Refused(node, refused.clone()));
        }
        if self.is_patient || !errors().any(|error| matches!(error, AttemptError::Timeout(_))) {
            return Some(End::Silence);
        }
        self.is_patient = true;
        self.ruled_out.fill(None);
        None
    }
}

#[cfg(test)]
mod tests {
    use image_cloud_base::protocol::problem::{Problem, ProblemCode};

    use super::*;

    const FIRST: Duration = Duration::from_millis(500);
    const LATER: Duration = Duration::from_secs(2);

    fn three() -> Asking {
        Asking::new(3, Patience { first: FIRST, later: LATER })
    }

    fn silent() -> Option<AttemptError> {
        Some(AttemptError::Timeout(FIRST))
    }

    fn no_quorum() -> Option<AttemptError> {
        Some(AttemptError::Refused(Box::new(Problem::new(ProblemCode::NoQuorum, "no quorum"))))
    }

    #[test]
    fn silent_nodes_are_asked_last() {
        let mut asking = three();
        assert_eq!(asking.turn(), 0);
        // Node 0 redirected to node 1, which timed out.
        asking.heard(1, silent());
        assert_eq!([asking.turn(), asking.turn()], [2, 0]);
        asking.heard(0, silent());
        assert_eq!([asking.turn(), asking.turn()], [2, 2], "only node 2 is not ruled out");
    }

    #[test]
    fn a_silent_node_that_is_named_as_leader_gets_more_time() {
        let mut asking = three();
        assert!(asking.follow(1).is_none());
        assert_eq!(asking.attempt(), FIRST);
        asking.heard(1, silent());
        assert!(asking.follow(1).is_none());
        assert_eq!(asking.attempt(), LATER);
    }

    #[test]
    fn the_refusal_of_a_node_outweighs_another_node_that_names_it_as_leader() {
        let mut asking = three();
        asking.heard(1, no_quorum());
        assert_eq!(asking.follow(1).and_then(|error| error.refusal()), Some(ProblemCode::NoQuorum));
        assert_eq!(asking.attempt(), FIRST);
    }

    /// A slow network may need more than the initial timeout.
    #[test]
    fn a_request_fails_only_after_all_nodes_had_the_later_limit() {
        let mut asking = three();
        (0..3).for_each(|node| asking.heard(node, silent()));
        assert!(asking.end().is_none());
        assert_eq!(asking.attempt(), LATER);
        (0..3).for_each(|node| asking.heard(node, silent()));
        assert!(matches!(asking.end(), Some(End::Silence)));
    }

    #[test]
    fn one_report_of_no_quorum_is_believed_once_all_nodes_are_ruled_out() {
        let mut asking = three();
        asking.heard(0, silent());
        asking.heard(2, no_quorum());
        assert!(asking.end().is_none(), "node 1 is not ruled out");
        asking.heard(1, silent());
        assert!(matches!(asking.end(), Some(End::Refused(2, _))));
    }

    #[test]
    fn closed_ports_end_the_request_at_once() {
        let mut asking = three();
        (0..3).for_each(|node| asking.heard(node, Some(AttemptError::Connection("refused".to_owned()))));
        assert!(matches!(asking.end(), Some(End::Silence)));
    }
}
