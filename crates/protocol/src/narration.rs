//! Short descriptions of elections and recoveries, which nodes and the demo print in a terminal.

use crate::election::{CandidateStatus, ElectionCause, ElectionResult};
use crate::election_reasons::{explain_rank, explain_win};
use crate::id::NodeId;
use crate::status::NodeState;
use crate::units::format::{pluralize, wrap_text};

/// Puts `time` in front of an event's text, indents the other lines to match, and wraps them at `columns`.
pub fn align(time: &str, text: &str, columns: usize) -> String {
    let mut lines = Vec::new();
    for (index, line) in text.lines().enumerate() {
        let label = if index == 0 { time } else { "" };
        let prefix = format!("{label:>8}  ");
        let printable = line.replace(char::is_control, " ");
        lines.push(wrap_text(&prefix, &printable, columns));
    }
    lines.join("\n")
}

/// Describes who won and why, followed by each node's load. `when` is inserted after "elected coordinator",
/// e.g. " in term 2".
pub fn election(result: &ElectionResult, when: &str) -> String {
    let winner = result.coordinator.node;
    let reason = reason_suffix(result);
    let mut text = format!("node {winner} elected coordinator{when}{reason}");

    // List the candidates by load, and then by node ID.
    let mut by_load: Vec<_> = result.standings.iter().collect();
    by_load.sort_by_key(|candidate| (candidate.load, candidate.member.node));
    for candidate in by_load {
        let CandidateStatus { member, load, state, .. } = candidate;
        text += &format!("\n  node {}   load {:>5}", member.node, load.to_string());
        // A state matters only if it sets a node apart. At startup, all are Recovering.
        let states_differ = result.standings.iter().any(|other| other.state != *state);
        if *state != NodeState::Active && states_differ {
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

/// Returns why the winner won, e.g. ": lowest load", or an empty string if the reason is unknown.
fn reason_suffix(result: &ElectionResult) -> String {
    let previous_coordinator = result.vacancy;
    let transferred_from = if result.cause.is_leadership_transfer() { previous_coordinator } else { None };
    if let Some(previous) = transferred_from {
        return match result.cause {
            ElectionCause::PlannedStop => format!(": node {} is stopping", previous.node),
            ElectionCause::LessLoaded => format!(": much lower load than node {}", previous.node),
            _ => format!(": transfer from node {}", previous.node),
        };
    }
    match explain_win(result) {
        Some((reason, _long_reason)) => format!(": {reason}"),
        None => String::new(),
    }
}

/// Reports that `node` is active again, and how many missed log entries it received if `from` is another node.
pub fn recovery(node: NodeId, from: Option<NodeId>, entries: u64, took_ms: u64) -> String {
    let entries = pluralize(entries, "log entry", "log entries");
    match from {
        Some(from) if from != node => {
            format!("node {node} is active: synced {entries} from node {from} in {took_ms} ms")
        }
        _ => format!("node {node} is active"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::election::ProbeVerdict;
    use crate::id::{LogPosition, NodeLoad, Term};
    use crate::status::ElectedCoordinator;

    /// Node 3 succeeds node 2. Node 4 has the lowest load, but is recovering.
    fn result(cause: ElectionCause) -> ElectionResult {
        let candidate = |node: u64, load, state| CandidateStatus {
            member: node.into(),
            load: NodeLoad::from_hundredths(load),
            last_log: LogPosition::default(),
            state,
            verdict: ProbeVerdict::Gone,
        };
        ElectionResult {
            coordinator: ElectedCoordinator { term: Term(8), node: NodeId(3) },
            vacancy: Some(ElectedCoordinator { term: Term(7), node: NodeId(2) }),
            caller: Some(NodeId(1)),
            cause,
            standings: vec![
                candidate(3, 12, NodeState::Active),
                candidate(5, 30, NodeState::Active),
                candidate(1, 50, NodeState::Active),
                candidate(4, 6, NodeState::Recovering),
            ],
            campaign: None,
            votes: Vec::new(),
            voters: 5,
            took_micros: 0,
            transferred_to: None,
        }
    }

    #[test]
    fn nodes_are_listed_by_load_with_the_states_that_differ() {
        let mut result = result(ElectionCause::Silence);
        let expected = "\
node 3 elected coordinator in term 8: lowest eligible load
  node 4   load  0.06   Recovering   ranks lower: not active
  node 3   load  0.12   [COORDINATOR]
  node 5   load  0.30
  node 1   load  0.50";
        assert_eq!(election(&result, " in term 8"), expected);
        let table = result.to_string();
        let rows = table.lines().filter_map(|line| line.strip_prefix("    node "));
        assert_eq!(rows.map(|row| &row[..1]).collect::<Vec<_>>(), ["4", "3", "5", "1"]);

        for candidate in &mut result.standings {
            candidate.state = NodeState::Recovering;
        }
        assert!(!election(&result, "").contains("Recovering"));
    }

    #[test]
    fn winner_is_compared_with_its_closest_eligible_rival() {
        let (_, reason) = explain_win(&result(ElectionCause::Silence)).unwrap();
        assert!(reason.ends_with("(0.12 vs. 0.30)"), "{reason}");
    }

    #[test]
    fn transfer_names_the_previous_coordinator() {
        assert_eq!(reason_suffix(&result(ElectionCause::PlannedStop)), ": node 2 is stopping");
        assert_eq!(reason_suffix(&result(ElectionCause::LessLoaded)), ": much lower load than node 2");
        for cause in [
            ElectionCause::Transfer,
            ElectionCause::Preferred,
            ElectionCause::DiskStall,
            ElectionCause::MembershipChange,
        ] {
            assert_eq!(reason_suffix(&result(cause)), ": transfer from node 2");
        }
    }

    #[test]
    fn node_does_not_report_a_sync_from_itself() {
        assert_eq!(recovery(NodeId(3), Some(NodeId(3)), 4, 9), "node 3 is active");
    }
}
