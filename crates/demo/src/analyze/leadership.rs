//! Who was the coordinator and when, according to the nodes' events.

use std::collections::BTreeMap;

use image_cloud_protocol::election::ElectionResult;
use image_cloud_protocol::event::{NodeEvent, NodeEventKind};
use image_cloud_protocol::id::{NodeId, Term};
use image_cloud_protocol::status::ElectedCoordinator;
use serde::{Deserialize, Serialize};

use crate::cluster::history::confirmed_by;
use crate::format::seconds_since;

/// A confirmed election. Times are seconds since the load started, so the first election's time is negative.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Election {
    /// When Raft confirmed the election.
    pub at_s: f64,
    /// The winner, initiator, cause, node loads, votes and duration.
    #[serde(flatten)]
    pub result: ElectionResult,
}

impl Election {
    /// Returns the winner.
    pub(crate) fn coordinator(&self) -> NodeId {
        self.result.coordinator.node
    }
}

/// Returns the run's elections, oldest first. Of those before the load, only the last is kept, since it determined the
/// initial coordinator.
pub(crate) fn extract_elections(events: &[NodeEvent], start_unix_ms: u64) -> Vec<Election> {
    let TermHistory(terms) = TermHistory::from_events(events);
    let terms_before_load = terms.partition_point(|start| start.at_ms < start_unix_ms);
    let initial = terms_before_load.saturating_sub(1);
    let mut elections = Vec::new();
    for start in &terms[initial..] {
        if let Some(result) = start.election {
            elections.push(Election { at_s: seconds_since(start_unix_ms, start.at_ms), result: result.clone() });
        }
    }
    elections
}

/// The start of one coordinator's term.
#[derive(Clone, Copy)]
pub(super) struct TermStart<'a> {
    pub coordinator: ElectedCoordinator,
    pub at_ms: u64,
    /// The node whose clock gave `at_ms`.
    pub reporter: NodeId,
    /// The winner's record of the election. `None` if only other nodes reported the coordinator.
    pub election: Option<&'a ElectionResult>,
}

/// All known terms, in order of both term and time.
pub(super) struct TermHistory<'a>(Vec<TermStart<'a>>);

impl<'a> TermHistory<'a> {
    pub fn from_events(events: &'a [NodeEvent]) -> TermHistory<'a> {
        let mut by_term: BTreeMap<Term, TermStart<'a>> = BTreeMap::new();
        for event in events {
            let Some(coordinator) = confirmed_by(event) else { continue };
            let election = if let NodeEventKind::Elected(result) = &event.what { Some(result) } else { None };
            let start = TermStart { coordinator, at_ms: event.at_unix_ms, reporter: event.node, election };
            // Several events may report a term. Prefer one with the election record, and then the earliest.
            let best = by_term.entry(coordinator.term).or_insert(start);
            let is_better = match (start.election, best.election) {
                (Some(_), None) => true,
                (None, Some(_)) => false,
                _ => start.at_ms < best.at_ms,
            };
            if is_better {
                *best = start;
            }
        }
        let mut terms: Vec<TermStart<'a>> = by_term.into_values().collect();
        // A node may report a term only after that term has ended, which makes the recorded start too late. To keep the
        // terms in order of time, limit each term's start to that of the next term.
        for index in (1..terms.len()).rev() {
            terms[index - 1].at_ms = terms[index - 1].at_ms.min(terms[index].at_ms);
        }
        TermHistory(terms)
    }

    /// Returns the term that was current at `at_ms`, if any, and all later terms.
    ///
    /// `reached_term` is a term that some node is known to have reached by `at_ms`. Terms up to that one count as
    /// started even if their recorded time is later, because clocks differ.
    pub fn split(&self, at_ms: u64, reached_term: Option<Term>) -> (Option<&TermStart<'a>>, &[TermStart<'a>]) {
        let TermHistory(terms) = self;
        let started = terms.partition_point(|start| {
            let was_reached = reached_term.is_some_and(|reached| start.coordinator.term <= reached);
            start.at_ms <= at_ms || was_reached
        });
        let (earlier, later) = terms.split_at(started);
        (earlier.last(), later)
    }
}

#[cfg(test)]
mod tests {
    use image_cloud_protocol::election::ElectionCause;

    use super::*;
    use crate::test_fixtures::{START_UNIX_MS, election_event, event};

    #[test]
    fn elections_start_with_the_last_before_the_load_and_stay_in_order() {
        let reports = [(-900, 1), (-500, 2), (1500, 3), (1000, 3), (7000, 4), (3000, 5)];
        let mut events =
            Vec::from(reports.map(|(at_ms, term)| election_event(1, term, at_ms, term, ElectionCause::Silence)));
        let coordinator = ElectedCoordinator { term: Term(3), node: NodeId(1) };
        events.push(event(2, 1, 800, NodeEventKind::CoordinatorKnown { coordinator }));
        let times: Vec<f64> = extract_elections(&events, START_UNIX_MS).iter().map(|election| election.at_s).collect();
        assert_eq!(times, [-0.5, 1.0, 3.0, 3.0]);
    }
}
