//! Ranks candidates from the standings collected in one round.
//!
//! A *standing* is one node's response: its load, last log position, state, and verdict on whether the coordinator is
//! gone. The verdicts decide whether there is a campaign (E3), and the rest decides which node is nominated (E1).
//!
//! A node is *electable* if its log is recent enough to win a majority of the votes, and *lagging* otherwise.
//!
//! Labels such as E1 refer to the numbered rules in `mod.rs`.

use std::cmp::Ordering;

use image_cloud_protocol::election::{CampaignKind, CandidateStatus, ProbeVerdict};
use image_cloud_protocol::id::{MemberId, NodeId, NodeLoad};
use image_cloud_protocol::membership::majority;
use image_cloud_protocol::status::{ElectedCoordinator, NodeState};

/// Tally of the voters' probe verdicts in one round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaderProbeTally {
    /// Voters that responded.
    pub responded: usize,
    /// Voters that reported the coordinator as gone.
    pub gone: usize,
    /// Voters without a working coordinator: it is gone, its Raft is unresponsive, or none is known.
    pub leaderless: usize,
    quorum: usize,
}

impl LeaderProbeTally {
    /// Tallies the voters' responses. Responses from non-voters are ignored.
    pub fn from_standings(standings: &[CandidateStatus], voters: &[MemberId]) -> Self {
        let verdicts: Vec<ProbeVerdict> = standings
            .iter()
            .filter(|standing| voters.contains(&standing.member))
            .map(|standing| standing.verdict)
            .collect();
        LeaderProbeTally {
            responded: verdicts.len(),
            gone: verdicts.iter().filter(|verdict| **verdict == ProbeVerdict::Gone).count(),
            leaderless: verdicts.iter().filter(|verdict| **verdict != ProbeVerdict::Alive).count(),
            quorum: majority(voters.len()),
        }
    }

    /// Whether enough voters responded for an election to succeed.
    pub fn has_quorum(self) -> bool {
        self.responded >= self.quorum
    }

    /// Returns the campaign type permitted for a nominee with the given verdict (E3), if any.
    ///
    /// - `AgreedDeath` wins without waiting for the old coordinator's lease to expire. It requires that both the
    ///   nominee and a quorum report the coordinator as gone.
    /// - `PreVote` waits for the lease, and only requires a quorum without a working coordinator.
    pub fn permitted_campaign(self, verdict: ProbeVerdict) -> Option<CampaignKind> {
        if self.gone >= self.quorum && verdict == ProbeVerdict::Gone {
            Some(CampaignKind::AgreedDeath)
        } else if self.leaderless >= self.quorum {
            Some(CampaignKind::PreVote)
        } else {
            None
        }
    }
}

/// Whether the candidate's log is at least as up to date as the logs of a majority of all voters, including itself
/// (E1). Otherwise Raft cannot elect it, even if it is only one entry behind.
pub fn is_electable(candidate: &CandidateStatus, standings: &[CandidateStatus], voters: &[MemberId]) -> bool {
    let possible_votes = standings
        .iter()
        .filter(|standing| voters.contains(&standing.member) && standing.last_log <= candidate.last_log)
        .count();
    voters.contains(&candidate.member) && possible_votes >= majority(voters.len())
}

/// Returns the index of `node` in the preference list (lower is better). Unlisted nodes tie for last.
pub fn preference_rank(prefer: &[NodeId], node: NodeId) -> usize {
    prefer.iter().position(|preferred| *preferred == node).unwrap_or(prefer.len())
}

/// Sorts standings by rank: electable first, then Active before Recovering (E5), then preference order, then lowest
/// load, then lowest ID.
pub fn sort_by_rank(
    mut standings: Vec<CandidateStatus>,
    voters: &[MemberId],
    prefer: &[NodeId],
) -> Vec<CandidateStatus> {
    let electable: Vec<MemberId> = standings
        .iter()
        .filter(|standing| is_electable(standing, &standings, voters))
        .map(|standing| standing.member)
        .collect();
    standings.sort_by(|a, b| {
        let is_a_lagging = !electable.contains(&a.member);
        let is_b_lagging = !electable.contains(&b.member);
        // `false` sorts before `true`, so lagging nodes come last.
        is_a_lagging.cmp(&is_b_lagging).then_with(|| compare_by_rank_then_id(a, b, prefer))
    });
    standings
}

fn compare_by_rank_then_id(a: &CandidateStatus, b: &CandidateStatus, prefer: &[NodeId]) -> Ordering {
    Rank::of(a, prefer).cmp(&Rank::of(b, prefer)).then(a.member.node.cmp(&b.member.node))
}

/// A node's rank, apart from its electability and ID. The fields are compared from top to bottom, and lower is better.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    is_inactive: bool,
    position_in_prefer: usize,
    load: NodeLoad,
}

impl Rank {
    fn of(standing: &CandidateStatus, prefer: &[NodeId]) -> Rank {
        Rank {
            is_inactive: standing.state != NodeState::Active,
            position_in_prefer: preference_rank(prefer, standing.member.node),
            load: standing.load,
        }
    }
}

/// Returns the nodes that can be nominated to replace the coordinator in `vacancy`, in rank order. They must be
/// electable and not Stopping. The old coordinator is left out while it considers itself Raft leader, because a leader
/// cannot campaign.
pub fn candidates(ranked: &[CandidateStatus], voters: &[MemberId], vacancy: Option<ElectedCoordinator>) -> Vec<NodeId> {
    ranked
        .iter()
        .filter(|standing| is_electable(standing, ranked, voters) && !is_still_leader(standing, vacancy))
        .filter(|standing| standing.state != NodeState::Stopping)
        .map(|standing| standing.member.node)
        .collect()
}

/// Whether the standing is from the coordinator that is being replaced, and says that it is still the Raft leader.
fn is_still_leader(standing: &CandidateStatus, vacancy: Option<ElectedCoordinator>) -> bool {
    let is_old_coordinator = vacancy.is_some_and(|vacancy| vacancy.node == standing.member.node);
    // The old coordinator's verdict is about itself. Once it has lost the Raft leadership, it reports
    // `Gone` or `Unknown` instead.
    is_old_coordinator && matches!(standing.verdict, ProbeVerdict::Alive | ProbeVerdict::RaftSilent)
}

/// Finds the best voter that lost to `winner` only because its log was lagging. The winner transfers leadership to that
/// voter once it has caught up (E1). The voter must be strictly better in state, preference or load.
pub fn find_better_lagging_node(
    ranked: &[CandidateStatus],
    voters: &[MemberId],
    prefer: &[NodeId],
    winner: NodeId,
) -> Option<MemberId> {
    let winner_standing = ranked.iter().find(|standing| standing.member.node == winner)?;
    let winner_rank = Rank::of(winner_standing, prefer);
    ranked
        .iter()
        .filter(|standing| voters.contains(&standing.member) && !is_electable(standing, ranked, voters))
        .filter(|standing| Rank::of(standing, prefer) < winner_rank)
        .min_by(|a, b| compare_by_rank_then_id(a, b, prefer))
        .map(|standing| standing.member)
}
