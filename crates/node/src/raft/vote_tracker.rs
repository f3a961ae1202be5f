//! Tracks which nodes voted for this node, because openraft counts votes but does not expose the voters. Also
//! counts the election messages that this node sends.

use std::collections::BTreeSet;

use image_cloud_protocol::id::{MemberId, Term};
use image_cloud_protocol::node_counters::MessageCounts;
use parking_lot::Mutex;

/// The votes for this node in the latest term in which it received any.
#[derive(Debug, Default)]
pub(crate) struct VoteTracker {
    votes: Mutex<TermVotes>,
    sent: Mutex<MessageCounts>,
}

#[derive(Debug, Default)]
struct TermVotes {
    term: Term,
    voters: BTreeSet<MemberId>,
}

impl VoteTracker {
    /// Counts a sent election message, whether or not it arrives. `message_type` is a name from
    /// `node_counters::ELECTION_STEPS`, such as `vote_request`.
    pub fn count_sent(&self, message_type: &str) {
        *self.sent.lock().entry(message_type.to_owned()).or_default() += 1;
    }

    pub fn sent_messages(&self) -> MessageCounts {
        self.sent.lock().clone()
    }

    /// Records that `voter` voted for this node in `term`, discarding the votes of earlier terms.
    pub fn record_vote(&self, term: Term, voter: MemberId) {
        let mut votes = self.votes.lock();
        if votes.term < term {
            *votes = TermVotes { term, voters: BTreeSet::new() };
        }
        if votes.term == term {
            votes.voters.insert(voter);
        }
    }

    /// Returns the nodes that voted for this node in `term`. Empty unless `term` is the latest term with votes.
    pub fn voters(&self, term: Term) -> BTreeSet<MemberId> {
        let votes = self.votes.lock();
        if votes.term == term { votes.voters.clone() } else { BTreeSet::new() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_votes_of_the_latest_term_count() {
        let tracker = VoteTracker::default();
        for (term, voter) in [(6, 2), (7, 3), (6, 4), (7, 5)] {
            tracker.record_vote(Term(term), MemberId::from(voter));
        }
        assert_eq!(tracker.voters(Term(7)), BTreeSet::from([MemberId::from(3), MemberId::from(5)]));
        assert!(tracker.voters(Term(6)).is_empty());
        assert!(tracker.voters(Term(8)).is_empty());
    }

    #[test]
    fn sent_messages_are_counted_by_type() {
        let tracker = VoteTracker::default();
        for message_type in ["vote_request", "other", "vote_request"] {
            tracker.count_sent(message_type);
        }
        let counts = tracker.sent_messages();
        assert_eq!((counts["vote_request"], counts["other"]), (2, 1));
    }
}
