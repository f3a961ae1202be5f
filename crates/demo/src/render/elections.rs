//! The report's section on elections: who won and why, and what each election cost.
//!
//! Cells use no-break spaces (U+00A0) to keep phrases such as "node 1" on one line.

use image_cloud_protocol::election::{CandidateStatus, ElectionResult};
use image_cloud_protocol::election_reasons::{explain_rank, explain_win};
use image_cloud_protocol::node_counters::{ELECTION_STEPS, MessageCounts};

use super::sections::{format_time, or_dash};
use super::table::{Block, Section, Table};
use crate::analyze::leadership::Election;
use crate::analyze::report::RunReport;
use crate::format::format_thousands;

const RANKING_NOTE: &str = "By default, the lowest load ranks first, and a tie goes to the lowest ID. A node with a \
    shorter log ranks lower, whatever its load, if that log cannot win the votes of a majority.";

const COST_NOTE: &str = "Duration: from the start of the election or transfer until Raft confirmed the winner. \
    Messages: the total that all nodes sent, without heartbeats and probes; the next columns divide it by step.";

const UNCOUNTED_NOTE: &str = " A dash means that the demo has no count for that election. If two elections overlap, \
    the first one's count includes both.";

pub(super) fn elections(report: &RunReport) -> Section {
    let title = "Elections";
    if report.elections.is_empty() {
        return Section { title, blocks: vec![Block::Note("No elections were recorded.".to_owned())] };
    }
    let ranking_headers = ["Time", "Term", "Cause", "Winner", "Reason", "Loads, in rank order"];
    // Text columns are left-aligned. The others hold right-aligned numbers.
    let mut rankings = Table::new(ranking_headers).left_aligned_columns([0, 2, 3, 4, 5]);
    let cost_headers = ["Time", "Started by", "Votes", "Duration", "Messages"];
    let steps = ELECTION_STEPS.map(|(name, _)| name);
    let mut costs = Table::new(cost_headers.into_iter().chain(steps)).left_aligned_columns(0..3);

    let mut has_uncounted_election = false;
    for election in &report.elections {
        let term = election.result.coordinator.term;
        let messages = report.election_messages.get(&term.0);
        if messages.is_none() {
            has_uncounted_election = true;
        }
        rankings.add_row(ranking_row(election));
        costs.add_row(cost_row(election, messages));
    }
    let caveat = if has_uncounted_election { UNCOUNTED_NOTE } else { "" };
    let blocks = vec![
        Block::Table(rankings),
        Block::Note(RANKING_NOTE.to_owned()),
        Block::Table(costs),
        Block::Note(format!("{COST_NOTE}{caveat}")),
    ];
    Section { title, blocks }
}

fn ranking_row(Election { at_s, result }: &Election) -> [String; 6] {
    let successor = result.transferred_to.map(|node| format!(", then node {node}")).unwrap_or_default();
    let candidates = result.standings.iter().map(|candidate| describe_candidate(result, candidate));
    [
        format_time(*at_s),
        result.coordinator.term.to_string(),
        result.cause.to_string(),
        format!("node\u{a0}{}{successor}", result.coordinator.node),
        or_dash(explain_win(result).map(|(reason, _)| reason.to_owned())),
        or_dash(candidates.reduce(|list, candidate| format!("{list}, {candidate}"))),
    ]
}

fn describe_candidate(result: &ElectionResult, candidate: &CandidateStatus) -> String {
    let load = format!("node\u{a0}{}:\u{a0}{}", candidate.member.node, candidate.load);
    match explain_rank(result, candidate) {
        Some(reason) => format!("{load} ({})", reason.replace(' ', "\u{a0}")),
        None => load,
    }
}

fn cost_row(Election { at_s, result }: &Election, messages: Option<&MessageCounts>) -> Vec<String> {
    let supporters = result.votes.iter().map(ToString::to_string).reduce(|list, node| format!("{list}, {node}"));
    let mut cells = vec![
        format_time(*at_s),
        // `caller` is the node that started the election. A native Raft election has none.
        result.caller.map_or_else(|| "Raft".to_owned(), |node| format!("node\u{a0}{node}")),
        or_dash(supporters.map(|nodes| format!("nodes {nodes} ({} of {})", result.votes.len(), result.voters))),
        format!("{:.1} ms", result.took_micros as f64 / 1000.0),
    ];

    let step_counts = ELECTION_STEPS.map(|(_, message_types)| count_messages(messages, message_types));
    // The total is `None` if the messages were not counted.
    let total: Option<u64> = step_counts.into_iter().sum();
    cells.push(or_dash(total.map(format_thousands)));
    for count in step_counts {
        cells.push(or_dash(count.map(format_thousands)));
    }
    cells
}

/// Returns the number of messages of the given types, or `None` if the election's messages were not counted.
fn count_messages(messages: Option<&MessageCounts>, message_types: &[&str]) -> Option<u64> {
    let counts = messages?;
    Some(message_types.iter().filter_map(|name| counts.get(*name)).sum())
}

#[cfg(test)]
mod tests {
    use image_cloud_protocol::id::NodeId;

    use super::*;
    use crate::test_fixtures::{assert_phrases, sample_report};

    #[test]
    fn ranking_explains_every_order_that_the_loads_do_not() {
        let mut report = sample_report().with_derived_conditions();
        let standings = &mut report.elections[0].result.standings;
        standings[1].load = standings[0].load;
        standings[2].load = standings[0].load;
        let standings = &mut report.elections[1].result.standings;
        standings[2].load = 0.3.into();
        standings[2].last_log.length -= 1;

        let html = elections(&report).to_html().replace('\u{a0}', " ");
        for expected in [
            "lowest load, then lowest ID",
            "node 1: 0.25, node 2: 0.25 (higher ID)",
            "node 2: 0.25, node 1: 0.51, node 3: 0.30 (shorter log)",
        ] {
            assert!(html.contains(expected), "{expected:?} is missing in\n{html}");
        }
    }

    #[test]
    fn messages_are_summed_by_step_in_the_row_of_their_term() {
        let mut report = sample_report().with_derived_conditions();
        let counts = [("load_query", 1), ("load_response", 2), ("ok", 4), ("vote_request", 8), ("coordinator", 16)];
        report.election_messages.insert(2, counts.map(|(name, count)| (name.to_owned(), count)).into());
        report.elections[1].result.transferred_to = Some(NodeId(3));
        let expected = ["nodes 2, 3 (2 of 3) 23.4 ms 31 3", "2.18 s 4 8 16", "node 2, then node 3"];
        assert_phrases(&elections(&report).to_text(), &expected);
    }
}
