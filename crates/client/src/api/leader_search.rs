//! Which node to ask next while the leader is unknown, and how long to wait for its answer: **pure**.
//!
//! A node that reports no quorum, or does not answer, is *ruled out* for this request. Nodes that are not ruled out are asked first.

use std::time::Duration;

use super::error::AttemptError;

/// The time limits of single attempts.
#[derive(Clone, Copy, Debug)]
pub struct Patience {
    /// The limit of the first attempts. It is short: a node that is silent for a moment usually stays silent for longer.
    pub first: Duration,
    /// The limit after another node has named a silent node as leader, or after all nodes were silent.
    pub later: Duration,
}

/// Why no node is left to ask.
#[derive(Clone, Debug)]
pub enum End {
    /// The node with this index has given a reason. This tells more than the silence of other nodes.
    Refused(usize, AttemptError),
    /// No node has answered.
    Silence,
}

/// What the nodes have answered to one request so far.
#[derive(Debug)]
pub struct Asking {
    patience: Patience,
    is_patient: bool,
    /// For each node, the error that rules it out, if one does.
    ruled_out: Vec<Option<AttemptError>>,
    next: usize,
}

impl Asking {
    /// The start of a request: none of the `nodes` nodes has been asked.
    pub fn new(nodes: usize, patience: Patience) -> Self {
        Asking { patience, is_patient: false, ruled_out: vec![None; nodes], next: 0 }
    }

    /// How long the next attempt may take.
    pub fn attempt(&self) -> Duration {
        if self.is_patient { self.patience.later } else { self.patience.first }
    }

    /// Returns the index of the node to ask next while no node is named as leader.
    pub fn turn(&mut self) -> usize {
        let nodes = self.ruled_out.len();
        let in_turn = |step: usize| (self.next + step) % nodes;
        let index = (0..nodes).map(in_turn).find(|index| self.ruled_out[*index].is_none()).unwrap_or(in_turn(0));
        self.next = index + 1;
        index
    }

    /// Call this when another node names `leader` as the leader. If `leader` has refused this request already, returns its refusal, because
    /// the other node's information is older. If `leader` was silent, further attempts may take longer.
    pub fn follow(&mut self, leader: usize) -> Option<AttemptError> {
        let earlier = self.ruled_out[leader].clone()?;
        self.is_patient |= earlier.refusal().is_none();
        earlier.refusal().is_some().then_some(earlier)
    }

    /// Records the result of an attempt: the error that rules the node out, or none.
    pub fn heard(&mut self, node: usize, error: Option<AttemptError>) {
        self.ruled_out[node] = error;
    }

    /// Returns why the request has failed, once all nodes are ruled out. If none has given a reason and some were only too slow for the
    /// first limit, all are asked again with the later limit.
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
        // Node 0 named node 1, which is silent.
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

    /// A slow network may need more time than the first attempts get.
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
