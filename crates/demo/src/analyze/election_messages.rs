//! Pure count of the messages that decided an election, derived from its record.

use image_cloud_base::protocol::election::{CampaignKind, ElectionResult};

/// Explains the counts to a reader of the report.
pub(crate) const MESSAGES_NOTE: &str = "Message counts are derived from each election's record and cover the deciding \
    round. Concurrent rounds, retries, probes and heartbeats are not counted.";

/// The number of messages between nodes, by step of the election.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ElectionMessageCounts {
    /// `LoadQuery` and `LoadResponse`.
    pub load: u64,
    /// `Election` and `Ok`, or the notice and the request of a leadership transfer.
    pub nomination: u64,
    /// Raft's vote requests and granted votes, including pre-votes.
    pub votes: u64,
    /// `Coordinator`.
    pub announcement: u64,
}

impl ElectionMessageCounts {
    pub(crate) fn from_result(result: &ElectionResult) -> ElectionMessageCounts {
        let peers = u64::from(result.voters.saturating_sub(1));
        let (winner, caller) = (result.coordinator.node, result.caller);
        // Only a Bully round chooses a campaign. A transfer takes its loads from heartbeats.
        let responses = result.standings.iter().filter(|standing| Some(standing.member.node) != caller).count() as u64;
        // The winner needed a majority, even if the record does not list the votes.
        let granted = (result.votes.len() as u64).saturating_sub(1).max(u64::from(result.voters / 2));
        let ballots = if result.campaign == Some(CampaignKind::PreVote) { 2 } else { 1 };
        ElectionMessageCounts {
            load: if result.campaign.is_some() { peers + responses } else { 0 },
            nomination: if caller.is_some_and(|caller| caller != winner) { 2 } else { 0 },
            votes: ballots * (peers + granted),
            announcement: peers,
        }
    }

    pub(crate) fn total(&self) -> u64 {
        self.load + self.nomination + self.votes + self.announcement
    }
}

#[cfg(test)]
mod tests {
    use image_cloud_base::id::NodeId;

    use super::*;
    use crate::test_fixtures::sample_report;

    #[test]
    fn messages_to_the_sender_itself_are_not_counted() {
        let mut result = sample_report().elections.remove(1).result;
        result.standings.retain(|standing| standing.member.node != NodeId(1));
        let expected = ElectionMessageCounts { load: 3, nomination: 2, votes: 3, announcement: 2 };
        assert_eq!(ElectionMessageCounts::from_result(&result), expected);
        result.caller = Some(result.coordinator.node);
        assert_eq!(ElectionMessageCounts::from_result(&result).total(), 8);
        (result.caller, result.campaign) = (None, None);
        assert_eq!(ElectionMessageCounts::from_result(&result).total(), 5, "Raft's own election has no Bully round");
    }
}
