//! Tracks which nodes voted for this node, because openraft counts votes but does not expose the voters.

use std::collections::BTreeSet;

use image_cloud_base::id::{MemberId, Term};
use parking_lot::Mutex;

/// The votes for this node in the latest term in which it received any.
#[derive(Debug, Default)]
pub(crate) struct VoteTracker {
    votes: Mutex<(Term, BTreeSet<MemberId>)>,
}

impl VoteTracker {
    /// Records that `voter` voted for this node in `term`, discarding the votes of earlier terms.
    pub fn record_vote(&self, term: Term, voter: MemberId) {
        let mut votes = self.votes.lock();
        if votes.0 < term {
            *votes = (term, BTreeSet::new());
        }
        if votes.0 == term {
            votes.1.insert(voter);
        }
    }

    /// Returns the nodes that voted for this node in `term`. Empty unless `term` is the latest term with votes.
    pub fn voters(&self, term: Term) -> BTreeSet<MemberId> {
        let votes = self.votes.lock();
        if votes.0 == term { votes.1.clone() } else { BTreeSet::new() }
    }
}
