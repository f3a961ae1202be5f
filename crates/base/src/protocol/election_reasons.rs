//! Explains an election from its record: why the winner won, and why a node ranks lower than its load suggests.
//!
//! An election ranks nodes by log, state, `election.prefer`, load and ID, in that order (see `core::election`).
//! The record's `standings` list the nodes by rank, with all of these criteria except the preference. An order that
//! nothing else explains is therefore due to the preference.
//!
//! A *rival* is a node that was eligible to win instead of the winner. A node's *merit* is its rank by state, load and
//! ID alone. In the record, `caller` started the election or the transfer, and `vacancy` names the previous
//! coordinator.

use crate::id::{NodeId, NodeLoad};
use crate::protocol::election::{CampaignKind, CandidateStatus, ElectionCause, ElectionResult, ProbeVerdict};
use crate::protocol::membership::majority;
use crate::protocol::status::NodeState;

/// Describes why the winner beat the other eligible nodes. Returns a short label, e.g. "transfer", and
/// a phrase to follow the winner's name, e.g. "was chosen by node 2".
pub fn explain_win(result: &ElectionResult) -> Option<(&'static str, String)> {
    let Some(caller) = result.caller else {
        return Some(("Raft's timeout", "won Raft's election by timeout".to_owned()));
    };
    let winner = result.standings.iter().find(|standing| standing.member.node == result.coordinator.node)?;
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

    // The winner ranked first. A rival with a better merit can only have lost by its log or by the preference.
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
    let outranking = ranked_above(result, candidate).max_by_key(|status| (status.load, status.member.node))?;
    if outranking.load < candidate.load {
        return None;
    }
    if is_lagging(result, candidate) && !is_lagging(result, outranking) {
        // Raft compares the terms of the last entries first, so a longer log can be the older one.
        let is_shorter = candidate.last_log.length < outranking.last_log.length;
        return Some(if is_shorter { "shorter log" } else { "older log" });
    }
    if candidate.state != NodeState::Active && outranking.state == NodeState::Active {
        return Some("not active");
    }
    Some(if has_better_merit(outranking, candidate) { "higher ID" } else { "less preferred" })
}

/// Explains a win for which the load and the ID suffice.
fn explain_by_load(
    result: &ElectionResult,
    winner: &CandidateStatus,
    rivals: &[&CandidateStatus],
) -> (&'static str, String) {
    let Some(next_load) = rivals.iter().map(|rival| rival.load).min() else {
        return ("only candidate", "was the only eligible candidate".to_owned());
    };
    let load = winner.load;
    // Whether the winner comes first by load and then by ID, even if ineligible nodes are included.
    let beats_all = result.standings.iter().all(|other| (load, winner.member.node) <= (other.load, other.member.node));
    let among = if beats_all { "" } else { " among the eligible nodes" };
    if load == next_load {
        return ("equal load, lowest ID", format!("had the lowest ID in a tie for the lowest load{among} ({load})"));
    }
    let summary = if beats_all { "lowest load" } else { "lowest eligible load" };
    (summary, format!("had the lowest load{among} ({load} vs. {next_load})"))
}

/// Whether the winner was nominated by rank. After a leadership transfer or Raft's election timeout it was not: the
/// winner collected the standings only after it had won.
fn was_nominated_by_rank(result: &ElectionResult) -> bool {
    let was_election_round = result.caller.is_some() && !result.cause.is_leadership_transfer();
    // A campaign proves a nomination even if the cause is a transfer, because a failed transfer leads to an election.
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
    let possible_votes = result.standings.iter().filter(|voter| voter.last_log <= candidate.last_log).count();
    possible_votes < majority(result.voters as usize)
}

/// Whether the candidate's state and role let it compete with the winner.
fn is_rival(result: &ElectionResult, candidate: &CandidateStatus, winner: &CandidateStatus) -> bool {
    if candidate == winner {
        return false;
    }
    let was_coordinator = result.vacancy.is_some_and(|vacancy| vacancy.node == candidate.member.node);
    // `finding` is a node's verdict on the previous coordinator. That coordinator reports one of these two verdicts on
    // itself while it is still the Raft leader, and a leader cannot campaign.
    let is_still_leader = matches!(candidate.finding, ProbeVerdict::Alive | ProbeVerdict::RaftSilent);
    let must_step_down =
        matches!(result.cause, ElectionCause::PlannedStop | ElectionCause::DiskStall | ElectionCause::MembershipChange);
    if was_coordinator && (is_still_leader || must_step_down) {
        return false;
    }
    // A node that is not Active competes only with a winner in the same state.
    candidate.state == NodeState::Active || candidate.state == winner.state
}
