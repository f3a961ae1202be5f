//! Ranks candidates from the standings collected in one round.

use std::cmp::Ordering;

use image_cloud_base::id::{MemberId, NodeId};
use image_cloud_base::protocol::election::{Campaign, Finding, Standing};
use image_cloud_base::protocol::membership::majority;
use image_cloud_base::protocol::status::{Leadership, NodeState};

/// Tally of the voters' probe verdicts in one round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Evidence {
    /// Voters that responded.
    pub answered: usize,
    /// Voters that reported the coordinator as gone.
    pub gone: usize,
    /// Voters without a working coordinator: it is gone, its Raft is unresponsive, or none is known.
    pub without: usize,
    majority: usize,
}

impl Evidence {
    /// Tallies the voters' responses. Responses from non-voters are ignored.
    pub fn of(standings: &[Standing], voters: &[MemberId]) -> Self {
        let findings: Vec<Finding> = standings
            .iter()
            .filter(|standing| voters.contains(&standing.member))
            .map(|standing| standing.finding)
            .collect();
        Evidence {
            answered: findings.len(),
            gone: findings.iter().filter(|finding| **finding == Finding::Gone).count(),
            without: findings.iter().filter(|finding| **finding != Finding::Alive).count(),
            majority: majority(voters.len()),
        }
    }

    /// Whether enough voters responded for an election to succeed.
    pub fn is_from_majority(self) -> bool {
        self.answered >= self.majority
    }

    /// Returns the campaign type permitted for a nominee with the given verdict (E3), if any. The transfer path
    /// requires that both the nominee and a quorum report the coordinator as gone. Pre-vote requires a quorum without a
    /// working coordinator.
    pub fn campaign(self, finding: Finding) -> Option<Campaign> {
        if self.gone >= self.majority && finding == Finding::Gone {
            Some(Campaign::AgreedDeath)
        } else if self.without >= self.majority {
            Some(Campaign::PreVote)
        } else {
            None
        }
    }
}

/// Whether the candidate's log is at least as up to date as the logs of a majority of all voters, including itself
/// (E1). Otherwise Raft cannot elect it, even if it is only one entry behind.
pub fn is_electable(candidate: &Standing, standings: &[Standing], voters: &[MemberId]) -> bool {
    let covered = standings
        .iter()
        .filter(|standing| voters.contains(&standing.member) && standing.last_log <= candidate.last_log)
        .count();
    voters.contains(&candidate.member) && covered >= majority(voters.len())
}

/// Returns the index of `node` in the preference list (lower is better). Unlisted nodes tie for last.
pub fn preference(prefer: &[NodeId], node: NodeId) -> usize {
    prefer.iter().position(|preferred| *preferred == node).unwrap_or(prefer.len())
}

/// Sorts standings by rank: electable first, then Active before Recovering (E5), then preference order, then lowest
/// load, then lowest ID.
pub fn in_rank_order(mut standings: Vec<Standing>, voters: &[MemberId], prefer: &[NodeId]) -> Vec<Standing> {
    let electable: Vec<MemberId> = standings
        .iter()
        .filter(|standing| is_electable(standing, &standings, voters))
        .map(|standing| standing.member)
        .collect();
    standings.sort_by(|a, b| {
        electable.contains(&b.member).cmp(&electable.contains(&a.member)).then_with(|| by_merit(a, b, prefer))
    });
    standings
}

/// Compares two nodes by rank, ignoring electability.
fn by_merit(a: &Standing, b: &Standing, prefer: &[NodeId]) -> Ordering {
    let key = |standing: &Standing| {
        let node = standing.member.node;
        (standing.state != NodeState::Active, preference(prefer, node), standing.load, node)
    };
    key(a).cmp(&key(b))
}

/// Returns the electable nodes in rank order, excluding Stopping nodes and a coordinator that is still Raft leader
/// locally and therefore cannot campaign.
pub fn candidates(ranked: &[Standing], voters: &[MemberId], vacancy: Option<Leadership>) -> Vec<NodeId> {
    let still_leads = |standing: &Standing| {
        matches!(standing.finding, Finding::Alive | Finding::RaftSilent)
            && vacancy.is_some_and(|vacancy| vacancy.node == standing.member.node)
    };
    ranked
        .iter()
        .filter(|standing| is_electable(standing, ranked, voters) && !still_leads(standing))
        .filter(|standing| standing.state != NodeState::Stopping)
        .map(|standing| standing.member.node)
        .collect()
}

/// Finds the transfer target for the last step of `winner`'s election (E1): a lagging voter that beats the winner on
/// state, preference or load. A tie does not justify a transfer.
pub fn better_but_behind(
    ranked: &[Standing],
    voters: &[MemberId],
    prefer: &[NodeId],
    winner: NodeId,
) -> Option<MemberId> {
    let winner = ranked.iter().find(|standing| standing.member.node == winner)?;
    let merit = |standing: &Standing| {
        (standing.state != NodeState::Active, preference(prefer, standing.member.node), standing.load)
    };
    ranked
        .iter()
        .filter(|standing| voters.contains(&standing.member) && !is_electable(standing, ranked, voters))
        .filter(|standing| merit(standing) < merit(winner))
        .min_by(|a, b| by_merit(a, b, prefer))
        .map(|standing| standing.member)
}
