//! Explains an election from its record: why the winner won, and why a node ranks lower than its load suggests.
//!
//! An election ranks nodes by log, state, preference (the `election.prefer` setting), load and ID, in that order (see
//! `core::election`). The record's `standings` list the candidates from best to worst, with all of these criteria except
//! the preference. If the recorded criteria do not explain an order, the preference must have caused it.
//!
//! - A *rival* is a candidate that was eligible to win instead of the winner.
//! - A candidate's *merit* is its rank by state, load and ID alone.
//! - A candidate is *lagging* if its log is too old to get the votes of a majority.

use crate::election::{CampaignKind, CandidateStatus, ElectionCause, ElectionResult, ProbeVerdict};
use crate::id::{NodeId, NodeLoad};
use crate::membership::majority;
use crate::status::NodeState;

/// Describes why the winner beat the other eligible nodes. Returns a short label, e.g. "transfer", and
/// a phrase to follow the winner's name, e.g. "was chosen by node 2".
pub fn explain_win(result: &ElectionResult) -> Option<(&'static str, String)> {
    // The caller is the node that started the election or the transfer. Raft's own elections have none.
    let Some(caller) = result.caller else {
        return Some(("Raft's timeout", "won Raft's election by timeout".to_owned()));
    };
    let winner = result.standings.iter().find(|candidate| candidate.member.node == result.coordinator.node)?;
    let rivals: Vec<_> = result.standings.iter().filter(|candidate| is_rival(result, candidate, winner)).collect();

    if was_nominated_by_rank(result) {
        return Some(explain_nomination(result, winner, &rivals));
    }

    // The winner received a leadership transfer. Equal loads never cause a transfer, so the loads explain it only if
    // the winner beats every rival without a tie.
    let beats_rivals = rivals.iter().all(|rival| has_better_merit(winner, rival) && winner.load != rival.load);
    if beats_rivals && result.cause != ElectionCause::Preferred {
        return Some(explain_by_load(result, winner, &rivals));
    }
    Some(("transfer", format!("was chosen by node {caller}")))
}

/// Explains why an election round nominated the winner.
fn explain_nomination(
    result: &ElectionResult,
    winner: &CandidateStatus,
    rivals: &[&CandidateStatus],
) -> (&'static str, String) {
    // The winner may have been nominated although a rival ranked higher.
    if let Some(top_rival) = ranked_above(result, winner).find(|candidate| is_rival(result, candidate, winner)) {
        if result.campaign == Some(CampaignKind::Initialise) {
            return ("started with --bootstrap", "was started with --bootstrap".to_owned());
        }
        let node = top_rival.member.node;
        return (
            "next in rank",
            format!("was next in rank after node {node}, which could not reach or win a majority"),
        );
    }

    // The winner ranked first. A rival with a better merit can only have lost by its log or by the preference. So if
    // such a rival is not lagging, the preference decided.
    let better_rivals: Vec<_> = rivals.iter().filter(|rival| has_better_merit(rival, winner)).collect();
    if let Some(rival) = better_rivals.iter().find(|rival| !is_lagging(result, rival)) {
        return ("preferred node", format!("was the preferred node (load {} vs. {})", winner.load, rival.load));
    }
    if let Some(rival) = better_rivals.first() {
        let node = rival.member.node;
        return (
            "more recent log",
            format!("had a more recent log than node {node}, and logs rank before load and ID"),
        );
    }
    explain_by_load(result, winner, rivals)
}

/// Says in a few words why `candidate` ranks below a node whose load is not lower, e.g. "shorter log". Returns `None`
/// if the loads explain its rank, or if the ranking did not decide the election.
pub fn explain_rank(result: &ElectionResult, candidate: &CandidateStatus) -> Option<&'static str> {
    if !was_nominated_by_rank(result) {
        return None;
    }
    // Of the nodes that rank higher, take the one that looks worst: the highest load, and then the highest ID. If even
    // that node has a lower load than the candidate, there is nothing to explain.
    let busiest_above = ranked_above(result, candidate).max_by_key(|other| (other.load, other.member.node))?;
    if busiest_above.load < candidate.load {
        return None;
    }
    if is_lagging(result, candidate) && !is_lagging(result, busiest_above) {
        // Raft compares the terms of the last entries first, so a longer log can be the older one.
        let is_shorter = candidate.last_log.length < busiest_above.last_log.length;
        return Some(if is_shorter { "shorter log" } else { "older log" });
    }
    if candidate.state != NodeState::Active && busiest_above.state == NodeState::Active {
        return Some("not active");
    }
    Some(if has_better_merit(busiest_above, candidate) { "higher ID" } else { "less preferred" })
}

