//! The short lines in which the demo and a node show elections and recoveries in a terminal.

use crate::id::NodeId;
use crate::protocol::election::{CandidateStatus, ElectionCause, ElectionResult};
use crate::protocol::election_reasons::{explain_rank, explain_win};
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
    for candidate in by_load {
        let CandidateStatus { member, load, state, .. } = candidate;
        text += &format!("\n  node {}   load {:>5}", member.node, load.to_string());
        // A state matters only if it sets a node apart. At startup, all are Recovering.
        if *state != NodeState::Active && result.standings.iter().any(|other| other.state != *state) {
            text += &format!("   {state}");
        }
        if member.node == winner {
            text += "   [COORDINATOR]";
        } else if let Some(reason) = explain_rank(result, candidate) {
            text += &format!("   ranks lower: {reason}");
        }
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
