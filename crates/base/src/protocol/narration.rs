//! The short lines in which the demo and a node show elections and recoveries in a terminal.

use crate::id::{NodeId, NodeLoad};
use crate::protocol::election::{CandidateStatus, ElectionCause, ElectionResult};
use crate::protocol::status::NodeState;
use crate::units::format::{pluralize, wrap_text};

/// Puts `time` in front of an event's text, and aligns its further lines.
pub fn align(time: &str, text: &str, columns: usize) -> String {
    let prefix = |index| format!("{:>8}  ", if index == 0 { time } else { "" });
    let lines = text
        .lines()
        .enumerate()
        .map(|(index, line)| wrap_text(&prefix(index), &line.replace(char::is_control, " "), columns));
    lines.collect::<Vec<_>>().join("\n")
}

/// Describes who won and why, followed by each node's load. `when` follows the verb, e.g. " in term 2".
pub fn election(result: &ElectionResult, when: &str) -> String {
    let winner = result.coordinator.node;
    let reason = match result.vacancy.filter(|_| result.cause.is_leadership_transfer()) {
        Some(previous) if result.cause == ElectionCause::PlannedStop => format!(": node {} is stopping", previous.node),
        Some(previous) if result.cause == ElectionCause::LessLoaded => {
            format!(": much lower load than node {}", previous.node)
        }
        Some(previous) => format!(": transfer from node {}", previous.node),
        None => explain_win(result).map(|(reason, _)| format!(": {reason}")).unwrap_or_default(),
    };
    let mut text = format!("node {winner} elected coordinator{when}{reason}");
    let mut by_load: Vec<_> = result.standings.iter().collect();
    by_load.sort_by_key(|candidate| (candidate.load, candidate.member.node));
    for CandidateStatus { member, load, state, .. } in by_load {
        text += &format!("\n  node {}   load {:>5}", member.node, load.to_string());
        // A state matters only if it sets a node apart. At startup, all are Recovering.
        if *state != NodeState::Active && result.standings.iter().any(|other| other.state != *state) {
            text += &format!("   {state}");
        }
        text += if member.node == winner { "   [COORDINATOR]" } else { "" };
    }
    text
}

/// Describes the end of `node`'s state sync.
pub fn recovery(node: NodeId, from: Option<NodeId>, entries: u64, took_ms: u64) -> String {
    let entries = pluralize(entries, "log entry", "log entries");
    match from.filter(|from| *from != node) {
        Some(from) => format!("node {node} is active: synced {entries} from node {from} in {took_ms} ms"),
        None => format!("node {node} is active"),
    }
}

/// Describes why the winner beat the other eligible nodes: in a few words, and as the predicate of a sentence.
pub fn explain_win(result: &ElectionResult) -> Option<(&'static str, String)> {
    // Without a caller, nobody ranked the candidates. The standings were collected after the election.
    if result.caller.is_none() {
        return Some(("Raft's timeout", "won Raft's election by timeout".to_owned()));
    }

    let winner = result.standings.iter().find(|standing| standing.member.node == result.coordinator.node)?;
    let failed_node = result.vacancy.map(|vacancy| vacancy.node).filter(|_| !result.cause.is_leadership_transfer());
    let is_eligible = |standing: &&CandidateStatus| {
        standing.member != winner.member
            && Some(standing.member.node) != failed_node
            && [winner.state, NodeState::Active].contains(&standing.state)
    };
    let rivals = || result.standings.iter().filter(is_eligible);
    let Some(min_load) = rivals().map(|standing| standing.load).min() else {
        return Some(("only candidate", "was the only eligible candidate".to_owned()));
    };
    let compare_loads = |min_load: NodeLoad| format!("{} vs. {min_load}", winner.load);
    Some(match winner.load.cmp(&min_load) {
        std::cmp::Ordering::Less => ("lowest load", format!("had the lowest load ({})", compare_loads(min_load))),
        std::cmp::Ordering::Equal => {
            ("tied for the lowest load", format!("tied for the lowest load ({min_load}) and won the tiebreak"))
        }
        std::cmp::Ordering::Greater => {
            // A log that ends in the new term was read after the win, and says nothing about its reason.
            let is_behind = |standing: &CandidateStatus| {
                standing.load < winner.load
                    && standing.last_log < winner.last_log
                    && winner.last_log.term < result.coordinator.term
            };
            // Standings are sorted by rank, in which a configured preference outranks load.
            let top_ranked = result.standings.iter().find(|standing| *standing == winner || is_eligible(standing));
            match (rivals().any(is_behind), top_ranked == Some(winner)) {
                (true, _) => ("more recent log", "had a more up-to-date log than a less loaded node".to_owned()),
                (false, true) => {
                    ("preferred node", format!("was the preferred node (load {})", compare_loads(min_load)))
                }
                (false, false) => ("first to win the vote", "won the election against a less loaded node".to_owned()),
            }
        }
    })
}