/// Explains a win for which the load and the ID suffice.
fn explain_by_load(
    result: &ElectionResult,
    winner: &CandidateStatus,
    rivals: &[&CandidateStatus],
) -> (&'static str, String) {
    let Some(lowest_rival_load) = rivals.iter().map(|rival| rival.load).min() else {
        return ("only candidate", "was the only eligible candidate".to_owned());
    };
    let load = winner.load;
    // An ineligible node may beat the winner by load and ID. The text must then claim only to cover the eligible nodes.
    let beats_all = result.standings.iter().all(|other| (load, winner.member.node) <= (other.load, other.member.node));
    let qualifier = if beats_all { "" } else { " among the eligible nodes" };
    if load == lowest_rival_load {
        let label = if beats_all { "lowest load, then lowest ID" } else { "lowest eligible load, then ID" };
        return (label, format!("had the lowest ID in a tie for the lowest load{qualifier} ({load})"));
    }
    let label = if beats_all { "lowest load" } else { "lowest eligible load" };
    (label, format!("had the lowest load{qualifier} ({load} vs. {lowest_rival_load})"))
}

/// Whether the winner was nominated by rank. After a leadership transfer or Raft's election timeout it was not: the
/// winner collected the standings only after it had won.
fn was_nominated_by_rank(result: &ElectionResult) -> bool {
    let was_election_round = result.caller.is_some() && !result.cause.is_leadership_transfer();
    // A failed transfer leads to an election round whose cause is still the transfer. Such a round is recognized by its
    // `campaign`, the nominee's request for Raft's votes.
    result.campaign.is_some() || was_election_round
}

fn ranked_above<'a>(
    result: &'a ElectionResult,
    candidate: &'a CandidateStatus,
) -> impl Iterator<Item = &'a CandidateStatus> {
    result.standings.iter().take_while(|other| other.member != candidate.member)
}

/// A node's rank if logs and preferences are ignored. The fields are compared in order, and lower is better.
#[derive(PartialEq, PartialOrd)]
struct Merit {
    is_inactive: bool,
    load: NodeLoad,
    node: NodeId,
}

fn has_better_merit(candidate: &CandidateStatus, other: &CandidateStatus) -> bool {
    merit(candidate) < merit(other)
}

fn merit(candidate: &CandidateStatus) -> Merit {
    Merit { is_inactive: candidate.state != NodeState::Active, load: candidate.load, node: candidate.member.node }
}

/// Whether the candidate's log is too old to get the votes of a majority.
fn is_lagging(result: &ElectionResult, candidate: &CandidateStatus) -> bool {
    // In Raft, a node votes only for a candidate whose log is at least as recent as its own.
    let possible_votes = result.standings.iter().filter(|voter| voter.last_log <= candidate.last_log).count();
    possible_votes < majority(result.voters as usize)
}

/// Whether the candidate's state and role let it compete with the winner.
fn is_rival(result: &ElectionResult, candidate: &CandidateStatus, winner: &CandidateStatus) -> bool {
    if candidate == winner {
        return false;
    }
    let previous_coordinator = result.vacancy;
    let was_coordinator = previous_coordinator.is_some_and(|previous| previous.node == candidate.member.node);
    // Every candidate probes the previous coordinator, so that coordinator's own `verdict` is about itself. These two
    // verdicts mean that it is still the Raft leader, and a leader cannot run for election.
    let is_still_leader = matches!(candidate.verdict, ProbeVerdict::Alive | ProbeVerdict::RaftSilent);
    let must_step_down =
        matches!(result.cause, ElectionCause::PlannedStop | ElectionCause::DiskStall | ElectionCause::MembershipChange);
    if was_coordinator && (is_still_leader || must_step_down) {
        return false;
    }
    // A node that is not Active competes only with a winner in the same state.
    candidate.state == NodeState::Active || candidate.state == winner.state
}
