//! Remembers who voted for this node: the Raft library counts the votes but does not tell whose they were.

use std::collections::BTreeSet;

use image_cloud_base::id::{NodeId, Term};
use parking_lot::Mutex;

/// The votes for this node, in the latest term in which it got any.
#[derive(Debug, Default)]
pub(crate) struct Ballot {
    votes: Mutex<(Term, BTreeSet<NodeId>)>,
}

impl Ballot {
    /// Records that `voter` voted for this node in `term`. The votes of earlier terms are dropped.
    pub fn granted(&self, term: Term, voter: NodeId) {
        let mut votes = self.votes.lock();
        if votes.0 < term {
            *votes = (term, BTreeSet::new());
        }
        if votes.0 == term {
            votes.1.insert(voter);
        }
    }

    /// The nodes that voted for this one in `term`. Empty unless `term` is the latest in which it got votes.
    pub fn of(&self, term: Term) -> BTreeSet<NodeId> {
        let votes = self.votes.lock();
        if votes.0 == term { votes.1.clone() } else { BTreeSet::new() }
    }
}
