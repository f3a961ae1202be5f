//! Tracks which nodes voted for this node, because openraft counts votes but does not expose the voters. Also
//! counts the election messages that this node sends.

use std::collections::BTreeSet;

use image_cloud_base::id::{MemberId, Term};
use image_cloud_base::protocol::node_counters::MessageCounts;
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
