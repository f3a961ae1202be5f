//! Which node should lead, calculated from the standings in the answers of one round.

use std::cmp::Ordering;

use image_cloud_base::id::{MemberId, NodeId};
use image_cloud_base::protocol::election::{Campaign, Finding, Standing};
use image_cloud_base::protocol::membership::majority;
use image_cloud_base::protocol::status::{Leadership, NodeState};

/// How many voters answered a round, and what they found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Evidence {
    /// Voters that answered.
    pub answered: usize,
    /// Voters that found the coordinator gone.
    pub gone: usize,
    /// Voters that see no working coordinator: it is gone, its Raft is silent, or they know none.
    pub without: usize,
    majority: usize,
}

impl Evidence {
    /// Counts the answers of voters. Answers of other nodes do not count.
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

    /// Whether enough voters answered for any election to succeed.
    pub fn is_from_majority(self) -> bool {
        self.answered >= self.majority
    }

    /// How a nominee with this `finding` may ask Raft (E3), if at all. It may take the transfer path only if it and a majority found the
    /// coordinator gone. It may ask for a pre-vote if a majority sees no working coordinator.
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

/// Whether a candidate's log is at least as long as the logs of a majority of all voters, itself included (E1). Otherwise Raft never elects
/// it, even if it lacks only one entry.
pub fn is_electable(candidate: &Standing, standings: &[Standing], voters: &[MemberId]) -> bool {
    let covered = standings
        .iter()
        .filter(|standing| voters.contains(&standing.member) && standing.last_log <= candidate.last_log)
        .count();
    voters.contains(&candidate.member) && covered >= majority(voters.len())
}

/// A node's place in the preferred order, where 0 comes first. All nodes that are not named there share the place after the last.
pub fn preference(prefer: &[NodeId], node: NodeId) -> usize {
    prefer.iter().position(|preferred| *preferred == node).unwrap_or(prefer.len())
}

/// The standings in rank order: electable first, then Active before Recovering (E5), then the preferred order if there is one, then
/// the lowest load, then the lowest id.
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

/// The rank order among nodes that are all electable, or all not.
fn by_merit(a: &Standing, b: &Standing, prefer: &[NodeId]) -> Ordering {
    let key = |standing: &Standing| {
        let node = standing.member.node;
        (standing.state != NodeState::Active, preference(prefer, node), standing.load, node)
    };
    key(a).cmp(&key(b))
}

/// The candidates of a round in rank order. These are the electable nodes, except a node that is stopping, and a coordinator that believes
/// that it still leads: its Raft cannot campaign.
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

/// The node to which `winner` hands over as the last step of its election (E1). It is a voter that was behind, and is better than the
/// winner by state, preferred order or load. Equal nodes are not worth a hand-over.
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
