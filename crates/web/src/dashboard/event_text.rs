//! Formats node events for the dashboard's timeline, and the candidates of the latest election.

use image_cloud_client::observe::describe_events::describe_event;
use image_cloud_protocol::election::{CandidateStatus, ElectionResult};
use image_cloud_protocol::election_reasons::explain_rank;
use image_cloud_protocol::event::{NodeEvent, NodeEventKind};
use image_cloud_protocol::units::format::pluralize;
use serde::Serialize;

/// A timestamped event description.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(crate) struct TimelineEvent {
    /// Unix time in milliseconds.
    pub at: u64,
    pub text: String,
}

/// Returns the timeline's entry for `event`, or `None` if the event is minor.
pub(super) fn timeline_event(event: &NodeEvent) -> Option<TimelineEvent> {
    let node = event.node;
    let text = match &event.what {
        // The node caught up with the log of another node.
        NodeEventKind::Recovered { from: Some(from), entries, took_ms } if *from != node => {
            let entries = pluralize(*entries, "log entry", "log entries");
            format!("Node {node} synced {entries} from node {from} in {took_ms} ms.")
        }
        // Say which node cleared its simulated network faults. Other nodes may have missed the command to do so.
        NodeEventKind::LinkFaults { faults } if faults.is_empty() => format!("Node {node} cleared its link faults."),
        _ => describe_event(event)?,
    };
    Some(TimelineEvent { at: event.at_unix_ms, text })
}

/// Lists each candidate's load at the time of the election. If something other than load lowered a candidate's rank,
/// the text names that reason. Returns `None` if the election was uncontested.
pub(super) fn describe_candidates(election: &ElectionResult) -> Option<String> {
    if election.standings.len() < 2 {
        return None;
    }
    let candidates: Vec<String> = election.standings.iter().map(|each| describe_candidate(election, each)).collect();
    Some(format!("Loads then: {}.", candidates.join(", ")))
}

fn describe_candidate(election: &ElectionResult, candidate: &CandidateStatus) -> String {
    let node = candidate.member.node;
    let text = format!("{} on node {node}", candidate.load);
    let is_winner = node == election.coordinator.node;
    match explain_rank(election, candidate) {
        Some(reason) if !is_winner => format!("{text} (ranks lower: {reason})"),
        _ => text,
    }
}

#[cfg(test)]
mod tests {
    use image_cloud_protocol::election::{ElectionCause, ProbeVerdict};
    use image_cloud_protocol::id::{LogPosition, MemberId, NodeId, NodeLoad, Term};
    use image_cloud_protocol::network_faults::NetworkLinkFault;
    use image_cloud_protocol::status::{ElectedCoordinator, NodeState};

    use super::*;

    fn candidate(node: u16, load: u32, length: u64) -> CandidateStatus {
        CandidateStatus {
            member: MemberId { node: NodeId(node), ..MemberId::default() },
            load: NodeLoad::from_hundredths(load),
            last_log: LogPosition { term: Term(1), length },
            state: NodeState::Active,
            verdict: ProbeVerdict::Gone,
        }
    }

    fn describe(standings: Vec<CandidateStatus>) -> Option<String> {
        describe_candidates(&ElectionResult {
            coordinator: ElectedCoordinator { term: Term(2), node: NodeId(1) },
            vacancy: None,
            caller: Some(NodeId(1)),
            cause: ElectionCause::NoCoordinator,
            standings,
            campaign: None,
            votes: Vec::new(),
            voters: 3,
            took_micros: 0,
            transferred_to: None,
        })
    }

    #[test]
    fn rank_that_the_loads_do_not_explain_has_a_reason() {
        assert_eq!(
            describe(vec![candidate(1, 1284, 9), candidate(2, 1828, 9), candidate(3, 1619, 8)]).unwrap(),
            "Loads then: 12.84 on node 1, 18.28 on node 2, 16.19 on node 3 (ranks lower: shorter log)."
        );
        assert_eq!(
            describe(vec![candidate(1, 0, 9), candidate(2, 0, 9)]).unwrap(),
            "Loads then: 0.00 on node 1, 0.00 on node 2 (ranks lower: higher ID)."
        );
        assert_eq!(describe(vec![candidate(1, 0, 9)]), None);
    }

    #[test]
    fn timeline_describes_failures_recovery_and_each_link_once() {
        let text = |what| {
            let event =
                NodeEvent { seq: 8, at_unix_ms: 9, node: NodeId(2), term: Term(4), state: NodeState::Active, what };
            timeline_event(&event).map(|entry| entry.text)
        };
        let change = |from, to| text(NodeEventKind::StateChanged { from, to, why: "simulated".into() });
        assert_eq!(change(NodeState::Active, NodeState::Failed).unwrap(), "Node 2 failed: simulated.");
        assert_eq!(change(NodeState::Failed, NodeState::Recovering).unwrap(), "Node 2 is back online and catching up.");
        assert_eq!(change(NodeState::Recovering, NodeState::Active).unwrap(), "Node 2 is active.");

        let recovery = |from| text(NodeEventKind::Recovered { from: Some(NodeId(from)), entries: 17, took_ms: 40 });
        assert_eq!(recovery(3).unwrap(), "Node 2 synced 17 log entries from node 3 in 40 ms.");
        assert_eq!(recovery(2), None);

        let cuts = [1, 3].map(|peer| NetworkLinkFault { cut_out: true, ..NetworkLinkFault::none(NodeId(peer)) });
        let faults = |faults| text(NodeEventKind::LinkFaults { faults }).unwrap();
        assert_eq!(faults(cuts.to_vec()), "Node 2: link to node 3: cut outbound.");
        assert_eq!(faults(Vec::new()), "Node 2 cleared its link faults.");
    }
}
